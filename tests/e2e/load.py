"""Background client load for fault-injection tests, with a record of every write's outcome."""

import abc
import asyncio
import enum
import itertools
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack
from dataclasses import dataclass
from random import Random
from typing import Self

from kvclient import AsyncClient, KvError, Put, UnknownOutcome

from kvstore.testing.devcluster.cluster import LocalCluster
from tests.e2e.clusters import peers_of
from tests.waiting import WAIT_S, block_until


class Outcome(enum.Enum):
    ACKNOWLEDGED = "acknowledged"
    UNKNOWN = "unknown"
    FAILED = "failed"  # the client guarantees that the write is never applied


@dataclass(frozen=True, slots=True)
class Write:
    """A unique value, put under one key or atomically under two. `revision` is 0 unless acknowledged."""

    value: bytes
    keys: tuple[bytes, ...]
    outcome: Outcome
    revision: int
    invoked_at: float
    returned_at: float


class Load(abc.ABC):
    """Context manager that runs asyncio clients in a thread, so that the test can block while it injects faults.

    Each client prefers one node and fails over to the others. Exiting waits for the requests in flight.
    """

    def __init__(self, cluster: LocalCluster, *, timeout_s: float = 5.0) -> None:
        self._cluster = cluster
        self._timeout_s = timeout_s
        self._stop = threading.Event()
        # A request counts for the node that its client prefers, even if another node served it.
        self.acknowledged_by_node: Counter[int] = Counter()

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

    def _connect(self, node_id: int) -> AsyncClient:
        node_ids = [node_id, *peers_of(self._cluster, node_id)]
        return AsyncClient([self._cluster.endpoint(i) for i in node_ids], timeout=self._timeout_s)

    @abc.abstractmethod
    async def _run(self) -> None:
        """Send requests until `_stop` is set."""


class WriteLoad(Load):
    """Writers that each keep one write in flight, to the keys `load/0000` and up. `writes` records every outcome."""

    def __init__(
        self, cluster: LocalCluster, *, writers_per_node: int = 24, key_count: int = 4096, timeout_s: float = 5.0
    ) -> None:
        super().__init__(cluster, timeout_s=timeout_s)
        self._writers_per_node = writers_per_node
        self._keys = [b"load/%04d" % number for number in range(key_count)]
        self._clients: dict[int, AsyncClient] = {}
        self._exit_stack = AsyncExitStack()
        self.writes: list[Write] = []
        self.in_flight = 0
        self.errors: Counter[str] = Counter()

    def acknowledged_puts(self) -> list[tuple[int, bytes, bytes]]:
        """Return the (revision, key, value) of each acknowledged put, in the order in which a watch reports them."""
        writes = sorted((write for write in self.writes if write.revision), key=lambda write: write.revision)
        return [(write.revision, key, write.value) for write in writes for key in write.keys]

    def reconnect(self, node_id: int) -> None:
        """Move a restarted node's writers back to it. Their old client stays open for the writes in flight."""
        self._clients.pop(node_id, None)

    async def _run(self) -> None:
        async with self._exit_stack, asyncio.TaskGroup() as group:
            for node_id in self._cluster.node_ids:
                for number in range(self._writers_per_node):
                    group.create_task(self._run_writer(node_id, f"{node_id}.{number}"))

    async def _run_writer(self, node_id: int, name: str) -> None:
        rng, numbers = Random(name), itertools.count()
        while not self._stop.is_set():
            keys = tuple(rng.sample(self._keys, k=2 if rng.random() < 0.1 else 1))
            await self._write(node_id, f"{name}.{next(numbers)}".encode(), keys)

    async def _write(self, node_id: int, value: bytes, keys: tuple[bytes, ...]) -> None:
        outcome, revision = Outcome.ACKNOWLEDGED, 0
        invoked_at = time.monotonic()
        self.in_flight += 1
        try:
            revision = await self._put(self._client_of(node_id), value, keys)
            self.acknowledged_by_node[node_id] += 1
        except KvError as error:
            outcome = Outcome.UNKNOWN if isinstance(error, UnknownOutcome) else Outcome.FAILED
            self.errors[f"{outcome.value}: {error.message}"] += 1
        finally:
            self.in_flight -= 1
        self.writes.append(Write(value, keys, outcome, revision, invoked_at, time.monotonic()))

    @staticmethod
    async def _put(client: AsyncClient, value: bytes, keys: tuple[bytes, ...]) -> int:
        if len(keys) == 1:
            return (await client.put(keys[0], value)).revision
        result = await client.txn().then(*(Put(key, value) for key in keys)).commit()
        assert result.succeeded
        return result.revision

    def _client_of(self, node_id: int) -> AsyncClient:
        client = self._clients.get(node_id)
        if client is None:
            client = self._clients[node_id] = self._connect(node_id)
            self._exit_stack.push_async_callback(client.close)
        return client
