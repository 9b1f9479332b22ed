"""A node that has lost its log votes again when every other voter has told it everything, and not before (L11)."""

from dataclasses import replace

import pytest

from kvstore.paxos.messages import Decided
from kvstore.paxos.types import NodeId, Payload, Slot
from tests.paxos.world import World, cluster

N1, N2, N3 = map(NodeId, (1, 2, 3))


def forget(world: World, node_id: NodeId) -> None:
    """The node stops, loses its log and comes back."""
    world.crash(node_id)
    world.lose_log(node_id)
    world.restart(node_id)


def test_it_heals_soon_where_all_others_are_there() -> None:
    """It takes the lead for that. What was decided before stays, and what comes goes on."""
    world = cluster()
    world.propose(1, b"a")
    world.run(0.2)
    forget(world, N3)
    assert not world.core(3).status().may_vote
    world.run_until(lambda: world.core(3).status().may_vote, within_s=3.0)
    assert world.leaders() == [N3]
    world.propose(3, b"b")
    world.run(0.2)
    assert [world.log(node_id) for node_id in (1, 2, 3)] == [[Payload(b"a"), Payload(b"b")]] * 3


def test_it_learns_without_a_vote_while_one_is_away() -> None:
    """It deposes nobody in vain. Its silence costs no more than its absence would."""
    world = cluster()
    world.crash(N2)
    forget(world, N3)
    world.run(10.0)
    assert not world.core(3).status().may_vote
    assert not any(world.core(node_id).status().window_free for node_id in (1, 3)), "two of three do not vote"
    world.restart(N2)
    world.run_until(lambda: world.core(3).status().may_vote, within_s=6.0)


def test_a_vote_that_it_forgot_is_not_lost() -> None:
    """A value was chosen by it and one other. That one tells it, and a third that never heard of it must learn it."""
    world = cluster(inflight_slots_max=4)
    world.block(1, 3)
    world.propose(1, b"chosen")
    world.propose(1, b"chosen too")
    world.flush()
    assert set(world.checker.chosen) == {Slot(0), Slot(1)}
    forget(world, N2)
    world.heal()
    world.run_until(lambda: world.core(2).status().may_vote, within_s=6.0)
    world.isolate(1)
    world.run_until(lambda: bool({N2, N3} & set(world.leaders())), within_s=6.0)
    world.run(0.5)
    assert world.log(3)[:2] == [Payload(b"chosen"), Payload(b"chosen too")]


def test_it_has_a_vote_in_every_slot_at_once_however_narrow_its_window() -> None:
    """It may be deposed before it could propose more than one of the values that it was told of."""
    world = World(range(1, 4), inflight_slots_max=3)
    world.elect(1)
    world.block(1, 3)
    for data in (b"a", b"b", b"c"):
        world.propose(1, data)
    while world.wires:  # node 2 votes, and nobody hears of it
        if world.wires[0].to == N2:
            world.deliver()
        else:
            world.drop()
    world.persist_everywhere()
    world.wires.clear()
    world.heal()
    node = world.nodes[N3]
    node.config = replace(node.config, inflight_slots_max=1)
    forget(world, N3)
    world.run_until(lambda: world.core(3).status().may_vote, within_s=6.0)
    votes = world.nodes[N3].log.recover(from_slot=Slot(0)).accepted
    assert [votes[Slot(slot)].value for slot in range(3)] == [Payload(data) for data in (b"a", b"b", b"c")]


def test_two_that_have_forgotten_wait_for_each_other() -> None:
    """Together they may have been the only ones to know. The third alone is no quorum."""
    world = cluster()
    for node_id in (N2, N3):
        world.crash(node_id)
        world.lose_log(node_id)
    for node_id in (N2, N3):
        world.restart(node_id)
    world.run(20.0)
    assert world.amnesiacs == [N2, N3]


def test_a_single_voter_has_nobody_to_ask() -> None:
    world = World([1])
    world.elect(1)
    forget(world, N1)
    world.run(20.0)
    assert (world.amnesiacs, world.leaders()) == ([N1], [])


@pytest.mark.parametrize("lost", [N1, N2])
def test_two_voters_are_enough(lost: NodeId) -> None:
    world = cluster(size=2)
    world.propose(1, b"a")
    world.run(0.2)
    forget(world, lost)
    world.run_until(lambda: not world.amnesiacs, within_s=6.0)
    world.run_until(lambda: bool(world.leaders()), within_s=3.0)
    world.propose(world.leader(), b"b")
    world.run(0.2)
    assert world.log(1) == world.log(2) == [Payload(b"a"), Payload(b"b")]


def test_voting_resumes_only_after_catch_up() -> None:
    world = cluster()
    world.propose(1, b"a")
    world.run(0.2)
    forget(world, N3)
    for _ in range(300):
        world.pass_time(0.01)
        while world.persist_everywhere() or world.wires:
            world.wires = [wire for wire in world.wires if not isinstance(wire.message, Decided)]
            if world.wires:
                world.deliver()
    assert world.amnesiacs == [N3]
    world.run_until(lambda: not world.amnesiacs, within_s=10.0)
