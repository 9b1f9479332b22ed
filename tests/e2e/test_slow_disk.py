"""A node whose syncs are slow or stalled goes on with everything that does not depend on them."""

import asyncio
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest
from kvclient import Client
from kvproto.etcd import rpc_pb2 as rpc

from benchmarks.load.channel import Channel
from kvstore.testing.devcluster.cluster import LocalCluster
from tests.e2e.clusters import (
    SHORT_ELECTION_TIMEOUT,
    connect,
    followers_of,
    get_value,
    read_output,
    retry,
    run_cluster,
    server_with_prelude,
    status_of,
    wait_for_output,
)
from tests.e2e.etcdctl import Etcdctl
from tests.e2e.failing_disk import FailingDisk
from tests.http_client import fetch_status_and_body
from tests.metrics import scrape
from tests.waiting import WAIT_S, block_until, until

pytestmark = [pytest.mark.e2e, pytest.mark.slow, pytest.mark.needs("cc")]

STALL_S = 9
TTL_S = 5
SMALL, LARGE = 100, 500_000  # sizes of values; the large ones keep both databases checkpointing


@pytest.fixture
def cluster(tmp_path: Path, disk: FailingDisk) -> Iterator[LocalCluster]:
    with run_cluster(tmp_path / "cluster", flags=SHORT_ELECTION_TIMEOUT, environment=disk.environment) as cluster:
        yield cluster
        disk.repair()


@contextmanager
def writing(client: Client, *, value_bytes: int) -> Iterator[None]:
    """Put a key about 30 times a second, and wait for the last put at the end."""
    stop = threading.Event()

    def write() -> None:
        while not stop.wait(0.03):
            retry(client.put, "load", bytes(value_bytes))

    with ThreadPoolExecutor() as threads:
        writer = threads.submit(write)
        try:
            yield
        finally:
            stop.set()
        writer.result()


def moments_of_stall(disk: FailingDisk, path: Path) -> Iterator[None]:
    """Stall the syncs of the files whose path begins with `path`, and yield repeatedly until that has ended."""
    disk.fail(f"stall {path}")
    end = time.monotonic() + STALL_S
    while time.monotonic() < end:
        yield
        time.sleep(0.3)
    disk.repair()


def check_answers_without_disk(cluster: LocalCluster, node_id: int, client: Client) -> None:
    for path in ("livez", "metrics"):
        assert fetch_status_and_body(f"http://{cluster.endpoint(node_id)}/{path}").startswith("200 ")
    assert get_value(client, "held", serializable=True) == b"yes"


def test_follower_with_a_stalled_log_serves_its_clients(cluster: LocalCluster, disk: FailingDisk) -> None:
    follower = followers_of(cluster)[0]
    with connect(cluster, follower) as client, client.lease(TTL_S) as lease:
        client.put("held", "yes", lease=lease.lease_id)
        for number, _ in enumerate(moments_of_stall(disk, cluster.node_dir(follower) / "acceptor.db")):
            client.put("key", str(number))
            assert get_value(client, "key") == str(number).encode()
            assert fetch_status_and_body(f"http://{cluster.endpoint(follower)}/readyz") == "200 ok\n"
        assert get_value(client, "held") == b"yes"


@pytest.mark.parametrize("files", ["", "state.db"], ids=["all", "state"])
def test_stalled_follower_keeps_leases_under_heavy_writes(cluster: LocalCluster, disk: FailingDisk, files: str) -> None:
    follower, other = followers_of(cluster)
    with connect(cluster, follower) as client, connect(cluster, other) as writer, client.lease(TTL_S) as lease:
        client.put("held", "yes", lease=lease.lease_id)
        with writing(writer, value_bytes=LARGE):
            for _ in moments_of_stall(disk, cluster.node_dir(follower) / files):
                check_answers_without_disk(cluster, follower, client)
        assert retry(get_value, client, "held") == b"yes"


