"""Watches that deliver each change once and in order, resuming after connection and server failures.

The application iterates over an `AsyncWatch`. Behind it, a `_WatchTask` reads the stream and reconnects, a
`WatchCursor` tracks the revision from which to resume, and an `EventBuffer` holds the events not yet consumed.

Each watch has its own gRPC stream and reads at most one response ahead. HTTP/2 flow control therefore throttles only
the stream of a slow consumer, and events do not accumulate in the client.

A silent stream can mean that nothing has changed, or that the node behind a load balancer has vanished. To tell which,
the task sends a *probe* on the stream: a request that a live server answers at once. If no answer comes, the task
resumes the watch elsewhere.
"""

import asyncio
import math
import os
import re
import weakref
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Generator, Iterable
from contextlib import suppress
from copy import copy
from typing import Any, Final, Generic, NamedTuple, Self

from google.protobuf.message import DecodeError
from kvproto.etcd import rpc_pb2 as rpc
from kvproto.methods import PATHS
from kvproto.status import Reason

from kvclient._connection.calls import REQUIRE_LEADER, parse_key_value, range_, status
from kvclient._connection.failover import Request
from kvclient._connection.grpc import Connection
from kvclient._connection.liveness import IDLE_PROBE_AFTER_S
from kvclient._connection.manager import ConnectionManager
from kvclient._connection.retry import (
    COMPACTED,
    PERMISSION_DENIED,
    STALE_TOKEN_MESSAGES,
    Cause,
    Failure,
)
from kvclient._connection.stream import Stream
from kvclient.errors import ClientClosed, Code, Compacted, KvError, RequestRejected, TooExpensive
from kvclient.model.arguments import Duration, to_wait_s
from kvclient.model.keys import NO_END, KeyRange, single_key
from kvclient.model.misuse import require_in_effect
from kvclient.model.results import Event, V
from kvclient.model.values import Codec, check_codec, decode_event
from kvclient.shared.backoff import (
    BACKGROUND_PATIENCE_S,
)
from kvclient.shared.clock import remaining_s

_WATCH_METHOD: Final = PATHS["Watch/Watch"]
_STABLE_STREAM_S: Final = 1.0  # only a stream that lasts this long resets the reconnect backoff
# A watch whose stream is silent sends a probe, to test whether the server is alive. With up to this many connections
# (about 500 streams), each watch sends its probe without extra delay. With more connections, the probes are spread over
# a longer time, which limits a client to about 100 probes a second.
_PROMPTLY_PROBED_CONNECTIONS: Final = 4


