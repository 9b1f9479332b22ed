"""Node 3 is restored from an old copy, and decides slots with node 2 that it had decided otherwise with node 1."""

import shutil
import sqlite3
from contextlib import closing, suppress
from pathlib import Path

import grpc
import pytest
from kvproto.etcd.rpc_pb2 import RangeRequest

from kvstore.testing.devcluster.cluster import LocalCluster
from tests.e2e.clusters import (
    PROMOTED_TO_VOTER,
    call_rpc,
    connect,
    get_value,
    kv_admin,
    read_output,
    retry,
    wait_for_output,
)
from tests.http_client import fetch_status_and_body
from tests.waiting import block_until

pytestmark = [pytest.mark.e2e, pytest.mark.slow]


def put(cluster: LocalCluster, value: str, *, seen_by: tuple[int, ...], times: int = 1) -> None:
    for node_id in seen_by:
        with connect(cluster, node_id, exactly_once=False) as client:
            for _ in range(times if node_id == seen_by[0] else 0):
                retry(client.put, "key", value)
            assert retry(get_value, client, "key") == value.encode()


def fork(cluster: LocalCluster, copy: Path) -> None:
    put(cluster, "shared", seen_by=(1, 2, 3))
    cluster.terminate(2)
    cluster.terminate(3)
    shutil.copytree(cluster.node_dir(3), copy)
    cluster.restart(3)
    put(cluster, "old", seen_by=(1, 3), times=20)
    cluster.terminate(1)
    cluster.terminate(3)
    shutil.rmtree(cluster.node_dir(3))
    shutil.copytree(copy, cluster.node_dir(3))
    cluster.restart(2)
    cluster.restart(3)
    put(cluster, "new", seen_by=(2, 3))


def restart_and_expect_no_service(cluster: LocalCluster, reason: str) -> None:
    """Start node 1, and keep reading from it until `/readyz` gives the reason."""

    def has_reason() -> bool:
        for serializable in (False, True):
            with grpc.insecure_channel(cluster.endpoint(1)) as channel, suppress(grpc.RpcError):
                request = RangeRequest(key=b"key", serializable=serializable)
                pytest.fail(f"node 1 served {call_rpc(channel, 'KV/Range', request, timeout_s=0.5)}")
        response = fetch_status_and_body(f"http://{cluster.endpoint(1)}/readyz")
        return response.startswith("503") and reason in response

    cluster.restart(1)
    block_until(has_reason)


def test_diverged_node_serves_nothing_says_why_and_keeps_its_files(cluster: LocalCluster, tmp_path: Path) -> None:
    fork(cluster, tmp_path / "copy")
    restart_and_expect_no_service(cluster, "has diverged from that of nodes 2, 3")
    wait_for_output(cluster, 1, "kv-admin rebuild --log")
    url = f"http://{cluster.endpoint(1)}"
    block_until(lambda: "keeps its files" in fetch_status_and_body(f"{url}/v3/kv/range", '{"key": "YQ=="}'))
    assert fetch_status_and_body(f"{url}/ui").startswith("200")
    put(cluster, "newer", seen_by=(2, 3))
    assert "old copy: node" not in read_output(cluster, 3)  # node 1 must not make it discard its log

    cluster.terminate(1)
    files = {path.name: path.read_bytes() for path in cluster.node_dir(1).iterdir() if path.suffix == ".db"}
    restart_and_expect_no_service(cluster, "keeps its files")
    cluster.terminate(1)
    assert {name: (cluster.node_dir(1) / name).read_bytes() for name in files} == files

    kv_admin("force-new-cluster", cluster.node_dir(1), "--to-backup", tmp_path / "lost.db")
    kv_admin("restore", tmp_path / "lost.db", "--data-dir", tmp_path / "lost")
    with closing(sqlite3.connect(tmp_path / "lost" / "state.db")) as connection:
        assert connection.execute("SELECT key, value FROM current_keys").fetchall() == [("key", "old")]
    kv_admin("rebuild", "--log", cluster.node_dir(1))
    cluster.restart(1)
    wait_for_output(cluster, 1, PROMOTED_TO_VOTER)
    put(cluster, "again", seen_by=(1, 2, 3))


def test_neither_side_serves_until_one_has_a_quorum(cluster: LocalCluster, tmp_path: Path) -> None:
    fork(cluster, tmp_path / "copy")
    cluster.terminate(3)
    restart_and_expect_no_service(cluster, "waiting for the other members")
    cluster.restart(3)
    wait_for_output(cluster, 1, "history has diverged; idling")
    put(cluster, "newer", seen_by=(2, 3))
