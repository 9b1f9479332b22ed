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
from kvstore.replica.linearizable_reads import Reads
from kvstore.replica.messages import LeaseTimes, LeaseTimesReply
from kvstore.replica.steps import LeasesTold
from kvstore.replica.writes import Overloaded
from kvstore.state import Store

__all__ = ["LeaseAnswers", "LeaseQuestions", "Leases"]

_NO_LEASE = -1
_RETRIED_MAX = 64


@dataclass(slots=True)
class _Asked:
    """``tickets`` by lease: who waits for an answer that has not come."""

    renew: bool
    tickets: dict[int, list[int]]
    asked_at: float


@dataclass(slots=True)
class _Question:
    """``left_s``: what is known so far, of ``count`` leases."""

    count: int
    left_s: dict[int, int]


class LeaseQuestions:
    """On the node that the clients asked. ``pending_max`` bounds for how many leases an answer is awaited."""

    def __init__(self, incarnation: int, *, pending_max: int) -> None:
        self._pending_max = pending_max
        self._next_ticket = 1
        self._next_request = (incarnation << 32) + 1
        self._pending: dict[int, _Question] = {}
        """Every question that somebody still waits for, wherever it is."""
        self._pending_count = 0
        self._waiting: dict[bool, dict[int, list[int]]] = {True: {}, False: {}}
        """Tickets by lease: of renewals, and of questions that change nothing."""
        self._asked: dict[int, _Asked] = {}
        self._retried: dict[int, _Asked] = {}
        """Recently retried requests. Their replies still count, or a leader slower than the retries never would."""
        self._told: list[tuple[int, dict[int, int]]] = []

    def add(self, lease_ids: Sequence[int], *, renew: bool) -> int:
        """``take_told`` will name the ticket, once all is known. Raises Overloaded."""
        wanted = dict.fromkeys(lease_ids)
        if self._pending and self._pending_count + len(wanted) > self._pending_max:
            raise Overloaded
        ticket = self._next_ticket
        self._next_ticket += 1
        self._pending[ticket] = _Question(len(wanted), {})
        self._pending_count += len(wanted)
        waiting = self._waiting[renew]
        for lease_id in wanted:
            waiting.setdefault(lease_id, []).append(ticket)
        return ticket

    def forget(self, ticket: int) -> None:
        """The client gave up: ``take_told`` will not have the ticket."""
        question = self._pending.pop(ticket, None)
        if question is not None:
            self._pending_count -= question.count

    @property
    def any_waiting(self) -> bool:
        return any(self._waiting.values())

    def next_retry(self, patience_s: float) -> float:
        """When the oldest message counts as lost that is unanswered for so long."""
        return next(iter(self._asked.values())).asked_at + patience_s if self._asked else inf

    def ask(self, now: float) -> Iterator[LeaseTimes]:
        """All questions that wait, as messages for the leader: one for renewals, one for the others."""
        for renew, waiting in self._waiting.items():
            wanted = {lease_id: tickets for lease_id, tickets in waiting.items() if self._is_pending(tickets)}
            self._waiting[renew] = {}
            if wanted:
                request = self._next_request
                self._next_request += 1
                self._asked[request] = _Asked(renew, wanted, now)
                yield LeaseTimes(request, renew, tuple(wanted))

    def answered(self, reply: LeaseTimesReply) -> None:
        """The leader answered, for some of the leases or for all. A repeated answer changes nothing."""
        asked = self._asked.get(reply.request) or self._retried.get(reply.request)
        if asked is None:
            return
        if not reply.left_s:
            if reply.request in self._asked:
                self._wait_again(reply.request)
            return
        for lease_id, left_s in reply.left_s.items():
            for ticket in asked.tickets.pop(lease_id, ()):
                question = self._pending.get(ticket)
                if question is not None:
                    question.left_s[lease_id] = left_s
                    if len(question.left_s) == question.count:
                        self.forget(ticket)
                        self._told.append((ticket, question.left_s))
        if not asked.tickets:
            self._asked.pop(reply.request, None)

    def ask_again(self, now: float = inf, patience_s: float = 0.0) -> None:
        """What stayed unanswered for so long waits again; without a time all of it, since the leader changed."""
        for request in [request for request, asked in self._asked.items() if asked.asked_at + patience_s <= now]:
            self._wait_again(request)

    def take_told(self) -> list[tuple[int, dict[int, int]]]:
        """(ticket, seconds left by lease) since the last call."""
        told, self._told = self._told, []
        return told

    def _wait_again(self, request: int) -> None:
        asked = self._retried[request] = self._asked.pop(request)
        if len(self._retried) > _RETRIED_MAX:
            del self._retried[next(iter(self._retried))]
        waiting = self._waiting[asked.renew]
        for lease_id, tickets in asked.tickets.items():
            waiting.setdefault(lease_id, []).extend(tickets)

    def _is_pending(self, tickets: list[int]) -> bool:
        return any(ticket in self._pending for ticket in tickets)


