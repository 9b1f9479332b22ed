"""The lifecycle, faults and waits that all test clusters share, tried on the kind that starts fastest."""

import socket
import sqlite3
import threading
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import psutil
import pytest
from kvclient import Client

from kvstore.acceptor_log import SqliteAcceptorLog
from kvstore.acceptor_log.errors import DirectoryLocked
from kvstore.net.ports import is_free
from kvstore.paxos.types import NodeId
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
    return Client(endpoints, timeout=timeout, exactly_once=not node_ids)


def open_files() -> set[object]:
    """Return the regular files and sockets that this process has open."""
    process = psutil.Process()
    return {file.path for file in process.open_files()} | {(s.fd, s.laddr) for s in process.net_connections("all")}


# Lifecycle


@pytest.mark.slow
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


@pytest.mark.slow
def test_explicit_directory_keeps_data(tmp_path: Path) -> None:
    cluster = InProcessCluster(tmp_path / "cluster", nodes=1)
    with cluster, client_of(cluster) as client:
        client.put("key", "value")
    with cluster, client_of(cluster) as client:
        assert get_value(client, "key") == b"value"
    with pytest.raises(ClusterError, match="is not empty"):
        InProcessCluster(tmp_path / "cluster").start()
    assert (tmp_path / "cluster" / "1").is_dir()


# Crashes


def test_acknowledged_write_survives_leader_crash(cluster: InProcessCluster, caplog: pytest.LogCaptureFixture) -> None:
    with client_of(cluster) as client:
        client.put("counter", "0")
        first = cluster.leader()
        cluster.kill(first)
        assert not cluster.is_alive(first)
        assert is_free(cluster.endpoint(first))
        for number in range(5):  # each is applied once, although the first is sent during the election
            assert client.compare_and_swap("counter", str(number), str(number + 1))
        second = cluster.wait_settled()
        assert second != first
        cluster.restart(first)
        cluster.restart(second)  # which is running, and leads
        cluster.wait_settled()
        for node_id in cluster.node_ids:
            with client_of(cluster, node_id) as reader:
                assert get_value(reader, "counter", serializable=True) == b"5"
        cluster.stop()
    assert not [record for record in caplog.records if record.name == "asyncio"], "open streams have leaked tasks"


def test_kill_releases_log_lock() -> None:
    with InProcessCluster(nodes=1) as cluster:
        with pytest.raises(DirectoryLocked):
            SqliteAcceptorLog.open(cluster.node_dir(1), node_id=NodeId(1))
        cluster.kill(1)
        with closing(SqliteAcceptorLog.open(cluster.node_dir(1), node_id=NodeId(1))) as log:
            assert log.identity.incarnation == 2
            assert log.sequence > 0  # the log has records


@pytest.mark.slow
def test_leader_requires_quorum(cluster: InProcessCluster) -> None:
    def check_no_leader() -> None:
        with pytest.raises(ClusterError, match=r"no node leads a majority after 0\.1 s"):
            cluster.leader(timeout_s=0.1)

    cluster.partition(1, 2, 3)
    check_no_leader()
    cluster.heal()
    cluster.wait_settled()
    cluster.kill(1)
    cluster.kill(2)
    check_no_leader()
    cluster.restart(1)
    assert cluster.leader() in {1, 3}


@pytest.mark.slow
def test_partition_survives_restart(cluster: InProcessCluster) -> None:
    cluster.partition(3, {1, 2})
    cluster.kill(3)
    cluster.restart(3)
    assert cluster.wait_settled(1, 2) in {1, 2}
    with pytest.raises(ClusterError, match=r"node 3 is not serving after 0\.1 s"):
        cluster.wait_settled(timeout_s=0.1)
    cluster.heal()
    cluster.wait_settled()


# Errors


@pytest.mark.slow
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


@pytest.mark.slow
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
