"""Linearizable reads by read index (Ongaro, "Consensus: Bridging Theory and Practice", section 6.4).

Reads that arrive in one iteration of the node's loop share one confirmation of leadership, which yields their read
index. The leader gets the index from its `Paxos` instance; a follower sends `ReadIndex` to the leader. A read may be
served once the local state has applied every slot below the read index. A retry starts a new confirmation.

A *request id* identifies a local read, and a *message id* identifies a `ReadIndex` message. A `ReadId` identifies one
confirmation of leadership, which may serve many reads.
"""

from dataclasses import dataclass
from math import inf
from typing import NamedTuple

from kvstore.paxos.types import AcceptorId, ReadId, Slot
from kvstore.replica.config import Overloaded, ReplicaConfig


@dataclass(frozen=True, slots=True)
class RemoteReader:
    """A follower's ReadIndex request."""

    acceptor_id: AcceptorId
    message_id: int


@dataclass(slots=True)
class ReadGroup:
    """Local reads and followers' requests that share one confirmation of leadership."""

    request_ids: list[int]
    remote: list[RemoteReader]


class _SentReadIndex(NamedTuple):
    request_ids: list[int]
    sent_at: float


class LinearizableReads:
    """Tracks up to `pending_requests_max` local reads from their arrival until the local state may serve them."""

    def __init__(self, config: ReplicaConfig) -> None:
        self._pending_requests_max = config.pending_requests_max
        # The first id differs after each restart, so that a reply from before the restart matches no new message.
        self._next_request_id = self._next_message_id = config.first_message_id
        self._pending: dict[int, None] = {}  # all reads that are neither served nor cancelled, at any stage
        self._queued: dict[int, None] = {}  # an ordered set of the local reads that wait for a confirmation to start
        self._queued_remote: list[RemoteReader] = []
        self._confirming: dict[ReadId, ReadGroup] = {}
        self._in_flight: dict[int, _SentReadIndex] = {}  # by message id
        self._awaiting_apply: list[tuple[Slot, list[int]]] = []  # (read index, request ids)

    def add(self) -> int:
        """Queue a local read and return its request id. Raises `Overloaded` at the limit."""
        if len(self._pending) >= self._pending_requests_max:
            raise Overloaded
        request_id = self._next_request_id
        self._next_request_id += 1
        self._pending[request_id] = self._queued[request_id] = None
        return request_id

    def cancel(self, request_id: int) -> None:
        """Drop a read, so that `take_ready_to_serve` never returns it."""
        self._pending.pop(request_id, None)
        self._queued.pop(request_id, None)

    def queue_follower_request(self, reader: RemoteReader) -> None:
        """Queue a follower's request for a read index."""
        self._queued_remote.append(reader)

    @property
    def has_queued(self) -> bool:
        """Whether local reads or followers' requests are waiting for a confirmation to start."""
        return bool(self._queued or self._queued_remote)

    @property
    def has_queued_local(self) -> bool:
        """Whether local reads are waiting for a confirmation to start."""
        return bool(self._queued)

    @property
    def has_in_flight(self) -> bool:
        """Whether a `ReadIndex` message awaits the leader's reply."""
        return bool(self._in_flight)

    def next_retry_at(self, timeout_s: float) -> float:
        """Return when the oldest `ReadIndex` in flight times out."""
        return min([sent_at for _, sent_at in self._in_flight.values()]) + timeout_s if self._in_flight else inf

    def take_all_queued(self) -> ReadGroup:
        """Dequeue all reads, for the leader to confirm together."""
        group = ReadGroup(list(self._queued), self._queued_remote)
        self._queued, self._queued_remote = {}, []
        return group

    def track_confirmation(self, read_id: ReadId, group: ReadGroup) -> None:
        """Associate a group with the id that `Paxos.confirm_leadership` returned."""
        self._confirming[read_id] = group

    def on_confirmed(self, read_id: ReadId, index: Slot) -> list[RemoteReader]:
        """Record a group's read index, and return the followers to notify."""
        group = self._confirming.pop(read_id)
        if group.request_ids:
            self._awaiting_apply.append((index, group.request_ids))
        return group.remote

    def on_failed(self, read_id: ReadId) -> list[RemoteReader]:
        """Requeue a group's local reads after leadership was lost, and return the followers to notify."""
        group = self._confirming.pop(read_id)
        self._requeue(group.request_ids)
        return group.remote

    def take_follower_requests(self) -> list[RemoteReader]:
        """Dequeue the followers' requests, for a node that is not the leader to reject."""
        remote, self._queued_remote = self._queued_remote, []
        return remote

    def start_read_index_request(self, now: float) -> int:
        """Assign all queued local reads to a new `ReadIndex` message, and return the message id."""
        message_id = self._next_message_id
        self._next_message_id += 1
        self._in_flight[message_id] = _SentReadIndex(list(self._queued), now)
        self._queued = {}
        return message_id

    def on_reply(self, message_id: int, *, confirmed: bool, index: Slot) -> None:
        """Handle a `ReadIndexReply`. Late and duplicate replies are ignored."""
        if message_id not in self._in_flight:
            return
        request_ids = self._in_flight.pop(message_id).request_ids
        if confirmed:
            self._awaiting_apply.append((index, request_ids))
        else:
            self._requeue(request_ids)

    def requeue_timed_out(self, now: float, timeout_s: float) -> None:
        """Requeue the reads whose `ReadIndex` timed out."""
        for message_id in [key for key, (_, sent_at) in self._in_flight.items() if sent_at + timeout_s <= now]:
            self._requeue(self._in_flight.pop(message_id).request_ids)

    def take_ready_to_serve(self, applied_end: Slot) -> list[int]:
        """Remove and return the ids of the reads whose index is at most `applied_end`, the first unapplied slot."""
        if not self._awaiting_apply:
            return []
        ready = [
            request_id
            for request_id in self.confirmed_reads_needing_only_slots_below(applied_end)
            if request_id in self._pending
        ]
        self._awaiting_apply = [(index, ids) for index, ids in self._awaiting_apply if index > applied_end]
        for request_id in ready:
            del self._pending[request_id]
        return ready

    def confirmed_reads_needing_only_slots_below(self, end: Slot) -> list[int]:
        """Return the ids of confirmed reads that need only the slots below `end`."""
        return [request_id for index, ids in self._awaiting_apply if index <= end for request_id in ids]

    def _requeue(self, request_ids: list[int]) -> None:
        self._queued = {request_id: None for request_id in request_ids if request_id in self._pending} | self._queued
