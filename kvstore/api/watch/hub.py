"""All watches of a node: what was applied is matched once and handed out in bounded steps. No clock, no I/O.

**In step.** After each turn the hub takes in what the turn changed (``take_in``). A step gives the events to the feeds
that want them, one feed for all watches of one selection, so what an event costs depends on how many different
selections it meets, not on how many watches there are. The watches that waited at those feeds are looked at, and each
gets all that is new for it in one response. Whoever is slower finds more at once, so a hub that cannot keep up with
every turn sends larger responses instead of falling behind.

**Behind.** Feeds remember some MiB of events in all. A watch that begins before, or has not read for so long, goes
through the history of the store, a page at a time, until it has caught up. Nobody else waits for it, and all that is
kept for a client who does not read is the one response that is on its way to it.

**Steps.** ``step`` does a little and says whether there is more, so that the owner of the loop decides how much of its
time goes to watches. A large revision is read and matched over many steps; watches see it only once it is complete.
"""

from collections import deque
from collections.abc import Callable
from typing import Final

from kvproto.etcd.rpc_pb2 import ResponseHeader, WatchResponse

from kvstore.api.port import StatePort
from kvstore.api.watch.events import Event, Selection
from kvstore.api.watch.feed import Feed
from kvstore.api.watch.history import History, PartialRevision
from kvstore.api.watch.intervals import Intervals
from kvstore.api.watch.limits import WatchLimits
from kvstore.api.watch.stream import Stream, Watch
from kvstore.mvcc import Store
from kvstore.mvcc.changes import Change
from kvstore.mvcc.errors import Compacted
from kvstore.mvcc.revisions import Pin
from kvstore.mvcc.work import BYTES_PER_UNIT

__all__ = ["Hub"]

_EVENT_BYTES: Final = 500  # what an event weighs beside its key and value, roughly
_BYTES_PER_COST: Final = 128 << 10  # assembling this much counts as one more response
_TAKE_IN_ROWS_MAX: Final = 8192
_STEP_BYTES_MAX: Final = 1 << 20
_PAGE_COST: Final = 8  # looking through a page of history takes about as long as so many responses


