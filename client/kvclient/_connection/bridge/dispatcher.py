"""Starts and stops the background thread of a blocking client, and hands the client's calls to that thread.

The thread starts with the client's first call, and again with the first call in a forked child. A caller may be a
thread or a gevent greenlet.

The garbage collector runs finalizers on any thread and between any two lines, and a finalizer may call the client. Such
a call can interrupt the client's own work, for example on the event loop's thread, where waiting for the loop would
deadlock. `Bridge.can_wait` detects this situation. If the finalizer closes the client, or releases a lock or lease,
that call then runs in the background. Any other call from the finalizer raises RuntimeError.
"""

import asyncio
import os
import selectors
import sys
import threading
import weakref
from collections.abc import Callable, Coroutine
from contextlib import suppress
from typing import Any, Final, TypeVar, cast

from kvclient._connection.bridge.speed import Inbox, NotifiableLoop, WakeupChain
from kvclient._connection.bridge.waiter import Waiter
from kvclient._connection.manager import INTERRUPTED_WAIT_S, ConnectionManager
from kvclient._connection.session.driver import StreamUnsupported
from kvclient._connection.session.pending import PendingCall
from kvclient.errors import ClientClosed
from kvclient.model.arguments import Duration
from kvclient.shared import process
from kvclient.shared.backoff import CALLER_PATIENCE_S
from kvclient.shared.clock import monotonic, remaining_s
from kvclient.shared.process import reset_clients_if_forked, unpatched_by_gevent

T = TypeVar("T")

_CANNOT_WAIT: Final = (
    "this call comes from a finalizer, callback or signal handler that interrupted the client's own work; "
    "it cannot wait for the client, so nothing was sent; make the call from another thread"
)

_new_reentrant_lock = unpatched_by_gevent("_thread", "RLock")


