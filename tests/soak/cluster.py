"""A secured `LocalCluster` with each node on a host of its own, and the faults and measurements of the soak test."""

import shutil
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import psutil
from kvclient import FailedPrecondition, KvError
from kvclient.errors import AlreadyExists

from kvstore.net.tls.authority import Authority
from kvstore.system.processes import Process
from kvstore.testing.devcluster.cluster import LocalCluster
from tests.deploy.hosts import Network
from tests.e2e.clusters import retry
from tests.waiting import WAIT_S, block_until

NODE_IDS = (1, 2, 3)
PASSWORD = "soak test"  # of the user `app`
_APP_KEY_PREFIX = "mixed/"  # the user `app` may read and write only these keys
_METRICS_PORT = 2381
_ROOT_UID_GID = "0:0"
_UNUSED_MAC = "02:00:00:00:00:ff"


class SoakCluster(LocalCluster):
    """Nodes with user authentication, and with mutual TLS for clients and peers. `flags` go to every node."""

    def __init__(self, directory: Path, network: Network, flags: Sequence[str]) -> None:
        authority = Authority.create(directory / "certs")
        authority.issue_client("app")
        self._hosts = {i: network.add_host(user=_ROOT_UID_GID, mounts={str(directory): directory}) for i in NODE_IDS}
        for node_id, host in self._hosts.items():
            authority.issue_node(node_id, [host.address])
        flags = (*flags, f"--listen-metrics-urls=http://0.0.0.0:{_METRICS_PORT}")
        super().__init__(directory, secure=True, server_command=["kv-server"], server_flags=flags)

    @property
    def app_options(self) -> dict[str, Any]:
        """The keyword arguments with which a client connects as the user `app`."""
        cert, key = self.certs.client("app")
        return self.client_options | {"cert": cert, "key": key}

    def add_app_user(self) -> None:
        def add() -> None:
            with suppress(AlreadyExists, FailedPrecondition):
                root.auth.add_user("app", PASSWORD)
            with suppress(AlreadyExists, FailedPrecondition):
                root.auth.add_role("app")
            root.auth.grant_role("app", "app")
            root.auth.grant_permission("app", "readwrite", _APP_KEY_PREFIX, prefix=True)

        with self._connect(NODE_IDS) as root:
            retry(add)

    def drop_packets(self, sender: int, receiver: int) -> None:
        """Lose all packets in one direction, with no error for the sender. Unlike `partition`, this stalls TCP."""
        self._edit_arp_table(sender, "replace", self._hosts[receiver].address, "lladdr", _UNUSED_MAC)

    def stop_dropping_packets(self, sender: int, receiver: int) -> None:
        self._edit_arp_table(sender, "delete", self._hosts[receiver].address)

    def wait_voting(self) -> None:
        """Wait until every node has caught up and votes."""

        def is_ready(node_id: int) -> bool:
            return self._hosts[node_id].http_get(_METRICS_PORT, "/readyz").startswith("200")

        self._wait(NODE_IDS, is_ready, "is not ready", 5 * WAIT_S)

    def move_leader(self, node_id: int) -> None:
        def leads() -> bool:
            with suppress(KvError):
                if all(status.leader == node_id for status in root.status()):
                    return True
                root.maintenance.move_leader(node_id)
            return False

        with self._connect(NODE_IDS) as root:
            block_until(leads)

    def resource_usage(self) -> dict[int, dict[str, int]]:
        """Return the resource usage of each running node. Omit one that dies or deletes a file meanwhile."""
        usage = {}
        for node_id in filter(self.is_alive, NODE_IDS):
            with suppress(psutil.NoSuchProcess, FileNotFoundError):
                disk_bytes = sum(path.stat().st_blocks * 512 for path in self.node_dir(node_id).rglob("*"))
                process = psutil.Process(self.process(node_id).pid)
                usage[node_id] = {
                    "memory_kib": process.memory_info().rss >> 10,
                    "descriptors": process.num_fds(),
                    "disk_kib": disk_bytes >> 10,
                }
        return usage

    def _address(self, node_id: int, *, offset: int = 0) -> str:
        return f"{self._hosts[node_id].address}:{self._base_port + offset}"

    def _check_ports_free(self, node_id: int) -> None:
        """Do nothing, because no other process runs on the node's host."""

    def _spawn(self, node_id: int, command: list[str], environment: Mapping[str, str]) -> Process:
        host = self._hosts[node_id]
        host.env = dict(environment)
        return super()._spawn(node_id, host.inside(command), {})

    def _edit_arp_table(self, node_id: int, *arguments: str) -> None:
        self._hosts[node_id].run(shutil.which("ip"), "neighbor", *arguments, "dev", "eth0")
