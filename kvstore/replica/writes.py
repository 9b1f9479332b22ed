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
    "Overloaded",
    "Proposal",
    "Proposals",
    "ReceivedForward",
    "RequestQueue",
    "Submission",
    "WritePipeline",
    "_mark_outcome_unknown",
    "_total_requests",
    "coalesce_puts",
    "count_requests",
]


class Submission(NamedTuple):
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
        return cls(entry, entry.session, entry.sequence, count_requests(entry), entry.ByteSize())


def count_requests(entry: Entry) -> int:
    return len(entry.put_batch.keys) if entry.HasField("put_batch") else 1


def coalesce_puts(entries: Iterable[Submission]) -> Iterator[Entry]:
    """The same requests, in the same order; neighbouring plain puts of a session as one entry."""
    puts: list[Entry] = []
    next_position = (0, 0)  # the session and the sequence that would go on with them
    for submission in entries:
        entry = submission.entry
        if puts and (submission[1:3] != next_position or entry.unanswered_from or not _is_plain(entry)):
            yield _merge_puts(puts)
            puts = []
        if puts or _is_plain(entry):
            puts.append(entry)
            next_position = (submission.session, submission.sequence + 1)
        else:
            yield entry
    if puts:
        yield _merge_puts(puts)


def _merge_puts(puts: list[Entry]) -> Entry:
    first = puts[0]
    if len(puts) == 1:
        return first
    merged = Entry(session=first.session, sequence=first.sequence, unanswered_from=first.unanswered_from)
    merged.put_batch.keys.extend([entry.put.key for entry in puts])
    merged.put_batch.values.extend([entry.put.value for entry in puts])
    return merged


def _is_plain(entry: Entry) -> bool:
    return bool(entry.session) and entry.HasField("put") and is_plain_put(entry.put)


def _mark_outcome_unknown(result: Result) -> Result:
    """The answer to what left more than once: where the session is gone, nobody knows of the first copy."""
    if isinstance(result, Rejection):
        return _mark_if_expired(result)
    if isinstance(result, PutBatchResult) and result.rejections:
        return replace(result, rejections={index: _mark_if_expired(item) for index, item in result.rejections.items()})
    return result


def _mark_if_expired(rejection: Rejection) -> Rejection:
    return replace(rejection, outcome_unknown=True) if rejection.session_expired else rejection


class _QueueItem(Protocol):
    @property
    def requests(self) -> int: ...

    @property
    def size_bytes(self) -> int: ...


Item = TypeVar("Item", bound=_QueueItem)


class RequestQueue(Generic[Item]):
    """``is_given_up`` tells of an item that its client no longer waits for it: then it never leaves."""

    def __init__(self, is_cancelled: Callable[[Item], bool] = lambda _: False) -> None:
        self._is_cancelled = is_cancelled
        self._items: deque[Item] = deque()
        self.requests = 0
        """In all items together. Those given up count until ``take`` comes upon them, or ``sweep``."""

    def add(self, items: Sequence[Item]) -> None:
        """They wait behind all others."""
        self._items.extend(items)
        self.requests += _total_requests(items)

    def put_back(self, items: Sequence[Item]) -> None:
        """They left before and have to leave again: in the same order, and before all others."""
        self._items.extendleft(reversed(items))
        self.requests += _total_requests(items)

    def take(self, *, requests_max: int, bytes_max: int, at_least_one: bool) -> list[Item]:
        """As many items from the head as both limits allow; ``at_least_one``: the first one, however large it is."""
        taken: list[Item] = []
        requests = size_bytes = 0
        while self._items:
            item = self._items.popleft()
            if not self._is_cancelled(item):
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

    def purge_cancelled(self) -> None:
        """Drops what is given up, wherever it is in the queue."""
        self._items = deque(item for item in self._items if not self._is_cancelled(item))
        self.requests = _total_requests(self._items)


def _total_requests(items: Iterable[_QueueItem]) -> int:
    """The requests in all of them."""
    return sum([item.requests for item in items])


_CANCELLED_MAX = 1024


class Overloaded(Exception):
    """As many writes, reads or questions wait on this node as may. This one was not taken."""


@dataclass(slots=True)
class _AttachedSession:
    """A session whose requests come in through this node.

    ``pending`` has what somebody waits for, by sequence, that of a run being its first; those up to ``sent_end`` may
    have been proposed, those in ``resent`` more than once.
    """

    pending: dict[int, Submission] = field(default_factory=dict)
    sent_end: int = 0
    resent: set[int] = field(default_factory=set)
    results: list[tuple[int, Result]] = field(default_factory=list)


class _SentForward(NamedTuple):
    """Own entries on their way to the leader, and when they count as lost."""

    entries: list[Submission]
    resend_at: float


