"""Signals and restarts on real nodes. tests/server/test_replication.py has what needs no process."""

import time
from collections.abc import Mapping

import pytest
from kvclient import Client

from kvstore.testing.devcluster.cluster import LocalCluster
from tests.e2e.clusters import (
    TEST_KEY_COUNT,
    connect,
    get_value,
    peers_of,
    read_output,
    set_test_keys_to,
    status_of,
)
from tests.e2e.load import WriteLoad
from tests.e2e.verify import check_writes_and_disks
from tests.waiting import WAIT_S

pytestmark = pytest.mark.e2e


Clients = Mapping[int, Client]


@pytest.mark.smoke("kill")
@pytest.mark.slow
def test_full_restart_keeps_data_revisions_and_ballots(cluster: LocalCluster, clients: Clients) -> None:
    last = [client.put(f"key {number}", f"value {number}").revision for number, client in clients.items()][-1]
    # kvstore reports the round number of the Paxos ballot in etcd's `raftTerm` field.
    ballot_rounds = {node_id: status_of(cluster, node_id).raftTerm for node_id in cluster.node_ids}

    assert cluster.stop() == (), "these nodes did not stop gracefully and were killed"
    cluster.start()
    cluster.wait_settled()

    for client in clients.values():
        for number in clients:
            assert get_value(client, f"key {number}") == f"value {number}".encode()
    for node_id, ballot_round in ballot_rounds.items():
        assert status_of(cluster, node_id).raftTerm >= ballot_round
    assert clients[1].put("after", "the stop").revision == last + 1


@pytest.mark.slow
def test_rolling_restart_causes_no_write_errors(cluster: LocalCluster) -> None:
    leader = cluster.wait_settled()
    with WriteLoad(cluster, writers_per_node=8, timeout_s=WAIT_S) as load:
        for node_id in [leader, *peers_of(cluster, leader)]:
            load.wait_for_progress()
            cluster.terminate(node_id)
            assert cluster.exit_code(node_id) == 0
            if node_id == leader:
                assert "transferring leadership" in read_output(cluster, node_id)
                assert cluster.wait_settled() != leader
            load.wait_for_progress()
            cluster.restart(node_id)
            cluster.wait_settled(node_id)
            load.reconnect(node_id)  # moves the writers that failed over back to this node
        load.wait_for_progress()

    assert not load.errors
    # Check that every acknowledged write can be read back, and that the nodes' data directories agree.
    check_writes_and_disks(cluster, load.writes)


@pytest.mark.slow
def test_paused_follower_catches_up_without_election(cluster: LocalCluster, clients: Clients) -> None:
    """Pre-vote keeps the resumed follower, whose election timer has expired, from deposing the leader."""
    leader = cluster.wait_settled()
    follower = peers_of(cluster, leader)[0]
    before = status_of(cluster, leader)
    cluster.restart(follower, environment={"KV_ELECTION_TIMEOUT_MS": "300"})
    cluster.wait_settled()
    cluster.pause(follower)
    for number in range(50):
        clients[leader].put(f"key {number}", "value")
    time.sleep(0.7)  # more than two of the follower's election timeouts
    cluster.resume(follower)
    for number in range(50):
        assert get_value(clients[follower], f"key {number}") == b"value"
    after = status_of(cluster, leader)
    assert (after.leader, after.raftTerm) == (leader, before.raftTerm)


def test_killed_leader_rejoins_as_follower(cluster: LocalCluster) -> None:
    leader = cluster.wait_settled()
    cluster.kill(leader)
    # Write "1" to each of `TEST_KEY_COUNT` keys under key/.
    set_test_keys_to(cluster, 1)
    cluster.restart(leader)
    cluster.wait_settled(leader)

    assert cluster.wait_settled() != leader
    with connect(cluster, leader) as client:
        assert [kv.value for kv in client.get("key/", prefix=True)] == [b"1"] * TEST_KEY_COUNT
