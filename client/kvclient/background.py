"""The thread behind all blocking clients of a process: one event loop, from the first client to the last.

One, not one per client: grpc.aio wakes every loop of a process for each event of any of them.

**Fork.** Neither a thread nor gRPC survives a fork: a client that exists before must not be used in the child, and once
a process has had one, its forked children cannot have their own: both raise RuntimeError there, instead of hanging.
Fork first, or use multiprocessing's "spawn" or "forkserver".
"""

import asyncio
import atexit
import os
import signal
import socket
import threading
from collections.abc import Callable, Coroutine
from concurrent.futures import CancelledError
from contextlib import suppress
from typing import Any, Final, Protocol, TypeVar

import uvloop

__all__ = ["Background", "Runner", "check_not_forked", "is_forked"]

T = TypeVar("T")

_AWAKE_EVERY_S: Final = 1.0
"""A signal that comes just as the main thread falls asleep is not handled before it wakes up."""

_lock = threading.Lock()
_current: "Background | None" = None
_running: "dict[Background, None]" = {}
_was_used = False
_is_child = False


class Background:
    """A loop in a thread, shared; ``acquire`` and ``release`` it."""

    def __init__(self) -> None:
        self.loop = _new_loop()
        self.loop.set_exception_handler(_handle)
        self._users = 0
        self._ends = asyncio.Event()
        self._dismissal: asyncio.Task[None] | None = None  # the loop itself holds no task
        self._thread = threading.Thread(target=self._run, name="kvclient", daemon=True)
        _running[self] = None
        self._thread.start()

    @classmethod
    def acquire(cls) -> "Background":
        """For one more client."""
        global _current, _was_used  # noqa: PLW0603  # one per process is the point
        check_not_forked()
        with _lock:
            _was_used = True
            if _current is None:
                _current = cls()
            _current._users += 1
            return _current

    def release(self) -> None:
        """One client less; the last one waits for the thread to end."""
        if self._leave():
            self.stop()

    def dismiss(self, close: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Closes and releases, for a client that was dropped: from whatever thread, waiting for nothing."""

        async def end() -> None:
            await close()
            if self._leave():
                self._ends.set()

        def begin() -> None:
            self._dismissal = self.loop.create_task(end())

        with suppress(RuntimeError):  # it has ended already
            self.loop.call_soon_threadsafe(begin)

    def _leave(self) -> bool:
        """Whether it was the last one."""
        global _current  # noqa: PLW0603
        with _lock:
            self._users -= 1
            if not self._users and _current is self:
                _current = None
            return not self._users

    def run(self, work: Coroutine[Any, Any, T]) -> T:
        """The work's result, which the loop gets while this thread waits."""
        future = asyncio.run_coroutine_threadsafe(work, self.loop)
        try:
            while not future.done():
                with suppress(TimeoutError):  # or what the work has raised: then it is done
                    return future.result(_AWAKE_EVERY_S)
            return future.result()
        except (KeyboardInterrupt, CancelledError):
            future.cancel()
            raise

    def stop(self) -> None:
        """Ends the thread, and waits for that."""
        with suppress(RuntimeError):  # it is ending already
            self.loop.call_soon_threadsafe(self._ends.set)
        self._thread.join()

    def _run(self) -> None:
        # Python handles signals in the main thread only, which would sleep on if this one, or one of gRPC's, took them.
        if os.name == "posix":
            signal.pthread_sigmask(signal.SIG_BLOCK, (signal.SIGINT, signal.SIGTERM, signal.SIGHUP))
        asyncio.set_event_loop(self.loop)
        try:
            self.loop.run_until_complete(self._until_the_end())
        finally:
            self.loop.close()
            del _running[self]

    async def _until_the_end(self) -> None:
        await self._ends.wait()
        left = asyncio.all_tasks() - {asyncio.current_task()}
        for task in left:
            task.cancel()
        await asyncio.gather(*left, return_exceptions=True)


class Runner(Protocol):
    """Runs work on a client's loop while this thread waits, and returns its result. Raises ``ClientClosed``."""

    def __call__(self, work: Coroutine[Any, Any, T], /) -> T: ...


def is_forked() -> bool:
    """Whether this is the forked child of a process that has had a client."""
    return _is_child


def check_not_forked() -> None:
    """Raises RuntimeError if it is."""
    if _is_child:
        raise RuntimeError("this process was forked after a kvclient.Client was made: see kvclient.background")


def _new_loop() -> asyncio.AbstractEventLoop:
    """Create a uvloop event loop, which takes a sixth off a call's CPU time."""
    loop: asyncio.AbstractEventLoop = uvloop.new_event_loop()
    add_reader = loop.add_reader

    def share_and_add(fd: Any, *callback: Any) -> None:
        """Only grpc.aio comes with a socket: the one by which it wakes all loops of the process."""
        if type(fd) is socket.socket:
            fd.__class__ = _SharedSocket
        add_reader(fd, *callback)

    loop.add_reader = share_and_add  # type: ignore[method-assign, assignment]
    return loop


class _SharedSocket(socket.socket):
    """Several loops read from it, and one of them is first. The others, the program's own among them, would log a
    BlockingIOError that grpcio lets through; nothing is wrong, so they read nothing instead.
    """

    __slots__ = ()

    def recv(self, size: int, flags: int = 0) -> bytes:
        try:
            return super().recv(size, flags)
        except BlockingIOError:
            return b""


def _handle(loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
    """Whichever loop of grpc.aio takes events finds those of loops that are no more, too, and says so: that is well."""
    if "PollerCompletionQueue" not in str(context.get("message")):
        loop.default_exception_handler(context)


def _after_fork() -> None:
    global _current, _lock, _is_child  # noqa: PLW0603
    _is_child = _was_used
    _current = None
    _running.clear()
    _lock = threading.Lock()


def _at_exit() -> None:
    for background in list(_running):
        background.stop()


os.register_at_fork(after_in_child=_after_fork)
atexit.register(_at_exit)
