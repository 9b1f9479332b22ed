"""The node's own deduplication session, for writes from clients that have none, such as etcd clients.

A retry session lets the node resend a write after a leader change without applying it twice. The session is opened
through the log on first use. If the state machine expires the session, the writes that were certainly not applied move
to a new one.
"""

from collections import deque
from dataclasses import dataclass

from kvproto.command_pb2 import Entry

from kvstore.replica.config import Overloaded
from kvstore.replica.steps import WriteApplied, WriteFailed
from kvstore.replica.writes import WritePipeline
from kvstore.state.put_batch import count_requests
from kvstore.state.results import Rejection, Result

_CANCELLED_MAX = 1024  # cancelled writes tolerated in the queue before it is purged


@dataclass(slots=True)
class _PendingWrite:
    entry: Entry
    request_count: int
    sequence: int = 0  # 0 until the write is submitted


class NodeSession:
    """Assigns sequence numbers to sessionless writes and maps their results back to request ids.

    Args:
        writes: The pipeline that sends writes to the leader and collects their results.
        window: How far sequence numbers may run ahead of the lowest one without a result.
        pending_requests_max: Limit on pending requests. Each put of a put batch counts as one.
    """

    def __init__(self, writes: WritePipeline, *, window: int, pending_requests_max: int) -> None:
        self._writes = writes
        self._window = window
        self._pending_requests_max = pending_requests_max
        self._session = 0  # 0 while none is open
        self._sessions: set[int] = set()  # includes expired ones, whose writes still get results
        self._open_request_id = 0  # id of the pending request to open a session, or 0
        self._next_request_id = 1
        self._next_sequence = 1
        self._pending: dict[int, _PendingWrite] = {}
        self._pending_count = 0
        self._request_ids: dict[tuple[int, int], int] = {}  # by (session, sequence)
        self._queued: deque[int] = deque()

    def add(self, entry: Entry) -> int:
        """Queue a write and return its request id. Raises `Overloaded` at the limit."""
        requests = count_requests(entry)
        if self._pending_count + requests > self._pending_requests_max:
            raise Overloaded
        request_id = self._next_request_id
        self._next_request_id += 1
        self._pending_count += requests
        self._pending[request_id] = _PendingWrite(entry, requests)
        self._queued.append(request_id)
        return request_id

    def cancel(self, request_id: int) -> bool:
        """Drop a write, and return whether it is certain never to be proposed."""
        write = self._pending.pop(request_id, None)
        if write is None:
            return False
        self._pending_count -= write.request_count
        if not write.sequence:
            if len(self._queued) > 2 * len(self._pending) + _CANCELLED_MAX:
                self._queued = deque(queued_id for queued_id in self._queued if queued_id in self._pending)
            return True
        session = write.entry.session
        self._request_ids.pop((session, write.sequence), None)
        return self._writes.cancel(session, write.sequence)

    @property
    def can_submit(self) -> bool:
        """Whether `submit` can make progress."""
        if not self._queued:
            return False
        if not self._session:
            return not self._open_request_id
        first = self._pending.get(self._queued[0])
        return self._capacity >= (first.request_count if first is not None else 1)

    def submit(self) -> None:
        """Submit as many queued writes as the window and the pipeline allow, opening a session first if needed."""
        if not self._queued:
            return
        if not self._session:
            if not self._open_request_id:
                self._open_request_id = self._writes.open_session()
            return
        lowest, capacity = self._lowest_pending, self._capacity
        entries: list[Entry] = []
        while self._queued:
            request_id = self._queued[0]
            write = self._pending.get(request_id)
            if write is not None:  # not cancelled
                if write.request_count > capacity:
                    break
                write.sequence = write.entry.sequence = self._next_sequence
                write.entry.session = self._session
                self._request_ids[self._session, write.sequence] = request_id
                self._next_sequence += write.request_count
                capacity -= write.request_count
                entries.append(write.entry)
            self._queued.popleft()
        if entries:
            entries[0].acknowledged_below = lowest  # lets the state machine forget the results of lower numbers
            self._writes.submit(self._session, entries)

    def adopt_session_if_requested(self, open_request_id: int, session: int) -> bool:
        """Start using a newly opened session if this object requested it, and return whether it did."""
        if open_request_id != self._open_request_id:
            return False
        self._session, self._open_request_id = session, 0
        self._sessions.add(session)
        self._next_sequence = 1
        self._writes.attach(session)  # makes the pipeline accept the session's writes and collect their results
        return True

    def owns(self, session: int) -> bool:
        """Return whether `session` is the current node session or an earlier one."""
        return session in self._sessions

    def to_responses(self, session: int, results: list[tuple[int, Result]]) -> list[WriteApplied | WriteFailed]:
        """Return the responses for these (sequence, result) pairs.

        A write whose session has expired is queued again instead, if it is certain that it was never applied.
        """
        responses: list[WriteApplied | WriteFailed] = []
        for sequence, result in results:
            request_id = self._request_ids.pop((session, sequence), 0)
            rejection = result if isinstance(result, Rejection) else None
            if rejection is not None and rejection.session_expired and session == self._session:
                self._session = 0
            if not request_id:
                continue
            if rejection is not None and rejection.session_expired and not rejection.outcome_unknown:
                self._requeue(request_id)
                continue
            self._pending_count -= self._pending.pop(request_id).request_count
            if rejection is not None and rejection.outcome_unknown:
                responses.append(WriteFailed(request_id))
            else:
                responses.append(WriteApplied(request_id, result))
        return responses

    @property
    def _lowest_pending(self) -> int:
        return self._writes.lowest_pending(self._session, default=self._next_sequence)

    @property
    def _capacity(self) -> int:
        return min(self._lowest_pending + self._window - self._next_sequence, self._writes.capacity)

    def _requeue(self, request_id: int) -> None:
        previous = self._pending[request_id]
        entry = Entry()
        entry.CopyFrom(previous.entry)
        entry.ClearField("acknowledged_below")
        self._pending[request_id] = _PendingWrite(entry, previous.request_count)
        self._queued.append(request_id)
