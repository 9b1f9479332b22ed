"""The write path: queuing, batching, proposing or forwarding, resending, and collecting results.

Every client write belongs to a retry session, so the state machine applies it once however often it is proposed. Writes
without a result are therefore simply resent when the leader changes, the link to the leader is restored, or a *forward*
(a batch that a follower sends to the leader to propose) is rejected or times out.

A node responds when it applies a write itself, regardless of which node proposed it. Responses thus survive leader
changes, and clients read their own writes on that node.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from itertools import chain
from typing import NamedTuple, Self

from kvproto.command_pb2 import CommandBatch, Entry, OpenRetrySession, Origin

from kvstore.paxos.core import Paxos
from kvstore.paxos.effects import DecidedValue
from kvstore.paxos.types import AcceptorId, ProposalId
from kvstore.replica.config import Overloaded, ReplicaConfig
from kvstore.replica.leader_requests import LeaderRequests
from kvstore.replica.quota import Quota
from kvstore.replica.stopwatch import Stopwatch
from kvstore.replica.write_queue import RequestQueue, Submission, total_requests
from kvstore.state.put_batch import count_requests
from kvstore.state.results import Rejection, Result, RetrySessionOpened

_CANCELLED_MAX = 1024  # cancelled requests tolerated in the queue before it is purged


def _add_entries(batch: CommandBatch, entries: Iterable[Entry]) -> None:
    """Append entries, copying each once. `extend` copies each three times, because it encodes and decodes them."""
    add = batch.entries.add
    for entry in entries:
        add().CopyFrom(entry)


@dataclass(slots=True)
class _AttachedSession:
    """A session whose client is connected to this node."""

    pending: dict[int, Submission] = field(default_factory=dict)  # by the sequence number of their first request
    results: list[tuple[int, Result]] = field(default_factory=list)  # with their sequence numbers


class ReceivedForward(NamedTuple):
    """A follower's `Forward`, queued on the leader."""

    sender: AcceptorId
    message_id: int
    batch: CommandBatch
    request_count: int
    size_bytes: int

    @classmethod
    def of(cls, sender: AcceptorId, message_id: int, batch: CommandBatch) -> Self:
        """Wrap `batch` with its request count and size."""
        return cls(sender, message_id, batch, sum(map(count_requests, batch.entries)), batch.ByteSize())


@dataclass(slots=True)
class ProposedBatch:
    """The batch for one slot. `local` lists the entries that originate on this node."""

    batch: CommandBatch
    request_count: int = 0
    local: list[Submission] = field(default_factory=list)
    forwarded_by: tuple[AcceptorId, ...] = ()
    decided_in: int | None = None  # the slot