@dataclass(slots=True)
class _Open:
    """``lease_ids``: those that are not answered yet."""

    asker: NodeId
    request: int
    renew: bool
    lease_ids: tuple[int, ...]


class LeaseAnswers:
    """On the node that leads: questions whose answers wait, for a read or for something that may end the lease."""

    def __init__(self, timers: LeaseTimers, reads: Reads, applier: Applier) -> None:
        self._applier = applier
        self._timers = timers
        self._reads = reads
        self._reading: dict[int, _Open] = {}
        """By the ticket of the read that must be allowed first."""
        self._open: list[_Open] = []

    def take(self, asker: NodeId, question: LeaseTimes) -> None:
        """Begins the read that must come first. Raises Overloaded."""
        opened = _Open(asker, question.request, question.renew, question.lease_ids)
        self._reading[self._reads.add()] = opened

    def allowed(self, read: int) -> bool:
        """This read is allowed. True if it was begun for a question, which can be answered now."""
        opened = self._reading.pop(read, None)
        if opened is not None:
            self._open.append(opened)
        return opened is not None

    def answer(self, now: float) -> Iterator[tuple[NodeId, LeaseTimesReply]]:
        """The answers that can be given now, each with the node that asked."""
        if self._reading and self._applier.is_behind:
            for read in self._reads.awaiting_apply(self._applier.decided_end):
                if (one := self._reading.get(read)) is not None:
                    # A lease that is unknown so far may be granted in the backlog.
                    yield from self._reply(one, [i for i in one.lease_ids if i in self._timers], now)
                    if not one.lease_ids:
                        del self._reading[read]
                        self._reads.forget(read)
        if not self._open:
            return
        for one in self._open:
            yield from self._reply(one, one.lease_ids, now)
        self._open = [one for one in self._open if one.lease_ids]

    def _reply(self, one: _Open, lease_ids: Sequence[int], now: float) -> Iterator[tuple[NodeId, LeaseTimesReply]]:
        """Respond for those of `lease_ids` that no pending command may end."""
        left_s = {
            lease_id: self._left_s(lease_id, now, renew=one.renew)
            for lease_id in lease_ids
            if self._timers.is_settled(lease_id) and not self._applier.may_end_lease(lease_id)
        }
        if left_s:
            one.lease_ids = tuple(lease_id for lease_id in one.lease_ids if lease_id not in left_s)
            yield one.asker, LeaseTimesReply(one.request, left_s)

    def refuse(self) -> Iterator[tuple[NodeId, LeaseTimesReply]]:
        """This node leads no more, or in another ballot: nobody gets an answer."""
        for read in self._reading:
            self._reads.forget(read)
        opened = [*self._reading.values(), *self._open]
        self._reading, self._open = {}, []
        for one in opened:
            yield one.asker, LeaseTimesReply(one.request, {})

    def _left_s(self, lease_id: int, now: float, *, renew: bool) -> int:
        left = self._timers.renew(lease_id, now) if renew else self._timers.left_s(lease_id, now)
        return _NO_LEASE if left is None else int(left)


