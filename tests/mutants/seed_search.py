"""Search for a simulation seed that catches a mutant (a deliberate bug).

Mutants of the membership code are simulated as by `kv-sim check --profile membership --nodes 4,5`. All others are
simulated with the default settings.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from functools import cache

from kvsim import InvariantViolation, Simulation, SimulationConfig

from tests.mutants import membership, step_timer
from tests.mutants.mutant import Mutant, is_caused_by_outdated_mutant

SEEDS_MAX = 200
"""A mutant that survives this many seeds reveals a gap in the checkers."""

_STEPS_MAX = 200_000
"""About ten times the length of a normal run. A mutant may keep a run from ending."""

_STEP_S_MAX = 2.0
"""CPU time limit for one step. A mutant may cause an infinite loop."""


@dataclass(frozen=True, slots=True)
class Detection:
    """The seed that caught a mutant, the violated invariant and the failure report."""

    seed: int
    invariant: str
    text: str


def find_seed(mutant: Mutant, saved_seed: int | None, seeds: Iterable[int]) -> Detection | None:
    """Try `saved_seed` and then `seeds`; return the first detection, or None if the mutant survives."""
    with mutant.activate():
        candidates = seeds if saved_seed is None else dict.fromkeys((saved_seed, *seeds))
        detections = (_run(seed, membership_profile=mutant in membership.MUTANTS) for seed in candidates)
        return next(filter(None, detections), None)


def fails_unmutated(mutant: Mutant, seed: int) -> bool:
    """Return whether a seed fails on the real code too, in which case it proves nothing about a mutant."""
    return _fails(seed, membership_profile=mutant in membership.MUTANTS)


@cache
def _fails(seed: int, *, membership_profile: bool) -> bool:
    return _run(seed, membership_profile=membership_profile) is not None


class _StepTimeout(BaseException):
    """Not an `Exception`, so that the code under test cannot swallow it."""


def _run(seed: int, *, membership_profile: bool) -> Detection | None:
    simulation = Simulation(
        seed, SimulationConfig.from_seed(seed, nodes=(4, 5), membership_profile=True) if membership_profile else None
    )
    try:
        with step_timer.raising_on_expiry(_StepTimeout, f"a step exceeded {_STEP_S_MAX:g} s of CPU time"):
            for _ in range(_STEPS_MAX):
                step_timer.start(_STEP_S_MAX)
                if not simulation.step():
                    return None
    except InvariantViolation as violation:
        if is_caused_by_outdated_mutant(violation):  # the mutant's patch uses a name that no longer exists
            raise
        return Detection(seed, violation.invariant, str(violation))
    except _StepTimeout as timeout:
        return Detection(seed, "Liveness", str(timeout))
    return Detection(seed, "Liveness", f"the run exceeded {_STEPS_MAX} steps")
