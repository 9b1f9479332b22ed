"""The proposer: phase 1 for all slots at once, then phase 2 slot by slot ("Paxos Made Simple", §2.2 and §3).

A node that stands has a candidacy: a ``PhaseOne``, which gathers promises. Once a quorum of every configuration that
governs an undecided slot has promised, it leads: it has a ``Leadership``, which knows the slots in flight. These two
know; the proposer speaks. It asks for promises and for acceptances until they come, adopts what phase 1 found (L4),
proposes, beats, confirms reads (L7), hands over, and gives up when a higher ballot rules or no quorum answers.

When to stand, it is told. Of the acceptor on its own node it knows nothing: that one is asked, and answers, as all are.
"""

from kvstore.paxos.acceptor_recovery import AcceptorRecovery
from kvstore.paxos.configurations import ConfigurationSchedule
from kvstore.paxos.durability import DurabilityBarrier, Outbox
from kvstore.paxos.effects import ReadFailed, ReadReady, Role
from kvstore.paxos.election import Election
from kvstore.paxos.leader import LeaderState, PendingTransfer, PhaseOne
from kvstore.paxos.learner import Learner
from kvstore.paxos.messages import Accept, Accepted, Heartbeat, HeartbeatReply, Nack, Prepare, Promise, Transfer
from kvstore.paxos.timeouts import AdaptiveTimeouts
from kvstore.paxos.types import (
    Ballot,
    Configuration,
    NodeId,
    NotLeader,
    PaxosConfig,
    ProposalId,
    ReadId,
    Slot,
    Value,
    WindowFull,
)

__all__ = ["Proposer"]


