"""A node exits on a disk I/O error, and restarts without losing acknowledged writes.

A data directory has acceptor.db (the Paxos log), state.db (the key-value database) and high-water (a separate record of
where the log ends). The exit status is 2 for an error during start-up, and 1 for a later one. The *test keys* are all
keys under key/.
"""

import shutil
from pathlib import Path

import pytest

from kvstore.testing.devcluster.cluster import LocalCluster
from tests.e2e.clusters import (
    PROMOTED_TO_VOTER,
    check_test_keys_on_all_nodes,
    connect,
    count_installed_snapshots,
    followers_of,
    kill_followers_and_truncate_log,
    read_local_test_keys,
    read_output,
    retry,
    run_cluster,
    set_test_keys_to,
    wait_for_output,
)
from tests.e2e.failing_disk import FailingDisk
from tests.waiting import block_until

pytestmark = [pytest.mark.e2e, pytest.mark.needs("cc")]


def wait_for_exit(cluster: LocalCluster, node_id: int) -> str:
    """Wait for a node to exit and return its last log line."""
    block_until(lambda: not cluster.is_alive(node_id))
    return read_output(cluster, node_id).splitlines()[-1]


@pytest.mark.parametrize(
    ("failure", "message"),
    [
        ("sync acceptor.db-wal", "cannot write"),
        ("truncate acceptor.db", "cannot write"),
        pytest.param("write acceptor.db-wal", "cannot write", marks=pytest.mark.release("faults")),
        pytest.param("sync high-water", "cannot write", marks=pytest.mark.release("faults")),
        pytest.param("write high-water", "cannot write", marks=pytest.mark.release("faults")),
        pytest.param("shorten high-water", "cannot write", marks=pytest.mark.release("faults")),
        pytest.param("write state.db", "cannot use the state", marks=pytest.mark.release("faults")),
        pytest.param("sync state.db", "cannot use the state", marks=pytest.mark.release("faults")),
        pytest.param("truncate state.db", "cannot use the state", marks=pytest.mark.release("faults")),
    ],
)
def test_io_error_stops_node(
    short_log_retention_cluster: LocalCluster, disk: FailingDisk, failure: str, message: str
) -> None:
    cluster = short_log_retention_cluster
    victim = cluster.wait_settled()
    cluster.restart(victim, environment=disk.environment)
    cluster.wait_settled()
    acknowledged = 0
    disk.fail(failure)
    with connect(cluster) as client:
        while cluster.is_alive(victim):
            retry(client.put, f"key/{acknowledged:06}", "value")
            acknowledged += 1
    assert message in wait_for_exit(cluster, victim)
    assert cluster.exit_code(victim) == 1
    disk.repair()
    cluster.restart(victim)
    block_until(lambda: len(read_local_test_keys(cluster, victim)) >= acknowledged)


def test_io_error_at_startup_names_the_file(tmp_path: Path, disk: FailingDisk) -> None:
    failures = [
        ("rename high-water", "high-water.new"),  # while initializing an empty data directory
        ("truncate lock", "lock"),
        ("truncate acceptor.db", "acceptor.db"),
        ("truncate state.db", "state.db"),
    ]
    with run_cluster(tmp_path / "cluster", nodes=1) as cluster:
        cluster.kill(1)
        shutil.rmtree(cluster.node_dir(1))
        for number, (failure, file) in enumerate(failures):
            disk.fail(failure)
            cluster.restart(1, environment=disk.environment)
            message = wait_for_exit(cluster, 1)
            assert message.startswith("kv-server: cannot use ")
            assert f"{cluster.node_dir(1) / file}: " in message
            assert cluster.exit_code(1) == 2
            disk.repair()
            cluster.restart(1)
            with connect(cluster, 1) as client:
                assert client.get("key/", prefix=True, count_only=True).count == number
                client.put(f"key/{number}", "value")


def test_rebuild_resumes_after_rename_failure(cluster: LocalCluster, disk: FailingDisk) -> None:
    """A node replaces its damaged log and state.db. Whichever rename fails, it keeps its id and regains its data."""
    set_test_keys_to(cluster, 0)
    victim = followers_of(cluster)[0]
    cluster.kill(victim)
    (cluster.node_dir(victim) / "high-water").unlink()
    # Delete the WAL: until the first checkpoint it holds every page, so SQLite would not notice the damage to state.db.
    (cluster.node_dir(victim) / "state.db-wal").unlink()
    (cluster.node_dir(victim) / "state.db").write_bytes(b"not a database" * 1000)
    # The new log is built as .new and renamed to .reset. It becomes acceptor.db once the old one has moved to .damaged.
    for file in ("acceptor.db.new", "acceptor.db.damaged", "acceptor.db.reset", "high-water", "state.db"):
        disk.fail(f"rename {file}")
        cluster.restart(victim, environment=disk.environment)
        assert wait_for_exit(cluster, victim).startswith("kv-server: cannot use ")
        assert cluster.exit_code(victim) == 2
        disk.repair()
    cluster.restart(victim)
    wait_for_output(cluster, victim, PROMOTED_TO_VOTER)  # having lost its log, it first rejoins as a learner
    check_test_keys_on_all_nodes(cluster, value=0)


@pytest.mark.release("faults")
def test_io_error_during_snapshot_install(short_log_retention_cluster: LocalCluster, disk: FailingDisk) -> None:
    """An I/O error in a downloaded snapshot only discards the download. Failing to replace state.db is fatal."""
    cluster = short_log_retention_cluster
    (lagging,) = kill_followers_and_truncate_log(cluster, test_keys_value=6)
    disk.fail("write state.db.incoming")  # the file that a snapshot is downloaded to
    cluster.restart(lagging, environment=disk.environment)
    wait_for_output(cluster, lagging, "discarding snapshot")
    assert count_installed_snapshots(cluster, lagging) == 0
    disk.fail("rename state.db")
    retry(set_test_keys_to, cluster, 7)
    assert "cannot use " in wait_for_exit(cluster, lagging)
    assert cluster.exit_code(lagging) == 1
    disk.repair()
    cluster.restart(lagging)
    check_test_keys_on_all_nodes(cluster, value=7)
    assert count_installed_snapshots(cluster, lagging) == 1


def test_short_writes_are_completed(tmp_path: Path, disk: FailingDisk) -> None:
    disk.fail("shorten .db")
    with run_cluster(tmp_path / "cluster", environment=disk.environment) as cluster:
        with connect(cluster) as client:
            for number in range(100):
                client.put(f"key/{number:06}", "value")
        for node_id in cluster.node_ids:
            cluster.kill(node_id)
        for node_id in cluster.node_ids:
            cluster.restart(node_id)
        block_until(lambda: all(len(read_local_test_keys(cluster, i)) == 100 for i in cluster.node_ids))
