"""Runs long reads in slices, and bounds the memory of each caller's unfinished responses.

A long read is a generator (`Resumable`) that yields the cost of each step in work units. Reading `BYTES_PER_WORK_UNIT`
bytes costs one work unit, so this module also uses work units to estimate a read's memory.

Handlers run such a generator with `run_in_slices` if its result is small, and with `ReadPacer.run` if it builds a
response that may be large.
"""

import asyncio
from collections.abc import Callable
from contextlib import closing, suppress
from dataclasses import dataclass, field
from typing import Final, TypeVar
from weakref import WeakKeyDictionary

from kvstore.callers import Account, Reservation
from kvstore.state.errors import RequestRejected
from kvstore.state.resumable import BYTES_PER_WORK_UNIT, WORK_PER_ITERATION, Resumable

_SMALL_READ_UNITS: Final = (64 << 10) // BYTES_PER_WORK_UNIT  # a read up to this size is never restarted
# The *allowance*: the memory that one caller's unfinished reads may use together. It is 64 MiB, converted to work units
# because this module estimates a read's memory from the work that the read has done.
_READ_MEMORY_UNITS_MAX: Final = (64 << 20) // BYTES_PER_WORK_UNIT
_ALLOWANCE_DIVISOR: Final = 8  # the allowance is also limited to 1/8 of the node's memory limit

_CHEAP_UNITS: Final = 64  # the most work units that `result_if_cheap` spends

# `yield_to_requests` returns after this many event loop iterations or this much time, whichever comes first.
_YIELD_ITERATIONS: Final = 16
_YIELD_MAX_S: Final = 0.05

T = TypeVar("T")


class _ReadMemoryFull(Exception):
    """A read must start again later, because its caller or the node is short of memory."""


async def yield_to_requests() -> None:
    """Let the event loop run several iterations between two slices of long work.

    A request needs about a dozen iterations of the event loop to get from its socket to its response. If the loop ran
    only one iteration between slices, a lease renewal would wait for a dozen slices on every node that it passes
    through.
    """
    loop = asyncio.get_running_loop()
    deadline = loop.time() + _YIELD_MAX_S
    for _ in range(_YIELD_ITERATIONS):
        await asyncio.sleep(0)
        if loop.time() >= deadline:
            return


def result_if_cheap(dry_run: Resumable[int]) -> int | None:
    """Run a write's dry run without pausing, and return its result.

    Return None if the dry run needs more than `_CHEAP_UNITS` work units, or if it rejects the write.
    """
    units = 0
    with closing(dry_run):
        try:
            while units <= _CHEAP_UNITS:
                units += next(dry_run)
        except StopIteration as done:
            result: int = done.value
            return result
        except RequestRejected:
            return None
    return None


async def run_in_slices(work: Resumable[T], account: Account) -> T:
    """Run `work` to completion, pausing between slices, and return its result. Call this in a task of `account`."""
    units = 0
    with closing(work):
        try:
            while True:
                # Pause when the slice is over, or after a fixed number of work units. The second rule is needed for an
                # account that is exempt from charging, such as the node's own, because `is_slice_over` is never true
                # for it. Unlike the clock, work units are also deterministic.
                if units >= WORK_PER_ITERATION or account.is_slice_over():
                    units = 0
                    if account.is_exempt:
                        await yield_to_requests()
                    else:
                        await asyncio.sleep(0)
                units += next(work)
        except StopIteration as done:
            result: T = done.value
            return result


@dataclass(slots=True)
class _Allowance:
    """The memory allowance that one caller's unfinished reads share. See `ReadPacer.run`.

    A read's memory is estimated from the work that it has done, so the allowance is counted in work units. Each work
    unit stands for `BYTES_PER_WORK_UNIT` bytes.
    """

    units_max: int
    used_units: int = 0
    # Whether one read is currently allowed to exceed the allowance. `used_units` does not include that read.
    is_exceeded_by_one_read: bool = False
    restart_queue: asyncio.Lock = field(default_factory=asyncio.Lock)


