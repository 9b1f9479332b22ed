"""What a leader knows during one ballot: its proposals in flight, its pending reads and its followers' replies.

`Proposer` owns this state and sends the messages. A configuration is *active* while it applies to an undecided slot,
and *retired* afterwards.

The leader *announces* `decided_end` to its followers in Accepts and heartbeats. The slots below
`phase_one.recovered_end` are *recovered*: earlier leaders may have used them, so phase 1 dictates their values.
`phase_one.adopted` holds the highest-ballot vote that the promises reported for each slot.
"""

from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, field
from math import inf
from typing import Final

from kvstore.paxos.acceptor import size_of
from kvstore.paxos.configurations import ConfigurationSchedule, is_quorum
from kvstore.paxos.effects import MemberReport, ReadReady
from kvstore.paxos.flow_control import AcceptFlow
from kvstore.paxos.messages import Accepted, HeartbeatReply
from kvstore.paxos.phase_one import PhaseOne
from kvstore.paxos.types import AcceptorId, Configuration, Noop, PaxosConfig, ReadId, Slot, Value

SUCCESSOR_LAG_SLOTS_MAX: Final = 128  # a successor must fetch the slots that it lacks before it decides any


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
        self._next_slot = decided_end
        self.last_decided_at = now
        self._busy_since = now  # when `in_flight` last stopped being empty
        self.in_flight: dict[Slot, Proposal] = {}
        self._flows: defaultdict[AcceptorId, AcceptFlow] = defaultdict(lambda: AcceptFlow(config))
        self.shared_end = Slot(0)  # followers may decide the slots below this one before the leader does
        self.transfer: PendingTransfer | None = None
        self.heartbeat_number = 0  # number of the latest heartbeat
        self.reads: list[_WaitingRead] = []
        # Per follower, the send time of the latest heartbeat that it acknowledged.
        self._last_contact: dict[AcceptorId, float] = dict.fromkeys(phase_one.promised_by, now)
        self._last_busy: dict[AcceptorId, float] = {}
        self._last_arrival: dict[AcceptorId, float] = {}  # when each follower's latest reply or vote arrived
        self.reports: dict[AcceptorId, MemberReport] = {}  # each follower's progress, from its latest heartbeat reply
        self.elected_at = now
        self.health_check_at = now  # when to consider stepping aside next
        self._acked_heartbeats: dict[AcceptorId, float] = {}  # the highest heartbeat number acknowledged, per follower
        self.rtt_sampled_at = now  # send time of the last heartbeat used to measure the round trip to a quorum
        self.heartbeat_at = now  # the first heartbeat is due immediately
        self.announced_end = decided_end  # last decided_end sent to the followers
        self._announce_at = inf

    # Phase 2

    @property
    def next_slot(self) -> Slot:
        """The next slot to propose in. A late promise can raise it by reporting more slots as decided."""
        return max(self._next_slot, self.phase_one.reported_decided_end)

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
            self._busy_since = now
        self.in_flight[slot] = Proposal(value, awaited_by)
        self.phase_one.adopted.pop(slot, None)
        self._next_slot = Slot(slot + 1)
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

    def on_decided(self, slot: Slot, value: Value, *, now: float) -> None:
        """Stop tracking a decided slot."""
        self.in_flight.pop(slot, None)
        self.phase_one.adopted.pop(slot, None)
        self._next_slot = max(self._next_slot, Slot(slot + 1))
        self.last_decided_at = now
        if isinstance(value, Configuration):
            for member in value.members:
                self._last_contact.setdefault(member, now)  # Give new members a full timeout to reply.

    def record_votes(self, sender: AcceptorId, *, start: Slot, end: Slot) -> None:
        """Count the votes of `sender` for the slots [start, end), and mark those with a quorum as chosen."""
        if end - start > len(self.in_flight):
            slots: Iterator[Slot] = (slot for slot in self.in_flight if start <= slot < end)
        else:
            slots = (Slot(slot) for slot in range(start, end))
        for slot in slots:
            proposal = self.in_flight.get(slot)
            if proposal is None:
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
        proposal, report, flow = self.in_flight[slot], self.reports.get(member), self._flows[member]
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
        self._flows[member].on_heartbeat_reply(reply.heartbeat_number, now - reply.sent_at)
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
        for flow in self._flows.values():
            flow.on_heartbeat_sent(self.heartbeat_number)

    def schedule_announcement(self, deadline: float) -> None:
        """Schedule a heartbeat for `deadline`, unless an Accept carries `decided_end` to the followers first."""
        self._announce_at = min(self._announce_at, deadline)

    def mark_announced(self, decided_end: Slot) -> None:
        """Record that `decided_end` was sent to all followers."""
        self.announced_end = decided_end
        self._announce_at = inf

    def is_heartbeat_due(self, now: float) -> bool:
        """Return whether the interval has passed, an announcement is due or a read needs confirming."""
        return now >= min(self.heartbeat_at, self._announce_at) or self._has_read_awaiting_heartbeat

    @property
    def next_deadline(self) -> float:
        """Time of the next heartbeat, retransmission or transfer timeout."""
        deadline = min(self.heartbeat_at, self._announce_at, self.phase_one.resend_at)
        return deadline if self.transfer is None else min(deadline, self.transfer.deadline)

    # Quorum contact and linearizable reads

    def record_heartbeat_reply(
        self, sender: AcceptorId, report: MemberReport, *, heartbeat_number: int, now: float
    ) -> None:
        """Record a follower's acknowledgement. Replies may arrive out of order."""
        self._last_contact[sender] = max(self._last_contact.get(sender, report.sent_at), report.sent_at)
        self._last_arrival[sender] = now
        self._acked_heartbeats[sender] = max(self._acked_heartbeats.get(sender, 0), heartbeat_number)
        self.reports[sender] = max(self.reports.get(sender, report), report)  # Reports are ordered by `sent_at`.

    def record_contact(self, sender: AcceptorId, now: float) -> None:
        """Record that a follower is busy with this leader's data, which holds up heartbeats. This confirms no read."""
        self._last_busy[sender] = self._last_arrival[sender] = now

    def has_lost_quorum(self, decided_end: Slot, *, now: float, timeout_s: float) -> bool:
        """Return whether no quorum has answered a heartbeat, or been busy with an Accept, within `timeout_s`.

        Latency delays replies but does not space them out. Once they have begun to arrive, a silence therefore counts
        after two configured election timeouts, a follower's longest wait, however far `timeout_s` has been stretched.
        """
        silence_max_s = 2 * self._config.election_timeout_s
        if now - self.last_quorum_contact(decided_end, now=now) < min(timeout_s, silence_max_s):
            return False
        arrivals = self._last_arrival | {self._acceptor_id: now}
        if -inf < self._configurations.highest_reached_by_quorum(decided_end, arrivals) <= now - silence_max_s:
            return True
        heard = [
            member
            for times in (self._last_contact, self._last_busy)
            for member, at in times.items()
            if now - at < timeout_s
        ]
        return not self._configurations.is_joint_quorum(decided_end, [self._acceptor_id, *heard])

    def last_quorum_contact(self, decided_end: Slot, *, now: float) -> float:
        """Return the latest time at which a quorum was known to follow this leader."""
        return self._configurations.highest_reached_by_quorum(
            decided_end, self._last_contact | {self._acceptor_id: now}
        )

    def add_read(self, read_id: ReadId, *, decided_end: Slot, voucher: AcceptorId) -> None:
        """Queue a read for confirmation. A heartbeat sent before the read arrived cannot confirm it."""
        index = max(decided_end, self.shared_end)
        self.reads.append(_WaitingRead(read_id, self.heartbeat_number + 1, index, voucher))

    @property
    def _has_read_awaiting_heartbeat(self) -> bool:
        return bool(self.reads) and self.reads[-1].heartbeat_number > self.heartbeat_number

    def take_confirmed_reads(self, decided_end: Slot) -> list[ReadReady]:
        """Remove and return the reads confirmed by a quorum (Raft thesis, §6.4)."""
        assert self.reads, "no read is waiting"
        # Recovered slots may contain a configuration with new voters. Those voters may have chosen values in later
        # slots, which no promise has reported yet. Reads therefore wait until the recovered slots are decided and a
        # quorum of the new voters has promised.
        if decided_end < self.phase_one.recovered_end or self.configurations_lacking_promises(decided_end):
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
        acked_heartbeats = self._acked_heartbeats | {self._acceptor_id: inf, voucher: inf}
        return self._configurations.highest_reached_by_quorum(decided_end, acked_heartbeats)

    # Stepping aside

    def live_followers(self, *, now: float, timeout_s: float) -> dict[AcceptorId, MemberReport]:
        """Return the reports of the followers that answered a heartbeat sent within `timeout_s`."""
        return {member: report for member, report in self.reports.items() if now - report.sent_at <= timeout_s}

    def has_waited_in_vain(self, decided_end: Slot, *, wait_s: float) -> bool:
        """Return whether a quorum that could vote answered heartbeats `wait_s` after the last sign of progress.

        A follower that lags may be unable to vote yet. Another leader would have to wait for it too.
        """
        if not self.in_flight:
            return False
        deadline = max(self._busy_since, self.last_decided_at) + wait_s
        able = [m for m, r in self.reports.items() if r.sent_at >= deadline and r.decided_end >= decided_end]
        return bool(able) and self._configurations.is_joint_quorum(decided_end, [self._acceptor_id, *able])

    def best_successor(self, voters: tuple[AcceptorId, ...], *, now: float, timeout_s: float) -> AcceptorId | None:
        """Return a voter that replied within `timeout_s`, if any. Rank by health, then priority, then progress."""

        def rank(voter: AcceptorId) -> tuple[bool, int, int, int]:
            report = self.reports.get(voter)
            if report is None:
                return True, 0, 0, -voter
            priority = report.priority if report.lag_slots <= SUCCESSOR_LAG_SLOTS_MAX else 0
            return not report.impairment, priority, report.decided_end, -voter

        live = [v for v in voters if v != self._acceptor_id and now - self._last_contact.get(v, -inf) <= timeout_s]
        return max(live, key=rank, default=None)
