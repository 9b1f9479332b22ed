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

**Streams.**
What the client is told of a watch's life (created, canceled) goes before any event that is not on its way yet. So no
event precedes the ``created`` of its watch, and none follows its end.

**The revision in a header** is a bookmark: clients resume after it. For events and progress it is the revision up to
which the watch has received everything, never the state's own, which may be ahead.

**Feeds.**
A feed does not know how far its watches are, only which of them wait for the next event. What no watch may need any
more, or what takes too much room, is forgotten from the beginning; a watch that was not there yet finds it in the
history of the store.
"""

from bisect import bisect_left, bisect_right
from collections import deque
from collections.abc import Callable, Sequence
from typing import Final

from kvproto.etcd.rpc_pb2 import ResponseHeader, WatchCreateRequest, WatchResponse

from kvstore.api.backend import StateBackend
from kvstore.api.errors import TooManyRequests
from kvstore.api.watch.events import Event, HistoryCache, PartialRevision, Selection, WatchLimits
from kvstore.api.watch.intervals import IntervalTree
from kvstore.state import Store
from kvstore.state.errors import Compacted
from kvstore.state.history import Change
from kvstore.state.revisions import Pin
from kvstore.state.validation import interval
from kvstore.state.work import BYTES_PER_UNIT

_EVENT_OVERHEAD_BYTES: Final = 500  # what an event weighs beside its key and value, roughly
_BYTES_PER_COST: Final = 128 << 10  # assembling this much counts as one more response
_INGEST_ROWS_MAX: Final = 8192
_STEP_BYTES_MAX: Final = 1 << 20
_PAGE_COST: Final = 8  # looking through a page of history takes about as long as so many responses

_NO_WATCH: Final = -1
"""The id in responses that speak of no watch, or of all."""

_EMPTY_RANGE: Final = "mvcc: watcher range is empty"
_DUPLICATE_ID: Final = "mvcc: duplicate watch ID provided on the WatchStream"


class Feed:
    """It has every event from ``start_revision`` on."""

    __slots__ = ("_encoded", "_revisions", "selection", "start_revision", "waiting", "watch_count")

    def __init__(self, selection: Selection, *, start_revision: int) -> None:
        self.selection = selection
        self.start_revision = start_revision
        self.watch_count = 0
        """How many read it; without any it is dropped."""
        self.waiting: dict[Watch, None] = {}
        """Those that have read all there is."""
        self._revisions: list[int] = []
        self._encoded: list[bytes] = []

    def add(self, revision: int, encoded: bytes) -> None:
        self._revisions.append(revision)
        self._encoded.append(encoded)

    def read(self, revision: int, *, until: int, bytes_max: int) -> tuple[list[bytes], int | None]:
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

    def trim(self, *, before: int) -> None:
        """Drops the events of the revisions below ``before``."""
        if before > self.start_revision:
            end = bisect_left(self._revisions, before)
            del self._revisions[:end]
            del self._encoded[:end]
            self.start_revision = before


class Watch:
    """``next_revision``: all before it was sent, or was not asked for."""

    __slots__ = (
        "encoded_id",
        "feed",
        "fragment",
        "id",
        "is_closed",
        "is_idle",
        "next_revision",
        "partial",
        "progress_due",
        "stream",
    )

    def __init__(self, stream: "Stream", watch_id: int, feed: Feed, *, next_revision: int, fragment: bool) -> None:
        self.stream = stream
        self.id = watch_id
        self.feed = feed
        self.next_revision = next_revision
        self.partial = PartialRevision()
        self.fragment = fragment
        self.encoded_id = WatchResponse(watch_id=watch_id).SerializeToString()
        self.is_closed = False
        self.is_idle = True
        """Nothing was sent since progress was last due."""
        self.progress_due = False


class Stream:
    """``deliver`` gets the next responses, encoded, once for every ``ask``."""

    def __init__(self, hub: "Hub", deliver: Callable[[list[bytes]], None]) -> None:
        self._hub = hub
        self._limits = hub.limits
        self._deliver = deliver
        self._watches: dict[int, Watch] = {}
        self._next_id = 0
        self._control_responses: list[bytes] = []
        self._due: deque[Watch] = deque()
        self._is_ready = False
        self._is_queued = False
        self._unsynced: Watch | None = None

    @property
    def watch_count(self) -> int:
        return len(self._watches)

    @property
    def has_unread(self) -> bool:
        """Whether there are responses other than events that the client has not taken yet."""
        return bool(self._control_responses)

    @property
    def is_full(self) -> bool:
        """Whether there are so many that its further requests should wait."""
        return len(self._control_responses) >= self._limits.unread_max

    # What the client wants

    def create(self, request: WatchCreateRequest) -> None:
        """Tells the client of the new watch, or why there is none."""
        store = self._hub.store
        start = request.start_revision
        keys = interval(request.key or b"\0", request.range_end)
        if start < 0:
            self._reject_create(Compacted.message)
        elif keys.end is not None and keys.end <= keys.start:
            self._reject_create(_EMPTY_RANGE)
        elif request.watch_id in self._watches and request.watch_id:
            self._reject_create(_DUPLICATE_ID)
        elif self._hub.is_full:
            self._reject_create(TooManyRequests().message)
        else:
            watch_id = request.watch_id or self._allocate_id()
            self._send_control(WatchResponse(watch_id=watch_id, created=True))
            if 0 < start < store.compacted_revision:
                self._send_control(
                    WatchResponse(watch_id=watch_id, canceled=True, compact_revision=store.compacted_revision)
                )
                return
            selection = Selection(
                keys,
                puts=WatchCreateRequest.NOPUT not in request.filters,
                deletes=WatchCreateRequest.NODELETE not in request.filters,
                prev_kv=request.prev_kv,
            )
            watch = Watch(
                self,
                watch_id,
                self._hub.subscribe(selection),
                next_revision=start or store.revision + 1,
                fragment=request.fragment,
            )
            self._watches[watch_id] = watch
            if request.progress_notify:
                self._hub.enable_progress(watch)
            self.schedule(watch)

    def cancel(self, watch_id: int) -> None:
        """Of a watch that there is not, nothing is said."""
        watch = self._watches.get(watch_id)
        if watch is not None:
            self._remove(watch)
            self._send_control(WatchResponse(watch_id=watch_id, canceled=True))

    def request_progress(self) -> None:
        """Tells the client, with id -1, as soon as all its watches have received everything that is applied now."""
        self._hub.request_progress(self)

    def mark_ready(self) -> None:
        """The client can take more."""
        self._is_ready = True
        self._enqueue_if_ready()

    def close(self) -> None:
        for watch in list(self._watches.values()):
            self._remove(watch)
        self._hub.remove_stream(self)

    # What the hub does with it

    def schedule(self, watch: Watch) -> None:
        """There may be something for this watch."""
        self._due.append(watch)
        self._enqueue_if_ready()

    def serve(self) -> None:
        """Hands out what is next, if the client can take it; comes again if there is more to look for."""
        self._is_queued = False
        responses, self._control_responses = self._control_responses, []
        size = 0
        while self._due and size < self._limits.response_bytes_max and self._hub.has_budget:
            encoded = self._next_responses(self._due.popleft())
            responses += encoded
            size += sum(map(len, encoded))
        if responses:
            self._hub.charge(size_bytes=size)
            self._is_ready = False
            self._deliver(responses)
        else:
            self._enqueue_if_ready()

    def try_send_progress(self) -> bool:
        """Whether all watches were in step, so that it could be said."""
        if self._unsynced is None or self._is_synced(self._unsynced):
            self._unsynced = next((watch for watch in self._watches.values() if not self._is_synced(watch)), None)
        if self._unsynced is not None:
            return False
        self._send_control(WatchResponse(watch_id=_NO_WATCH), revision=self._hub.revision)
        return True

    # Parts

    def _next_responses(self, watch: Watch) -> list[bytes]:
        """The next response for this watch; more than one if it is in fragments, none if there is nothing to tell."""
        if watch.is_closed:
            return []
        feed = watch.feed
        if watch in feed.waiting:  # it is only here to be told of progress
            watch.next_revision = max(watch.next_revision, self._hub.revision + 1)
        if watch.next_revision < feed.start_revision or watch.partial.next_row:
            try:
                encoded, next_revision = self._hub.read_history(
                    feed.selection, watch.next_revision, watch.partial, bytes_max=self._limits.response_bytes_max
                )
            except Compacted as compacted:
                self._remove(watch)
                cancellation = WatchResponse(
                    watch_id=watch.id, canceled=True, compact_revision=compacted.first_revision
                )
                return [self._encode(cancellation, self._hub.store.revision)]
            self._due.append(watch)
        else:
            encoded, more_from = feed.read(
                watch.next_revision, until=self._hub.revision, bytes_max=self._limits.response_bytes_max
            )
            if more_from is None:
                next_revision = max(watch.next_revision, self._hub.revision + 1)
                feed.waiting[watch] = None
            else:
                next_revision = more_from
                self._due.append(watch)
        watch.next_revision = next_revision
        if encoded:
            watch.is_idle = watch.progress_due = False
        elif not watch.progress_due or not self._is_synced(watch):
            return []
        watch.progress_due = False
        prefix = self._hub.encode_header(next_revision - 1) + watch.encoded_id
        if watch.fragment and sum(map(len, encoded)) > self._limits.fragment_bytes_max:
            return _fragments(prefix, encoded, bytes_max=self._limits.fragment_bytes_max)
        return [b"".join((prefix, *encoded))]

    def _is_synced(self, watch: Watch) -> bool:
        """Whether it has received all that the hub has, and begins no later."""
        return watch in watch.feed.waiting and watch.next_revision <= self._hub.revision + 1

    def _remove(self, watch: Watch) -> None:
        watch.is_closed = True
        del self._watches[watch.id]
        if self._unsynced is watch:
            self._unsynced = None
        self._hub.unsubscribe(watch)

    def _allocate_id(self) -> int:
        while self._next_id in self._watches:
            self._next_id += 1
        self._next_id += 1
        return self._next_id - 1

    def _reject_create(self, reason: str) -> None:
        self._send_control(WatchResponse(watch_id=_NO_WATCH, created=True, canceled=True, cancel_reason=reason))

    def _send_control(self, response: WatchResponse, *, revision: int | None = None) -> None:
        self._control_responses.append(
            self._encode(response, self._hub.store.revision if revision is None else revision)
        )
        self._enqueue_if_ready()

    def _encode(self, response: WatchResponse, revision: int) -> bytes:
        return self._hub.encode_header(revision) + response.SerializeToString()

    def _enqueue_if_ready(self) -> None:
        """Lets the hub come by, if there is something to look for and a client who wants it."""
        if self._is_ready and not self._is_queued and (self._control_responses or self._due):
            self._is_queued = True
            self._hub.enqueue(self)


def _fragments(prefix: bytes, encoded: Sequence[bytes], *, bytes_max: int) -> list[bytes]:
    """All but the last say that more belongs to them."""
    fragment_flag = WatchResponse(fragment=True).SerializeToString()
    responses: list[bytes] = []
    part: list[bytes] = []
    size = 0
    for event in encoded:
        if part and size + len(event) > bytes_max:
            responses.append(b"".join((prefix, fragment_flag, *part)))
            part, size = [], 0
        part.append(event)
        size += len(event)
    responses.append(b"".join((prefix, *part)))
    return responses


class Hub:
    def __init__(self, backend: StateBackend, limits: WatchLimits = WatchLimits()) -> None:  # noqa: B008 - frozen
        self.limits = limits
        self._backend = backend
        self.revision = backend.store.revision
        """The feeds have all events up to here."""
        self._read_end = self.revision + 1  # changes from here on have not been taken in
        self._read_row = 0  # where to continue inside revision `_read_end`; 0: at its start
        self._matched_revision = self.revision  # the newest revision of which the feeds may have some events
        self._touched: dict[Feed, int] = {}  # feeds that are yet to be woken, with their first new revision
        self._pin: Pin | None = None
        self._pinned_until = 0
        self._inbox: deque[Change] = deque()
        self._inbox_bytes = 0  # of all that came since it was last empty
        self._feeds: IntervalTree[dict[Selection, Feed]] = IntervalTree()
        self._watch_count = 0
        self._progress_watches: dict[Watch, None] = {}
        self._woken: deque[Watch] = deque()
        self._queue: deque[Stream] = deque()
        self._progress_requests: dict[Stream, int] = {}
        self._history = HistoryCache(backend, limits)
        self._cost = 0
        self._cached_header = (0, b"")
        # Feeds forget by generations: once a new one is half of what may be kept, the one before it goes.
        self._young_feeds: dict[Feed, None] = {}
        self._old_feeds: dict[Feed, None] = {}
        self._young_start = self.revision + 1
        self._young_bytes = 0

    # What the owner does

    def open(self, deliver: Callable[[list[bytes]], None]) -> Stream:
        return Stream(self, deliver)

    def ingest(self) -> None:
        """After every turn that applied something: what it changed, as long as there is room for it.

        At once, so that a compaction can never come between a change and those who were waiting for it.
        """
        store = self.store
        if not self._watch_count:
            self._restart_at(store.revision + 1)
            return
        rows_max = len(self._inbox) + _INGEST_ROWS_MAX
        while self._is_behind and self._inbox_bytes < self.limits.inbox_bytes_max:
            if len(self._inbox) >= rows_max:
                # Later steps read the rest. Until they have, a compaction must not remove it.
                self._pin, self._pinned_until = store.pin(self.revision), store.revision
                return
            self._read()

    def step(self) -> bool:
        """Does some of what there is to do; True if there is more."""
        self._cost = 0
        self._cached_header = (0, b"")
        if self._is_behind and self._inbox_bytes < self.limits.inbox_bytes_max:
            self._read()
        self._distribute()
        if self.revision >= self._pinned_until:
            self._pin = None
        for _ in range(min(len(self._woken), self.limits.step_matches_max)):
            watch = self._woken.popleft()
            if not watch.is_closed:
                watch.stream.schedule(watch)
        while self._queue and self.has_budget:
            self._queue.popleft().serve()
        if self._progress_requests:
            self._send_requested_progress()
        return self.has_work

    @property
    def has_work(self) -> bool:
        return bool(self._inbox or self._woken or self._queue) or self._is_behind

    def notify_progress(self) -> None:
        """Watches that asked for it, and have been sent nothing since the last time, are told how far they are."""
        for watch in self._progress_watches:
            if watch.is_idle and not watch.progress_due:
                watch.progress_due = True
                self._woken.append(watch)
            watch.is_idle = True

    # What streams do

    @property
    def store(self) -> Store:
        return self._backend.store

    @property
    def is_full(self) -> bool:
        return self._watch_count >= self.limits.watches_max

    @property
    def has_budget(self) -> bool:
        """Whether this step may go on."""
        return self._cost < self.limits.step_responses_max

    def charge(self, *, size_bytes: int) -> None:
        """Count the assembly of large responses against this step."""
        self._cost += size_bytes // _BYTES_PER_COST

    def enqueue(self, stream: Stream) -> None:
        """The stream will be served when it is its turn."""
        self._queue.append(stream)

    def enable_progress(self, watch: Watch) -> None:
        """It wants to be told of progress from time to time."""
        self._progress_watches[watch] = None

    def subscribe(self, selection: Selection) -> Feed:
        """The feed of this selection, for one watch more."""
        if not self._watch_count:
            self.ingest()
        self._watch_count += 1
        feeds = self._feeds.get(selection.keys)
        if feeds is None:
            feeds = {}
            self._feeds.add(selection.keys, feeds)
        feed = feeds.get(selection)
        if feed is None:
            feed = feeds[selection] = Feed(selection, start_revision=self._matched_revision + 1)
        feed.watch_count += 1
        return feed

    def unsubscribe(self, watch: Watch) -> None:
        self._watch_count -= 1
        self._progress_watches.pop(watch, None)
        feed = watch.feed
        feed.waiting.pop(watch, None)
        feed.watch_count -= 1
        if not feed.watch_count:
            feeds = self._feeds.get(feed.selection.keys)
            assert feeds is not None, f"nobody knows the feed of {feed.selection}"
            del feeds[feed.selection]
            if not feeds:
                self._feeds.remove(feed.selection.keys)

    def request_progress(self, stream: Stream) -> None:
        """The stream will be asked to tell it after each step, until it could."""
        self._progress_requests[stream] = self.store.revision
        self._send_requested_progress()

    def remove_stream(self, stream: Stream) -> None:
        self._progress_requests.pop(stream, None)

    def read_history(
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
            if not selection.matches(change) or (change.revision, change.row) < start:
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
            partial.encoded.append(event.encode(self.store, prev_kv=selection.prev_kv))
            size += len(partial.encoded[-1])
        next_revision, partial.next_row = end
        if next_revision != revision:
            encoded += partial.encoded
            partial.encoded.clear()
        return encoded, next_revision

    def encode_header(self, revision: int) -> bytes:
        """The beginning of a response: its header, encoded."""
        self._cost += 1
        if self._cached_header[0] != revision:
            cluster_id, member_id, raft_term = self._backend.header_fields()
            header = ResponseHeader(cluster_id=cluster_id, member_id=member_id, raft_term=raft_term, revision=revision)
            self._cached_header = (revision, WatchResponse(header=header).SerializeToString())
        return self._cached_header[1]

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
        self._inbox_bytes += sum(len(change.key) + len(change.value) + _EVENT_OVERHEAD_BYTES for change in changes)
        self._read_end, self._read_row = self.store.position_after(changes[-1])

    def _send_requested_progress(self) -> None:
        for stream in [stream for stream, revision in self._progress_requests.items() if revision <= self.revision]:
            if stream.try_send_progress():
                del self._progress_requests[stream]

    def _distribute(self) -> None:
        """Add events to the feeds that want them, and wake the watches if the step ends between two revisions."""
        inbox, containing, store = self._inbox, self._feeds.containing, self.store
        touched, matches_max = self._touched, self.limits.step_matches_max
        matches, revision = 0, self._matched_revision
        resumed = revision != self.revision
        while inbox and matches < 2 * matches_max:
            change = inbox[0]
            if change.revision != revision:
                if resumed or matches >= matches_max:
                    break
                revision = change.revision
            inbox.popleft()
            matches += 1
            if not (found := containing(change.key)):
                continue
            event = Event(change)
            for feeds in found:
                for selection, feed in feeds.items():
                    if selection.puts if change.version else selection.deletes:
                        encoded = event.encode(store, prev_kv=selection.prev_kv)
                        feed.add(revision, encoded)
                        touched.setdefault(feed, revision)
                        matches += 1 + len(encoded) // BYTES_PER_UNIT
                        self._young_bytes += len(encoded) + _EVENT_OVERHEAD_BYTES
        self._matched_revision = revision
        if not inbox:
            self._inbox_bytes = 0
        if revision == (inbox[0].revision if inbox else self._read_end):
            return  # more events of this revision follow
        self.revision, self._touched = revision, {}
        for feed, first in touched.items():
            self._woken += feed.wake(revision=first)
        self._young_feeds.update(dict.fromkeys(touched))
        if self._young_bytes > self.limits.feed_bytes_max // 2:
            self._trim_feeds()

    def _trim_feeds(self) -> None:
        for feed in self._old_feeds:
            feed.trim(before=self._young_start)
        self._old_feeds, self._young_feeds = self._young_feeds, {}
        self._young_start = self.revision + 1
        self._young_bytes = 0

    def _skip_to(self, revision: int) -> None:
        """The hub itself fell behind a compaction: the watches find out by themselves what they have missed."""
        for feeds in self._feeds:
            for feed in feeds.values():
                self._woken += feed.wake(revision=self.revision + 1)
                feed.trim(before=revision)
        self._restart_at(revision)

    def _restart_at(self, revision: int) -> None:
        """Discard the changes that were taken in, and continue with `revision`."""
        self._inbox.clear()
        self._touched.clear()
        self._inbox_bytes = self._read_row = 0
        self._read_end = revision
        self.revision = self._matched_revision = revision - 1
        self._pin = None
