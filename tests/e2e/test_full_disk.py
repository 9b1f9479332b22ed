"""A node whose volume is full steps aside and comes back. Puts stop only while no quorum has room."""

import os
import signal
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from itertools import count
from pathlib import Path

import grpc
import pytest
from kvclient import Client, KvError

from kvstore.testing.devcluster.cluster import LocalCluster
from tests.e2e.clusters import (
    connect,
    fill_disk,
    followers_of,
    get_value,
    peers_of,
    read_output,
    run_cluster,
    status_of,
    wait_for_output,
)
from tests.http_client import fetch_status_and_body
from tests.metrics import scrape
from tests.waiting import block_until

pytestmark = [pytest.mark.e2e, pytest.mark.needs("mount")]

FLAGS = ("--disk-free-min-mib", "8", "--log-retention-mib", "4")
LARGE = bytes(1 << 20)


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[LocalCluster]:
    """Three nodes, each on its own volume of 96 MiB and 100 inodes. Their output goes elsewhere."""
    with ExitStack() as stack:
        for node_id in (1, 2, 3):
            volume = tmp_path / "cluster" / str(node_id)
            volume.mkdir(parents=True)
            if subprocess.call(["mount", "-t", "tmpfs", "-o", "size=96m,nr_inodes=100,mode=700", "tmpfs", volume]):
                pytest.skip("mounting a tmpfs requires root")
            stack.callback(subprocess.check_call, ["umount", volume])
        cluster = stack.enter_context(run_cluster(tmp_path / "cluster", flags=FLAGS))
        block_until(lambda: all((cluster.node_dir(node_id) / "reserve").exists() for node_id in cluster.node_ids))
        yield cluster


def probe(cluster: LocalCluster, node_id: int, path: str = "readyz") -> str:
    return fetch_status_and_body(f"http://{cluster.endpoint(node_id)}/{path}")


def fill(cluster: LocalCluster, node_id: int) -> None:
    fill_disk(cluster.node_dir(node_id) / "filler")


def free_and_wait_until_ready(cluster: LocalCluster, node_id: int) -> None:
    for file in cluster.node_dir(node_id).glob("filler*"):
        file.unlink()
    block_until(lambda: probe(cluster, node_id) == "200 ok\n")


def rejects_put(client: Client, value: bytes = b"value") -> bool:
    try:
        client.put("key", value)
    except KvError as error:
        if "database space exceeded" not in str(error):
            raise
        return True
    return False


@pytest.mark.parametrize("role", ["follower", "leader"])
def test_node_steps_aside_as_its_disk_fills_and_comes_back(cluster: LocalCluster, role: str) -> None:
    victim = cluster.wait_settled() if role == "leader" else followers_of(cluster)[0]
    process, numbers = cluster.process(victim), count()
    with connect(cluster, victim, *peers_of(cluster, victim)) as client:
        client.put("key", "value")
        fill(cluster, victim)
        block_until(lambda: "stepped aside: low disk space" in probe(cluster, victim))
        assert cluster.leader() != victim
        wait_for_output(cluster, victim, "stepped aside")
        assert scrape(cluster.endpoint(victim))("kvstore_impaired", reason="low_disk_space") == 1
        members = f"http://{cluster.endpoint(cluster.leader())}/v3/cluster/member/list"
        block_until(lambda: "low disk space" in fetch_status_and_body(members, '{"with_details": true}'))

        # The node uses up its reserve, and then a write really fails.
        def write_until_full() -> bool:
            fill(cluster, victim)
            client.put(f"large/{next(numbers) % 20}", LARGE)
            return "stepped aside: the disk is full" in probe(cluster, victim)

        block_until(write_until_full)
        wait_for_output(cluster, victim, "a write found the disk full")
        assert probe(cluster, victim, "livez") == "200 ok\n"
        assert scrape(cluster.endpoint(victim))("kvstore_node_state", state="stepped_aside") == 1
        with pytest.raises(grpc.RpcError, match="UNAVAILABLE"):
            status_of(cluster, victim)
        with client.lock("lock"):
            client.put("key", "last")
        assert all(probe(cluster, peer, "health").startswith("200") for peer in peers_of(cluster, victim))

    free_and_wait_until_ready(cluster, victim)
    cluster.wait_settled(*cluster.node_ids)
    with connect(cluster, victim) as client:
        assert get_value(client, "key", serializable=True) == b"last"
    assert cluster.is_alive(victim)
    assert cluster.process(victim) == process


