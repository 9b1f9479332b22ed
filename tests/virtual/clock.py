"""Event loops that own their clock, with real sockets, files and threads.

Code that runs on one of them sees the loop's time in every monotonic clock of the `time` module. Other threads see
real time. `time.perf_counter` and `time.thread_time` stay real too: they measure work, and no timeout depends on them.

The clocks are replaced here, not passed to the product, because the product cannot simply ask its loop: uvloop's time
has a resolution of 1 ms, and leases need a clock that counts while the machine is suspended.
"""

import asyncio
import os
import resource
import sys
import threading
import time
from collections.abc import Callable, Coroutine
from functools import partial
from selectors import DefaultSelector, SelectorKey
from types import SimpleNamespace
from typing import Any, TypeVar

from kvstore.system.platform import monotonic_clock

T = TypeVar("T")
_Events = list[tuple[SelectorKey, int]]

_PASS_S = 5e-5  # what a pass of the loop costs, so that timers fire even if the loop is never idle
_JUMP_MAX_S = 0.1  # a long wait takes many looks at the other threads, so that one wrong look cannot end it
_THREAD_POLL_S = 0.001
_FIXED_WALL_OFFSET_S = 1.8e9

_real_monotonic, _real_time, _real_clock_gettime = time.monotonic, time.time, time.clock_gettime
_pausing_threads: set[int] = set()


def run(main: Coroutine[Any, Any, T]) -> T:
    """Run `main` like `asyncio.run`, on a `VirtualLoop`."""
    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        return runner.run(main)


class _Selector(DefaultSelector):
    def __init__(self, wait: Callable[[Callable[[float | None], _Events], float | None], _Events]) -> None:
        super().__init__()
        self._wait = wait

    def select(self, timeout: float | None = None) -> _Events:
        return self._wait(super().select, timeout)


class _LoopWithClock(asyncio.SelectorEventLoop):
    def __init__(self) -> None:
        self._now = _real_monotonic()
        self.suspended_s = 0.0
        _replace_clocks()
        super().__init__(_Selector(self._wait))

    def time(self) -> float:
        return self._now

    def wall_time(self) -> float:
        return _real_time()

    def _wait(self, select: Callable[[float | None], _Events], timeout_s: float | None) -> _Events:
        """Return the ready sockets and advance the clock. The next timer is due in `timeout_s`."""
        raise NotImplementedError


class VirtualLoop(_LoopWithClock):
    """Jumps to the next timer when no socket is ready and no thread of this process has work. `time.time` follows.

    The clock stands still while another thread computes, waits for a core or waits for the disk. While a job of
    `asyncio.to_thread` sleeps, as one that calls a blocking client or a command does, the clock runs at real speed.
    So it does while a node's thread pauses after a wrong password.
    The loop does not wait for other processes or for other threads' timers: such tests are marked `real_clock`.

    Args:
        start_s: Makes runs reproducible: the monotonic time to start at, with a fixed date to go with it.
    """

    def __init__(self, start_s: float | None = None) -> None:
        super().__init__()
        self._now = start_s or self._now
        self._wall_offset_s = _FIXED_WALL_OFFSET_S if start_s else _real_time() - self._now
        self._jobs: set[asyncio.Future[Any]] = set()

    def wall_time(self) -> float:
        return self._now + self._wall_offset_s + self.suspended_s

    def block(self, seconds: float) -> None:
        """Advance the clock as a blocking call would."""
        self._now += seconds

    def suspend(self, seconds: float) -> None:
        """Advance the wall clock and CLOCK_BOOTTIME, but not the loop's timers, as a suspend of the machine would."""
        self.suspended_s += seconds

    def run_in_executor(self, executor: Any, func: Callable[..., T], *args: Any) -> "asyncio.Future[T]":  # type: ignore[override]
        job = super().run_in_executor(executor, func, *args)
        self._jobs.add(job)
        job.add_done_callback(self._jobs.discard)
        return job

    def _wait(self, select: Callable[[float | None], _Events], timeout_s: float | None) -> _Events:
        self._now += _PASS_S
        if (ready := select(0)) or timeout_s == 0:
            return ready
        if timeout_s is None:
            return select(None)
        while _is_another_thread_working():
            if ready := select(_THREAD_POLL_S):
                return ready
        has_job = bool(self._jobs or _pausing_threads)
        step_s = min(timeout_s, _THREAD_POLL_S if has_job else _JUMP_MAX_S)
        if not (ready := select(step_s if has_job else 0)):  # a thread may have written before it went to sleep
            self._now += step_s
        return ready