class ReceivedForward(NamedTuple):
    """What a follower asks this leader to propose."""

    sender: NodeId
    number: int
    batch: CommandBatch
    requests: int
    size_bytes: int

    @classmethod
    def of(cls, sender: NodeId, number: int, batch: CommandBatch) -> Self:
        return cls(sender, number, batch, sum(map(count_requests, batch.entries)), batch.ByteSize())


@dataclass(slots=True)
class Proposal:
    """A slot's worth. ``own`` are the entries of this node's clients, ``foreign`` tells whether there are others."""

    batch: CommandBatch
    requests: int
    local: list[Submission]
    has_forwarded: bool


class WritePipeline:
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
        self._node_id = node_id
        self._incarnation = incarnation
        self._pending_max = pending_max
        self._entries_max = entries_max
        self._bytes_max = bytes_max
        self._resend_s = resend_s
        self._next_batch = 1
        self._next_forward = (incarnation << 32) + 1
        self._next_open_request = 1
        self._attached: dict[int, _AttachedSession] = {}
        """The attached sessions, by their ids."""
        self._with_results: dict[int, _AttachedSession] = {}
        """The attached sessions that have answers for ``take_answers``."""
        self._open_requests: dict[int, Entry] = {}
        """Sessions that were asked for and are not open yet, by number."""
        self._new_sessions: list[tuple[int, int]] = []
        self._pending_count = 0
        """Requests of attached sessions that somebody waits for."""
        self._local: RequestQueue[Submission] = RequestQueue(self._is_cancelled)
        """Entries of this node and its clients that wait to leave."""
        self._received: RequestQueue[ReceivedForward] = RequestQueue()
        """What followers forwarded, to be proposed here."""
        self._forwards: dict[int, _SentForward] = {}
        """By the number of the message."""

    # In

    def attach(self, session: int) -> None:
        """From now on this node answers requests of the session that are submitted to it."""
        self._attached.setdefault(session, _AttachedSession())

    def detach(self, session: int) -> None:
        """Nobody waits here for answers of this session any more; what was sent may be applied all the same."""
        self._with_results.pop(session, None)
        attached = self._attached.pop(session, None)
        if attached is not None:
            self._pending_count -= _total_requests(attached.pending.values())
            self._purge_cancelled()

    def open_session(self, token_hash: bytes = b"") -> int:
        """Has a new session opened by the log. ``take_opened`` will have it, under the number that this returns."""
        number = self._next_open_request
        self._next_open_request += 1
        request = OpenSession(
            node_id=self._node_id, incarnation=self._incarnation, number=number, token_hash=token_hash
        )
        self._open_requests[number] = entry = Entry(open_session=request)
        self.propose(entry)
        return number

    def propose(self, entry: Entry) -> None:
        """An entry of no session, for which nobody waits: it may be lost, and it may be applied twice."""
        self._local.add([Submission.of(entry)])

    def submit(self, session: int, entries: Sequence[Entry]) -> None:
        """Takes requests of an attached session, in the order of their sequences. Raises Overloaded."""
        submissions = list(map(Submission.of, entries))
        if _total_requests(submissions) > self.capacity:
            raise Overloaded
        pending = self._attached[session].pending
        for submission in submissions:
            previous = pending.get(submission.sequence)
            self._pending_count += submission.requests - (previous.requests if previous is not None else 0)
            pending[submission.sequence] = submission
        self._local.add(submissions)

    def cancel(self, session: int, sequence: int) -> bool:
        """Nobody waits for this request any more. True where it was certainly not proposed, and never will be."""
        attached = self._attached.get(session)
        submission = attached.pending.pop(sequence, None) if attached is not None else None
        if attached is None or submission is None:
            return False
        self._pending_count -= submission.requests
        attached.resent.discard(sequence)
        self._purge_cancelled()
        return sequence > attached.sent_end

    def receive(self, forwarded: ReceivedForward) -> bool:
        """Takes what a follower forwarded to this leader. False where too much waits already.

        Where nothing waits it is taken however large it is: it would be refused for ever.
        """
        if self._received.requests and self._received.requests + forwarded.requests > self._pending_max:
            return False
        self._received.add([forwarded])
        return True

    # On the way

    @property
    def queued_count(self) -> int:
        """Requests that wait to be proposed or forwarded."""
        return self._local.requests + self._received.requests

    @property
    def sent_count(self) -> int:
        """Requests of this node's clients that were sent and have no answer: roughly, since some were given up."""
        return max(0, self._pending_count - self._local.requests)

    @property
    def capacity(self) -> int:
        """How many more requests ``submit`` takes now."""
        return max(0, self._pending_max - self._pending_count)

    def lowest_pending(self, session: int, *, default: int) -> int:
        """The lowest sequence of an attached session that is not answered; ``otherwise`` where all are."""
        return next(iter(self._attached[session].pending), default)

    def take_batch(self) -> Proposal | None:
        """What to propose in the next slot: forwarded entries and own ones, each in the order they came.

        Within both limits, but at least one entry or one forward, which stays whole. Own and forwarded ones take turns
        in going first, so that neither waits for the other to run dry.
        """
        proposal = Proposal(CommandBatch(), 0, [], has_forwarded=False)
        batch = proposal.batch
        forwarded_first = self._next_batch % 2 == 1
        for is_forwarded in (forwarded_first, not forwarded_first):
            requests_max = self._entries_max - proposal.requests
            bytes_max = self._bytes_max - (batch.ByteSize() if proposal.requests else 0)
            is_first = not proposal.requests
            if is_forwarded:
                taken = self._received.take(requests_max=requests_max, bytes_max=bytes_max, at_least_one=is_first)
                for forwarded in taken:
                    batch.entries.extend(forwarded.batch.entries)
                proposal.has_forwarded = bool(taken)
                proposal.requests += _total_requests(taken)
            else:
                proposal.local = self._take_local(requests_max, bytes_max, at_least_one=is_first)
                batch.entries.extend(coalesce_puts(proposal.local))
                proposal.requests += _total_requests(proposal.local)
        if not proposal.requests:
            return None
        return self._stamp_origin(proposal)

    def make_proposal(self, entry: Entry) -> Proposal:
        """A slot's worth of its own for an entry of the leader, which is not sent again if it is lost."""
        return self._stamp_origin(Proposal(CommandBatch(entries=[entry]), 1, [], has_forwarded=False))

    def take_forwards(self, now: float) -> Iterator[tuple[int, CommandBatch]]:
        """All own entries that wait, as (number, batch) for one Forward each."""
        while local := self._take_local(self._entries_max, self._bytes_max, at_least_one=True):
            number = self._next_forward
            self._next_forward += 1
            self._forwards[number] = _SentForward(local, now + self._resend_s)
            batch = CommandBatch()
            batch.entries.extend(coalesce_puts(local))
            yield number, batch

    def take_received(self) -> list[ReceivedForward]:
        """What others forwarded and this node will not propose, since it leads no more."""
        return self._received.take_all()

    # Again

    def requeue_forward(self, number: int) -> None:
        """The leader says that it proposed nothing of this forward."""
        forward = self._forwards.pop(number, None)
        if forward is not None:
            self._requeue(forward.entries)

    def resend(self, proposals: Iterable[Proposal]) -> None:
        """The leader may have lost what it was given: all entries without an answer wait to be sent again.

        That is what was forwarded, and what this node itself has ``proposed``.
        """
        sent = [proposal.local for proposal in proposals]
        sent += [forward.entries for forward in self._forwards.values()]
        self._forwards.clear()
        self._requeue(chain.from_iterable(sent))
        for local in sent:
            local.clear()  # what waits again is nobody else's to send

    def resend_overdue(self, now: float) -> None:
        """What was forwarded ``resend_s`` ago or before, and has no answer, waits to be sent again."""
        while self._forwards:
            number, forward = next(iter(self._forwards.items()))
            if forward.resend_at > now:
                return
            self.requeue_forward(number)

    def next_resend(self) -> float:
        """When ``resend_overdue`` has something to do."""
        return next(iter(self._forwards.values())).resend_at if self._forwards else inf

    # Out

    def on_applied(self, batch: CommandBatch, results: Sequence[Result]) -> None:
        """The batch was applied here: gathers the answers that somebody waits for."""
        if not self._pending_count and not self._open_requests:
            return
        attached_sessions = self._attached
        for entry, result in zip(batch.entries, results, strict=True):
            attached = attached_sessions.get(entry.session)
            if attached is None:
                if type(result) is SessionOpened:
                    self._complete_open(entry.open_session, result)
                continue
            submission = attached.pending.get(entry.sequence)
            if type(result) is not PutBatchResult or (submission and 1 < submission.requests == len(result.revisions)):
                self._complete(attached, submission, result)
                continue
            for sequence, put_result in enumerate(result.results(), start=entry.sequence):
                submission = attached.pending.get(sequence)
                # A run that left through another node before may have been cut there differently: ours will come.
                if submission is not None and submission.requests == 1:
                    self._complete(attached, submission, put_result)

    def take_results(self) -> Iterator[tuple[int, list[tuple[int, Result]]]]:
        """(session, its answers as (sequence, result)) since the last call."""
        for session, attached in self._with_results.items():
            results, attached.results = attached.results, []
            yield session, results
        self._with_results.clear()
        if not self._pending_count and not self._open_requests:
            self._forwards.clear()

    def take_new_sessions(self) -> list[tuple[int, int]]:
        """(number, session) since the last call."""
        opened, self._new_sessions = self._new_sessions, []
        return opened

    # Helpers

    def _stamp_origin(self, proposal: Proposal) -> Proposal:
        origin = proposal.batch.origin
        origin.node_id = self._node_id
        origin.incarnation = self._incarnation
        origin.limits_version = LIMITS_VERSION
        origin.number = self._next_batch
        self._next_batch += 1
        return proposal

    def _take_local(self, requests_max: int, bytes_max: int, *, at_least_one: bool) -> list[Submission]:
        """Own entries for a batch. From now on they may have been proposed."""
        taken = self._local.take(requests_max=requests_max, bytes_max=bytes_max, at_least_one=at_least_one)
        for submission in taken:
            if submission.session:
                attached = self._attached[submission.session]
                attached.sent_end = max(attached.sent_end, submission.sequence)
        return taken

    def _requeue(self, sent: Iterable[Submission]) -> None:
        """These may be lost. Those that somebody waits for are put back, to leave once more."""
        pending = [submission for submission in sent if self._is_pending(submission)]
        for submission in pending:
            if submission.session:
                self._attached[submission.session].resent.add(submission.sequence)
        self._local.put_back(pending)

    def _purge_cancelled(self) -> None:
        """Clients that try again and again while nobody leads leave nothing behind."""
        if self._local.requests > 2 * self._pending_count + _CANCELLED_MAX:
            self._local.purge_cancelled()

    def _is_pending(self, submission: Submission) -> bool:
        """Whether somebody waits for this very copy."""
        if not submission.session:
            return submission.entry.open_session.number in self._open_requests
        attached = self._attached.get(submission.session)
        return attached is not None and attached.pending.get(submission.sequence) is submission

    def _is_cancelled(self, submission: Submission) -> bool:
        """Whether somebody waited for it, and nobody does any more. Entries that nobody ever waits for still leave."""
        return not self._is_pending(submission) and (
            submission.session > 0 or submission.entry.HasField("open_session")
        )

    def _complete(self, attached: _AttachedSession, submission: Submission | None, result: Result) -> None:
        if submission is None:
            return
        sequence = submission.sequence
        del attached.pending[sequence]
        self._pending_count -= submission.requests
        if attached.resent and sequence in attached.resent:
            attached.resent.discard(sequence)
            result = _mark_outcome_unknown(result)
        attached.results.append((sequence, result))
        self._with_results[submission.session] = attached

    def _complete_open(self, request: OpenSession, opened: SessionOpened) -> None:
        is_ours = request.node_id == self._node_id and request.incarnation == self._incarnation
        if is_ours and self._open_requests.pop(request.number, None) is not None:
            self._new_sessions.append((request.number, opened.session))


