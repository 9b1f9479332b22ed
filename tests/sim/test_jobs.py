"""The queue workload. A quarter of all seeds run it too."""

from dataclasses import replace

import pytest

from kvstore.sim import Simulation, SimulationConfig
from kvstore.sim.world import WorldConfig


def test_steps_of_competing_workers_match_the_model() -> None:
    world = WorldConfig(nodes=1)
    config = SimulationConfig(
        world=world, plan=(), safety_phase_s=10 * world.election_timeout_s, clients=0, keys=1, think_time_s=1
    )
    assert Simulation(1, replace(config, lease_holders=0, job_workers=4)).run().checks["Exactly once"] > 300


@pytest.mark.parametrize(
    "seed", [pytest.param(seed, marks=pytest.mark.slow if seed == 1 else pytest.mark.soak) for seed in range(1, 9)]
)
def test_jobs_survive_faults(seed: int) -> None:
    Simulation(seed, replace(SimulationConfig.from_seed(seed), job_workers=3)).run()
