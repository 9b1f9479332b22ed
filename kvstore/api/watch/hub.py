"""The watch hub: matches applied changes to a node's watches in bounded steps, without clocks or I/O.

`WatchService` owns the hub and calls `WatchHub.step`. A change normally travels like this:

    store -> inbox -> the feed of each matching selection -> a response for each watch of that feed

A *change* is one row of the MVCC history, and has version 0 if it is a deletion. A *selection* is a watch's key range,
event filters and `prev_kv` option. Each selection has a *feed*, which buffers the recent events that match the
selection. A watch is *synced* once it has received all events of its feed.

**Synced watches.** `WatchHub.queue_new_changes` puts applied changes in an *inbox*, and `WatchHub.step` appends them to
feeds. All watches with the same selection share one feed, so the cost of matching does not depend on the number of
these watches. A watch receives its pending events in one response, so an overloaded hub sends larger responses instead
of falling behind. A large revision is matched over several steps, and watches see its events only once all of them are
matched.

**Unsynced watches.** Feeds keep only recent events. If a watch starts before those events, or its client reads too
slowly, the watch catches up from the store's history, one page at a time. It delays no other watch, and only one
response is buffered for its client. After a reconnect, a watch resumes from its last event, which can be very old if
its keys rarely change. To make that cheap, a watch skips the history if the key index shows that none of its keys has
changed since the revision at which it resumes.

**Polled watches.** Matching a change costs time and memory for every watched range that contains its key. The hub
matches for all callers at once, so it cannot slow down the matching for just the one caller that causes that cost. Once
a caller watches many overlapping ranges, its further watches are therefore *polled*: the hub matches no changes for
them, and their feeds stay empty. Every revision wakes the polled watches. They then read the history like unsynced
watches, and their caller is charged for the time.

**Budget.** A step may build a limited number of responses, its *budget*. Other delivery work is charged to the budget
as an equivalent number of responses.

**Ordering.** Control responses (created, canceled) are sent ahead of undelivered events. So a client never gets an
event before its watch is confirmed, or after its watch is canceled.

**Header revision.** A client that reconnects may resume after the revision in the last header. The header of an event
or progress response therefore has the revision up to which the watch has received everything. The store's revision may
be higher.

**Compaction.** After a reconnect, a watch that has had no recent events would resume at an old revision. If that
revision has been compacted, the watch would be canceled although it missed nothing. Each compaction therefore sends a
progress notification to the watches that were created with `progress_notify`, which gives their clients a newer
revision to resume at. Other watches get no notification, because their clients may expect events in every response.

A watch of a single key has a second protection. It may resume at a compacted revision if the store can prove that the
key did not change between that revision and the compaction.
"""

from bisect import bisect_left, bisect_right
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from typing import Final

from kvproto.etcd.rpc_pb2 import ResponseHeader, WatchCreateRequest, WatchResponse
from kvproto.status import Reason

from kvstore.api.backend import StateBackend
from kvstore.api.watch.events import HistoryCache, PartialRevision, Selection, WatchLimits, encode_event
from kvstore.api.watch.intervals import IntervalTree, is_one_key
from kvstore.callers import UNMETERED, Account
from kvstore.state.auth.permissions import KeySet
from kvstore.state.errors import Compacted
from kvstore.state.limits.state_limits import SMALL_COMMAND_BYTES
from kvstore.state.mvcc.history_table import Change
from kvstore.state.reader import StoreReader
from kvstore.state.resumable import BYTES_PER_WORK_UNIT, Resumable, finish
from kvstore.state.transactions.intervals import Interval, interval

_WATCH_BYTES: Final = 1536  # approximate memory of a watch and its feed, without their keys
_EVENT_OVERHEAD_BYTES: Final = 500  # approximate memory of an event without its key and value
# The feeds' old events are normally dropped each time new events have filled 1/2 of `feed_bytes_max`. While the feeds
# hold events of compacted revisions, old events are dropped more often: each time new events have filled 1/32.
_COMPACTED_TRIM_DIVISOR: Final = 32

_COPY_ROWS_MAX: Final = 8192  # one call of `queue_new_changes` stops once it has copied this many changes
_STEP_BYTES_MAX: Final = 1 << 20  # after encoding this much, `read_history` stops even inside a revision

# Each call of `WatchHub.step` has a budget: the number of responses that it may build. Its other work is charged to the
# same budget, and these constants say how many responses that work counts as.
_BYTES_PER_RESPONSE: Final = 16 << 10  # assembling this much counts as one more response
_PAGE_COST: Final = 16  # the fixed cost of fetching a history page, in responses; its rows cost extra
_ROWS_PER_RESPONSE: Final = 4  # reading this many history rows counts as one response

_NO_WATCH: Final = -1  # etcd's watch id for rejected creations and stream-wide progress responses
# The limit on the filters in a request. Only two kinds of filter exist, but a request could repeat them a million
# times, and such a list is slow to search.
_FILTERS_MAX = 64
_EMPTY_RANGE: Final = "mvcc: watcher range is empty"
_DUPLICATE_ID: Final = "mvcc: duplicate watch ID provided on the WatchStream"


