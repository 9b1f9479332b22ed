"""What must hold for the events of any run, in whatever order they happened."""

from collections import defaultdict
from collections.abc import Collection
from dataclasses import dataclass
from typing import Final

from kvstore.paxos import AcceptorId, Ballot, Slot, Value
from playground.driver import NODES, Decision, Event, ReadAnswer, Vote
from tests.search.text import describe_value

_MAJORITY: Final = len(NODES) // 2 + 1


@dataclass(frozen=True, slots=True)
class Violation:
    """A broken invariant, named as in docs/internals/protocol.md. An exception in a node breaks "Assertions"."""

    invariant: str
    detail: str

    def __str__(self) -> str:
        return f"{self.invariant}: {self.detail}"


def find_violation(events: Collection[Event]) -> Violation | None:
    """Check that a slot has one chosen value, that only this value is decided, and that no read misses a decision.

    The events outlive crashes, so a node cannot take back a vote or a decision by forgetting it.
    """
    voters: defaultdict[tuple[Slot, Ballot, Value], set[AcceptorId]] = defaultdict(set)
    for event in events:
        if isinstance(event, Vote):
            voters[event.slot, event.ballot, event.value].add(event.node)
    chosen: dict[Slot, Value] = {}
    for (slot, _, value), nodes in voters.items():
        if len(nodes) >= _MAJORITY and chosen.setdefault(slot, value) != value:
            values = f"{describe_value(chosen[slot])} and {describe_value(value)}"
            return Violation("Agreement", f"both {values} are chosen in slot {slot}")
    for event in events:
        match event:
            case Decision(slot, value) if chosen.get(slot) != value:
                truth = f"{describe_value(chosen[slot])} is chosen" if slot in chosen else "no value is chosen yet"
                return Violation("Agreement", f"{describe_value(value)} is decided in slot {slot}, where {truth}")
            case ReadAnswer(index, required_index) if index < required_index:
                detail = f"read index {index} misses slot {required_index - 1}, which was decided before the read"
                return Violation("Linearizable reads", detail)
    return None
