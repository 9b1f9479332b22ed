"""One randomized run, drawn from a seed: a safety phase with faults, then a liveness phase without.

In the safety phase, clients run while the nemesis injects the planned faults. Invariants are checked at every step.

The liveness phase heals either all nodes or only a random majority, leaving the rest crashed, paused or partitioned.
Within `WorldConfig.recovery_timeout_s`, each healed member must apply every slot that a quorum has accepted, complete a
new write and resolve all earlier requests. Every join, replacement and removal that has begun must finish without an
operator. Some runs then wait for the clients' leases to expire. Finally the client histories are checked.
"""

from dataclasses import dataclass
from typing import Final

from kvstore.paxos.effects import Role
from kvstore.paxos.types import Ballot
from kvstore.sim.engine.events import Event, LeadershipChanged, MachineId, PhaseBegan
from kvstore.sim.engine.network import LinkFault
from kvstore.sim.engine.startup import RPC_TIMEOUT_IN_ELECTION_TIMEOUTS
from kvstore.sim.faults import CORRUPTION_FAULTS, MEMBERSHIP_FAULTS, FaultKind
from kvstore.sim.linearizability.model import prefix_end
from kvstore.sim.nemesis import Nemesis
from kvstore.sim.simulation_config import (
    SimulationConfig,
)
from kvstore.sim.workloads.clients import KEY_PREFIX, Client, Worker, write_until_success
from kvstore.sim.workloads.locks import LEASE_TTL_S, LeaseHolder
from kvstore.sim.world import World

