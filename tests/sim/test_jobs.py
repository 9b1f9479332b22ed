"""The queue workload. A quarter of all seeds run it too."""

from dataclasses import replace
from random import Random

import pytest

from kvstore.sim import Simulation, SimulationConfig
from kvstore.sim.world import WorldConfig
from tests.sim.helpers import start_world, wait_for_election, wait_until_caught_up, write


def test_steps_of_competing_workers_match_the_model() -> None:
    world = WorldConfig(nodes=1)
    config = SimulationConfig(
        world=world, plan=(), safety_phase_s=10 * world.election_timeout_s, clients=0, keys=1, think_time_s=1
    )
    assert Simulation(1, replace(config, lease_holders=0, job_workers=4)).run().checks["Exactly once"] > 300


@pytest.mark.parametrize("nodes", [1, pytest.param(3, marks=pytest.mark.slow)])
def test_steady_clock_counts_true_time_through_wrong_clocks_and_crashes(nodes: int) -> None:
    world, rng, errors_s = start_world(nodes=nodes, wall_clock_errors_s=(0.0,)), Random(1), []
    for _ in range(8):
        write(world, leader := wait_for_election(world), b"key", b"value")
        errors_s.append(world.machines[leader].store.steady.now_ms / 1000 - world.scheduler.now)
        wait_until_caught_up(world)
        step_s = rng.choice((-7200, -30, 30, 7200))
        for machine in world.machines.values():
            machine.wall_clock_start_s += step_s
        world.run_for(rng.uniform(0, 2))
        world.crash(victim := rng.choice((leader, *world.machine_ids)), power_lost=nodes > 1)
        world.run_for(rng.uniform(0, 2))
        world.restart(victim)
    assert max(errors_s) - min(errors_s) < 0.5


@pytest.mark.parametrize(
    "seed", [pytest.param(seed, marks=pytest.mark.slow if seed == 1 else pytest.mark.soak) for seed in range(1, 9)]
)
def test_jobs_survive_faults(seed: int) -> None:
    Simulation(seed, replace(SimulationConfig.from_seed(seed), job_workers=3)).run()
