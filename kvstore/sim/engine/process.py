"""One node's process as others see it: it starts from what its disk holds, dies, is paused, and has a clock.

It can be killed, between turns or at a named point within one, and started again; it can be paused, while time passes
and its inbox fills; its clock may run fast or slow, or jump ahead. What goes on inside from its start to its death is
``kvstore.sim.engine.node``.
"""

import contextlib
import enum
from collections.abc import Callable
from random import Random
from typing import Final

from kvproto.etcd.lock_pb2 import LockRequest, UnlockRequest

from kvstore.paxos.core import Paxos
from kvstore.paxos.effects import Status
from kvstore.paxos.types import Configuration, NodeId, NotLeader, Slot, WindowFull
from kvstore.replica.replica import Replica
from kvstore.replica.steps import Step
from kvstore.sim.checkers.consensus import ConsensusChecker
from kvstore.sim.checkers.state import StateChecker
from kvstore.sim.engine.disk import SimulatedDisk
from kvstore.sim.engine.events import (
    Call,
    LinkLost,
    LinkUp,
    ProcessCrashed,
    ProcessPaused,
    ProcessResumed,
    ProcessStarted,
    Trace,
)
from kvstore.sim.engine.handshake import Handshaker
from kvstore.sim.engine.network import Network, Packet
from kvstore.sim.engine.node import Incarnation, ProcessSettings
from kvstore.sim.engine.scheduler import Clock, Scheduler
from kvstore.sim.engine.state_file import InstrumentedStore, StateFile
from kvstore.sim.linearizability.history import Failed, Unknown
from kvstore.sim.workloads.watchers import WatchServer

__all__ = ["Process", "ProcessState"]

_INBOX_MAX: Final = 2000


class ProcessState(enum.Enum):
    RUNNING = "running"
    PAUSED = "paused"
    DOWN = "down"