class Hub:
    def __init__(self, port: StatePort, limits: WatchLimits = WatchLimits()) -> None:  # noqa: B008 - frozen
        self.limits = limits
        self._port = port
        self.revision = port.store.revision
        """The feeds have all events up to here."""
        self._read_end = self.revision + 1  # changes from here on have not been taken in
        self._read_row = 0  # where to continue inside revision `_read_end`; 0: at its start
        self._matched = self.revision  # the newest revision of which the feeds may have some events
        self._touched: dict[Feed, int] = {}  # feeds that are yet to be woken, with their first new revision
        self._pin: Pin | None = None
        self._pinned_until = 0
        self._inbox: deque[Change] = deque()
        self._inbox_bytes = 0  # of all that came since it was last empty
        self._feeds: Intervals[dict[Selection, Feed]] = Intervals()
        self._watches = 0
        self._notified: dict[Watch, None] = {}
        self._woken: deque[Watch] = deque()
        self._queue: deque[Stream] = deque()
        self._progress: dict[Stream, int] = {}
        self._history = History(port, limits)
        self._cost = 0
        self._head = (0, b"")
        # Feeds forget by generations: once a new one is half of what may be kept, the one before it goes.
        self._fresh: dict[Feed, None] = {}
        self._old: dict[Feed, None] = {}
        self._fresh_start = self.revision + 1
        self._fresh_bytes = 0

    # What the owner does

    def open(self, deliver: Callable[[list[bytes]], None]) -> Stream:
        return Stream(self, deliver)

    def take_in(self) -> None:
        """After every turn that applied something: what it changed, as long as there is room for it.

        At once, so that a compaction can never come between a change and those who were waiting for it.
        """
        store = self.store
        if not self._watches:
            self._restart_at(store.revision + 1)
            return
        rows_max = len(self._inbox) + _TAKE_IN_ROWS_MAX
        while self._is_behind and self._inbox_bytes < self.limits.inbox_bytes_max:
            if len(self._inbox) >= rows_max:
                # Later steps read the rest. Until they have, a compaction must not remove it.
                self._pin, self._pinned_until = store.pin(self.revision), store.revision
                return
            self._read()

    def step(self) -> bool:
        """Does some of what there is to do; True if there is more."""
        self._cost = 0
        self._head = (0, b"")
        if self._is_behind and self._inbox_bytes < self.limits.inbox_bytes_max:
            self._read()
        self._distribute()
        if self.revision >= self._pinned_until:
            self._pin = None
        for _ in range(min(len(self._woken), self.limits.step_matches_max)):
            watch = self._woken.popleft()
            if not watch.is_closed:
                watch.stream.look_at(watch)
        while self._queue and self.has_time:
            self._queue.popleft().serve()
        if self._progress:
            self._answer_progress()
        return self.has_work

    @property
    def has_work(self) -> bool:
        return bool(self._inbox or self._woken or self._queue) or self._is_behind

    def notify_progress(self) -> None:
        """Watches that asked for it, and have been sent nothing since the last time, are told how far they are."""
        for watch in self._notified:
            if watch.is_quiet and not watch.owes_progress:
                watch.owes_progress = True
                self._woken.append(watch)
            watch.is_quiet = True

    # What streams do

    @property
    def store(self) -> Store:
        return self._port.store

    @property
    def is_full(self) -> bool:
        return self._watches >= self.limits.watches_max

    @property
    def has_time(self) -> bool:
        """Whether this step may go on."""
        return self._cost < self.limits.step_responses_max

    def charge(self, *, size_bytes: int) -> None:
        """Count the assembly of large responses against this step."""
        self._cost += size_bytes // _BYTES_PER_COST

    def queue(self, stream: Stream) -> None:
        """The stream will be served when it is its turn."""
        self._queue.append(stream)

    def notify(self, watch: Watch) -> None:
        """It wants to be told of progress from time to time."""
        self._notified[watch] = None

    def join(self, selection: Selection) -> Feed:
        """The feed of this selection, for one watch more."""
        if not self._watches:
            self.take_in()
        self._watches += 1
        feeds = self._feeds.get(selection.keys)
        if feeds is None:
            feeds = {}
            self._feeds.add(selection.keys, feeds)
        feed = feeds.get(selection)
        if feed is None:
            feed = feeds[selection] = Feed(selection, start_revision=self._matched + 1)
        feed.watches += 1
        return feed

    def leave(self, watch: Watch) -> None:
        self._watches -= 1
        self._notified.pop(watch, None)
        feed = watch.feed
        feed.waiting.pop(watch, None)
        feed.watches -= 1
        if not feed.watches:
            feeds = self._feeds.get(feed.selection.keys)
            assert feeds is not None, f"nobody knows the feed of {feed.selection}"
            del feeds[feed.selection]
            if not feeds:
                self._feeds.remove(feed.selection.keys)

    def ask_progress(self, stream: Stream) -> None:
        """The stream will be asked to tell it after each step, until it could."""
        self._progress[stream] = self.store.revision
        self._answer_progress()

    def closed(self, stream: Stream) -> None:
        self._progress.pop(stream, None)

    def past(
        self, selection: Selection, revision: int, partial: PartialRevision, *, bytes_max: int
    ) -> tuple[list[bytes], int]:
        """The selected events of a page from this revision on, and the revision to go on from. Raises Compacted.

        It ends with the revision in which ``bytes_max`` is reached. A revision is never divided: the events of
        one that is incomplete are kept in `partial` for the next call.
        """
        self._cost += _PAGE_COST
        start = (revision, partial.next_row)
        page = self._history.page(*start)
        end = page.end
        encoded: list[bytes] = []
        size = 0
        for event in page.events:
            change = event.change
            if not selection.wants(change) or (change.revision, change.row) < start:
                continue
            if change.revision != revision:
                revision = change.revision
                encoded += partial.encoded
                partial.encoded.clear()
                if encoded and size >= bytes_max:
                    end = (revision, 0)
                    break
            elif size >= _STEP_BYTES_MAX:  # previous values can be far larger than the page
                end = (revision, change.row)
                break
            partial.encoded.append(event.encoded(self.store, previous=selection.previous))
            size += len(partial.encoded[-1])
        next_revision, partial.next_row = end
        if next_revision != revision:
            encoded += partial.encoded
            partial.encoded.clear()
        return encoded, next_revision

    def head(self, revision: int) -> bytes:
        """The beginning of a response: its header, encoded."""
        self._cost += 1
        if self._head[0] != revision:
            cluster_id, member_id, raft_term = self._port.header_fields()
            header = ResponseHeader(cluster_id=cluster_id, member_id=member_id, raft_term=raft_term, revision=revision)
            self._head = (revision, WatchResponse(header=header).SerializeToString())
        return self._head[1]

    # Parts

    @property
    def _is_behind(self) -> bool:
        """Whether there are changes that did not fit into the inbox."""
        return self._read_end <= self.store.revision

    def _read(self) -> None:
        try:
            changes = self.store.changes(
                from_revision=self._read_end,
                from_row=self._read_row,
                rows_max=self.limits.page_rows_max,
                bytes_max=self.limits.page_bytes_max,
            )
        except Compacted as compacted:
            self._skip_to(compacted.first_revision)
            return
        self._inbox += changes
        self._inbox_bytes += sum(len(change.key) + len(change.value) + _EVENT_BYTES for change in changes)
        self._read_end, self._read_row = self.store.position_after(changes[-1])

    def _answer_progress(self) -> None:
        for stream in [stream for stream, revision in self._progress.items() if revision <= self.revision]:
            if stream.answer_progress():
                del self._progress[stream]

    def _distribute(self) -> None:
        """Add events to the feeds that want them, and wake the watches if the step ends between two revisions."""
        inbox, holding, store = self._inbox, self._feeds.holding, self.store
        touched, matches_max = self._touched, self.limits.step_matches_max
        matches, revision = 0, self._matched
        resumed = revision != self.revision
        while inbox and matches < 2 * matches_max:
            change = inbox[0]
            if change.revision != revision:
                if resumed or matches >= matches_max:
                    break
                revision = change.revision
            inbox.popleft()
            matches += 1
            if not (found := holding(change.key)):
                continue
            event = Event(change)
            for feeds in found:
                for selection, feed in feeds.items():
                    if selection.puts if change.version else selection.deletes:
                        encoded = event.encoded(store, previous=selection.previous)
                        feed.add(revision, encoded)
                        touched.setdefault(feed, revision)
                        matches += 1 + len(encoded) // BYTES_PER_UNIT
                        self._fresh_bytes += len(encoded) + _EVENT_BYTES
        self._matched = revision
        if not inbox:
            self._inbox_bytes = 0
        if revision == (inbox[0].revision if inbox else self._read_end):
            return  # more events of this revision follow
        self.revision, self._touched = revision, {}
        for feed, first in touched.items():
            self._woken += feed.wake(revision=first)
        self._fresh.update(dict.fromkeys(touched))
        if self._fresh_bytes > self.limits.feed_bytes_max // 2:
            self._forget()

    def _forget(self) -> None:
        for feed in self._old:
            feed.forget(before=self._fresh_start)
        self._old, self._fresh = self._fresh, {}
        self._fresh_start = self.revision + 1
        self._fresh_bytes = 0

    def _skip_to(self, revision: int) -> None:
        """The hub itself fell behind a compaction: the watches find out by themselves what they have missed."""
        for feeds in self._feeds:
            for feed in feeds.values():
                self._woken += feed.wake(revision=self.revision + 1)
                feed.forget(before=revision)
        self._restart_at(revision)

    def _restart_at(self, revision: int) -> None:
        """Discard the changes that were taken in, and continue with `revision`."""
        self._inbox.clear()
        self._touched.clear()
        self._inbox_bytes = self._read_row = 0
        self._read_end = revision
        self.revision = self._matched = revision - 1
        self._pin = None
