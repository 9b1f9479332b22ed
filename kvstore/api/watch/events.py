"""Building blocks of the hub that matches changes to watches: limits, filters, event encoding, history cache.

Each event is encoded once, as a `WatchResponse` that contains nothing else. Protobuf parsers merge concatenated
messages, so a response is built by joining an encoded header and any number of encoded events.
"""

from collections import deque
from dataclasses import dataclass, field
from typing import NamedTuple

from kvstore.api.backend import StateBackend
from kvstore.state import Store
from kvstore.state.records import as_field_3, varint
from kvstore.state.rows import Change
from kvstore.state.validation import Interval


@dataclass(frozen=True, slots=True, kw_only=True)
class WatchLimits:
    """Limits on a node's watches. They are not replicated and may differ between nodes."""

    watches_max: int = 100_000
    unread_max: int = 1024
    """Unsent control responses (created, canceled, progress) at which a stream stops reading requests."""
    response_bytes_max: int = 64 << 10
    """Soft limit on a response: it ends with the revision that reaches this size."""
    fragment_bytes_max: int = 2 << 20
    """Fragment size for watches that enable fragmentation. A fragment always holds at least one event."""
    inbox_bytes_max: int = 32 << 20
    """Memory for applied changes that have not been matched to watches yet."""
    feed_bytes_max: int = 32 << 20
    """Memory for matched events that are kept for slow watches."""
    revision_bytes_max: int = 64 << 20
    """A watch is canceled at a revision whose matching events exceed this size, because a revision is sent whole."""
    page_rows_max: int = 1000
    page_bytes_max: int = 1 << 20
    pages_max: int = 8
    """Number of cached history pages."""
    step_matches_max: int = 1000
    """Events matched, and watches scheduled, in one step of the hub."""
    step_responses_max: int = 64


class Selection(NamedTuple):
    """A watch's key range, filters and `prev_kv` option. Watches with equal selections share encoded events."""

    keys: Interval
    puts: bool = True
    deletes: bool = True
    prev_kv: bool = False

    def matches(self, change: Change) -> bool:
        """Return whether `change` is in the key range and passes the filters."""
        start, end = self.keys
        if change.key < start or (end is not None and change.key >= end):
            return False
        return self.puts if change.version else self.deletes


class Event:
    """A change with its cached encodings, with and without the previous value."""

    __slots__ = ("_plain", "_with_previous", "change")

    def __init__(self, change: Change) -> None:
        self.change = change
        self._plain: bytes | None = None
        self._with_previous: bytes | None = None

    def encode(self, store: Store, *, prev_kv: bool) -> bytes:
        """Return an encoded `WatchResponse` that contains only this event."""
        if prev_kv and self.change.previous:
            if self._with_previous is None:
                self._with_previous = self._encode(store.previous_record(self.change))
            return self._with_previous
        if self._plain is None:
            self._plain = self._encode(b"")
        return self._plain

    def _encode(self, previous: bytes) -> bytes:
        event = (b"" if self.change.version else b"\x08\x01") + self.change.record + (previous and as_field_3(previous))
        return b"\x5a" + varint(len(event)) + event


@dataclass(slots=True)
class PartialRevision:
    """The events that one watch has collected from a revision that takes several steps to replay."""

    next_row: int = 0
    encoded: list[bytes] = field(default_factory=list)
    size_bytes: int = 0

    def take(self) -> list[bytes]:
        """Remove and return the events."""
        encoded, self.encoded, self.size_bytes = self.encoded, [], 0
        return encoded


class Page(NamedTuple):
    """The changes from position `start` up to `end`. A position is (revision, row); row 0 starts the revision."""

    start: tuple[int, int]
    end: tuple[int, int]
    events: list[Event]


class HistoryCache:
    """Recently read pages of MVCC history, shared by the watches that are catching up."""

    def __init__(self, backend: StateBackend, limits: WatchLimits) -> None:
        self._backend = backend
        self._limits = limits
        self._pages: deque[Page] = deque(maxlen=limits.pages_max)
        self._encoded_bytes = 0

    def charge(self, size_bytes: int) -> None:
        """Account for encoded previous values, which cached events keep, and empty the cache if they add up."""
        self._encoded_bytes += size_bytes
        if self._encoded_bytes > self._limits.feed_bytes_max:
            self._pages.clear()
            self._encoded_bytes = 0

    def page(self, revision: int, row: int) -> Page:
        """Return a page that contains the given position, which must have been applied.

        Raises:
            Compacted: If the position is compacted and not cached.
        """
        for page in self._pages:
            if page.start <= (revision, row) < page.end:
                return page
        changes = self._backend.store.changes(
            from_revision=revision,
            from_row=row,
            rows_max=self._limits.page_rows_max,
            bytes_max=self._limits.page_bytes_max,
        )
        if not changes:  # the store's initial revision has no changes
            return Page((revision, row), (revision + 1, 0), [])
        page = Page(
            (revision, row), self._backend.store.position_after(changes[-1]), [Event(change) for change in changes]
        )
        self._pages.append(page)
        return page
