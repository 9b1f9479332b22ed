"""A simulated machine: its disk, its clock and the node that runs on it, across restarts and replacements.

`World` creates the machines, and faults act on them. A `Machine` holds everything that survives a crash. It also does
the work that the server does outside the node loop: joining the cluster, handshakes and snapshot transfers. The node
loop itself is in `SimulatedProcess`. Each start of the node creates a new `SimulatedProcess`.
"""

import enum
from collections.abc import Callable, Coroutine, Mapping
from dataclasses import replace
from functools import partial
from random import Random
from typing import Any, Final

from kvproto import paxos_pb2 as pb

from kvsim.checkers.consensus import ConsensusChecker
from kvsim.checkers.state import StateChecker
from kvsim.engine.addresses import address_of, machine_of, machines_of_peers
from kvsim.engine.disk import SimulatedDisk
from kvsim.engine.instrumented import InstrumentedStore
from kvsim.engine.network import Network, Packet
from kvsim.engine.peer_calls import (
    RPC_TIMEOUT_IN_ELECTION_TIMEOUTS,
    BackgroundTasks,
    JoinOptions,
    SimulatedSnapshotFiles,
    SnapshotConnection,
    run_in_simulated_thread,
    wait_for_callback,
)
from kvsim.engine.process import Failpoint, NodeSettings, ReceivedMessage, SimulatedProcess
from kvsim.engine.scheduler import Clock, Scheduler
from kvsim.engine.state_file import StateFile
from kvsim.engine.watch_server import WatchServer
from kvsim.events import (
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
from kvsim.faults import FAILPOINTS
from kvsim.linearizability.history import Failed, Unknown
from kvstore.acceptor_log.memory_log import MemoryAcceptorLog
from kvstore.paxos.core import Paxos
from kvstore.paxos.durability import LogWrite
from kvstore.paxos.effects import Status
from kvstore.paxos.types import AcceptorId, NodeId, Slot, WriteId
from kvstore.peers.bootstrap.handshaker import LogHandshaker
from kvstore.peers.bootstrap.join import (
    ClusterContact,
    Joiner,
    JoinFailed,
    check_newcomer,
    make_join_reply,
    member_to_call_back,
    parse_join_request,
)
from kvstore.peers.snapshot.install import SnapshotFetcher
from kvstore.peers.snapshot.send import SnapshotSender
from kvstore.peers.transport.handshake import Channel, Handshake
from kvstore.peers.transport.snapshots import ChunkHandler, SnapshotTransferError
from kvstore.recovery.replica import SnapshotNeeded, load_configurations
from kvstore.replica.leadership.member_state import Impairment
from kvstore.replica.membership.changes import Change, ChangeOutcome, RefusalReason, reason_node_must_exit
from kvstore.replica.replica import Replica
from kvstore.replica.requests.cluster_clock import ClusterClock
from kvstore.replica.steps import Step
from kvstore.state.errors import StateCorrupt
from kvstore.state.store import Store

_INBOX_MAX: Final = 2000  # packets are dropped while the inbox holds this many inputs
# The number of rows in each frame of a snapshot. It is small, so that a transfer takes many frames, and faults and
# compactions can occur in the middle of it.
_SNAPSHOT_FRAME_ROWS: Final = 32


class ProcessState(enum.Enum):
    """The operating system's view of a process."""

    STARTING = "starting"  # the node is joining the cluster, or fetching its first snapshot
    RUNNING = "running"
    PAUSED = "paused"
    DOWN = "down"


class Machine:
    """Runs a node that can be started, killed and paused. Inputs to a stopped node are dropped.

    `machines` holds all machines of the cluster, so that this machine can send them join requests and snapshot
    requests. `watch_rng` is the random generator for the node's watch server.

    Attributes:
        is_in_service: Whether the machine has a node that should be running, even if that node is down now.
        reported_epoch: The epoch of the newest configuration that peers sent to the node while it was starting. The
            epoch is recorded only after the node has had time to store that configuration. `Administrator` uses the
            epoch to work out which members the node should know.
        snapshots_sent: The number of snapshots that the machine has begun to send.
        snapshot_problem: If the node needs a snapshot but lacks the disk space for it, a message that says so.
            Otherwise None.
        wall_clock_start_s: The reading of the node's wall clock at the start of the simulation, or None if the node has
            no wall clock. Change this value to set the wall clock.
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
    ) -> None:
        self.id = machine_id
        self.disk = disk
        self.clock = Clock(scheduler)
        self.wall_clock_start_s = settings.wall_clock_start_s
        # When the machine last booted, in the scheduler's time. The first start after a power loss counts as a boot.
        # The initial value is a time before the simulation began.
        self._booted_at = -1.0
        self.settings = settings
        self._machines = machines
        self._join_options = JoinOptions()
        self.joining_start_id = 0  # the process's start id while it is asking to join, and 0 at all other times
        # Whether this node has rejected a handshake because it could not confirm that the caller is a member. If so,
        # `link_lost` lets that caller dial again.
        self.has_unknown_caller = False
        # The highest configuration epoch that the current process has received in a join reply.
        self._received_epoch = 0
        self.reported_epoch = 0
        self._tasks: BackgroundTasks | None = None  # None while the node is down
        self.is_in_service = False
        self.scheduler = scheduler
        self.network = network
        self.state_file = state_file
        self.consensus = consensus
        self.state_checker = state_checker
        self.trace = trace
        self._rng = rng
        self.watch_rng = watch_rng
        self._fetcher: SnapshotFetcher | None = None
        self.snapshots_sent = 0
        self.snapshot_problem: str | None = None
        # Whether the last process ended in a power loss.
        self._power_lost = False
        # Whether the state database was deleted on purpose, and the node has not run since.
        self._has_lost_state = False
        self._process: SimulatedProcess | None = None  # None while the node is down or still starting

    # Lifecycle

    def start(self) -> None:
        """Start the node from the contents of the disk. It first joins the cluster if it is not a member."""
        assert self.state is ProcessState.DOWN, f"node {self.id} is {self.state.value}"
        if self.disk.space.reason_not_to_start(self.scheduler.now) is not None:
            self.scheduler.after(self.settings.paxos.heartbeat_s, self.start_if_down)
            return

        self.clock.reset(self._rng.uniform(0.0, 1000.0))  # a monotonic clock starts at an arbitrary reading
        applied_end, state_hash = self.state_file.read_progress(self.settings.limits)
        # Check that the database on disk has no half-applied slot and no table that has outgrown its limit.
        self.state_checker.on_start(
            self.id,
            applied_end=applied_end,
            state_hash=state_hash,
            power_lost=self._power_lost,
            rows_from_unapplied_slots=self.state_file.rows_from_unapplied_slots(),
            exceeded_limits=self.state_file.exceeded_limits(self.settings.limits),
        )

        if self._power_lost:
            self._booted_at = self.scheduler.now
        self._power_lost = False
        self.is_in_service = True
        self._tasks = BackgroundTasks(self.scheduler, self.clock, is_paused=lambda: self.state is ProcessState.PAUSED)
        self._start_up(self.disk.open())

    def start_if_down(self) -> None:
        """Start the node if it is down and should be running."""
        if self.is_in_service and self.state is ProcessState.DOWN:
            self.start()

    def on_disk_full(self) -> None:
        """Handle a full disk as the server does: close the databases without committing, and restart later.

        The machine counts as down while it waits for free disk space.
        """
        self.kill("disk full")
        self.disk.space.on_write_failed(self.scheduler.now)
        self.scheduler.after(self.settings.paxos.heartbeat_s, self.start_if_down)

    def erase_and_prepare_join(self, node_id: NodeId, options: JoinOptions) -> None:
        """Kill the node and erase its disk. The next start will join the cluster as node `node_id`, with `options`."""
        self.kill("disk destroyed", power_lost=True)
        self.disk.erase(node_id)
        self.state_file.erase()
        self.state_checker.on_disk_destroyed(self.id)
        self._join_options = options
        self.reported_epoch = 0
        self.is_in_service = True

    def destroy(self) -> None:
        """Switch the machine off and erase its disk."""
        self.erase_and_prepare_join(NodeId(self.id), JoinOptions())
        self.is_in_service = False

    def lose_state(self) -> None:
        """Delete the state database of a node that is down, and keep its log."""
        self.state_file.erase()
        self.state_checker.on_disk_destroyed(self.id)
        self._has_lost_state = True

    @property
    def join_flag(self) -> tuple[MachineId, ...]:
        """The machines that are listed in the node's `--join` flag."""
        return self._join_options.seeds

    def set_join_flag(self, *seeds: MachineId) -> None:
        """Change the machines that are listed in the node's `--join` flag."""
        self._join_options = replace(self._join_options, seeds=seeds)

    def _start_up(self, log: MemoryAcceptorLog) -> None:
        """Run the node, unless it must first join the cluster or fetch a snapshot.

        In those two cases, start the join or the download in the background, and return. This method is called again
        when the background task has finished.
        """
        if log.cluster_info is None:
            self._start_up_after(self._join(log), log)
        elif reason := reason_node_must_exit(log.cluster_info.configuration, log.acceptor_id):
            self.shut_down(reason)
        else:
            # The log must still hold the next slot to apply, unless the state database was deleted on purpose.
            if not self._has_lost_state:
                applied_end = self.state_checker.applied_end(self.id)
                self.state_checker.check_log_start(self.id, self.disk.files.first_slot, applied_end=applied_end)
            try:
                self._run(log)
                self._has_lost_state = False
            except SnapshotNeeded as needed:
                self._start_up_after(self._fetch_first_snapshot(log, needed.min_applied_end), log)

    def _start_up_after(self, step: Coroutine[Any, Any, None], log: MemoryAcceptorLog) -> None:
        """Run `step` in a task, and then continue the start-up. Shut down instead if `step` raises `JoinFailed`."""

        async def find_failure() -> str | None:
            try:
                await step
            except JoinFailed as error:
                return str(error)
            return None

        def on_done(failure: str | None) -> None:
            if failure:
                self.shut_down(failure)
            else:
                self._start_up(log)

        self.tasks.spawn(find_failure(), on_done)
        self.tasks.wake()

    async def _join(self, log: MemoryAcceptorLog) -> None:
        options = self._join_options
        store = Store(self.state_file.connection, self.settings.limits)
        # The clock is set to a random reading whenever the node starts, so its hash serves as a random start id.
        self.joining_start_id = hash(self.clock.now())
        joiner = Joiner(
            log,
            address=address_of(self.id),
            start_id=self.joining_start_id,
            seeds=[address_of(seed) for seed in (*options.seeds, *self._machines)],
            stored_configurations=load_configurations(store),
            has_applied_entries=store.applied_end > 0,
            is_learner=options.is_learner,
            replace=options.replace,
        )
        try:
            await self._contact(log).join(joiner, report=lambda _reason: None)
        finally:
            self.joining_start_id = 0

    async def _fetch_first_snapshot(self, log: MemoryAcceptorLog, min_applied_end: Slot) -> None:
        """Install a snapshot from a peer on a starting node that cannot recover from its own files."""

        async def refresh_peers() -> None:
            # Ask the known peers for the current members. Also ask each member that dials this node, because a real
            # server learns the addresses of such callers too.
            callers = [m.id for m in self._machines.values() if m.is_up and log.acceptor_id in m.process.peer_machines]
            addresses = [address_of(machine_id) for machine_id in (*machines_of_peers(log).values(), *callers)]
            configuration = await self._contact(log).refresh_membership(addresses)
            self.reported_epoch = max(self.reported_epoch, self._received_epoch)
            if reason := reason_node_must_exit(configuration, log.acceptor_id):
                raise JoinFailed(RefusalReason.NOT_FOUND, reason)

        store = Store(self.state_file.connection, self.settings.limits)
        await self._snapshot_fetcher(log, store).install_first(
            min_applied_end=min_applied_end, peers=lambda: list(machines_of_peers(log)), refresh_peers=refresh_peers
        )

    def _contact(self, log: MemoryAcceptorLog) -> ClusterContact:
        async def find_seeds() -> list[str]:
            return [address_of(seed) for seed in self._join_options.seeds if seed != self.id]

        return ClusterContact(log, call=self._call_join, find_seeds=find_seeds)

    async def _call_join(self, address: str, request: pb.JoinRequest) -> pb.JoinReply | None:
        """Send a join request, and return the reply. Return None if the call is lost, is not served or times out."""
        peer = self._machines[machine_of(address)]

        def send(finish: Callable[..., None]) -> None:
            def respond(reply: pb.JoinReply | None) -> None:
                self.network.send_rpc_message(peer.id, self.id, deliver=partial(finish, reply), fail=finish)

            serve = partial(peer.serve_join, request, respond)
            self.network.send_rpc_message(self.id, peer.id, deliver=serve, fail=finish)

        reply: pb.JoinReply | None = await wait_for_callback(send, timeout_s=self._rpc_timeout_s)
        if reply is not None:
            self._received_epoch = max(self._received_epoch, reply.configuration.epoch)
        return reply

    @property
    def _rpc_timeout_s(self) -> float:
        return RPC_TIMEOUT_IN_ELECTION_TIMEOUTS * self.settings.paxos.election_timeout_s

    def on_snapshot_offer(self, source: AcceptorId) -> None:
        """Fetch a snapshot from the peer `source`, whose log no longer has the slots that this node needs."""
        if self._fetcher is None:
            self._fetcher = self._snapshot_fetcher(self.process.log, self.store)
            self.tasks.spawn(self._fetcher.run(self.replica, self.process.post))
            self.tasks.wake()
        self._fetcher.offer(source)

    def _snapshot_fetcher(self, log: MemoryAcceptorLog, store: Store) -> SnapshotFetcher:
        async def fetch(source: AcceptorId, request: pb.SnapshotRequest, on_chunk: ChunkHandler) -> None:
            peer = machines_of_peers(log).get(source)
            if peer is None:
                raise SnapshotTransferError("not a member")
            connection = SnapshotConnection(self.network, sender=peer, receiver=self.id, timeout_s=self._rpc_timeout_s)
            serve = partial(self._machines[peer].serve_snapshot, LogHandshaker(log).create(source), request, connection)
            self.network.send_rpc_message(self.id, peer, deliver=serve, fail=partial(connection.close, "unreachable"))
            await connection.receive(on_chunk)

        def report(problem: str | None) -> None:
            self.snapshot_problem = problem
            if self._process is not None:
                self.replica.health.set_impairment(Impairment.NO_ROOM_FOR_SNAPSHOT, problem)

        def on_installed(source: AcceptorId) -> None:
            end = Slot(store.applied_end)
            if self._process is not None:
                self._process.on_snapshot_installed()
            self.state_checker.on_snapshot_installed(self.id, applied_end=end, state_hash=store.state_hash)
            sender = self.consensus.acceptor_log_checker.machine_of(source)
            self.trace.emit(SnapshotInstalled(self.scheduler.now, self.id, sender, end))

        return SnapshotFetcher(
            store,
            SimulatedSnapshotFiles(self.state_file, self.disk.space),
            fetch=fetch,
            report=report,
            on_installed=on_installed,
            run_blocking=run_in_simulated_thread,
        )

    def _run(self, log: MemoryAcceptorLog) -> None:
        """Recover a process from the disk, report it to the checkers, and start its loop.

        May raise `SnapshotNeeded`.
        """
        rng = Random(self._rng.getrandbits(64))  # noqa: S311
        process = SimulatedProcess(self, log, self._new_cluster_clock(), rng)
        self._process = process
        self._fetcher = None
        self._snapshots = SnapshotSender(
            process.replica,
            name=f"{log.acceptor_id}/{log.identity.incarnation}",
            connect=self.state_file.connect,
            room_bytes=self.disk.space.spare_bytes,
            on_corruption=_fail_on_corruption,
            post=process.post,
            run_blocking=run_in_simulated_thread,
            frame_rows_max=_SNAPSHOT_FRAME_ROWS,
        )

        recovered = process.recovered
        self.state_checker.check_log_start(self.id, recovered.first_slot, applied_end=recovered.decided_end)
        self.disk.on_acceptor_started(log.acceptor_id)
        self.consensus.on_start(log.acceptor_id, promised=recovered.promised, decided_end=recovered.decided_end)
        self.consensus.on_durable(log.acceptor_id, LogWrite(WriteId(0), process.completed_records))
        self.trace.emit(
            ProcessStarted(
                self.scheduler.now,
                self.id,
                log.acceptor_id,
                log.identity.incarnation,  # the number of times the node has started
                recovered.promised,
                recovered.decided_end,
            )
        )
        self.network.reconnect()
        process.wake()

    def _new_cluster_clock(self) -> ClusterClock | None:
        if self.wall_clock_start_s is None:
            return None
        return ClusterClock(
            wall=lambda: (self.wall_clock_start_s or 0.0) + self.scheduler.now,
            monotonic=lambda: self.scheduler.now - self._booted_at,
            boot_id=hash(self._booted_at) % 2**64,
        )

    def kill(self, reason: str, *, power_lost: bool = False) -> None:
        """Crash the process unless it is down. With `power_lost`, unsynced data may be lost too."""
        if self.state is not ProcessState.DOWN:
            self._stop(power_lost=power_lost)
            applied_end, _ = self.state_file.read_progress(self.settings.limits)
            self.trace.emit(ProcessCrashed(self.scheduler.now, self.id, reason, Slot(applied_end)))

    def shut_down(self, reason: str) -> None:
        """Stop the node permanently, so that it is not restarted."""
        self._stop(power_lost=False)
        self.is_in_service = False
        self.trace.emit(ProcessExited(self.scheduler.now, self.id, reason))

    def _stop(self, *, power_lost: bool) -> None:
        self.tasks.end()
        process = self._process
        self._process = None
        self._tasks = None
        self._received_epoch = 0
        self.snapshot_problem = None
        if process is not None:
            process.end()

        self.disk.crash(power_lost=power_lost)
        if power_lost:
            self.state_file.lose_power()
        else:
            self.state_file.crash()
        self._power_lost = power_lost
        if process is None:
            return

        # After a crash, the connections are closed, and peers soon notice that. After a power loss, nothing closes the
        # connections, so the peers are not notified.
        detected_after_s = None if power_lost else self._rng.uniform(0.0, 0.01)
        self.network.process_ended(self.id, detected_after_s=detected_after_s)
        if not power_lost:  # After a power loss, clients see no connection reset.
            process.node.reset_connections()

    def intercept(self, _step: Step, /) -> bool:
        """Return True to skip `step`, an I/O operation that the replica has requested.

        This is a hook for subclasses. It is called before each step is performed.
        """
        return False

    def cancel_tasks(self) -> None:
        """Cancel the node's asyncio tasks, at the end of a simulation."""
        if self._tasks is not None:
            self._tasks.end()
        if self._process is not None:
            self._process.node.end()

    def crash_at_failpoint(self, point: str, hits: int, *, then: Callable[[], None]) -> None:
        """Crash when the failpoint `point` has been reached `hits` times, and then call `then`."""
        assert point in FAILPOINTS, f"unknown failpoint {point}"
        assert hits >= 1, f"hits must be positive, got {hits}"
        self.process.failpoint = Failpoint(point, hits, then)

    def disarm_failpoint(self) -> None:
        """Cancel `crash_at_failpoint`."""
        if self._process is not None:
            self._process.failpoint = None

    def pause(self) -> None:
        """Suspend the process, like SIGSTOP. Time passes and its inbox fills."""
        if self._process is not None and not self._process.is_paused:
            self._process.is_paused = True
            self.trace.emit(ProcessPaused(self.scheduler.now, self.id))

    def resume(self) -> None:
        """Continue the process, like SIGCONT."""
        if self._process is not None and self._process.is_paused:
            self.trace.emit(ProcessResumed(self.scheduler.now, self.id))
            self.scheduler.after(0.0, self.tasks.wake)
            self._process.resume()

    def set_clock_rate(self, rate: float) -> None:
        """Make the node's clock advance by `rate` seconds for each second of the scheduler's time."""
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
            return ProcessState.DOWN if self._tasks is None else ProcessState.STARTING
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

    @property
    def tasks(self) -> BackgroundTasks:
        """The event loop on which the node joins, and sends and fetches snapshots."""
        assert self._tasks is not None, f"node {self.id} is down"
        return self._tasks

    def status(self) -> Status:
        """Return the node's Paxos role, ballot and progress."""
        return self.paxos.status()

    @property
    def pending_requests(self) -> int:
        """The number of requests that the replica has accepted and not completed."""
        return 0 if self._process is None else self._process.node.pending_requests

    # Inputs

    def deliver(self, packet: Packet) -> bool:
        """Put a packet in the inbox. Return False if the inbox is full."""
        process = self.process
        if len(process.inbox) >= _INBOX_MAX:
            return False
        sender = process.peer_acceptors[packet.sender]
        process.post(ReceivedMessage(packet.message_id, sender, packet.message))
        return True

    def deliver_partial(self, packet: Packet) -> None:
        """Notify the replica that a part of the packet has arrived."""
        sender = self.process.peer_acceptors[packet.sender]
        is_bulk = packet.connection.channel is Channel.BULK
        self.run_on_replica(lambda replica, now: replica.heard_from(sender, now, is_bulk=is_bulk))

    def shake_hands(self, other: "Machine") -> bool:
        """Let this node and `other` dial each other, and return whether both handshakes were accepted."""
        # A node normally accepts a peer's handshake only after it has itself called that peer and learned the peer's
        # start id. Between real nodes, the very first handshake is therefore rejected, but the caller still learns the
        # start id of the node that it called.
        #
        # Here `other` is the node that calls first. The simulator skips the rejected handshake, and uses `meet` to give
        # `other` this node's start id.
        other.meet(self)
        accepted = [self.dial(other), other.dial(self)]
        if all(accepted):
            self.process.peer_acceptors[other.id] = other.process.log.acceptor_id
            other.process.peer_acceptors[self.id] = self.process.log.acceptor_id
        return all(accepted)

    def dial(self, listener: "Machine") -> bool:
        """Send a handshake to the machine `listener`, and return whether the handshake was accepted.

        Nothing is sent unless this node expects to find a member on that machine. If the reply shows that this node's
        log is an old copy, this node discards its log and restarts.
        """
        member = self.meet(listener)
        if member is None:
            return False

        handshaker = self.process.handshaker
        rejection = listener.process.accept_handshake(handshaker.create(member))
        if rejection is None:
            # A real link refreshes its handshake with the first frame.
            listener.process.handshaker.record_accepted_handshake(handshaker.refresh(member))
            return True
        if rejection.is_unconfirmed and not rejection.is_about_history:
            listener.has_unknown_caller = True
            return False
        if rejection.diverged_slot is not None:
            self._on_diverged(listener, rejection.diverged_slot)
            return False

        # The rejection may carry a newer member list than this node has.
        self.process.learn_configuration(rejection.configuration)
        # A handshake reports the number of the node's last log record (`log_sequence`) and its number of starts
        # (`incarnation`). If the peer has seen a higher value of either number, the rejection includes that value. This
        # node's disk must then be an old copy.
        if rejection.log_sequence_seen > handshaker.reported_sequence(member) or rejection.incarnation_seen:
            self.kill(f"handshake rejected by node {listener.id}")
            self.disk.rollback_reason = rejection.reason
            self.start()
        return False

    def meet(self, listener: "Machine") -> AcceptorId | None:
        """Simulate a call to the address of `listener`, and return the member that this node expects there.

        If the expected member answers, this node records the start id of that member's process. From then on, this node
        accepts handshakes from that process.

        Returns:
            The expected member's acceptor id. The result is None if this node expects no member on that machine, or if
            either node is down or still starting.
        """
        if not (self.is_up and listener.is_up):
            return None
        member = next(
            (member for member, machine_id in self.process.peer_machines.items() if machine_id == listener.id), None
        )
        if member is not None and member == listener.process.log.acceptor_id:
            self.process.confirmations.on_answer(member, listener.process.handshaker.start_id)
        return member

    def compare_timelines(self) -> None:
        """Compare this node's timeline with each connected peer's, as the server does when it resends a handshake."""
        for machine_id, peer in list(self.process.peer_acceptors.items()):
            other = self._machines[machine_id]
            if not (self.is_up and other.is_up and other.acceptor_id == peer):
                continue
            slot = other.store.timeline.find_divergence(self.store.timeline.tail())
            if slot is not None:
                self._on_diverged(other, slot)

    def _on_diverged(self, other: "Machine", slot: int) -> None:
        """Disconnect this node from `other`, because their histories differ at `slot`.

        Each of the two nodes then counts the voters that may still share its history. A node shuts down if it counts
        too few for a quorum.
        """
        ours = self.process.log.acceptor_id
        theirs = other.process.log.acceptor_id
        self.consensus.on_divergence_reported(ours, theirs, slot)
        self.network.break_connection(self.id, other.id, detected_after_s=0.0)
        for machine, peer in ((self, theirs), (other, ours)):
            divergence = machine.process.divergence
            divergence.on_diverged(peer, slot)
            if divergence.is_outvoted(machine.replica.membership.configuration):
                machine.shut_down(divergence.describe())

    def serve_snapshot(self, handshake: Handshake, request: pb.SnapshotRequest, connection: SnapshotConnection) -> None:
        """Answer a request for a snapshot."""
        handshaker = self.process.handshaker if self.state is ProcessState.RUNNING else None
        if handshaker is not None and handshaker.verify(handshake, handshaker.cluster.configuration) is None:
            self.snapshots_sent += 1
            self.tasks.spawn(connection.send(self._snapshots.stream(request)))
        else:
            connection.close("refused")

    def serve_join(self, request: pb.JoinRequest, respond: Callable[[pb.JoinReply | None], None]) -> None:
        """Answer a join request by calling `respond`. The reply is None if this node cannot serve the request."""
        if self.state is not ProcessState.RUNNING:
            respond(None)
            return
        cluster = self.process.handshaker.cluster
        parsed = parse_join_request(request, cluster)
        if isinstance(parsed, pb.JoinReply):  # The request is invalid, or only asks for the member list.
            respond(parsed)
            return
        if (member := member_to_call_back(request, cluster.configuration)) is not None:
            address = cluster.configuration.addresses[member]
            if (refusal := check_newcomer(request, self._call_hello(address), address)) is not None:
                respond(make_join_reply(cluster, ChangeOutcome(cluster.configuration, refusal)))
                return

        def on_outcome(outcome: ChangeOutcome | None) -> None:
            respond(make_join_reply(cluster, outcome) if outcome else None)

        self.change_membership(parsed, on_outcome)

    def _call_hello(self, address: str) -> pb.HelloReply | None:
        """Return the identity of the process at `address`, or None if no process answers.

        This call takes no simulated time.
        """
        peer = self._machines[machine_of(address)]
        is_cut = peer is not self and self.network.links[self.id, peer.id].effect.cut
        if is_cut or peer.state in (ProcessState.DOWN, ProcessState.PAUSED):
            return None
        return pb.HelloReply(node_id=peer.disk.files.node_id, start_id=peer.joining_start_id)

    def link_up(self, peer: MachineId) -> None:
        """Notify the replica that `peer` is connected."""
        if self.is_up:
            self.trace.emit(LinkUp(self.scheduler.now, self.id, peer))
            acceptor = self.process.peer_acceptors[peer]
            self.process.divergence.on_link_up(acceptor)
            self.run_on_replica(lambda replica, _now: replica.link_up(acceptor))

    def link_lost(self, peer: MachineId) -> None:
        """Notify the replica that `peer` is disconnected."""
        if self.is_up:
            self.trace.emit(LinkLost(self.scheduler.now, self.id, peer))
            acceptor = self.process.peer_acceptors[peer]
            self.process.divergence.on_link_lost(acceptor)
            self.run_on_replica(lambda replica, now: replica.link_lost(acceptor, now))
            # Earlier, this node rejected a caller that was not in its member list, because it had no address at which
            # to confirm that caller. A node that cannot reach a quorum may accept such a caller after all (see
            # `Confirmations`). The loss of this link may have left this node without a quorum, so let the caller dial
            # again.
            if self.has_unknown_caller:
                self.has_unknown_caller = False
                self.network.reconnect()

    def transfer_leadership(self) -> None:
        """Start a leadership transfer if this node is the leader."""
        self.run_on_replica(lambda replica, now: replica.transfer_leadership(now))

    def change_membership(self, change: Change, respond: Callable[[ChangeOutcome | None], None]) -> None:
        """Request a membership change through this node, which must be running or paused.

        `respond` is called with the outcome, or with None if the outcome is unknown.
        """
        node = self.process.node
        acceptor_id = self.process.log.acceptor_id

        async def serve() -> ChangeOutcome:
            change_id = node.replica.membership.next_change_id
            outcome = await node.change_members(change)
            self.trace.emit(
                MembershipChangeAnswered(self.scheduler.now, self.id, acceptor_id, change, outcome, change_id)
            )
            return outcome

        self.trace.emit(MembershipChangeRequested(self.scheduler.now, self.id, change))
        call_id = object()
        node.start(call_id, serve, lambda outcome: respond(None if isinstance(outcome, Unknown) else outcome))
        self.scheduler.after(self._rpc_timeout_s, partial(node.abandon, call_id, "timed out"))

    def run_on_replica(self, action: Callable[[Replica, float], object]) -> None:
        """Call `action(replica, now)` in the next iteration of the node loop.

        Do nothing if the node is down or still starting.
        """
        process = self._process
        if process is not None:
            process.post(partial(action, process.replica))

    def call(self, call: Call) -> None:
        """Receive a client request."""
        if self._process is None:
            call.respond(Failed("connection refused"))
        else:
            self._process.node.call(call)

    def call_watch_server(self, action: Callable[[WatchServer], None]) -> None:
        """Call `action` on the watch server, outside the node loop.

        Do nothing if the node is paused, down or still starting.
        """
        if self._process is not None and not self._process.is_paused:
            server = self._process.watch_server
            action(server)
            server.drain()  # delivers the pending watch events

    def cancel(self, call: Call) -> None:
        """Receive a client's cancellation of a call."""
        if self._process is not None:
            self._process.node.abandon(call, "cancelled")


def _fail_on_corruption(error: StateCorrupt) -> None:
    raise AssertionError(f"a snapshot's sender reports a corrupt database, which no fault causes: {error}")
