"""A faulty cluster whose machines can be cloned."""

import shutil
from pathlib import Path
from random import Random
from typing import Any

from kvclient import AsyncClient

from kvstore.net.partitions import NODES_MAX
from kvstore.net.tls import CertsDirectory
from kvstore.net.tls.authority import ensure_certificates
from kvstore.server.config.server_config import ServerConfig
from kvstore.server.server import Server
from tests.net.tls.certificates import node_tls_config
from tests.virtual.faulty import FaultyCluster, Machine, _Processes
from tests.virtual.hosts import current_host
from tests.virtual.servers import server_config


class ClonedCluster(FaultyCluster):
    """Each of the first nodes has a second machine, with the ports of an unused node id, on which a copy can run.

    A copy is restarted when it exits, and no error of its own fails the test.

    Attributes:
        copies: The second machines, by node id.
    """

    def __init__(self, data_dir: Path, *, has_peer_tls: bool = False, **options: Any) -> None:
        # The checkers assume that each acceptor runs on one directory, and a copy may take the place of its original.
        super().__init__(data_dir, checked=False, **options)
        if has_peer_tls:
            certs = CertsDirectory(data_dir / "certs")
            ensure_certificates(certs.path, nodes=self.node_ids)
            self.node_settings = {i: {"peer_tls": node_tls_config(certs, i)} for i in self.node_ids}
        self.copies: dict[int, Machine] = {}
        for node_id in self.node_ids:
            machine = self.copies[node_id] = Machine(node_id, self.copy_dir(node_id), self.network, Random(node_id))
            machine.name = f"copy of node {node_id}"
            machine.expected_errors = (Exception,)
            for offset in (0, 1):
                self.network.listeners[_port(self.copy_address(node_id, offset=offset))] = machine

    def copy_dir(self, node_id: int) -> Path:
        return self.data_dir / f"copy-{node_id}"

    def copy_address(self, node_id: int, *, offset: int = 1) -> str:
        """Return the peer address of a copy, or its client address if `offset` is 0."""
        assert 2 * len(self.copies) <= NODES_MAX, "the copies need ports of their own"
        return self._address(NODES_MAX + 1 - node_id, offset=offset)

    def copy_client(self, node_id: int, **options: Any) -> AsyncClient[Any]:
        return AsyncClient([self.copy_address(node_id, offset=0)], **options)

    def clone(self, node_id: int) -> None:
        """Copy a node's files as they are at this moment, as a snapshot of its disk does."""
        shutil.copytree(self.node_dir(node_id), self.copy_dir(node_id), ignore=shutil.ignore_patterns("*-shm"))

    def start_copy(self, node_id: int, **changes: Any) -> None:
        """Start a copy, with its original's settings except for `changes` and the addresses that it listens on."""
        own = {
            "data_dir": str(self.copy_dir(node_id)),
            "listen_peer": self.copy_address(node_id),
            "listen_client": self.copy_address(node_id, offset=0),
        }
        self._copy_processes.start(server_config(self._settings(node_id) | self.settings | own | changes, None))

    def resolve_names_to_copies(self, *node_ids: int) -> None:
        """Make the addresses of these members, and of no others, lead from the copies to their copies."""
        for machine in self.copies.values():
            machine.redirects = {_port(self.peer_address(i)): _port(self.copy_address(i)) for i in node_ids}

    async def kill_copies(self, *node_ids: int) -> None:
        await self._copy_processes.stop(node_ids, gracefully=False)

    async def __aexit__(self, *exc_info: object) -> None:
        await self.kill_copies(*self.copies)
        await super().__aexit__(*exc_info)

    def _create_servers(self) -> Any:
        self._copy_processes = _Processes(self._running_partitions(), self.copies.__getitem__, self.network, self._seed)
        return super()._create_servers()

    def _create_server(self, config: ServerConfig, **options: Any) -> Server:
        is_copy = current_host(None) in self.copies.values()
        return (self._copy_processes if is_copy else self._servers).create_server(config, **options)


def _port(address: str) -> int:
    return int(address.rpartition(":")[2])
