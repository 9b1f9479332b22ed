"""Nodes that are far apart, as much as the waits of their elections are long and further: they work all the same."""

import pytest
from kvproto.etcd.rpc_pb2 import PutResponse, RangeResponse

from kvstore.paxos.types import NodeId
from kvstore.sim import World
from kvstore.sim.linearizability.model import Put, Range
from tests.sim.stories import send, start_world

_ELECTION_TIMEOUT_S = 0.5


def led(world: World, *, within_s: float) -> NodeId:
    assert world.run_until(lambda: world.leader() is not None, within_s=within_s)
    leader = world.leader()
    assert leader is not None
    return leader


@pytest.mark.parametrize(("nodes", "round_trip_s"), [(3, 0.25), (5, 0.5), (3, 1.0), (5, 2.5)])
def test_a_cluster_finds_a_leader_at_any_distance_and_keeps_it(nodes: int, round_trip_s: float) -> None:
    """Within a few round trips, though the configured wait is over after a fifth of one."""
    world = start_world(
        nodes=nodes,
        latency_s=round_trip_s / 2,
        heartbeat_s=_ELECTION_TIMEOUT_S / 10,
        election_timeout_s=_ELECTION_TIMEOUT_S,
    )
    led(world, within_s=4 * _ELECTION_TIMEOUT_S + 4 * round_trip_s)
    world.run_for(_ELECTION_TIMEOUT_S + 4 * round_trip_s)  # others may have stood at the same time
    leader = led(world, within_s=0.0)
    ballot = world.processes[leader].status().ballot
    world.run_for(10 * _ELECTION_TIMEOUT_S + 5 * round_trip_s)
    assert world.leaders() == [leader]
    assert {process.status().promised for process in world.processes.values()} == {ballot}, "nobody stood meanwhile"


def test_far_nodes_write_read_and_elect_another_leader() -> None:
    """Writes and reads through every node are answered within some round trips; so is the loss of the leader."""
    round_trip_s = 1.0
    world = start_world(latency_s=round_trip_s / 2, heartbeat_s=0.05, election_timeout_s=_ELECTION_TIMEOUT_S)
    leader = led(world, within_s=10 * round_trip_s)
    world.run_for(4 * round_trip_s)
    for node_id in world.node_ids:
        for action, answer in ((Put(b"k", b"%d" % node_id), PutResponse), (Range(b"k"), RangeResponse)):
            asked = send(world, node_id, action)
            assert world.run_until(lambda: bool(asked.replies), within_s=20 * round_trip_s)  # noqa: B023
            assert isinstance(asked.reply, answer)
    world.crash(leader)
    assert led(world, within_s=20 * round_trip_s) != leader
    world.check_histories()