class WritePipeline:
    """Tracks writes from submission until they are applied on this node."""

    def __init__(self, config: ReplicaConfig) -> None:
        self._config = config
        self._next_batch_number = 1
        self._next_open_session_request_id = 1
        self._attached: dict[int, _AttachedSession] = {}
        self._sessions_with_results: dict[int, _AttachedSession] = {}
        self._open_session_requests: dict[int, Entry] = {}
        self._new_sessions: list[tuple[int, int]] = []  # (request id, session)
        self._pending_count = 0
        self._local_queue: RequestQueue[Submission] = RequestQueue(self._is_cancelled)
        self._received_forwards: RequestQueue[ReceivedForward] = RequestQueue()
        self.forwards: LeaderRequests[list[Submission]] = LeaderRequests(config, requeue=self._requeue)

    def attach(self, session: int) -> None:
        """Start accepting writes and collecting results for a session."""
        self._attached.setdefault(session, _AttachedSession())

    def detach(self, session: int) -> None:
        """Cancel a session's pending writes. Those already sent may still be applied."""
        self._sessions_with_results.pop(session, None)
        attached = self._attached.pop(session, None)
        if attached is not None:
            self._pending_count -= total_requests(attached.pending.values())
            self._purge_cancelled()

    def open_session(self, token_hash: bytes = b"") -> int:
        """Propose a new session, and return the request id under which `take_new_sessions` will report it."""
        request_id = self._next_open_session_request_id
        self._next_open_session_request_id += 1
        # Request ids start again from 1 after a restart, so `incarnation`, which grows with each start, is included.
        request = OpenRetrySession(
            acceptor_id=self._config.acceptor_id,
            incarnation=self._config.incarnation,
            number=request_id,
            token_hash=token_hash,  # the hash of the secret that a client needs to resume the session
        )
        self._open_session_requests[request_id] = entry = Entry(open_session=request)
        self.submit_without_deduplication(entry)
        return request_id

    def submit_without_deduplication(self, entry: Entry) -> None:
        """Queue an internal entry without a session. It may be lost or applied twice."""
        self._local_queue.add([Submission.of(entry)])

    def submit(self, session: int, entries: Sequence[Entry]) -> None:
        """Queue an attached session's entries, given in sequence order. Raises `Overloaded` if they do not fit."""
        submissions = list(map(Submission.of, entries))
        if total_requests(submissions) > self.capacity:
            raise Overloaded
        pending = self._attached[session].pending
        for submission in submissions:
            if (previous := pending.get(submission.sequence)) is not None:
                submission.attempts = previous.attempts
                self._pending_count -= previous.request_count
            self._pending_count += submission.request_count
            pending[submission.sequence] = submission
        self._local_queue.add(submissions)

    def cancel(self, session: int, sequence: int) -> bool:
        """Drop a write whose result nobody waits for, and return whether it is certain never to be proposed."""
        attached = self._attached.get(session)
        submission = attached.pending.pop(sequence, None) if attached is not None else None
        if submission is None:
            return False
        self._pending_count -= submission.request_count
        self._purge_cancelled()
        return not submission.attempts

    def withdraw(self, session: int, sequence: int) -> bool:
        """Cancel a write only if it was never sent, and return whether it was cancelled. Otherwise it gets a result."""
        attached = self._attached.get(session)
        submission = attached.pending.get(sequence) if attached is not None else None
        return submission is not None and not submission.attempts and self.cancel(session, sequence)

    def try_queue_forward(self, forwarded: ReceivedForward) -> bool:
        """Queue a forward, or return False if it does not fit. An empty queue takes any size, to avoid starvation."""
        if (
            self._received_forwards.request_count
            and self._received_forwards.request_count + forwarded.request_count > self._config.pending_requests_max
        ):
            return False
        self._received_forwards.add([forwarded])
        return True

    @property
    def queued_count(self) -> int:
        """The number of requests waiting to be proposed or forwarded."""
        return self._local_queue.request_count + self._received_forwards.request_count

    @property
    def pending_count(self) -> int:
        """The number of local requests that have no result yet."""
        return self._pending_count

    @property
    def in_flight_count(self) -> int:
        """The number of local requests in flight. Cancellations make it approximate."""
        return max(0, self._pending_count - self._local_queue.request_count)

    @property
    def capacity(self) -> int:
        """The number of further requests that `submit` accepts."""
        return max(0, self._config.pending_requests_max - self._pending_count)

    def lowest_pending(self, session: int, *, default: int) -> int:
        """Return the session's lowest sequence number without a result, or `default` if there is none."""
        return next(iter(self._attached[session].pending), default)

    def take_batch(self) -> ProposedBatch | None:
        """Dequeue the batch for the next slot.

        The batch exceeds the size limits only if it consists of a single entry or forward. Local and forwarded writes
        alternate in going first, so that neither starves the other.
        """
        proposal = ProposedBatch(CommandBatch())
        batch = proposal.batch
        bytes_max = self._config.batch_bytes_max
        forwarded_first = self._next_batch_number % 2 == 1
        for is_forwarded in (forwarded_first, not forwarded_first):
            requests_max = self._config.batch_requests_max - proposal.request_count
            is_first = not proposal.request_count
            if is_forwarded:
                taken = self._received_forwards.take(
                    requests_max=requests_max, bytes_max=bytes_max, at_least_one=is_first
                )
                for forwarded in taken:
                    _add_entries(batch, forwarded.batch.entries)
                    bytes_max -= forwarded.size_bytes
                proposal.forwarded_by = tuple(dict.fromkeys([forwarded.sender for forwarded in taken]))
                proposal.request_count += total_requests(taken)
            else:
                proposal.local = self._take_local(requests_max, bytes_max, at_least_one=is_first)
                _add_entries(batch, [submission.entry for submission in proposal.local])
                bytes_max -= sum([submission.size_bytes for submission in proposal.local])
                proposal.request_count += total_requests(proposal.local)
        if not proposal.request_count:
            return None
        return self._stamp_origin(proposal)

    def separate_batch(self, entries: Sequence[Entry]) -> ProposedBatch:
        """Wrap entries that the leader itself created in a batch, which is not resent if it is lost."""
        return self._stamp_origin(ProposedBatch(CommandBatch(entries=entries)))

    def take_forwards(self, now: float) -> Iterator[tuple[int, CommandBatch]]:
        """Dequeue all local entries, and yield the message id and batch of each `Forward` to send."""
        while local := self._take_local(
            self._config.batch_requests_max, self._config.batch_bytes_max, at_least_one=True
        ):
            batch = CommandBatch()
            _add_entries(batch, [submission.entry for submission in local])
            yield self.forwards.track(local, now), batch

    def take_received_forwards(self) -> list[ReceivedForward]:
        """Dequeue all received forwards, for a node that is not the leader to reject."""
        return self._received_forwards.take_all()

    def forget_applied_forwards(self) -> None:
        """Release the oldest forwards whose writes all have results, without waiting for their timeout."""
        self.forwards.forget_oldest_while(lambda sent: not any(map(self._is_pending, sent)))

    def resend(self, proposals: Iterable[ProposedBatch]) -> None:
        """Requeue the pending local entries of `proposals` and of all forwards in flight."""
        sent = [proposal.local for proposal in proposals] + self.forwards.pop_all()
        self._requeue(chain.from_iterable(sent))
        for local in sent:
            local.clear()  # so that a later call does not requeue them twice

    def on_applied(self, batch: CommandBatch, results: Sequence[Result]) -> None:
        """Collect the results of an applied batch that local clients are waiting for."""
        if not self._pending_count and not self._open_session_requests:
            return
        attached_sessions = self._attached
        for entry, result in zip(batch.entries, results, strict=True):
            attached = attached_sessions.get(entry.session)
            if attached is None:
                if type(result) is RetrySessionOpened:
                    self._complete_open_session(entry.open_session, result)
                continue
            submission = attached.pending.get(entry.sequence)
            # The client may have sent the same puts through another node, grouped differently. The pending entry then
            # waits until it is applied itself.
            if submission is not None and submission.request_count == count_requests(entry):
                self._complete(attached, submission, result)

    def take_results(self) -> Iterator[tuple[int, list[tuple[int, Result]]]]:
        """Yield each session that has new results, with its (sequence, result) pairs."""
        for session, attached in self._sessions_with_results.items():
            results, attached.results = attached.results, []
            yield session, results
        self._sessions_with_results.clear()
        if self.forwards.unanswered and not self._pending_count and not self._open_session_requests:
            self.forwards.pop_all()

    def take_new_sessions(self) -> list[tuple[int, int]]:
        """Return the (request_id, session) pairs opened since the last call."""
        opened, self._new_sessions = self._new_sessions, []
        return opened

    def _stamp_origin(self, proposal: ProposedBatch) -> ProposedBatch:
        """Record who proposes the batch. This also makes its bytes unique, as `Paxos.propose` requires."""
        origin = proposal.batch.origin
        origin.acceptor_id = self._config.acceptor_id
        origin.incarnation = self._config.incarnation
        origin.start_id = self._config.start_id
        origin.batch_number = self._next_batch_number
        self._next_batch_number += 1
        return proposal

    def _take_local(self, requests_max: int, bytes_max: int, *, at_least_one: bool) -> list[Submission]:
        taken = self._local_queue.take(requests_max=requests_max, bytes_max=bytes_max, at_least_one=at_least_one)
        for submission in taken:
            submission.attempts += 1
        return taken

    def _requeue(self, sent: Iterable[Submission]) -> None:
        self._local_queue.put_back([submission for submission in sent if self._is_pending(submission)])

    def _purge_cancelled(self) -> None:
        """Keep the queue bounded while clients time out and retry without a leader."""
        if self._local_queue.request_count > 2 * self._pending_count + _CANCELLED_MAX:
            self._local_queue.purge_cancelled()

    def _is_pending(self, submission: Submission) -> bool:
        """Return whether a client still waits for this submission, and has not replaced it by submitting it again."""
        if not submission.session:
            return submission.entry.open_session.number in self._open_session_requests
        attached = self._attached.get(submission.session)
        return attached is not None and attached.pending.get(submission.sequence) is submission

    def _is_cancelled(self, submission: Submission) -> bool:
        if self._is_pending(submission):
            return False
        return submission.session > 0 or submission.entry.HasField("open_session")  # other entries are never pending

    def _complete(self, attached: _AttachedSession, submission: Submission, result: Result) -> None:
        sequence = submission.sequence
        del attached.pending[sequence]
        self._pending_count -= submission.request_count
        if submission.attempts > 1 and isinstance(result, Rejection) and result.session_expired:
            result = replace(result, outcome_unknown=True)  # an earlier copy may have been applied in time
        attached.results.append((sequence, result))
        self._sessions_with_results[submission.session] = attached

    def _complete_open_session(self, request: OpenRetrySession, opened: RetrySessionOpened) -> None:
        is_ours = request.acceptor_id == self._config.acceptor_id and request.incarnation == self._config.incarnation
        if is_ours and self._open_session_requests.pop(request.number, None) is not None:
            self._new_sessions.append((request.number, opened.session))


