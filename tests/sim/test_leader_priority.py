"""Leadership settles on the fit voter with the highest priority, without flapping."""

import pytest
from kvproto.etcd.rpc_pb2 import PutResponse
from kvsim import World
from kvsim.events import LeadershipChanged

from kvstore.paxos.effects import Role
from kvstore.replica.leadership.member_state import Impairment
from tests.sim.helpers import start_world, wait, wait_for_election, write


def record_elections(world: World) -> list[int]:
    """Return a list to which each node is appended when it becomes the leader."""
    elected: list[int] = []
    world.trace.subscribe(
        lambda event: (
            elected.append(event.node) if isinstance(event, LeadershipChanged) and event.role is Role.LEADER else None
        )
    )
    return elected


def settle(world: World, *, on: int) -> None:
    assert world.run_until(lambda: world.leaders() == [on], within_s=15.0)
    world.run_for(0.5)


@pytest.mark.slow
def test_leadership_settles_on_the_highest_priority_and_returns_to_it() -> None:
    world = start_world(nodes=5, leader_priorities=(1, 2, 1, 3, 0))
    settle(world, on=4)
    world.crash(4)
    settle(world, on=2)
    elected = record_elections(world)
    world.machines[4].start()
    for _ in range(20):
        assert isinstance(write(world, 1, b"k", b"v"), PutResponse)
        world.run_for(0.5)
    assert elected == [4]
    world.check_histories()


def test_equal_priorities_cause_no_transfer() -> None:
    world = start_world(leader_priorities=(2, 2, 2))
    wait_for_election(world)
    elected = record_elections(world)
    world.run_for(10.0)
    assert not elected


@pytest.mark.slow
@pytest.mark.parametrize("power_lost", [False, True])
def test_priority_zero_lets_the_others_campaign_first(power_lost: bool) -> None:
    world = start_world(leader_priorities=(1, 1, 0))
    elected = record_elections(world)
    for _ in range(8):
        leader = wait_for_election(world)
        world.crash(leader, power_lost=power_lost)
        wait_for_election(world)
        world.machines[leader].start()
        world.run_for(0.5)
    assert 3 not in elected


@pytest.mark.long
def test_priority_zero_leads_only_while_no_other_voter_can() -> None:
    world = start_world(nodes=5, leader_priorities=(0, 1, 1, 1, 1))
    wait_for_election(world)
    world.connect_only(link for other in range(2, 6) for link in ((1, other), (other, 1)))
    settle(world, on=1)
    assert isinstance(write(world, 1, b"k", b"v"), PutResponse)
    # Each transfer fails, because its target reaches no quorum.
    elected = record_elections(world)
    world.run_for(60.0)
    assert len(elected) <= 4
    world.heal()
    assert world.run_until(lambda: world.leader() not in (None, 1), within_s=60.0)


def test_planned_transfer_picks_the_highest_priority() -> None:
    world = start_world(leader_priorities=(3, 1, 2))
    settle(world, on=1)
    elected = record_elections(world)
    world.machines[1].replica.health.set_impairment(Impairment.STOPPING, "test")
    assert world.run_until(lambda: elected == [3], within_s=0.3)
    world.run_for(10.0)
    assert elected == [3]


def test_impaired_node_does_not_lead_until_it_is_healthy() -> None:
    world = start_world(leader_priorities=(2, 1, 1))
    settle(world, on=1)
    health = world.machines[1].replica.health
    elected = record_elections(world)
    health.set_impairment(Impairment.NO_ROOM_FOR_SNAPSHOT, "test")
    world.run_for(10.0)
    assert len(elected) == 1
    health.set_impairment(Impairment.NO_ROOM_FOR_SNAPSHOT, None)
    settle(world, on=1)


def test_node_in_a_restart_loop_is_not_made_leader() -> None:
    world = start_world(leader_priorities=(2, 1, 1))
    settle(world, on=1)
    world.crash(1)
    wait(world, lambda: world.leader() is not None)
    elected = record_elections(world)
    for _ in range(5):
        world.machines[1].start()
        world.run_for(1.5)
        world.crash(1)
        world.run_for(1.5)
    assert not elected
