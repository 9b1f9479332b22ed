"""The learner: which slots are decided here, in order and without gaps (L6), and what others may learn from it.

It decides a slot for one of three reasons: the leader on this node saw a quorum accept it, a leader's ``decided_end``
covers it and it was accepted here at that leader's ballot or a higher one (L5), or another replica sent it as decided.
It remembers what this node proposed in which slot, so that a proposal whose leader lost its leadership is still
answered truthfully once its slot is decided.

How a replica that is behind asks for the slots that it lacks.

It asks one node at a time, and the next one when that one does not answer or cannot help.
"""

from collections.abc import Callable

from kvstore.paxos.acceptor import Acceptor, size_of
from kvstore.paxos.configurations import ConfigurationSchedule
from kvstore.paxos.durability import DurableState, EffectiveConfiguration
from kvstore.paxos.effects import DecidedValue, LogRead
from kvstore.paxos.messages import CatchUp, Decided, DecidedEntry, SnapshotOffer
from kvstore.paxos.timeouts import AdaptiveTimeouts
from kvstore.paxos.types import Ballot, Configuration, NodeId, PaxosConfig, ProposalId, Slot, Value

__all__ = ["CatchUpScheduler", "Learner"]


class Learner:
    def __init__(
        self,
        config: PaxosConfig,
        recovered: DurableState,
        acceptor: Acceptor,
        on_decided: Callable[[Slot, Value], None],
    ) -> None:
        self._config = config
        self._acceptor = acceptor
        self._on_decided = on_decided
        self.configurations = ConfigurationSchedule(recovered.configurations, alpha=config.alpha)
        self.decided_end = recovered.decided_end
        self.cache_start = recovered.decided_end
        """Decided slots from here on are in memory; lower ones must be read from the log."""
        self._cached_bytes = 0
        self._snapshot_end = Slot(0)
        """Where the last snapshot ended; 0: there was none."""
        self._proposals: dict[Slot, list[tuple[ProposalId, Value]]] = {}
        """What this node has proposed in slots that are not decided yet."""
        self._decided: list[DecidedValue] = []
        self._lost: list[ProposalId] = []

    # Deciding

    def decide(self, value: Value) -> None:
        """``value`` is chosen in slot ``decided_end``: the only place where a slot becomes decided."""
        slot = self.decided_end
        stored = self._acceptor.accepted.get(slot)
        assert stored is not None, f"slot {slot} is decided without a record of it"
        assert stored.value == value, f"slot {slot}: {value} is decided and {stored.value} is recorded (L5)"
        self._on_decided(slot, value)
        winning_id: ProposalId | None = None
        for proposal_id, proposed in self._proposals.pop(slot, ()):
            if proposed == value:
                winning_id = proposal_id
            else:
                self._lost.append(proposal_id)
        self._decided.append(DecidedValue(slot, value, winning_id))
        self.decided_end = Slot(slot + 1)
        if isinstance(value, Configuration):
            self.configurations.decide(slot, value)
        self.configurations.prune(self.decided_end)
        self._cached_bytes += size_of(value)
        while (
            self.decided_end - self.cache_start > self._config.cached_slots_max
            or self._cached_bytes > self._config.cached_bytes_max
        ):
            self._evict_oldest()

    def decide_chosen(self, value: Value, *, ballot: Ballot) -> bool:
        """The leader on this node saw a quorum accept ``value`` at ``ballot``; False while the disk must come first."""
        stored = self._acceptor.accepted.get(self.decided_end)
        if stored is None or stored.value != value:  # a leader that does not vote on this slot keeps it all the same
            self._acceptor.learn(DecidedEntry(self.decided_end, ballot, value))
        if not self._acceptor.is_safe_to_decide(self.decided_end):
            return False
        self.decide(value)
        return True

    def decide_learned(self) -> None:
        """Decides the slots that come next, as far as their values are known to be chosen."""
        while (stored := self._acceptor.accepted.get(self.decided_end)) is not None and stored.learned:
            if not self._acceptor.is_safe_to_decide(self.decided_end):
                break
            self.decide(stored.value)

    @property
    def learned_end(self) -> Slot:
        """The first slot whose chosen value this node does not know. Undecided slots below only wait for the disk."""
        slot = self.decided_end
        while (stored := self._acceptor.accepted.get(slot)) is not None and stored.learned:
            slot = Slot(slot + 1)
        return slot

    def conflicts_with_decided(self, slot: Slot, value: Value) -> bool:
        """Whether ``value`` must not be accepted in ``slot``, since another value is decided there, or may be.

        It may be where the decided value is in memory no longer and cannot be compared.
        """
        if slot >= self.decided_end:
            return False
        stored = self._acceptor.accepted.get(slot)
        return stored is None or stored.value != value

    def decide_below(self, end: Slot, *, ballot: Ballot) -> None:
        """The leader of ``ballot`` knows every slot below ``end`` decided: so do we where we accepted at ≥ it (L5)."""
        slot = self.decided_end
        while slot < end:
            stored = self._acceptor.accepted.get(slot)
            if stored is None or not (stored.learned or stored.ballot >= ballot):
                break
            if slot == self.decided_end and self._acceptor.is_safe_to_decide(slot):
                self.decide(stored.value)
            else:
                self._acceptor.learn(DecidedEntry(slot, stored.ballot, stored.value))
            slot = Slot(slot + 1)
        self.decide_learned()

    def learn(self, entries: tuple[DecidedEntry, ...]) -> bool:
        """Takes decided slots from another replica; False where none of them was new."""
        before = end = self.learned_end
        for entry in entries:
            if entry.slot > end:
                break
            if entry.slot == end:
                self._acceptor.learn(entry)
                end = Slot(end + 1)
        self.decide_learned()
        return end > before

    # Proposals of this node

    def track_proposal(self, slot: Slot, proposal_id: ProposalId, value: Value) -> None:
        """This node proposes ``value`` in ``slot``: it wants to know whether that is what will be decided there."""
        self._proposals.setdefault(slot, []).append((proposal_id, value))

    def take_decided(self) -> tuple[DecidedValue, ...]:
        decided, self._decided = self._decided, []
        return tuple(decided)

    def take_lost(self) -> tuple[ProposalId, ...]:
        lost, self._lost = self._lost, []
        return tuple(lost)

    # What others may learn here

    def serve_catch_up(self, requester: NodeId, request: CatchUp) -> Decided | SnapshotOffer | LogRead:
        """A page of decided slots from memory, or what to read from the log, or that the log no longer has them."""
        start = request.from_slot
        # Below a snapshot the log, until it is cut, has what was accepted here, which may never have been chosen (L5).
        first_slot = max(self._acceptor.first_slot, self._snapshot_end)
        if start < first_slot:
            return SnapshotOffer(first_slot, self.decided_end)
        if start < self.cache_start:
            return LogRead(requester, start, self.decided_end)
        entries: list[DecidedEntry] = []
        size = 0
        for slot in range(start, min(self.decided_end, start + self._config.page_entries_max)):
            stored = self._acceptor.accepted.get(Slot(slot))
            if stored is None:
                break
            size += size_of(stored.value)
            if entries and size > self._config.page_bytes_max:
                break
            entries.append(DecidedEntry(Slot(slot), stored.ballot, stored.value))
        return Decided(tuple(entries), self.decided_end)

    # Snapshots and truncation

    def on_snapshot_installed(self, decided_end: Slot, configurations: tuple[EffectiveConfiguration, ...]) -> None:
        """The state contains every slot below ``decided_end``. Proposals of this node below it are lost."""
        for slot in [s for s in self._acceptor.accepted if s < decided_end]:
            self._acceptor.evict(slot)
        for slot in [s for s in self._proposals if s < decided_end]:
            self._lost += [proposal_id for proposal_id, _ in self._proposals.pop(slot)]
        self._lost += [d.proposal_id for d in self._decided if d.proposal_id is not None]
        self._decided.clear()
        self.decided_end = self.cache_start = self._snapshot_end = decided_end
        self._cached_bytes = 0
        self.configurations = ConfigurationSchedule(configurations, alpha=self._config.alpha)
        self.decide_learned()

    def on_log_truncated(self, first_slot: Slot) -> None:
        """The log begins at ``first_slot`` now (L10)."""
        while self.cache_start < first_slot:
            self._evict_oldest()

    def _evict_oldest(self) -> None:
        stored = self._acceptor.accepted.get(self.cache_start)
        if stored is not None:
            self._cached_bytes -= size_of(stored.value)
            self._acceptor.evict(self.cache_start)
        self.cache_start = Slot(self.cache_start + 1)


