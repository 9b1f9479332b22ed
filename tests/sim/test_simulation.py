"""Randomized runs: the invariants hold, and the runs exercise every fault and check.

A *plan* is a run's list of faults. After them, either all nodes or only a majority are *healed*: running and connected
again. `Report.checks` counts how often each invariant was checked.

`SimulationConfig.from_seed` picks random settings, with one of the cluster sizes in `nodes`. The `world` field of the
result configures the simulated cluster.
"""

import statistics
from dataclasses import replace
from itertools import cycle
from random import Random

import pytest
from kvsim import FaultKind, Report, Simulation, SimulationConfig, WorldConfig
from kvsim.engine.machine import Machine

from kvstore.replica.storage import disk_scheduler
from kvstore.state.resumable import finish
from kvstore.state.store import Store
from tests.seeds import fresh, seeds
from tests.sim.helpers import collect_events
from tests.state.helpers import collection_stage

_SEEDS = 20
each_seed = pytest.mark.parametrize("seed", seeds([1, 2, 3], "simulator"))


@pytest.fixture(scope="module")
def reports() -> list[Report]:
    """Run the default seeds. A violation raises."""
    return [Simulation(seed).run() for seed in range(1, _SEEDS + 1)]


@pytest.mark.slow
def test_every_invariant_is_checked(reports: list[Report]) -> None:
    for invariant in reports[0].checks:
        if invariant != "Assertions":  # Reports do not count how many assert statements ran.
            assert sum(report.checks[invariant] for report in reports) > 0, invariant


@pytest.mark.slow
def test_median_run_has_enough_activity(reports: list[Report]) -> None:
    assert statistics.median(report.events for report in reports) >= 3000
    assert statistics.median(report.completed_operations for report in reports) >= 180
    assert statistics.median(sum(report.faults.values()) for report in reports) >= 10
    assert statistics.median(report.leader_changes for report in reports) >= 2


@pytest.mark.long
def test_some_runs_keep_clock_drift_bounded() -> None:
    seed = next(seed for seed in range(1, 100) if SimulationConfig.from_seed(seed).world.clock_drift)
    simulation = Simulation(seed)
    world, drift_max = simulation.world, simulation.config.world.clock_drift
    assert not any(fault.kind is FaultKind.CLOCK_JUMP for fault in simulation.config.plan)
    observed: dict[int, set[float]] = {node_id: set() for node_id in world.machine_ids}
    while simulation.step():
        rates = {node_id: machine.clock.rate for node_id, machine in world.machines.items()}
        assert min(rates.values()) > max(rates.values()) * (1 - drift_max)
        for node_id, rate in rates.items():
            observed[node_id].add(rate)
    assert all(len(rates) > 5 for rates in observed.values())


@pytest.mark.slow
def test_every_fault_kind_and_healing_mode_occurs(reports: list[Report]) -> None:
    for kind in FaultKind:
        assert sum(report.faults[kind] for report in reports) > 0, kind
    assert {len(report.healed_nodes) == report.nodes for report in reports} == {True, False}


@pytest.mark.long
def test_leader_is_stable_without_faults() -> None:
    simulation = Simulation(22, SimulationConfig.from_seed(22, nodes=(3,), kinds=()))
    report = simulation.run()
    assert (report.leader_changes, sum(report.faults.values())) == (0, 0)


@pytest.mark.long
def test_shortened_plan_gives_same_trace_prefix() -> None:
    full = Simulation(23)
    plan = full.config.plan
    shortened = Simulation(23, replace(full.config, plan=plan[:5]))
    traces = [collect_events(simulation.world) for simulation in (full, shortened)]
    full.run()
    shortened.run()
    expected, actual = ([event for event in trace if event.at < plan[5].at] for trace in traces)
    assert actual == expected != []


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_time_for_recovery_starts_once_the_disks_have_finished_their_slow_writes(seed: int) -> None:
    world = WorldConfig(nodes=1)
    stall_s = 1.5 * world.recovery_timeout_s
    config = SimulationConfig(
        world=world, plan=(), safety_phase_s=1, clients=1, keys=1, think_time_s=0.05, lease_holders=0
    )
    simulation = Simulation(seed, config)
    disk = simulation.world.machines[1].disk
    simulation.world.scheduler.at(0.3, lambda: setattr(disk, "next_write_stalls_s", stall_s))
    assert simulation.run().recovery_s > world.recovery_timeout_s


@pytest.mark.parametrize("nodes", [1, 2, 4])
@pytest.mark.long
@each_seed
def test_single_node_and_even_sized_clusters(seed: int, nodes: int) -> None:
    Simulation(seed, SimulationConfig.from_seed(seed, nodes=(nodes,))).run()


