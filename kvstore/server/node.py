"""Answers that somebody awaits, by the tickets under which they will come.

Who wants to be told of something, until they stop it.

The node loop: the one task that owns the replica. It adds queues, futures and the disk; it decides nothing.

Everything that comes from outside (messages, hints about links, the clock) waits in the inbox while a turn runs, so no
lock is needed. A turn's steps are performed in the order in which the replica gives them.

The commit runs inline in the loop: measured on this path, a thread of its own costs a context switch and two hand-overs
of the interpreter lock per commit, and starves beside a busy loop. When a turn has sent or answered something the loop
runs once, so that it is on its way while the disk or the state keep this node busy. A disk that stalls therefore stalls
the heartbeats too: a leader that cannot write does not look healthy. Whatever goes wrong in here ends the process (a
wrong replica must stop, not vote).
"""

import asyncio
import logging
import math
import time
from collections import deque
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from io import BufferedReader
from typing import Generic, ParamSpec, Protocol, TypeVar, assert_never

from google.protobuf.message import Message as Response
from kvproto.command_pb2 import Entry
from kvproto.session_pb2 import Leader

from kvstore.api.backend import ConfiguredMember, HeaderFields, NodeStatus, SessionSink
from kvstore.api.base import yield_to_requests
from kvstore.api.errors import (
    ApiError,
    LeadershipLost,
    LeaderTransferTimedOut,
    NoLeader,
    NotProposed,
    Quarantined,
    SnapshotFailed,
    TooManyRequests,
)
from kvstore.bootstrap import load_configurations
from kvstore.failpoints import failpoint
from kvstore.paxos.durability import Write
from kvstore.paxos.effects import LeadershipChanged, Role
from kvstore.paxos.messages import Envelope, Message
from kvstore.paxos.types import NodeId
from kvstore.replica.messages import ReplicaMessage
from kvstore.replica.replica import Replica
from kvstore.replica.steps import (
    ClientResponse,
    Commit,
    FetchSnapshot,
    LeadershipStep,
    LeaseTtlResult,
    ReadAllowed,
    ReadLog,
    Respond,
    Send,
    SessionReady,
    SessionResults,
    StateQuarantined,
    Step,
    TruncateLog,
    WriteApplied,
    WriteFailed,
    WriteOutcome,
)
from kvstore.replica.writes import Overloaded
from kvstore.snapshot.create import BackupStream, Snapshotter
from kvstore.state.errors import StateCorrupt
from kvstore.state.results import PutBatchResult, Rejection, Result
from kvstore.storage.errors import DiskFull, StorageError
from kvstore.storage.interface import AcceptorLog

__all__ = ["Node", "PeerSender", "_Callbacks", "_PendingRequests", "monotonic_clock"]

T = TypeVar("T")


class _PendingRequests(Generic[T]):
    """An answer to a ticket for which nobody waits, or waits any more, is dropped."""

    def __init__(self) -> None:
        self._futures: dict[int, asyncio.Future[T]] = {}

    async def wait(self, request_id: int) -> T:
        future: asyncio.Future[T] = asyncio.get_running_loop().create_future()
        self._futures[request_id] = future
        try:
            return await future
        finally:
            del self._futures[request_id]

    def resolve(self, request_id: int, result: T) -> None:
        future = self._futures.get(request_id)
        if future is not None and not future.done():
            future.set_result(result)

    def fail(self, request_id: int, error: Exception) -> None:
        future = self._futures.get(request_id)
        if future is not None and not future.done():
            future.set_exception(error)

    def fail_all(self, make_error: Callable[[], Exception]) -> None:
        for request_id in self._futures:
            self.fail(request_id, make_error())

    def __len__(self) -> int:
        return len(self._futures)


P = ParamSpec("P")


