"""How a process comes to life: from what its disk holds, the production objects, as the server assembles them.

One life of a node's process: the production replica in a loop that mirrors that of the server.

A turn is: take all that waits in the inbox, tick, perform the replica's steps in their order (``kvstore.server.node``).
It begins soon after something has come, or when the replica's next deadline has passed by the node's clock.

Where commits are *inline*, as in the server, the process stands still until the disk has the write. Where they
*overlap*, turns go on meanwhile: the core allows it, and several writes may be under way when the process dies.

A life that has ended does nothing more, whatever was still going to happen in it. What outlives it is the node's
(``kvstore.sim.engine.process``).
"""

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from random import Random
from typing import Final, assert_never

from kvproto.command_pb2 import CommandBatch

from kvstore.bootstrap import load_configurations, recover_replica
from kvstore.paxos.durability import DurableState, Write
from kvstore.paxos.effects import Effects
from kvstore.paxos.messages import Envelope
from kvstore.paxos.types import Configuration, NodeId, PaxosConfig, ReadId, Slot
from kvstore.replica.config import ReplicaConfig
from kvstore.replica.replica import Replica
from kvstore.replica.steps import (
    Commit,
    FetchSnapshot,
    LeadershipStep,
    ReadLog,
    Respond,
    Send,
    StateQuarantined,
    Step,
    TruncateLog,
)
from kvstore.sim.checkers.consensus import ConsensusJudge
from kvstore.sim.checkers.state import StateJudge
from kvstore.sim.engine.disk import SimulatedDisk
from kvstore.sim.engine.events import (
    AnyMessage,
    Decided,
    LeadershipChanged,
    SlotsApplied,
    SnapshotInstalled,
    TimerFired,
    Trace,
)
from kvstore.sim.engine.handshake import Greetings
from kvstore.sim.engine.network import InFlight, Network
from kvstore.sim.engine.scheduler import Clock, Scheduler, ServiceLoop
from kvstore.sim.engine.services import Desk, Services
from kvstore.sim.engine.state_file import StateFile, WatchedPaxos, WatchedStore, applied_end_of
from kvstore.sim.faults import KillSwitch
from kvstore.sim.workloads.watchers import WatchDesk
from kvstore.state.results import Result
from kvstore.state.validation import Limits
from kvstore.storage.memory_log import MemoryAcceptorLog

__all__ = ["Booted", "Ears", "Life", "ProcessSettings", "boot"]


@dataclass(frozen=True, slots=True, kw_only=True)
class ProcessSettings:
    """What all processes of a run share; the node's ids are filled in."""

    paxos: PaxosConfig
    replica: ReplicaConfig
    limits: Limits
    inline_commits: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class Ears:
    """Who hears of what the production objects do; ``within_turn`` may raise, and the process dies there."""

    within_turn: Callable[[], None]
    on_apply: Callable[[int, CommandBatch | None, list[Result]], None]
    on_turn: Callable[[int, bytes], None]
    on_commit: Callable[[int, bytes], None]
    on_confirm: Callable[[ReadId], None]
    on_effects: Callable[[Effects], None]


@dataclass(frozen=True, slots=True, kw_only=True)
class Booted:
    log: MemoryAcceptorLog
    store: WatchedStore
    paxos: WatchedPaxos
    replica: Replica
    recovered: DurableState


def boot(
    *,
    settings: ProcessSettings,
    first: Configuration,
    disk: SimulatedDisk,
    state_file: StateFile,
    ears: Ears,
    rng: Random,
    now: float,
) -> Booted:
    log = disk.open()
    store = WatchedStore(
        state_file,
        settings.limits,
        within_turn=ears.within_turn,
        on_apply=ears.on_apply,
        on_turn=ears.on_turn,
        on_commit=ears.on_commit,
    )
    built: list[tuple[WatchedPaxos, DurableState]] = []

    def make_paxos(config: PaxosConfig, durable: DurableState, *, rng: Random, now: float) -> WatchedPaxos:
        paxos = WatchedPaxos(config, durable, rng=rng, now=now, on_confirm=ears.on_confirm, on_effects=ears.on_effects)
        built.append((paxos, durable))
        return paxos

    replica = recover_replica(
        log,
        store,
        paxos_config=settings.paxos,
        replica_config=settings.replica,
        rng=rng,
        now=now,
        initial=first,
        make_paxos=make_paxos,
    )
    ((paxos, recovered),) = built
    return Booted(log=log, store=store, paxos=paxos, replica=replica, recovered=recovered)


_LOG_PAGE_BYTES_MAX: Final = 1 << 20
_WAKE_S: Final = 1e-4
_DEADLINE_SLACK_S: Final = 1e-6


class _Killed(BaseException):
    """The process dies at a named point."""


