"""The leader's side of phase 2: its proposals in flight, their votes, and when a value is chosen.

A value is chosen once a quorum of its slot's voters has accepted it in one ballot ("Paxos Made Simple", §2.3), which
`LeaderState.record_votes` detects. `Proposer` owns this state and sends the messages.

The slots below `phase_one.recovered_end` are *recovered*: earlier leaders may have used them, so phase 1 dictates their
values. In later slots the leader is free to propose.

The rest of the module affects only liveness: sending Accepts no faster than a follower's link carries them, repeating
those that were lost, and *announcing* `decided_end` to the followers in Accepts and heartbeats.
"""

from dataclasses import dataclass, field
from math import inf
from typing import Final

from kvstore.paxos.acceptor import size_of
from kvstore.paxos.configurations import ConfigurationSchedule, is_quorum
from kvstore.paxos.effects import MemberReport
from kvstore.paxos.flow_control import AcceptFlow
from kvstore.paxos.messages import HeartbeatReply
from kvstore.paxos.phase_one import PhaseOne
from kvstore.paxos.read_index import PendingReads
from kvstore.paxos.types import AcceptorId, Configuration, Noop, PaxosConfig, Slot, Value

# If a member answers a heartbeat but has not voted for an earlier Accept, the leader waits this many heartbeat
# intervals for the vote before it repeats the Accept.
_VOTE_WAIT_HEARTBEATS: Final = 1.5


@dataclass(slots=True)
class Proposal:
    """A proposed but undecided value, with its votes.

    Attributes:
        awaited_by: The followers whose clients wait for the value, and that must therefore be told of the decision at
            once. A follower is removed from this tuple if it can decide the slot itself (see `shared_votes`).
        sent_after: For each member that was sent the Accept, the number of the last heartbeat sent before that Accept.
        resend_at: For each member that has answered a later heartbeat without voting, the time from which the Accept
            counts as lost and is sent again.
    """

    value: Value
    awaited_by: tuple[AcceptorId, ...] = ()
    sent_after: dict[AcceptorId, int] = field(default_factory=dict)
    resend_at: dict[AcceptorId, float] = field(default_factory=dict)
    accepted_by: dict[AcceptorId, None] = field(default_factory=dict)  # used as an ordered set
    chosen: bool = False


@dataclass(slots=True)
class FollowerProgress:
    """What the leader knows about one follower, like `Progress` in etcd's raft library.

    Attributes:
        flow: The Accepts that are on their way to the follower.
        acked_heartbeat: The number of the latest heartbeat that the follower has answered. The leader uses these
            answers, and not votes, to confirm its leadership for reads.
        report: The content of that answer.
    """

    flow: AcceptFlow
    acked_heartbeat: int = 0
    report: MemberReport | None = None


@dataclass(slots=True)
class PendingTransfer:
    """A leadership transfer in progress.

    The leader sends the Transfer message to `target` once no slots are in flight, and then sets `sent`.
    """

    target: AcceptorId
    deadline: float
    sent: bool = False


