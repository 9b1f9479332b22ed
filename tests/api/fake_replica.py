"""An in-memory `Backend` for API tests: a real state machine without consensus or a log.

`kvstore.api.backend` documents the methods.
"""

import asyncio
import sqlite3
from collections.abc import AsyncIterator, Callable, Sequence

from google.protobuf.message import Message
from kvproto.command_pb2 import CommandBatch, Entry, OpenRetrySession
from kvproto.etcd.rpc_pb2 import ResponseHeader
from kvproto.log_pb2 import LogReadResponse
from kvproto.session_pb2 import Leader

from kvstore.api import ApiError, Context, Method, all_methods
from kvstore.api.backend import HeaderFields, Listeners, NodeLimits, NodeStatus, SessionResultsCallback
from kvstore.api.method import Handler
from kvstore.paxos.cluster_configuration import ClusterConfiguration
from kvstore.replica.membership.changes import Change, ChangeOutcome, MemberProgress, Refusal, next_configuration
from kvstore.state.results import Rejection, Result, RetrySessionOpened
from kvstore.state.slots.unlogged import NOTHING_UNLOGGED
from kvstore.state.store import Store
from kvstore.system.versions import LATEST_CLUSTER_VERSION

CLUSTER_ID = 0xC1
REQUIRE_LEADER = Context(metadata=(("user-agent", "test"), ("hasleader", "true")))


def header(revision: int = 1) -> ResponseHeader:
    """Return the response header that `FakeReplica` produces at `revision`."""
    return ResponseHeader(cluster_id=CLUSTER_ID, member_id=1, raft_term=7, revision=revision)


def members(*voters: int, learners: tuple[int, ...] = ()) -> ClusterConfiguration:
    """Return a configuration of started members, with the peer ports 2380, 2390 and so on."""
    addresses = {n: f"127.0.0.1:{2370 + 10 * n}" for n in voters + learners}
    # A member counts as started once it has a storage id, which identifies its data directory.
    return ClusterConfiguration(
        epoch=1,  # the first configuration of the cluster
        voters=voters,
        learners=learners,
        addresses=addresses,
        storage_ids={n: bytes([n]) * 16 for n in addresses},
        version=LATEST_CLUSTER_VERSION,
    )


