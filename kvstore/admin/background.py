"""Requests to storage that run ahead of their use, on threads that never keep an interrupted command from exiting."""

from collections import deque
from collections.abc import Callable, Generator, Iterable
from concurrent.futures import Future
from typing import Final, TypeVar

from kvstore.system.threads import start_in_own_thread

T = TypeVar("T")
Item = TypeVar("Item")

CONCURRENCY: Final = 16
_AHEAD_BYTES_MAX: Final = 16 << 20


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
        started.append((start_in_own_thread(function, item), size))
    while started:
        yield started.popleft()[0].result()
