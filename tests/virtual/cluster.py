"""A cluster of production servers on a test's own event loop, and so on its virtual clock.

    async def test_returning_follower_does_not_depose_the_leader(virtual_cluster: VirtualCluster) -> None:
        leader = virtual_cluster.leader
        with virtual_cluster.isolated(virtual_cluster.followers[0]):
            await asyncio.sleep(5 * virtual_cluster.election_timeout_s)  # takes no real time
        assert await virtual_cluster.settled() == leader
        await virtual_cluster.client().put("key", "value")

The `virtual_cluster` fixture has three nodes with the production timeouts. For others, mark the test, as in
`@pytest.mark.kv_cluster(nodes=1, quota_backend_bytes=4096)`, or write `async with VirtualCluster(tmp_path)`.
Any fixture may return a `VirtualCluster`: it is started before the test and stopped after it.
"""

import asyncio
from collections.abc import Iterator
from contextlib import AsyncExitStack, contextmanager
from pathlib import Path
from typing import Any, Self

from kvclient import AsyncClient

from kvstore.api.frontend import Frontend
from kvstore.net.partitions import NODES_MAX
from kvstore.net.ports import free_base_port
from kvstore.server.config.server_config import ServerConfig
from kvstore.server.node.loop import NodeLoop
from kvstore.server.node.node import Node
from kvstore.testing.devcluster.base import ClusterLayout, next_node_id
from tests.virtual.checkers import Checkers
from tests.virtual.servers import Servers, server_config
from tests.waiting import WAIT_S, until

_POLL_S = 0.01


