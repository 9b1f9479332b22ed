"""The pytest fixtures, used the way another project would use them."""

import subprocess
import sys
import threading

import pytest
from kvclient import Client

from kvstore.testing.cluster import InProcessCluster

pytest_plugins = "pytester"


def test_write_survives_leader_crash(kv_cluster: InProcessCluster, kv_client: Client) -> None:
    kv_client.put("greeting", "hello")
    kv_cluster.kill(kv_cluster.leader())
    kv_cluster.leader()
    entry = kv_client.get("greeting", timeout=30)
    assert entry is not None
    assert entry.value == b"hello"


@pytest.mark.kv_cluster(nodes=5)
def test_marker_sets_cluster_size(kv_cluster: InProcessCluster, kv_client: Client) -> None:
    assert kv_cluster.node_ids == (1, 2, 3, 4, 5)
    assert kv_client.endpoints == tuple(kv_cluster.endpoints)
    assert len(kv_client.members()) == 5


@pytest.mark.parametrize("number", [1, 2])
@pytest.mark.kv_cluster(nodes=1)
def test_each_test_gets_fresh_cluster(kv_client: Client, number: int) -> None:
    assert kv_client.compare_and_swap("number", None, str(number))


def test_data_is_under_tmp_path(kv_cluster: InProcessCluster, tmp_path) -> None:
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
        def test_it_fails(kv_cluster, kv_client):
            kv_cluster.partition(1, 2, 3)
            kv_cluster.kill(1)
            assert kv_client.endpoints == ()
        """
    )
    result = pytester.runpytest_inprocess("-p", "no:cacheprovider")
    result.assert_outcomes(failed=1)
    assert not any(thread.name == "in-process cluster" for thread in threading.enumerate())
