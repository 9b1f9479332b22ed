"""The nemesis, which injects the faults of a plan into a simulated cluster (`World`) and reverts them when they end.

`Simulation` starts the nemesis with the run, and stops it when the cluster is to recover. Each kind of fault has an
*injector*, a function that takes the fault and the target machine. The injector applies the fault, and returns a
function that reverts it. It returns None if the fault does not apply, such as a crash of a node that is already down.
"""

from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial
from random import Random
from typing import Final

from kvsim.administrator import Administrator
from kvsim.engine.bottleneck import Bottleneck
from kvsim.engine.log_files import LogFiles
from kvsim.engine.machine import Machine, ProcessState
from kvsim.engine.network import LinkFault
from kvsim.engine.peer_calls import JoinOptions
from kvsim.events import FaultBegan, FaultEnded, MachineId
from kvsim.faults import Fault, FaultKind, Links
from kvsim.world import World
from kvstore.paxos.types import node_id_of

_Undo = Callable[[], object]

_LINK_FAULTS: Final = (
    FaultKind.LOSS,
    FaultKind.DUPLICATION,
    FaultKind.REORDERING,
    FaultKind.DELAY,
    FaultKind.SLOW_LINK,
    FaultKind.LINK_STALL,
    FaultKind.ACCEPT_LOSS,
)
_PARTITIONS: Final = (
    FaultKind.ONE_WAY_PARTITION,
    FaultKind.ISOLATION,
    FaultKind.PARTITION,
    FaultKind.PARTIAL_PARTITION,
    FaultKind.QUORUM_LOSS,
    FaultKind.CHAIN_PARTITION,
)
_CONNECTION_FAULTS: Final = (FaultKind.STREAM_RESET, FaultKind.HALF_CLOSE, FaultKind.STREAM_STALL, FaultKind.BLACK_HOLE)

_CORRUPTORS: Final[Mapping[FaultKind, Callable[[LogFiles, Random], bool]]] = {
    FaultKind.LOST_FILE: LogFiles.lose_file,
    FaultKind.BIT_FLIP: LogFiles.flip_bit,
    FaultKind.TRUNCATED_LOG: LogFiles.lose_tail,
    FaultKind.LOST_WRITE: LogFiles.lose_synced_records,
    FaultKind.LOG_ROLLBACK: LogFiles.roll_back_log,
}
"""The method that injects each kind of log corruption.

`DIRECTORY_ROLLBACK`, which restores all of the log's files from a backup, is not listed. Its method needs an extra
argument, which `Nemesis._corrupt_log` computes.
"""


