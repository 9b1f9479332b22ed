"""Running nodes write a file again that another program has deleted or replaced, and lose no acknowledged put."""

import shutil
from pathlib import Path

import pytest
from kvclient import Client, KvError

import kvstore
from kvstore.testing.devcluster.cluster import LocalCluster
from tests.e2e.clusters import (
    SHORT_LOG_RETENTION,
    check_test_keys_on_all_nodes,
    connect,
    kill_simultaneously,
    read_output,
    run_cluster,
    server_with_prelude,
    set_test_keys_to,
    wait_for_output,
)
from tests.waiting import WAIT_S, block_until

pytestmark = pytest.mark.e2e

LOG_FILES = ("high-water", "acceptor.db", "acceptor.db-wal", "acceptor.db-shm")
STATE_FILES = ("state.db", "state.db-wal", "state.db-shm")
RESTORED = "wrote a file again"
NO_PERIODIC_CHECK = server_with_prelude(
    "from kvstore.server.background import lost_files; lost_files._CHECK_INTERVAL_S = 1e6"
)


def lose(file: Path, how: str) -> None:
    if how == "deleted":
        file.unlink()
    elif how == "emptied":
        file.write_bytes(b"")
    else:
        shutil.copyfile(file, file.with_name("copy")).replace(file)


def crash_and_check(cluster: LocalCluster, *, value: int) -> None:
    kill_simultaneously(cluster, cluster.node_ids)
    for node_id in cluster.node_ids:
        cluster.restart(node_id)
    with connect(cluster) as client:
        client.put("restarted", "")
    check_test_keys_on_all_nodes(cluster, value=value)
    assert not list(cluster.data_dir.glob("*/*.damaged*"))


@pytest.mark.parametrize("how", ["deleted", "replaced"])
def test_idle_nodes_write_each_file_again(short_log_retention_cluster: LocalCluster, how: str) -> None:
    cluster = short_log_retention_cluster
    set_test_keys_to(cluster, 0, 1, 2)
    for count, name in enumerate((*LOG_FILES, *STATE_FILES), 1):
        for node_id in cluster.node_ids:
            lose(cluster.node_dir(node_id) / name, how)
        for node_id in cluster.node_ids:
            wait_for_output(cluster, node_id, RESTORED, count=count)
    set_test_keys_to(cluster, 3)
    crash_and_check(cluster, value=3)
    kept = sorted(file.name for file in cluster.node_dir(1).glob("*.replacement-*"))
    assert kept == ([] if how == "deleted" else ["acceptor.db.replacement-1", "state.db.replacement-1"])


@pytest.mark.parametrize("how", ["deleted", "replaced"])
def test_no_put_is_acknowledged_before_the_log_is_back(tmp_path: Path, how: str) -> None:
    with run_cluster(tmp_path / "cluster", nodes=1, server_command=NO_PERIODIC_CHECK) as cluster:
        for count, name in enumerate(LOG_FILES, 1):
            lose(cluster.node_dir(1) / name, how)
            set_test_keys_to(cluster, count)
            wait_for_output(cluster, 1, RESTORED, count=count)
        crash_and_check(cluster, value=len(LOG_FILES))


def test_stopping_node_writes_its_files_again(tmp_path: Path) -> None:
    options = {"server_command": NO_PERIODIC_CHECK, "flags": SHORT_LOG_RETENTION}
    with run_cluster(tmp_path / "cluster", nodes=1, **options) as cluster:
        set_test_keys_to(cluster, 0, 1, 2, 3)
        for name in (*LOG_FILES, *STATE_FILES):
            lose(cluster.node_dir(1) / name, "deleted")
        cluster.restart(1)
        check_test_keys_on_all_nodes(cluster, value=3)


@pytest.mark.parametrize("how", ["deleted", "replaced"])
def test_node_without_its_directory_acknowledges_nothing(tmp_path: Path, how: str) -> None:
    with run_cluster(tmp_path / "cluster", nodes=1, server_command=NO_PERIODIC_CHECK) as cluster:
        moved = cluster.node_dir(1).rename(tmp_path / "moved")
        if how == "replaced":
            shutil.copytree(moved, cluster.node_dir(1))
        with Client(cluster.endpoint(1), timeout=1) as client, pytest.raises(KvError):
            client.put("key", "lost")
        block_until(lambda: not cluster.is_alive(1))
        assert RESTORED not in read_output(cluster, 1)


def test_embedded_store_writes_its_files_again(tmp_path: Path) -> None:
    data = tmp_path / "data"
    losses = [("high-water", "emptied"), *((name, "deleted") for name in (*LOG_FILES, *STATE_FILES))]
    with kvstore.open(data, timeout=WAIT_S) as kv:
        for count, (name, how) in enumerate(losses, 1):
            kv.put(f"key/{count}", "before")
            lose(data / name, how)
            block_until(lambda count=count: (data / "node.log").read_text().count(RESTORED) == count)
            kv.put(f"key/{count}", "after")
            assert [pair.value for pair in kv.get("key/", prefix=True)] == [b"after"] * count
    with kvstore.open(data, timeout=WAIT_S) as kv:
        assert [pair.value for pair in kv.get("key/", prefix=True)] == [b"after"] * len(losses)
