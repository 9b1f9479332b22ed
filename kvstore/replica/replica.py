"""What is left of a replica whose state must not be used any more.

It applies nothing and answers nobody. Consensus needs no state, so it goes on promising and voting, and leads until
somebody else does: the cluster misses nobody before the process ends. What it still has to say is the alarm CORRUPT,
so that all know why this node is away.

One replica: consensus, the state machine, and the order of a turn.

A turn is: propose what waits, drain the core, send, commit, apply, answer. It yields steps and the shell performs them
in that order; nothing here waits, so what can overlap does. Sending comes before the commit because everything that the
core lets out is safe to send already (L2), and the followers' disks then work while ours does. What the commit lets out
is sent before anything is applied: a leader waits for it. The simulator and the server drive this same class.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from math import inf

from kvproto.command_pb2 import Entry

from kvstore.paxos.core import Paxos
from kvstore.paxos.durability import EffectiveConfiguration, Write
from kvstore.paxos.effects import DecidedValue, LogRead, Status
from kvstore.paxos.messages import Accept, Accepted, Decided, DecidedEntry, Envelope, Message, SnapshotOffer
from kvstore.paxos.types import Ballot, NodeId, Payload, Slot, WriteId
from kvstore.replica.applier import Applier
from kvstore.replica.config import ReplicaConfig
from kvstore.replica.corruption import Comparison, corrupt
from kvstore.replica.leases import LeaseQuestions, Leases
from kvstore.replica.linearizable_reads import Reads
from kvstore.replica.log_truncation import Retention
from kvstore.replica.maintenance import Housekeeping
from kvstore.replica.messages import (
    Forward,
    ForwardRefused,
    LeaseTimes,
    LeaseTimesReply,
    ReadIndex,
    ReadIndexReply,
    ReplicaMessage,
    StateDigest,
)
from kvstore.replica.node_session import UnarySession
from kvstore.replica.router import Departures
from kvstore.replica.steps import (
    AnswerAll,
    Commit,
    CutLog,
    Fenced,
    FetchSnapshot,
    LeadershipStep,
    ReadAllowed,
    ReadLog,
    Send,
    SessionAnswers,
    SessionOpenedHere,
    Step,
    Turn,
)
from kvstore.replica.writes import Overloaded, Proposals, Writes
from kvstore.state.apply import decode_batch
from kvstore.state.errors import StateCorrupt
from kvstore.state.store import Store

__all__ = ["Fence", "Replica"]


class Fence:
    """``why`` the state must not be used; None as long as it may."""

    def __init__(self, node_id: NodeId, writes: Writes, proposals: Proposals, departures: Departures) -> None:
        self._writes = writes
        self._proposals = proposals
        self._departures = departures
        self._alarm = corrupt(node_id)
        self._is_told = False
        self._is_known = False
        self.why: StateCorrupt | None = None

    def put_up(self, why: StateCorrupt) -> None:
        """From now on the state is not used, because of ``why``. If that is so already, nothing changes."""
        if self.why is None:
            self.why = why
            self._writes.propose(self._alarm)

    @property
    def is_due(self) -> bool:
        """Whether ``end_turn`` has something to say though nothing comes in."""
        return not self._is_told

    def end_turn(self, turn: Turn, now: float) -> Iterator[Step]:
        """Ends a turn without applying anything or answering anybody. The steps tell the node why."""
        assert self.why is not None, "the state may be used"
        decided = turn.take_decided()
        self._proposals.end_decided(decided)
        if not self._is_told:
            self._is_told = True
            yield Fenced(self.why, is_known=False)
        if not self._is_known and any(map(self._has_alarm, decided)):
            self._is_known = True
            yield Fenced(self.why, is_known=True)
        leadership = turn.take_leadership()
        if leadership is not None:
            self._proposals.send_again()
            self._departures.leadership_changed(now)
            yield LeadershipStep(leadership)
        self._proposals.end_lost(turn.lost)

    def _has_alarm(self, decided: DecidedValue) -> bool:
        if not isinstance(decided.value, Payload):
            return False
        return any(entry.alarm == self._alarm.alarm for entry in decode_batch(decided.value.data).entries)


class Replica:
    """Whoever runs it tells it what happens, and performs the steps of one ``turn`` after another.

    Requests of clients are inputs that return a ticket or a number. The answer names it, in the step AnswerAll.
    Client sessions are opened, attached and fed through `writes`; SessionOpenedHere and SessionAnswers reply.
    ``encode_configurations`` turns what the log decided about membership into the bytes that the state keeps.
    ``log_bytes`` is how many bytes the log holds already.
    """

    def __init__(
        self,
        config: ReplicaConfig,
        paxos: Paxos,
        store: Store,
        *,
        encode_configurations: Callable[[Sequence[EffectiveConfiguration]], Sequence[tuple[int, bytes]]],
        log_bytes: int = 0,
    ) -> None:
        self._paxos = paxos
        self.store = store
        self.writes = Writes(
            config.node_id,
            config.incarnation,
            pending_max=config.pending_max,
            entries_max=config.batch_entries_max,
            bytes_max=config.batch_bytes_max,
            resend_s=config.resend_s,
        )
        self._unary = UnarySession(
            self.writes, window=store.limits.responses_per_session_max, waiting_max=config.unary_max
        )
        self._reads = Reads(config.incarnation, pending_max=config.pending_max)
        self._housekeeping = Housekeeping(
            store,
            Retention(
                slots_max=config.log_slots_max,
                bytes_max=config.log_bytes_max,
                first_slot=paxos.status().first_slot,
                end=Slot(store.applied_end),
                bytes_kept=log_bytes,
            ),
            node_id=config.node_id,
            session_ttl_s=config.session_ttl_s,
            history=config.history,
            quota_bytes=config.quota_bytes,
        )
        questions = LeaseQuestions(config.incarnation, pending_max=config.pending_max)
        drift = paxos.clock_drift_max
        self._proposals = Proposals(paxos, self.writes, requests_max=config.batch_entries_max)
        self._comparison = Comparison(config.node_id, paxos, store, send=self._send, write=self._write_own)
        self._applier = Applier(
            paxos,
            store,
            self.writes,
            self._proposals,
            self._comparison,
            config=config,
            encode_configurations=encode_configurations,
        )
        self._leases = Leases(
            config.node_id, store, self._reads, questions, self._send, applier=self._applier, clock_drift_max=drift
        )
        self._departures = Departures(
            config,
            paxos,
            writes=self.writes,
            proposals=self._proposals,
            applier=self._applier,
            reads=self._reads,
            leases=self._leases,
            housekeeping=self._housekeeping,
            send=self._send,
        )
        self._fence = Fence(config.node_id, self.writes, self._proposals, self._departures)
        self._now = -inf
        self._turn = Turn()

    # Inputs

    def receive(self, sender: NodeId, message: Message | ReplicaMessage, now: float) -> None:
        """A message from another node, in whatever order and however often the network brings it."""
        match message:
            case Forward() | ForwardRefused() | ReadIndex() | ReadIndexReply():
                self._departures.receive(sender, message, now)
            case LeaseTimes():
                self._leases.receive(sender, message)
            case StateDigest():
                self._compare(sender, message)
            case LeaseTimesReply():
                self._leases.receive(sender, message)
                if not message.left_s:
                    self._departures.refused(now)
            case Accept() | Decided() if self._applier.is_full and self._fence.why is None:
                pass  # dropped as if by the network; retransmission or catch-up brings these slots again
            case _:
                if isinstance(message, SnapshotOffer) and message.first_slot > self._paxos.status().decided_end:
                    self._turn.offered_by = sender
                self._paxos.receive(sender, message, now)

    def is_late(self, message: Message | ReplicaMessage) -> bool:
        """Whether ``message`` need not be received any more. This may be asked at any time, also within a turn."""
        return isinstance(message, Accepted) and self._paxos.is_late(message)

    def write(self, entry: Entry) -> int:
        """A write of a client without a session. Answered or WriteFailed will name the ticket. Raises Overloaded."""
        return self._unary.add(entry)

    def read(self) -> int:
        """A client's linearizable read: ReadAllowed will name the ticket once the local state may serve it (L7).

        Raises Overloaded.
        """
        return self._reads.add()

    def forget_read(self, ticket: int) -> None:
        """The client gave up: the ticket of its ``read`` will not be answered."""
        self._reads.forget(ticket)

    def keep_alive(self, lease_ids: Sequence[int]) -> int:
        """Renews leases. LeasesTold will name the ticket, once their TTLs have begun anew. Raises Overloaded."""
        return self._leases.ask(lease_ids, renew=True)

    def time_to_live(self, lease_id: int) -> int:
        """Asks how long a lease has left. LeasesTold will name the ticket. Raises Overloaded."""
        return self._leases.ask([lease_id], renew=False)

    def forget_leases(self, ticket: int) -> None:
        """The client gave up: this ticket of ``keep_alive`` or ``time_to_live`` will not be answered."""
        self._leases.forget(ticket)

    def forget_write(self, ticket: int) -> bool:
        """The client gave up. True where the write was certainly not proposed and never will be."""
        return self._unary.forget(ticket)

    def persisted(self, write_id: WriteId, now: float) -> None:
        """The write of a Commit is on the disk. Unlike other inputs, this may come between two steps of a turn."""
        self._now = now
        self._paxos.on_persisted(write_id, now)

    @property
    def has_decided(self) -> bool:
        """Whether the next turn has slots to apply: until then the store must keep its state (L6)."""
        return self._paxos.status().decided_end > self.store.applied_end

    def installed(self, configurations: tuple[EffectiveConfiguration, ...], now: float) -> None:
        """Between turns, the store went on to another replica's state, under these configurations."""
        applied_end = Slot(self.store.applied_end)
        self._paxos.on_snapshot_installed(decided_end=applied_end, configurations=configurations, now=now)
        self._housekeeping.retention.installed(applied_end)
        self._comparison.opened()

    def hold_log(self, slot: Slot | None) -> None:
        """Keeps what follows ``slot`` for somebody who gets a snapshot that ends there; None: no longer."""
        self._housekeeping.retention.hold(slot)

    def fence(self, why: StateCorrupt) -> None:
        """The state is damaged: nothing is applied any more, and nobody answered. A second call changes nothing."""
        self._fence.put_up(why)

    @property
    def is_fenced(self) -> bool:
        return self._fence.why is not None

    def link_up(self, node_id: NodeId) -> None:
        """A connection to ``node_id`` was made. While it lasts, that node is asked if it leads."""
        self._departures.link_up(node_id)

    def link_lost(self, node_id: NodeId, now: float) -> None:
        """The connection to ``node_id`` broke."""
        self._departures.link_lost(node_id)
        self._paxos.on_link_lost(node_id, now)

    def hand_over(self, now: float, *, to: NodeId | None = None) -> NodeId | None:
        """Asks ``to``, or else the likeliest successor, to lead; None where this node does not lead or nobody could."""
        successor = self._paxos.best_successor()
        if successor is not None:
            successor = to or successor
            self._paxos.transfer_leadership(successor, now)
        return successor

    # The turn

    def turn(self, now: float) -> Iterator[Step]:
        """One turn. The steps must be performed in their order; inputs wait until the turn has ended."""
        turn = self._turn
        self._paxos.tick(now)
        try:
            if self._fence.why is None:
                self._unary.submit()
                self._departures.start(now)
            else:
                self._departures.send_off(now)
            write = self._drain()
            while turn.messages or write is not None:
                if turn.messages:
                    messages, turn.messages = turn.messages, []
                    yield Send(messages)
                if write is not None:
                    yield Commit(write)
                    write = self._drain()
            now = max(now, self._now)  # the disk may have taken its time
            if turn.log_reads:
                log_reads, turn.log_reads = turn.log_reads, []
                for log_read in log_reads:
                    yield ReadLog(log_read)
            yield from self._use_state(now) if self._fence.why is None else self._fence.end_turn(turn, now)
        except StateCorrupt as error:
            self.fence(error)

    def _use_state(self, now: float) -> Iterator[Step]:
        """The part of a turn in which slots are applied and clients answered. Raises StateDamaged."""
        turn = self._turn
        if turn.offered_by is not None:
            source, turn.offered_by = turn.offered_by, None
            yield FetchSnapshot(source)
        decided = turn.take_decided()
        applies = bool(decided) or self._applier.is_behind
        if applies:
            self._apply(decided, now)
        leadership = turn.take_leadership()
        if leadership is not None:
            self._proposals.send_again()
            self._leases.leadership_changed(leadership, now)
        if turn.lost:
            self._proposals.end_lost(turn.lost)
        self._gather_answers(now)
        if turn.answers:
            answers, turn.answers = turn.answers, []
            yield AnswerAll(answers)
        if leadership is not None:
            self._departures.leadership_changed(now)
            self._housekeeping.lost_leadership()
            yield LeadershipStep(leadership)
        if self.store.is_applying:
            return  # commits, checkpoints and sweeps happen between slots
        first_slot = self._housekeeping.cut_due()
        if first_slot is not None and first_slot > self._paxos.status().first_slot:
            yield CutLog(first_slot)
            self._paxos.on_log_truncated(first_slot=first_slot)
        if applies or now >= self._housekeeping.next_deadline():
            alarm = self._housekeeping.work(now)
            if alarm is not None:
                self._write_own(alarm)
        if now >= self._comparison.ask_at:
            self._comparison.ask(now)

    def next_deadline(self) -> float:
        """When to run the next turn at the latest, if nothing comes in before; −inf: at once."""
        if self._fence.why is not None:
            return -inf if self._fence.is_due else min(self._paxos.next_deadline(), self.writes.next_resend())
        if self._turn.messages or self._unary.is_due or self._applier.is_behind:
            return -inf
        return min(
            self._departures.next_deadline(),
            self._paxos.next_deadline(),
            self._housekeeping.next_deadline(),
            self._comparison.ask_at,
        )

    @property
    def promised(self) -> Ballot:
        """The highest ballot whose promise is on this node's disk."""
        return self._paxos.promised

    def status(self) -> Status:
        return self._paxos.status()

    def configurations(self) -> tuple[EffectiveConfiguration, ...]:
        """Those that govern an undecided slot, in slot order."""
        return self._paxos.configurations()

    def log_page(self, read: LogRead, entries: tuple[DecidedEntry, ...]) -> Envelope[Decided]:
        """The answer to a ReadLog step: what the log had of the slots that were asked for."""
        return Envelope(read.requester, Decided(entries, self._paxos.status().decided_end))

    def _drain(self) -> Write | None:
        """Adds to the turn what the core wants done; returns what is to be committed."""
        effects = self._paxos.take_effects()
        turn = self._turn
        turn.messages += effects.messages
        turn.log_reads += effects.log_reads
        turn.decided += effects.decided
        turn.lost += effects.proposals_lost
        turn.leadership = effects.leadership_change or turn.leadership
        self._departures.settle_reads(effects)
        return effects.write

    def _compare(self, sender: NodeId, digest: StateDigest) -> None:
        if self._fence.why is None:
            try:
                self._comparison.hear(sender, digest)
            except StateCorrupt as error:
                self.fence(error)

    def _gather_answers(self, now: float) -> None:
        answers = self._turn.answers
        allowed = self._reads.take_allowed(Slot(self.store.applied_end))
        answers += [ReadAllowed(ticket) for ticket in allowed if not self._leases.may_answer(ticket)]
        answers += self._leases.settle(now)
        for number, session in self.writes.take_opened():
            if not self._unary.opened(number, session):
                answers.append(SessionOpenedHere(number, session))
        for session, answered in self.writes.take_answers():
            if self._unary.is_own(session):
                answers += self._unary.answered(session, answered)
            else:
                answers.append(SessionAnswers(session, answered))

    def _apply(self, decided: Sequence[DecidedValue], now: float) -> None:
        others_wait = self._applier.enqueue(decided)
        size_bytes = self._applier.apply()
        self._housekeeping.applied(now, size_bytes=size_bytes)
        self._leases.applied(now)
        if others_wait:
            self._paxos.announce_decided(now)

    def _write_own(self, entry: Entry) -> None:
        """What this replica itself has to say to the cluster. Not now, where it is overloaded: it will come again."""
        with suppress(Overloaded):
            self._unary.add(entry)

    def _send(self, to: NodeId, message: Message | ReplicaMessage) -> None:
        self._turn.messages.append(Envelope(to, message))
