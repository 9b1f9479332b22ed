"""The pytest fixtures, used the way another project would use them."""

import subprocess
import sys
import time
from pathlib import Path

import psutil
import pytest
from kvclient import Client, InvalidArgument, Put

from kvstore.testing.cluster import ClusterError, NodeFailed, ProcessCluster
from kvstore.testing.devcluster.cluster import LocalCluster
from tests.waiting import block_until

pytest_plugins = "pytester"


@pytest.fixture(scope="session")
def kv_cluster_class() -> type:
    """Restore the default, which the suite's conftest.py overrides."""
    return ProcessCluster


@pytest.mark.long
@pytest.mark.kv_cluster(election_timeout_ms=1000)
def test_write_survives_partition_and_crash(kv_cluster: ProcessCluster, kv_client: Client) -> None:
    kv_client.put("greeting", "hello", timeout=30)
    first = kv_cluster.leader()
    kv_cluster.partition(first, set(kv_cluster.node_ids) - {first})
    second = kv_cluster.leader()
    assert second != first
    kv_cluster.kill(second)
    with pytest.raises(ClusterError, match="no node leads"):
        kv_cluster.leader(timeout_s=0.3)
    kv_cluster.heal()
    assert kv_cluster.leader() != second
    entry = kv_client.get("greeting", timeout=30)
    assert entry is not None
    assert entry.value == b"hello"


@pytest.mark.long
@pytest.mark.kv_cluster(nodes=2, max_txn_ops=1)
def test_marker_sets_size_and_settings(kv_cluster: ProcessCluster, kv_client: Client, tmp_path: Path) -> None:
    assert kv_cluster.node_ids == (1, 2)
    assert kv_cluster.data_dir.is_relative_to(tmp_path), "so that each test gets a fresh cluster"
    assert kv_client.endpoints == tuple(kv_cluster.endpoints)
    assert [member.name for member in kv_client.members(serializable=True)] == ["node1", "node2"]
    with pytest.raises(InvalidArgument, match="too many operations"):
        kv_client.txn().then(Put("a", ""), Put("b", "")).commit()


@pytest.mark.long
def test_stall_causes_no_election_and_a_kill_needs_no_timeout(tmp_path: Path) -> None:
    with ProcessCluster(tmp_path / "default") as cluster:
        leader = cluster.leader()
        cluster.pause(leader)
        time.sleep(1.5)
        cluster.resume(leader)
        assert cluster.wait_settled() == leader
    with ProcessCluster(tmp_path / "patient", election_timeout_ms=3_600_000) as cluster:
        cluster.kill(leader := cluster.leader())
        assert cluster.wait_settled() != leader


@pytest.mark.slow
def test_unused_plugin_imports_nothing_heavy(pytester: pytest.Pytester) -> None:
    pytester.makepyfile(
        """
        import sys

        def test_nothing_is_imported():
            assert "kvstore.testing.plugin" in sys.modules
            heavy = ("grpc", "kvclient", "kvproto", "sqlite_utils", "asyncio", "kvstore.server", "kvstore.paxos")
            assert [name for name in heavy if name in sys.modules] == []
        """
    )
    result = subprocess.run(
        [sys.executable, "-m", "pytest", "-q", "-W", "error", "--strict-markers", "-p", "no:cacheprovider"],
        cwd=pytester.path,
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )
    assert result.returncode == 0, result.stdout + result.stderr


@pytest.mark.slow
def test_invalid_marker_is_rejected(pytester: pytest.Pytester) -> None:
    pytester.makepyfile(
        """
        import pytest

        @pytest.mark.kv_cluster(5)
        def test_positional(kv_cluster): ...

        @pytest.mark.kv_cluster(nodes="5")
        def test_not_a_number(kv_cluster): ...

        @pytest.mark.kv_cluster(nodes=17)
        def test_too_many(kv_cluster): ...
        """
    )
    result = pytester.runpytest_inprocess("-p", "no:cacheprovider")
    result.assert_outcomes(errors=3)
    result.stdout.fnmatch_lines(["*write @pytest.mark.kv_cluster(nodes=5)*"])
    result.stdout.fnmatch_lines(["*from 1 to 9 nodes, not 17*"])


@pytest.mark.slow
def test_failing_test_stops_its_cluster(pytester: pytest.Pytester) -> None:
    pytester.makepyfile(
        """
        import pytest

        @pytest.mark.kv_cluster(nodes=1)
        def test_it_fails(kv_cluster, kv_client):
            kv_cluster.pause(1)
            assert kv_client.endpoints == ()
        """
    )
    children = set(psutil.Process().children())
    pytester.runpytest_inprocess("-p", "no:cacheprovider").assert_outcomes(failed=1)
    assert set(psutil.Process().children()) <= children


@pytest.mark.slow
def test_misspelt_setting_raises_node_failed() -> None:
    cluster = ProcessCluster(nodes=1, node=5)
    with pytest.raises(NodeFailed, match=r"(?s)node 1 exited with code 2.*--node"):
        cluster.start()
    assert not cluster.data_dir.exists()


@pytest.mark.slow
def test_nodes_end_with_a_killed_test_process(tmp_path: Path) -> None:
    program = f"""
import os, pathlib
from kvstore.testing.cluster import ProcessCluster
cluster = ProcessCluster(pathlib.Path({str(tmp_path)!r}), nodes=1)
cluster.start()
os.kill(os.getpid(), 9)
"""
    assert subprocess.run([sys.executable, "-c", program], check=False).returncode == -9
    cluster = LocalCluster.attach(tmp_path)
    block_until(lambda: not cluster.is_alive(1))