class Nemesis:
    """Executes a fault plan. `fired` counts, by kind, the faults that took effect."""

    def __init__(self, world: World, plan: tuple[Fault, ...]) -> None:
        self._world = world
        self._plan = plan
        self.administrator = Administrator(world)
        # The faults in effect, by fault id, each with the function that reverts it.
        self._active: dict[int, tuple[Fault, _Undo]] = {}
        self._stopped = False
        self._injectors: dict[FaultKind, Callable[[Fault, Machine], _Undo | None]] = {
            **dict.fromkeys(_LINK_FAULTS, self._impair_links),
            **dict.fromkeys(_PARTITIONS, self._cut_links),
            FaultKind.FLAPPING: self._flap_links,
            FaultKind.RESET: self._reset_connections,
            **dict.fromkeys(_CONNECTION_FAULTS, self._fail_connections),
            FaultKind.CLIENT_LOSS: self._lose_client_messages,
            FaultKind.CRASH: _crash,
            FaultKind.POWER_LOSS: _cut_power,
            FaultKind.RESTART_LOOP: self._restart_loop,
            FaultKind.FAILPOINT: self._arm_failpoint,
            FaultKind.CLUSTER_POWER_LOSS: self._cut_all_power,
            FaultKind.PAUSE: _pause,
            FaultKind.LEADERSHIP_TRANSFER: _transfer_leadership,
            FaultKind.MEMBERSHIP: self._change_membership,
            FaultKind.REPLACEMENT: self._replace_node,
            FaultKind.LOST_DISK: self._lose_disk,
            **dict.fromkeys((*_CORRUPTORS, FaultKind.DIRECTORY_ROLLBACK), self._corrupt_log),
            FaultKind.SLOW_DISK: _slow_down_disk,
            FaultKind.DISK_FULL: self._fill_disk,
            FaultKind.DISK_STALL: _stall_disk,
            FaultKind.DISK_ERROR: _fail_next_write,
            FaultKind.CLOCK_DRIFT: _drift_clock,
            FaultKind.CLOCK_JUMP: _jump_clock,
        }
        assert self._injectors.keys() == set(FaultKind), "every kind of fault needs an injector"
        self.fired: dict[FaultKind, int] = dict.fromkeys(FaultKind, 0)

    def start(self) -> None:
        """Schedule all faults of the plan."""
        for fault in self._plan:
            self._world.scheduler.at(fault.at, partial(self._fire, fault))

    def stop(self) -> None:
        """End all faults, heal the network and bring every node back up."""
        self._stopped = True
        for fault_id in list(self._active):
            self._end(fault_id)
        for machine in self._world.machines.values():
            _repair(machine)

    def _fire(self, fault: Fault) -> None:
        """Choose the fault's target machine, inject the fault, and schedule its end."""
        if self._stopped:
            return
        leader = self._world.leader() if fault.targets_leader else None
        in_service = [machine_id for machine_id, machine in self._world.machines.items() if machine.is_in_service]
        # `fault.node` is a position among the machines that should be running a node, counting from 1. The plan was
        # drawn before the run, when the number of those machines was unknown, so a position past the end wraps around.
        target = leader or in_service[(fault.node - 1) % len(in_service)]
        undo = self._inject(fault, target)
        if undo is None:
            return

        self.fired[fault.kind] += 1
        self._world.trace.emit(FaultBegan(self._world.scheduler.now, fault.id, fault.kind.value, str(fault)))
        self._active[fault.id] = (fault, undo)
        self._world.scheduler.at(fault.until, lambda: self._end(fault.id))

    def _end(self, fault_id: int) -> None:
        if fault_id not in self._active:
            return
        fault, undo = self._active.pop(fault_id)
        undo()
        self._world.trace.emit(FaultEnded(self._world.scheduler.now, fault_id, fault.kind.value))

    def _inject(self, fault: Fault, node: MachineId) -> _Undo | None:
        """Inject a fault and return the function that reverts it, or None if the fault does not apply."""
        return self._injectors[fault.kind](fault, self._world.machines[node])

    # The network

    def _links(self, fault: Fault, machine: Machine) -> Links:
        """Return `fault.links`, or all links to and from `machine` if the fault specifies no links."""
        if fault.links:
            return fault.links
        return tuple(link for link in self._world.network.links if machine.id in link)

    def _pairs(self, fault: Fault, machine: Machine) -> Links:
        """Return the pairs of nodes whose links the fault affects. Each pair appears once, with the lower id first."""
        pairs = [(min(link), max(link)) for link in self._links(fault, machine)]
        return tuple(dict.fromkeys(pairs))

    def _impair_links(self, fault: Fault, machine: Machine) -> _Undo | None:
        """Translate a fault of the plan into a `LinkFault`, and apply that to the fault's links."""
        match fault.kind:
            case FaultKind.LOSS:
                link_fault = LinkFault(loss=fault.amount)
            case FaultKind.DUPLICATION:
                link_fault = LinkFault(duplicate=fault.amount)
            case FaultKind.REORDERING:
                link_fault = LinkFault(reorder=fault.amount)
            case FaultKind.DELAY:
                link_fault = LinkFault(delay_s=fault.amount)
            case FaultKind.SLOW_LINK:
                queue_s = self._world.config.election_timeout_s * self._rng(fault).choice((0.1, 0.4, 2.0))
                bottleneck = Bottleneck(self._world.scheduler, bytes_per_s=fault.amount, queue_s=queue_s)
                link_fault = LinkFault(bottleneck=bottleneck)
            case FaultKind.LINK_STALL:
                link_fault = LinkFault(stalled=True)
            case FaultKind.ACCEPT_LOSS:
                link_fault = LinkFault(loses_accepts=True)
            case _:
                raise AssertionError(f"{fault.kind} is not a fault of links")
        return self._degrade_links(fault, machine, link_fault)

    def _degrade_links(self, fault: Fault, machine: Machine, link_fault: LinkFault) -> _Undo | None:
        links = self._links(fault, machine)
        if not links:
            return None
        for sender, to in links:
            self._world.network.add_fault(fault.id, sender, to, link_fault)
        return lambda: self._world.network.clear_fault(fault.id)

    def _cut_links(self, fault: Fault, machine: Machine) -> _Undo | None:
        """Drop all messages on the links. The nodes see a disconnection only if `fault.detected_after_s` is set."""
        undo = self._degrade_links(fault, machine, LinkFault(cut=True))
        if undo is not None and fault.detected_after_s is not None:
            for one, other in self._pairs(fault, machine):
                self._world.network.break_connection(one, other, detected_after_s=fault.detected_after_s)
        return undo

    def _flap_links(self, fault: Fault, machine: Machine) -> _Undo | None:
        """Alternately cut and restore the links, every `fault.amount` seconds."""
        if not self._links(fault, machine):
            return None

        def flap(*, cut: bool) -> None:
            # Stop once the fault is no longer in `_active`. The first call is exempt, because it happens at `fault.at`,
            # before the fault is added to `_active`.
            if fault.id not in self._active and self._world.scheduler.now > fault.at:
                return
            if cut:
                self._cut_links(fault, machine)
            else:
                self._world.network.clear_fault(fault.id)
            self._world.scheduler.after(fault.amount, lambda: flap(cut=not cut))

        flap(cut=True)
        return lambda: self._world.network.clear_fault(fault.id)

    def _reset_connections(self, fault: Fault, machine: Machine) -> _Undo | None:
        pairs = self._pairs(fault, machine)
        connected = [(a, b) for a, b in pairs if self._world.network.is_connected(a, b)]
        for one, other in connected:
            self._world.network.break_connection(one, other, detected_after_s=fault.detected_after_s)
        return _no_undo if connected else None

    def _fail_connections(self, fault: Fault, machine: Machine) -> _Undo | None:
        """Reset, half-close or stall some of the four connections between two nodes.

        The end of the fault undoes nothing, so the nodes must recover by themselves.
        """
        network = self._world.network
        rng = self._rng(fault)
        links = self._links(fault, machine)
        if not links:
            return None

        one, other = rng.choice(links)
        count = rng.choice((1, 1, 1, 2, 3, 4))
        for connection in rng.sample(network.connections(one, other), count):
            detected_after_s = self._world.config.election_timeout_s * rng.uniform(0.5, 1.0)
            if fault.kind is FaultKind.STREAM_RESET:
                network.reset([connection], detected_after_s=rng.choice((0.0, fault.detected_after_s)))
            elif fault.kind is FaultKind.HALF_CLOSE:
                network.half_close(connection, detected_after_s=detected_after_s)
            elif fault.kind is FaultKind.STREAM_STALL:
                network.stall(connection, detected_after_s=detected_after_s, duration_s=fault.until - fault.at)
            else:  # BLACK_HOLE: the connection stays open but never delivers again
                network.stall(connection, detected_after_s=detected_after_s)
        return _no_undo

    def _lose_client_messages(self, fault: Fault, _machine: Machine) -> _Undo:
        self._world.client_link.loss[fault.id] = fault.amount
        return lambda: self._world.client_link.loss.pop(fault.id, None)

    # Processes

    def _corrupt_log(self, fault: Fault, machine: Machine) -> _Undo | None:
        """Crash a node and corrupt its log.

        A node with a corrupt log must rejoin as a new acceptor, which requires a quorum of the other nodes. Do nothing
        if the other nodes would not form a quorum.
        """
        if machine.acceptor_id is None or not self.administrator.quorum_survives_log_loss(machine):
            return None

        others = [other for other in self._world.machines.values() if other is not machine and other.is_in_service]
        lost = self._world.consensus_checker.acceptor_log_checker.acceptors_with_lost_log
        # Each peer stores the highest record number that this node has reported for its log. A peer detects a rollback
        # only if the restored log ends before that number. Take the lowest of the peers' numbers, so that every peer
        # can detect a `DIRECTORY_ROLLBACK`.
        last_record_known_to_peers = min(
            0 if other.acceptor_id in lost else other.disk.files.last_record_number_reported_by(machine.acceptor_id)
            for other in others
        )
        corruptor = _CORRUPTORS.get(fault.kind) or partial(
            LogFiles.roll_back_directory, last_record_known_to_peers=last_record_known_to_peers
        )

        machine.kill(fault.kind.value, power_lost=fault.kind is FaultKind.LOST_WRITE)
        if machine.disk.corrupt(corruptor, self._rng(fault)):
            machine.disk.is_rolled_back = fault.kind is FaultKind.DIRECTORY_ROLLBACK
            return machine.start_if_down
        machine.start()  # There was nothing to corrupt, so this was an ordinary crash.
        return None

    def _restart_loop(self, fault: Fault, machine: Machine) -> _Undo | None:
        """Kill and restart a node at short random intervals until the fault ends."""
        if machine.state is ProcessState.DOWN:
            return None
        rng = self._rng(fault)
        scale_s = self._world.config.election_timeout_s

        def kill() -> None:
            # Continue only while the fault is active. The first call is exempt, because it happens at `fault.at`,
            # before the fault is added to `_active`.
            if fault.id in self._active or self._world.scheduler.now <= fault.at:
                machine.kill("restart loop")
                self._world.scheduler.after(scale_s * rng.uniform(0.01, 0.2), start)

        def start() -> None:
            if fault.id in self._active:
                machine.start_if_down()
                self._world.scheduler.after(scale_s * rng.uniform(0.001, 0.5), kill)

        kill()
        return machine.start_if_down

    def _arm_failpoint(self, fault: Fault, machine: Machine) -> _Undo | None:
        """Make a node crash at the fault's failpoint, and restart it a random time after the crash."""
        if not machine.is_up:
            return None
        pause_s = self._world.config.election_timeout_s * self._rng(fault).uniform(0.01, 1.0)

        def start() -> None:
            if not self._stopped:
                machine.start_if_down()

        def start_later() -> None:
            self._world.scheduler.after(pause_s, start)

        machine.crash_at_failpoint(fault.failpoint, int(fault.amount), then=start_later)
        return machine.disarm_failpoint

    def _cut_all_power(self, fault: Fault, _machine: Machine) -> _Undo | None:
        rng = self._rng(fault)
        for machine in self._world.machines.values():
            machine.kill("cluster power loss", power_lost=True)

        def restart_all() -> None:
            for machine in self._world.machines.values():
                wait_s = self._world.config.election_timeout_s * rng.uniform(0.0, 0.3)
                self._world.scheduler.after(wait_s, machine.start_if_down)

        return restart_all

    def _fill_disk(self, fault: Fault, machine: Machine) -> _Undo:
        """Fill a disk, as another program would. Half of the time, keep taking any space that the node frees."""
        volume = machine.disk.volume
        is_greedy = self._rng(fault).random() < 0.5

        def fill() -> None:
            # Continue only while the fault is active. The first call is exempt, because it happens at `fault.at`,
            # before the fault is added to `_active`.
            if fault.id in self._active or self._world.scheduler.now <= fault.at:
                volume.fill(leave_bytes=int(fault.amount) << 20)
                if is_greedy:
                    self._world.scheduler.after(self._world.config.heartbeat_s, fill)

        fill()
        return volume.clear

    def _change_membership(self, fault: Fault, machine: Machine) -> _Undo | None:
        is_requested = self.administrator.change_membership(machine, self._rng(fault))
        return _no_undo if is_requested else None

    def _lose_disk(self, _fault: Fault, machine: Machine) -> _Undo | None:
        """Erase a node's disk. When the fault ends, start the node again with `--replace`."""
        if machine.acceptor_id is None or not self.administrator.quorum_survives_log_loss(machine):
            return None
        machine.erase_and_prepare_join(node_id_of(machine.acceptor_id), JoinOptions(replace=True))
        return machine.start_if_down

    def _replace_node(self, fault: Fault, machine: Machine) -> _Undo | None:
        """Replace a node that only seems dead.

        The old node is crashed, paused or isolated. When the fault ends, it comes back with its old disk.
        """
        rng = self._rng(fault)
        if not self.administrator.replace_on_spare_machine(machine, rng):
            # There is no spare machine, so erase this machine's disk and start the replacement on it.
            return self._lose_disk(fault, machine)
        kind = rng.choice((FaultKind.CRASH, FaultKind.PAUSE, FaultKind.ISOLATION))
        return self._inject(replace(fault, kind=kind), machine.id) or _no_undo

    def _rng(self, fault: Fault) -> Random:
        return self._world.rng(f"fault {fault.id}")


