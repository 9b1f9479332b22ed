"""Which configuration governs which slot, and what a quorum is there.

A configuration decided in slot s governs the slots from s + α on. No slot ≥ s + α is proposed before s is decided, so a
proposer always knows who votes on what it proposes. Phase 1 and the confirmation of a leadership speak for *all*
undecided slots and therefore need a quorum of every configuration that governs one.
"""

from collections.abc import Collection, Mapping

from kvstore.paxos.durability import EffectiveConfiguration
from kvstore.paxos.types import Configuration, NodeId, Slot

__all__ = ["ConfigurationSchedule", "is_quorum"]


def is_quorum(configuration: Configuration, nodes: Collection[NodeId]) -> bool:
    """Whether ``nodes`` hold a majority of the voters; others among them do not count."""
    return len([voter for voter in configuration.voters if voter in nodes]) >= configuration.quorum_size


class ConfigurationSchedule:
    def __init__(self, entries: tuple[EffectiveConfiguration, ...], *, alpha: int) -> None:
        assert entries, "a cluster has a configuration from its first slot on"
        self._alpha = alpha
        self._entries = list(entries)
        self._assert_ordered()

    def at(self, slot: Slot) -> Configuration:
        """The configuration that governs ``slot``. What is decided later than slot - α cannot change it."""
        for entry in reversed(self._entries):
            if entry.from_slot <= slot:
                return entry.configuration
        raise AssertionError(f"slot {slot} lies before the first known configuration, {self._entries[0].from_slot}")

    def effective_from(self, slot: Slot) -> Slot:
        """Where the configuration that governs ``slot`` begins to govern."""
        return next(g.from_slot for g in reversed(self._entries) if g.from_slot <= slot)

    def active(self, decided_end: Slot) -> tuple[Configuration, ...]:
        """Every known configuration that governs a slot ≥ ``decided_end``, in slot order."""
        later = tuple(g.configuration for g in self._entries if g.from_slot > decided_end)
        return (self.at(decided_end), *later)

    def decide(self, slot: Slot, configuration: Configuration) -> None:
        """``configuration`` is decided in ``slot``: it governs the slots from ``slot`` + α on."""
        self._entries.append(EffectiveConfiguration(Slot(slot + self._alpha), configuration))
        self._assert_ordered()

    def prune(self, decided_end: Slot) -> None:
        """Drops what governs only decided slots."""
        while len(self._entries) > 1 and self._entries[1].from_slot <= decided_end:
            del self._entries[0]

    def lease_s(self, decided_end: Slot) -> float:
        """The read lease of the configurations that govern undecided slots; 0 unless all of them want one."""
        return min(configuration.lease_ms for configuration in self.active(decided_end)) / 1000

    def is_joint_quorum(self, decided_end: Slot, nodes: Collection[NodeId]) -> bool:
        """Whether ``nodes`` hold a quorum of every configuration that governs an undecided slot."""
        return all(is_quorum(configuration, nodes) for configuration in self.active(decided_end))

    def quorum_floor(self, decided_end: Slot, values: Mapping[NodeId, float]) -> float:
        """The greatest number that a quorum of every undecided configuration has reached: 7 where three have 5, 7 and
        9.

        A node that is not in ``values`` has reached nothing.
        """
        floors = []
        for configuration in self.active(decided_end):
            reached = sorted((values.get(voter, float("-inf")) for voter in configuration.voters), reverse=True)
            floors.append(reached[configuration.quorum_size - 1])
        return min(floors)

    def members(self, decided_end: Slot) -> tuple[NodeId, ...]:
        """Everyone in a configuration that governs an undecided slot, voters first, in a fixed order."""
        return tuple(dict.fromkeys(m for c in self.active(decided_end) for m in c.members))

    def voters(self, decided_end: Slot) -> tuple[NodeId, ...]:
        return tuple(dict.fromkeys(v for c in self.active(decided_end) for v in c.voters))

    def snapshot(self) -> tuple[EffectiveConfiguration, ...]:
        return tuple(self._entries)

    def _assert_ordered(self) -> None:
        slots = [entry.from_slot for entry in self._entries]
        assert slots == sorted(set(slots)), f"configurations govern from distinct slots in order, not {slots}"
