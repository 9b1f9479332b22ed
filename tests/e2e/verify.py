"""Checks the writes that test clients recorded against a cluster's responses and disks, and compares the disks.

Each write is a `PutAll` of a value that no other write uses.
"""

import sqlite3
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path

import grpc
from kvproto.command_pb2 import CommandBatch, Entry
from kvproto.etcd import rpc_pb2 as rpc
from kvsim.actions import expand_put_batches
from kvsim.linearizability.decided_log import Command, LoggedSlot, NoKeyChange
from kvsim.linearizability.history import Failed, Operation, Unknown
from kvsim.linearizability.model import CompareAndSwap, Delete, Put, Response

from kvstore.acceptor_log import SqliteAcceptorLog
from kvstore.acceptor_log.records import encode_value
from kvstore.paxos.types import NodeId, Payload, Slot, Value
from kvstore.recovery.replica import missing_records
from kvstore.state.database.connection import open_state
from kvstore.state.database.schema import read_progress
from kvstore.state.slots.unlogged import NOTHING_UNLOGGED
from kvstore.state.store import Store
from kvstore.system.processes import wait_until
from kvstore.testing.devcluster.cluster import LocalCluster
from tests.e2e.clusters import call_rpc, connect, retry, status_of
from tests.waiting import WAIT_S

_OPS_MAX = 128  # the server's default limit on operations per transaction


def check_writes_and_disks(cluster: LocalCluster, writes: Sequence[Operation]) -> None:
    """Run every check in this module, which kills the nodes. They must be running and retain their whole logs."""
    check_revision_order(writes)
    cluster.wait_settled(*cluster.node_ids)
    with ThreadPoolExecutor() as pool:
        shares = [writes[index :: len(cluster.endpoints)] for index in range(len(cluster.endpoints))]
        list(pool.map(check_read_back, cluster.endpoints, shares))
    disks = kill_and_read_disks(cluster)
    check_disks_agree(disks)
    for disk in disks:
        check_rows(disk, writes)


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeDisk:
    """A stopped node's data.

    Attributes:
        applied_end: The number of slots applied to state.db, the key-value database.
        state_hash: A running hash of all applied changes.
        decided: The value of each applied slot that the log has.
        rows: Every put in the history, as (revision, key, value).
    """

    node_id: int
    directory: Path
    applied_end: int
    state_hash: bytes
    decided: dict[int, Value]
    rows: list[tuple[int, bytes, bytes]]


def kill_and_read_disks(cluster: LocalCluster) -> list[NodeDisk]:
    """Kill all nodes once they have saved everything decided so far in state.db, and return their disks' contents.

    A node reports a slot as applied before it commits state.db, so this polls state.db itself. Slots can still be
    decided after the clients have stopped (by an election, for example), so the disks may end at different slots.
    """
    with connect(cluster) as client:
        # A linearizable read makes the node apply all decided slots first.
        retry(client.get, "any key")
    applied = max(status_of(cluster, node_id).raftAppliedIndex for node_id in cluster.node_ids)

    def saved() -> list[int]:
        return [_slots_saved_in_state_db(cluster.node_dir(node_id)) for node_id in cluster.node_ids]

    assert wait_until(lambda: min(saved()) >= applied, timeout_s=WAIT_S), f"saved {saved()} of {applied}"
    for node_id in cluster.node_ids:
        cluster.kill(node_id)
    return [read_disk(cluster.node_dir(node_id), node_id) for node_id in cluster.node_ids]


def _slots_saved_in_state_db(directory: Path) -> int:
    with closing(sqlite3.connect(f"{(directory / 'state.db').as_uri()}?mode=ro", uri=True)) as connection:
        return read_progress(connection).applied_end


def read_disk(directory: Path, node_id: int) -> NodeDisk:
    """Read a stopped node's state database and acceptor log. Opening the log also verifies it."""
    with (
        closing(open_state(directory / "state.db")) as connection,
        closing(SqliteAcceptorLog.open(directory, node_id=NodeId(node_id))) as log,
    ):
        store = Store(connection)
        applied_end, state_hash = store.applied_end, store.state_hash
        # Rows with version 0 record deletions.
        rows = connection.execute(
            "SELECT revision, CAST(key AS BLOB), CAST(value AS BLOB) FROM history WHERE version > 0"
        ).fetchall()
        assert log.slot_range[0] == 0, f"node {node_id} has dropped its first {log.slot_range[0]} slots"
        decided: dict[int, Value] = {
            slot: entry.value
            for slot in range(applied_end)
            for entry in log.read_decided(Slot(slot), Slot(slot + 1), bytes_max=0)
        }
        carried = {record.slot for record in missing_records(log, store)}
        lost = set(range(applied_end)) - decided.keys() - carried
        assert not lost, f"node {node_id} has applied the slots {sorted(lost)}, and has no record of them"
    return NodeDisk(
        node_id=node_id,
        directory=directory,
        applied_end=applied_end,
        state_hash=state_hash,
        decided=decided,
        rows=rows,
    )


