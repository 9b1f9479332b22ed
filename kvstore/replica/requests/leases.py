"""Lease renewal and expiry.

Every node sends its clients' renewals to the leader. The leader logs them in batches, together with the expiry of the
leases that are due. The deadlines, and the *lease clock* that they refer to, are replicated state
(`kvstore.state.leases`), so a new leader simply carries on. Once a renewal of a short lease has been logged, the lease
is *delegated* to the leader, which from then on renews it in memory (`kvstore.replica.requests.delegation`).

Renewals do not travel with the writes, because a holder must not lose its lease to another client's load. They skip the
write queues. They are also answered without waiting for earlier slots to be applied, unless one of those slots could
change the answer.

Messages and slots cost far more than the renewals in them. Each node therefore sends renewals at most once per
`RENEWAL_INTERVAL_S`, and the leader proposes them at most that often, however many holders there are. Two kinds of
renewal do not wait: the first renewal after an interval without any, and an *urgent* renewal, whose client can do
nothing until it has the answer.

Only batches advance the lease clock. While a lease has a deadline, an idle leader therefore proposes an empty batch,
called a *clock update*, at intervals.
"""

from collections import deque
from collections.abc import Callable, Container, Iterator, Sequence
from dataclasses import dataclass, field, replace
from itertools import islice
from math import inf
from typing import Final

from kvproto.command_pb2 import Entry, UpdateLeases

from kvstore.paxos.core import Paxos
from kvstore.paxos.types import AcceptorId, ReadId, Slot
from kvstore.replica.config import Overloaded, ReplicaConfig
from kvstore.replica.leader_requests import LeaderRequests
from kvstore.replica.messages import LeaseAge, LeaseAgeReply, RenewLeases, RenewLeasesReply
from kvstore.replica.requests.applier import Applier, leases_ended_by
from kvstore.replica.requests.delegation import AgeQueries, Delegation
from kvstore.replica.requests.proposals import Proposals
from kvstore.replica.requests.write_queue import ProposedBatch
from kvstore.replica.steps import ClientResponse, LeasesRenewed
from kvstore.state.leases import CLOCK_UPDATE_MS, ballot_of
from kvstore.state.reader import StoreReader

RENEWAL_INTERVAL_S: Final = 0.1
"""The longest time that a renewal waits to be batched with other renewals.

A renewal can wait twice: first on its own node, and then on the leader. A lease lasts slightly longer than its TTL (see
`lifetime_ms`). Even for the shortest TTL, that margin is longer than both waits together. So if a holder renews its
lease in time, the waits cannot make the lease expire.
"""

_NO_LEASE: Final = -1  # the TTL reported for a lease that does not exist
# The most leases in one `RenewLeases` message. The leader combines several messages into one batch, and stops adding
# messages once the batch renews this many leases.
_RENEWALS_MAX: Final = 4096
_EXPIRIES_MAX: Final = 256  # per batch
# If an election comes more than this long after the last batch, there has been an *outage*, which has held up renewals.
_OUTAGE_MS: Final = CLOCK_UPDATE_MS + 100
_GRACE_S: Final = 1.0  # the grace period after an outage, in which holders can renew before leases expire
# After an outage, a new leader postpones expiries for a grace period. But a lease that is more than this far past its
# deadline expires even during a grace period. Without this limit, no lease would ever expire if each leader in turn
# lasted less than a grace period. A single outage and its grace period never take a lease beyond this limit.
_OVERDUE_MAX_MS: Final = 2000


def _batch_due_at(lease_count: int, *, has_urgent: bool, previous_at: float) -> float:
    """Return when to send the queued renewals, given that the previous batch left at `previous_at`."""
    if not lease_count:
        return inf
    if has_urgent or lease_count >= _RENEWALS_MAX:
        return -inf
    return previous_at + RENEWAL_INTERVAL_S


@dataclass(slots=True)
class _Renewal:
    """One client request to renew leases. `ttls_s` holds the answers so far, by lease id."""

    lease_ids: tuple[int, ...]
    # Messages with lower ids were sent before the client asked, so their replies do not answer this request.
    first_message_id: int
    ttls_s: dict[int, int] = field(default_factory=dict)


