"""Nodes that were away for longer than the logs of the others reach back: they come again with a snapshot."""

import itertools
from collections.abc import Collection
from pathlib import Path
from random import Random

import pytest
from kvclient import Client

from kvstore.devcluster.cluster import LocalCluster
from tests.e2e.clusters import WAIT_S, is_responding, followers_of, leader_of, run_cluster, statuses
from tests.e2e.load import WriteLoad
from tests.e2e.verify import check_order, check_read_back
from tests.waiting import until_blocking

pytestmark = pytest.mark.e2e

SHORT_LOG = ("--log-retention-slots", "100", "--log-retention-mib", "1")


def write(cluster: LocalCluster, *, keys: int, round_: int) -> None:
    """Each key by itself, so that there are as many slots."""
    with Client(",".join(cluster.endpoints), timeout=WAIT_S) as client:
        for key in range(keys):
            client.put(f"key/{key}", f"{round_}")


def count_installed_snapshots(cluster: LocalCluster, node_id: int) -> int:
    """How often the node went on from another one's state."""
    return cluster.log_path(node_id).read_text().count("goes on from slot")


def applied(cluster: LocalCluster) -> set[int]:
    """The applied end of each node that answers; nothing while some do not."""
    found = statuses(cluster)
    return {status.raftAppliedIndex for status in found.values()} if len(found) == len(cluster.node_ids) else set()


def drop_queued_messages(cluster: LocalCluster, *, but: Collection[int]) -> None:
    """The others restart: what was queued for those that are away goes with their processes."""
    for node_id in cluster.node_ids:
        if node_id not in but:
            cluster.kill(node_id)
            cluster.restart(node_id)
    write(cluster, keys=1, round_=0)


def make_follower_lag(cluster: LocalCluster) -> int:
    """Kills a follower, and writes until the logs of the others reach back to it no more. The last round is 6."""
    write(cluster, keys=50, round_=0)
    lagging = followers_of(cluster)[0]
    cluster.kill(lagging)
    for round_ in range(1, 6):
        write(cluster, keys=50, round_=round_)
    drop_queued_messages(cluster, but=[lagging])
    write(cluster, keys=50, round_=6)
    return lagging


def check_converged(cluster: LocalCluster, *, keys: int, round_: int) -> None:
    until_blocking(lambda: len(applied(cluster)) == 1)
    until_blocking(lambda: all(map(is_responding, cluster.endpoints)))
    for node_id in cluster.node_ids:
        with Client(cluster.endpoint(node_id), timeout=WAIT_S) as client:
            found = client.get_prefix("key/", serializable=True)
            assert [kv.value for kv in found] == [str(round_).encode()] * keys


def test_a_node_that_was_away_for_too_long_gets_a_snapshot(tmp_path: Path) -> None:
    """And then takes part as before: with another one gone, it is needed for every quorum."""
    with run_cluster(tmp_path / "cluster", flags=SHORT_LOG) as cluster:
        write(cluster, keys=50, round_=0)
        lagging = followers_of(cluster)[0]
        cluster.kill(lagging)
        for round_ in range(1, 10):
            write(cluster, keys=50, round_=round_)
        drop_queued_messages(cluster, but=[lagging])
        write(cluster, keys=50, round_=10)
        cluster.restart(lagging)
        check_converged(cluster, keys=50, round_=10)
        assert count_installed_snapshots(cluster, lagging) == 1

        cluster.kill(leader_of(cluster))
        write(cluster, keys=50, round_=11)


@pytest.mark.long
def test_two_nodes_that_were_away_get_snapshots_at_once(tmp_path: Path) -> None:
    with run_cluster(tmp_path / "cluster", nodes=5, flags=SHORT_LOG) as cluster:
        write(cluster, keys=50, round_=0)
        leader = leader_of(cluster)
        lagging = [node_id for node_id in cluster.node_ids if node_id != leader][:2]
        for node_id in lagging:
            cluster.kill(node_id)
        for round_ in range(1, 6):
            write(cluster, keys=50, round_=round_)
        drop_queued_messages(cluster, but=lagging)
        write(cluster, keys=50, round_=6)
        for node_id in lagging:
            cluster.restart(node_id)
        check_converged(cluster, keys=50, round_=6)
        assert [count_installed_snapshots(cluster, node_id) for node_id in lagging] == [1, 1]


