"""What the API and the background tasks can ask of a running node: its status, leadership, health and backups.

Writes, reads and lease renewals are in the base class, `ClientRequests`, which the simulator also runs. That class
passes a put to the replica, and `kvstore.server.node.loop` runs the replica.

`Node` never calls the loop: it leaves work in the `Inbox`. The loop calls `Node` with responses, and with changes of
leadership and health.
"""

import asyncio
import logging
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing, suppress
from functools import partial

from kvproto.log_pb2 import LogReadResponse
from kvproto.session_pb2 import Leader

from kvstore.acceptor_log import SqliteAcceptorLog
from kvstore.acceptor_log.directory import open_state_read_only
from kvstore.acceptor_log.records import encode_value
from kvstore.api.backend import HeaderFields, Listeners, NodeLimits, NodeStatus
from kvstore.api.client_requests import ClientRequests
from kvstore.api.errors import (
    BadLeaderTransferee,
    LeaderTransferTimedOut,
    Quarantined,
    SnapshotFailed,
)
from kvstore.paxos.cluster_configuration import ClusterConfiguration
from kvstore.paxos.effects import LeadershipChanged, LogRead, Role
from kvstore.paxos.messages import Decided, DecidedEntry
from kvstore.paxos.types import AcceptorId, Ballot, NodeId, Slot, node_id_of
from kvstore.peers.snapshot.send import SnapshotSender, between_iterations
from kvstore.peers.transport.snapshots import SnapshotTransferError
from kvstore.peers.transport.transport import PeerTransport
from kvstore.recovery.integrity import check_thoroughly
from kvstore.replica.leadership.health import Fitness, HealthStatus, judge
from kvstore.replica.leadership.member_state import Impairment
from kvstore.replica.replica import Replica
from kvstore.replica.steps import ReadLog
from kvstore.server.node.inbox import Inbox
from kvstore.state.errors import StateCorrupt
from kvstore.state.slots.timeline import RUNS_MAX
from kvstore.state.store import Phase, StoreMaintainer
from kvstore.system.platform import monotonic_clock

logger = logging.getLogger(__name__)

_Entries = tuple[DecidedEntry, ...]

_HANDOVER_TIMEOUT_S = 2.0  # the longest wait in `wait_for_handover`
_BACKUPS_MAX = 8  # concurrent backup downloads, each of which holds a few frames in memory
# As in etcd, streams that require a leader are closed once the node has had no leader for this many election timeouts.
_ELECTION_GRACE_TIMEOUTS = 3


