"""What a leader knows during one ballot: its proposals in flight, its pending reads and its followers' replies.

`Proposer` owns this state and sends the messages. A configuration is *active* while it applies to an undecided slot,
and *retired* afterwards.

The leader *announces* `decided_end` to its followers in Accepts and heartbeats. The slots below
`phase_one.recovered_end` are *recovered*: earlier leaders may have used them, so phase 1 dictates their values.
`phase_one.adopted` holds the highest-ballot vote that the promises reported for each slot.
"""

from collections.abc import Iterator
from dataclasses import dataclass, field
from math import inf

from kvstore.paxos.acceptor import size_of
from kvstore.paxos.configurations import ConfigurationSchedule, is_quorum
from kvstore.paxos.effects import MemberReport, ReadReady
from kvstore.paxos.flow_control import AcceptFlow
from kvstore.paxos.messages import Accepted, HeartbeatReply
from kvstore.paxos.phase_one import PhaseOne
from kvstore.paxos.types import AcceptorId, Configuration, Noop, PaxosConfig, ReadId, Slot, Value


@dataclass(slots=True)
class Proposal:
    """A proposed but undecided value, with its votes.

    Attributes:
        awaited_by: The followers whose clients wait for the value, and that will not learn it from a shared vote.
        sent_after: For each member that was sent the Accept, the number of the last heartbeat before it.
        resend_at: When the Accept counts as lost, for each member that has answered a later heartbeat without voting.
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
        flow: The Accepts that are on their way to it.
        acked_heartbeat: The number of the latest heartbeat that it has answered. Only this confirms reads.
        report: What it said in that answer.
    """

    flow: AcceptFlow
    acked_heartbeat: int = 0
    report: MemberReport | None = None


@dataclass(slots=True)
class _WaitingRead:
    read_id: ReadId
    heartbeat_number: int  # of the first heartbeat that can confirm the read
    index: Slot  # the read must see all slots below this one
    voucher: AcceptorId  # has already vouched for this ballot since the read arrived


@dataclass(slots=True)
class PendingTransfer:
    """A leadership transfer in progress. The Transfer message is `sent` once no slots are in flight."""

    target: AcceptorId
    deadline: float
    sent: bool = False


