"""Corrects what callers are counted to hold by what the process really holds.

The accounts say who holds memory, but they are estimates. They miss copies, the buffers that callers share, and what
the allocator has not returned. So the process is measured too, and whatever it has grown beyond the accounts is taken
off what they may hold. The growth is measured from a *baseline*: the node's own memory. That is unknown, so the
baseline follows the uncounted memory, but slowly, and not at all while callers are near the limit.
"""

import math
from collections.abc import Callable
from typing import Final, NamedTuple

_STEP_BYTES: Final = 48 << 20  # what one step can allocate between two measurements: encoding the largest transaction
_STEP_FROM_BYTES: Final = 64 << 20  # the headroom for that comes only from the part of the limit above this size
_FLOOR_DIVISOR: Final = 4  # callers may always hold this fraction, in case it is the node's own memory that has grown
_IDLE_DIVISOR: Final = 16  # callers that hold less than this fraction do not explain the growth
_BASELINE_RISE_S: Final = 256.0  # the baseline needs this long to rise by the size of the limit
_RELEASE_TIME_DIVISOR: Final = 10  # at most this fraction of the time goes to releasing memory


class ProcessMemory(NamedTuple):
    """Access to the memory of a process that runs nothing but one node."""

    resident_bytes: Callable[[], int]
    release: Callable[[], object]
    """Returns the allocator's free memory to the kernel."""


class MemoryGauge:
    """Turns a limit on the growth of a process into a limit on the accounts."""

    def __init__(self, limit: int, process: ProcessMemory | None, clock: Callable[[], float]) -> None:
        self.usable_bytes = limit - max(limit // 8, min(_STEP_BYTES, limit - _STEP_FROM_BYTES))
        """The limit, less the headroom for the next step."""
        self._limit = limit
        self._process = process
        self._clock = clock
        self._baseline = 0.0
        self._measured_at = self._release_at = -math.inf
        self._is_near_limit = False

    def measure(self, held_bytes: int) -> int:
        """Return how much the accounts may hold in all, given that they hold `held_bytes` now."""
        limit = self._limit
        if self._process is None:
            return self.usable_bytes
        now, resident = self._clock(), self._process.resident_bytes()
        if not self._is_near_limit:
            highest = self._baseline + limit * (now - self._measured_at) / _BASELINE_RISE_S
            self._baseline = max(self._baseline, min(highest, resident - held_bytes))
        if resident - self._baseline > limit / 2 and now >= self._release_at:
            self._process.release()
            self._release_at = now + _RELEASE_TIME_DIVISOR * (self._clock() - now)
            resident = self._process.resident_bytes()
        self._baseline, self._measured_at = min(self._baseline, resident), now
        growth = int(resident - self._baseline)
        self._is_near_limit = growth > limit / 2 and held_bytes > limit // _IDLE_DIVISOR
        return max(self.usable_bytes - max(0, growth - held_bytes), limit // _FLOOR_DIVISOR)
