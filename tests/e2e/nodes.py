"""Nodes that a test starts one by one with their own command lines, as an operator would."""

import shutil
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import grpc
from kvproto.etcd import rpc_pb2 as rpc

from kvstore.net.ports import HOST, PORTS_PER_NODE, free_base_port
from tests.e2e.clusters import KV_SERVER, LONG_ELECTION_TIMEOUT, call_rpc
from tests.e2e.launcher import Launcher
from tests.waiting import WAIT_S

ETCD_COMPATIBLE_COMMAND = (sys.executable, "-m", "kvstore.cli.etcd")  # kvstore with etcd's command line


class Node(Launcher):
    """One machine: a data directory, a client and a peer address, and at most one process."""

    def __init__(self, directory: Path, port: int) -> None:
        super().__init__(directory.with_suffix(".log"), f"{HOST}:{port}")
        self.directory = directory
        self.peer_address = f"{HOST}:{port + 1}"
        self.command: Sequence[str] = ()

    def start(self, *flags: object, **environment: str) -> "Node":
        return self.run((*KV_SERVER, f"--data-dir={self.directory}", *map(str, flags)), **environment)

    def start_with_etcd_flags(self, command: Sequence[str], **environment: str) -> "Node":
        """Run etcd or `ETCD_COMPATIBLE_COMMAND`, adding the flags for this node's directory and addresses."""
        url, peer_url = f"http://{self.client_address}", f"http://{self.peer_address}"
        flags = (f"--listen-client-urls={url}", f"--advertise-client-urls={url}", f"--listen-peer-urls={peer_url}")
        return self.run((*command, f"--data-dir={self.directory}", *flags), **environment)

    def join(self, *flags: str, node_id: int, via: "Node", **environment: str) -> "Node":
        return self.start(
            "--id", node_id, "--listen-peer", self.peer_address, "--join", via.client_address, *flags, **environment
        )

    def run(self, command: Sequence[str], **environment: str) -> "Node":
        """Kill the current process, and start `command`. Its output replaces the previous `output`."""
        self.command = command
        self._spawn(command, LONG_ELECTION_TIMEOUT | environment)
        return self

    def restart(self, *more_flags: str, **environment: str) -> "Node":
        return self.run((*self.command, *more_flags), **environment)

    def wipe(self) -> None:
        self.kill()
        shutil.rmtree(self.directory)

    def call_rpc(self, method: str, request: Any) -> Any:
        with grpc.insecure_channel(self.client_address, options=[("grpc.use_local_subchannel_pool", 1)]) as channel:
            return call_rpc(channel, method, request, timeout_s=WAIT_S)

    def member_rpc(self, verb: str, **fields: Any) -> Any:
        """Call a method of the Cluster service, such as MemberAdd for the verb `Add`."""
        return self.call_rpc(f"Cluster/Member{verb}", getattr(rpc, f"Member{verb}Request")(**fields))

    def peer_addresses(self) -> dict[int, str]:
        """Return the peer address of every member, by member id."""
        return {m.ID: m.peerURLs[0].removeprefix("http://") for m in self.member_rpc("List").members}

    def put_test_key(self, value: str) -> None:
        self.call_rpc("KV/Put", rpc.PutRequest(key=b"key", value=value.encode()))

    def get_test_key(self) -> str:
        return self.call_rpc("KV/Range", rpc.RangeRequest(key=b"key")).kvs[0].value.decode()


def peer_list(*members: Node) -> str:
    """Return the value of `--peers` that gives the nodes the ids 1, 2 and so on."""
    return ",".join(f"{node_id}={node.peer_address}" for node_id, node in enumerate(members, 1))


@contextmanager
def unstarted_nodes(directory: Path, *, count: int = 6) -> Iterator[dict[int, Node]]:
    """Yield unstarted nodes, numbered from 1. On exit, print the end of their logs for pytest's failure report."""
    port = free_base_port(nodes=count)
    nodes = {n + 1: Node(directory / str(n + 1), port + n * PORTS_PER_NODE) for n in range(count)}
    try:
        yield nodes
    finally:
        for node in nodes.values():
            node.close()