class _Callbacks(Generic[P]):
    def __init__(self) -> None:
        self._listening: dict[object, Callable[P, None]] = {}

    def add(self, listener: Callable[P, None]) -> Callable[[], None]:
        """``listener`` is called until the returned function is."""
        key = object()
        self._listening[key] = listener

        def stop() -> None:
            self._listening.pop(key, None)

        return stop

    def notify(self, *args: P.args, **kwargs: P.kwargs) -> None:
        for listener in list(self._listening.values()):
            listener(*args, **kwargs)


logger = logging.getLogger(__name__)

_LOG_PAGE_BYTES_MAX = 1 << 20
_APPLY_PAUSE_S = 0.001  # between slices of a long apply, so that gRPC's threads get the interpreter lock
_GATHER_PASSES_MAX = 16
_GATHER_ENTRIES_MAX = 512
_INBOX_MAX = 65536
_BACKUPS_MAX = 8  # each holds a file descriptor and a copy of the state on disk
_ELECTION_GRACE_TIMEOUTS = 3  # etcd ends require-leader streams after as many election timeouts


def monotonic_clock() -> float:
    """Return monotonic seconds, including any that the machine spent suspended.

    On Linux `time.monotonic` stops during suspend, so a leader would wake up trusting an expired read lease.
    """
    return time.clock_gettime(getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))


class PeerSender(Protocol):
    """Sends towards other nodes: never blocks, may drop."""

    def send(self, to: NodeId, message: Message | ReplicaMessage) -> None: ...


