"""Joining a running cluster, and replacing a member's lost or corrupt disk.

A *node id* is its member id. Its *acceptor id* identifies it in Paxos and changes with each new log. A *reset*
replaces a corrupt log with an empty one. The member list's *epoch* increases with each change. `has_applied_entries`
means that the joining node's key-value database (its *state*) has already applied log entries.
"""

from copy import deepcopy
from dataclasses import replace

import pytest
from kvproto import paxos_pb2 as pb

from kvstore.membership.join import (
    Joiner,
    JoinFailed,
    make_join_reply,
    must_rejoin,
    parse_join_request,
    store_reported_membership,
)
from kvstore.paxos.membership import AddMember, Refusal, RefusalReason, RemoveMember, UpdateMember
from kvstore.recovery import SnapshotNeeded
from kvstore.storage.memory_log import MemoryAcceptorLog
from tests.membership.cluster import Cluster, Node


def reset_log(cluster: Cluster, node: Node) -> Node:
    node.disk.reset_log(node.node_id, rng=cluster.rng)
    node.log = MemoryAcceptorLog.open(node.disk, node_id=node.node_id, rng=cluster.rng)
    return node


def assert_refused(cluster: Cluster, node: Node, reason: RefusalReason, **options: object) -> str:
    epoch = cluster.leader().configuration.epoch
    with pytest.raises(JoinFailed) as caught:
        cluster.admit(node, **options)
    assert (caught.value.reason, cluster.leader().configuration.epoch) == (reason, epoch)
    return str(caught.value)


@pytest.mark.parametrize("read_lease_ms", [0, 500])
def test_data_and_settings_outlive_the_initial_member(read_lease_ms: int) -> None:
    cluster = Cluster(1, read_lease_ms=read_lease_ms)
    cluster.put()
    cluster.join(2)
    cluster.join(3)
    cluster.change(RemoveMember(1), via=2)
    node = cluster.join(4)
    assert cluster.voters() == [2, 3, 4]
    assert node.store.get(b"key")[0] == b"value"
    assert node.store.state_hash == cluster[2].store.state_hash
    # Both are fixed at bootstrap: the read lease, and the log positions after which a membership change takes effect.
    assert (node.configuration.read_lease_ms, node.log.cluster_info.reconfig_delay_slots) == (
        read_lease_ms,
        cluster[1].log.cluster_info.reconfig_delay_slots,
    )


def test_promotion_does_not_stall_writes_for_a_read_lease() -> None:
    cluster = Cluster(1, read_lease_ms=900)
    cluster.admit(Node(2, cluster.rng))
    cluster.start(cluster[2])
    cluster.run_until(lambda: cluster.voters() == [1, 2])
    started_at = cluster.now
    cluster.put()
    assert cluster.now - started_at < 0.3


def test_joiner_starts_from_a_snapshot() -> None:
    cluster = Cluster()
    node = Node(4, cluster.rng)
    cluster.admit(node)
    with pytest.raises(SnapshotNeeded):
        node.recover(cluster.rng, cluster.now)


@pytest.mark.parametrize(("is_learner", "voters"), [(False, [1, 2]), (True, [1])])
def test_added_member_joins_in_the_requested_role(is_learner: bool, voters: list[int]) -> None:
    cluster = Cluster(1)
    cluster.change(AddMember("node2:1", is_learner=is_learner))
    cluster.join(2)
    assert cluster.voters() == voters


def test_join_is_repeatable_until_the_node_has_voted() -> None:
    cluster = Cluster()
    cluster.stop(3)
    # Equal random generators make these three copies of one data directory.
    first, retry, old_copy = (Node(3, deepcopy(cluster.rng)) for _ in range(3))
    cluster.admit(first, replace=True)
    cluster.admit(retry, replace=True)
    assert retry.log.cluster_info == first.log.cluster_info
    cluster.start(retry)
    cluster.run_until(lambda: cluster.voters() == [1, 2, 3])
    cluster.stop(3)
    assert_refused(cluster, old_copy, RefusalReason.ID_EXISTS, replace=True)


def test_replacement_is_a_new_acceptor_and_the_old_disk_is_rejected() -> None:
    cluster = Cluster()
    old = cluster.stop(3)
    new = cluster.join(3, replace=True)
    assert cluster.voters() == [1, 2, 3]
    assert new.log.acceptor_id != old.log.acceptor_id
    cluster.elect(3)
    cluster.put()
    cluster.start(old)
    cluster.run_until(lambda: old.exit_reason)
    assert "replaced" in old.exit_reason
    cluster.stop(3)
    message = assert_refused(cluster, reset_log(cluster, old), RefusalReason.NOT_FOUND, replace=True)
    assert "node 3 was replaced" in message
    assert "--replace" not in message


