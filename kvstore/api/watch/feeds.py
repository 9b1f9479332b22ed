"""Feeds, which buffer the recent events of each selection, and the matching of changes to feeds.

`kvstore.api.watch.hub` explains the terms.
"""

from bisect import bisect_left, bisect_right
from typing import Final, Generic, Protocol, TypeVar

from kvstore.api.backend import StateBackend
from kvstore.api.watch.events import EVENT_OVERHEAD_BYTES, Selection, WatchLimits, encode_event
from kvstore.api.watch.intervals import IntervalTree, is_one_key
from kvstore.state.mvcc.history_table import Change
from kvstore.state.resumable import BYTES_PER_WORK_UNIT
from kvstore.state.transactions.intervals import Interval

# The feeds' old events are normally dropped each time new events have filled 1/2 of `feed_bytes_max`. While the feeds
# hold events of compacted revisions, old events are dropped more often: each time new events have filled 1/32.
_COMPACTED_TRIM_DIVISOR: Final = 32


class _Watch(Protocol):
    def skip_to(self, revision: int) -> None: ...


WatchT = TypeVar("WatchT", bound=_Watch)


class Feed(Generic[WatchT]):
    """A buffer of the encoded events for one `Selection`, that is, one combination of key range, filters and `prev_kv`.

    The feed has all events that match the selection from `start_revision` on.
    """

    __slots__ = (
        "_encoded",
        "_revisions",
        "creator",
        "is_polled",
        "newest_bytes",
        "newest_revision",
        "oversized_revision",
        "selection",
        "start_revision",
        "synced_watches",
        "watch_count",
    )

    def __init__(self, selection: Selection, *, start_revision: int, creator: object, is_polled: bool) -> None:
        self.selection = selection
        self.creator = creator  # the caller that created the feed's first watch
        self.is_polled = is_polled
        self.start_revision = start_revision
        self.watch_count = 0
        self.synced_watches: dict[WatchT, None] = {}  # ordered set of the watches that have read every event
        self._revisions: list[int] = []  # the revision of each event in `_encoded`
        self._encoded: list[bytes] = []
        self.newest_bytes = 0  # size of the newest revision's events
        self.newest_revision = 0  # the revision of the last event that was added
        self.oversized_revision = 0  # the last revision whose events were dropped because they were too large

    def add(self, revision: int, encoded: bytes, revision_bytes_max: int) -> None:
        """Append an event. `revision` must not be lower than in the previous call.

        If the events of this revision exceed `revision_bytes_max`, drop all of the feed's events instead.
        """
        if not self._revisions or self._revisions[-1] != revision:
            self.newest_bytes = 0
            self.newest_revision = revision
        self.newest_bytes += len(encoded)
        if self.newest_bytes > revision_bytes_max:
            self.oversized_revision = revision
            self.trim(before=revision + 1)
            return
        self._revisions.append(revision)
        self._encoded.append(encoded)

    def read(self, revision: int, *, until: int, bytes_max: int) -> tuple[list[bytes], int | None]:
        """Read the events from `revision` through `until`.

        Stop early, at the end of a revision, once the events add up to `bytes_max`.

        Returns:
            The encoded events, and the revision to continue from, or None if no events remain.
        """
        assert revision >= self.start_revision, f"revision {revision} precedes feed start {self.start_revision}"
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

    def add_watch(self) -> None:
        """Count one more watch of this feed."""
        self.watch_count += 1

    def remove_watch(self, watch: WatchT) -> None:
        """Forget a watch that has ended."""
        self.synced_watches.pop(watch, None)
        self.watch_count -= 1

    def mark_synced(self, watch: WatchT) -> None:
        """Record that `watch` has read every event, so that the next event wakes it."""
        self.synced_watches[watch] = None

    def wake(self, *, revision: int) -> list[WatchT]:
        """Remove and return the synced watches. They continue at `revision`, the first revision with new events."""
        woken = list(self.synced_watches)
        self.synced_watches.clear()
        for watch in woken:
            watch.skip_to(revision)
        return woken

    def begin_at(self, revision: int) -> None:
        """Move the start of a polled feed, which holds no events, to `revision`."""
        self.start_revision = revision

    def trim(self, *, before: int) -> None:
        """Drop the events of revisions below `before`."""
        if before > self.start_revision:
            end = bisect_left(self._revisions, before)
            del self._revisions[:end]
            del self._encoded[:end]
            self.start_revision = before