class Node:
    """Run a replica on the event loop. The API calls it as a `ReplicaPort`, where those methods are documented.

    Args:
        replica: The recovered replica.
        log: Its acceptor log, which belongs to a formed cluster.
        peers: Carries messages to other nodes.
        copies: Makes copies of the state database, for snapshots and backups.
        clock: Returns monotonic time in seconds.
        free_space: Called when the disk is full; returns whether it freed any space.
        election_timeout_s: The configured election timeout, which determines how long clients wait for a leader.

    Attributes:
        corruption: Why the node is quarantined, or None if it is not.
    """

    def __init__(
        self,
        replica: Replica,
        log: AcceptorLog,
        peers: PeerSender,
        snapshotter: Snapshotter,
        *,
        clock: Callable[[], float],
        free_space: Callable[[], bool],
        election_timeout_s: float = 1.0,
    ) -> None:
        assert log.cluster_info is not None, "a node runs only in a formed cluster"
        self._replica = replica
        self.store = replica.store
        self._cluster_id = int.from_bytes(log.cluster_info.cluster_id, "big")
        self._member_id = log.identity.node_id
        self._snapshotter = snapshotter
        self._free_space = free_space
        self._log = log
        self._peers = peers
        self._clock = clock
        self._election_grace_s = _ELECTION_GRACE_TIMEOUTS * election_timeout_s
        self._leaderless_since: float | None = clock()
        self._backups = asyncio.Semaphore(_BACKUPS_MAX)
        self._inbox: deque[Callable[[float], None]] = deque()
        self._has_work = asyncio.Event()
        self.dropped_messages = 0
        """Messages of peers that were not taken in, because too many waited for a turn."""
        self._writes: _PendingRequests[Result] = _PendingRequests()
        self._reads: _PendingRequests[None] = _PendingRequests()
        self._leases: _PendingRequests[Mapping[int, int]] = _PendingRequests()
        self._session_opens: _PendingRequests[int] = _PendingRequests()
        self._sinks: dict[int, SessionSink] = {}
        self._request_count = 0
        self._may_vote = replica.status().may_vote
        self._timer: asyncio.TimerHandle | None = None
        self._timer_deadline = math.inf
        self._applied_end = replica.store.applied_end
        self._stopping = False
        self._leadership_changed = asyncio.Event()
        self._on_leadership: _Callbacks[()] = _Callbacks()
        self._on_applied: _Callbacks[()] = _Callbacks()
        self._write_capacity = asyncio.Event()
        self._snapshot_offer: asyncio.Future[NodeId] | None = None
        self.corruption: StateCorrupt | None = None
        self._quarantined = asyncio.Event()
        self._alarm_decided = asyncio.Event()

    @property
    def replica(self) -> Replica:
        return self._replica

    # From the network

    def receive(self, sender: NodeId, messages: Sequence[Message | ReplicaMessage]) -> None:
        if len(self._inbox) > _INBOX_MAX:
            self.dropped_messages += len(messages)  # as a network may; turns are behind
            return
        for message in messages:
            if not self._replica.is_redundant(message):  # a vote that the quorum did not need: no reason for a turn
                self._post(lambda now, m=message: self._replica.receive(sender, m, now))  # type: ignore[misc]

    def link_up(self, node_id: NodeId) -> None:
        self._post(lambda _now: self._replica.link_up(node_id))

    def link_lost(self, node_id: NodeId) -> None:
        self._post(lambda now: self._replica.link_lost(node_id, now))

    # From clients

    async def write(self, entry: Entry) -> Response:
        result = await self.replicate(entry)
        if isinstance(result, Rejection):
            raise _api_error(result)
        assert isinstance(result, Response), f"clients send no entries that are answered with {result}"
        return result

    async def write_put_batch(self, entry: Entry) -> Sequence[int | ApiError]:
        result = await self.replicate(entry)
        assert isinstance(result, PutBatchResult), f"a run of puts was answered with {result}"
        if not result.rejections:
            return result.revisions
        rejections = {index: _api_error(rejection) for index, rejection in result.rejections.items()}
        return [rejections.get(index, revision) for index, revision in enumerate(result.revisions)]

    async def replicate(self, entry: Entry) -> Result:
        """Return the result of `entry` once it is applied here.

        Raises:
            ApiError: If the node is overloaded or the write failed. Also raised in place of a cancellation if the
                entry was certainly not proposed, so that a client that timed out knows it can retry.
        """
        try:
            request_id = self._replica.write(entry)
        except Overloaded:
            raise TooManyRequests from None
        self._count_requests(1)
        try:
            return await self._writes.wait(request_id)
        except asyncio.CancelledError:
            if self._replica.cancel_write(request_id):
                raise self._write_error(WriteOutcome.NOT_PROPOSED) from None
            raise

    def _write_error(self, reason: WriteOutcome) -> ApiError:
        if reason is WriteOutcome.UNKNOWN:
            return LeadershipLost()
        return NoLeader() if self._replica.status().leader is None else NotProposed()

    async def open_session(self, token_hash: bytes) -> int:
        """A new session, which is in the log and applied here."""
        number = self._replica.writes.open_session(token_hash)
        self._count_requests(1)
        return await self._session_opens.wait(number)

    def attach(self, session: int, sink: SessionSink) -> None:
        """``sink`` gets the answers to what is submitted in this session; it replaces one that did so before."""
        self._sinks[session] = sink
        self._replica.writes.attach(session)

    def detach(self, session: int, sink: SessionSink) -> None:
        """No answers come any more, unless another sink has taken the place of this one."""
        if self._sinks.get(session) == sink:
            del self._sinks[session]
            self._replica.writes.detach(session)

    def withdraw(self, session: int, sequence: int) -> bool:
        """Gives a submitted request up. True where it certainly was not proposed here, and never will be."""
        return self._replica.writes.cancel(session, sequence)

    def watch_leadership(self, changed: Callable[[], None]) -> Callable[[], None]:
        return self._on_leadership.add(changed)

    def watch_applied(self, changed: Callable[[], None]) -> Callable[[], None]:
        """``changed`` is called after each turn that applied slots, until the returned function is."""
        return self._on_applied.add(changed)

    async def submit(self, session: int, entries: Sequence[Entry]) -> None:
        while True:
            try:
                self._replica.writes.submit(session, entries)
            except Overloaded:
                self._write_capacity.clear()
                await self._write_capacity.wait()
            else:
                self._count_requests(len(entries))
                return

    async def read_barrier(self) -> None:
        try:
            request_id = self._replica.read()
        except Overloaded:
            raise TooManyRequests from None
        self._count_requests(1)
        try:
            await self._reads.wait(request_id)
        finally:
            self._replica.cancel_read(request_id)

    async def keep_alive(self, lease_ids: Sequence[int]) -> Mapping[int, int]:
        return await self._request_lease_ttls(lambda: self._replica.keep_alive(lease_ids))

    async def time_to_live(self, lease_id: int) -> int:
        return (await self._request_lease_ttls(lambda: self._replica.time_to_live(lease_id)))[lease_id]

    async def _request_lease_ttls(self, start_request: Callable[[], int]) -> Mapping[int, int]:
        try:
            request_id = start_request()
        except Overloaded:
            raise TooManyRequests from None
        self._count_requests(1)
        try:
            return await self._leases.wait(request_id)
        finally:
            self._replica.cancel_lease_request(request_id)

    def _count_requests(self, requests: int) -> None:
        self._request_count += requests
        self._has_work.set()

    # Status

    def leader(self) -> Leader:
        status = self._replica.status()
        leader = Leader(node_id=status.leader or 0, is_this_node=status.leader == status.node_id)
        for member in self.store.members():
            if member.node_id == status.leader:
                leader.client_urls.extend(member.client_urls)
        return leader

    def header_fields(self) -> HeaderFields:
        return HeaderFields(self._cluster_id, self._member_id, self._replica.promised.round)

    def status(self) -> NodeStatus:
        status = self._replica.status()
        newest = self._replica.configurations()[-1].configuration
        leaderless_s = 0.0 if self._leaderless_since is None else self._clock() - self._leaderless_since
        return NodeStatus(
            leader=status.leader,
            decided_end=status.decided_end,
            is_learner=status.node_id in newest.learners,
            election_grace_s=max(0.0, self._election_grace_s - leaderless_s),
        )

    def configuration(self) -> list[ConfiguredMember]:
        newest = self._replica.configurations()[-1].configuration
        return [
            ConfiguredMember(
                node_id=member, peer_address=newest.addresses[member], is_learner=member in newest.learners
            )
            for member in sorted(newest.members)
        ]

    # Snapshots

    @asynccontextmanager
    async def snapshot(self) -> AsyncIterator[BackupStream]:
        if self._backups.locked():
            raise SnapshotFailed(f"{_BACKUPS_MAX} are being downloaded already; retry later")
        async with self._backups:
            self._check_not_quarantined()
            self.store.commit()  # a copy has what was committed
            try:
                file = await self.copy_state()
            except StorageError as error:
                raise SnapshotFailed(str(error)) from error
            with file:
                yield BackupStream(file)

    async def copy_state(self) -> BufferedReader:
        """Return a verified copy of the committed state, for a peer or a backup. The caller closes it.

        Raises:
            Quarantined: If the state is known to be corrupt, or turns out to be.
            StorageError: If the copy cannot be written.
        """
        self._check_not_quarantined()
        try:
            file = await self._snapshotter.create()
        except StateCorrupt as error:
            self.quarantine(error)
            raise Quarantined from error
        if self.corruption is not None:
            file.close()
            raise Quarantined
        return file

    async def next_snapshot_offer(self) -> NodeId:
        """Wait until a peer offers a snapshot that this node needs, and return that peer.

        Offers that arrive while nobody waits are dropped; peers repeat them.
        """
        self._snapshot_offer = asyncio.get_running_loop().create_future()
        return await self._snapshot_offer

    # Quarantine

    def quarantine(self, error: StateCorrupt) -> None:
        """Stop using the state because it is corrupt, and fail every waiting read. Later calls do nothing."""
        if self.corruption is None:
            self.corruption = error
            self._reads.fail_all(Quarantined)
            self._leases.fail_all(Quarantined)
            self._quarantined.set()
            self._post(lambda _now: self._replica.quarantine(error))

    async def wait_quarantined(self) -> StateCorrupt:
        """Wait until the node is quarantined, and return the reason."""
        await self._quarantined.wait()
        assert self.corruption is not None
        return self.corruption

    async def wait_corrupt_alarm(self) -> None:
        """Wait until the cluster has decided this node's CORRUPT alarm."""
        await self._alarm_decided.wait()

    def _check_not_quarantined(self) -> None:
        if self.corruption is not None:
            raise Quarantined

    # The loop

    async def run(self) -> None:
        """Runs until ``stop``; any exception out of here is fatal to the process."""
        seen_count = 0
        while not self._stopping:
            await self._wait_for_work()
            if self._request_count != seen_count:
                await self._gather_requests()
                seen_count = self._request_count
            self._has_work.clear()
            now = self._clock()
            while self._inbox:
                self._inbox.popleft()(now)
            for step in self._replica.run_iteration(now):
                await self._perform(step)
            if not self._replica.is_quarantined:
                self._notify_applied()
            if not self._may_vote:
                self._check_acceptor_recovery()

    def stop(self) -> None:
        self._stopping = True
        self._has_work.set()

    async def transfer_leadership(self, to: NodeId | None = None) -> None:
        """Asks another node to lead, if this one does and one could. Returns when this node leads no more."""
        asked: asyncio.Future[NodeId | None] = asyncio.get_running_loop().create_future()

        def ask(now: float) -> None:
            if not asked.done():  # whoever asked may have given up
                asked.set_result(self._replica.transfer_leadership(now, to=to))

        self._post(ask)
        successor = await asked
        if successor is None:
            return
        logger.info("handing leadership over to node %s", successor)
        while self.is_leader:
            await self._wait_leadership_change()

    async def move_leader(self, target: int) -> None:
        await self.transfer_leadership(NodeId(target))
        while (leader := self._replica.status().leader) is None:
            await self._wait_leadership_change()
        if leader != target:
            raise LeaderTransferTimedOut

    async def _wait_leadership_change(self) -> None:
        self._leadership_changed.clear()
        await self._leadership_changed.wait()

    async def replace_state(self, install: Callable[[], bool]) -> bool:
        """Calls ``exchange`` while no turn runs. Where it returns True, the store may have another state since.

        False as well while slots wait to be applied: they go on from the state as it is.
        """
        outcome: asyncio.Future[bool] = asyncio.get_running_loop().create_future()

        def action(now: float) -> None:
            done = self.corruption is None and not self._replica.has_unapplied_slots and install()
            if done:
                self._replica.on_snapshot_installed(load_configurations(self._replica.store), now)
            if not outcome.done():
                outcome.set_result(done)

        self._post(action)
        return await outcome

    @property
    def is_leader(self) -> bool:
        return self._replica.status().role is Role.LEADER

    @property
    def has_pending_requests(self) -> bool:
        return bool(self._writes or self._reads or self._leases)

    def _post(self, action: Callable[[float], None]) -> None:
        self._inbox.append(action)
        self._has_work.set()

    async def _wait_for_work(self) -> None:
        """Does not let others run where there is work already: whoever brought it did."""
        if self.store.is_applying and not self._replica.is_quarantined:
            await asyncio.sleep(_APPLY_PAUSE_S)
            await yield_to_requests()
        if self._has_work.is_set():
            return
        deadline = self._replica.next_deadline()
        if deadline <= self._clock():
            await asyncio.sleep(0)
            return
        self._schedule_wakeup(deadline)
        await self._has_work.wait()

    def _schedule_wakeup(self, deadline: float) -> None:
        """One timer, kept while it is early enough: a turn for nothing now and then is cheaper than one for each."""
        if deadline >= self._timer_deadline:
            return
        if self._timer is not None:
            self._timer.cancel()
        self._timer_deadline = deadline
        self._timer = asyncio.get_running_loop().call_later(deadline - self._clock(), self._wake)

    def _wake(self) -> None:
        self._timer_deadline = math.inf
        self._has_work.set()

    def _notify_applied(self) -> None:
        """Slots were applied and nobody has been answered: the point to die at, and to tell who watches."""
        applied_end = self._replica.store.applied_end
        if applied_end != self._applied_end:
            self._applied_end = applied_end
            failpoint("apply.after")
            try:
                self._on_applied.notify()
            except StateCorrupt as error:  # watches read the new events here
                self.quarantine(error)

    async def _gather_requests(self) -> None:
        """Lets clients' requests that are ready come in before a turn begins; none ready, no delay.

        A batch's worth is enough: with hundreds of busy streams one pass of the loop takes long already, and a turn
        that waited for many would keep a leader from being heard.
        """
        limit = self._request_count + _GATHER_ENTRIES_MAX
        for _ in range(_GATHER_PASSES_MAX):
            before = self._request_count
            await asyncio.sleep(0)
            if self._request_count == before or self._request_count >= limit:
                return

    async def _perform(self, step: Step) -> None:
        match step:
            case Send(messages):
                self._send(messages)
                await asyncio.sleep(0)
            case Commit(write):
                failpoint("commit.before")
                self._append(write)
                failpoint("commit.after")
                self._replica.on_persisted(write.write_id, self._clock())
                failpoint("apply.before")
            case ReadLog(read):
                entries = self._log.read_decided(read.start, read.end, bytes_max=_LOG_PAGE_BYTES_MAX)
                self._send([self._replica.log_page(read, entries)])
            case Respond(replies):
                self._notify_applied()
                for reply in replies:
                    self._deliver(reply)
                self._write_capacity.set()
                await asyncio.sleep(0)
            case LeadershipStep(change):
                self._handle_leadership_change(change)
            case TruncateLog(first_slot):
                failpoint("cut.before")
                self._log.truncate(first_slot=first_slot)
                failpoint("cut.after")
            case FetchSnapshot(source):
                if self._snapshot_offer is not None and not self._snapshot_offer.done():
                    self._snapshot_offer.set_result(source)
            case StateQuarantined():
                self.quarantine(step.reason)
                if step.alarm_decided:
                    self._alarm_decided.set()
            case _:
                assert_never(step)

    def _append(self, write: Write) -> None:
        """Once more, where there was no room and now there is: nothing of the first attempt is in the log."""
        try:
            self._log.append(write)
        except DiskFull:
            if not self._free_space():
                raise
            self._log.append(write)

    def _send(self, messages: Sequence[Envelope[Message | ReplicaMessage]]) -> None:
        failpoint("send.before")
        for envelope in messages:
            self._peers.send(envelope.to, envelope.message)
        failpoint("send.after")

    def _deliver(self, reply: ClientResponse) -> None:
        match reply:
            case WriteApplied(request_id, result):
                self._writes.resolve(request_id, result)
            case WriteFailed(request_id, reason):
                self._writes.fail(request_id, self._write_error(reason))
            case ReadAllowed(request_id):
                self._reads.resolve(request_id, None)
            case LeaseTtlResult(request_id, remaining_s):
                self._leases.resolve(request_id, remaining_s)
            case SessionReady(number, session):
                self._session_opens.resolve(number, session)
            case SessionResults(session, replies):
                sink = self._sinks.get(session)
                if sink is not None:
                    sink(replies)
            case _:
                assert_never(reply)

    def _check_acceptor_recovery(self) -> None:
        self._may_vote = self._replica.status().may_vote
        if self._may_vote:
            logger.warning("votes again: every other node has told it what it may have promised and voted for")

    def _handle_leadership_change(self, change: LeadershipChanged) -> None:
        if change.role is Role.LEADER:
            logger.info("leads in ballot %s", change.ballot)
        elif change.leader is not None:
            logger.info("follows node %s in ballot %s", change.leader, change.ballot)
        else:
            logger.info("knows no leader; %s in ballot %s", change.role.value, change.ballot)
        if change.leader is not None:
            self._leaderless_since = None
        elif self._leaderless_since is None:
            self._leaderless_since = self._clock()
        self._leadership_changed.set()
        self._on_leadership.notify()


def _api_error(rejection: Rejection) -> ApiError:
    return LeadershipLost() if rejection.outcome_unknown else ApiError(rejection.code, rejection.message)