def test_scrub_does_not_use_the_log_during_a_sync(tmp_path: Path, disk: FailingDisk) -> None:
    """Its read would wait for a checkpoint of the log, or make that fail with "database table is locked"."""
    command = server_with_prelude(
        "from kvstore.recovery import integrity as i\n"
        "i._SCRUB_INTERVAL_S, i._SCRUB_CPU_SHARE, i._LOG_READ_PAUSE_S = 0.05, 0.5, 0.005"
    )
    with run_cluster(tmp_path / "cluster", server_command=command, environment=disk.environment) as cluster:
        follower, other = followers_of(cluster)
        with connect(cluster, follower) as client, connect(cluster, other) as writer:
            client.put("held", "yes")
            with writing(writer, value_bytes=LARGE):
                for _ in moments_of_stall(disk, cluster.node_dir(follower) / "acceptor.db"):
                    check_answers_without_disk(cluster, follower, client)
        assert all(map(cluster.is_alive, cluster.node_ids))


def test_fatal_error_ends_the_process_while_a_checkpoint_is_stalled(tmp_path: Path, disk: FailingDisk) -> None:
    # The next sync of the log notices the deleted file. The periodic check would end the process by another path.
    command = server_with_prelude(
        "from kvstore.server.background import lost_files; lost_files._CHECK_INTERVAL_S = 1e6"
    )
    options = {"server_command": command, "flags": SHORT_ELECTION_TIMEOUT, "environment": disk.environment}
    with run_cluster(tmp_path / "cluster", **options) as cluster:
        follower, other = followers_of(cluster)
        with connect(cluster, other) as writer:
            disk.fail(f"stall {cluster.node_dir(follower)}/state.db")
            for _ in range(20):  # enough for a checkpoint, but not to fill the backlog
                retry(writer.put, "load", bytes(LARGE))
            wait_for_output(cluster, follower, "the disk has stalled")
            (cluster.node_dir(follower) / "lock").unlink()
            with writing(writer, value_bytes=SMALL):
                wait_for_output(cluster, follower, "storage failure; exiting")
        block_until(lambda: not cluster.is_alive(follower))


def test_writes_do_not_wait_for_the_disk_of_the_leader(tmp_path: Path, disk: FailingDisk) -> None:
    flags = ("--election-timeout-ms", "20000")  # after which it would hand over
    with run_cluster(tmp_path / "cluster", flags=flags, environment=disk.environment) as cluster:
        leader = cluster.wait_settled()
        with connect(cluster, leader) as client:
            client.put("key", "")
            disk.fail(f"stall {cluster.node_dir(leader)}/acceptor.db")
            for number in range(10):
                client.put("key", str(number))
            assert get_value(client, "key") == b"9"
        assert cluster.leader() == leader
        disk.repair()


def test_leader_with_a_stalled_disk_hands_over(cluster: LocalCluster, disk: FailingDisk) -> None:
    stalled = cluster.wait_settled()
    with connect(cluster) as client, writing(client, value_bytes=LARGE):
        disk.fail(f"stall {cluster.node_dir(stalled)}")
        wait_for_output(cluster, stalled, "the disk has stalled")
        block_until(lambda: cluster.leader() != stalled)
        retry(client.put, "key", "value")
        disk.repair()


@pytest.mark.needs("etcdctl")
def test_etcd_clients_leave_a_node_whose_state_has_stalled(cluster: LocalCluster, disk: FailingDisk) -> None:
    stalled = cluster.wait_settled()
    etcdctl = Etcdctl(*cluster.endpoints)
    with connect(cluster, *followers_of(cluster)) as client, ExitStack() as streams:
        revision = client.put("key", "before").revision
        # Each client picks its node at random, so add watches until the right node has one.
        watches = []
        while not scrape(cluster.endpoint(stalled))("etcd_debugging_mvcc_watcher_total"):
            watches.append(streams.enter_context(etcdctl.stream("watch", "key", f"--rev={revision}")))
            assert [watches[-1]() for _ in range(3)] == ["PUT\n", "key\n", "before\n"]
        disk.fail(f"stall {cluster.node_dir(stalled)}/state.db")
        with writing(client, value_bytes=LARGE):
            wait_for_output(cluster, stalled, "without_applying")
        assert etcdctl("lock", "name", "echo", "held") == "held\n"
        for _ in range(9):
            assert etcdctl("put", "key", "during") == "OK\n"
        for read_line in watches:
            assert [read_line() for _ in range(3)] == ["PUT\n", "key\n", "during\n"]


