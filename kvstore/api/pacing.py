"""Bounds on the time and memory that long reads take away from other requests.

A long read is a generator (`Resumable`) that yields the cost of each step in *work units*. One unit is about the cost
of writing one small row; see `kvstore.state.resumable`. Reading `BYTES_PER_WORK_UNIT` bytes also costs one unit, so the
same units measure memory. The reads pause for other requests whenever they have together spent `WORK_PER_ITERATION`.
"""

import asyncio
from collections.abc import Callable
from contextlib import closing, suppress
from itertools import accumulate
from typing import Final, TypeVar

from kvstore.state.errors import LimitExceeded, RequestRejected
from kvstore.state.resumable import BYTES_PER_WORK_UNIT, WORK_PER_ITERATION, Resumable

_SMALL_READ_UNITS: Final = (64 << 10) // BYTES_PER_WORK_UNIT  # a read up to this size is never restarted
_READ_MEMORY_UNITS_MAX: Final = (64 << 20) // BYTES_PER_WORK_UNIT  # the memory allowance of all unfinished reads
_UNPACED_UNITS: Final = 64  # a read counts towards WORK_PER_ITERATION only once it has cost more than this
_YIELD_ITERATIONS: Final = 16
_YIELD_MAX_S: Final = 0.05

T = TypeVar("T")


class _ReadMemoryFull(Exception):
    """Unfinished reads hold too much memory for this one to continue."""


async def yield_to_requests() -> None:
    """Let the event loop run several iterations between two slices of long work.

    A request needs about a dozen iterations to get from its socket to its response. With one iteration per slice, a
    lease renewal would wait for a dozen slices on every node that it visits.
    """
    loop = asyncio.get_running_loop()
    deadline = loop.time() + _YIELD_MAX_S
    for _ in range(_YIELD_ITERATIONS):
        await asyncio.sleep(0)
        if loop.time() >= deadline:
            return


def is_cheap(dry_run: Resumable[None]) -> bool:
    """Return whether a request's dry run ends within `_UNPACED_UNITS` of work and does not raise `LimitExceeded`."""
    with closing(dry_run), suppress(RequestRejected):  # a request that is quickly rejected for another reason is cheap
        try:
            return all(total <= _UNPACED_UNITS for total in accumulate(dry_run))
        except LimitExceeded:  # the request would read or return too much
            return False
    return True


class ReadPacer:
    """Runs the reads of one service within a shared budget of time and memory."""

    def __init__(self) -> None:
        self._units_since_yield = 0
        self._allowance_used_units = 0
        self._one_read_exceeds_allowance = False
        self._restart_queue = asyncio.Lock()
        self._work_queue = asyncio.Lock()

    async def run_with_memory_limit(self, start: Callable[[], Resumable[T]]) -> T:
        """Run the read that `start` creates, with a bound on the memory that unfinished responses hold.

        Unfinished reads share an allowance. One read at a time may exceed it and continue. Any other that exceeds it
        discards its partial response and starts again. Restarted reads run one after another, so at most two large
        responses are being built at a time.

        Returns:
            The result of the attempt that finished.
        """
        with suppress(_ReadMemoryFull):
            return await self.run(self._within_allowance(start()))
        async with self._restart_queue:
            return await self.run(start())

    def _within_allowance(self, work: Resumable[T]) -> Resumable[T]:
        """Charge `work` to the shared allowance. A read holds at most as much memory as its work units represent."""
        units = 0
        try:
            while True:
                cost = next(work)
                units += cost
                self._allowance_used_units += cost
                if units > _SMALL_READ_UNITS and self._allowance_used_units > _READ_MEMORY_UNITS_MAX:
                    break
                yield cost
        except StopIteration as done:
            result: T = done.value
            return result
        finally:
            self._allowance_used_units -= units
        self._units_since_yield += cost  # the last step's cost was not yielded, so `run` has not counted it
        if self._one_read_exceeds_allowance:
            raise _ReadMemoryFull
        self._one_read_exceeds_allowance = True
        try:
            return (yield from work)
        finally:
            self._one_read_exceeds_allowance = False

    async def run(self, work: Resumable[T]) -> T:
        """Run a resumable read to its end.

        All reads share one work budget per event loop iteration. Once the budget is spent, they wait for a later
        iteration, so the length of an iteration does not depend on how many reads run at once.

        Returns:
            The value that `work` returns.
        """
        total = 0
        with closing(work):
            try:
                while True:
                    if self._units_since_yield >= WORK_PER_ITERATION:
                        async with self._work_queue:
                            if self._units_since_yield >= WORK_PER_ITERATION:
                                await yield_to_requests()
                                self._units_since_yield = 0
                    cost = next(work)
                    total += cost
                    if total > _UNPACED_UNITS:
                        self._units_since_yield += cost
            except StopIteration as done:
                result: T = done.value
                return result
