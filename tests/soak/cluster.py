"""Three secured `kv-server` processes in network namespaces, with the faults and measurements of the soak test."""

import asyncio
import shutil
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from pathlib import Path
from typing import Any

import psutil
from kvclient import AsyncClient, FailedPrecondition, KvError
from kvclient.errors import AlreadyExists

from kvstore.net.tls import CertsDirectory
from kvstore.net.tls.authority import Authority
from tests.deploy.hosts import Network
from tests.waiting import WAIT_S

NODE_IDS = (1, 2, 3)
PASSWORD = "soak test"  # of the user `app`
_APP_KEY_PREFIX = "mixed/"  # the user `app` may read and write only these keys
_METRICS_PORT = 2381
_ROOT_UID_GID = "0:0"
_UNUSED_MAC = "02:00:00:00:00:ff"


async def retry_until_true(condition: Callable[[], Awaitable[object]]) -> None:
    """Poll until `condition` is true, ignoring client errors, or raise `TimeoutError`."""
    async with asyncio.timeout(5 * WAIT_S):
        while True:
            with suppress(KvError):
                if await condition():
                    return
            await asyncio.sleep(0.5)


class SoakCluster:
    """Nodes with user authentication, and with mutual TLS for clients and peers. `flags` go to every node."""

    def __init__(self, directory: Path, network: Network, flags: Iterable[str]) -> None:
        self._directory = directory
        self._certs = CertsDirectory(directory / "certs")
        authority = Authority.create(self._certs.path)
        self.hosts = {i: network.add_host(user=_ROOT_UID_GID, mounts={str(directory): directory}) for i in NODE_IDS}
        for node_id, host in self.hosts.items():
            authority.issue_node(node_id, [host.address])
        for user in ("root", "app"):
            authority.issue_client(user)
        self._flags = (
            *flags,
            f"--certs-dir={self._certs.path}",
            f"--listen-metrics-urls=http://0.0.0.0:{_METRICS_PORT}",
        )
        peers = ",".join(f"{i}={host.address}:2380" for i, host in self.hosts.items())
        self._member_flags = {i: [f"--peers={peers}"] for i in NODE_IDS}
        self._running: set[int] = set()

    def connect(self, common_name: str, node_ids: Iterable[int] = NODE_IDS, **options: Any) -> AsyncClient:
        """Return a client with the certificate of `root` or `app`."""
        cert, key = self._certs.client(common_name)
        return AsyncClient(self._endpoints(node_ids), ca_cert=self._certs.ca.cert, cert=cert, key=key, **options)

    async def set_up(self) -> None:
        """Start the nodes, create the users and enable authentication."""
        for node_id in NODE_IDS:
            self.start(node_id)
        await self.wait_voting()

        async def enable_auth() -> bool:
            for name, password in (("root", None), ("app", PASSWORD)):
                with suppress(AlreadyExists, FailedPrecondition):
                    await root.auth.add_user(name, password)
                with suppress(AlreadyExists, FailedPrecondition):
                    await root.auth.add_role(name)
                await root.auth.grant_role(name, name)
            await root.auth.grant_permission("app", "readwrite", _APP_KEY_PREFIX, prefix=True)
            await root.auth.enable()
            return (await root.auth.status()).enabled

        async with self.connect("root", timeout=WAIT_S) as root:
            await retry_until_true(enable_auth)

    def start(self, node_id: int) -> None:
        node_flags = (f"--id={node_id}", f"--data-dir={self._directory / str(node_id)}", *self._member_flags[node_id])
        self.hosts[node_id].start(["kv-server", *node_flags, *self._flags])
        self._running.add(node_id)

    def kill(self, node_id: int) -> None:
        self._check_running()
        self._running.remove(node_id)
        self.hosts[node_id].kill()

    def wipe(self, node_id: int) -> None:
        """Delete a killed node's data, so that its next start replaces the member."""
        shutil.rmtree(self._directory / str(node_id))
        others = ",".join(self._endpoints(i for i in NODE_IDS if i != node_id))
        peer = f"{self.hosts[node_id].address}:2380"
        self._member_flags[node_id] = [f"--listen-peer={peer}", f"--join={others}", "--replace"]

    def drop_packets(self, sender: int, receiver: int) -> None:
        """Lose all packets in one direction, with no error for the sender. Clients still reach both nodes."""
        self._edit_arp_table(sender, "replace", self.hosts[receiver].address, "lladdr", _UNUSED_MAC)

    def stop_dropping_packets(self, sender: int, receiver: int) -> None:
        self._edit_arp_table(sender, "delete", self.hosts[receiver].address)

    async def wait_voting(self) -> None:
        """Wait until every node has caught up and votes."""

        async def are_ready() -> bool:
            self._check_running()
            probes = (asyncio.to_thread(host.http_get, _METRICS_PORT, "/readyz") for host in self.hosts.values())
            return all(response.startswith("200") for response in await asyncio.gather(*probes))

        await retry_until_true(are_ready)

    async def move_leader(self, node_id: int) -> None:
        async def leads() -> bool:
            if all(status.leader == node_id for status in await root.status()):
                return True
            await root.maintenance.move_leader(node_id)
            return False

        async with self.connect("root") as root:
            await retry_until_true(leads)

    def resource_usage(self) -> dict[int, dict[str, int]]:
        """Return the resource usage of each running node."""
        self._check_running()
        usage = {}
        for node_id in sorted(self._running):
            process, disk_bytes = psutil.Process(self.hosts[node_id].process.pid), 0
            for path in (self._directory / str(node_id)).rglob("*"):
                with suppress(FileNotFoundError):
                    disk_bytes += path.stat().st_blocks * 512
            usage[node_id] = {
                "memory_kib": process.memory_info().rss >> 10,
                "descriptors": process.num_fds(),
                "disk_kib": disk_bytes >> 10,
            }
        return usage

    def _check_running(self) -> None:
        for node_id in self._running:
            assert self.hosts[node_id].process.poll() is None, f"node {node_id} has exited"

    def _endpoints(self, node_ids: Iterable[int]) -> list[str]:
        return [f"{self.hosts[i].address}:2379" for i in node_ids]

    def _edit_arp_table(self, node_id: int, *arguments: str) -> None:
        self.hosts[node_id].run(shutil.which("ip"), "neighbor", *arguments, "dev", "eth0")
