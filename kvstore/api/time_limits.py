"""``asyncio.timeout`` for thousands of calls at once: one timer and a look at all of them, instead of a timer for each.

A call is cut off at most ``LOOK_EVERY_S`` late. What it costs is an entry in a dictionary; a timer of its own costs
more than all else that the API does for a put.
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final, TypeVar

__all__ = ["LOOK_EVERY_S", "TimeLimits"]

LOOK_EVERY_S: Final = 0.02
_BUSY_GRACE_S: Final = 2.0
"""Time for the calls that queued behind a long apply to complete after it."""

T = TypeVar("T")


class TimeLimits:
    """Belongs to the event loop that it is first used in."""

    def __init__(self, is_busy: Callable[[], bool] = lambda: False) -> None:
        self._is_busy = is_busy
        self._busy_until = 0.0
        self._ends: dict[asyncio.Task[object], tuple[float, float]] = {}
        self._looking = False

    async def wait(self, waiting: Awaitable[T], timeout_s: float, *, busy_s: float = 0.0) -> T:
        """Raises TimeoutError when the time is up, or what ``waiting`` raised on being cancelled then.

        While ``is_busy`` returns True, and shortly afterwards, the limit is extended to ``busy_s``.
        """
        loop = asyncio.get_running_loop()
        task = asyncio.current_task(loop)
        assert task is not None, "a call is handled in a task"
        assert task not in self._ends, "one limit at a time"
        cancelling = task.cancelling()
        now = loop.time()
        self._ends[task] = now + timeout_s, now + busy_s
        if not self._looking:
            self._looking = True
            loop.call_later(LOOK_EVERY_S, self._look, loop)
        try:
            return await waiting
        except BaseException as ended:
            # As asyncio.timeout does: this cancellation was ours, unless there is another one.
            if task not in self._ends and task.uncancel() <= cancelling and isinstance(ended, asyncio.CancelledError):
                raise TimeoutError from None
            raise
        finally:
            self._ends.pop(task, None)

    def _look(self, loop: asyncio.AbstractEventLoop) -> None:
        """Cancels those whose time is up; they notice it by not being listed any more."""
        now = loop.time()
        if self._is_busy():
            self._busy_until = now + _BUSY_GRACE_S
        extended = now < self._busy_until
        for task in [task for task, ends in self._ends.items() if (max(ends) if extended else ends[0]) <= now]:
            del self._ends[task]
            task.cancel()
        if self._ends:
            loop.call_later(LOOK_EVERY_S, self._look, loop)
        else:
            self._looking = False
