"""Nodes that were away until the others had cut their logs go on with somebody else's state."""

from kvstore.sim import World
from tests.sim.stories import elect, start_world, write

_WRITES = 200


def far_behind(world: World) -> int:
    """A follower that all others have cut their logs without, and that is connected again."""
    leader = elect(world)
    late = next(node_id for node_id in world.node_ids if node_id != leader)
    world.isolate(late)
    for number in range(_WRITES):
        write(world, leader, b"k", b"%d" % number)
    assert world.processes[leader].disk.first_slot > world.states.applied_end(late)
    world.heal()
    return late


def test_a_log_begins_where_the_state_came_from_another_node_whatever_comes_between() -> None:
    """The node dies right after it has taken the state over, before it could cut its log: the next start does (L5)."""
    world = start_world(log_slots_max=32)
    late = far_behind(world)
    process = world.processes[late]
    process.kill_at("truncate.before", 1, then=lambda: None)
    assert world.run_until(lambda: not process.is_up, within_s=world.config.liveness_bound_s)
    assert world.trace.counts["SnapshotInstalled"] == 1
    end = world.states.applied_end(late)
    assert process.disk.first_slot < end
    world.restart(late)
    assert process.disk.first_slot == end
    assert world.run_until(lambda: world.caught_up(world.node_ids), within_s=world.config.liveness_bound_s)
    world.check_histories()
