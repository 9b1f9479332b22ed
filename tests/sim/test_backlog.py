"""Random faults while nearly every slot is suspended in the middle of a command."""

from dataclasses import replace

import pytest

from kvstore.sim import Simulation, SimulationConfig


@pytest.mark.parametrize("seed", [1, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(2, 8))])
def test_invariants_hold_with_a_tiny_apply_budget_and_backlog(seed: int) -> None:
    config = SimulationConfig.draw(seed, nodes=(3,))
    world = replace(config.world, apply_work_max=1 + seed % 3, backlog_bytes_max=4096)
    assert Simulation(seed, replace(config, world=world)).run().completed > 0
