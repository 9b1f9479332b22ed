"""The queue in which writes wait to be proposed or forwarded, and the merging of consecutive puts.

An `Entry` holds one client request or a `PutBatch` of several. An entry is never split, but each of its puts counts as
one request towards the limits. An entry's `credential` identifies its user.

A *session* serves to deduplicate retries and is unrelated to leases. A client numbers its requests within its session,
so the store recognizes a retry by its `session` and `sequence`. An entry without a session has `session` 0.
"""

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Generic, Protocol, Self, TypeVar

from kvproto.command_pb2 import Entry

from kvstore.state.validation import is_plain_put

_COALESCED_BYTES_MAX = 16 << 10  # copying a larger put costs more than merging it saves


@dataclass(slots=True)
class Submission:
    """An entry with its frequently used fields cached. `sequence` is that of its first request."""

    entry: Entry
    session: int
    sequence: int
    request_count: int
    size_bytes: int

    @classmethod
    def of(cls, entry: Entry) -> Self:
        """Wrap `entry`, discarding its unknown fields."""
        # Deeply nested unknown fields could exceed protobuf's depth limit once the entry is wrapped in a slot's value.
        entry.DiscardUnknownFields()
        return cls(entry, entry.session, entry.sequence, count_requests(entry), entry.ByteSize())


def count_requests(entry: Entry) -> int:
    """Return the number of client requests in an entry."""
    return len(entry.put_batch.keys) if entry.HasField("put_batch") else 1


def coalesce_puts(submissions: Iterable[Submission]) -> Iterator[Entry]:
    """Merge consecutive puts without options from one session and user into a `PutBatch`, which is faster to apply.

    The API layer already merges the puts of one connection. This function also merges those of different connections.

    Yields:
        The put batches and all other entries, in their original order.
    """
    puts: list[Entry] = []
    expected = (0, 0, 0)  # the (session, sequence, credential) that would extend `puts`
    for submission in submissions:
        entry, session, sequence = submission.entry, submission.session, submission.sequence
        is_small_put = entry.HasField("put") and submission.size_bytes <= _COALESCED_BYTES_MAX
        can_merge = session and is_small_put and is_plain_put(entry.put)
        # `acknowledged_below` tells the store which cached responses the client has received. A merged entry takes this
        # field from its first put, so a put that sets the field starts a new put batch.
        if puts and (not can_merge or entry.acknowledged_below or (session, sequence, entry.credential) != expected):
            yield _merge_puts(puts)
            puts = []
        if can_merge:
            puts.append(entry)
            expected = (session, sequence + 1, entry.credential)
        else:
            yield entry
    if puts:
        yield _merge_puts(puts)


def _merge_puts(puts: list[Entry]) -> Entry:
    if len(puts) == 1:
        return puts[0]
    merged = Entry()
    merged.CopyFrom(puts[0])  # setting `put_batch` clears `put`
    merged.put_batch.keys.extend([entry.put.key for entry in puts])
    merged.put_batch.values.extend([entry.put.value for entry in puts])
    return merged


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
    return sum([item.request_count for item in items])
