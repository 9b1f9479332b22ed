"""Helpers that start, query and write to clusters of real `kv-server` processes."""

import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, TypeVar

import grpc
import pytest
from kvclient import Client, KvError
from kvproto.etcd import rpc_pb2 as rpc

from kvstore.net.ports import free_base_port
from kvstore.system import failpoints
from kvstore.system.processes import Process, send_signal
from kvstore.testing.devcluster.cluster import LocalCluster
from tests.e2e import fork_server
from tests.waiting import WAIT_S, block_until

KV_SERVER = (sys.executable, "-m", "kvstore.cli.server")
# The default in these tests, so that a busy machine causes no election. A killed leader is still replaced at once,
# because its connections close.
LONG_ELECTION_TIMEOUT = {"KV_ELECTION_TIMEOUT_MS": "5000"}
# For tests that wait for this timeout, as after pausing the leader. They must tolerate an election at any moment.
SHORT_ELECTION_TIMEOUT = ("--election-timeout-ms", "1000")
# These flags keep the whole Paxos log.
UNLIMITED_LOG_RETENTION = ("--log-retention-slots", "1000000000", "--log-retention-mib", "1000000")
# These keep so little of the Paxos log that a lagging node soon needs a snapshot.
SHORT_LOG_RETENTION = ("--log-retention-slots", "100", "--log-retention-mib", "1")
PROMOTED_TO_VOTER = "promoted to voter"  # logged by a node that has joined or rejoined, once it votes
TEST_KEY_COUNT = 50

T = TypeVar("T")


def compile_preload_library(source_name: str, directory: Path) -> Path:
    """Compile a C file of this package for `LD_PRELOAD`. Mark tests that use it with `needs("cc")`."""
    source, library = Path(__file__).with_name(source_name), directory / "preload.so"
    subprocess.run(["cc", "-Wall", "-Werror", "-shared", "-fPIC", "-O1", "-o", library, source, "-ldl"], check=True)
    return library


def script_path(name: str) -> str:
    """Return the path of an installed console script, such as `kv-server`."""
    return str(Path(sys.executable).with_name(name))


def environment_without_kv_settings() -> dict[str, str]:
    return {name: value for name, value in os.environ.items() if not name.startswith("KV_")}


def kv_admin(*arguments: object) -> str:
    """Return the output of a `kv-admin` command, or raise `CalledProcessError`."""
    result = fork_server.run([sys.executable, "-m", "kvstore.cli.admin", *arguments])
    print(result.stderr, end="", file=sys.stderr)
    result.check_returncode()
    return result.stdout


class _ForkedCluster(LocalCluster):
    def _spawn(self, node_id: int, command: list[str], environment: Mapping[str, str]) -> Process:
        return fork_server.spawn(command, log=self.log_path(node_id), environment=environment)


@contextmanager
def run_cluster(
    data_dir: Path, *, nodes: int = 3, flags: tuple[str, ...] = UNLIMITED_LOG_RETENTION, **options: Any
) -> Iterator[LocalCluster]:
    """Run a cluster on free ports. On exit, print the end of each node's output for pytest's failure report."""
    options = {"server_command": KV_SERVER, "base_port": free_base_port(nodes=nodes), **options}
    options["environment"] = {**LONG_ELECTION_TIMEOUT, **options.get("environment", {})}
    cluster = _ForkedCluster(data_dir, nodes=nodes, server_flags=flags, **options)
    try:
        cluster.start()
        cluster.wait_settled()
        yield cluster
    finally:
        for node_id in cluster.node_ids:
            path = cluster.log_path(node_id)
            lines = path.read_text(errors="replace").splitlines()[-20:] if path.exists() else []
            print(f"--- node {node_id}", *lines, sep="\n")
        cluster.stop()


def server_with_prelude(prelude: str) -> tuple[str, ...]:
    """Return a command that runs the Python code `prelude` and then `kv-server`."""
    return (sys.executable, "-c", f"{prelude}\nfrom kvstore.cli.server import main\nmain()")


def connect(cluster: LocalCluster, *node_ids: int, exactly_once: bool = True) -> Client:
    """Return a client for the given nodes (default: all). A pipelined client uses one stream, not unary RPCs."""
    return Client(
        [cluster.endpoint(i) for i in node_ids or cluster.node_ids], timeout=WAIT_S, exactly_once=exactly_once
    )


@contextmanager
def client_per_node(cluster: LocalCluster) -> Iterator[Mapping[int, Client]]:
    """Yield one single-endpoint client per node, keyed by node id."""
    clients = {i: connect(cluster, i) for i in cluster.node_ids}
    try:
        yield clients
    finally:
        with ThreadPoolExecutor() as pool:  # closing is slow, so do it in parallel
            list(pool.map(Client.close, clients.values()))


def call_rpc(channel: grpc.Channel, method: str, request: Any, *, timeout_s: float = 5 * WAIT_S) -> Any:
    """Make a unary etcd RPC, such as `KV/Put`, without retries. On an asyncio channel, await the result."""
    response = getattr(rpc, type(request).__name__.replace("Request", "Response"))
    stub = channel.unary_unary(f"/etcdserverpb.{method}", type(request).SerializeToString, response.FromString)
    return stub(request, timeout=timeout_s)