class Feeds(Generic[WatchT]):
    """The feeds of a node, indexed by their key ranges. `start_revision` is the first revision that will be matched."""

    def __init__(self, backend: StateBackend, limits: WatchLimits, *, start_revision: int) -> None:
        self._backend = backend
        self._limits = limits
        self._feeds: IntervalTree[dict[Selection, Feed[WatchT]]] = IntervalTree()
        # For each caller, the feeds of key ranges (not of single keys) that the caller created.
        self._ranges_by_caller: dict[object, IntervalTree[set[Feed[WatchT]]]] = {}
        self._polled_feeds: dict[Feed[WatchT], None] = {}  # the polled feeds that may have a synced watch
        self._feeds_to_wake: dict[Feed[WatchT], int] = {}  # maps each feed to the first revision of its new events

        # To bound their memory, the feeds keep only the events of the current period and of the previous period. The
        # current period began at revision `_recent_start`. Once its events fill half of `feed_bytes_max`, the events of
        # the previous period are dropped, and a new period begins.
        self._recent_feeds: dict[Feed[WatchT], None] = {}  # the feeds that have received events since `_recent_start`
        self._old_feeds: dict[Feed[WatchT], None] = {}  # the feeds that received events in the previous period
        self._recent_start = start_revision
        self._recent_bytes = 0

    def subscribe(self, selection: Selection, caller: object, *, start_revision: int) -> Feed[WatchT]:
        """Register one more watch for `selection`, and return its feed. A new feed begins at `start_revision`."""
        feeds = self._feeds.get(selection.keys) or {}
        feed = feeds.get(selection)
        if feed is None:
            feed = self._create_feed(selection, caller, start_revision)
        feed.add_watch()
        return feed

    def _create_feed(self, selection: Selection, caller: object, start_revision: int) -> Feed[WatchT]:
        """Create a feed and register it for matching.

        If `caller` has too many overlapping ranges, return an unregistered, polled feed instead. The watch of such a
        feed reads its events from the history.
        """
        keys = selection.keys
        is_polled = not is_one_key(keys) and self._overlaps_too_many(keys, caller)
        feed: Feed[WatchT] = Feed(selection, start_revision=start_revision, creator=caller, is_polled=is_polled)
        if is_polled:
            return feed
        if not is_one_key(keys):
            self._remember_range(feed)

        feeds = self._feeds.get(keys)
        if feeds is None:
            feeds = {}
            self._feeds.add(keys, feeds)
        feeds[selection] = feed
        return feed

    def _overlaps_too_many(self, keys: Interval, caller: object) -> bool:
        """Return whether `keys` is a new range for `caller` that overlaps too many of the caller's other ranges."""
        ranges = self._ranges_by_caller.get(caller) or IntervalTree()
        return ranges.get(keys) is None and ranges.overlaps_at_least(keys, self._limits.overlapping_ranges_max)

    def _remember_range(self, feed: Feed[WatchT]) -> None:
        """Count a feed towards its creator's limit on overlapping ranges."""
        ranges = self._ranges_by_caller.setdefault(feed.creator, IntervalTree())
        caller_feeds = ranges.get(feed.selection.keys)
        if caller_feeds is None:
            caller_feeds = set()
            ranges.add(feed.selection.keys, caller_feeds)
        caller_feeds.add(feed)

    def unsubscribe(self, feed: Feed[WatchT], watch: WatchT) -> None:
        """Unregister a watch, and drop its feed if no other watch uses it."""
        feed.remove_watch(watch)
        if feed.is_polled:
            self._polled_feeds.pop(feed, None)
        elif not feed.watch_count:
            self._forget_range(feed)
            feeds = self._feeds.get(feed.selection.keys)
            assert feeds is not None, f"no feed is registered for {feed.selection}"
            del feeds[feed.selection]
            self._recent_feeds.pop(feed, None)
            self._old_feeds.pop(feed, None)
            if not feeds:
                self._feeds.remove(feed.selection.keys)

    def _forget_range(self, feed: Feed[WatchT]) -> None:
        """Stop counting a feed towards its creator's limit on overlapping ranges."""
        ranges = self._ranges_by_caller.get(feed.creator)
        if ranges is None:
            return
        caller_feeds = ranges.get(feed.selection.keys)
        if caller_feeds is not None:
            caller_feeds.remove(feed)
            if not caller_feeds:
                ranges.remove(feed.selection.keys)
            if not ranges:
                del self._ranges_by_caller[feed.creator]

    def poll(self, feed: Feed[WatchT], revision: int) -> None:
        """Make the watch of a polled feed read the history up to `revision`, the current revision.

        A polled feed never holds events. This method moves the feed's start beyond the current revision. The watch then
        counts as behind its feed, and therefore reads the history. The method also registers the feed, so that the next
        revision wakes the watch.
        """
        feed.begin_at(revision + 1)
        self._polled_feeds[feed] = None

    def match(self, change: Change) -> int:
        """Add a change's event to the feeds that select it, and return the cost of that work.

        The cost is 1 for the change, plus 1 for each feed that gets the event, or more if the event is large.
        """
        revision = change.revision
        matches = 1
        # The event encoded without and with `prev_kv`. Each form is encoded only once, and shared by all feeds.
        encodings = [b"", b""]
        for feeds in self._feeds.containing(change.key):
            for selection, feed in feeds.items():
                passes_filters = selection.puts if change.version else selection.deletes
                if not passes_filters or revision < feed.start_revision:
                    continue
                encoded = encodings[selection.prev_kv]
                if not encoded:
                    previous = self._backend.store.changes.encoded_prev_kv(change) if selection.prev_kv else b""
                    encoded = encode_event(change, previous)
                    encodings[selection.prev_kv] = encoded
                feed.add(revision, encoded, self._limits.revision_bytes_max)
                self._feeds_to_wake.setdefault(feed, revision)
                self._recent_bytes += len(encoded) + EVENT_OVERHEAD_BYTES
                matches += 1 + len(encoded) // BYTES_PER_WORK_UNIT  # a large event counts as several matches
        return matches

    def publish(self, revision: int, *, previous: int) -> list[WatchT]:
        """Make the events after revision `previous` and up to `revision` visible, and return the watches to schedule.

        All changes of `revision` must already be matched.
        """
        woken = []
        feeds_to_wake = self._feeds_to_wake
        for feed, first_revision in feeds_to_wake.items():
            woken += feed.wake(revision=first_revision)
        if revision != previous:
            woken += self._wake_polled(previous + 1)
        self._feeds_to_wake = {}
        self._recent_feeds.update(dict.fromkeys(feeds_to_wake))

        # Trim the feeds sooner if they hold events of compacted revisions. But do not drop those events immediately. A
        # watch that lags only slightly still needs them, and would be canceled if it had to read them from the
        # compacted history.
        has_compacted_events = self._recent_start <= self._backend.store.compacted_revision
        divisor = _COMPACTED_TRIM_DIVISOR if has_compacted_events else 2
        if self._recent_bytes > self._limits.feed_bytes_max // divisor:
            self._trim(revision + 1)
        return woken

    def _trim(self, next_revision: int) -> None:
        """Drop the events from before the current period (`_recent_start`), and begin a new period."""
        for feed in self._old_feeds:
            feed.trim(before=self._recent_start)
        self._old_feeds, self._recent_feeds = self._recent_feeds, {}
        self._recent_start = next_revision
        self._recent_bytes = 0

    def skip_to(self, revision: int, *, previous: int) -> list[WatchT]:
        """Make all feeds begin at `revision`, and return their synced watches, which continue after `previous`."""
        woken = []
        for feeds in self._feeds:
            for feed in feeds.values():
                woken += feed.wake(revision=previous + 1)
                feed.trim(before=revision)
        return woken + self._wake_polled(previous + 1)

    def forget_unpublished(self) -> None:
        """Wake no watch for the changes that were matched since the last `publish`."""
        self._feeds_to_wake.clear()

    def _wake_polled(self, revision: int) -> list[WatchT]:
        """Remove and return the synced watches of polled feeds. They continue at `revision`."""
        woken = [watch for feed in self._polled_feeds for watch in feed.wake(revision=revision)]
        self._polled_feeds.clear()
        return woken
