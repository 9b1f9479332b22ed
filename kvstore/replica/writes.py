"""An entry on its way through the node that it was given to: one request of a client, or a run of puts.

A run stays whole from its client to its answer; all limits count the requests in it. Plain puts that came alone are
``joined`` into runs where they lie next to each other in a batch, since a run costs a fraction in the log and in every
replica; whoever waits for them does not notice.

A queue of requests that wait on this node to be proposed or forwarded, and leave in batches of bounded size (L13).

An item stays whole, however many requests are in it: a run of puts, or all that a follower forwarded in one message.

Writes on their way into the log, from the node that received them to its own apply.

Every write belongs to a session and has a sequence in it, so the state machine applies it once however often it is
proposed (L12). That makes this room simple: what was proposed or forwarded and stays unanswered is sent again, whenever
the leader changes, the link to it comes back, it says that it proposed nothing, or a forward was out for too long.

A node answers its clients when it applies their entries itself, wherever they were proposed: an answer survives a
change of leader, and a client always reads its own writes on the node that it wrote to.

A run of puts is one entry, and stays whole from its client to its answer. All limits count the requests in it.

What this node has proposed and does not know the fate of, and when it should propose more.

An idle leader proposes at once. A busy one waits until as much has gathered as it has in flight, so that the batches of
a constant load come to share it evenly between few slots, without a timer and at any round trip.
"""

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from itertools import chain
from math import inf
from typing import Generic, NamedTuple, Protocol, Self, TypeVar

from kvproto.command_pb2 import CommandBatch, Entry, OpenSession

from kvstore.paxos.core import Paxos
from kvstore.paxos.effects import DecidedValue
from kvstore.paxos.types import NodeId, ProposalId
from kvstore.state.results import PutBatchResult, Rejection, Result, SessionOpened
from kvstore.state.validation import LIMITS_VERSION, is_plain_put

__all__ = [
    "Forwarded",
    "Overloaded",
    "Proposal",
    "Proposals",
    "Queue",
    "Submitted",
    "Writes",
    "in_doubt",
    "joined",
    "requests_in",
    "total",
]


class Submitted(NamedTuple):
    """An entry, with what is often asked of it. ``sequence``: that of its first request."""

    entry: Entry
    session: int
    sequence: int
    requests: int
    size_bytes: int

    @classmethod
    def of(cls, entry: Entry) -> Self:
        # Unknown fields can nest so deeply that a request parses on its own, but no longer inside a batch.
        entry.DiscardUnknownFields()
        return cls(entry, entry.session, entry.sequence, requests_in(entry), entry.ByteSize())


def requests_in(entry: Entry) -> int:
    return len(entry.put_batch.keys) if entry.HasField("put_batch") else 1


def joined(entries: Iterable[Submitted]) -> Iterator[Entry]:
    """The same requests, in the same order; neighbouring plain puts of a session as one entry."""
    neighbours: list[Entry] = []
    following = (0, 0)  # the session and the sequence that would go on with them
    for submitted in entries:
        entry = submitted.entry
        if neighbours and (submitted[1:3] != following or entry.unanswered_from or not _is_plain(entry)):
            yield _joined(neighbours)
            neighbours = []
        if neighbours or _is_plain(entry):
            neighbours.append(entry)
            following = (submitted.session, submitted.sequence + 1)
        else:
            yield entry
    if neighbours:
        yield _joined(neighbours)


def _joined(puts: list[Entry]) -> Entry:
    first = puts[0]
    if len(puts) == 1:
        return first
    run = Entry(session=first.session, sequence=first.sequence, unanswered_from=first.unanswered_from)
    run.put_batch.keys.extend([entry.put.key for entry in puts])
    run.put_batch.values.extend([entry.put.value for entry in puts])
    return run


def _is_plain(entry: Entry) -> bool:
    return bool(entry.session) and entry.HasField("put") and is_plain_put(entry.put)


def in_doubt(result: Result) -> Result:
    """The answer to what left more than once: where the session is gone, nobody knows of the first copy."""
    if isinstance(result, Rejection):
        return _refused_in_doubt(result)
    if isinstance(result, PutBatchResult) and result.rejections:
        return replace(result, rejections={place: _refused_in_doubt(one) for place, one in result.rejections.items()})
    return result


