"""The past, for watches that begin there or have fallen behind: read by pages, shared by those who come at one time."""

from collections import deque
from dataclasses import dataclass, field
from typing import NamedTuple

from kvstore.api.port import StatePort
from kvstore.api.watch.events import Event
from kvstore.api.watch.limits import WatchLimits

__all__ = ["History", "Page", "PartialRevision"]


@dataclass(slots=True)
class PartialRevision:
    """The events that one watch has collected from a revision that takes several steps to replay."""

    next_row: int = 0
    encoded: list[bytes] = field(default_factory=list)


class Page(NamedTuple):
    """The changes from position `start` up to `end`. A position is (revision, row); row 0 starts the revision."""

    start: tuple[int, int]
    end: tuple[int, int]
    events: list[Event]


class History:
    def __init__(self, port: StatePort, limits: WatchLimits) -> None:
        self._port = port
        self._limits = limits
        self._pages: deque[Page] = deque(maxlen=limits.pages_max)

    def page(self, revision: int, row: int) -> Page:
        """A page that holds this position, which was applied. Raises Compacted."""
        for page in self._pages:
            if page.start <= (revision, row) < page.end:
                return page
        changes = self._port.store.changes(
            from_revision=revision,
            from_row=row,
            rows_max=self._limits.page_rows_max,
            bytes_max=self._limits.page_bytes_max,
        )
        if not changes:  # the store's first revision, in which nothing has happened
            return Page((revision, row), (revision + 1, 0), [])
        page = Page(
            (revision, row), self._port.store.position_after(changes[-1]), [Event(change) for change in changes]
        )
        self._pages.append(page)
        return page