def retry(operation: Callable[..., T], *arguments: Any, **options: Any) -> T:
    """Call an idempotent client operation until it no longer raises `KvError`."""
    deadline = time.monotonic() + WAIT_S
    while True:
        try:
            return operation(*arguments, **options)
        except KvError:
            if time.monotonic() > deadline:
                raise


def get_value(client: Client, key: str, **options: Any) -> bytes | None:
    entry = client.get(key, **options)
    return None if entry is None else entry.value


def read_output(cluster: LocalCluster, node_id: int) -> str:
    """Return everything that a node has printed, across restarts."""
    return cluster.log_path(node_id).read_text()


def wait_for_output(cluster: LocalCluster, node_id: int, text: str, *, count: int = 1) -> None:
    block_until(lambda: read_output(cluster, node_id).count(text) >= count)


def status_of(cluster: LocalCluster, node_id: int) -> Any:
    with grpc.insecure_channel(cluster.endpoint(node_id)) as channel:
        return call_rpc(channel, "Maintenance/Status", rpc.StatusRequest(), timeout_s=WAIT_S)


def peers_of(cluster: LocalCluster, node_id: int) -> list[int]:
    return [other for other in cluster.node_ids if other != node_id]


def followers_of(cluster: LocalCluster) -> list[int]:
    return peers_of(cluster, cluster.wait_settled())


def crash_at_failpoint(name: str, *, hit: int = 1) -> dict[str, str]:
    """Return an environment in which a node kills itself the `hit`-th time it reaches a named place in the code."""
    return {failpoints.FAILPOINTS_ENV_VAR: f"{name}={hit}"}


def kill_simultaneously(cluster: LocalCluster, node_ids: Sequence[int]) -> None:
    """Send SIGKILL to all of the nodes before waiting for any of them."""
    for process in [cluster.process(node_id) for node_id in node_ids]:
        send_signal(process, signal.SIGKILL)
    block_until(lambda: not any(map(cluster.is_alive, node_ids)))


def set_test_keys_to(cluster: LocalCluster, *values: int) -> None:
    """Set `TEST_KEY_COUNT` keys under `key/` to each value in order, using one Paxos log entry per put."""
    with connect(cluster) as client:
        for value in values:
            for number in range(TEST_KEY_COUNT):
                client.put(f"key/{number}", str(value))


def read_local_test_keys(cluster: LocalCluster, node_id: int) -> dict[bytes, bytes]:
    """Return the keys under `key/` in a node's own database, or an empty dict if the node is unavailable."""
    request = rpc.RangeRequest(key=b"key/", range_end=b"key0", serializable=True)
    with grpc.insecure_channel(cluster.endpoint(node_id)) as channel:
        try:
            return {kv.key: kv.value for kv in call_rpc(channel, "KV/Range", request, timeout_s=5).kvs}
        except grpc.RpcError:
            return {}


def check_test_keys_on_all_nodes(cluster: LocalCluster, *, value: int) -> None:
    """Check that every node ends up with the data of `set_test_keys_to(cluster, value)`."""
    cluster.wait_settled(*cluster.node_ids)
    for node_id in cluster.node_ids:
        with connect(cluster, node_id) as client:
            assert [kv.value for kv in client.get("key/", prefix=True, serializable=True)] == [
                b"%d" % value
            ] * TEST_KEY_COUNT


def restart_to_drop_send_queues(cluster: LocalCluster) -> None:
    """Restart the live nodes, so that a dead node cannot later catch up from messages they have queued for it."""
    for node_id in filter(cluster.is_alive, cluster.node_ids):
        cluster.kill(node_id)
        cluster.restart(node_id)
    with connect(cluster) as client:
        client.put("restarted", "")


def kill_followers_and_truncate_log(cluster: LocalCluster, *, test_keys_value: int, count: int = 1) -> list[int]:
    """Kill followers of a `SHORT_LOG_RETENTION` cluster, write until they need a snapshot, and return their ids.

    The test keys end up set to `test_keys_value`.
    """
    set_test_keys_to(cluster, 0)
    lagging = followers_of(cluster)[:count]
    for node_id in lagging:
        cluster.kill(node_id)
    set_test_keys_to(cluster, *range(1, 6))
    restart_to_drop_send_queues(cluster)
    set_test_keys_to(cluster, test_keys_value)
    return lagging


def count_installed_snapshots(cluster: LocalCluster, node_id: int) -> int:
    return read_output(cluster, node_id).count("installed snapshot")


@contextmanager
def mounted_tmpfs(path: Path, *, size_mib: int) -> Iterator[Path]:
    """Mount an empty file system at `path`. Mark tests that use it with `needs("mount")`."""
    path.mkdir(parents=True)
    command = ["mount", "-t", "tmpfs", "-o", f"size={size_mib}m,mode=0700", "tmpfs", str(path)]
    if subprocess.run(command, capture_output=True, check=False).returncode != 0:
        pytest.skip("mounting a tmpfs requires root")
    try:
        yield path
    finally:
        subprocess.run(["umount", path], check=True)


def fill_disk(file: Path) -> None:
    """Grow `file` until the file system has no free block."""
    with file.open("ab", buffering=0) as output:
        for size in (1 << 20, 1 << 12):
            with suppress(OSError):
                while True:
                    output.write(bytes(size))
