"""The queue in which writes wait to be batched. A leader proposes each batch, and a follower forwards it.

On the leader, the batches from followers (*forwards*) wait in the same queue. An *entry* is one command for the log. It
may hold several client requests, as a put batch does. The limits count requests, not entries.
"""

from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass
from math import inf
from typing import Final

from kvproto.command_pb2 import CommandBatch, Entry

from kvstore.paxos.types import AcceptorId
from kvstore.state.transactions.put_batch import count_requests

# While earlier batches are in flight, a small batch waits for more writes. The wait ends this long after the previous
# batch was taken from the queue, or later if round trips are long (see below). In a busy cluster within one region, a
# batch becomes due sooner than this anyway (see `WriteQueue.due_at`).
_BATCH_INTERVAL_S: Final = 0.025
# If round trips are long, small batches wait longer than `_BATCH_INTERVAL_S`, so that at most this many of them are
# sent per round trip. They thus use at most half of the 16 slots that a leader may have in flight by default.
_BATCHES_PER_ROUND_TRIP: Final = 8


class Write:
    """A write that originates on this node, with its log entry.

    Until the write is answered, the replica and its driver use this object itself as the write's id.

    Attributes:
        attempts: How often the write was proposed or forwarded. Each attempt may be applied at any later time.
        is_in_flight: Whether its latest attempt has been neither applied nor given up as lost.
        is_wanted: False once the write has been answered or cancelled, or its client has submitted it again as a new
            `Write`. This object is then not sent any more.
    """

    __slots__ = ("attempts", "entry", "is_in_flight", "is_wanted", "request_count", "size_bytes")

    def __init__(self, entry: Entry) -> None:
        # Drop unknown protobuf fields, which a client could have nested deeply. Wrapping the entry in a slot's value
        # adds further levels, and the result could exceed protobuf's depth limit.
        entry.DiscardUnknownFields()
        self.entry = entry
        self.request_count = count_requests(entry)
        self.size_bytes = entry.ByteSize()
        self.attempts = 0
        self.is_in_flight = False
        self.is_wanted = True


class ReceivedForward:
    """A follower's `Forward`, queued on the leader."""

    is_wanted = True

    def __init__(self, sender: AcceptorId, message_id: int, batch: CommandBatch) -> None:
        self.sender = sender
        self.message_id = message_id
        self.entries = batch.entries[:]
        self.request_count = sum(map(count_requests, self.entries))
        self.size_bytes = batch.ByteSize()


@dataclass(slots=True)
class ProposedBatch:
    """A batch of writes that a leader proposes in one slot, or that a follower sends in one `Forward` message.

    `local` lists the writes in the batch that originate on this node.
    """

    batch: CommandBatch
    local: list[Write]
    request_count: int = 0
    forwarded_by: tuple[AcceptorId, ...] = ()  # the followers whose writes are in the batch
    decided_in: int | None = None  # the batch's slot, once it is decided


class WriteQueue:
    """A FIFO queue that is drained in batches of at most `requests_max` requests and `bytes_max` bytes.

    Attributes:
        request_count: The number of queued requests. An item whose `is_wanted` has become false still counts until
            `take` skips it or `purge` removes it.
        forwarded_count: How many of the queued requests were forwarded by followers.
    """

    def __init__(self, *, requests_max: int, bytes_max: int) -> None:
        self._requests_max = requests_max
        self._bytes_max = bytes_max
        self._taken_at = -inf  # when the previous batch was taken
        self._items: deque[Write | ReceivedForward] = deque()
        self.request_count = 0
        self.forwarded_count = 0

    def add(self, item: Write | ReceivedForward) -> None:
        """Append a local write or a follower's forward."""
        self._items.append(item)
        self.request_count += item.request_count
        if type(item) is ReceivedForward:
            self.forwarded_count += item.request_count

    def put_back(self, writes: Sequence[Write]) -> None:
        """Insert writes at the head, keeping their order."""
        self._items.extendleft(reversed(writes))
        self.request_count += sum(write.request_count for write in writes)

    def due_at(self, *, in_flight: int, round_trip_s: float, is_log_syncing: bool = False) -> float:
        """Return when to take the next batch from the queue: -inf means at once, and inf means that the queue is empty.

        A batch is due at once if nothing is in flight, if the batch is full, or if as many requests are queued as are
        in flight. Otherwise the batch waits for more requests, for a limited time.

        Args:
            in_flight: The number of requests in earlier batches that are still under way.
            is_log_syncing: If true, the batch waits even if as many requests are queued as are in flight. A batch that
                was taken now would only wait for the next sync anyway.
        """
        if not self.request_count:
            return inf
        if not in_flight or self.request_count >= self._requests_max:
            return -inf
        if self.request_count >= in_flight and not is_log_syncing:
            return -inf
        return self._taken_at + max(_BATCH_INTERVAL_S, round_trip_s / _BATCHES_PER_ROUND_TRIP)

    def take(self, now: float) -> ProposedBatch | None:
        """Dequeue a batch, and increment `attempts` of each local write in it.

        Items whose `is_wanted` is false are dropped. Return None if that leaves nothing for the batch. A single item
        that exceeds a batch's size limits gets a batch of its own.
        """
        self._taken_at = now
        proposal = ProposedBatch(CommandBatch(), [])
        items = self._items
        size_bytes = 0
        # Entries are added with `add().CopyFrom`, because `extend` would copy each entry three times, by encoding and
        # decoding it.
        add_entry = proposal.batch.entries.add

        while items:
            item = items.popleft()
            if item.is_wanted:
                requests = proposal.request_count + item.request_count
                size_bytes += item.size_bytes
                exceeds_limit = requests > self._requests_max or size_bytes > self._bytes_max
                if exceeds_limit and proposal.request_count:
                    items.appendleft(item)
                    break

                proposal.request_count = requests
                if isinstance(item, Write):
                    item.attempts += 1
                    item.is_in_flight = True
                    proposal.local.append(item)
                    add_entry().CopyFrom(item.entry)
                else:
                    self.forwarded_count -= item.request_count
                    if item.sender not in proposal.forwarded_by:
                        proposal.forwarded_by += (item.sender,)
                    for entry in item.entries:
                        add_entry().CopyFrom(entry)
            self.request_count -= item.request_count
        return proposal if proposal.request_count else None

    def take_received_forwards(self) -> list[ReceivedForward]:
        """Dequeue and return all forwards. A node that is not the leader calls this to reject them."""
        forwards = [item for item in self._items if isinstance(item, ReceivedForward)]
        for forward in forwards:
            forward.is_wanted = False
        self.forwarded_count = 0
        self.purge()
        return forwards

    def purge(self) -> None:
        """Remove all unwanted items."""
        self._items = deque(item for item in self._items if item.is_wanted)
        self.request_count = sum(item.request_count for item in self._items)