def _refused_in_doubt(refusal: Rejection) -> Rejection:
    return replace(refusal, outcome_unknown=True) if refusal.session_expired else refusal


class _Waiting(Protocol):
    @property
    def requests(self) -> int: ...

    @property
    def size_bytes(self) -> int: ...


Item = TypeVar("Item", bound=_Waiting)


class Queue(Generic[Item]):
    """``is_given_up`` tells of an item that its client no longer waits for it: then it never leaves."""

    def __init__(self, is_given_up: Callable[[Item], bool] = lambda _: False) -> None:
        self._is_given_up = is_given_up
        self._items: deque[Item] = deque()
        self.requests = 0
        """In all items together. Those given up count until ``take`` comes upon them, or ``sweep``."""

    def add(self, items: Sequence[Item]) -> None:
        """They wait behind all others."""
        self._items.extend(items)
        self.requests += total(items)

    def put_back(self, items: Sequence[Item]) -> None:
        """They left before and have to leave again: in the same order, and before all others."""
        self._items.extendleft(reversed(items))
        self.requests += total(items)

    def take(self, *, requests_max: int, bytes_max: int, at_least_one: bool) -> list[Item]:
        """As many items from the head as both limits allow; ``at_least_one``: the first one, however large it is."""
        taken: list[Item] = []
        requests = size_bytes = 0
        while self._items:
            item = self._items.popleft()
            if not self._is_given_up(item):
                requests += item.requests
                size_bytes += item.size_bytes
                if (requests > requests_max or size_bytes > bytes_max) and (taken or not at_least_one):
                    self._items.appendleft(item)
                    break
                taken.append(item)
            self.requests -= item.requests
        return taken

    def take_all(self) -> list[Item]:
        """Everything, whatever its size."""
        items = list(self._items)
        self._items.clear()
        self.requests = 0
        return items

    def sweep(self) -> None:
        """Drops what is given up, wherever it is in the queue."""
        self._items = deque(item for item in self._items if not self._is_given_up(item))
        self.requests = total(self._items)


def total(items: Iterable[_Waiting]) -> int:
    """The requests in all of them."""
    return sum([item.requests for item in items])


_GIVEN_UP_MAX = 1024


class Overloaded(Exception):
    """As many writes, reads or questions wait on this node as may. This one was not taken."""


@dataclass(slots=True)
class _Attached:
    """A session whose requests come in through this node.

    ``pending`` has what somebody waits for, by sequence, that of a run being its first; those up to ``sent_end`` may
    have been proposed, those in ``resent`` more than once.
    """

    pending: dict[int, Submitted] = field(default_factory=dict)
    sent_end: int = 0
    resent: set[int] = field(default_factory=set)
    answers: list[tuple[int, Result]] = field(default_factory=list)


class _Forward(NamedTuple):
    """Own entries on their way to the leader, and when they count as lost."""

    entries: list[Submitted]
    resend_at: float


class Forwarded(NamedTuple):
    """What a follower asks this leader to propose."""

    sender: NodeId
    number: int
    batch: CommandBatch
    requests: int
    size_bytes: int

    @classmethod
    def of(cls, sender: NodeId, number: int, batch: CommandBatch) -> Self:
        return cls(sender, number, batch, sum(map(requests_in, batch.entries)), batch.ByteSize())


@dataclass(slots=True)
class Proposal:
    """A slot's worth. ``own`` are the entries of this node's clients, ``foreign`` tells whether there are others."""

    batch: CommandBatch
    requests: int
    own: list[Submitted]
    foreign: bool


