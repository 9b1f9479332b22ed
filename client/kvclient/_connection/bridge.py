"""Runs the calls of a blocking client on an event loop in a background thread.

A put or another key-value call takes three steps, which `Bridge` has in the same order:

1. The caller adds the call to the inbox, wakes the loop, and blocks on a `_Waiter` (`run_on_stream`).
2. The loop passes all calls in the inbox to the `SessionDriver`, which sends them in a batch (`_drain_inbox`).
3. The driver sets the waiter's result. The loop wakes the caller just before it next waits (`_wake_finished_callers`).

Any other call is a coroutine, which the loop runs as an asyncio task (`run_as_task`). Key-value calls avoid the task
because it makes a get cost 1.3 times as much client CPU time with one calling thread, and 2.5 times as much with 32.

The thread starts with the client's first call, and again with its first call in a forked child. A caller may be a
thread or a gevent greenlet.

The garbage collector runs finalizers on any thread and between any two lines, and they may call the client. Where the
loop could never answer (`can_wait`), a release or a `close` happens in the background, and any other call is refused.
"""

import asyncio
import importlib
import os
import selectors
import socket
import sys
import threading
import weakref
from collections import deque
from collections.abc import Callable, Coroutine
from contextlib import suppress
from typing import Any, Final, TypeVar, cast

from kvclient._connection import process
from kvclient._connection.backoff import CALLER_PATIENCE_S
from kvclient._connection.clock import monotonic
from kvclient._connection.context import remaining_s
from kvclient._connection.manager import INTERRUPTED_WAIT_S, ConnectionManager
from kvclient._connection.process import reset_clients_if_forked, unpatched_by_gevent, uses_gevent
from kvclient._connection.session.driver import StreamUnsupported
from kvclient._connection.session.pending import PendingCall
from kvclient.errors import ClientClosed, Code, KvError, UnknownOutcome
from kvclient.model.arguments import Duration

T = TypeVar("T")

_SIGNAL_POLL_S: Final = 0.5  # a signal that arrives just as the main thread blocks is handled only when it wakes
_CANNOT_WAIT: Final = (
    "a finalizer, callback or signal handler cannot wait for the client while it interrupts the client's own work, "
    "so nothing was sent; make the call from another thread"
)

_new_lock = unpatched_by_gevent("_thread", "allocate_lock")
_new_reentrant_lock = unpatched_by_gevent("_thread", "RLock")
_sleep = unpatched_by_gevent("time", "sleep")


class BlockingDispatcher:
    """The `Dispatcher` of a blocking client. Its coroutines block the thread instead of suspending.

    Everything that a client creates refers to this object, but the background thread does not. So the connections
    close when this object is garbage collected.
    """

    def __init__(self, connections: ConnectionManager) -> None:
        self._connections = connections
        self._bridge = Bridge(connections)
        finalizer = weakref.finalize(self, self._bridge.close, wait=False)
        finalizer.atexit = False

    def run(self, coroutine: Coroutine[Any, Any, T], *, is_cleanup: bool = False) -> T:
        if is_cleanup and not self._bridge.can_wait():
            self._bridge.clean_up_later(coroutine)
            return cast("T", None)  # a cleanup has no result
        return self._bridge.run_as_task(coroutine)

    async def run_on_loop(self, coroutine: Coroutine[Any, Any, T]) -> T:
        return self._bridge.run_as_task(coroutine)

    async def run_prepared(self, call: PendingCall, timeout_s: Duration | None) -> Any:
        connections = self._connections
        call.deadline = monotonic() + connections.context.timeout_or_default(timeout_s)
        if connections.can_use_stream(call):
            try:
                return self._bridge.run_on_stream(call)
            except StreamUnsupported:
                pass  # nothing was sent, so a unary RPC is safe
        left_s = remaining_s(call.deadline, monotonic())
        return self._bridge.run_as_task(connections.run_unary(call.to_unary(), left_s))

    def current_caller(self) -> object:
        return threading.get_ident()

    def close(self) -> None:
        self._bridge.close(wait=True)


