"""The node loop: performs the I/O for `Replica`, which holds Paxos and the state machine and does no I/O itself.

One task owns the replica. Peer messages and link events wait in an inbox while an iteration runs, so no lock is needed.
In each iteration, like raft's Ready cycle, the replica yields *steps* (send, append to the log, respond), which the
loop performs in that order. Any exception is fatal, because a replica in an unknown state must not vote.

Log writes block the event loop on purpose. A writer thread would cost a context switch and two GIL transfers per write,
and would starve next to a busy loop. Blocking also means that a stalled disk stalls heartbeats, so a leader that cannot
write is replaced. Messages go to the sockets at once, and the task yields to the request handlers after responding, so
that neither messages nor responses wait for the next log write.

A *quarantined* node has found its state corrupt: it still votes, but serves no clients. An `AcceptorId` combines a
node id (etcd's member ID) with the number of times that the node's disk has been replaced.
"""

import asyncio
import logging
import math
from collections import deque
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from functools import partial
from io import BufferedReader
from typing import assert_never

from kvproto.session_pb2 import Leader

from kvstore.api.backend import HeaderFields, NodeLimits, NodeStatus
from kvstore.api.errors import (
    LeaderTransferTimedOut,
    Quarantined,
    SnapshotFailed,
)
from kvstore.api.pacing import yield_to_requests
from kvstore.failpoints import failpoint
from kvstore.paxos.durability import LogWrite
from kvstore.paxos.effects import LeadershipChanged, Role
from kvstore.paxos.messages import Envelope, Message
from kvstore.paxos.types import AcceptorId, Ballot, Configuration, NodeId, node_id_of
from kvstore.platform import monotonic_clock
from kvstore.recovery import load_configurations
from kvstore.replica.messages import ReplicaMessage
from kvstore.replica.replica import Replica
from kvstore.replica.steps import (
    AppendLog,
    FetchSnapshot,
    MembershipChanged,
    ReadLog,
    ReportLeadership,
    Respond,
    Send,
    StateQuarantined,
    Step,
    TruncateLog,
)
from kvstore.server.requests import ClientRequests
from kvstore.snapshot.create import BackupStream, Snapshotter
from kvstore.state.errors import StateCorrupt
from kvstore.storage import SqliteAcceptorLog
from kvstore.storage.errors import DiskFull, StorageError
from kvstore.transport.thrifty import ThriftySender
from kvstore.transport.transport import PeerTransport

logger = logging.getLogger(__name__)

_LOG_PAGE_BYTES_MAX = 1 << 20
_APPLY_PAUSE_S = 0.001  # pause between the parts of a slot that is slow to apply, so other threads get the GIL
_TIMER_RESOLUTION_S = 0.001  # uvloop rounds a shorter delay to zero, which would make the loop spin
_GATHER_PASSES_MAX = 16  # event loop passes spent collecting client requests for one iteration
_GATHER_REQUESTS_MAX = 512
_INBOX_MAX = 65536  # queued peer messages and events
_BACKUPS_MAX = 8  # each holds a file descriptor and a copy of the state on disk
# As in etcd, streams that require a leader end once the node has had none for this many election timeouts.
_ELECTION_GRACE_TIMEOUTS = 3


class _Listeners:
    def __init__(self) -> None:
        self._callbacks: dict[object, Callable[[], None]] = {}

    def add(self, callback: Callable[[], None]) -> Callable[[], None]:
        key = object()
        self._callbacks[key] = callback

        def unsubscribe() -> None:
            self._callbacks.pop(key, None)

        return unsubscribe

    def notify(self) -> None:
        for callback in list(self._callbacks.values()):
            callback()


