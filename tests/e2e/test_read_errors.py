"""Reads that fail with EIO, which SQLite reports as corruption, make no node set a database aside."""

import signal
import subprocess
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest
from kvclient import Client, KvError

from kvstore.system.processes import send_signal
from kvstore.testing.devcluster.cluster import LocalCluster
from tests.e2e import fork_server
from tests.e2e.clusters import (
    check_test_keys_on_all_nodes,
    connect,
    kill_simultaneously,
    kv_admin,
    read_output,
    retry,
    run_cluster,
    script_path,
    server_with_prelude,
    set_test_keys_to,
)
from tests.e2e.failing_disk import FailingDisk
from tests.waiting import block_until

pytestmark = [pytest.mark.e2e, pytest.mark.needs("cc")]

FAST_SCRUB = """
from kvstore.recovery import integrity
integrity._SCRUB_INTERVAL_S = integrity._RETRY_S = integrity._LOG_READ_PAUSE_S = 0.01
integrity._SCRUB_CPU_SHARE = 0.5
"""
NO_SCRUB = """
import asyncio
from kvstore.server.background import tasks
tasks.scrub = lambda *_: asyncio.Event().wait()
"""


def put_more_than_is_cached(cluster: LocalCluster, *, size_mib: int) -> None:
    with connect(cluster) as client:
        for number in range(size_mib):
            client.put(f"large/{number}", bytes(1 << 20))


def stop_gracefully(cluster: LocalCluster) -> None:
    for node_id in cluster.node_ids:
        send_signal(cluster.process(node_id), signal.SIGTERM)
    block_until(lambda: not any(map(cluster.is_alive, cluster.node_ids)))


def check_nothing_is_set_aside(cluster: LocalCluster) -> None:
    retry(set_test_keys_to, cluster, 1)
    check_test_keys_on_all_nodes(cluster, value=1)
    assert not list(cluster.data_dir.glob("*/*.damaged*"))


@pytest.fixture
def cluster(tmp_path: Path, disk: FailingDisk) -> Iterator[LocalCluster]:
    command = server_with_prelude(NO_SCRUB)
    with run_cluster(tmp_path / "cluster", server_command=command, environment=disk.environment) as cluster:
        set_test_keys_to(cluster, 0)
        yield cluster


@pytest.mark.parametrize("file", ["state.db", "acceptor.db"])
def test_starting_nodes_exit(cluster: LocalCluster, disk: FailingDisk, file: str) -> None:
    stop_gracefully(cluster)
    disk.fail(f"read {file}")
    for node_id in cluster.node_ids:
        cluster.restart(node_id)
        block_until(lambda node_id=node_id: not cluster.is_alive(node_id))
        assert f"{file}: Input/output error" in read_output(cluster, node_id)
    disk.repair()
    for node_id in cluster.node_ids:
        cluster.restart(node_id)
    check_nothing_is_set_aside(cluster)


@pytest.mark.parametrize("file", ["state.db", "acceptor.db"])
def test_scrub_waits_for_the_disk(tmp_path: Path, disk: FailingDisk, file: str) -> None:
    command = server_with_prelude(FAST_SCRUB)
    with run_cluster(tmp_path / "cluster", server_command=command, environment=disk.environment) as cluster:
        put_more_than_is_cached(cluster, size_mib=6)
        for node_id in cluster.node_ids:
            with connect(cluster, node_id) as client:
                client.get("large/", prefix=True, count_only=True)  # waits until the node has applied the puts
        stop_gracefully(cluster)  # checkpoints, so that the nodes have nothing to write while reads fail
        for node_id in cluster.node_ids:
            cluster.restart(node_id)
        retry(set_test_keys_to, cluster, 0)
        cluster.wait_settled()
        disk.fail(f"read {file}")
        for node_id in cluster.node_ids:
            block_until(lambda i=node_id: f"cannot read {file}" in read_output(cluster, i) or not cluster.is_alive(i))
        disk.repair()
        for node_id in cluster.node_ids:
            assert cluster.is_alive(node_id)
            assert "quarantined" not in read_output(cluster, node_id)
        check_nothing_is_set_aside(cluster)


def test_nodes_that_fail_a_get_keep_their_state(cluster: LocalCluster, disk: FailingDisk) -> None:
    put_more_than_is_cached(cluster, size_mib=20)
    cluster.wait_settled()
    disk.fail("read state.db")
    for node_id in cluster.node_ids:
        with Client(cluster.endpoint(node_id), timeout=0.5) as client, suppress(KvError):
            client.get("large/0", serializable=True)
    block_until(lambda: all("quarantined" in read_output(cluster, i) or not cluster.is_alive(i) for i in (1, 2, 3)))
    disk.repair()
    kill_simultaneously(cluster, list(filter(cluster.is_alive, cluster.node_ids)))
    for node_id in cluster.node_ids:
        cluster.restart(node_id)
    check_nothing_is_set_aside(cluster)


def test_backup_fails_without_a_quarantine(cluster: LocalCluster, disk: FailingDisk, tmp_path: Path) -> None:
    put_more_than_is_cached(cluster, size_mib=1)
    cluster.wait_settled()
    kv_admin("backup", cluster.endpoint(1), tmp_path / "first.db")  # commits the state
    disk.fail("read state.db")
    result = fork_server.run([script_path("kv-admin"), "backup", cluster.endpoint(1), tmp_path / "backup.db"])
    disk.repair()
    assert result.returncode != 0
    assert "quarantined" not in read_output(cluster, 1)
    check_nothing_is_set_aside(cluster)


def test_check_names_the_error_of_the_disk(cluster: LocalCluster, disk: FailingDisk) -> None:
    stop_gracefully(cluster)
    disk.fail("read state.db")
    command = [script_path("kv-admin"), "check", cluster.node_dir(1)]
    result = subprocess.run(
        command, env={**disk.environment, "COLUMNS": "500"}, capture_output=True, text=True, check=False
    )
    assert result.returncode != 0
    assert "state.db: Input/output error" in result.stdout
    assert "corrupt" not in result.stdout
