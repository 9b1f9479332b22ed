"""Lifecycle, crashes and partitions of `InProcessCluster`."""

import asyncio
import socket
import sqlite3
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import psutil
import pytest
from kvclient import AsyncClient, Client, KvError

from kvstore.net.ports import is_free
from kvstore.paxos.types import NodeId
from kvstore.storage import SqliteAcceptorLog
from kvstore.storage.errors import DirectoryLocked
from kvstore.testing.cluster import ClusterError, NodeFailed
from tests.e2e.clusters import get_value, retry
from tests.virtual.threaded import InProcessCluster
from tests.waiting import WAIT_S, block_until


@pytest.fixture
def cluster() -> Iterator[InProcessCluster]:
    with InProcessCluster() as cluster:
        yield cluster


def client_of(cluster: InProcessCluster, *node_ids: int, timeout: float = WAIT_S) -> Client:
    """Connect to all nodes, or only to `node_ids`.

    In the latter case pipelining is turned off, because a client that pipelines its requests reconnects to the leader.
    """
    endpoints = [cluster.endpoint(i) for i in node_ids or cluster.node_ids]
    return Client(endpoints, timeout=timeout, pipelined=not node_ids)


def open_files() -> set[object]:
    """Return the regular files and sockets that this process has open."""
    process = psutil.Process()
    return {file.path for file in process.open_files()} | {(s.fd, s.laddr) for s in process.net_connections("all")}


# Lifecycle


def test_writes_are_visible_on_every_node(cluster: InProcessCluster) -> None:
    for node_id in cluster.node_ids:
        with client_of(cluster, node_id) as client:
            client.put(f"through {node_id}", str(node_id))
    for node_id in cluster.node_ids:
        with client_of(cluster, node_id) as client:
            assert [kv.value for kv in client.get_prefix("through")] == [b"1", b"2", b"3"]
            assert {member.member_id for member in client.members()} == {1, 2, 3}
    assert cluster.endpoints == [cluster.endpoint(node_id) for node_id in cluster.node_ids]


def test_starting_a_cluster_takes_little_cpu_time() -> None:
    start_time = time.process_time()
    with InProcessCluster():
        assert time.process_time() - start_time < 3.0


def test_stop_releases_all_resources() -> None:
    cluster = InProcessCluster()
    threads, descriptors = set(threading.enumerate()), open_files()
    with cluster:
        addresses, scratch = cluster.endpoints, cluster.data_dir
        cluster.kill(1)
        cluster.restart(1)
        cluster.kill(2)
    assert set(threading.enumerate()) <= threads
    block_until(lambda: open_files() <= descriptors)  # gRPC closes its sockets in threads that Python does not see
    assert all(is_free(address) for address in addresses)
    assert not scratch.exists()


def test_failed_start_releases_resources(tmp_path: Path) -> None:
    cluster = InProcessCluster(tmp_path / "cluster")
    host, port = cluster.endpoint(3).split(":")
    with socket.create_server((host, int(port))), pytest.raises(ClusterError, match=f"cannot use {host}:{port}"):
        cluster.start()
    assert not any(thread.name == "in-process cluster" for thread in threading.enumerate())
    with pytest.raises(ClusterError, match="is not running"):
        cluster.kill(1)


def test_explicit_directory_keeps_data(tmp_path: Path) -> None:
    cluster = InProcessCluster(tmp_path / "cluster")
    with cluster, client_of(cluster) as client:
        client.put("key", "value")
    with cluster, client_of(cluster) as client:
        assert get_value(client, "key") == b"value"
    with pytest.raises(ClusterError, match="is not empty"):
        InProcessCluster(tmp_path / "cluster").start()
    assert (tmp_path / "cluster" / "1").is_dir()


def test_multiple_event_loops_log_no_errors(caplog: pytest.LogCaptureFixture) -> None:
    async def write(endpoints: list[str]) -> None:
        async with AsyncClient(endpoints, timeout=WAIT_S) as client:
            for number in range(50):
                await client.put("key", str(number))

    with InProcessCluster() as one, InProcessCluster(nodes=1) as other:
        asyncio.run(write(one.endpoints))
        asyncio.run(write(other.endpoints))
    assert not [record for record in caplog.records if record.name == "asyncio"]


