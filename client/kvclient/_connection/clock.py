"""The client's monotonic clock.

An application's tests often freeze `time.monotonic`, which would make every timeout infinite. So the client reads the
system's clock through `time.clock_gettime` where that function exists.
"""

import time
from collections.abc import Callable
from functools import partial

monotonic: Callable[[], float] = (
    partial(time.clock_gettime, time.CLOCK_MONOTONIC) if hasattr(time, "clock_gettime") else time.monotonic
)
