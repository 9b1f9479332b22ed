"""Log truncation on real nodes, and catching up from a snapshot when the missing slots have been truncated.

Peers queue messages for a node that is down. The tests restart those peers, so that the node cannot catch up from the
queued messages instead of a snapshot.

The *test keys* are a fixed set of keys. `set_test_keys_to` overwrites all of them with each given value in turn.
"""

import re
import shutil
import signal
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from random import Random

import pytest
from kvclient import Client

from kvstore.testing.devcluster.cluster import LocalCluster
from tests.e2e.clusters import (
    SHORT_LOG_RETENTION,
    check_test_keys_on_all_nodes,
    connect,
    count_installed_snapshots,
    crash_at_failpoint,
    followers_of,
    get_value,
    kill_followers_and_truncate_log,
    kv_admin,
    mounted_tmpfs,
    read_output,
    restart_to_drop_send_queues,
    run_cluster,
    set_test_keys_to,
    status_of,
    wait_for_output,
)
from tests.e2e.etcdctl import Etcdctl
from tests.e2e.load import WriteLoad
from tests.e2e.nodes import Node
from tests.e2e.verify import check_read_back, check_revision_order
from tests.seeds import fresh
from tests.waiting import WAIT_S, block_until

pytestmark = pytest.mark.e2e


@pytest.fixture
def cluster(short_log_retention_cluster: LocalCluster) -> LocalCluster:
    return short_log_retention_cluster


@pytest.mark.smoke("snapshot")
@pytest.mark.slow
def test_node_catches_up_after_admin_rebuild(cluster: LocalCluster) -> None:
    set_test_keys_to(cluster, *range(6))
    victim = followers_of(cluster)[0]
    cluster.kill(victim)
    kv_admin("rebuild", cluster.node_dir(victim))  # discards the node's key-value database
    restart_to_drop_send_queues(cluster)
    set_test_keys_to(cluster, 6)
    cluster.restart(victim)
    check_test_keys_on_all_nodes(cluster, value=6)


@pytest.mark.slow
def test_node_that_loses_its_state_right_after_a_snapshot_gets_a_fresh_one(cluster: LocalCluster) -> None:
    (lagging,) = kill_followers_and_truncate_log(cluster, test_keys_value=6)
    other = next(node_id for node_id in followers_of(cluster) if node_id != lagging)
    cluster.kill(other)
    cluster.restart(lagging)
    set_test_keys_to(cluster, *range(6))
    wait_for_output(cluster, lagging, "installed snapshot")  # the writes do not prove it: a node votes while it fetches
    cluster.kill(lagging)
    kv_admin("rebuild", cluster.node_dir(lagging))
    cluster.restart(lagging)
    set_test_keys_to(cluster, 7)
    assert count_installed_snapshots(cluster, lagging) == 2


@pytest.mark.slow
@pytest.mark.needs("mount", "etcdctl")
def test_backup_of_a_volume_that_is_more_than_half_full(tmp_path: Path) -> None:
    with ExitStack() as stack:
        for node_id in (1, 2, 3):
            stack.enter_context(mounted_tmpfs(tmp_path / "cluster" / str(node_id), size_mib=320))
        cluster = stack.enter_context(run_cluster(tmp_path / "cluster", flags=()))
        client = stack.enter_context(connect(cluster))
        for number in range(170):
            client.put(f"large/{number}", bytes([number]) * 1_000_000)
        backup = tmp_path / "backup.db"
        with ThreadPoolExecutor() as pool:
            saving = pool.submit(Etcdctl(cluster.endpoint(cluster.wait_settled())), "snapshot", "save", str(backup))
            while not saving.done():
                client.put("small", "value")
            saving.result()
        assert not any(status_of(cluster, node_id).errors for node_id in cluster.node_ids)
    kv_admin("restore", backup, "--data-dir", tmp_path / "restored" / "1")
    backup.unlink()
    with run_cluster(tmp_path / "restored", nodes=1) as cluster, connect(cluster) as client:
        for number in range(170):
            assert get_value(client, f"large/{number}") == bytes([number]) * 1_000_000
    shutil.rmtree(tmp_path / "restored")


