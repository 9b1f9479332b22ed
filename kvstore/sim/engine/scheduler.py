"""The virtual clock and the one queue of everything that is going to happen.

Time moves only from one happening to the next. Two at the same time take place in the order in which they were
scheduled, so a run is a function of its seed.

A process's clock: monotonic, from an arbitrary beginning, right only in the long run if at all (L14).

Coroutines on the simulator's clock: what asyncio's tasks, futures and timers need of an event loop, and no more.

A loop belongs to one life of a process. What is ready runs when a turn ends, all of it, in order; a timer goes by the
node's clock, and its time brings about a turn.
"""

import asyncio
import heapq
from collections import deque
from collections.abc import Callable, Coroutine
from contextvars import Context, copy_context
from random import Random
from typing import Any, cast

__all__ = ["Clock", "Post", "Scheduler", "SimulatedEventLoop", "vary_clock_rate"]


class Scheduler:
    def __init__(self) -> None:
        self.now = 0.0
        """Seconds since the beginning of the run."""
        self._queue: list[tuple[float, int, Callable[[], None]]] = []
        self._scheduled = 0

    def at(self, time: float, callback: Callable[[], None]) -> None:
        """``happening`` takes place at ``time``, or now if that has passed. Nothing is ever taken back: what has lost
        its reason does nothing when its time comes."""
        self._scheduled += 1
        heapq.heappush(self._queue, (max(time, self.now), self._scheduled, callback))

    def after(self, delay_s: float, callback: Callable[[], None]) -> None:
        self.at(self.now + delay_s, callback)

    def step(self) -> bool:
        """The next happening takes place; False where none is left."""
        if not self._queue:
            return False
        self.now, _, callback = heapq.heappop(self._queue)
        callback()
        return True

    @property
    def next_at(self) -> float | None:
        return self._queue[0][0] if self._queue else None


class Clock:
    def __init__(self, scheduler: Scheduler) -> None:
        self._scheduler = scheduler
        self._since = 0.0
        self._reading = 0.0
        self._elapsed_s = 0.0
        self._jumped_s = 0.0
        self.rate = 1.0
        """How many of its seconds pass in a true one."""

    def now(self) -> float:
        return self._reading + (self._scheduler.now - self._since) * self.rate

    @property
    def elapsed_s(self) -> float:
        """How many of its seconds have passed since the world began, whatever it reads: no process changes that."""
        return self._elapsed_s + (self._scheduler.now - self._since) * self.rate

    @property
    def elapsed_with_jumps_s(self) -> float:
        """How many seconds have passed by its readings since the world began: with those that it jumped over."""
        return self.elapsed_s + self._jumped_s

    def reset(self, reading: float) -> None:
        """A new process: the clock reads ``reading``."""
        self._elapsed_s = self.elapsed_s
        self._since, self._reading = self._scheduler.now, reading

    def set_rate(self, rate: float) -> None:
        self.reset(self.now())
        self.rate = rate

    def jump(self, seconds: float) -> None:
        """Ahead only."""
        assert seconds >= 0, f"a monotonic clock does not go back by {seconds}"
        self._jumped_s += seconds
        self.reset(self.now() + seconds)

    def true_seconds_until(self, reading: float) -> float:
        """How long until it reads that, if its rate stays as it is."""
        return max(0.0, reading - self.now()) / self.rate


def vary_clock_rate(
    scheduler: Scheduler, rng: Random, set_rate: Callable[[float], None], *, drift: float, period_s: float
) -> None:
    """For ever: a clock keeps a rate for about ``each_s``, then another, ``drift`` from the true one at most."""
    set_rate(1.0 + drift * rng.choice((-1.0, 1.0, rng.uniform(-1.0, 1.0))))
    delay_s = period_s * rng.uniform(0.2, 2.0)
    scheduler.after(delay_s, lambda: vary_clock_rate(scheduler, rng, set_rate, drift=drift, period_s=period_s))


Post = Callable[[Callable[[float], None]], None]


class _Handle:
    """A callback that will be called, unless it is cancelled before."""

    __slots__ = ("_args", "_callback", "_context")

    def __init__(self, callback: Callable[..., object], args: tuple[object, ...], context: Context | None) -> None:
        self._callback: Callable[..., object] | None = callback
        self._args = args
        self._context = context or copy_context()

    def cancel(self) -> None:
        self._callback = None

    def cancelled(self) -> bool:
        return self._callback is None

    def run(self) -> None:
        """Raises what the callback raises: in a process that would be its end."""
        if self._callback is not None:
            self._context.run(self._callback, *self._args)


class SimulatedEventLoop:
    """``post``: something is to be done in the next turn, at a time of the node's clock."""

    def __init__(self, scheduler: Scheduler, clock: Clock, post: Post) -> None:
        self._scheduler = scheduler
        self._clock = clock
        self._post = post
        self._ready: deque[_Handle] = deque()

    def run_ready(self) -> None:
        """Until nothing is ready any more."""
        if not self._ready:
            return
        outer_loop = asyncio._get_running_loop()  # noqa: SLF001  made for whoever implements a loop
        asyncio._set_running_loop(self._as_asyncio)  # noqa: SLF001
        try:
            while self._ready:
                self._ready.popleft().run()
        finally:
            asyncio._set_running_loop(outer_loop)  # noqa: SLF001

    # What asyncio asks of a loop

    def time(self) -> float:
        return self._clock.now()

    def get_debug(self) -> bool:
        return False

    def create_future(self) -> "asyncio.Future[Any]":
        return asyncio.Future(loop=self._as_asyncio)

    def create_task(self, coroutine: Coroutine[Any, Any, Any], **options: Any) -> "asyncio.Task[Any]":
        return asyncio.Task(coroutine, loop=self._as_asyncio, **options)

    def call_soon(self, callback: Callable[..., object], *args: object, context: Context | None = None) -> _Handle:
        handle = _Handle(callback, args, context)
        self._ready.append(handle)
        return handle

    def call_later(
        self, delay_s: float, callback: Callable[..., object], *args: object, context: Context | None = None
    ) -> _Handle:
        return self.call_at(self.time() + delay_s, callback, *args, context=context)

    def call_at(
        self, when: float, callback: Callable[..., object], *args: object, context: Context | None = None
    ) -> _Handle:
        handle = _Handle(callback, args, context)

        def fire() -> None:
            if not handle.cancelled():
                self._post(lambda _now: self._ready.append(handle))

        self._scheduler.after(self._clock.true_seconds_until(when), fire)
        return handle

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        """Of tasks that nobody waits for: a run that was given up leaves some behind."""

    @property
    def _as_asyncio(self) -> asyncio.AbstractEventLoop:
        return cast("asyncio.AbstractEventLoop", self)
