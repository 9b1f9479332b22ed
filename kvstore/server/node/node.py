"""The node loop: performs the I/O for `Replica`, which holds Paxos and the state machine and does no I/O itself.

One task owns the replica. Peer messages and link events wait in an inbox while an iteration runs, so no lock is needed.
In each iteration, like raft's Ready cycle, the replica yields *steps* (send, append to the log, respond), which the
loop performs in that order. Any exception is fatal, because a replica in an unknown state must not vote.

The loop commits to both databases, but their syncs and checkpoints run on two threads, whose results come back through
the inbox. Messages go to the sockets at once, and the task yields to the request handlers after responding, so that
neither messages nor responses wait for the rest of the iteration.
"""

import asyncio
import logging
import math
from collections import deque
from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import ExitStack, aclosing, closing, suppress
from functools import partial
from typing import assert_never

from kvproto.etcd.rpc_pb2 import NOSPACE
from kvproto.log_pb2 import LogReadResponse
from kvproto.session_pb2 import Leader

from kvstore.acceptor_log import SqliteAcceptorLog
from kvstore.acceptor_log.directory import open_state_read_only
from kvstore.acceptor_log.errors import DiskFull
from kvstore.acceptor_log.records import encode_value
from kvstore.api.backend import HeaderFields, Listeners, NodeLimits, NodeStatus
from kvstore.api.client_requests import ClientRequests
from kvstore.api.errors import (
    BadLeaderTransferee,
    LeaderTransferTimedOut,
    Quarantined,
    SnapshotFailed,
)
from kvstore.api.pacing import yield_to_requests
from kvstore.paxos.cluster_configuration import ClusterConfiguration
from kvstore.paxos.durability import LogWrite
from kvstore.paxos.effects import LeadershipChanged, LogRead, Role
from kvstore.paxos.messages import Decided, DecidedEntry, Envelope, Message, Receiving
from kvstore.paxos.types import AcceptorId, Ballot, NodeId, Slot, node_id_of
from kvstore.peers.snapshot.send import SnapshotSender, between_iterations
from kvstore.peers.transport.handshake import Channel
from kvstore.peers.transport.snapshots import SnapshotTransferError
from kvstore.peers.transport.thrifty import ThriftySender
from kvstore.peers.transport.transport import PeerTransport
from kvstore.replica.leadership.health import Fitness, HealthStatus, judge
from kvstore.replica.leadership.member_state import Impairment
from kvstore.replica.messages import ReplicaMessage
from kvstore.replica.replica import Replica
from kvstore.replica.steps import (
    AppendLog,
    CheckpointState,
    FetchSnapshot,
    MembershipChanged,
    RareStep,
    ReadLog,
    ReportLeadership,
    Respond,
    Send,
    StateQuarantined,
    SyncLog,
    TruncateLog,
)
from kvstore.server.node.disk_thread import DiskThread
from kvstore.state.errors import StateCorrupt
from kvstore.state.slots.timeline import RUNS_MAX
from kvstore.state.store import Phase, StoreMaintainer
from kvstore.system.failpoints import failpoint, with_failpoints
from kvstore.system.platform import monotonic_clock

logger = logging.getLogger(__name__)

_Entries = tuple[DecidedEntry, ...]

_HANDOVER_TIMEOUT_S = 2.0  # the longest wait in `wait_for_handover`

_APPLY_PAUSE_S = 0.001  # pause between the parts of a slot that is slow to apply, so other threads get the GIL
_TIMER_RESOLUTION_S = 0.001  # uvloop rounds a shorter delay to zero, which would make the loop spin
_GATHER_PASSES_MAX = 16  # event loop passes spent collecting client requests for one iteration
_GATHER_REQUESTS_MAX = 512  # collecting also stops after this many new requests
_INBOX_MAX = 65536  # queued peer messages and events
_BACKUPS_MAX = 8  # concurrent backup downloads, each of which holds a few frames in memory
# As in etcd, streams that require a leader end once the node has had none for this many election timeouts.
_ELECTION_GRACE_TIMEOUTS = 3


