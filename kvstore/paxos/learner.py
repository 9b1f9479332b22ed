"""The learner: deciding slots and serving them to lagging peers ("Paxos Made Simple", §2.3).

This is the learner role of Paxos, which every node has. A member without a vote is also called a learner, but that is a
different meaning.

A node learns that a value is chosen in one of four ways:

- As leader, it counts a quorum of votes (`decide_chosen`).
- As follower, it voted for the value and then receives the leader's `decided_end` (`decide_below`).
- As follower, it receives the leader's vote, and that vote and its own are a quorum (module `shared_votes`).
- It fetches the value from a peer (`learn`) when it has fallen behind.

A value is *chosen* once a quorum has accepted it. A slot (log position) is *decided* once this node knows the chosen
values of that slot and of all earlier slots. `decided_end` is the first slot that is not decided. A stored value is
marked `learned` if it is known to be chosen.

If a chosen value overwrites a different one in the log, the slot is decided only once that write is durable, which
`Acceptor.is_safe_to_decide` checks. Otherwise, after a crash, the node could serve the old value as the decided one.
"""

from collections.abc import Callable

from kvstore.paxos.acceptor import Acceptor, size_of
from kvstore.paxos.configurations import ConfigurationSchedule
from kvstore.paxos.durability import EffectiveConfiguration, RecoveredState
from kvstore.paxos.effects import DecidedValue, LogRead, Outbox
from kvstore.paxos.messages import CatchUp, Decided, DecidedEntry, SnapshotOffer
from kvstore.paxos.types import AcceptorId, Ballot, Configuration, PaxosConfig, ProposalId, Slot, Value