class Feed:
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

    def __init__(self, selection: Selection, *, start_revision: int, creator: object = None) -> None:
        self.selection = selection
        self.creator = creator  # the caller that created the feed's first watch
        self.is_polled = False
        self.start_revision = start_revision
        self.watch_count = 0
        self.synced_watches: dict[Watch, None] = {}  # ordered set of the watches that have read every event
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

    def wake(self, *, revision: int) -> list["Watch"]:
        """Remove and return the synced watches. They continue at `revision`, the first revision with new events."""
        woken = list(self.synced_watches)
        self.synced_watches.clear()
        for watch in woken:
            if watch.next_revision < revision:  # noqa: PLR1730 - several times faster than max()
                watch.next_revision = revision
        return woken

    def trim(self, *, before: int) -> None:
        """Drop the events of revisions below `before`."""
        if before > self.start_revision:
            end = bisect_left(self._revisions, before)
            del self._revisions[:end]
            del self._encoded[:end]
            self.start_revision = before


@dataclass(slots=True, eq=False)
class Watch:
    """The state of one watch."""

    stream: "WatchStream"
    id: int
    encoded_id: bytes  # an encoded `WatchResponse` with only the id, to be joined to each response
    feed: Feed
    next_revision: int  # the first revision that has not been sent
    fragment: bool  # whether the client lets a large response be split
    # The events collected so far from a revision that this watch has only partly read from the history. If no revision
    # is partly read, `partial_revision.next_row` is 0.
    partial_revision: PartialRevision = field(default_factory=PartialRevision)
    is_closed: bool = False
    is_idle: bool = True  # no event was sent in the current progress interval
    progress_due: bool = False  # a periodic progress notification is to be sent, unless an event comes first
    # The revision of the last progress notification. Before the first notification, it is the start revision minus 1.
    notified_revision: int = 0
    # Whether a progress notification is to be sent because of a compaction. The notification gives the client an
    # uncompacted revision at which it can resume. Sending events clears `progress_due`, but not this flag, because the
    # events may be older than the compaction.
    compaction_notice_due: bool = False

    @property
    def held_bytes(self) -> int:
        """The approximate memory that counts against the watch's caller."""
        start, end = self.feed.selection.keys
        return _WATCH_BYTES + len(start) + len(end or b"") + self.partial_revision.size_bytes


