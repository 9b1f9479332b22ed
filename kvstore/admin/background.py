"""Runs storage requests concurrently, ahead of the code that uses their results.

The requests run on daemon threads, so that a hanging request cannot keep an interrupted command from exiting.
"""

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

    At most `CONCURRENCY` calls are started ahead of the consumer, and their items total at most 16 MiB. The call for an
    item that is larger than 16 MiB runs alone.
    """
    started: deque[tuple[Future[T], int]] = deque()  # each call, and the size of its item

    def has_room_for(item_bytes: int) -> bool:
        started_bytes = sum(size for _, size in started)
        return len(started) < CONCURRENCY and started_bytes + item_bytes <= _AHEAD_BYTES_MAX

    def take_oldest_result() -> T:
        call, _ = started.popleft()
        return call.result()

    for item in items:
        item_bytes = size_bytes(item)
        while started and not has_room_for(item_bytes):
            yield take_oldest_result()
        started.append((start_in_own_thread(function, item), item_bytes))
    while started:
        yield take_oldest_result()
