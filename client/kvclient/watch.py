"""Where a watch stands in the store's history. No I/O.

A watch is resumed by asking for everything from the revision after the last one that came whole; the server keeps its
place for no one. So two things must be exact here: ``next_revision``, which a response moves only past what it proves
to be complete, and what is dropped because it was there before. A response with events is complete up to its last
event: its header may already speak of later revisions whose events are still to come. Only a response without events
says that nothing is missing up to its header's revision.

Keeps a watch going over whatever happens to streams, servers and leaders. On one event loop.

One task reads. It has one response in hand at most, and waits until the caller has taken it: a caller that is slow
slows down his own stream, and the server knows what to do with that.

To begin takes a call's timeout at most; once begun, a watch is resumed for as long as somebody wants it.

What callers hold of a watch: an iterator of events, on asyncio or blocking.

Watches: the changes of keys, in order, each once, for as long as somebody wants them.

``cursor`` knows where a watch stands in the store's history and what every response means for that, without I/O;
``watcher`` keeps a stream open to whichever server answers; ``watch`` is what callers hold.

Every watch has a stream of its own. HTTP/2 carries thousands of them over one connection, and each has its own flow
control: whoever reads slowly holds up the server for himself alone, and nothing piles up here.
"""

import asyncio
import weakref
from collections import deque
from collections.abc import Iterable
from contextlib import suppress
from copy import copy
from types import TracebackType
from typing import Final, Self

from google.protobuf.message import DecodeError
from kvproto.etcd import rpc_pb2 as rpc

from kvclient._bridge import Runner
from kvclient._calls import parse_key_value
from kvclient._connection import ConnectionManager
from kvclient._retry import Failure, Retry, decide_retry
from kvclient._session.pipeline import EndpointSelector
from kvclient._transport import ResponseStream
from kvclient.errors import ClientClosed, Code, Compacted, KvError, RequestRejected
from kvclient.keys import KeyRange
from kvclient.results import Event

__all__ = ["AsyncWatch", "EventBuffer", "Watch", "WatchCursor", "_WatchTask"]

COMPACTED = "etcdserver: mvcc: required revision has been compacted"


class WatchCursor:
    """``next_revision``: the first one that may still bring events; 0 while the watch waits to be told what is now.

    ``has_begun``: a server has agreed once. Those that do not agree later are only the wrong ones.
    ``cluster_id``: the cluster that the revisions refer to; 0 while unknown.
    """

    def __init__(
        self, key_range: KeyRange, *, start_revision: int, prev_kv: bool, puts: bool = True, deletes: bool = True
    ) -> None:
        self.next_revision = start_revision
        self.is_created = False
        self.cluster_id = 0
        self._request = rpc.WatchCreateRequest(
            key=key_range.key,
            range_end=key_range.range_end,
            start_revision=start_revision,
            prev_kv=prev_kv,
            progress_notify=True,
            filters=[
                *([] if puts else [rpc.WatchCreateRequest.NOPUT]),
                *([] if deletes else [rpc.WatchCreateRequest.NODELETE]),
            ],
        )

    def request(self) -> bytes:
        """What begins the watch, or goes on with it, on a new stream."""
        self._request.start_revision = self.next_revision
        return rpc.WatchRequest(create_request=self._request).SerializeToString()

    def advance(self, response: rpc.WatchResponse, *, endpoint: str) -> tuple[Event, ...] | Failure:
        """The events that are new; or a failure, after which another stream may go on.

        Raises the ``KvError`` after which there is nothing to go on with.
        """
        if response.compact_revision:
            raise Compacted(
                code=Code.OUT_OF_RANGE, message=COMPACTED, endpoint=endpoint, compact_revision=response.compact_revision
            )
        if response.canceled:
            reason = response.cancel_reason or "the server canceled the watch"
            if response.created and not self.is_created:
                raise RequestRejected(code=Code.INVALID_ARGUMENT, message=reason, endpoint=endpoint)
            return Failure(Code.UNAVAILABLE, reason, endpoint)
        if response.created:
            self.is_created = True
            self.next_revision = self.next_revision or response.header.revision + 1
            return ()
        if not response.events:
            self.next_revision = max(self.next_revision, response.header.revision + 1)
            return ()
        first = self.next_revision
        self.next_revision = max(first, response.events[-1].kv.mod_revision + 1)
        return tuple(_parse_event(message) for message in response.events if message.kv.mod_revision >= first)


class EventBuffer:
    """What has come and was not handed out yet, and how far the caller is.

    ``revision``: everything up to it has been handed out; whoever keeps it goes on at the next one.
    """

    def __init__(self, revision: int) -> None:
        self.revision = revision
        self._events: deque[Event] = deque()
        self._complete_revision = revision

    def add(self, events: Iterable[Event], *, complete_revision: int) -> None:
        """More, and the revision up to which nothing is missing now."""
        self._events.extend(events)
        self._complete_revision = complete_revision
        if not self._events:
            self.revision = complete_revision

    def take(self) -> Event | None:
        """The next event, or None if there is none yet."""
        if not self._events:
            return None
        event = self._events.popleft()
        if not self._events:
            self.revision = self._complete_revision
        elif self._events[0].revision != event.revision:
            self.revision = event.revision
        return event


