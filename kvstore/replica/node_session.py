"""The session of this process, in which all writes travel that clients sent without one of their own.

So that a change of leader need not surface to them: the node may send them again (L12). The session is opened through
the log before the first of them leaves; where it has expired meanwhile, another is opened, and what certainly was not
applied goes into that one. A run of puts is one write here, as everywhere; the limits count the puts in it.
"""

from collections import deque
from dataclasses import dataclass

from kvproto.command_pb2 import Entry

from kvstore.replica.steps import WriteApplied, WriteFailed, WriteOutcome
from kvstore.replica.writes import Overloaded, WritePipeline, count_requests
from kvstore.state.results import PutBatchResult, Rejection, Result

__all__ = ["NodeSession"]

_CANCELLED_MAX = 1024


@dataclass(slots=True)
class _PendingWrite:
    entry: Entry
    requests: int
    sequence: int = 0
    """0: it waits for the session to open, or for room in it."""


class NodeSession:
    """``window`` is how far sequences may run ahead of the lowest unanswered one."""

    def __init__(self, writes: WritePipeline, *, window: int, pending_max: int) -> None:
        self._writes = writes
        self._window = window
        self._pending_max = pending_max
        self._session = 0
        """The open one; 0 while there is none. Former ones stay attached: what was sent in them gets its answers."""
        self._sessions: set[int] = set()
        self._open_request = 0
        self._next_request_id = 1
        self._next_sequence = 1
        self._pending: dict[int, _PendingWrite] = {}
        self._pending_count = 0
        """The requests in all of them."""
        self._request_ids: dict[tuple[int, int], int] = {}
        self._queued: deque[int] = deque()

    def add(self, entry: Entry) -> int:
        """Takes a write. Returns its ticket, which an answer will name. Raises Overloaded."""
        requests = count_requests(entry)
        if self._pending_count + requests > self._pending_max:
            raise Overloaded
        request_id = self._next_request_id
        self._next_request_id += 1
        self._pending_count += requests
        self._pending[request_id] = _PendingWrite(entry, requests)
        self._queued.append(request_id)
        return request_id

    def cancel(self, request_id: int) -> bool:
        """The client gave up. True where the write was certainly not proposed, and never will be."""
        write = self._pending.pop(request_id, None)
        if write is None:
            return False
        self._pending_count -= write.requests
        if not write.sequence:
            if len(self._queued) > 2 * len(self._pending) + _CANCELLED_MAX:
                self._queued = deque(queued_id for queued_id in self._queued if queued_id in self._pending)
            return True
        session = write.entry.session
        self._request_ids.pop((session, write.sequence), None)
        return self._writes.cancel(session, write.sequence)

    @property
    def is_due(self) -> bool:
        """Whether ``submit`` would do something now."""
        if not self._queued:
            return False
        if not self._session:
            return not self._open_request
        first = self._pending.get(self._queued[0])
        return self._capacity >= (first.requests if first is not None else 1)

    def submit(self) -> None:
        """Numbers what waits and hands it to the writes, as far as they and the session's window have room."""
        if not self._queued:
            return
        if not self._session:
            if not self._open_request:
                self._open_request = self._writes.open_session()
            return
        lowest, capacity = self._lowest_pending, self._capacity
        entries: list[Entry] = []
        while self._queued:
            request_id = self._queued[0]
            write = self._pending.get(request_id)
            if write is not None:  # not forgotten meanwhile
                if write.requests > capacity:
                    break
                write.sequence = write.entry.sequence = self._next_sequence
                write.entry.session = self._session
                self._request_ids[self._session, write.sequence] = request_id
                self._next_sequence += write.requests
                capacity -= write.requests
                entries.append(write.entry)
            self._queued.popleft()
        if entries:
            entries[0].unanswered_from = lowest
            self._writes.submit(self._session, entries)

    def claim_session(self, number: int, session: int) -> bool:
        """``session`` was opened under this number. True if it was asked for here: writes that wait go into it."""
        if number != self._open_request:
            return False
        self._session, self._open_request = session, 0
        self._sessions.add(session)
        self._next_sequence = 1
        self._writes.attach(session)
        return True

    def owns(self, session: int) -> bool:
        """Whether writes without a session travel in it, or did."""
        return session in self._sessions

    def to_responses(self, session: int, results: list[tuple[int, Result]]) -> list[WriteApplied | WriteFailed]:
        """What to tell the clients whose writes were answered in this session.

        A write that certainly was not applied, since the session had expired, waits for the next session instead.
        """
        responses: list[WriteApplied | WriteFailed] = []
        for sequence, result in results:
            request_id = self._request_ids.pop((session, sequence), 0)
            rejection = _entry_rejection(result)
            if rejection is not None and rejection.session_expired and session == self._session:
                self._session = 0
            if not request_id:
                continue
            if rejection is not None and rejection.session_expired and not rejection.outcome_unknown:
                self._requeue(request_id)
                continue
            self._pending_count -= self._pending.pop(request_id).requests
            if rejection is not None and rejection.outcome_unknown:
                responses.append(WriteFailed(request_id, WriteOutcome.UNKNOWN))
            else:
                responses.append(WriteApplied(request_id, result))
        return responses

    @property
    def _lowest_pending(self) -> int:
        return self._writes.lowest_pending(self._session, default=self._next_sequence)

    @property
    def _capacity(self) -> int:
        """How many more may be submitted now."""
        return min(self._lowest_pending + self._window - self._next_sequence, self._writes.capacity)

    def _requeue(self, request_id: int) -> None:
        """In the next session: this one certainly did not apply it."""
        previous = self._pending[request_id]
        entry = Entry()
        entry.CopyFrom(previous.entry)
        entry.ClearField("unanswered_from")
        self._pending[request_id] = _PendingWrite(entry, previous.requests)
        self._queued.append(request_id)


def _entry_rejection(result: Result) -> Rejection | None:
    """What happened to the whole write. A session that is gone refuses all puts of a run, with equal words."""
    if isinstance(result, PutBatchResult):
        first = result.rejections.get(0)
        return first if first is not None and first.session_expired else None
    return result if isinstance(result, Rejection) else None