class SteadyLoop(_LoopWithClock):
    """Counts only the time for which it computes or means to wait, not that of stalls. `time.time` stays real.

    It is for servers whose clients run in other threads or processes, and must not be outrun.
    """

    def __init__(self) -> None:
        super().__init__()
        self._cpu_s: float | None = None  # of the loop's thread, which may not be the one that creates the loop

    def _wait(self, select: Callable[[float | None], _Events], timeout_s: float | None) -> _Events:
        began_at = _real_monotonic()
        ready = select(timeout_s)
        waited_s, cpu_s = _real_monotonic() - began_at, time.thread_time()
        self._now += (waited_s if timeout_s is None else min(waited_s, timeout_s)) + cpu_s - (self._cpu_s or cpu_s)
        self._cpu_s = cpu_s
        return ready


def _is_another_thread_working() -> bool:
    """Ask the kernel, which also knows grpcio's threads and those that are ready to run but have no core."""
    own_id, sleeps = str(threading.get_native_id()), _count_sleeps_of_other_threads()
    try:
        if any(_thread_state(other) != b"S" for other in os.listdir("/proc/self/task") if other != own_id):
            return True
    except (FileNotFoundError, ProcessLookupError):  # a thread has just ended, perhaps after waking another
        return True
    except OSError:  # the test has used up the file descriptors
        return False
    # One thread may have woken another that was already looked at, and then gone to sleep itself.
    return sleeps != _count_sleeps_of_other_threads()


def _thread_state(thread_id: str) -> bytes:
    with open(f"/proc/self/task/{thread_id}/stat", "rb", buffering=0) as stat:
        return stat.read(128).rpartition(b") ")[2][:1]


def _count_sleeps_of_other_threads() -> int:
    return resource.getrusage(resource.RUSAGE_SELF).ru_nvcsw - resource.getrusage(resource.RUSAGE_THREAD).ru_nvcsw


def _loop_with_clock() -> _LoopWithClock | None:
    loop = asyncio._get_running_loop()
    return loop if isinstance(loop, _LoopWithClock) else None


def _monotonic() -> float:
    return loop.time() if (loop := _loop_with_clock()) else _real_monotonic()


def _time() -> float:
    return loop.wall_time() if (loop := _loop_with_clock()) else _real_time()


def _clock_gettime(clock_id: int) -> float:
    if clock_id in (time.CLOCK_MONOTONIC, time.CLOCK_BOOTTIME) and (loop := _loop_with_clock()):
        return loop.time() + (loop.suspended_s if clock_id == time.CLOCK_BOOTTIME else 0.0)
    return _real_clock_gettime(clock_id)


def _pause(seconds: float) -> None:
    _pausing_threads.add(threading.get_ident())
    try:
        time.sleep(seconds)
    finally:
        _pausing_threads.discard(threading.get_ident())


def _replace_clocks() -> None:
    """Install clocks that ask the running loop. They stay installed, since they change nothing for other code."""
    time.monotonic, time.time, time.clock_gettime = _monotonic, _time, _clock_gettime  # type: ignore[assignment]
    # The server's clock is bound to the original, and is changed in place because many modules refer to it.
    bound: Any = monotonic_clock
    bound.__setstate__((_clock_gettime, bound.args, {}, None))
    if passwords := sys.modules.get("kvstore.api.auth.passwords"):
        vars(passwords)["time"] = SimpleNamespace(thread_time=time.thread_time, sleep=_pause)
    # The client binds its clocks when it is imported, so that an application's tests cannot freeze them.
    for module in [module for name, module in sys.modules.copy().items() if name.startswith("kvclient.")]:
        for name, value in vars(module).copy().items():
            if isinstance(value, partial) and value.func is _real_clock_gettime:
                setattr(module, name, partial(_clock_gettime, *value.args))
