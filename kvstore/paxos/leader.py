"""Phase 1 of one ballot, over all undecided slots at once ("Paxos Made Simple", §3).

It gathers promises page by page; a promise counts only once its last page has come. It answers two questions: who has
promised, and what must be proposed in which slot (L4: the value of the highest ballot that the promises report).

Phase 2 of one ballot and what only its leader knows: slots in flight, who accepted them, and who still follows.

It asks two quorum questions and never counts peers itself: which slots are chosen, and since when a quorum has been
heard (a leader that hears none for an election timeout must step down; a read waits for a round begun after it, L7).
"""

from collections.abc import Iterator
from dataclasses import dataclass, field

from kvstore.paxos.configurations import ConfigurationSchedule, is_quorum
from kvstore.paxos.effects import ReadReady
from kvstore.paxos.messages import AcceptedEntry, Promise
from kvstore.paxos.types import Ballot, Configuration, NodeId, Noop, ReadId, Slot, Value

__all__ = ["LeaderState", "PendingTransfer", "PhaseOne", "Proposal"]


@dataclass(slots=True)
class _PartialPromise:
    next_slot: Slot
    entries: list[AcceptedEntry] = field(default_factory=list)


class PhaseOne:
    def __init__(self, ballot: Ballot, from_slot: Slot, *, transferred_from: Ballot | None = None) -> None:
        self.ballot = ballot
        self.from_slot = from_slot
        self.transferred_from = transferred_from
        """The ballot whose leader asked for this candidacy (Prepare says so)."""
        self.resend_at = float("inf")
        """When to ask again those whose promises are lacking."""
        self.promised_by: dict[NodeId, None] = {}
        """Whose whole promise has come, in that order (a dict, as sets have no order to replay: L8)."""
        self.start_slot = from_slot
        """Slots below are decided somewhere: learn them, never propose there (L4)."""
        self.end_slot = from_slot
        """All slots that any promise reports lie below (L7: reads wait until they are decided)."""
        self.adopted: dict[Slot, AcceptedEntry] = {}
        """For each slot, of all entries that the promises report, the one of the highest ballot (L4)."""
        self._partial: dict[NodeId, _PartialPromise] = {}

    def next_page(self, node_id: NodeId) -> Slot | None:
        """Which page to ask ``node_id`` for next; None where its promise is whole."""
        if node_id in self.promised_by:
            return None
        partial = self._partial.get(node_id)
        return partial.next_slot if partial else self.from_slot

    def receive(self, sender: NodeId, promise: Promise) -> bool:
        """Takes one page. True where it advanced this promise; a repeated or unasked page changes nothing."""
        assert promise.ballot == self.ballot
        if promise.from_slot != self.next_page(sender):
            return False
        partial = self._partial.setdefault(sender, _PartialPromise(self.from_slot))
        partial.entries.extend(promise.accepted)
        self.start_slot = max(self.start_slot, promise.decided_end, promise.first_slot)
        self.end_slot = max(self.end_slot, self.start_slot)
        if promise.next_slot is not None:
            assert promise.next_slot > partial.next_slot, "pages go forward"
            partial.next_slot = promise.next_slot
            return True
        del self._partial[sender]
        self.promised_by[sender] = None
        for entry in partial.entries:
            self._adopt(entry)
        return True

    def _adopt(self, entry: AcceptedEntry) -> None:
        self.end_slot = max(self.end_slot, Slot(entry.slot + 1))
        best = self.adopted.get(entry.slot)
        if best is None or entry.ballot > best.ballot:
            self.adopted[entry.slot] = entry
        elif entry.ballot == best.ballot:
            assert entry.value == best.value, f"two values in slot {entry.slot} at ballot {entry.ballot} (L3)"


@dataclass(slots=True)
class Proposal:
    """A slot that this leader proposed and that is not decided here yet."""

    value: Value
    resend_at: float
    resend_s: float
    accepted_by: dict[NodeId, None] = field(default_factory=dict)
    chosen: bool = False


@dataclass(slots=True)
class _WaitingRead:
    read_id: ReadId
    round: int
    index: Slot


@dataclass(slots=True)
class PendingTransfer:
    """From the moment of the request this leader proposes nothing more; ``sent`` once its last slot is decided."""

    target: NodeId
    deadline: float
    sent: bool = False


