"""Whatever happens to the acceptor log of a stopped node, it comes to vote again by itself, and nothing is lost."""

import shutil
import subprocess
import time
from collections.abc import Callable
from pathlib import Path

import pytest
from kvclient import Client

from kvstore.devcluster.cluster import LocalCluster
from kvstore.devcluster.state import wait_until
from tests.e2e.clusters import WAIT_S, clients_of, retry, followers_of, installed, leader_of, run_cluster
from tests.storage.helpers import flip

pytestmark = [pytest.mark.e2e, pytest.mark.slow]

RECOVERY_COMPLETE = "votes again: "


def flip_bit(node: Path, _old_copy: Path) -> None:
    log = node / "acceptor.db"
    flip(log, log.read_bytes().rindex(b"key/"))


def delete_log(node: Path, _old_copy: Path) -> None:
    (node / "acceptor.db").unlink()


def truncate_log(node: Path, _old_copy: Path) -> None:
    log = node / "acceptor.db"
    log.write_bytes(log.read_bytes()[: log.stat().st_size // 2 // 4096 * 4096])


def roll_back_log(node: Path, old_copy: Path) -> None:
    shutil.copy(old_copy / "acceptor.db", node / "acceptor.db")


def wait(done: Callable[[], object]) -> None:
    """As long as a process may take to start on a busy machine."""
    assert wait_until(lambda: bool(done()), timeout_s=WAIT_S)


def count_recoveries(cluster: LocalCluster, node_id: int) -> int:
    """How often that node said so."""
    return cluster.log_path(node_id).read_text().count(RECOVERY_COMPLETE)


def wait_caught_up(cluster: LocalCluster, node_id: int) -> None:
    """Wait until the node has reached the leader and applied every acknowledged write."""
    with Client(cluster.endpoint(node_id), timeout=WAIT_S, pipelined=False) as client:
        retry(lambda: client.get("key/0"))


def put_keys(cluster: LocalCluster, node_id: int, round_: int) -> None:
    """Through that node."""
    with clients_of(cluster) as clients:
        for number in range(20):
            retry(lambda n=number: clients[node_id].put_keys(f"key/{n}", str(round_)))  # type: ignore[misc]


def test_a_node_whose_log_is_damaged_serves_reads_and_votes_again(tmp_path: Path) -> None:
    """Each time the vote of the healed node is needed at once: one of the other two is stopped."""
    damages: tuple[Callable[[Path, Path], None], ...] = (
        flip_bit,
        delete_log,
        truncate_log,
        roll_back_log,
    )
    with run_cluster(tmp_path / "cluster") as cluster:
        put_keys(cluster, 1, 0)
        for round_, damage in enumerate(damages, 1):
            victim = leader_of(cluster)
            old_copy = tmp_path / f"older{round_}"
            cluster.terminate(victim)
            shutil.copytree(cluster.node_dir(victim), old_copy)
            cluster.restart(victim)
            cluster.wait_ready(victim)
            put_keys(cluster, victim, round_)
            wait_caught_up(cluster, victim)
            cluster.terminate(victim)
            healed = {node_id: count_recoveries(cluster, node_id) for node_id in cluster.node_ids}
            damage(cluster.node_dir(victim), old_copy)
            cluster.restart(victim)
            wait(lambda h=victim, n=healed[victim]: count_recoveries(cluster, h) > n)  # type: ignore[misc]
            other = next(node_id for node_id in cluster.node_ids if node_id != victim)
            cluster.terminate(other)
            put_keys(cluster, victim, 100 + round_)
            cluster.restart(other)
            cluster.wait_ready(other)
            with clients_of(cluster) as clients:
                for client in clients.values():
                    found = {kv.value for kv in retry(lambda c=client: list(c.get_prefix("key/")))}  # type: ignore[misc]
                    assert found == {str(100 + round_).encode()}


def test_an_old_copy_of_the_whole_directory_is_found_out_and_heals(tmp_path: Path) -> None:
    """From inside nothing is wrong with it: the leader remembers more. The other follower does not, and would soon have
    taught it enough to look well again."""
    with run_cluster(tmp_path / "cluster") as cluster:
        put_keys(cluster, 1, 0)
        victim = followers_of(cluster)[0]
        cluster.terminate(victim)
        shutil.copytree(cluster.node_dir(victim), tmp_path / "older")
        cluster.restart(victim)
        cluster.wait_ready(victim)
        started_at = time.monotonic()
        while time.monotonic() - started_at < 3:  # it shows how long its log is with what it says, once a second
            put_keys(cluster, leader_of(cluster), 1)
        cluster.kill(victim)
        shutil.rmtree(cluster.node_dir(victim))
        shutil.copytree(tmp_path / "older", cluster.node_dir(victim))
        cluster.restart(victim)
        wait(lambda: "the acceptor log was rolled back to an old copy" in cluster.log_path(victim).read_text())
        wait(lambda: count_recoveries(cluster, victim))
        cluster.terminate(next(node_id for node_id in followers_of(cluster) if node_id != victim))
        put_keys(cluster, victim, 2)


@pytest.mark.parametrize("how", ["restarted", "rebuilt"])
def test_an_old_copy_of_a_node_that_was_started_since_is_refused_and(how: str, tmp_path: Path) -> None:
    """The later one may run elsewhere, so it lets it be. With its next start it forgets, and heals; so it does when an
    operator lets it forget."""
    with run_cluster(tmp_path / "cluster") as cluster:
        put_keys(cluster, 1, 0)
        leader = leader_of(cluster)
        victim, other = (node_id for node_id in cluster.node_ids if node_id != leader)
        cluster.terminate(victim)
        shutil.copytree(cluster.node_dir(victim), tmp_path / "older")
        cluster.restart(victim)
        cluster.wait_ready(victim)
        put_keys(cluster, leader, 1)
        wait_caught_up(cluster, victim)
        cluster.restart(victim)  # with its handshake it shows how long its log is
        wait_caught_up(cluster, victim)
        cluster.terminate(victim)
        shutil.rmtree(cluster.node_dir(victim))
        shutil.copytree(tmp_path / "older", cluster.node_dir(victim))
        cluster.node_dir(victim).chmod(0o700)
        cluster.restart(victim)
        wait(lambda: "handshake rejected by peer" in cluster.log_path(victim).read_text())
        cluster.terminate(victim)
        if how == "rebuilt":
            done = subprocess.run(
                [installed("kv-admin"), "rebuild", "--log", str(cluster.node_dir(victim))],
                capture_output=True,
                check=False,
            )
            assert done.returncode == 0, done.stderr
        cluster.restart(victim)
        wait(lambda: count_recoveries(cluster, victim))
        cluster.terminate(other)
        put_keys(cluster, leader, 2)


def test_without_one_of_the_others_it_stays_without_a_vote(tmp_path: Path) -> None:
    """It says whom it needs, follows, and answers reads. When the last one comes, it votes."""
    with run_cluster(tmp_path / "cluster") as cluster:
        put_keys(cluster, 1, 0)
        leader = leader_of(cluster)
        victim, offline = (node_id for node_id in cluster.node_ids if node_id != leader)
        wait_caught_up(cluster, victim)
        cluster.terminate(victim)
        put_keys(cluster, leader, 1)
        delete_log(cluster.node_dir(victim), tmp_path)
        cluster.terminate(offline)
        cluster.restart(victim)
        others = f"(node {min(leader, offline)}, node {max(leader, offline)})"
        wait(lambda: f"once all of the others {others} run" in cluster.log_path(victim).read_text())
        with clients_of(cluster) as clients:
            found = retry(lambda: clients[victim].get("key/0", serializable=True))
            assert found is not None
        assert not count_recoveries(cluster, victim)
        cluster.restart(offline)
        wait(lambda: count_recoveries(cluster, victim))
        put_keys(cluster, victim, 2)
