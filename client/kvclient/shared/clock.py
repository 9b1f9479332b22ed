"""The client's monotonic clocks.

An application's tests often freeze `time.monotonic`, which would make every timeout infinite. So the client reads the
system's clock through `time.clock_gettime` where that function exists.
"""

import sys
import time
from collections.abc import Callable
from functools import partial
from typing import Final

monotonic: Callable[[], float] = (
    partial(time.clock_gettime, time.CLOCK_MONOTONIC) if hasattr(time, "clock_gettime") else time.monotonic
)

# Leases and retry sessions can expire while this machine is suspended, so their age is measured on a clock that
# includes the time spent in suspension. CLOCK_BOOTTIME includes it on Linux, and CLOCK_MONOTONIC on macOS.
# `time.monotonic` includes it only on Windows.
_CLOCK_NAME: Final = "CLOCK_MONOTONIC" if sys.platform == "darwin" else "CLOCK_BOOTTIME"
_CLOCK_ID: Final = getattr(time, _CLOCK_NAME, None)
since_boot: Callable[[], float] = time.monotonic if _CLOCK_ID is None else partial(time.clock_gettime, _CLOCK_ID)


def remaining_s(deadline: float, now: float) -> float:
    """Return the time until `deadline`, but at least 1 ms so that it is a valid timeout."""
    return max(0.001, deadline - now)
