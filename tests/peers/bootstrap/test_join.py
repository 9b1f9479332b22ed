"""Joining a running cluster, and replacing a member's lost or corrupt disk.

`cluster.admit` runs the join protocol for a node without starting it. With `auto_join`, the node replaces the member
that has its node id if there is one, and is otherwise added. `has_applied_entries` says that the joining node's
key-value database is not new: log entries have already been applied to it.

The simulated cluster is indexed by machine id, which equals the node id unless a test passes `machine_id`.
"""

from dataclasses import replace

import pytest
from kvproto import paxos_pb2 as pb

from kvstore.peers.bootstrap.join import (
    Joiner,
    JoinFailed,
    make_join_reply,
    must_rejoin,
    parse_join_request,
    store_reported_membership,
)
from kvstore.replica.membership.changes import AddMember, Refusal, RefusalReason, RemoveMember, UpdateMember
from kvstore.sim.engine.machine import Machine
from kvstore.sim.events import SnapshotInstalled
from tests.replica.membership.cluster import Cluster, configuration_of, opened_log
from tests.sim.helpers import collect_events, wait, wait_until_caught_up


def assert_refused(cluster: Cluster, node: Machine, reason: RefusalReason, **options: object) -> str:
    epoch = configuration_of(cluster.wait_for_leader()).epoch
    with pytest.raises(JoinFailed) as caught:
        cluster.admit(node, **options)
    assert (caught.value.reason, configuration_of(cluster.wait_for_leader()).epoch) == (reason, epoch)
    return str(caught.value)


def test_data_and_settings_outlive_the_initial_member() -> None:
    cluster = Cluster(1)
    cluster.put()
    cluster.add_node(2)
    cluster.add_node(3)
    cluster.change(RemoveMember(1), via=2)
    node = cluster.add_node(4)
    assert cluster.voters() == [2, 3, 4]
    # `cluster.put` writes key=value, and `store.get` returns a tuple that starts with the value.
    assert node.store.get(b"key")[0] == b"value"
    wait_until_caught_up(cluster)
    assert node.store.state_hash == cluster[2].store.state_hash
    # The new node also inherits the number of slots after which a decided membership change takes effect.
    assert node.process.log.cluster_info.reconfig_delay_slots == cluster.config.reconfig_delay_slots


def test_joiner_starts_from_a_snapshot() -> None:
    cluster = Cluster()
    node = cluster.empty_node(4)
    cluster.admit(node)
    installs = collect_events(cluster, SnapshotInstalled)
    node.start()
    wait(cluster, lambda: node.is_up)
    assert len(installs) == 1


@pytest.mark.parametrize(("is_learner", "voters"), [(False, [1, 2]), (True, [1])])
def test_added_member_joins_in_the_requested_role(is_learner: bool, voters: list[int]) -> None:
    cluster = Cluster(1)
    cluster.change(AddMember("node2:2380", is_learner=is_learner))
    cluster.add_node(2)
    assert cluster.voters() == voters


def test_join_is_repeatable_until_the_node_has_voted() -> None:
    cluster = Cluster()
    with opened_log(cluster.empty_node(3)) as log:
        joiner = Joiner(log, address="node3:2380", seeds=["seed:2380"], replace=True)
        reply = cluster.answer_join(joiner.request)
        assert cluster.answer_join(joiner.request) == reply
        assert joiner.on_reply(reply), "the node has joined"
    cluster.restart(3)
    wait(cluster, lambda: not cluster.unfinished_membership_changes())
    cluster.power_off(3)
    assert cluster.answer_join(joiner.request).refusal.reason == RefusalReason.ID_EXISTS.value


def test_replacement_is_a_new_acceptor_and_the_old_disk_is_rejected() -> None:
    cluster = Cluster()
    old = cluster.power_off(3)
    new = cluster.admit_and_start(cluster.empty_node(3, machine_id=4), replace=True)
    assert cluster.voters() == [1, 2, 3]
    assert new.acceptor_id != old.acceptor_id
    cluster.transfer_leadership(to=new)
    cluster.put()
    old.start()
    assert "replaced" in cluster.wait_for_exit(old.id)
    cluster.power_off(new.id)
    message = assert_refused(cluster, cluster.reset_log(old), RefusalReason.NOT_FOUND, replace=True)
    assert "node 3 was replaced" in message
    assert "--replace" not in message