class _WakeupTimer:
    """Sets an event at a deadline on the monotonic clock. Postponing the deadline is cheap."""

    def __init__(self, event: asyncio.Event) -> None:
        self._event = event
        self._timer: asyncio.TimerHandle | None = None
        self._deadline = self._timer_deadline = math.inf

    def schedule(self, deadline: float) -> None:
        """Set the event at `deadline`. A timer that is due sooner is kept, and reschedules itself when it fires."""
        self._deadline = deadline
        if deadline >= self._timer_deadline:
            return
        if self._timer is not None:
            self._timer.cancel()
        self._timer_deadline = deadline
        delay_s = max(deadline - monotonic_clock(), _TIMER_RESOLUTION_S)
        self._timer = asyncio.get_running_loop().call_later(delay_s, self._on_timer)

    def _on_timer(self) -> None:
        self._timer_deadline = math.inf
        if monotonic_clock() >= self._deadline:
            self._event.set()
        else:
            self.schedule(self._deadline)


class Node(ClientRequests):
    """Runs a replica on the event loop. Implements `kvstore.api.backend.Backend`, which documents the methods.

    Args:
        replica: The recovered replica.
        log: The replica's acceptor log.
        transport: Carries messages to other nodes.
        release_disk_reserve: Called when the disk is full; returns whether it freed any space.
        election_timeout_s: The configured election timeout, which determines how long clients wait for a leader.
        limits: The limits on request size, operations per transaction and database size.

    Attributes:
        corruption: Why the node is quarantined, or None if it is not.
        dropped_messages: Number of peer messages dropped because the inbox was full.
        leader_changes: Number of elections whose winner this node has seen.
    """

    def __init__(
        self,
        replica: Replica,
        log: SqliteAcceptorLog,
        transport: PeerTransport,
        *,
        release_disk_reserve: Callable[[], bool],
        election_timeout_s: float,
        limits: NodeLimits,
    ) -> None:
        assert log.cluster_info is not None, "the cluster is not bootstrapped"
        super().__init__(replica)
        self.store = replica.store
        self.limits = limits
        self._cluster_id = int.from_bytes(log.cluster_info.cluster_id, "big")
        self._member_id = log.identity.node_id
        self._snapshotter = Snapshotter(log.directory.state)
        self._release_disk_reserve = release_disk_reserve
        self._log = log
        self._transport = transport
        self._thrifty_sender = ThriftySender()  # a busy leader delays messages to peers outside its fastest quorum
        self._connected = frozenset({log.acceptor_id})
        self._election_grace_s = _ELECTION_GRACE_TIMEOUTS * election_timeout_s
        self._leaderless_since: float | None = monotonic_clock()
        self._backup_semaphore = asyncio.Semaphore(_BACKUPS_MAX)
        self._inbox: deque[Callable[[float], None]] = deque()  # each action is called with the current time
        self.dropped_messages = self.leader_changes = 0
        self._leader_ballot: Ballot | None = None
        self._awaits_promotion = self.status().is_learner
        self._wakeup_timer = _WakeupTimer(self._has_work)
        self._notified_applied_end = replica.store.applied_end  # the first slot that has not been applied
        self._stopping = False
        self._leadership_changed = asyncio.Event()
        self._leader_listeners = _Listeners()
        self._membership_listeners = _Listeners()
        self._apply_listeners = _Listeners()
        self._snapshot_offer: asyncio.Future[AcceptorId] | None = None
        self.corruption: StateCorrupt | None = None
        self._quarantined = asyncio.Event()
        self._corrupt_alarm_decided = asyncio.Event()

    # Peer events

    def receive(self, sender: AcceptorId, messages: Sequence[Message | ReplicaMessage]) -> None:
        """Queue a peer's messages for the next iteration, or drop them if the inbox is full."""
        if len(self._inbox) > _INBOX_MAX:
            self.dropped_messages += len(messages)  # Paxos tolerates message loss
            return
        voters, now = self.configuration().voters, monotonic_clock()
        for message in messages:
            self._thrifty_sender.on_received(sender, message, voters, now)  # tracks which voters answer fastest
            if not self.replica.is_redundant_vote(message):  # a vote beyond the quorum changes nothing
                self._add_to_inbox(partial(self.replica.receive, sender, message))

    def link_up(self, peer: AcceptorId) -> None:
        """Notify the replica that the link to a peer is connected."""
        self._connected |= {peer}
        self._add_to_inbox(lambda _now: self.replica.link_up(peer))

    def link_lost(self, peer: AcceptorId) -> None:
        """Notify the replica that the link to a peer has failed."""
        self._connected -= {peer}
        self._add_to_inbox(lambda now: self.replica.link_lost(peer, now))

    def learn_configuration(self, configuration: Configuration) -> None:
        """Tell the replica of a decided configuration that a peer reported, if it is newer (has a higher epoch)."""
        if configuration.epoch > self.configuration().epoch:
            self._add_to_inbox(lambda _now: self.replica.membership.learn(configuration))

    # Status

    def leader(self) -> Leader:
        """Return the leader's id, or 0 if there is none, and its client URLs."""
        status = self.replica.status()
        leader = Leader(
            node_id=node_id_of(status.leader or AcceptorId(0)), is_this_node=status.leader == status.acceptor_id
        )
        for member in self.store.members():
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
        newest, in_effect = self.configuration().voters, self.replica.configurations()[0].configuration.voters
        leaderless_s = 0.0 if self._leaderless_since is None else monotonic_clock() - self._leaderless_since
        return NodeStatus(
            leader=status.leader and node_id_of(status.leader),
            decided_end=status.decided_end,  # the first slot not known to be decided
            is_learner=status.acceptor_id not in newest or status.acceptor_id not in in_effect,
            pending_voters=() if newest == in_effect else tuple(voter for voter in newest if voter not in in_effect),
            connected=self._connected,
            # How much longer client calls may wait for a leader to be elected.
            election_grace_s=max(0.0, self._election_grace_s - leaderless_s),
        )

    def configuration(self) -> Configuration:
        """Return the newest configuration that is known to be decided."""
        return self.replica.membership.configuration

    def add_leader_listener(self, callback: Callable[[], None]) -> Callable[[], None]:
        """Call `callback` after each leadership change. Return a function that unsubscribes."""
        return self._leader_listeners.add(callback)

    def add_membership_listener(self, callback: Callable[[], None]) -> Callable[[], None]:
        """Call `callback` after each new configuration. Return a function that unsubscribes."""
        return self._membership_listeners.add(callback)

    def add_apply_listener(self, callback: Callable[[], None]) -> Callable[[], None]:
        """Call `callback` after each iteration that applies slots. Return a function that unsubscribes."""
        return self._apply_listeners.add(callback)

    # Leadership

    async def transfer_leadership(self, to: AcceptorId | None = None) -> None:
        """Transfer leadership to `to` or to any suitable voter, and wait until this node has stepped down.

        Returns immediately if this node is not the leader or there is no successor.
        """
        selection: asyncio.Future[AcceptorId | None] = asyncio.get_running_loop().create_future()

        def start_transfer(now: float) -> None:
            if not selection.done():  # the caller may have been cancelled
                selection.set_result(self.replica.transfer_leadership(now, to=to))

        self._add_to_inbox(start_transfer)
        successor = await selection
        if successor is None:
            return
        logger.info("transferring leadership", extra={"successor": node_id_of(successor)})
        while self.is_leader:
            await self._wait_leadership_change()

    async def move_leader(self, target: int) -> None:
        """Transfer leadership to `target`. Raise `LeaderTransferTimedOut` if a different node ends up as leader."""
        await self.transfer_leadership(self.configuration().acceptor_id_of(NodeId(target)))
        while (leader := self.status().leader) is None:
            await self._wait_leadership_change()
        if leader != target:
            raise LeaderTransferTimedOut

    async def _wait_leadership_change(self) -> None:
        self._leadership_changed.clear()
        await self._leadership_changed.wait()

    @property
    def is_leader(self) -> bool:
        """Whether this node considers itself the leader."""
        return self.replica.status().role is Role.LEADER

    # Snapshots

    @asynccontextmanager
    async def snapshot(self) -> AsyncIterator[BackupStream]:
        """Yield a copy of the current state for a backup, or raise `ApiError`."""
        if self._backup_semaphore.locked():
            raise SnapshotFailed(f"{_BACKUPS_MAX} are being downloaded already; retry later")
        async with self._backup_semaphore:
            self._check_not_quarantined()
            self.store.commit_to_sqlite()  # the copy sees only committed data
            try:
                file = await self.copy_state()
            except StorageError as error:
                raise SnapshotFailed(str(error)) from error
            with file:
                yield BackupStream(file)

    async def copy_state(self) -> BufferedReader:
        """Return a verified copy of the state as committed to SQLite, for a peer or a backup. The caller closes it.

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

    async def next_snapshot_offer(self) -> AcceptorId:
        """Wait until a peer offers a snapshot that this node needs.

        Offers that arrive while no caller is waiting are dropped; peers repeat them.

        Returns:
            That peer's id.
        """
        self._snapshot_offer = asyncio.get_running_loop().create_future()
        return await self._snapshot_offer

    async def replace_state(self, install: Callable[[], bool]) -> bool:
        """Call `install` between two iterations. If `install` returns True, resynchronize the replica with the store.

        Returns:
            The result of `install`. False, without calling it, if the node is quarantined or has decided slots that
            must first be applied to the current database.
        """
        outcome: asyncio.Future[bool] = asyncio.get_running_loop().create_future()

        def action(now: float) -> None:
            done = self.corruption is None and not self.replica.has_unapplied_slots and install()
            if done:
                self.replica.on_snapshot_installed(load_configurations(self.store), now)
            if not outcome.done():
                outcome.set_result(done)

        self._add_to_inbox(action)
        return await outcome

    # Quarantine

    def quarantine(self, error: StateCorrupt) -> None:
        """Stop using the state because it is corrupt, and fail every waiting read. Later calls do nothing."""
        if self.corruption is None:
            self.corruption = error
            self._reads.fail_all(Quarantined)
            self._lease_requests.fail_all(Quarantined)
            self._quarantined.set()
            self._add_to_inbox(lambda _now: self.replica.quarantine(error))

    async def wait_quarantined(self) -> StateCorrupt:
        """Wait until the node is quarantined, and return the reason."""
        await self._quarantined.wait()
        assert self.corruption is not None
        return self.corruption

    async def wait_corrupt_alarm(self) -> None:
        """Wait until the log entry that raises this node's CORRUPT alarm is decided."""
        await self._corrupt_alarm_decided.wait()

    def _check_not_quarantined(self) -> None:
        if self.corruption is not None:
            raise Quarantined

    # The loop

    async def run(self) -> None:
        """Run iterations until `stop` is called. Any exception is fatal to the process."""
        handled_request_count = 0
        while not self._stopping:
            await self._wait_for_work()
            if self._request_count > handled_request_count + 1:  # a single new request is not delayed for batching
                await self._gather_requests()
            handled_request_count = self._request_count
            self._has_work.clear()
            now = monotonic_clock()
            while self._inbox:
                self._inbox.popleft()(now)
            for step in self.replica.run_loop_iteration(now):
                self._perform(step)
                if type(step) is Respond:
                    await asyncio.sleep(0)
            if now >= self._thrifty_sender.deadline:
                self._send(())  # sends only the messages that `_thrifty_sender` has delayed
            if not self.replica.is_quarantined:
                self._notify_applied()
            if self._awaits_promotion and not self.status().is_learner:
                self._awaits_promotion = False
                logger.info("promoted to voter")

    def stop(self) -> None:
        """Make `run` return after the current iteration."""
        self._stopping = True
        self._has_work.set()

    def _add_to_inbox(self, action: Callable[[float], None]) -> None:
        self._inbox.append(action)
        self._has_work.set()

    async def _wait_for_work(self) -> None:
        """Wait for input or the next deadline.

        If input is already queued, there is no need to yield to other tasks, because they have just run.
        """
        # A slot with expensive commands is applied over several iterations. Let client requests run between them.
        if self.store.is_slot_partly_applied and not self.replica.is_quarantined:
            await asyncio.sleep(_APPLY_PAUSE_S)
            await yield_to_requests()
        if self._has_work.is_set():
            return
        deadline = min(self.replica.next_deadline(), self._thrifty_sender.deadline)
        if deadline <= monotonic_clock():
            await asyncio.sleep(0)
            return
        self._wakeup_timer.schedule(deadline)
        await self._has_work.wait()

    def _notify_applied(self) -> None:
        """Notify the listeners of newly applied slots. Runs before any client gets a response for them."""
        applied_end = self.store.applied_end
        if applied_end != self._notified_applied_end:
            self._notified_applied_end = applied_end
            failpoint("apply.after")
            try:
                self._apply_listeners.notify()
            except StateCorrupt as error:  # watches read the new events here
                self.quarantine(error)

    async def _gather_requests(self) -> None:
        """Yield while client requests keep arriving, so that one iteration batches them.

        The wait is bounded: with hundreds of busy streams each event loop pass is slow, and heartbeats would be late.
        """
        limit = self._request_count + _GATHER_REQUESTS_MAX
        for _ in range(_GATHER_PASSES_MAX):
            before = self._request_count
            await asyncio.sleep(0)
            if self._request_count == before or self._request_count >= limit:
                return

    def _perform(self, step: Step) -> None:
        match step:
            case Send(messages):
                self._send(messages)
            case AppendLog(write):
                failpoint("log_write.before")
                with self.store.timers.log_sync:  # records the duration for the metrics
                    self._append(write)
                failpoint("log_write.after")
                self.replica.on_persisted(write.write_id, monotonic_clock())
                failpoint("apply.before")
            case ReadLog(read):  # a lagging peer has asked for decided slots
                entries = self._log.read_decided(read.start, read.end, bytes_max=_LOG_PAGE_BYTES_MAX)
                self._send([self.replica.catch_up_reply(read, entries)])
            case Respond(responses):
                self._notify_applied()
                for response in responses:
                    self._deliver_to_client(response)
                self._may_have_write_capacity.set()  # wakes the writes that wait because too many were pending
            case ReportLeadership(change):
                self._handle_leadership_change(change)
            case MembershipChanged(configuration):
                self._handle_membership_change(configuration)
            case TruncateLog(first_slot):
                failpoint("truncate.before")
                self._log.truncate(first_slot=first_slot)
                failpoint("truncate.after")
            case FetchSnapshot(source):
                if self._snapshot_offer is not None and not self._snapshot_offer.done():
                    self._snapshot_offer.set_result(source)
            case StateQuarantined():
                self.quarantine(step.reason)
                if step.alarm_decided:
                    self._corrupt_alarm_decided.set()
            case _:
                assert_never(step)

    def _append(self, write: LogWrite) -> None:
        """Append to the log. A write that hits a full disk is rolled back, so it can be retried after freeing space."""
        try:
            self._log.append(write)
        except DiskFull:
            if not self._release_disk_reserve():
                raise
            self._log.append(write)

    def _send(self, messages: Sequence[Envelope[Message | ReplicaMessage]]) -> None:
        failpoint("send.before")
        for envelope in self._thrifty_sender.messages_to_send_now(messages, monotonic_clock()):
            self._transport.send(envelope.to, envelope.message)
        self._transport.flush()
        failpoint("send.after")

    def _handle_membership_change(self, configuration: Configuration) -> None:
        self._log.store_configuration(configuration)
        self._transport.set_members(configuration)
        fields = {
            "epoch": configuration.epoch,
            "voters": sorted(map(node_id_of, configuration.voters)),
            "learners": sorted(map(node_id_of, configuration.learners)),
            "cluster_version": configuration.version,
        }
        logger.info("membership changed", extra=fields)
        self._membership_listeners.notify()

    def _handle_leadership_change(self, change: LeadershipChanged) -> None:
        if change.role is Role.LEADER:
            logger.info("became leader", extra={"ballot": str(change.ballot)})
        elif change.leader is not None:
            logger.info("became follower", extra={"leader": node_id_of(change.leader), "ballot": str(change.ballot)})
        else:
            logger.info("no leader", extra={"role": change.role.value, "ballot": str(change.ballot)})
        if change.leader is not None:
            self._leaderless_since = None
            self.leader_changes += change.ballot != self._leader_ballot
            self._leader_ballot = change.ballot
        elif self._leaderless_since is None:
            self._leaderless_since = monotonic_clock()
        self._leadership_changed.set()
        self._leader_listeners.notify()
