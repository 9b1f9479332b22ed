"""What callers hold of a watch: an iterator of events, on asyncio or blocking."""

import asyncio
import weakref
from contextlib import suppress
from types import TracebackType
from typing import Self

from kvclient.background import Runner
from kvclient.core import Core
from kvclient.errors import ClientClosed
from kvclient.results import Event
from kvclient.watching.cursor import Cursor, Reader
from kvclient.watching.watcher import Watcher

__all__ = ["AsyncWatch", "Watch"]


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