class CatchUpScheduler:
    def __init__(self, timeouts: AdaptiveTimeouts) -> None:
        self._timeouts = timeouts
        self.known_end = Slot(0)
        """The highest ``decided_end`` that anyone has spoken of."""
        self._source: NodeId | None = None
        self.retry_at: float | None = None
        """When to ask again: the question that is out counts as lost, or nobody had an answer; None: at once."""
        self._in_flight = False
        self._empty_responses = 0
        self._probes = 0

    def observe(self, source: NodeId, decided_end: Slot) -> None:
        """``source`` said that every slot below ``decided_end`` is decided."""
        if decided_end > self.known_end:
            self.known_end = decided_end
            if self.retry_at is None:
                self._source = source

    def is_idle(self, decided_end: Slot) -> bool:
        """Whether nothing is lacking and no question is out, so that there is no need to ``ask``."""
        return decided_end >= self.known_end and self.retry_at is None

    def start_request(self, *, decided_end: Slot, peers: tuple[NodeId, ...], now: float) -> NodeId | None:
        """Whom to ask now: None where nothing is lacking or a question is still out."""
        if decided_end >= self.known_end or not peers:
            self.retry_at = None
            self._in_flight = False
            return None
        if self.retry_at is not None:
            if now < self.retry_at:
                return None
            if self._in_flight:
                self._rotate_source(peers)
        if self._source not in peers:
            self._source = peers[0]
        self.retry_at = now + self._timeouts.election_timeout_s / 2
        self._in_flight = True
        return self._source

    def on_response(self, *, made_progress: bool, peers: tuple[NodeId, ...]) -> None:
        """An answer came. The next question may go out at once, to someone else if this one did not help.

        Once nobody could help, it waits until ``retry_at``: two nodes that know nothing new would otherwise answer
        each other as fast as the network goes.
        """
        was_in_flight, self._in_flight = self._in_flight, False
        if made_progress:
            self._empty_responses = 0
            self.retry_at = None
        if made_progress or not was_in_flight:
            return
        self._rotate_source(peers)
        self._empty_responses += 1
        if self._empty_responses < len(peers):
            self.retry_at = None
        else:
            self._empty_responses = 0

    def next_probe_target(self, peers: tuple[NodeId, ...]) -> NodeId | None:
        """Whom to ask though nothing is known to be lacking: somebody else each time."""
        self._probes += 1
        return peers[self._probes % len(peers)] if peers else None

    def _rotate_source(self, peers: tuple[NodeId, ...]) -> None:
        """The next question goes to another node."""
        if self._source in peers:
            self._source = peers[(peers.index(self._source) + 1) % len(peers)]
        else:
            self._source = peers[0] if peers else None
