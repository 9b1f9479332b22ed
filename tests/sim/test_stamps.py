"""Stamps show the true time whichever node leads, although some have wrong clocks."""

import pytest
from kvsim.world import START_TIME_S

from kvstore.state.auth.access_control import ANONYMOUS
from kvstore.state.resumable import finish
from tests.sim.helpers import start_world, wait_for_election, wait_until_caught_up, write

YEARS_S = 3 * 365 * 86_400


@pytest.mark.slow
@pytest.mark.parametrize("errors_s", [(YEARS_S, 0, 0), (-YEARS_S, 0, 0), (YEARS_S, -YEARS_S, 0)])
def test_wrong_clocks_do_not_spoil_the_times(errors_s: tuple[float, ...]) -> None:
    world = start_world(wall_clock_errors_s=errors_s)
    changes, true_times_s = [], []
    for _ in range(2):
        for node in world.machine_ids:
            while (leader := wait_for_election(world)) != node:
                world.crash(leader)
                wait_for_election(world)
                world.restart(leader)
                wait_until_caught_up(world)
            world.run_for(0.1)
            changes.append((b"key", write(world, node, b"key", b"value").header.revision))
            true_times_s.append(START_TIME_S + world.scheduler.now)
    wait_until_caught_up(world)
    for machine in world.machines.values():
        times_s = [stamp.time_ms / 1000 for stamp in finish(machine.store.stamps_in_steps(ANONYMOUS, changes))]
        assert times_s == pytest.approx(true_times_s, abs=1.0)