def test_puts_are_rejected_while_a_majority_is_full(cluster: LocalCluster) -> None:
    full = [cluster.wait_settled(), followers_of(cluster)[0]]
    with connect(cluster) as client:
        client.put("kept", "value")
        client.put("deleted", LARGE)
        for node_id in full:
            fill(cluster, node_id)
        block_until(lambda: rejects_put(client))
        assert all(rejects_put(client, LARGE) for _ in range(20))
        assert sorted(alarm.member_id for alarm in client.maintenance.alarms()) == sorted(full)
        assert get_value(client, "kept") == b"value"
        assert client.delete("deleted")
        client.maintenance.compact(status_of(cluster, cluster.leader()).header.revision)
        block_until(lambda: all(probe(cluster, node_id) == "200 ok\n" for node_id in cluster.node_ids))

        free_and_wait_until_ready(cluster, full[0])
        block_until(lambda: not rejects_put(client))
        block_until(lambda: "stepped aside" in probe(cluster, full[1]))
    assert not any("a write found the disk full" in read_output(cluster, node_id) for node_id in full)


def test_only_node_rejects_puts_until_space_is_freed(small_disk: Path) -> None:
    with run_cluster(small_disk / "cluster", nodes=1, flags=FLAGS) as cluster, connect(cluster) as client:
        process = cluster.process(1)
        for number in range(2):
            block_until((cluster.node_dir(1) / "reserve").exists)
            client.put("kept", str(number))
            client.put("deleted", str(number))
            fill_disk(small_disk / "filler")
            block_until(lambda: rejects_put(client))
            assert get_value(client, "kept") == b"%d" % number
            assert client.delete("deleted")
            (small_disk / "filler").unlink()
            block_until(lambda: not rejects_put(client))
        assert cluster.process(1) == process


@pytest.mark.parametrize("resource", ["MiB", "inodes"])
def test_node_that_starts_on_a_full_disk_waits_for_room(cluster: LocalCluster, resource: str) -> None:
    directory = cluster.node_dir(1)

    def use_up() -> None:
        if resource == "MiB":
            fill(cluster, 1)
            return
        with suppress(OSError):
            for number in count():
                (directory / f"filler{number}").touch()

    use_up()
    block_until(lambda: f"{resource} free" in probe(cluster, 1))
    cluster.kill(1)
    (directory / "reserve").unlink(missing_ok=True)
    use_up()
    cluster.restart(1)
    wait_for_output(cluster, 1, "waiting for free disk space")
    block_until(lambda: "the disk is full" in (text := probe(cluster, 1)) and f"{resource} free" in text)
    with connect(cluster) as client:
        client.put("key", "value")
    free_and_wait_until_ready(cluster, 1)
    with connect(cluster, 1) as client:
        assert get_value(client, "key") == b"value"


def test_waiting_node_does_not_start_empty_while_its_volume_is_unmounted(cluster: LocalCluster, tmp_path: Path) -> None:
    directory, elsewhere = cluster.node_dir(1), tmp_path / "elsewhere"
    elsewhere.mkdir()
    cluster.kill(1)
    (directory / "reserve").unlink()
    fill(cluster, 1)
    cluster.restart(1)
    wait_for_output(cluster, 1, "waiting for free disk space")

    subprocess.check_call(["mount", "--bind", directory, elsewhere])  # keeps the tmpfs
    try:
        subprocess.check_call(["umount", "--lazy", directory])
        block_until(lambda: "mount its volume again" in probe(cluster, 1))
        assert list(directory.iterdir()) == []
    finally:
        subprocess.check_call(["mount", "--bind", elsewhere, directory])
        subprocess.check_call(["umount", elsewhere])
    free_and_wait_until_ready(cluster, 1)


def test_stop_leaves_alone_a_volume_that_was_mounted_over_the_node(cluster: LocalCluster, tmp_path: Path) -> None:
    directory, real = cluster.node_dir(1), tmp_path / "real"
    real.mkdir()
    for node_id in cluster.node_ids:
        cluster.kill(node_id)
    before = {path.name: path.read_bytes() for path in directory.iterdir() if path.is_file()}

    with ExitStack() as stack:

        def mount(*arguments: str | Path) -> None:
            subprocess.check_call(["mount", *arguments])
            stack.callback(subprocess.check_call, ["umount", "--lazy", arguments[-1]])

        mount("--bind", "--make-private", directory, real)
        mount("-t", "tmpfs", "-o", "mode=700", "tmpfs", directory)  # an empty mount point, with the same inode numbers
        cluster.restart(1)
        block_until(lambda: (directory / "state.db-wal").exists() and "503" in probe(cluster, 1))
        mount("--bind", real, directory)
        os.kill(cluster.process(1).pid, signal.SIGTERM)
        block_until(lambda: not cluster.is_alive(1))
        assert {path.name: path.read_bytes() for path in directory.iterdir() if path.is_file()} == before
        assert "start the node after its volume" in read_output(cluster, 1)