class _Notices:
    """Logs conditions that the loop polls for. It remembers what it has logged, so that nothing is repeated."""

    def __init__(self, replica: Replica, status: Callable[[], NodeStatus]) -> None:
        self._replica = replica
        self._store = replica.store
        self._status = status
        self._has_nospace_alarm = False
        self._has_compacted_early = False
        self._awaits_promotion = status().is_learner

    def report_nospace_alarm(self) -> None:
        """Log when the NOSPACE alarm begins or ends."""
        had_alarm = self._has_nospace_alarm
        self._has_nospace_alarm = any(raised.alarm == NOSPACE for raised in self._store.alarms.all())
        if self._has_nospace_alarm == had_alarm:
            return
        if had_alarm:
            logger.info("the NOSPACE alarm has ended")
        elif members := self._store.alarms.members_out_of_disk:
            logger.warning("NOSPACE alarm is active; no quorum has enough disk space", extra={"members": members})
        else:
            sizes = {"database_bytes": self._store.size_bytes(), "index_bytes": self._store.key_index.memory_bytes}
            logger.warning("NOSPACE alarm is active; check --quota-backend-bytes and --quota-index-bytes", extra=sizes)

    def report_one_time_events(self) -> None:
        """Log the first early compaction, and a promotion to voter."""
        if self._replica.compactor.early_count and not self._has_compacted_early:
            self._has_compacted_early = True
            logger.warning("compacting history early to stay below a quota; raise the quota to keep more")
        if self._awaits_promotion and not self._status().is_learner:
            self._awaits_promotion = False
            logger.info("promoted to voter")


