"""The bounds of a node's watches (L13). None is part of the replicated state: nodes may have different ones.

Changes as watchers see them: what a watch selects, and each event encoded once for all who want it alike.

An encoded event is a ``WatchResponse`` that holds nothing else. Encoded messages that follow each other are one message
to whoever reads them, so a response is its head and any number of such events, joined.

The past, for watches that begin there or have fallen behind: read by pages, shared by those who come at one time.
"""

from collections import deque
from dataclasses import dataclass, field
from typing import NamedTuple

from kvproto.etcd.rpc_pb2 import Event as WireEvent
from kvproto.etcd.rpc_pb2 import KeyValue, WatchResponse

from kvstore.api.backend import StateBackend
from kvstore.state import Store
from kvstore.state.history import Change
from kvstore.state.validation import Interval


@dataclass(frozen=True, slots=True, kw_only=True)
class WatchLimits:
    """What happens at each of them is in the table of limits in ``docs/architecture.md``."""

    watches_max: int = 100_000
    unread_max: int = 1024
    """Responses other than events that a client may leave unread before its further requests wait."""
    response_bytes_max: int = 64 << 10
    """A response ends with the revision that reaches it. So much is kept for a client that does not read."""
    fragment_bytes_max: int = 2 << 20
    """Of a revision that is larger, no fragment is, for clients that asked for fragments; one event always fits."""
    inbox_bytes_max: int = 32 << 20
    """Changes that have been applied and that no watch has been looked up for."""
    feed_bytes_max: int = 32 << 20
    """Events that are remembered for watches that read more slowly than others write."""
    page_rows_max: int = 1000
    page_bytes_max: int = 1 << 20
    pages_max: int = 8
    """Pages of history that are kept for others who catch up."""
    step_matches_max: int = 1000
    """Events matched with watches in one step, and watches looked at."""
    step_responses_max: int = 64


class Selection(NamedTuple):
    """What a watch wants to see. Watches with equal ones share their events."""

    keys: Interval
    puts: bool = True
    deletes: bool = True
    prev_kv: bool = False
    """Each event with what its key had before."""

    def matches(self, change: Change) -> bool:
        start, end = self.keys
        if change.key < start or (end is not None and change.key >= end):
            return False
        return self.puts if change.version else self.deletes


class Event:
    __slots__ = ("_plain", "_with_previous", "change")

    def __init__(self, change: Change) -> None:
        self.change = change
        self._plain: bytes | None = None
        self._with_previous: bytes | None = None

    def encode(self, store: Store, *, prev_kv: bool) -> bytes:
        """A ``WatchResponse`` with this event alone."""
        if prev_kv and self.change.previous:
            if self._with_previous is None:
                self._with_previous = self._encode(store.key_value(self.change.previous))
            return self._with_previous
        if self._plain is None:
            self._plain = self._encode(None)
        return self._plain

    def _encode(self, previous: KeyValue | None) -> bytes:
        _row, revision, key, value, create_revision, version, lease, _previous = self.change
        response = WatchResponse()
        event = response.events.add()  # filled in place: messages that are put into others are copied
        if not version:
            event.type = WireEvent.DELETE
        kv = event.kv
        kv.key = key
        kv.create_revision = create_revision
        kv.mod_revision = revision
        kv.version = version
        kv.value = value
        kv.lease = lease
        if previous is not None:
            event.prev_kv.CopyFrom(previous)
        return response.SerializeToString()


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


class HistoryCache:
    def __init__(self, backend: StateBackend, limits: WatchLimits) -> None:
        self._backend = backend
        self._limits = limits
        self._pages: deque[Page] = deque(maxlen=limits.pages_max)

    def page(self, revision: int, row: int) -> Page:
        """A page that holds this position, which was applied. Raises Compacted."""
        for page in self._pages:
            if page.start <= (revision, row) < page.end:
                return page
        changes = self._backend.store.changes(
            from_revision=revision,
            from_row=row,
            rows_max=self._limits.page_rows_max,
            bytes_max=self._limits.page_bytes_max,
        )
        if not changes:  # the store's first revision, in which nothing has happened
            return Page((revision, row), (revision + 1, 0), [])
        page = Page(
            (revision, row), self._backend.store.position_after(changes[-1]), [Event(change) for change in changes]
        )
        self._pages.append(page)
        return page
