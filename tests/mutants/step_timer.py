"""Interrupts a step of the production code that does not end, which a mutant may cause.

Python discards an exception that is raised in a finalizer or a garbage collection callback, such as Hypothesis's, and
the step would then go on until memory runs out. So no garbage is collected while the timer runs, and the timer repeats.
"""

import gc
import signal
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def raising_on_expiry(error: type[BaseException], message: str) -> Iterator[None]:
    """Raise `error` in the block when the timer expires."""

    def interrupt(*_arguments: object) -> None:
        raise error(message)

    previous = signal.signal(signal.SIGVTALRM, interrupt)
    try:
        yield
    finally:
        stop()
        signal.signal(signal.SIGVTALRM, previous)


def start(cpu_s: float) -> None:
    """Make the timer expire after `cpu_s` seconds of CPU time. Call this only inside `raising_on_expiry`."""
    gc.disable()
    signal.setitimer(signal.ITIMER_VIRTUAL, cpu_s, cpu_s)


def stop() -> None:
    signal.setitimer(signal.ITIMER_VIRTUAL, 0)
    gc.enable()