def _crash(_fault: Fault, machine: Machine) -> _Undo | None:
    return _kill(machine, "SIGKILL", power_lost=False)


def _cut_power(_fault: Fault, machine: Machine) -> _Undo | None:
    return _kill(machine, "power loss", power_lost=True)


def _kill(machine: Machine, reason: str, *, power_lost: bool) -> _Undo | None:
    if machine.state is ProcessState.DOWN:
        return None
    machine.kill(reason, power_lost=power_lost)
    return machine.start_if_down


def _pause(_fault: Fault, machine: Machine) -> _Undo | None:
    if machine.state is not ProcessState.RUNNING:
        return None
    machine.pause()
    return machine.resume


def _transfer_leadership(_fault: Fault, machine: Machine) -> _Undo | None:
    if machine.state is not ProcessState.RUNNING:
        return None
    machine.transfer_leadership()
    return _no_undo


def _slow_down_disk(fault: Fault, machine: Machine) -> _Undo:
    machine.disk.slowdowns[fault.id] = fault.amount
    return lambda: machine.disk.slowdowns.pop(fault.id, None)


def _stall_disk(fault: Fault, machine: Machine) -> _Undo:
    machine.disk.next_write_stalls_s = fault.amount
    return _no_undo


def _fail_next_write(_fault: Fault, machine: Machine) -> _Undo | None:
    if not machine.is_up:
        return None
    machine.disk.next_write_fails = True
    return machine.start_if_down


def _drift_clock(fault: Fault, machine: Machine) -> _Undo:
    machine.set_clock_rate(fault.amount)
    return lambda: machine.set_clock_rate(1.0)


def _jump_clock(fault: Fault, machine: Machine) -> _Undo:
    machine.jump_clock(fault.amount)
    return _no_undo


def _no_undo() -> None:
    """Do nothing. Injectors return this function for faults that do not need to be reverted."""


def _repair(machine: Machine) -> None:
    """Cancel pending disk faults, restore the clock rate, and resume or restart the node."""
    machine.disk.next_write_fails = False
    machine.disk.next_write_stalls_s = 0.0
    machine.set_clock_rate(1.0)
    machine.resume()
    machine.start_if_down()
