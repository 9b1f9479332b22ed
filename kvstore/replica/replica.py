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
from kvstore.replica.corruption import CorruptionCheck, corrupt_alarm_entry
from kvstore.replica.leases import LeaseManager, LeaseRequests
from kvstore.replica.linearizable_reads import LinearizableReads
from kvstore.replica.log_truncation import LogRetention
from kvstore.replica.maintenance import MaintenanceScheduler
from kvstore.replica.messages import (
    Forward,
    ForwardRejected,
    LeaseTtl,
    LeaseTtlReply,
    ReadIndex,
    ReadIndexReply,
    ReplicaMessage,
    StateDigest,
)
from kvstore.replica.node_session import NodeSession
from kvstore.replica.router import Router
from kvstore.replica.steps import (
    Commit,
    FetchSnapshot,
    Iteration,
    LeadershipStep,
    ReadAllowed,
    ReadLog,
    Respond,
    Send,
    SessionReady,
    SessionResults,
    StateQuarantined,
    Step,
    TruncateLog,
)
from kvstore.replica.writes import Overloaded, Proposals, WritePipeline
from kvstore.state.apply import decode_batch
from kvstore.state.errors import StateCorrupt
from kvstore.state.store import Store

__all__ = ["Replica", "_Quarantine"]


class _Quarantine:
    """``why`` the state must not be used; None as long as it may."""

    def __init__(self, node_id: NodeId, writes: WritePipeline, proposals: Proposals, router: Router) -> None:
        self._writes = writes
        self._proposals = proposals
        self._router = router
        self._alarm = corrupt_alarm_entry(node_id)
        self._is_reported = False
        self._alarm_decided = False
        self.reason: StateCorrupt | None = None

    def enter(self, reason: StateCorrupt) -> None:
        """From now on the state is not used, because of ``why``. If that is so already, nothing changes."""
        if self.reason is None:
            self.reason = reason
            self._writes.propose(self._alarm)

    @property
    def is_due(self) -> bool:
        """Whether ``end_turn`` has something to say though nothing comes in."""
        return not self._is_reported

    def end_iteration(self, iteration: Iteration, now: float) -> Iterator[Step]:
        """Ends a turn without applying anything or answering anybody. The steps tell the node why."""
        assert self.reason is not None, "the state may be used"
        decided = iteration.take_decided()
        self._proposals.discard_decided(decided)
        if not self._is_reported:
            self._is_reported = True
            yield StateQuarantined(self.reason, alarm_decided=False)
        if not self._alarm_decided and any(map(self._has_alarm, decided)):
            self._alarm_decided = True
            yield StateQuarantined(self.reason, alarm_decided=True)
        leadership = iteration.take_leadership()
        if leadership is not None:
            self._proposals.requeue_all()
            self._router.on_leadership_changed(now)
            yield LeadershipStep(leadership)
        self._proposals.discard_lost(iteration.lost_proposals)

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
        self.writes = WritePipeline(
            config.node_id,
            config.incarnation,
            pending_max=config.pending_max,
            entries_max=config.batch_entries_max,
            bytes_max=config.batch_bytes_max,
            resend_s=config.resend_s,
        )
        self._node_session = NodeSession(
            self.writes, window=store.limits.responses_per_session_max, pending_max=config.unary_max
        )
        self._reads = LinearizableReads(config.incarnation, pending_max=config.pending_max)
        self._maintenance = MaintenanceScheduler(
            store,
            LogRetention(
                slots_max=config.log_slots_max,
                bytes_max=config.log_bytes_max,
                first_slot=paxos.status().first_slot,
                end=Slot(store.applied_end),
                log_bytes=log_bytes,
            ),
            node_id=config.node_id,
            session_ttl_s=config.session_ttl_s,
            history=config.history,
            quota_bytes=config.quota_bytes,
        )
        questions = LeaseRequests(config.incarnation, pending_max=config.pending_max)
        drift = paxos.clock_drift_max
        self._proposals = Proposals(paxos, self.writes, requests_max=config.batch_entries_max)
        self._corruption_check = CorruptionCheck(
            config.node_id, paxos, store, send=self._send, write=self._write_internal
        )
        self._applier = Applier(
            paxos,
            store,
            self.writes,
            self._proposals,
            self._corruption_check,
            config=config,
            encode_configurations=encode_configurations,
        )
        self._leases = LeaseManager(
            config.node_id, store, self._reads, questions, self._send, applier=self._applier, clock_drift_max=drift
        )
        self._router = Router(
            config,
            paxos,
            writes=self.writes,
            proposals=self._proposals,
            applier=self._applier,
            reads=self._reads,
            leases=self._leases,
            maintenance=self._maintenance,
            send=self._send,
        )
        self._quarantine = _Quarantine(config.node_id, self.writes, self._proposals, self._router)
        self._now = -inf
        self._iteration = Iteration()

    # Inputs

    def receive(self, sender: NodeId, message: Message | ReplicaMessage, now: float) -> None:
        """A message from another node, in whatever order and however often the network brings it."""
        match message:
            case Forward() | ForwardRejected() | ReadIndex() | ReadIndexReply():
                self._router.receive(sender, message, now)
            case LeaseTtl():
                self._leases.receive(sender, message)
            case StateDigest():
                self._compare(sender, message)
            case LeaseTtlReply():
                self._leases.receive(sender, message)
                if not message.remaining_s:
                    self._router.back_off(now)
            case Accept() | Decided() if self._applier.is_full and self._quarantine.reason is None:
                pass  # dropped as if by the network; retransmission or catch-up brings these slots again
            case _:
                if isinstance(message, SnapshotOffer) and message.first_slot > self._paxos.status().decided_end:
                    self._iteration.snapshot_source = sender
                self._paxos.receive(sender, message, now)

    def is_redundant(self, message: Message | ReplicaMessage) -> bool:
        """Whether ``message`` need not be received any more. This may be asked at any time, also within a turn."""
        return isinstance(message, Accepted) and self._paxos.is_late(message)

    def write(self, entry: Entry) -> int:
        """A write of a client without a session. Answered or WriteFailed will name the ticket. Raises Overloaded."""
        return self._node_session.add(entry)

    def read(self) -> int:
        """A client's linearizable read: ReadAllowed will name the ticket once the local state may serve it (L7).

        Raises Overloaded.
        """
        return self._reads.add()

    def cancel_read(self, request_id: int) -> None:
        """The client gave up: the ticket of its ``read`` will not be answered."""
        self._reads.cancel(request_id)

    def keep_alive(self, lease_ids: Sequence[int]) -> int:
        """Renews leases. LeasesTold will name the ticket, once their TTLs have begun anew. Raises Overloaded."""
        return self._leases.ask(lease_ids, renew=True)

    def time_to_live(self, lease_id: int) -> int:
        """Asks how long a lease has left. LeasesTold will name the ticket. Raises Overloaded."""
        return self._leases.ask([lease_id], renew=False)

    def cancel_lease_request(self, request_id: int) -> None:
        """The client gave up: this ticket of ``keep_alive`` or ``time_to_live`` will not be answered."""
        self._leases.cancel(request_id)

    def cancel_write(self, request_id: int) -> bool:
        """The client gave up. True where the write was certainly not proposed and never will be."""
        return self._node_session.cancel(request_id)

    def on_persisted(self, write_id: WriteId, now: float) -> None:
        """The write of a Commit is on the disk. Unlike other inputs, this may come between two steps of a turn."""
        self._now = now
        self._paxos.on_persisted(write_id, now)

    @property
    def has_unapplied_slots(self) -> bool:
        """Whether the next turn has slots to apply: until then the store must keep its state (L6)."""
        return self._paxos.status().decided_end > self.store.applied_end

    def on_snapshot_installed(self, configurations: tuple[EffectiveConfiguration, ...], now: float) -> None:
        """Between turns, the store went on to another replica's state, under these configurations."""
        applied_end = Slot(self.store.applied_end)
        self._paxos.on_snapshot_installed(decided_end=applied_end, configurations=configurations, now=now)
        self._maintenance.retention.on_snapshot_installed(applied_end)
        self._corruption_check.reload_alarms()

    def pin_log(self, slot: Slot | None) -> None:
        """Keeps what follows ``slot`` for somebody who gets a snapshot that ends there; None: no longer."""
        self._maintenance.retention.pin(slot)

    def quarantine(self, reason: StateCorrupt) -> None:
        """The state is damaged: nothing is applied any more, and nobody answered. A second call changes nothing."""
        self._quarantine.enter(reason)

    @property
    def is_quarantined(self) -> bool:
        return self._quarantine.reason is not None

    def link_up(self, node_id: NodeId) -> None:
        """A connection to ``node_id`` was made. While it lasts, that node is asked if it leads."""
        self._router.link_up(node_id)

    def link_lost(self, node_id: NodeId, now: float) -> None:
        """The connection to ``node_id`` broke."""
        self._router.link_lost(node_id)
        self._paxos.on_link_lost(node_id, now)

    def transfer_leadership(self, now: float, *, to: NodeId | None = None) -> NodeId | None:
        """Asks ``to``, or else the likeliest successor, to lead; None where this node does not lead or nobody could."""
        successor = self._paxos.best_successor()
        if successor is not None:
            successor = to or successor
            self._paxos.transfer_leadership(successor, now)
        return successor

    # The turn

    def run_iteration(self, now: float) -> Iterator[Step]:
        """One turn. The steps must be performed in their order; inputs wait until the turn has ended."""
        iteration = self._iteration
        self._paxos.tick(now)
        try:
            if self._quarantine.reason is None:
                self._node_session.submit()
                self._router.dispatch(now)
            else:
                self._router.flush_writes(now)
            write = self._drain()
            while iteration.messages or write is not None:
                if iteration.messages:
                    messages, iteration.messages = iteration.messages, []
                    yield Send(messages)
                if write is not None:
                    yield Commit(write)
                    write = self._drain()
            now = max(now, self._now)  # the disk may have taken its time
            if iteration.log_reads:
                log_reads, iteration.log_reads = iteration.log_reads, []
                for log_read in log_reads:
                    yield ReadLog(log_read)
            yield from (
                self._apply_and_respond(now)
                if self._quarantine.reason is None
                else self._quarantine.end_iteration(iteration, now)
            )
        except StateCorrupt as error:
            self.quarantine(error)

    def _apply_and_respond(self, now: float) -> Iterator[Step]:
        """The part of a turn in which slots are applied and clients answered. Raises StateDamaged."""
        iteration = self._iteration
        if iteration.snapshot_source is not None:
            source, iteration.snapshot_source = iteration.snapshot_source, None
            yield FetchSnapshot(source)
        decided = iteration.take_decided()
        has_slots = bool(decided) or self._applier.is_behind
        if has_slots:
            self._apply(decided, now)
        leadership = iteration.take_leadership()
        if leadership is not None:
            self._proposals.requeue_all()
            self._leases.on_leadership_changed(leadership, now)
        if iteration.lost_proposals:
            self._proposals.discard_lost(iteration.lost_proposals)
        self._collect_responses(now)
        if iteration.responses:
            responses, iteration.responses = iteration.responses, []
            yield Respond(responses)
        if leadership is not None:
            self._router.on_leadership_changed(now)
            self._maintenance.on_leadership_lost()
            yield LeadershipStep(leadership)
        if self.store.is_applying:
            return  # commits, checkpoints and sweeps happen between slots
        first_slot = self._maintenance.prepare_truncation()
        if first_slot is not None and first_slot > self._paxos.status().first_slot:
            yield TruncateLog(first_slot)
            self._paxos.on_log_truncated(first_slot=first_slot)
        if has_slots or now >= self._maintenance.next_deadline():
            alarm = self._maintenance.run_due(now)
            if alarm is not None:
                self._write_internal(alarm)
        if now >= self._corruption_check.recheck_at:
            self._corruption_check.recheck(now)

    def next_deadline(self) -> float:
        """When to run the next turn at the latest, if nothing comes in before; −inf: at once."""
        if self._quarantine.reason is not None:
            return -inf if self._quarantine.is_due else min(self._paxos.next_deadline(), self.writes.next_resend())
        if self._iteration.messages or self._node_session.is_due or self._applier.is_behind:
            return -inf
        return min(
            self._router.next_deadline(),
            self._paxos.next_deadline(),
            self._maintenance.next_deadline(),
            self._corruption_check.recheck_at,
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
        iteration = self._iteration
        iteration.messages += effects.messages
        iteration.log_reads += effects.log_reads
        iteration.decided += effects.decided
        iteration.lost_proposals += effects.proposals_lost
        iteration.leadership = effects.leadership_change or iteration.leadership
        self._router.resolve_reads(effects)
        return effects.write

    def _compare(self, sender: NodeId, digest: StateDigest) -> None:
        if self._quarantine.reason is None:
            try:
                self._corruption_check.receive(sender, digest)
            except StateCorrupt as error:
                self.quarantine(error)

    def _collect_responses(self, now: float) -> None:
        responses = self._iteration.responses
        allowed = self._reads.take_allowed(Slot(self.store.applied_end))
        responses += [ReadAllowed(request_id) for request_id in allowed if not self._leases.claim_read(request_id)]
        responses += self._leases.take_results(now)
        for number, session in self.writes.take_new_sessions():
            if not self._node_session.claim_session(number, session):
                responses.append(SessionReady(number, session))
        for session, results in self.writes.take_results():
            if self._node_session.owns(session):
                responses += self._node_session.to_responses(session, results)
            else:
                responses.append(SessionResults(session, results))

    def _apply(self, decided: Sequence[DecidedValue], now: float) -> None:
        others_wait = self._applier.enqueue(decided)
        size_bytes = self._applier.apply()
        self._maintenance.on_applied(now, size_bytes=size_bytes)
        self._leases.on_applied(now)
        if others_wait:
            self._paxos.announce_decided(now)

    def _write_internal(self, entry: Entry) -> None:
        """What this replica itself has to say to the cluster. Not now, where it is overloaded: it will come again."""
        with suppress(Overloaded):
            self._node_session.add(entry)

    def _send(self, to: NodeId, message: Message | ReplicaMessage) -> None:
        self._iteration.messages.append(Envelope(to, message))
