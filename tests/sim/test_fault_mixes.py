"""Cluster sizes and fault combinations that the default seeds draw rarely or never."""

from dataclasses import replace
from itertools import cycle

import pytest

from kvstore.sim import FaultKind, Simulation, SimulationConfig

pytestmark = pytest.mark.parametrize(
    "seed", [pytest.param(seed, marks=pytest.mark.slow if seed <= 3 else pytest.mark.long) for seed in range(1, 11)]
)


@pytest.mark.parametrize("nodes", [1, 2, 4])
def test_single_node_and_even_sized_clusters(seed: int, nodes: int) -> None:
    Simulation(seed, SimulationConfig.draw(seed, nodes=(nodes,))).run()


def test_lease_reads_while_leaders_and_configurations_change(seed: int) -> None:
    """Leaders are cut off while they hold a lease, grantors restart, and the members and lease duration change."""
    kinds = (FaultKind.MEMBERSHIP, FaultKind.LEADERSHIP_TRANSFER, FaultKind.ISOLATION, FaultKind.RESTART_LOOP)
    config = SimulationConfig.draw(seed, nodes=(3, 4, 5), kinds=kinds[:1])
    plan = tuple(
        replace(fault, kind=kind, targets_leader=kind is not FaultKind.RESTART_LOOP, detection_s=0.0)
        for fault, kind in zip(config.plan, cycle(kinds))
    )
    world = replace(
        config.world,
        lease_ms=round(900 * config.world.election_timeout_s),
        clock_drift=0.1,
        alpha=2,
        inflight_slots_max=2,
    )
    assert Simulation(seed, replace(config, world=world, plan=plan)).run().checks["Clock independence"] > 0