class Node(ClientRequests):
    """Runs a replica on the event loop. Implements `kvstore.api.backend.Backend`, which documents the methods.

    The base class submits client requests to the replica, and delivers the responses. It also holds the means to wake
    the loop: `has_work`, `_wakeup` and `_wake_loop`. The loop itself is `_run_iterations`.

    Args:
        replica: The recovered replica.
        log: The replica's acceptor log.
        transport: Carries messages to other nodes.
        release_disk_reserve: Called when the disk is full; returns whether it freed any space.
        room_bytes: Returns by how much the node's files can grow before it is low on disk space.
        on_snapshot_offer: Called with a peer whose log lacks slots that this node needs.
        on_quarantined: Called once, when the node stops using its state.
        election_timeout_s: The configured election timeout, which determines how long clients wait for a leader.
        limits: The limits on request size, operations per transaction and database size.

    Attributes:
        corruption: Why the node is quarantined, or None if it is not.
        dropped_messages: Number of peer messages dropped because the inbox was full.
        health: The node's impairments, and whether it has stepped aside.
        health_listeners: Notified when an impairment begins or ends, or the node steps aside or comes back.
        membership_listeners: Notified after each new configuration.
        leader_changes: Number of elections whose winner this node has seen.
    """

    def __init__(
        self,
        replica: Replica,
        log: SqliteAcceptorLog,
        transport: PeerTransport,
        *,
        release_disk_reserve: Callable[[], bool],
        room_bytes: Callable[[], int],
        on_snapshot_offer: Callable[[AcceptorId], None],
        on_quarantined: Callable[[StateCorrupt], None],
        election_timeout_s: float,
        limits: NodeLimits,
    ) -> None:
        assert log.cluster_info is not None, "the cluster is not bootstrapped"
        super().__init__(replica)
        self.store = replica.store
        self.store_maintainer: StoreMaintainer = replica.store
        self.limits = limits
        self._cluster_id = int.from_bytes(log.cluster_info.cluster_id, "big")
        self._member_id = log.identity.node_id
        self._acceptor_id = log.acceptor_id

        # The loop
        self._inbox: deque[Callable[[float], None]] = deque()  # each action is called with the current time
        self._stopping = False
        self._deadline = math.inf  # when the loop must next wake up
        self._timer: asyncio.TimerHandle | None = None
        self._timer_deadline = math.inf  # when `_timer` fires, or inf if no timer is pending

        # The disk
        self._log = log
        self._disk_threads = ExitStack()
        self._release_disk_reserve = release_disk_reserve

        # Peers
        self._transport = transport
        self._thrifty_sender = ThriftySender()  # a busy leader delays messages to peers outside its fastest quorum
        self._send = with_failpoints(self._send_to_peers, "send.before", "send.after")  # tests inject faults here
        self._connected = frozenset({log.acceptor_id})  # this node, and the peers whose link is up
        self.dropped_messages = 0
        self.membership_listeners = Listeners()

        # Applied slots
        self._notified_applied_end = replica.store.applied_end  # how far the apply listeners have been notified
        self.progress_listeners = Listeners()  # notified when a leader applies slots, or a large message makes progress
        self._apply_listeners = Listeners()
        self._apply_listeners.add(self._notify_progress)
        self._notify_apply_listeners = with_failpoints(self._apply_listeners.notify, "apply.after")

        # Leadership
        self._election_grace_s = _ELECTION_GRACE_TIMEOUTS * election_timeout_s
        self._leaderless_since: float | None = monotonic_clock()  # None while a leader is known
        self._leader_ballot: Ballot | None = None  # the ballot of the latest known leader
        self.leader_changes = 0
        self._leadership_changed = asyncio.Event()
        self._leader_listeners = Listeners()

        # Snapshots
        self.snapshots = SnapshotSender(
            replica,
            name=f"{log.acceptor_id}/{log.identity.incarnation}",
            connect=partial(open_state_read_only, log.directory.state),
            room_bytes=room_bytes,
            on_corruption=self.quarantine,
            post=self.post,
        )
        self._backup_semaphore = asyncio.Semaphore(_BACKUPS_MAX)
        self._on_snapshot_offer = on_snapshot_offer

        # Health and quarantine
        self.health = HealthStatus()
        self.health_listeners = Listeners()
        self.corruption: StateCorrupt | None = None
        self._on_quarantined = on_quarantined
        self._corrupt_alarm_decided = asyncio.Event()

        self._notices = _Notices(replica, self.status)  # last, because it calls `status`

    # Peer events

    def receive(self, sender: AcceptorId, messages: Sequence[Message | ReplicaMessage]) -> None:
        """Queue a peer's messages for the next iteration, or drop them if the inbox is full."""
        if len(self._inbox) > _INBOX_MAX:
            self.dropped_messages += len(messages)  # Paxos tolerates message loss
            return
        voters = self.replica.membership.configuration.voters
        for message in messages:
            self._thrifty_sender.on_received(sender, message, voters)  # tracks which voters answer fastest
            if not self.replica.is_redundant_vote(message):  # a vote beyond the quorum changes nothing
                self._inbox.append(partial(self.replica.receive, sender, message))
            if type(message) is Receiving:
                self._notify_progress()
        if self._inbox:
            self._wake_loop()

    def heard_from(self, sender: AcceptorId, channel: Channel) -> None:
        """Notify the replica that a large message is still arriving."""
        self.post(partial(self.replica.heard_from, sender, is_bulk=channel is Channel.BULK))

    def link_up(self, peer: AcceptorId) -> None:
        """Notify the replica that the link to a peer is connected."""
        self._connected |= {peer}
        self.post(lambda _now: self.replica.link_up(peer))

    def link_lost(self, peer: AcceptorId) -> None:
        """Notify the replica that the link to a peer has failed."""
        self._connected -= {peer}
        self.post(lambda now: self.replica.link_lost(peer, now))

    def host_vanished(self, peer: AcceptorId) -> None:
        """Notify the replica that the leader's host has stopped answering."""
        logger.warning("the leader's host does not answer", extra={"leader": node_id_of(peer)})
        self.post(partial(self.replica.host_vanished, peer))

    def learn_configuration(self, configuration: ClusterConfiguration) -> None:
        """Tell the replica of a decided configuration that a peer reported, if it is newer (has a higher epoch)."""
        if configuration.epoch > self.configuration().epoch:
            self.post(lambda _now: self.replica.membership.learn(configuration))

    # Status

    def leader(self) -> Leader:
        """Return the leader's id, or 0 if there is none, and its client URLs."""
        status = self.replica.status()
        node_id = 0 if status.leader is None else node_id_of(status.leader)
        leader = Leader(node_id=node_id, is_this_node=status.leader == status.acceptor_id)
        for member in self.store.members.all():
            if member.node_id == leader.node_id:
                leader.client_urls.extend(member.client_urls)
        return leader

    def header_fields(self) -> HeaderFields:
        """Return the cluster id, member id and term for a response header."""
        return HeaderFields(self._cluster_id, self._member_id, self.replica.promised.round)

    def status(self) -> NodeStatus:
        """Return this node's view of the cluster."""
        status = self.replica.status()
        # A membership change takes effect some slots after it is decided. `configurations()` lists the configuration in
        # effect first, followed by those that are still to take effect.
        newest = self.configuration().voters
        in_effect = self.replica.configurations()[0].configuration.voters
        leaderless_s = 0.0 if self._leaderless_since is None else monotonic_clock() - self._leaderless_since
        return NodeStatus(
            leader=None if status.leader is None else node_id_of(status.leader),
            decided_end=status.decided_end,
            is_learner=status.acceptor_id not in newest or status.acceptor_id not in in_effect,
            pending_voters=() if newest == in_effect else tuple(voter for voter in newest if voter not in in_effect),
            connected=self._connected,
            peer_releases=self._transport.peer_releases,
            # How much longer client calls may wait for a leader to be elected.
            election_grace_s=max(0.0, self._election_grace_s - leaderless_s),
            round_trip_timeout_s=self.replica.round_trip_timeout_s,
            step_aside_reason=self.health.reason if self.health.has_stepped_aside else "",
        )

    def configuration(self) -> ClusterConfiguration:
        """Return the newest configuration that is known to be decided."""
        return self.replica.membership.configuration

    def cluster_version(self) -> int:
        """Return the cluster version in effect."""
        return self.replica.cluster_version

    def lease_remaining_s(self, lease_id: int) -> int:
        """Return the whole seconds that are left of an existing lease's TTL."""
        return self.replica.lease_remaining_s(lease_id, monotonic_clock())

    def time_ms(self) -> int:
        """Return the cluster's Unix time."""
        return self.replica.time_ms()

    def add_leader_listener(self, callback: Callable[[], None]) -> Callable[[], None]:
        """Call `callback` after each leadership change. Return a function that unsubscribes."""
        return self._leader_listeners.add(callback)

    def add_apply_listener(self, callback: Callable[[], None]) -> Callable[[], None]:
        """Call `callback` after each iteration that applies slots. Return a function that unsubscribes."""
        return self._apply_listeners.add(callback)

    # Stepping aside

    def set_impairment(self, impairment: Impairment, reason: str | None) -> None:
        """Set an impairment, or clear it if `reason` is None. See `kvstore.replica.leadership.health`."""
        self.replica.health.set_impairment(impairment, reason)

    def _report_health(self) -> None:
        """Copy the replica's health to `health`. If it has changed, log the change and notify the listeners."""
        previous_health = self.health
        health = self.replica.health.status
        self.health = health
        is_same_except_for_reason = health == previous_health._replace(reason=health.reason)
        if is_same_except_for_reason:
            return

        self._follow_health()
        if health.has_stepped_aside:
            logger.warning("stepped aside", extra={"reason": health.reason, "serves": health.serves.name.lower()})
        elif not health.impairments:
            logger.info("no longer impaired")
        elif judge(health.impairments).fitness is not Fitness.RETIRING:  # a retirement is logged elsewhere
            logger.warning("impaired, but still in service", extra={"reason": health.reason})
        self.health_listeners.notify()

    # Leadership

    async def wait_for_handover(self) -> None:
        """Start a leadership handover if a new impairment calls for it, and wait briefly for the handover to end."""

        def is_handing_over(now: float) -> bool:
            self.replica.check_health(now)
            progress = self.replica.progress()
            return progress is not None and progress.is_transferring

        with suppress(TimeoutError):
            async with asyncio.timeout(_HANDOVER_TIMEOUT_S):
                if await between_iterations(self.post, is_handing_over):
                    logger.info("transferring leadership", extra={"reason": self.replica.health.status.reason})
                    await self._wait_until_deposed()

    async def move_leader(self, target: int) -> None:
        """Transfer leadership to `target`.

        Raises:
            BadLeaderTransferee: If `target` cannot lead.
            LeaderTransferTimedOut: If a different node ends up as leader.
        """
        to = self.configuration().acceptor_id_of(NodeId(target))
        successor = await between_iterations(self.post, partial(self.replica.transfer_leadership, to=to))
        if successor is not None:
            logger.info("transferring leadership", extra={"successor": target})
            await self._wait_until_deposed()
        elif self.is_leader:
            raise BadLeaderTransferee

        while (leader := self.status().leader) is None:
            await self._wait_leadership_change()
        if leader != target:
            raise LeaderTransferTimedOut

    async def _wait_until_deposed(self) -> None:
        while self.is_leader:
            await self._wait_leadership_change()

    async def _wait_leadership_change(self) -> None:
        self._leadership_changed.clear()
        await self._leadership_changed.wait()

    @property
    def is_leader(self) -> bool:
        """Whether this node considers itself the leader."""
        return self.replica.status().role is Role.LEADER

    # Snapshots

    async def snapshot(self) -> AsyncGenerator[bytes, None]:
        """Stream the current state for a backup, or raise `ApiError`."""
        if self._backup_semaphore.locked():
            raise SnapshotFailed(f"{_BACKUPS_MAX} are being downloaded already; retry later")
        try:
            async with self._backup_semaphore, aclosing(self.snapshots.stream()) as chunks:
                async for chunk in chunks:
                    yield chunk
        except SnapshotTransferError as error:
            if self.corruption is not None or self.replica.is_quarantined:
                raise Quarantined from error
            raise SnapshotFailed(str(error)) from error

    # Reading the log

    async def read_log(self, first_slot: int) -> LogReadResponse:
        """Return a page of applied slots from `first_slot` on."""
        store = self.replica.store
        await self._wait_for_slot_boundary()

        response = LogReadResponse(applied_end=store.applied_end, state_hash=store.state_hash)
        response.header.revision = store.revision
        response.time_ms = max(self.time_ms(), store.stamps.time_ms)
        for run in store.timeline.tail(RUNS_MAX).runs:
            response.runs.add(first_slot=run.first_slot, digest=run.digest)

        if first_slot < store.applied_end:
            match self.replica.read_applied(Slot(first_slot)):
                case Decided(entries):
                    pass
                case LogRead() as read:
                    entries = await self.read_decided(read.start, read.end, read.bytes_max)
                    response.is_truncated = not entries and first_slot < self.replica.status().first_slot
                case _:  # a `SnapshotOffer`: the slot is no longer in the log
                    entries = ()
                    response.is_truncated = True
            response.values.extend(encode_value(entry.value) for entry in entries)
        return response

    async def _wait_for_slot_boundary(self) -> None:
        """Wait until no slot is partly applied. Raise `Quarantined` if the state is corrupt."""
        while True:
            await between_iterations(self.post, lambda _now: None)  # only waits for the next iteration
            if self.replica.is_quarantined:
                raise Quarantined
            if self.replica.store.phase is not Phase.IN_SLOT:
                return

    async def read_decided(self, start: Slot, end: Slot, bytes_max: int) -> _Entries:
        """Call `AcceptorLog.read_decided` once the log is not being synced, and return the entries."""
        entries: asyncio.Future[_Entries] = asyncio.get_running_loop().create_future()

        def deliver(result: _Entries) -> None:
            if not entries.cancelled():
                entries.set_result(result)

        self.replica.log_queue.read(entries, ReadLog(start, end, bytes_max, deliver))
        self._wake_loop()
        try:
            return await entries
        finally:
            self.replica.log_queue.cancel_read(entries)  # otherwise cancelled reads would pile up during a stall

    # Quarantine

    def quarantine(self, error: StateCorrupt) -> None:
        """Stop using the state because it is corrupt, and fail every waiting read. Later calls do nothing."""
        if self.corruption is None:
            self.corruption = error
            self._reads.fail_all(Quarantined)
            self._renewals.fail_all(Quarantined)
            self._on_quarantined(error)
            self.post(lambda _now: self.replica.quarantine(error))

    async def wait_corrupt_alarm(self) -> None:
        """Wait until the log entry that raises this node's CORRUPT alarm is decided."""
        await self._corrupt_alarm_decided.wait()

    # The loop

    async def run(self) -> None:
        """Run iterations until `stop` is called. Any exception is fatal to the process."""
        self.store.disable_automatic_checkpoints()
        self._log_thread = self._disk_threads.enter_context(closing(DiskThread("log-sync")))
        self._state_thread = self._disk_threads.enter_context(closing(DiskThread("checkpoint")))
        await self._run_iterations()
        self.wait_for_disk_threads()
        await asyncio.sleep(0)  # lets the threads report their last jobs, whose failure must not pass for a clean stop
        while self._inbox:
            action = self._inbox.popleft()
            action(monotonic_clock())

    def wait_for_disk_threads(self) -> None:
        """Block until the last sync and checkpoint have ended. Call this after `run`, before closing the databases.

        A failed `run` does not wait by itself, because a stalled disk would then keep the process from exiting.
        """
        self._disk_threads.close()

    async def _run_iterations(self) -> None:
        """Repeat until stopped: wait for work, empty the inbox, and perform the steps of one replica iteration."""
        replica = self.replica
        store = self.store
        thrifty = self._thrifty_sender
        loop = asyncio.get_running_loop()
        append = with_failpoints(self._append, "log_write.before", "log_write.after")
        handled_request_count = 0

        while not self._stopping:
            # A slot with expensive commands is applied over several iterations. Let client requests run between them.
            if store.phase is Phase.IN_SLOT and not replica.is_quarantined:
                await asyncio.sleep(_APPLY_PAUSE_S)
                await yield_to_requests()
            elif not self.has_work:  # otherwise other tasks have just run, and there is no need to yield to them
                self._wakeup = loop.create_future()
                self._deadline = min(replica.next_deadline(), thrifty.deadline)
                if self._deadline < self._timer_deadline:
                    self._set_timer()
                await self._wakeup

            if self._request_count > handled_request_count + 1:  # a single new request is not delayed for batching
                await self._gather_requests()
            handled_request_count = self._request_count

            self.has_work = False
            now = monotonic_clock()
            while self._inbox:
                self._inbox.popleft()(now)

            for step in replica.run_loop_iteration(now):
                match step:
                    case Send():
                        self._send(step.messages)
                    case AppendLog():
                        append(step.write)
                    case SyncLog():
                        self._start_sync()
                    case Respond():
                        self._notify_applied()
                        self._deliver_to_clients(step.responses)
                        await asyncio.sleep(0)
                    case _:
                        self._perform_rare_step(step)

            if now >= thrifty.deadline:
                self._send(())  # only the messages that were delayed
            if store.applied_end != self._notified_applied_end and not replica.is_quarantined:
                self._notify_applied()
            if replica.health.status is not self.health:
                self._report_health()
                self._notices.report_nospace_alarm()
            self._notices.report_one_time_events()

    def post(self, action: Callable[[float], None]) -> None:
        """Call `action` with the current time before the next iteration."""
        self._inbox.append(action)
        self._wake_loop()

    def stop(self) -> None:
        """Make `run` return after the current iteration."""
        self._stopping = True
        self._wake_loop()

    def _set_timer(self) -> None:
        """Arrange for the loop to wake at `_deadline`.

        Call this only when the deadline moves earlier. If it moves later, the old timer fires and sets a new timer.
        """
        if self._timer is not None:
            self._timer.cancel()
        self._timer_deadline = self._deadline
        loop = asyncio.get_running_loop()
        delay_s = self._deadline - monotonic_clock()
        if delay_s > 0:
            self._timer = loop.call_later(max(delay_s, _TIMER_RESOLUTION_S), self._set_timer)
        else:
            self._timer_deadline = math.inf
            loop.call_soon(self._wake_loop)

    def _notify_applied(self) -> None:
        """Notify the listeners of newly applied slots. Runs before any client gets a response for them."""
        applied_end = self.store.applied_end
        if applied_end != self._notified_applied_end:
            self._notified_applied_end = applied_end
            try:
                self._notify_apply_listeners()
            except StateCorrupt as error:  # watches read the new events here
                self.quarantine(error)

    def _notify_progress(self) -> None:
        """Notify `progress_listeners`, but only on the leader.

        A follower's progress says little about its requests: it may be unable to forward them, and the leader may
        decide without that follower's slow link.
        """
        if self.replica.leader == self._acceptor_id:
            self.progress_listeners.notify()

    async def _gather_requests(self) -> None:
        """Yield while client requests keep arriving, so that one iteration batches them.

        The wait is bounded: with hundreds of busy streams each event loop pass is slow, and heartbeats would be late.
        """
        limit = self._request_count + _GATHER_REQUESTS_MAX
        for _ in range(_GATHER_PASSES_MAX):
            previous_count = self._request_count
            await asyncio.sleep(0)
            if self._request_count == previous_count or self._request_count >= limit:
                return

    # Performing steps

    def _perform_rare_step(self, step: RareStep) -> None:
        """Perform one of the infrequent steps. `_run_iterations` performs the frequent steps itself."""
        match step:
            case ReadLog(start, end, bytes_max, deliver):
                deliver(self._log.read_decided(start, end, bytes_max=bytes_max))
            case ReportLeadership(change):
                self._handle_leadership_change(change)
            case MembershipChanged(configuration):
                self._handle_membership_change(configuration)
            case TruncateLog(first_slot):
                failpoint("truncate.before")
                self._log.truncate(first_slot=first_slot, sync=False)
                failpoint("truncate.after")
            case CheckpointState(job):
                on_done = partial(self._on_checkpointed, self.store.timers.clock())
                self._state_thread.submit(job, lambda error: self.post(partial(on_done, error)))
            case FetchSnapshot(source):
                self._on_snapshot_offer(source)
            case StateQuarantined():
                self.quarantine(step.reason)
                if step.alarm_decided:
                    self._corrupt_alarm_decided.set()
            case _:
                assert_never(step)

    def _append(self, write: LogWrite) -> None:
        """Append to the log. A write that hits a full disk is rolled back, so it can be retried after freeing space."""
        try:
            self._log.append(write, sync=False)
        except DiskFull:
            if not self._release_disk_reserve():
                raise
            self._log.append(write, sync=False)

    def _start_sync(self) -> None:
        """Sync the log on its thread. The result comes back through the inbox, to `_on_synced`."""
        on_done = partial(self._on_synced, self.store.timers.clock())
        self._log_thread.submit(self._log.sync, lambda error: self.post(partial(on_done, error)))

    def _on_synced(self, started_at: float, error: Exception | None, now: float) -> None:
        if error is not None:
            raise error
        failpoint("log_sync.after")
        self.store.timers.log_sync.observe(self.store.timers.clock() - started_at)
        self._log.on_synced()
        self.replica.on_log_synced(now)

    def _on_checkpointed(self, started_at: float, error: Exception | None, now: float) -> None:
        if isinstance(error, StateCorrupt):
            self.quarantine(error)  # the store stays in its checkpoint, so nothing is written to it again
            return
        if error is not None:
            raise error
        self.store.timers.state_commit.observe(self.store.timers.clock() - started_at)
        self.replica.on_state_checkpointed(now)

    def _send_to_peers(self, messages: Sequence[Envelope[Message | ReplicaMessage]]) -> None:
        """Send `messages` and any delayed messages that are now due. `ThriftySender` may delay some of `messages`."""
        due = self._thrifty_sender.messages_to_send_now(messages, monotonic_clock())
        self._transport.send(due)

    def _handle_membership_change(self, configuration: ClusterConfiguration) -> None:
        self._log.store_configuration(configuration, sync=False)
        self._transport.set_members(configuration)
        fields = {
            "epoch": configuration.epoch,
            "voters": sorted(map(node_id_of, configuration.voters)),
            "learners": sorted(map(node_id_of, configuration.learners)),
            "cluster_version": configuration.version,
        }
        logger.info("membership changed", extra=fields)
        self.membership_listeners.notify()

    def _handle_leadership_change(self, change: LeadershipChanged) -> None:
        if change.role is Role.LEADER:
            logger.info("became leader", extra={"ballot": str(change.ballot)})
        elif change.leader is not None:
            logger.info("became follower", extra={"leader": node_id_of(change.leader), "ballot": str(change.ballot)})
        else:
            logger.info("no leader", extra={"role": change.role.value, "ballot": str(change.ballot)})

        if change.leader is not None:
            self._leaderless_since = None
            if change.ballot != self._leader_ballot:
                self.leader_changes += 1
            self._leader_ballot = change.ballot
        elif self._leaderless_since is None:
            self._leaderless_since = monotonic_clock()

        self._leadership_changed.set()
        self._leader_listeners.notify()
