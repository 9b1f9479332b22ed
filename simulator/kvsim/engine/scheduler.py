"""Simulated time: the discrete-event scheduler, per-node clocks, and an asyncio loop that runs on them.

*True time* is the scheduler's time. A node's clock can drift, and so can show a different time.
"""

import asyncio
import heapq
import math
from asyncio import Handle
from collections import deque
from collections.abc import Callable, Coroutine
from contextvars import Context
from random import Random
from typing import Any, cast

PostCallback = Callable[[Callable[[float], None]], None]
"""Queues a callback for the next iteration of the node loop. The callback is passed the time on the node's clock."""


def seeded_rng(seed: int, label: str) -> Random:
    """Return a random generator that is determined by `seed` and `label`.

    Generators with different labels are independent. Renaming a label changes the run that a seed produces.
    """
    return Random(f"{seed} {label}")  # noqa: S311


class Scheduler:
    """A queue of timed callbacks.

    Callbacks for the same time run in the order in which they were scheduled, which keeps a run deterministic.
    """

    def __init__(self) -> None:
        self.now = 0.0
        """True time in seconds since the run began."""
        self._queue: list[tuple[float, int, Callable[[], None]]] = []  # (time, scheduling order, callback)
        self._scheduled = 0

    def at(self, time: float, callback: Callable[[], None]) -> None:
        """Run `callback` at `time`, or as soon as possible if that time has passed. There is no way to cancel."""
        self._scheduled += 1
        heapq.heappush(self._queue, (max(time, self.now), self._scheduled, callback))

    def after(self, delay_s: float, callback: Callable[[], None]) -> None:
        """Run `callback` in `delay_s` seconds."""
        self.at(self.now + delay_s, callback)

    def step(self) -> bool:
        """Advance to the next callback and run it. Return False if there is none."""
        if not self._queue:
            return False
        self.now, _, callback = heapq.heappop(self._queue)
        callback()
        return True

    @property
    def next_at(self) -> float:
        """The time of the next callback, or infinity if there is none."""
        return self._queue[0][0] if self._queue else math.inf


class Clock:
    """A node's monotonic clock, which has an arbitrary origin and may drift or jump forward."""

    def __init__(self, scheduler: Scheduler) -> None:
        self._scheduler = scheduler
        self._since = 0.0  # the true time at which `_reading` was recorded
        self._reading = 0.0
        # The values of `gained_s` and `lost_s` at the time `_since`.
        self._gained_s = 0.0
        self._lost_s = 0.0
        self.rate = 1.0
        """Clock seconds per true second."""

    def now(self) -> float:
        """Return the current reading in seconds."""
        return self._reading + (self._scheduler.now - self._since) * self.rate

    @property
    def gained_s(self) -> float:
        """The total seconds by which this clock has outrun true time, through jumps and by running fast."""
        return self._gained_s + (self._scheduler.now - self._since) * max(0.0, self.rate - 1)

    @property
    def lost_s(self) -> float:
        """The total seconds by which this clock has fallen behind true time by running slow."""
        return self._lost_s + (self._scheduler.now - self._since) * max(0.0, 1 - self.rate)

    def reset(self, reading: float) -> None:
        """Set the clock to `reading`, for example when a new process starts."""
        self._gained_s = self.gained_s
        self._lost_s = self.lost_s
        self._since = self._scheduler.now
        self._reading = reading

    def set_rate(self, rate: float) -> None:
        """Change the rate from now on."""
        self.reset(self.now())
        self.rate = rate

    def jump(self, seconds: float) -> None:
        """Move the clock forward."""
        assert seconds >= 0, f"a monotonic clock cannot jump by {seconds}"
        self._gained_s += seconds
        self.reset(self.now() + seconds)

    def true_seconds_until(self, reading: float) -> float:
        """Return the true time until the clock shows `reading` at its current rate."""
        return max(0.0, reading - self.now()) / self.rate


def vary_clock_rate(
    scheduler: Scheduler, rng: Random, set_rate: Callable[[float], None], *, drift: float, period_s: float
) -> None:
    """Set a random clock rate between `1 - drift` and `1 + drift`, now and again about every `period_s` seconds."""
    set_rate(1.0 + drift * rng.choice((-1.0, 1.0, rng.uniform(-1.0, 1.0))))
    delay_s = period_s * rng.uniform(0.2, 2.0)
    scheduler.after(delay_s, lambda: vary_clock_rate(scheduler, rng, set_rate, drift=drift, period_s=period_s))


class SimulatedEventLoop:
    """The part of `asyncio.AbstractEventLoop` that tasks, futures and timers need. It lasts as long as one process.

    Callbacks that are ready run during an iteration of the node loop, which calls `run_ready`. Timers use the node's
    clock, and a timer that fires triggers an iteration.
    """

    def __init__(self, scheduler: Scheduler, clock: Clock, post: PostCallback) -> None:
        self._scheduler = scheduler
        self._clock = clock
        self._post = post
        self._ready: deque[Handle] = deque()

    def run_ready(self) -> None:
        """Run callbacks until none is ready."""
        if not self._ready:
            return
        outer_loop = asyncio._get_running_loop()  # noqa: SLF001  the hook for loop implementations
        asyncio._set_running_loop(self._as_asyncio)  # noqa: SLF001
        try:
            while self._ready:
                handle = self._ready.popleft()
                if not handle.cancelled():
                    handle._run()  # noqa: SLF001
        finally:
            asyncio._set_running_loop(outer_loop)  # noqa: SLF001

    def time(self) -> float:
        """Return the node's clock reading."""
        return self._clock.now()

    def get_debug(self) -> bool:
        """Report that debug mode is off."""
        return False

    def create_future(self) -> "asyncio.Future[Any]":
        """Create a future on this loop."""
        return asyncio.Future(loop=self._as_asyncio)

    def create_task(self, coroutine: Coroutine[Any, Any, Any], **options: Any) -> "asyncio.Task[Any]":
        """Create a task on this loop."""
        return asyncio.Task(coroutine, loop=self._as_asyncio, **options)

    def call_soon(self, callback: Callable[..., object], *args: object, context: Context | None = None) -> Handle:
        """Run `callback` in the next `run_ready`."""
        handle = Handle(callback, args, self._as_asyncio, context)
        self._ready.append(handle)
        return handle

    def call_later(
        self, delay_s: float, callback: Callable[..., object], *args: object, context: Context | None = None
    ) -> Handle:
        """Run `callback` after `delay_s` on the node's clock."""
        return self.call_at(self.time() + delay_s, callback, *args, context=context)

    def call_at(
        self, when: float, callback: Callable[..., object], *args: object, context: Context | None = None
    ) -> Handle:
        """Run `callback` when the node's clock reads `when`."""
        handle = Handle(callback, args, self._as_asyncio, context)

        def fire() -> None:
            if not handle.cancelled():
                self._post(lambda _now: self._ready.append(handle))

        self._scheduler.after(self._clock.true_seconds_until(when), fire)
        return handle

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        """Re-raise an exception from a callback.

        Ignore asyncio's other reports, such as the reports of unfinished tasks that an aborted simulation leaves
        behind.
        """
        if "handle" in context:
            raise context["exception"]

    @property
    def _as_asyncio(self) -> asyncio.AbstractEventLoop:
        return cast("asyncio.AbstractEventLoop", self)