class Proposals:
    """The leader's proposals in flight, and its batching policy.

    An idle leader proposes immediately. A busy one waits until as many requests are queued as are in flight, or until
    `requests_max` are queued. A steady load thus spreads evenly over a few slots, without a timer and at any round-trip
    time.
    """

    def __init__(
        self,
        paxos: Paxos,
        writes: WritePipeline,
        quota: Quota,
        *,
        requests_max: int,
        stopwatch: Stopwatch,
        stamp_time: Callable[[Origin], None],
    ) -> None:
        self._stamp_time = stamp_time
        self._paxos = paxos
        self._writes = writes
        self._quota = quota
        self._requests_max = requests_max
        self.stopwatch = stopwatch
        self.in_flight: dict[ProposalId, ProposedBatch] = {}

    @property
    def should_propose_now(self) -> bool:
        """Whether to propose now rather than let the batch grow."""
        queued = self._writes.queued_count
        if not queued or not self._paxos.proposal_capacity:
            return False
        return queued >= min(sum([proposal.request_count for proposal in self.in_flight.values()]), self._requests_max)

    def propose_queued(self, now: float) -> None:
        """Propose all batches that are due."""
        while self.should_propose_now and (proposal := self._writes.take_batch()) is not None:
            self._quota.limit(proposal.batch, unapplied=[each.batch for each in self.in_flight.values()], now=now)
            self.propose(proposal, now)

    def propose(self, proposal: ProposedBatch, now: float) -> None:
        """Propose a batch in the next slot. Paxos must have room for another proposal in flight."""
        proposal.batch.origin.round = self._paxos.ballot.round
        self.stopwatch.stamp(proposal.batch.origin, now)
        self._stamp_time(proposal.batch.origin)
        value = proposal.batch.SerializeToString()
        self.in_flight[self._paxos.propose(value, now, awaited_by=proposal.forwarded_by)] = proposal

    def propose_entries(self, entries: Sequence[Entry], now: float) -> ProposedBatch:
        """Like `propose`, but for entries of the leader's own, which go ahead of the queued writes."""
        proposal = self._writes.separate_batch(entries)
        self.propose(proposal, now)
        return proposal

    def pop(self, proposal_id: ProposalId, *, decided_in: int) -> ProposedBatch:
        """Remove and return a decided proposal."""
        proposal = self.in_flight.pop(proposal_id)
        proposal.decided_in = decided_in
        return proposal

    def discard_decided(self, decided: Iterable[DecidedValue]) -> None:
        """Remove decided proposals that this node will not apply, because its database is corrupt."""
        for item in decided:
            if item.proposal_id is not None:
                self.in_flight.pop(item.proposal_id, None)  # membership changes are never in `in_flight`

    def discard_lost(self, lost: list[ProposalId]) -> None:
        """Remove proposals that Paxos gave up on, and clear `lost`. The leader change requeued their writes."""
        for proposal_id in lost:
            self.in_flight.pop(proposal_id, None)
        lost.clear()

    def requeue_writes_in_flight(self) -> None:
        """Requeue all local entries in flight after a leader change.

        The proposals themselves stay in `in_flight` until they are decided or Paxos gives up on them.
        """
        self._writes.resend(self.in_flight.values())
