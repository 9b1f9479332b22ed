"""The invariants that the simulator checks, by name, and the errors that report a violation.

All checkers of a run share one `InvariantTracker`. A checker increments `checks[name]` whenever it checks an invariant,
and calls `fail(name, detail)` if the invariant does not hold.
"""

from collections.abc import Iterable
from typing import Final, NoReturn

from kvsim.event_text import format_event
from kvsim.events import Event
from kvstore.paxos.types import Slot

INVARIANTS: Final = {
    "Promise": "an acceptor neither promises nor accepts below its promise",
    "Persist before send": "promises, votes and new ballots leave a node only after they are durable",
    "Unique ballots": "a ballot has one proposer and one value per slot, and is not reused after a restart",
    "Value selection": "a leader proposes the highest-ballot value that a quorum of promises reports",
    "Agreement": "no two replicas decide different values for one slot",
    "Apply order": "slots are applied in order, once, without gaps",
    "Linearizable reads": "a linearizable read sees everything decided before it arrived",
    "Determinism": "replicas that applied the same slots have the same state",
    "Atomic apply": "data, the responses cached for retries and the applied index share one database transaction",
    "Safe truncation": "a slot leaves the log only when its effects are durable in the database",
    "Log integrity": "an acceptor whose log is corrupt never votes again",
    "Stable identity": "the id under which a node votes belongs to one disk, and is never reused",
    "Reconfiguration": "a membership change is durably in effect before it is acknowledged or followed by another",
    "Exactly once": "a retried request gets the first response and is never applied twice",
    "Bounded resources": "undecided proposals and the responses cached for retries stay within their limits",
    "Assertions": "production code fails no assertion and raises no unexpected exception",
    "Linearizability": "the history of client operations is linearizable",
    "Watch delivery": "a watcher sees each event once, in order, across reconnects",
    "Lease lifetime": "a client's lease lasts for its TTL after the last renewal, and then expires",
    "Mutual exclusion": "a lock has one holder at a time, and its fencing token increases",
    "Liveness": "once faults stop, all replicas catch up and all requests complete in bounded time",
}


class CheckFailed(Exception):
    """Raised by a checker when an invariant does not hold.

    The simulator converts this error to an `InvariantViolation`, which also has the seed and the recent events.
    """

    def __init__(self, invariant: str, detail: str, slot: Slot | None = None) -> None:
        super().__init__(f"{invariant}: {detail}")
        self.invariant = invariant
        self.detail = detail
        self.slot = slot


class InvariantViolation(Exception):
    """A simulation violated an invariant.

    Attributes:
        invariant: A key of `INVARIANTS`.
        seed: The seed that replays the run.
        at: Simulated time of the violation, in seconds.
        events: The events that preceded it.
        slot: The slot in which two values conflict, or None for a violation of another kind.
    """

    def __init__(
        self, invariant: str, detail: str, *, seed: int, at: float, events: Iterable[Event], slot: Slot | None = None
    ) -> None:
        self.invariant = invariant
        self.detail = detail
        self.slot = slot
        self.seed = seed
        self.at = at
        self.events = tuple(events)
        super().__init__(invariant, detail, seed)

    @property
    def summary(self) -> str:
        """The seed, the invariant and how it was violated, without the events."""
        return (
            f"seed {self.seed} violates {self.invariant} ({INVARIANTS[self.invariant]}) at {self.at:.6f} s:\n"
            f"  {self.detail}"
        )

    def __str__(self) -> str:
        trace = "\n".join(f"  {format_event(event)}" for event in self.events)
        return f"{self.summary}\nThe last events:\n{trace}"


class InvariantTracker:
    """Counts the checks of each invariant, so that tests can detect an invariant that is never exercised."""

    def __init__(self) -> None:
        self.checks: dict[str, int] = dict.fromkeys(INVARIANTS, 0)

    def fail(self, invariant: str, detail: str, *, slot: Slot | None = None) -> NoReturn:
        """Raise `CheckFailed`."""
        assert invariant in INVARIANTS, f"unknown invariant {invariant}"
        raise CheckFailed(invariant, detail, slot)