class LeaderState:
    """A leader's proposals in flight, pending reads and view of its followers. Discarded when it steps down."""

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
        self._acceptor_id = config.acceptor_id
        self._configurations = configurations
        self.phase_one = phase_one
        self.ballot = phase_one.ballot
        self.next_slot = max(decided_end, phase_one.reported_decided_end)  # the next to propose in
        self.elected_at = now
        self.progress_at = now  # when a slot was last decided, or the first of those in flight was proposed
        self.in_flight: dict[Slot, Proposal] = {}
        self.followers: dict[AcceptorId, FollowerProgress] = {}
        self.shared_end = Slot(0)  # followers may decide the slots below this one before the leader does
        self.transfer: PendingTransfer | None = None
        self.heartbeat_number = 0  # number of the latest heartbeat
        self.reads: list[_WaitingRead] = []
        self._rtt_sampled_at = now  # send time of the last heartbeat used to measure the round trip to a quorum
        self.heartbeat_at = now  # the first heartbeat is due immediately
        self.announced_end = decided_end  # last decided_end sent to the followers
        self.announce_at = inf

    # Phase 2

    def has_promise_quorum(self, slot: Slot) -> bool:
        """Return whether a quorum of the voters of `slot` has promised this ballot."""
        return is_quorum(self._configurations.at(slot), self.phase_one.promised_by)

    def configurations_lacking_promises(self, decided_end: Slot) -> tuple[Configuration, ...]:
        """Return the active configurations in which phase 1 has not reached a quorum yet."""
        active = self._configurations.active(decided_end)
        return tuple(c for c in active if not is_quorum(c, self.phase_one.promised_by))

    def next_recovered_value(self) -> Value | None:
        """Return the value that phase 1 dictates for the next slot, or None if the leader is free to choose.

        Gaps before the last reported slot are filled with no-ops ("Paxos Made Simple", §3).
        """
        if self.next_slot >= self.phase_one.recovered_end:
            return None
        entry = self.phase_one.adopted.get(self.next_slot)
        return Noop() if entry is None else entry.value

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

    def decision_implies_higher_ballot(self, slot: Slot, value: Value) -> bool:
        """Return whether `value` being chosen in `slot` proves that a higher ballot exists.

        Phase 1 finds every value chosen in a lower ballot, so a value that this leader neither found nor proposed was
        chosen in a higher one. The leader must then step down: announcing the slot as decided would make followers
        decide the value that they accepted from this leader, breaking the Agreement invariant.
        """
        proposal = self.in_flight.get(slot)
        if proposal is not None:
            return proposal.value != value
        if slot < self.next_slot or not self.has_promise_quorum(slot):
            return False
        entry = self.phase_one.adopted.get(slot)
        if entry is not None:
            return entry.value != value
        return slot >= self.phase_one.recovered_end or not isinstance(value, Noop)

    def on_decided(self, slot: Slot, *, now: float) -> None:
        """Stop tracking a decided slot."""
        self.in_flight.pop(slot, None)
        self.phase_one.adopted.pop(slot, None)
        self.next_slot = max(self.next_slot, Slot(slot + 1))
        self.progress_at = now

    def record_votes(self, sender: AcceptorId, *, start: Slot, end: Slot) -> None:
        """Count the votes of `sender` for the slots [start, end), and mark those with a quorum as chosen."""
        for slot, proposal in self.in_flight.items():
            if not start <= slot < end:
                continue
            proposal.accepted_by[sender] = None
            if not proposal.chosen:
                proposal.chosen = is_quorum(self._configurations.at(slot), proposal.accepted_by)

    def share_votes(self, own: Accepted) -> Iterator[tuple[AcceptorId, Accepted]]:
        """Yield this leader's durable votes for each follower that awaits one of `own` and is a quorum with the leader.

        Slots are decided in order, so the follower also gets the votes for the undecided slots before its own.
        """
        ends: dict[AcceptorId, Slot] = {}
        for slot, proposal in self.in_flight.items():
            for follower in proposal.awaited_by:
                pair = (self._acceptor_id, follower)
                if own.start <= slot < own.end and is_quorum(self._configurations.at(slot), pair):
                    ends[follower] = Slot(slot + 1)
        for follower, end in ends.items():
            start = own.start
            while (earlier := self.in_flight.get(Slot(start - 1))) and self._acceptor_id in earlier.accepted_by:
                start = Slot(start - 1)
            self.shared_end = max(self.shared_end, end)
            if start <= self.announced_end:  # the follower knows of every earlier decision, so it needs no announcement
                for slot, proposal in self.in_flight.items():
                    if slot < end and is_quorum(self._configurations.at(slot), (self._acceptor_id, follower)):
                        proposal.awaited_by = tuple(f for f in proposal.awaited_by if f != follower)
            yield follower, Accepted(self.ballot, start, end)

    def try_send(self, slot: Slot, member: AcceptorId) -> bool:
        """Count the Accept of `slot` as sent to `member`, unless its window is full or it lags too far to vote.

        A withheld Accept is sent later if the slot is still undecided. Otherwise the member fetches the slot.
        """
        proposal, follower = self.in_flight[slot], self.followers.get(member) or self._add_follower(member)
        report, flow = follower.report, follower.flow
        if report is not None and report.lag_slots >= self._config.lookahead_slots:
            return False
        if not flow.try_send(size_of(proposal.value)):
            return False
        proposal.sent_after[member] = self.heartbeat_number
        if flow.needs_heartbeat:
            self.heartbeat_at = -inf
        return True

    def take_accepts_due(self, member: AcceptorId, reply: HeartbeatReply, now: float) -> list[tuple[Slot, Value]]:
        """Return the withheld and the lost Accepts to send to a member that has answered a heartbeat.

        A timer alone would repeat Accepts that still wait on a slow link. One counts as lost only if a later heartbeat
        has arrived, and the member has since had time to write its vote.
        """
        due = []
        for slot, proposal in self.in_flight.items():
            if member in proposal.accepted_by:
                continue
            if member in proposal.sent_after and (
                reply.heartbeat_number <= proposal.sent_after[member]
                or now < proposal.resend_at.setdefault(member, now + 1.5 * self._config.heartbeat_s)
            ):
                continue
            if member in self._configurations.at(slot).members and self.try_send(slot, member):
                proposal.resend_at.pop(member, None)
                due.append((slot, proposal.value))
        return due

    # Heartbeat schedule

    def start_heartbeat(self) -> None:
        """Advance `heartbeat_number` for a heartbeat that is about to be sent."""
        self.heartbeat_number += 1
        for follower in self.followers.values():
            follower.flow.on_heartbeat_sent(self.heartbeat_number)

    def schedule_announcement(self, deadline: float) -> None:
        """Schedule a heartbeat for `deadline`, unless an Accept carries `decided_end` to the followers first."""
        self.announce_at = min(self.announce_at, deadline)

    def mark_announced(self, decided_end: Slot) -> None:
        """Record that `decided_end` was sent to all followers."""
        self.announced_end = decided_end
        self.announce_at = inf

    # Heartbeat replies

    def record_reply(self, sender: AcceptorId, reply: HeartbeatReply, *, decided_end: Slot, now: float) -> None:
        """Record a follower's answer to a heartbeat. Answers may arrive out of order."""
        follower = self.followers.get(sender) or self._add_follower(sender)
        follower.flow.on_heartbeat_reply(reply.heartbeat_number, now - reply.sent_at)
        if reply.heartbeat_number >= follower.acked_heartbeat:
            follower.acked_heartbeat = reply.heartbeat_number
            lag_slots = max(0, decided_end - reply.decided_end)
            follower.report = MemberReport(reply.sent_at, reply.decided_end, lag_slots, reply.context)

    def sample_round_trip(self, decided_end: Slot, now: float) -> float | None:
        """Return the age of the newest heartbeat that a quorum has answered, at most once per heartbeat interval."""
        due_at = self._rtt_sampled_at + self._config.heartbeat_s
        if now < due_at:
            return None
        answered = {member: report.sent_at for member, report in self.reports().items()} | {self._acceptor_id: now}
        sent_at = self._configurations.highest_reached_by_quorum(decided_end, answered)
        if sent_at < due_at:
            return None
        self._rtt_sampled_at = sent_at
        return now - sent_at

    def reports(self) -> dict[AcceptorId, MemberReport]:
        """Return the latest report of each follower that has answered a heartbeat."""
        return {member: follower.report for member, follower in self.followers.items() if follower.report is not None}

    def _add_follower(self, member: AcceptorId) -> FollowerProgress:
        self.followers[member] = FollowerProgress(AcceptFlow(self._config))
        return self.followers[member]

    # Linearizable reads

    def add_read(self, read_id: ReadId, *, decided_end: Slot, voucher: AcceptorId) -> None:
        """Queue a read for confirmation. A heartbeat sent before the read arrived cannot confirm it."""
        index = max(decided_end, self.shared_end)
        self.reads.append(_WaitingRead(read_id, self.heartbeat_number + 1, index, voucher))

    def take_confirmed_reads(self, decided_end: Slot) -> list[ReadReady]:
        """Remove and return the reads confirmed by a quorum (Raft thesis, §6.4)."""
        assert self.reads, "no read is waiting"
        # Recovered slots may contain a configuration with new voters. Those voters may have chosen values in later
        # slots, which no promise has reported yet. Reads therefore wait until the recovered slots are decided and a
        # quorum of the new voters has promised.
        has_promises = self._configurations.is_joint_quorum(decided_end, self.phase_one.promised_by)
        if decided_end < self.phase_one.recovered_end or not has_promises:
            return []
        # The voters of a retired configuration are not asked to confirm the read, yet they may have chosen values
        # under another leader before the read arrived. The read index must therefore cover all their slots.
        end = max(self.phase_one.recovered_end, self._configurations.effective_from(decided_end))
        confirmed_numbers: dict[AcceptorId, float] = {}
        ready, waiting = [], []
        for read in self.reads:
            if read.voucher not in confirmed_numbers:
                confirmed_numbers[read.voucher] = self._confirmed_number(read.voucher, decided_end)
            # The index may include shared votes. Those slots may change the voters too, or never be filled.
            if read.heartbeat_number <= confirmed_numbers[read.voucher] and read.index <= decided_end:
                ready.append(ReadReady(read.read_id, max(read.index, end)))
            else:
                waiting.append(read)
        self.reads = waiting
        return ready

    def _confirmed_number(self, voucher: AcceptorId, decided_end: Slot) -> float:
        """Return the latest heartbeat that a quorum has answered, if this leader and `voucher` need not answer."""
        acked: dict[AcceptorId, float] = {member: each.acked_heartbeat for member, each in self.followers.items()}
        acked[self._acceptor_id] = acked[voucher] = inf
        return self._configurations.highest_reached_by_quorum(decided_end, acked)
