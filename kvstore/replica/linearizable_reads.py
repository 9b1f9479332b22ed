"""Linearizable reads by read index (Ongaro, "Consensus: Bridging Theory and Practice", section 6.4).

Reads that arrive in one iteration of the node's loop share one confirmation of leadership, which yields their read
index. The leader gets the index from its `Paxos` instance; a follower sends `ReadIndex` to the leader. A read may be
served once the local state has applied every slot below the read index. A retry starts a new confirmation.

A *request id* identifies a local read, and a *message id* identifies a `ReadIndex` message. A `ReadId` identifies one
confirmation of leadership, which may serve many reads.
"""

from dataclasses import dataclass

from kvstore.paxos.types import AcceptorId, ReadId, Slot
from kvstore.replica.config import Overloaded, ReplicaConfig
from kvstore.replica.leader_requests import LeaderRequests


@dataclass(frozen=True, slots=True)
class RemoteReader:
    """A follower's ReadIndex request."""

    acceptor_id: AcceptorId
    message_id: int


class LinearizableReads:
    """Tracks up to `pending_requests_max` local reads from their arrival until the local state may serve them."""

    def __init__(self, config: ReplicaConfig) -> None:
        self._pending_requests_max = config.pending_requests_max
        self.sent: LeaderRequests[list[int]] = LeaderRequests(config, requeue=self._requeue)  # of request ids
        self._next_request_id = 1
        self._pending: dict[int, None] = {}  # all reads that are neither served nor cancelled, at any stage
        self._queued: dict[int, None] = {}  # an ordered set of the local reads that wait for a confirmation to start
        self._confirming: dict[ReadId, list[int] | RemoteReader] = {}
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

    @property
    def has_queued(self) -> bool:
        """Whether local reads are waiting for a confirmation to start."""
        return bool(self._queued)

    def take_queued(self) -> list[int]:
        """Dequeue all local reads, to be confirmed together."""
        queued, self._queued = self._queued, {}
        return list(queued)

    def track_confirmation(self, read_id: ReadId, readers: list[int] | RemoteReader) -> None:
        """Associate local reads or a follower's request with the id that `Paxos.confirm_leadership` returned."""
        self._confirming[read_id] = readers

    def on_confirmed(self, read_id: ReadId, index: Slot) -> RemoteReader | None:
        """Record the read index of local reads, or return the follower to notify."""
        readers = self._confirming.pop(read_id)
        if isinstance(readers, RemoteReader):
            return readers
        self._awaiting_apply.append((index, readers))
        return None

    def on_failed(self, read_id: ReadId) -> RemoteReader | None:
        """Requeue local reads after leadership was lost, or return the follower to notify."""
        readers = self._confirming.pop(read_id)
        if isinstance(readers, RemoteReader):
            return readers
        self._requeue(readers)
        return None

    def start_read_index_request(self, now: float) -> int:
        """Assign all queued local reads to a new `ReadIndex` message, and return the message id."""
        return self.sent.track(self.take_queued(), now)

    def on_reply(self, message_id: int, *, confirmed: bool, index: Slot) -> None:
        """Handle a `ReadIndexReply`. Late and duplicate replies are ignored."""
        if not confirmed:
            self.sent.retry(message_id)
        elif (request_ids := self.sent.pop(message_id)) is not None:
            self._awaiting_apply.append((index, request_ids))

    def take_ready_to_serve(self, applied_end: Slot) -> list[int]:
        """Remove and return the ids of the reads whose index is at most `applied_end`."""
        if not self._awaiting_apply:
            return []
        ready = [
            request_id
            for index, request_ids in self._awaiting_apply
            if index <= applied_end
            for request_id in request_ids
            if request_id in self._pending
        ]
        self._awaiting_apply = [(index, ids) for index, ids in self._awaiting_apply if index > applied_end]
        for request_id in ready:
            del self._pending[request_id]
        return ready

    def _requeue(self, request_ids: list[int]) -> None:
        self._queued = {request_id: None for request_id in request_ids if request_id in self._pending} | self._queued
