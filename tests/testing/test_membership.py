"""Adding, removing and replacing the nodes of an in-process cluster."""

import pytest
from kvclient import Client, Unavailable
from kvclient.blocking.cluster import Cluster

from kvstore.testing.cluster import ClusterError
from kvstore.testing.devcluster.base import next_node_id
from tests.waiting import WAIT_S, block_until


@pytest.mark.long
def test_changed_membership_survives_a_restart(kv_cluster, kv_client):
    kv_client.put("key", "value", timeout=WAIT_S)
    for node_id in kv_cluster.node_ids:
        # This deletes the node's data and lets a new node join under the same id.
        kv_cluster.replace(node_id)
    assert kv_cluster.add() == 4
    kv_cluster.kill(1)
    kv_cluster.remove(1)
    kv_cluster.stop()
    kv_cluster.start()
    assert kv_cluster.leader() in kv_cluster.node_ids == (2, 3, 4)
    with Client(kv_cluster.endpoints, timeout=WAIT_S) as client:
        assert client.get("key").value == b"value"


@pytest.mark.slow
@pytest.mark.kv_cluster(nodes=1)
def test_learner_is_no_part_of_a_quorum(kv_cluster, kv_client):
    learner = kv_cluster.add(learner=True)
    with pytest.raises(ClusterError, match="no quorum"):
        kv_cluster.replace(1)
    with pytest.raises(ClusterError, match="last voter"):
        kv_cluster.remove(1)
    kv_cluster.kill(learner)
    assert kv_cluster.leader() == 1

    kv_cluster.replace(learner)
    assert [member.role for member in kv_client.members()] == ["leader", "learner"]
    kv_client.cluster.remove_member(learner, timeout=WAIT_S)
    # A removed node exits by itself. The `kv_cluster` fixture must not report that as a failure.
    block_until(lambda: not kv_cluster.is_alive(learner))


@pytest.mark.slow
def test_removal_outlasts_a_voter_that_is_briefly_silent(kv_cluster, monkeypatch):
    silent, removed = set(kv_cluster.node_ids) - {kv_cluster.leader()}
    kv_cluster.kill(silent)
    remove = Cluster.remove_member

    def restart_once_refused(membership, member_id):
        try:
            remove(membership, member_id)
        except Unavailable:
            if not kv_cluster.is_alive(silent):
                kv_cluster.restart(silent)
            raise

    monkeypatch.setattr(Cluster, "remove_member", restart_once_refused)
    kv_cluster.remove(removed)
    assert removed not in kv_cluster.node_ids


def test_node_ids_stay_within_the_reserved_ports():
    """A node's id determines its ports, so after id 9 the lowest free id is reused."""
    assert [next_node_id(ids) for ids in ([2, 3], [1, 8, 9])] == [4, 2]
    with pytest.raises(ClusterError, match="at most 9"):
        next_node_id(range(1, 10))