class WatchCursor:
    """Tracks the revision from which to resume a watch, without I/O.

    After a response with events, the watch resumes after the last event. The revision in the header cannot be used,
    because it may be a later revision whose events are still to come. Only a progress notification, which has no
    events, guarantees that everything up to the revision in its header has been sent.

    Attributes:
        next_revision: The first revision not yet received. For a watch without a start revision, it is 0 until the
            start is known.
        look_up_start: For a watch that starts at a given time, a function that returns the revision at that time.
        past_revision: For a watch that starts now, the cluster's revision when the watch began. Events start after this
            revision, even if the server that accepts the watch lags behind.
        is_created: Whether any server has accepted the watch. Once this is true, a server's refusal to resume the watch
            normally just makes the client try another server. The watch fails instead if access is denied, if the
            cluster was restored or replaced, or if the next events have been compacted or are too large.
        stream_count: How many times a server has accepted the watch.
        cluster_id: The cluster that the revisions refer to; 0 while unknown.
    """

    def __init__(
        self,
        key_range: KeyRange,
        *,
        start_revision: int,
        prev_kv: bool,
        puts: bool = True,
        deletes: bool = True,
        namespace: bytes = b"",
        look_up_start: Callable[[], Awaitable[int]] | None = None,
    ) -> None:
        self.look_up_start = look_up_start
        self._namespace = namespace  # a prefix to remove from the keys of events
        self.key_range = key_range
        self.next_revision = start_revision
        self.past_revision = 0
        self.is_created = False
        self.stream_count = 0
        self.cluster_id = 0
        self._request = rpc.WatchCreateRequest(
            key=key_range.key,
            range_end=key_range.range_end,
            start_revision=start_revision,
            prev_kv=prev_kv,
            progress_notify=True,
        )
        if not puts:
            self._request.filters.append(rpc.WatchCreateRequest.NOPUT)
        if not deletes:
            self._request.filters.append(rpc.WatchCreateRequest.NODELETE)

    def request(self) -> bytes:
        """Return the serialized request that creates or resumes the watch."""
        self._request.start_revision = self.next_revision
        return rpc.WatchRequest(create_request=self._request).SerializeToString()

    def advance(self, response: rpc.WatchResponse, *, endpoint: str) -> tuple[Event, ...] | Failure:
        """Return the new events in `response`, or the failure with which the server ended the watch.

        Raises:
            Compacted: If the next revision has been compacted.
            RequestRejected: If the server rejects the initial request.
            TooExpensive: If the events of one revision exceed the server's limit.
        """
        if response.compact_revision:
            message = f"{COMPACTED}; the oldest available revision is {response.compact_revision}"
            raise Compacted(
                code=Code.OUT_OF_RANGE, message=message, endpoint=endpoint, compact_revision=response.compact_revision
            )
        if response.canceled:
            return self._parse_cancellation(response, endpoint)
        if response.created:
            self.is_created = True
            self.stream_count += 1
            if not self.next_revision:
                self.next_revision = max(response.header.revision, self.past_revision) + 1
            return ()
        if not response.events:
            self.next_revision = max(self.next_revision, response.header.revision + 1)
            return ()

        first_revision = self.next_revision
        self.next_revision = max(first_revision, response.events[-1].kv.mod_revision + 1)
        return tuple(
            _parse_event(message, self._namespace)
            for message in response.events
            if message.kv.mod_revision >= first_revision
        )

    def _parse_cancellation(self, response: rpc.WatchResponse, endpoint: str) -> Failure:
        """Return the failure with which the server canceled the watch, or raise as `advance` describes."""
        reason = response.cancel_reason or "the server canceled the watch"
        if response.error_reason == Reason.TOO_EXPENSIVE:  # resuming would fail at the same revision
            raise TooExpensive(code=Code.RESOURCE_EXHAUSTED, message=reason, endpoint=endpoint)

        _, _, message = reason.rpartition(" desc = ")  # etcd may send "rpc error: code = ... desc = ..."
        if message in STALE_TOKEN_MESSAGES:
            return Failure(Code.UNAUTHENTICATED, message, endpoint)
        if message == PERMISSION_DENIED:
            return Failure(Code.PERMISSION_DENIED, message, endpoint)
        if response.created and not self.is_created:
            raise RequestRejected(code=Code.INVALID_ARGUMENT, message=reason, endpoint=endpoint)
        return Failure(Code.UNAVAILABLE, reason, endpoint)


class EventBuffer:
    """Events received but not yet consumed. All events up to `revision` have been consumed."""

    def __init__(self, revision: int) -> None:
        self.revision = revision
        self._events: deque[Event] = deque()
        self._complete_revision = revision

    def add(self, events: Iterable[Event], *, complete_revision: int) -> None:
        """Append `events`. With these, all events up to and including `complete_revision` have been received."""
        self._events.extend(events)
        self._complete_revision = complete_revision
        if not self._events:
            self.revision = complete_revision

    def take(self) -> Event | None:
        """Remove and return the next event, or None if the buffer is empty."""
        if not self._events:
            return None
        event = self._events.popleft()
        if not self._events:
            self.revision = self._complete_revision
        elif self._events[0].revision != event.revision:
            self.revision = event.revision
        return event


def _parse_event(message: rpc.Event, namespace: bytes) -> Event:
    kv = message.kv
    if namespace:
        kv.key = kv.key.removeprefix(namespace)
        if message.HasField("prev_kv"):
            message.prev_kv.key = kv.key
    return Event(
        key=kv.key,
        revision=kv.mod_revision,
        kv=None if message.type == rpc.Event.DELETE else parse_key_value(kv),
        prev_kv=parse_key_value(message.prev_kv) if message.HasField("prev_kv") else None,
    )


def _probe_request(keys: KeyRange) -> bytes:
    """Return a request that tests whether the server behind a silent stream is alive.

    The request asks to watch an empty range, which kvstore and etcd refuse at once without closing the stream. A
    progress request would not work as a probe, because it gets no answer while the watch replays history or waits for
    its start revision.
    """
    # The empty range starts and ends at the watch's own key, so that the probe needs no further permission. If that key
    # is a zero byte, a longer key is used, because a zero byte as the end of a range means "no upper bound".
    key = keys.key + b"\0" if keys.key == NO_END else keys.key
    # The probe must not use watch id 0, which belongs to the real watch. If the stream's auth token has expired, etcd
    # 3.4.16 stops sending events for the watch id that the probe specifies.
    request = rpc.WatchCreateRequest(key=key, range_end=key, watch_id=1)
    return rpc.WatchRequest(create_request=request).SerializeToString()


