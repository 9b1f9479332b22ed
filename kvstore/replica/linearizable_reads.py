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

__all__ = ["ReadGroup", "Reads", "RemoteReader"]


@dataclass(frozen=True, slots=True)
class RemoteReader:
    """A follower's ReadIndex request."""

    node_id: NodeId
    request: int


@dataclass(slots=True)
class ReadGroup:
    """Reads that share one confirmation: tickets of this node's clients and requests of followers."""

    tickets: list[int]
    remote: list[RemoteReader]


class Reads:
    def __init__(self, incarnation: int, *, pending_max: int) -> None:
        self._pending_max = pending_max
        self._next_ticket = (incarnation << 32) + 1
        self._next_request = (incarnation << 32) + 1
        self._pending: dict[int, None] = {}
        """Every read that somebody still waits for, wherever it is."""
        self._waiting: dict[int, None] = {}
        self._waiting_remote: list[RemoteReader] = []
        self._confirming: dict[ReadId, ReadGroup] = {}
        self._asked: dict[int, tuple[list[int], float]] = {}
        self._until: list[tuple[Slot, list[int]]] = []

    # In

    def add(self) -> int:
        """A client's read. Returns its ticket, which ``take_allowed`` will have. Raises Overloaded."""
        if len(self._pending) >= self._pending_max:
            raise Overloaded
        ticket = self._next_ticket
        self._next_ticket += 1
        self._pending[ticket] = self._waiting[ticket] = None
        return ticket

    def forget(self, ticket: int) -> None:
        """The client gave up: ``take_allowed`` will not have the ticket."""
        self._pending.pop(ticket, None)
        self._waiting.pop(ticket, None)

    def add_remote(self, reader: RemoteReader) -> None:
        """A follower asks for a read index."""
        self._waiting_remote.append(reader)

    @property
    def any_waiting(self) -> bool:
        return bool(self._waiting or self._waiting_remote)

    @property
    def any_local_waiting(self) -> bool:
        return bool(self._waiting)

    def next_retry(self, patience_s: float) -> float:
        """When the oldest request counts as lost that is unanswered for so long."""
        return min([asked_at for _, asked_at in self._asked.values()]) + patience_s if self._asked else inf

    # This node leads

    def take_group(self) -> ReadGroup:
        """All reads that wait, to be confirmed together."""
        group = ReadGroup(list(self._waiting), self._waiting_remote)
        self._waiting, self._waiting_remote = {}, []
        return group

    def confirming(self, read_id: ReadId, group: ReadGroup) -> None:
        """The core was asked to confirm the leadership for this group, and will answer by this id."""
        self._confirming[read_id] = group

    def confirmed(self, read_id: ReadId, index: Slot) -> list[RemoteReader]:
        """The group may read at ``index``: returns the followers to tell."""
        group = self._confirming.pop(read_id)
        if group.tickets:
            self._until.append((index, group.tickets))
        return group.remote

    def failed(self, read_id: ReadId) -> list[RemoteReader]:
        """Leadership was lost: own reads wait again; returns the followers to tell."""
        group = self._confirming.pop(read_id)
        self._wait_again(group.tickets)
        return group.remote

    def take_remote(self) -> list[RemoteReader]:
        """Requests that this node, not leading, cannot confirm."""
        remote, self._waiting_remote = self._waiting_remote, []
        return remote

    # Another node leads

    def ask(self, now: float) -> int:
        """All that waits shares one request to the leader, sent after they arrived; returns its number."""
        request = self._next_request
        self._next_request += 1
        self._asked[request] = (list(self._waiting), now)
        self._waiting = {}
        return request

    def answered(self, request: int, *, confirmed: bool, index: Slot) -> None:
        """The leader answered a request. A late or repeated answer changes nothing."""
        tickets, _ = self._asked.pop(request, ([], 0.0))
        if not tickets:
            return
        if confirmed:
            self._until.append((index, tickets))
        else:
            self._wait_again(tickets)

    def expire(self, now: float, patience_s: float) -> None:
        """Requests that stayed unanswered for so long wait again."""
        for request in [r for r, (_, asked_at) in self._asked.items() if asked_at + patience_s <= now]:
            tickets, _ = self._asked.pop(request)
            self._wait_again(tickets)

    # Out

    def take_allowed(self, applied_end: Slot) -> list[int]:
        """The tickets of the reads that may be served now: the state has reached their index."""
        if not self._until:
            return []
        allowed = [t for index, tickets in self._until if index <= applied_end for t in tickets if t in self._pending]
        self._until = [(index, tickets) for index, tickets in self._until if index > applied_end]
        for ticket in allowed:
            del self._pending[ticket]
        return allowed

    def awaiting_apply(self, decided_end: Slot) -> list[int]:
        """Return the tickets of confirmed reads that wait only for slots below `decided_end` to be applied."""
        return [ticket for index, tickets in self._until if index <= decided_end for ticket in tickets]

    def _wait_again(self, tickets: list[int]) -> None:
        self._waiting = {ticket: None for ticket in tickets if ticket in self._pending} | self._waiting