class Process:
    def __init__(
        self,
        node_id: NodeId,
        *,
        settings: ProcessSettings,
        initial: Configuration,
        scheduler: Scheduler,
        network: Network,
        disk: SimulatedDisk,
        state_file: StateFile,
        consensus: ConsensusChecker,
        state_checker: StateChecker,
        trace: Trace,
        rng: Random,
        watch_rng: Random,
        fetch_snapshot: Callable[[NodeId, NodeId], None],
    ) -> None:
        """``fetch_snapshot``: the first node needs the state of the second; ``receive_snapshot`` brings it."""
        self.node_id = node_id
        self.disk = disk
        self.clock = Clock(scheduler)
        self._settings = settings
        self._initial = initial
        self._scheduler = scheduler
        self._network = network
        self._state_file = state_file
        self._consensus = consensus
        self._states = state_checker
        self._trace = trace
        self._rng = rng
        self._watch_rng = watch_rng
        self._fetch_snapshot = fetch_snapshot
        self._power_lost = False
        self._incarnation: Incarnation | None = None

    # The life of a process

    def start(self) -> None:
        """A new process finds what its disk holds."""
        assert self.state is ProcessState.DOWN, f"node {self.node_id} is {self.state.value}"
        self.clock.reset(self._rng.uniform(0.0, 1000.0))
        applied_end, state_hash = self._state_file.read_progress(self._settings.limits)
        self._states.on_start(
            self.node_id,
            applied_end=applied_end,
            state_hash=state_hash,
            power_lost=self._power_lost,
            uncommitted_rows=self._state_file.uncommitted_rows(),
            exceeded_limits=self._state_file.exceeded_limits(self._settings.limits),
        )
        self._power_lost = False
        self._incarnation = incarnation = Incarnation(
            self.node_id,
            settings=self._settings,
            initial=self._initial,
            scheduler=self._scheduler,
            clock=self.clock,
            network=self._network,
            disk=self.disk,
            state_file=self._state_file,
            applied_end=Slot(applied_end),
            consensus=self._consensus,
            state_checker=self._states,
            trace=self._trace,
            rng=Random(self._rng.getrandbits(64)),  # noqa: S311  a seed, no secret
            watch_rng=self._watch_rng,
            kill=self.kill,
            fetch_snapshot=lambda source: self._fetch_snapshot(self.node_id, source),
            intercept=self.intercept,
        )
        recovered = incarnation.booted.recovered
        self._states.check_log_start(self.node_id, recovered.first_slot, applied_end=applied_end)
        self._consensus.on_start(self.node_id, promised=recovered.promised, decided_end=recovered.decided_end)
        self._trace.emit(
            ProcessStarted(
                self._scheduler.now,
                self.node_id,
                incarnation.booted.log.identity.incarnation,
                recovered.promised,
                recovered.decided_end,
            )
        )
        self._network.reconnect()
        incarnation.wake()

    def kill(self, reason: str, *, power_lost: bool = False) -> None:
        """The process is gone at once. With the power goes what the state's file had not synced; that may be all."""
        incarnation, self._incarnation = self._incarnation, None
        if incarnation is None:
            return
        lock_calls = incarnation.locks.calls
        incarnation.end()
        self.disk.crash(power_lost=power_lost)
        if power_lost:
            self._state_file.lose_power()
        else:
            self._state_file.crash()
        self._power_lost = power_lost
        applied_end, _ = self._state_file.read_progress(self._settings.limits)
        self._trace.emit(ProcessCrashed(self._scheduler.now, self.node_id, reason, Slot(applied_end)))
        self._network.process_ended(self.node_id, detected_after_s=None if power_lost else self._rng.uniform(0.0, 0.01))
        if not power_lost:  # else nobody is left to tell the clients
            incarnation.handler.process_ended()
            for call in lock_calls:
                call.respond(Unknown("the node's process ended"))

    def intercept(self, _step: Step, /) -> bool:
        """Let a subclass observe a step before it is performed; returning True marks the step as handled."""
        return False

    def cancel_tasks(self) -> None:
        """The run is over: nothing goes on in the background."""
        if self._incarnation is not None:
            self._incarnation.locks.end()

    def kill_at(self, point: str, hits: int, *, then: Callable[[], None]) -> None:
        """The process dies at the ``passages``-th passage (from 1) of a point; ``then`` is called after that."""
        self._current.failpoint.arm(point, hits, then)

    def disarm_failpoint(self) -> None:
        """Takes ``kill_at`` back."""
        if self._incarnation is not None:
            self._incarnation.failpoint.disarm()

    def pause(self) -> None:
        """SIGSTOP: nothing happens in it; what comes waits."""
        if self._incarnation is not None and not self._incarnation.is_paused:
            self._incarnation.pause()
            self._trace.emit(ProcessPaused(self._scheduler.now, self.node_id))

    def resume(self) -> None:
        """SIGCONT."""
        if self._incarnation is not None and self._incarnation.is_paused:
            self._trace.emit(ProcessResumed(self._scheduler.now, self.node_id))
            self._incarnation.resume()

    def set_clock_rate(self, rate: float) -> None:
        self.clock.set_rate(rate)
        self._clock_changed()

    def jump_clock(self, seconds: float) -> None:
        self.clock.jump(seconds)
        self._clock_changed()

    def _clock_changed(self) -> None:
        if self._incarnation is not None:
            self._incarnation.wake()

    # What a run looks at

    @property
    def state(self) -> ProcessState:
        if self._incarnation is None:
            return ProcessState.DOWN
        return ProcessState.PAUSED if self._incarnation.is_paused else ProcessState.RUNNING

    @property
    def is_up(self) -> bool:
        return self._incarnation is not None

    @property
    def replica(self) -> Replica:
        return self._current.booted.replica

    @property
    def paxos(self) -> Paxos:
        return self._current.booted.paxos

    @property
    def handshaker(self) -> Handshaker:
        return self._current.handshaker

    @property
    def store(self) -> InstrumentedStore:
        return self._current.booted.store

    @property
    def _current(self) -> Incarnation:
        assert self._incarnation is not None, f"node {self.node_id} is down"
        return self._incarnation

    def status(self) -> Status:
        return self.paxos.status()

    @property
    def pending_requests(self) -> int:
        """How many requests wait here that somebody has to settle."""
        return 0 if self._incarnation is None else self._incarnation.handler.pending_requests

    # Inputs

    def deliver(self, packet: Packet) -> bool:
        """A message reaches the inbox; False where that is full."""
        incarnation = self._current
        if incarnation.inbox_size >= _INBOX_MAX:
            return False
        incarnation.post(packet)
        return True

    def shake_hands(self, other: "Process") -> bool:
        """Whether the two listen to each other. Who is refused has an old log, and begins another one."""
        for dialer, listener in ((self, other), (other, self)):
            rejection = listener.handshaker.verify(dialer.handshaker.create(listener.node_id))
            if rejection is not None:
                dialer.kill(f"refused by node {listener.node_id}")
                dialer.disk.mark_stale(rejection)
                dialer.start()
                return False
        return True

    def link_up(self, peer: NodeId) -> None:
        if self.is_up:
            self._trace.emit(LinkUp(self._scheduler.now, self.node_id, peer))
            self.inject(lambda replica, _now: replica.link_up(peer))

    def link_lost(self, peer: NodeId) -> None:
        if self.is_up:
            self._trace.emit(LinkLost(self._scheduler.now, self.node_id, peer))
            self.inject(lambda replica, now: replica.link_lost(peer, now))

    def commit_state(self) -> None:
        """Everything applied is in the state's file: no end of the process takes it back."""
        if self._incarnation is not None:
            self._incarnation.booted.store.commit()

    def committed_state(self) -> bytes:
        """The whole state, as other nodes get it."""
        self.commit_state()
        return self._state_file.connection.serialize()

    def receive_snapshot(self, source: NodeId, content: bytes) -> None:
        """The state of ``source`` has come; the node goes on from it, unless it has caught up meanwhile."""
        incarnation = self._incarnation
        if incarnation is not None:
            incarnation.post(lambda now: incarnation.install(source, content, now))

    def transfer_leadership(self) -> None:
        """Asks the replica to hand its leadership over, if it leads."""
        self.inject(lambda replica, now: replica.transfer_leadership(now))

    def propose_configuration(self, configuration: Configuration) -> None:
        """Proposes it, if this node leads and has room for a proposal."""

        def propose(_replica: Replica, now: float) -> None:
            with contextlib.suppress(NotLeader, WindowFull):
                self.paxos.propose_configuration(configuration, now)

        self.inject(propose)

    def inject(self, action: Callable[[Replica, float], object]) -> None:
        """``act`` is an input like any other: it takes place with the next turn."""
        incarnation = self._incarnation
        if incarnation is not None:
            replica = incarnation.booted.replica
            incarnation.post(lambda now: _ignore(action(replica, now)))

    def call(self, call: Call) -> None:
        """A client's request arrives."""
        incarnation = self._incarnation
        if incarnation is None:
            call.respond(Failed("connection refused"))
            return
        handler, locks, request = incarnation.handler, incarnation.locks, call.request
        if isinstance(request, LockRequest | UnlockRequest):
            incarnation.post(lambda _now: locks.start(call, request))
            return
        handler.register(call)
        incarnation.post(lambda _now: handler.handle(call))

    def call_watch_server(self, action: Callable[[WatchServer], None]) -> None:
        """A client that watches says something. Streams are served between turns; a paused process hears nothing."""
        if self._incarnation is not None and not self._incarnation.is_paused:
            server = self._incarnation.watch_server
            action(server)
            server.drain()

    def cancel(self, call: Call) -> None:
        """The client has stopped waiting, and says so."""
        incarnation = self._incarnation
        if incarnation is not None:
            handler = (
                incarnation.locks if isinstance(call.request, LockRequest | UnlockRequest) else incarnation.handler
            )
            incarnation.post(lambda _now: handler.cancel(call))


def _ignore(_result: object) -> None:
    """An input has no result."""
