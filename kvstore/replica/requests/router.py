"""Request routing: the leader proposes writes and confirms reads itself, and a follower forwards them to the leader.

A follower sends only while its link to the leader is up, backs off after a rejection, and retries on timeout.

To *confirm* a read, the leader checks that it still leads, and reports the log position (the read index) up to which a
node must apply before it serves the read. A *forward* is a batch of writes that a follower sends to the leader. The
replica's loop calls `dispatch` to send requests, and `take_responses` to collect the answers.
"""

from collections.abc import Callable
from math import inf
from typing import Final

from kvstore.paxos.core import Paxos
from kvstore.paxos.effects import Effects
from kvstore.paxos.types import AcceptorId, Asker, ReadId, Slot
from kvstore.replica.config import ReplicaConfig
from kvstore.replica.messages import Forward, ForwardRejected, ReadIndex, ReadIndexReply, RenewLeases, RenewLeasesReply
from kvstore.replica.requests.applier import Applier
from kvstore.replica.requests.leases import LeaseManager
from kvstore.replica.requests.linearizable_reads import LinearizableReads, RemoteReader
from kvstore.replica.requests.proposals import Proposals
from kvstore.replica.requests.write_queue import ReceivedForward
from kvstore.replica.requests.writes import WriteTracker
from kvstore.replica.steps import ClientResponse, ReadAllowed
from kvstore.replica.storage.disk_scheduler import DiskScheduler
from kvstore.replica.storage.log_queue import LogQueue
from kvstore.state.reader import StoreReader

_SLOW_LINK_TIMEOUTS: Final = 30  # the factor by which a slow link lengthens the timeout of a forward


