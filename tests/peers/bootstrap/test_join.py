"""Joining a running cluster, and replacing a member's lost or corrupt disk.

`cluster.admit` runs the join protocol for a node without starting it. With `auto_join`, the node replaces the member
that has its node id if there is one, and is otherwise added. `has_applied_entries` says that the joining node's
key-value database is not new: log entries have already been applied to it.

The simulated cluster is indexed by machine id, which equals the node id unless a test passes `machine_id`.
"""

from dataclasses import replace

import pytest
from kvproto import paxos_pb2 as pb
from kvsim import World
from kvsim.engine.machine import Machine
from kvsim.events import ProcessExited, SnapshotInstalled

from kvstore.peers.bootstrap.join import (
    Joiner,
    JoinFailed,
    make_join_reply,
    must_rejoin,
    parse_join_request,
    store_reported_membership,
)
from kvstore.replica.membership.changes import (
    AddMember,
    ChangeOutcome,
    Refusal,
    RefusalReason,
    RemoveMember,
    UpdateMember,
)
from tests.sim.helpers import collect_events, wait, wait_until_caught_up
from tests.sim.membership import (
    add_node,
    admit,
    admit_and_start,
    answer_join,
    configuration_of,
    empty_node,
    opened_log,
    power_off,
    put_key,
    request_change,
    reset_log,
    transfer_leadership,
    voter_ids,
    wait_for_exit,
    wait_for_leader,
    world_with_spares,
)


def assert_refused(world: World, node: Machine, reason: RefusalReason, **options: object) -> str:
    epoch = configuration_of(wait_for_leader(world)).epoch
    with pytest.raises(JoinFailed) as caught:
        admit(world, node, **options)
    assert (caught.value.reason, configuration_of(wait_for_leader(world)).epoch) == (reason, epoch)
    return str(caught.value)


def test_data_and_settings_outlive_the_initial_member() -> None:
    world = world_with_spares(1)
    put_key(world)
    add_node(world, 2)
    add_node(world, 3)
    request_change(world, RemoveMember(1), via=2)
    node = add_node(world, 4)
    assert voter_ids(world) == [2, 3, 4]
    # `cluster.put` writes key=value.
    assert node.store.get(b"key").value == b"value"
    wait_until_caught_up(world)
    assert node.store.state_hash == world.machines[2].store.state_hash
    # The new node also inherits the number of slots after which a decided membership change takes effect.
    assert node.process.log.cluster_info.reconfig_delay_slots == world.config.reconfig_delay_slots


def test_joiner_starts_from_a_snapshot() -> None:
    world = world_with_spares()
    node = empty_node(world, 4)
    admit(world, node)
    installs = collect_events(world, SnapshotInstalled)
    node.start()
    wait(world, lambda: node.is_up)
    assert len(installs) == 1


@pytest.mark.parametrize(("is_learner", "voters"), [(False, [1, 2]), (True, [1])])
def test_added_member_joins_in_the_requested_role(is_learner: bool, voters: list[int]) -> None:
    world = world_with_spares(1)
    request_change(world, AddMember("node2:2380", is_learner=is_learner))
    add_node(world, 2)
    assert voter_ids(world) == voters


def test_join_is_repeatable_until_the_node_has_voted() -> None:
    world = world_with_spares()
    with opened_log(empty_node(world, 3)) as log:
        joiner = Joiner(log, address="node3:2380", seeds=["seed:2380"], replace=True)
        reply = answer_join(world, joiner.request)
        assert answer_join(world, joiner.request) == reply
        assert joiner.on_reply(reply), "the node has joined"
    world.restart(3)
    wait(world, lambda: not world.unfinished_membership_changes())
    power_off(world, 3)
    assert answer_join(world, joiner.request).refusal.reason == RefusalReason.ID_EXISTS.value


