"""What many stories about real nodes need: a running cluster, its leader, and patience."""

import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import TypeVar, cast

import grpc
from kvclient import Client, KvError
from kvproto.etcd import rpc_pb2 as rpc
from kvproto.etcd.rpc_pb2 import StatusRequest

from kvstore.devcluster.cluster import LocalCluster
from kvstore.devcluster.state import wait_until
from kvstore.net.ports import free_base_port

__all__ = [
    "STEADY",
    "WAIT_S",
    "WHOLE_LOG",
    "answers_itself",
    "clients_of",
    "eventually",
    "followers_of",
    "installed",
    "leader_of",
    "preloaded",
    "running",
    "status_of",
    "statuses",
]

WAIT_S = 60.0
"""Longer than anything takes on a busy machine; whoever waits goes on as soon as it has come true."""

STABLE_LEADER = ("--election-timeout-ms", "5000")
"""For stories in which nobody may take over because a busy machine held the leader up for a second."""

FULL_LOG = ("--log-retention-slots", "1000000000", "--log-retention-mib", "1000000")
"""For nodes whose logs are read from the first slot on afterwards."""

_KV_SERVER = (sys.executable, "-m", "kvstore.cli.server")

T = TypeVar("T")


def compile_library(source: Path, library: Path) -> Path:
    """Compile a library for LD_PRELOAD. Mark tests that use it with ``needs("cc")``."""
    subprocess.run(["cc", "-Wall", "-Werror", "-shared", "-fPIC", "-O1", "-o", library, source, "-ldl"], check=True)
    return library


def installed(name: str) -> str:
    """Where the command is that the package installs, beside the interpreter of the tests."""
    return str(Path(sys.executable).with_name(name))


@contextmanager
def run_cluster(
    data_dir: Path,
    *,
    nodes: int = 3,
    flags: tuple[str, ...] = FULL_LOG,
    environment: Mapping[str, str] | None = None,
    server_command: tuple[str, ...] = _KV_SERVER,
) -> Iterator[LocalCluster]:
    cluster = LocalCluster(
        data_dir,
        nodes=nodes,
        base_port=free_base_port(nodes=nodes),
        server_flags=flags,
        environment=environment,
        server_command=server_command,
    )
    try:
        cluster.start()
        cluster.wait_serving(timeout_s=WAIT_S)
        yield cluster
    finally:
        for node_id in cluster.node_ids:
            path = cluster.log_path(node_id)
            lines = path.read_text(errors="replace").splitlines()[-20:] if path.exists() else []
            print(f"--- node {node_id}", *lines, sep="\n")
        cluster.stop()


@contextmanager
def clients_of(cluster: LocalCluster) -> Iterator[Mapping[int, Client]]:
    """A client for each node, by the node's id, which knows that node alone."""
    clients = {i: Client(cluster.endpoint(i), timeout=WAIT_S) for i in cluster.node_ids}
    try:
        yield clients
    finally:
        with ThreadPoolExecutor() as pool:  # a client takes a moment to close
            for _ in pool.map(Client.close, clients.values()):
                pass


def is_responding(endpoint: str) -> bool:
    """Return whether the node serves requests. After a crash it first verifies its state."""
    with grpc.insecure_channel(endpoint) as channel:
        try:
            channel.unary_unary("/etcdserverpb.Maintenance/Status")(StatusRequest().SerializeToString(), timeout=5)
        except grpc.RpcError:
            return False
        return True


def statuses(cluster: LocalCluster) -> dict[int, rpc.StatusResponse]:
    """What each node says of itself, by its id; those that do not answer are left out."""
    with ExitStack() as channels:
        asked = {}
        for node_id in cluster.node_ids:
            channel = channels.enter_context(grpc.insecure_channel(cluster.endpoint(node_id)))
            ask = channel.unary_unary("/etcdserverpb.Maintenance/Status", None, rpc.StatusResponse.FromString)
            asked[node_id] = ask.future(b"", timeout=2.0)
        return {node_id: response.result() for node_id, response in asked.items() if response.exception() is None}


def status_of(cluster: LocalCluster, node_id: int) -> rpc.StatusResponse:
    """What a node says of itself, however long it takes."""
    with grpc.insecure_channel(cluster.endpoint(node_id)) as channel:
        ask = channel.unary_unary("/etcdserverpb.Maintenance/Status", None, rpc.StatusResponse.FromString)
        return cast("rpc.StatusResponse", ask(b"", timeout=WAIT_S))


def leader_of(cluster: LocalCluster) -> int:
    """The node that says that it leads, in the highest ballot if several do, as soon as there is one."""
    found: list[int] = []

    def look() -> bool:
        leaders = [(s.raftTerm, i) for i, s in statuses(cluster).items() if s.leader == i]
        found[:] = [node_id for _, node_id in sorted(leaders)]
        return bool(found)

    assert wait_until(look, timeout_s=WAIT_S), "no leader is elected"
    return found[-1]


def followers_of(cluster: LocalCluster) -> list[int]:
    """Wait for a leader and return the ids of all other nodes."""
    leader = leader_of(cluster)
    return [node_id for node_id in cluster.node_ids if node_id != leader]


def retry(act: Callable[[], T]) -> T:
    """What ``act`` returns as soon as it raises no KvError: only for what may be done more than once."""
    deadline = time.monotonic() + WAIT_S
    while True:
        try:
            return act()
        except KvError:
            if time.monotonic() > deadline:
                raise
