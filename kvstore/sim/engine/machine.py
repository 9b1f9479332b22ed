"""A simulated machine: its disk, its clock and the node that runs on it, across restarts and replacements.

The node's process runs a loop, and each *iteration* handles the inputs queued in its inbox.

In `StateFile`, `StateChecker` and `state_hash`, *state* means the key-value database. `applied_end` and `decided_end`
are the first slots that are not yet applied and not yet decided.
"""

import enum
from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial
from random import Random
from typing import Final

from kvproto import paxos_pb2 as pb
from kvproto.etcd.lock_pb2 import LockRequest, UnlockRequest

from kvstore.membership.join import JoinFailed, make_join_reply, parse_join_request
from kvstore.paxos.core import Paxos
from kvstore.paxos.effects import Status
from kvstore.paxos.membership import Change, ChangeOutcome, reason_node_must_exit
from kvstore.paxos.types import AcceptorId, NodeId, Slot
from kvstore.recovery import SnapshotNeeded
from kvstore.replica.replica import Replica
from kvstore.replica.steps import Step
from kvstore.sim.checkers.consensus import ConsensusChecker
from kvstore.sim.checkers.state import StateChecker
from kvstore.sim.engine.disk import SimulatedDisk
from kvstore.sim.engine.events import (
    Call,
    LinkLost,
    LinkUp,
    MachineId,
    MembershipChangeAnswered,
    MembershipChangeRequested,
    ProcessCrashed,
    ProcessExited,
    ProcessPaused,
    ProcessResumed,
    ProcessStarted,
    SnapshotInstalled,
    Trace,
)
from kvstore.sim.engine.instrumented import InstrumentedStore
from kvstore.sim.engine.network import Network, Packet
from kvstore.sim.engine.process import NodeSettings, ReceivedMessage, SimulatedProcess
from kvstore.sim.engine.scheduler import Clock, Scheduler
from kvstore.sim.engine.startup import (
    RPC_TIMEOUT_IN_ELECTION_TIMEOUTS,
    JoinOptions,
    PeerRpc,
    StartupSteps,
    fetch_first_snapshot,
    join,
)
from kvstore.sim.engine.state_file import StateFile, applied_end_of_snapshot
from kvstore.sim.linearizability.history import Failed, Unknown
from kvstore.sim.workloads.watchers import WatchServer
from kvstore.state.store import Store
from kvstore.storage.memory_log import MemoryAcceptorLog
from kvstore.transport.handshake import Handshake

_INBOX_MAX: Final = 2000  # packets are dropped while the inbox holds this many inputs


class ProcessState(enum.Enum):
    """The operating system's view of a process."""

    STARTING = "starting"  # joining, or fetching its first snapshot
    RUNNING = "running"
    PAUSED = "paused"
    DOWN = "down"


