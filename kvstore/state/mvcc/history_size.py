"""The size of the history, by the revision whose compaction frees it.

A row becomes history when a later one supersedes it, and a tombstone at once. The key index sees both happen, also
while it is loaded, so it does the counting and nothing is stored. Like garbage collection, the count is local to a
replica: no command's result may depend on it.
"""

from bisect import bisect_left, bisect_right
from typing import Final

ROW_OVERHEAD_BYTES: Final = 120
"""About the least that a row takes in the file, apart from its key, which it holds twice, and its value."""

_RESOLUTION: Final = 1024  # a size is exact to about this fraction of the whole


class HistorySize:
    """A running total of bytes, with a bounded number of *marks* that record it at past revisions.

    Attributes:
        total_bytes: All bytes ever added, including those that have been garbage-collected.
        next_mark_bytes: `mark` must be called once `total_bytes` reaches this value.
    """

    def __init__(self) -> None:
        self.total_bytes = 0
        self.next_mark_bytes = 0
        # The first mark is where garbage collection has got to.
        self._revisions = [0]
        self._totals = [0]

    def add(self, size_bytes: int, revision: int) -> None:
        """Count bytes that a compaction at `revision` frees. Revisions must not decrease."""
        self.total_bytes += size_bytes
        if self.total_bytes >= self.next_mark_bytes:
            self.mark(revision)

    def mark(self, revision: int) -> None:
        """Record that a compaction at `revision` frees all that has been counted."""
        self._revisions.append(revision)
        self._totals.append(self.total_bytes)
        self.next_mark_bytes = self.total_bytes + (self.total_bytes - self._totals[0]) // _RESOLUTION

    def on_collected(self, revision: int) -> None:
        """Stop counting the history that a compaction at `revision` frees, because it has been deleted."""
        index = self._last_mark(revision)
        del self._revisions[:index]
        del self._totals[:index]

    @property
    def stored_bytes(self) -> int:
        """The size of the history that garbage collection has not deleted, whether compacted or not."""
        return self.total_bytes - self._totals[0]

    def kept_bytes(self, revision: int) -> int:
        """Return the size of the history that a compaction at `revision` keeps."""
        return self.total_bytes - self._totals[self._last_mark(revision)]

    def garbage_bytes(self, revision: int) -> int:
        """Return how much a compaction at `revision` frees and garbage collection has yet to delete."""
        return self._totals[self._last_mark(revision)] - self._totals[0]

    def revision_keeping(self, size_bytes: float) -> int:
        """Return about the oldest revision whose compaction keeps at most `size_bytes`."""
        index = bisect_left(self._totals, self.total_bytes - size_bytes)
        return self._revisions[min(index, len(self._revisions) - 1)]

    def _last_mark(self, revision: int) -> int:
        return max(bisect_right(self._revisions, revision) - 1, 0)