class VirtualCluster(ClusterLayout):
    """Nodes are named by their ids, from 1. The methods that wait raise `NodeFailed` if a node has a fatal error.

    Args:
        data_dir: The parent of the nodes' data directories.
        nodes: Number of nodes.
        secure: Use mutual TLS, and enable authentication. `client` then connects as root.
        seed: Decides the nodes' random delays. Runs can still differ, because ids and the order of I/O are not seeded.
        checked: Whether the simulator's checkers watch the nodes. They assume that no file is changed behind a node.
        **settings: Settings of `kv-server`.

    Attributes:
        settings: Changes apply to the nodes that start afterwards.
    """

    def __init__(
        self,
        data_dir: Path,
        *,
        nodes: int = 3,
        secure: bool = False,
        seed: int = 0,
        checked: bool = True,
        **settings: Any,
    ) -> None:
        super().__init__(data_dir, nodes=nodes, base_port=free_base_port(nodes=NODES_MAX), secure=secure)
        self.settings = settings
        self.checkers = Checkers(self.data_dir, self._has_effects) if checked else None
        self._seed = seed
        self._cleanup = AsyncExitStack()

    async def __aenter__(self) -> Self:
        self.data_dir.mkdir(parents=True, exist_ok=True)
        self._prepare_nodes()
        self._servers = self._create_servers()
        async with AsyncExitStack() as cleanup:
            if self.checkers is not None:
                cleanup.enter_context(self.checkers.attached())
            cleanup.callback(self._servers.check)
            cleanup.push_async_callback(lambda: self.kill(*self.node_ids))
            for node_id in self.node_ids:
                self._servers.start(self.config(node_id))
            await self.settled()
            if self.certs is not None:
                await self._enable_auth()
            self._cleanup = cleanup.pop_all()
        return self

    async def __aexit__(self, *_exc_info: object) -> None:
        await self._cleanup.aclose()

    @property
    def leader(self) -> int:
        """The node that leads a majority now. After a fault, `settled` waits for one."""
        leader = self._find_leader()
        assert leader is not None, "no node leads a majority"
        return leader

    @property
    def followers(self) -> list[int]:
        """The running nodes other than the leader."""
        return sorted(self._servers.running.keys() - {self.leader})

    @property
    def election_timeout_s(self) -> float:
        return self.config(self.node_ids[0]).election_timeout_ms / 1000

    def config(self, node_id: int) -> ServerConfig:
        return server_config(self._settings(node_id) | self.settings, self.certs)

    def frontend(self, node_id: int) -> Frontend:
        return self._servers.running_node(node_id).serving.frontend

    def node(self, node_id: int) -> Node:
        return self._servers.node(node_id)

    def node_loop(self, node_id: int) -> NodeLoop:
        return self._servers.running_node(node_id).node_loop

    def is_alive(self, node_id: int) -> bool:
        return node_id in self._servers.running

    def client(self, *node_ids: int, **options: Any) -> AsyncClient[Any]:
        """Return a client of the given nodes (default: all), which is closed before the cluster stops."""
        endpoints = map(self.endpoint, node_ids or self.node_ids)
        defaults = {"timeout": WAIT_S, "shuffle_endpoints": False}
        client = AsyncClient(list(endpoints), **defaults | self.client_options | options)
        self._cleanup.push_async_exit(client)
        return client

    async def settled(self, *node_ids: int) -> int:
        """Wait as `Cluster.wait_settled` does for the given nodes (default: all that run), and return the leader."""
        async with asyncio.timeout(WAIT_S):
            while True:
                self._servers.check()
                waiting, leader = node_ids or tuple(self._servers.running), self._find_leader()
                if leader is not None and all(map(self._servers.has_joined, waiting)):
                    reads = [await self._servers.serves_linearizable_reads(node_id) for node_id in waiting]
                    if all(reads) and leader == self._find_leader():
                        return leader
                await asyncio.sleep(_POLL_S)

    @contextmanager
    def isolated(self, node_id: int) -> Iterator[None]:
        """Drop a node's peer messages in both directions during the block, and then heal all partitions."""
        self.partition(node_id, set(self.node_ids) - {node_id})
        try:
            yield
        finally:
            self.heal()

    async def kill(self, *node_ids: int) -> None:
        """Crash nodes as SIGKILL does."""
        await self._servers.stop(node_ids, gracefully=False)

    async def terminate(self, *node_ids: int) -> None:
        """Stop nodes gracefully, as SIGTERM does."""
        await self._servers.stop(node_ids, gracefully=True)

    async def restart(self, *node_ids: int) -> None:
        """Start nodes, first terminating those that run, and wait until they accept requests, even without a leader."""
        await self.terminate(*node_ids)
        for node_id in node_ids:
            self._servers.start(self.config(node_id))
        await until(lambda: all(self._servers.has_started(i) or not self.is_alive(i) for i in node_ids))
        self._servers.check()

    async def add(self, *, learner: bool = False) -> int:
        """Start a node that joins as a voter or as a learner, wait until it has settled, and return its id."""
        node_id = next_node_id(self.node_ids)
        self._prepare_joiner(node_id, {"learner": learner})
        self._servers.start(self.config(node_id))
        await self.settled(node_id)
        return node_id

    async def failure(self) -> BaseException:
        """Wait until a node has ended with a fatal error, and return that error, which then does not fail the test."""
        await until(lambda: self._servers.failures)
        return self._servers.failures.pop(0)[1]

    def _create_servers(self) -> Servers:
        return Servers(self._running_partitions(), seed=self._seed)

    def _has_effects(self, _node_id: int) -> bool:
        """Return whether what a node's objects do still reaches its disk and its peers."""
        return True

    def _find_leader(self) -> int | None:
        return next(filter(self._servers.leads_majority, self._servers.running), None)

    async def _enable_auth(self) -> None:
        async with AsyncClient(self.endpoints, timeout=WAIT_S, exactly_once=False, **self.client_options) as client:
            if "root" not in await client.auth.users():
                await client.auth.add_user("root", password=None)
                await client.auth.add_role("root")
                await client.auth.grant_role("root", "root")
                await client.auth.enable()
        await self.settled()