def _has_reliable_progress(version: str) -> bool:
    """Return whether a server version answers progress requests correctly.

    Older etcd releases can report progress ahead of their events (https://github.com/etcd-io/etcd/issues/15220), or
    stop answering on a watch without events (https://github.com/etcd-io/etcd/issues/17507). Kubernetes checks for the
    same minimum versions.
    """
    numbers = tuple(map(int, re.findall(r"[0-9]{1,9}", version)))
    return numbers >= (3, 5, 13) or (3, 4, 31) <= numbers < (3, 5)


class _EventBatch(NamedTuple):
    events: tuple[Event, ...]
    complete_revision: int  # no event up to this revision is still to come


class _WatchTask:
    """The task that reads a watch's stream.

    The watch must first be created within `timeout_s`. If the stream is lost after that, the task tries to reconnect
    without a time limit.
    """

    def __init__(
        self, connections: ConnectionManager, cursor: WatchCursor, *, timeout_s: float, silence_s: float
    ) -> None:
        context = connections.context
        self._connections = connections
        self._cursor = cursor
        self._failover = context.new_failover()
        # How long to wait for a server's first response before trying another server.
        self._stall_timeout_s = min(context.stall_timeout_s, timeout_s)
        self._create_deadline = asyncio.get_running_loop().time() + timeout_s
        # How long the stream may be silent before a probe is sent, and also how long to wait for the probe's answer.
        # `_choose_silence_s` may lengthen this time.
        self._silence_s = silence_s

        # The state that the task shares with the watch's consumer.
        self._batch: _EventBatch | None = None  # the response that has been read ahead
        self._error: KvError | None = None
        # The revision after which events are delivered, which `wait_created` returns. It is stored here because the
        # cursor may already have advanced by the time `wait_created` wakes up.
        self._created_revision = max(0, cursor.next_revision - 1)
        self._is_stopped = False
        self._state_changed = asyncio.Event()  # set on creation, on each batch and on termination
        self._batch_consumed = asyncio.Event()

        # The stream that has accepted the watch, and its endpoint.
        self._stream: tuple[Stream[Connection], str] | None = None
        self._server_version: str | None = None  # fetched when `request_progress` first needs it
        self._pid = os.getpid()
        self._task = connections.spawn(self._run())
        self._task.add_done_callback(self._on_task_done)  # runs even if the task is cancelled before it starts

    @property
    def is_inherited(self) -> bool:
        """Whether the task can no longer run, because it belongs to the parent of a fork or its loop has closed."""
        return self._pid != os.getpid() or self._task.get_loop().is_closed()

    @property
    def is_reconnecting(self) -> bool:
        """Whether the watch has lost its stream, and is looking for a server to resume it."""
        return self._cursor.is_created and self._stream is None and not self._task.done()

    @property
    def _patience_s(self) -> float | None:
        """The longest pause between attempts to connect.

        Until the watch has been created, a caller is waiting for it. The value is then None, which selects a short
        pause.
        """
        return BACKGROUND_PATIENCE_S if self._cursor.is_created else None

    async def wait_created(self) -> int:
        """Wait until the watch is accepted or stopped, and return the revision after which events are delivered."""
        while not (self._cursor.is_created or self._is_stopped):
            if self._error is not None:
                raise copy(self._error)
            await self._wait_for_change()
        return self._created_revision

    async def fill(self, buffer: EventBuffer) -> bool:
        """Add the next response to `buffer`. Return False if the watch was stopped; raise if it failed."""
        while self._batch is None:
            if self._is_stopped:
                return False
            if self._error is not None:
                raise copy(self._error)
            await self._wait_for_change()

        events, complete_revision = self._batch
        self._batch = None
        self._batch_consumed.set()
        buffer.add(events, complete_revision=complete_revision)
        return True

    async def request_progress(self) -> None:
        """Ask for a progress notification.

        Do nothing if the server is an old release of etcd. Such a server can report a revision whose events it has not
        sent yet, and the watch would skip those events.
        """
        current = self._stream
        if current is None:
            return
        stream, endpoint = current
        if self._server_version is None:
            timeout_s = self._connections.context.connect_timeout_s
            result = await self._connections.call_endpoint(status(endpoint), endpoint, timeout_s)
            if isinstance(result, Failure) or current is not self._stream:
                return
            self._server_version = result.version
        if _has_reliable_progress(self._server_version):
            request = rpc.WatchRequest(progress_request=rpc.WatchProgressRequest())
            stream.send(request.SerializeToString())

    def copy_read_ahead(self, buffer: EventBuffer) -> None:
        """Add to `buffer` the response, if any, that this task has received but not yet handed over.

        This keeps the response's events from being lost when the task is replaced after a fork, or after its loop has
        closed.
        """
        if self._batch is not None:
            buffer.add(self._batch.events, complete_revision=self._batch.complete_revision)

    def cancel(self) -> None:
        self._is_stopped = True
        self._batch = None
        self._task.cancel()
        self._state_changed.set()

    async def stop(self) -> None:
        if not self.is_inherited:
            self.cancel()
            await asyncio.wait([self._task])

    async def _wait_for_change(self) -> None:
        await self._state_changed.wait()
        self._state_changed.clear()

    async def _run(self) -> None:
        """Read from one endpoint after another, until the watch is cancelled or fails for good."""
        loop = asyncio.get_running_loop()
        pool = self._connections.pool()
        try:
            if not self._cursor.next_revision:
                await self._find_start()
            while True:
                endpoint = self._failover.endpoint
                started_at = loop.time()
                failure = await self._read_stream(endpoint)
                was_accepted = self._stream is not None
                self._stream = None
                if was_accepted and loop.time() - started_at > _STABLE_STREAM_S:
                    self._failover.on_connected(endpoint)

                request = Request.STREAM if self._cursor.is_created else Request.READ
                left_s = self._cap_to_create_deadline(math.inf)
                pause_s = self._failover.on_failure(failure, request, left_s=left_s, patience_s=self._patience_s)
                if was_accepted:
                    self._connections.context.on_moved(old=endpoint, new=self._failover.endpoint)
                if self._cursor.is_created:
                    pool.on_retry(self._failover, failure)
                await pool.pause(pause_s, self._failover)
        except KvError as error:
            # Store a copy, which has no traceback. A traceback would keep the connections alive.
            self._error = copy(error)
        except asyncio.CancelledError:
            pass  # re-raising would store a traceback in the task, which would keep the connections alive
        pool.on_retries_ended(self._failover)

    async def _find_start(self) -> None:
        """Find where the watch starts, if the user gave no start revision.

        If the user gave a start time, the watch starts after the revision that was current at that time. Otherwise it
        starts after the cluster's current revision.
        """
        cursor = self._cursor
        if cursor.look_up_start is None:
            await self._read_past_revision()
        else:
            cursor.next_revision = await cursor.look_up_start() + 1
        cursor.cluster_id = self._connections.context.cluster.id

    async def _read_past_revision(self) -> None:
        """Record the cluster's current revision, after which the watch's events are to start.

        The server that accepts the watch may lag behind the cluster. Without this revision, that server could deliver
        writes from before the watch began as if they were new.
        """
        # Any linearizable read returns the current revision. Count the first key of the watched range, because a user
        # who may watch that key may also read it.
        call = range_(single_key(self._cursor.key_range.key), count_only=True)
        timeout_s = remaining_s(self._create_deadline, asyncio.get_running_loop().time())
        result = await self._connections.run_unary(call, timeout_s)
        self._cursor.past_revision = result.revision

    def _on_task_done(self, _task: object) -> None:
        self._error = self._error or ClientClosed()
        self._stream = None
        self._state_changed.set()

    def _cap_to_create_deadline(self, duration_s: float) -> float:
        """Return `duration_s`, limited to the time that is left for creating the watch.

        Once the watch has been created, the limit no longer applies.
        """
        left_s = self._create_deadline - asyncio.get_running_loop().time()
        return duration_s if self._cursor.is_created else min(duration_s, left_s)

    async def _read_stream(self, endpoint: str) -> Failure:
        """Create or resume the watch on `endpoint`, and deliver its events. Return the failure that ends the stream."""
        pool = self._connections.pool()
        timeout_s = self._cap_to_create_deadline(math.inf)
        stream = await pool.open(
            endpoint,
            _WATCH_METHOD,
            REQUIRE_LEADER,
            is_safe_to_retry=True,
            checks_cluster=True,
            timeout_s=timeout_s,
            patience_s=self._patience_s,
        )
        if isinstance(stream, Failure):
            return stream
        with stream:
            # Do not half-close the stream, because a server may treat that as the end of the watch.
            stream.send(self._cursor.request())
            failure = await self._read_responses(stream, endpoint)
            return pool.on_failure(stream, failure)

    async def _read_responses(self, stream: Stream[Connection], endpoint: str) -> Failure:
        try:
            async with asyncio.timeout(self._cap_to_create_deadline(self._stall_timeout_s)):
                payload = await stream.read()
        except TimeoutError:
            return Failure(Code.UNAVAILABLE, "timed out creating the watch", endpoint, cause=Cause.CONNECT_TIMEOUT)

        probe = _probe_request(self._cursor.key_range)
        while isinstance(payload, bytes):
            try:
                response = rpc.WatchResponse.FromString(payload)
            except DecodeError as error:
                return Failure(Code.INTERNAL, f"malformed response: {error}", endpoint)
            answers_probe = response.created and self._stream is not None
            if not answers_probe:
                failure = await self._handle_response(response, stream, endpoint)
                if failure is not None:
                    return failure
            payload = await stream.read_or_probe(probe, self._choose_silence_s(endpoint))
        return payload or Failure(Code.UNAVAILABLE, "the server ended the stream", endpoint)

    def _choose_silence_s(self, endpoint: str) -> float:
        """Return how long a stream may be silent before it is probed.

        A client with thousands of watches waits longer, by a random factor, to spread out its probes.
        """
        connection_count = len(self._connections.pool().channels[endpoint].connections)
        stretch_max = max(1, connection_count / _PROMPTLY_PROBED_CONNECTIONS)
        return self._silence_s * self._connections.context.rng.uniform(1, stretch_max)

    async def _handle_response(
        self, response: rpc.WatchResponse, stream: Stream[Connection], endpoint: str
    ) -> Failure | None:
        """Handle a response, which confirms that the watch was created or carries its events.

        Return a failure if the server has canceled the watch.
        """
        header = response.header
        if response.created:
            refusal = self._connections.pool().checks.check_response(stream.connection, header)
            if refusal is not None:
                return refusal
            self._check_cluster(header.cluster_id, endpoint)
        self._connections.context.cluster.record_revision(self._cursor.cluster_id, header.revision)
        events = self._cursor.advance(response, endpoint=endpoint)
        if isinstance(events, Failure):
            return events
        if response.created:
            self._on_created(stream, endpoint)
        else:
            await self._deliver(events)
        return None

    def _check_cluster(self, cluster_id: int, endpoint: str) -> None:
        """Record the server's cluster. Raise `ClusterChanged` if the watch's revisions refer to another cluster."""
        cluster = self._connections.context.cluster
        cluster.record_and_check_id(cluster_id, endpoint=endpoint, expected=self._cursor.cluster_id)
        self._cursor.cluster_id = cluster_id

    def _on_created(self, stream: Stream[Connection], endpoint: str) -> None:
        self._connections.pool().on_retries_ended(self._failover)
        self._connections.pool().on_served(endpoint)
        self._stream = (stream, endpoint)
        self._server_version = None
        self._created_revision = self._cursor.next_revision - 1
        self._state_changed.set()

    async def _deliver(self, events: tuple[Event, ...]) -> None:
        """Offer `events` to `fill`, and wait until they have been taken."""
        self._batch = _EventBatch(events, complete_revision=self._cursor.next_revision - 1)
        self._state_changed.set()
        # If the batch has no events, it is only a progress notification, and the next batch may overwrite it. Do not
        # wait for such a batch to be taken. That way the cursor keeps advancing even while the application is not
        # reading.
        while events and self._batch is not None:
            self._batch_consumed.clear()
            await self._batch_consumed.wait()


