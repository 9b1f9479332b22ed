"""Which deliberate bugs the search finds by itself."""

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Final
from unittest.mock import patch

from playground.driver import Event, Node, Step
from tests.mutants import consensus, durability, membership, round_trips, step_timer
from tests.mutants.mutant import Mutant
from tests.search.explorer import Counterexample, Explorer
from tests.search.scopes import Scope

# The other modules of the catalogue edit only the core's timers, flow control and choice of leader.
_MODULES: Final = (consensus, durability, membership, round_trips)

_SCOPE_CPU_S_MAX: Final = 60  # a mutant can make a scope infinite
_STEP_CPU_S_MAX: Final = 2  # or the core loop for ever; a step takes well under a millisecond

LIVENESS_MUTANTS: Final = frozenset(
    {
        "does not fill gaps below an adopted value",
        "does not retransmit a lost Accept",
        "never switches the catch-up source",
        "does not extend phase 1 to new voters",
        "does not pad the log after a change",
        "delays an announcement that a follower's clients wait for",
        "relies on a shared vote although the follower lacks an earlier decision",
        "believes in a silent leader unless it can campaign",
        "waits for a silent leader by the adapted timeout",
        "bears a quorum's silence for the adapted timeout",
        "leaves a pre-vote rejected after losing the leader too",
    }
)
"""The mutants of the core in those modules that can only delay or prevent progress."""

OUT_OF_REACH: Final = frozenset(
    {
        "treats half of the voters as a majority",
        "lets an outdated configuration undo a change",
        "takes a shared vote and its own for a quorum of any voters",
        "counts a shared vote in a slot whose voters are unknown",
    }
)
"""The safety mutants that need other members than any scope has. They count as missed, without being searched."""


def safety_mutants() -> dict[str, Mutant]:
    """Return, by description, the mutants that edit only `kvstore.paxos` and remove something that safety rests on."""
    return {
        mutant.description: mutant
        for module in _MODULES
        for mutant in module.MUTANTS
        if all(edit.location.startswith("paxos.") for edit in mutant.edits)
        and mutant.description not in LIVENESS_MUTANTS
    }


def search_with(mutant: Mutant, scopes: Iterable[Scope]) -> Counterexample | None:
    """Return a counterexample from the first scope that has one while `mutant` is active."""
    mutant.validate()
    with mutant.activate(), _time_limit_on_steps():
        results = (Explorer(scope).run(cpu_s_max=_SCOPE_CPU_S_MAX) for scope in scopes)
        return next((result.counterexample for result in results if result.counterexample), None)


@contextmanager
def _time_limit_on_steps() -> Iterator[None]:
    """Make a step that does not end raise an error, which the search reports like any other."""
    take = Node.take

    def take_in_time(node: Node, step: Step, *, decided_end: int) -> list[Event]:
        step_timer.start(_STEP_CPU_S_MAX)
        try:
            return take(node, step, decided_end=decided_end)
        finally:
            step_timer.stop()

    with step_timer.raising_on_expiry(TimeoutError, "the step does not end"), patch.object(Node, "take", take_in_time):
        yield