def _parse_event(message: rpc.Event) -> Event:
    kv = message.kv
    return Event(
        key=kv.key,
        revision=kv.mod_revision,
        kv=None if message.type == rpc.Event.DELETE else parse_key_value(kv),
        prev_kv=parse_key_value(message.prev_kv) if message.HasField("prev_kv") else None,
    )


_WATCH_METHOD: Final = "/etcdserverpb.Watch/Watch"
_STABLE_STREAM_S: Final = 1.0  # a stream that ends sooner was none: pauses between attempts go on growing


class _WatchTask:
    """Make it on the loop that it shall run on. ``timeout_s`` is what it may take to begin."""

    def __init__(self, connections: ConnectionManager, cursor: WatchCursor, *, timeout_s: float) -> None:
        context = connections.context
        self._connections = connections
        self._cursor = cursor
        self._selector = EndpointSelector(context.endpoints, first=context.preferred, rng=context.rng)
        self._stall_timeout_s = min(context.stall_timeout_s, timeout_s)
        self._create_deadline = asyncio.get_running_loop().time() + timeout_s
        self._batch: tuple[tuple[Event, ...], int] | None = None
        self._error: KvError | None = None
        self._is_stopped = False
        self._state_changed = asyncio.Event()  # a batch, the beginning, the end
        self._batch_consumed = asyncio.Event()
        self._task = connections.spawn(self._run())

    async def wait_created(self) -> int:
        """Waits until a server watches; returns the revision after which everything will be handed out.

        Raises a ``KvError`` if that takes too long, or will never be.
        """
        while not self._cursor.is_created:
            await self._wait_for_change()
            if self._error is not None:
                raise copy(self._error)
        return self._cursor.next_revision - 1

    async def fill(self, buffer: EventBuffer) -> bool:
        """Waits for what comes next, which may be no event but news of the revision; False once it was stopped.

        Raises the ``KvError`` after which nothing more will come.
        """
        while self._batch is None:
            if self._is_stopped:
                return False
            if self._error is not None:
                raise copy(self._error)
            await self._wait_for_change()
        (events, complete_revision), self._batch = self._batch, None
        self._batch_consumed.set()
        buffer.add(events, complete_revision=complete_revision)
        return True

    def cancel(self) -> None:
        """No more events; whoever waits for one is told."""
        self._is_stopped = True
        self._batch = None
        self._task.cancel()
        self._state_changed.set()

    async def stop(self) -> None:
        """The same, and the stream is over."""
        self.cancel()
        await asyncio.wait([self._task])

    async def _wait_for_change(self) -> None:
        await self._state_changed.wait()
        self._state_changed.clear()

    async def _run(self) -> None:
        loop = asyncio.get_running_loop()
        try:
            while True:
                endpoint, started_at = self._selector.endpoint, loop.time()
                failure = await self._read_stream(endpoint)
                if loop.time() - started_at > _STABLE_STREAM_S:
                    self._selector.on_connected(endpoint)
                backoff_s = self._selector.on_failure(endpoint)
                self._raise_if_fatal(failure, backoff_s)
                await asyncio.sleep(backoff_s)
        except KvError as error:
            self._error = copy(error)  # without its traceback, which would keep all of this alive
        except asyncio.CancelledError:  # kept by the task, its traceback too would keep all of this alive
            self._error = ClientClosed()
        finally:
            self._state_changed.set()

    def _raise_if_fatal(self, failure: Failure, backoff_s: float) -> None:
        """Raises if it makes no sense to go on."""
        decision = decide_retry(failure, is_read=True)
        if self._cursor.is_created:  # then even a server that is full, or older than the others, is only the wrong one
            return
        if decision.retry is Retry.NEVER or asyncio.get_running_loop().time() + backoff_s >= self._create_deadline:
            raise decision.error

    async def _read_stream(self, endpoint: str) -> Failure:
        """One stream, from its beginning to its end."""
        channel = self._connections.channel(endpoint)
        with ResponseStream(channel, endpoint, _WATCH_METHOD, self._cursor.request(), keep_open=True) as stream:
            try:
                async with asyncio.timeout(self._stall_timeout_s):
                    payload = await stream.read()
            except TimeoutError:
                return Failure(Code.UNAVAILABLE, "the watch was not begun in time", endpoint)
            while isinstance(payload, bytes):
                try:
                    response = rpc.WatchResponse.FromString(payload)
                except DecodeError as error:
                    return Failure(Code.INTERNAL, f"unreadable answer: {error}", endpoint)
                if response.created:
                    cluster_id = response.header.cluster_id
                    self._connections.context.cluster.observe(
                        cluster_id, endpoint=endpoint, expected=self._cursor.cluster_id
                    )
                    self._cursor.cluster_id = cluster_id
                events = self._cursor.advance(response, endpoint=endpoint)
                if isinstance(events, Failure):
                    return events
                if response.created:
                    self._state_changed.set()
                else:
                    await self._deliver(events)
                payload = await stream.read()
            return payload or Failure(Code.UNAVAILABLE, "the server ended the stream", endpoint)

    async def _deliver(self, events: tuple[Event, ...]) -> None:
        self._batch = (events, self._cursor.next_revision - 1)
        self._state_changed.set()
        while self._batch is not None:
            self._batch_consumed.clear()
            await self._batch_consumed.wait()


