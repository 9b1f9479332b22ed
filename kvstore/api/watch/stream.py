"""One client's stream: its watches, what they ask of the hub, and the responses in the order in which they must go.

What the client is told of a watch's life (created, canceled) goes before any event that is not on its way yet. So no
event precedes the ``created`` of its watch, and none follows its end.

**The revision in a header** is a bookmark: clients resume after it. For events and progress it is the revision up to
which the watch has received everything, never the state's own, which may be ahead.
"""

from collections import deque
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Final

from kvproto.etcd.rpc_pb2 import WatchCreateRequest, WatchResponse

from kvstore.api.errors import TooManyRequests
from kvstore.api.watch.events import Selection
from kvstore.api.watch.feed import Feed
from kvstore.api.watch.history import PartialRevision
from kvstore.mvcc.errors import Compacted
from kvstore.mvcc.interval import interval

if TYPE_CHECKING:
    from kvstore.api.watch.hub import Hub

__all__ = ["Stream", "Watch"]

_NO_WATCH: Final = -1
"""The id in responses that speak of no watch, or of all."""

_EMPTY_RANGE: Final = "mvcc: watcher range is empty"
_DUPLICATE_ID: Final = "mvcc: duplicate watch ID provided on the WatchStream"


class Watch:
    """``next_revision``: all before it was sent, or was not asked for."""

    __slots__ = (
        "feed",
        "fragment",
        "id",
        "is_closed",
        "is_quiet",
        "next_revision",
        "owes_progress",
        "partial",
        "stream",
        "tag",
    )

    def __init__(self, stream: "Stream", watch_id: int, feed: Feed, *, next_revision: int, fragment: bool) -> None:
        self.stream = stream
        self.id = watch_id
        self.feed = feed
        self.next_revision = next_revision
        self.partial = PartialRevision()
        self.fragment = fragment
        self.tag = WatchResponse(watch_id=watch_id).SerializeToString()
        self.is_closed = False
        self.is_quiet = True
        """Nothing was sent since progress was last due."""
        self.owes_progress = False


