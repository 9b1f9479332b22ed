"""How the rest of the server gives work to the node loop, and how the idle loop waits for work."""

import asyncio
import math
from collections import deque
from collections.abc import Callable

from kvstore.system.platform import monotonic_clock

_TIMER_RESOLUTION_S = 0.001  # uvloop rounds a shorter delay to zero, which would make the loop spin


class Inbox:
    """Holds the input for the node loop's next iteration, and wakes the loop. Use it only on the event loop's thread.

    The inbox counts client requests but does not hold them, because the replica has its own queues for them.

    Attributes:
        actions: Peer messages and other events, as functions that the loop calls with the current time.
        has_work: Whether `wake` has been called since the loop last cleared this flag.
        request_count: Number of client requests so far. It shows the loop whether requests are still arriving.
        dropped_messages: Number of peer messages dropped because the inbox was full.
    """

    def __init__(self) -> None:
        self.actions: deque[Callable[[float], None]] = deque()
        self.has_work = False
        self.request_count = 0
        self.dropped_messages = 0

        self._event_loop = asyncio.get_running_loop()
        self._wakeup: asyncio.Future[None] | None = None  # the future on which the idle loop sleeps
        self._deadline = math.inf  # when the loop must next wake up
        self._timer: asyncio.TimerHandle | None = None
        self._timer_deadline = math.inf  # when `_timer` fires, or inf if no timer is pending

    def post(self, action: Callable[[float], None]) -> None:
        """Queue `action`. The loop calls it with the current time before the replica's next iteration."""
        self.actions.append(action)
        self.wake()

    def wake(self, requests: int = 0) -> None:
        """Tell the loop that it has work, including `requests` new client requests."""
        self.request_count += requests
        self.has_work = True
        if self._wakeup is not None and not self._wakeup.done():
            self._wakeup.set_result(None)

    def wait(self, deadline: float) -> asyncio.Future[None]:
        """Return a future that completes at the next `wake`, or when `monotonic_clock` reaches `deadline`."""
        self._wakeup = self._event_loop.create_future()
        self._deadline = deadline
        if self._deadline < self._timer_deadline:
            self._set_timer()
        return self._wakeup

    def _set_timer(self) -> None:
        """Arrange for the loop to wake at `_deadline`.

        `wait` calls this method only when the deadline moves earlier. When the deadline moves later, the old timer
        stays in place. Its callback is this method, which finds that the new deadline is still ahead, and sets a new
        timer.
        """
        if self._timer is not None:
            self._timer.cancel()
        self._timer_deadline = self._deadline
        delay_s = self._deadline - monotonic_clock()
        if delay_s > 0:
            self._timer = self._event_loop.call_later(max(delay_s, _TIMER_RESOLUTION_S), self._set_timer)
        else:
            self._timer_deadline = math.inf
            self._event_loop.call_soon(self.wake)