class Proposals:
    """``requests_max``: a batch of so many requests is full, and does not wait for more."""

    def __init__(self, paxos: Paxos, writes: WritePipeline, *, requests_max: int) -> None:
        self._paxos = paxos
        self._writes = writes
        self._requests_max = requests_max
        self.in_flight: dict[ProposalId, Proposal] = {}
        """In flight, or lost without this node knowing it yet."""

    @property
    def next_is_due(self) -> bool:
        """Whether to propose now what waits, or to let it grow while what is in flight is on its way."""
        queued = self._writes.queued_count
        if not queued or not self._paxos.window_free:
            return False
        return queued >= min(sum([proposal.requests for proposal in self.in_flight.values()]), self._requests_max)

    def propose_queued(self, now: float) -> None:
        """Proposes what waits, in as many slots as are due."""
        while self.next_is_due and (proposal := self._writes.take_batch()) is not None:
            self.propose(proposal, now)

    def propose(self, proposal: Proposal, now: float) -> None:
        """Proposes it in the next slot. The caller has seen that the window has room."""
        proposal.batch.origin.round = self._paxos.ballot.round
        self.in_flight[self._paxos.propose(proposal.batch.SerializeToString(), now)] = proposal

    def pop(self, proposal_id: ProposalId) -> Proposal:
        """Takes out a proposal whose slot is decided, or that is lost."""
        return self.in_flight.pop(proposal_id)

    def discard_decided(self, decided: Iterable[DecidedValue]) -> None:
        """Takes out those that were proposed here, where nobody wants to know what became of them."""
        for item in decided:
            if item.proposal_id is not None:
                self.pop(item.proposal_id)

    def discard_lost(self, lost: list[ProposalId]) -> None:
        """Takes them out. Their entries wait again already: proposals are lost only after the leader has changed."""
        for proposal_id in lost:
            self.pop(proposal_id)
        lost.clear()

    def requeue_all(self) -> None:
        """The leader has changed, and what was in flight may be lost: its entries wait to be sent again.

        The proposals themselves stay here until the core has said what became of each.
        """
        self._writes.resend(self.in_flight.values())
