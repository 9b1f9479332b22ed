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

from kvclient._connection import ConnectionManager, StreamUnsupported
from kvclient._session.pending import PendingCall
from kvclient.errors import ClientClosed, Code, KvError

__all__ = ["CallBridge", "LoopThread", "Runner", "check_not_forked", "is_forked"]

T = TypeVar("T")

_SIGNAL_POLL_S: Final = 1.0
"""A signal that comes just as the main thread falls asleep is not handled before it wakes up."""

_lock = threading.Lock()
_current: "LoopThread | None" = None
_running: "dict[LoopThread, None]" = {}
_was_used = False
_is_child = False


class LoopThread:
    """A loop in a thread, shared; ``acquire`` and ``release`` it."""

    def __init__(self) -> None:
        self.loop = _new_loop()
        self.loop.set_exception_handler(_handle_exception)
        self._users = 0
        self._stop_requested = asyncio.Event()
        self._cleanup_task: asyncio.Task[None] | None = None  # the loop itself holds no task
        self._thread = threading.Thread(target=self._run, name="kvclient", daemon=True)
        _running[self] = None
        self._thread.start()

    @classmethod
    def acquire(cls) -> "LoopThread":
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
        if self._remove_user():
            self.stop()

    def close_and_release(self, close: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Closes and releases, for a client that was dropped: from whatever thread, waiting for nothing."""

        async def clean_up() -> None:
            await close()
            if self._remove_user():
                self._stop_requested.set()

        def start_cleanup() -> None:
            self._cleanup_task = self.loop.create_task(clean_up())

        with suppress(RuntimeError):  # it has ended already
            self.loop.call_soon_threadsafe(start_cleanup)

    def _remove_user(self) -> bool:
        """Whether it was the last one."""
        global _current  # noqa: PLW0603
        with _lock:
            self._users -= 1
            if not self._users and _current is self:
                _current = None
            return not self._users

    def run(self, coroutine: Coroutine[Any, Any, T]) -> T:
        """The work's result, which the loop gets while this thread waits."""
        future = asyncio.run_coroutine_threadsafe(coroutine, self.loop)
        try:
            while not future.done():
                with suppress(TimeoutError):  # or what the work has raised: then it is done
                    return future.result(_SIGNAL_POLL_S)
            return future.result()
        except (KeyboardInterrupt, CancelledError):
            future.cancel()
            raise

    def stop(self) -> None:
        """Ends the thread, and waits for that."""
        with suppress(RuntimeError):  # it is ending already
            self.loop.call_soon_threadsafe(self._stop_requested.set)
        self._thread.join()

    def _run(self) -> None:
        # Python handles signals in the main thread only, which would sleep on if this one, or one of gRPC's, took them.
        if os.name == "posix":
            signal.pthread_sigmask(signal.SIG_BLOCK, (signal.SIGINT, signal.SIGTERM, signal.SIGHUP))
        asyncio.set_event_loop(self.loop)
        try:
            self.loop.run_until_complete(self._run_until_stopped())
        finally:
            self.loop.close()
            del _running[self]

    async def _run_until_stopped(self) -> None:
        await self._stop_requested.wait()
        tasks = asyncio.all_tasks() - {asyncio.current_task()}
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


class Runner(Protocol):
    """Runs work on a client's loop while this thread waits, and returns its result. Raises ``ClientClosed``."""

    def __call__(self, coroutine: Coroutine[Any, Any, T], /) -> T: ...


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


def _handle_exception(loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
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
    for loop_thread in list(_running):
        loop_thread.stop()


os.register_at_fork(after_in_child=_after_fork)
atexit.register(_at_exit)


class CallBridge:
    """``through`` is for any thread, all else for the thread of ``loop``."""

    def __init__(self, connections: ConnectionManager, loop: AbstractEventLoop) -> None:
        self._connections = connections
        self._loop = loop
        self._main_thread = threading.main_thread().ident
        self._lock = threading.Lock()
        self._inbox: deque[PendingCall] = deque()  # calls that the loop has not taken yet
        self._ready: deque[_Waiter] = deque()  # those whose answers are here, and who sleep still
        self._drain_scheduled = False  # the loop, for the inbox
        self._wakeup_scheduled = False
        self._is_closed = False

    def execute(self, call: PendingCall) -> Any:
        """The call's result. Raises ``KvError``."""
        wakes_next = threading.get_ident() != self._main_thread
        waiter = call.future = _Waiter(self, wakes_next=wakes_next)
        with self._lock:
            if self._is_closed:
                raise ClientClosed
            self._inbox.append(call)
        try:
            if not wakes_next:
                self._loop.call_soon_threadsafe(self._drain_inbox)
            elif not self._ready:  # else the last one there will
                self._wake_loop()
            waiter.lock.acquire()
        except BaseException:  # interrupted
            with suppress(RuntimeError):
                self._loop.call_soon_threadsafe(self._abandon, call)
            raise
        finally:
            if wakes_next:
                self._wake_next()
        return waiter.result()

    def _wake_next(self) -> None:
        while self._ready:
            try:
                waiter = self._ready.popleft()
            except IndexError:  # another thread was faster
                break
            waiter.lock.release()
            if waiter.wakes_next:
                return
        if self._inbox:
            self._wake_loop()

    def _wake_loop(self) -> None:
        if not self._drain_scheduled:
            self._drain_scheduled = True
            with suppress(RuntimeError):  # it has ended: then closing the client has emptied the inbox
                self._loop.call_soon_threadsafe(self._drain_inbox)

    # On the loop

    def enqueue_ready(self, waiter: "_Waiter") -> None:
        """It is woken when its turn comes."""
        self._ready.append(waiter)
        if not self._wakeup_scheduled:
            self._wakeup_scheduled = True
            self._loop.call_soon(self._start_wakeups)

    def close(self) -> None:
        """No more calls come in. Those that have are before the core."""
        with self._lock:
            self._is_closed = True
        self._drain_inbox()

    def _start_wakeups(self) -> None:
        self._wakeup_scheduled = False
        self._wake_next()

    def _drain_inbox(self) -> None:
        self._yield_to_callers()
        self._drain_scheduled = False
        while self._inbox:
            call = self._inbox.popleft()
            try:
                pipeline = self._connections.pipeline()
                if pipeline is None:
                    raise StreamUnsupported(
                        code=Code.UNIMPLEMENTED, message="", endpoint=self._connections.context.endpoints[0]
                    )
                pipeline.submit(call)
            except KvError as error:
                call.future.set_exception(error)

    def _yield_to_callers(self) -> None:
        """Whoever is about to call is let in first, so that one batch carries all. No one ready, no delay."""
        queue_length = 0
        while len(self._inbox) > queue_length:
            queue_length = len(self._inbox)
            time.sleep(0)

    def _abandon(self, call: PendingCall) -> None:
        pipeline = None if self._is_closed else self._connections.pipeline()
        if pipeline is not None:
            pipeline.abandon(call)


class _Waiter:
    """What a blocked thread waits on: the least that can stand in for a future.

    ``is_relied_on``: its thread will certainly wake the next one.
    """

    __slots__ = ("_bridge", "_error", "_is_done", "_result", "lock", "wakes_next")

    def __init__(self, bridge: CallBridge, *, wakes_next: bool) -> None:
        self._bridge = bridge
        self.lock = allocate_lock()
        self.lock.acquire()
        self.wakes_next = wakes_next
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
        self._bridge.enqueue_ready(self)

    def set_exception(self, error: BaseException) -> None:
        """What the thread shall raise."""
        self._error = error
        self._is_done = True
        self._bridge.enqueue_ready(self)

    def result(self) -> Any:
        """The result, or raises the error. Once."""
        error, self._error = self._error, None
        if error is None:
            return self._result
        try:
            raise error
        finally:
            del error  # or its traceback would keep this frame, and the client, alive