class BlockingDispatcher:
    """The `Dispatcher` of a blocking client. Its coroutines block the thread instead of suspending.

    The client and every object that it creates, such as a lock or a watch, refer to this dispatcher, but the background
    thread does not. So once the application has dropped them all, the dispatcher is garbage collected, and its
    finalizer closes the connections.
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
        self._loop: NotifiableLoop | None = None
        # A fork waits up to a second for this lock, which the event loop's thread releases only while it waits for I/O.
        # That keeps the process from forking while the thread is in the middle of its work. See `_ForkSafeSelector`.
        self._fork_lock = _new_reentrant_lock()

        # Calls in progress.
        self._tasks: dict[Waiter, asyncio.Task[Any]] = {}
        self._inbox = Inbox(self._connections, lambda: self._loop)
        self._chain = WakeupChain(self._inbox)
        self._close_waiter: Waiter | None = None  # the caller of `close`, if it waits for the thread to exit
        return inherited

    def can_wait(self) -> bool:
        """Return whether the current thread can wait for a call without deadlocking with this client's event loop."""
        reset_clients_if_forked()
        # The threads that this library starts are of three kinds. The thread of this client's loop must not wait,
        # because it would wait for itself. A helper thread, such as a name lookup, must not wait, because this client's
        # loop may be waiting for that helper. Only the thread of another client's loop may wait.
        if process.is_background_thread():
            try:
                return asyncio.get_running_loop() is not self._loop
            except RuntimeError:  # a helper thread has no loop
                return False
        if self._loop is None:
            # If this thread holds `_lock`, it was in the middle of starting the loop. The present call then comes from
            # a finalizer or signal handler that has interrupted the start.
            return not _is_held_by_this_thread(self._lock)
        return not _is_held_by_this_thread(self._fork_lock) or process.is_another_greenlet_forking()

    # Key-value calls

    def run_on_stream(self, call: PendingCall) -> Any:
        """Submit `call` to the session stream and block until it returns a result or raises a `KvError`."""
        if not self.can_wait():
            raise RuntimeError(_CANNOT_WAIT)
        # This code accesses the fields of `WakeupChain` directly, for speed. With 32 threads, wrapping them in methods
        # would add 8% to the Python function calls of a get.
        thread = threading.get_ident()
        is_nested = self._chain.skip_interrupted_call()
        waiter = Waiter(self.pid, self._chain.finished, wakes_next=thread != self._main_thread and not is_nested)
        # Remember the original value for the cleanup below. If a finalizer interrupts this call and uses the client,
        # `skip_interrupted_call` clears `waiter.wakes_next`.
        is_chained = waiter.wakes_next
        call.future = waiter
        try:
            if is_chained:
                self._chain.waiters_by_thread[thread] = waiter
            with self._lock:
                loop = self._ensure_loop()
                self._inbox.calls.append(call)
            # A caller that does not pass on wakeups in the `WakeupChain` wakes the loop directly. Such a caller is the
            # main thread, a greenlet, or a finalizer that has interrupted another call.
            if not waiter.wakes_next:
                loop.notify()
            # If other callers are still to be woken, do not wake the loop yet, so that their next calls can share a
            # batch with this call. The last of those callers will wake the loop.
            elif not self._chain.callers_to_wake:
                self._inbox.schedule_drain()
            waiter.wait()
        except BaseException:  # interrupted, for example by KeyboardInterrupt
            if waiter.pid == self.pid:
                self._call_on_loop(self._abandon, call)
            raise
        finally:
            if is_chained:
                self._chain.wake_next_caller()
                self._chain.waiters_by_thread.pop(thread, None)
        return waiter.result()

    def _abandon(self, call: PendingCall) -> None:
        """Tell the session driver that the caller was interrupted, and no longer waits for `call`."""
        with suppress(ClientClosed):
            driver = self._connections.session_driver()
            if driver is not None:
                driver.abandon(call)

    # Other calls, which run as asyncio tasks. The tasks are started and cancelled on the loop's thread.

    def run_as_task(self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Run `coroutine` on the loop and block until it finishes.

        If the wait is interrupted, for example by `KeyboardInterrupt`, the coroutine is cancelled.
        """
        if not self.can_wait():
            coroutine.close()
            raise RuntimeError(_CANNOT_WAIT)
        self._chain.skip_interrupted_call()
        waiter = Waiter(self.pid, self._chain.finished, wakes_next=False)
        try:
            with self._lock:
                self._ensure_loop().call_soon_threadsafe(self._start_task, coroutine, waiter)
            waiter.wait()
        except ClientClosed:
            coroutine.close()
            raise
        except BaseException:
            if self._loop is None:  # the loop could not be started
                coroutine.close()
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

    def _start_task(self, coroutine: Coroutine[Any, Any, Any], waiter: Waiter) -> None:
        def finish(task: "asyncio.Task[Any]") -> None:
            del self._tasks[waiter]
            waiter.error = ClientClosed() if task.cancelled() else task.exception()
            waiter.set_result(None if waiter.error else task.result())

        self._tasks[waiter] = process.start_task(coroutine)
        self._tasks[waiter].add_done_callback(finish)

    def _cancel_task(self, waiter: Waiter) -> None:
        if waiter in self._tasks:
            self._tasks[waiter].cancel()

    # Controlling the loop from a caller's thread

    def _ensure_loop(self) -> NotifiableLoop:
        """Return the event loop, starting its thread if necessary. The caller must hold `_lock`."""
        if self._is_closed or sys.is_finalizing():  # other threads no longer run during finalization
            raise ClientClosed
        if self._loop is None:
            self._connections.context.check_process()
            process.check_uwsgi_options()
            selector = _ForkSafeSelector(self._fork_lock, before_wait=self._chain.start)
            loop = NotifiableLoop(selector, on_notified=self._inbox.drain)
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
        """Fail pending calls, close the connections and stop the thread. A finalizer must pass `wait=False`."""
        if sys.is_finalizing():
            return
        interrupts_client = not self.can_wait() or _is_held_by_this_thread(self._lock)
        # This call may come from a finalizer or signal handler that has interrupted the client's own work. Waiting here
        # could then deadlock, so close from a new thread. The new thread must acquire `_lock` first, so it cannot close
        # the client while the interrupted call is only partly handed to the loop.
        if wait and interrupts_client:
            process.start_thread(lambda: self.close(wait=False))
            return
        self._chain.skip_interrupted_call()
        with self._lock:
            was_closed = self._is_closed
            self._is_closed = True
            if was_closed or self._loop is None:
                return
            waiter = Waiter(self.pid, self._chain.finished, wakes_next=False) if wait else None
            self._close_waiter = waiter
            self._call_on_loop(self._loop.stop)
        if waiter is not None:
            waiter.wait()

    # Code that runs on the loop's thread

    def _run_loop(self, loop: NotifiableLoop, fork_lock: Any) -> None:
        """Run the loop until `close` stops it. Then shut down, and wake all callers that are still blocked."""
        self._loop = loop  # `can_wait` needs `_loop`, and this thread may get here before `_ensure_loop` has set it.
        with fork_lock:
            process.fork_locks.add(fork_lock)
            try:
                loop.run_forever()
                loop.run_until_complete(self._shut_down())
            finally:
                process.fork_locks.discard(fork_lock)
                loop.close()
                self._chain.start()
                if self._close_waiter is not None:
                    self._close_waiter.lock.release()

    async def _shut_down(self) -> None:
        self._inbox.drain()
        await self._connections.close()
        if self._tasks:  # give each call time to wake from its retry backoff and report its own outcome
            await asyncio.wait(self._tasks.values(), timeout=2 * CALLER_PATIENCE_S)
        tasks = asyncio.all_tasks() - {asyncio.current_task()}
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


def _is_held_by_this_thread(reentrant_lock: Any) -> bool:
    # The public way to ask is `threading.Condition.notify`, which answers "no" with an exception. That is too slow for
    # a check on every call. tests/client/connection/test_private_parts.py fails if Python changes this method.
    return bool(reentrant_lock._is_owned())  # noqa: SLF001


class _ForkSafeSelector(getattr(selectors, "PollSelector", selectors.SelectSelector)):  # type: ignore[misc]
    """A selector that waits with `poll`, which unlike epoll has no kernel state for a child process to inherit.

    The loop's thread holds `fork_lock` except while it waits for I/O. A hook acquires the same lock before each fork,
    so that the process forks only while the loop's thread is idle.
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