@pytest.mark.long
@each_seed
def test_reads_while_leaders_and_configurations_change(seed: int) -> None:
    """Leaders are cut off, followers restart, and the members change."""
    kinds = (FaultKind.MEMBERSHIP, FaultKind.LEADERSHIP_TRANSFER, FaultKind.ISOLATION, FaultKind.RESTART_LOOP)
    config = SimulationConfig.from_seed(seed, nodes=(3, 4, 5), kinds=(FaultKind.MEMBERSHIP,))
    # Keep the times of the planned faults, but cycle through `kinds`. Nodes detect broken connections at once.
    plan = tuple(
        replace(fault, kind=kind, targets_leader=kind is not FaultKind.RESTART_LOOP, detected_after_s=0.0)
        for fault, kind in zip(config.plan, cycle(kinds))
    )
    world = replace(
        config.world,
        clock_drift=0.1,
        reconfig_delay_slots=2,  # a membership change takes effect two slots after the one that decides it
        inflight_slots_max=2,
    )
    assert Simulation(seed, replace(config, world=world, plan=plan)).run().checks["Linearizable reads"] > 0


@pytest.mark.parametrize(
    "seed", [1, *(pytest.param(n, marks=pytest.mark.slow) for n in range(2, 8)), fresh("simulator")]
)
def test_invariants_hold_with_a_tiny_apply_budget_and_backlog(seed: int) -> None:
    """Nodes pause in the middle of applying a slot, and can queue only a few decided slots."""
    config = SimulationConfig.from_seed(seed, nodes=(3,))
    world = replace(config.world, apply_work_max=1 + seed % 3, backlog_bytes_max=4096)
    assert Simulation(seed, replace(config, world=world)).run().completed_operations > 0


@pytest.mark.long
@each_seed
def test_invariants_hold_with_wrong_wall_clocks(seed: int) -> None:
    """Every node has a wall clock, which is off by up to three years. No lease may end early or late for that."""
    config, rng = SimulationConfig.from_seed(seed, nodes=(3,)), Random(seed)
    errors_s = tuple(rng.choice((0, 0, 2, 60, 1e8)) * rng.uniform(-1, 1) for _ in range(3))
    world = replace(config.world, wall_clock_errors_s=errors_s)
    assert Simulation(seed, replace(config, world=world)).run().completed_operations > 0


def hash_of(store: Store) -> int:
    """Return the HashKV of the current revision, after deleting all compacted history."""
    while store.collect_garbage(rows_max=1000):
        pass
    # The hash is computed by a generator, which `finish` runs to its end.
    return finish(store.hash_kv_in_steps(store.begin_hash_kv(revision=0)))


@pytest.mark.long
@pytest.mark.parametrize("seed", range(2))
def test_replicas_agree_after_compaction_under_faults(seed: int) -> None:
    config = SimulationConfig.from_seed(seed, nodes=(3,))
    timeout_s = config.world.election_timeout_s
    simulation = Simulation(seed, replace(config, world=replace(config.world, compaction_retention_s=2 * timeout_s)))
    simulation.run()
    stores = [
        simulation.world.machines[node_id].store
        for node_id in simulation.healed_nodes
        if node_id in simulation.world.up_nodes
    ]
    first_unapplied_slots = {store.applied_end for store in stores}
    most_advanced = [store for store in stores if store.applied_end == max(first_unapplied_slots)]
    assert len(most_advanced) >= 2
    assert most_advanced[0].compacted_revision > 1
    assert len({hash_of(store) for store in most_advanced}) == 1


@pytest.mark.long
def test_crashes_interrupt_garbage_collection_at_every_stage(monkeypatch: pytest.MonkeyPatch) -> None:
    """A simulated history is so short that one ordinary step would collect all of it."""
    monkeypatch.setattr(disk_scheduler, "_GC_ROWS", 1)
    monkeypatch.setattr(disk_scheduler, "_GC_EXTRA_ROWS_MAX", 0)
    stages, stop = set(), Machine._stop

    def record_stage(machine: Machine, *, power_lost: bool) -> None:
        if machine.is_up:
            stages.add(collection_stage(machine.store))
        stop(machine, power_lost=power_lost)

    monkeypatch.setattr(Machine, "_stop", record_stage)
    for seed in range(200):
        config = SimulationConfig.from_seed(seed, nodes=(3,))
        world = replace(config.world, compaction_retention_s=config.world.election_timeout_s)
        simulation = Simulation(seed, replace(config, world=world))
        simulation.run()
        stores = [machine.store for machine in simulation.world.machines.values() if machine.is_up]
        hashes = {(store.applied_end, hash_of(store)) for store in stores if store.applied_end == stores[0].applied_end}
        assert len(hashes) == 1, f"with seed {seed}, the replicas have kept different rows"
        if stages >= {"searching", "deleting", "between rounds"}:
            return
    pytest.fail(f"crashes have interrupted only these stages: {stages}")
