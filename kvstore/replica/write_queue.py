"""The queue in which writes wait to be proposed or forwarded.

An entry is never split, but each put of a put batch counts as one request towards the limits.
"""

from collections import deque
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from operator import attrgetter
from typing import Final, Generic, Protocol, Self, TypeVar

from kvproto.command_pb2 import Entry

from kvstore.state.put_batch import count_requests

_request_count: Final = attrgetter("request_count")


@dataclass(slots=True)
class Submission:
    """A pending write: its entry, with frequently used fields cached. `sequence` is that of its first request.

    `attempts` counts how often it was proposed or forwarded. Each of them may be applied at any later time.
    """

    entry: Entry
    session: int
    sequence: int
    request_count: int
    size_bytes: int
    attempts: int = 0

    @classmethod
    def of(cls, entry: Entry) -> Self:
        """Wrap `entry`, discarding its unknown fields."""
        # Deeply nested unknown fields could exceed protobuf's depth limit once the entry is wrapped in a slot's value.
        entry.DiscardUnknownFields()
        return cls(entry, entry.session, entry.sequence, count_requests(entry), entry.ByteSize())


class _QueueItem(Protocol):
    @property
    def request_count(self) -> int: ...

    @property
    def size_bytes(self) -> int: ...


Item = TypeVar("Item", bound=_QueueItem)


class RequestQueue(Generic[Item]):
    """A FIFO queue drained in bounded batches. `take` never splits an item, and skips cancelled ones."""

    def __init__(self, is_cancelled: Callable[[Item], bool] = lambda _: False) -> None:
        self._is_cancelled = is_cancelled
        self._items: deque[Item] = deque()
        self.request_count = 0  # includes cancelled items until they are skipped or purged

    def add(self, items: Sequence[Item]) -> None:
        """Append items."""
        self._items.extend(items)
        self.request_count += total_requests(items)

    def put_back(self, items: Sequence[Item]) -> None:
        """Insert items at the head, keeping their order."""
        self._items.extendleft(reversed(items))
        self.request_count += total_requests(items)

    def take(self, *, requests_max: int, bytes_max: int, at_least_one: bool) -> list[Item]:
        """Dequeue as many items as both limits allow. With `at_least_one`, the first may exceed them."""
        taken: list[Item] = []
        requests = size_bytes = 0
        while self._items:
            item = self._items.popleft()
            if not self._is_cancelled(item):
                requests += item.request_count
                size_bytes += item.size_bytes
                if (requests > requests_max or size_bytes > bytes_max) and (taken or not at_least_one):
                    self._items.appendleft(item)
                    break
                taken.append(item)
            self.request_count -= item.request_count
        return taken

    def take_all(self) -> list[Item]:
        """Dequeue all items, including cancelled ones."""
        items = list(self._items)
        self._items.clear()
        self.request_count = 0
        return items

    def purge_cancelled(self) -> None:
        """Remove all cancelled items."""
        self._items = deque(item for item in self._items if not self._is_cancelled(item))
        self.request_count = total_requests(self._items)


def total_requests(items: Iterable[_QueueItem]) -> int:
    """Return the number of client requests in `items`."""
    return sum(map(_request_count, items))