_MINORITY_FAULT_ID: Final = -1
"""Identifies the link cuts around the unhealed minority. The faults of the plan have positive ids."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Report:
    """Statistics of a run without violations.

    Attributes:
        events: Number of message deliveries, log writes and timers.
        event_counts: Number of trace events by type.
        completed_operations: Number of client operations that got a response.
        membership_changes: Number of decided membership changes by kind.
        checks: Number of checks by invariant.
        read_lease_ms: Duration of the read lease; 0 if disabled.
        lease_reads: Number of reads confirmed by a read lease alone.
        recovery_s: Time from healing until the liveness conditions held.
    """

    seed: int
    nodes: int
    healed_nodes: tuple[MachineId, ...]
    events: int
    event_counts: dict[str, int]
    operations: int
    completed_operations: int
    decided_slots: int
    leader_changes: int
    faults: dict[FaultKind, int]
    membership_changes: dict[str, int]
    checks: dict[str, int]
    simulated_s: float
    read_lease_ms: int
    lease_reads: int
    recovery_s: float


class Simulation:
    """A run that is determined by `seed` and `config`. By default `config` is drawn from the seed."""

    def __init__(self, seed: int, config: SimulationConfig | None = None) -> None:
        self.seed = seed
        self.config = config or SimulationConfig.draw(seed)
        self.world = World(seed, self.config.world)
        self.trace = self.world.trace
        self.nemesis = Nemesis(self.world, self.config.plan)
        self.healed_nodes: tuple[MachineId, ...] = ()
        """Empty during the safety phase."""
        self._rng = self.world.rng("simulation")
        self._workers: list[Client] = []
        self._probe_clients: list[Client] = []  # one for each healed node, to show that it accepts a write
        self._elected_at: dict[Ballot, float] = {}
        self.trace.subscribe(self._record_election)
        self._recovery_timeout_s = self.config.world.recovery_timeout_s
        if any(fault.kind in MEMBERSHIP_FAULTS + CORRUPTION_FAULTS for fault in self.config.plan):
            # A joining node may have to wait for a lost RPC to time out, which takes several election timeouts.
            # Removing the leader causes another election.
            self._recovery_timeout_s *= 2
            self._recovery_timeout_s += RPC_TIMEOUT_IN_ELECTION_TIMEOUTS * self.config.world.election_timeout_s
        self._started = False
        self._healed_at = 0.0
        self._recovery_s: float | None = None
        self._has_ended = False

    def run(self) -> Report:
        """Run to the end and return the report. Raises `InvariantViolation` if a check fails."""
        while self.step():
            pass
        return self.report()

    def step(self) -> bool:
        """Run one scheduled callback or phase change. Return False once the run has ended."""
        if not self._started:
            self._start()
            return True
        if not self.healed_nodes:
            if self.world.scheduler.next_at > self.config.safety_phase_s:
                self.world.scheduler.now = self.config.safety_phase_s
                self._heal()
            else:
                self.world.step()
            return True
        if self._has_ended:
            return False
        if self._recovery_s is None and self._has_recovered():
            self._recovery_s = self.world.scheduler.now - self._healed_at
            self.world.tracker.checks["Liveness"] += 1
            for watcher in self.world.watchers:
                watcher.reconnect_interval_max_s = LEASE_TTL_S / 4
            return True
        if self._recovery_s is not None and self._leases_done() and self._has_recovered():
            self._has_ended = True
            self.world.check_histories()
            self.world.end()
            return False
        with self.world.reporting_violations():
            self._check_progress()
        self.world.step()
        return True

    def _record_election(self, event: Event) -> None:
        if isinstance(event, LeadershipChanged) and event.role is Role.LEADER:
            self._elected_at.setdefault(event.ballot, event.at)

    def _leases_done(self) -> bool:
        return not (self.config.await_lease_expiry and self.world.state_checker.leases.active)

    def _check_progress(self) -> None:
        """Check the deadlines for recovery and lease expiry. Each election restarts all lease TTLs."""
        config, next_at = self.config.world, self.world.scheduler.next_at
        leases_until = self._healed_at
        if self._recovery_s is not None:
            since = max(self._healed_at + self._recovery_s, *self._elected_at.values())
            leases_until = since + config.lease_expiry_timeout_s(LEASE_TTL_S)
            if (active := self.world.state_checker.leases.active) and next_at > leases_until:
                self.world.tracker.fail(
                    "Lease lifetime", f"leases {list(active)} did not expire; idle since {since:.6f} s"
                )
        if next_at > leases_until + self._recovery_timeout_s:
            self.world.tracker.fail("Liveness", self._describe_stall())

    def report(self) -> Report:
        """Return the statistics of a finished run."""
        assert self._recovery_s is not None, "the run has not ended"
        counts = dict(self.trace.counts)
        workers = [client for client in self.world.clients if client not in self._probe_clients]
        return Report(
            seed=self.seed,
            nodes=self.config.world.nodes,
            healed_nodes=self.healed_nodes,
            events=sum(counts.get(name, 0) for name in ("MessageDelivered", "LogWritePersisted", "TimerFired")),
            event_counts=counts,
            operations=len(self.world.history().operations) + len(self.world.serializable_reads),
            completed_operations=sum(client.completed_operations for client in workers)
            + len(self.world.serializable_reads),
            decided_slots=self.world.consensus_checker.decided_end,
            leader_changes=max(0, len(self._elected_at) - 1),
            faults=self.nemesis.fired,
            membership_changes=self.world.reconfiguration_checker.completed,
            checks=self.world.tracker.checks,
            simulated_s=self.world.scheduler.now,
            read_lease_ms=self.config.world.read_lease_ms,
            lease_reads=self.world.consensus_checker.read_leases.reads_served,
            recovery_s=self._recovery_s,
        )

    # Phases

    def _start(self) -> None:
        self._started = True
        self.trace.emit(PhaseBegan(0.0, "safety"))
        self.world.start()
        self.nemesis.start()
        timeout_s = self.config.world.election_timeout_s
        for number in range(1, self.config.clients - self.config.lease_holders + 1):
            client = self.world.add_client(f"client{number}")
            self._workers.append(client)
            worker = Worker(
                client,
                uses_session=self._rng.random() < 0.6,
                keys=self.config.keys,
                think_time_s=self.config.think_time_s,
                timeout_s=timeout_s * self._rng.uniform(0.3, 2.0),
            )
            client.run(worker.script())
        for number in range(1, self.config.lease_holders + 1):
            holder = LeaseHolder(
                number,
                self.world.add_client,
                self.world.lock_checker,
                keys=self.config.keys,
                lease_lifetime_s=self.config.world.lease_lifetime_s(LEASE_TTL_S),
                timeout_s=timeout_s * self._rng.uniform(0.3, 2.0),
            )
            self._workers += holder.clients
            holder.run()
        for number, (key, range_end) in enumerate(((KEY_PREFIX, prefix_end(KEY_PREFIX)), (KEY_PREFIX + b"0", b"")), 1):
            self.world.add_watcher(f"watcher{number}", key, range_end, reconnect_interval_max_s=2 * timeout_s).connect()

    def _heal(self) -> None:
        self._healed_at = self.world.scheduler.now
        self.trace.emit(PhaseBegan(self._healed_at, "liveness"))
        for client in self._workers:
            client.stopping = True
        for watcher in self.world.watchers:
            watcher.nodes, watcher.reconnect_interval_max_s = (
                self._healed_members,
                self.config.world.election_timeout_s / 4,
            )
        nodes = self.world.machine_ids
        if self.config.heal_majority_only:
            exclude_leader = self._rng.random() < 0.5 and len(nodes) > 2
            leader = self.world.leader() if exclude_leader else None  # Peers may still have requests pending there.
            candidates = [machine_id for machine_id in nodes if machine_id != leader]
            size = self._rng.randint(len(nodes) // 2 + 1, len(candidates))
            self.healed_nodes = tuple(sorted(self._rng.sample(candidates, size)))
        else:
            self.healed_nodes = nodes
        minority = tuple(machine_id for machine_id in nodes if machine_id not in self.healed_nodes)
        with self.world.reporting_violations():
            self.nemesis.stop()
            self._isolate_minority(minority)
            for machine_id in self.healed_nodes:
                client = self.world.add_client(f"probe{machine_id}")
                self._probe_clients.append(client)
                client.run(write_until_success(client, machine_id, timeout_s=self.config.world.election_timeout_s))

    def _isolate_minority(self, minority: tuple[MachineId, ...]) -> None:
        for machine_id in minority:
            machine = self.world.machines[machine_id]
            mode = self._rng.choice(("down", "paused", "send only", "receive only", "isolated"))
            if mode == "down":
                machine.kill("left unhealed", power_lost=self._rng.random() < 0.5)
            elif mode == "paused":
                machine.pause()
            for member in self.healed_nodes:
                if mode != "receive only":
                    self.world.network.add_fault(_MINORITY_FAULT_ID, member, machine_id, LinkFault(cut=True))
                if mode != "send only":
                    self.world.network.add_fault(_MINORITY_FAULT_ID, machine_id, member, LinkFault(cut=True))

    def _has_recovered(self) -> bool:
        members = self._healed_members()
        return (
            all(
                client.done
                for client, machine_id in zip(self._probe_clients, self.healed_nodes, strict=True)
                if machine_id in members
            )
            and self.world.caught_up(members)
            and all(self.world.machines[machine_id].pending_requests == 0 for machine_id in members)
            and not self._watchers_behind()
            and not self.world.unfinished_membership_changes()
        )

    def _watchers_behind(self) -> list[str]:
        machines = [self.world.machines[machine_id] for machine_id in self._healed_members()]
        revision = max((machine.store.revision for machine in machines if machine.is_up), default=0)
        return [watcher.name for watcher in self.world.watchers if watcher.revision < revision]

    def _healed_members(self) -> tuple[MachineId, ...]:
        members = self.world.members()
        return tuple(machine_id for machine_id in self.healed_nodes if machine_id in members)

    def _describe_stall(self) -> str:
        states = ", ".join(
            f"node {machine_id} {machine.state.value}"
            + (
                f" {machine.status()} applied_end={self.world.state_checker.applied_end(machine_id)}"
                if machine.is_up
                else ""
            )
            for machine_id, machine in self.world.machines.items()
        )
        waiting = [client.name for client in self._probe_clients if not client.done]
        pending = {
            machine_id: machine.pending_requests
            for machine_id, machine in self.world.machines.items()
            if machine.pending_requests
        }
        consensus = self.world.consensus_checker
        return (
            f"{self._recovery_timeout_s:g} s after healing nodes {self.healed_nodes}: "
            f"unfinished probes: {waiting}, "
            f"unfinished changes: {self.world.unfinished_membership_changes()}, "
            f"pending requests: {pending}, watchers behind: {self._watchers_behind()}, "
            f"accepted by a quorum below {consensus.chosen_end}, decided below {consensus.decided_end}; {states}"
        )