def test_replacement_is_a_new_acceptor_and_the_old_disk_is_rejected() -> None:
    world = world_with_spares()
    exits = collect_events(world, ProcessExited)
    old = power_off(world, 3)
    new = admit_and_start(world, empty_node(world, 3, machine_id=4), replace=True)
    assert voter_ids(world) == [1, 2, 3]
    assert new.acceptor_id != old.acceptor_id
    transfer_leadership(world, to=new)
    put_key(world)
    old.start()
    wait_for_exit(world, old.id)
    assert "replaced" in next(event.reason for event in exits if event.node == old.id)
    power_off(world, new.id)
    message = assert_refused(world, reset_log(world, old), RefusalReason.NOT_FOUND, replace=True)
    assert "node 3 was replaced" in message
    assert "--replace" not in message


def test_waiting_joiner_skips_members_that_never_started() -> None:
    world = world_with_spares(2)
    busy = replace(
        request_change(world, AddMember("unstarted:2380")), refusal=Refusal(RefusalReason.IN_PROGRESS, "busy")
    )
    joiner = Joiner(empty_node(world, 4).disk.open(), address="node4:2380", seeds=["node1:2380"])
    assert not joiner.on_reply(make_join_reply(world.machines[1].process.log.cluster_info, busy))
    assert {joiner.next_address() for _ in range(3)} == {"node1:2380", "node2:2380"}


def test_reused_node_id_gets_a_new_acceptor_id() -> None:
    world = world_with_spares()
    ids = {world.machines[3].acceptor_id}
    for _ in range(2):
        request_change(world, RemoveMember(3))
        ids.add(add_node(world, 3).acceptor_id)
    assert len(ids) == 3


@pytest.mark.parametrize(
    ("node_id", "options", "reason"),
    [
        (3, {}, RefusalReason.ID_EXISTS),
        (3, {"replace": True}, RefusalReason.STILL_ALIVE),
        (1, {"replace": True}, RefusalReason.STILL_ALIVE),
        (4, {"replace": True}, RefusalReason.NOT_FOUND),
        (4, {"has_applied_entries": True}, RefusalReason.WRONG_CLUSTER),
    ],
)
def test_invalid_join_is_refused(node_id: int, options: dict[str, bool], reason: RefusalReason) -> None:
    world = world_with_spares()
    assert_refused(world, empty_node(world, node_id, machine_id=4), reason, **options)


@pytest.mark.parametrize("resets", [1, 2])
def test_reset_node_replaces_itself_after_a_change_without_deposing_the_leader(resets: int) -> None:
    world = world_with_spares()
    request_change(world, UpdateMember(2, "node2:9999"))
    ballot, node = world.machines[1].replica.promised, power_off(world, 3)
    for _ in range(resets):
        with opened_log(reset_log(world, node)) as log:
            assert must_rejoin(log)
            joiner = Joiner(log, address="node3:2380")
    assert {joiner.next_address(), joiner.next_address()} == {"node1:2380", "node2:9999"}
    admit_and_start(world, node, has_applied_entries=True)
    assert voter_ids(world) == [1, 2, 3]
    assert world.machines[1].replica.promised == ballot


def test_reset_does_not_bring_back_a_removed_node() -> None:
    world = world_with_spares()
    node = power_off(world, 3)
    request_change(world, RemoveMember(3))
    assert_refused(world, reset_log(world, node), RefusalReason.NOT_FOUND)


def test_directory_of_another_cluster_is_refused() -> None:
    world = world_with_spares()
    other = replace(world.machines[1].process.log.cluster_info, cluster_id=b"cluster2")
    # An empty request only asks for the member list. `parse_join_request` returns a ready reply for such a request, and
    # for one that it refuses.
    log, foreign_reply = world.machines[3].process.log, parse_join_request(pb.JoinRequest(), other)
    foreign_reply.configuration.epoch += 1
    store_reported_membership(log, foreign_reply)
    assert log.cluster_info.configuration.epoch < foreign_reply.configuration.epoch
    joiner = Joiner(reset_log(world, power_off(world, 3)).disk.open(), address="node3:2380")
    assert parse_join_request(joiner.request, other).refusal.reason == RefusalReason.WRONG_CLUSTER.value