class Writes:
    """``pending_max`` bounds the requests of this node's clients, and apart from them those that others forwarded."""

    def __init__(
        self,
        node_id: NodeId,
        incarnation: int,
        *,
        pending_max: int,
        entries_max: int,
        bytes_max: int,
        resend_s: float,
    ) -> None:
        self._me = node_id
        self._incarnation = incarnation
        self._pending_max = pending_max
        self._entries_max = entries_max
        self._bytes_max = bytes_max
        self._resend_s = resend_s
        self._next_batch = 1
        self._next_forward = (incarnation << 32) + 1
        self._next_opening = 1
        self._attached: dict[int, _Attached] = {}
        """The attached sessions, by their ids."""
        self._answered: dict[int, _Attached] = {}
        """The attached sessions that have answers for ``take_answers``."""
        self._openings: dict[int, Entry] = {}
        """Sessions that were asked for and are not open yet, by number."""
        self._opened: list[tuple[int, int]] = []
        self._pending_count = 0
        """Requests of attached sessions that somebody waits for."""
        self._own: Queue[Submitted] = Queue(self._is_given_up)
        """Entries of this node and its clients that wait to leave."""
        self._foreign: Queue[Forwarded] = Queue()
        """What followers forwarded, to be proposed here."""
        self._forwards: dict[int, _Forward] = {}
        """By the number of the message."""

    # In

    def attach(self, session: int) -> None:
        """From now on this node answers requests of the session that are submitted to it."""
        self._attached.setdefault(session, _Attached())

    def detach(self, session: int) -> None:
        """Nobody waits here for answers of this session any more; what was sent may be applied all the same."""
        self._answered.pop(session, None)
        attached = self._attached.pop(session, None)
        if attached is not None:
            self._pending_count -= total(attached.pending.values())
            self._sweep()

    def open_session(self, token_hash: bytes = b"") -> int:
        """Has a new session opened by the log. ``take_opened`` will have it, under the number that this returns."""
        number = self._next_opening
        self._next_opening += 1
        asked = OpenSession(node_id=self._me, incarnation=self._incarnation, number=number, token_hash=token_hash)
        self._openings[number] = entry = Entry(open_session=asked)
        self.propose(entry)
        return number

    def propose(self, entry: Entry) -> None:
        """An entry of no session, for which nobody waits: it may be lost, and it may be applied twice."""
        self._own.add([Submitted.of(entry)])

    def submit(self, session: int, entries: Sequence[Entry]) -> None:
        """Takes requests of an attached session, in the order of their sequences. Raises Overloaded."""
        arrived = list(map(Submitted.of, entries))
        if total(arrived) > self.room:
            raise Overloaded
        pending = self._attached[session].pending
        for submitted in arrived:
            former = pending.get(submitted.sequence)
            self._pending_count += submitted.requests - (former.requests if former is not None else 0)
            pending[submitted.sequence] = submitted
        self._own.add(arrived)

    def forget(self, session: int, sequence: int) -> bool:
        """Nobody waits for this request any more. True where it was certainly not proposed, and never will be."""
        attached = self._attached.get(session)
        submitted = attached.pending.pop(sequence, None) if attached is not None else None
        if attached is None or submitted is None:
            return False
        self._pending_count -= submitted.requests
        attached.resent.discard(sequence)
        self._sweep()
        return sequence > attached.sent_end

    def receive(self, forwarded: Forwarded) -> bool:
        """Takes what a follower forwarded to this leader. False where too much waits already.

        Where nothing waits it is taken however large it is: it would be refused for ever.
        """
        if self._foreign.requests and self._foreign.requests + forwarded.requests > self._pending_max:
            return False
        self._foreign.add([forwarded])
        return True

    # On the way

    @property
    def waiting_count(self) -> int:
        """Requests that wait to be proposed or forwarded."""
        return self._own.requests + self._foreign.requests

    @property
    def sent_count(self) -> int:
        """Requests of this node's clients that were sent and have no answer: roughly, since some were given up."""
        return max(0, self._pending_count - self._own.requests)

    @property
    def room(self) -> int:
        """How many more requests ``submit`` takes now."""
        return max(0, self._pending_max - self._pending_count)

    def lowest_pending(self, session: int, *, otherwise: int) -> int:
        """The lowest sequence of an attached session that is not answered; ``otherwise`` where all are."""
        return next(iter(self._attached[session].pending), otherwise)

    def take_batch(self) -> Proposal | None:
        """What to propose in the next slot: forwarded entries and own ones, each in the order they came.

        Within both limits, but at least one entry or one forward, which stays whole. Own and forwarded ones take turns
        in going first, so that neither waits for the other to run dry.
        """
        proposal = Proposal(CommandBatch(), 0, [], foreign=False)
        batch = proposal.batch
        foreign_first = self._next_batch % 2 == 1
        for foreign in (foreign_first, not foreign_first):
            requests_max = self._entries_max - proposal.requests
            bytes_max = self._bytes_max - (batch.ByteSize() if proposal.requests else 0)
            is_first = not proposal.requests
            if foreign:
                taken = self._foreign.take(requests_max=requests_max, bytes_max=bytes_max, at_least_one=is_first)
                for forwarded in taken:
                    batch.entries.extend(forwarded.batch.entries)
                proposal.foreign = bool(taken)
                proposal.requests += total(taken)
            else:
                proposal.own = self._take_own(requests_max, bytes_max, at_least_one=is_first)
                batch.entries.extend(joined(proposal.own))
                proposal.requests += total(proposal.own)
        if not proposal.requests:
            return None
        return self._signed(proposal)

    def batch_of(self, entry: Entry) -> Proposal:
        """A slot's worth of its own for an entry of the leader, which is not sent again if it is lost."""
        return self._signed(Proposal(CommandBatch(entries=[entry]), 1, [], foreign=False))

    def take_forwards(self, now: float) -> Iterator[tuple[int, CommandBatch]]:
        """All own entries that wait, as (number, batch) for one Forward each."""
        while own := self._take_own(self._entries_max, self._bytes_max, at_least_one=True):
            number = self._next_forward
            self._next_forward += 1
            self._forwards[number] = _Forward(own, now + self._resend_s)
            batch = CommandBatch()
            batch.entries.extend(joined(own))
            yield number, batch

    def take_received(self) -> list[Forwarded]:
        """What others forwarded and this node will not propose, since it leads no more."""
        return self._foreign.take_all()

    # Again

    def refused(self, number: int) -> None:
        """The leader says that it proposed nothing of this forward."""
        forward = self._forwards.pop(number, None)
        if forward is not None:
            self._again(forward.entries)

    def resend(self, proposed: Iterable[Proposal]) -> None:
        """The leader may have lost what it was given: all entries without an answer wait to be sent again.

        That is what was forwarded, and what this node itself has ``proposed``.
        """
        sent = [proposal.own for proposal in proposed]
        sent += [forward.entries for forward in self._forwards.values()]
        self._forwards.clear()
        self._again(chain.from_iterable(sent))
        for own in sent:
            own.clear()  # what waits again is nobody else's to send

    def resend_overdue(self, now: float) -> None:
        """What was forwarded ``resend_s`` ago or before, and has no answer, waits to be sent again."""
        while self._forwards:
            number, forward = next(iter(self._forwards.items()))
            if forward.resend_at > now:
                return
            self.refused(number)

    def next_resend(self) -> float:
        """When ``resend_overdue`` has something to do."""
        return next(iter(self._forwards.values())).resend_at if self._forwards else inf

    # Out

    def settle(self, batch: CommandBatch, results: Sequence[Result]) -> None:
        """The batch was applied here: gathers the answers that somebody waits for."""
        if not self._pending_count and not self._openings:
            return
        attached_sessions = self._attached
        for entry, result in zip(batch.entries, results, strict=True):
            attached = attached_sessions.get(entry.session)
            if attached is None:
                if type(result) is SessionOpened:
                    self._settle_opening(entry.open_session, result)
                continue
            submitted = attached.pending.get(entry.sequence)
            if type(result) is not PutBatchResult or (submitted and 1 < submitted.requests == len(result.revisions)):
                self._settle(attached, submitted, result)
                continue
            for sequence, answer in enumerate(result.results(), start=entry.sequence):
                submitted = attached.pending.get(sequence)
                # A run that left through another node before may have been cut there differently: ours will come.
                if submitted is not None and submitted.requests == 1:
                    self._settle(attached, submitted, answer)

    def take_answers(self) -> Iterator[tuple[int, list[tuple[int, Result]]]]:
        """(session, its answers as (sequence, result)) since the last call."""
        for session, attached in self._answered.items():
            answers, attached.answers = attached.answers, []
            yield session, answers
        self._answered.clear()
        if not self._pending_count and not self._openings:
            self._forwards.clear()

    def take_opened(self) -> list[tuple[int, int]]:
        """(number, session) since the last call."""
        opened, self._opened = self._opened, []
        return opened

    # Helpers

    def _signed(self, proposal: Proposal) -> Proposal:
        origin = proposal.batch.origin
        origin.node_id = self._me
        origin.incarnation = self._incarnation
        origin.limits_version = LIMITS_VERSION
        origin.number = self._next_batch
        self._next_batch += 1
        return proposal

    def _take_own(self, requests_max: int, bytes_max: int, *, at_least_one: bool) -> list[Submitted]:
        """Own entries for a batch. From now on they may have been proposed."""
        taken = self._own.take(requests_max=requests_max, bytes_max=bytes_max, at_least_one=at_least_one)
        for submitted in taken:
            if submitted.session:
                attached = self._attached[submitted.session]
                attached.sent_end = max(attached.sent_end, submitted.sequence)
        return taken

    def _again(self, sent: Iterable[Submitted]) -> None:
        """These may be lost. Those that somebody waits for are put back, to leave once more."""
        pending = [submitted for submitted in sent if self._is_pending(submitted)]
        for submitted in pending:
            if submitted.session:
                self._attached[submitted.session].resent.add(submitted.sequence)
        self._own.put_back(pending)

    def _sweep(self) -> None:
        """Clients that try again and again while nobody leads leave nothing behind."""
        if self._own.requests > 2 * self._pending_count + _GIVEN_UP_MAX:
            self._own.sweep()

    def _is_pending(self, submitted: Submitted) -> bool:
        """Whether somebody waits for this very copy."""
        if not submitted.session:
            return submitted.entry.open_session.number in self._openings
        attached = self._attached.get(submitted.session)
        return attached is not None and attached.pending.get(submitted.sequence) is submitted

    def _is_given_up(self, submitted: Submitted) -> bool:
        """Whether somebody waited for it, and nobody does any more. Entries that nobody ever waits for still leave."""
        return not self._is_pending(submitted) and (submitted.session > 0 or submitted.entry.HasField("open_session"))

    def _settle(self, attached: _Attached, submitted: Submitted | None, result: Result) -> None:
        if submitted is None:
            return
        sequence = submitted.sequence
        del attached.pending[sequence]
        self._pending_count -= submitted.requests
        if attached.resent and sequence in attached.resent:
            attached.resent.discard(sequence)
            result = in_doubt(result)
        attached.answers.append((sequence, result))
        self._answered[submitted.session] = attached

    def _settle_opening(self, asked: OpenSession, opened: SessionOpened) -> None:
        is_ours = asked.node_id == self._me and asked.incarnation == self._incarnation
        if is_ours and self._openings.pop(asked.number, None) is not None:
            self._opened.append((asked.number, opened.session))