class Leases:
    """Questions about leases and their answers, and the leader's timers. ``send`` takes a message for another node."""

    def __init__(
        self,
        node_id: NodeId,
        store: Store,
        reads: Reads,
        questions: LeaseQuestions,
        send: Callable[[NodeId, LeaseTimes | LeaseTimesReply], None],
        *,
        applier: Applier,
        clock_drift_max: float,
    ) -> None:
        self._me = node_id
        self._store = store
        self._questions = questions
        self._send = send
        self._timers = LeaseTimers(clock_drift_max=clock_drift_max)
        self._applier = applier
        self._answers = LeaseAnswers(self._timers, reads, applier)
        self.leads = False
        """Whether the timers run: once the turn in which consensus says that this node leads has applied its slots."""

    # Questions

    def ask(self, lease_ids: Sequence[int], *, renew: bool) -> int:
        """LeasesTold will name the ticket. Raises Overloaded."""
        return self._questions.add(lease_ids, renew=renew)

    def forget(self, ticket: int) -> None:
        """The client gave up: LeasesTold will not name the ticket."""
        self._questions.forget(ticket)

    @property
    def any_waiting(self) -> bool:
        return self._questions.any_waiting

    def start(self, leader: NodeId, now: float) -> None:
        """All that waits goes to ``leader``, which may be this node."""
        for question in self._questions.ask(now):
            if leader == self._me:
                self.receive(leader, question)
            else:
                self._send(leader, question)

    def receive(self, sender: NodeId, message: LeaseTimes | LeaseTimesReply) -> None:
        if isinstance(message, LeaseTimesReply):
            self._questions.answered(message)
            return
        try:
            if self.leads:
                self._answers.take(sender, message)
                return
        except Overloaded:
            pass  # whoever asked asks again later
        self._reply(sender, LeaseTimesReply(message.request, {}))

    def retry(self, now: float, patience_s: float) -> None:
        """Questions that stayed unanswered for so long wait again."""
        self._questions.ask_again(now, patience_s)

    def next_retry(self, patience_s: float) -> float:
        return self._questions.next_retry(patience_s)

    # Leading

    def leadership_changed(self, change: LeadershipChanged, now: float) -> None:
        for asker, refusal in self._answers.refuse():
            self._reply(asker, refusal)
        self._questions.ask_again()
        self.leads = change.role is Role.LEADER
        if self.leads:
            self._timers.lead(change.ballot, self._store.leases(), now)
        else:
            self._timers.lost_leadership()

    def take_due(self, now: float) -> ExpireLeases | None:
        """What a leader that has a slot to fill must propose at once; None: nothing."""
        return self._timers.take_due(now, applied_end=self._store.applied_end)

    def next_due(self) -> float:
        """From when on ``take_due`` has something to do."""
        if self._applier.is_behind and not self._timers.needs_own_batch:
            return inf  # an expiry names the applied index, which does not cover grants in a partly applied slot
        return self._timers.next_deadline()

    # Out

    def applied(self, now: float) -> None:
        """A turn has applied something: the timers hear which leases were granted or ended."""
        round_, node_id = max(self._store.highest_ballot, self._applier.newest_ballot)
        newest = Ballot(round_, NodeId(node_id))
        self._timers.applied(self._store.take_lease_changes(), newest=newest, now=now)

    def may_answer(self, read: int) -> bool:
        """This read is allowed. False where it was begun by a client, not for a question about leases."""
        return self._answers.allowed(read)

    def settle(self, now: float) -> list[LeasesTold]:
        """Answers what can be answered, here and to others."""
        for asker, reply in self._answers.answer(now):
            self._reply(asker, reply)
        return [LeasesTold(ticket, left_s) for ticket, left_s in self._questions.take_told()]

    def _reply(self, asker: NodeId, reply: LeaseTimesReply) -> None:
        if asker == self._me:
            self._questions.answered(reply)
        else:
            self._send(asker, reply)