class AsyncWatch:
    """The changes of some keys, in order, each once.

        async with client.watch("config/", prefix=True) as watch:
            async for event in watch:
                print(event.key, event.value, event.revision)

    It begins when it is entered, or else with the first event asked for; from then on nothing is missed, whatever
    happens to servers and connections. It ends with the block, with ``close``, or as garbage. Iterating raises
    ``Compacted`` where changes that are still due are no longer kept, ``ClusterChanged`` after a restore, and
    ``ClientClosed``. One reader at a time.
    """

    def __init__(self, connections: ConnectionManager, cursor: WatchCursor, *, timeout_s: float) -> None:
        self._connections = connections
        self._cursor = cursor
        if cursor.next_revision:
            cursor.cluster_id = connections.context.cluster.id  # a start revision comes from an earlier response
        self._timeout_s = timeout_s
        self._buffer = EventBuffer(max(0, cursor.next_revision - 1))
        self._task: _WatchTask | None = None
        self._is_closed = False

    @property
    def revision(self) -> int:
        """Every change up to this revision has been handed out: to go on later, watch from the next one.

        All changes of a transaction have one revision, which counts as handed out with the last of them.
        """
        return self._buffer.revision

    async def __aenter__(self) -> Self:
        await self.start()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await self.close()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Event:
        event = await self.next()
        if event is None:
            raise StopAsyncIteration
        return event

    async def next(self, *, timeout: float | None = None) -> Event | None:
        """The next event; None if none came within ``timeout`` seconds, or if the watch is closed."""
        event = self.next_nowait()
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout):
                while event is None and not self._is_closed:
                    await self.start()
                    if self._task is not None and await self._task.fill(self._buffer):
                        event = self.next_nowait()
        return event

    async def close(self) -> None:
        """End the watch, also for another task that waits for an event."""
        self._is_closed = True
        if self._task is not None:
            await self._task.stop()

    # The parts of these, for the blocking one

    async def start(self) -> None:
        """Waits until a server watches. Raises a ``KvError`` if that takes too long."""
        if self._task is None and not self._is_closed:
            self._task = _WatchTask(self._connections, self._cursor, timeout_s=self._timeout_s)
            weakref.finalize(self, _cancel_threadsafe, asyncio.get_running_loop(), self._task).atexit = False
        if self._task is not None and not self._cursor.is_created:
            self._buffer.add((), complete_revision=await self._task.wait_created())

    def next_nowait(self) -> Event | None:
        """An event that is here already."""
        return None if self._is_closed else self._buffer.take()


class Watch:
    """The changes of some keys, in order, each once.

        with client.watch("config/", prefix=True) as watch:
            for event in watch:
                print(event.key, event.value, event.revision)

    It begins when it is entered, or else with the first event asked for; from then on nothing is missed, whatever
    happens to servers and connections. It ends with the block, with ``close``, or as garbage. Iterating raises
    ``Compacted`` where changes that are still due are no longer kept, ``ClusterChanged`` after a restore, and
    ``ClientClosed``. One reader at a time.
    """

    def __init__(self, watch: AsyncWatch, run: Runner) -> None:
        self._watch = watch
        self._run = run

    @property
    def revision(self) -> int:
        """Every change up to this revision has been handed out: to go on later, watch from the next one.

        All changes of a transaction have one revision, which counts as handed out with the last of them.
        """
        return self._watch.revision

    def __enter__(self) -> Self:
        self._run(self._watch.start())
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.close()

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Event:
        event = self.next()
        if event is None:
            raise StopIteration
        return event

    def next(self, *, timeout: float | None = None) -> Event | None:
        """The next event; None if none came within ``timeout`` seconds, or if the watch is closed."""
        return self._watch.next_nowait() or self._run(self._watch.next(timeout=timeout))

    def close(self) -> None:
        """End the watch, also for another thread that waits for an event."""
        with suppress(ClientClosed):
            self._run(self._watch.close())


def _cancel_threadsafe(loop: asyncio.AbstractEventLoop, task: _WatchTask) -> None:
    """Nobody has closed it, and nobody can any more. Garbage is found in any thread."""
    with suppress(RuntimeError):  # the loop is over
        loop.call_soon_threadsafe(task.cancel)
