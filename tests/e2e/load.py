"""Background clients for tests that inject faults into real processes, with a history of every operation.

`Load` runs the clients and records what they do. A subclass only says which clients there are.
"""

import abc
import asyncio
import itertools
import threading
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack
from dataclasses import dataclass
from random import Random
from typing import Any, Self

from kvclient import AsyncClient, Compare, KvError, UnknownOutcome
from kvclient import Put as PutKey
from kvsim.linearizability.history import Failed, Operation, Outcome, Recorder, Unknown
from kvsim.linearizability.model import Action, CompareAndSwap, Delete, KeyValue, Put, Range, Response

from kvstore.testing.devcluster.cluster import LocalCluster
from tests.e2e.clusters import peers_of
from tests.waiting import WAIT_S, block_until

_KEYS = [b"mixed/%d" % number for number in range(5)]


@dataclass(frozen=True, slots=True)
class PutAll:
    """Atomically puts a value under one or more keys. `verify` checks these; the linearizability checkers cannot."""

    keys: tuple[bytes, ...]
    value: bytes


class Load(abc.ABC):
    """Context manager that runs asyncio clients in a thread, so that the test can block while it injects faults.

    Each client prefers one node and fails over to the others. Exiting waits for the requests in flight.

    Attributes:
        recorder: The history, for the checkers.
        acknowledged_by_node: Counts a request for the node that its client prefers, even if another node served it.
        errors: Counts the other outcomes, by their description.
    """

    def __init__(self, cluster: LocalCluster, *, clients_per_node: int, timeout_s: float = 5.0) -> None:
        self._cluster = cluster
        self._clients_per_node = clients_per_node
        self._timeout_s = timeout_s
        self._stop = threading.Event()
        self.recorder = Recorder()
        self.acknowledged_by_node = Counter(dict.fromkeys(cluster.node_ids, 0))
        self.errors: Counter[str] = Counter()

    def __enter__(self) -> Self:
        pool = ThreadPoolExecutor(1)
        self._future = pool.submit(asyncio.run, self._run())
        pool.shutdown(wait=False)
        return self

    def __exit__(self, *_exc_info: object) -> None:
        self._stop.set()
        self._future.result(timeout=WAIT_S + self._timeout_s)

    @property
    def acknowledged(self) -> int:
        return self.acknowledged_by_node.total()

    def wait_for_progress(self, *, requests: int = 200) -> None:
        """Wait until this many more requests have been acknowledged."""
        target = self.acknowledged + requests
        block_until(lambda: self.acknowledged >= target or self._future.done())
        assert not self._future.done(), self._future.result()  # raises the error that has ended the load

    def _connect(self, node_id: int, **options: Any) -> AsyncClient:
        endpoints = [self._cluster.endpoint(i) for i in (node_id, *peers_of(self._cluster, node_id))]
        return AsyncClient(endpoints, **{"timeout": self._timeout_s} | options)

    def _count(self, node_id: int, outcome: Outcome) -> None:
        if isinstance(outcome, Response):
            self.acknowledged_by_node[node_id] += 1
        else:
            self.errors[str(outcome)] += 1

    async def _run(self) -> None:
        async with asyncio.TaskGroup() as group:
            for node_id, number in itertools.product(self._cluster.node_ids, range(self._clients_per_node)):
                group.create_task(self._run_client(node_id, number))

    @abc.abstractmethod
    async def _run_client(self, node_id: int, number: int) -> None:
        """Send requests until `_stop` is set."""


class WriteLoad(Load):
    """Writers that each keep one `PutAll` of a unique value in flight, to the keys `load/0000` and up."""

    def __init__(
        self, cluster: LocalCluster, *, writers_per_node: int = 24, key_count: int = 4096, timeout_s: float = 5.0
    ) -> None:
        super().__init__(cluster, clients_per_node=writers_per_node, timeout_s=timeout_s)
        self._keys = [b"load/%04d" % number for number in range(key_count)]
        self._clients: dict[int, AsyncClient] = {}  # a node's writers share one
        self._exit_stack = AsyncExitStack()
        self.in_flight = 0

    @property
    def writes(self) -> list[Operation]:
        return self.recorder.history().operations

    def acknowledged_puts(self) -> list[tuple[int, bytes, bytes]]:
        """Return the (revision, key, value) of each acknowledged put, in the order in which a watch reports them."""
        writes = sorted((w for w in self.writes if isinstance(w.outcome, Response)), key=lambda w: w.outcome.revision)
        return [(write.outcome.revision, key, write.action.value) for write in writes for key in write.action.keys]

    def reconnect(self, node_id: int) -> None:
        """Move a restarted node's writers back to it. Their old client stays open for the writes in flight."""
        self._clients.pop(node_id, None)

    async def _run(self) -> None:
        async with self._exit_stack:
            await super()._run()

    async def _run_client(self, node_id: int, number: int) -> None:
        name = f"{node_id}.{number}"
        rng, numbers = Random(name), itertools.count()
        while not self._stop.is_set():
            keys = tuple(rng.sample(self._keys, k=2 if rng.random() < 0.1 else 1))
            action = PutAll(keys, f"{name}.{next(numbers)}".encode())
            self.in_flight += 1
            self._count(node_id, await send_and_record(self.recorder, self._client_of(node_id), name, action))
            self.in_flight -= 1

    def _client_of(self, node_id: int) -> AsyncClient:
        client = self._clients.get(node_id)
        if client is None:
            client = self._clients[node_id] = self._connect(node_id)
            self._exit_stack.push_async_callback(client.close)
        return client