class Life:
    def __init__(
        self,
        node_id: NodeId,
        *,
        settings: ProcessSettings,
        first: Configuration,
        scheduler: Scheduler,
        clock: Clock,
        network: Network,
        disk: SimulatedDisk,
        state_file: StateFile,
        applied_end: Slot,
        consensus: ConsensusJudge,
        state_judge: StateJudge,
        trace: Trace,
        rng: Random,
        watch_rng: Random,
        die: Callable[[str], None],
        on_behind: Callable[[NodeId], None],
        intercept: Callable[[Step], bool],
    ) -> None:
        """It begins with what the disk and the state file hold; nothing happens before ``wake``.

        ``die``: asks the node to end this life, and says why. ``on_behind``: that it needs the state of another one.
        ``intercept``: sees each step first, and returns True if it has handled the step itself.
        """
        self._node_id = node_id
        self._inline_commits = settings.inline_commits
        self._scheduler = scheduler
        self._clock = clock
        self._network = network
        self._disk = disk
        self._consensus = consensus
        self._states = state_judge
        self._trace = trace
        self._die = die
        self._on_behind = on_behind
        self._intercept = intercept
        self._applied_from = applied_end
        self.booted = booted = boot(
            settings=settings,
            first=first,
            disk=disk,
            state_file=state_file,
            ears=Ears(
                within_turn=lambda: self._pass_point("apply.middle"),
                on_apply=lambda slot, batch, results: state_judge.applies(node_id, Slot(slot), batch, results),
                on_turn=self._on_turn_applied,
                on_commit=lambda end, digest: state_judge.commits(node_id, applied_end=end, state_hash=digest),
                on_confirm=self._on_confirm,
                on_effects=self._on_effects,
            ),
            rng=rng,
            now=clock.now(),
        )
        self._replica = booted.replica
        self.desk = Desk(node_id, booted.replica, booted.store, state_judge)
        self.watch_desk = WatchDesk(node_id, booted.store, watch_rng)
        loop = ServiceLoop(scheduler, clock, self.post)
        self.services = Services(node_id, booted.store, self.desk, loop, self.post)
        self.greetings = Greetings(booted.log)
        self.kill_switch = KillSwitch()
        self._ended = False
        self._paused = False
        self._inbox: deque[InFlight | Callable[[float], None]] = deque()
        self._steps: Iterator[Step] | None = None
        self._continuation: Callable[[], None] | None = None
        self._blocked = False
        self._turn_is_due = False
        self._alarm = 0
        self._causes: tuple[int, ...] = ()

    @property
    def is_paused(self) -> bool:
        return self._paused

    @property
    def waiting(self) -> int:
        """How much is in the inbox."""
        return len(self._inbox)

    def post(self, one: InFlight | Callable[[float], None]) -> None:
        """Something comes, and a turn will take it: a message, or what is to be done at a time of the clock."""
        if isinstance(one, InFlight) and self._replica.is_redundant(one.message):
            return
        self._inbox.append(one)
        self.wake()

    def pause(self) -> None:
        """Nothing happens in it; what comes waits."""
        self._paused = True

    def resume(self) -> None:
        self._paused = False
        if self._continuation is not None:
            continuation, self._continuation = self._continuation, None
            continuation()
        self._turn_is_due = False
        self.wake()

    def end(self) -> None:
        self._ended = True
        self.services.end()

    def install(self, source: NodeId, content: bytes, now: float) -> None:
        """An input: the state of ``source``, which may be of use."""
        store = self.booted.store
        if self._replica.has_unapplied_slots or applied_end_of(content) <= store.applied_end:
            return
        store.install(content)
        end = self._applied_from = Slot(store.applied_end)
        self._consensus.installs(self._node_id, end)
        self._states.installs(self._node_id, applied_end=end, state_hash=store.state_hash)
        self._trace.emit(SnapshotInstalled(self._scheduler.now, self._node_id, source, end))
        self._replica.on_snapshot_installed(load_configurations(store), now)

    # The loop

    def run_turn(self, *, inline_commits: bool) -> None:
        """Run a turn now, for scripts that drive the node without the scheduler.

        Args:
            inline_commits: Whether the node blocks on disk writes from now on.
        """
        self._inline_commits = inline_commits
        self._turn()

    def wake(self) -> None:
        """A turn will take place soon, if one can."""
        if self._turn_is_due or not self._can_turn:
            return
        self._turn_is_due = True
        self._scheduler.after(_WAKE_S, self._turn)

    @property
    def _can_turn(self) -> bool:
        return not (self._ended or self._paused or self._blocked)

    def _set_alarm(self, deadline: float) -> None:
        self._alarm += 1
        alarm = self._alarm
        wait_s = self._clock.true_seconds_until(deadline)
        self._scheduler.after(wait_s + _DEADLINE_SLACK_S, lambda: self._ring(alarm))

    def _ring(self, alarm: int) -> None:
        if alarm == self._alarm and not self._turn_is_due:
            self._turn()

    def _turn(self) -> None:
        if not self._can_turn:
            return
        self._turn_is_due = False
        self._alarm += 1
        now = self._clock.now()
        if not self._inbox:
            self._trace.emit(TimerFired(self._scheduler.now, self._node_id))
        causes: list[int] = []
        while self._inbox:
            one = self._inbox.popleft()
            if isinstance(one, InFlight):
                causes.append(one.number)
                self._consensus.takes(self._node_id, one.sender, one.message)
                self._replica.receive(one.sender, one.message, now)
            else:
                one(now)
        self._causes = tuple(causes)
        self._steps = self._replica.run_iteration(now)
        self._go_on()

    def _go_on(self) -> None:
        """Performs the turn's remaining steps, until it ends or waits for the disk."""
        assert self._steps is not None
        try:
            for step in self._steps:
                if not self._intercept(step):
                    self._perform(step)
                if self._blocked or self._ended:
                    return
        except _Killed:
            return
        self._steps = None
        self.watch_desk.turn_ended()
        self.services.turn_ended()
        self.booted.paxos.check_invariants()
        deadline = self._replica.next_deadline()
        if self._inbox or deadline <= self._clock.now():
            self.wake()
        else:
            self._set_alarm(deadline)

    def _perform(self, step: Step) -> None:
        match step:
            case Send(messages):
                self._send(messages)
            case Commit(write):
                self._commit(write)
            case ReadLog(read):
                entries = self.booted.log.read_decided(read.start, read.end, bytes_max=_LOG_PAGE_BYTES_MAX)
                self._send([self._replica.log_page(read, entries)])
            case Respond(answers):
                self._pass_point("apply.after")
                for answer in answers:
                    self.desk.perform(answer)
            case LeadershipStep(change):
                self._trace.emit(
                    LeadershipChanged(self._scheduler.now, self._node_id, change.role, change.leader, change.ballot)
                )
            case TruncateLog(first_slot):
                self._pass_point("cut.before")
                self._disk.cut(first_slot)
            case FetchSnapshot(source):
                self._on_behind(source)
            case StateQuarantined(why):
                raise AssertionError(f"nobody damages states here: {why}")
            case _:
                assert_never(step)

    def _send(self, messages: Sequence[Envelope[AnyMessage]]) -> None:
        self._pass_point("send.before")
        for envelope in messages:
            self._consensus.lets_out(self._node_id, envelope.message)
            self._network.send(self._node_id, envelope.to, envelope.message, causes=self._causes)
            self._pass_point("send.middle")
        self._pass_point("send.after")

    def _commit(self, write: Write) -> None:
        self._pass_point("commit.before")
        self._blocked = self._inline_commits
        if not self._disk.commit(write, then=lambda: self._persisted(write)):
            self._die("its disk failed")

    def _persisted(self, write: Write) -> None:
        if not self._blocked:
            self.post(lambda now: self._replica.on_persisted(write.write_id, now))
            return
        if self._paused:
            self._continuation = lambda: self._persisted(write)
            return
        self._blocked = False
        try:
            self._pass_point("commit.after")
        except _Killed:
            return
        self._replica.on_persisted(write.write_id, self._clock.now())
        self._go_on()

    def _pass_point(self, point: str) -> None:
        then = self.kill_switch.passes(point)
        if then is not None:
            self._die(f"at {point}")
            then()
            raise _Killed

    # What comes out

    def _on_effects(self, effects: Effects) -> None:
        decided_before = self._consensus.decided_end_of(self._node_id)
        for decided in effects.decided:
            self._consensus.decides(self._node_id, decided)
            self._trace.emit(Decided(self._scheduler.now, self._node_id, decided.slot, decided.value))
        for ready in effects.reads_ready:
            self._consensus.read_is_ready(self._node_id, ready, decided_before=decided_before)
            self._states.is_confirmed(self._node_id, ready.read_id)

    def _on_confirm(self, read_id: ReadId) -> None:
        self._consensus.asks_to_confirm(self._node_id, read_id)
        self._states.asks_to_confirm(self._node_id, read_id)

    def _on_turn_applied(self, applied_end: int, state_hash: bytes) -> None:
        self._states.ends_turn(self._node_id, applied_end=applied_end, state_hash=state_hash)
        start, self._applied_from = self._applied_from, Slot(applied_end)
        if start < applied_end:
            self._trace.emit(SlotsApplied(self._scheduler.now, self._node_id, start, Slot(applied_end), state_hash))
