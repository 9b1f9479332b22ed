"""A simulated node across restarts: its disk, its clock and its current incarnation (one run from start to crash)."""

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
from kvstore.sim.engine.instrumented import InstrumentedStore
from kvstore.sim.engine.network import Network, Packet
from kvstore.sim.engine.node import Incarnation, ProcessSettings
from kvstore.sim.engine.scheduler import Clock, Scheduler
from kvstore.sim.engine.state_file import StateFile
from kvstore.sim.linearizability.history import Failed, Unknown
from kvstore.sim.workloads.watchers import WatchServer

_INBOX_MAX: Final = 2000  # queued inputs at which packets are dropped


class ProcessState(enum.Enum):
    """The operating system's view of a process."""

    RUNNING = "running"
    PAUSED = "paused"
    DOWN = "down"


class Process:
    """A node that can be started, killed and paused. Inputs to a stopped node are dropped.

    `fetch_snapshot(to, source)` requests a snapshot, which arrives through `receive_snapshot`.
    """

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

    # Lifecycle

    def start(self) -> None:
        """Start a new incarnation from the contents of the disk."""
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
            consensus=self._consensus,
            state_checker=self._states,
            trace=self._trace,
            rng=Random(self._rng.getrandbits(64)),  # noqa: S311
            watch_rng=self._watch_rng,
            kill=self.kill,
            fetch_snapshot=lambda source: self._fetch_snapshot(self.node_id, source),
            intercept=self.intercept,
        )
        recovered = incarnation.recovered
        self._states.check_log_start(self.node_id, recovered.first_slot, applied_end=applied_end)
        self._consensus.on_start(self.node_id, promised=recovered.promised, decided_end=recovered.decided_end)
        self._trace.emit(
            ProcessStarted(
                self._scheduler.now,
                self.node_id,
                incarnation.log.identity.incarnation,
                recovered.promised,
                recovered.decided_end,
            )
        )
        self._network.reconnect()
        incarnation.wake()

    def kill(self, reason: str, *, power_lost: bool = False) -> None:
        """Crash the process if it is up. With `power_lost`, unsynced data may be lost too."""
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
        if not power_lost:  # After a power loss, clients see no connection reset.
            incarnation.handler.process_ended()
            for call in lock_calls:
                call.respond(Unknown("the node's process ended"))

    def intercept(self, _step: Step, /) -> bool:
        """Let a subclass observe a step before it is performed; returning True marks the step as handled."""
        return False

    def cancel_tasks(self) -> None:
        """Cancel background tasks at the end of a run."""
        if self._incarnation is not None:
            self._incarnation.locks.end()

    def kill_at(self, point: str, hits: int, *, then: Callable[[], None]) -> None:
        """Crash when the failpoint `point` has been reached `hits` times, and then call `then`."""
        self._current.failpoint.arm(point, hits, then)

    def disarm_failpoint(self) -> None:
        """Cancel `kill_at`."""
        if self._incarnation is not None:
            self._incarnation.failpoint.disarm()

    def pause(self) -> None:
        """Suspend the process, like SIGSTOP. Time passes and its inbox fills."""
        if self._incarnation is not None and not self._incarnation.is_paused:
            self._incarnation.is_paused = True
            self._trace.emit(ProcessPaused(self._scheduler.now, self.node_id))

    def resume(self) -> None:
        """Continue the process, like SIGCONT."""
        if self._incarnation is not None and self._incarnation.is_paused:
            self._trace.emit(ProcessResumed(self._scheduler.now, self.node_id))
            self._incarnation.resume()

    def set_clock_rate(self, rate: float) -> None:
        """Make the node's clock count `rate` seconds per true second."""
        self.clock.set_rate(rate)
        self._clock_changed()

    def jump_clock(self, seconds: float) -> None:
        """Move the node's clock forward."""
        self.clock.jump(seconds)
        self._clock_changed()

    def _clock_changed(self) -> None:
        if self._incarnation is not None:
            self._incarnation.wake()

    # Inspection

    @property
    def state(self) -> ProcessState:
        """Whether the process is running, paused or down."""
        if self._incarnation is None:
            return ProcessState.DOWN
        return ProcessState.PAUSED if self._incarnation.is_paused else ProcessState.RUNNING

    @property
    def is_up(self) -> bool:
        """Whether the process is running or paused."""
        return self._incarnation is not None

    @property
    def replica(self) -> Replica:
        """The current incarnation's replica."""
        return self._current.replica

    @property
    def paxos(self) -> Paxos:
        """The current incarnation's consensus core."""
        return self._current.paxos

    @property
    def store(self) -> InstrumentedStore:
        """The current incarnation's state machine."""
        return self._current.store

    @property
    def _current(self) -> Incarnation:
        assert self._incarnation is not None, f"node {self.node_id} is down"
        return self._incarnation

    def status(self) -> Status:
        """Return the status of the consensus core."""
        return self.paxos.status()

    @property
    def pending_requests(self) -> int:
        """The number of requests that the replica has accepted and not completed."""
        return 0 if self._incarnation is None else self._incarnation.handler.pending_requests

    # Inputs

    def deliver(self, packet: Packet) -> bool:
        """Put a packet in the inbox. Return False if the inbox is full."""
        incarnation = self._current
        if incarnation.inbox_size >= _INBOX_MAX:
            return False
        incarnation.post(packet)
        return True

    def shake_hands(self, other: "Process") -> bool:
        """Return whether both nodes accept each other. A rejected node restarts and resets its stale log."""
        for dialer, listener in ((self, other), (other, self)):
            handshake = dialer._current.handshaker.create(listener.node_id)  # noqa: SLF001
            rejection = listener._current.handshaker.verify(handshake)  # noqa: SLF001
            if rejection is not None:
                dialer.kill(f"handshake rejected by node {listener.node_id}")
                dialer.disk.mark_stale(rejection)
                dialer.start()
                return False
        return True

    def link_up(self, peer: NodeId) -> None:
        """Notify the replica that `peer` is connected."""
        if self.is_up:
            self._trace.emit(LinkUp(self._scheduler.now, self.node_id, peer))
            self.inject(lambda replica, _now: replica.link_up(peer))

    def link_lost(self, peer: NodeId) -> None:
        """Notify the replica that `peer` is disconnected."""
        if self.is_up:
            self._trace.emit(LinkLost(self._scheduler.now, self.node_id, peer))
            self.inject(lambda replica, now: replica.link_lost(peer, now))

    def commit_state(self) -> None:
        """Commit all applied slots, so that they survive a process crash."""
        if self._incarnation is not None:
            self._incarnation.store.commit()

    def committed_state(self) -> bytes:
        """Commit and return a snapshot of the state."""
        self.commit_state()
        return self._state_file.connection.serialize()

    def receive_snapshot(self, source: NodeId, content: bytes) -> None:
        """Queue a snapshot from `source` for installation."""
        incarnation = self._incarnation
        if incarnation is not None:
            incarnation.post(lambda now: incarnation.install(source, content, now))

    def transfer_leadership(self) -> None:
        """Start a leadership transfer if this node is the leader."""
        self.inject(lambda replica, now: replica.transfer_leadership(now))

    def propose_configuration(self, configuration: Configuration) -> None:
        """Propose a configuration if this node is the leader and its window is not full."""

        def propose(_replica: Replica, now: float) -> None:
            with contextlib.suppress(NotLeader, WindowFull):
                self.paxos.propose_configuration(configuration, now)

        self.inject(propose)

    def inject(self, action: Callable[[Replica, float], object]) -> None:
        """Call `action(replica, now)` in the next iteration."""
        incarnation = self._incarnation
        if incarnation is not None:
            replica = incarnation.replica
            incarnation.post(lambda now: action(replica, now))

    def call(self, call: Call) -> None:
        """Receive a client request."""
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
        """Run a watch stream operation between iterations. A paused process drops it."""
        if self._incarnation is not None and not self._incarnation.is_paused:
            server = self._incarnation.watch_server
            action(server)
            server.drain()

    def cancel(self, call: Call) -> None:
        """Receive a client's cancellation of a call."""
        incarnation = self._incarnation
        if incarnation is not None:
            handler = (
                incarnation.locks if isinstance(call.request, LockRequest | UnlockRequest) else incarnation.handler
            )
            incarnation.post(lambda _now: handler.cancel(call))
