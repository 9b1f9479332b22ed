"""Keeps a watch going over whatever happens to streams, servers and leaders. On one event loop.

One task reads. It has one response in hand at most, and waits until the caller has taken it: a caller that is slow
slows down his own stream, and the server knows what to do with that.

To begin takes a call's timeout at most; once begun, a watch is resumed for as long as somebody wants it.
"""

import asyncio
from copy import copy
from typing import Final

from google.protobuf.message import DecodeError
from kvproto.etcd import rpc_pb2 as rpc

from kvclient.core import Core
from kvclient.decisions import Failure, SendAgain, decide
from kvclient.errors import ClientClosed, Code, KvError
from kvclient.results import Event
from kvclient.session.route import Route
from kvclient.streams import AnswerStream
from kvclient.watching.cursor import Cursor, Reader

__all__ = ["Watcher"]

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