class AsyncWatch(AsyncIterator[Event[V]], Generic[V]):
    """The asyncio version of `Watch`, returned by `AsyncClient.watch`.

    Example:
        ```python
        async with client.watch("config/", prefix=True) as watch:
            async for event in watch:
                print(event.key, event.value, event.revision)
        ```
    """

    def __init__(
        self,
        connections: ConnectionManager,
        cursor: WatchCursor,
        *,
        timeout_s: float,
        values: Codec[V] | None = None,
        silence_max_s: float = math.inf,
    ) -> None:
        self._values = check_codec(values)
        self._connections = connections
        self._cursor = cursor
        if cursor.next_revision:
            # Assume that the start revision refers to the cluster that this client has talked to so far.
            cursor.cluster_id = connections.context.cluster.id
        self._timeout_s = timeout_s
        self._silence_s = min(IDLE_PROBE_AFTER_S, silence_max_s)
        self._buffer = EventBuffer(max(0, cursor.next_revision - 1))
        self._task: _WatchTask | None = None
        self._is_closed = False
        # Whether it is too late for `next` to start the watch, because the event loop has run since `watch()` was
        # called. This is set only for a watch without a start revision (see `_require_prompt_start`).
        self._is_start_overdue = False

    @property
    def revision(self) -> int:
        """The revision up to which all events have been consumed. To resume later, watch from `revision + 1`.

        The events of a transaction share one revision. This property advances to that revision only once the last of
        those events has been consumed.
        """
        return self._buffer.revision

    def __bool__(self) -> bool:
        advice = "test `is not None` instead; with asyncio, start it with `await` or `async with`"
        return require_in_effect("watch", is_in_effect=self._cursor.is_created and not self._is_closed, advice=advice)

    def __await__(self) -> Generator[Any, None, Self]:
        return self.__aenter__().__await__()

    async def __aenter__(self) -> Self:
        await self._start()
        return self

    async def __aexit__(self, *exc_info: object) -> None:
        await self.close()

    async def __anext__(self) -> Event[V]:
        event = await self.next()
        if event is None:
            raise StopAsyncIteration
        return event

    async def next(self, *, timeout: Duration | None = None) -> Event[V] | None:
        """Return the next event, or None on timeout or if the watch is closed.

        Args:
            timeout: How long to wait. 0 returns at once, and None waits without limit.

        Raises:
            Compacted: If undelivered events have been compacted.
            ClusterChanged: If the cluster was restored from a backup or replaced.
            PermissionDenied: If the user may not, or may no longer, read the keys.
            ClientClosed: If the client was closed.
        """
        self._connections.check_loop()
        if self._is_start_overdue and self._task is None and not self._is_closed:
            raise RuntimeError(
                "the watch was not started, and would miss the changes made since watch() was called; write "
                "`async with client.watch(...)` or `await client.watch(...)`"
            )

        wait_s = to_wait_s(timeout)
        event = self.next_nowait()
        with suppress(TimeoutError):
            async with asyncio.timeout(wait_s):
                while event is None and not self._is_closed:
                    await self._start()
                    event = self.next_nowait()
                    if event is not None or self._task is None:
                        continue
                    was_filled = await self._task.fill(self._buffer)
                    if was_filled:
                        event = self.next_nowait()
        return event

    async def close(self) -> None:
        """Cancel the watch, waking any task that is waiting for an event."""
        self._connections.check_loop()
        self._is_closed = True
        if self._task is not None:
            await self._task.stop()

    def _require_prompt_start(self) -> None:
        """Make `next` raise if the caller yields to the event loop before starting the watch.

        A watch that starts late would miss the changes made since `watch()` was called.
        `async for event in client.watch(...)` starts the watch without yielding first, so it is allowed.
        """
        try:
            asyncio.get_running_loop().call_soon(setattr, self, "_is_start_overdue", True)
        except RuntimeError:  # this thread has no event loop
            self._is_start_overdue = True

    async def _start(self) -> None:
        """Start the watch if necessary, and wait until a server accepts it."""
        if self._task is not None and self._task.is_inherited:
            self._task.copy_read_ahead(self._buffer)
            self._task = None
        if self._task is None and not self._is_closed:
            self._task = _WatchTask(
                self._connections, self._cursor, timeout_s=self._timeout_s, silence_s=self._silence_s
            )
            finalizer = weakref.finalize(self, _cancel_threadsafe, asyncio.get_running_loop(), self._task)
            finalizer.atexit = False
        if self._task is not None and not self._cursor.is_created:
            created_revision = await self._task.wait_created()
            self._buffer.add((), complete_revision=created_revision)

    @property
    def _is_reconnecting(self) -> bool:
        return self._task is not None and self._task.is_reconnecting

    async def _request_progress(self) -> None:
        """Ask the server for a progress notification, which advances `revision` even if there are no events.

        This method does not wait for the notification. If the server sends it, a later call of `next` processes it.
        """
        if self._task is not None:
            await self._task.request_progress()

    def next_nowait(self) -> Event[V] | None:
        """Return the next buffered event, or None if there is none."""
        event = None if self._is_closed else self._buffer.take()
        return None if event is None else decode_event(self._values, event)


def _cancel_threadsafe(loop: asyncio.AbstractEventLoop, task: _WatchTask) -> None:
    """Cancel the task of a garbage-collected watch. Finalizers can run on any thread."""
    with suppress(RuntimeError):  # the loop is already closed
        if not task.is_inherited:
            loop.call_soon_threadsafe(task.cancel)