class LeaderState:
    def __init__(
        self,
        node_id: NodeId,
        phase_one: PhaseOne,
        configurations: ConfigurationSchedule,
        *,
        decided_end: Slot,
        now: float,
    ) -> None:
        self._node_id = node_id
        self._configurations = configurations
        self.phase_one = phase_one
        self._next_slot = decided_end
        self.last_decided_at = now
        """When a slot was last decided here."""
        self.in_flight: dict[Slot, Proposal] = {}
        self.transfer: PendingTransfer | None = None
        self.read_round = 0
        """The number of the newest round of heartbeats."""
        self._last_contact: dict[NodeId, float] = dict.fromkeys(phase_one.promised_by, now)
        """For each node when the newest of our messages that it has answered was sent."""
        self.rtt_sampled_at = now
        """When the heartbeat was sent by which it was last measured how long a quorum takes to answer."""
        self._follower_ends: dict[NodeId, Slot] = {}
        """What each follower last said it has decided."""
        self._acked_rounds: dict[NodeId, float] = {}
        """The newest round of heartbeats that each node has answered."""
        self._lease_expiries: dict[NodeId, float] = {}
        """Until when each node certainly hears no other candidate, by this node's clock."""
        self.reads: list[_WaitingRead] = []
        """Those that are not confirmed yet."""
        self.heartbeat_at = now
        """When the next heartbeat is due: the first at once."""
        self.announced_end = decided_end
        """What followers have been told is decided."""
        self._announce_at = float("inf")

    @property
    def ballot(self) -> Ballot:
        return self.phase_one.ballot

    # Phase 2

    @property
    def next_slot(self) -> Slot:
        """Where the next value goes. A promise that comes late may report that more is decided elsewhere (L4)."""
        return max(self._next_slot, self.phase_one.start_slot)

    def may_propose(self, slot: Slot) -> bool:
        """Whether a quorum of the configuration that governs ``slot`` has promised this ballot."""
        return is_quorum(self._configurations.at(slot), self.phase_one.promised_by)

    def unprepared_configurations(self, decided_end: Slot) -> tuple[Configuration, ...]:
        """Configurations whose voters must promise before their slots may be proposed."""
        return tuple(
            c for c in self._configurations.active(decided_end) if not is_quorum(c, self.phase_one.promised_by)
        )

    def next_recovered_value(self) -> Value | None:
        """What has to be proposed in the next slot before anything new may be (L4; "Paxos Made Simple", §3).

        It is the value that phase 1 found there; or a no-op, where it found none there but one in a later slot. None:
        it found nothing from the next slot on.
        """
        if self.next_slot >= self.phase_one.end_slot:
            return None
        entry = self.phase_one.adopted.get(self.next_slot)
        return Noop() if entry is None else entry.value

    def propose(self, value: Value, *, now: float, resend_s: float) -> Slot:
        """Assigns ``value`` to the next slot."""
        slot = self.next_slot
        assert slot not in self.in_flight
        self.in_flight[slot] = Proposal(value, now + resend_s, resend_s)
        self.phase_one.adopted.pop(slot, None)
        self._next_slot = Slot(slot + 1)
        return slot

    def is_contradicted(self, slot: Slot, value: Value) -> bool:
        """Whether ``value``, chosen in ``slot``, proves that a higher ballot rules.

        What was chosen below this ballot, its phase 1 found (P2c). A value that it neither found nor proposed was
        chosen above it: to lead on would be to claim slots as decided in which others accepted something else from
        us (L5).
        """
        proposal = self.in_flight.get(slot)
        if proposal is not None:
            return proposal.value != value
        if slot < self.next_slot or not self.may_propose(slot):
            return False
        entry = self.phase_one.adopted.get(slot)
        if entry is not None:
            return entry.value != value
        return slot >= self.phase_one.end_slot or not isinstance(value, Noop)

    def on_decided(self, slot: Slot, value: Value, *, now: float) -> None:
        """``slot`` is decided: nothing is proposed in it any more.

        Who joins with it has the time to answer. Leases are asked for anew, since theirs may have become shorter.
        """
        self.in_flight.pop(slot, None)
        self.phase_one.adopted.pop(slot, None)
        self._next_slot = max(self._next_slot, Slot(slot + 1))
        self.last_decided_at = now
        if isinstance(value, Configuration):
            self._lease_expiries.clear()
            for member in value.members:
                self._last_contact.setdefault(member, now)

    def record_votes(self, sender: NodeId, *, start: Slot, end: Slot) -> None:
        """``sender`` has [start, end) durable at this ballot."""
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
        """Slots that waited too long for an answer; each waits twice as long the next time, up to ``wait_max_s``."""
        due = [(slot, proposal) for slot, proposal in self.in_flight.items() if now >= proposal.resend_at]
        for _, proposal in due:
            proposal.resend_s = min(2 * proposal.resend_s, wait_max_s)
            proposal.resend_at = now + proposal.resend_s
        return due

    # When to speak

    def announce_by(self, deadline: float) -> None:
        """What is decided has to reach the followers by then: with an Accept, or else with a heartbeat."""
        self._announce_at = min(self._announce_at, deadline)

    def mark_announced(self, decided_end: Slot) -> None:
        """Every follower is told that much, with an Accept or a heartbeat."""
        self.announced_end = decided_end
        self._announce_at = float("inf")

    def is_heartbeat_due(self, now: float) -> bool:
        return now >= min(self.heartbeat_at, self._announce_at) or self._needs_read_round

    @property
    def next_deadline(self) -> float:
        deadlines = [self.heartbeat_at, self._announce_at, self.phase_one.resend_at]
        deadlines += [proposal.resend_at for proposal in self.in_flight.values()]
        if self.transfer is not None:
            deadlines.append(self.transfer.deadline)
        return min(deadlines)

    # Leadership and reads

    def record_heartbeat_reply(
        self, sender: NodeId, *, sent_at: float, read_round: int, decided_end: Slot, lease_until: float
    ) -> None:
        self._lease_expiries[sender] = max(self._lease_expiries.get(sender, lease_until), lease_until)
        self._last_contact[sender] = max(self._last_contact.get(sender, sent_at), sent_at)
        self._acked_rounds[sender] = max(self._acked_rounds.get(sender, 0), read_round)
        self._follower_ends[sender] = decided_end

    def last_quorum_contact(self, decided_end: Slot, *, now: float) -> float:
        """The newest time at which a quorum (of every undecided configuration) was still reached."""
        return self._configurations.quorum_floor(decided_end, self._last_contact | {self._node_id: now})

    def add_read(self, read_id: ReadId, *, index: Slot) -> None:
        """The read waits for the next round, which begins after it (L7)."""
        self.reads.append(_WaitingRead(read_id, self.read_round + 1, index))

    @property
    def _needs_read_round(self) -> bool:
        return bool(self.reads) and self.reads[-1].round > self.read_round

    def holds_lease(self, decided_end: Slot, *, now: float) -> bool:
        """Whether nobody can have been elected beside this leader up to now. A handover begins by giving it up.

        The leader's own acceptor needs no lease: when it promises somebody else, the leadership ends with it.
        """
        if self.transfer is not None:
            return False
        return now < self._configurations.quorum_floor(
            decided_end, self._lease_expiries | {self._node_id: float("inf")}
        )

    def take_confirmed_reads(self, decided_end: Slot, *, now: float) -> list[ReadReady]:
        """Takes out the reads that a quorum has confirmed, or that a lease covers (L7).

        There are none before all that phase 1 found is decided, for every configuration that it brought to light. Only
        then is it known whose quorum has to answer: a configuration found undecided may have governed slots that were
        chosen without any node that this phase 1 asked first. Nor is a configuration asked any more that governs none
        but decided slots: what it chose under others may be older than the read, so the index covers its slots.
        """
        if decided_end < self.phase_one.end_slot or self.unprepared_configurations(decided_end):
            return []
        acked_rounds = self._acked_rounds | {self._node_id: float(self.read_round)}
        confirmed_round = self._configurations.quorum_floor(decided_end, acked_rounds)
        if self.holds_lease(decided_end, now=now):
            confirmed_round = float("inf")
        end = max(self.phase_one.end_slot, self._configurations.effective_from(decided_end))
        ready = [ReadReady(r.read_id, max(r.index, end)) for r in self.reads if r.round <= confirmed_round]
        self.reads = [read for read in self.reads if read.round > confirmed_round]
        return ready

    def take_all_reads(self) -> list[ReadId]:
        """The reads that a lost leadership leaves without an answer."""
        reads = [read.read_id for read in self.reads]
        self.reads = []
        return reads

    def best_successor(self, voters: tuple[NodeId, ...], *, now: float, timeout_s: float) -> NodeId | None:
        """Who could take over soonest: heard of lately, and with the most decided."""
        live = [v for v in voters if v != self._node_id and now - self._last_contact.get(v, float("-inf")) <= timeout_s]
        return max(live, key=lambda v: (self._follower_ends.get(v, Slot(0)), -v), default=None)
