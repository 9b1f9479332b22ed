"""The thread behind all blocking clients of a process: one event loop, from the first client to the last.

One, not one per client: grpc.aio wakes every loop of a process for each event of any of them.

**Fork.** Neither a thread nor gRPC survives a fork: a client that exists before must not be used in the child, and once
a process has had one, its forked children cannot have their own: both raise RuntimeError there, instead of hanging.
Fork first, or use multiprocessing's "spawn" or "forkserver".

The way of blocked threads to the loop that works for them, and back: one after the other.

Only one thread at a time can run Python. Were all those woken at once whose answers came in one message, each would
wake again and again until the interpreter is free, and what they call next would trickle in. So the loop wakes the
first, and each thread wakes the next as soon as it runs, before it does anything with its answer. Their next calls
gather meanwhile, and the last one wakes the loop for all of them.

The main thread may be interrupted between any two steps, by Ctrl-C. So nobody relies on it: it is woken together with
the next one, and wakes the loop for itself.
"""

import asyncio
import atexit
import os
import signal
import socket
import threading
import time
from _thread import allocate_lock
from asyncio import AbstractEventLoop
from collections import deque
from collections.abc import Callable, Coroutine
from concurrent.futures import CancelledError
from contextlib import suppress
from typing import Any, Final, Protocol, TypeVar

import uvloop

from kvclient._connection import Core, StreamUnsupported
from kvclient._session.pending import Pending
from kvclient.errors import ClientClosed, Code, KvError

__all__ = ["Background", "Runner", "Turnstile", "check_not_forked", "is_forked"]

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
        raise RuntimeError("this process was forked after a kvclient.Client was made: see kvclient._bridge")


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


class Turnstile:
    """``through`` is for any thread, all else for the thread of ``loop``."""

    def __init__(self, core: Core, loop: AbstractEventLoop) -> None:
        self._core = core
        self._loop = loop
        self._main_thread = threading.main_thread().ident
        self._lock = threading.Lock()
        self._inbox: deque[Pending] = deque()  # calls that the loop has not taken yet
        self._line: deque[_Waiter] = deque()  # those whose answers are here, and who sleep still
        self._is_woken = False  # the loop, for the inbox
        self._is_opening = False
        self._is_closed = False

    def through(self, call: Pending) -> Any:
        """The call's result. Raises ``KvError``."""
        is_relied_on = threading.get_ident() != self._main_thread
        waiter = call.handle = _Waiter(self, is_relied_on=is_relied_on)
        with self._lock:
            if self._is_closed:
                raise ClientClosed
            self._inbox.append(call)
        try:
            if not is_relied_on:
                self._loop.call_soon_threadsafe(self._take_inbox)
            elif not self._line:  # else the last one there will
                self._wake_loop()
            waiter.lock.acquire()
        except BaseException:  # interrupted
            with suppress(RuntimeError):
                self._loop.call_soon_threadsafe(self._abandon, call)
            raise
        finally:
            if is_relied_on:
                self._wake_next()
        return waiter.result()

    def _wake_next(self) -> None:
        while self._line:
            try:
                waiter = self._line.popleft()
            except IndexError:  # another thread was faster
                break
            waiter.lock.release()
            if waiter.is_relied_on:
                return
        if self._inbox:
            self._wake_loop()

    def _wake_loop(self) -> None:
        if not self._is_woken:
            self._is_woken = True
            with suppress(RuntimeError):  # it has ended: then closing the client has emptied the inbox
                self._loop.call_soon_threadsafe(self._take_inbox)

    # On the loop

    def answered(self, waiter: "_Waiter") -> None:
        """It is woken when its turn comes."""
        self._line.append(waiter)
        if not self._is_opening:
            self._is_opening = True
            self._loop.call_soon(self._open)

    def close(self) -> None:
        """No more calls come in. Those that have are before the core."""
        with self._lock:
            self._is_closed = True
        self._take_inbox()

    def _open(self) -> None:
        self._is_opening = False
        self._wake_next()

    def _take_inbox(self) -> None:
        self._let_others_call()
        self._is_woken = False
        while self._inbox:
            call = self._inbox.popleft()
            try:
                pipeline = self._core.pipeline()
                if pipeline is None:
                    raise StreamUnsupported(code=Code.UNIMPLEMENTED, text="", endpoint=self._core.shell.endpoints[0])
                pipeline.submit(call)
            except KvError as error:
                call.handle.set_exception(error)

    def _let_others_call(self) -> None:
        """Whoever is about to call is let in first, so that one batch carries all. No one ready, no delay."""
        waiting = 0
        while len(self._inbox) > waiting:
            waiting = len(self._inbox)
            time.sleep(0)

    def _abandon(self, call: Pending) -> None:
        pipeline = None if self._is_closed else self._core.pipeline()
        if pipeline is not None:
            pipeline.abandon(call)


class _Waiter:
    """What a blocked thread waits on: the least that can stand in for a future.

    ``is_relied_on``: its thread will certainly wake the next one.
    """

    __slots__ = ("_error", "_is_done", "_result", "_turnstile", "is_relied_on", "lock")

    def __init__(self, turnstile: Turnstile, *, is_relied_on: bool) -> None:
        self._turnstile = turnstile
        self.lock = allocate_lock()
        self.lock.acquire()
        self.is_relied_on = is_relied_on
        self._is_done = False
        self._result: Any = None
        self._error: BaseException | None = None

    def done(self) -> bool:
        """Whether there is a result, or an error."""
        return self._is_done

    def set_result(self, result: Any) -> None:
        """What the thread shall return."""
        self._result = result
        self._is_done = True
        self._turnstile.answered(self)

    def set_exception(self, error: BaseException) -> None:
        """What the thread shall raise."""
        self._error = error
        self._is_done = True
        self._turnstile.answered(self)

    def result(self) -> Any:
        """The result, or raises the error. Once."""
        error, self._error = self._error, None
        if error is None:
            return self._result
        try:
            raise error
        finally:
            del error  # or its traceback would keep this frame, and the client, alive
