"""Building blocks of `kvstore.api.watch.hub`, which matches changes to watches: limits, filters and encoding.

Each event is encoded as a `WatchResponse` that contains nothing else. Protobuf parsers merge concatenated messages, so
a response is built by joining an encoded header and any number of encoded events.

The hub works in *steps* of bounded length, between which the node serves other requests.

A `Change` is one row of the MVCC history. Its `version` is 0 for a deletion. Its `record` is the `KeyValue`, already
encoded as the field `Event.kv`.
"""

from dataclasses import dataclass
from typing import Final, NamedTuple

from kvstore.state.mvcc.encoding import as_prev_kv
from kvstore.state.mvcc.history_table import Change
from kvstore.state.transactions.intervals import Interval
from kvstore.system.varint import varint

EVENT_OVERHEAD_BYTES: Final = 500
"""The approximate memory of an event without its key and value."""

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
    """The number of pages that `History` keeps."""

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
