"""The pytest fixtures, used the way another project would use them."""

import subprocess
import sys
from pathlib import Path

import psutil
import pytest
from kvclient import Client

from kvstore.devcluster.cluster import LocalCluster
from kvstore.testing.cluster import ClusterError, NodeFailed, ProcessCluster
from tests.waiting import block_until

pytest_plugins = "pytester"


@pytest.fixture(scope="session")
def kv_cluster_class() -> type:
    """Restore the default, which the suite's conftest.py overrides."""
    return ProcessCluster


@pytest.mark.slow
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


@pytest.mark.kv_cluster(nodes=2)
def test_marker_sets_cluster_size(kv_cluster: ProcessCluster, kv_client: Client) -> None:
    assert kv_cluster.node_ids == (1, 2)
    assert kv_client.endpoints == tuple(kv_cluster.endpoints)
    assert len(kv_client.members()) == 2


@pytest.mark.parametrize("number", [1, 2])
@pytest.mark.kv_cluster(nodes=1)
def test_each_test_gets_fresh_cluster(kv_client: Client, number: int) -> None:
    assert kv_client.compare_and_swap("number", None, str(number))


@pytest.mark.kv_cluster(nodes=1)
def test_data_is_under_tmp_path(kv_cluster: ProcessCluster, tmp_path) -> None:
    assert kv_cluster.data_dir.is_relative_to(tmp_path)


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


def test_invalid_marker_is_rejected(pytester: pytest.Pytester) -> None:
    pytester.makepyfile(
        """
        import pytest

        @pytest.mark.kv_cluster(5)
        def test_positional(kv_cluster): ...

        @pytest.mark.kv_cluster(node=5)
        def test_misspelt(kv_cluster): ...

        @pytest.mark.kv_cluster(nodes=17)
        def test_too_many(kv_cluster): ...
        """
    )
    result = pytester.runpytest_inprocess("-p", "no:cacheprovider")
    result.assert_outcomes(errors=3)
    result.stdout.fnmatch_lines(["*write @pytest.mark.kv_cluster(nodes=5)*"])
    result.stdout.fnmatch_lines(["*from 1 to 9 nodes, not 17*"])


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


def test_node_that_cannot_start_raises_node_failed() -> None:
    cluster = ProcessCluster(nodes=1, heartbeat_ms=0)
    with pytest.raises(NodeFailed, match=r"(?s)node 1 exited with code 2.*--heartbeat-ms \(0\)"):
        cluster.start()
    assert not cluster.data_dir.exists()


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