class Node(ClientRequests):
    """Implements `kvstore.api.backend.Backend`, which documents the methods.

    Args:
        replica: The recovered replica.
        inbox: Takes work for the node loop, and wakes it.
        log: Provides the node's identity and data directory.
        transport: Knows which release each peer runs.
        room_bytes: Returns how many bytes the node's files can grow before the node is low on disk space.
        on_quarantined: Called once, when the node stops using its state because the state is corrupt.
        election_timeout_s: The configured election timeout, which determines how long clients wait for a leader.
        limits: The limits on request size, operations per transaction and database size.

    Attributes:
        corruption: Why the node is quarantined, or None if it is not.
        corrupt_alarm_decided: Set once the log entry that raises this node's CORRUPT alarm is decided.
        health: The node's impairments, and whether it has stepped aside.
        health_listeners: Notified when an impairment begins or ends, or the node steps aside or comes back.
        membership_listeners: Notified after each new configuration.
        leader_changes: Number of elections whose winner this node has seen.
    """

    def __init__(
        self,
        replica: Replica,
        inbox: Inbox,
        log: SqliteAcceptorLog,
        transport: PeerTransport,
        *,
        room_bytes: Callable[[], int],
        on_quarantined: Callable[[StateCorrupt], None],
        election_timeout_s: float,
        limits: NodeLimits,
    ) -> None:
        assert log.cluster_info is not None, "the cluster is not bootstrapped"
        super().__init__(replica, wake_loop=inbox.wake)
        self.inbox = inbox
        self.store = replica.store
        self.store_maintainer: StoreMaintainer = replica.store
        self.limits = limits
        self._cluster_id = int.from_bytes(log.cluster_info.cluster_id, "big")
        self._member_id = log.identity.node_id
        self._acceptor_id = log.acceptor_id

        # Peers
        self._transport = transport
        self._connected = frozenset({log.acceptor_id})  # this node, and the peers whose link is up
        self.membership_listeners = Listeners()

        # Listeners for applied slots and for progress. `progress_listeners` are notified only on the leader: when it
        # applies slots, or when a peer reports that a large message is still arriving.
        self.progress_listeners = Listeners()
        self.apply_listeners = Listeners()
        self.apply_listeners.add(self.notify_progress)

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
            check_state=partial(check_thoroughly, log.directory.state),
            post=self.inbox.post,
        )
        self._backup_semaphore = asyncio.Semaphore(_BACKUPS_MAX)

        # Health and quarantine
        self.health = HealthStatus()
        self.health_listeners = Listeners()
        self.corruption: StateCorrupt | None = None
        self._on_quarantined = on_quarantined
        self.corrupt_alarm_decided = asyncio.Event()

    # Status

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
            is_quorum_stalled=self.replica.health.is_quorum_stalled,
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

    # Links to peers

    def link_up(self, peer: AcceptorId) -> None:
        """Notify the replica that the link to a peer is connected."""
        self._connected |= {peer}
        self.inbox.post(lambda _now: self.replica.link_up(peer))

    def link_lost(self, peer: AcceptorId) -> None:
        """Notify the replica that the link to a peer has failed."""
        self._connected -= {peer}
        self.inbox.post(lambda now: self.replica.link_lost(peer, now))

    # Applied slots

    def add_apply_listener(self, callback: Callable[[], None]) -> Callable[[], None]:
        """Call `callback` after each iteration that applies slots. Return a function that unsubscribes."""
        return self.apply_listeners.add(callback)

    def notify_progress(self) -> None:
        """Notify `progress_listeners`, but only on the leader.

        The listeners tell clients that their writes are making progress, so that the clients keep waiting instead of
        resending the writes. A follower cannot promise that. It may keep applying slots that the leader decides with
        other nodes, while its own clients' writes are stuck on a slow link to the leader.
        """
        if self.replica.leader == self._acceptor_id:
            self.progress_listeners.notify()

    # Leadership

    def leader(self) -> Leader:
        """Return the leader's node id and client URLs. The id is 0 if there is no leader."""
        status = self.replica.status()
        node_id = 0 if status.leader is None else node_id_of(status.leader)
        leader = Leader(node_id=node_id, is_this_node=status.leader == status.acceptor_id)
        for member in self.store.members.all():
            if member.node_id == leader.node_id:
                leader.client_urls.extend(member.client_urls)
        return leader

    @property
    def is_leader(self) -> bool:
        """Whether this node considers itself the leader."""
        return self.replica.status().role is Role.LEADER

    def add_leader_listener(self, callback: Callable[[], None]) -> Callable[[], None]:
        """Call `callback` after each leadership change. Return a function that unsubscribes."""
        return self._leader_listeners.add(callback)

    def on_leadership_change(self, change: LeadershipChanged) -> None:
        """Log and record a change that the loop reports, and notify the listeners."""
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

    async def wait_for_handover(self) -> None:
        """Check this node's health now, which may start a handover of its leadership.

        If a handover is under way, wait until this node no longer leads, for at most `_HANDOVER_TIMEOUT_S`.
        """

        def is_handing_over(now: float) -> bool:
            self.replica.check_health(now)
            progress = self.replica.progress()
            return progress is not None and progress.is_transferring

        with suppress(TimeoutError):
            async with asyncio.timeout(_HANDOVER_TIMEOUT_S):
                if await between_iterations(self.inbox.post, is_handing_over):
                    logger.info("transferring leadership", extra={"reason": self.replica.health.status.reason})
                    await self._wait_until_deposed()

    async def move_leader(self, target: int) -> None:
        """Transfer leadership to `target`.

        Raises:
            BadLeaderTransferee: If `target` cannot lead.
            LeaderTransferTimedOut: If a different node ends up as leader.
        """
        to = self.configuration().acceptor_id_of(NodeId(target))
        successor = await between_iterations(self.inbox.post, partial(self.replica.transfer_leadership, to=to))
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

    # Health and quarantine

    def set_impairment(self, impairment: Impairment, reason: str | None) -> None:
        """Set an impairment, or clear it if `reason` is None. See `kvstore.replica.leadership.health`."""
        self.replica.health.set_impairment(impairment, reason)

    def update_health(self) -> None:
        """Copy the replica's health to `self.health`.

        If anything other than its `reason` has changed, log the change and notify the listeners.
        """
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
        # Do not warn if the node is *retiring*, which means that it is about to stop or pause. The code that stops or
        # pauses the node writes its own log line.
        elif judge(health.impairments).fitness is not Fitness.RETIRING:
            logger.warning("impaired, but still in service", extra={"reason": health.reason})
        self.health_listeners.notify()

    def quarantine(self, error: StateCorrupt) -> None:
        """Stop using the state because it is corrupt, and fail every waiting read. Later calls do nothing."""
        if self.corruption is None:
            self.corruption = error
            self._reads.fail_all(Quarantined)
            self._renewals.fail_all(Quarantined)
            self._on_quarantined(error)
            self.inbox.post(lambda _now: self.replica.quarantine(error))

    # Reading the state and the log, for backups and checks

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

    async def read_log(self, first_slot: int) -> LogReadResponse:
        """Return the values of the applied slots from `first_slot` on, as many as fit in one response."""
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
            await between_iterations(self.inbox.post, lambda _now: None)  # only waits for the next iteration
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

        def fail(error: Exception) -> None:
            if not entries.cancelled():
                entries.set_exception(error)

        self.replica.log_queue.read(entries, ReadLog(start, end, bytes_max, deliver, on_read_error=fail))
        self.inbox.wake()
        try:
            return await entries
        finally:
            # Remove the read from the queue if it is still there. Otherwise cancelled reads would pile up while a sync
            # of the log is stalled.
            self.replica.log_queue.cancel_read(entries)
