"""A leader whose host vanishes is replaced well within the election timeout, and no other leader is."""

import pytest
from kvproto.etcd.rpc_pb2 import PutResponse, RangeResponse
from kvsim import World
from kvsim.engine.network import LinkFault
from kvsim.events import LeadershipChanged, MessageSent
from kvsim.linearizability.model import Put, Range

from kvstore.paxos import PreVote
from tests.sim.helpers import any_follower, collect_events, send, start_world, wait_for_election, write

FAULT_ID = 1000


def start(**settings: object) -> tuple[World, int]:
    world = start_world(monitors_hosts=True, heartbeat_s=0.1, election_timeout_s=1.0, **settings)
    leader = wait_for_election(world)
    write(world, any_follower(world), b"key", b"first")
    world.run_for(1.0)
    return world, leader


def degrade(world: World, fault: LinkFault, *, senders: list[int], receivers: list[int]) -> None:
    for sender, to in world.network.links:
        if sender in senders and to in receivers:
            world.network.add_fault(FAULT_ID, sender, to, fault)


def degrade_all(world: World, fault: LinkFault) -> None:
    degrade(world, fault, senders=list(world.machine_ids), receivers=list(world.machine_ids))


def has_pre_vote(sent: list[MessageSent]) -> bool:
    return any(isinstance(event.message, PreVote) for event in sent)


@pytest.mark.parametrize("nodes", [3, 5])
@pytest.mark.parametrize("fault", ["power", "outbound packets"])
def test_waiting_requests_finish_soon(nodes: int, fault: str) -> None:
    world, leader = start(nodes=nodes)
    follower = any_follower(world)
    if fault == "power":
        world.crash(leader, power_lost=True)
    else:
        degrade(world, LinkFault(cut=True), senders=[leader], receivers=list(world.machine_ids))
    put, get = send(world, follower, Put(b"key", b"second")), send(world, follower, Range(b"key"))
    assert world.run_until(lambda: bool(put.replies and get.replies), within_s=0.4)
    assert isinstance(put.reply, PutResponse)
    assert isinstance(get.reply, RangeResponse)
    world.check_histories()


@pytest.mark.slow
@pytest.mark.parametrize(
    "fault", [LinkFault(), LinkFault(delay_s=0.1), LinkFault(loss=0.02)], ids=["idle", "far", "lossy"]
)
def test_leader_that_keeps_pausing_is_not_suspected(fault: LinkFault) -> None:
    world, leader = start()
    degrade_all(world, fault)
    world.run_for(1.0)
    sent = collect_events(world, MessageSent)
    for _ in range(30):
        world.machines[leader].pause()
        world.run_for(0.6)
        world.machines[leader].resume()
        world.run_for(0.4)
    assert not has_pre_vote(sent)


def test_leader_is_not_suspected_while_its_heartbeats_arrive() -> None:
    world, leader = start()
    sent = collect_events(world, MessageSent)
    degrade(world, LinkFault(cut=True), senders=[any_follower(world)], receivers=[leader])
    world.run_for(5.0)
    assert not has_pre_vote(sent)


def test_one_follower_cannot_depose_the_leader() -> None:
    world, leader = start()
    follower = any_follower(world)
    sent, changes = collect_events(world, MessageSent), collect_events(world, LeadershipChanged)
    degrade(world, LinkFault(cut=True), senders=[leader], receivers=[follower])
    world.run_for(0.5)
    assert has_pre_vote(sent)
    world.network.clear_fault(FAULT_ID)
    assert isinstance(write(world, follower, b"key", b"second"), PutResponse)
    assert {change.node for change in changes} == {follower}