class ReadPacer:
    """Limits how many large responses are built at the same time.

    A response cannot be sent until it is complete, so many half-built responses could fill the memory, with no way to
    free it by sending them.
    """

    def __init__(self) -> None:
        self._allowances: WeakKeyDictionary[object, _Allowance] = WeakKeyDictionary()  # by caller
        # `run` restarts a read if memory is short, and restarted reads run one at a time. Each takes three locks, in
        # this order: its connection's lock, its caller's lock (in `_Allowance`), and the lock that all callers share.
        self._connection_queues: WeakKeyDictionary[Account, asyncio.Lock] = WeakKeyDictionary()
        self._restart_queue = asyncio.Lock()

    async def run(self, start: Callable[[], Resumable[T]], account: Account) -> T:
        """Run the read that `start` creates, and charge `account` for the memory of the unfinished response.

        A caller's unfinished reads share a memory allowance. One read at a time may exceed the allowance. If a second
        read exceeds it, that read discards its partial response and restarts, by calling `start` again. A large read
        also restarts if the node is short of memory. Restarted reads run one at a time. The callers take turns, and so
        do the connections of each caller.
        """
        allowance = self._allowances.get(account.caller)
        if allowance is None:
            units_max = account.scheduler.memory_max // _ALLOWANCE_DIVISOR // BYTES_PER_WORK_UNIT
            allowance = _Allowance(min(units_max, _READ_MEMORY_UNITS_MAX))
            self._allowances[account.caller] = allowance

        await account.wait_until(account.can_build_response)
        with suppress(_ReadMemoryFull):
            return await run_in_slices(_counted(start(), account, allowance), account)

        async with self._connection_queues.setdefault(account, asyncio.Lock()):
            while True:
                # Wait for free memory before taking the shared locks, so that this wait does not block the other reads
                # that need those locks.
                await account.wait_until(account.can_build_large_response)
                async with allowance.restart_queue, self._restart_queue:
                    if account.can_build_large_response():
                        return await run_in_slices(_counted(start(), account, None), account)


def _counted(work: Resumable[T], account: Account, allowance: _Allowance | None) -> Resumable[T]:
    """Run `work`, and charge `account` for the memory that it uses. Its work units give an upper bound on that memory.

    `allowance` is the memory that the caller's unfinished reads share (see `ReadPacer.run`). Pass None for a read that
    has already been restarted, so that it is not restarted again.

    Raises:
        _ReadMemoryFull: If the read must start again.
    """
    units = 0
    shared_units = 0  # the work units that count against the allowance
    exceeded_allowance: _Allowance | None = None  # set once this is the one read that may exceed the allowance
    reservation = Reservation(account)
    try:
        while True:
            cost = next(work)
            units += cost
            # Cap the estimate, because a scan may read far more than a response can hold.
            reservation.set(min(units * BYTES_PER_WORK_UNIT, account.scheduler.memory_max // 4))

            may_restart = allowance is not None and units > _SMALL_READ_UNITS
            if may_restart and not account.can_build_large_response():
                raise _ReadMemoryFull

            if allowance is not None and exceeded_allowance is None:
                shared_units += cost
                allowance.used_units += cost
                if may_restart and allowance.used_units > allowance.units_max:
                    if allowance.is_exceeded_by_one_read:
                        raise _ReadMemoryFull

                    # One read at a time may exceed the caller's memory allowance. No other read is exceeding it, so
                    # this read may. From now on, its memory does not count against the allowance.
                    allowance.used_units -= shared_units
                    shared_units = 0
                    exceeded_allowance = allowance
                    allowance.is_exceeded_by_one_read = True
            yield cost
    except StopIteration as done:
        result: T = done.value
        return result
    finally:
        work.close()
        reservation.set(0)
        if allowance is not None:
            allowance.used_units -= shared_units
        if exceeded_allowance is not None:
            exceeded_allowance.is_exceeded_by_one_read = False
