"""The session of this process, in which all writes travel that clients sent without one of their own.

So that a change of leader need not surface to them: the node may send them again (L12). The session is opened through
the log before the first of them leaves; where it has expired meanwhile, another is opened, and what certainly was not
applied goes into that one. A run of puts is one write here, as everywhere; the limits count the puts in it.
"""

from collections import deque
from dataclasses import dataclass

from kvproto.command_pb2 import Entry

from kvstore.replica.steps import Answered, Undone, WriteFailed
from kvstore.replica.writes import Overloaded, Writes, requests_in
from kvstore.state.results import PutBatchResult, Rejection, Result

__all__ = ["UnarySession"]

_GIVEN_UP_MAX = 1024


@dataclass(slots=True)
class _Unary:
    entry: Entry
    requests: int
    sequence: int = 0
    """0: it waits for the session to open, or for room in it."""


class UnarySession:
    """``window`` is how far sequences may run ahead of the lowest unanswered one."""

    def __init__(self, writes: Writes, *, window: int, waiting_max: int) -> None:
        self._writes = writes
        self._window = window
        self._waiting_max = waiting_max
        self._session = 0
        """The open one; 0 while there is none. Former ones stay attached: what was sent in them gets its answers."""
        self._sessions: set[int] = set()
        self._opening = 0
        self._next_ticket = 1
        self._next_sequence = 1
        self._unary: dict[int, _Unary] = {}
        self._requests = 0
        """The requests in all of them."""
        self._tickets: dict[tuple[int, int], int] = {}
        self._waiting: deque[int] = deque()

    def add(self, entry: Entry) -> int:
        """Takes a write. Returns its ticket, which an answer will name. Raises Overloaded."""
        requests = requests_in(entry)
        if self._requests + requests > self._waiting_max:
            raise Overloaded
        ticket = self._next_ticket
        self._next_ticket += 1
        self._requests += requests
        self._unary[ticket] = _Unary(entry, requests)
        self._waiting.append(ticket)
        return ticket

    def forget(self, ticket: int) -> bool:
        """The client gave up. True where the write was certainly not proposed, and never will be."""
        unary = self._unary.pop(ticket, None)
        if unary is None:
            return False
        self._requests -= unary.requests
        if not unary.sequence:
            if len(self._waiting) > 2 * len(self._unary) + _GIVEN_UP_MAX:
                self._waiting = deque(waits for waits in self._waiting if waits in self._unary)
            return True
        session = unary.entry.session
        self._tickets.pop((session, unary.sequence), None)
        return self._writes.forget(session, unary.sequence)

    @property
    def is_due(self) -> bool:
        """Whether ``submit`` would do something now."""
        if not self._waiting:
            return False
        if not self._session:
            return not self._opening
        first = self._unary.get(self._waiting[0])
        return self._room >= (first.requests if first is not None else 1)

    def submit(self) -> None:
        """Numbers what waits and hands it to the writes, as far as they and the session's window have room."""
        if not self._waiting:
            return
        if not self._session:
            if not self._opening:
                self._opening = self._writes.open_session()
            return
        lowest, room = self._lowest_pending, self._room
        entries: list[Entry] = []
        while self._waiting:
            ticket = self._waiting[0]
            unary = self._unary.get(ticket)
            if unary is not None:  # not forgotten meanwhile
                if unary.requests > room:
                    break
                unary.sequence = unary.entry.sequence = self._next_sequence
                unary.entry.session = self._session
                self._tickets[self._session, unary.sequence] = ticket
                self._next_sequence += unary.requests
                room -= unary.requests
                entries.append(unary.entry)
            self._waiting.popleft()
        if entries:
            entries[0].unanswered_from = lowest
            self._writes.submit(self._session, entries)

    def opened(self, number: int, session: int) -> bool:
        """``session`` was opened under this number. True if it was asked for here: writes that wait go into it."""
        if number != self._opening:
            return False
        self._session, self._opening = session, 0
        self._sessions.add(session)
        self._next_sequence = 1
        self._writes.attach(session)
        return True

    def is_own(self, session: int) -> bool:
        """Whether writes without a session travel in it, or did."""
        return session in self._sessions

    def answered(self, session: int, answers: list[tuple[int, Result]]) -> list[Answered | WriteFailed]:
        """What to tell the clients whose writes were answered in this session.

        A write that certainly was not applied, since the session had expired, waits for the next session instead.
        """
        told: list[Answered | WriteFailed] = []
        for sequence, result in answers:
            ticket = self._tickets.pop((session, sequence), 0)
            refusal = _refusal_of_all(result)
            if refusal is not None and refusal.session_expired and session == self._session:
                self._session = 0
            if not ticket:
                continue
            if refusal is not None and refusal.session_expired and not refusal.outcome_unknown:
                self._wait_again(ticket)
                continue
            self._requests -= self._unary.pop(ticket).requests
            if refusal is not None and refusal.outcome_unknown:
                told.append(WriteFailed(ticket, Undone.UNKNOWN))
            else:
                told.append(Answered(ticket, result))
        return told

    @property
    def _lowest_pending(self) -> int:
        return self._writes.lowest_pending(self._session, otherwise=self._next_sequence)

    @property
    def _room(self) -> int:
        """How many more may be submitted now."""
        return min(self._lowest_pending + self._window - self._next_sequence, self._writes.room)

    def _wait_again(self, ticket: int) -> None:
        """In the next session: this one certainly did not apply it."""
        former = self._unary[ticket]
        fresh = Entry()
        fresh.CopyFrom(former.entry)
        fresh.ClearField("unanswered_from")
        self._unary[ticket] = _Unary(fresh, former.requests)
        self._waiting.append(ticket)


def _refusal_of_all(result: Result) -> Rejection | None:
    """What happened to the whole write. A session that is gone refuses all puts of a run, with equal words."""
    if isinstance(result, PutBatchResult):
        first = result.rejections.get(0)
        return first if first is not None and first.session_expired else None
    return result if isinstance(result, Rejection) else None
