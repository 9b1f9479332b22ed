"""Reconfiguration and quorums ("Paxos Made Simple", §3).

A configuration is a list of members. Its *epoch* is its sequence number.

A configuration decided in slot s takes effect at slot s + α. With α = 64, a configuration decided in slot 100 applies
from slot 164 on. No slot ≥ s + α is proposed before s is decided, so the leader always knows the voters of a slot that
it proposes in.

A configuration is *active* while it applies to an undecided slot, and *retired* afterwards. In the example, both the
old and the new configuration are active until slot 163 is decided. Phase 1 and the confirmation of leadership for a
read cover all undecided slots, so they need a *joint quorum*: a majority of every active configuration.

The paper's α is `reconfig_delay_slots`, which is fixed at cluster bootstrap.
"""

from collections.abc import Collection, Mapping
from math import inf

from kvstore.paxos.durability import EffectiveConfiguration
from kvstore.paxos.types import AcceptorId, Configuration, Slot


def is_quorum(configuration: Configuration, nodes: Collection[AcceptorId]) -> bool:
    """Return whether `nodes` include a majority of the configuration's voters."""
    return len(set(configuration.voters).intersection(nodes)) >= configuration.quorum_size


class ConfigurationSchedule:
    """Maps each slot to the configuration in effect there."""

    def __init__(self, entries: tuple[EffectiveConfiguration, ...], *, reconfig_delay_slots: int) -> None:
        assert entries, "at least one configuration is required"
        self._reconfig_delay_slots = reconfig_delay_slots
        self._entries = list(entries)
        self._assert_ordered()

    def at(self, slot: Slot) -> Configuration:
        """Return the configuration in effect at `slot`.

        The result is final only once slot `slot - α` is decided. Until then, an undecided slot may hold a new
        configuration that applies to `slot`.
        """
        for entry in reversed(self._entries):
            if entry.from_slot <= slot:
                return entry.configuration
        raise AssertionError(f"slot {slot} precedes the first known configuration at {self._entries[0].from_slot}")

    def effective_from(self, slot: Slot) -> Slot:
        """Return the first slot of the configuration in effect at `slot`."""
        return max(entry.from_slot for entry in self._entries if entry.from_slot <= slot)

    def active(self, decided_end: Slot) -> tuple[Configuration, ...]:
        """Return the configurations that apply to slots ≥ `decided_end`, in slot order."""
        if self._entries[-1].from_slot <= decided_end:
            return (self._entries[-1].configuration,)
        later = tuple(entry.configuration for entry in self._entries if entry.from_slot > decided_end)
        return (self.at(decided_end), *later)

    def decide(self, slot: Slot, configuration: Configuration) -> bool:
        """Schedule a configuration decided in `slot` to take effect α slots later, unless it is outdated.

        A configuration is outdated if its epoch is not higher than the newest decided epoch. For example, a leader
        proposes a configuration with epoch 5 and is deposed. The next leader gets a different configuration with epoch
        5 decided. A later phase 1 can still find the first proposal and get it chosen in a later slot. Using the first
        proposal would undo the second leader's change, so it is treated as a no-op.

        Returns:
            Whether the configuration was scheduled.
        """
        if configuration.epoch <= self._entries[-1].configuration.epoch:
            return False
        self._entries.append(EffectiveConfiguration(Slot(slot + self._reconfig_delay_slots), configuration))
        self._assert_ordered()
        return True

    @property
    def newest(self) -> EffectiveConfiguration:
        """The configuration decided last, which may not be in effect yet."""
        return self._entries[-1]

    def drop_superseded(self, decided_end: Slot) -> None:
        """Drop the configurations that apply only to slots below `decided_end`."""
        while len(self._entries) > 1 and self._entries[1].from_slot <= decided_end:
            del self._entries[0]

    def is_joint_quorum(self, decided_end: Slot, nodes: Collection[AcceptorId]) -> bool:
        """Return whether `nodes` include a majority of every configuration that applies to a slot ≥ `decided_end`."""
        return all(is_quorum(configuration, nodes) for configuration in self.active(decided_end))

    def highest_reached_by_quorum(self, decided_end: Slot, values: Mapping[AcceptorId, float]) -> float:
        """Return the highest number that a quorum of the voters has reached or exceeded in `values`.

        For three voters with values 5, 7 and 9, the result is 7, because two of the three have at least 7. A voter
        missing from `values` counts as -inf. If several configurations apply to the undecided slots, a quorum of each
        must have reached the number.
        """
        floors = []
        for configuration in self.active(decided_end):
            descending = sorted([values.get(voter, -inf) for voter in configuration.voters], reverse=True)
            floors.append(descending[configuration.quorum_size - 1])
        return min(floors)

    def members_of_undecided_slots(self, decided_end: Slot) -> tuple[AcceptorId, ...]:
        """Return the voters and learners of all configurations that apply to slots ≥ `decided_end`."""
        return tuple(dict.fromkeys([m for c in self.active(decided_end) for m in c.members]))

    def voters_of_undecided_slots(self, decided_end: Slot) -> tuple[AcceptorId, ...]:
        """Return the voters of all configurations that apply to slots ≥ `decided_end`."""
        return tuple(dict.fromkeys(v for c in self.active(decided_end) for v in c.voters))

    def entries(self) -> tuple[EffectiveConfiguration, ...]:
        """Return an immutable copy of the schedule."""
        return tuple(self._entries)

    def _assert_ordered(self) -> None:
        slots = [entry.from_slot for entry in self._entries]
        assert slots == sorted(set(slots)), f"configuration start slots must be strictly increasing: {slots}"
