"""The proposer: phase 1 once for all slots, then phase 2 per slot ("Paxos Made Simple", §2.2 and §3).

`Follower` decides when to campaign. A candidate becomes leader once a quorum has promised. It first proposes again the
values that it recovered in phase 1, and then takes new proposals. It steps down when it sees a higher ballot or loses
contact with a quorum.

The proposer sends Prepare and Accept to its own node's acceptor too, just as to the acceptors of its peers.
"""

from collections.abc import Collection, Iterable
from math import inf

from kvstore.paxos.acceptor import Acceptor
from kvstore.paxos.configurations import ConfigurationSchedule
from kvstore.paxos.durability import DurabilityBarrier
from kvstore.paxos.effects import ClusterProgress, MemberReport, Outbox, Role
from kvstore.paxos.election import Delay, Election
from kvstore.paxos.leader import LeaderState, PendingTransfer
from kvstore.paxos.learner import Learner
from kvstore.paxos.messages import (
    Accept,
    Accepted,
    Heartbeat,
    HeartbeatReply,
    Nack,
    Prepare,
    Promise,
    Transfer,
)
from kvstore.paxos.phase_one import PhaseOne
from kvstore.paxos.shared_votes import share_votes
from kvstore.paxos.timeouts import AdaptiveTimeouts
from kvstore.paxos.types import (
    AcceptorId,
    Asker,
    Ballot,
    Configuration,
    Noop,
    NotLeader,
    PaxosConfig,
    ProposalId,
    ReadId,
    Slot,
    TooManySlotsInFlight,
    Value,
)


