"""How much of the decided log is kept: the newest slots, up to a number and a size.

They are what a replica that was away for a while can still learn slot by slot; whoever needs older ones gets a
snapshot. The log shrinks by whole runs of slots, so that cutting it costs one commit now and then.
"""

from collections import deque

from kvstore.paxos.types import Slot

__all__ = ["LOG_BYTES_MAX", "LOG_SLOTS_MAX", "LogRetention"]

LOG_SLOTS_MAX = 10_000
LOG_BYTES_MAX = 32 << 20

_SEGMENTS = 32
"""In how many runs the retained slots lie, roughly: a cut drops one."""

_PINNED_FACTOR = 16


class LogRetention:
    """Says where the log may begin.

    ``end`` is where the applied slots end, ``first_slot`` where the log begins, ``bytes_kept`` how large it is. How the
    bytes of what was there before are spread is not known: evenly, as far as this goes.
    """

    def __init__(self, *, slots_max: int, bytes_max: int, first_slot: Slot, end: Slot, log_bytes: int) -> None:
        assert slots_max >= _SEGMENTS, f"{slots_max} slots are fewer than {_SEGMENTS} runs"
        self._slots_max = slots_max
        self._bytes_max = bytes_max
        self.first_slot = first_slot
        """Where the log may begin. It never goes back."""
        self._segments: deque[tuple[Slot, int]] = deque()
        """Where each run ends, and its bytes; they follow each other from ``first_slot`` on."""
        slots = end - first_slot
        self._segments += [
            (Slot(first_slot + slots * n // _SEGMENTS), log_bytes // _SEGMENTS) for n in range(1, _SEGMENTS + 1)
        ]
        self._bytes = sum(size for _, size in self._segments)
        self._segment_start = end
        self._segment_bytes = 0
        self._pinned_slot: Slot | None = None

    def on_applied(self, end: Slot, *, size_bytes: int) -> None:
        """Slots up to ``end`` were applied; their values have so many bytes together."""
        self._segment_bytes += size_bytes
        self._bytes += size_bytes
        if (
            end - self._segment_start >= self._slots_max // _SEGMENTS
            or self._segment_bytes >= self._bytes_max // _SEGMENTS
        ):
            self._segments.append((end, self._segment_bytes))
            self._segment_start, self._segment_bytes = end, 0
        while len(self._segments) > 1 and self._exceeds_limits(end):
            self.first_slot, size = self._segments.popleft()
            self._bytes -= size

    def pin(self, slot: Slot | None) -> None:
        """Somebody gets a snapshot that ends at ``slot`` and will want what follows; None: nobody does any more.

        It is kept beyond the limits, up to a multiple of them.
        """
        self._pinned_slot = slot

    def on_snapshot_installed(self, end: Slot) -> None:
        """A snapshot took the place of all slots below ``end``."""
        self._segments.clear()
        self._bytes = self._segment_bytes = 0
        self.first_slot = self._segment_start = end

    def _exceeds_limits(self, end: Slot) -> bool:
        is_pinned = self._pinned_slot is not None and self._segments[0][0] > self._pinned_slot
        factor = _PINNED_FACTOR if is_pinned else 1
        return self._bytes > factor * self._bytes_max or end - self.first_slot > factor * self._slots_max
