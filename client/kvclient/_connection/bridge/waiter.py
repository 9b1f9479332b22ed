"""Blocks a caller until its result has arrived, in a way that works with signals, forks and gevent."""

import importlib
import os
import sys
from typing import Any, Final

from kvclient.errors import Code, UnknownOutcome
from kvclient.shared.process import unpatched_by_gevent, uses_gevent

# How often the main thread wakes while it waits. If a signal arrives just as the thread blocks, the signal is not
# handled until the thread next wakes.
_SIGNAL_POLL_S: Final = 0.5

_new_lock = unpatched_by_gevent("_thread", "allocate_lock")


class Waiter:
    """A minimal future for one blocked caller.

    Setting the result does not wake the caller. It only adds the waiter to `finished`, and the `WakeupChain` wakes the
    caller later.

    Attributes:
        lock: Starts out held. The caller blocks on this lock, so releasing it wakes the caller.
        wakes_next: Whether the caller, once woken, wakes the next caller in the `WakeupChain`.
        pid: The process in which the call was made.
    """

    __slots__ = ("_finished", "_is_done", "error", "lock", "pid", "value", "wakes_next")

    def __init__(self, pid: int, finished: list["Waiter"], *, wakes_next: bool) -> None:
        self._finished = finished
        self._is_done = False
        self.pid = pid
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
        # The main thread must wake up regularly to handle signals. A greenlet must wake up regularly to notice a fork.
        # A caller with `wakes_next` is neither the main thread nor a greenlet, so it waits without a timeout (-1).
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
        self._finished.append(self)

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
    """A lock that starts out held. Any thread may release it, and waiting for it blocks only the current greenlet."""

    def __init__(self) -> None:
        self._event = importlib.import_module("gevent.event").Event()
        self._hub = sys.modules["gevent"].get_hub()  # gevent's event loop for this thread

    def acquire(self, *, timeout: float) -> bool:
        return bool(self._event.wait(timeout))

    def release(self) -> None:
        if self._hub.loop is not None:  # None once the greenlet's thread has ended
            self._hub.loop.run_callback_threadsafe(self._event.set)