@pytest.mark.slow
@pytest.mark.needs("mount")
def test_joiner_without_room_says_so_and_finishes_once_there_is(nodes: dict[int, Node], small_disk: Path) -> None:
    one, two = nodes[1], nodes[2]
    one.start("--id=1", f"--peers=1={one.peer_address}").wait_voting()
    for _ in range(4):
        one.put_test_key("x" * 1_000_000)
    (small_disk / "filler").write_bytes(bytes(12 << 20))
    two.directory = small_disk / "2"
    two.join("--disk-free-min-mib=4", node_id=2, via=one).wait_health_response("no room for a snapshot of")
    one.put_test_key("written meanwhile")
    (small_disk / "filler").unlink()
    assert two.wait_voting().get_test_key() == "written meanwhile"
    one.wait_for_output("sending snapshot", count=2)
    two.wait_for_output("cannot fetch a snapshot")
    two.kill()
    assert (one.output.count("sending snapshot"), two.output.count("cannot fetch a snapshot")) == (2, 1)


@pytest.mark.slow
def test_joiner_finishes_after_every_member_that_it_knew_was_replaced(nodes: dict[int, Node]) -> None:
    one, named, dialed, successor = nodes[1], nodes[2], nodes[3], nodes[4]
    one.start("--id=1", f"--peers=1={one.peer_address}").wait_voting()
    one.put_test_key("value")
    for node_id, joiner in ((2, named), (3, dialed)):
        crash = crash_at_failpoint("snapshot.fetched")
        joiner.join("--learner", node_id=node_id, via=one, **crash).wait_exit(status=-signal.SIGKILL)
    successor.join(node_id=4, via=one).wait_voting()
    one.member_rpc("Remove", ID=1)
    one.wait_exit(status=0)

    named.peer_address = nodes[5].peer_address  # so that only its --join can help it
    named.join("--learner", node_id=2, via=successor)
    dialed.restart()  # its --join is outdated, but the new member dials it
    for joiner in (named, dialed):
        block_until(lambda: "installed snapshot" in joiner.output)  # noqa: B023
    dialed.wait_health_response("200 ok", path="/readyz?exclude=non_learner")
    assert dialed.get_test_key() == "value"


@pytest.mark.release("kills")
def test_two_followers_install_snapshots_concurrently(tmp_path: Path) -> None:
    with run_cluster(tmp_path / "cluster", nodes=5, flags=SHORT_LOG_RETENTION) as cluster:
        lagging = kill_followers_and_truncate_log(cluster, test_keys_value=6, count=2)
        for node_id in lagging:
            cluster.restart(node_id)
        check_test_keys_on_all_nodes(cluster, value=6)
        assert [count_installed_snapshots(cluster, node_id) for node_id in lagging] == [1, 1]


@pytest.mark.release("kills")
def test_snapshot_fetch_survives_source_crash(cluster: LocalCluster) -> None:
    set_test_keys_to(cluster, 0)
    lagging = followers_of(cluster)[0]
    cluster.kill(lagging)
    with connect(cluster) as client:
        for number in range(300):  # enough data for the transfer to take seconds
            client.put(f"large/{number}", bytes(1_000_000))
    restart_to_drop_send_queues(cluster)
    set_test_keys_to(cluster, 1)
    cluster.restart(lagging)
    wait_for_output(cluster, lagging, "fetching snapshot")
    source = int(re.findall(r"fetching snapshot peer=(\d+)", read_output(cluster, lagging))[-1])
    cluster.kill(source)
    cluster.restart(source)
    check_test_keys_on_all_nodes(cluster, value=1)
    assert count_installed_snapshots(cluster, lagging) == 1


