"""The replica's main loop, which the server and the simulator both drive.

Each iteration, like raft's Ready cycle, proposes queued writes, sends messages, appends to the log, applies decided
slots and responds to clients. It does no network or log I/O itself, but yields each such action as a *step* for its
caller, the *driver*, to perform. Sending precedes appending so that the followers' disks work in parallel with ours.

No step waits for the disk. The driver runs syncs and checkpoints beside the loop, and reports their end like any other
input. `Paxos` holds back the messages that depend on a sync, such as a follower's votes, until then.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from math import inf

from kvproto.command_pb2 import Entry, Origin

from kvstore.paxos.cluster_configuration import ClusterConfiguration
from kvstore.paxos.core import Paxos
from kvstore.paxos.durability import AcceptRecord, EffectiveConfiguration, LearnRecord
from kvstore.paxos.effects import ClusterProgress, DecidedValue, LeadershipChanged, LogRead, Status
from kvstore.paxos.messages import (
    Accept,
    Accepted,
    Decided,
    DecidedEntry,
    Envelope,
    Heartbeat,
    HeartbeatReply,
    Message,
    Prepare,
    Receiving,
    SnapshotOffer,
)
from kvstore.paxos.types import AcceptorId, Ballot, Payload, ProposalId, Slot
from kvstore.replica.config import Overloaded, ReplicaConfig
from kvstore.replica.leadership.handover import Handover, best_successor
from kvstore.replica.leadership.health import Health, judge_report
from kvstore.replica.leadership.member_state import Impairment
from kvstore.replica.membership.reconfiguration import Membership
from kvstore.replica.messages import (
    ChangeReply,
    ChangeRequest,
    Forward,
    ForwardRejected,
    ReadIndex,
    ReadIndexReply,
    RenewLeases,
    RenewLeasesReply,
    ReplicaMessage,
    StateDigest,
)
from kvstore.replica.requests.applier import Applier
from kvstore.replica.requests.cluster_clock import ClusterClock
from kvstore.replica.requests.leases import LeaseManager
from kvstore.replica.requests.linearizable_reads import LinearizableReads
from kvstore.replica.requests.router import Router
from kvstore.replica.requests.stopwatch import Downtime, Stopwatch
from kvstore.replica.requests.writes import Proposals, WritePipeline
from kvstore.replica.steps import (
    CheckpointState,
    FetchSnapshot,
    ReadAllowed,
    ReadLog,
    ReportLeadership,
    Respond,
    Send,
    StateQuarantined,
    Step,
)
from kvstore.replica.storage.corruption import CorruptionCheck, corrupt_alarm_entry
from kvstore.replica.storage.disk_alarm import DiskAlarmProposer
from kvstore.replica.storage.log_queue import LogQueue
from kvstore.replica.storage.log_truncation import LogRetention
from kvstore.replica.storage.maintenance import MaintenanceScheduler
from kvstore.replica.storage.quota import Quota
from kvstore.state.apply import decode_batch
from kvstore.state.errors import StateCorrupt
from kvstore.state.store import WRITABLE_PHASES, Phase, Store
from kvstore.system.versions import version_in_use


@dataclass(slots=True)
class _Iteration:
    """Effects that the current or next iteration has yet to process."""

    messages: list[Envelope[Message | ReplicaMessage]] = field(default_factory=list)
    decided: list[DecidedValue] = field(default_factory=list)
    lost_proposals: list[ProposalId] = field(default_factory=list)  # this node's proposals that Paxos gave up on
    leadership: LeadershipChanged | None = None
    snapshot_source: AcceptorId | None = None


class Replica:
    """One member of the cluster. The driver passes in events, calls `run_loop_iteration` and performs its steps.

    Client requests return a request id, which reappears in a `Respond` step, or raise `Overloaded` if too many are
    pending. Writes use `writes` directly, membership changes `membership`, and reads of the log `log_queue`.

    Args:
        config: Limits and timeouts.
        paxos: The consensus core.
        store: The state machine.
        configurations: The configurations (member lists) in `store`, each with the slot from which it applies.
        latest_configuration: The newest configuration that is stored with the log.
        encode_configurations: Serializes membership configurations for the store, as (first slot, bytes) pairs.
        encode_record: Serializes a record of the log for the store to carry.
        log_bytes: Size of the log at start-up.
        clock: The source of the stamps' times. Without one, they are unknown.
        downtime: Known if this node is the only voter, and was when it last proposed.
    """

    def __init__(
        self,
        config: ReplicaConfig,
        paxos: Paxos,
        store: Store,
        *,
        configurations: tuple[EffectiveConfiguration, ...],
        latest_configuration: ClusterConfiguration,
        encode_configurations: Callable[[Sequence[EffectiveConfiguration]], Sequence[tuple[int, bytes]]],
        encode_record: Callable[[AcceptRecord | LearnRecord], bytes],
        log_bytes: int,
        clock: ClusterClock | None,
        downtime: Downtime | None,
    ) -> None:
        self._clock = clock
        self._paxos = paxos
        self.store = store
        self.writes = WritePipeline(config, window=store.limits.responses_per_session_max)
        self._responses = self.writes.responses  # of all kinds, for the next `Respond` step
        self._reads = LinearizableReads(config)
        self.log_queue = LogQueue(paxos, bytes_max=config.backlog_bytes_max, encode_record=encode_record)
        self._checkpointing_since = inf
        quota = Quota(config, store)
        self._maintenance = MaintenanceScheduler(
            config,
            store,
            quota,
            commit=self.commit_state,
            first_slot=paxos.status().first_slot,
            log_bytes=log_bytes,
            time_ms=lambda: clock.agreed_ms(self.membership.configuration) if clock else None,
        )
        self.compactor = self._maintenance.compactor
        self._proposals = Proposals(
            paxos,
            self.writes,
            quota,
            config=config,
            log_queue=self.log_queue,
            stopwatch=Stopwatch(paxos, store, downtime),
            stamp_time=self._stamp_time,
        )
        self._corruption_check = CorruptionCheck(config.acceptor_id, store, send=self._send, write=self._write_internal)
        self.membership = Membership(config, paxos, latest_configuration, send=self._send)
        self.membership.adopt_newest_configuration()
        self._applier = Applier(
            paxos,
            store,
            self.writes,
            self._proposals,
            self._corruption_check,
            config=config,
            membership=self.membership,
            configurations=configurations,
            encode_configurations=encode_configurations,
        )
        self._leases = LeaseManager(
            config,
            paxos,
            store,
            proposals=self._proposals,
            applier=self._applier,
            responses=self._responses,
            send=self._send,
        )
        self._router = Router(  # passes requests to the leader, which may be this node
            config,
            paxos,
            writes=self.writes,
            proposals=self._proposals,
            applier=self._applier,
            log_queue=self.log_queue,
            reads=self._reads,
            leases=self._leases,
            send=self._send,
        )
        self._handover = Handover(paxos, priority=config.leader_priority)
        self.health = Health(paxos)
        self._disk_alarm = DiskAlarmProposer(paxos, store, submit=self.writes.submit_without_deduplication)
        self._corrupt_alarm = corrupt_alarm_entry(config.acceptor_id)
        self._corruption: StateCorrupt | None = None  # set while quarantined
        self._quarantine_reported = False
        self._alarm_decided = False
        self._check_at = -inf
        self._iteration = _Iteration()

    def receive(self, sender: AcceptorId, message: Message | ReplicaMessage, now: float) -> None:
        """Handle a peer's message. Messages may be reordered or duplicated."""
        match message:
            case Accepted() | HeartbeatReply():  # the most frequent cases come first
                self._paxos.receive(sender, message, now)
            case Heartbeat():
                if -inf < self._check_at < now - self._paxos.config.election_timeout_s:
                    self.check_health(now)  # or the reply would report the health from before a pause
                self._paxos.receive(sender, message, now)
                self.health.on_heartbeat(message)
            case Accept() | Decided():
                # While backlogged, leave it to retransmission or catch-up to bring these slots again.
                if not self.is_backlogged:
                    self._paxos.receive(sender, message, now)
            case Prepare() if self.log_queue.is_full:
                pass  # the candidate asks again
            case Forward() | ForwardRejected() | ReadIndex() | ReadIndexReply() | RenewLeases() | RenewLeasesReply():
                self._router.receive(sender, message, now)
            case Receiving():
                self._paxos.receive(sender, message, now)
                self._router.on_slow_transfer(sender, now)
            case StateDigest():
                self._check_digest(sender, message)
            case ChangeRequest() | ChangeReply():
                self.membership.receive(sender, message, now)
            case _:
                # The sender's log starts at `first_slot`. If this node lacks earlier slots, it needs the snapshot.
                if isinstance(message, SnapshotOffer) and message.first_slot > self._paxos.status().decided_end:
                    self._iteration.snapshot_source = sender
                self._paxos.receive(sender, message, now)

    def heard_from(self, sender: AcceptorId, now: float, *, is_bulk: bool) -> None:
        """Report that more of an incomplete message has arrived, on the bulk or the consensus channel."""
        self._paxos.heard_from(sender, now, may_be_decided=is_bulk)
        self._router.on_slow_transfer(sender, now)

    def is_redundant_vote(self, message: Message | ReplicaMessage) -> bool:
        """Return whether `message` is a vote only for slots already decided. Safe to call during an iteration."""
        return isinstance(message, Accepted) and message.end <= self._paxos.decided_end

    def read(self) -> int:
        """Start a linearizable read. The response is `ReadAllowed`."""
        return self._reads.add()

    def cancel_read(self, request_id: int) -> None:
        """Cancel a `read`, which then gets no response."""
        self._reads.cancel(request_id)

    def keep_alive(self, lease_ids: Sequence[int]) -> int:
        """Start renewing leases. The response is `LeasesRenewed`."""
        return self._leases.renewals.add(lease_ids)

    def cancel_keep_alive(self, request_id: int) -> None:
        """Cancel a `keep_alive`, which then gets no response."""
        self._leases.renewals.cancel(request_id)

    def lease_remaining_s(self, lease_id: int, now: float) -> int:
        """Return the whole seconds that are left of an existing lease's TTL."""
        return self.store.leases.remaining_s(lease_id, since_batch_ms=now * 1000 - self._proposals.stopwatch.started_ms)

    @property
    def is_behind_downtime(self) -> bool:
        """Whether this node, as the only voter, has yet to end the leases that ran out while it was down."""
        return self._leases.is_behind_downtime

    def on_log_synced(self, now: float) -> None:
        """Report that the sync of the last `SyncLog` step has ended."""
        self.health.on_log_sync(now - self.log_queue.syncing_since, now)
        self.log_queue.on_synced(now)

    def on_state_checkpointed(self, now: float) -> None:
        """Report that the job of the last `CheckpointState` step has ended."""
        self._maintenance.end_checkpoint(now, duration_s=now - self._checkpointing_since)
        self._checkpointing_since = inf

    @property
    def has_unapplied_slots(self) -> bool:
        """Whether decided slots are waiting to be applied. No snapshot may be installed meanwhile."""
        return self._paxos.status().decided_end > self.store.applied_end

    def on_snapshot_installed(self, configurations: tuple[EffectiveConfiguration, ...], now: float) -> None:
        """Continue from a snapshot, with its `configurations`, that was installed in the store between iterations."""
        applied_end = Slot(self.store.applied_end)
        self._paxos.on_snapshot_installed(decided_end=applied_end, configurations=configurations, now=now)
        self._maintenance.on_snapshot_installed()
        self._applier.load_configurations(configurations)
        self.membership.adopt_newest_configuration()
        self._corruption_check.reload_alarms()

    def commit_state(self) -> None:
        """Commit the applied slots, with those of their records that the log has not synced. Illegal in a slot."""
        new_slots = range(self.store.sqlite_committed_end, self.store.applied_end)
        self.store.commit_to_sqlite(self.log_queue.find_unlogged(new_slots))

    def request_checkpoint(self) -> None:
        """Have the store checkpointed as soon as it is between slots. `Store.durable_end` shows when that is done."""
        self._maintenance.needs_checkpoint = True

    @property
    def log_retention(self) -> LogRetention:
        """The policy that decides which slots the log keeps."""
        return self._maintenance.log_retention

    def quarantine(self, reason: StateCorrupt) -> None:
        """Stop using a corrupt state machine and propose the CORRUPT alarm. Idempotent.

        The replica no longer applies slots or responds to clients. It still votes, and leads until it has handed over,
        because consensus does not depend on the state machine.
        """
        if self._corruption is None:
            self._corruption = reason
            self.health.set_impairment(Impairment.CORRUPT_STATE, "its state is corrupt")
            self.writes.submit_without_deduplication(self._corrupt_alarm)

    @property
    def is_quarantined(self) -> bool:
        """Whether the state machine was found to be corrupt."""
        return self._corruption is not None

    @property
    def is_backlogged(self) -> bool:
        """Whether so many slots wait to be applied or logged that the replica accepts no further ones."""
        return self.log_queue.is_full or (self._applier.is_full and self._corruption is None)

    def link_up(self, acceptor_id: AcceptorId) -> None:
        """Report that a peer has become reachable."""
        self._router.link_up(acceptor_id)

    def link_lost(self, acceptor_id: AcceptorId, now: float) -> None:
        """Report that a peer has become unreachable."""
        self._router.link_lost(acceptor_id)
        self._paxos.on_link_lost(acceptor_id, now)

    def host_vanished(self, acceptor_id: AcceptorId, now: float) -> None:
        """Report that a peer's host has stopped answering. Its connections stay in use, in case it is still there."""
        self._paxos.on_link_lost(acceptor_id, now)

    @property
    def leader(self) -> AcceptorId | None:
        """The presumed leader, which may be this node."""
        return self._paxos.leader

    def check_health(self, now: float) -> None:
        """Update and publish this node's health and, as leader, start a handover if one is due. Runs periodically."""
        health, is_leaving = self.health, self._paxos.config.acceptor_id in self.membership.configuration.leaving
        health.set_impairment(Impairment.LEAVING, "it is being removed from the cluster" if is_leaving else None)
        health.check_disk(
            now,
            syncing_since=self.log_queue.syncing_since,
            checkpointing_since=self._checkpointing_since,
            is_backlogged=self.is_backlogged,
        )
        health.run(now, patience_timeouts=self._handover.wait_timeouts)
        self._handover.run(now)

    def transfer_leadership(self, now: float, *, to: AcceptorId | None = None) -> AcceptorId | None:
        """Start an operator's transfer to `to` or to the best successor, and return the target.

        Returns:
            None if this node does not lead, no other voter is alive, or `to` has reported that it cannot lead.
        """
        progress, successor = self._paxos.progress(), best_successor(self._paxos)
        if progress is None or successor is None:
            return None
        if to is not None and to in progress.reports and not judge_report(progress.reports[to]).may_lead:
            return None
        self._paxos.transfer_leadership(to or successor, now)
        return to or successor

    def run_loop_iteration(self, now: float) -> Iterator[Step]:
        """Run one iteration. The driver must perform the steps in order and delay other inputs meanwhile."""
        self._paxos.tick(now)
        try:
            if now >= self._check_at:
                self._run_periodic_checks(now)
            self._dispatch_requests(now)
            self._collect_effects()
            if self._iteration.messages:
                messages, self._iteration.messages = self._iteration.messages, []
                yield Send(messages)
            if self.log_queue.has_steps:
                yield from self.log_queue.take_steps(now)
            if self._corruption is not None:
                yield from self._finish_quarantined(self._corruption, now)
            else:
                yield from self._apply_and_respond(now)
            if self.membership.has_work:
                yield from self._report_membership(now)
        except StateCorrupt as error:
            self.quarantine(error)

    def _run_periodic_checks(self, now: float) -> None:
        """Run the policies that no request waits for. Heartbeats and election timers wake the node often enough."""
        self._check_at = now + self._paxos.config.heartbeat_s / 2
        self.check_health(now)
        if self._corruption is not None:
            return
        self._disk_alarm.run(now)
        if self._paxos.leadership_changed or self._is_replaying:
            return
        commands = self._maintenance.take_due_commands(now)  # a follower keeps the timers running too
        if self._paxos.is_leader:
            for entry in commands:
                self.writes.submit_without_deduplication(entry)

    @property
    def _is_replaying(self) -> bool:
        """Whether this node, as the only voter, has yet to apply the batches of its previous run."""
        downtime = self._proposals.stopwatch.downtime
        return downtime is not None and self.store.applied_end < downtime.batches_end

    def _dispatch_requests(self, now: float) -> None:
        """Propose in order of priority: a membership change, client writes, then no-ops. A follower forwards instead.

        The no-ops pad the log up to a slot that a membership change waits for.
        """
        if self._corruption is not None:
            self._router.flush_writes(now)
        elif self.membership.has_work:
            self.membership.run(now)
            self._router.dispatch(now)
            self.membership.pad_with_noops(now)
        else:
            self._router.dispatch(now)

    def _report_membership(self, now: float) -> Iterator[Step]:
        if results := self.membership.take_results():
            yield Respond(results)
        if (configuration := self.membership.take_new_configuration()) is not None:
            self.log_queue.store_configuration(configuration)
            if self.log_queue.has_steps:
                yield from self.log_queue.take_steps(now)

    def _apply_and_respond(self, now: float) -> Iterator[Step]:
        iteration = self._iteration
        if iteration.snapshot_source is not None:
            source, iteration.snapshot_source = iteration.snapshot_source, None
            yield FetchSnapshot(source)
        # A change of leadership is handled in three steps: before applying, after applying and after responding.
        leadership, iteration.leadership = iteration.leadership, None
        if leadership is not None:  # first, because applying restarts the stopwatch by which leases detect an outage
            self._leases.on_leadership_changed(now)
        if iteration.decided or self._applier.has_backlog:
            self._apply(now)
        if leadership is not None:  # only now, so that the writes that were just applied are not sent again
            self._proposals.requeue_writes_in_flight()
        self._proposals.discard_lost(iteration.lost_proposals)
        for request_id in self._reads.take_ready_to_serve(Slot(self.store.applied_end)):
            self._responses.append(ReadAllowed(request_id))
        if self._responses:
            responses = self._responses.copy()
            self._responses.clear()
            yield Respond(responses)
        if leadership is not None:  # last, so that clients have their results before they hear of the change
            self._router.on_leadership_changed(now)
            has_leader = leadership.leader is not None
            self._maintenance.on_leadership_changed(now, has_leader=has_leader, is_leader=self._paxos.is_leader)
            self._check_at = -inf  # at once, because an embedded store may be open only for a moment
            yield ReportLeadership(leadership)
        if self.store.phase in WRITABLE_PHASES:
            yield from self._maintain(now)

    def _maintain(self, now: float) -> Iterator[Step]:
        """Commit, checkpoint, truncate and collect garbage as due. The store allows these only between slots."""
        maintenance = self._maintenance
        # The store must reach the disk at the slot where a new configuration takes effect. The leader starts no
        # further membership change until that holds for a quorum.
        configuration_slot = self._applier.unpersisted_configuration_slot
        if self.store.durable_end >= configuration_slot:
            self._applier.on_configuration_persisted()
        elif self.store.applied_end >= configuration_slot:
            maintenance.needs_checkpoint = True
        if now >= maintenance.due_at:
            first_slot = maintenance.prepare_truncation()
            if first_slot is not None and first_slot > self._paxos.status().first_slot:
                self.log_queue.truncate(first_slot)
            maintenance.run_due(now)  # collects garbage and commits
        # Nothing is applied during a checkpoint, so none begins while an earlier sync is still waiting for the disk.
        if maintenance.needs_checkpoint and self.log_queue.syncing_since >= now:
            self._checkpointing_since = now
            yield CheckpointState(maintenance.begin_checkpoint())
        # While this node's CORRUPT alarm is active, compare state hashes with the peers again from time to time.
        if now >= self._corruption_check.recheck_at:
            self._corruption_check.recheck(now)

    def _finish_quarantined(self, reason: StateCorrupt, now: float) -> Iterator[Step]:
        """End an iteration without applying anything. Decided slots are only searched for this node's alarm."""
        iteration = self._iteration
        decided, iteration.decided = iteration.decided, []
        self._proposals.discard_decided(decided)
        self.membership.adopt_newest_configuration()
        if not self._quarantine_reported:
            self._quarantine_reported = True
            yield StateQuarantined(reason, alarm_decided=False)
        batches = (decode_batch(slot.value.data) for slot in decided if isinstance(slot.value, Payload))
        alarms = (entry.alarm for batch in batches for entry in batch.entries)
        if not self._alarm_decided and self._corrupt_alarm.alarm in alarms:
            self._alarm_decided = True
            yield StateQuarantined(reason, alarm_decided=True)
        leadership, iteration.leadership = iteration.leadership, None
        if leadership is not None:
            self._proposals.requeue_writes_in_flight()
            self._router.on_leadership_changed(now)
            yield ReportLeadership(leadership)
        self._proposals.discard_lost(iteration.lost_proposals)

    def next_deadline(self) -> float:
        """Return when to run the next iteration if no input arrives; -inf means immediately."""
        if self.log_queue.has_steps or self._iteration.messages:
            return -inf
        if self._corruption is not None:
            deadline = min(self._paxos.next_deadline(), self._router.next_forward_retry_at())
            return deadline if self._quarantine_reported else -inf
        if self._check_at == -inf:
            return -inf
        return min(
            self._router.next_deadline(),
            self._paxos.next_deadline(),
            inf if self.store.phase is Phase.CHECKPOINTING else self._next_store_work_at(),
            self.membership.next_deadline() if self.membership.has_work else inf,
        )

    def _next_store_work_at(self) -> float:
        return -inf if self._applier.has_backlog else min(self._maintenance.due_at, self._corruption_check.recheck_at)

    @property
    def promised(self) -> Ballot:
        """The highest ballot whose promise is on this node's disk."""
        return self._paxos.promised

    @property
    def round_trip_timeout_s(self) -> float:
        """The retransmission timeout for a round trip from the leader to a quorum; 0 until it is measured."""
        return self._paxos.round_trip_timeout_s

    def status(self) -> Status:
        """Return the status of the Paxos core."""
        return self._paxos.status()

    def progress(self) -> ClusterProgress | None:
        """Return the members' latest heartbeat replies, or None if this node is not the leader."""
        return self._paxos.progress()

    def configurations(self) -> tuple[EffectiveConfiguration, ...]:
        """Return the configurations in effect for undecided slots, in slot order."""
        return self._paxos.configurations()

    @property
    def cluster_version(self) -> int:
        """The cluster version in effect. Whatever is proposed from now on is applied under this one or a later one."""
        return version_in_use(ClusterConfiguration.of(self.configurations()[0].configuration).version)

    def read_applied(self, start: Slot) -> Decided | SnapshotOffer | LogRead:
        """Return a page of the applied slots from `start` on, which must be one of them. See `Paxos.read_decided`."""
        return self._paxos.read_decided(start, Slot(self.store.applied_end))

    def _send_catch_up_reply(self, requester: AcceptorId, entries: tuple[DecidedEntry, ...]) -> None:
        self._send(requester, Decided(entries, self._paxos.decided_end))

    def _collect_effects(self) -> None:
        effects = self._paxos.take_effects()
        iteration = self._iteration
        iteration.messages += effects.messages
        if effects.log_write is not None:
            self.log_queue.append(effects.log_write)
        for read in effects.log_reads:
            reply = partial(self._send_catch_up_reply, read.requester)
            self.log_queue.read(read.requester, ReadLog(read.start, read.end, read.bytes_max, reply))
        iteration.decided += effects.decided
        iteration.lost_proposals += effects.proposals_lost
        iteration.leadership = effects.leadership_change or iteration.leadership
        if effects.reads_ready or effects.reads_failed:
            self._router.on_read_index_results(effects)

    def _check_digest(self, sender: AcceptorId, digest: StateDigest) -> None:
        if self._corruption is None:
            try:
                self._corruption_check.receive(sender, digest)
            except StateCorrupt as error:
                self.quarantine(error)

    def _apply(self, now: float) -> None:
        decided, self._iteration.decided = self._iteration.decided, []
        self._applier.enqueue(decided)
        if self._is_replaying:
            self._check_at = -inf  # the checks have waited for these slots
        timers = self.store.timers
        started_at = timers.clock()
        size_bytes = self._applier.apply()
        timers.apply.observe(timers.clock() - started_at)
        self._maintenance.on_applied(now, size_bytes=size_bytes)
        if self._maintenance.has_history_grown:
            self._check_at = -inf
        self._proposals.stopwatch.on_decided(decided, now)
        self._leases.send_replies()

    def time_ms(self) -> int:
        """Return the Unix time that this node would stamp a batch with."""
        return 0 if self._clock is None else self._clock.now_ms(self.membership.configuration)

    def _stamp_time(self, origin: Origin) -> None:
        if self._clock is not None:
            self._clock.stamp(origin, self.membership.configuration, latest_ms=self.store.stamps.time_ms)

    def _write_internal(self, entry: Entry) -> None:
        with suppress(Overloaded):  # the periodic checks that submit these entries will try again
            self.writes.add(entry)

    def _send(self, to: AcceptorId, message: Message | ReplicaMessage) -> None:
        self._iteration.messages.append(Envelope(to, message))
