"""Real nodes: every one serves everything, and what a majority can do goes on whatever befalls the others."""

import threading
import time
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import grpc
import pytest
from kvclient import Client, DeadlineExceeded, NoLeader, Unavailable, UnknownOutcome
from kvproto.etcd import rpc_pb2 as rpc

from kvstore.devcluster.cluster import Health, LocalCluster
from kvstore.devcluster.state import wait_until
from tests.e2e.clusters import (
    STABLE_LEADER,
    WAIT_S,
    FULL_LOG,
    clients_of,
    retry,
    leader_of,
    run_cluster,
    status_of,
    statuses,
)
from tests.e2e.load import WriteLoad
from tests.e2e.verify import check_cluster

pytestmark = pytest.mark.e2e


Clients = Mapping[int, Client]


@pytest.fixture
def stable_cluster(tmp_path: Path) -> Iterator[LocalCluster]:
    """Three nodes of this test's own, whose leader changes only where the story wants it."""
    with run_cluster(tmp_path / "cluster", flags=(*FULL_LOG, *STABLE_LEADER)) as cluster:
        yield cluster


def get_value(client: Client, key: str, *, serializable: bool = False) -> bytes | None:
    found = client.get(key, serializable=serializable)
    return None if found is None else found.value


def test_what_is_put_through_any_node_is_read_at_once_through_all_of_them(clients: Clients) -> None:
    """Each read begins after the write was acknowledged, so each must see it (L7)."""
    revisions = []
    for round_ in range(3):
        for number, writer in clients.items():
            written = f"{round_} through {number}"
            revisions.append(writer.put("key", written).revision)
            for reader in clients.values():
                assert get_value(reader, "key") == written.encode()

    assert revisions == sorted(set(revisions)), "every write has a revision of its own, in the order of the writes"


def test_five_nodes_serve_everything_with_two_of_them_down(tmp_path: Path) -> None:
    with run_cluster(tmp_path / "cluster", nodes=5) as cluster, clients_of(cluster) as clients:
        clients[1].put("before", "all five")
        down = [leader_of(cluster)]
        down.append(next(i for i in cluster.node_ids if i not in down))
        for node_id in down:
            cluster.kill(node_id)

        survivors = [i for i in cluster.node_ids if i not in down]
        for writer in survivors:
            retry(lambda w=writer: clients[w].put("during", "three"))  # type: ignore[misc]
            for reader in survivors:
                assert get_value(clients[reader], "before") == b"all five"
                assert get_value(clients[reader], "during") == b"three"

        for node_id in down:
            cluster.restart(node_id)
        cluster.wait_serving(timeout_s=WAIT_S)
        for node_id in down:
            assert get_value(clients[node_id], "during") == b"three", "it has caught up with what it missed"


def test_a_cluster_that_was_stopped_goes_on_where_it_was(cluster: LocalCluster, clients: Clients) -> None:
    """All data, revisions and ballots survive a stop of all nodes, in every order of their return."""
    last = [client.put(f"key {number}", f"value {number}").revision for number, client in clients.items()][-1]
    rounds = {node_id: status.raftTerm for node_id, status in statuses(cluster).items()}

    assert cluster.stop() == (), "all of them stop in time"
    cluster.start()
    cluster.wait_serving(timeout_s=WAIT_S)

    for client in clients.values():
        for number in clients:
            assert get_value(client, f"key {number}") == f"value {number}".encode()
    for node_id, status in statuses(cluster).items():
        assert status.raftTerm >= rounds[node_id], "the promised ballot never falls"
    assert clients[1].put("after", "the stop").revision == last + 1


@pytest.mark.slow
@pytest.mark.parametrize("remaining", ["leader", "follower"])
def test_with_two_of_three_down_writes_fail_clearly_and_old_state_is_readable(
    cluster: LocalCluster, clients: Clients, remaining: str
) -> None:
    clients[1].put("key", "old")
    leader = leader_of(cluster)
    followers = [i for i in cluster.node_ids if i != leader]
    survivor = leader if remaining == "leader" else followers[0]
    assert wait_until(lambda: get_value(clients[survivor], "key", serializable=True) == b"old", timeout_s=WAIT_S)
    down = [i for i in cluster.node_ids if i != survivor]
    for node_id in down:
        cluster.kill(node_id)

    client, timeout_s = clients[survivor], 2.0
    started_at = time.monotonic()
    with pytest.raises((UnknownOutcome, NoLeader)) as caught:
        client.put("key", "new", timeout=timeout_s)
    assert time.monotonic() - started_at < WAIT_S, "the call's own deadline holds, not the client's"
    assert str(caught.value).startswith(cluster.endpoint(survivor))

    # Without a quorum for an election timeout even a leader knows of no leader, and says so at once.
    assert wait_until(lambda: cluster.health(survivor) is Health.NOT_SERVING, timeout_s=WAIT_S)
    with pytest.raises(NoLeader, match="etcdserver: no leader"):
        client.put("key", "newer", timeout=timeout_s)
    with pytest.raises((NoLeader, DeadlineExceeded)):
        client.get("key", timeout=timeout_s)
    assert get_value(client, "key", serializable=True) == b"old"

    cluster.restart(down[0])
    cluster.wait_serving(survivor, down[0], timeout_s=WAIT_S)
    assert get_value(client, "key") in {b"old", b"new"}, "only the write of unknown outcome may have been done"
    client.put("key", "newest")
    assert get_value(clients[down[0]], "key") == b"newest"