class Machine:
    """Runs a node that can be started, killed and paused. Inputs to a stopped node are dropped.

    `fetch_snapshot(to, source)` requests a snapshot, which arrives through `receive_snapshot`. A starting node
    sends its RPCs to the other `machines`. `watch_rng` makes the random choices in serving watch streams.

    Attributes:
        is_in_service: Whether the machine has a node that should be running, even if it is down now.
    """

    def __init__(
        self,
        machine_id: MachineId,
        *,
        settings: NodeSettings,
        machines: Mapping[MachineId, "Machine"],
        scheduler: Scheduler,
        network: Network,
        disk: SimulatedDisk,
        state_file: StateFile,
        consensus: ConsensusChecker,
        state_checker: StateChecker,
        trace: Trace,
        rng: Random,
        watch_rng: Random,
        fetch_snapshot: Callable[[MachineId, MachineId], None],
    ) -> None:
        self.id = machine_id
        self.disk = disk
        self.clock = Clock(scheduler)
        self._settings = settings
        self._machines = machines
        self._join_options = JoinOptions()
        self._startup: StartupSteps | None = None
        self.is_in_service = False
        self._scheduler = scheduler
        self._network = network
        self._state_file = state_file
        self._consensus = consensus
        self._state_checker = state_checker
        self._trace = trace
        self._rng = rng
        self._watch_rng = watch_rng
        self._fetch_snapshot = fetch_snapshot
        self._power_lost = False
        self._process: SimulatedProcess | None = None  # None while the node is down or still starting

    # Lifecycle

    def start(self) -> None:
        """Start the node from the contents of the disk. It first joins the cluster if it is not a member."""
        assert self.state is ProcessState.DOWN, f"node {self.id} is {self.state.value}"
        self.clock.reset(self._rng.uniform(0.0, 1000.0))  # a monotonic clock starts at an arbitrary reading
        # `state_hash` is a hash of all changes applied so far.
        applied_end, state_hash = self._state_file.read_progress(self._settings.limits)
        # Check that the database on disk has no half-applied slot and no table that has outgrown its limit.
        self._state_checker.on_start(
            self.id,
            applied_end=applied_end,
            state_hash=state_hash,
            power_lost=self._power_lost,
            rows_from_unapplied_slots=self._state_file.rows_from_unapplied_slots(),
            exceeded_limits=self._state_file.exceeded_limits(self._settings.limits),
        )
        self._power_lost = False
        self.is_in_service = True
        self._startup = self._start_up(self.disk.open())
        self._continue_startup(self._startup)

    def erase_and_prepare_join(self, node_id: NodeId, options: JoinOptions) -> None:
        """Destroy the machine's node, and set up an empty directory and the flags to join as node `node_id`."""
        self.kill("disk destroyed", power_lost=True)
        self.disk.erase(node_id)
        self._state_file.erase()
        self._state_checker.on_disk_destroyed(self.id)
        self._join_options = options
        self.is_in_service = True

    def destroy(self) -> None:
        """Switch the machine off and erase its disk."""
        self.erase_and_prepare_join(NodeId(self.id), JoinOptions())
        self.is_in_service = False

    def _start_up(self, log: MemoryAcceptorLog) -> StartupSteps:
        if log.cluster_info is None:
            # The seeds are the machines that the node asks to admit it.
            options = replace(self._join_options, seeds=(*self._join_options.seeds, *self._machines))
            yield from join(log, Store(self._state_file.connection, self._settings.limits), self.id, options)
        assert log.cluster_info is not None
        while not (reason := reason_node_must_exit(log.cluster_info.configuration, log.acceptor_id)):
            # No simulated fault destroys the database but keeps the log, so the log must have the next slot to apply.
            applied_end = self._state_checker.applied_end(self.id)
            self._state_checker.check_log_start(self.id, self.disk.first_slot, applied_end=applied_end)
            try:
                self._run(log)
                return
            except SnapshotNeeded as needed:
                install = partial(self._install_first_snapshot, min_applied_end=needed.min_applied_end)
            yield from fetch_first_snapshot(log, install)
        self._shut_down(reason)

    def _continue_startup(self, startup: StartupSteps, reply: object = None) -> None:
        if startup is not self._startup:
            return  # The process has crashed since.
        try:
            rpc = startup.send(reply)
        except StopIteration:
            self._startup = None
        except JoinFailed as error:
            self._shut_down(str(error))
        else:
            if rpc is None:  # The generator asks for a pause before it retries.
                self._scheduler.after(self._settings.paxos.heartbeat_s / 2, partial(self._continue_startup, startup))
            else:
                self._send_rpc(rpc, partial(self._continue_startup, startup))

    def _send_rpc(self, rpc: PeerRpc, then: Callable[[object], None]) -> None:
        waiting = [then]

        # Only the first of the reply, a network failure and the timeout reaches `then`. The last two pass None.
        def finish(reply: object = None) -> None:
            if waiting:
                waiting.pop()(reply)

        def respond(reply: object) -> None:
            self._network.send_rpc_message(rpc.machine_id, self.id, deliver=partial(finish, reply), fail=finish)

        serve = partial(self._machines[rpc.machine_id].serve_peer, rpc.request, respond)
        self._network.send_rpc_message(self.id, rpc.machine_id, deliver=serve, fail=finish)
        self._scheduler.after(self._rpc_timeout_s, finish)

    @property
    def _rpc_timeout_s(self) -> float:
        return RPC_TIMEOUT_IN_ELECTION_TIMEOUTS * self._settings.paxos.election_timeout_s

    def _install_first_snapshot(self, source: MachineId, content: bytes, *, min_applied_end: Slot) -> bool:
        if applied_end_of_snapshot(content) < min_applied_end:
            return False
        self._state_file.replace(content)
        end, state_hash = self._state_file.read_progress(self._settings.limits)
        self._state_checker.on_snapshot_installed(self.id, applied_end=end, state_hash=state_hash)
        self._trace.emit(SnapshotInstalled(self._scheduler.now, self.id, source, Slot(end)))
        return True

    def _run(self, log: MemoryAcceptorLog) -> None:
        self._process = process = SimulatedProcess(
            self.id,
            settings=self._settings,
            log=log,
            scheduler=self._scheduler,
            clock=self.clock,
            network=self._network,
            disk=self.disk,
            state_file=self._state_file,
            consensus=self._consensus,
            state_checker=self._state_checker,
            trace=self._trace,
            rng=Random(self._rng.getrandbits(64)),  # noqa: S311
            watch_rng=self._watch_rng,
            kill=self.kill,
            shut_down=self._shut_down,
            fetch_snapshot=lambda source: self._fetch_snapshot(self.id, source),
            intercept=self.intercept,
        )
        # This is the Paxos state that the process has read from its disk.
        recovered = process.recovered
        self._state_checker.check_log_start(self.id, recovered.first_slot, applied_end=recovered.decided_end)
        self.disk.on_acceptor_started(log.acceptor_id)
        self._consensus.on_start(log.acceptor_id, promised=recovered.promised, decided_end=recovered.decided_end)
        self._trace.emit(
            ProcessStarted(
                self._scheduler.now,
                self.id,
                log.acceptor_id,
                log.identity.incarnation,  # the number of times the node has started
                recovered.promised,
                recovered.decided_end,
            )
        )
        self._network.reconnect()
        process.wake()

    def kill(self, reason: str, *, power_lost: bool = False) -> None:
        """Crash the process unless it is down. With `power_lost`, unsynced data may be lost too."""
        if self.state is not ProcessState.DOWN:
            self._stop(power_lost=power_lost)
            applied_end, _ = self._state_file.read_progress(self._settings.limits)
            self._trace.emit(ProcessCrashed(self._scheduler.now, self.id, reason, Slot(applied_end)))

    def _shut_down(self, reason: str) -> None:
        self._stop(power_lost=False)
        self.is_in_service = False
        self._trace.emit(ProcessExited(self._scheduler.now, self.id, reason))

    def _stop(self, *, power_lost: bool) -> None:
        process, self._process, self._startup = self._process, None, None
        lock_calls = [] if process is None else process.locks.calls
        if process is not None:
            process.end()
        self.disk.crash(power_lost=power_lost)
        if power_lost:
            self._state_file.lose_power()
        else:
            self._state_file.crash()
        self._power_lost = power_lost
        if process is None:
            return
        # Peers notice the closed connections soon, unless a power loss kept them from being closed.
        self._network.process_ended(self.id, detected_after_s=None if power_lost else self._rng.uniform(0.0, 0.01))
        if not power_lost:  # After a power loss, clients see no connection reset.
            process.handler.process_ended()
            for call in lock_calls:
                call.respond(Unknown("the node's process ended"))

    def intercept(self, _step: Step, /) -> bool:
        """Let a subclass see an I/O request of the replica before it is performed. Returning True skips it."""
        return False

    def cancel_tasks(self) -> None:
        """Cancel the tasks that serve Lock and Unlock calls, at the end of a simulation."""
        if self._process is not None:
            self._process.locks.end()

    def crash_at_failpoint(self, point: str, hits: int, *, then: Callable[[], None]) -> None:
        """Crash when the failpoint `point` has been reached `hits` times, and then call `then`."""
        self.process.failpoint.arm(point, hits, then)

    def disarm_failpoint(self) -> None:
        """Cancel `crash_at_failpoint`."""
        if self._process is not None:
            self._process.failpoint.disarm()

    def pause(self) -> None:
        """Suspend the process, like SIGSTOP. Time passes and its inbox fills."""
        if self._process is not None and not self._process.is_paused:
            self._process.is_paused = True
            self._trace.emit(ProcessPaused(self._scheduler.now, self.id))

    def resume(self) -> None:
        """Continue the process, like SIGCONT."""
        if self._process is not None and self._process.is_paused:
            self._trace.emit(ProcessResumed(self._scheduler.now, self.id))
            self._process.resume()

    def set_clock_rate(self, rate: float) -> None:
        """Make the node's clock count `rate` seconds per true second."""
        self.clock.set_rate(rate)
        self._clock_changed()

    def jump_clock(self, seconds: float) -> None:
        """Move the node's clock forward."""
        self.clock.jump(seconds)
        self._clock_changed()

    def _clock_changed(self) -> None:
        if self._process is not None:
            self._process.wake()

    # Inspection

    @property
    def state(self) -> ProcessState:
        """Whether the process is starting, running, paused or down."""
        if self._process is None:
            return ProcessState.DOWN if self._startup is None else ProcessState.STARTING
        return ProcessState.PAUSED if self._process.is_paused else ProcessState.RUNNING

    @property
    def is_up(self) -> bool:
        """Whether the process is running or paused."""
        return self._process is not None

    @property
    def acceptor_id(self) -> AcceptorId | None:
        """The id under which the node votes, or None if it has not yet run with its current log."""
        return self.disk.acceptor_id

    @property
    def replica(self) -> Replica:
        """The current process's replica."""
        return self.process.replica

    @property
    def paxos(self) -> Paxos:
        """The current process's Paxos instance."""
        return self.process.paxos

    @property
    def store(self) -> InstrumentedStore:
        """The current process's state machine."""
        return self.process.store

    @property
    def process(self) -> SimulatedProcess:
        """The node's process, which must be running or paused."""
        assert self._process is not None, f"node {self.id} is down"
        return self._process

    def status(self) -> Status:
        """Return the node's Paxos role, ballot and progress."""
        return self.paxos.status()

    @property
    def pending_requests(self) -> int:
        """The number of requests that the replica has accepted and not completed."""
        return 0 if self._process is None else self._process.handler.pending_requests

    # Inputs

    def deliver(self, packet: Packet) -> bool:
        """Put a packet in the inbox. Return False if the inbox is full."""
        process = self.process
        if process.inbox_size >= _INBOX_MAX:
            return False
        sender = process.peer_acceptors[packet.sender]
        process.post(ReceivedMessage(packet.message_id, sender, packet.message))
        return True

    def shake_hands(self, other: "Machine") -> bool:
        """Let two nodes dial each other, and return whether both were accepted."""
        accepted = [self.dial(other), other.dial(self)]
        if all(accepted):
            self.process.peer_acceptors[other.id] = other.process.log.acceptor_id
            other.process.peer_acceptors[self.id] = self.process.log.acceptor_id
        return all(accepted)

    def dial(self, listener: "Machine") -> bool:
        """Send a handshake to `listener` if this node knows of a member on that machine.

        If the reply shows that this node's log is stale, the node discards the log and restarts.

        Returns:
            Whether a handshake was sent and accepted.
        """
        if not (self.is_up and listener.is_up):
            return False
        member = next(
            (member for member, machine_id in self.process.peer_machines.items() if machine_id == listener.id), None
        )
        if member is None:
            return False
        rejection = listener.process.accept_handshake(self.process.handshaker.create(member))
        if rejection is None:
            return True
        # The rejection may carry a newer member list than this node has.
        self.process.learn_configuration(rejection.configuration)
        # A handshake reports the number of the node's last log record (`log_sequence`) and its number of starts
        # (`incarnation`). The rejection says if the peer has seen higher ones, in which case our disk is an old copy.
        if rejection.log_sequence_seen or rejection.incarnation_seen:
            self.kill(f"handshake rejected by node {listener.id}")
            self.disk.reset_log_at_next_start(rejection.reason)
            self.start()
        return False

    def serve_peer(self, request: pb.JoinRequest | Handshake, respond: Callable[[object], None]) -> None:
        """Answer a join request, or a handshake that asks for a snapshot. Respond with None if unable to serve it."""
        if self.state is not ProcessState.RUNNING:
            respond(None)
        elif isinstance(request, Handshake):
            is_available = self.process.accept_handshake(request) is None and not self.store.is_slot_partly_applied
            respond(self.take_snapshot() if is_available else None)
        else:
            # This holds the cluster's id, settings and members, as stored in the node's log.
            cluster = self.process.handshaker.cluster
            parsed = parse_join_request(request, cluster)
            if isinstance(parsed, pb.JoinReply):  # The request is invalid, or only asks for the member list.
                respond(parsed)
            else:
                self.change_membership(parsed, lambda outcome: respond(outcome and make_join_reply(cluster, outcome)))

    def link_up(self, peer: MachineId) -> None:
        """Notify the replica that `peer` is connected."""
        if self.is_up:
            self._trace.emit(LinkUp(self._scheduler.now, self.id, peer))
            acceptor = self.process.peer_acceptors[peer]
            self.run_on_replica(lambda replica, _now: replica.link_up(acceptor))

    def link_lost(self, peer: MachineId) -> None:
        """Notify the replica that `peer` is disconnected."""
        if self.is_up:
            self._trace.emit(LinkLost(self._scheduler.now, self.id, peer))
            acceptor = self.process.peer_acceptors[peer]
            self.run_on_replica(lambda replica, now: replica.link_lost(acceptor, now))

    def take_snapshot(self) -> bytes:
        """Commit pending changes to SQLite, and return a copy of the database."""
        self.store.commit_to_sqlite()
        return self._state_file.connection.serialize()

    def receive_snapshot(self, source: MachineId, content: bytes) -> None:
        """Queue a snapshot from `source` for installation."""
        process = self._process
        if process is not None:
            process.post(lambda now: process.install_snapshot(source, content, now))

    def transfer_leadership(self) -> None:
        """Start a leadership transfer if this node is the leader."""
        self.run_on_replica(lambda replica, now: replica.transfer_leadership(now))

    def change_membership(self, change: Change, respond: Callable[[ChangeOutcome | None], None]) -> None:
        """Request a change through this node, which must be up. `respond` gets None if the outcome is unknown."""
        process = self.process
        handler, acceptor_id = process.handler, process.log.acceptor_id

        def answer(outcome: ChangeOutcome | None) -> None:
            if outcome is not None:
                self._trace.emit(MembershipChangeAnswered(self._scheduler.now, self.id, acceptor_id, change, outcome))
            respond(outcome)

        self._trace.emit(MembershipChangeRequested(self._scheduler.now, self.id, change))
        request_id = handler.request_change(change, answer)
        self._scheduler.after(self._rpc_timeout_s, partial(handler.cancel_change, request_id))
        process.wake()

    def run_on_replica(self, action: Callable[[Replica, float], object]) -> None:
        """Call `action(replica, now)` in the next iteration."""
        process = self._process
        if process is not None:
            process.post(partial(action, process.replica))

    def call(self, call: Call) -> None:
        """Receive a client request."""
        process = self._process
        if process is None:
            call.respond(Failed("connection refused"))
            return
        handler, locks, request = process.handler, process.locks, call.request
        if isinstance(request, LockRequest | UnlockRequest):
            process.post(lambda _now: locks.start(call, request))
            return
        handler.register(call)  # so that the call fails if the process crashes before handling it
        process.post(lambda _now: handler.handle(call))

    def call_watch_server(self, action: Callable[[WatchServer], None]) -> None:
        """Call `action` on the watch server between iterations, unless the process is paused or not up."""
        if self._process is not None and not self._process.is_paused:
            server = self._process.watch_server
            action(server)
            server.drain()  # delivers the pending watch events

    def cancel(self, call: Call) -> None:
        """Receive a client's cancellation of a call."""
        process = self._process
        if process is not None:
            handler = process.locks if isinstance(call.request, LockRequest | UnlockRequest) else process.handler
            process.post(lambda _now: handler.cancel(call))