class Bridge:
    """Passes calls from blocking callers to a client's event loop, and their results back. Thread-safe."""

    def __init__(self, connections: ConnectionManager) -> None:
        self._connections = connections
        self._is_closed = False
        self.reset_after_fork()
        process.objects_to_reset_after_fork.add(self)

    def reset_after_fork(self) -> object:
        """Set the initial state, with no thread and no calls.

        Returns:
            The old state. A forked child keeps it alive, so that the finalizers of inherited objects do not run.
        """
        inherited = vars(self).copy()
        self.pid = os.getpid()
        self._main_thread = threading.main_thread().ident
        self._lock = _new_reentrant_lock()  # a signal handler or finalizer may re-enter while the lock is held
        self._loop: _NotifiableLoop | None = None
        self._fork_lock = _new_reentrant_lock()  # see `_ForkSafeSelector`

        # Calls in progress.
        self._tasks: dict[_Waiter, asyncio.Task[Any]] = {}
        self._inbox: deque[PendingCall] = deque()  # calls not yet submitted to the session driver

        # The chain of wakeups (step 3).
        self.finished_callers: list[_Waiter] = []  # callers that got their result in this iteration of the loop
        self._callers_to_wake: deque[_Waiter] = deque()  # callers that wait to be woken
        self._chained_waiters: dict[int, _Waiter] = {}  # the waiters with `wakes_next`, by thread
        self._drain_scheduled = False  # whether the loop has been notified to empty the inbox
        self._has_concurrent_callers = False  # whether the last response batch woke several callers
        self._close_waiter: _Waiter | None = None  # the caller of `close`, if it waits for the thread to end
        return inherited

    def can_wait(self) -> bool:
        """Return whether the loop can answer while the current thread is blocked."""
        reset_clients_if_forked()
        if process.is_background_thread():  # only another client's loop may wait; a name lookup, say, may not
            return asyncio._get_running_loop() not in (None, self._loop)  # noqa: SLF001
        if self._loop is None:
            return not _is_held_by_this_thread(self._lock)  # otherwise this thread is starting the loop
        return not _is_held_by_this_thread(self._fork_lock) or process.is_another_greenlet_forking()

    # Step 1, on the caller's thread: hand over the call and block

    def run_on_stream(self, call: PendingCall) -> Any:
        """Submit `call` to the session stream and block until it returns a result or raises a `KvError`."""
        if not self.can_wait():
            raise RuntimeError(_CANNOT_WAIT)
        thread = threading.get_ident()
        is_nested = self._leave_chain()
        waiter = _Waiter(self, wakes_next=thread != self._main_thread and not is_nested)
        is_chained = waiter.wakes_next
        call.future = waiter
        try:
            if is_chained:
                self._chained_waiters[thread] = waiter
            with self._lock:
                loop = self._ensure_loop()
                self._inbox.append(call)
            if not waiter.wakes_next:  # the main thread or a greenlet; see step 3
                loop.notify()
            elif not self._callers_to_wake:  # otherwise the last thread in the chain wakes the loop
                self._wake_loop()
            waiter.wait()
        except BaseException:  # interrupted
            if waiter.pid == self.pid:
                self._call_on_loop(self._abandon, call)
            raise
        finally:
            if is_chained:
                self._wake_next_caller()
                self._chained_waiters.pop(thread, None)
        return waiter.result()

    def _wake_loop(self) -> None:
        """Have the loop call `_drain_inbox`, unless it is about to."""
        if not self._drain_scheduled and self._loop is not None:
            self._drain_scheduled = True
            self._loop.notify()

    # Step 2, on the loop's thread: send the calls

    def _drain_inbox(self) -> None:
        """Submit the calls in the inbox to the session driver, and send them."""
        # Release the GIL while the inbox keeps growing, so that concurrent calls share a batch (4% less CPU time).
        queue_length = 0 if self._has_concurrent_callers else 1  # a lone caller does not wait
        while len(self._inbox) > queue_length:
            queue_length = len(self._inbox)
            _sleep(0)
        self._drain_scheduled = False

        driver = None
        while self._inbox:
            call = self._inbox.popleft()
            try:
                driver = driver or self._connections.session_driver()
                if driver is None:  # the caller must use a unary RPC instead
                    raise StreamUnsupported(code=Code.UNIMPLEMENTED, message="", endpoint="")
                driver.submit(call, flush_soon=False)
            except KvError as error:
                call.future.set_exception(error)
        if driver is not None:
            driver.flush()

    def _abandon(self, call: PendingCall) -> None:
        """Tell the session driver that the caller was interrupted, and no longer waits for `call`."""
        with suppress(ClientClosed):
            driver = self._connections.session_driver()
            if driver is not None:
                driver.abandon(call)

    # Step 3, from thread to thread: wake the callers in a chain
    #
    # Waking all threads of a response batch at once would make them contend for the GIL, and their next calls would
    # arrive one at a time. Instead the loop wakes one thread, each thread wakes the next, and the last wakes the loop,
    # which sends their new calls as one batch. With 32 threads, waking each directly takes 1.4 times the CPU time.
    #
    # KeyboardInterrupt can stop the main thread at any point, and a greenlet can be killed, so the chain never depends
    # on such a caller, whose `wakes_next` is false. The thread that wakes it also wakes the next caller, and each of
    # its calls wakes the loop directly.

    def _wake_finished_callers(self) -> None:
        """Start the chain of wakeups just before the loop waits. A caller woken earlier would only block on the GIL."""
        if self.finished_callers:
            self._callers_to_wake += self.finished_callers
            self.finished_callers.clear()
            self._has_concurrent_callers = len(self._callers_to_wake) > 1
            self._wake_next_caller()

    def _wake_next_caller(self) -> None:
        """Wake callers until one of them will continue the chain. At the end of the chain, wake the loop."""
        while self._callers_to_wake:
            try:
                waiter = self._callers_to_wake.popleft()
            except IndexError:  # another thread was faster
                break
            waiter.lock.release()
            if waiter.wakes_next:
                return
        if self._inbox:
            self._wake_loop()

    def _leave_chain(self) -> bool:
        """Let the chain go on without a call of this thread that a finalizer has interrupted. Return whether it has."""
        interrupted = self._chained_waiters.get(threading.get_ident())
        if interrupted is None:
            return False
        interrupted.wakes_next = False
        self._wake_next_caller()
        return True

    # Other calls, whose tasks are started and cancelled on the loop's thread

    def run_as_task(self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Run `coroutine` on the loop and block until it finishes. An interrupt cancels it."""
        if not self.can_wait():
            coroutine.close()
            raise RuntimeError(_CANNOT_WAIT)
        self._leave_chain()
        waiter = _Waiter(self, wakes_next=False)
        try:
            with self._lock:
                self._ensure_loop().call_soon_threadsafe(self._start_task, coroutine, waiter)
            waiter.wait()
        except ClientClosed:
            coroutine.close()
            raise
        except BaseException:
            self._call_on_loop(self._cancel_task, waiter)
            raise
        result: T = waiter.result()
        return result

    def clean_up_later(self, coroutine: Coroutine[Any, Any, Any]) -> None:
        """Run `coroutine` on the loop without waiting for it. asyncio logs its exception, if any."""

        def start() -> None:
            self._connections.finish_before_close(process.start_task(coroutine), INTERRUPTED_WAIT_S)

        if self._loop is None or self._is_closed:
            coroutine.close()
        else:
            self._call_on_loop(start)

    def _start_task(self, coroutine: Coroutine[Any, Any, Any], waiter: "_Waiter") -> None:
        def finish(task: "asyncio.Task[Any]") -> None:
            del self._tasks[waiter]
            waiter.error = ClientClosed() if task.cancelled() else task.exception()
            waiter.set_result(None if waiter.error else task.result())

        self._tasks[waiter] = process.start_task(coroutine)
        self._tasks[waiter].add_done_callback(finish)

    def _cancel_task(self, waiter: "_Waiter") -> None:
        if waiter in self._tasks:
            self._tasks[waiter].cancel()

    # Controlling the loop from a caller's thread

    def _ensure_loop(self) -> "_NotifiableLoop":
        """Return the event loop, starting its thread if necessary. The caller must hold `_lock`."""
        if self._is_closed or sys.is_finalizing():  # other threads no longer run during finalization
            raise ClientClosed
        if self._loop is None:
            selector = _ForkSafeSelector(self._fork_lock, before_wait=self._wake_finished_callers)
            loop = _NotifiableLoop(selector, on_notified=self._drain_inbox)
            process.start_thread(lambda: self._run_loop(loop, selector.fork_lock))
            self._loop = loop
        return self._loop

    def _call_on_loop(self, callback: Callable[..., None], *arguments: object) -> None:
        """Have the background thread run `callback`. Do nothing if the loop has not started or is closed."""
        try:
            if self._loop is not None:
                self._loop.call_soon_threadsafe(callback, *arguments)
        except RuntimeError:
            pass  # the loop is closed, and has failed all calls

    def close(self, *, wait: bool) -> None:
        """Fail pending calls, close the connections and end the thread. A finalizer must not `wait` for that."""
        if sys.is_finalizing():
            return
        interrupts_client = not self.can_wait() or _is_held_by_this_thread(self._lock)
        if wait and interrupts_client:  # the new thread gets `_lock` once any call has been handed over whole
            process.start_thread(lambda: self.close(wait=False))
            return
        self._leave_chain()
        with self._lock:
            was_closed = self._is_closed
            self._is_closed = True
            if was_closed or self._loop is None:
                return
            waiter = _Waiter(self, wakes_next=False) if wait else None
            self._close_waiter = waiter
            self._call_on_loop(self._loop.stop)
        if waiter is not None:
            waiter.wait()

    # The loop's thread, from start to end

    def _run_loop(self, loop: "_NotifiableLoop", fork_lock: Any) -> None:
        """Run the loop until `close` stops it. Then shut down, and wake all callers that are still blocked."""
        self._loop = loop  # for `can_wait`, as this thread may be ahead of the one that started it
        with fork_lock:
            process.fork_locks.add(fork_lock)
            try:
                loop.run_forever()
                loop.run_until_complete(self._shut_down())
            finally:
                process.fork_locks.discard(fork_lock)
                loop.close()
                self._wake_finished_callers()
                if self._close_waiter is not None:
                    self._close_waiter.lock.release()

    async def _shut_down(self) -> None:
        self._drain_inbox()
        await self._connections.close()
        if self._tasks:  # give each call time to wake from its retry backoff and report its own outcome
            await asyncio.wait(self._tasks.values(), timeout=2 * CALLER_PATIENCE_S)
        tasks = asyncio.all_tasks() - {asyncio.current_task()}
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


def _is_held_by_this_thread(reentrant_lock: Any) -> bool:
    return bool(reentrant_lock._is_owned())  # noqa: SLF001  # what `threading.Condition` uses


class _Waiter:
    """A minimal future for one blocked caller. Setting its result only queues the caller, which `Bridge` then wakes.

    Attributes:
        lock: Starts out held. The caller blocks on this lock, so releasing it wakes the caller.
        wakes_next: Whether the caller, once woken, wakes the next caller in the chain (step 3 of `Bridge`).
        pid: The process in which the call was made.
    """

    __slots__ = ("_bridge", "_is_done", "error", "lock", "pid", "value", "wakes_next")

    def __init__(self, bridge: Bridge, *, wakes_next: bool) -> None:
        self._bridge = bridge
        self._is_done = False
        self.pid = bridge.pid
        self.value: Any = None
        self.error: BaseException | None = None
        self.lock: Any
        if uses_gevent():
            self.lock = _GreenletLock()
            self.wakes_next = False
        else:
            self.lock = _new_lock()
            self.wakes_next = wakes_next
            self.lock.acquire()

    def wait(self) -> None:
        # A caller with `wakes_next` is neither the main thread nor a greenlet, so it need not wake up to check for
        # signals or forks. -1 means no timeout.
        timeout_s = -1 if self.wakes_next else _SIGNAL_POLL_S
        while not self.lock.acquire(timeout=timeout_s):
            if self.pid != os.getpid():  # unlike threads, greenlets keep running in a forked child
                message = "the process forked during the call, which continues in the parent"
                raise UnknownOutcome(code=Code.CANCELLED, message=message, endpoint="kvclient")

    def done(self) -> bool:
        return self._is_done

    def set_result(self, result: Any) -> None:
        self.value = result
        self._is_done = True
        self._bridge.finished_callers.append(self)

    def set_exception(self, error: BaseException) -> None:
        self.error = error
        self.set_result(None)

    def result(self) -> Any:
        error = self.error
        self.error = None
        if error is None:
            return self.value
        try:
            raise error
        finally:
            del error  # break the reference cycle through the traceback, which would keep the client alive


class _GreenletLock:
    """A held lock that any thread may release, and that blocks only the greenlet that waits for it."""

    def __init__(self) -> None:
        self._event = importlib.import_module("gevent.event").Event()
        self._hub = sys.modules["gevent"].get_hub()  # gevent's event loop for this thread

    def acquire(self, *, timeout: float) -> bool:
        return bool(self._event.wait(timeout))

    def release(self) -> None:
        if self._hub.loop is not None:  # None once the greenlet's thread has ended
            self._hub.loop.run_callback_threadsafe(self._event.set)


class _NotifiableLoop(asyncio.SelectorEventLoop):
    """An event loop that calls `on_notified` after any thread calls `notify`.

    `call_soon_threadsafe` would do the same job, but makes a single get 7% more expensive.
    """

    time = staticmethod(monotonic)

    def __init__(self, selector: selectors.BaseSelector, *, on_notified: Callable[[], None]) -> None:
        super().__init__(selector)
        self._sockets = socket.socketpair()
        receiver, self._sender = self._sockets
        for sock in self._sockets:
            sock.setblocking(False)

        def on_readable() -> None:
            receiver.recv(256)
            on_notified()

        self.add_reader(receiver, on_readable)

    def notify(self) -> None:
        with suppress(OSError):  # the loop has unread notifications, or is closed and has failed all calls
            self._sender.send(b"\0")

    def close(self) -> None:
        super().close()
        for sock in self._sockets:
            sock.close()


class _ForkSafeSelector(getattr(selectors, "PollSelector", selectors.SelectSelector)):  # type: ignore[misc]
    """Waits with `poll`, which unlike epoll has no kernel state for a child to inherit.

    The loop's thread holds `fork_lock` except while it waits. The lock is taken before each fork, so that the process
    forks only while that thread is idle.
    """

    if hasattr(selectors, "PollSelector"):
        _selector_cls = unpatched_by_gevent("select", "poll")

    def __init__(self, fork_lock: Any, *, before_wait: Callable[[], None]) -> None:
        super().__init__()
        self._before_wait = before_wait
        self.fork_lock = fork_lock

    def select(self, timeout: float | None = None) -> Any:
        self._before_wait()
        self.fork_lock.release()
        try:
            return super().select(timeout)
        finally:
            self.fork_lock.acquire()
