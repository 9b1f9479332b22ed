"""Building blocks of `kvstore.api.watch.hub`, which matches changes to watches: limits, filters, encoding and a cache.

Each event is encoded as a `WatchResponse` that contains nothing else. Protobuf parsers merge concatenated messages, so
a response is built by joining an encoded header and any number of encoded events.

The hub works in *steps* of bounded length, between which the node serves other requests.

A `Change` is one row of the MVCC history. Its `version` is 0 for a deletion. Its `record` is the `KeyValue`, already
encoded as the field `Event.kv`.
"""

from bisect import bisect_left
from collections import deque
from dataclasses import dataclass, field
from operator import attrgetter
from typing import Final, NamedTuple

from kvstore.api.backend import StateBackend
from kvstore.state.mvcc.encoding import as_prev_kv
from kvstore.state.mvcc.history_table import Change
from kvstore.state.transactions.intervals import Interval
from kvstore.system.varint import varint

_EVENTS_TAG: Final = b"\x5a"  # WatchResponse.events
_TYPE_DELETE: Final = b"\x08\x01"  # Event.type; PUT is the default and is omitted


@dataclass(frozen=True, slots=True, kw_only=True)
class WatchLimits:
    """Limits on a node's watches. They are not replicated and may differ between nodes."""

    control_responses_max: int = 1024
    """A stream stops reading requests while this many control responses (created, canceled, progress) are unsent."""

    overlapping_ranges_max: int = 64
    """Limits how many overlapping key ranges the hub matches changes against for one caller.

    If a new watch's range overlaps this many other ranges that its caller watches, the hub does no matching for the new
    watch. The watch is *polled* instead: it reads each new revision from the history itself, and its caller is charged
    for that work.
    """

    response_bytes_max: int = 512 << 10
    """Soft limit on the size of a response. Once a response reaches this size, no further revision is added to it."""
    fragment_bytes_max: int = 2 << 20
    """Fragment size for watches that enable fragmentation. A fragment always holds at least one event."""

    inbox_bytes_max: int = 32 << 20
    """Memory for applied changes that have not been matched to watches yet."""
    feed_bytes_max: int = 32 << 20
    """Memory for matched events that are kept until slow watches have read them."""
    revision_bytes_max: int = 64 << 20
    """A watch is canceled if its events in one revision exceed this size.

    The limit is needed because all of a revision's events are collected before any of them is sent.
    """

    page_rows_max: int = 1000
    """Soft limit on the rows in a *page*, which is the part of the history that a lagging watch reads in one step."""
    page_bytes_max: int = 1 << 20
    """Soft limit on the size of a page."""
    cached_pages_max: int = 8
    """The number of pages that `HistoryCache` keeps."""

    step_matches_max: int = 1000
    """Soft limit on the work in one step of the hub.

    It limits both the events that are matched to watches, and the watches that are queued for delivery.
    """
    step_responses_max: int = 256
    """Soft limit on the responses produced in one step of the hub.

    Other delivery work, such as reading a page of history, is counted as an equivalent number of responses.
    """


class Selection(NamedTuple):
    """A watch's key range, filters and `prev_kv` option. Watches with equal selections share encoded events."""

    keys: Interval
    puts: bool = True
    deletes: bool = True
    prev_kv: bool = False

    def filter(self, changes: list[Change]) -> list[Change]:
        """Return the changes that are in the key range and pass the filters."""
        (start, end), puts, deletes, _ = self
        matching = []
        for change in changes:
            if change.key < start or (end is not None and change.key >= end):
                continue
            passes_filters = puts if change.version else deletes  # a deletion has version 0
            if passes_filters:
                matching.append(change)
        return matching


def encode_event(change: Change, encoded_prev_kv: bytes) -> bytes:
    """Return an encoded `WatchResponse` with one event. It has no `prev_kv` if `encoded_prev_kv` is empty."""
    event = change.record if change.version else _TYPE_DELETE + change.record
    if encoded_prev_kv:
        event += as_prev_kv(encoded_prev_kv)  # Event.prev_kv
    return _EVENTS_TAG + varint(len(event)) + event


@dataclass(slots=True)
class PartialRevision:
    """The encoded events that one watch has collected from a revision that takes several steps to read."""

    next_row: int = 0  # the row id at which reading continues, or 0 between revisions
    encoded: list[bytes] = field(default_factory=list)
    size_bytes: int = 0

    def take(self, count: int) -> list[bytes]:
        """Remove and return the first `count` events."""
        events = self.encoded[:count]
        del self.encoded[:count]
        self.size_bytes -= sum(map(len, events))
        return events


class Page(NamedTuple):
    """The changes from position `start` up to, but not including, position `end`.

    A position is (revision, row id). The row id 0 stands for the start of the revision.
    """

    start: tuple[int, int]
    end: tuple[int, int]
    changes: list[Change]


class HistoryCache:
    """Recently read pages of MVCC history, shared by the watches that are catching up."""

    def __init__(self, backend: StateBackend, limits: WatchLimits) -> None:
        self._backend = backend
        self._limits = limits
        self._pages: deque[Page] = deque(maxlen=limits.cached_pages_max)

    def page(self, revision: int, row: int) -> Page:
        """Return a page that starts at the given revision and row. The node must have applied that revision.

        Raises:
            Compacted: If the position is compacted and not cached.
        """
        start = (revision, row)
        for page in self._pages:
            if page.start <= start < page.end:
                first = bisect_left(page.changes, start, key=attrgetter("revision", "row"))
                return Page(start, page.end, page.changes[first:])

        changes = self._backend.store.changes.read(
            from_revision=revision,
            from_row=row,
            rows_max=self._limits.page_rows_max,
            bytes_max=self._limits.page_bytes_max,
        )
        if not changes:  # the store's initial revision has no changes
            return Page(start, (revision + 1, 0), [])
        end = self._backend.store.changes.position_after(changes[-1])
        page = Page(start, end, changes)
        self._pages.append(page)
        return page
