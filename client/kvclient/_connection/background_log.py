"""Logs the warnings of background work on a thread of their own.

A handler may block, as one that sends mail does, and most of all in an outage. On the event loop, it would keep the
client from renewing its leases.
"""

import atexit
import contextvars
import logging
import time
import traceback
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Final

from kvclient._connection import process

_WAITING_MAX: Final = 10_000  # beyond this, the oldest warnings are dropped
_EXIT_WAIT_S: Final = 30.0
_POLL_S: Final = 0.01


class BackgroundLog:
    """Passes warnings to their handlers in order. Its thread runs only while there are any.

    Attributes:
        uses_thread: May be turned off by a program whose handlers never block.
    """

    def __init__(self) -> None:
        self.uses_thread = True
        self.reset_after_fork()
        process.objects_to_reset_after_fork.add(self)

    def reset_after_fork(self) -> None:
        """Leave the waiting warnings to the parent."""
        self._waiting: deque[Callable[[], None]] = deque(maxlen=_WAITING_MAX)
        self._running = process.unpatched_by_gevent("_thread", "allocate_lock")()
        self._fork_lock = process.unpatched_by_gevent("_thread", "RLock")()  # a handler may hold a stream's lock

    def warn(self, logger: logging.Logger, message: str, *arguments: str | int | None) -> None:
        """Log a warning with the caller's time, place and context variables, without waiting for the handlers."""
        if not logger.isEnabledFor(logging.WARNING):
            return
        path, line, function, _ = logger.findCaller(stacklevel=2)
        record = logger.makeRecord(logger.name, logging.WARNING, path, line, message, arguments, None, function)
        if not self.uses_thread:
            logger.handle(record)
            return
        self._waiting.append(partial(contextvars.copy_context().run, logger.handle, record))
        if self._running.acquire(blocking=False):
            try:
                process.start_thread(self._run)
            except RuntimeError:  # the interpreter is exiting, or the process has too many threads
                self._run()

    def flush(self) -> None:
        """Wait for the handlers, but not for ever."""
        process.reset_clients_if_forked()
        deadline = time.monotonic() + _EXIT_WAIT_S
        while (self._waiting or self._running.locked()) and time.monotonic() < deadline:
            time.sleep(_POLL_S)

    def _run(self) -> None:
        process.fork_locks.add(self._fork_lock)
        while True:
            while self._waiting:
                self._handle_next()
            self._running.release()
            # A warning that came just before the release has started no thread.
            if not self._waiting or not self._running.acquire(blocking=False):
                return

    def _handle_next(self) -> None:
        # A handler's error must not end the thread. As in `logging`, it is printed if stderr works.
        with self._fork_lock, suppress(Exception, SystemExit):
            try:
                self._waiting.popleft()()
            except Exception:
                traceback.print_exc()


background_log: Final = BackgroundLog()
atexit.register(background_log.flush)  # runs before `logging` closes its handlers