class WatchStream:
    """The watches of one Watch RPC.

    After each call of `allow_next_delivery`, the stream calls `deliver` at most once, with a list of encoded responses.

    An empty list means that the next response may be large and that memory is short. After an empty list, wait for free
    memory before calling `allow_next_delivery` again.
    """

    def __init__(self, hub: "WatchHub", deliver: Callable[[list[bytes]], None], account: Account) -> None:
        self.account = account
        self._hub = hub
        self._limits = hub.limits
        self._deliver = deliver
        self._watches: dict[int, Watch] = {}
        self._next_id = 0
        self._control_responses: list[bytes] = []
        self._scheduled_watches: deque[Watch] = deque()  # watches that may have something to send
        self._is_ready = False  # the client can accept a delivery
        self._is_queued = False  # this stream is in the hub's queue of streams to serve
        # A progress response that the client has requested can be sent only once every watch is synced, that is, has
        # received all its events. This is the watch that held up the last attempt to send it, if any. The next attempt
        # checks this watch first.
        self._unsynced: Watch | None = None

    @property
    def watch_count(self) -> int:
        """The number of active watches."""
        return len(self._watches)

    @property
    def has_control_responses(self) -> bool:
        """Whether control responses are waiting for delivery."""
        return bool(self._control_responses)

    @property
    def is_full(self) -> bool:
        """Whether so many control responses are waiting that no more requests should be read from the client."""
        return len(self._control_responses) >= self._limits.control_responses_max

    def create(self, request: WatchCreateRequest) -> None:
        """Create a watch, and queue its confirmation or rejection."""
        keys = interval(request.key or b"\0", request.range_end)
        problem = self._find_problem(request, keys)
        if problem is not None:
            self.reject_create(problem)
            return
        watch_id = request.watch_id or self._allocate_id()
        self._send_control(WatchResponse(watch_id=watch_id, created=True))

        store = self._hub.store
        start = request.start_revision
        is_compacted = 0 < start < store.compacted_revision
        if is_compacted and not self._hub.missed_nothing(keys, start):
            cancellation = WatchResponse(watch_id=watch_id, canceled=True, compact_revision=store.compacted_revision)
            self._send_control(cancellation)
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
            encoded_id=WatchResponse(watch_id=watch_id).SerializeToString(),
            feed=self._hub.subscribe(selection, self.account.caller),
            next_revision=max(start, store.compacted_revision) if start else store.revision + 1,
            notified_revision=start - 1 if start else store.revision,
            fragment=request.fragment,
        )
        self._watches[watch_id] = watch
        self.account.hold(watch.held_bytes)
        if request.progress_notify:
            self._hub.enable_progress(watch)
        self.schedule(watch)

    def _find_problem(self, request: WatchCreateRequest, keys: Interval) -> str | None:
        """Return the reason to reject a request to create a watch, or None if the request is valid."""
        if request.start_revision < 0:
            return Compacted.message
        if keys.end is not None and keys.end <= keys.start:
            return _EMPTY_RANGE
        if request.watch_id and request.watch_id in self._watches:
            return _DUPLICATE_ID
        if len(request.filters) > _FILTERS_MAX:
            return f"kvstore: the watch has {len(request.filters)} filters; name each filter only once"
        return None

    def cancel(self, watch_id: int) -> None:
        """Cancel a watch. Unknown ids are ignored."""
        watch = self._watches.get(watch_id)
        if watch is not None:
            self._remove(watch)
            self._send_control(WatchResponse(watch_id=watch_id, canceled=True))

    def cancel_forbidden(self, permitted: KeySet, reason: str) -> int:
        """Cancel the watches whose range is not within `permitted`, and return their number."""
        count_before = len(self._watches)
        for watch in list(self._watches.values()):
            start, end = watch.feed.selection.keys
            if not permitted.covers(start, end or b"\0"):  # as in etcd, a range end of \0 means no upper bound
                self._remove(watch)
                self._send_control(WatchResponse(watch_id=watch.id, canceled=True, cancel_reason=reason))
        return count_before - len(self._watches)

    def request_progress(self) -> None:
        """Send a progress response once all watches of this stream have reached the store's current revision."""
        self._hub.request_progress(self)

    def allow_next_delivery(self) -> None:
        """Signal that the client can accept another delivery."""
        self._is_ready = True
        self._enqueue_if_ready()

    def close(self) -> None:
        """Remove all watches without notifying the client."""
        finish(self.close_in_steps())

    def close_in_steps(self) -> Resumable[None]:
        """Close like `close`, one watch at a time."""
        self._is_ready = False
        self._deliver = lambda _responses: None
        # Drop the scheduled watches, so that their memory can be freed. They form a reference cycle with this stream,
        # and may hold the events of a partly read revision.
        self._scheduled_watches.clear()
        self._hub.remove_stream(self)
        for watch in list(self._watches.values()):
            if not watch.is_closed:
                self._remove(watch)
                yield 1

    # Called by the hub

    def schedule(self, watch: Watch) -> None:
        """Queue a watch that may have events or a progress notification to send."""
        self._scheduled_watches.append(watch)
        if not self._is_queued:
            self._enqueue_if_ready()

    def serve(self) -> None:
        """Deliver the next responses.

        If the hub's current step runs out of budget before any response is complete, queue the stream for a later step.
        """
        self._is_queued = False
        responses, self._control_responses = self._control_responses, []
        hub = self._hub
        scheduled = self._scheduled_watches
        size = 0
        bytes_max = self._limits.response_bytes_max
        next_revision = hub.revision + 1
        must_wait = False

        while scheduled and size < bytes_max and hub.response_budget > 0:
            watch = scheduled.popleft()
            if watch.is_closed:
                continue
            is_behind_feed = watch.next_revision < watch.feed.start_revision
            may_be_large = is_behind_feed or watch.feed.newest_bytes > SMALL_COMMAND_BYTES
            must_wait = may_be_large and not self.account.can_build_large_response()
            if must_wait:
                scheduled.appendleft(watch)
                break

            shared_response = hub.shared_responses.get((watch.feed, watch.next_revision))
            if shared_response is None or watch.partial_revision.next_row or watch.compaction_notice_due:
                encoded = self._next_responses(watch)
                responses += encoded
                size += sum(map(len, encoded))
                continue

            # Another watch of this feed has built the same response in this step.
            responses.append(shared_response + watch.encoded_id)
            size += len(shared_response)
            hub.response_budget -= 1
            watch.next_revision = next_revision
            watch.is_idle = False
            watch.progress_due = False
            watch.feed.synced_watches[watch] = None

        if responses or must_wait:
            self._hub.charge_budget(size_bytes=size)
            self._is_ready = False
            self._deliver(responses)
        else:
            self._enqueue_if_ready()

    def try_send_progress(self) -> bool:
        """Queue a progress response if every watch has received all its events, and return whether it was queued."""
        if self._unsynced is None or self._is_synced(self._unsynced):
            self._unsynced = next((watch for watch in self._watches.values() if not self._is_synced(watch)), None)
        if self._unsynced is not None:
            return False
        self._send_control(WatchResponse(watch_id=_NO_WATCH), revision=self._hub.revision)
        return True

    def _next_responses(self, watch: Watch) -> list[bytes]:
        """Advance a watch, and return its next response in a list, which is empty if there is nothing to send.

        The list has several items only if the response is split into fragments.
        """
        feed = watch.feed
        start = watch.next_revision
        if feed.is_polled:
            self._hub.poll(feed)
        # A synced watch has read every event of its feed, so it was scheduled only for a progress notification. Move it
        # past the hub's current revision, so that the notification reports that revision.
        if watch in feed.synced_watches:
            watch.next_revision = max(watch.next_revision, self._hub.revision + 1)
        has_collected_too_much = watch.partial_revision.size_bytes > self._limits.revision_bytes_max
        if has_collected_too_much or watch.next_revision == feed.oversized_revision:
            return [self._cancel_oversized(watch)]

        is_behind_feed = watch.next_revision < feed.start_revision or watch.partial_revision.next_row
        try:
            encoded = self._advance_in_history(watch) if is_behind_feed else self._advance_in_feed(watch)
        except Compacted as compacted:
            return self._skip_compacted_or_cancel(watch, compacted)

        if encoded:
            watch.is_idle = False
            watch.progress_due = False
            if watch.compaction_notice_due and self._is_synced(watch):
                # A progress notification is due because of a compaction. This response cannot serve as that
                # notification: if a response has events, the client resumes after the last event and ignores the
                # header's revision. So schedule the watch again, to send the notification in a separate response.
                self._scheduled_watches.append(watch)
        else:
            is_progress_due = self._take_due_progress(watch)
            if not is_progress_due:
                return []

        header = self._hub.encode_header(watch.next_revision - 1)
        if sum(map(len, encoded)) <= self._limits.fragment_bytes_max:
            others_may_reuse = feed.watch_count > 1 and watch in feed.synced_watches
            if encoded and others_may_reuse:
                self._hub.shared_responses[feed, start] = b"".join((header, *encoded))
        elif watch.fragment:
            return _fragments(header + watch.encoded_id, encoded, bytes_max=self._limits.fragment_bytes_max)
        return [b"".join((header, watch.encoded_id, *encoded))]

    def _advance_in_history(self, watch: Watch) -> list[bytes]:
        """Return a watch's next events from one page of the store's history, or raise `Compacted`."""
        held_bytes = watch.held_bytes
        encoded, watch.next_revision = self._hub.read_history(
            watch.feed.selection, watch.next_revision, watch.partial_revision, bytes_max=self._limits.response_bytes_max
        )
        self.account.hold(watch.held_bytes - held_bytes)
        self._scheduled_watches.append(watch)
        return encoded

    def _advance_in_feed(self, watch: Watch) -> list[bytes]:
        """Return a watch's next events from its feed. If they are the feed's last events, the watch becomes synced."""
        encoded, continue_from = watch.feed.read(
            watch.next_revision, until=self._hub.revision, bytes_max=self._limits.response_bytes_max
        )
        if continue_from is None:
            watch.next_revision = max(watch.next_revision, self._hub.revision + 1)
            watch.feed.synced_watches[watch] = None
        else:
            watch.next_revision = continue_from
            self._scheduled_watches.append(watch)
        return encoded

    def _skip_compacted_or_cancel(self, watch: Watch, compacted: Compacted) -> list[bytes]:
        """Handle a watch whose next revision has been compacted.

        If the watch missed no event, move it past the compaction. Otherwise remove the watch, and return the response
        that cancels it.
        """
        is_between_revisions = not watch.partial_revision.next_row
        if is_between_revisions and self._hub.missed_nothing(watch.feed.selection.keys, watch.next_revision):
            watch.next_revision = self._hub.store.compacted_revision
            self._scheduled_watches.append(watch)
            return []
        self._remove(watch)
        cancellation = WatchResponse(watch_id=watch.id, canceled=True, compact_revision=compacted.first_revision)
        return [self._encode(cancellation, self._hub.store.revision)]

    def _take_due_progress(self, watch: Watch) -> bool:
        """Return whether to send the watch a progress notification now. If so, record the notification as sent."""
        is_requested = watch.progress_due or watch.compaction_notice_due
        if not is_requested or watch not in watch.feed.synced_watches:
            return False
        client_revision = max(watch.notified_revision, watch.feed.newest_revision)
        is_due = watch.progress_due or client_revision < self._hub.revision
        watch.progress_due = False
        watch.compaction_notice_due = False
        if not self._is_synced(watch):  # the watch starts at a future revision
            return False
        watch.notified_revision = self._hub.revision
        return is_due

    def _cancel_oversized(self, watch: Watch) -> bytes:
        """Remove a watch whose next revision has too much event data, and return the response that cancels it."""
        self._remove(watch)
        reason = (
            f"etcdserver: request is too expensive: the events of revision {watch.next_revision} exceed the limit of "
            f"{self._limits.revision_bytes_max >> 20} MiB; watch without prev_kv or on a narrower range, or read the "
            "current keys and watch from there"
        )
        cancellation = WatchResponse(
            watch_id=watch.id, canceled=True, cancel_reason=reason, error_reason=Reason.TOO_EXPENSIVE
        )
        return self._encode(cancellation, watch.next_revision - 1)

    def _is_synced(self, watch: Watch) -> bool:
        """Return whether the watch has received all events. This is False if the watch starts at a future revision."""
        return watch in watch.feed.synced_watches and watch.next_revision <= self._hub.revision + 1

    def _remove(self, watch: Watch) -> None:
        watch.is_closed = True
        self.account.hold(-watch.held_bytes)
        del self._watches[watch.id]
        if self._unsynced is watch:
            self._unsynced = None
        self._hub.unsubscribe(watch)

    def _allocate_id(self) -> int:
        while self._next_id in self._watches:
            self._next_id += 1
        self._next_id += 1
        return self._next_id - 1

    def reject_create(self, reason: str) -> None:
        """Answer a request to create a watch with a refusal."""
        self._send_control(WatchResponse(watch_id=_NO_WATCH, created=True, canceled=True, cancel_reason=reason))

    def _send_control(self, response: WatchResponse, *, revision: int | None = None) -> None:
        if revision is None:
            revision = self._hub.store.revision
        self._control_responses.append(self._encode(response, revision))
        self._enqueue_if_ready()

    def _encode(self, response: WatchResponse, revision: int) -> bytes:
        return self._hub.encode_header(revision) + response.SerializeToString()

    def _enqueue_if_ready(self) -> None:
        has_work = self._control_responses or self._scheduled_watches
        if has_work and self._is_ready and not self._is_queued:
            self._is_queued = True
            self._hub.enqueue(self)