def test_lagging_node_follows_a_leader_that_it_has_never_heard_of() -> None:
    world = world_with_spares()
    node = power_off(world, 3)
    add_node(world, 4)
    transfer_leadership(world, to=world.machines[4])
    put_key(world)
    world.partition([3], [1, 2])  # only the unknown leader can tell node 3 of the change
    node.start()
    assert 4 not in configuration_of(node).members
    wait(world, lambda: node.store.get(b"key").value)
    assert node.replica.status().leader == 4
    assert not any(world.network.is_connected(3, other) for other in (1, 2))


def test_membership_survives_the_loss_of_the_state() -> None:
    world = world_with_spares(1)
    add_node(world, 2)
    put_key(world)
    power_off(world, 1, erase_state_db=True)
    world.machines[1].start()
    assert world.machines[1].store.applied_end == 0
    assert world.machines[1].replica.membership.configuration.voters == (1, 2)
    world.run_for(3.0)
    assert put_key(world).header.revision == 3


def test_auto_join_replaces_only_a_failed_member() -> None:
    world = world_with_spares()
    old = add_node(world, 4, auto_join=True)
    with pytest.raises(JoinFailed, match="still running"):
        admit_and_start(world, empty_node(world, 4, machine_id=5), auto_join=True)
    power_off(world, 4)
    request_change(world, UpdateMember(4, "node5:2380"))
    admit_and_start(world, empty_node(world, 4, machine_id=5), auto_join=True)
    assert old.acceptor_id not in configuration_of(wait_for_leader(world)).members


def test_replaced_disk_joins_again_only_at_the_address_of_its_member() -> None:
    world = world_with_spares()
    put_key(world)
    old = power_off(world, 3)
    successor = admit_and_start(world, empty_node(world, 3, machine_id=4), replace=True).acceptor_id
    power_off(world, 4)

    with opened_log(reset_log(world, old)) as log:
        joiner = Joiner(log, address="node3:2380", start_id=7, seeds=["node1:2380"], auto_join=True)
        assert not any(joiner.on_reply(answer_join(world, joiner.request)) for _ in range(4))
    assert successor in configuration_of(wait_for_leader(world)).members

    request_change(world, UpdateMember(3, "node3:2380"))
    admit_and_start(world, old, auto_join=True)
    assert old.acceptor_id > successor
    assert voter_ids(world) == [1, 2, 3]
    assert old.store.get(b"key").value == b"value"


@pytest.mark.parametrize("silent", [{"a:1"}, {"b:1"}, {"a:1", "b:1"}, {"b:1", "c:1"}])
def test_quorum_is_doubted_only_while_no_member_answers(silent: set[str]) -> None:
    world = world_with_spares()
    configuration = configuration_of(wait_for_leader(world))
    busy = ChangeOutcome(configuration, Refusal(RefusalReason.IN_PROGRESS, "busy"))
    reply = make_join_reply(wait_for_leader(world).process.log.cluster_info, busy)
    with opened_log(empty_node(world, 4)) as log:
        joiner = Joiner(log, address="node4:2380", seeds=["a:1", "b:1", "c:1"])
        for attempt in range(20):
            joiner.on_reply(None if joiner.next_address() in silent else reply)
            assert not joiner.is_unanswered
            assert attempt < 2 or joiner.waiting_for == "busy"
        for _ in range(6):  # the three seeds and the three members
            joiner.next_address()
            joiner.on_reply(None)
    assert joiner.is_unanswered
    assert joiner.waiting_for != "busy"


def test_auto_join_adds_a_removed_node_as_a_new_acceptor() -> None:
    world = world_with_spares()
    node = add_node(world, 4)
    old_id = node.acceptor_id
    power_off(world, 4)
    request_change(world, RemoveMember(4))
    put_key(world)
    admit_and_start(world, reset_log(world, node), auto_join=True)
    assert node.acceptor_id != old_id
    assert node.store.get(b"key").value == b"value"
