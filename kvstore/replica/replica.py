"""The replica's loop, which the server and the simulator both drive.

The loop does no network or log I/O itself, but yields each such action as a *step* for its caller, the *driver*, to
perform. No step waits for the disk: the driver runs syncs and checkpoints in the background, and calls the replica when
each has ended. `Paxos` holds back the messages that depend on a sync, such as a follower's votes, until that sync has
ended.

A put gets its answer as follows. The numbers refer to the stages of `run_loop_iteration`.

- The driver queues the put with `writes.add`, which numbers it in a *retry session*, so that it is applied only once. A
  put from kvclient already has its number, and is queued with `writes.submit`.
- A leader proposes the put in a batch (1), sends `Accept` (2) and logs its own vote (3). A follower forwards the put to
  the leader, and keeps a copy to resend after a timeout or a change of leader (4).
- Some iterations later, the driver has passed a quorum's votes or the leader's decision to `receive`, and `Paxos`
  reports the slot as decided. Every node applies the slot (5). If the put was decided twice, the session skips the
  duplicate.
- The node that queued the put finds it among the results, and responds (6). The response need not wait for the state to
  reach the disk (7), because the logs are the durable copy.

Paxos makes a leader step down (`Proposer` in `kvstore.paxos.proposer`) when the leader

- learns of a higher ballot (`step_down_if_preempted`, `on_nack`), or of a slot decided in a higher ballot
  (`on_decided`);
- has not heard from a quorum for an election timeout, or cannot fetch the slots that were decided before its election
  (`_cannot_make_progress`);
- skips ahead to a peer's snapshot (`Paxos.on_snapshot_installed`); or
- was told to transfer leadership, even if the successor then fails to take over (`transfer_leadership`, `tick`).

Two methods of `Replica` start a transfer of leadership. `transfer_leadership` does so at an operator's request.
`check_health` does so when another voter is fitter, which means healthier, or as healthy and of higher priority
(`leadership/handover.py`). Such an automatic transfer starts

- at once, if this node is stopping, is being removed, is corrupt, or is about to pause to copy its state;
- after a wait, if this node's disk is stalled, slow or nearly full, if the node gets nothing decided, or if its
  priority is lower. The successor must then have caught up, and enough voters must be working to elect it.

`VERDICTS` in `leadership/health.py` lists these impairments.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from math import inf

from kvproto.command_pb2 import Entry, Origin

from kvstore.paxos.cluster_configuration import ClusterConfiguration
from kvstore.paxos.core import Paxos
from kvstore.paxos.durability import AcceptRecord, EffectiveConfiguration, LearnRecord
from kvstore.paxos.effects import ClusterProgress, Effects, LeadershipChanged, LogRead, Status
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
    PreVote,
    Receiving,
    SnapshotOffer,
)
from kvstore.paxos.types import AcceptorId, Ballot, Slot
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
    LeaseAge,
    LeaseAgeReply,
    ReadIndex,
    ReadIndexReply,
    RenewLeases,
    RenewLeasesReply,
    ReplicaMessage,
    StateDigest,
)
from kvstore.replica.quarantine import Quarantine
from kvstore.replica.requests.applier import Applier
from kvstore.replica.requests.cluster_clock import ClusterClock
from kvstore.replica.requests.delegation import AgeQueries, Delegation
from kvstore.replica.requests.leases import LeaseManager
from kvstore.replica.requests.linearizable_reads import LinearizableReads
from kvstore.replica.requests.proposals import Proposals
from kvstore.replica.requests.router import Router
from kvstore.replica.requests.stopwatch import Downtime, Stopwatch
from kvstore.replica.requests.writes import WriteTracker
from kvstore.replica.steps import ReadLog, ReportLeadership, Respond, Send, Step
from kvstore.replica.storage.corruption import CorruptionCheck, corrupt_alarm_entry
from kvstore.replica.storage.disk_scheduler import DiskScheduler
from kvstore.replica.storage.log_queue import LogQueue
from kvstore.replica.storage.log_truncation import LogRetention
from kvstore.replica.storage.maintainer import Maintainer
from kvstore.replica.storage.quota import Quota
from kvstore.replica.watching import Watching
from kvstore.state.errors import StateCorrupt
from kvstore.state.store import Store


class Replica:
    """One member of the cluster. The driver passes in events, calls `run_loop_iteration` and performs its steps.

    A method that starts a client request returns a request id or, for a write, a `Write`. That value later identifies
    the response in a `Respond` step. The method raises `Overloaded` if too many requests are pending.

    The constructor only connects the parts, and is at the end of the class.
    """

    store: Store  # the state machine
    writes: WriteTracker  # the driver submits the clients' writes here
    membership: Membership  # the driver submits membership changes here
    lease_ages: AgeQueries  # tells the driver when a delegated lease was last renewed
    # Queues the reads and writes of the acceptor log, and holds them back while a sync is in progress. The driver also
    # submits its reads of the log here.
    log_queue: LogQueue
    health: Health  # the driver reports the impairments that it finds to this object
    watching: Watching  # the driver reports to this object whether the node has watches
    _messages: list[Envelope[Message | ReplicaMessage]]  # for the next `Send` step
    _check_health_at: float  # when `check_health` is next due; -inf forces an immediate iteration
    # The loop uses the store only through these three parts. `quarantine` replaces them all with a `Quarantine`.
    _dispatcher: Router | Quarantine
    _applier: Applier | Quarantine
    _maintainer: Maintainer | Quarantine

    # The loop

    def run_loop_iteration(self, now: float) -> Iterator[Step]:
        """Run one iteration. The driver must perform the steps in order.

        Clients may add or cancel requests between two steps. All other inputs must wait for the end of the iteration.
        """
        self._paxos.tick(now)
        # The health check needs no timer, because heartbeats and election timers wake the node often enough.
        if now >= self._check_health_at:
            self._check_health_at = now + self._paxos.config.heartbeat_s / 2
            self.check_health(now)
            self.watching.refresh()
        try:
            # 1. Propose or forward requests. Skip this if the leader has changed: stage 4 is about to requeue all
            #    unanswered requests, so a request that was sent now would be sent twice.
            if not self._paxos.leadership_changed:
                self._dispatch_requests(now)
            effects = self._collect_effects()

            # 2. Send messages. This precedes the append, so that the followers' disks work in parallel with this node's
            #    disk.
            if self._messages:
                messages, self._messages = self._messages, []
                yield Send(messages)

            # 3. Append to the log, and start a sync.
            if self.log_queue.has_steps:
                yield from self.log_queue.take_steps(now)

            # 4. Follow a change of leadership.
            if effects.leadership_change is not None:
                yield from self._follow_leadership(effects.leadership_change, now)
            if effects.proposals_lost:
                self._proposals.discard(effects.proposals_lost)

            # 5. Apply decided slots.
            if effects.decided or self._applier.has_backlog:
                self._applier.apply(effects.decided, now)

            # 6. Respond to clients.
            if responses := self._dispatcher.take_responses(now):
                yield Respond(responses)

            # 7. Commit the state, truncate the log and delete compacted rows.
            yield from self._maintainer.maintain(now)

            # 8. Report membership changes.
            if self.membership.has_work:
                yield from self._report_membership(now)
        except StateCorrupt as error:
            self.quarantine(error)

    def next_deadline(self) -> float:
        """Return when to run the next iteration if no input arrives; -inf means immediately."""
        if self.log_queue.has_steps or self._messages or self._check_health_at == -inf:
            return -inf
        return min(
            self._paxos.next_deadline(),
            self._dispatcher.next_deadline(),
            self._applier.next_deadline(),
            self._maintainer.next_deadline(),
            self.membership.next_deadline() if self.membership.has_work else inf,
        )

    def _dispatch_requests(self, now: float) -> None:
        """Propose or forward the queued requests.

        A membership change goes first, followed by the writes. A decided change takes effect only a fixed number of
        slots later. If the writes do not use up those slots, the rest are filled with no-ops.
        """
        if now >= self._maintainer.propose_at:
            self._maintainer.propose_due(now)  # queues maintenance commands along with the clients' writes
        if self.membership.has_work:
            self.membership.run(now)
            self._dispatcher.dispatch(now)
            self.membership.pad_with_noops(now)
        else:
            self._dispatcher.dispatch(now)

    def _collect_effects(self) -> Effects:
        """Return what Paxos wants done, after queuing its messages and its work for the log."""
        effects = self._paxos.take_effects()
        self._messages += effects.messages
        if effects.log_write is not None:
            self.log_queue.append(effects.log_write)
        for read in effects.log_reads:
            reply = partial(self._send_catch_up_reply, read.requester)
            self.log_queue.read(read.requester, ReadLog(read.start, read.end, read.bytes_max, reply))
        if effects.reads_ready or effects.reads_failed:
            self._router.on_read_index_results(effects)
        return effects

    def _follow_leadership(self, change: LeadershipChanged, now: float) -> Iterator[Step]:
        """Tell the driver and the replica's parts that the leader or this node's role has changed.

        This must run before slots are applied. At a change of leader, `LeaseManager` looks at the time since the last
        batch. If that time is long, there has been an outage, and lease holders get a grace period in which to renew.
        Applying a new batch first would reset that time, and so hide the outage.
        """
        yield ReportLeadership(change)
        # Force an immediate next iteration, which sends the requeued requests to the new leader.
        self._check_health_at = -inf
        self._maintainer.on_leadership_changed(change, now)
        self._dispatcher.redirect(now)

    def _report_membership(self, now: float) -> Iterator[Step]:
        """Respond to finished membership requests, and have the driver store a new configuration."""
        if results := self.membership.take_results():
            yield Respond(results)
        if (configuration := self.membership.take_new_configuration()) is not None:
            self.log_queue.store_configuration(configuration)
            if self.log_queue.has_steps:
                yield from self.log_queue.take_steps(now)

    # Giving up leadership

    def check_health(self, now: float) -> None:
        """Update and publish this node's health and, as leader, start a handover to a fitter voter if that is due."""
        health = self.health
        is_leaving = self._paxos.config.acceptor_id in self.membership.configuration.leaving
        health.set_impairment(Impairment.LEAVING, "it is being removed from the cluster" if is_leaving else None)
        health.check_disk(
            now,
            syncing_since=self.log_queue.syncing_since,
            checkpointing_since=self._scheduler.checkpointing_since,
            is_backlogged=self.is_backlogged,
        )
        health.run(now, patience_timeouts=self._handover.patience_timeouts)
        self._handover.run(now)

    def transfer_leadership(self, now: float, *, to: AcceptorId | None = None) -> AcceptorId | None:
        """Start a transfer of leadership that an operator has asked for, to `to` or else to the best successor.

        Returns:
            The voter that is to take over. None if this node does not lead, no other voter is alive, or `to` has
            reported that it cannot lead.
        """
        progress = self._paxos.progress()
        successor = best_successor(self._paxos)
        if progress is None or successor is None:
            return None
        report = None if to is None else progress.reports.get(to)
        if report is not None and not judge_report(report).may_lead:
            return None
        target = to or successor
        self._paxos.transfer_leadership(target, now)
        return target

    def quarantine(self, reason: StateCorrupt) -> None:
        """Stop using a corrupt state machine, propose the CORRUPT alarm and give up leadership. Idempotent."""
        if self.is_quarantined:
            return
        alarm = corrupt_alarm_entry(self._paxos.config.acceptor_id)
        self.health.set_impairment(Impairment.CORRUPT_STATE, "its state is corrupt")
        self._dispatcher = self._applier = self._maintainer = Quarantine(
            reason,
            alarm,
            writes=self.writes,
            router=self._router,
            proposals=self._proposals,
            membership=self.membership,
        )

    # Inputs from peers

    def receive(self, sender: AcceptorId, message: Message | ReplicaMessage, now: float) -> None:  # noqa: C901
        """Handle a peer's message. Messages may be reordered or duplicated."""
        match message:
            case Accepted():  # the most frequent cases come first
                self._paxos.receive(sender, message, now)
            case HeartbeatReply():
                self._paxos.receive(sender, message, now)
                self.watching.on_heartbeat_reply(sender, message)
            case Heartbeat():
                if -inf < self._check_health_at < now - self._paxos.config.election_timeout_s:
                    # The last health check is more than an election timeout old, so this process must have been paused.
                    # Check again now, because the reply to the heartbeat reports this node's health.
                    self.check_health(now)
                self._paxos.receive(sender, message, now)
                self.health.on_heartbeat(message)
            case Accept() | Decided():
                # Drop the message if too many slots already wait to be logged or applied. The node gets the dropped
                # slots again later, by retransmission or catch-up.
                if not self.is_backlogged:
                    self._paxos.receive(sender, message, now)
            case ReadIndex() | ReadIndexReply() | Forward() | ForwardRejected() | RenewLeases() | RenewLeasesReply():
                self._router.receive(sender, message, now)
            case LeaseAge() | LeaseAgeReply():
                self._leases.receive_age(sender, message, now)
            case PreVote() if self.leader is not None and not self.health.is_leader_working:
                # The leader has reported that it cannot vote, so it should be replaced. It may be unable to hand over,
                # because a handover requires that it sees a quorum of working voters, and it may be cut off from some
                # of them. The sender of the PreVote may be able to reach such a quorum. So treat the leader as lost,
                # which lets Paxos grant the pre-vote.
                self._paxos.on_link_lost(self.leader, now)
                self._paxos.receive(sender, message, now)
            case Prepare() if self.log_queue.is_full:
                pass  # The log's queue is too full to record a promise. The candidate will repeat its `Prepare`.
            case Receiving():
                self._paxos.receive(sender, message, now)
                self._router.on_slow_transfer(sender, now)
            case ChangeRequest() | ChangeReply():
                self.membership.receive(sender, message, now)
            case SnapshotOffer():
                self._maintainer.receive(sender, message)
                self._paxos.receive(sender, message, now)
            case StateDigest():
                try:
                    self._maintainer.receive(sender, message)
                except StateCorrupt as error:
                    self.quarantine(error)
            case _:
                self._paxos.receive(sender, message, now)

    def heard_from(self, sender: AcceptorId, now: float, *, is_bulk: bool) -> None:
        """Report that more bytes of a still incomplete message have arrived from `sender`.

        `is_bulk` is true for the bulk channel, which carries catch-up data, and false for the consensus channel.
        """
        self._paxos.heard_from(sender, now, may_be_decided=is_bulk)
        self._router.on_slow_transfer(sender, now)

    def link_up(self, acceptor_id: AcceptorId) -> None:
        """Report that a peer has become reachable."""
        self._router.link_up(acceptor_id)

    def link_lost(self, acceptor_id: AcceptorId, now: float) -> None:
        """Report that a peer has become unreachable."""
        self._router.link_lost(acceptor_id)
        self._paxos.on_link_lost(acceptor_id, now)

    def host_vanished(self, acceptor_id: AcceptorId, now: float) -> None:
        """Report that a peer's host has stopped answering.

        Unlike `link_lost`, this keeps the peer's connections in use, in case the host is still running.
        """
        self._paxos.on_link_lost(acceptor_id, now)

    # Inputs from clients, besides `writes`, `membership` and `lease_ages`

    def read(self) -> int:
        """Start a linearizable read. The response is `ReadAllowed`."""
        return self._reads.add()

    def cancel_read(self, request_id: int) -> None:
        """Cancel a `read`, which then gets no response."""
        self._reads.cancel(request_id)

    def keep_alive(self, lease_ids: Sequence[int], *, is_urgent: bool = False) -> int:
        """Start renewing leases. The response is `LeasesRenewed`.

        Renewals normally wait briefly, so that several can share a slot. With `is_urgent`, they are sent at once.
        """
        return self._leases.renewals.add(lease_ids, is_urgent=is_urgent)

    @property
    def renewals_due_at(self) -> float:
        """When the queued renewals are to be sent.

        After a `keep_alive`, the driver needs to wake the loop only if this time has changed.
        """
        return self._leases.renewals.send_at

    def cancel_keep_alive(self, request_id: int) -> None:
        """Cancel a `keep_alive`, which then gets no response."""
        self._leases.renewals.cancel(request_id)

    # Inputs about storage

    def on_log_synced(self, now: float) -> None:
        """Report that the sync of the last `SyncLog` step has ended."""
        self.health.on_log_sync(now - self.log_queue.syncing_since, now)
        self.log_queue.on_synced(now)

    def on_state_checkpointed(self, now: float) -> None:
        """Report that the job of the last `CheckpointState` step has ended."""
        self._scheduler.end_checkpoint(now)

    def on_snapshot_installed(self, configurations: tuple[EffectiveConfiguration, ...], now: float) -> None:
        """Continue from a snapshot that the driver has installed in the store between two iterations.

        `configurations` are the member lists that the snapshot contains.
        """
        assert isinstance(self._applier, Applier), "no snapshot is installed in quarantine"
        applied_end = Slot(self.store.applied_end)
        self._paxos.on_snapshot_installed(decided_end=applied_end, configurations=configurations, now=now)
        self._scheduler.on_snapshot_installed()
        self._applier.load_configurations(configurations)
        self.membership.adopt_newest_configuration()
        self._corruption_check.reload_alarms()
        self._observe_ballot_of_state()

    def _observe_ballot_of_state(self) -> None:
        """Make Paxos campaign only in ballots above the highest ballot of any batch that the state has applied.

        If this node led in a lower ballot, the state would treat its batches as *stale*, that is, as coming from a
        deposed leader. This matters after a restore: the new cluster's ballots start low, while the restored state
        still records a ballot of the old cluster.
        """
        clock = self.store.leases.clock
        self._paxos.observe_ballot(Ballot(clock.round, AcceptorId(clock.acceptor_id)))

    def commit_state(self) -> None:
        """Commit the applied slots to SQLite. Call this only between slots.

        The acceptor log may not have synced the records of some of those slots yet. Copies of such records are saved in
        the state database, in the same commit, so that recovery can append them to the log after a crash.
        """
        new_slots = range(self.store.sqlite_committed_end, self.store.applied_end)
        self.store.commit_to_sqlite(self.log_queue.find_unlogged(new_slots))

    def request_checkpoint(self) -> None:
        """Request a checkpoint of the store. `Store.durable_end` advances when the checkpoint is done.

        The node loop starts the checkpoint later. It waits while a slot is partly applied, and while a sync of the log
        from an earlier iteration is still running.
        """
        self._scheduler.needs_checkpoint = True

    # Queries

    def status(self) -> Status:
        """Return the status of the Paxos core."""
        return self._paxos.status()

    @property
    def leader(self) -> AcceptorId | None:
        """The presumed leader, which may be this node."""
        return self._paxos.leader

    @property
    def promised(self) -> Ballot:
        """The highest ballot whose promise is on this node's disk."""
        return self._paxos.promised

    def progress(self) -> ClusterProgress | None:
        """Return the members' latest heartbeat replies, or None if this node is not the leader."""
        return self._paxos.progress()

    @property
    def round_trip_timeout_s(self) -> float:
        """The retransmission timeout for a round trip from the leader to a quorum; 0 until it is measured."""
        return self._paxos.round_trip_timeout_s

    def configurations(self) -> tuple[EffectiveConfiguration, ...]:
        """Return the configurations in effect for undecided slots, in slot order."""
        return self._paxos.configurations()

    @property
    def cluster_version(self) -> int:
        """The cluster version in effect. Commands proposed from now on are applied under at least this version."""
        return ClusterConfiguration.of(self.configurations()[0].configuration).version

    def is_redundant_vote(self, message: Message | ReplicaMessage) -> bool:
        """Return whether `message` is a vote and all its slots are decided. Safe to call during an iteration."""
        return isinstance(message, Accepted) and message.end <= self._paxos.decided_end

    @property
    def is_backlogged(self) -> bool:
        """Whether so many slots wait to be applied or logged that the replica accepts no further ones."""
        return self.log_queue.is_full or self._applier.is_full

    @property
    def is_quarantined(self) -> bool:
        """Whether the state machine was found to be corrupt."""
        return isinstance(self._applier, Quarantine)

    @property
    def has_unapplied_slots(self) -> bool:
        """Whether decided slots are waiting to be applied. No snapshot may be installed while this is true."""
        return self._paxos.status().decided_end > self.store.applied_end

    @property
    def log_retention(self) -> LogRetention:
        """The policy that decides which slots the log keeps."""
        return self._scheduler.log_retention

    def read_applied(self, start: Slot) -> Decided | SnapshotOffer | LogRead:
        """Return a page of applied slots from `start` on. See `Paxos.read_decided`.

        The slot `start` must already be applied.
        """
        return self._paxos.read_decided(start, Slot(self.store.applied_end))

    def time_ms(self) -> int:
        """Return the Unix time that this node would write into a batch, to date its changes."""
        return 0 if self._clock is None else self._clock.now_ms(self.membership.configuration)

    def lease_remaining_s(self, lease_id: int, now: float) -> int:
        """Return the whole seconds that are left of an existing lease's TTL."""
        since_batch_ms = now * 1000 - self._proposals.stopwatch.started_ms
        return self.store.leases.remaining_s(lease_id, since_batch_ms=since_batch_ms)

    @property
    def is_behind_downtime(self) -> bool:
        """Whether leases that ran out while this node was down may not have been expired yet.

        This applies only to a node that is the sole voter of its cluster.
        """
        return self._leases.is_behind_downtime

    # Construction, and the functions that it passes to the parts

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
        """Connect the parts.

        Args:
            config: Limits and timeouts.
            paxos: The consensus core.
            store: The state machine.
            configurations: The configurations (member lists) in `store`, each with the slot from which it applies.
            latest_configuration: The newest configuration that is stored with the log.
            encode_configurations: Serializes membership configurations for the store, as (first slot, bytes) pairs.
            encode_record: Serializes a record that the log has not synced, for `commit_state` to save with the state.
            log_bytes: Size of the log at start-up.
            clock: The wall clock that dates changes to keys. If it is None, the changes have no times.
            downtime: How long this node was down. Pass None unless the node is the only voter now, and was also the
                only voter when it proposed its last batch.
        """
        self._clock = clock
        self._paxos = paxos
        self.store = store
        self._observe_ballot_of_state()

        self.writes = WriteTracker(config, window=store.limits.responses_per_session_max)
        self._reads = LinearizableReads(config)
        self.log_queue = LogQueue(paxos, bytes_max=config.backlog_bytes_max, encode_record=encode_record)
        self.quota = quota = Quota(config, store)
        self._scheduler = DiskScheduler(
            config,
            store,
            quota,
            commit=self.commit_state,
            first_slot=paxos.status().first_slot,
            log_bytes=log_bytes,
        )
        self._proposals = Proposals(
            paxos,
            self.writes,
            quota,
            config=config,
            log_queue=self.log_queue,
            stopwatch=Stopwatch(paxos, store, downtime, clock.shared_suspend_ms if clock else lambda: 0),
            stamp_time=self._stamp_time,
        )

        self._corruption_check = CorruptionCheck(config.acceptor_id, store, send=self._send, write=self._write_internal)
        self.membership = Membership(config, paxos, latest_configuration, send=self._send)
        self.membership.adopt_newest_configuration()
        self._maintainer = maintainer = Maintainer(
            paxos,
            store,
            self._scheduler,
            config=config,
            quota=quota,
            log_queue=self.log_queue,
            corruption_check=self._corruption_check,
            submit=self.writes.submit_without_deduplication,
            time_ms=lambda: clock.agreed_ms(self.membership.configuration) if clock else None,
            replay_end=downtime.batches_end if downtime else 0,
        )
        self.compactor = maintainer.compactor

        self._applier = applier = Applier(
            paxos,
            store,
            self.writes,
            self._proposals,
            self._corruption_check,
            config=config,
            membership=self.membership,
            maintainer=maintainer,
            timers=store.timers,
            configurations=configurations,
            encode_configurations=encode_configurations,
        )
        self._leases = LeaseManager(
            config,
            paxos,
            store,
            proposals=self._proposals,
            applier=applier,
            delegation=Delegation(paxos, store, is_wanted=clock is None or clock.has_remote_clients),
            responses=self.writes.responses,
            send=self._send,
        )
        self.lease_ages = self._leases.ages
        self._dispatcher = self._router = Router(
            config,
            paxos,
            store,
            writes=self.writes,
            proposals=self._proposals,
            applier=applier,
            log_queue=self.log_queue,
            scheduler=self._scheduler,
            reads=self._reads,
            leases=self._leases,
            send=self._send,
        )

        self._handover = Handover(paxos, priority=config.leader_priority)
        self.health = Health(paxos)
        self.watching = Watching(paxos)
        self._check_health_at = -inf
        self._messages = []

    def _send(self, to: AcceptorId, message: Message | ReplicaMessage) -> None:
        self._messages.append(Envelope(to, message))

    def _send_catch_up_reply(self, requester: AcceptorId, entries: tuple[DecidedEntry, ...]) -> None:
        self._send(requester, Decided(entries, self._paxos.decided_end))

    def _write_internal(self, entry: Entry) -> None:
        """Queue an entry that `CorruptionCheck` submits, or drop the entry if the node is overloaded."""
        with suppress(Overloaded):  # the periodic checks that submit these entries will try again
            self.writes.add(entry)

    def _stamp_time(self, origin: Origin) -> None:
        """Write the cluster's Unix time into `origin`, the header of a batch that is about to be proposed."""
        if self._clock is not None:
            self._clock.stamp(origin, self.membership.configuration, latest_ms=self.store.stamps.time_ms)
