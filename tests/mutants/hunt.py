"""The search for a seed whose run shows that the code is wrong."""

import signal
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cache
from types import FrameType

from kvstore.sim import InvariantViolation, Simulation
from tests.mutants.mutant import Mutant

__all__ = ["SEEDS_MAX", "Detection", "fails_unmutated", "find_seed"]

SEEDS_MAX = 200
"""A mutant that survives so many is a hole in the checks."""

_STEPS_MAX = 200_000
"""Some ten times what a run takes: a mistake may also keep it from ending."""

_STEP_S_MAX = 2.0
"""Of processor time, some ten thousand times what a step takes: a mistake may keep one from ending, too."""


@dataclass(frozen=True, slots=True)
class Detection:
    """The seed that caught a mutant and the law that it broke there; ``text`` says how."""

    seed: int
    invariant: str
    text: str


def find_seed(mutant: Mutant, saved_seed: int | None, seeds: Iterable[int]) -> Detection | None:
    """Try the remembered seed and then `seeds`; return the first catch, or None if the mutant survives."""
    with mutant.activate():
        candidates = seeds if saved_seed is None else dict.fromkeys((saved_seed, *seeds))
        return next(filter(None, map(_run, candidates)), None)


@cache
def fails_unmutated(seed: int) -> bool:
    """Return whether a seed fails on the real code too, in which case it proves nothing about a mutant."""
    return _run(seed) is not None


class _StepTimeout(BaseException):
    """Nothing in the code that is tested may take it for an error of its own."""


def _run(seed: int) -> Detection | None:
    simulation = Simulation(seed)
    try:
        with _cpu_timer():
            for _ in range(_STEPS_MAX):
                signal.setitimer(signal.ITIMER_VIRTUAL, _STEP_S_MAX)
                if not simulation.step():
                    return None
    except InvariantViolation as violation:
        return Detection(seed, violation.invariant, str(violation))
    except _StepTimeout:
        return Detection(seed, "Liveness", f"a step that has not ended after {_STEP_S_MAX:g} s of processor time")
    return Detection(seed, "Liveness", f"no end after {_STEPS_MAX} steps")


@contextmanager
def _cpu_timer() -> Iterator[None]:
    """Whoever sets the virtual timer within is interrupted by it."""

    def interrupt(_number: int, _frame: FrameType | None) -> None:
        raise _StepTimeout

    before = signal.signal(signal.SIGVTALRM, interrupt)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_VIRTUAL, 0)
        signal.signal(signal.SIGVTALRM, before)