def test_crash_with_open_streams_leaks_no_tasks(caplog: pytest.LogCaptureFixture) -> None:
    with InProcessCluster() as cluster, client_of(cluster) as client:
        client.put("key", "value")
        cluster.kill(cluster.leader())
        retry(client.put, "key", "another")
        cluster.stop()
    assert not [record for record in caplog.records if record.name == "asyncio"]


# Crashes


def test_acknowledged_write_survives_leader_crash(cluster: InProcessCluster) -> None:
    with client_of(cluster) as client:
        client.put("key", "before")
        first = cluster.leader()
        cluster.kill(first)
        assert not cluster.is_alive(first)
        second = cluster.leader()
        assert second != first
        assert get_value(client, "key") == b"before"
        retry(client.put, "key", "after")
        cluster.restart(first)
        cluster.wait_settled(first)
    with client_of(cluster, first) as client:
        assert get_value(client, "key") == b"after"


def test_killed_node_is_unreachable_until_restart(cluster: InProcessCluster) -> None:
    victim = min(set(cluster.node_ids) - {cluster.leader()})
    with client_of(cluster, victim) as client:
        client.put("key", "value")
        cluster.kill(victim)
        assert is_free(cluster.endpoint(victim))
        with pytest.raises(KvError):
            client.get("key", timeout=0.5)
        cluster.restart(victim)
        block_until(lambda: get_value(client, "key", serializable=True) == b"value")  # after log replay


def test_kill_releases_log_lock(cluster: InProcessCluster) -> None:
    with client_of(cluster) as client:
        for number in range(20):
            client.put("key", str(number))
    directory = cluster.data_dir / "1"
    with pytest.raises(DirectoryLocked):
        SqliteAcceptorLog.open(directory, node_id=NodeId(1))
    cluster.kill(1)
    log = SqliteAcceptorLog.open(directory, node_id=NodeId(1))
    try:
        assert log.identity.incarnation == 2
        assert log.sequence > 0  # the log has records
    finally:
        log.close()


def test_data_survives_crash_of_all_nodes(cluster: InProcessCluster) -> None:
    with client_of(cluster) as client:
        client.put("key", "value")
        for node_id in cluster.node_ids:
            cluster.kill(node_id)
        for node_id in cluster.node_ids:
            cluster.restart(node_id)
        cluster.wait_settled()
        assert get_value(client, "key") == b"value"


def test_pending_write_fails_when_node_crashes(cluster: InProcessCluster) -> None:
    leader = cluster.leader()
    cluster.partition(leader, set(cluster.node_ids) - {leader})
    with ThreadPoolExecutor(1) as pool, client_of(cluster, leader, timeout=2.0) as client:
        write = pool.submit(client.put, "key", "value")
        cluster.kill(leader)
        assert isinstance(write.exception(WAIT_S), KvError)


def test_writes_apply_once_across_failover(cluster: InProcessCluster) -> None:
    with client_of(cluster) as client:
        client.put("counter", "0")
        cluster.kill(cluster.leader())
        for number in range(20):
            assert client.compare_and_swap("counter", str(number), str(number + 1))
        assert get_value(client, "counter") == b"20"


def test_restart_of_running_leader(cluster: InProcessCluster) -> None:
    leader = cluster.leader()
    cluster.restart(leader)
    cluster.wait_settled()
    assert cluster.is_alive(leader)
    with client_of(cluster) as client:
        retry(client.put, "key", "value")


def test_leader_requires_quorum(cluster: InProcessCluster) -> None:
    cluster.kill(1)
    cluster.kill(2)
    with pytest.raises(ClusterError, match=r"no node leads a majority after 0\.3 s"):
        cluster.leader(timeout_s=0.3)
    cluster.restart(1)
    assert cluster.leader() in {1, 3}


# Partitions


def test_isolated_leader_is_replaced_and_catches_up(cluster: InProcessCluster) -> None:
    old = cluster.leader()
    others = set(cluster.node_ids) - {old}
    cluster.partition({old}, others)
    new = cluster.leader()
    assert new in others
    with client_of(cluster, *others) as client:
        retry(client.put, "key", "value")
    with client_of(cluster, old) as client:
        with pytest.raises(KvError):
            client.get("key", timeout=0.5)
        assert get_value(client, "key", serializable=True) is None
        cluster.heal()
        assert get_value(client, "key") == b"value"


