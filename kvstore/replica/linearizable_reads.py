"""Linearizable reads (L7): one confirmation of leadership serves all reads that waited for it.

Reads that arrive in one turn form a group; the group gets a read index, from its own node if that leads, from the
leader otherwise, and is allowed once this node has applied that far. A group whose confirmation failed or stayed
unanswered asks again, and every attempt is a fresh confirmation. A read that its client gave up is dropped from
wherever it is.
"""

from dataclasses import dataclass
from math import inf

from kvstore.paxos.types import NodeId, ReadId, Slot
from kvstore.replica.writes import Overloaded

__all__ = ["LinearizableReads", "ReadGroup", "RemoteReader"]


@dataclass(frozen=True, slots=True)
class RemoteReader:
    """A follower's ReadIndex request."""

    node_id: NodeId
    request: int


@dataclass(slots=True)
class ReadGroup:
    """Reads that share one confirmation: tickets of this node's clients and requests of followers."""

    request_ids: list[int]
    remote: list[RemoteReader]


class LinearizableReads:
    def __init__(self, incarnation: int, *, pending_max: int) -> None:
        self._pending_max = pending_max
        self._next_request_id = (incarnation << 32) + 1
        self._next_request = (incarnation << 32) + 1
        self._pending: dict[int, None] = {}
        """Every read that somebody still waits for, wherever it is."""
        self._queued: dict[int, None] = {}
        self._queued_remote: list[RemoteReader] = []
        self._confirming: dict[ReadId, ReadGroup] = {}
        self._in_flight: dict[int, tuple[list[int], float]] = {}
        self._awaiting_apply: list[tuple[Slot, list[int]]] = []

    # In

    def add(self) -> int:
        """A client's read. Returns its ticket, which ``take_allowed`` will have. Raises Overloaded."""
        if len(self._pending) >= self._pending_max:
            raise Overloaded
        request_id = self._next_request_id
        self._next_request_id += 1
        self._pending[request_id] = self._queued[request_id] = None
        return request_id

    def cancel(self, request_id: int) -> None:
        """The client gave up: ``take_allowed`` will not have the ticket."""
        self._pending.pop(request_id, None)
        self._queued.pop(request_id, None)

    def add_remote(self, reader: RemoteReader) -> None:
        """A follower asks for a read index."""
        self._queued_remote.append(reader)

    @property
    def has_queued(self) -> bool:
        return bool(self._queued or self._queued_remote)

    @property
    def has_queued_local(self) -> bool:
        return bool(self._queued)

    def next_retry(self, timeout_s: float) -> float:
        """When the oldest request counts as lost that is unanswered for so long."""
        return min([sent_at for _, sent_at in self._in_flight.values()]) + timeout_s if self._in_flight else inf

    # This node leads

    def take_group(self) -> ReadGroup:
        """All reads that wait, to be confirmed together."""
        group = ReadGroup(list(self._queued), self._queued_remote)
        self._queued, self._queued_remote = {}, []
        return group

    def track_confirmation(self, read_id: ReadId, group: ReadGroup) -> None:
        """The core was asked to confirm the leadership for this group, and will answer by this id."""
        self._confirming[read_id] = group

    def on_confirmed(self, read_id: ReadId, index: Slot) -> list[RemoteReader]:
        """The group may read at ``index``: returns the followers to tell."""
        group = self._confirming.pop(read_id)
        if group.request_ids:
            self._awaiting_apply.append((index, group.request_ids))
        return group.remote

    def on_failed(self, read_id: ReadId) -> list[RemoteReader]:
        """Leadership was lost: own reads wait again; returns the followers to tell."""
        group = self._confirming.pop(read_id)
        self._requeue(group.request_ids)
        return group.remote

    def take_remote(self) -> list[RemoteReader]:
        """Requests that this node, not leading, cannot confirm."""
        remote, self._queued_remote = self._queued_remote, []
        return remote

    # Another node leads

    def start_request(self, now: float) -> int:
        """All that waits shares one request to the leader, sent after they arrived; returns its number."""
        request = self._next_request
        self._next_request += 1
        self._in_flight[request] = (list(self._queued), now)
        self._queued = {}
        return request

    def on_reply(self, request: int, *, confirmed: bool, index: Slot) -> None:
        """The leader answered a request. A late or repeated answer changes nothing."""
        request_ids, _ = self._in_flight.pop(request, ([], 0.0))
        if not request_ids:
            return
        if confirmed:
            self._awaiting_apply.append((index, request_ids))
        else:
            self._requeue(request_ids)

    def retry(self, now: float, timeout_s: float) -> None:
        """Requests that stayed unanswered for so long wait again."""
        for request in [r for r, (_, sent_at) in self._in_flight.items() if sent_at + timeout_s <= now]:
            request_ids, _ = self._in_flight.pop(request)
            self._requeue(request_ids)

    # Out

    def take_allowed(self, applied_end: Slot) -> list[int]:
        """The tickets of the reads that may be served now: the state has reached their index."""
        if not self._awaiting_apply:
            return []
        allowed = [
            t
            for index, request_ids in self._awaiting_apply
            if index <= applied_end
            for t in request_ids
            if t in self._pending
        ]
        self._awaiting_apply = [
            (index, request_ids) for index, request_ids in self._awaiting_apply if index > applied_end
        ]
        for request_id in allowed:
            del self._pending[request_id]
        return allowed

    def awaiting_apply(self, decided_end: Slot) -> list[int]:
        """Return the tickets of confirmed reads that wait only for slots below `decided_end` to be applied."""
        return [
            request_id
            for index, request_ids in self._awaiting_apply
            if index <= decided_end
            for request_id in request_ids
        ]

    def _requeue(self, request_ids: list[int]) -> None:
        self._queued = {request_id: None for request_id in request_ids if request_id in self._pending} | self._queued
