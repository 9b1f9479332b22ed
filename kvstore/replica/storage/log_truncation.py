"""Log truncation policy: retain the newest decided slots, up to a count and a size.

A lagging follower catches up from the retained slots, or needs a snapshot if it is further behind. The log is truncated
a segment of slots at a time, so that truncation costs only an occasional disk sync.

A *segment* is a run of consecutive slots, and exists only in this module's accounting. `DiskScheduler` reports the
applied slots, and has the log truncated to `LogRetention.first_slot`.
"""

from collections import deque
from typing import NamedTuple

from kvstore.paxos.types import Slot

_SEGMENTS_PER_LOG = 32  # approximate number of segments in a full log
_PINNED_FACTOR = 16  # the log may exceed its limits by this factor for a peer that is fetching a snapshot


class _Segment(NamedTuple):
    """The slots from the end of the previous segment up to `end`, which is exclusive."""

    end: Slot
    size_bytes: int


class _Pin(NamedTuple):
    """A request to retain the log from `slot` on. See `LogRetention.pin`."""

    slot: Slot
    extra_bytes_max: int


class LogRetention:
    """Computes `first_slot`, the oldest slot that the log must retain. It never decreases.

    At start-up the log holds the applied slots in [`first_slot`, `applied_end`). Only their total size, `log_bytes`, is
    known, so they are assumed to be equally large.
    """

    def __init__(self, *, slots_max: int, bytes_max: int, first_slot: Slot, applied_end: Slot, log_bytes: int) -> None:
        assert slots_max >= _SEGMENTS_PER_LOG, f"slots_max is {slots_max}, the minimum is {_SEGMENTS_PER_LOG}"
        self._slots_max = slots_max
        self._bytes_max = bytes_max
        self.first_slot = first_slot

        slot_count = applied_end - first_slot
        self._segments: deque[_Segment] = deque()  # the full segments, oldest first
        for number in range(1, _SEGMENTS_PER_LOG + 1):
            end = Slot(first_slot + slot_count * number // _SEGMENTS_PER_LOG)
            self._segments.append(_Segment(end, log_bytes // _SEGMENTS_PER_LOG))
        self._retained_bytes = sum(segment.size_bytes for segment in self._segments)
        # The first slot and the size of the segment that is still being filled.
        self._open_segment_start = applied_end
        self._open_segment_bytes = 0
        self._pins: dict[object, _Pin] = {}  # by owner

    def on_applied(self, applied_end: Slot, *, size_bytes: int) -> None:
        """Account for newly applied slots below `applied_end`, whose values total `size_bytes`."""
        self._open_segment_bytes += size_bytes
        self._retained_bytes += size_bytes
        slots = applied_end - self._open_segment_start
        has_enough_slots = slots >= self._slots_max // _SEGMENTS_PER_LOG
        if has_enough_slots or self._open_segment_bytes >= self._bytes_max // _SEGMENTS_PER_LOG:
            self._segments.append(_Segment(applied_end, self._open_segment_bytes))
            self._open_segment_start = applied_end
            self._open_segment_bytes = 0

        while len(self._segments) > 1 and self._exceeds_limits(applied_end):
            oldest = self._segments.popleft()
            self.first_slot = oldest.end
            self._retained_bytes -= oldest.size_bytes

    def pin(self, owner: object, slot: Slot, *, extra_bytes_max: int) -> None:
        """Retain the log from `slot` on, for a peer that is fetching a snapshot of the slots below `slot`.

        The pinned slots are truncated anyway if the log would exceed its size limit by more than `extra_bytes_max`, or
        would grow beyond `_PINNED_FACTOR` times either of its limits.
        """
        allowed_bytes = min(extra_bytes_max, (_PINNED_FACTOR - 1) * self._bytes_max)
        self._pins[owner] = _Pin(slot, max(0, allowed_bytes))

    def unpin(self, owner: object) -> None:
        """Release the pin of `owner`, if it has one."""
        self._pins.pop(owner, None)

    def on_snapshot_installed(self, applied_end: Slot) -> None:
        """Restart the accounting after a snapshot replaced all slots below `applied_end`."""
        self._segments.clear()
        self._retained_bytes = 0
        self._open_segment_bytes = 0
        self.first_slot = applied_end
        self._open_segment_start = applied_end

    def _exceeds_limits(self, applied_end: Slot) -> bool:
        """Return whether the log is too large. The limits are higher while the oldest segment is pinned."""
        slots_max = self._slots_max
        bytes_max = self._bytes_max
        pins = [pin for pin in self._pins.values() if self.first_slot <= pin.slot < self._segments[0].end]
        if pins:
            slots_max *= _PINNED_FACTOR
            bytes_max += max(pin.extra_bytes_max for pin in pins)
        return self._retained_bytes > bytes_max or applied_end - self.first_slot > slots_max
