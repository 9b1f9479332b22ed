"""Log truncation on real nodes, and catching up from a snapshot when the missing slots have been truncated.

`write_keys(cluster, n)` sets a fixed group of keys to n, and `check_converged(cluster, n)` expects that on every node.
`KV_FAILPOINTS=NAME=N` makes a node kill itself on reaching the named place in the code for the Nth time.
`drop_queued_messages` restarts the live nodes, so that a dead one cannot catch up from their send queues. `read_log`
and `wait_for_log` look at a node's text output, not its Paxos log.
"""

import re
from pathlib import Path
from random import Random

import pytest

from kvstore.devcluster.cluster import LocalCluster
from tests.e2e.clusters import (
    SHORT_LOG,
    check_converged,
    connect,
    count_installed_snapshots,
    drop_queued_messages,
    followers_of,
    kv_admin,
    leader_of,
    make_followers_lag,
    read_log,
    run_cluster,
    wait_converged,
    wait_for_log,
    write_keys,
)
from tests.e2e.load import WriteLoad
from tests.e2e.verify import check_order, check_read_back
from tests.waiting import until_blocking

pytestmark = pytest.mark.e2e


@pytest.fixture
def cluster(short_log_cluster: LocalCluster) -> LocalCluster:
    return short_log_cluster


def test_lagging_follower_installs_snapshot(cluster: LocalCluster) -> None:
    (lagging,) = make_followers_lag(cluster, last_value=6)
    cluster.restart(lagging)
    check_converged(cluster, 6)
    assert count_installed_snapshots(cluster, lagging) == 1

    cluster.kill(leader_of(cluster))  # every quorum now needs the node that lagged
    write_keys(cluster, 7)


@pytest.mark.slow
def test_node_catches_up_after_admin_rebuild(cluster: LocalCluster) -> None:
    write_keys(cluster, *range(6))
    victim = followers_of(cluster)[0]
    cluster.kill(victim)
    kv_admin("rebuild", cluster.node_dir(victim))  # discards the node's key-value database
    drop_queued_messages(cluster)
    write_keys(cluster, 6)
    cluster.restart(victim)
    check_converged(cluster, 6)


@pytest.mark.long
def test_two_followers_install_snapshots_concurrently(tmp_path: Path) -> None:
    with run_cluster(tmp_path / "cluster", nodes=5, flags=SHORT_LOG) as cluster:
        lagging = make_followers_lag(cluster, last_value=6, count=2)
        for node_id in lagging:
            cluster.restart(node_id)
        check_converged(cluster, 6)
        assert [count_installed_snapshots(cluster, node_id) for node_id in lagging] == [1, 1]


@pytest.mark.long
def test_snapshot_fetch_survives_source_crash(cluster: LocalCluster) -> None:
    write_keys(cluster, 0)
    lagging = followers_of(cluster)[0]
    cluster.kill(lagging)
    with connect(cluster) as client:
        for number in range(300):  # enough data for the transfer to take seconds
            client.put(f"large/{number}", bytes(1_000_000))
    drop_queued_messages(cluster)
    write_keys(cluster, 1)
    cluster.restart(lagging)
    wait_for_log(cluster, lagging, "fetching snapshot")
    source = int(re.findall(r"fetching snapshot peer=(\d+)", read_log(cluster, lagging))[-1])
    cluster.kill(source)
    cluster.restart(source)
    check_converged(cluster, 1)
    assert count_installed_snapshots(cluster, lagging) == 1


@pytest.mark.long
@pytest.mark.timeout(3600)
def test_repeated_snapshot_installs_under_load(cluster: LocalCluster) -> None:
    rng = Random(50)
    with WriteLoad(cluster, writers_per_node=1) as load:
        for _ in range(50):
            lagging = rng.choice(cluster.node_ids)
            installs = count_installed_snapshots(cluster, lagging)
            cluster.kill(lagging)
            load.wait_for_progress(600)  # at most three writes per slot, so this exceeds the log retention
            drop_queued_messages(cluster)
            load.wait_for_progress(600)
            cluster.restart(lagging)
            wait_for_log(cluster, lagging, "installed snapshot", count=installs + 1)
            load.reconnect(lagging)
    check_order(load.writes)
    wait_converged(cluster)
    for endpoint in cluster.endpoints:
        check_read_back(endpoint, load.writes)


@pytest.mark.long
@pytest.mark.parametrize("point", ["snapshot.fetched", "install.before", "install.after"])
def test_crash_during_snapshot_install(cluster: LocalCluster, point: str) -> None:
    (lagging,) = make_followers_lag(cluster, last_value=6)
    cluster.restart(lagging, environment={"KV_FAILPOINTS": f"{point}=1"})
    until_blocking(lambda: not cluster.is_alive(lagging))
    cluster.restart(lagging)
    check_converged(cluster, 6)


@pytest.mark.long
@pytest.mark.parametrize("point", ["truncate.before", "truncate.after"])
def test_crash_during_log_truncation(cluster: LocalCluster, point: str) -> None:
    victim = followers_of(cluster)[0]
    cluster.kill(victim)
    cluster.restart(victim, environment={"KV_FAILPOINTS": f"{point}=2"})
    cluster.wait_serving(victim)  # otherwise it catches up in one batch and truncates only once

    def crashes_after_writes() -> bool:
        write_keys(cluster, 0)
        return not cluster.is_alive(victim)

    until_blocking(crashes_after_writes)
    cluster.restart(victim)
    write_keys(cluster, 1)
    check_converged(cluster, 1)