class Proposals:
    """``requests_max``: a batch of so many requests is full, and does not wait for more."""

    def __init__(self, paxos: Paxos, writes: Writes, *, requests_max: int) -> None:
        self._paxos = paxos
        self._writes = writes
        self._requests_max = requests_max
        self.open: dict[ProposalId, Proposal] = {}
        """In flight, or lost without this node knowing it yet."""

    @property
    def next_is_due(self) -> bool:
        """Whether to propose now what waits, or to let it grow while what is in flight is on its way."""
        waiting = self._writes.waiting_count
        if not waiting or not self._paxos.window_free:
            return False
        return waiting >= min(sum([proposal.requests for proposal in self.open.values()]), self._requests_max)

    def propose_waiting(self, now: float) -> None:
        """Proposes what waits, in as many slots as are due."""
        while self.next_is_due and (proposal := self._writes.take_batch()) is not None:
            self.propose(proposal, now)

    def propose(self, proposal: Proposal, now: float) -> None:
        """Proposes it in the next slot. The caller has seen that the window has room."""
        proposal.batch.origin.round = self._paxos.ballot.round
        self.open[self._paxos.propose(proposal.batch.SerializeToString(), now)] = proposal

    def end(self, proposal_id: ProposalId) -> Proposal:
        """Takes out a proposal whose slot is decided, or that is lost."""
        return self.open.pop(proposal_id)

    def end_decided(self, decided: Iterable[DecidedValue]) -> None:
        """Takes out those that were proposed here, where nobody wants to know what became of them."""
        for one in decided:
            if one.proposal_id is not None:
                self.end(one.proposal_id)

    def end_lost(self, lost: list[ProposalId]) -> None:
        """Takes them out. Their entries wait again already: proposals are lost only after the leader has changed."""
        for proposal_id in lost:
            self.end(proposal_id)
        lost.clear()

    def send_again(self) -> None:
        """The leader has changed, and what was in flight may be lost: its entries wait to be sent again.

        The proposals themselves stay here until the core has said what became of each.
        """
        self._writes.resend(self.open.values())
