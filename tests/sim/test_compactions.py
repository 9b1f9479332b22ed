"""History is compacted while everything goes wrong, and no replica deletes a row that others keep."""

from dataclasses import replace

import pytest

from kvstore.sim.simulation import Simulation, SimulationConfig
from kvstore.state.store import Store
from kvstore.state.work import finish


def hash_of(store: Store) -> int:
    while store.collect_garbage(rows_max=1000):
        pass
    return finish(store.hash_in_steps(store.begin_hash(0)))


@pytest.mark.parametrize("seed", range(2))
def test_replicas_keep_the_same_rows(seed: int) -> None:
    """However often each of them was killed in the middle of a sweep."""
    config = SimulationConfig.draw(seed, nodes=(3,))
    timeout_s = config.world.election_timeout_s
    simulation = Simulation(seed, replace(config, world=replace(config.world, history_s=2 * timeout_s)))
    simulation.run()
    stores = [simulation.world.processes[node_id].store for node_id in simulation.healed_nodes]
    ends = {store.applied_end for store in stores}
    same = [store for store in stores if store.applied_end == max(ends)]
    assert len(same) >= 2
    assert same[0].compacted_revision > 1
    assert len({hash_of(store) for store in same}) == 1
