"""Lease keep-alive and time-to-live requests, which the leader serves from its timers (`lease_expiry`).

Each node, the leader included, batches its clients' requests into `LeaseTtl` messages and retries them on rejection or
timeout. Before replying, the leader confirms its leadership with a linearizable read that starts after the message
arrived. If a command in flight may end a lease, the reply for that lease waits until the command is applied. An
*expiry* is an `ExpireLeases` command, which the leader proposes to end the leases whose timers have run out.

A renewal does not wait for the *apply backlog*, the slots that are decided but not yet applied. Once leadership is
confirmed, the leader renews every lease that exists and that no slot in the backlog may end: applying those slots could
not change the response.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from math import inf

from kvproto.command_pb2 import ExpireLeases

from kvstore.paxos.effects import LeadershipChanged, Role
from kvstore.paxos.types import AcceptorId, Ballot
from kvstore.replica.applier import Applier
from kvstore.replica.config import Overloaded, ReplicaConfig
from kvstore.replica.lease_expiry import LeaseTimers
from kvstore.replica.linearizable_reads import LinearizableReads
from kvstore.replica.messages import LeaseTtl, LeaseTtlReply
from kvstore.replica.steps import LeaseTtlResult
from kvstore.state import Store

_NO_LEASE = -1  # the remaining time reported for a lease that does not exist
# The queue is purged once the leases in cancelled requests outnumber those in pending requests by more than this.
_CANCELLED_MAX = 1024
_RETRIED_MAX = 64  # how many retried messages are remembered, so that late replies to them can be used
# A gap of more than this between two iterations of the node's loop is a stall. Shorter gaps are harmless: even with the
# minimum TTL of 2 s, a client that renews after a third of the TTL does so while its lease has 1.33 s left.
_STALL_S = 1.2
_STALL_GRACE_S = 1.0  # how long no lease expires after a stall
_STALL_GRACE_MAX_S = 10.0  # the longest that repeated stalls can pause expiry


@dataclass(slots=True)
class _InFlight:
    renew: bool
    request_ids: dict[int, list[int]]  # by lease id
    sent_at: float


@dataclass(slots=True)
class _ClientRequest:
    lease_count: int
    remaining_s: dict[int, int]  # complete once it holds `lease_count` leases


class LeaseRequests:
    """The lease requests of this node's clients. `pending_requests_max` limits the total number of leases in them."""

    def __init__(self, config: ReplicaConfig) -> None:
        self._pending_requests_max = config.pending_requests_max
        self._next_request_id = 1
        self._next_message_id = config.first_message_id
        self._pending: dict[int, _ClientRequest] = {}
        self._pending_count = 0
        self._cancelled_count = 0  # since the queue was last purged
        self._queued: dict[bool, dict[int, list[int]]] = {True: {}, False: {}}
        """Request ids by lease id, for renewals (True) and time-to-live queries (False)."""
        self._in_flight: dict[int, _InFlight] = {}
        self._retried: dict[int, _InFlight] = {}
        """Recently retried messages. Late replies to them are used, so that requests complete with a slow leader."""
        self._results: list[LeaseTtlResult] = []

    def add(self, lease_ids: Sequence[int], *, renew: bool) -> int:
        """Queue a request and return its id. Raises `Overloaded` at the limit."""
        leases = dict.fromkeys(lease_ids)
        if self._pending and self._pending_count + len(leases) > self._pending_requests_max:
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
        """Drop a request without producing a result."""
        client_request = self._pending.pop(request_id, None)
        if client_request is None:
            return
        self._pending_count -= client_request.lease_count
        self._cancelled_count += client_request.lease_count
        if self._cancelled_count > self._pending_count + _CANCELLED_MAX:
            self._purge_cancelled()

    @property
    def has_queued(self) -> bool:
        """Whether requests are waiting to be sent."""
        return any(self._queued.values())

    @property
    def has_in_flight(self) -> bool:
        """Whether a message awaits the leader's reply."""
        return bool(self._in_flight)

    def next_retry_at(self, timeout_s: float) -> float:
        """Return when the oldest message in flight times out."""
        return next(iter(self._in_flight.values())).sent_at + timeout_s if self._in_flight else inf

    def take_messages(self, now: float) -> Iterator[LeaseTtl]:
        """Yield the queued requests as at most two messages: one for renewals and one for queries."""
        for renew, queued in self._queued.items():
            leases = {lease_id: ids for lease_id, ids in queued.items() if not self._pending.keys().isdisjoint(ids)}
            self._queued[renew] = {}
            if leases:
                message_id = self._next_message_id
                self._next_message_id += 1
                self._in_flight[message_id] = _InFlight(renew, leases, now)
                yield LeaseTtl(message_id, renew, tuple(leases))

    def on_reply(self, reply: LeaseTtlReply) -> None:
        """Handle a reply for some or all leases of a message. An empty reply is a rejection. Duplicates are ignored."""
        in_flight = self._in_flight.get(reply.message_id) or self._retried.get(reply.message_id)
        if in_flight is None:
            return
        if not reply.remaining_s:
            if reply.message_id in self._in_flight:
                self._requeue(reply.message_id)
            return
        for lease_id, remaining_s in reply.remaining_s.items():
            for request_id in in_flight.request_ids.pop(lease_id, ()):
                client_request = self._pending.get(request_id)
                if client_request is not None:
                    client_request.remaining_s[lease_id] = remaining_s
                    if len(client_request.remaining_s) == client_request.lease_count:
                        self._pending_count -= self._pending.pop(request_id).lease_count
                        self._results.append(LeaseTtlResult(request_id, client_request.remaining_s))
        if not in_flight.request_ids:
            self._in_flight.pop(reply.message_id, None)

    def retry(self, now: float = inf, timeout_s: float = 0.0) -> None:
        """Requeue the messages that timed out; by default, all messages in flight."""
        for message_id in [key for key, message in self._in_flight.items() if message.sent_at + timeout_s <= now]:
            self._requeue(message_id)

    def take_results(self) -> list[LeaseTtlResult]:
        """Return the requests completed since the last call."""
        results, self._results = self._results, []
        return results

    def _purge_cancelled(self) -> None:
        """Keep the queue bounded while clients time out and retry without a leader."""
        self._cancelled_count = 0
        for renew, queued in self._queued.items():
            self._queued[renew] = {
                lease_id: waiting
                for lease_id, request_ids in queued.items()
                if (waiting := [request_id for request_id in request_ids if request_id in self._pending])
            }

    def _requeue(self, message_id: int) -> None:
        in_flight = self._retried[message_id] = self._in_flight.pop(message_id)
        if len(self._retried) > _RETRIED_MAX:
            del self._retried[next(iter(self._retried))]
        queued = self._queued[in_flight.renew]
        for lease_id, request_ids in in_flight.request_ids.items():
            queued.setdefault(lease_id, []).extend(request_ids)


