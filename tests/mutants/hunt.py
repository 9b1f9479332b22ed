"""The search for a seed whose run shows that the code is wrong."""

import signal
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cache
from types import FrameType

from kvstore.sim import LawBroken, Simulation
from tests.mutants.mutant import Mutant

__all__ = ["SEEDS_MAX", "Catch", "fails_unmutated", "hunt"]

SEEDS_MAX = 200
"""A mutant that survives so many is a hole in the checks."""

_STEPS_MAX = 200_000
"""Some ten times what a run takes: a mistake may also keep it from ending."""

_STEP_S_MAX = 2.0
"""Of processor time, some ten thousand times what a step takes: a mistake may keep one from ending, too."""


@dataclass(frozen=True, slots=True)
class Catch:
    """The seed that caught a mutant and the law that it broke there; ``text`` says how."""

    seed: int
    law: str
    text: str


def hunt(mutant: Mutant, remembered: int | None, seeds: Iterable[int]) -> Catch | None:
    """Try the remembered seed and then `seeds`; return the first catch, or None if the mutant survives."""
    with mutant.planted():
        candidates = seeds if remembered is None else dict.fromkeys((remembered, *seeds))
        return next(filter(None, map(_run, candidates)), None)


@cache
def fails_unmutated(seed: int) -> bool:
    """Return whether a seed fails on the real code too, in which case it proves nothing about a mutant."""
    return _run(seed) is not None


class _Endless(BaseException):
    """Nothing in the code that is tested may take it for an error of its own."""


def _run(seed: int) -> Catch | None:
    simulation = Simulation(seed)
    try:
        with _steps_that_end():
            for _ in range(_STEPS_MAX):
                signal.setitimer(signal.ITIMER_VIRTUAL, _STEP_S_MAX)
                if not simulation.step():
                    return None
    except LawBroken as broken:
        return Catch(seed, broken.law, str(broken))
    except _Endless:
        return Catch(seed, "liveness", f"a step that has not ended after {_STEP_S_MAX:g} s of processor time")
    return Catch(seed, "liveness", f"no end after {_STEPS_MAX} steps")


@contextmanager
def _steps_that_end() -> Iterator[None]:
    """Whoever sets the virtual timer within is interrupted by it."""

    def interrupt(_number: int, _frame: FrameType | None) -> None:
        raise _Endless

    before = signal.signal(signal.SIGVTALRM, interrupt)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_VIRTUAL, 0)
        signal.signal(signal.SIGVTALRM, before)