class MixedLoad(Load):
    """Clients whose `RandomOperations` contend for a few keys. Each pauses for `pause_s` on average before one."""

    def __init__(
        self, cluster: LocalCluster, *, clients_per_node: int = 8, pause_s: float = 0.0, value_bytes: int = 0
    ) -> None:
        super().__init__(cluster, clients_per_node=clients_per_node)
        self._pause_s = pause_s
        self._value_bytes = value_bytes

    async def _run_client(self, node_id: int, number: int) -> None:
        name = f"{node_id}.{number}"
        rng = Random(f"pauses of {name}")
        operations = RandomOperations(self.recorder, name, value_bytes=self._value_bytes)
        while not self._stop.is_set():
            # Reconnect regularly, so that a restarted node receives requests again. Only every other client has a
            # session: those move to the leader, and the rest stay with a follower.
            async with self._connect(node_id, exactly_once=number % 2 == 0) as client:
                for pause_s in self._pauses_s(rng):
                    await asyncio.sleep(pause_s)
                    if self._stop.is_set():
                        return
                    self._count(node_id, await operations.send_next(client))

    def _pauses_s(self, rng: Random) -> Iterator[float]:
        """Yield the pause before each operation of one connection."""
        return (rng.uniform(0, 2 * self._pause_s) for _ in range(100))


class RandomOperations:
    """The operations of the client called `name`. Every value that it writes is unique, and padded to `value_bytes`."""

    def __init__(self, recorder: Recorder, name: str, *, value_bytes: int = 0) -> None:
        self._recorder = recorder
        self._name = name
        self._rng = Random(name)
        self._values = (f"{name}.{number}".encode().ljust(value_bytes) for number in itertools.count())
        self._last_read: dict[bytes, bytes] = {}  # the values that compare-and-swaps expect

    async def send_next(self, client: AsyncClient) -> Outcome:
        action = self._choose_action()
        outcome = await send_and_record(self._recorder, client, self._name, action)
        if isinstance(action, Range) and isinstance(outcome, Response):
            self._last_read.pop(action.key, None)
            self._last_read.update((entry.key, entry.value) for entry in outcome.entries)
        return outcome

    def _choose_action(self) -> Action:
        key, value = self._rng.choice(_KEYS), next(self._values)
        if key in self._last_read:
            swap = CompareAndSwap(key, "value", self._last_read[key], value)
        else:
            swap = CompareAndSwap(key, "version", 0, value)
        read_all = Range(_KEYS[0], _KEYS[-1] + b"\0")
        actions = (Range(key), read_all, Put(key, value), Delete(key), swap)
        return self._rng.choices(actions, weights=(30, 10, 30, 5, 25))[0]


async def send_and_record(
    recorder: Recorder, client: AsyncClient, name: str, action: Action | PutAll, *, lease: int = 0
) -> Outcome:
    """Run and record an operation of the client called `name`. A put attaches its key to `lease`."""
    operation_id = recorder.record_invocation(name, action, at=time.monotonic())
    outcome: Outcome
    try:
        outcome = await _send(client, action, lease)
    except UnknownOutcome as error:
        outcome = Unknown(error.message)
    except KvError as error:
        outcome = Failed(error.message)
    recorder.record_return(operation_id, outcome, at=time.monotonic())
    return outcome


async def _send(client: AsyncClient, action: Action | PutAll, lease: int) -> Response:
    match action:
        case Put(key, value) | PutAll([key], value):
            return Response((await client.put(key, value, lease=lease)).revision)
        case PutAll(keys, value):
            txn = await client.txn().then(*(PutKey(key, value) for key in keys)).commit()
            assert txn.succeeded
            return Response(txn.revision)
        case Range(key, range_end):
            result = await client.range(key, range_end or key + b"\0")
            entries = tuple(
                KeyValue(kv.key, kv.value, kv.create_revision, kv.mod_revision, kv.version) for kv in result
            )
            return Response(result.revision, entries, count=result.count)
        case Delete(key):
            deleted = await client.delete(key)
            return Response(deleted.revision, count=deleted.deleted)
        case CompareAndSwap(key, _, expected, bytes(value)):
            condition = Compare.value(key) == expected if isinstance(expected, bytes) else Compare.absent(key)
            txn = await client.txn().when(condition).then(PutKey(key, value)).commit()
            return Response(txn.revision, succeeded=txn.succeeded)
    raise AssertionError(f"unexpected action: {action}")
