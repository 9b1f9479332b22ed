"""Exports the clusters for tests, and defines the one that imports the server into the test process."""

import asyncio
import gc
import logging
import threading
from collections.abc import Callable, Coroutine, Mapping
from contextlib import ExitStack
from typing import Any, TypeVar

from kvstore.devcluster.base import ClusterError
from kvstore.paxos.configurations import is_quorum
from kvstore.paxos.effects import Role
from kvstore.server.config import ServerConfig
from kvstore.server.server import Server
from kvstore.server.startup import NodeRemoved
from kvstore.testing.base import NodeFailed, ProcessCluster, TestCluster

__all__ = ["ClusterError", "InProcessCluster", "NodeFailed", "ProcessCluster", "TestCluster"]

T = TypeVar("T")


class InProcessCluster(TestCluster):
    """A `TestCluster` whose nodes share one event loop in a background thread of this process.

    It starts several times faster than a `ProcessCluster`, and a debugger can step into its nodes. But they see the
    test's patches and frozen clocks, and a node that stalls also stalls the others.
    """

    def is_alive(self, node_id: int) -> bool:
        """Return whether a node is running."""
        return self._known(node_id) in self._servers

    def _launch(self, cleanup: ExitStack) -> None:
        self._servers: dict[int, Server] = {}
        self._starts: dict[int, asyncio.Task[None]] = {}
        self._exits: list[asyncio.Task[None]] = []  # these shut down nodes that failed or were removed
        self._failures: list[tuple[int, BaseException]] = []
        self._loop = asyncio.new_event_loop()
        thread = threading.Thread(target=self._run_loop, name="in-process cluster", daemon=True)
        logging.getLogger("asyncio").addFilter(_is_not_spurious_wakeup)
        thread.start()
        cleanup.callback(gc.collect)  # gRPC's poller thread exits only when its objects' reference cycles are collected
        cleanup.callback(setattr, self, "_partitions", None)
        cleanup.callback(thread.join)
        cleanup.callback(self._loop.call_soon_threadsafe, self._loop.stop)
        cleanup.callback(lambda: self._run(self._stop_servers(*self._servers, gracefully=False)))
        self._start_nodes()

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

    def _call(self, function: Callable[[], T]) -> T:
        async def call() -> T:
            return function()

        return self._run(call())

    def _configure(self, node_id: int) -> ServerConfig:
        settings = {"warning_apply_duration": "0", "warning_unary_request_duration": "0"} | self._settings(node_id)
        tls = self.certs.node_config(node_id) if settings.pop("certs_dir", None) and self.certs else None
        return ServerConfig.build(client_tls=tls, peer_tls=tls, **settings)

    def _start_node(self, node_id: int, environment: Mapping[str, str]) -> None:
        if environment:
            raise ClusterError("an in-process node has no environment of its own: use a ProcessCluster")
        config = self._configure(node_id)

        async def run(server: Server) -> None:
            try:
                await server.start()
            except Exception as error:
                self._on_failure(node_id, server, error)

        def start() -> None:
            server = self._servers[node_id] = Server(config, message_filter=self._running_partitions().can_send)
            server.failure.add_done_callback(lambda failure: self._on_failure(node_id, server, failure.result()))
            self._starts[node_id] = asyncio.create_task(run(server))

        self._call(start)

    def _stop_node(self, node_id: int, *, gracefully: bool) -> None:
        self._run(self._stop_servers(node_id, gracefully=gracefully))

    async def _stop_servers(self, *node_ids: int, gracefully: bool) -> None:
        for node_id in node_ids:
            self._begin_exit(node_id, gracefully=gracefully)
        exits, self._exits = self._exits, []
        await asyncio.gather(*exits)

    def _begin_exit(self, node_id: int, *, gracefully: bool) -> None:
        async def exit_(server: Server, start: asyncio.Task[None]) -> None:
            start.cancel()
            await asyncio.wait([start])
            await (server.stop() if gracefully else server.crash())

        if (server := self._servers.pop(node_id, None)) is not None:
            self._exits.append(asyncio.create_task(exit_(server, self._starts[node_id])))

    def _on_failure(self, node_id: int, server: Server, cause: BaseException) -> None:
        if not isinstance(cause, NodeRemoved):
            self._failures.append((node_id, cause))
        if self._servers.get(node_id) is server:
            self._begin_exit(node_id, gracefully=isinstance(cause, NodeRemoved))

    def _check_nodes(self) -> None:
        for node_id, cause in self._failures:
            raise NodeFailed(f"node {node_id} failed: {cause}") from cause

    def _is_ready(self, node_id: int) -> bool:
        return self._starts[node_id].done() and self.is_alive(node_id)

    def _has_leader(self, node_id: int) -> bool:
        status = self._call(server.status) if (server := self._servers.get(node_id)) else None
        return status is not None and status.leader is not None

    def _leads_majority(self, node_id: int) -> bool:
        def leads() -> bool:
            statuses = {i: status for i, server in self._servers.items() if (status := server.status())}
            if (own := statuses.get(node_id)) is None or own.role is not Role.LEADER:
                return False
            can_send = self._running_partitions().can_send
            supporters = [
                status.acceptor_id
                for i, status in statuses.items()
                if status.leader == own.acceptor_id and can_send(node_id, i) and can_send(i, node_id)
            ]
            return is_quorum(self._servers[node_id].configuration(), supporters)

        return self._call(leads)


def _is_not_spurious_wakeup(record: logging.LogRecord) -> bool:
    """Drop the harmless error that asyncio logs when gRPC's process-wide poller wakes a loop that has no event."""
    would_block = record.exc_info and isinstance(record.exc_info[1], BlockingIOError)
    return not (would_block and "PollerCompletionQueue._handle_events" in record.getMessage())
