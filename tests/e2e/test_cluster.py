"""Replication, failover, leadership transfer and auto-compaction on real nodes."""

import asyncio
import threading
import time
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import grpc
import pytest
from kvclient import AsyncClient, Client, Compacted, Unavailable
from kvproto.etcd import rpc_pb2 as rpc

from kvstore.devcluster.cluster import LocalCluster
from tests.e2e.clusters import (
    TEST_KEY_COUNT,
    call_rpc,
    client_per_node,
    connect,
    get_value,
    peers_of,
    read_output,
    retry,
    run_cluster,
    set_test_keys_to,
    status_of,
)
from tests.e2e.load import WriteLoad
from tests.e2e.verify import check_writes_and_disks
from tests.waiting import WAIT_S

pytestmark = pytest.mark.e2e


Clients = Mapping[int, Client]


def test_write_is_immediately_visible_on_every_node(clients: Clients) -> None:
    revisions = []
    for round_ in range(3):
        for node_id, writer in clients.items():
            written = f"{round_} through {node_id}"
            revisions.append(writer.put("key", written).revision)
            for reader in clients.values():
                assert get_value(reader, "key") == written.encode()

    assert revisions == sorted(set(revisions))


def test_five_nodes_tolerate_two_failures(tmp_path: Path) -> None:
    with run_cluster(tmp_path / "cluster", nodes=5) as cluster, client_per_node(cluster) as clients:
        clients[1].put("before", "all five")
        leader = cluster.wait_settled()
        down = [leader, peers_of(cluster, leader)[0]]
        for node_id in down:
            cluster.kill(node_id)

        survivors = [i for i in cluster.node_ids if i not in down]
        for writer in survivors:
            retry(clients[writer].put, "during", "three")
            for reader in survivors:
                assert get_value(clients[reader], "before") == b"all five"
                assert get_value(clients[reader], "during") == b"three"

        for node_id in down:
            cluster.restart(node_id)
        cluster.wait_settled()
        for node_id in down:
            assert get_value(clients[node_id], "during") == b"three"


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


def test_leadership_transfer_causes_no_client_errors(cluster: LocalCluster) -> None:
    """Covers both kvclient, which retries writes, and plain gRPC clients, which never do."""
    moves = 6
    stop = threading.Event()

    def put_until_stopped(endpoint: str) -> int:
        count = 0
        with grpc.insecure_channel(endpoint) as channel:
            while not stop.is_set():
                call_rpc(channel, "KV/Put", rpc.PutRequest(key=endpoint.encode(), value=b"%d" % count))
                count += 1
        return count

    with (
        WriteLoad(cluster, writers_per_node=8, timeout_s=WAIT_S) as load,
        ThreadPoolExecutor() as pool,
        connect(cluster) as client,
    ):
        writers = [pool.submit(put_until_stopped, endpoint) for endpoint in cluster.endpoints]
        try:
            for _ in range(moves):
                leader = cluster.wait_settled()
                successor = leader % len(cluster.node_ids) + 1
                client.maintenance.move_leader(successor)
                assert cluster.wait_settled() == successor
                load.wait_for_progress()
        finally:
            stop.set()
        assert all(writer.result() > moves for writer in writers)
    assert not load.errors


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
        assert [kv.value for kv in client.get_prefix("key/")] == [b"1"] * TEST_KEY_COUNT


def test_client_skips_dead_endpoint(cluster: LocalCluster) -> None:
    cluster.kill(1)

    with connect(cluster) as client:
        retry(client.put, "key", "value")
        assert get_value(client, "key") == b"value"
    with Client(cluster.endpoint(1), timeout=1.0) as client, pytest.raises(Unavailable):
        client.put("key", "value")


# Revision mode compacts only after the history has grown by 1,000 revisions.
@pytest.mark.parametrize(("mode", "retention", "writes"), [("periodic", "200ms", 2), ("revision", "5", 1006)])
async def test_auto_compaction(tmp_path: Path, mode: str, retention: str, writes: int) -> None:
    async def read_forever(revision: int) -> None:
        while True:
            await client.get("key", revision=revision)

    flags = ("--auto-compaction-mode", mode, "--auto-compaction-retention", retention)
    with run_cluster(tmp_path / "cluster", nodes=1, flags=flags) as cluster:
        async with AsyncClient(cluster.endpoints, timeout=WAIT_S) as client:
            results = await asyncio.gather(*(client.put("key", str(number)) for number in range(writes)))
            with pytest.raises(Compacted):
                await asyncio.wait_for(read_forever(results[0].revision), WAIT_S)
            newest = await client.get("key", revision=results[-1].revision)
            assert newest is not None
            assert newest.value == b"%d" % (writes - 1)