class Router:
    """Dispatches writes, reads and lease renewals, and collects the responses. `send` queues a message for a peer."""

    def __init__(
        self,
        config: ReplicaConfig,
        paxos: Paxos,
        store: StoreReader,
        *,
        writes: WriteTracker,
        proposals: Proposals,
        applier: Applier,
        log_queue: LogQueue,
        scheduler: DiskScheduler,
        reads: LinearizableReads,
        leases: LeaseManager,
        send: Callable[[AcceptorId, Forward | ForwardRejected | ReadIndex | ReadIndexReply], None],
    ) -> None:
        self._config = config
        self._paxos = paxos
        self._store = store
        self._writes = writes
        self._proposals = proposals
        self._applier = applier
        self._log_queue = log_queue
        self._scheduler = scheduler
        self._reads = reads
        self._leases = leases
        self._renewals = leases.renewals
        self._send = send
        self._reachable: dict[AcceptorId, None] = {}  # used as a set
        self._backoff_until = -inf  # -inf while not backing off
        self._slow_link_until = -inf  # until then, forwards get the longer timeout for a slow link

    def receive(
        self,
        sender: AcceptorId,
        message: Forward | ForwardRejected | ReadIndex | ReadIndexReply | RenewLeases | RenewLeasesReply,
        now: float,
    ) -> None:
        """Handle a follower's request or the leader's reply."""
        match message:
            case Forward():
                forward = ReceivedForward(sender, message.message_id, message.batch)
                if not self._writes.try_queue_forward(forward):
                    self._send(sender, ForwardRejected(message.message_id))
            case ForwardRejected():
                self._writes.forwards.retry(message.message_id)
                self._back_off(now)
            case ReadIndex():
                self._on_read_index(sender, message, now)
            case ReadIndexReply():
                self._reads.on_answer(message.message_id, confirmed=message.confirmed, index=message.index)
                if not message.confirmed:
                    self._back_off(now)
            case RenewLeases():
                self._leases.receive(sender, message, now)
            case RenewLeasesReply():
                self._leases.renewals.on_reply(message)
                if not message.ttls_s:
                    self._back_off(now)

    def _on_read_index(self, sender: AcceptorId, message: ReadIndex, now: float) -> None:
        """Start to confirm leadership for a follower's reads, or reject the request if this node does not lead."""
        if not self._paxos.is_leader:
            self._send(sender, ReadIndexReply(message.message_id, confirmed=False, index=Slot(0)))
            return
        read_id = self._paxos.confirm_leadership(now, Asker(sender, message.promised))
        self._reads.track_confirmation(read_id, RemoteReader(sender, message.message_id))

    def on_slow_transfer(self, peer: AcceptorId, now: float) -> None:
        """Note that a large message to or from `peer` is still being transferred.

        If `peer` is the leader, the link to it is slow, so the forwarded writes get a longer timeout.
        """
        if peer == self._paxos.leader:
            self._slow_link_until = now + self._config.forwarded_write_timeout_s

    def _back_off(self, now: float) -> None:
        """Stop sending to the leader for `request_to_leader_retry_s` after it rejected a request."""
        self._backoff_until = now + self._config.request_to_leader_retry_s

    def redirect(self, now: float) -> None:
        """Have the next `dispatch` send every unanswered request again, because the leader has changed."""
        self.redirect_writes()
        self._reads.retry()
        self._renewals.sent.retry_all()
        self._leases.on_leadership_changed(now)

    def redirect_writes(self) -> None:
        """Requeue the unanswered writes, so that they are sent to the new leader.

        If a write is applied while it waits in the queue, it is not sent again.

        Unlike `redirect`, this leaves reads and renewals alone and does not use the store, so `Quarantine` can call it.
        """
        self._backoff_until = -inf
        self._proposals.requeue_writes_in_flight()

    def link_up(self, acceptor_id: AcceptorId) -> None:
        """Mark a peer as reachable."""
        self._reachable[acceptor_id] = None
        if acceptor_id == self._paxos.leader:
            # Resend the forwarded writes, which may have been lost with the old connection. This node is a follower,
            # so it has no proposals to resend.
            self._writes.resend(proposals=())

    def link_lost(self, acceptor_id: AcceptorId) -> None:
        """Mark a peer as unreachable."""
        self._reachable.pop(acceptor_id, None)

    def dispatch(self, now: float) -> None:
        """Dispatch all requests that are due."""
        self._end_backoff_if_due(now)
        if self._awaits_reply:
            self._retry_reads_and_renewals(now)
        # Do not resend overdue forwards while decided slots wait to be applied. The forwarded writes are probably in
        # those slots.
        if self._writes.forwards.unanswered and not self._applier.has_backlog:
            self._retry_forwards(now)

        if self._renewals.has_queued and self._renewals.send_at <= now:
            self._dispatch_renewals(now)
        # Send the pending queries that ask the leader when a delegated lease was last renewed. This also resends the
        # overdue queries. No timer is set for that, because heartbeats wake the node often enough.
        if self._leases.ages.pending:
            self._dispatch_age_queries(now)
        if self._reads.needs_attempt:
            self._dispatch_reads(now)
        if self._paxos.is_leader:
            self._propose(now)
        elif self._writes.queue.request_count:
            self._forward(is_due=self._next_forward_at() <= now, now=now)

    def take_responses(self, now: float) -> list[ClientResponse]:
        """Return the responses that are ready: results of applied writes, and answers to reads and lease requests."""
        self._leases.send_replies(now)
        responses = self._writes.responses
        for request_id in self._reads.take_ready_to_serve(Slot(self._store.applied_end)):
            responses.append(ReadAllowed(request_id))
        taken = responses.copy()
        responses.clear()
        return taken

    def _end_backoff_if_due(self, now: float) -> None:
        if now >= self._backoff_until:
            self._backoff_until = -inf

    def _retry_reads_and_renewals(self, now: float) -> None:
        timeout_s = self._retry_timeout_s
        if self._reads.sent_at + timeout_s <= now:
            self._reads.retry()
        self._renewals.sent.retry_overdue(now, timeout_s)

    def _dispatch_renewals(self, now: float) -> None:
        leader = self._config.acceptor_id if self._paxos.is_leader else self._available_leader()
        if leader is not None:
            self._leases.dispatch(leader, now)

    def _dispatch_age_queries(self, now: float) -> None:
        leader = self._config.acceptor_id if self._paxos.is_leader else self._available_leader()
        if leader is not None:
            self._leases.dispatch_age_queries(leader, now, timeout_s=self._retry_timeout_s)

    def _propose(self, now: float) -> None:
        """As leader, propose the lease updates that are due, and then the queued writes."""
        if self._leases.next_proposal_at() <= now and self._paxos.proposal_capacity:
            self._leases.propose_due(now)
        if self._writes.queue.request_count and not self._is_behind:
            self._proposals.propose_queued(now)

    @property
    def _is_behind(self) -> bool:
        """Whether to hold back proposals, because applying, logging or garbage collection has fallen behind."""
        return self._applier.has_backlog or self._log_queue.is_full or self._scheduler.is_collection_owed

    def flush_writes(self, now: float) -> None:
        """Propose or forward the queued writes now, without waiting for more writes and without using the store.

        A leader proposes only as many batches as Paxos can take. `Quarantine` calls this method, because a node with a
        corrupt state must not use the store.
        """
        self._end_backoff_if_due(now)
        self._retry_forwards(now)
        if self._paxos.is_leader:
            while self._paxos.proposal_capacity:
                proposal = self._writes.queue.take(now)
                if proposal is None:
                    break
                self._proposals.propose(proposal, now)
        else:
            self._forward(is_due=True, now=now)

    def on_read_index_results(self, effects: Effects) -> None:
        """Process Paxos's leadership confirmations and reply to the followers that requested them."""
        for ready in effects.reads_ready:
            self._answer_read(ready.read_id, confirmed=True, index=ready.index)
        for read_id in effects.reads_failed:
            self._answer_read(read_id, confirmed=False, index=Slot(0))

    def _answer_read(self, read_id: ReadId, *, confirmed: bool, index: Slot) -> None:
        if self._leases.is_confirming(read_id):
            self._leases.on_confirmation(read_id, confirmed=confirmed, index=index)
            return
        asker = self._reads.pop_asker(read_id)
        if isinstance(asker, RemoteReader):
            self._send(asker.acceptor_id, ReadIndexReply(asker.message_id, confirmed=confirmed, index=index))
        else:
            self._reads.on_answer(asker, confirmed=confirmed, index=index)

    def next_deadline(self) -> float:
        """Return when to call `dispatch` next if no input arrives; -inf means immediately."""
        has_writes = self._writes.queue.request_count > 0
        deadline = inf
        if has_writes and not self._is_behind:
            deadline = self._proposals.next_proposal_at()
        if self._paxos.is_leader:
            deadline = min(deadline, self._next_lease_proposal_at())
        if self._writes.forwards.unanswered and not self._applier.has_backlog:
            deadline = min(deadline, self.next_forward_retry_at())
        if self._awaits_reply:
            deadline = min(deadline, self._next_reply_timeout_at())
        if self._renewals.has_queued and (self._paxos.is_leader or self._available_leader() is not None):
            deadline = min(deadline, self._renewals.send_at)

        if self._backoff_until > -inf:
            if has_writes or self._reads.needs_attempt or self._renewals.has_queued:
                deadline = min(deadline, self._backoff_until)
        elif has_writes and self._available_leader() is not None:
            deadline = min(deadline, self._next_forward_at())
        return deadline

    def _next_reply_timeout_at(self) -> float:
        """Return when the next read index request or renewal times out, or inf if none is unanswered."""
        timeout_s = self._retry_timeout_s
        return min(self._reads.sent_at + timeout_s, self._renewals.sent.next_retry_at(timeout_s))

    def _next_lease_proposal_at(self) -> float:
        due_at = self._leases.next_proposal_at()
        return due_at if due_at < inf and self._paxos.proposal_capacity else inf

    def next_forward_retry_at(self) -> float:
        """Return when the oldest forward times out."""
        timeout_s = self._config.forwarded_write_timeout_s
        retry_at = self._writes.forwards.next_retry_at(timeout_s)
        slow_link_retry_at = retry_at + (_SLOW_LINK_TIMEOUTS - 1) * timeout_s
        postponed_until = min(self._slow_link_until, slow_link_retry_at)
        return max(retry_at, postponed_until)

    def _retry_forwards(self, now: float) -> None:
        """Retry the overdue forwards. The timeout is much longer while the link is slow or this node is catching up."""
        timeout_s = self._config.forwarded_write_timeout_s
        if now < self._writes.forwards.next_retry_at(timeout_s):
            return
        if self._paxos.status().is_catching_up:
            self._slow_link_until = max(self._slow_link_until, now + self._config.request_to_leader_retry_s)
        if now < self._slow_link_until:
            self._writes.forget_applied_forwards()
            timeout_s *= _SLOW_LINK_TIMEOUTS
        self._writes.forwards.retry_overdue(now, timeout_s)

    def _dispatch_reads(self, now: float) -> None:
        """Request a read index from the local `Paxos` if this node leads, and otherwise from the leader."""
        if self._paxos.is_leader:
            self._reads.track_confirmation(self._paxos.confirm_leadership(now), self._reads.start_attempt())
        elif (leader := self._available_leader()) is not None:
            attempt = self._reads.start_attempt(sent_at=now)
            self._send(leader, ReadIndex(attempt, self._paxos.latest_promise))

    def _forward(self, *, is_due: bool, now: float) -> None:
        """As a follower, forward the queued local writes to the leader if `is_due` and a leader is available.

        Other nodes may have forwarded writes to this node, taking it for the leader. Reject those writes in any case.
        """
        queue = self._writes.queue
        if queue.forwarded_count:
            for forwarded in queue.take_received_forwards():
                self._send(forwarded.sender, ForwardRejected(forwarded.message_id))

        leader = self._available_leader() if is_due else None
        if leader is None:
            return
        while queue.request_count:
            outgoing = queue.take(now)
            if outgoing is None:
                break
            message_id = self._writes.forwards.track(outgoing.local, now)
            self._send(leader, Forward(message_id, outgoing.batch))

    def _next_forward_at(self) -> float:
        """Return when to forward the queued writes. Until then, they wait for more writes to join their batch.

        `Proposals` describes the batching policy.
        """
        queue = self._writes.queue
        in_flight = self._writes.pending_count - queue.request_count
        return queue.due_at(in_flight=in_flight, round_trip_s=self._paxos.round_trip_timeout_s)

    def _available_leader(self) -> AcceptorId | None:
        """Return the leader if it is a reachable peer and no backoff is active."""
        leader = self._paxos.leader
        is_available = leader in self._reachable and self._backoff_until == -inf
        return leader if is_available else None

    @property
    def _awaits_reply(self) -> bool:
        """Whether the leader has yet to answer a read index request or a renewal."""
        return self._reads.sent_at < inf or bool(self._renewals.sent.unanswered)

    @property
    def _retry_timeout_s(self) -> float:
        """How long to wait for the leader's reply to a read index request or a renewal.

        The reply takes a round trip to the leader and, to confirm leadership, the leader's round trip to a quorum. The
        timeout is recomputed even for requests already sent, so that retries speed up as soon as the network does.
        """
        return max(self._config.request_to_leader_retry_s, 3 * self._paxos.round_trip_timeout_s)