class Renewals:
    """The requests to renew leases that this node's clients are waiting for.

    While other requests are pending, a new request is refused if it would bring the total number of their leases above
    `pending_requests_max`. The results are appended to `responses`.
    """

    def __init__(self, config: ReplicaConfig, responses: list[ClientResponse]) -> None:
        # The messages that await the leader's reply. With each message, this keeps the set of its lease ids that have
        # no answer yet.
        self.sent: LeaderRequests[set[int]] = LeaderRequests(config, requeue=self._requeue)
        self._pending_max = config.pending_requests_max
        self._next_request_id = 1
        self._pending: dict[int, _Renewal] = {}  # by request id
        self._pending_count = 0  # the number of leases in `_pending`
        self._waiting: dict[int, dict[int, _Renewal]] = {}  # by lease id, then by request id
        self._queued: dict[int, None] = {}  # an ordered set of the lease ids that wait to be sent
        self._has_urgent = False
        self._sent_at = -inf  # when `take_messages` last ran
        self._responses = responses

    def add(self, lease_ids: Sequence[int], *, is_urgent: bool = False) -> int:
        """Queue a request and return its id. Raises `Overloaded` at the limit."""
        renewal = _Renewal(tuple(dict.fromkeys(lease_ids)), self.sent.next_message_id)
        if self._pending and self._pending_count + len(renewal.lease_ids) > self._pending_max:
            raise Overloaded
        request_id = self._next_request_id
        self._next_request_id += 1
        self._pending[request_id] = renewal
        self._pending_count += len(renewal.lease_ids)
        for lease_id in renewal.lease_ids:
            self._waiting.setdefault(lease_id, {})[request_id] = renewal
            self._queued[lease_id] = None
        self._has_urgent |= is_urgent
        return request_id

    def cancel(self, request_id: int) -> None:
        """Drop a request without producing a result."""
        if (renewal := self._pending.pop(request_id, None)) is not None:
            self._pending_count -= len(renewal.lease_ids)
            for lease_id in renewal.lease_ids:
                if lease_id not in renewal.ttls_s:
                    self._stop_waiting(lease_id, request_id)

    @property
    def has_queued(self) -> bool:
        """Whether renewals are waiting to be sent."""
        return bool(self._queued)

    @property
    def send_at(self) -> float:
        """When to call `take_messages`, provided that there is a leader to send them to."""
        return _batch_due_at(len(self._queued), has_urgent=self._has_urgent, previous_at=self._sent_at)

    def take_messages(self, now: float) -> Iterator[RenewLeases]:
        """Dequeue all renewals, and yield the messages that carry them to the leader."""
        queued = iter(self._queued)
        is_urgent = self._has_urgent
        self._queued = {}
        self._has_urgent = False
        self._sent_at = now
        while lease_ids := tuple(islice(queued, _RENEWALS_MAX)):
            yield RenewLeases(self.sent.track(set(lease_ids), now), lease_ids, is_urgent)

    def on_reply(self, reply: RenewLeasesReply) -> None:
        """Respond to the requests that the leader's reply answers, or retry if the reply is a rejection.

        A late reply is used too, even if this node has already timed out and sent the renewals again. With a slow
        leader, every reply may be late, so ignoring late replies would leave all renewals unanswered.
        """
        if not reply.ttls_s:
            self.sent.retry(reply.message_id)
        elif (unanswered := self.sent.get(reply.message_id)) is not None:
            unanswered.difference_update(reply.ttls_s)
            if not unanswered:
                self.sent.pop(reply.message_id)
        answered: dict[int, _Renewal] = {}
        for lease_id, ttl_s in reply.ttls_s.items():
            for request_id, renewal in list(self._waiting.get(lease_id, {}).items()):
                if reply.message_id >= renewal.first_message_id:
                    renewal.ttls_s[lease_id] = ttl_s
                    self._stop_waiting(lease_id, request_id)
                    answered[request_id] = renewal
        for request_id, renewal in answered.items():
            # Respond with the TTLs that are known, without waiting for the leases that the reply omits.
            self.cancel(request_id)
            self._responses.append(LeasesRenewed(request_id, renewal.ttls_s))

    def _stop_waiting(self, lease_id: int, request_id: int) -> None:
        """Record that a request no longer waits for a lease. Dequeue the lease if no other request waits for it."""
        del self._waiting[lease_id][request_id]
        if not self._waiting[lease_id]:
            del self._waiting[lease_id]
            self._queued.pop(lease_id, None)

    def _requeue(self, lease_ids: set[int]) -> None:
        """Queue the leases of a retried message again, except for leases that no request waits for."""
        self._queued |= dict.fromkeys(sorted(lease_ids & self._waiting.keys()))
        self._has_urgent = bool(self._queued)  # a retried renewal has waited long enough, so send it at once