class Proposer:
    def __init__(
        self,
        config: PaxosConfig,
        *,
        timeouts: AdaptiveTimeouts,
        barrier: DurabilityBarrier,
        outbox: Outbox,
        learner: Learner,
        election: Election,
        recovery: AcceptorRecovery,
    ) -> None:
        self._config = config
        self._timeouts = timeouts
        self._node_id = config.node_id
        self._barrier = barrier
        self._outbox = outbox
        self._learner = learner
        self._election = election
        self._recovery = recovery
        self.role = Role.FOLLOWER
        """What this node is: a follower where it neither stands nor leads."""
        self._candidacy: PhaseOne | None = None
        self._leader_state: LeaderState | None = None
        self._next_proposal_id = 1
        self._next_read_id = 1
        self._reads_ready: list[ReadReady] = []
        self._reads_failed: list[ReadFailed] = []

    @property
    def next_deadline(self) -> float:
        """When something is to be sent again, or a heartbeat is due, or a handover has failed."""
        if self._leader_state is not None:
            return self._leader_state.next_deadline
        return self._candidacy.resend_at if self._candidacy is not None else float("inf")

    def check_invariants(self, *, promised: Ballot) -> None:
        assert (self._candidacy is not None) == (self.role is Role.CANDIDATE)
        assert (self._leader_state is not None) == (self.role is Role.LEADER)
        phase_one = self._phase_one
        assert phase_one is None or phase_one.ballot == self._election.ballot, "whoever knows of a higher one gave up"
        if self._leader_state is not None:
            assert self._leader_state.ballot == promised, "a leader that promised a higher ballot stepped down"
            for slot in self._leader_state.in_flight:
                assert self._learner.decided_end <= slot < self._learner.decided_end + self._config.alpha

    # Phase 1

    def become_candidate(self, ballot: Ballot, *, transferred_from: Ballot | None, now: float) -> Prepare:
        """Begins a candidacy. Returns the Prepare for this node's own acceptor, which is asked first (L2, L3)."""
        self.role = Role.CANDIDATE
        self._candidacy = PhaseOne(ballot, self._learner.decided_end, transferred_from=transferred_from)
        self._election.set_leader(None, ballot)
        self._election.reset_timer(now)
        return Prepare(ballot, self._learner.decided_end, transferred_from)

    def send_prepares(self, now: float) -> None:
        """Asks the voters whose promises are lacking, now and every ``resend_s``; it waits for our own promise (L2)."""
        phase_one = self._phase_one
        assert phase_one is not None
        unprepared = self._configurations.active(self._learner.decided_end)
        if self._leader_state is not None:
            unprepared = self._leader_state.unprepared_configurations(self._learner.decided_end)
        phase_one.resend_at = now + self._timeouts.resend_s if unprepared else float("inf")
        for voter in dict.fromkeys(v for c in unprepared for v in c.voters):
            next_page = phase_one.next_page(voter)
            if voter != self._node_id and next_page is not None:
                self._outbox.send_when_durable(voter, Prepare(phase_one.ballot, next_page, phase_one.transferred_from))

    def on_promise(self, sender: NodeId, message: Promise, now: float) -> None:
        """Asks for the next page of the promise; with the last page of a quorum's, this node leads."""
        phase_one = self._phase_one
        if phase_one is None or phase_one.ballot != message.ballot or not phase_one.receive(sender, message):
            return
        next_page = phase_one.next_page(sender)
        if next_page is not None:
            assert self._barrier.durable_promise >= phase_one.ballot
            if self._candidacy:
                self._election.reset_timer(now)  # it advances, however long it takes
            self._outbox.send(sender, Prepare(phase_one.ballot, next_page, phase_one.transferred_from))
        elif self._candidacy and self._has_enough_promises(phase_one):
            self._become_leader(phase_one, now)

    def on_catch_up_progress(self, now: float) -> None:
        """More is decided here. A candidate without a vote may lead once that is all that the promises spoke of."""
        if self._candidacy is not None and self._has_enough_promises(self._candidacy):
            self._become_leader(self._candidacy, now)

    def _has_enough_promises(self, phase_one: PhaseOne) -> bool:
        if not self._recovery.may_vote:
            return self._recovery.can_finish(phase_one, self._configurations, decided_end=self._learner.decided_end)
        return self._configurations.is_joint_quorum(self._learner.decided_end, phase_one.promised_by)

    def _become_leader(self, phase_one: PhaseOne, now: float) -> None:
        if not self._recovery.may_vote:
            self._recovery.finish(phase_one, decided_end=self._learner.decided_end)
        self.role = Role.LEADER
        self._candidacy = None
        self._leader_state = LeaderState(
            self._node_id, phase_one, self._configurations, decided_end=self._learner.decided_end, now=now
        )
        phase_one.resend_at = float("inf")
        self._election.set_leader(self._node_id, phase_one.ballot)

    # Phase 2

    @property
    def window_free(self) -> int:
        """How many slots may be proposed now, on top of what this leader inherited."""
        leader_state = self._leader_state
        if leader_state is None or leader_state.transfer is not None or leader_state.next_recovered_value() is not None:
            return 0
        if not leader_state.may_propose(leader_state.next_slot):
            return 0
        return max(0, self._learner.decided_end + self._config.inflight_slots_max - leader_state.next_slot)

    def propose(self, value: Value, now: float) -> ProposalId:
        """Proposes ``value`` in the next slot. Raises NotLeader(hint) or WindowFull; then nothing was proposed."""
        leader_state = self._leader_state
        if leader_state is None:
            raise NotLeader(self._election.leader)
        if leader_state.transfer is not None:
            raise NotLeader(leader_state.transfer.target)
        if self.window_free == 0:
            raise WindowFull
        proposal_id = ProposalId(self._next_proposal_id)
        self._next_proposal_id += 1
        self._learner.track_proposal(leader_state.next_slot, proposal_id, value)
        self._send_accepts(leader_state, value, now)
        return proposal_id

    def propose_recovered_values(self, now: float) -> None:
        """Proposes what phase 1 found, in slot order, as far as the window allows (L4)."""
        leader_state = self._leader_state
        if leader_state is None:
            return
        while (value := leader_state.next_recovered_value()) is not None:
            if leader_state.next_slot >= self._learner.decided_end + self._config.inflight_slots_max:
                return
            if not leader_state.may_propose(leader_state.next_slot):
                return
            self._send_accepts(leader_state, value, now)

    def _send_accepts(self, leader_state: LeaderState, value: Value, now: float) -> None:
        slot = leader_state.propose(value, now=now, resend_s=self._timeouts.resend_s)
        accept = Accept(leader_state.ballot, slot, value, self._learner.decided_end)
        for member in self._configurations.at(slot).members:
            self._outbox.send(member, accept)
        leader_state.mark_announced(self._learner.decided_end)

    def on_accepted(self, sender: NodeId, message: Accepted) -> None:
        """Counts the votes of ``sender``, if they are for this ballot."""
        if self._leader_state is not None and message.ballot == self._leader_state.ballot:
            self._leader_state.record_votes(sender, start=message.start, end=message.end)

    def decide_chosen(self, now: float) -> None:
        """Decides, in slot order, what a quorum has accepted in this ballot."""
        leader_state = self._leader_state
        if leader_state is None:
            return
        before = self._learner.decided_end
        while (proposal := leader_state.in_flight.get(self._learner.decided_end)) is not None and proposal.chosen:
            if not self._learner.decide_chosen(proposal.value, ballot=leader_state.ballot):
                break
        if self._learner.decided_end > before:
            leader_state.announce_by(now + self._config.announce_delay_s)

    def on_decided(self, slot: Slot, value: Value, now: float) -> None:
        """``slot`` is decided here, for whatever reason."""
        if self._leader_state is not None and self._leader_state.is_contradicted(slot, value):
            self.step_down(now)
        if self._leader_state is not None:
            self._leader_state.on_decided(slot, value, now=now)
        if isinstance(value, Configuration) and (phase_one := self._phase_one) is not None:
            phase_one.resend_at = now

    # Leading

    def tick(self, now: float) -> None:
        """Time has passed: a handover has failed, or what got no answer is sent again."""
        if self._leader_state is not None:
            self._tick_leader(self._leader_state, now)
        if (phase_one := self._phase_one) is not None and now >= phase_one.resend_at:
            self.send_prepares(now)

    def _tick_leader(self, leader_state: LeaderState, now: float) -> None:
        if leader_state.transfer is not None and now >= leader_state.transfer.deadline:
            self.step_down(now)
            return
        for slot, proposal in leader_state.due_for_resend(now, wait_max_s=self._timeouts.election_timeout_s):
            accept = Accept(leader_state.ballot, slot, proposal.value, self._learner.decided_end)
            for member in self._configurations.at(slot).members:
                if member != self._node_id and member not in proposal.accepted_by:
                    self._outbox.send(member, accept)

    def announce_decided(self, now: float) -> None:
        """Tells followers with the next drain what is decided, if nothing has told them yet."""
        if self._leader_state is not None and self._leader_state.announced_end < self._learner.decided_end:
            self._leader_state.announce_by(now)

    def send_heartbeat_if_due(self, now: float) -> None:
        """Sends a Heartbeat if one is due: by the interval, for a read, or for news of decided slots (``announce_by``).

        A leader that no quorum answers any more steps down instead.
        """
        self.release_confirmed_reads(now)
        leader_state = self._leader_state
        if leader_state is None or not leader_state.is_heartbeat_due(now):
            return
        if self._is_stalled(leader_state, now):
            self.step_down(now)
            return
        decided_end = self._learner.decided_end
        leader_state.read_round += 1
        heartbeat = Heartbeat(
            leader_state.ballot, decided_end, leader_state.read_round, now, self._timeouts.quorum_rto_s
        )
        for member in self._configurations.members(decided_end):
            if member != self._node_id:
                self._outbox.send(member, heartbeat)
        leader_state.heartbeat_at = now + self._config.heartbeat_s
        leader_state.mark_announced(decided_end)
        self.release_confirmed_reads(now)

    def _is_stalled(self, leader_state: LeaderState, now: float) -> bool:
        """Whether no quorum answers any more, or nothing can be decided."""
        decided_end, timeout_s = self._learner.decided_end, self._timeouts.election_timeout_s
        if now - leader_state.last_quorum_contact(decided_end, now=now) >= timeout_s:
            return True
        # Who reported slots that we may not propose (L4) may be gone: another phase 1 asks those who are there.
        return decided_end < leader_state.phase_one.start_slot and now - leader_state.last_decided_at >= 2 * timeout_s

    def on_heartbeat_reply(self, sender: NodeId, message: HeartbeatReply, now: float) -> None:
        leader_state = self._leader_state
        if leader_state is None or message.ballot != leader_state.ballot:
            return
        # Who grants may restart, and then knows the newest configuration's lease only.
        lease_s = min(message.lease_s, self._configurations.lease_s(self._learner.decided_end))
        leader_state.record_heartbeat_reply(
            sender,
            sent_at=message.sent_at,
            read_round=message.read_round,
            decided_end=message.decided_end,
            lease_until=message.sent_at + lease_s * (1 - self._config.clock_drift_max),
        )
        contact_at = leader_state.last_quorum_contact(self._learner.decided_end, now=now)
        if contact_at >= leader_state.rtt_sampled_at + self._config.heartbeat_s:
            leader_state.rtt_sampled_at = contact_at
            self._timeouts.add_sample(now - contact_at)

    # Reads

    def confirm_leadership(self) -> ReadId:
        """Begins a linearizable read (L7). Raises NotLeader(hint)."""
        if self._leader_state is None:
            raise NotLeader(self._election.leader)
        read_id = ReadId(self._next_read_id)
        self._next_read_id += 1
        self._leader_state.add_read(read_id, index=self._learner.decided_end)
        return read_id

    def release_confirmed_reads(self, now: float) -> None:
        """Hands out the reads for which it is confirmed by now that this node leads (L7)."""
        if self._leader_state is not None and self._leader_state.reads:
            self._reads_ready += self._leader_state.take_confirmed_reads(self._learner.decided_end, now=now)

    def take_reads_ready(self) -> tuple[ReadReady, ...]:
        ready, self._reads_ready = self._reads_ready, []
        return tuple(ready)

    def take_reads_failed(self) -> tuple[ReadFailed, ...]:
        failed, self._reads_failed = self._reads_failed, []
        return tuple(failed)

    # Handing over

    def transfer_leadership(self, target: NodeId, now: float) -> None:
        """From now on nothing new is proposed. Raises NotLeader(hint)."""
        if self._leader_state is None:
            raise NotLeader(self._election.leader)
        assert target != self._node_id
        self._leader_state.transfer = PendingTransfer(target, now + self._timeouts.election_timeout_s)

    def send_transfer_if_ready(self) -> None:
        """Asks the successor to lead, once nothing is in flight."""
        leader_state = self._leader_state
        if leader_state is None or leader_state.transfer is None or leader_state.transfer.sent:
            return
        if leader_state.in_flight or leader_state.next_recovered_value() is not None:
            return
        leader_state.transfer.sent = True
        self._outbox.send(leader_state.transfer.target, Transfer(leader_state.ballot))

    def best_successor(self, now: float) -> NodeId | None:
        """Who could take over soonest, if this node leads and anyone could."""
        if self._leader_state is None:
            return None
        voters = self._configurations.at(self._learner.decided_end).voters
        return self._leader_state.best_successor(voters, now=now, timeout_s=self._timeouts.election_timeout_s)

    # Giving up

    def on_nack(self, message: Nack, now: float) -> None:
        """An acceptor has promised a higher ballot: this one is given up ("Paxos Made Simple", §2.2)."""
        self._election.observe_ballot(message.promised)
        phase_one = self._phase_one
        if phase_one is not None and message.promised > phase_one.ballot:
            self.step_down(now)
            self._election.back_off(now)

    def step_down_if_preempted(self, ballot: Ballot, now: float) -> None:
        """Gives up if ``ballot``, in which somebody else stands or leads, is higher than our own."""
        phase_one = self._phase_one
        if phase_one is not None and ballot > phase_one.ballot:
            self.step_down(now)

    def step_down(self, now: float) -> None:
        """Stops standing or leading. What is in flight may still be decided: others may adopt it in their ballots."""
        if self._leader_state is not None:
            self._reads_failed += [ReadFailed(read_id) for read_id in self._leader_state.take_all_reads()]
        self.role = Role.FOLLOWER
        self._candidacy = None
        self._leader_state = None
        if self._election.leader == self._node_id:
            self._election.clear_leader()
        self._election.reset_timer(now)

    # Small questions

    @property
    def _phase_one(self) -> PhaseOne | None:
        """Of the ballot in which this node stands or leads."""
        return self._leader_state.phase_one if self._leader_state is not None else self._candidacy

    @property
    def _configurations(self) -> ConfigurationSchedule:
        return self._learner.configurations