class FakeReplica:
    """Acts as member 1 in term 7. It applies writes immediately and records what it was asked to do."""

    def __init__(self) -> None:
        self._connection = sqlite3.connect(":memory:")
        self.store = self.store_maintainer = Store(self._connection)
        self.limits = NodeLimits()
        self.has_caught_up = True
        self.cannot_apply = ""
        self.cannot_apply_listeners = Listeners()
        self.progress_listeners = Listeners()
        self.quorum = asyncio.Event()
        self.quorum.set()
        self._awaiting_quorum: list[Callable[[], None]] = []
        self.has_leader = True
        self.election_grace_s = 0.0  # how long calls may wait for a leader
        self.members = members(1)
        self.is_learner = False
        self.proposed: list[Entry] = []
        self.renewed_lease_ids: list[int] = []
        self.transferee: int | None = None
        self.read_index_requests = 0
        self.blocked_calls = 0
        self.has_blocked_calls = asyncio.Event()
        self.has_no_blocked_calls = asyncio.Event()
        self.session_callbacks: dict[int, SessionResultsCallback] = {}
        self.withdrawn_writes: list[tuple[int, int]] = []  # (session, sequence) of submitted writes taken back
        self.leader_urls = ["http://127.0.0.1:2379"]
        self.leader_listeners: list[Callable[[], None]] = []
        self.apply_listeners: list[Callable[[], None]] = []

    def lose_quorum(self) -> None:
        """Block writes, linearizable reads, lease requests and membership changes until `regain_quorum`."""
        self.quorum.clear()

    def regain_quorum(self) -> None:
        self.quorum.set()
        while self._awaiting_quorum:
            self._awaiting_quorum.pop()()

    async def write(self, entry: Entry) -> Message:
        (result,) = await self.write_all([entry])
        if isinstance(result, Rejection):
            raise ApiError(result.code, result.message)
        assert isinstance(result, Message)
        return result

    async def write_all(self, entries: Sequence[Entry]) -> Sequence[Result]:
        self.proposed += entries
        await self._wait_for_quorum()
        return self.apply_all(entries)

    def after_abandoned_writes(self, callback: Callable[[], None]) -> None:
        if self.quorum.is_set():
            callback()
        else:
            self._awaiting_quorum.append(callback)

    async def open_session(self, token_hash: bytes, **fields) -> int:
        await self._wait_for_quorum()
        opened = self.apply(Entry(open_session=OpenRetrySession(token_hash=token_hash, **fields)))
        assert isinstance(opened, RetrySessionOpened)
        return opened.session

    def attach_session(self, session: int, callback: SessionResultsCallback) -> None:
        self.session_callbacks[session] = callback

    def detach_session(self, session: int, callback: SessionResultsCallback) -> None:
        if self.session_callbacks.get(session) == callback:
            del self.session_callbacks[session]

    async def submit_writes(self, session: int, entries: Sequence[Entry]) -> None:
        self.proposed += entries
        await self._wait_for_quorum()
        results = self.apply_all(entries)
        if session in self.session_callbacks:
            self.session_callbacks[session]([(e.sequence, result) for e, result in zip(entries, results, strict=True)])

    def withdraw_write(self, session: int, sequence: int) -> bool:
        self.withdrawn_writes.append((session, sequence))
        return True

    def leader(self) -> Leader:
        return Leader(node_id=1, is_this_node=True, client_urls=self.leader_urls) if self.has_leader else Leader()

    def add_leader_listener(self, callback: Callable[[], None]) -> Callable[[], None]:
        self.leader_listeners.append(callback)
        return lambda: self.leader_listeners.remove(callback)

    def add_apply_listener(self, callback: Callable[[], None]) -> Callable[[], None]:
        self.apply_listeners.append(callback)
        return lambda: self.apply_listeners.remove(callback)

    def report_watches(self, *, has_watches: bool) -> None:
        pass

    async def keep_alive(self, lease_ids: Sequence[int], **_options: bool) -> dict[int, int]:
        await self._wait_for_quorum()
        self.renewed_lease_ids += lease_ids
        ttls = {lease.id: lease.ttl_s for lease in self.store.leases.all()}
        return {lease_id: ttls.get(lease_id, -1) for lease_id in lease_ids}

    async def wait_for_read_index(self) -> None:
        self.read_index_requests += 1
        await self._wait_for_quorum()
        self.has_caught_up = True

    def change_leadership(self, *, has_leader: bool) -> None:
        """Set `has_leader` and notify the listeners."""
        self.has_leader = has_leader
        for callback in list(self.leader_listeners):
            callback()

    async def move_leader(self, target: int) -> None:
        self.transferee = target

    def header_fields(self) -> HeaderFields:
        return HeaderFields(cluster_id=CLUSTER_ID, member_id=1, raft_term=7)

    def status(self) -> NodeStatus:
        return NodeStatus(
            leader=1 if self.has_leader else None,
            decided_end=self.store.applied_end,  # the numbers of decided and applied slots are equal here
            is_learner=self.is_learner,
            election_grace_s=self.election_grace_s,
        )

    def configuration(self) -> ClusterConfiguration:
        return self.members

    def cluster_version(self) -> int:
        return self.members.version

    async def change_members(self, change: Change) -> ChangeOutcome:
        await self.quorum.wait()
        changed = next_configuration(self.members, change)
        if isinstance(changed, Refusal):
            return ChangeOutcome(self.members, changed)
        self.members = changed
        progress = tuple(MemberProgress(n, is_reachable=n in changed.storage_ids, lag_slots=0) for n in changed.members)
        return ChangeOutcome(changed, progress=progress)

    def lease_remaining_s(self, lease_id: int) -> int:
        return self.store.leases.remaining_s(lease_id)

    def time_ms(self) -> int:
        return self.store.stamps.time_ms

    async def read_log(self, first_slot: int) -> LogReadResponse:
        return LogReadResponse(applied_end=first_slot)

    async def snapshot(self) -> AsyncIterator[bytes]:
        content = self._connection.serialize() + b"not a multiple of 512 bytes"
        for start in range(0, len(content), 10_000):
            yield content[start : start + 10_000]

    def apply(self, entry: Entry) -> Result:
        (result,) = self.apply_all([entry])
        return result

    def apply_all(self, entries: Sequence[Entry]) -> list[Result]:
        """Apply `entries` as one slot."""
        batch = CommandBatch(version=LATEST_CLUSTER_VERSION)
        batch.entries.extend(entries)
        results = self.store.apply(self.store.applied_end, batch)
        self.store.commit_to_sqlite(NOTHING_UNLOGGED)
        for callback in list(self.apply_listeners):
            callback()
        return results

    async def _wait_for_quorum(self) -> None:
        self.blocked_calls += 1
        self.has_blocked_calls.set()
        self.has_no_blocked_calls.clear()
        try:
            await self.quorum.wait()
        finally:
            self.blocked_calls -= 1
            if not self.blocked_calls:
                self.has_blocked_calls.clear()
                self.has_no_blocked_calls.set()


def etcd_methods(replica: FakeReplica) -> dict[str, Method]:
    """Return only the methods that etcd has too, by gRPC path."""
    return {path: method for path, method in all_methods(replica).items() if not path.startswith("/kvstore.")}


def kv_handler(replica: FakeReplica, name: str) -> Handler:
    """Return a unary handler of the KV service, such as "put", behind the checks that all calls pass."""
    handler = all_methods(replica)[f"/etcdserverpb.KV/{name.title().replace('_', '')}"].handler
    assert handler is not None
    return handler