@dataclass(slots=True)
class _ReceivedRenewal:
    """A `RenewLeases` message that the leader has not fully answered."""

    sender: AcceptorId
    message_id: int
    lease_ids: tuple[int, ...]  # the leases still without a reply


class LeaseManager:
    """Handles lease renewals and expiries.

    On every node, this class sends the node's `renewals` to the leader. On the leader, it also proposes batches with
    renewals, expiries and updates of the lease clock.

    Only one of these batches is in flight at a time. Without that limit, a leader that is cut off from its quorum and
    from the lease holders would keep proposing expiries. A later leader could find those proposals in phase 1, and
    would have to propose them again.

    A batch with expiries also carries all queued renewals, even if they would otherwise wait longer. The renewals are
    applied before the expiries.

    The renewal of a lease that is delegated to this leader (see `Delegation`) is not proposed. It only waits for a
    quorum to confirm that this node still leads.
    """

    def __init__(
        self,
        config: ReplicaConfig,
        paxos: Paxos,
        store: StoreReader,
        *,
        proposals: Proposals,
        applier: Applier,
        delegation: Delegation,
        responses: list[ClientResponse],
        send: Callable[[AcceptorId, RenewLeases | RenewLeasesReply | LeaseAge | LeaseAgeReply], None],
    ) -> None:
        self.renewals = Renewals(config, responses)
        self.ages = AgeQueries(config, responses)
        self._config = config
        self._paxos = paxos
        self._store = store
        self._proposals = proposals
        self._stopwatch = proposals.stopwatch
        self._applier = applier
        self._delegation = delegation
        self._send = send

        # On the leader, the renewal of a delegated lease normally moves from `_confirming` to `_confirmed`.
        self._confirming: dict[ReadId, _ReceivedRenewal] = {}
        self._confirming_count = 0  # the number of leases in `_confirming` and `_confirmed`
        # Each confirmed renewal, with the slot that `Paxos.confirm_ballot` reported for it. The renewal can be made in
        # memory only if this node has applied all slots below that slot.
        self._confirmed: list[tuple[Slot, _ReceivedRenewal]] = []

        # Any other renewal moves from `_queued` through `_in_flight` to `_decided`.
        self._queued: deque[_ReceivedRenewal] = deque()
        self._queued_count = 0  # the number of leases in `_queued`
        self._has_urgent = False
        self._renewed_at = -inf  # when renewals were last proposed
        self._in_flight: tuple[ProposedBatch, list[_ReceivedRenewal]] | None = None
        self._decided: deque[tuple[int, list[_ReceivedRenewal]]] = deque()  # waiting for their slot to be applied
        # The end of the grace period after an outage, in which holders can renew their leases. Until this time, the
        # leader expires only the leases that are at least `_OVERDUE_MAX_MS` past their deadline.
        self._grace_end = -inf

    def dispatch(self, leader: AcceptorId, now: float) -> None:
        """Send the queued renewals to `leader`, which may be this node."""
        for message in self.renewals.take_messages(now):
            if leader == self._config.acceptor_id:
                self._admit(leader, message, now)
            else:
                self._send(leader, message)

    def receive(self, sender: AcceptorId, message: RenewLeases, now: float) -> None:
        """Start to process a follower's renewals, or reject them if this node is overloaded or not the leader."""
        is_queued = self._paxos.is_leader and self._admit(sender, message, now)
        if not is_queued:
            self._send(sender, RenewLeasesReply(message.message_id, {}))

    def dispatch_age_queries(self, leader: AcceptorId, now: float, *, timeout_s: float) -> None:
        """Ask `leader` how long ago delegated leases were renewed. The leader may be this node.

        Only the queries in `ages` that are new or have timed out are sent.
        """
        for message in self.ages.take_messages(now, timeout_s):
            if leader == self._config.acceptor_id:
                self.ages.on_reply(self._tell_age(message, now))
            else:
                self._send(leader, message)

    def receive_age(self, sender: AcceptorId, message: LeaseAge | LeaseAgeReply, now: float) -> None:
        """Handle a follower's question about a delegated lease, or the leader's answer."""
        if isinstance(message, LeaseAgeReply):
            self.ages.on_reply(message)
        elif self._paxos.is_leader:
            self._send(sender, self._tell_age(message, now))

    def is_confirming(self, read_id: ReadId) -> bool:
        """Return whether the confirmation with `read_id` was requested for a renewal, rather than for a read."""
        return read_id in self._confirming

    def on_confirmation(self, read_id: ReadId, *, confirmed: bool, index: Slot) -> None:
        """Record the result of `Paxos.confirm_ballot`.

        If the confirmation has failed, the renewal is dropped, and its node sends it again to the next leader.
        """
        renewal = self._confirming.pop(read_id)
        if confirmed:
            self._confirmed.append((index, renewal))
        else:
            self._confirming_count -= len(renewal.lease_ids)

    def on_leadership_changed(self, now: float) -> None:
        """Drop the renewals that are not decided yet, and start a grace period if there has been an outage.

        Every node sends its unanswered renewals again to the new leader.
        """
        self._in_flight = None
        self._delegation.reset()
        if not self._paxos.is_leader:
            self._queued = deque()
            self._queued_count = 0
        # After an outage, expiries are postponed for a grace period, so that the holders can renew their leases first.
        # The exception is a sole voter that has just restarted, for two reasons. Its downtime counts against the
        # leases, so a lease that is due now has had its whole TTL. Also, its process may run so briefly that a grace
        # period would never end.
        was_alone = self._stopwatch.started_ms == -inf and self._stopwatch.downtime is not None
        is_outage = now * 1000 - self._stopwatch.started_ms > _OUTAGE_MS and not was_alone
        self._grace_end = now + _GRACE_S if is_outage else -inf
        # Call `leases.due` only for its side effect: it recomputes the earliest deadline of any lease. That deadline
        # determines `clock_update_ms`, which limits how far a new leader's first batch advances the lease clock.
        if self._store.leases.count:
            self._store.leases.due(0, count_max=1)

    @property
    def is_behind_downtime(self) -> bool:
        """Whether leases that ran out while this node was down may not have been expired yet.

        This applies only to a node that is the sole voter of its cluster.
        """
        downtime = self._stopwatch.downtime
        leases = self._store.leases
        if downtime is None:
            return False
        has_unapplied_batches = bool(self._proposals.in_flight) or self._applier.has_backlog
        is_uncounted = self._stopwatch.started_ms == -inf or has_unapplied_batches
        is_replaying = self._store.applied_end < downtime.batches_end
        if is_replaying:
            return True
        if not leases.count:
            return False
        return is_uncounted or leases.earliest_expiry_ms <= leases.clock.now_ms

    def next_proposal_at(self) -> float:
        """Return when the leader must call `propose_due`, provided that Paxos can take another proposal."""
        if self._in_flight is not None:
            return inf
        renew_at = _batch_due_at(self._queued_count, has_urgent=self._has_urgent, previous_at=self._renewed_at)
        if not self._store.leases.count:
            return renew_at
        return min(renew_at, self._next_clock_update_at(), self._next_expiry_at(), self._delegation.due_at)

    def propose_due(self, now: float) -> None:
        """Propose the queued renewals, along with the expiries that are due.

        The same batch gives a deadline to each delegated lease that needs one (see `Delegation.complete`). If there is
        nothing to propose, but the lease clock must be advanced, propose an empty batch.
        """
        if now >= self._delegation.due_at:
            self._enqueue_recalled(now)
        received: list[_ReceivedRenewal] = []
        renew: dict[int, None] = {}
        while self._queued and len(renew) < _RENEWALS_MAX:
            renewal = self._queued.popleft()
            self._queued_count -= len(renewal.lease_ids)
            received.append(renewal)
            renew |= dict.fromkeys(renewal.lease_ids)
        received += self._take_repeated(renew)
        self._has_urgent = bool(self._queued)  # send the renewals that did not fit into this batch without another wait
        if renew:
            self._renewed_at = now
        expire: list[int] = []
        if now >= self._next_expiry_at():
            clock_ms = self._store.leases.clock.now_ms + self._stopwatch.elapsed_ms(now)
            grace_ms = _OVERDUE_MAX_MS if now < self._grace_end else 0
            expire = self._store.leases.due(clock_ms - grace_ms, count_max=_EXPIRIES_MAX)
        # A clock update (an empty batch that advances the lease clock) is needed only while some lease has a deadline.
        # The cached earliest deadline may be out of date, because its lease may have been delegated since, and a
        # delegated lease has no deadline. So when an update seems due, the next branch calls `due` just to recompute
        # the earliest deadline.
        elif now >= self._next_clock_update_at():
            self._store.leases.due(0, count_max=1)
        command = UpdateLeases(renew=renew, expire=expire)
        self._delegation.complete(command, now)
        if command.ByteSize():
            proposal = self._proposals.propose_entries([Entry(update_leases=command)], now)
            self._delegation.on_proposed(proposal)
            self._in_flight = proposal, received
        elif now >= min(self._next_clock_update_at(), self._next_expiry_at()):
            self._in_flight = self._proposals.propose_entries([], now), received

    def send_replies(self, now: float) -> None:
        """Answer the renewals that are confirmed or decided. Call this after applying."""
        self._delegation.on_applied(now)
        if self._confirmed:
            self._renew_confirmed(now)
        if self._in_flight is not None:
            batch, received = self._in_flight
            slot = batch.decided_in
            if slot is not None:
                self._in_flight = None
                # If an earlier slot holds a batch with a higher ballot, this leader has been deposed and its batch is
                # *stale*. A stale batch does not extend the leases that are delegated to the real leader, so do not
                # answer its renewals. Every node will send its renewals again to the real leader.
                if ballot_of(batch.batch) >= max(self._store.leases.clock.ballot, self._applier.backlog_ballot):
                    unanswered = self._reply(received, is_applied=slot < self._store.applied_end)
                    self._decided.append((slot, unanswered))

        while self._decided:
            slot, unanswered = self._decided[0]
            if slot >= self._store.applied_end:
                break
            self._decided.popleft()
            self._reply(unanswered, is_applied=True)

    def _admit(self, sender: AcceptorId, message: RenewLeases, now: float) -> bool:
        """Start to renew the leases of a message, on the leader. Return False if the leader is overloaded.

        Delegated leases are renewed in memory, once a quorum has confirmed that this node is still the leader. The
        renewals of all other leases are queued, to be proposed in a batch.
        """
        if delegated := tuple(lease_id for lease_id in message.lease_ids if lease_id in self._delegation):
            if self._confirming_count >= self._config.pending_requests_max:
                return False
            self._confirming[self._paxos.confirm_ballot(now)] = _ReceivedRenewal(sender, message.message_id, delegated)
            self._confirming_count += len(delegated)
        logged = tuple(lease_id for lease_id in message.lease_ids if lease_id not in self._delegation)
        return not logged or self._enqueue(sender, replace(message, lease_ids=logged))

    def _renew_confirmed(self, now: float) -> None:
        """Renew in memory the delegated leases for which a quorum has confirmed the ballot.

        A renewal is queued for the log instead if the lease was recalled meanwhile, or if a slot that is not applied
        yet may revoke or expire the lease.
        """
        # Also look for revocations in the proposals that are still in flight. A follower can decide a revocation, and
        # answer its client, before this leader learns that the revocation is decided. The leader must not renew the
        # lease after that answer.
        revoked = {id_ for proposal in self._proposals.in_flight.values() for id_ in leases_ended_by(proposal.batch)}
        for index, renewal in self._confirmed:
            self._confirming_count -= len(renewal.lease_ids)
            ttls_s = {}
            for lease_id in renewal.lease_ids:
                may_end = (
                    index > self._store.applied_end or lease_id in revoked or self._applier.may_end_lease(lease_id)
                )
                if lease_id in self._delegation and not may_end and (ttl_s := self._delegation.renew(lease_id, now)):
                    ttls_s[lease_id] = ttl_s
            self._answer(renewal, ttls_s)
            if renewal.lease_ids and self._paxos.is_leader:
                self._enqueue(renewal.sender, RenewLeases(renewal.message_id, renewal.lease_ids, is_urgent=True))
        self._confirmed = []

    def _enqueue_recalled(self, now: float) -> None:
        """Queue for the log the unconfirmed renewals of the leases that are about to be recalled.

        After the recall, these renewals would have to be logged anyway, but only once the recall's batch is decided. In
        the same batch, they cost their holders one round trip instead of two.
        """
        recalled = set(self._delegation.due_for_recall(now))
        for renewal in self._confirming.values():
            due = tuple(id_ for id_ in renewal.lease_ids if id_ in recalled)
            if due and self._enqueue(renewal.sender, RenewLeases(renewal.message_id, due)):
                renewal.lease_ids = tuple(id_ for id_ in renewal.lease_ids if id_ not in recalled)
                self._confirming_count -= len(due)

    def _tell_age(self, message: LeaseAge, now: float) -> LeaseAgeReply:
        return LeaseAgeReply(message.message_id, self._delegation.age_ms(message.lease_id, now))

    def _enqueue(self, sender: AcceptorId, message: RenewLeases) -> bool:
        """Queue a message's renewals on the leader. Return False if the queue is full."""
        if self._queued_count >= self._config.pending_requests_max:
            return False
        self._queued.append(_ReceivedRenewal(sender, message.message_id, message.lease_ids))
        self._queued_count += len(message.lease_ids)
        self._has_urgent |= message.is_urgent
        return True

    def _take_repeated(self, lease_ids: Container[int]) -> list[_ReceivedRenewal]:
        """Dequeue and return all other queued renewals of `lease_ids`, so that one batch answers them all.

        If slots take long to be decided, nodes time out and send the same renewals again. If each copy waited for a
        batch of its own, the copies would fill the queue and crowd out new renewals.
        """
        taken = []
        for renewal in self._queued:
            if repeated := tuple(lease_id for lease_id in renewal.lease_ids if lease_id in lease_ids):
                taken.append(replace(renewal, lease_ids=repeated))
                renewal.lease_ids = tuple(lease_id for lease_id in renewal.lease_ids if lease_id not in lease_ids)
                self._queued_count -= len(repeated)
        self._queued = deque(renewal for renewal in self._queued if renewal.lease_ids)
        return taken

    def _next_clock_update_at(self) -> float:
        """Return the local time at which the lease clock needs its next update, or inf if it needs none."""
        leases = self._store.leases
        return (self._stopwatch.started_ms + leases.clock_update_ms) / 1000 if leases.needs_clock_updates else inf

    def _next_expiry_at(self) -> float:
        """Return the local time at which to propose the next expiry, or inf if none can be proposed yet."""
        # Wait for a backlog to be applied, because it may already contain the same expiries.
        if self._applier.has_backlog or not self._store.leases.needs_clock_updates:
            return inf
        wait_ms = self._store.leases.earliest_expiry_ms - self._store.leases.clock.now_ms + 1  # 1 for rounding
        due_at = (self._stopwatch.started_ms + wait_ms) / 1000
        overdue_at = due_at + _OVERDUE_MAX_MS / 1000
        return max(due_at, min(self._grace_end, overdue_at))

    def _reply(self, received: list[_ReceivedRenewal], *, is_applied: bool) -> list[_ReceivedRenewal]:
        """Reply for each lease whose outcome is certain, and return the renewals that still have unanswered leases.

        `is_applied` says whether the slot that holds the renewals has been applied. If it has, every outcome is
        certain. If it has not, a lease's outcome is certain only if the lease exists, and no slot that is waiting to be
        applied may revoke or expire the lease.
        """
        for renewal in received:
            ttls_s = {}
            for lease_id in renewal.lease_ids:
                lease = self._store.leases.get(lease_id)
                if is_applied or (lease is not None and not self._applier.may_end_lease(lease_id)):
                    ttls_s[lease_id] = _NO_LEASE if lease is None else lease.ttl_s
            self._answer(renewal, ttls_s)
        return [renewal for renewal in received if renewal.lease_ids]

    def _answer(self, renewal: _ReceivedRenewal, ttls_s: dict[int, int]) -> None:
        """Send the TTLs, if there are any, and remove their leases from `renewal`."""
        renewal.lease_ids = tuple(lease_id for lease_id in renewal.lease_ids if lease_id not in ttls_s)
        if ttls_s and renewal.sender == self._config.acceptor_id:
            self.renewals.on_reply(RenewLeasesReply(renewal.message_id, ttls_s))
        elif ttls_s:
            self._send(renewal.sender, RenewLeasesReply(renewal.message_id, ttls_s))
