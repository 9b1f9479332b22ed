"""Finds the recorded times that may come from a clock that was ahead.

When a clock is corrected, the log shows that the time was set back. The log does not show since when the clock had been
ahead, but the forward jump has left a gap between two recorded times. For example, the times 09:58, 09:59, 11:00 and
11:01 are recorded, and the clock is then set back to 10:02. It had been at least 59 minutes ahead. Only the gap before
11:00 is long enough to hold such a jump, so the first two times are right.

A pause in the writes looks like a jump, so every time after the first long gap is in doubt. If no gap is long enough,
or the first long gap is far longer than the jump, nothing shows where the jump was. The clock may then have been ahead
from the beginning, or may have drifted, so all times are in doubt.
"""

from math import inf
from typing import Final

SET_BACK_MIN_MS: Final = 60_000
"""The cluster's time is set back only if it is more than this far ahead of the voters' clocks."""

_ROUNDING_MS: Final = 1000  # the times come from several clocks, which may differ by this much


class JumpFinder:
    """Takes the times that were recorded before a clock was set back, in order.

    Each time has a *position* that never decreases, such as a revision or a slot.
    """

    def __init__(self) -> None:
        self.peak_ms = 0  # the latest time so far
        self._gaps: list[tuple[int, int]] = []  # the length and position of each gap that exceeds all earlier gaps

    def add(self, time_ms: int, position: int) -> None:
        """Take the next time. A time of 0 is unknown, and is ignored."""
        gap_ms = time_ms - self.peak_ms
        if self.peak_ms and gap_ms > (self._gaps[-1][0] if self._gaps else 0):
            self._gaps.append((gap_ms, position))
        self.peak_ms = max(self.peak_ms, time_ms)

    def first_in_doubt(self, corrected_ms: int, *, error_min_ms: int = SET_BACK_MIN_MS) -> int | None:
        """Return the first position whose time may be too late: 0 if all may be, and None if none is.

        Args:
            corrected_ms: The time to which the clock was set back.
            error_min_ms: The clock is known to have been at least this far ahead.
        """
        jump_ms = max(self.peak_ms - corrected_ms, error_min_ms) - _ROUNDING_MS
        gap_ms, position = next((gap for gap in self._gaps if gap[0] >= jump_ms), (inf, None))
        if self.peak_ms <= corrected_ms:  # no time is visibly wrong, so the jump may have followed the last of them
            return position
        return position if gap_ms <= 2 * jump_ms else 0
