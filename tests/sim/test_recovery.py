"""Recovery of a node whose state is ahead of its own log."""

from kvproto.etcd.rpc_pb2 import PutResponse

from kvstore.paxos.types import NodeId, Slot
from kvstore.sim import Simulation, SimulationConfig, World, WorldConfig
from tests.sim.stories import elect, read, write

_SLOW = 1
"""The number under which a disk is slow by hand."""


def only_a_state_has_the_end(world: World) -> tuple[NodeId, Slot]:
    """A leader decides ten writes by the others' disks, and dies while its own is still at the first; nobody has heard
    of the last decision. It comes back, and the next leader is it, or needs its promise. Gives back the old leader, and
    the end of what it had applied when it died."""
    old = elect(world)
    write(world, old, b"k", b"before")
    assert world.run_until(lambda: world.caught_up(world.node_ids), within_s=1.0)
    world.processes[old].disk.slowdowns[_SLOW] = 1e6
    for number in range(10):
        assert isinstance(write(world, old, b"k", b"%d" % number).reply, PutResponse)
    world.processes[old].commit_state()
    world.crash(old)
    world.processes[old].disk.slowdowns.clear()
    other, late = (n for n in world.node_ids if n != old)
    end = Slot(world.states.applied_end(old))
    assert max(world.states.applied_end(n) for n in (other, late)) < end
    world.partition((old, other), (late,))
    world.restart(old)
    world.run_for(world.config.liveness_bound_s)
    world.heal()
    return old, end


def test_slots_that_only_a_state_holds_reach_the_peers_as_a_snapshot() -> None:
    config = SimulationConfig(
        world=WorldConfig(inline_commits=False), plan=(), safety_s=60.0, clients=1, keys=1, think_s=1000.0
    )
    simulation = Simulation(1, config)
    simulation.step()
    world = simulation.world
    old, end = only_a_state_has_the_end(world)
    assert world.processes[old].disk.first_slot == end
    assert world.run_until(lambda: world.caught_up(world.node_ids), within_s=world.config.liveness_bound_s)
    assert [read(world, node_id, b"k") for node_id in world.node_ids] == [b"9"] * 3
