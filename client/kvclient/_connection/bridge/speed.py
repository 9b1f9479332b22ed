"""Three ways to make a blocking call cheaper. Each class says how much of the client's CPU time it saves."""

import asyncio
import selectors
import socket
import threading
from collections import deque
from collections.abc import Callable
from contextlib import suppress

from kvclient._connection.bridge.waiter import Waiter
from kvclient._connection.manager import ConnectionManager
from kvclient._connection.session.driver import StreamUnsupported
from kvclient._connection.session.pending import PendingCall
from kvclient.errors import Code, KvError
from kvclient.shared.clock import monotonic
from kvclient.shared.process import unpatched_by_gevent

_sleep = unpatched_by_gevent("time", "sleep")


class NotifiableLoop(asyncio.SelectorEventLoop):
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
        # If the send fails, either the socket is full of unread notifications, so the loop will wake anyway, or the
        # loop is closed and has already failed all calls.
        with suppress(OSError):
            self._sender.send(b"\0")

    def close(self) -> None:
        super().close()
        for sock in self._sockets:
            sock.close()


class Inbox:
    """Carries key-value calls from any thread to the session driver, without creating an asyncio task for each call.

    With a task per call, a get would take 1.3 times the CPU time with one calling thread, and 2.5 times with 32
    threads.

    Args:
        get_loop: Returns the event loop, or None if the loop has not started. The loop calls `drain` when it is
            notified.

    Attributes:
        calls: The calls not yet submitted to the session driver.
        has_concurrent_callers: Whether the last response batch woke several callers.
    """

    def __init__(self, connections: ConnectionManager, get_loop: Callable[[], NotifiableLoop | None]) -> None:
        self._connections = connections
        self._get_loop = get_loop
        self._drain_scheduled = False  # whether the loop has been notified to empty the inbox
        self.calls: deque[PendingCall] = deque()
        self.has_concurrent_callers = False

    def schedule_drain(self) -> None:
        """Have the loop call `drain`, unless that call is already scheduled."""
        if not self._drain_scheduled and (loop := self._get_loop()) is not None:
            self._drain_scheduled = True
            loop.notify()

    def drain(self) -> None:
        """Submit the calls to the session driver, and send them. Runs on the loop's thread."""
        # Release the GIL for as long as other threads keep adding calls, so that their calls share this batch. This
        # saves 4% of the CPU time. If only one thread seems to use the client and only one call is queued, skip this
        # wait.
        queue_length = 0 if self.has_concurrent_callers else 1
        while len(self.calls) > queue_length:
            queue_length = len(self.calls)
            _sleep(0)
        self._drain_scheduled = False

        driver = None
        while self.calls:
            call = self.calls.popleft()
            try:
                driver = driver or self._connections.session_driver()
                if driver is None:  # the caller must use a unary RPC instead
                    raise StreamUnsupported(code=Code.UNIMPLEMENTED, message="", endpoint="")
                driver.submit(call, flush_soon=False)
            except KvError as error:
                call.future.set_exception(error)
        if driver is not None:
            driver.flush()


class WakeupChain:
    """Wakes the callers whose results have arrived, one after another.

    One batch can answer many threads. If all woke at once, they would contend for the GIL, and their next calls would
    arrive one at a time. Instead the loop wakes one thread, and each thread wakes the next. The last thread wakes the
    loop, which sends the threads' new calls as one batch. With 32 threads, waking each thread directly would take 1.4
    times the CPU time.

    The chain would break if a woken caller stopped before it had woken the next caller. That can happen to the main
    thread, through KeyboardInterrupt, and to a greenlet, which can be killed. These callers therefore have `wakes_next`
    set to False, which has two effects. The thread that wakes such a caller goes on to wake the next caller too. And
    when such a caller submits a call, it wakes the loop directly.

    Attributes:
        finished: The callers that got their result in this iteration of the loop.
        callers_to_wake: The callers in the current chain that have not been woken yet.
        waiters_by_thread: The callers that have `wakes_next` set, by thread id. Each caller adds itself before its
            call. After the call, it calls `wake_next_caller` and removes itself.
    """

    def __init__(self, inbox: Inbox) -> None:
        self._inbox = inbox
        self.finished: list[Waiter] = []
        self.callers_to_wake: deque[Waiter] = deque()
        self.waiters_by_thread: dict[int, Waiter] = {}

    def start(self) -> None:
        """Start waking the callers whose results have arrived.

        This is called just before the loop waits for I/O, which releases the GIL. Waking a caller any earlier would
        gain nothing, because the caller would block on the GIL.
        """
        if self.finished:
            self.callers_to_wake += self.finished
            self.finished.clear()
            self._inbox.has_concurrent_callers = len(self.callers_to_wake) > 1
            self.wake_next_caller()

    def wake_next_caller(self) -> None:
        """Wake the waiting callers in order, and stop after waking a caller that has `wakes_next` set.

        That caller will wake the rest. If no waiting caller has `wakes_next` set, the chain ends here. In that case, if
        the inbox holds calls, also wake the loop, so that it sends them.
        """
        while self.callers_to_wake:
            try:
                waiter = self.callers_to_wake.popleft()
            except IndexError:  # another thread was faster
                break
            waiter.lock.release()
            if waiter.wakes_next:
                return
        if self._inbox.calls:
            self._inbox.schedule_drain()

    def skip_interrupted_call(self) -> bool:
        """If this thread is already inside a call that has `wakes_next` set, take it out of the chain and return True.

        This happens when a finalizer interrupts a call and uses the client itself. The outer call cannot wake the next
        caller until the finalizer returns, so the chain must continue without it.
        """
        interrupted = self.waiters_by_thread.get(threading.get_ident())
        if interrupted is None:
            return False
        interrupted.wakes_next = False
        self.wake_next_caller()
        return True