def test_leader_with_a_slow_disk_steps_aside(tmp_path: Path, disk: FailingDisk) -> None:
    flags = ("--election-timeout-ms", "700")  # a quarter of which is how slow a disk may be
    with (
        run_cluster(tmp_path / "cluster", flags=flags, environment=disk.environment) as cluster,
        connect(cluster) as client,
    ):
        slow = cluster.wait_settled()

        def put_and_probe() -> str:
            retry(client.put, "key", "value")
            return fetch_status_and_body(f"http://{cluster.endpoint(slow)}/readyz/not_stepped_aside")

        disk.fail(f"delay {cluster.node_dir(slow)}/acceptor.db")
        block_until(lambda: "stepped aside: the disk is slow" in put_and_probe())
        assert cluster.leader() != slow
        disk.repair()
        block_until(lambda: put_and_probe() == "200 ok\n")
        assert status_of(cluster, slow).errors == []


@pytest.mark.parametrize("value_bytes", [SMALL, LARGE])
def test_stall_of_all_disks_costs_no_lease(cluster: LocalCluster, disk: FailingDisk, value_bytes: int) -> None:
    def count_elections() -> int:
        return sum(read_output(cluster, node_id).count("became leader") for node_id in cluster.node_ids)

    node_id = followers_of(cluster)[0]
    with connect(cluster, node_id) as client, connect(cluster) as writer:
        lease = client.grant_lease(TTL_S)
        client.put("held", "yes", lease=lease.lease_id)
        elections = count_elections()
        with writing(writer, value_bytes=value_bytes):
            for _ in moments_of_stall(disk, cluster.node_dir(node_id).parent):
                check_answers_without_disk(cluster, node_id, client)
            assert retry(client.renew_lease, lease.lease_id)
        assert get_value(client, "held") == b"yes"
        assert count_elections() <= elections + 1  # a busy machine may cause one


@pytest.mark.parametrize(
    ("fault", "ttl_s", "seconds"),
    [
        ("stall", TTL_S, STALL_S),
        pytest.param("stall", 10, 20, marks=pytest.mark.release("long-operations")),
        pytest.param("crawl", 3, 50, marks=pytest.mark.release("long-operations")),
    ],
)
def test_renewed_locks_outlast_slow_disks(
    cluster: LocalCluster, disk: FailingDisk, fault: str, ttl_s: int, seconds: int
) -> None:
    """A holder gives up one TTL after its last answered renewal, whatever the cluster does later."""
    with ExitStack() as stack:
        clients = [stack.enter_context(connect(cluster, node_id)) for node_id in cluster.node_ids]
        locks = [stack.enter_context(clients[number % 3].lock(f"lock{number}", ttl_s)) for number in range(12)]
        for lock in locks:
            clients[0].renew_lease(lock.lease_id)
        for client in clients[:2]:
            stack.enter_context(writing(client, value_bytes=SMALL))
        stack.callback(disk.repair)
        disk.fail(f"{fault} {cluster.node_dir(1).parent}")
        assert not locks[0].wait_until_lost(timeout=seconds)
        disk.repair()
        assert not any(lock.wait_until_lost(timeout=0) for lock in locks)
        assert retry(clients[0].get, "lock", prefix=True).count == len(locks)


async def test_one_stream_keeps_thousands_of_leases_while_all_syncs_are_slow(
    cluster: LocalCluster, disk: FailingDisk
) -> None:
    lease_ids, ttl_s = range(1, 6001), 10
    host, port = cluster.endpoint(followers_of(cluster)[0]).split(":")
    _, channel = await asyncio.get_running_loop().create_connection(Channel, host, int(port))
    for start in range(0, len(lease_ids), 2000):
        grants = (rpc.LeaseGrantRequest(ID=lease_id, TTL=ttl_s) for lease_id in lease_ids[start : start + 2000])
        await asyncio.wait_for(asyncio.gather(*(channel.call("Lease/LeaseGrant", grant) for grant in grants)), WAIT_S)
    disk.fail(f"delay {cluster.node_dir(1).parent}")

    end = time.monotonic() + 1.2 * ttl_s
    while time.monotonic() < end:
        responses: list[bytes] = []
        requests = (rpc.LeaseKeepAliveRequest(ID=lease_id) for lease_id in lease_ids)
        channel.call("Lease/LeaseKeepAlive", *requests, on_message=responses.append)
        await asyncio.gather(until(lambda r=responses: len(r) == len(lease_ids)), asyncio.sleep(ttl_s / 3))
        assert {rpc.LeaseKeepAliveResponse.FromString(response).TTL for response in responses} == {ttl_s}
    channel.close()
