"""The laws that a run is held to, by the numbers of ``docs/protocol.md``, and what is raised when one is broken."""

from collections.abc import Iterable
from typing import Final, NoReturn

from kvstore.sim.engine.event_text import format_event
from kvstore.sim.engine.events import Event

__all__ = ["INVARIANTS", "CheckFailed", "InvariantTracker", "InvariantViolation"]

INVARIANTS: Final = {
    "Promise": "an acceptor neither promises nor accepts below its promise",
    "Persist before send": "promises, votes and new ballots leave a node only after they are durable",
    "Unique ballots": "one ballot, one proposer, one value; never a recovered ballot",
    "Value selection": "a leader proposes what a quorum of promises reports, and only where it may",
    "Agreement": "no two replicas decide different values for one slot",
    "Apply order": "slots are applied in order, once, without gaps",
    "Linearizable reads": "a linearizable read sees everything decided before it came",
    "Determinism": "equal slots give equal states",
    "Atomic apply": "a turn is in the state whole or not at all",
    "Safe truncation": "a slot leaves the log only when a durable state contains it",
    "Log integrity": "who has lost its log votes again only when every other voter has told it everything",
    "Exactly once": "a retried request gets the first answer and is never applied twice",
    "Bounded resources": "windows are bounded",
    "Clock independence": "a read lease blocks higher ballots; a lease read needs a quorum of unexpired grants",
    "Assertions": "what the code asserts about itself, and that nothing else goes wrong in it",
    "Linearizability": "the clients' histories have an order that explains them",
    "Watch delivery": "a watcher sees each event once, in order, wherever it goes on",
    "Lease lifetime": "a lease lasts for its TTL after its holder's last renewal, and then ends; its keys go at once",
    "Mutual exclusion": "a lock is one client's at a time, and its fencing token grows",
    "Liveness": "after the faults everything is decided, applied and answered in time",
}


class CheckFailed(Exception):
    """A law is broken. Whoever runs the simulation adds the seed and the last events: ``LawBroken``."""

    def __init__(self, invariant: str, detail: str) -> None:
        super().__init__(f"{invariant}: {detail}")
        self.invariant = invariant
        self.detail = detail


class InvariantViolation(Exception):
    """``law`` is a key of ``LAWS``, ``seed`` replays the run, ``events`` are the last ones before ``at``."""

    def __init__(self, invariant: str, detail: str, *, seed: int, at: float, events: Iterable[Event]) -> None:
        self.invariant = invariant
        self.detail = detail
        self.seed = seed
        self.at = at
        self.events = tuple(events)
        super().__init__(invariant, detail, seed)

    def __str__(self) -> str:
        trace = "\n".join(f"  {format_event(event)}" for event in self.events)
        return (
            f"seed {self.seed} violates {self.invariant} ({INVARIANTS[self.invariant]}) at {self.at:.6f} s:\n"
            f"  {self.detail}\nThe last events:\n{trace}"
        )


class InvariantTracker:
    """Counts how often each law was looked at; a law that nobody looks at proves nothing."""

    def __init__(self) -> None:
        self.checks: dict[str, int] = dict.fromkeys(INVARIANTS, 0)

    def fail(self, invariant: str, detail: str) -> NoReturn:
        assert invariant in INVARIANTS, f"nobody knows the law {invariant}"
        raise CheckFailed(invariant, detail)
