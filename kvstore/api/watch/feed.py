"""The newest events of one selection, for all watches that want them: each reads on from where it is.

A feed does not know how far its watches are, only which of them wait for the next event. What no watch may need any
more, or what takes too much room, is forgotten from the beginning; a watch that was not there yet finds it in the
history of the store.
"""

from bisect import bisect_left, bisect_right
from typing import TYPE_CHECKING

from kvstore.api.watch.events import Selection

if TYPE_CHECKING:
    from kvstore.api.watch.stream import Watch

__all__ = ["Feed"]


class Feed:
    """It has every event from ``start_revision`` on."""

    __slots__ = ("_encoded", "_revisions", "selection", "start_revision", "waiting", "watches")

    def __init__(self, selection: Selection, *, start_revision: int) -> None:
        self.selection = selection
        self.start_revision = start_revision
        self.watches = 0
        """How many read it; without any it is dropped."""
        self.waiting: dict[Watch, None] = {}
        """Those that have read all there is."""
        self._revisions: list[int] = []
        self._encoded: list[bytes] = []

    def add(self, revision: int, encoded: bytes) -> None:
        self._revisions.append(revision)
        self._encoded.append(encoded)

    def since(self, revision: int, *, until: int, bytes_max: int) -> tuple[list[bytes], int | None]:
        """The events from `revision` through `until`, and the revision to go on from; None: that is all there is.

        It ends with the revision in which ``bytes_max`` is reached. A revision is never divided.
        """
        assert revision >= self.start_revision, f"events from {self.start_revision} on, not from {revision}"
        revisions = self._revisions
        start = bisect_left(revisions, revision)
        end = bisect_right(revisions, until)
        size = 0
        for index in range(start, end):
            size += len(self._encoded[index])
            if size >= bytes_max:
                stop = bisect_right(revisions, revisions[index])
                return self._encoded[start:stop], revisions[stop] if stop < end else None
        return self._encoded[start:end], None

    def wake(self, *, revision: int) -> list["Watch"]:
        """Those that waited, which have everything before this revision. They wait no more."""
        woken = list(self.waiting)
        self.waiting.clear()
        for watch in woken:
            watch.next_revision = max(watch.next_revision, revision)
        return woken

    def forget(self, *, before: int) -> None:
        """Drops the events of the revisions below ``before``."""
        if before > self.start_revision:
            end = bisect_left(self._revisions, before)
            del self._revisions[:end]
            del self._encoded[:end]
            self.start_revision = before
