"""Time in which nodes are down or idle: TTLs and the retention of history go on. The checkers fail an early expiry."""

import pytest
from kvproto.etcd.rpc_pb2 import LeaseGrantRequest, LeaseKeepAliveRequest
from kvsim import World

from tests.sim.helpers import call, start_world, wait_for_election, write

LEASE_ID = 7
DAY_S = 86_400


def start_alone(**settings: object) -> World:
    world = start_world(nodes=1, wall_clock_errors_s=(0.0,), **settings)
    wait_for_election(world)
    return world


def close_for(world: World, seconds: float, *, power_lost: bool = False) -> None:
    """Crash the only node, and return shortly after it leads again."""
    world.crash(1, power_lost=power_lost)
    world.run_for(seconds)
    world.restart(1)
    wait_for_election(world)
    world.run_for(0.05)  # too short for the state to be committed, so each start replays the log


def test_lease_ends_on_time_in_a_series_of_short_runs() -> None:
    world = start_alone()
    call(world, 1, LeaseGrantRequest(ID=LEASE_ID, TTL=10))
    granted_at = world.scheduler.now
    while world.state_checker.leases.active:
        assert world.scheduler.now - granted_at < 11.1
        write(world, 1, b"key", b"value")
        close_for(world, 2.0)


@pytest.mark.parametrize("power_lost", [False, True])
def test_clock_that_is_set_forward_ends_no_lease(power_lost: bool) -> None:
    world = start_alone()
    call(world, 1, LeaseGrantRequest(ID=LEASE_ID, TTL=10))
    for _ in range(3):
        world.machines[1].wall_clock_start_s += DAY_S
        close_for(world, 3.0, power_lost=power_lost)
        assert call(world, 1, LeaseKeepAliveRequest(ID=LEASE_ID)).TTL == 10


def test_retention_follows_the_stamps_across_short_runs() -> None:
    world = start_alone(compaction_retention_s=35.0)
    revisions = []
    for _ in range(8):
        revisions.append(write(world, 1, b"key", b"value").header.revision)
        close_for(world, 10.0)
        # One of the pauses does not count, because it could be a jump of the clock.
        assert world.machines[1].store.compacted_revision == (revisions[-5] if len(revisions) >= 5 else 0)


@pytest.mark.parametrize("power_lost", [False, True])
@pytest.mark.parametrize("error_s", [365 * DAY_S, 3 * DAY_S - 15, -4 * DAY_S])
def test_start_with_a_wrong_clock_compacts_nothing(error_s: int, power_lost: bool) -> None:
    world = start_alone(compaction_retention_s=3.0 * DAY_S)
    machine = world.machines[1]
    right_s = machine.wall_clock_start_s
    for _ in range(3):
        write(world, 1, b"key", b"value")
        world.run_for(10.0)
    for offset_s in (error_s, error_s, 0, 0):
        machine.wall_clock_start_s = right_s + offset_s
        close_for(world, 1.0, power_lost=power_lost)
        write(world, 1, b"key", b"value")
        assert machine.store.stamps.time_ms / 1000 == pytest.approx(right_s + offset_s + world.scheduler.now, abs=1)
        assert machine.store.compacted_revision == 0


@pytest.mark.slow
def test_long_lease_costs_few_writes_and_ends_on_time() -> None:
    world = start_world(heartbeat_s=1.0, election_timeout_s=4.0)
    leader = wait_for_election(world)
    call(world, leader, LeaseGrantRequest(ID=LEASE_ID, TTL=600))
    granted_at, first_slot = world.scheduler.now, world.machines[leader].store.applied_end
    world.run_for(60)
    assert world.machines[leader].store.applied_end - first_slot <= 12
    for _ in range(5):
        slot = world.machines[leader].store.applied_end
        world.run_until(lambda slot=slot: world.machines[leader].store.applied_end > slot, within_s=7.0)
        world.run_for(4.0)  # most of the interval between clock updates
        for machine in world.machines.values():
            left_s = machine.replica.lease_remaining_s(LEASE_ID, machine.clock.now())
            assert -0.5 < granted_at + 600 - world.scheduler.now - left_s < 1.5
        machine = world.machines[wait_for_election(world)]
        machine.replica.transfer_leadership(machine.clock.now())
        machine.process.wake()
    assert world.run_until(
        lambda: not world.state_checker.leases.active, within_s=granted_at + 602 - world.scheduler.now
    )
