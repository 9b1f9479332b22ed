"""Estimates how many bytes of history a compaction at a given revision would free.

A *row* is one change of a key. A row counts as history once a later row of its key supersedes it. A tombstone (the row
of a deletion) counts as soon as it is written. The key index reports both events. The index reports them again while it
is loaded from the database, so the count need not be stored.

Like garbage collection, the count is local to a replica: no command's result may depend on it.
"""

from bisect import bisect_left, bisect_right
from typing import Final

ROW_OVERHEAD_BYTES: Final = 120
"""The approximate minimum size of a row in the file, excluding its value and the two copies of its key."""

_RESOLUTION: Final = 1024  # a new mark is due when the stored history has grown by 1 / _RESOLUTION


class HistorySize:
    """A running total of history bytes, with a bounded number of *marks* that record the total at past revisions.

    For example, suppose that the total is 500 bytes, and a mark says that it was 200 bytes at revision 10. A compaction
    at revision 10 then frees 200 bytes and keeps 300. For a revision between two marks, the earlier mark is used.

    Attributes:
        total_bytes: All bytes ever added, including those that have been garbage-collected.
        next_mark_bytes: `mark` must be called once `total_bytes` reaches this value.
    """

    def __init__(self) -> None:
        self.total_bytes = 0
        self.next_mark_bytes = 0
        # The marks, as two parallel lists: at revision `_revisions[i]`, `total_bytes` was `_totals[i]`. Garbage
        # collection has deleted all history up to the first mark.
        self._revisions = [0]
        self._totals = [0]
        self._collected_bytes = 0  # the part of `total_bytes` that garbage collection has deleted

    def add(self, size_bytes: int, revision: int) -> None:
        """Add `size_bytes` to the total, for rows that began to count as history at `revision`.

        `revision` must not decrease from one call to the next.
        """
        self.total_bytes += size_bytes
        if self.total_bytes >= self.next_mark_bytes:
            self.mark(revision)

    def mark(self, revision: int) -> None:
        """Record the current `total_bytes` as the total at `revision`."""
        self._revisions.append(revision)
        self._totals.append(self.total_bytes)
        self.next_mark_bytes = self.total_bytes + (self.total_bytes - self._totals[0]) // _RESOLUTION

    def on_collected(self, revision: int) -> None:
        """Stop counting the history up to `revision`, because garbage collection has deleted it."""
        index = self._last_mark(revision)
        del self._revisions[:index]
        del self._totals[:index]
        # `on_deleted` may already have reported some of the history after `revision`.
        self._collected_bytes = max(self._collected_bytes, self._totals[0])

    def on_deleted(self, size_bytes: int, revision: int) -> None:
        """Record that garbage collection has deleted `size_bytes` of the history up to `revision`.

        More of that history may remain. `on_collected` is called once all of it has been deleted.
        """
        # The marks are approximate, so without this limit `garbage_bytes` could become negative.
        self._collected_bytes = min(self._collected_bytes + size_bytes, self._totals[self._last_mark(revision)])

    @property
    def stored_bytes(self) -> int:
        """The size of the history that garbage collection has not deleted, whether compacted or not."""
        return self.total_bytes - self._collected_bytes

    def kept_bytes(self, revision: int) -> int:
        """Return the size of the history that a compaction at `revision` keeps."""
        return self.total_bytes - self._totals[self._last_mark(revision)]

    def garbage_bytes(self, revision: int) -> int:
        """Return the size of the history up to `revision` that garbage collection has not deleted yet."""
        return self._totals[self._last_mark(revision)] - self._collected_bytes

    def revision_keeping(self, size_bytes: float) -> int:
        """Return an estimate of the oldest revision at which a compaction keeps at most `size_bytes` of history."""
        index = bisect_left(self._totals, self.total_bytes - size_bytes)
        return self._revisions[min(index, len(self._revisions) - 1)]

    def _last_mark(self, revision: int) -> int:
        """Return the index of the last mark at or before `revision`, or 0 if there is none."""
        return max(bisect_right(self._revisions, revision) - 1, 0)
