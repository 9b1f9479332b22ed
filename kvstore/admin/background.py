"""Threads that wait for storage. Unlike those of an executor, they never keep an interrupted command from exiting."""

from collections import deque
from collections.abc import Callable, Generator, Iterable
from concurrent.futures import Future
from functools import partial
from threading import Thread
from typing import Final, TypeVar

T = TypeVar("T")
Item = TypeVar("Item")

CONCURRENCY: Final = 16
_AHEAD_BYTES_MAX: Final = 16 << 20


def in_background(function: Callable[[], T]) -> "Future[T]":
    """Call a function in a daemon thread."""
    future: Future[T] = Future()

    def run() -> None:
        try:
            future.set_result(function())
        except BaseException as error:
            future.set_exception(error)

    Thread(target=run, daemon=True).start()
    return future


def map_ahead(
    function: Callable[[Item], T], items: Iterable[Item], size_bytes: Callable[[Item], int] = lambda _item: 0
) -> Generator[T, None, None]:
    """Like `map`, but start the next calls early, which hides the latency of object storage.

    Up to `CONCURRENCY` calls, for items of 16 MiB in total, run or wait to be taken. A larger item has its turn alone.
    """
    started: deque[tuple[Future[T], int]] = deque()
    for item in items:
        size = size_bytes(item)
        while started and (len(started) == CONCURRENCY or size + sum(each for _, each in started) > _AHEAD_BYTES_MAX):
            yield started.popleft()[0].result()
        started.append((in_background(partial(function, item)), size))
    while started:
        yield started.popleft()[0].result()