def _fragments(prefix: bytes, encoded: Sequence[bytes], *, bytes_max: int) -> list[bytes]:
    """Split events into responses, setting `fragment` on all but the last."""
    fragment_flag = WatchResponse(fragment=True).SerializeToString()
    responses: list[bytes] = []
    part: list[bytes] = []
    size = 0
    for event in encoded:
        if part and size + len(event) > bytes_max:
            responses.append(b"".join((prefix, fragment_flag, *part)))
            part = []
            size = 0
        part.append(event)
        size += len(event)
    responses.append(b"".join((prefix, *part)))
    return responses


class WatchHub:
    """All watches of a node. Call `queue_new_changes` after applying changes, and `step` while `has_work`."""

    def __init__(self, backend: StateBackend, limits: WatchLimits = WatchLimits()) -> None:  # noqa: B008 - frozen
        self.limits = limits
        self._backend = backend
        self.revision = backend.store.revision  # the feeds are complete up to this revision
        self._next_revision_to_copy = self.revision + 1  # the first revision that is not fully copied to the inbox
        self._next_row_to_copy = 0  # where to continue inside revision `_next_revision_to_copy`, or 0 for its start
        # The newest revision whose changes the hub has begun to match to feeds. A large revision takes several steps,
        # so the feeds may have only some of its events so far.
        self._matched_revision = self.revision
        self._feeds_to_wake: dict[Feed, int] = {}  # maps each feed to the first revision of its new events
        # A *pin* keeps garbage collection from deleting compacted history that the hub has yet to read.
        self._pin = ExitStack()
        self._pinned_until = 0  # The pin is released once the feeds reach this revision. 0 if there is no pin.
        self._inbox: deque[Change] = deque()
        self._inbox_bytes = 0  # the bytes added since the inbox was last empty

        self._feeds: IntervalTree[dict[Selection, Feed]] = IntervalTree()
        # For each caller, the feeds of key ranges (not of single keys) that the caller created.
        self._ranges_by_caller: dict[object, IntervalTree[set[Feed]]] = {}
        self._polled_feeds: dict[Feed, None] = {}  # the polled feeds that may have a synced watch
        self.watch_count = 0
        self._progress_watches: dict[Watch, None] = {}  # the watches created with `progress_notify`
        # The compacted revision for which `_notify_compaction` last ran.
        self._compacted_revision = backend.store.compacted_revision
        self._watches_to_schedule: deque[Watch] = deque()
        # The streams that are ready to be served, by caller. The first caller is served next.
        self._ready_streams: dict[object, deque[WatchStream]] = {}
        # For each stream that has requested a progress response, the revision that the stream must reach first.
        self._progress_requests: dict[WatchStream, int] = {}
        self._history = HistoryCache(backend, limits)

        self.response_budget = 0  # how many more responses the current step may build
        # Responses that other watches can reuse in this step, encoded without a watch id, by (feed, first revision).
        self.shared_responses: dict[tuple[Feed, int], bytes] = {}
        self._cached_header = b""
        self._cached_header_revision = 0

        # To bound their memory, the feeds keep only the events of the current period and of the previous period. The
        # current period began at revision `_recent_start`. Once its events fill half of `feed_bytes_max`, the events of
        # the previous period are dropped, and a new period begins.
        self._recent_feeds: dict[Feed, None] = {}  # the feeds that have received events since `_recent_start`
        self._old_feeds: dict[Feed, None] = {}  # the feeds that received events in the previous period
        self._recent_start = self.revision + 1
        self._recent_bytes = 0

    def open(self, deliver: Callable[[list[bytes]], None], account: Account = UNMETERED) -> WatchStream:
        """Open a stream that passes its encoded responses to `deliver`."""
        return WatchStream(self, deliver, account)

    def queue_new_changes(self) -> None:
        """Copy as many newly applied changes to the inbox as it can hold.

        Call this right after applying, so that a compaction cannot remove a change before synced watches receive it.
        """
        store = self.store
        if not self.watch_count:
            self._restart_at(store.revision + 1)
            self._compacted_revision = store.compacted_revision
            return
        rows_max = len(self._inbox) + _COPY_ROWS_MAX
        while self._has_changes_to_copy and self._inbox_bytes < self.limits.inbox_bytes_max:
            if len(self._inbox) >= rows_max:
                # This call has copied enough. Pin the history, so that compaction cannot delete the remaining changes
                # before later steps have copied them.
                self._pin.close()
                self._pin.enter_context(store.pin(self.revision))
                self._pinned_until = store.revision
                return
            self._queue_next_page_of_changes()

    def step(self) -> bool:
        """Do a bounded amount of matching and delivery. Return whether work remains."""
        self.response_budget = self.limits.step_responses_max
        self._cached_header = b""
        self._cached_header_revision = 0

        if self._has_changes_to_copy and self._inbox_bytes < self.limits.inbox_bytes_max:
            self._queue_next_page_of_changes()
        self._match_inbox()
        if self.revision >= self._pinned_until:
            self._unpin()
        if self._has_new_compaction:
            self._notify_compaction()

        for _ in range(min(len(self._watches_to_schedule), self.limits.step_matches_max)):
            watch = self._watches_to_schedule.popleft()
            if not watch.is_closed:
                watch.stream.schedule(watch)

        while self._ready_streams and self.response_budget > 0:
            caller = next(iter(self._ready_streams))
            streams = self._ready_streams.pop(caller)
            stream = streams.popleft()
            if streams:
                self._ready_streams[caller] = streams
            stream.account.run_charged(stream.serve)

        self.shared_responses.clear()
        if self._progress_requests:
            self._send_requested_progress()
        return self.has_work

    @property
    def has_work(self) -> bool:
        """Whether `step` should be called."""
        return (
            bool(self._inbox or self._watches_to_schedule or self._ready_streams)
            or self._has_changes_to_copy
            or self._has_new_compaction
        )

    def notify_progress(self) -> None:
        """Schedule a notification for each `progress_notify` watch that has been idle since the previous call."""
        for watch in self._progress_watches:
            if watch.is_idle and not watch.progress_due:
                watch.progress_due = True
                self._watches_to_schedule.append(watch)
            watch.is_idle = True

    # Called by streams

    @property
    def store(self) -> StoreReader:
        """The local state machine."""
        return self._backend.store

    def charge_budget(self, *, size_bytes: int) -> None:
        """Charge this step's budget for assembling `size_bytes` of responses."""
        self.response_budget -= size_bytes // _BYTES_PER_RESPONSE

    def enqueue(self, stream: WatchStream) -> None:
        """Queue a stream to be served by `step`, which serves the callers in turn."""
        self._ready_streams.setdefault(stream.account.caller, deque()).append(stream)

    def enable_progress(self, watch: Watch) -> None:
        """Send progress notifications to `watch` from now on: after compactions, and whenever it has been idle."""
        self._progress_watches[watch] = None

    def missed_nothing(self, keys: Interval, revision: int) -> bool:
        """Return whether `keys` certainly did not change between `revision` and the compacted revision, inclusive.

        `revision` is older than the compacted revision, so the history in between is gone. Compaction keeps the last
        change of each existing key, but leaves no trace of a deleted key. If `keys` is a range, one of its keys may
        therefore have been deleted without a trace. So the result can be True only if `keys` is a single key that
        existed at the compacted revision.
        """
        return is_one_key(keys) and self.store.is_unchanged_until_compaction(keys.start, since=revision)

    def subscribe(self, selection: Selection, caller: object) -> Feed:
        """Register one more watch for `selection`, and return its feed."""
        if not self.watch_count:
            self.queue_new_changes()
        self.watch_count += 1
        feeds = self._feeds.get(selection.keys) or {}
        feed = feeds.get(selection)
        if feed is None:
            feed = self._create_feed(selection, caller)
        feed.watch_count += 1
        return feed

    def _create_feed(self, selection: Selection, caller: object) -> Feed:
        """Create a feed and register it for matching.

        If `caller` has too many overlapping ranges, return an unregistered, polled feed instead. The watch of such a
        feed reads its events from the history.
        """
        feed = Feed(selection, start_revision=self._matched_revision + 1, creator=caller)
        keys = selection.keys
        if not is_one_key(keys):
            ranges = self._ranges_by_caller.get(caller) or IntervalTree()
            caller_feeds = ranges.get(keys)
            if caller_feeds is None:
                if ranges.overlaps_at_least(keys, self.limits.overlapping_ranges_max):
                    feed.is_polled = True
                    return feed
                caller_feeds = set()
                ranges.add(keys, caller_feeds)
            caller_feeds.add(feed)
            self._ranges_by_caller[caller] = ranges

        feeds = self._feeds.get(keys)
        if feeds is None:
            feeds = {}
            self._feeds.add(keys, feeds)
        feeds[selection] = feed
        return feed

    def poll(self, feed: Feed) -> None:
        """Make the watch of a polled feed read the history up to the current revision.

        A polled feed never holds events. This method moves the feed's start beyond the current revision. The watch then
        counts as behind its feed, and therefore reads the history. The method also registers the feed, so that the next
        revision wakes the watch.
        """
        feed.start_revision = self.revision + 1
        self._polled_feeds[feed] = None

    def _wake_polled(self) -> None:
        """Schedule the synced watches of polled feeds. Call this just before `revision` advances."""
        for feed in self._polled_feeds:
            self._watches_to_schedule += feed.wake(revision=self.revision + 1)
        self._polled_feeds.clear()

    def unsubscribe(self, watch: Watch) -> None:
        """Unregister a watch, and drop its feed if no other watch uses it."""
        self.watch_count -= 1
        self._progress_watches.pop(watch, None)
        feed = watch.feed
        feed.synced_watches.pop(watch, None)
        feed.watch_count -= 1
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

    def _forget_range(self, feed: Feed) -> None:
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

    def request_progress(self, stream: WatchStream) -> None:
        """Try to send the stream a progress response, now and after each step until that succeeds."""
        self._progress_requests[stream] = self.store.revision
        self._send_requested_progress()

    def remove_stream(self, stream: WatchStream) -> None:
        """Drop the pending progress request of a closed stream."""
        self._progress_requests.pop(stream, None)

    def read_history(
        self, selection: Selection, revision: int, partial: PartialRevision, *, bytes_max: int
    ) -> tuple[list[bytes], int]:
        """Read matching events from one page of the history.

        Stop early, at the end of a revision, once the events add up to `bytes_max`. Only whole revisions are returned.
        The events of a partly read revision stay in `partial` for the next call.

        Returns:
            The encoded events, which start at `revision`, and the next revision to read.

        Raises:
            Compacted: If `revision` is no longer available.
        """
        store = self.store
        if not partial.next_row and self._is_unchanged_since(selection.keys, revision):
            self.response_budget -= _PAGE_COST
            return [], store.revision + 1

        _, end, changes = self._history.page(revision, partial.next_row)  # `end` is the next (revision, row) to read
        encoded = partial.encoded
        prev_kv = selection.prev_kv
        size = 0
        complete_count = 0  # the number of encoded events that belong to revisions before `revision`
        for change in selection.filter(changes):
            if change.revision != revision:
                revision = change.revision
                complete_count = len(encoded)
                if complete_count and size >= bytes_max:
                    end = (revision, 0)
                    break
            elif size >= _STEP_BYTES_MAX:  # with `prev_kv`, the events can be far larger than the page
                end = (revision, change.row)
                break
            event = encode_event(change, store.changes.encoded_prev_kv(change) if prev_kv else b"")
            encoded.append(event)
            size += len(event)

        self.response_budget -= _PAGE_COST + len(changes) // _ROWS_PER_RESPONSE
        self.charge_budget(size_bytes=size)
        partial.size_bytes += size
        next_revision, partial.next_row = end
        if next_revision != revision:  # the last revision that was read is complete too
            complete_count = len(encoded)
        return partial.take(complete_count), next_revision

    def encode_header(self, revision: int) -> bytes:
        """Return an encoded `WatchResponse` with only a header, and count it against this step's response budget."""
        self.response_budget -= 1
        if self._cached_header_revision != revision:
            cluster_id, member_id, raft_term = self._backend.header_fields()
            header = ResponseHeader(cluster_id=cluster_id, member_id=member_id, raft_term=raft_term, revision=revision)
            self._cached_header = WatchResponse(header=header).SerializeToString()
            self._cached_header_revision = revision
        return self._cached_header

    def _is_unchanged_since(self, keys: Interval, revision: int) -> bool:
        """Return whether the key index shows that `keys` have not changed at or after `revision`.

        If the range has so many keys that reading the history is cheaper than checking them, return False.
        """
        store = self.store
        # If `revision` is not after the compacted revision, the index cannot answer. A key may have been deleted at or
        # after `revision`, and compaction may then have removed that key from the index.
        if revision <= store.compacted_revision:
            return False
        keys_max = min(store.revision + 1 - revision, self.limits.page_rows_max)
        return store.key_index.is_unchanged_since(keys, revision, keys_max=keys_max)

    @property
    def _has_changes_to_copy(self) -> bool:
        """Whether there are applied changes that have not been copied to the inbox yet."""
        return self._next_revision_to_copy <= self.store.revision

    @property
    def _has_new_compaction(self) -> bool:
        """Whether to notify the watches of a compaction now.

        That is the case if the compaction is new, and the feeds have reached the compacted revision.
        """
        return self._compacted_revision < self.store.compacted_revision <= self.revision

    def _notify_compaction(self) -> None:
        self._compacted_revision = self.store.compacted_revision
        for watch in self._progress_watches:
            if not watch.compaction_notice_due:
                watch.compaction_notice_due = True
                self._watches_to_schedule.append(watch)

    def _queue_next_page_of_changes(self) -> None:
        try:
            changes = self.store.changes.read(
                from_revision=self._next_revision_to_copy,
                from_row=self._next_row_to_copy,
                rows_max=self.limits.page_rows_max,
                bytes_max=self.limits.page_bytes_max,
            )
        except Compacted as compacted:
            self._skip_to(compacted.first_revision)
            return
        self._inbox += changes
        self._inbox_bytes += sum(len(change.key) + len(change.record) + _EVENT_OVERHEAD_BYTES for change in changes)
        self._next_revision_to_copy, self._next_row_to_copy = self.store.changes.position_after(changes[-1])

    def _send_requested_progress(self) -> None:
        due_streams = [stream for stream, revision in self._progress_requests.items() if revision <= self.revision]
        for stream in due_streams:
            is_sent = stream.try_send_progress()
            if is_sent:
                del self._progress_requests[stream]

    def _match_inbox(self) -> None:
        """Add the changes in the inbox to the feeds that select them, as many changes as one step allows.

        Then let the watches see the new events, unless the step has ended in the middle of a revision.
        """
        inbox = self._inbox
        matches_max = self.limits.step_matches_max
        matches = 0
        revision = self._matched_revision
        is_mid_revision = revision != self.revision

        while inbox and matches < 2 * matches_max:  # a step may overrun its limit to finish a revision
            if inbox[0].revision != revision:
                if is_mid_revision or matches >= matches_max:
                    break
                revision = inbox[0].revision
            matches += self._match(inbox.popleft())

        self._matched_revision = revision
        if not inbox:
            self._inbox_bytes = 0
        next_change_revision = inbox[0].revision if inbox else self._next_revision_to_copy
        if next_change_revision != revision:
            self._publish(revision)

    def _match(self, change: Change) -> int:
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
                    previous = self.store.changes.encoded_prev_kv(change) if selection.prev_kv else b""
                    encoded = encode_event(change, previous)
                    encodings[selection.prev_kv] = encoded
                feed.add(revision, encoded, self.limits.revision_bytes_max)
                self._feeds_to_wake.setdefault(feed, revision)
                self._recent_bytes += len(encoded) + _EVENT_OVERHEAD_BYTES
                matches += 1 + len(encoded) // BYTES_PER_WORK_UNIT  # a large event counts as several matches
        return matches

    def _publish(self, revision: int) -> None:
        """Make the feeds' events visible up to `revision`, and wake the watches of those feeds.

        All changes of `revision` must already be matched.
        """
        feeds_to_wake = self._feeds_to_wake
        for feed, first_revision in feeds_to_wake.items():
            self._watches_to_schedule += feed.wake(revision=first_revision)
        if revision != self.revision:
            self._wake_polled()
        self.revision = revision
        self._feeds_to_wake = {}
        self._recent_feeds.update(dict.fromkeys(feeds_to_wake))

        # Trim the feeds sooner if they hold events of compacted revisions. But do not drop those events immediately. A
        # watch that lags only slightly still needs them, and would be canceled if it had to read them from the
        # compacted history.
        has_compacted_events = self._recent_start <= self.store.compacted_revision
        divisor = _COMPACTED_TRIM_DIVISOR if has_compacted_events else 2
        if self._recent_bytes > self.limits.feed_bytes_max // divisor:
            self._trim_feeds()

    def _trim_feeds(self) -> None:
        """Drop the events from before the current period (`_recent_start`), and begin a new period."""
        for feed in self._old_feeds:
            feed.trim(before=self._recent_start)
        self._old_feeds, self._recent_feeds = self._recent_feeds, {}
        self._recent_start = self.revision + 1
        self._recent_bytes = 0

    def _skip_to(self, revision: int) -> None:
        """Skip to `revision`, because the earlier changes were compacted before they were copied to the inbox.

        All watches are woken. Each will try to read the skipped revisions from the history, and so will find out that
        they are compacted.
        """
        for feeds in self._feeds:
            for feed in feeds.values():
                self._watches_to_schedule += feed.wake(revision=self.revision + 1)
                feed.trim(before=revision)
        self._wake_polled()
        self._restart_at(revision)

    def _restart_at(self, revision: int) -> None:
        """Discard the copied changes and continue with `revision`."""
        self._inbox.clear()
        self._feeds_to_wake.clear()
        self._inbox_bytes = 0
        self._next_row_to_copy = 0
        self._next_revision_to_copy = revision
        self.revision = revision - 1
        self._matched_revision = revision - 1
        self._unpin()

    def _unpin(self) -> None:
        if self._pinned_until:
            self._pinned_until = 0
            self._pin.close()