class Stream:
    """``deliver`` gets the next responses, encoded, once for every ``ask``."""

    def __init__(self, hub: "Hub", deliver: Callable[[list[bytes]], None]) -> None:
        self._hub = hub
        self._limits = hub.limits
        self._deliver = deliver
        self._watches: dict[int, Watch] = {}
        self._next_id = 0
        self._news: list[bytes] = []
        self._due: deque[Watch] = deque()
        self._is_asking = False
        self._is_queued = False
        self._laggard: Watch | None = None

    @property
    def watches(self) -> int:
        return len(self._watches)

    @property
    def has_unread(self) -> bool:
        """Whether there are responses other than events that the client has not taken yet."""
        return bool(self._news)

    @property
    def is_full(self) -> bool:
        """Whether there are so many that its further requests should wait."""
        return len(self._news) >= self._limits.unread_max

    # What the client wants

    def create(self, request: WatchCreateRequest) -> None:
        """Tells the client of the new watch, or why there is none."""
        store = self._hub.store
        start = request.start_revision
        keys = interval(request.key or b"\0", request.range_end)
        if start < 0:
            self._refuse(Compacted.text)
        elif keys.end is not None and keys.end <= keys.start:
            self._refuse(_EMPTY_RANGE)
        elif request.watch_id in self._watches and request.watch_id:
            self._refuse(_DUPLICATE_ID)
        elif self._hub.is_full:
            self._refuse(TooManyRequests().text)
        else:
            watch_id = request.watch_id or self._free_id()
            self._tell(WatchResponse(watch_id=watch_id, created=True))
            if 0 < start < store.compacted_revision:
                self._tell(WatchResponse(watch_id=watch_id, canceled=True, compact_revision=store.compacted_revision))
                return
            selection = Selection(
                keys,
                puts=WatchCreateRequest.NOPUT not in request.filters,
                deletes=WatchCreateRequest.NODELETE not in request.filters,
                previous=request.prev_kv,
            )
            watch = Watch(
                self,
                watch_id,
                self._hub.join(selection),
                next_revision=start or store.revision + 1,
                fragment=request.fragment,
            )
            self._watches[watch_id] = watch
            if request.progress_notify:
                self._hub.notify(watch)
            self.look_at(watch)

    def cancel(self, watch_id: int) -> None:
        """Of a watch that there is not, nothing is said."""
        watch = self._watches.get(watch_id)
        if watch is not None:
            self._end(watch)
            self._tell(WatchResponse(watch_id=watch_id, canceled=True))

    def ask_progress(self) -> None:
        """Tells the client, with id -1, as soon as all its watches have received everything that is applied now."""
        self._hub.ask_progress(self)

    def ask(self) -> None:
        """The client can take more."""
        self._is_asking = True
        self._queue()

    def close(self) -> None:
        for watch in list(self._watches.values()):
            self._end(watch)
        self._hub.closed(self)

    # What the hub does with it

    def look_at(self, watch: Watch) -> None:
        """There may be something for this watch."""
        self._due.append(watch)
        self._queue()

    def serve(self) -> None:
        """Hands out what is next, if the client can take it; comes again if there is more to look for."""
        self._is_queued = False
        responses, self._news = self._news, []
        size = 0
        while self._due and size < self._limits.response_bytes_max and self._hub.has_time:
            found = self._next(self._due.popleft())
            responses += found
            size += sum(map(len, found))
        if responses:
            self._hub.charge(size_bytes=size)
            self._is_asking = False
            self._deliver(responses)
        else:
            self._queue()

    def answer_progress(self) -> bool:
        """Whether all watches were in step, so that it could be said."""
        if self._laggard is None or self._is_in_step(self._laggard):
            self._laggard = next((watch for watch in self._watches.values() if not self._is_in_step(watch)), None)
        if self._laggard is not None:
            return False
        self._tell(WatchResponse(watch_id=_NO_WATCH), revision=self._hub.revision)
        return True

    # Parts

    def _next(self, watch: Watch) -> list[bytes]:
        """The next response for this watch; more than one if it is in fragments, none if there is nothing to tell."""
        if watch.is_closed:
            return []
        feed = watch.feed
        if watch in feed.waiting:  # it is only here to be told of progress
            watch.next_revision = max(watch.next_revision, self._hub.revision + 1)
        if watch.next_revision < feed.start_revision or watch.partial.next_row:
            try:
                encoded, next_revision = self._hub.past(
                    feed.selection, watch.next_revision, watch.partial, bytes_max=self._limits.response_bytes_max
                )
            except Compacted as compacted:
                self._end(watch)
                ended = WatchResponse(watch_id=watch.id, canceled=True, compact_revision=compacted.first_revision)
                return [self._encoded(ended, self._hub.store.revision)]
            self._due.append(watch)
        else:
            encoded, more_from = feed.since(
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
            watch.is_quiet = watch.owes_progress = False
        elif not watch.owes_progress or not self._is_in_step(watch):
            return []
        watch.owes_progress = False
        head = self._hub.head(next_revision - 1) + watch.tag
        if watch.fragment and sum(map(len, encoded)) > self._limits.fragment_bytes_max:
            return _fragments(head, encoded, bytes_max=self._limits.fragment_bytes_max)
        return [b"".join((head, *encoded))]

    def _is_in_step(self, watch: Watch) -> bool:
        """Whether it has received all that the hub has, and begins no later."""
        return watch in watch.feed.waiting and watch.next_revision <= self._hub.revision + 1

    def _end(self, watch: Watch) -> None:
        watch.is_closed = True
        del self._watches[watch.id]
        if self._laggard is watch:
            self._laggard = None
        self._hub.leave(watch)

    def _free_id(self) -> int:
        while self._next_id in self._watches:
            self._next_id += 1
        self._next_id += 1
        return self._next_id - 1

    def _refuse(self, reason: str) -> None:
        self._tell(WatchResponse(watch_id=_NO_WATCH, created=True, canceled=True, cancel_reason=reason))

    def _tell(self, response: WatchResponse, *, revision: int | None = None) -> None:
        self._news.append(self._encoded(response, self._hub.store.revision if revision is None else revision))
        self._queue()

    def _encoded(self, response: WatchResponse, revision: int) -> bytes:
        return self._hub.head(revision) + response.SerializeToString()

    def _queue(self) -> None:
        """Lets the hub come by, if there is something to look for and a client who wants it."""
        if self._is_asking and not self._is_queued and (self._news or self._due):
            self._is_queued = True
            self._hub.queue(self)


def _fragments(head: bytes, encoded: Sequence[bytes], *, bytes_max: int) -> list[bytes]:
    """All but the last say that more belongs to them."""
    mark = WatchResponse(fragment=True).SerializeToString()
    responses: list[bytes] = []
    part: list[bytes] = []
    size = 0
    for event in encoded:
        if part and size + len(event) > bytes_max:
            responses.append(b"".join((head, mark, *part)))
            part, size = [], 0
        part.append(event)
        size += len(event)
    responses.append(b"".join((head, *part)))
    return responses
