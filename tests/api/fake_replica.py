"""An in-memory `Backend` for API tests: a real state machine without consensus or a log.

`kvstore.api.backend` documents the methods. A *session* deduplicates a client's writes, and its *sink* receives their
results. A *read barrier* is etcd's ReadIndex wait. `applied_end` counts the applied log positions (slots).
"""

import asyncio
import sqlite3
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager

from google.protobuf.message import Message
from kvproto.command_pb2 import CommandBatch, Entry, OpenSession
from kvproto.etcd.rpc_pb2 import ResponseHeader
from kvproto.session_pb2 import Leader

from kvstore.api import ApiError, Context, HeaderFields, NodeLimits, NodeStatus, SessionSink
from kvstore.paxos.membership import Change, ChangeOutcome, MemberProgress, Refusal, next_configuration
from kvstore.paxos.types import LATEST_CLUSTER_VERSION, Configuration
from kvstore.state import Rejection, Result, SessionOpened, Store

CLUSTER_ID = 0xC1
REQUIRE_LEADER = Context(metadata=(("user-agent", "test"), ("hasleader", "true")))


def header(revision: int = 1) -> ResponseHeader:
    """Return the response header that `FakeReplica` produces at `revision`."""
    return ResponseHeader(cluster_id=CLUSTER_ID, member_id=1, raft_term=7, revision=revision)


def members(*voters: int, learners: tuple[int, ...] = ()) -> Configuration:
    """Return a configuration of started members, with the peer ports 2380, 2390 and so on."""
    addresses = {n: f"127.0.0.1:{2370 + 10 * n}" for n in voters + learners}
    # A member counts as started once it has a storage id, which identifies its data directory.
    return Configuration(
        1,
        voters,
        learners,
        addresses,
        storage_ids={n: bytes([n]) * 16 for n in addresses},
        version=LATEST_CLUSTER_VERSION,
    )


class FakeSnapshot:
    def __init__(self, content: bytes) -> None:
        self._content = content
        self.size_bytes = len(content)

    async def __aiter__(self) -> AsyncIterator[bytes]:
        for start in range(0, self.size_bytes, 256 << 10):
            yield self._content[start : start + (256 << 10)]


class FakeReplica:
    """Applies writes immediately. While `quorum` is cleared, writes, read barriers and lease requests block."""

    def __init__(self) -> None:
        self._connection = sqlite3.connect(":memory:")
        self.store = Store(self._connection)
        self.limits = NodeLimits()
        self.quorum = asyncio.Event()
        self.quorum.set()
        self.has_leader = True
        self.election_grace_s = 0.0  # how long calls may wait for a leader
        self.members = members(1)
        self.is_learner = False
        self.proposed: list[Entry] = []
        self.renewed: list[int] = []
        self.transferee: int | None = None
        self.read_barriers = 0
        self.waiting = 0  # calls that are blocked on `quorum`
        self.has_waiters = asyncio.Event()
        self.no_waiters = asyncio.Event()
        self.sinks: dict[int, SessionSink] = {}
        self.withdrawn: list[tuple[int, int]] = []  # (session, sequence) of writes taken back after `submit`
        self.leader_urls = ["http://127.0.0.1:2379"]
        self.watchers: list[Callable[[], None]] = []  # called when the leader changes
        self.applied_watchers: list[Callable[[], None]] = []

    async def write(self, entry: Entry) -> Message:
        (result,) = await self.write_all([entry])
        if isinstance(result, Rejection):
            raise ApiError(result.code, result.message)
        assert isinstance(result, Message)
        return result

    async def write_all(self, entries: Sequence[Entry]) -> Sequence[Result]:
        self.proposed += entries
        await self._wait()
        return self.apply_all(entries)

    async def open_session(self, token_hash: bytes) -> int:
        await self._wait()
        opened = self.apply(Entry(open_session=OpenSession(token_hash=token_hash)))
        assert isinstance(opened, SessionOpened)
        return opened.session

    def attach(self, session: int, sink: SessionSink) -> None:
        self.sinks[session] = sink

    def detach(self, session: int, sink: SessionSink) -> None:
        if self.sinks.get(session) == sink:
            del self.sinks[session]

    async def submit(self, session: int, entries: Sequence[Entry]) -> None:
        self.proposed += entries
        await self._wait()
        results = self.apply_all(entries)
        if session in self.sinks:
            self.sinks[session]([(e.sequence, result) for e, result in zip(entries, results, strict=True)])

    def withdraw(self, session: int, sequence: int) -> bool:
        self.withdrawn.append((session, sequence))
        return True

    def leader(self) -> Leader:
        return Leader(node_id=1, is_this_node=True, client_urls=self.leader_urls) if self.has_leader else Leader()

    def watch_leadership(self, callback: Callable[[], None]) -> Callable[[], None]:
        self.watchers.append(callback)
        return lambda: self.watchers.remove(callback)

    def watch_applied(self, callback: Callable[[], None]) -> Callable[[], None]:
        self.applied_watchers.append(callback)
        return lambda: self.applied_watchers.remove(callback)

    async def keep_alive(self, lease_ids: Sequence[int]) -> dict[int, int]:
        await self._wait()
        self.renewed += lease_ids
        ttls = {lease.id: lease.ttl_s for lease in self.store.leases()}
        return {lease_id: ttls.get(lease_id, -1) for lease_id in lease_ids}

    async def time_to_live(self, lease_id: int) -> int:
        """Pretend that every lease is one second old."""
        await self._wait()
        lease = self.store.lease(lease_id)
        return -1 if lease is None else lease.ttl_s - 1

    async def read_barrier(self) -> None:
        self.read_barriers += 1
        await self._wait()

    def notify_leadership(self) -> None:
        for callback in list(self.watchers):
            callback()

    async def move_leader(self, target: int) -> None:
        self.transferee = target

    def header_fields(self) -> HeaderFields:
        return HeaderFields(cluster_id=CLUSTER_ID, member_id=1, raft_term=7)

    def status(self) -> NodeStatus:
        return NodeStatus(
            leader=1 if self.has_leader else None,
            decided_end=self.store.applied_end,
            is_learner=self.is_learner,
            election_grace_s=self.election_grace_s,
        )

    def configuration(self) -> Configuration:
        return self.members

    async def change_members(self, change: Change) -> ChangeOutcome:
        await self.quorum.wait()
        changed = next_configuration(self.members, change)
        if isinstance(changed, Refusal):
            return ChangeOutcome(self.members, changed)
        self.members = changed
        progress = tuple(MemberProgress(n, n in changed.storage_ids, lag_slots=0) for n in changed.members)
        return ChangeOutcome(changed, None, progress)

    @asynccontextmanager
    async def snapshot(self) -> AsyncIterator[FakeSnapshot]:
        yield FakeSnapshot(self._connection.serialize())

    def apply(self, entry: Entry) -> Result:
        (result,) = self.apply_all([entry])
        return result

    def apply_all(self, entries: Sequence[Entry]) -> list[Result]:
        """Apply `entries` as one slot."""
        batch = CommandBatch()
        batch.entries.extend(entries)
        self.store.begin_applying()
        results = self.store.apply(self.store.applied_end, batch)
        self.store.commit_to_sqlite()
        for callback in list(self.applied_watchers):
            callback()
        return results

    async def _wait(self) -> None:
        self.waiting += 1
        self.has_waiters.set()
        self.no_waiters.clear()
        try:
            await self.quorum.wait()
        finally:
            self.waiting -= 1
            if not self.waiting:
                self.has_waiters.clear()
                self.no_waiters.set()
