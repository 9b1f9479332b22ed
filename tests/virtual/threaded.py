"""A cluster for tests of blocking code, which starts several times faster than a `ProcessCluster`."""

import asyncio
import gc
import threading
from collections.abc import Callable, Coroutine, Mapping
from contextlib import ExitStack
from pathlib import Path
from typing import Any, TypeVar

from kvstore.server.config.server_config import ServerConfig
from kvstore.testing.cluster import ClusterError, TestCluster
from tests.virtual.clock import SteadyLoop
from tests.virtual.servers import Servers, server_config

T = TypeVar("T")


class InProcessCluster(TestCluster):
    """A `TestCluster` whose nodes share a `SteadyLoop` in a background thread of this process.

    The nodes stall together and their clock then stops, so a busy machine causes no election even with short timeouts.
    They see the test's patches. A node cannot restart while a forked child holds its ports and locks.
    """

    def __init__(self, data_dir: Path | None = None, **settings: Any) -> None:
        super().__init__(data_dir, **{"heartbeat_ms": 20, "election_timeout_ms": 200} | settings)

    def is_alive(self, node_id: int) -> bool:
        return self._known(node_id) in self.servers.running

    def _launch(self, cleanup: ExitStack) -> None:
        self._prepare_nodes()
        self.servers = Servers(self._running_partitions())
        self._loop = SteadyLoop()
        thread = threading.Thread(target=self._run_loop, name="in-process cluster", daemon=True)
        thread.start()
        cleanup.callback(gc.collect)  # gRPC's poller thread exits only when its objects' reference cycles are collected
        cleanup.callback(setattr, self, "_partitions", None)
        cleanup.callback(thread.join)
        cleanup.callback(self._loop.call_soon_threadsafe, self._loop.stop)
        cleanup.callback(lambda: self._run(self.servers.stop(self.servers.running, gracefully=False)))
        for node_id in self.node_ids:
            self._start_node(node_id, {})

    def _run_loop(self) -> None:
        with asyncio.Runner(loop_factory=lambda: self._loop) as runner:  # which cancels leftover tasks
            runner.get_loop().run_forever()

    def _run(self, work: Coroutine[Any, Any, T]) -> T:
        """Run `work` on the loop and return its result. Cancel `work` if the caller is interrupted."""
        future = asyncio.run_coroutine_threadsafe(work, self._loop)
        try:
            return future.result()
        finally:
            future.cancel()

    def _call(self, function: Callable[..., T], *arguments: Any) -> T:
        async def call() -> T:
            return function(*arguments)

        return self._run(call())

    def _configure(self, node_id: int) -> ServerConfig:
        return server_config(self._settings(node_id), self.certs)

    def _start_node(self, node_id: int, environment: Mapping[str, str]) -> None:
        if environment:
            raise ClusterError("an in-process node has no environment of its own: use a ProcessCluster")
        self._call(self.servers.start, self._configure(node_id))

    def _stop_node(self, node_id: int, *, gracefully: bool) -> None:
        self._run(self.servers.stop([node_id], gracefully=gracefully))

    def _check_nodes(self) -> None:
        self.servers.check()

    def _has_started(self, node_id: int) -> bool:
        return self.servers.has_started(node_id)

    def _has_joined(self, node_id: int) -> bool:
        return self._call(self.servers.has_joined, node_id)

    def _serves_linearizable_reads(self, node_id: int) -> bool:
        return self._run(self.servers.serves_linearizable_reads(node_id))

    def _leads_majority(self, node_id: int) -> bool:
        return self._call(self.servers.leads_majority, node_id)
