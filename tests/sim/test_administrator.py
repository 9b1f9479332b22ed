"""The help that a node gets from the administrator once the faults have ended, and the nodes that get none."""

import pytest
from kvsim import InvariantViolation, Simulation, SimulationConfig, World, WorldConfig
from kvsim.engine.machine import Machine, ProcessState
from kvsim.events import ProcessExited

from kvstore.peers.bootstrap import join
from kvstore.replica.membership.changes import RemoveMember
from tests.sim.helpers import collect_events, wait, wait_for_election, write
from tests.sim.membership import admit, empty_node, request_change, voter_ids, wait_for_exit


def start_joiner_after_removal_of(*removed: int) -> Simulation:
    """Admit node 2 through node 1, add node 3, and remove some nodes. Then start node 2, which knows only node 1."""
    settings = WorldConfig(nodes=4, initial_members=1, reconfig_delay_slots=4, inflight_slots_max=2)
    config = SimulationConfig(
        world=settings, plan=(), safety_phase_s=10.0, clients=0, lease_holders=0, keys=1, think_time_s=1.0
    )
    simulation = Simulation(1, config)
    simulation.step()
    world = simulation.world
    write(world, wait_for_election(world), b"k", b"v")
    joiner = empty_node(world, 2)
    joiner.set_join_flag(1)
    admit(world, joiner, is_learner=True)
    world.join(3)
    wait(world, lambda: voter_ids(world) == [1, 3])
    for node_id in removed:
        assert request_change(world, RemoveMember(node_id), via=3).refusal is None
    wait(world, lambda: 1 not in removed or 1 not in world.up_nodes)
    joiner.start()
    return simulation


def test_removed_joiner_that_knows_no_member_exits_once_its_join_flag_names_one() -> None:
    simulation = start_joiner_after_removal_of(2, 1)
    exits = collect_events(simulation.world, ProcessExited)
    simulation.world.run_for(3.0)
    assert simulation.world.machines[2].state is ProcessState.STARTING
    simulation.run()
    assert "node 2 was removed" in str(exits)


def test_removed_joiner_that_ignores_its_join_flag_fails_the_run(monkeypatch: pytest.MonkeyPatch) -> None:
    async def ask_nobody(contact: join.ClusterContact, _addresses: object) -> object:
        return contact._log.cluster_info.configuration

    simulation = start_joiner_after_removal_of(2, 1)
    monkeypatch.setattr(join.ClusterContact, "refresh_membership", ask_nobody)
    with pytest.raises(InvariantViolation, match="node 2 is starting"):
        simulation.run()


def let_joiner_ask_before_its_removal(world: World) -> None:
    """Run node 2 for a second without a snapshot, in which it can hear of node 3. Then remove nodes 2 and 1."""
    world.crash(2)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Machine, "serve_snapshot", lambda _self, _hello, _request, connection: connection.close("busy"))
        world.restart(2)
        world.run_for(1.0)
        world.crash(2)
    for node_id in (2, 1):
        assert request_change(world, RemoveMember(node_id), via=3).refusal is None
    wait_for_exit(world, 1)


@pytest.mark.parametrize("seeds", [(1,), ()], ids=["with --join", "without"])
def test_removed_joiner_that_could_ask_for_the_members_exits_without_help(seeds: tuple[int, ...]) -> None:
    """In a random run, the help would hide that a node does not ask, or that it gets an outdated answer."""
    world = start_joiner_after_removal_of().world
    world.machines[2].set_join_flag(*seeds)
    let_joiner_ask_before_its_removal(world)
    world.restart(2)
    wait_for_exit(world, 2)


def test_removed_joiner_that_forgets_a_member_fails_the_run(monkeypatch: pytest.MonkeyPatch) -> None:
    simulation = start_joiner_after_removal_of()
    with monkeypatch.context() as patch:
        patch.setattr(join, "store_reported_membership", lambda _log, _reply: None)
        let_joiner_ask_before_its_removal(simulation.world)
    simulation.world.restart(2)
    with pytest.raises(InvariantViolation, match="node 2 is starting"):
        simulation.run()


def test_removed_node_that_has_run_gets_no_help() -> None:
    """It had other ways to learn of members than join replies, so help could hide a bug in one of them."""
    simulation = start_joiner_after_removal_of()
    world, joiner = simulation.world, simulation.world.machines[2]
    wait(world, lambda: joiner.is_up)
    world.crash(2)
    joiner.lose_state()
    world.join(4)
    wait(world, lambda: voter_ids(world) == [1, 3, 4])
    for node_id in (2, 1, 3):
        assert request_change(world, RemoveMember(node_id), via=4).refusal is None
    world.restart(2)
    assert joiner.state is ProcessState.STARTING
    simulation.nemesis.administrator.update_join_flags()
    assert joiner.join_flag == (1,)


def test_node_that_has_not_been_admitted_gets_no_help() -> None:
    simulation = start_joiner_after_removal_of(2, 1)
    joiner = empty_node(simulation.world, 2)
    joiner.start()
    simulation.nemesis.administrator.update_join_flags()
    assert joiner.join_flag == ()


@pytest.mark.parametrize(
    ("removed", "seeds"),
    [
        pytest.param((1,), (1,), id="it is a member"),
        pytest.param((2,), (), id="a peer is a member"),
        pytest.param((2, 1), (1, 3), id="a seed is a member"),
    ],
)
def test_joiner_that_can_find_out_by_itself_gets_no_help(removed: tuple[int, ...], seeds: tuple[int, ...]) -> None:
    simulation = start_joiner_after_removal_of(*removed)
    joiner = simulation.world.machines[2]
    joiner.set_join_flag(*seeds)
    assert joiner.state is ProcessState.STARTING
    simulation.nemesis.administrator.update_join_flags()
    assert joiner.join_flag == seeds