@pytest.mark.parametrize("seed", [fresh("kills")])
def test_repeated_snapshot_installs_under_load(cluster: LocalCluster, seed: int) -> None:
    rng = Random(seed)
    with WriteLoad(cluster, writers_per_node=1) as load:
        for _ in range(3):
            lagging = rng.choice(cluster.node_ids)
            installs = count_installed_snapshots(cluster, lagging)
            cluster.kill(lagging)
            # Each of the three writers has one write in flight, so a slot holds at most three writes. 600 writes
            # therefore fill more than the 100 slots that a log retains.
            load.wait_for_progress(requests=600)
            restart_to_drop_send_queues(cluster)
            load.wait_for_progress(requests=600)
            cluster.restart(lagging)
            wait_for_output(cluster, lagging, "installed snapshot", count=installs + 1)
            load.reconnect(lagging)  # moves the writer that failed over back to this node
    check_revision_order(load.writes)
    cluster.wait_settled(*cluster.node_ids)
    for endpoint in cluster.endpoints:
        check_read_back(endpoint, load.writes)


@pytest.mark.smoke("snapshot")
@pytest.mark.slow
@pytest.mark.parametrize("point", ["snapshot.fetched", "install.before", "install.after"])
def test_crash_during_snapshot_install(cluster: LocalCluster, point: str) -> None:
    (lagging,) = kill_followers_and_truncate_log(cluster, test_keys_value=6)
    cluster.restart(lagging, environment=crash_at_failpoint(point))
    block_until(lambda: not cluster.is_alive(lagging))
    cluster.restart(lagging)
    check_test_keys_on_all_nodes(cluster, value=6)


@pytest.mark.slow
@pytest.mark.parametrize("point", ["truncate.before", "truncate.after"])
def test_crash_during_log_truncation(cluster: LocalCluster, point: str) -> None:
    victim = followers_of(cluster)[0]
    cluster.kill(victim)
    # The node crashes the second time that it reaches the failpoint.
    cluster.restart(victim, environment=crash_at_failpoint(point, hit=2))
    cluster.wait_settled(victim)  # otherwise the node catches up in one batch and truncates only once

    def crashes_after_writes() -> bool:
        set_test_keys_to(cluster, 0)
        return not cluster.is_alive(victim)

    block_until(crashes_after_writes)
    cluster.restart(victim)
    set_test_keys_to(cluster, 1)
    check_test_keys_on_all_nodes(cluster, value=1)


@pytest.mark.slow
@pytest.mark.needs("mount")
def test_follower_without_room_for_two_databases_catches_up_after_the_advised_rebuild(tmp_path: Path) -> None:
    flags = (*SHORT_LOG_RETENTION, "--disk-free-min-mib=4")
    with (
        mounted_tmpfs(tmp_path / "3", size_mib=100),
        run_cluster(tmp_path, flags=flags) as cluster,
        connect(cluster, 3) as follower,
        connect(cluster, 1, 2) as others,
    ):
        for number in range(32):
            follower.put(f"large/{number}", bytes(1_000_000))
        cluster.kill(3)
        for _ in range(4):
            others.put("large/0", bytes(1_000_000))
        others.put("small", "new")
        restart_to_drop_send_queues(cluster)
        cluster.restart(3)
        wait_for_output(cluster, 3, "kv-admin rebuild")
        cluster.kill(3)
        kv_admin("rebuild", cluster.node_dir(3))
        for file in cluster.node_dir(3).glob("state.db.damaged*"):
            file.unlink()
        cluster.restart(3)
        cluster.wait_settled()
        assert get_value(follower, "small") == b"new"


@pytest.mark.slow
def test_restored_node_with_join_is_told_to_use_peers(nodes: dict[int, Node], tmp_path: Path) -> None:
    one, two = nodes[1], nodes[2]
    one.start("--id=1", f"--peers=1={one.peer_address}").wait_voting()
    with Client(one.client_address, timeout=WAIT_S) as client:
        client.maintenance.snapshot(tmp_path / "backup.db")
    one.kill()
    kv_admin("restore", tmp_path / "backup.db", "--data-dir", two.directory)
    assert "the same --peers" in two.join(node_id=2, via=one).wait_exit(status=2)
