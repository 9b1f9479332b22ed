"""Runs the calls of blocking clients on a background event loop.

All blocking clients in a process share one loop, because grpc.aio wakes every loop for each event on any of them.
Neither that loop's thread nor gRPC survives a fork, so clients raise RuntimeError in a forked child instead of hanging.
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

from kvclient._connection import ConnectionManager
from kvclient._session.pending import PendingCall
from kvclient._session.pipeline import StreamUnsupported
from kvclient.errors import ClientClosed, Code, KvError

T = TypeVar("T")

_SIGNAL_POLL_S: Final = 1.0  # a signal that arrives just as the main thread blocks is handled only when it wakes

_lock = threading.Lock()
_current: "LoopThread | None" = None
_running: "dict[LoopThread, None]" = {}
_was_used = False
_is_child = False


class LoopThread:
    """The reference-counted thread that runs the shared event loop."""

    def __init__(self) -> None:
        self.loop = _new_loop()
        self.loop.set_exception_handler(_handle_exception)
        self._users = 0
        self._stop_requested = asyncio.Event()
        self._cleanup_task: asyncio.Task[None] | None = None  # the loop holds only weak references to tasks
        self._thread = threading.Thread(target=self._run, name="kvclient", daemon=True)
        _running[self] = None
        self._thread.start()

    @classmethod
    def acquire(cls) -> "LoopThread":
        """Add a reference to the shared thread, starting it if necessary."""
        global _current, _was_used  # noqa: PLW0603  # process-wide singleton
        check_not_forked()
        with _lock:
            _was_used = True
            if _current is None:
                _current = cls()
            _current._users += 1
            return _current

    def release(self) -> None:
        """Drop a reference, and stop the thread if it was the last one."""
        if self._remove_user():
            self.stop()

    def close_and_release(self, close: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Schedule `close`, then drop a reference. Does not block, so a finalizer may call it on any thread."""

        async def clean_up() -> None:
            await close()
            if self._remove_user():
                self._stop_requested.set()

        def start_cleanup() -> None:
            self._cleanup_task = self.loop.create_task(clean_up())

        with suppress(RuntimeError):  # the loop is already closed
            self.loop.call_soon_threadsafe(start_cleanup)

    def _remove_user(self) -> bool:
        """Decrement the reference count and return whether it reached zero."""
        global _current  # noqa: PLW0603
        with _lock:
            self._users -= 1
            if not self._users and _current is self:
                _current = None
            return not self._users

    def run(self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Run `coroutine` on the loop and block until it finishes."""
        future = asyncio.run_coroutine_threadsafe(coroutine, self.loop)
        try:
            while not future.done():
                with suppress(TimeoutError):  # if the coroutine raised it, the call below re-raises it
                    return future.result(_SIGNAL_POLL_S)
            return future.result()
        except (KeyboardInterrupt, CancelledError):
            future.cancel()
            raise

    def stop(self) -> None:
        """Stop the loop and join the thread."""
        with suppress(RuntimeError):  # the loop is already closed
            self.loop.call_soon_threadsafe(self._stop_requested.set)
        self._thread.join()

    def _run(self) -> None:
        # Python runs signal handlers on the main thread, which would not wake if this thread or gRPC's got the signal.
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
    """A function that runs a coroutine on a client's event loop."""

    def __call__(self, coroutine: Coroutine[Any, Any, T], /) -> T:
        """Block until `coroutine` finishes and return its result, or raise `ClientClosed`."""


def is_forked() -> bool:
    """Return whether this process was forked from one that had created a `Client`."""
    return _is_child


def check_not_forked() -> None:
    """Raise RuntimeError if this process was forked from one that had created a `Client`."""
    if _is_child:
        raise RuntimeError("this process was forked after a kvclient.Client was created; fork first, or use 'spawn'")


def _new_loop() -> asyncio.AbstractEventLoop:
    """Create a uvloop event loop, which takes a sixth off a call's CPU time."""
    loop: asyncio.AbstractEventLoop = uvloop.new_event_loop()
    add_reader = loop.add_reader

    def add_shared_reader(fd: Any, *callback: Any) -> None:
        # Only grpc.aio passes a socket object: the wakeup socket that it shares between all loops.
        if type(fd) is socket.socket:
            fd.__class__ = _SharedSocket
        add_reader(fd, *callback)

    loop.add_reader = add_shared_reader  # type: ignore[method-assign, assignment]
    return loop


class _SharedSocket(socket.socket):
    """The grpc.aio wakeup socket, patched so that loops that lose the race to read it log no BlockingIOError."""

    __slots__ = ()

    def recv(self, size: int, flags: int = 0) -> bytes:
        try:
            return super().recv(size, flags)
        except BlockingIOError:
            return b""


def _handle_exception(loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
    """Ignore the harmless errors that grpc.aio reports for events of loops that have been closed."""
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
    """Passes pipelined calls from blocking threads to the event loop, and their results back.

    Waking all threads of a response batch at once would make them contend for the GIL, and their next calls would
    arrive one at a time. Instead the loop wakes one thread, each thread wakes the next, and the last wakes the loop,
    which sends their new calls as one batch.

    KeyboardInterrupt can stop the main thread at any point, so the chain never depends on it: it is woken together
    with its successor and wakes the loop itself.
    """

    def __init__(self, connections: ConnectionManager, loop: AbstractEventLoop) -> None:
        self._connections = connections
        self._loop = loop
        self._main_thread = threading.main_thread().ident
        self._lock = threading.Lock()
        self._inbox: deque[PendingCall] = deque()  # calls not yet submitted to the pipeline
        self._ready: deque[_Waiter] = deque()  # threads that have a result but are still blocked
        self._drain_scheduled = False
        self._wakeup_scheduled = False
        self._is_closed = False

    def execute(self, call: PendingCall) -> Any:
        """Submit `call` and block until it returns a result or raises a `KvError`. Thread-safe."""
        wakes_next = threading.get_ident() != self._main_thread
        waiter = call.future = _Waiter(self, wakes_next=wakes_next)
        with self._lock:
            if self._is_closed:
                raise ClientClosed
            self._inbox.append(call)
        try:
            if not wakes_next:
                self._loop.call_soon_threadsafe(self._drain_inbox)
            elif not self._ready:  # otherwise the last thread in the chain wakes the loop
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
            with suppress(RuntimeError):  # the loop is closed, and `close` has already drained the inbox
                self._loop.call_soon_threadsafe(self._drain_inbox)

    # The methods below run on the event loop.

    def enqueue_ready(self, waiter: "_Waiter") -> None:
        """Add a waiter whose call has finished to the wakeup chain."""
        self._ready.append(waiter)
        if not self._wakeup_scheduled:
            self._wakeup_scheduled = True
            self._loop.call_soon(self._start_wakeups)

    def close(self) -> None:
        """Reject new calls and submit those already queued."""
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
        """Release the GIL while the inbox keeps growing, so that concurrent calls share a batch."""
        queue_length = 0
        while len(self._inbox) > queue_length:
            queue_length = len(self._inbox)
            time.sleep(0)

    def _abandon(self, call: PendingCall) -> None:
        pipeline = None if self._is_closed else self._connections.pipeline()
        if pipeline is not None:
            pipeline.abandon(call)


class _Waiter:
    """A minimal future for one blocked thread. `wakes_next` is true if that thread continues the wakeup chain."""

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
        return self._is_done

    def set_result(self, result: Any) -> None:
        self._result = result
        self._is_done = True
        self._bridge.enqueue_ready(self)

    def set_exception(self, error: BaseException) -> None:
        self._error = error
        self._is_done = True
        self._bridge.enqueue_ready(self)

    def result(self) -> Any:
        error, self._error = self._error, None
        if error is None:
            return self._result
        try:
            raise error
        finally:
            del error  # break the reference cycle through the traceback, which would keep the client alive
