"""Tuning of Python's garbage collector and the C allocator for a server process that runs for months.

`tune_gc_and_malloc` is called once per process. `process_memory` lets the scheduler in `kvstore.callers` measure the
process's memory. To *trim* the heap is to return its free pages to the kernel, which is done only with glibc.
"""

import asyncio
import ctypes
import gc
import mmap
import os
import time
from collections.abc import Callable
from functools import cache
from typing import Final

from kvstore.callers import ProcessMemory

_RELEASE_INTERVAL_MIN_S: Final = 30.0
# The largest share of CPU time that full garbage collections may use. A full collection blocks the event loop, and the
# more keys the store has, the longer it takes.
_RELEASE_CPU_SHARE_MAX: Final = 0.0005
# The largest share of time that may be spent returning free heap pages to the kernel (*trimming*) at the scheduler's
# request. When the clients are near their memory limit, the scheduler requests a trim every time that it measures
# memory.
_TRIM_TIME_SHARE_MAX: Final = 0.1

# Parameters of mallopt(3).
_M_TRIM_THRESHOLD: Final = -1
_M_MMAP_THRESHOLD: Final = -3
_M_ARENA_MAX: Final = -8

_libc: Final = ctypes.CDLL(None)
_IS_GLIBC: Final = hasattr(_libc, "gnu_get_libc_version")


def tune_gc_and_malloc(loop: asyncio.AbstractEventLoop) -> None:
    """Make allocation cheap, and release unused memory periodically on `loop`. Call this before starting threads."""
    # Requests create few reference cycles. Collecting less often saves about 10% of a put's CPU time.
    gc.collect()
    gc.freeze()
    gc.set_threshold(20_000, 50, 100)
    if _IS_GLIBC:
        # By default, large buffers go back to the kernel when they are freed. Each new buffer then causes page faults,
        # which cost more than copying a large value into it.
        _libc.mallopt(_M_MMAP_THRESHOLD, 32 << 20)
        _libc.mallopt(_M_TRIM_THRESHOLD, 64 << 20)
        # Use one heap for all threads. Otherwise each worker thread gets a separate heap, and megabytes that a thread
        # once used for a snapshot stay allocated in that heap.
        _libc.mallopt(_M_ARENA_MAX, 1)
    loop.call_later(_RELEASE_INTERVAL_MIN_S, _release_memory, loop)


def _release_memory(loop: asyncio.AbstractEventLoop) -> None:
    """Run a full collection, trim the heap, and schedule the next call.

    With the thresholds of `tune_gc_and_malloc`, Python rarely runs a full collection by itself, so long-lived reference
    cycles such as closed connections would pile up.
    """
    start = time.thread_time()
    gc.collect()
    _trim_heap()
    cpu_s = time.thread_time() - start
    interval_s = max(_RELEASE_INTERVAL_MIN_S, cpu_s / _RELEASE_CPU_SHARE_MAX)
    loop.call_later(interval_s, _release_memory, loop)


def _trim_heap() -> None:
    if _IS_GLIBC:
        _libc.malloc_trim(ctypes.c_size_t(0))


def process_memory(excluded_bytes: Callable[[], int]) -> ProcessMemory | None:
    """Return the functions that measure and trim this process's memory, or None on systems other than Linux.

    The measurement is the resident size, minus mapped files and minus `excluded_bytes()`.
    """
    if (statm := _open_statm()) is None:
        return None

    def resident_bytes() -> int:
        _size, resident_pages, shared_pages, _rest = os.pread(statm, 128, 0).split(maxsplit=3)
        return (int(resident_pages) - int(shared_pages)) * mmap.PAGESIZE - excluded_bytes()

    next_trim_at = 0.0

    def trim_heap_now_and_then() -> None:
        nonlocal next_trim_at
        started_at = time.perf_counter()
        if started_at >= next_trim_at:
            _trim_heap()
            duration_s = time.perf_counter() - started_at
            next_trim_at = started_at + duration_s / _TRIM_TIME_SHARE_MAX

    return ProcessMemory(resident_bytes, trim_heap_now_and_then)


@cache
def _open_statm() -> int | None:
    """Return a descriptor of `/proc/self/statm`, or None if the file cannot be opened.

    The file stays open, because a flood of connections may later leave no free descriptor.
    """
    try:
        return os.open("/proc/self/statm", os.O_RDONLY)
    except OSError:
        return None