def merge_logs(disks: Sequence[NodeDisk]) -> dict[int, Value]:
    """Return the value of each applied slot that any log has, in order, after checking that the logs match."""
    merged: dict[int, Value] = {}
    for disk in disks:
        for slot, actual in disk.decided.items():
            expected = merged.setdefault(slot, actual)
            assert actual == expected, f"slot {slot}: node {disk.node_id} decided {actual}, expected {expected}"
    return dict(sorted(merged.items()))


def check_disks_agree(disks: Sequence[NodeDisk]) -> None:
    """Check that the logs match, that a quorum has each slot, and that each node's state equals a replay of the log."""
    decided = merge_logs(disks)
    least_advanced = min(disks, key=lambda disk: disk.applied_end)
    for slot in range(least_advanced.applied_end):
        lacking = [disk.node_id for disk in disks if slot not in disk.decided]
        assert 2 * len(lacking) < len(disks), f"slot {slot} is applied, and the logs of nodes {lacking} lack it"
    hashes = _replay_hashes(decided, ends={disk.applied_end for disk in disks})
    for disk in disks:
        assert disk.state_hash == hashes[disk.applied_end], (
            f"the state of node {disk.node_id} differs from a replay of the first {disk.applied_end} slots"
        )


def _replay_hashes(decided: Mapping[int, Value], *, ends: Iterable[int]) -> dict[int, bytes]:
    """Apply `decided` to an empty state, and return the state's hash at each of `ends`."""
    hashes = {}
    with closing(sqlite3.connect(":memory:")) as connection:
        store = Store(connection)
        for end in sorted(ends):
            for slot in range(store.applied_end, end):
                assert slot in decided, f"slot {slot} is applied, and no log has it"
                value = decided[slot]
                store.apply(slot, CommandBatch.FromString(value.data) if isinstance(value, Payload) else None)
            store.commit_to_sqlite(NOTHING_UNLOGGED)
            hashes[end] = store.state_hash
    return hashes


def check_revision_order(writes: Sequence[Operation]) -> None:
    """Check that acknowledged writes have distinct revisions that respect real-time order."""
    acknowledged = [write for write in writes if isinstance(write.outcome, Response)]
    by_revision: dict[int, Operation] = {}
    for write in acknowledged:
        other = by_revision.setdefault(write.outcome.revision, write)
        assert other is write, f"two writes were acknowledged at one revision: {other} and {write}"
    by_return_time = sorted(acknowledged, key=lambda write: write.returned_at)
    newest, position = None, 0
    for write in sorted(acknowledged, key=lambda write: write.invoked_at):
        while by_return_time[position].returned_at < write.invoked_at:
            if newest is None or by_return_time[position].outcome.revision > newest.outcome.revision:
                newest = by_return_time[position]
            position += 1
        assert newest is None or newest.outcome.revision < write.outcome.revision, (
            f"{write} began after {newest} had ended"
        )


def check_read_back(endpoint: str, writes: Sequence[Operation]) -> None:
    """Check that reading each acknowledged write's keys from a node, at the write's revision, returns its value."""
    reads = [(write, key) for write in writes if isinstance(write.outcome, Response) for key in write.action.keys]
    with grpc.insecure_channel(endpoint) as channel:
        for start in range(0, len(reads), _OPS_MAX):
            batch = reads[start : start + _OPS_MAX]
            ranges = [
                rpc.RangeRequest(key=key, revision=write.outcome.revision, serializable=True) for write, key in batch
            ]
            request = rpc.TxnRequest(success=[rpc.RequestOp(request_range=range_) for range_ in ranges])
            for (write, key), response in zip(batch, call_rpc(channel, "KV/Txn", request).responses, strict=True):
                found = [(kv.value, kv.mod_revision) for kv in response.response_range.kvs]
                assert found == [(write.action.value, write.outcome.revision)], (
                    f"{endpoint} has {found} for {key!r} of {write}"
                )


def check_rows(disk: NodeDisk, writes: Sequence[Operation]) -> None:
    """Check that a disk has each acknowledged write once, each unknown-outcome write at most once, and no others."""
    rows: dict[bytes, list[tuple[int, bytes]]] = defaultdict(list)
    for revision, key, value in disk.rows:
        rows[value].append((revision, key))
    for write in writes:
        found = rows.pop(write.action.value, [])
        revisions = {revision for revision, _ in found}
        is_complete = sorted(key for _, key in found) == sorted(write.action.keys) and len(revisions) == 1
        match write.outcome:
            case Response():
                assert is_complete, f"node {disk.node_id} has {found} of {write}"
                assert revisions == {write.outcome.revision}, f"node {disk.node_id} has {found} of {write}"
            case Unknown():
                assert is_complete or not found, f"node {disk.node_id} has {found} of {write}"
            case Failed():
                assert not found, f"node {disk.node_id} has {found} of {write}"
    assert not rows, f"node {disk.node_id} has values that no client wrote: {sorted(rows)[:5]}"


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
