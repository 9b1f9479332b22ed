"""What carries out a plan of faults, and takes everything back when their time is over."""

from collections.abc import Callable, Mapping
from functools import partial
from random import Random
from typing import Final, assert_never

from kvstore.paxos.types import NodeId
from kvstore.sim.engine.disk import LogFiles
from kvstore.sim.engine.events import FaultBegan, FaultEnded
from kvstore.sim.engine.network import LinkFault
from kvstore.sim.engine.process import Process, ProcessState
from kvstore.sim.faults import Fault, FaultKind, Links
from kvstore.sim.world import World

__all__ = ["Nemesis"]

_CORRUPTORS: Final[Mapping[FaultKind, Callable[[LogFiles, Random], bool]]] = {
    FaultKind.LOST_FILE: LogFiles.lose_file,
    FaultKind.BIT_FLIP: LogFiles.flip_bit,
    FaultKind.TRUNCATED_LOG: LogFiles.lose_tail,
    FaultKind.LOST_WRITE: LogFiles.lose_synced,
    FaultKind.LOG_ROLLBACK: LogFiles.roll_back_log,
}
"""What a damage does to a disk. An old directory is left out: what it may do depends on what others remember."""


class Nemesis:
    """``fired`` counts by kind the faults that struck; one that found its node dead already did not."""

    def __init__(self, world: World, plan: tuple[Fault, ...]) -> None:
        self._world = world
        self._plan = plan
        self._active: dict[int, tuple[Fault, Callable[[], None]]] = {}
        self._stopped = False
        self.fired: dict[FaultKind, int] = dict.fromkeys(FaultKind, 0)

    def start(self) -> None:
        for fault in self._plan:
            self._world.scheduler.at(fault.at, lambda f=fault: self._fire(f))  # type: ignore[misc]

    def stop(self) -> None:
        """Every fault is over at once, and what it left behind is put right: the world is whole."""
        self._stopped = True
        for number in list(self._active):
            self._end(number)
        self._world.network.clear_all()
        for process in self._world.processes.values():
            _repair(process)

    def _fire(self, fault: Fault) -> None:
        if self._stopped:
            return
        node = self._world.leader() if fault.targets_leader else None
        undo = self._inject(fault, fault.node if node is None else node)
        if undo is None:
            return
        self.fired[fault.kind] += 1
        self._world.trace.emit(FaultBegan(self._world.scheduler.now, fault.number, fault.kind.value, str(fault)))
        self._active[fault.number] = (fault, undo)
        self._world.scheduler.at(fault.until, lambda: self._end(fault.number))

    def _end(self, number: int) -> None:
        if number not in self._active:
            return
        fault, undo = self._active.pop(number)
        undo()
        self._world.trace.emit(FaultEnded(self._world.scheduler.now, number, fault.kind.value))

    def _inject(self, fault: Fault, node: NodeId) -> Callable[[], None] | None:
        """Does it, and returns how to undo it; None where there is nothing to do it to."""
        process = self._world.processes[node]
        amount = fault.amount
        match fault.kind:
            case FaultKind.LOSS:
                return self._degrade(fault, node, LinkFault(loss=amount))
            case FaultKind.DUPLICATION:
                return self._degrade(fault, node, LinkFault(duplicate=amount))
            case FaultKind.REORDERING:
                return self._degrade(fault, node, LinkFault(reorder=amount))
            case FaultKind.DELAY:
                return self._degrade(fault, node, LinkFault(delay_s=amount))
            case FaultKind.LINK_STALL:
                return self._degrade(fault, node, LinkFault(stalled=True))
            case (
                FaultKind.ONE_WAY_PARTITION
                | FaultKind.ISOLATION
                | FaultKind.PARTITION
                | FaultKind.PARTIAL_PARTITION
                | FaultKind.QUORUM_LOSS
                | FaultKind.CHAIN_PARTITION
            ):
                return self._cut(fault, node)
            case FaultKind.FLAPPING:
                return self._flap(fault, node)
            case FaultKind.RESET:
                return self._reset(fault, node)
            case FaultKind.STREAM_RESET | FaultKind.HALF_CLOSE | FaultKind.STREAM_STALL | FaultKind.BLACK_HOLE:
                return self._fail_connections(fault, node)
            case FaultKind.CLIENT_LOSS:
                self._world.client_link.loss[fault.number] = amount
                return lambda: self._forget(self._world.client_link.loss, fault.number)
            case FaultKind.CRASH:
                return self._kill(process, "SIGKILL")
            case FaultKind.POWER_LOSS:
                return self._kill(process, "power loss", power_lost=True)
            case FaultKind.RESTART_LOOP:
                return self._restart_loop(fault, process)
            case FaultKind.FAILPOINT:
                return self._arm_failpoint(fault, process)
            case FaultKind.CLUSTER_POWER_LOSS:
                return self._cut_all_power(fault)
            case FaultKind.PAUSE:
                if process.state is not ProcessState.RUNNING:
                    return None
                process.pause()
                return process.resume
            case FaultKind.LEADERSHIP_TRANSFER:
                if process.state is not ProcessState.RUNNING:
                    return None
                process.transfer_leadership()
                return _no_undo
            case FaultKind.MEMBERSHIP:
                return self._reconfigure(fault)
            case (
                FaultKind.LOST_FILE
                | FaultKind.BIT_FLIP
                | FaultKind.TRUNCATED_LOG
                | FaultKind.LOST_WRITE
                | FaultKind.LOG_ROLLBACK
                | FaultKind.DIRECTORY_ROLLBACK
            ):
                return self._corrupt(fault, process)
            case FaultKind.SLOW_DISK:
                process.disk.slowdowns[fault.number] = amount
                return lambda: self._forget(process.disk.slowdowns, fault.number)
            case FaultKind.DISK_STALL:
                process.disk.next_write_stalls_s = amount
                return _no_undo
            case FaultKind.DISK_ERROR:
                if not process.is_up:
                    return None
                process.disk.next_write_fails = True
                return lambda: _ensure_started(process)
            case FaultKind.CLOCK_DRIFT:
                process.set_clock_rate(amount)
                return lambda: process.set_clock_rate(1.0)
            case FaultKind.CLOCK_JUMP:
                process.jump_clock(amount)
                return _no_undo
            case _:
                assert_never(fault.kind)

    # The network

    def _links(self, fault: Fault, node: NodeId) -> Links:
        if fault.links:
            return fault.links
        return tuple(link for link in self._world.network.links if node in link)

    def _degrade(self, fault: Fault, node: NodeId, link_fault: LinkFault) -> Callable[[], None] | None:
        links = self._links(fault, node)
        if not links:
            return None
        for sender, to in links:
            self._world.network.add_fault(fault.number, sender, to, link_fault)
        return lambda: self._world.network.clear(fault.number)

    def _cut(self, fault: Fault, node: NodeId) -> Callable[[], None] | None:
        """The connections may break in time, seem intact all along, or break only at one end's say-so."""
        undo = self._degrade(fault, node, LinkFault(cut=True))
        if undo is not None and fault.detection_s is not None:
            for one, other in dict.fromkeys((min(link), max(link)) for link in self._links(fault, node)):
                self._world.network.break_connection(one, other, detected_after_s=fault.detection_s)
        return undo

    def _flap(self, fault: Fault, node: NodeId) -> Callable[[], None] | None:
        if not self._links(fault, node):
            return None

        def flap(*, cut: bool) -> None:
            if fault.number not in self._active and self._world.scheduler.now > fault.at:
                return
            if cut:
                self._cut(fault, node)
            else:
                self._world.network.clear(fault.number)
            self._world.scheduler.after(fault.amount, lambda: flap(cut=not cut))

        flap(cut=True)
        return lambda: self._world.network.clear(fault.number)

    def _reset(self, fault: Fault, node: NodeId) -> Callable[[], None] | None:
        pairs = dict.fromkeys((min(link), max(link)) for link in self._links(fault, node))
        connected = [(a, b) for a, b in pairs if self._world.network.is_connected(a, b)]
        for one, other in connected:
            self._world.network.break_connection(one, other, detected_after_s=fault.detection_s)
        return _no_undo if connected else None

    def _fail_connections(self, fault: Fault, node: NodeId) -> Callable[[], None] | None:
        """Fail some of the four connections between ``node`` and one peer. The nodes must recover unaided."""
        network, rng, links = self._world.network, self._rng(fault), self._links(fault, node)
        if not links:
            return None
        for connection in rng.sample(network.connections(*rng.choice(links)), rng.choice((1, 1, 1, 2, 3, 4))):
            detected_after_s = self._world.config.election_timeout_s * rng.uniform(0.5, 1.0)
            if fault.kind is FaultKind.STREAM_RESET:
                network.reset([connection], detected_after_s=rng.choice((0.0, fault.detection_s)))
            elif fault.kind is FaultKind.HALF_CLOSE:
                network.half_close(connection, detected_after_s=detected_after_s)
            elif fault.kind is FaultKind.STREAM_STALL:
                network.stall(connection, detected_after_s=detected_after_s, duration_s=fault.until - fault.at)
            else:
                network.stall(connection, detected_after_s=detected_after_s)
        return _no_undo

    # Processes

    def _kill(self, process: Process, reason: str, *, power_lost: bool = False) -> Callable[[], None] | None:
        if not process.is_up:
            return None
        process.kill(reason, power_lost=power_lost)
        return lambda: _ensure_started(process)

    def _corrupt(self, fault: Fault, process: Process) -> Callable[[], None] | None:
        """One at a time: two that have forgotten what they promised would wait for each other for ever."""
        others = [other for other in self._world.processes.values() if other is not process]
        recovering = self._world.consensus.recovery.recovering
        if not process.is_up or not others or any(other.node_id in recovering for other in others):
            return None
        peer_sequence = min(other.disk.peer_sequence(process.node_id) for other in others)
        corruptor = _CORRUPTORS.get(fault.kind) or partial(LogFiles.roll_back_directory, peer_sequence=peer_sequence)
        process.kill(fault.kind.value, power_lost=fault.kind is FaultKind.LOST_WRITE)
        if process.disk.corrupt(corruptor, self._rng(fault)):
            return lambda: _ensure_started(process)
        process.start()  # nothing was there to strike: a crash like others
        return None

    def _restart_loop(self, fault: Fault, process: Process) -> Callable[[], None] | None:
        if not process.is_up:
            return None
        rng = self._rng(fault)
        scale_s = self._world.config.election_timeout_s

        def kill() -> None:
            if fault.number in self._active or self._world.scheduler.now <= fault.at:
                process.kill("restart loop")
                self._world.scheduler.after(scale_s * rng.uniform(0.01, 0.2), start)

        def start() -> None:
            if fault.number in self._active:
                _ensure_started(process)
                self._world.scheduler.after(scale_s * rng.uniform(0.001, 0.5), kill)

        kill()
        return lambda: _ensure_started(process)

    def _arm_failpoint(self, fault: Fault, process: Process) -> Callable[[], None] | None:
        if not process.is_up:
            return None
        pause_s = self._world.config.election_timeout_s * self._rng(fault).uniform(0.01, 1.0)

        def start_later() -> None:
            self._world.scheduler.after(pause_s, lambda: None if self._stopped else _ensure_started(process))

        process.kill_at(fault.point, int(fault.amount), then=start_later)
        return process.disarm_failpoint

    def _cut_all_power(self, fault: Fault) -> Callable[[], None] | None:
        """All at once; they come back one after the other."""
        rng = self._rng(fault)
        for process in self._world.processes.values():
            process.kill("cluster power loss", power_lost=True)

        def restart_all() -> None:
            for process in self._world.processes.values():
                wait_s = self._world.config.election_timeout_s * rng.uniform(0.0, 0.3)
                self._world.scheduler.after(wait_s, lambda p=process: _ensure_started(p))  # type: ignore[misc]

        return restart_all

    def _reconfigure(self, fault: Fault) -> Callable[[], None] | None:
        """Have the leader propose random voters and learners, and another read lease duration if leases are on."""
        leader = self._world.leader()
        if leader is None:
            return None
        rng = self._rng(fault)
        nodes = self._world.node_ids
        members = rng.sample(nodes, rng.randint(min(2, len(nodes)), len(nodes)))
        voters = rng.randint((len(members) + 1) // 2, len(members))
        lease_ms = round(self._world.config.lease_ms * rng.choice((0, 0.3, 1, 1)))
        self._world.reconfigure(leader, voters=members[:voters], learners=members[voters:], lease_ms=lease_ms)
        return _no_undo

    def _rng(self, fault: Fault) -> Random:
        return self._world.rng(f"fault {fault.number}")

    @staticmethod
    def _forget(effects: dict[int, float], number: int) -> None:
        effects.pop(number, None)


def _no_undo() -> None:
    """There is nothing to undo."""


def _ensure_started(process: Process) -> None:
    if not process.is_up:
        process.start()


def _repair(process: Process) -> None:
    process.disarm_failpoint()
    process.disk.slowdowns.clear()
    process.disk.next_write_fails = False
    process.disk.next_write_stalls_s = 0.0
    process.set_clock_rate(1.0)
    if process.state is ProcessState.PAUSED:
        process.resume()
    _ensure_started(process)
