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
from kvclient._calls import key_value
from kvclient._connection import Core
from kvclient._retry import Failure, SendAgain, decide
from kvclient._session.pipeline import Route
from kvclient._transport import AnswerStream
from kvclient.errors import ClientClosed, Code, Compacted, KvError, Refused
from kvclient.keys import Interval
from kvclient.results import Event

__all__ = ["AsyncWatch", "Cursor", "Reader", "Watch", "Watcher"]

COMPACTED = "etcdserver: mvcc: required revision has been compacted"


class Cursor:
    """``next_revision``: the first one that may still bring events; 0 while the watch waits to be told what is now.

    ``has_begun``: a server has agreed once. Those that do not agree later are only the wrong ones.
    ``cluster_id``: the cluster that the revisions refer to; 0 while unknown.
    """

    def __init__(
        self, interval: Interval, *, start_revision: int, prev_kv: bool, puts: bool = True, deletes: bool = True
    ) -> None:
        self.next_revision = start_revision
        self.has_begun = False
        self.cluster_id = 0
        self._request = rpc.WatchCreateRequest(
            key=interval.key,
            range_end=interval.range_end,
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

    def received(self, response: rpc.WatchResponse, *, endpoint: str) -> tuple[Event, ...] | Failure:
        """The events that are new; or a failure, after which another stream may go on.

        Raises the ``KvError`` after which there is nothing to go on with.
        """
        if response.compact_revision:
            raise Compacted(
                code=Code.OUT_OF_RANGE, text=COMPACTED, endpoint=endpoint, compact_revision=response.compact_revision
            )
        if response.canceled:
            reason = response.cancel_reason or "the server canceled the watch"
            if response.created and not self.has_begun:
                raise Refused(code=Code.INVALID_ARGUMENT, text=reason, endpoint=endpoint)
            return Failure(Code.UNAVAILABLE, reason, endpoint)
        if response.created:
            self.has_begun = True
            self.next_revision = self.next_revision or response.header.revision + 1
            return ()
        if not response.events:
            self.next_revision = max(self.next_revision, response.header.revision + 1)
            return ()
        first = self.next_revision
        self.next_revision = max(first, response.events[-1].kv.mod_revision + 1)
        return tuple(_event(message) for message in response.events if message.kv.mod_revision >= first)


class Reader:
    """What has come and was not handed out yet, and how far the caller is.

    ``revision``: everything up to it has been handed out; whoever keeps it goes on at the next one.
    """

    def __init__(self, revision: int) -> None:
        self.revision = revision
        self._events: deque[Event] = deque()
        self._complete = revision

    def add(self, events: Iterable[Event], *, complete: int) -> None:
        """More, and the revision up to which nothing is missing now."""
        self._events.extend(events)
        self._complete = complete
        if not self._events:
            self.revision = complete

    def take(self) -> Event | None:
        """The next event, or None if there is none yet."""
        if not self._events:
            return None
        event = self._events.popleft()
        if not self._events:
            self.revision = self._complete
        elif self._events[0].revision != event.revision:
            self.revision = event.revision
        return event


def _event(message: rpc.Event) -> Event:
    changed = message.kv
    return Event(
        key=changed.key,
        revision=changed.mod_revision,
        kv=None if message.type == rpc.Event.DELETE else key_value(changed),
        prev_kv=key_value(message.prev_kv) if message.HasField("prev_kv") else None,
    )


METHOD: Final = "/etcdserverpb.Watch/Watch"
STEADY_S: Final = 1.0  # a stream that ends sooner was none: pauses between attempts go on growing


class Watcher:
    """Make it on the loop that it shall run on. ``timeout_s`` is what it may take to begin."""

    def __init__(self, core: Core, cursor: Cursor, *, timeout_s: float) -> None:
        shell = core.shell
        self._core = core
        self._cursor = cursor
        self._route = Route(shell.endpoints, first=shell.preferred, rng=shell.rng)
        self._silence_s = min(shell.silence_s, timeout_s)
        self._begin_until = asyncio.get_running_loop().time() + timeout_s
        self._batch: tuple[tuple[Event, ...], int] | None = None
        self._error: KvError | None = None
        self._is_stopped = False
        self._news = asyncio.Event()  # a batch, the beginning, the end
        self._taken = asyncio.Event()
        self._task = core.spawn(self._run())

    async def begin(self) -> int:
        """Waits until a server watches; returns the revision after which everything will be handed out.

        Raises a ``KvError`` if that takes too long, or will never be.
        """
        while not self._cursor.has_begun:
            await self._hear()
            if self._error is not None:
                raise copy(self._error)
        return self._cursor.next_revision - 1

    async def fill(self, reader: Reader) -> bool:
        """Waits for what comes next, which may be no event but news of the revision; False once it was stopped.

        Raises the ``KvError`` after which nothing more will come.
        """
        while self._batch is None:
            if self._is_stopped:
                return False
            if self._error is not None:
                raise copy(self._error)
            await self._hear()
        (events, complete), self._batch = self._batch, None
        self._taken.set()
        reader.add(events, complete=complete)
        return True

    def cancel(self) -> None:
        """No more events; whoever waits for one is told."""
        self._is_stopped = True
        self._batch = None
        self._task.cancel()
        self._news.set()

    async def stop(self) -> None:
        """The same, and the stream is over."""
        self.cancel()
        await asyncio.wait([self._task])

    async def _hear(self) -> None:
        await self._news.wait()
        self._news.clear()

    async def _run(self) -> None:
        loop = asyncio.get_running_loop()
        try:
            while True:
                endpoint, began_at = self._route.endpoint, loop.time()
                failure = await self._follow(endpoint)
                if loop.time() - began_at > STEADY_S:
                    self._route.opened(endpoint)
                pause_s = self._route.failed(endpoint)
                self._check(failure, pause_s)
                await asyncio.sleep(pause_s)
        except KvError as error:
            self._error = copy(error)  # without its traceback, which would keep all of this alive
        except asyncio.CancelledError:  # kept by the task, its traceback too would keep all of this alive
            self._error = ClientClosed()
        finally:
            self._news.set()

    def _check(self, failure: Failure, pause_s: float) -> None:
        """Raises if it makes no sense to go on."""
        decision = decide(failure, is_read=True)
        if self._cursor.has_begun:  # then even a server that is full, or older than the others, is only the wrong one
            return
        if decision.send_again is SendAgain.NEVER or asyncio.get_running_loop().time() + pause_s >= self._begin_until:
            raise decision.error

    async def _follow(self, endpoint: str) -> Failure:
        """One stream, from its beginning to its end."""
        channel = self._core.channel(endpoint)
        with AnswerStream(channel, endpoint, METHOD, self._cursor.request(), keeps_asking=True) as answers:
            try:
                async with asyncio.timeout(self._silence_s):
                    answer = await answers.read()
            except TimeoutError:
                return Failure(Code.UNAVAILABLE, "the watch was not begun in time", endpoint)
            while isinstance(answer, bytes):
                try:
                    response = rpc.WatchResponse.FromString(answer)
                except DecodeError as error:
                    return Failure(Code.INTERNAL, f"unreadable answer: {error}", endpoint)
                if response.created:
                    cluster_id = response.header.cluster_id
                    self._core.shell.cluster.observe(cluster_id, endpoint=endpoint, expected=self._cursor.cluster_id)
                    self._cursor.cluster_id = cluster_id
                events = self._cursor.received(response, endpoint=endpoint)
                if isinstance(events, Failure):
                    return events
                if response.created:
                    self._news.set()
                else:
                    await self._hand_out(events)
                answer = await answers.read()
            return answer or Failure(Code.UNAVAILABLE, "the server ended the stream", endpoint)

    async def _hand_out(self, events: tuple[Event, ...]) -> None:
        self._batch = (events, self._cursor.next_revision - 1)
        self._news.set()
        while self._batch is not None:
            self._taken.clear()
            await self._taken.wait()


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

    def __init__(self, core: Core, cursor: Cursor, *, timeout_s: float) -> None:
        self._core = core
        self._cursor = cursor
        if cursor.next_revision:
            cursor.cluster_id = core.shell.cluster.id  # a start revision comes from an earlier response
        self._timeout_s = timeout_s
        self._reader = Reader(max(0, cursor.next_revision - 1))
        self._watcher: Watcher | None = None
        self._is_closed = False

    @property
    def revision(self) -> int:
        """Every change up to this revision has been handed out: to go on later, watch from the next one.

        All changes of a transaction have one revision, which counts as handed out with the last of them.
        """
        return self._reader.revision

    async def __aenter__(self) -> Self:
        await self.begin()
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
        event = self.take()
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout):
                while event is None and not self._is_closed:
                    await self.begin()
                    if self._watcher is not None and await self._watcher.fill(self._reader):
                        event = self.take()
        return event

    async def close(self) -> None:
        """End the watch, also for another task that waits for an event."""
        self._is_closed = True
        if self._watcher is not None:
            await self._watcher.stop()

    # The parts of these, for the blocking one

    async def begin(self) -> None:
        """Waits until a server watches. Raises a ``KvError`` if that takes too long."""
        if self._watcher is None and not self._is_closed:
            self._watcher = Watcher(self._core, self._cursor, timeout_s=self._timeout_s)
            weakref.finalize(self, _drop, asyncio.get_running_loop(), self._watcher).atexit = False
        if self._watcher is not None and not self._cursor.has_begun:
            self._reader.add((), complete=await self._watcher.begin())

    def take(self) -> Event | None:
        """An event that is here already."""
        return None if self._is_closed else self._reader.take()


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
        self._run(self._watch.begin())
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
        return self._watch.take() or self._run(self._watch.next(timeout=timeout))

    def close(self) -> None:
        """End the watch, also for another thread that waits for an event."""
        with suppress(ClientClosed):
            self._run(self._watch.close())


def _drop(loop: asyncio.AbstractEventLoop, watcher: Watcher) -> None:
    """Nobody has closed it, and nobody can any more. Garbage is found in any thread."""
    with suppress(RuntimeError):  # the loop is over
        loop.call_soon_threadsafe(watcher.cancel)