@pytest.mark.slow
def test_a_node_that_is_told_to_stop_hands_over_and_no_write_is_lost_or_left_in_doubt(
    stable_cluster: LocalCluster,
) -> None:
    """SIGTERM under load, each node in its turn, the leader first: exit 0, and another leader is there at once."""
    cluster = stable_cluster
    endpoints = {node_id: cluster.endpoint(node_id) for node_id in cluster.node_ids}
    leader = leader_of(cluster)
    with WriteLoad(endpoints, writers_per_node=8, timeout_s=WAIT_S) as load:
        for node_id in [leader, *(i for i in cluster.node_ids if i != leader)]:
            _await_writes(load, 200)
            cluster.terminate(node_id, timeout_s=WAIT_S)
            assert cluster.exit_code(node_id) == 0
            if node_id == leader:
                assert "handing leadership over to node" in cluster.log_path(node_id).read_text()
                assert leader_of(cluster) != leader
            _await_writes(load, 200)
            cluster.restart(node_id)
            cluster.wait_serving(node_id, timeout_s=WAIT_S)
            load.reconnect(node_id)
        _await_writes(load, 200)

    assert not load.errors, "requests in flight end before a node does"
    check_cluster(cluster, load.writes)


def test_leadership_that_moves_costs_nobody_an_error(stable_cluster: LocalCluster) -> None:
    """Neither clients of sessions nor those that make one call after the other at a node, and never try again."""
    moves = 6
    stop = threading.Event()

    def put_until_stopped(endpoint: str) -> int:
        count = 0
        with grpc.insecure_channel(endpoint) as channel:
            put = channel.unary_unary("/etcdserverpb.KV/Put", rpc.PutRequest.SerializeToString, None)
            while not stop.is_set():
                put(rpc.PutRequest(key=endpoint.encode(), value=b"%d" % count), timeout=WAIT_S)
                count += 1
        return count

    cluster = stable_cluster
    endpoints = {node_id: cluster.endpoint(node_id) for node_id in cluster.node_ids}
    with (
        WriteLoad(endpoints, writers_per_node=8, timeout_s=WAIT_S) as load,
        ThreadPoolExecutor() as pool,
        Client(",".join(cluster.endpoints), timeout=WAIT_S) as client,
    ):
        writers = [pool.submit(put_until_stopped, endpoint) for endpoint in cluster.endpoints]
        try:
            for _ in range(moves):
                leader = leader_of(cluster)
                successor = leader % len(cluster.node_ids) + 1
                client.maintenance.move_leader(successor)
                assert leader_of(cluster) == successor
                _await_writes(load, 200)
        finally:
            stop.set()
        assert all(writer.result() > moves for writer in writers)
    assert not load.errors


def _await_writes(load: WriteLoad, more: int) -> None:
    wanted = load.acknowledged + more
    assert wait_until(lambda: load.acknowledged >= wanted, timeout_s=WAIT_S), "writes are acknowledged no more"


@pytest.mark.slow
def test_a_follower_that_was_paused_catches_up_and_disturbs_nobody(tmp_path: Path) -> None:
    """It comes back believing that no time has passed, or that the leader is dead: it asks before it raises a round."""
    flags = ("--election-timeout-ms", "2000")
    with run_cluster(tmp_path / "cluster", flags=flags) as cluster, clients_of(cluster) as clients:
        leader = leader_of(cluster)
        follower = next(i for i in cluster.node_ids if i != leader)
        before = status_of(cluster, leader)

        cluster.pause(follower)
        for number in range(50):
            clients[leader].put(f"key {number}", "written without it")
        time.sleep(4.5)  # more than two election timeouts: this story is about their passing
        cluster.resume(follower)

        for number in range(50):
            assert get_value(clients[follower], f"key {number}") == b"written without it"
        after = status_of(cluster, leader)
        assert (after.leader, after.raftTerm) == (leader, before.raftTerm), "the leader and its ballot stay"


def test_a_killed_leader_is_replaced_and_comes_back_as_a_follower_with_all_that_it_missed(
    cluster: LocalCluster, clients: Clients
) -> None:
    leader = leader_of(cluster)
    survivors = [i for i in cluster.node_ids if i != leader]

    cluster.kill(leader)
    with Client([cluster.endpoint(i) for i in survivors], timeout=WAIT_S) as client:
        for number in range(50):
            client.put(f"key {number}", "without it")
    cluster.restart(leader)
    cluster.wait_serving(leader, timeout_s=WAIT_S)

    assert leader_of(cluster) in survivors
    for number in range(50):
        assert get_value(clients[leader], f"key {number}") == b"without it"


def test_a_client_that_knows_all_nodes_hardly_notices_that_one_is_down(cluster: LocalCluster) -> None:
    """No endpoint, no write: certain, so the client tries the next one by itself."""
    cluster.kill(1)

    with Client(cluster.endpoints, timeout=WAIT_S) as client:
        retry(lambda: client.put("key", "value"))
        assert get_value(client, "key") == b"value"
    with Client(cluster.endpoint(1), timeout=1.0) as client, pytest.raises(Unavailable):
        client.put("key", "value")
