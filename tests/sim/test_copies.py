"""A copy of a node changes nothing in the original's cluster. `tests/outages/copies.py` runs whole copies."""

from dataclasses import replace

import pytest
from kvsim import World

from kvstore.peers.bootstrap.join import Joiner
from kvstore.peers.transport.handshake import Handshake
from kvstore.replica.membership.changes import AddMember, Join, RefusalReason, UpdateMember, next_configuration
from kvstore.state.slots.timeline import Run, TimelineTail
from tests.sim.helpers import wait
from tests.sim.membership import (
    answer_join,
    configuration_of,
    empty_node,
    opened_log,
    power_off,
    put_key,
    reset_log,
    world_with_spares,
)


def handshake_of_copy(world: World) -> Handshake:
    """Return what a copy of node 3, made at this moment and then started, sends to node 1."""
    original = world.machines[3].process.handshaker.create(world.machines[1].acceptor_id)
    return replace(original, start_id=original.start_id + 1, incarnation=original.incarnation + 1)


@pytest.mark.parametrize("is_original_down", [False, True])
@pytest.mark.parametrize(
    "changes",
    [
        {},
        {"address": "node4:2380"},
        {"log_sequence": 0},
        {"log_sequence": 10**6},
        {"timeline": TimelineTail(10**6, (Run(0, b"another"),))},
    ],
    ids=str,
)
def test_copy_is_neither_accepted_nor_compared(changes: dict[str, object], is_original_down: bool) -> None:
    world = world_with_spares()
    put_key(world)
    handshake = replace(handshake_of_copy(world), **changes)
    if is_original_down:
        power_off(world, 3)
    rejection = world.machines[1].process.accept_handshake(handshake)
    assert rejection is not None
    assert rejection.is_unconfirmed
    assert not rejection.is_about_history

    acceptor_id = world.machines[3].acceptor_id
    power_off(world, 3).start()
    wait(world, lambda: world.network.is_connected(1, 3))
    assert world.machines[3].acceptor_id == acceptor_id


@pytest.mark.parametrize(
    ("node_id", "address", "is_cut_off", "is_believed"),
    [
        (4, "node4:2380", False, False),
        (4, "node4:2380", True, True),
        (3, "node4:2380", False, False),
        (3, "node4:2380", True, True),
        (3, "node3:2380", True, False),  # this node can ask there itself
    ],
)
def test_unknown_member_is_believed_only_if_no_known_one_can_be_asked(
    node_id: int, address: str, is_cut_off: bool, is_believed: bool
) -> None:
    world = world_with_spares()
    handshake = handshake_of_copy(world)
    join = Join(node_id, address, storage_id=b"s" * 16, replace=node_id == 3)
    configuration = next_configuration(
        next_configuration(handshake.configuration, AddMember("spare:1", node_id=9)), join
    )
    newcomer = replace(
        handshake,
        acceptor_id=configuration.acceptor_id_of(node_id),
        storage_id=join.storage_id,
        configuration=configuration,
    )
    if is_cut_off:
        world.crash(2)
        world.crash(3)
        world.run_for(0.1)
    assert (world.machines[1].process.accept_handshake(newcomer) is None) == is_believed


@pytest.mark.parametrize(("address", "is_believed"), [("node1:2380", True), ("copy:2380", False)])
def test_sole_voter_believes_a_member_that_has_joined_it_at_its_own_address(address: str, is_believed: bool) -> None:
    """Its directory was put back to a time before the cluster grew. Otherwise it would go on as a second cluster."""
    world = world_with_spares(1, start=False)
    world.start()
    listener = world.machines[1].process
    own = listener.handshaker.create(world.machines[1].acceptor_id)
    configuration = next_configuration(own.configuration, Join(2, "node2:2380", storage_id=b"s" * 16))
    if not is_believed:
        configuration = next_configuration(configuration, UpdateMember(1, address))
    newcomer = replace(own, acceptor_id=configuration.acceptor_id_of(2), configuration=configuration)
    rejection = listener.confirmations.check(newcomer, None, own.configuration, is_cut_off=False)
    assert (rejection is None) == is_believed


def test_member_that_copies_have_added_among_themselves_is_not_believed() -> None:
    world = world_with_spares()
    handshake = handshake_of_copy(world)
    join = Join(4, "node4:2380", storage_id=b"s" * 16)
    configuration = next_configuration(next_configuration(handshake.configuration, UpdateMember(3, "copy:2380")), join)
    newcomer = replace(
        handshake, acceptor_id=configuration.acceptor_id_of(4), storage_id=join.storage_id, configuration=configuration
    )
    world.crash(2)
    world.crash(3)
    world.run_for(0.1)
    assert world.machines[1].process.accept_handshake(newcomer).is_unconfirmed


@pytest.mark.parametrize("is_original_down", [False, True])
def test_node_that_cannot_be_called_back_replaces_no_member_at_another_address(is_original_down: bool) -> None:
    world = world_with_spares()
    if is_original_down:
        power_off(world, 3)
    with opened_log(empty_node(world, 3, machine_id=4)) as log:
        request = Joiner(log, address="node4:2380", seeds=["node1:2380"], replace=True).request
    request.ClearField("is_explicit")
    assert "at node3:2380" in answer_join(world, request).refusal.message
    assert configuration_of(world.machines[1]).member_at_address("node4:2380") is None


@pytest.mark.parametrize("is_empty", [False, True], ids=["reset log", "empty with --auto-join"])
def test_only_a_node_at_the_address_of_a_member_replaces_it_by_itself(is_empty: bool) -> None:
    world = world_with_spares()
    put_key(world)
    before = configuration_of(world.machines[1])
    original = power_off(world, 3)
    with opened_log(empty_node(world, 3, machine_id=4) if is_empty else reset_log(world, original)) as log:
        joiner = Joiner(log, address="node4:2380", start_id=7, seeds=["node1:2380"], auto_join=is_empty)
        for _ in range(2):
            reply = answer_join(world, joiner.request)
            assert not joiner.on_reply(reply)
    assert reply.refusal.reason == RefusalReason.IN_PROGRESS.value
    assert "node3:2380" in joiner.waiting_for
    assert configuration_of(world.machines[1]) == before

    (original if not is_empty else reset_log(world, original)).start()
    wait(world, lambda: original.acceptor_id in configuration_of(world.machines[1]).voters and original.is_up)
    assert original.acceptor_id not in before.members


def test_copy_of_a_joining_node_does_not_change_its_address() -> None:
    world = world_with_spares()
    with opened_log(empty_node(world, 4)) as log:
        original = Joiner(log, address="node4:2380", start_id=7, seeds=["node1:2380"])
        copy = Joiner(log, address="node5:2380", start_id=8, seeds=["node1:2380"])
    assert not answer_join(world, original.request).HasField("refusal")
    assert answer_join(world, copy.request).HasField("refusal")
    assert not answer_join(world, original.request).HasField("refusal")
    assert configuration_of(world.machines[1]).member_at_address("node4:2380") is not None