@pytest.mark.long
def test_a_snapshot_whose_source_dies_comes_from_another_node(tmp_path: Path) -> None:
    """It is large enough to take seconds."""
    with run_cluster(tmp_path / "cluster", flags=SHORT_LOG) as cluster:
        write(cluster, keys=50, round_=0)
        lagging = followers_of(cluster)[0]
        cluster.kill(lagging)
        with Client(",".join(cluster.endpoints), timeout=WAIT_S) as client:
            for number in range(300):
                client.put(f"large/{number}", bytes(1_000_000))
        drop_queued_messages(cluster, but=[lagging])
        write(cluster, keys=50, round_=1)
        cluster.restart(lagging)
        until_blocking(lambda: "fetches the state of node" in cluster.log_path(lagging).read_text())
        source = int(cluster.log_path(lagging).read_text().rpartition("fetches the state of node ")[2].split()[0])
        cluster.kill(source)
        cluster.restart(source)
        check_converged(cluster, keys=50, round_=1)
        assert count_installed_snapshots(cluster, lagging) == 1


@pytest.mark.long
@pytest.mark.timeout(3600)
def test_nodes_come_back_fifty_times_with_a_snapshot_while_others_write(tmp_path: Path) -> None:
    rng = Random(50)
    with run_cluster(tmp_path / "cluster", flags=SHORT_LOG) as cluster:
        with WriteLoad({i: cluster.endpoint(i) for i in cluster.node_ids}, writers_per_node=1) as load:

            def await_slots() -> None:
                """More than the logs keep: each slot has at most one write of each of the three writers."""
                wanted = load.acknowledged + 600
                until_blocking(lambda: load.acknowledged >= wanted)

            for _ in range(50):
                lagging = rng.choice(cluster.node_ids)
                before = count_installed_snapshots(cluster, lagging)
                cluster.kill(lagging)
                await_slots()
                drop_queued_messages(cluster, but=[lagging])
                await_slots()
                cluster.restart(lagging)
                until_blocking(lambda: count_installed_snapshots(cluster, lagging) > before)  # noqa: B023
                load.reconnect(lagging)
        check_order(load.writes)
        until_blocking(lambda: len(applied(cluster)) == 1)
        for endpoint in cluster.endpoints:
            check_read_back(endpoint, load.writes)


@pytest.mark.long
@pytest.mark.parametrize("point", ["snapshot.fetched", "install.before", "install.after"])
def test_a_crash_while_a_snapshot_takes_effect_leaves_the_old_state_or_the_new_one(tmp_path: Path, point: str) -> None:
    with run_cluster(tmp_path / "cluster", flags=SHORT_LOG) as cluster:
        lagging = make_follower_lag(cluster)
        cluster.restart(lagging, environment={"KV_FAILPOINTS": f"{point}=1"})
        until_blocking(lambda: not cluster.is_alive(lagging))
        cluster.restart(lagging)
        check_converged(cluster, keys=50, round_=6)


@pytest.mark.long
@pytest.mark.parametrize("point", ["truncate.before", "truncate.after"])
def test_a_crash_while_the_log_is_cut_loses_nothing(tmp_path: Path, point: str) -> None:
    with run_cluster(tmp_path / "cluster", flags=SHORT_LOG) as cluster:
        node_id = followers_of(cluster)[0]
        cluster.kill(node_id)
        cluster.restart(node_id, environment={"KV_FAILPOINTS": f"{point}=2"})
        cluster.wait_serving(node_id, timeout_s=WAIT_S)  # or all slots come at once, and are cut at once
        rounds = itertools.count()

        def dies_of_more() -> bool:
            write(cluster, keys=50, round_=next(rounds))
            return not cluster.is_alive(node_id)

        until_blocking(dies_of_more)
        cluster.restart(node_id)
        last = next(rounds)
        write(cluster, keys=50, round_=last)
        check_converged(cluster, keys=50, round_=last)