@dataclass(slots=True)
class _PeerRequest:
    requester: AcceptorId
    message_id: int
    renew: bool
    lease_ids: tuple[int, ...]  # those still without a reply


class LeaseManager:
    """Sends this node's lease `requests` to the leader and, on the leader, serves those of all nodes."""

    def __init__(
        self,
        config: ReplicaConfig,
        store: Store,
        reads: LinearizableReads,
        applier: Applier,
        *,
        send: Callable[[AcceptorId, LeaseTtl | LeaseTtlReply], None],
        clock_drift_max: float,
    ) -> None:
        self.requests = LeaseRequests(config)
        self.is_leader = False  # updated only after a loop iteration has applied its slots, so it can lag behind Paxos
        self._acceptor_id = config.acceptor_id
        self._store = store
        self._reads = reads
        self._applier = applier
        self._send = send
        self._timers = LeaseTimers(clock_drift_max=clock_drift_max)
        self._awaiting_read: dict[int, _PeerRequest] = {}  # by the id of the read that confirms leadership
        self._confirmed: list[_PeerRequest] = []
        self._ticked_at = inf
        self._grace_start = self._grace_end = -inf

    def tick(self, now: float) -> None:
        """Note the start of a loop iteration. After a stall, pause expiry to serve the renewals that are waiting.

        Further stalls extend the pause only up to a limit, so that leases still expire on a leader that is always slow.
        """
        if now - self._ticked_at > _STALL_S:
            if self._ticked_at >= self._grace_end:
                self._grace_start = now
            self._grace_end = min(now + _STALL_GRACE_S, self._grace_start + _STALL_GRACE_MAX_S)
        self._ticked_at = now

    def dispatch(self, leader: AcceptorId, now: float) -> None:
        """Send the queued requests to `leader`, which may be this node."""
        for message in self.requests.take_messages(now):
            if leader == self._acceptor_id:
                self.receive(leader, message)
            else:
                self._send(leader, message)

    def receive(self, sender: AcceptorId, message: LeaseTtl) -> None:
        """Start confirming leadership for a request, or reject it if this node is overloaded or not the leader."""
        pending = _PeerRequest(sender, message.message_id, message.renew, message.lease_ids)
        if self.is_leader:
            with suppress(Overloaded):
                self._awaiting_read[self._reads.add()] = pending
                return
        self._reply(pending, {})

    def claim_read_if_for_lease_request(self, read_id: int) -> bool:
        """Return whether a completed read belongs to a lease request, and if so mark that request as confirmed."""
        pending = self._awaiting_read.pop(read_id, None)
        if pending is not None:
            self._confirmed.append(pending)
        return pending is not None

    def send_replies(self, now: float) -> None:
        """Reply to the requests for which leadership is confirmed."""
        if self._awaiting_read and self._applier.has_backlog:
            # `decided_end` is the first slot after the backlog, so these reads wait only for the backlog to be applied.
            for read_id in self._reads.confirmed_reads_needing_only_slots_below(self._applier.decided_end):
                if (pending := self._awaiting_read.get(read_id)) is not None:
                    # A lease that is unknown so far may be granted in the backlog.
                    self._serve(pending, [i for i in pending.lease_ids if i in self._timers], now)
                    if not pending.lease_ids:
                        del self._awaiting_read[read_id]
                        self._reads.cancel(read_id)
        if self._confirmed:
            for pending in self._confirmed:
                self._serve(pending, pending.lease_ids, now)
            self._confirmed = [pending for pending in self._confirmed if pending.lease_ids]

    def on_leadership_changed(self, change: LeadershipChanged, now: float) -> None:
        """Reject the requests received in the old ballot, retry the local ones, and start or stop the timers."""
        for read_id in self._awaiting_read:
            self._reads.cancel(read_id)
        for pending in (*self._awaiting_read.values(), *self._confirmed):
            self._reply(pending, {})
        self._awaiting_read, self._confirmed = {}, []
        self.requests.retry()
        self.is_leader = change.role is Role.LEADER
        if self.is_leader:
            self._timers.on_elected(change.ballot, self._store.leases(), now)
        else:
            self._timers.on_leadership_lost()

    def on_applied(self, now: float) -> None:
        """Update the timers with the leases that this iteration granted or ended."""
        # A new leader must not renew a lease that a former leader's expiry could still end. The store ignores such an
        # expiry once it has applied a batch of commands from a higher ballot, so renewals wait until one of this
        # leader's batches is decided. The timers detect that from the highest ballot of any batch that has been
        # applied or is in the backlog.
        round_, acceptor_id = max(self._store.highest_ballot, self._applier.highest_ballot_ever_backlogged)
        self._timers.on_applied(
            self._store.take_lease_changes(), highest_ballot=Ballot(round_, AcceptorId(acceptor_id)), now=now
        )

    def take_due_expiry(self, now: float) -> ExpireLeases | None:
        """Return the expiry to propose immediately, if any. Call only if Paxos can take another proposal."""
        # `applied_end` is the first slot that has not been applied.
        return self._timers.take_due_expiry(now, applied_end=self._store.applied_end)

    def next_expiry_at(self) -> float:
        """Return when to call `take_due_expiry` next."""
        if self._timers.needs_own_batch:
            # A new leader cannot renew leases until a batch of commands that it proposed itself is decided.
            # `take_due_expiry` supplies a command for that purpose, so that call must not be delayed.
            return self._timers.next_deadline()
        if self._applier.has_backlog:
            # Wait, because a slot may be partly applied. The leases that it has granted already have timers, but an
            # expiry proposed now could not end them: an expiry covers only the slots that are already fully applied.
            return inf
        return max(self._timers.next_deadline(), self._grace_end)

    def _serve(self, pending: _PeerRequest, lease_ids: Sequence[int], now: float) -> None:
        """Reply for those of `lease_ids` that neither an expiry in flight nor the apply backlog may end."""
        timers = self._timers
        remaining_s = {}
        for lease_id in lease_ids:
            if timers.has_no_expiry_in_flight(lease_id) and not self._applier.may_end_lease(lease_id):
                seconds = timers.renew(lease_id, now) if pending.renew else timers.remaining_s(lease_id, now)
                remaining_s[lease_id] = _NO_LEASE if seconds is None else int(seconds)
        if remaining_s:
            pending.lease_ids = tuple(lease_id for lease_id in pending.lease_ids if lease_id not in remaining_s)
            self._reply(pending, remaining_s)

    def _reply(self, pending: _PeerRequest, remaining_s: dict[int, int]) -> None:
        reply = LeaseTtlReply(pending.message_id, remaining_s)
        if pending.requester == self._acceptor_id:
            self.requests.on_reply(reply)
        else:
            self._send(pending.requester, reply)
