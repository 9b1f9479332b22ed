"""The `Server` objects of a cluster that runs on one event loop."""

import asyncio
from collections.abc import Iterable
from contextlib import suppress
from random import Random
from typing import Any

from kvstore.net.partitions import Partitions
from kvstore.net.tls import CertsDirectory
from kvstore.paxos.configurations import is_quorum
from kvstore.paxos.effects import Role
from kvstore.paxos.types import node_id_of
from kvstore.server.config.server_config import ServerConfig
from kvstore.server.node.node import Node
from kvstore.server.server import Server
from kvstore.server.startup.refusals import NodeRemoved
from kvstore.server.startup.running import RunningNode
from kvstore.testing.cluster import NodeFailed
from tests.net.tls.certificates import node_tls_config

_READ_TIMEOUT_S = 3  # enough for distant nodes


def server_config(settings: dict[str, Any], certs: CertsDirectory | None) -> ServerConfig:
    """Build a node's configuration, without the warnings about slow requests, which a busy machine would cause."""
    settings = {"warning_apply_duration": "0", "warning_unary_request_duration": "0"} | settings
    tls = node_tls_config(certs, settings["id"]) if settings.pop("certs_dir", None) and certs else None
    return ServerConfig.build(**{"client_tls": tls, "peer_tls": tls} | settings)


class Servers:
    """Starts and stops servers, and ends one that fails, as its process would. Use it only on their event loop.

    Attributes:
        running: The servers that have been started and not stopped, by node id.
        failures: The node id and cause of each fatal error.
    """

    def __init__(self, partitions: Partitions, *, seed: int = 0) -> None:
        self.running: dict[int, Server] = {}
        self._partitions = partitions
        self._rng = Random(seed)
        self._starts: dict[int, asyncio.Task[None]] = {}
        self._exits: list[asyncio.Task[None]] = []
        self.failures: list[tuple[int, BaseException]] = []

    def running_node(self, node_id: int) -> RunningNode:
        running = self.running[node_id].running
        assert running is not None, f"node {node_id} has not started"
        return running

    def node(self, node_id: int) -> Node:
        return self.running_node(node_id).node

    def start(self, config: ServerConfig) -> None:
        """Start a server without waiting for it."""
        node_id = config.node_id
        server = Server(config, message_filter=self._partitions.can_send, rng=Random(self._rng.random()))

        async def start() -> None:
            try:
                await server.start()
            except Exception as error:
                self._on_failure(node_id, server, error)

        server.failure.add_done_callback(lambda failure: self._on_failure(node_id, server, failure.result()))
        self.running[node_id], self._starts[node_id] = server, asyncio.create_task(start())

    async def stop(self, node_ids: Iterable[int], *, gracefully: bool) -> None:
        """Stop those of the servers that run, and wait until they have released their files and ports."""
        for node_id in list(node_ids):
            self._begin_exit(node_id, gracefully=gracefully)
        exits, self._exits = self._exits, []
        await asyncio.gather(*exits)

    def check(self) -> None:
        """Raise `NodeFailed` if a server has ended with a fatal error."""
        for node_id, cause in self.failures:
            raise NodeFailed(f"node {node_id} failed: {cause}") from cause

    def has_started(self, node_id: int) -> bool:
        return node_id in self.running and self._starts[node_id].done()

    def has_joined(self, node_id: int) -> bool:
        """Return whether a node has published its name and, unless it is a learner, votes."""
        if not self.has_started(node_id):
            return False
        node = self.node(node_id)
        is_published = any(member.node_id == node_id for member in node.store.members.all())
        joining = {*node.configuration().promoting, *node.status().pending_voters}
        return is_published and node_id not in map(node_id_of, joining)

    def leads_majority(self, node_id: int) -> bool:
        statuses = {i: self.node(i).replica.status() for i, server in self.running.items() if server.running}
        if (own := statuses.get(node_id)) is None or own.role is not Role.LEADER:
            return False
        supporters = [
            status.acceptor_id
            for i, status in statuses.items()
            if status.leader == own.acceptor_id and self._are_connected(node_id, i)
        ]
        return is_quorum(self.node(node_id).configuration(), supporters)

    async def serves_linearizable_reads(self, node_id: int) -> bool:
        with suppress(TimeoutError):
            async with asyncio.timeout(_READ_TIMEOUT_S):
                if self.has_started(node_id):
                    await self.node(node_id).wait_for_read_index()
                    return True
        return False

    def _are_connected(self, one: int, other: int) -> bool:
        return self._partitions.can_send(one, other) and self._partitions.can_send(other, one)

    def _begin_exit(self, node_id: int, *, gracefully: bool) -> None:
        async def exit_(server: Server, start: asyncio.Task[None]) -> None:
            start.cancel()
            await asyncio.wait([start])
            await (server.stop() if gracefully else server.crash())

        if (server := self.running.pop(node_id, None)) is not None:
            self._exits.append(asyncio.create_task(exit_(server, self._starts[node_id])))

    def _on_failure(self, node_id: int, server: Server, cause: BaseException) -> None:
        if not isinstance(cause, NodeRemoved):
            self.failures.append((node_id, cause))
        if self.running.get(node_id) is server:
            self._begin_exit(node_id, gracefully=isinstance(cause, NodeRemoved))