class LeaderState:
    """What a leader knows during one ballot. It is discarded when the leader steps down.

    Attributes:
        next_slot: The next slot to propose in.
        in_flight: The proposals that are not decided yet, in slot order.
        progress_at: When the leader last made progress: it decided a slot, or proposed a value while no other proposal
            was in flight.
        heartbeat_number: The number of the latest heartbeat.
        announced_end: The last `decided_end` that was sent to the followers.
    """

    def __init__(
        self,
        config: PaxosConfig,
        phase_one: PhaseOne,
        configurations: ConfigurationSchedule,
        *,
        decided_end: Slot,
        now: float,
    ) -> None:
        self._config = config
        self.acceptor_id = config.acceptor_id
        self.configurations = configurations
        self.phase_one = phase_one
        self.ballot = phase_one.ballot
        self.elected_at = now
        self.next_slot = max(decided_end, phase_one.reported_decided_end)
        self.in_flight: dict[Slot, Proposal] = {}
        self.progress_at = now
        self.reads = PendingReads(phase_one, configurations)
        self.transfer: PendingTransfer | None = None
        self.heartbeat_number = 0
        self.announced_end = decided_end
        self._followers: dict[AcceptorId, FollowerProgress] = {}
        self._heartbeat_at = now  # the first heartbeat is due immediately
        self._announce_at = inf
        self._rtt_sampled_at = now  # send time of the last heartbeat used to measure the round trip to a quorum

    # What phase 1 allows

    def has_promise_quorum(self, slot: Slot) -> bool:
        """Return whether a quorum of the voters of `slot` has promised this ballot."""
        return is_quorum(self.configurations.at(slot), self.phase_one.promised_by)

    def configurations_lacking_promises(self, decided_end: Slot) -> tuple[Configuration, ...]:
        """Return the active configurations in which phase 1 has not reached a quorum yet."""
        active = self.configurations.active(decided_end)
        return tuple(c for c in active if not is_quorum(c, self.phase_one.promised_by))

    def skip_reported_slots(self) -> None:
        """Move `next_slot` past all slots that a promise has reported as decided.

        This is needed when a promise arrives late, after this node has become the leader.
        """
        self.next_slot = max(self.next_slot, self.phase_one.reported_decided_end)

    def next_recovered_value(self) -> Value | None:
        """Return the value that phase 1 dictates for the next slot, or None if the leader is free to choose.

        Gaps before the last reported slot are filled with no-ops ("Paxos Made Simple", §3). For example, if the
        promises report votes in slots 5 and 7 only, the leader proposes those two values again, and a no-op in slot 6.
        From slot 8 on it is free to choose.
        """
        if self.next_slot >= self.phase_one.recovered_end:
            return None
        entry = self.phase_one.adopted.get(self.next_slot)
        return Noop() if entry is None else entry.value

    # Proposing and choosing

    def propose(self, value: Value, *, now: float, awaited_by: tuple[AcceptorId, ...] = ()) -> Slot:
        """Assign `value` to the next slot and return that slot."""
        slot = self.next_slot
        assert slot not in self.in_flight
        if not self.in_flight:
            self.progress_at = now
        self.in_flight[slot] = Proposal(value, awaited_by)
        self.phase_one.adopted.pop(slot, None)
        self.next_slot = Slot(slot + 1)
        return slot

    def record_votes(self, sender: AcceptorId, *, start: Slot, end: Slot) -> None:
        """Count the votes of `sender` for the slots [start, end), and mark those with a quorum as chosen."""
        for slot, proposal in self.in_flight.items():
            if not start <= slot < end:
                continue
            proposal.accepted_by[sender] = None
            if not proposal.chosen:
                proposal.chosen = is_quorum(self.configurations.at(slot), proposal.accepted_by)

    def decision_implies_higher_ballot(self, slot: Slot, value: Value) -> bool:
        """Return whether the fact that `value` was chosen in `slot` proves that a higher ballot exists.

        Phase 1 finds every value chosen in a lower ballot. So if this leader neither found nor proposed the chosen
        value, the value was chosen in a higher ballot.

        In that case the leader must step down, because it may have proposed a different value in that slot. If it kept
        leading, it would announce the slot as decided. Each follower that had accepted its proposal would then decide
        that proposal, although `value` was chosen.
        """
        proposal = self.in_flight.get(slot)
        if proposal is not None:
            return proposal.value != value
        if slot < self.next_slot or not self.has_promise_quorum(slot):
            return False  # phase 1 says nothing about this slot
        entry = self.phase_one.adopted.get(slot)
        if entry is not None:
            return entry.value != value
        is_filled_gap = slot < self.phase_one.recovered_end and isinstance(value, Noop)
        return not is_filled_gap

    def on_decided(self, slot: Slot, *, now: float) -> None:
        """Stop tracking a decided slot."""
        self.in_flight.pop(slot, None)
        self.phase_one.adopted.pop(slot, None)
        self.next_slot = max(self.next_slot, Slot(slot + 1))
        self.progress_at = now

    # Sending and repeating Accepts

    def try_send(self, slot: Slot, member: AcceptorId) -> bool:
        """Return whether the Accept of `slot` may be sent to `member` now, and if so, count it as sent.

        The Accept is withheld if the member's flow control window is full, or if the member lags so far behind that it
        would not vote. `take_accepts_due` returns a withheld Accept later, if the slot is still undecided by then. If
        the slot has been decided meanwhile, the member fetches it with catch-up.
        """
        proposal = self.in_flight[slot]
        follower = self._follower(member)
        if follower.report is not None and follower.report.lag_slots >= self._config.lookahead_slots:
            return False
        if not follower.flow.try_send(size_of(proposal.value)):
            return False
        proposal.sent_after[member] = self.heartbeat_number
        if follower.flow.needs_heartbeat:
            self._heartbeat_at = -inf
        return True

    def take_accepts_due(self, member: AcceptorId, reply: HeartbeatReply, now: float) -> list[tuple[Slot, Value]]:
        """Return the Accepts to send to a member that has just answered a heartbeat.

        These are the Accepts that `try_send` withheld earlier, and the Accepts that were lost.

        A timer alone cannot tell that an Accept was lost, because the Accept may still be queued on a slow link. An
        Accept without a vote therefore counts as lost only if three conditions hold:

        - The member has answered a heartbeat that was sent after the Accept.
        - The missing vote cannot be explained by an unfinished sync of the member's log.
        - The leader has then waited another `_VOTE_WAIT_HEARTBEATS` heartbeat intervals for the vote.
        """
        due = []
        for slot, proposal in self.in_flight.items():
            if member in proposal.accepted_by or member not in self.configurations.at(slot).members:
                continue
            if member in proposal.sent_after:
                if reply.heartbeat_number <= proposal.sent_after[member]:
                    continue  # the Accept may still be on its way
                if reply.is_syncing and not self._has_voted_for_later_accept(member, slot):
                    continue  # the vote may still be waiting for the member's disk
                proposal.resend_at.setdefault(member, now + _VOTE_WAIT_HEARTBEATS * self._config.heartbeat_s)
                if now < proposal.resend_at[member]:
                    continue
            if self.try_send(slot, member):
                proposal.resend_at.pop(member, None)
                due.append((slot, proposal.value))
        return due

    def _has_voted_for_later_accept(self, member: AcceptorId, slot: Slot) -> bool:
        """Return whether `member` has voted in a higher slot, for an Accept that was sent after the Accept of `slot`.

        While a member reports `is_syncing`, its missing vote in `slot` may just be waiting for its disk. The leader
        cannot wait for the syncing to stop, because new Accepts can keep a slow disk syncing all the time. But a member
        votes in the order in which the Accepts arrive. So a vote for a later Accept shows that the disk is not the
        reason for the missing vote.

        The leader does not record the exact order in which it sent or repeated the Accepts, but only which heartbeat
        preceded each of them. An Accept therefore counts as later only if a heartbeat was sent between the two Accepts.
        If the link reorders messages, the worst result is that an Accept is repeated needlessly.
        """
        sent_after = self.in_flight[slot].sent_after[member]
        return any(
            other_slot > slot and member in other.accepted_by and other.sent_after.get(member, 0) > sent_after
            for other_slot, other in self.in_flight.items()
        )

    # Heartbeats

    def is_heartbeat_due(self, now: float) -> bool:
        """Return whether to send a heartbeat now.

        A heartbeat is due when the regular interval has passed, when it is time to tell the followers about newly
        decided slots, or when a read needs a heartbeat to confirm the leadership.
        """
        return now >= min(self._heartbeat_at, self._announce_at) or self.reads.needs_heartbeat(self.heartbeat_number)

    def start_heartbeat(self, now: float) -> None:
        """Advance `heartbeat_number` for a heartbeat that is about to be sent, and schedule the next one."""
        self.heartbeat_number += 1
        self._heartbeat_at = now + self._config.heartbeat_s
        for follower in self._followers.values():
            follower.flow.on_heartbeat_sent(self.heartbeat_number)

    def schedule_announcement(self, deadline: float) -> None:
        """Schedule a heartbeat that tells the followers the new `decided_end` no later than `deadline`.

        If an Accept is sent before then, the Accept carries `decided_end`, and this extra heartbeat is canceled.
        """
        self._announce_at = min(self._announce_at, deadline)

    def mark_announced(self, decided_end: Slot) -> None:
        """Record that `decided_end` was sent to all followers."""
        self.announced_end = decided_end
        self._announce_at = inf

    def next_deadline(self) -> float:
        """Return the time of the next heartbeat, or of the timeout of a leadership transfer."""
        transfer_deadline = inf if self.transfer is None else self.transfer.deadline
        return min(self._heartbeat_at, self._announce_at, transfer_deadline)

    # Heartbeat replies

    def record_reply(self, sender: AcceptorId, reply: HeartbeatReply, *, decided_end: Slot, now: float) -> None:
        """Record a follower's answer to a heartbeat. Answers may arrive out of order."""
        follower = self._follower(sender)
        round_trip_s = now - reply.sent_at
        follower.flow.on_heartbeat_reply(reply.heartbeat_number, round_trip_s)
        if reply.heartbeat_number >= follower.acked_heartbeat:
            follower.acked_heartbeat = reply.heartbeat_number
            lag_slots = max(0, decided_end - reply.decided_end)
            follower.report = MemberReport(
                reply.sent_at, reply.decided_end, lag_slots, reply.context, reply.is_syncing, round_trip_s
            )

    def acked_heartbeats(self) -> dict[AcceptorId, int]:
        """Return the number of the latest heartbeat that each follower has answered."""
        return {member: follower.acked_heartbeat for member, follower in self._followers.items()}

    def sample_round_trip(self, decided_end: Slot, now: float) -> float | None:
        """Return the round-trip time to a quorum: the age of the newest heartbeat that a quorum has answered.

        Return None if there is no new sample yet. At most one sample is taken per heartbeat interval.
        """
        due_at = self._rtt_sampled_at + self._config.heartbeat_s
        if now < due_at:
            return None
        answered = {member: report.sent_at for member, report in self.reports().items()} | {self.acceptor_id: now}
        sent_at = self.configurations.highest_reached_by_quorum(decided_end, answered)
        if sent_at < due_at:
            return None
        self._rtt_sampled_at = sent_at
        return now - sent_at

    def reports(self) -> dict[AcceptorId, MemberReport]:
        """Return the latest report of each follower that has answered a heartbeat."""
        return {member: follower.report for member, follower in self._followers.items() if follower.report is not None}

    def _follower(self, member: AcceptorId) -> FollowerProgress:
        if member not in self._followers:
            self._followers[member] = FollowerProgress(AcceptFlow(self._config))
        return self._followers[member]
