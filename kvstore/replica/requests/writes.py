"""Tracks writes until they are applied: numbering, queuing, resending, and collecting results.

Every client write belongs to a retry session, so the state machine applies it once however often it is proposed. A
write without a result can therefore simply be resent. That happens when the leader changes, when the link to the leader
is restored, and when a *forward* (a batch that a follower sends to the leader to propose) is rejected or times out.

Some clients, such as etcd's, have no session. For their writes, the node opens its *own session* through the log, on
first use. If the state machine expires that session, the writes that were certainly not applied move to a new session.
A session is *attached* to a node while that node accepts its writes.

A node responds when it applies a write itself, regardless of which node proposed it. Responses thus survive leader
changes, and clients read their own writes on that node.
"""

from collections import OrderedDict
from collections.abc import Iterable, Sequence
from dataclasses import replace
from itertools import chain

from kvproto.command_pb2 import CommandBatch, Entry, OpenRetrySession

from kvstore.replica.config import Overloaded, ReplicaConfig
from kvstore.replica.leader_requests import LeaderRequests
from kvstore.replica.requests.abandoned import AbandonedWrites
from kvstore.replica.requests.write_queue import ProposedBatch, ReceivedForward, Write, WriteQueue
from kvstore.replica.steps import ClientResponse, SessionReady, SessionResults, WriteApplied
from kvstore.state.results import Rejection, Result, RetrySessionOpened
from kvstore.state.transactions.put_batch import count_requests

# A cancelled request stays in the queue until it reaches the head or the queue is purged. A cancellation triggers a
# purge only if the queue holds more cancelled requests than this.
_CANCELLED_MAX = 1024


