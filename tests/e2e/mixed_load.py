"""Random reads, puts, deletes and compare-and-swaps, recorded as a history for the linearizability checker."""

import asyncio
import itertools
import time
from random import Random

from kvclient import AsyncClient, Compare, KvError, UnknownOutcome
from kvclient import Put as PutKey
from kvproto.command_pb2 import CommandBatch, Entry
from kvproto.etcd import rpc_pb2 as rpc

from kvstore.acceptor_log.records import encode_value
from kvstore.paxos.types import Payload, Value
from kvstore.sim.actions import expand_put_batches
from kvstore.sim.linearizability.decided_log import Command, LoggedSlot, NoKeyChange
from kvstore.sim.linearizability.history import Failed, Outcome, Recorder, Unknown
from kvstore.sim.linearizability.model import Action, CompareAndSwap, Delete, KeyValue, Put, Range, Response
from kvstore.testing.devcluster.cluster import LocalCluster
from tests.e2e.clusters import peers_of
from tests.e2e.load import Load

_CLIENTS_PER_NODE = 8
_KEYS = [b"mixed/%d" % number for number in range(5)]


class MixedLoad(Load):
    """Many clients that contend for a few keys. A client pauses for `pause_s` on average before each operation."""

    def __init__(self, cluster: LocalCluster, *, pause_s: float = 0.0) -> None:
        super().__init__(cluster)
        self._pause_s = pause_s
        self.recorder = Recorder()
        self._pipelined = itertools.cycle((True, False))

    def _connect(self, node_id: int) -> AsyncClient:
        """Pipeline only every other client: those move to the leader, and the rest stay with a follower."""
        endpoints = [self._cluster.endpoint(i) for i in (node_id, *peers_of(self._cluster, node_id))]
        return AsyncClient(endpoints, timeout=self._timeout_s, exactly_once=next(self._pipelined))

    async def _run(self) -> None:
        async with asyncio.TaskGroup() as group:
            for node_id in self._cluster.node_ids:
                for number in range(_CLIENTS_PER_NODE):
                    group.create_task(self._run_client(node_id, f"{node_id}.{number}"))

    async def _run_client(self, node_id: int, name: str) -> None:
        rng, operations = Random(f"pauses of {name}"), RandomOperations(self.recorder, name)
        while not self._stop.is_set():
            # Reconnect regularly, so that a restarted node receives requests again.
            async with self._connect(node_id) as client:
                for _ in range(100):
                    if self._stop.is_set():
                        break
                    await asyncio.sleep(rng.uniform(0, 2 * self._pause_s))
                    if isinstance(await operations.send_next(client), Response):
                        self.acknowledged_by_node[node_id] += 1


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
    recorder: Recorder, client: AsyncClient, name: str, action: Action, *, lease: int = 0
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


async def _send(client: AsyncClient, action: Action, lease: int) -> Response:
    match action:
        case Put(key, value):
            return Response((await client.put(key, value, lease=lease)).revision)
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


def to_linearizability_log(decided: dict[int, Value]) -> list[LoggedSlot]:
    """Convert the decided values, by slot, to the checker's log format.

    A retried request can appear in the log more than once. Its copies have the same `session`, which identifies the
    sender, and the same `sequence` number. Nodes apply only the first copy, so each later one becomes a `NoKeyChange`
    command, which the checker does not execute.
    """
    slots = []
    seen: set[tuple[int, int]] = set()
    for slot, value in decided.items():
        if isinstance(value, Payload):
            batch = CommandBatch.FromString(value.data)
            # One entry can hold many puts, which `expand_put_batches` separates.
            commands = tuple(_to_command(entry, seen) for entry in expand_put_batches(batch.entries))
        else:
            commands = (Command(NoKeyChange(encode_value(value))),)
        slots.append((slot, commands))
    return slots


def _to_command(entry: Entry, seen: set[tuple[int, int]]) -> Command:
    if entry.session and (entry.session, entry.sequence) in seen:
        return Command(NoKeyChange(entry.SerializeToString(deterministic=True)))
    seen.add((entry.session, entry.sequence))
    match entry.WhichOneof("command"):
        case "put":
            return Command(Put(entry.put.key, entry.put.value))
        case "delete_range":
            return Command(Delete(entry.delete_range.key, entry.delete_range.range_end))
        case "txn" if entry.txn.ByteSize():  # an empty one follows abandoned writes
            (compare,), (operation,) = entry.txn.compare, entry.txn.success
            key, value = compare.key, operation.request_put.value
            if compare.target == rpc.Compare.VALUE:
                return Command(CompareAndSwap(key, "value", compare.value, value))
            return Command(CompareAndSwap(key, "version", compare.version, value))
        case _:
            return Command(NoKeyChange(entry.SerializeToString(deterministic=True)))
