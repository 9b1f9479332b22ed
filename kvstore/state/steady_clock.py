"""The steady clock, on which the delays and claims of jobs are measured.

It starts at the Unix time and then counts elapsed time, so setting a wall clock does not move it. Unlike the lease
clock it also counts outages, and needs no ticks. A leader normally writes its own reading into each batch (see
`kvstore.replica.steady_time`). One that has just started has none, and the time since the previous batch is then taken
from the other clocks in the two batches.
"""

import sqlite3
from typing import Final, NamedTuple, Self

from kvproto.command_pb2 import Origin

from kvstore.state.database.tables import META, read_meta_value

PLAUSIBLE_FROM_MS: Final = 1_767_225_600_000
"""The start of 2026. An earlier Unix time is from a clock that was never set."""

_TIME_MAX_MS: Final = 9 * 10**14  # with the longest delay, this still has the 15 digits of a job's key
_ROW: Final = "steady_clock"


class SteadyReading(NamedTuple):
    """The steady clock at the latest batch, and what that batch says about other clocks (see `Origin`)."""

    now_ms: int = 0
    time_ms: int = 0
    uptime_ms: int = 0
    boot_id: int = 0

    @classmethod
    def load(cls, connection: sqlite3.Connection, *, time_ms: int) -> Self:
        """Read the stored clock. A database without one has its jobs on Unix time, which was last `time_ms`."""
        text = read_meta_value(connection, _ROW)
        return cls(*map(int, text.split())) if text else cls(time_ms, time_ms)

    def save(self, connection: sqlite3.Connection) -> None:
        """Store the clock."""
        META.write(connection, [(_ROW, " ".join(map(str, self)))])

    def is_same_boot(self, origin: Origin) -> bool:
        """Return whether a sole voter's monotonic clock measures the time from this reading to `origin`."""
        return origin.boot_id == self.boot_id and 0 < self.uptime_ms <= origin.uptime_ms

    def estimate_ms(self, origin: Origin) -> int:
        """Return the steady time at `origin`, judging by its other clocks."""
        if self.is_same_boot(origin):
            return self.now_ms + origin.uptime_ms - self.uptime_ms
        if not self.now_ms:
            return origin.time_ms
        if self.time_ms < PLAUSIBLE_FROM_MS:
            return self.now_ms
        return self.now_ms + max(0, origin.time_ms - self.time_ms)

    def advanced(self, origin: Origin) -> "SteadyReading":
        """Return the reading at the next batch."""
        now_ms = min(max(self.now_ms, origin.steady_ms or self.estimate_ms(origin)), _TIME_MAX_MS)
        return SteadyReading(now_ms, origin.time_ms, origin.uptime_ms, origin.boot_id)
