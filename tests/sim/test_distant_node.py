"""A follower so far from the other nodes that every reply arrives after its request has been repeated."""

import pytest
from kvproto.etcd.rpc_pb2 import (
    LeaseGrantRequest,
    LeaseKeepAliveRequest,
    LeaseKeepAliveResponse,
    PutResponse,
    RangeResponse,
)
from kvsim import World
from kvsim.engine.network import LinkFault
from kvsim.linearizability.model import Put, Range

from tests.sim.helpers import any_follower, call, read, send, start_world, wait_for_election, write

LEASE = 7


def start_with_distant_follower(delay_s: float) -> tuple[World, int, int]:
    """Return a world, its leader, and a follower whose messages take `delay_s` in each direction."""
    world = start_world()
    leader = wait_for_election(world)
    distant = any_follower(world)
    call(world, leader, LeaseGrantRequest(ID=LEASE, TTL=600))
    write(world, distant, b"key", b"old")
    for other in set(world.machine_ids) - {distant}:
        for link in ((distant, other), (other, distant)):
            world.network.add_fault(1, *link, LinkFault(delay_s=delay_s))
    world.run_for(1 + 2 * delay_s)
    assert wait_for_election(world) == leader
    return world, leader, distant


@pytest.mark.parametrize("delay_s", [0.35, 1.5])
def test_every_request_takes_one_round_trip(delay_s: float) -> None:
    world, _, distant = start_with_distant_follower(delay_s)
    actions = (Range(b"key"), Put(b"other", b"1"), LeaseKeepAliveRequest(ID=LEASE))
    requests = [send(world, distant, action) for action in actions]
    world.run_for(2 * delay_s + 0.15)
    replies = [type(reply) for request in requests for reply in request.replies]
    assert replies == [RangeResponse, PutResponse, LeaseKeepAliveResponse]
    world.check_histories()


def test_late_confirmation_does_not_count_for_a_later_read() -> None:
    world, leader, distant = start_with_distant_follower(0.35)
    earlier = send(world, distant, Range(b"key"))
    world.run_for(0.45)  # the request has been repeated, and the reply to the first one is on its way
    write(world, leader, b"key", b"new")
    assert not earlier.replies
    assert read(world, distant, b"key") == b"new"
    assert earlier.reply.kvs[0].value == b"old"
    world.check_histories()
