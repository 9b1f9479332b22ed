"""Log truncation policy: retain the newest decided slots, up to a count and a size.

A lagging follower catches up from the retained slots, or needs a snapshot if it is further behind. The log is truncated
a segment of slots at a time, so that truncation costs only an occasional disk sync.
"""

from collections import deque
from typing import NamedTuple

from kvstore.paxos.types import Slot

_SEGMENTS = 32  # approximate number of segments in a full log
_PINNED_FACTOR = 16  # the log may exceed its limits by this factor for a peer that is fetching a snapshot


class _Segment(NamedTuple):
    end: Slot
    size_bytes: int


class LogRetention:
    """Computes `first_slot`, which is the oldest slot that the log must retain and never decreases.

    At start-up the log holds the applied slots in [`first_slot`, `applied_end`). Only their total size, `log_bytes`, is
    known, so they are assumed to be equally large.
    """

    def __init__(self, *, slots_max: int, bytes_max: int, first_slot: Slot, applied_end: Slot, log_bytes: int) -> None:
        assert slots_max >= _SEGMENTS, f"slots_max is {slots_max}, the minimum is {_SEGMENTS}"
        self._slots_max = slots_max
        self._bytes_max = bytes_max
        self.first_slot = first_slot
        slots = applied_end - first_slot
        self._segments = deque(
            _Segment(Slot(first_slot + slots * n // _SEGMENTS), log_bytes // _SEGMENTS) for n in range(1, _SEGMENTS + 1)
        )
        self._bytes = sum(size for _, size in self._segments)
        self._segment_start = applied_end
        self._segment_bytes = 0
        self._pins: dict[object, tuple[Slot, int]] = {}

    def on_applied(self, applied_end: Slot, *, size_bytes: int) -> None:
        """Account for newly applied slots below `applied_end`, whose values total `size_bytes`."""
        self._segment_bytes += size_bytes
        self._bytes += size_bytes
        slots = applied_end - self._segment_start
        if slots >= self._slots_max // _SEGMENTS or self._segment_bytes >= self._bytes_max // _SEGMENTS:
            self._segments.append(_Segment(applied_end, self._segment_bytes))
            self._segment_start = applied_end
            self._segment_bytes = 0
        while len(self._segments) > 1 and self._exceeds_limits(applied_end):
            self.first_slot, size = self._segments.popleft()
            self._bytes -= size

    def pin(self, owner: object, slot: Slot, *, extra_bytes_max: int) -> None:
        """Retain the log from `slot` on for a peer that is fetching a snapshot ending there.

        The pin gives way if the log would exceed its size limit by more than `extra_bytes_max`.
        """
        self._pins[owner] = slot, max(0, min(extra_bytes_max, (_PINNED_FACTOR - 1) * self._bytes_max))

    def unpin(self, owner: object) -> None:
        """Release the pin of `owner`, if it has one."""
        self._pins.pop(owner, None)

    def on_snapshot_installed(self, applied_end: Slot) -> None:
        """Restart the accounting after a snapshot replaced all slots below `applied_end`."""
        self._segments.clear()
        self._bytes = self._segment_bytes = 0
        self.first_slot = self._segment_start = applied_end

    def _exceeds_limits(self, applied_end: Slot) -> bool:
        """Return whether the log is too large, given the pins on its oldest segment."""
        extras = [extra for slot, extra in self._pins.values() if self.first_slot <= slot < self._segments[0].end]
        slots_max = self._slots_max * (_PINNED_FACTOR if extras else 1)
        return self._bytes > self._bytes_max + max(extras, default=0) or applied_end - self.first_slot > slots_max
