"""Programs that never end their reads of a node's databases stop neither its writes nor its snapshot installation."""

import sqlite3
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager

import pytest

from kvstore.testing.devcluster.cluster import LocalCluster
from tests.e2e.clusters import connect, count_installed_snapshots, get_value, kv_admin, read_output, retry
from tests.waiting import block_until

pytestmark = [pytest.mark.e2e, pytest.mark.slow]


@contextmanager
def endless_reads(cluster: LocalCluster, node_id: int) -> Iterator[None]:
    with ExitStack() as stack:
        for name, view in (("acceptor.db", "accepts"), ("state.db", "current_keys")):
            connection = stack.enter_context(closing(sqlite3.connect(cluster.node_dir(node_id) / name)))
            connection.execute("BEGIN")
            connection.execute(f"SELECT count(*) FROM {view}").fetchall()
        yield


def test_wals_stay_bounded(short_log_retention_cluster: LocalCluster) -> None:
    cluster = short_log_retention_cluster
    with connect(cluster, 1, exactly_once=False) as client, endless_reads(cluster, 1):

        def has_left_both_readers() -> bool:
            for _ in range(4):
                revision = retry(client.put, "key", bytes(1_000_000)).revision
            retry(client.maintenance.compact, revision)
            return all(f"holding {name}; continuing" in read_output(cluster, 1) for name in ("acceptor.db", "state.db"))

        block_until(has_left_both_readers)
        retry(client.put, "key", "last")
        assert all(wal.stat().st_size < 32 << 20 for wal in cluster.node_dir(1).glob("*-wal"))
        cluster.kill(1)
    kv_admin("check", cluster.node_dir(1))  # the readers were the last to close
    cluster.restart(1)
    with connect(cluster, 1, exactly_once=False) as client:
        assert retry(get_value, client, "key") == b"last"
    assert ".damaged" not in read_output(cluster, 1)


def test_snapshot_is_installed_under_a_reader(short_log_retention_cluster: LocalCluster) -> None:
    cluster = short_log_retention_cluster
    with endless_reads(cluster, 1):
        cluster.kill(1)
        with connect(cluster, 2, 3, exactly_once=False) as client:
            for number in range(150):
                retry(client.put, "key", str(number))
        for node_id in (2, 3):  # drops the messages that are queued for node 1
            cluster.restart(node_id)
        cluster.restart(1)
        block_until(lambda: count_installed_snapshots(cluster, 1) > 0)
        cluster.kill(1)
    cluster.restart(1)
    with connect(cluster, 1, exactly_once=False) as client:
        assert retry(get_value, client, "key") == b"149"
    assert ".damaged" not in read_output(cluster, 1)