def test_waiting_joiner_skips_members_that_never_started() -> None:
    cluster = Cluster(2)
    busy = replace(cluster.change(AddMember("unstarted:2380")), refusal=Refusal(RefusalReason.IN_PROGRESS, "busy"))
    joiner = Joiner(cluster.empty_node(4).disk.open(), address="node4:2380", seeds=["node1:2380"])
    assert not joiner.on_reply(make_join_reply(cluster[1].process.log.cluster_info, busy))
    assert {joiner.next_address() for _ in range(3)} == {"node1:2380", "node2:2380"}


def test_reused_node_id_gets_a_new_acceptor_id() -> None:
    cluster = Cluster()
    ids = {cluster[3].acceptor_id}
    for _ in range(2):
        cluster.change(RemoveMember(3))
        ids.add(cluster.add_node(3).acceptor_id)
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
    cluster = Cluster()
    assert_refused(cluster, cluster.empty_node(node_id, machine_id=4), reason, **options)


@pytest.mark.parametrize("resets", [1, 2])
def test_reset_node_replaces_itself_after_a_change_without_deposing_the_leader(resets: int) -> None:
    cluster = Cluster()
    cluster.change(UpdateMember(2, "node2:9999"))
    ballot, node = cluster[1].replica.promised, cluster.power_off(3)
    for _ in range(resets):
        with opened_log(cluster.reset_log(node)) as log:
            assert must_rejoin(log)
            joiner = Joiner(log, address="node3:2380")
    assert {joiner.next_address(), joiner.next_address()} == {"node1:2380", "node2:9999"}
    cluster.admit_and_start(node, has_applied_entries=True)
    assert cluster.voters() == [1, 2, 3]
    assert cluster[1].replica.promised == ballot


def test_reset_does_not_bring_back_a_removed_node() -> None:
    cluster = Cluster()
    node = cluster.power_off(3)
    cluster.change(RemoveMember(3))
    assert_refused(cluster, cluster.reset_log(node), RefusalReason.NOT_FOUND)


def test_directory_of_another_cluster_is_refused() -> None:
    cluster = Cluster()
    other = replace(cluster[1].process.log.cluster_info, cluster_id=b"cluster2")
    # An empty request only asks for the member list. `parse_join_request` returns a ready reply for such a request, and
    # for one that it refuses.
    log, foreign_reply = cluster[3].process.log, parse_join_request(pb.JoinRequest(), other)
    foreign_reply.configuration.epoch += 1
    store_reported_membership(log, foreign_reply)
    assert log.cluster_info.configuration.epoch < foreign_reply.configuration.epoch
    joiner = Joiner(cluster.reset_log(cluster.power_off(3)).disk.open(), address="node3:2380")
    assert parse_join_request(joiner.request, other).refusal.reason == RefusalReason.WRONG_CLUSTER.value


def test_lagging_node_follows_a_leader_that_it_has_never_heard_of() -> None:
    cluster = Cluster()
    node = cluster.power_off(3)
    cluster.add_node(4)
    cluster.transfer_leadership(to=cluster[4])
    cluster.put()
    cluster.partition([3], [1, 2])  # only the unknown leader can tell node 3 of the change
    node.start()
    wait(cluster, lambda: node.store.get(b"key")[0])
    assert node.replica.status().leader == 4


def test_membership_survives_the_loss_of_the_state() -> None:
    cluster = Cluster(1)
    cluster.add_node(2)
    cluster.put()
    cluster.power_off(1, erase_state_db=True)
    cluster[1].start()
    assert cluster[1].replica.membership.configuration.voters == (1, 2)
    cluster.run_for(3.0)
    assert cluster.put().header.revision == 3


def test_auto_join_replaces_only_a_failed_member() -> None:
    cluster = Cluster()
    old = cluster.add_node(4, auto_join=True)
    with pytest.raises(JoinFailed, match="still running"):
        cluster.admit_and_start(cluster.empty_node(4, machine_id=5), auto_join=True)
    cluster.power_off(4)
    cluster.admit_and_start(cluster.empty_node(4, machine_id=5), auto_join=True)
    assert old.acceptor_id not in configuration_of(cluster.wait_for_leader()).members

    cluster.power_off(5)  # the old disk must not evict its successor
    with pytest.raises(JoinFailed, match="already a member"):
        cluster.admit_and_start(cluster.reset_log(old), auto_join=True)


def test_auto_join_adds_a_removed_node_as_a_new_acceptor() -> None:
    cluster = Cluster()
    node = cluster.add_node(4)
    old_id = node.acceptor_id
    cluster.power_off(4)
    cluster.change(RemoveMember(4))
    cluster.put()
    cluster.admit_and_start(cluster.reset_log(node), auto_join=True)
    assert node.acceptor_id != old_id
    assert node.store.get(b"key")[0] == b"value"
