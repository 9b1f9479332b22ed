"""Joins, replacements and removals of simulated nodes: scripted scenarios and short random runs.

`world.join(n)` erases machine `n` and starts a node on it with `--join` and, unless `node_id` is given, `--id n`. A
configuration decided in slot s takes effect at slot s + `reconfig_delay_slots`.
"""

import statistics

import pytest
from kvproto.etcd.rpc_pb2 import RangeResponse
from kvsim import Simulation, SimulationConfig, World
from kvsim.checkers.membership import MEMBERSHIP_CHANGE_KINDS
from kvsim.events import ProcessExited
from kvsim.linearizability.model import Range

from kvstore.paxos.types import make_acceptor_id
from kvstore.replica.membership.changes import RemoveMember
from tests.sim.helpers import any_follower, collect_events, read, send, start_world, wait, wait_for_election, write


def start_with_spare_machines(*, spares: int = 1, **settings: int) -> World:
    """Start three members with the value `before` under the key `k`."""
    world = start_world(nodes=3 + spares, initial_members=3, reconfig_delay_slots=4, inflight_slots_max=2, **settings)
    write(world, wait_for_election(world), b"k", b"before")
    return world


def finish_changes(world: World) -> None:
    wait(world, lambda: not world.unfinished_membership_changes())


def remove(world: World, node_id: int, *, via: int) -> None:
    outcomes = world.change_membership(via, RemoveMember(node_id))
    wait(world, lambda: bool(outcomes))
    assert outcomes[0] is not None
    assert outcomes[0].refusal is None


@pytest.mark.slow
def test_data_outlives_all_initial_members_with_a_power_loss_after_each_removal() -> None:
    world = start_with_spare_machines(spares=3)
    for member in world.initial_members:
        world.join(member + 3)
        finish_changes(world)
        remove(world, member, via=4)
        world.machines[member].destroy()
        for node_id in world.up_nodes:
            world.crash(node_id, power_lost=True)
            world.restart(node_id)
    assert world.consensus_checker.newest_configuration.voters == (4, 5, 6)
    assert read(world, 6, b"k") == b"before"
    world.check_histories()


def test_paused_leader_serves_no_read_after_it_is_replaced() -> None:
    world = start_with_spare_machines()
    old = wait_for_election(world)
    world.pause(old)
    world.join(4, node_id=old, replace=True)
    wait(world, lambda: make_acceptor_id(old, generation=1) in world.consensus_checker.newest_configuration.voters)
    write(world, 4, b"k", b"after")
    exits, request = collect_events(world, ProcessExited), send(world, old, Range(b"k"))
    world.run_for(0.1)
    world.resume(old)
    wait(world, lambda: bool(exits and request.replies))
    assert "was replaced" in str(exits)
    assert not isinstance(request.reply, RangeResponse)


def test_replacement_needs_a_quorum_of_the_old_voters_until_it_is_in_effect() -> None:
    """Peers reject the replaced node at once, so one more failure among four voters stops the cluster."""
    world = start_world(nodes=5, initial_members=4, reconfig_delay_slots=4, inflight_slots_max=1)
    leader = wait_for_election(world)
    replaced, failed, _ = (node_id for node_id in world.initial_members if node_id != leader)
    world.crash(replaced)
    world.join(5, node_id=replaced, replace=True)
    wait(world, lambda: world.machines[leader].replica.membership.configuration.epoch == 2)
    world.crash(failed)
    world.restart(replaced)
    world.run_for(3 * world.config.election_timeout_s)
    assert replaced not in world.up_nodes
    # The change is stalled: no majority of the new voters has recorded on disk that it is in effect.
    assert not world.reconfiguration_checker.is_durably_in_effect(world.consensus_checker.newest_configuration)
    world.restart(failed)
    finish_changes(world)


def test_wiped_node_rejoins_only_with_the_replace_flag() -> None:
    world = start_with_spare_machines()
    node_id, exits = any_follower(world), collect_events(world, ProcessExited)
    world.join(node_id)
    wait(world, lambda: bool(exits))
    assert "--replace" in str(exits)
    world.join(node_id, replace=True)
    finish_changes(world)
    assert make_acceptor_id(node_id, generation=1) in world.consensus_checker.newest_configuration.voters


@pytest.mark.long
def test_membership_profile_completes_several_changes() -> None:
    """`membership_profile` selects short runs with few client operations and many membership changes."""
    reports = [
        Simulation(seed, SimulationConfig.from_seed(seed, nodes=(4, 5), membership_profile=True)).run()
        for seed in range(1, 21)
    ]
    assert statistics.median(sum(report.membership_changes.values()) for report in reports) >= 5
    for kind in MEMBERSHIP_CHANGE_KINDS:
        assert sum(report.membership_changes[kind] for report in reports) >= len(reports) / 2, kind
    # Some run must combine a join and a node that discards its corrupt or stale log.
    assert any(report.membership_changes["joins"] and report.event_counts.get("LogReset") for report in reports)