def test_waiting_joiner_skips_members_that_never_started() -> None:
    cluster = Cluster(2)
    busy = replace(cluster.change(AddMember("unstarted:1")), refusal=Refusal(RefusalReason.IN_PROGRESS, "busy"))
    joiner = Joiner(Node(4, cluster.rng).log, address="node4:1", seeds=["node1:1"])
    assert not joiner.on_reply(make_join_reply(cluster[1].log.cluster_info, busy))
    assert {joiner.next_address() for _ in range(3)} == {"node1:1", "node2:1"}


def test_reused_node_id_gets_a_new_acceptor_id() -> None:
    cluster = Cluster()
    ids = {cluster[3].log.acceptor_id}
    for _ in range(2):
        cluster.change(RemoveMember(3))
        ids.add(cluster.join(3).log.acceptor_id)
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
    assert_refused(cluster, Node(node_id, cluster.rng), reason, **options)


@pytest.mark.parametrize("resets", [1, 2])
def test_reset_node_replaces_itself_after_a_change_without_deposing_the_leader(resets: int) -> None:
    cluster = Cluster()
    cluster.change(UpdateMember(2, "moved:1"))
    ballot, node = cluster[1].replica.promised, cluster.stop(3)
    for _ in range(resets):
        assert must_rejoin(reset_log(cluster, node).log)
    joiner = Joiner(node.log, address="node3:1")
    assert {joiner.next_address(), joiner.next_address()} == {"node1:1", "moved:1"}
    cluster.admit(node, has_applied_entries=True)
    cluster.start(node)
    cluster.run_until(lambda: cluster.voters() == [1, 2, 3])
    assert cluster[1].replica.promised == ballot


def test_reset_does_not_bring_back_a_removed_node() -> None:
    cluster = Cluster()
    node = cluster.stop(3)
    cluster.change(RemoveMember(3))
    assert_refused(cluster, reset_log(cluster, node), RefusalReason.NOT_FOUND)


def test_directory_of_another_cluster_is_refused() -> None:
    cluster = Cluster()
    other = replace(cluster[1].log.cluster_info, cluster_id=b"cluster2")
    with pytest.raises(JoinFailed, match="another cluster"):
        store_reported_membership(cluster[3].log, parse_join_request(pb.JoinRequest(), other))
    joiner = Joiner(reset_log(cluster, cluster.stop(3)).log, address="node3:1")
    assert parse_join_request(joiner.request, other).refusal.reason == RefusalReason.WRONG_CLUSTER.value


def test_lagging_node_follows_a_leader_that_it_has_never_heard_of() -> None:
    cluster = Cluster()
    node = cluster.stop(3)
    cluster.join(4)
    cluster.elect(4)
    cluster.put()
    cluster.start(node)
    cluster.run_until(lambda: node.store.get(b"key")[0])
    assert node.replica.status().leader == 4


def test_membership_survives_the_loss_of_the_state() -> None:
    cluster = Cluster(1)
    cluster.join(2)
    cluster.put()
    cluster.stop(1).load_state(b"")  # an empty database
    cluster.start(cluster[1])
    assert cluster[1].replica.membership.configuration.voters == (1, 2)
    cluster.run(3.0)
    assert cluster.put().header.revision == 3


def auto_join(cluster: Cluster, node: Node) -> None:
    """Join as the replacement of the member with this node's id, or as a new member if there is none."""
    joiner = Joiner(node.log, address=f"node{node.node_id}:1", seeds=["seed:1"], auto_join=True)
    info = cluster.leader().log.cluster_info
    # The joiner may need two requests, one for each way of joining. `on_reply` returns whether it was admitted.
    assert any(
        joiner.on_reply(make_join_reply(info, cluster.change(parse_join_request(joiner.request, info))))
        for _ in range(2)
    )
    cluster.nodes[node.node_id] = node
    cluster.start(node)
    cluster.run_until(lambda: node.log.acceptor_id in cluster.leader().configuration.voters)


def test_auto_join_replaces_only_a_failed_member() -> None:
    cluster = Cluster()
    auto_join(cluster, Node(4, cluster.rng))
    old = cluster[4]
    with pytest.raises(JoinFailed, match="still running"):
        auto_join(cluster, Node(4, cluster.rng))
    cluster.stop(4)
    auto_join(cluster, Node(4, cluster.rng))
    assert old.log.acceptor_id not in cluster.leader().configuration.members

    cluster.stop(4)  # the old disk must not evict its successor
    with pytest.raises(JoinFailed, match="already a member"):
        auto_join(cluster, reset_log(cluster, old))


def test_auto_join_adds_a_removed_node_as_a_new_acceptor() -> None:
    cluster = Cluster()
    node = cluster.join(4)
    old_id = node.log.acceptor_id
    cluster.stop(4)
    cluster.change(RemoveMember(4))
    cluster.put()
    auto_join(cluster, reset_log(cluster, node))
    assert node.log.acceptor_id != old_id
    assert node.store.get(b"key")[0] == b"value"
