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
from tests.e2e.clusters import WAIT_S, clients_of, eventually, followers_of, installed, leader_of, running
from tests.storage.helpers import flip

pytestmark = [pytest.mark.e2e, pytest.mark.slow]

HEALED = "votes again: "


def flip_a_bit(node: Path, _older: Path) -> None:
    log = node / "acceptor.db"
    flip(log, log.read_bytes().rindex(b"key/"))


def delete_the_log(node: Path, _older: Path) -> None:
    (node / "acceptor.db").unlink()


def truncate_the_log(node: Path, _older: Path) -> None:
    log = node / "acceptor.db"
    log.write_bytes(log.read_bytes()[: log.stat().st_size // 2 // 4096 * 4096])


def put_an_older_log_back(node: Path, older: Path) -> None:
    shutil.copy(older / "acceptor.db", node / "acceptor.db")


def wait(done: Callable[[], object]) -> None:
    """As long as a process may take to start on a busy machine."""
    assert wait_until(lambda: bool(done()), timeout_s=WAIT_S)


def healings(cluster: LocalCluster, node_id: int) -> int:
    """How often that node said so."""
    return cluster.log_path(node_id).read_text().count(HEALED)


def wait_caught_up(cluster: LocalCluster, node_id: int) -> None:
    """Wait until the node has reached the leader and applied every acknowledged write."""
    with Client(cluster.endpoint(node_id), timeout=WAIT_S, pipelined=False) as client:
        eventually(lambda: client.get("key/0"))


def put(cluster: LocalCluster, node_id: int, round_: int) -> None:
    """Through that node."""
    with clients_of(cluster) as clients:
        for number in range(20):
            eventually(lambda n=number: clients[node_id].put(f"key/{n}", str(round_)))  # type: ignore[misc]


def test_a_node_whose_log_is_damaged_serves_reads_and_votes_again(tmp_path: Path) -> None:
    """Each time the vote of the healed node is needed at once: one of the other two is stopped."""
    damages: tuple[Callable[[Path, Path], None], ...] = (
        flip_a_bit,
        delete_the_log,
        truncate_the_log,
        put_an_older_log_back,
    )
    with running(tmp_path / "cluster") as cluster:
        put(cluster, 1, 0)
        for round_, damage in enumerate(damages, 1):
            hurt = leader_of(cluster)
            older = tmp_path / f"older{round_}"
            cluster.terminate(hurt)
            shutil.copytree(cluster.node_dir(hurt), older)
            cluster.restart(hurt)
            cluster.wait_ready(hurt)
            put(cluster, hurt, round_)
            wait_caught_up(cluster, hurt)
            cluster.terminate(hurt)
            healed = {node_id: healings(cluster, node_id) for node_id in cluster.node_ids}
            damage(cluster.node_dir(hurt), older)
            cluster.restart(hurt)
            wait(lambda h=hurt, n=healed[hurt]: healings(cluster, h) > n)  # type: ignore[misc]
            other = next(node_id for node_id in cluster.node_ids if node_id != hurt)
            cluster.terminate(other)
            put(cluster, hurt, 100 + round_)
            cluster.restart(other)
            cluster.wait_ready(other)
            with clients_of(cluster) as clients:
                for client in clients.values():
                    found = {kv.value for kv in eventually(lambda c=client: list(c.get_prefix("key/")))}  # type: ignore[misc]
                    assert found == {str(100 + round_).encode()}


def test_an_old_copy_of_the_whole_directory_is_found_out_and_heals(tmp_path: Path) -> None:
    """From inside nothing is wrong with it: the leader remembers more. The other follower does not, and would soon have
    taught it enough to look well again."""
    with running(tmp_path / "cluster") as cluster:
        put(cluster, 1, 0)
        hurt = followers_of(cluster)[0]
        cluster.terminate(hurt)
        shutil.copytree(cluster.node_dir(hurt), tmp_path / "older")
        cluster.restart(hurt)
        cluster.wait_ready(hurt)
        began = time.monotonic()
        while time.monotonic() - began < 3:  # it shows how long its log is with what it says, once a second
            put(cluster, leader_of(cluster), 1)
        cluster.kill(hurt)
        shutil.rmtree(cluster.node_dir(hurt))
        shutil.copytree(tmp_path / "older", cluster.node_dir(hurt))
        cluster.restart(hurt)
        wait(lambda: "the acceptor log was rolled back to an old copy" in cluster.log_path(hurt).read_text())
        wait(lambda: healings(cluster, hurt))
        cluster.terminate(next(node_id for node_id in followers_of(cluster) if node_id != hurt))
        put(cluster, hurt, 2)


@pytest.mark.parametrize("how", ["restarted", "rebuilt"])
def test_an_old_copy_of_a_node_that_was_started_since_is_refused_and(how: str, tmp_path: Path) -> None:
    """The later one may run elsewhere, so it lets it be. With its next start it forgets, and heals; so it does when an
    operator lets it forget."""
    with running(tmp_path / "cluster") as cluster:
        put(cluster, 1, 0)
        leader = leader_of(cluster)
        hurt, other = (node_id for node_id in cluster.node_ids if node_id != leader)
        cluster.terminate(hurt)
        shutil.copytree(cluster.node_dir(hurt), tmp_path / "older")
        cluster.restart(hurt)
        cluster.wait_ready(hurt)
        put(cluster, leader, 1)
        wait_caught_up(cluster, hurt)
        cluster.restart(hurt)  # with its handshake it shows how long its log is
        wait_caught_up(cluster, hurt)
        cluster.terminate(hurt)
        shutil.rmtree(cluster.node_dir(hurt))
        shutil.copytree(tmp_path / "older", cluster.node_dir(hurt))
        cluster.node_dir(hurt).chmod(0o700)
        cluster.restart(hurt)
        wait(lambda: "handshake rejected by peer" in cluster.log_path(hurt).read_text())
        cluster.terminate(hurt)
        if how == "rebuilt":
            done = subprocess.run(
                [installed("kv-admin"), "rebuild", "--log", str(cluster.node_dir(hurt))],
                capture_output=True,
                check=False,
            )
            assert done.returncode == 0, done.stderr
        cluster.restart(hurt)
        wait(lambda: healings(cluster, hurt))
        cluster.terminate(other)
        put(cluster, leader, 2)


def test_without_one_of_the_others_it_stays_without_a_vote(tmp_path: Path) -> None:
    """It says whom it needs, follows, and answers reads. When the last one comes, it votes."""
    with running(tmp_path / "cluster") as cluster:
        put(cluster, 1, 0)
        leader = leader_of(cluster)
        hurt, away = (node_id for node_id in cluster.node_ids if node_id != leader)
        wait_caught_up(cluster, hurt)
        cluster.terminate(hurt)
        put(cluster, leader, 1)
        delete_the_log(cluster.node_dir(hurt), tmp_path)
        cluster.terminate(away)
        cluster.restart(hurt)
        others = f"(node {min(leader, away)}, node {max(leader, away)})"
        wait(lambda: f"once all of the others {others} run" in cluster.log_path(hurt).read_text())
        with clients_of(cluster) as clients:
            found = eventually(lambda: clients[hurt].get("key/0", serializable=True))
            assert found is not None
        assert not healings(cluster, hurt)
        cluster.restart(away)
        wait(lambda: healings(cluster, hurt))
        put(cluster, hurt, 2)