class Learner:
    """Decides slots in order and without gaps, and sends decided slots to lagging peers.

    `on_decided` is called for each slot that is decided.

    The learner also tracks the values that this node has proposed. The leader's state is discarded when the node stops
    leading, but the outcome of those proposals must still be reported afterwards.
    """

    def __init__(
        self,
        config: PaxosConfig,
        recovered: RecoveredState,
        *,
        acceptor: Acceptor,
        outbox: Outbox,
        on_decided: Callable[[Slot, Value], None],
    ) -> None:
        self._config = config
        self._acceptor = acceptor
        self._outbox = outbox
        self._on_decided = on_decided
        # A decided configuration takes effect `reconfig_delay_slots` slots later.
        self.configurations = ConfigurationSchedule(
            recovered.configurations, reconfig_delay_slots=config.reconfig_delay_slots
        )
        self.configurations.drop_superseded(recovered.decided_end)
        self.decided_end = recovered.decided_end
        self.first_cached_slot = recovered.decided_end  # first decided slot still in memory
        self._cached_bytes = 0
        self._snapshot_end = Slot(0)  # first slot after the last installed snapshot
        self._proposals: dict[Slot, list[tuple[ProposalId, Value]]] = {}

    # Deciding

    def decide(self, value: Value) -> None:
        """Decide the next slot, `decided_end`, whose chosen value is `value`.

        However the node has learned a slot's chosen value, it decides the slot through this method.
        """
        slot = self.decided_end
        stored = self._acceptor.accepted.get(slot)
        assert stored is not None, f"slot {slot} is decided without a record of it"
        assert stored.value == value, f"slot {slot}: decided {value} but recorded {stored.value}"
        self._on_decided(slot, value)
        proposal_id = self._settle_proposals(slot, value)
        self._outbox.effects.decided.append(DecidedValue(slot, value, proposal_id))
        self.decided_end = Slot(slot + 1)
        if isinstance(value, Configuration):
            self.configurations.decide(slot, value)
        self.configurations.drop_superseded(self.decided_end)
        self._cached_bytes += size_of(value)
        while self._is_cache_too_large():
            self._evict_oldest()

    def _settle_proposals(self, slot: Slot, value: Value) -> ProposalId | None:
        """Return the id of this node's proposal that won `slot`, or None if none of its proposals won.

        All other proposals that this node made for the slot are reported as lost.
        """
        winner = None
        for proposal_id, proposed in self._proposals.pop(slot, ()):
            if proposed == value:
                winner = proposal_id
            else:
                self._outbox.effects.proposals_lost.append(proposal_id)
        return winner

    def decide_chosen(self, value: Value, *, ballot: Ballot) -> bool:
        """Decide the next slot, in which a quorum accepted `value`, and return whether the slot was decided.

        The result is False while the log on disk may still hold a different value for the slot (see
        `Acceptor.is_safe_to_decide`).
        """
        stored = self._acceptor.accepted.get(self.decided_end)
        # The local acceptor may not have the value, for example if the leader is not a member of this slot's
        # configuration and so did not send the Accept to itself.
        if stored is None or stored.value != value:
            self._acceptor.learn(DecidedEntry(self.decided_end, ballot, value))
        if not self._acceptor.is_safe_to_decide(self.decided_end):
            return False
        self.decide(value)
        return True

    def decide_learned(self) -> None:
        """Decide consecutive slots for as long as their chosen values are known."""
        while (stored := self._acceptor.accepted.get(self.decided_end)) is not None and stored.learned:
            if not self._acceptor.is_safe_to_decide(self.decided_end):
                break
            self.decide(stored.value)

    @property
    def learned_end(self) -> Slot:
        """The first slot whose chosen value this node does not know.

        This is higher than `decided_end` while a known value must be written to the log before its slot can be decided.
        """
        slot = self.decided_end
        while (stored := self._acceptor.accepted.get(slot)) is not None and stored.learned:
            slot = Slot(slot + 1)
        return slot

    def decide_below(self, end: Slot, *, ballot: Ballot) -> None:
        """Decide the slots below `end`, which the leader of `ballot` reports as decided.

        The leader reports only that the slots are decided, and not their values, so this node takes each value from its
        own vote. A vote in `ballot` or higher is certain to hold the chosen value ("Paxos Made Simple", §2.2, P2b). A
        vote in a lower ballot may be for a value that was never chosen. This method therefore stops at the first slot
        in which this node has no vote, or only a vote in a lower ballot, unless it has already learned that slot's
        value. Catch-up later fetches that slot from a peer.
        """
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

    def count_missing(self, end: Slot, *, ballot: Ballot | None) -> int:
        """Return how many consecutive slots to fetch from a peer, starting at `learned_end`.

        The run of slots stops before `end`, and is at most `page_entries_max` long. It also stops before the next slot
        whose value this node already has. The node has a slot's value if it has learned that value, or has accepted the
        value in `ballot`, which is the current leader's ballot.
        """
        start = self.learned_end
        end = Slot(min(end, start + self._config.page_entries_max))
        for slot in range(start + 1, end):
            stored = self._acceptor.accepted.get(Slot(slot))
            if stored is not None and (stored.learned or stored.ballot == ballot):
                return slot - start
        return end - start

    def learn(self, entries: tuple[DecidedEntry, ...]) -> None:
        """Store decided entries from a peer."""
        end = self.learned_end
        for entry in entries:
            if entry.slot > end:
                break
            if entry.slot == end:
                self._acceptor.learn(entry)
                end = Slot(end + 1)
        self.decide_learned()

    def track_proposal(self, slot: Slot, proposal_id: ProposalId, value: Value) -> None:
        """Remember a local proposal until its slot is decided."""
        self._proposals.setdefault(slot, []).append((proposal_id, value))

    # Serving lagging peers

    def serve_catch_up(self, requester: AcceptorId, request: CatchUp) -> Decided | SnapshotOffer | LogRead:
        """Answer a peer's request for decided slots.

        Returns:
            `Decided` if the requested slots are in memory, with as many of them as fit in one message. `LogRead` if the
            caller must read them from disk. `SnapshotOffer` if they are available only as a snapshot.
        """
        start = request.page_start
        # Slots that an installed snapshot covers are not served from the log, even if the log has not been truncated
        # yet. This node skipped those slots, so its votes there may be for values that were never chosen.
        first_slot = max(self._acceptor.first_slot, self._snapshot_end)
        if start < first_slot:
            return SnapshotOffer(first_slot, self.decided_end)
        end = Slot(min(self.decided_end, start + max(1, min(request.entries_max, self._config.page_entries_max))))
        bytes_max = min(request.bytes_max, self._config.page_bytes_max)
        if start < self.first_cached_slot:
            return LogRead(requester, start, end, bytes_max)
        entries: list[DecidedEntry] = []
        size = 0
        for slot in range(start, end):
            stored = self._acceptor.accepted.get(Slot(slot))
            if stored is None:
                break
            size += size_of(stored.value)
            if entries and size > bytes_max:
                break
            entries.append(DecidedEntry(Slot(slot), stored.ballot, stored.value))
        return Decided(tuple(entries), self.decided_end)

    # Snapshots and truncation

    def on_snapshot_installed(self, decided_end: Slot, configurations: tuple[EffectiveConfiguration, ...]) -> None:
        """Skip to `decided_end` and report the local proposals below it as lost."""
        effects = self._outbox.effects
        for slot in [s for s in self._acceptor.accepted if s < decided_end]:
            self._acceptor.evict(slot)
        for slot in [s for s in self._proposals if s < decided_end]:
            effects.proposals_lost += [proposal_id for proposal_id, _ in self._proposals.pop(slot)]
        effects.proposals_lost += [d.proposal_id for d in effects.decided if d.proposal_id is not None]
        effects.decided.clear()
        self.decided_end = decided_end
        self.first_cached_slot = decided_end
        self._snapshot_end = decided_end
        self._cached_bytes = 0
        self.configurations = ConfigurationSchedule(
            configurations, reconfig_delay_slots=self._config.reconfig_delay_slots
        )
        self.configurations.drop_superseded(decided_end)
        self.decide_learned()

    def on_log_truncated(self, first_slot: Slot) -> None:
        """Evict the cached slots below `first_slot`."""
        while self.first_cached_slot < first_slot:
            self._evict_oldest()

    def _is_cache_too_large(self) -> bool:
        cached_slots = self.decided_end - self.first_cached_slot
        return cached_slots > self._config.cached_slots_max or self._cached_bytes > self._config.cached_bytes_max

    def _evict_oldest(self) -> None:
        stored = self._acceptor.accepted.get(self.first_cached_slot)
        if stored is not None:
            self._cached_bytes -= size_of(stored.value)
            self._acceptor.evict(self.first_cached_slot)
        self.first_cached_slot = Slot(self.first_cached_slot + 1)