def test_minority_cannot_read_or_write() -> None:
    with InProcessCluster(nodes=5) as cluster:
        cluster.partition({1, 2}, {3, 4, 5})
        assert cluster.leader() in {3, 4, 5}
        with client_of(cluster, 1, 2) as client:
            with pytest.raises(KvError):
                client.put("key", "minority", timeout=0.5)
            with pytest.raises(KvError):
                client.get("key", timeout=0.5)
        with client_of(cluster, 3, 4, 5) as client:
            retry(client.put, "key", "majority")
        cluster.heal()
        with client_of(cluster, 1, 2) as client:
            assert get_value(client, "key") == b"majority"


def test_one_way_partition(cluster: InProcessCluster) -> None:
    leader = cluster.leader()
    follower = next(i for i in cluster.node_ids if i != leader)
    others = set(cluster.node_ids) - {follower}
    cluster.partition(others, follower, one_way=True)
    with client_of(cluster, *others) as client:
        retry(client.put, "key", "value")
    with client_of(cluster, follower) as client:
        assert get_value(client, "key", serializable=True) is None
        cluster.heal()
        assert get_value(client, "key") == b"value"


def test_partition_between_followers_is_harmless(cluster: InProcessCluster) -> None:
    one, other = sorted(set(cluster.node_ids) - {cluster.leader()})
    cluster.partition(one, other)
    for node_id in (one, other):
        with client_of(cluster, node_id) as client:
            retry(client.put, f"through {node_id}", "value")
            assert get_value(client, f"through {node_id}") == b"value"


def test_three_way_partition_has_no_leader(cluster: InProcessCluster) -> None:
    cluster.partition(1, 2, 3)
    with pytest.raises(ClusterError, match="no node leads a majority"):
        cluster.leader(timeout_s=0.3)
    cluster.heal()
    assert cluster.leader() in cluster.node_ids


def test_partition_survives_restart(cluster: InProcessCluster) -> None:
    cluster.partition(3, {1, 2})
    cluster.kill(3)
    cluster.restart(3)
    with pytest.raises(ClusterError, match=r"node 3 is not serving after 0\.5 s"):
        cluster.wait_settled(3, timeout_s=0.5)
    cluster.heal()
    cluster.wait_settled(3)


# Errors


def test_invalid_operations_raise(cluster: InProcessCluster) -> None:
    cluster.kill(1)
    for operation, message in (
        (lambda: cluster.kill(1), "node 1 is already dead"),
        (lambda: cluster.wait_settled(1), "node 1 is dead"),
        (lambda: cluster.kill(4), "there is no node 4: this cluster has nodes 1, 2, 3"),
        (lambda: cluster.partition(1), "at least two groups"),
        (lambda: cluster.partition(1, {1, 2}), "node 1 is in two groups"),
        (lambda: cluster.partition(1, 7), "there is no node 7"),
        (cluster.start, "already running"),
        (lambda: InProcessCluster(nodes=10), "from 1 to 9 nodes, not 10"),
        (InProcessCluster().heal, "is not running"),
    ):
        with pytest.raises(ClusterError, match=message):
            operation()


def test_fatal_node_error_raises_node_failed() -> None:
    cluster = InProcessCluster()
    cluster.start()
    try:
        victim = min(set(cluster.node_ids) - {cluster.leader()})
        cluster.kill(victim)
        with closing(sqlite3.connect(cluster.data_dir / str(victim) / "acceptor.db")) as log:
            log.execute(  # only for the put below, because the node may also log records while it restarts
                "CREATE TRIGGER broken BEFORE INSERT ON records WHEN instr(NEW.value, CAST('fatal' AS BLOB)) "
                "BEGIN SELECT RAISE(FAIL, 'injected fault'); END"
            )
        cluster.restart(victim)
        with client_of(cluster, *(i for i in cluster.node_ids if i != victim)) as client:
            retry(client.put, "key", "fatal")
        block_until(lambda: not cluster.is_alive(victim))
        with pytest.raises(NodeFailed, match=f"node {victim} failed: .*injected fault"):
            cluster.leader()
        block_until(lambda: is_free(cluster.endpoint(victim)))
        assert not cluster.is_alive(victim)
    finally:
        with pytest.raises(NodeFailed):
            cluster.stop()
    cluster.stop()