class WriteTracker:
    """Tracks writes from submission until they are applied on this node.

    Args:
        window: How many responses a session caches for retries. This also limits the sequence numbers in the node's own
            session, which holds the writes of clients that have no session. For example, if `window` is 100 and write 7
            is the oldest without a result, numbers up to 106 can be assigned, and further writes wait.

    Attributes:
        responses: The responses from `on_applied`, for the caller to remove and deliver.
        pending_count: The number of local requests that have a sequence number but no result yet.
    """

    def __init__(self, config: ReplicaConfig, *, window: int) -> None:
        self._config = config
        self._window = window
        self.queue = WriteQueue(requests_max=config.batch_requests_max, bytes_max=config.batch_bytes_max)
        self.forwards: LeaderRequests[list[Write]] = LeaderRequests(config, requeue=self._requeue)
        self.responses: list[ClientResponse] = []
        self.pending_count = 0
        self.abandoned = AbandonedWrites()
        self._pending: dict[int, dict[int, Write]] = {}  # by attached session, and by first sequence number
        self._opening: dict[int, Write] = {}  # the requests to open a session, by request id
        self._next_open_request_id = 1

        # The node's own session
        self._session = 0  # 0 while none is open
        # All of the node's own sessions. Expired sessions are included, because their writes still get results.
        self._own_sessions: set[int] = set()
        self._own_open_request_id = 0  # the id of the latest request to open the node's own session
        self._next_sequence = 1
        # An ordered set of the writes that have no sequence number yet. They wait for the session to open, or for
        # earlier writes to get their results.
        self._unnumbered: OrderedDict[Write, None] = OrderedDict()
        self._sessionless_count = 0  # the unanswered requests from `add`, numbered or not

    # Writes without a session

    def add(self, entry: Entry) -> Write:
        """Queue a write in the node's own session. The response is `WriteApplied`.

        Raises:
            Overloaded: If more than `sessionless_writes_max` requests would be pending.
        """
        write = Write(entry)
        if self._sessionless_count + write.request_count > self._config.sessionless_writes_max:
            raise Overloaded
        self._sessionless_count += write.request_count
        if self._unnumbered:
            self._unnumbered[write] = None  # it must not overtake the waiting writes
            return write
        if not self._try_to_number(write):
            self._unnumbered[write] = None
        return write

    def cancel(self, write: Write) -> bool:
        """Cancel a write that `add` returned. Return True if it was never sent, and so cannot be applied."""
        if write in self._unnumbered:
            del self._unnumbered[write]
            write.is_wanted = False
        elif write.is_wanted:
            pending = self._pending[write.entry.session]
            self._forget(pending.pop(write.entry.sequence))
        else:
            return False
        self._sessionless_count -= write.request_count
        self._after_cancelling()
        return not write.attempts

    def _try_to_number(self, write: Write) -> bool:
        """Give a write its sequence number in the node's own session, and queue it.

        Return False instead if that session has yet to be opened, or if too many writes are pending.
        """
        if not self._session:
            if self._own_open_request_id not in self._opening:
                self._own_open_request_id = self.open_session()
            return False

        pending = self._pending[self._session]
        entry = write.entry
        sequence = self._next_sequence
        lowest = next(iter(pending), sequence)
        room_in_window = lowest + self._window - sequence
        room_on_node = self._config.pending_requests_max - self.pending_count
        if write.request_count > min(room_in_window, room_on_node):
            return False

        entry.session = self._session
        entry.sequence = sequence
        entry.acknowledged_below = lowest  # lets the state machine forget the results of lower numbers
        self._next_sequence += write.request_count
        self.pending_count += write.request_count
        pending[sequence] = write
        write.is_wanted = True
        self.queue.add(write)
        return True

    def _number_waiting_writes(self) -> None:
        while self._unnumbered:
            oldest = next(iter(self._unnumbered))
            if not self._try_to_number(oldest):
                return
            self._unnumbered.popitem(last=False)

    def submit_without_deduplication(self, entry: Entry) -> Write:
        """Queue an internal entry without a session. It may be lost or applied twice."""
        write = Write(entry)
        self.queue.add(write)
        return write

    # Clients' sessions

    def open_session(self, token_hash: bytes = b"", *, is_transient: bool = False, replaces: int = 0) -> int:
        """Propose a new session, and return the request id of the response, which is `SessionReady`."""
        request_id = self._next_open_request_id
        self._next_open_request_id += 1
        # Request ids start again from 1 after a restart. To keep the request unique, it also carries `incarnation`,
        # which grows with each start.
        request = OpenRetrySession(
            acceptor_id=self._config.acceptor_id,
            incarnation=self._config.incarnation,
            number=request_id,
            token_hash=token_hash,  # the hash of the secret that a client needs to resume the session
            is_transient=is_transient,
            replaces=replaces,
        )
        write = Write(Entry(open_session=request))
        self._opening[request_id] = write
        self.queue.add(write)
        return request_id

    def attach(self, session: int) -> None:
        """Start accepting a session's writes. Their responses are `SessionResults`."""
        self._pending.setdefault(session, {})

    def detach(self, session: int) -> None:
        """Cancel a session's pending writes. Those already sent may still be applied."""
        for write in self._pending.pop(session, {}).values():
            self._forget(write)
        self._after_cancelling()

    def submit(self, session: int, entries: Sequence[Entry]) -> None:
        """Queue an attached session's entries, given in sequence order. Raises `Overloaded` if they do not fit."""
        writes = [Write(entry) for entry in entries]
        pending = self._pending[session]
        request_count = sum(write.request_count for write in writes)
        if self.pending_count + request_count > self._config.pending_requests_max:
            raise Overloaded
        for write in writes:
            sequence = write.entry.sequence
            if (previous := pending.get(sequence)) is not None:
                write.attempts = previous.attempts
                self._forget(previous)
            self.pending_count += write.request_count
            pending[sequence] = write
            self.queue.add(write)

    def withdraw(self, session: int, sequence: int) -> bool:
        """Cancel a write if it was never sent, and return whether it was cancelled.

        A write that has already been sent is left alone, and gets its result as usual.
        """
        pending = self._pending.get(session, {})
        if sequence not in pending or pending[sequence].attempts:
            return False
        self._forget(pending.pop(sequence))
        self._after_cancelling()
        return True

    def _forget(self, write: Write) -> None:
        """Stop waiting for a write's result. If the write is still in flight, track it as abandoned."""
        write.is_wanted = False
        self.pending_count -= write.request_count
        if write.is_in_flight:
            self.abandoned.add(write.entry)

    def _after_cancelling(self) -> None:
        """Use the capacity that cancelled writes have freed, and purge the queue if it holds mostly cancelled writes.

        Writes that were waiting for a sequence number are numbered and queued, as far as the limits on pending writes
        allow.

        The purge is needed because nothing drains the queue while there is no leader. The writes of clients that time
        out would otherwise pile up.
        """
        self._number_waiting_writes()
        queued_locally = self.queue.request_count - self.queue.forwarded_count
        if queued_locally > 2 * self.pending_count + _CANCELLED_MAX:
            self.queue.purge()

    # Forwarding and resending

    def try_queue_forward(self, forward: ReceivedForward) -> bool:
        """Queue the writes that a follower has forwarded. Return False if they would exceed `pending_requests_max`.

        If no other forwarded writes are queued, the limit does not apply. Otherwise a `Forward` that exceeds the limit
        by itself would never be accepted.
        """
        queued = self.queue.forwarded_count
        if queued and queued + forward.request_count > self._config.pending_requests_max:
            return False
        if forward.request_count:
            self.queue.add(forward)
        return True

    def forget_applied_forwards(self) -> None:
        """Stop tracking the forwards whose writes have all been applied, instead of waiting for their timeouts.

        This goes from the oldest forward to the newest, and stops at the first forward that still has an unsettled
        write.
        """
        self.forwards.forget_oldest_while(lambda sent: not any(map(self._is_unsettled, sent)))

    def _is_unsettled(self, write: Write) -> bool:
        """Return whether a write still needs a result, or was abandoned and is still in flight."""
        return _awaits_result(write) or (write.entry.session, write.entry.sequence) in self.abandoned

    def resend(self, proposals: Iterable[ProposedBatch]) -> None:
        """Requeue this node's unanswered writes from `proposals` and from all batches that it has forwarded."""
        sent = [proposal.local for proposal in proposals] + self.forwards.pop_all()
        self._requeue(list(chain.from_iterable(sent)))
        for local in sent:
            local.clear()  # so that a later call does not requeue them twice

    def _requeue(self, sent: list[Write]) -> None:
        """Treat the latest attempt of each write as lost, and requeue the writes that still need a result."""
        for write in sent:
            write.is_in_flight = False
            self.abandoned.settle(write.entry)
        self.queue.put_back(list(filter(_awaits_result, sent)))

    # Results

    def on_applied(self, batch: CommandBatch, results: Sequence[Result]) -> None:
        """Take the results of an applied batch, and add to `responses` each result that a local client waits for."""
        if self.abandoned:
            for entry in batch.entries:
                self.abandoned.settle(entry)
        if not self.pending_count and not self._opening:
            return

        by_session: dict[int, list[tuple[int, Result]]] = {}
        for entry, result in zip(batch.entries[:], results, strict=True):
            session = entry.session
            sequence = entry.sequence
            pending = self._pending.get(session)
            if pending is None:
                if isinstance(result, RetrySessionOpened):
                    self._complete_open_session(entry.open_session, result.session)
                continue
            write = pending.get(sequence)
            if write is None:
                continue

            if session in self._own_sessions:
                outcome = self._complete(pending.pop(sequence), result)
                self._complete_sessionless(write, outcome)
            # The applied entry has the same first sequence number as the pending write, but may hold a different number
            # of puts. That happens when a client retries through another node and batches its puts differently. The
            # result would then not fit the pending write, so the write keeps waiting until its own entry is applied.
            elif write.request_count == count_requests(entry):
                outcome = self._complete(pending.pop(sequence), result)
                by_session.setdefault(session, []).append((sequence, outcome))

        self.responses += [SessionResults(session, completed) for session, completed in by_session.items()]
        self._number_waiting_writes()
        if not self.pending_count and not self._opening and not self.abandoned:
            self.forwards.unanswered.clear()

    def _complete(self, write: Write, result: Result) -> Result:
        """Stop tracking an applied write, and return the result to report to its client."""
        write.is_in_flight = False
        self._forget(write)
        if write.attempts > 1 and isinstance(result, Rejection) and result.session_expired:
            # An earlier attempt may have been applied before the session expired.
            return replace(result, outcome_unknown=True)
        return result

    def _complete_sessionless(self, write: Write, result: Result) -> None:
        """Respond to a write of the node's own session.

        If the session has expired, and the write was certainly not applied, retry the write in a new session instead.
        """
        if isinstance(result, Rejection) and result.session_expired:
            if write.entry.session == self._session:
                self._session = 0
            if not result.outcome_unknown:
                write.entry.session = 0
                write.attempts = 0
                self._unnumbered[write] = None
                return
        self._sessionless_count -= write.request_count
        self.responses.append(WriteApplied(write, result))

    def _complete_open_session(self, request: OpenRetrySession, session: int) -> None:
        """Handle an applied request to open a session.

        If the session is the node's own, start to use it. If a client asked for the session, report it to that client.
        Ignore a request that was made by another node, or by this node before a restart.
        """
        is_ours = request.acceptor_id == self._config.acceptor_id and request.incarnation == self._config.incarnation
        if not is_ours or request.number not in self._opening:
            return
        write = self._opening.pop(request.number)
        write.is_wanted = False
        if request.number == self._own_open_request_id:
            self._session = session
            self._next_sequence = 1
            self._own_sessions.add(session)
            self.attach(session)
        else:
            self.responses.append(SessionReady(request.number, session))


def _awaits_result(write: Write) -> bool:
    """Return whether someone still waits for the result of `write`.

    That is not the case if the write has been answered, cancelled or submitted again (see `Write.is_wanted`). Nor does
    anyone wait for an entry without a session, unless that entry opens a session.
    """
    return write.is_wanted and (write.entry.session > 0 or write.entry.HasField("open_session"))
