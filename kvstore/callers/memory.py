"""Measures the process to find memory that no account has declared. `MemoryLimit` lowers its limit by that amount.

The accounts say who holds memory, but they are estimates. They miss copies, shared buffers, and free memory that the
allocator has not returned to the kernel.

The *growth* of the process is its resident size minus a *baseline*, which estimates the node's own memory. For example,
with 400 MiB resident and a baseline of 100 MiB, the growth is 300 MiB. If the accounts have declared 250 MiB, they have
*missed* 50 MiB.

The node's own memory can grow too. So the baseline rises slowly towards the resident size minus the declared memory,
which is 150 MiB in the example. But a rising baseline must not hide memory that callers have caused. So the baseline
stays where it is while two conditions hold: the growth exceeds half of the limit, and callers hold enough memory to be
a possible cause of the growth.
"""

import math
from collections.abc import Callable
from typing import Final, NamedTuple

from kvstore.callers.thresholds import PRESSURE

# The most memory that can be allocated between two measurements. The worst case is encoding the largest transaction.
_STEP_BYTES: Final = 48 << 20
# The baseline, which estimates the node's own memory, may rise by the memory limit divided by this number in each
# second. With a limit of 512 MiB, that is 2 MiB a second.
_BASELINE_RISE_S: Final = 256


class ProcessMemory(NamedTuple):
    """Functions that measure and shrink the memory of a process that runs nothing but one node."""

    resident_bytes: Callable[[], int]
    release: Callable[[], object]
    """Gives the allocator's free memory back to the kernel. It may do nothing if it was called recently."""


class MemoryGauge:
    """Compares the growth of a process with the memory that the accounts have declared.

    The *growth* is the resident size of the process minus the *baseline*, an estimate of the node's own memory.

    Attributes:
        usable_bytes: The limit, minus headroom for the memory that may be allocated before the next measurement.
        precision_bytes: How far the baseline may rise in a second. Also, `Account.hold` measures the process again once
            the declared memory has increased by more than this.
        missed_bytes: How far the growth exceeded the declared memory at the last measurement.
    """

    def __init__(self, limit: int, process: ProcessMemory | None, clock: Callable[[], float]) -> None:
        self._headroom_bytes = min(_STEP_BYTES, limit // 2) if process else 0
        self.usable_bytes = limit - self._headroom_bytes
        self.precision_bytes = limit // _BASELINE_RISE_S
        self.missed_bytes = 0
        self._limit = limit
        self._process = process
        self._clock = clock
        self._baseline = 0.0  # in bytes
        self._measured_at = -math.inf  # so that the first measurement may raise the baseline by any amount
        self._is_near_limit = False  # while this is set, the baseline does not rise

    def measure(self, held_bytes: int) -> None:
        """Update `missed_bytes`. `held_bytes` is the total that the accounts have declared."""
        if self._process is None:
            return
        now = self._clock()
        resident_bytes = self._process.resident_bytes()
        pressure_bytes = self._limit * PRESSURE
        if not self._is_near_limit:
            self._raise_baseline(towards=resident_bytes - held_bytes, elapsed_s=now - self._measured_at)
        self._measured_at = now

        if resident_bytes - self._baseline > pressure_bytes:  # some of the growth may be free memory in the allocator
            self._process.release()
            resident_bytes = self._process.resident_bytes()
        self._baseline = min(self._baseline, resident_bytes)  # the node's own memory cannot exceed the resident size

        growth = int(resident_bytes - self._baseline)
        may_be_due_to_callers = held_bytes > self._headroom_bytes / 2
        self._is_near_limit = growth > pressure_bytes and may_be_due_to_callers
        self.missed_bytes = max(0, growth - held_bytes)

    def _raise_baseline(self, *, towards: int, elapsed_s: float) -> None:
        """Raise the baseline towards the memory that no account has declared, by at most `precision_bytes` a second."""
        if towards > self._baseline:
            self._baseline = min(towards, self._baseline + self.precision_bytes * elapsed_s)
