"""Renewals of leases, and questions how long one has left: on their way to the leader's timers, and back.

All that waits on a node goes to the leader as one question, also where the node itself leads. The leader answers after
a linearizable read that began when the question had come (L7); for a lease that something on its way may still end, it
waits until that is applied. Where an answer stays out, or is a refusal, the rest is asked afresh, as reads are.

A renewal does not wait for the apply backlog. Once leadership is confirmed, the leader renews every lease that exists
and that no slot in the backlog may end: applying those slots could not change the response.

What a replica does about leases: it passes questions on to the leader; while it leads, it answers and keeps time.

This is where the timers, the questions and the answers meet the rest of a turn. What this node asks itself takes the
same way as what others ask.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from math import inf

from kvproto.command_pb2 import ExpireLeases

from kvstore.paxos.effects import LeadershipChanged, Role
from kvstore.paxos.types import Ballot, NodeId
from kvstore.replica.applier import Applier
from kvstore.replica.lease_expiry import LeaseTimers
from kvstore.replica.linearizable_reads import LinearizableReads
from kvstore.replica.messages import LeaseTtl, LeaseTtlReply
from kvstore.replica.steps import LeaseTtlResult
from kvstore.replica.writes import Overloaded
from kvstore.state import Store

__all__ = ["LeaseManager", "LeaseRequests", "LeaseResponder"]

_NO_LEASE = -1
_RETRIED_MAX = 64


@dataclass(slots=True)
class _InFlight:
    """``tickets`` by lease: who waits for an answer that has not come."""

    renew: bool
    request_ids: dict[int, list[int]]
    sent_at: float


@dataclass(slots=True)
class _ClientRequest:
    """``left_s``: what is known so far, of ``count`` leases."""

    count: int
    remaining_s: dict[int, int]


class LeaseRequests:
    """On the node that the clients asked. ``pending_max`` bounds for how many leases an answer is awaited."""

    def __init__(self, incarnation: int, *, pending_max: int) -> None:
        self._pending_max = pending_max
        self._next_request_id = 1
        self._next_request = (incarnation << 32) + 1
        self._pending: dict[int, _ClientRequest] = {}
        """Every question that somebody still waits for, wherever it is."""
        self._pending_count = 0
        self._queued: dict[bool, dict[int, list[int]]] = {True: {}, False: {}}
        """Tickets by lease: of renewals, and of questions that change nothing."""
        self._in_flight: dict[int, _InFlight] = {}
        self._retried: dict[int, _InFlight] = {}
        """Recently retried requests. Their replies still count, or a leader slower than the retries never would."""
        self._results: list[tuple[int, dict[int, int]]] = []

    def add(self, lease_ids: Sequence[int], *, renew: bool) -> int:
        """``take_told`` will name the ticket, once all is known. Raises Overloaded."""
        leases = dict.fromkeys(lease_ids)
        if self._pending and self._pending_count + len(leases) > self._pending_max:
            raise Overloaded
        request_id = self._next_request_id
        self._next_request_id += 1
        self._pending[request_id] = _ClientRequest(len(leases), {})
        self._pending_count += len(leases)
        queued = self._queued[renew]
        for lease_id in leases:
            queued.setdefault(lease_id, []).append(request_id)
        return request_id

    def cancel(self, request_id: int) -> None:
        """The client gave up: ``take_told`` will not have the ticket."""
        client_request = self._pending.pop(request_id, None)
        if client_request is not None:
            self._pending_count -= client_request.count

    @property
    def has_queued(self) -> bool:
        return any(self._queued.values())

    def next_retry(self, timeout_s: float) -> float:
        """When the oldest message counts as lost that is unanswered for so long."""
        return next(iter(self._in_flight.values())).sent_at + timeout_s if self._in_flight else inf

    def take_messages(self, now: float) -> Iterator[LeaseTtl]:
        """All questions that wait, as messages for the leader: one for renewals, one for the others."""
        for renew, queued in self._queued.items():
            leases = {
                lease_id: request_ids for lease_id, request_ids in queued.items() if self._is_pending(request_ids)
            }
            self._queued[renew] = {}
            if leases:
                request = self._next_request
                self._next_request += 1
                self._in_flight[request] = _InFlight(renew, leases, now)
                yield LeaseTtl(request, renew, tuple(leases))

    def on_reply(self, reply: LeaseTtlReply) -> None:
        """The leader answered, for some of the leases or for all. A repeated answer changes nothing."""
        in_flight = self._in_flight.get(reply.request) or self._retried.get(reply.request)
        if in_flight is None:
            return
        if not reply.remaining_s:
            if reply.request in self._in_flight:
                self._requeue(reply.request)
            return
        for lease_id, remaining_s in reply.remaining_s.items():
            for request_id in in_flight.request_ids.pop(lease_id, ()):
                client_request = self._pending.get(request_id)
                if client_request is not None:
                    client_request.remaining_s[lease_id] = remaining_s
                    if len(client_request.remaining_s) == client_request.count:
                        self.cancel(request_id)
                        self._results.append((request_id, client_request.remaining_s))
        if not in_flight.request_ids:
            self._in_flight.pop(reply.request, None)

    def retry(self, now: float = inf, timeout_s: float = 0.0) -> None:
        """What stayed unanswered for so long waits again; without a time all of it, since the leader changed."""
        for request in [
            request for request, in_flight in self._in_flight.items() if in_flight.sent_at + timeout_s <= now
        ]:
            self._requeue(request)

    def take_results(self) -> list[tuple[int, dict[int, int]]]:
        """(ticket, seconds left by lease) since the last call."""
        results, self._results = self._results, []
        return results

    def _requeue(self, request: int) -> None:
        in_flight = self._retried[request] = self._in_flight.pop(request)
        if len(self._retried) > _RETRIED_MAX:
            del self._retried[next(iter(self._retried))]
        queued = self._queued[in_flight.renew]
        for lease_id, request_ids in in_flight.request_ids.items():
            queued.setdefault(lease_id, []).extend(request_ids)

    def _is_pending(self, request_ids: list[int]) -> bool:
        return any(request_id in self._pending for request_id in request_ids)


@dataclass(slots=True)
class _PeerRequest:
    """``lease_ids``: those that are not answered yet."""

    requester: NodeId
    request: int
    renew: bool
    lease_ids: tuple[int, ...]


class LeaseResponder:
    """On the node that leads: questions whose answers wait, for a read or for something that may end the lease."""

    def __init__(self, timers: LeaseTimers, reads: LinearizableReads, applier: Applier) -> None:
        self._applier = applier
        self._timers = timers
        self._reads = reads
        self._awaiting_read: dict[int, _PeerRequest] = {}
        """By the ticket of the read that must be allowed first."""
        self._confirmed: list[_PeerRequest] = []

    def add(self, requester: NodeId, message: LeaseTtl) -> None:
        """Begins the read that must come first. Raises Overloaded."""
        pending = _PeerRequest(requester, message.request, message.renew, message.lease_ids)
        self._awaiting_read[self._reads.add()] = pending

    def claim_read(self, read_id: int) -> bool:
        """This read is allowed. True if it was begun for a question, which can be answered now."""
        pending = self._awaiting_read.pop(read_id, None)
        if pending is not None:
            self._confirmed.append(pending)
        return pending is not None

    def take_replies(self, now: float) -> Iterator[tuple[NodeId, LeaseTtlReply]]:
        """The answers that can be given now, each with the node that asked."""
        if self._awaiting_read and self._applier.is_behind:
            for read_id in self._reads.awaiting_apply(self._applier.decided_end):
                if (peer_request := self._awaiting_read.get(read_id)) is not None:
                    # A lease that is unknown so far may be granted in the backlog.
                    yield from self._reply(peer_request, [i for i in peer_request.lease_ids if i in self._timers], now)
                    if not peer_request.lease_ids:
                        del self._awaiting_read[read_id]
                        self._reads.cancel(read_id)
        if not self._confirmed:
            return
        for peer_request in self._confirmed:
            yield from self._reply(peer_request, peer_request.lease_ids, now)
        self._confirmed = [peer_request for peer_request in self._confirmed if peer_request.lease_ids]

    def _reply(
        self, peer_request: _PeerRequest, lease_ids: Sequence[int], now: float
    ) -> Iterator[tuple[NodeId, LeaseTtlReply]]:
        """Respond for those of `lease_ids` that no pending command may end."""
        remaining_s = {
            lease_id: self._remaining_s(lease_id, now, renew=peer_request.renew)
            for lease_id in lease_ids
            if self._timers.is_stable(lease_id) and not self._applier.may_end_lease(lease_id)
        }
        if remaining_s:
            peer_request.lease_ids = tuple(
                lease_id for lease_id in peer_request.lease_ids if lease_id not in remaining_s
            )
            yield peer_request.requester, LeaseTtlReply(peer_request.request, remaining_s)

    def reject_all(self) -> Iterator[tuple[NodeId, LeaseTtlReply]]:
        """This node leads no more, or in another ballot: nobody gets an answer."""
        for read_id in self._awaiting_read:
            self._reads.cancel(read_id)
        pending = [*self._awaiting_read.values(), *self._confirmed]
        self._awaiting_read, self._confirmed = {}, []
        for peer_request in pending:
            yield peer_request.requester, LeaseTtlReply(peer_request.request, {})

    def _remaining_s(self, lease_id: int, now: float, *, renew: bool) -> int:
        seconds = self._timers.renew(lease_id, now) if renew else self._timers.remaining_s(lease_id, now)
        return _NO_LEASE if seconds is None else int(seconds)


class LeaseManager:
    """Questions about leases and their answers, and the leader's timers. ``send`` takes a message for another node."""

    def __init__(
        self,
        node_id: NodeId,
        store: Store,
        reads: LinearizableReads,
        requests: LeaseRequests,
        send: Callable[[NodeId, LeaseTtl | LeaseTtlReply], None],
        *,
        applier: Applier,
        clock_drift_max: float,
    ) -> None:
        self._node_id = node_id
        self._store = store
        self._requests = requests
        self._send = send
        self._timers = LeaseTimers(clock_drift_max=clock_drift_max)
        self._applier = applier
        self._responder = LeaseResponder(self._timers, reads, applier)
        self.is_leader = False
        """Whether the timers run: once the turn in which consensus says that this node leads has applied its slots."""

    # Questions

    def ask(self, lease_ids: Sequence[int], *, renew: bool) -> int:
        """LeasesTold will name the ticket. Raises Overloaded."""
        return self._requests.add(lease_ids, renew=renew)

    def cancel(self, request_id: int) -> None:
        """The client gave up: LeasesTold will not name the ticket."""
        self._requests.cancel(request_id)

    @property
    def has_queued(self) -> bool:
        return self._requests.has_queued

    def dispatch(self, leader: NodeId, now: float) -> None:
        """All that waits goes to ``leader``, which may be this node."""
        for message in self._requests.take_messages(now):
            if leader == self._node_id:
                self.receive(leader, message)
            else:
                self._send(leader, message)

    def receive(self, sender: NodeId, message: LeaseTtl | LeaseTtlReply) -> None:
        if isinstance(message, LeaseTtlReply):
            self._requests.on_reply(message)
            return
        try:
            if self.is_leader:
                self._responder.add(sender, message)
                return
        except Overloaded:
            pass  # whoever asked asks again later
        self._reply(sender, LeaseTtlReply(message.request, {}))

    def retry(self, now: float, timeout_s: float) -> None:
        """Questions that stayed unanswered for so long wait again."""
        self._requests.retry(now, timeout_s)

    def next_retry(self, timeout_s: float) -> float:
        return self._requests.next_retry(timeout_s)

    # Leading

    def on_leadership_changed(self, change: LeadershipChanged, now: float) -> None:
        for requester, rejection in self._responder.reject_all():
            self._reply(requester, rejection)
        self._requests.retry()
        self.is_leader = change.role is Role.LEADER
        if self.is_leader:
            self._timers.on_elected(change.ballot, self._store.leases(), now)
        else:
            self._timers.on_leadership_lost()

    def take_due(self, now: float) -> ExpireLeases | None:
        """What a leader that has a slot to fill must propose at once; None: nothing."""
        return self._timers.take_due(now, applied_end=self._store.applied_end)

    def next_due(self) -> float:
        """From when on ``take_due`` has something to do."""
        if self._applier.is_behind and not self._timers.needs_own_batch:
            return inf  # an expiry names the applied index, which does not cover grants in a partly applied slot
        return self._timers.next_deadline()

    # Out

    def on_applied(self, now: float) -> None:
        """A turn has applied something: the timers hear which leases were granted or ended."""
        round_, node_id = max(self._store.highest_ballot, self._applier.newest_ballot)
        newest = Ballot(round_, NodeId(node_id))
        self._timers.on_applied(self._store.take_lease_changes(), newest=newest, now=now)

    def claim_read(self, read_id: int) -> bool:
        """This read is allowed. False where it was begun by a client, not for a question about leases."""
        return self._responder.claim_read(read_id)

    def take_results(self, now: float) -> list[LeaseTtlResult]:
        """Answers what can be answered, here and to others."""
        for requester, reply in self._responder.take_replies(now):
            self._reply(requester, reply)
        return [LeaseTtlResult(request_id, remaining_s) for request_id, remaining_s in self._requests.take_results()]

    def _reply(self, requester: NodeId, reply: LeaseTtlReply) -> None:
        if requester == self._node_id:
            self._requests.on_reply(reply)
        else:
            self._send(requester, reply)
