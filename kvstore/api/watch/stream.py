"""The watches of one Watch RPC: creating and cancelling them, and building their responses.

`kvstore.api.watch.hub` explains the terms, and the order of the responses.
"""

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final, Protocol

from kvproto.etcd.rpc_pb2 import WatchCreateRequest, WatchResponse
from kvproto.status import Reason

from kvstore.api.watch.events import Selection, WatchLimits
from kvstore.api.watch.feeds import Feed, Feeds
from kvstore.api.watch.history import History, PartialRevision
from kvstore.api.watch.responses import StepResponses, fragments
from kvstore.callers import Account
from kvstore.state.auth.permissions import KeySet
from kvstore.state.errors import Compacted
from kvstore.state.limits.state_limits import SMALL_COMMAND_BYTES
from kvstore.state.reader import StoreReader
from kvstore.state.resumable import Resumable, finish
from kvstore.state.transactions.intervals import Interval, interval

_WATCH_BYTES: Final = 1536  # approximate memory of a watch and its feed, without their keys
_NO_WATCH: Final = -1  # etcd's watch id for rejected creations and stream-wide progress responses
# The limit on the filters in a request. Only two kinds of filter exist, but a request could repeat them a million
# times, and such a list is slow to search.
_FILTERS_MAX = 64
_EMPTY_RANGE: Final = "mvcc: watcher range is empty"
_DUPLICATE_ID: Final = "mvcc: duplicate watch ID provided on the WatchStream"


@dataclass(slots=True, eq=False)
class Watch:
    """The state of one watch. Its stream owns the fields, and the hub and the feeds call only the methods."""

    stream: "WatchStream"
    id: int
    encoded_id: bytes  # an encoded `WatchResponse` with only the id, to be joined to each response
    feed: "Feed[Watch]"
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

    def skip_to(self, revision: int) -> None:
        """Continue at `revision` or later, because the feed has no events for this watch before that revision."""
        if self.next_revision < revision:  # noqa: PLR1730 - several times faster than max()
            self.next_revision = revision

    def end_progress_interval(self) -> bool:
        """Begin the next progress interval. Return whether a progress notification has thereby become due."""
        has_become_due = self.is_idle and not self.progress_due
        if has_become_due:
            self.progress_due = True
        self.is_idle = True
        return has_become_due

    def note_compaction(self) -> bool:
        """Record that the store was compacted. Return whether a progress notification has thereby become due."""
        has_become_due = not self.compaction_notice_due
        self.compaction_notice_due = True
        return has_become_due


class _Hub(Protocol):
    """The attributes and methods of `kvstore.api.watch.hub.WatchHub` that a stream uses."""

    limits: WatchLimits
    revision: int
    feeds: Feeds[Watch]
    history: History
    responses: StepResponses

    @property
    def store(self) -> StoreReader: ...
    def subscribe(self, selection: Selection, caller: object) -> Feed[Watch]: ...
    def unsubscribe(self, watch: Watch) -> None: ...
    def enable_progress(self, watch: Watch) -> None: ...
    def enqueue(self, stream: "WatchStream") -> None: ...
    def request_progress(self, stream: "WatchStream") -> None: ...
    def remove_stream(self, stream: "WatchStream") -> None: ...


class WatchStream:
    """The watches of one Watch RPC.

    After each call of `allow_next_delivery`, the stream calls `deliver` at most once, with a list of encoded responses.

    An empty list means that the next response may be large and that memory is short. After an empty list, wait for free
    memory before calling `allow_next_delivery` again.
    """

    def __init__(self, hub: _Hub, deliver: Callable[[list[bytes]], None], account: Account) -> None:
        self.account = account
        self._hub = hub
        self._limits = hub.limits
        self._history = hub.history
        self._responses = hub.responses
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
        if is_compacted and not self._history.missed_nothing(keys, start):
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
        scheduled = self._scheduled_watches
        size = 0
        bytes_max = self._limits.response_bytes_max
        next_revision = self._hub.revision + 1
        must_wait = False

        while scheduled and size < bytes_max and self._responses.budget > 0:
            watch = scheduled.popleft()
            if watch.is_closed:
                continue
            is_behind_feed = watch.next_revision < watch.feed.start_revision
            may_be_large = is_behind_feed or watch.feed.newest_bytes > SMALL_COMMAND_BYTES
            must_wait = may_be_large and not self.account.can_build_large_response()
            if must_wait:
                scheduled.appendleft(watch)
                break

            needs_own_response = watch.partial_revision.next_row or watch.compaction_notice_due
            shared_response = None if needs_own_response else self._responses.reuse(watch.feed, watch.next_revision)
            if shared_response is None:
                encoded = self._next_responses(watch)
                responses += encoded
                size += sum(map(len, encoded))
                continue

            # Another watch of this feed has built the same response in this step.
            responses.append(shared_response + watch.encoded_id)
            size += len(shared_response)
            watch.next_revision = next_revision
            watch.is_idle = False
            watch.progress_due = False
            watch.feed.mark_synced(watch)

        if responses or must_wait:
            self._responses.charge_bytes(size)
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
            self._hub.feeds.poll(feed, self._hub.revision)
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

        header = self._responses.encode_header(watch.next_revision - 1)
        if sum(map(len, encoded)) <= self._limits.fragment_bytes_max:
            others_may_reuse = feed.watch_count > 1 and watch in feed.synced_watches
            if encoded and others_may_reuse:
                self._responses.share(feed, start, b"".join((header, *encoded)))
        elif watch.fragment:
            return fragments(header + watch.encoded_id, encoded, bytes_max=self._limits.fragment_bytes_max)
        return [b"".join((header, watch.encoded_id, *encoded))]

    def _advance_in_history(self, watch: Watch) -> list[bytes]:
        """Return a watch's next events from one page of the store's history, or raise `Compacted`."""
        held_bytes = watch.held_bytes
        encoded, watch.next_revision = self._history.read(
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
            watch.feed.mark_synced(watch)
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
        if is_between_revisions and self._history.missed_nothing(watch.feed.selection.keys, watch.next_revision):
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
        return self._responses.encode_header(revision) + response.SerializeToString()

    def _enqueue_if_ready(self) -> None:
        has_work = self._control_responses or self._scheduled_watches
        if has_work and self._is_ready and not self._is_queued:
            self._is_queued = True
            self._hub.enqueue(self)
