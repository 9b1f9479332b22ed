"""What a leader knows during one ballot: its proposals in flight, its pending reads and its followers' replies.

`Proposer` owns this state and sends the messages. A value is *chosen* once a quorum has accepted it; the leader then
*decides* the chosen values in slot order. A configuration holds the member list and the duration of read leases. It is
*active* while it applies to an undecided slot, and *retired* afterwards.

`decided_end` is the first undecided slot, which the leader *announces* to its followers in Accepts and heartbeats. The
slots below `phase_one.recovered_end` are *recovered*: earlier leaders may have used them, so phase 1 dictates their
values. `phase_one.adopted` holds the highest-ballot vote that the promises reported for each slot.
"""

from collections.abc import Iterator
from dataclasses import dataclass, field
from math import inf

from kvstore.paxos.configurations import ConfigurationSchedule, is_quorum
from kvstore.paxos.effects import MemberReport, ReadReady
from kvstore.paxos.phase_one import PhaseOne
from kvstore.paxos.types import AcceptorId, Configuration, Noop, ReadId, Slot, Value


@dataclass(slots=True)
class Proposal:
    """A proposed but undecided value, with its votes and retransmission timer."""

    value: Value
    resend_at: float
    resend_s: float  # the current retransmission timeout
    accepted_by: dict[AcceptorId, None] = field(default_factory=dict)  # used as an ordered set
    chosen: bool = False


@dataclass(slots=True)
class _WaitingRead:
    read_id: ReadId
    heartbeat_number: int  # of the first heartbeat that can confirm the read
    index: Slot  # the read must see all slots below this one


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
        acceptor_id: AcceptorId,
        phase_one: PhaseOne,
        configurations: ConfigurationSchedule,
        *,
        decided_end: Slot,
        now: float,
    ) -> None:
        self._acceptor_id = acceptor_id
        self._configurations = configurations
        self.phase_one = phase_one
        self.ballot = phase_one.ballot
        self._next_slot = decided_end
        self.last_decided_at = now
        self.in_flight: dict[Slot, Proposal] = {}
        self.transfer: PendingTransfer | None = None
        self.heartbeat_number = 0  # number of the latest heartbeat
        self.reads: list[_WaitingRead] = []
        # Per follower, the send time of the latest heartbeat that it acknowledged.
        self._last_contact: dict[AcceptorId, float] = dict.fromkeys(phase_one.promised_by, now)
        self.reports: dict[AcceptorId, MemberReport] = {}  # each follower's progress, from its latest heartbeat reply
        self.elected_at = now
        self._acked_heartbeats: dict[AcceptorId, float] = {}  # the highest heartbeat number acknowledged, per follower
        # A follower grants a *read lease* by agreeing to ignore other candidates until this time on the leader's clock.
        self._lease_expiries: dict[AcceptorId, float] = {}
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

    def propose(self, value: Value, *, now: float, resend_s: float) -> Slot:
        """Assign `value` to the next slot and return that slot."""
        slot = self.next_slot
        assert slot not in self.in_flight
        self.in_flight[slot] = Proposal(value, now + resend_s, resend_s)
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
            self._lease_expiries.clear()  # The new configuration may specify shorter read leases.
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

    def due_for_resend(self, now: float, *, wait_max_s: float) -> list[tuple[Slot, Proposal]]:
        """Return the proposals to retransmit now, and double their timeouts up to `wait_max_s`."""
        due = [(slot, proposal) for slot, proposal in self.in_flight.items() if now >= proposal.resend_at]
        for _, proposal in due:
            proposal.resend_s = min(2 * proposal.resend_s, wait_max_s)
            proposal.resend_at = now + proposal.resend_s
        return due

    # Heartbeat schedule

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
        for proposal in self.in_flight.values():
            deadline = min(deadline, proposal.resend_at)
        return deadline if self.transfer is None else min(deadline, self.transfer.deadline)

    # Quorum contact and linearizable reads

    def record_heartbeat_reply(
        self, sender: AcceptorId, report: MemberReport, *, heartbeat_number: int, lease_until: float
    ) -> None:
        """Record a follower's acknowledgement. Replies may arrive out of order."""
        self._lease_expiries[sender] = max(self._lease_expiries.get(sender, lease_until), lease_until)
        self._last_contact[sender] = max(self._last_contact.get(sender, report.sent_at), report.sent_at)
        self._acked_heartbeats[sender] = max(self._acked_heartbeats.get(sender, 0), heartbeat_number)
        self.reports[sender] = max(self.reports.get(sender, report), report)  # Reports are ordered by `sent_at`.

    def last_quorum_contact(self, decided_end: Slot, *, now: float) -> float:
        """Return the latest time at which a quorum was known to follow this leader."""
        return self._configurations.highest_reached_by_quorum(
            decided_end, self._last_contact | {self._acceptor_id: now}
        )

    def add_read(self, read_id: ReadId, *, index: Slot) -> None:
        """Queue a read for the next heartbeat. A heartbeat sent before the read arrived cannot confirm it."""
        self.reads.append(_WaitingRead(read_id, self.heartbeat_number + 1, index))

    @property
    def _has_read_awaiting_heartbeat(self) -> bool:
        return bool(self.reads) and self.reads[-1].heartbeat_number > self.heartbeat_number

    def holds_lease(self, decided_end: Slot, *, now: float) -> bool:
        """Return whether a quorum's read leases rule out another leader. Starting a transfer gives up the lease.

        The local acceptor counts without a lease, because the leader steps down when it promises a higher ballot.
        """
        if self.transfer is not None:
            return False
        expiries = self._lease_expiries | {self._acceptor_id: inf}
        return now < self._configurations.highest_reached_by_quorum(decided_end, expiries)

    def take_confirmed_reads(self, decided_end: Slot, *, now: float) -> list[ReadReady]:
        """Remove and return the reads confirmed by a quorum or covered by the lease (Raft thesis, §6.4)."""
        assert self.reads, "no read is waiting"
        acked_heartbeats = self._acked_heartbeats | {self._acceptor_id: self.heartbeat_number}
        confirmed_number = self._configurations.highest_reached_by_quorum(decided_end, acked_heartbeats)
        if confirmed_number < self.reads[-1].heartbeat_number and self.holds_lease(decided_end, now=now):
            confirmed_number = inf
        if confirmed_number < self.reads[0].heartbeat_number:
            return []
        # Recovered slots may contain a configuration with new voters. Those voters may have chosen values in later
        # slots, which no promise has reported yet. Reads therefore wait until the recovered slots are decided and a
        # quorum of the new voters has promised.
        if decided_end < self.phase_one.recovered_end or self.configurations_lacking_promises(decided_end):
            return []
        # The voters of a retired configuration are not asked to confirm the read, yet they may have chosen values
        # under another leader before the read arrived. The read index must therefore cover all their slots.
        end = max(self.phase_one.recovered_end, self._configurations.effective_from(decided_end))
        ready = [ReadReady(r.read_id, max(r.index, end)) for r in self.reads if r.heartbeat_number <= confirmed_number]
        self.reads = [read for read in self.reads if read.heartbeat_number > confirmed_number]
        return ready

    def best_successor(self, voters: tuple[AcceptorId, ...], *, now: float, timeout_s: float) -> AcceptorId | None:
        """Return the most up-to-date of the voters that replied within `timeout_s`, if any."""
        live = [v for v in voters if v != self._acceptor_id and now - self._last_contact.get(v, -inf) <= timeout_s]
        return max(live, key=lambda v: (self.reports[v].decided_end if v in self.reports else 0, -v), default=None)