class Proposer:
    """Sends a candidate's and a leader's messages and handles the replies."""

    def __init__(
        self,
        config: PaxosConfig,
        *,
        timeouts: AdaptiveTimeouts,
        barrier: DurabilityBarrier,
        outbox: Outbox,
        acceptor: Acceptor,
        learner: Learner,
        election: Election,
    ) -> None:
        self._config = config
        self._timeouts = timeouts
        self._acceptor_id = config.acceptor_id
        self._barrier = barrier
        self._outbox = outbox
        self._acceptor = acceptor
        self._learner = learner
        self._election = election
        self._detector = election.detector
        self.role = Role.FOLLOWER
        self.phase_one: PhaseOne | None = None  # None while this node is a follower
        self.leader_state: LeaderState | None = None
        self._campaign_started_at = -inf
        self._next_proposal_id = 1
        self._next_read_id = 1

    def check_invariants(self, *, promised: Ballot) -> None:
        """Assert that the role, the ballot and the slots in flight agree with each other and with the local promise."""
        assert (self.phase_one is None) == (self.role is Role.FOLLOWER)
        assert (self.leader_state is not None) == (self.role is Role.LEADER)
        phase_one = self.phase_one
        assert phase_one is None or phase_one.ballot == self._election.ballot, "preempted but did not step down"
        if self.leader_state is not None:
            assert self.leader_state.ballot == promised, "the leader promised another ballot but did not step down"
            for slot in self.leader_state.in_flight:
                assert self._learner.decided_end <= slot < self._learner.decided_end + self._config.reconfig_delay_slots

    # Phase 1

    def campaign(self, now: float) -> None:
        """Run phase 1a in a ballot higher than any seen so far.

        The local acceptor promises first, and Prepare is sent only once that promise is durable. A restarted node
        therefore never reuses a ballot.
        """
        highest = max(self._acceptor.promised, self._election.highest_seen)
        ballot = Ballot(highest.round + 1, self._acceptor_id)
        decided_end = self._learner.decided_end
        self.role = Role.CANDIDATE
        self.phase_one = PhaseOne(ballot, decided_end)
        self._campaign_started_at = now
        self._election.set_leader(None, ballot)
        self._election.restart_timer(Delay.CAMPAIGN, now)
        self._detector.suspect(*self._detector.alive(now))  # only signs of life in the new ballot count
        prepare = Prepare(ballot, decided_end)
        self._acceptor.on_prepare(self._acceptor_id, prepare, decided_end=decided_end)
        self.send_prepares(now)

    def send_prepares(self, now: float) -> None:
        """Send Prepare to the voters whose promises are still needed, once the local promise is durable."""
        phase_one = self.phase_one
        assert phase_one is not None
        lacking_promises = self._configurations.active(self._learner.decided_end)
        if self.leader_state is not None:
            lacking_promises = self.leader_state.configurations_lacking_promises(self._learner.decided_end)
        phase_one.resend_at = now + self._timeouts.resend_s if lacking_promises else inf
        for voter in dict.fromkeys(v for c in lacking_promises for v in c.voters):
            # A long promise arrives in several messages, called *pages*. Find the slot at which the voter's next page
            # starts. The result is None if the voter's promise is complete.
            next_page_start = phase_one.next_page_start(voter)
            is_arriving = self.role is Role.CANDIDATE and self._detector.is_alive(voter, now)
            if voter != self._acceptor_id and next_page_start is not None and not is_arriving:
                self._outbox.send_when_durable(voter, Prepare(phase_one.ballot, next_page_start))

    def on_promise(self, sender: AcceptorId, message: Promise, now: float) -> None:
        """Record a promise, and become leader if it completes a quorum.

        A promise that reports many votes is split into pages, each of which is requested with another Prepare.
        """
        phase_one = self.phase_one
        if phase_one is None or phase_one.ballot != message.ballot:
            return
        is_new_page = phase_one.receive(sender, message)
        if not is_new_page:
            return
        if self.leader_state is not None:
            self.leader_state.skip_reported_slots()
        next_page_start = phase_one.next_page_start(sender)
        if next_page_start is not None:
            assert self._barrier.durable_promise >= phase_one.ballot
            if self.role is Role.CANDIDATE:
                self._election.restart_timer(Delay.CAMPAIGN, now)  # Do not time out a campaign that is making progress.
            self._outbox.send(sender, Prepare(phase_one.ballot, next_page_start))
        elif self.role is Role.CANDIDATE and self._is_quorum(phase_one.promised_by):
            self._become_leader(phase_one, now)
        elif self.role is Role.CANDIDATE and sender == self._acceptor_id:
            # This node's own promise has just become durable, so its Prepares are leaving only now. The peers may need
            # just as long to write their promises, so extend the campaign by the time that the local write took.
            self._election.deadline += now - self._campaign_started_at

    def _become_leader(self, phase_one: PhaseOne, now: float) -> None:
        self.role = Role.LEADER
        self.leader_state = LeaderState(
            self._config, phase_one, self._configurations, decided_end=self._learner.decided_end, now=now
        )
        phase_one.resend_at = inf
        self._election.set_leader(self._acceptor_id, phase_one.ballot)
        self._expect_replies(phase_one.promised_by, now)

    def _expect_replies(self, members: Iterable[AcceptorId], now: float) -> None:
        for member in members:
            self._detector.expect(member, until=now + self._timeouts.election_timeout_s)

    # Phase 2

    @property
    def proposal_capacity(self) -> int:
        """The number of new values that this node can propose now.

        This is 0 unless the node is the leader, and also while it hands over. A new leader must first propose the
        values that it has recovered in phase 1, and needs a quorum of promises for the next slot. Until then, this is 0
        too.
        """
        leader_state = self.leader_state
        if leader_state is None or leader_state.transfer is not None:
            return 0
        slot = leader_state.next_slot
        if slot < leader_state.phase_one.recovered_end or not leader_state.has_promise_quorum(slot):
            return 0
        return max(0, self._learner.decided_end + self._config.inflight_slots_max - leader_state.next_slot)

    def propose(self, value: Value, now: float, awaited_by: tuple[AcceptorId, ...]) -> ProposalId:
        """Run phase 2a for a new value. See `Paxos.propose` for the result and errors."""
        leader_state = self.leader_state
        if leader_state is None or leader_state.transfer is not None:
            raise NotLeader
        if self.proposal_capacity == 0:
            raise TooManySlotsInFlight
        proposal_id = ProposalId(self._next_proposal_id)
        self._next_proposal_id += 1
        self._learner.track_proposal(leader_state.next_slot, proposal_id, value)
        self._send_accepts(leader_state, value, now, awaited_by)
        return proposal_id

    def propose_recovered_values(self, now: float) -> None:
        """Run phase 2a for the values recovered in phase 1, within the limit on slots in flight."""
        leader_state = self.leader_state
        if leader_state is None:
            return
        while (value := leader_state.next_recovered_value()) is not None:
            if leader_state.next_slot >= self._learner.decided_end + self._config.inflight_slots_max:
                return
            if not leader_state.has_promise_quorum(leader_state.next_slot):
                return
            self._send_accepts(leader_state, value, now)

    def _send_accepts(
        self, leader_state: LeaderState, value: Value, now: float, awaited_by: tuple[AcceptorId, ...] = ()
    ) -> None:
        slot = leader_state.propose(value, now=now, awaited_by=awaited_by)
        accept = Accept(leader_state.ballot, slot, value, self._learner.decided_end)
        for member in self._configurations.at(slot).members:
            if member == self._acceptor_id or leader_state.try_send(slot, member):
                self._outbox.send(member, accept)
        leader_state.mark_announced(self._learner.decided_end)

    def on_accepted(self, sender: AcceptorId, message: Accepted, now: float) -> None:
        """Count the votes of `sender` if they are for the current ballot."""
        leader_state = self.leader_state
        if leader_state is None or message.ballot != leader_state.ballot:
            return
        leader_state.record_votes(sender, start=message.start, end=message.end)
        self._detector.heard_from(sender, now)
        if sender == self._acceptor_id:
            share_votes(leader_state, message, self._outbox)

    def decide_chosen(self, now: float) -> None:
        """Decide, in slot order, the proposals that a quorum has accepted."""
        leader_state = self.leader_state
        if leader_state is None:
            return
        while (proposal := leader_state.in_flight.get(self._learner.decided_end)) is not None and proposal.chosen:
            is_decided = self._learner.decide_chosen(proposal.value, ballot=leader_state.ballot)
            if not is_decided:
                break  # A write to the local log must finish first.
            # Announce the decision at once if a follower's client is waiting for this value. Also announce it at once
            # if the value was recovered in phase 1, because this leader does not know who is waiting for an earlier
            # leader's proposal.
            is_awaited = proposal.awaited_by or self._learner.decided_end <= leader_state.phase_one.recovered_end
            leader_state.schedule_announcement(now if is_awaited else now + self._config.announce_delay_s)

    def on_decided(self, slot: Slot, value: Value, now: float) -> None:
        """Handle a newly decided slot, which another leader may have proposed."""
        # If this leader neither proposed the value nor found it in phase 1, the value was chosen in a higher ballot.
        if self.leader_state is not None and self.leader_state.decision_implies_higher_ballot(slot, value):
            self.step_down(now)
        if self.leader_state is not None:
            self.leader_state.on_decided(slot, now=now)
        if isinstance(value, Configuration) and self.phase_one is not None:
            self.phase_one.resend_at = now  # the new configuration's voters must promise too, so send Prepare again
            if self.leader_state is not None:
                known = self._configurations.members_of_undecided_slots(slot)
                self._expect_replies([member for member in value.members if member not in known], now)

    # Reconfiguration

    @property
    def pending_configuration(self) -> Configuration | None:
        """The newest configuration that is proposed or decided but not yet in effect, or None."""
        in_flight = () if self.leader_state is None else self.leader_state.in_flight.values()
        pending = [*self._configurations.active(self._learner.decided_end)[1:]]
        pending += [proposal.value for proposal in in_flight if isinstance(proposal.value, Configuration)]
        return pending[-1] if pending else None

    @property
    def may_reconfigure(self) -> bool:
        """Whether the leader can propose a new configuration now.

        It must be able to propose, must have decided all slots that it recovered in phase 1, and must have no pending
        configuration.
        """
        if self.leader_state is None or self._learner.decided_end < self.leader_state.phase_one.recovered_end:
            return False
        return self.proposal_capacity > 0 and self.pending_configuration is None

    @property
    def needs_noop_padding(self) -> bool:
        """Whether the leader has unused slots to fill before a decided configuration takes effect.

        This is False while the leader cannot propose.
        """
        if self.leader_state is None:
            return False
        return self.leader_state.next_slot < self._configurations.newest.from_slot and self.proposal_capacity > 0

    def pad_with_noops(self, now: float) -> None:
        """Propose no-ops while `needs_noop_padding` holds."""
        while self.leader_state is not None and self.needs_noop_padding:
            self._send_accepts(self.leader_state, Noop(), now)

    def progress(self, context: bytes, now: float) -> ClusterProgress | None:
        """Return the leader's view of the cluster, or None if this node is not the leader.

        `context` is this node's `Paxos.context`, which goes into the leader's own report.
        """
        leader_state = self.leader_state
        if leader_state is None:
            return None
        own = MemberReport(
            sent_at=inf,
            decided_end=self._learner.decided_end,
            lag_slots=0,
            context=context,
            is_syncing=self._barrier.is_syncing,
        )
        return ClusterProgress(
            leader=self._acceptor_id,
            reports=leader_state.reports() | {self._acceptor_id: own},
            alive={self._acceptor_id, *self._detector.alive(now)},
            leader_since=leader_state.elected_at,
            waiting_since=leader_state.progress_at if leader_state.in_flight else None,
            is_transferring=leader_state.transfer is not None,
            election_timeout_s=self._timeouts.election_timeout_s,
        )

    # Timers and heartbeats

    def tick(self, now: float) -> None:
        """Retransmit Prepare, or step down if a leadership transfer has timed out."""
        transfer = None if self.leader_state is None else self.leader_state.transfer
        if transfer is not None and now >= transfer.deadline:
            self.step_down(now)
        if self.phase_one is not None and now >= self.phase_one.resend_at:
            self.send_prepares(now)

    def next_deadline(self) -> float:
        """Return when to call `tick` or `flush` next: for an election, a heartbeat, a retransmission or a transfer."""
        deadline = self._election.deadline if self.leader_state is None else self.leader_state.next_deadline()
        return deadline if self.phase_one is None else min(deadline, self.phase_one.resend_at)

    def flush(self, context: bytes, now: float) -> None:
        """Report the reads that a quorum has confirmed, and send a heartbeat if one is due.

        `Paxos.take_effects` calls this, so all reads that have arrived since its previous call share one heartbeat.
        """
        leader_state = self.leader_state
        if leader_state is None:
            return
        if leader_state.reads.waiting:
            confirmed = leader_state.reads.take_confirmed(self._learner.decided_end, leader_state.acked_heartbeats())
            self._outbox.effects.reads_ready += confirmed
        if leader_state.is_heartbeat_due(now):
            self._send_heartbeat(leader_state, context, now)

    def _send_heartbeat(self, leader_state: LeaderState, context: bytes, now: float) -> None:
        """Send a heartbeat, or step down instead if this leader cannot make progress."""
        if self._cannot_make_progress(leader_state, now):
            self.step_down(now)
            return
        decided_end = self._learner.decided_end
        leader_state.start_heartbeat(now)
        heartbeat = Heartbeat(
            leader_state.ballot,
            decided_end,
            leader_state.heartbeat_number,
            now,
            self._timeouts.round_trip_timeout_s,
            context,
        )
        for member in self._configurations.members_of_undecided_slots(decided_end):
            if member != self._acceptor_id:
                self._outbox.send(member, heartbeat)
        leader_state.mark_announced(decided_end)

    def _cannot_make_progress(self, leader_state: LeaderState, now: float) -> bool:
        if not self._is_quorum([self._acceptor_id, *self._detector.alive(now)]):
            return True  # this leader has lost contact with a quorum (CheckQuorum in the Raft thesis, §6.2)
        # If a promise reported slots as decided, the leader must fetch their values from a peer instead of proposing
        # values for them. But the only node that has decided those slots may have gone down since. So if the leader
        # makes no progress on them for two election timeouts, it steps down. The next phase 1 can recover the values
        # from the votes of the remaining acceptors.
        return (
            self._learner.decided_end < leader_state.phase_one.reported_decided_end
            and now - leader_state.progress_at >= 2 * self._timeouts.election_timeout_s
        )

    def on_heartbeat_reply(self, sender: AcceptorId, message: HeartbeatReply, now: float) -> None:
        """Record a follower's confirmation of leadership, and sample the quorum's round-trip time."""
        leader_state = self.leader_state
        if leader_state is None or message.ballot != leader_state.ballot:
            return
        decided_end = self._learner.decided_end
        self._detector.heard_from(sender, now)
        leader_state.record_reply(sender, message, decided_end=decided_end, now=now)
        for slot, value in leader_state.take_accepts_due(sender, message, now):
            self._outbox.send(sender, Accept(leader_state.ballot, slot, value, decided_end))
        if (round_trip_s := leader_state.sample_round_trip(decided_end, now)) is not None:
            self._timeouts.add_sample(round_trip_s)

    # Linearizable reads (Raft thesis, §6.4)

    def confirm_leadership(self, asker: Asker | None, now: float) -> ReadId:
        """Queue a read. See `Paxos.confirm_leadership` for the result and errors."""
        leader_state = self.leader_state
        if leader_state is None:
            raise NotLeader
        read_id = self._new_read_id()
        decided_end = self._learner.decided_end
        voucher = self._acceptor_id
        if asker is not None and asker.promised <= leader_state.ballot:
            voucher = asker.acceptor_id
        leader_state.reads.add(
            read_id, decided_end=decided_end, latest_heartbeat=leader_state.heartbeat_number, voucher=voucher
        )
        if asker is not None and leader_state.announced_end < decided_end:
            # The follower that asked cannot serve its reads until it learns the leader's `decided_end`.
            leader_state.schedule_announcement(now)
        return read_id

    def confirm_ballot(self, now: float) -> ReadId:
        """Queue a check of the ballot. See `Paxos.confirm_ballot` for the result and errors."""
        leader_state = self.leader_state
        # A check of the ballot normally needs only heartbeat replies from the current voters. During a change of
        # configuration, that is not enough. A follower that has received this leader's votes (see `shared_votes`) may
        # have decided the new configuration before this leader has. The new voters may even have elected another
        # leader, unknown to the old voters.
        #
        # So use `confirm_leadership`, which first waits until this leader has decided the slots whose votes it has
        # shared. If one of those slots holds the new configuration, a quorum of the new voters must reply too.
        #
        # `confirm_leadership` also raises `NotLeader` if this node is not the leader.
        if leader_state is None or self.pending_configuration is not None:
            return self.confirm_leadership(None, now)
        read_id = self._new_read_id()
        leader_state.reads.add_ballot_check(read_id, latest_heartbeat=leader_state.heartbeat_number)
        return read_id

    def _new_read_id(self) -> ReadId:
        self._next_read_id += 1
        return ReadId(self._next_read_id - 1)

    # Leadership transfer (Raft thesis, §3.10)

    def transfer_leadership(self, target: AcceptorId, now: float, *, at_once: bool) -> None:
        """Stop proposing and start a transfer to `target`. See `Paxos.transfer_leadership` for errors."""
        if self.leader_state is None:
            raise NotLeader
        assert target != self._acceptor_id
        if at_once:
            self._outbox.send(target, Transfer(self.leader_state.ballot))
            self.step_down(now)
        else:
            self.leader_state.transfer = PendingTransfer(target, now + self._timeouts.election_timeout_s)

    def send_transfer_if_ready(self) -> None:
        """Send the pending Transfer once every proposal is decided."""
        leader_state = self.leader_state
        if leader_state is None or leader_state.transfer is None:
            return
        transfer = leader_state.transfer
        is_all_decided = not leader_state.in_flight and leader_state.next_recovered_value() is None
        if is_all_decided and not transfer.sent:
            transfer.sent = True
            self._outbox.send(transfer.target, Transfer(leader_state.ballot))

    # Stepping down

    def on_nack(self, message: Nack, now: float) -> None:
        """Abandon the ballot if an acceptor has promised a higher one ("Paxos Made Simple", §2.2)."""
        self._election.observe_ballot(message.promised)
        phase_one = self.phase_one
        if phase_one is not None and message.promised > phase_one.ballot:
            self.step_down(now)
            self._election.restart_timer(Delay.PREEMPTED, now)

    def step_down_if_preempted(self, ballot: Ballot, now: float) -> None:
        """Step down if another node's `ballot` is higher than this proposer's."""
        phase_one = self.phase_one
        if phase_one is not None and ballot > phase_one.ballot:
            self.step_down(now)

    def step_down(self, now: float) -> None:
        """Become a follower and fail pending reads. Proposals in flight may still be chosen under a later leader."""
        if self.leader_state is not None:
            self._outbox.effects.reads_failed += [read.read_id for read in self.leader_state.reads.waiting]
        self.role = Role.FOLLOWER
        self.phase_one = None
        self.leader_state = None
        if self._election.leader == self._acceptor_id:
            self._election.leader = None
        self._election.restart_timer(Delay.CAMPAIGN, now)

    def _is_quorum(self, nodes: Collection[AcceptorId]) -> bool:
        return self._configurations.is_joint_quorum(self._learner.decided_end, nodes)

    @property
    def _configurations(self) -> ConfigurationSchedule:
        return self._learner.configurations
