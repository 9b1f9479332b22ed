"""Bugs that seeds found in the production code, each told as a story: seeds drift, stories stay."""

from itertools import combinations

import pytest
from kvproto.etcd.rpc_pb2 import PutResponse, RangeResponse

from kvstore.sim import World
from kvstore.sim.linearizability.model import Put, Range
from tests.sim.stories import elect, send, start_world


def test_a_leader_with_a_small_cache_accepts_all_that_it_proposes() -> None:
    """A window wider than the cache: the leader took its own proposal for one too far ahead to keep, nobody sends a
    leader its own Accept again, and where its vote was needed nothing was ever decided any more."""
    world = start_world(nodes=2, cached_slots_max=1, inflight_slots_max=8, batch_entries_max=1)
    leader = elect(world)
    asked = [send(world, leader, Put(b"k", b"%d" % number)) for number in range(8)]
    assert world.run_until(lambda: all(one.replies for one in asked), within_s=1.0)
    assert all(isinstance(one.reply, PutResponse) for one in asked)


def test_followers_with_a_small_cache_take_the_next_slot_at_once() -> None:
    """As small as the window: a follower took the next slot for one too far ahead, as the news that the last one is
    decided came with it, and every slot waited for its Accept to be sent again."""
    world = start_world(nodes=3, cached_slots_max=1, inflight_slots_max=1, batch_entries_max=1)
    leader = elect(world)
    asked = [send(world, leader, Put(b"k", b"%d" % number)) for number in range(8)]
    assert world.run_until(lambda: all(one.replies for one in asked), within_s=0.25)
    assert all(isinstance(one.reply, PutResponse) for one in asked)


def _assert_every_node_serves(world: World, *, within_s: float) -> None:
    asked = [send(world, node, action) for node in world.node_ids for action in (Put(b"k", b"v"), Range(b"k"))]
    assert world.run_until(lambda: all(one.replies for one in asked), within_s=within_s)
    assert all(isinstance(one.reply, PutResponse | RangeResponse) for one in asked)


def test_follower_serves_after_only_the_leaders_protocol_stream_is_reset() -> None:
    """The loss of the inbound stream marked the leader unusable, and only an outbound redial cleared the mark."""
    world = start_world()
    leader = elect(world)
    follower = next(node for node in world.node_ids if node != leader)
    _assert_every_node_serves(world, within_s=2.0)
    world.network.reset([world.network.connection(leader, follower, bulk=False)], detected_after_s=0.0)
    _assert_every_node_serves(world, within_s=2.0)
    assert world.leader() == leader


@pytest.mark.parametrize("fault", ["reset", "half-close", "stall", "black hole", "stalled handshake"])
def test_every_node_serves_after_any_subset_of_a_pairs_connections_fails(fault: str) -> None:
    world = start_world()
    network = world.network
    for subset in (subset for size in range(1, 5) for subset in combinations(range(4), size)):
        leader = elect(world)
        follower = next(node for node in world.node_ids if node != leader)
        for index in subset:
            connection = network.connections(leader, follower)[index]
            if fault in ("reset", "stalled handshake"):
                network.reset([connection], detected_after_s=0.0)
            if fault in ("black hole", "stalled handshake"):
                network.stall(connection, detected_after_s=0.8)
            if fault == "stall":
                network.stall(connection, detected_after_s=0.8, duration_s=0.4)
            if fault == "half-close":
                network.half_close(connection, detected_after_s=0.8)
        _assert_every_node_serves(world, within_s=2.0)
        world.run_for(1.0)
        assert network.is_connected(leader, follower)
    world.check_histories()
