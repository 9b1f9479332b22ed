"""An in-process cluster for tests, with crashes, partitions and membership changes.

Each node runs the same code as `kv-server`, with its own data directory and loopback ports. All nodes share one event
loop in a background thread, so a node that stalls also stalls the others. To pause or slow down a single node, use
`kvstore.devcluster.cluster.LocalCluster`, which runs one process per node.
"""

import asyncio
import gc
import logging
import shutil
import tempfile
import threading
import time
from collections.abc import Callable, Coroutine, Iterable
from contextlib import suppress
from dataclasses import dataclass
from itertools import combinations
from pathlib import Path
from typing import Any, Final, Self, TypeVar

from kvstore.devcluster.members import (
    NODES_MAX,
    check_replaceable,
    enable_auth,
    has_joined,
    next_node_id,
    remove_member,
    root_client_options,
)
from kvstore.devcluster.processes import wait_until
from kvstore.devcluster.state import ClusterError
from kvstore.net.ports import HOST, PORTS_PER_NODE, free_base_port
from kvstore.net.tls import CertsDirectory
from kvstore.net.tls.authority import ensure_certificates
from kvstore.paxos.configurations import is_quorum
from kvstore.paxos.effects import Role
from kvstore.paxos.types import NodeId
from kvstore.server.config import ConfigError, ServerConfig
from kvstore.server.server import Server
from kvstore.server.startup import NodeRemoved

__all__ = ["ClusterError", "InProcessCluster", "NodeFailed"]

T = TypeVar("T")

_START_ATTEMPTS: Final = 5
_TIMEOUT_S: Final = 30.0
_POLL_INTERVAL_S: Final = 0.005


class _LoopThread:
    """An event loop in a background thread, for blocking callers."""

    def __init__(self, name: str) -> None:
        self._log_filter = _SpuriousWakeupFilter()
        logging.getLogger("asyncio").addFilter(self._log_filter)
        self._started = threading.Event()
        self._thread = threading.Thread(target=lambda: asyncio.run(self._run()), name=name, daemon=True)
        self._thread.start()
        self._started.wait()

    def run(self, work: Coroutine[Any, Any, T]) -> T:
        """Run `work` on the loop and return its result. Cancel `work` if the caller is interrupted."""
        assert threading.current_thread() is not self._thread, "the loop's own thread would wait for itself"
        future = asyncio.run_coroutine_threadsafe(work, self._loop)
        try:
            return future.result()
        except BaseException:
            future.cancel()
            raise

    def stop(self) -> None:
        self._loop.call_soon_threadsafe(self._stopping.set)
        self._thread.join()
        gc.collect()  # gRPC's poller thread exits only when its objects' reference cycles are collected
        logging.getLogger("asyncio").removeFilter(self._log_filter)

    async def _run(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._stopping = asyncio.Event()
        self._started.set()
        await self._stopping.wait()


class _SpuriousWakeupFilter(logging.Filter):
    """Drops the harmless error that asyncio logs when gRPC's process-wide poller wakes a loop that has no event."""

    def filter(self, record: logging.LogRecord) -> bool:
        would_block = record.exc_info and isinstance(record.exc_info[1], BlockingIOError)
        return not (would_block and "PollerCompletionQueue._handle_events" in record.getMessage())


class NodeFailed(ClusterError):
    """A node hit a fatal error, which is attached as `__cause__`. A `kv-server` process would have exited."""


@dataclass(slots=True)
class _Member:
    config: ServerConfig
    server: Server | None = None  # None while the node is dead

    async def stop(self, *, gracefully: bool) -> None:
        server, self.server = self.server, None
        if server is not None:
            await (server.stop() if gracefully else server.crash())


class InProcessCluster:
    """A cluster of real nodes inside the current process.

    As a context manager, it starts the nodes, waits until all have a leader, and stops them on exit. Methods block the
    calling thread. They raise `ClusterError` for an unknown node or one in the wrong state.

    Args:
        data_dir: A missing or empty directory, which keeps its data from `stop` to the next `start`. By default, a
            temporary directory that `stop` removes.
        nodes: Number of nodes, from 1 to 9.
        secure: Use mutual TLS, and enable authentication with the user "root". See `client_options`.
        heartbeat_ms: Heartbeat interval in milliseconds.
        election_timeout_ms: Election timeout in milliseconds. The default is short, for fast failover.

    Attributes:
        node_ids: The ids of all nodes in ascending order, initially from 1.
    """

    def __init__(
        self,
        data_dir: Path | None = None,
        *,
        nodes: int = 3,
        secure: bool = False,
        heartbeat_ms: int = 20,
        election_timeout_ms: int = 200,
    ) -> None:
        if not 1 <= nodes <= NODES_MAX:
            raise ClusterError(f"an in-process cluster has from 1 to {NODES_MAX} nodes, not {nodes}")
        self._secure = secure
        self._given_dir = data_dir
        self.node_ids = tuple(NodeId(node_id) for node_id in range(1, nodes + 1))
        self._heartbeat_ms = heartbeat_ms
        self._election_timeout_ms = election_timeout_ms
        self._base_port: int | None = None  # the first of the nodes' ports; None until a new cluster has started
        self._members: dict[NodeId, _Member] = {}
        self._failures: list[tuple[NodeId, BaseException]] = []
        self._exit_tasks: set[asyncio.Future[None]] = set()  # these shut down nodes that failed or were removed
        self._blocked_links: set[tuple[NodeId, NodeId]] = set()
        self._loop: _LoopThread | None = None
        self._temp_dir: Path | None = None

    # Lifecycle

    def start(self) -> None:
        """Start all nodes, and wait until each serves clients and has a leader."""
        if self._loop is not None:
            raise ClusterError("the cluster is already running")
        self._loop = _LoopThread("in-process cluster")
        try:
            if self._given_dir is None:
                self._temp_dir = Path(tempfile.mkdtemp(prefix="kv-cluster-"))
            elif self._base_port is None and self._given_dir.exists() and any(self._given_dir.iterdir()):
                raise ClusterError(f"{self._given_dir} is not empty: a new cluster needs a directory of its own")
            self._run(self._start_all())
            self.wait_serving()
            if self.certs is not None:
                enable_auth(self.endpoints, self.certs)
        except BaseException:
            self._shut_down()
            raise

    def stop(self) -> None:
        """Stop all nodes. Idempotent.

        Raises:
            NodeFailed: If any node hit a fatal error while the cluster was running.
        """
        self._shut_down()
        failures, self._failures = self._failures, []
        _raise_first(failures)

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, *_exc_info: object) -> None:
        self.stop()

    # Addresses and state

    @property
    def endpoints(self) -> list[str]:
        """Every node's client address, in the order of their ids."""
        return [str(member.config.listen_client) for member in self._require_members().values()]

    @property
    def certs(self) -> CertsDirectory | None:
        """The certificate files of a secured cluster, or None."""
        return CertsDirectory(self.data_dir / "certs") if self._secure else None

    @property
    def client_options(self) -> dict[str, Any]:
        """The keyword arguments with which a `Client` connects as root. Empty unless the cluster is secured."""
        return root_client_options(self.certs)

    def endpoint(self, node_id: int) -> str:
        """Look up a node's client address.

        Args:
            node_id: The node's id.

        Returns:
            The address as `HOST:PORT`.

        Raises:
            ClusterError: If there is no such node.
        """
        return str(self._member(node_id).config.listen_client)

    @property
    def data_dir(self) -> Path:
        """The parent of the nodes' data directories, which are named after their ids."""
        directory = self._given_dir or self._temp_dir
        if directory is None:
            raise ClusterError("the cluster is not running")
        return directory

    def is_alive(self, node_id: int) -> bool:
        """Check whether a node is running.

        Args:
            node_id: The node's id.

        Returns:
            False from `kill` until `restart`.

        Raises:
            ClusterError: If there is no such node.
        """
        return self._member(node_id).server is not None

    # Membership

    def add(self, *, learner: bool = False) -> int:
        """Add a node and wait until it has joined.

        Args:
            learner: Add a non-voting learner instead of a voter.

        Returns:
            The new node's id.

        Raises:
            ClusterError: If the node does not join in time.
        """
        node_id = NodeId(next_node_id(self._require_members()))
        self._join(node_id, learner=learner)
        return node_id

    def replace(self, node_id: int) -> None:
        """Crash a node if it is running, delete its data, and wait until a replacement with the same id has joined.

        Args:
            node_id: The node's id.

        Raises:
            ClusterError: If the other running nodes are not a quorum. Nothing is changed.
        """
        member = self._member(node_id)
        check_replaceable(node_id, {i: self.endpoint(i) for i in self.node_ids if self.is_alive(i)}, self.certs)
        self._run(self._stop_and_delete_data(member, gracefully=False))
        self._join(NodeId(node_id), replace=True)

    def remove(self, node_id: int) -> None:
        """Remove a running or dead node from the cluster, and delete its data.

        Args:
            node_id: The node's id.

        Raises:
            ClusterError: If the node is the last voter, or the running nodes would not be a quorum.
        """
        member = self._member(node_id)
        remove_member(node_id, {i: self.endpoint(i) for i in self.node_ids}, self.certs)
        self._run(self._stop_and_delete_data(member, gracefully=True))
        self._set_members({i: other for i, other in self._members.items() if i != node_id})

    def _join(self, node_id: NodeId, **flags: bool) -> None:
        assert self._base_port is not None, "the cluster is running"
        others = ",".join(self.endpoint(i) for i in self.node_ids if i != node_id)
        member = self._configure(node_id, listen_peer=_peer_address(self._base_port, node_id), join=others, **flags)
        self._set_members({**self._members, node_id: member})
        with suppress(TimeoutError):
            self._run(asyncio.wait_for(self._start_one(member), _TIMEOUT_S))
            if wait_until(lambda: has_joined(node_id, self.endpoint(node_id), self.certs), timeout_s=_TIMEOUT_S):
                return
        _raise_first(self._failures)
        raise ClusterError(f"node {node_id} has not joined after {_TIMEOUT_S:g} s; is a quorum running?")

    def _set_members(self, members: dict[NodeId, _Member]) -> None:
        self._members = dict(sorted(members.items()))
        self.node_ids = tuple(self._members)

    # Fault injection

    def kill(self, node_id: int) -> None:
        """Crash a node as SIGKILL would. It stays down until `restart`, and keeps only what was durable.

        Args:
            node_id: The node's id.

        Raises:
            ClusterError: If the node is unknown or already dead.
        """
        if not self.is_alive(node_id):
            raise ClusterError(f"node {node_id} is already dead: restart it first")
        self._run(self._member(node_id).stop(gracefully=False))

    def restart(self, node_id: int) -> None:
        """Start a node from its data directory, first stopping it gracefully if it is running.

        Returns once the node accepts client requests. Use `wait_serving` to wait until it has a leader.

        Args:
            node_id: The node's id.

        Raises:
            ClusterError: If there is no such node.
        """
        member = self._member(node_id)
        self._run(member.stop(gracefully=True))
        self._run(self._start_one(member))

    def partition(self, *groups: int | Iterable[int], one_way: bool = False) -> None:
        """Silently drop peer messages between groups of nodes, until `heal`. Repeated calls accumulate.

        Args:
            *groups: Two or more disjoint groups, each a node id or a collection of ids. For example,
                `partition(1, {2, 3})` isolates node 1. A node in no group keeps its links.
            one_way: Drop only the messages from each group to the groups listed after it.

        Raises:
            ClusterError: If there are fewer than two groups, they overlap, or a node is unknown.
        """
        sets = [self._group(group) for group in groups]
        if len(sets) < 2:
            raise ClusterError("a partition needs at least two groups of nodes")
        for one, other in combinations(sets, 2):
            if common := sorted(one & other):
                raise ClusterError(f"node {common[0]} is in two groups")
        links = {(a, b) for one, other in combinations(sets, 2) for a in one for b in other}
        if not one_way:
            links |= {(b, a) for a, b in links}

        async def apply() -> None:
            self._blocked_links |= links

        self._run(apply())

    def heal(self) -> None:
        """Remove all partitions."""

        async def apply() -> None:
            self._blocked_links.clear()

        self._run(apply())

    # Waiting

    def leader(self, *, timeout_s: float = _TIMEOUT_S) -> int:
        """Wait for a leader that a majority follows and can reach.

        Args:
            timeout_s: Maximum seconds to wait.

        Returns:
            The leader's id.

        Raises:
            ClusterError: If there is none after `timeout_s` seconds.
            NodeFailed: If a node hit a fatal error.
        """
        return self._run(self._wait_for(self._find_leader, timeout_s, "no node leads a majority"))

    def wait_serving(self, *node_ids: int, timeout_s: float = _TIMEOUT_S) -> None:
        """Wait until nodes have a leader.

        Args:
            *node_ids: The nodes to wait for; by default all running ones.
            timeout_s: Maximum seconds to wait.

        Raises:
            ClusterError: If a given node is unknown or dead, or time runs out.
            NodeFailed: If a node hit a fatal error.
        """
        for node_id in node_ids:
            if not self.is_alive(node_id):
                raise ClusterError(f"node {node_id} is dead: restart it first")

        def all_have_leader() -> bool:
            members = [self._member(node_id) for node_id in node_ids or self.node_ids]
            return all(_knows_leader(member.server) for member in members if member.server is not None)

        self._run(self._wait_for(all_have_leader, timeout_s, "not every node knows a leader"))

    # Methods that run on the event loop thread

    async def _start_all(self) -> None:
        """Start the nodes. A new cluster retries on other ports if another process takes one first."""
        attempts_left = _START_ATTEMPTS if self._base_port is None else 1
        while True:
            attempts_left -= 1
            base_port = self._base_port or free_base_port(nodes=NODES_MAX)
            self._members = self._configure_members(base_port)
            starts = [asyncio.ensure_future(self._start_one(member)) for member in self._members.values()]
            try:
                await asyncio.gather(*starts)
            except BaseException as error:
                for start in starts:
                    start.cancel()
                await asyncio.gather(*starts, return_exceptions=True)
                await self._crash_all()
                if not isinstance(error, ConfigError) or not attempts_left:  # a port in use raises ConfigError
                    raise
                for member in self._members.values():  # the old peer addresses are stored on disk
                    shutil.rmtree(member.config.data_dir, ignore_errors=True)
            else:
                self._base_port = base_port
                return

    def _configure_members(self, base_port: int) -> dict[NodeId, _Member]:
        peers = ",".join(f"{node_id}={_peer_address(base_port, node_id)}" for node_id in self.node_ids)
        return {node_id: self._configure(node_id, peers=peers) for node_id in self.node_ids}

    def _configure(self, node_id: NodeId, **flags: Any) -> _Member:
        tls = ensure_certificates(self.certs.path, nodes=[node_id]).node_config(node_id) if self.certs else None
        config = ServerConfig.build(
            node_id=node_id,
            data_dir=str(self.data_dir / str(node_id)),
            heartbeat_ms=self._heartbeat_ms,
            election_timeout_ms=self._election_timeout_ms,
            client_tls=tls,
            peer_tls=tls,
            **flags,
        )
        return _Member(config)

    async def _stop_and_delete_data(self, member: _Member, *, gracefully: bool) -> None:
        await member.stop(gracefully=gracefully)
        await asyncio.gather(*self._exit_tasks)
        shutil.rmtree(member.config.data_dir, ignore_errors=True)

    async def _start_one(self, member: _Member) -> None:
        server = member.server = Server(member.config, message_filter=self._can_send)
        server.failure.add_done_callback(lambda failure: self._on_failure(member, server, failure.result()))
        try:
            await server.start()
        except BaseException:
            member.server = None
            await server.crash()
            raise

    def _on_failure(self, member: _Member, server: Server, cause: BaseException) -> None:
        was_removed = isinstance(cause, NodeRemoved)
        if not was_removed:
            self._failures.append((member.config.node_id, cause))
        if member.server is server:
            member.server = None
            task = asyncio.ensure_future(server.stop() if was_removed else server.crash())
            self._exit_tasks.add(task)
            task.add_done_callback(self._exit_tasks.discard)

    def _can_send(self, sender: NodeId, receiver: NodeId) -> bool:
        return (sender, receiver) not in self._blocked_links

    def _find_leader(self) -> int | None:
        servers = {i: member.server for i, member in self._members.items() if member.server is not None}
        statuses = {i: status for i, server in servers.items() if (status := server.status()) is not None}
        for node_id, status in statuses.items():
            if status.role is not Role.LEADER:
                continue
            supporters = [
                other_status.acceptor_id
                for other, other_status in statuses.items()
                if other_status.leader == status.acceptor_id
                and self._can_send(node_id, other)
                and self._can_send(other, node_id)
            ]
            if is_quorum(servers[node_id].configuration(), supporters):
                return node_id
        return None

    async def _wait_for(self, poll: Callable[[], T | None], timeout_s: float, problem: str) -> T:
        deadline = time.monotonic() + timeout_s
        while True:
            _raise_first(self._failures)
            if result := poll():
                return result
            if time.monotonic() > deadline:
                raise ClusterError(f"{problem} after {timeout_s:g} s")
            await asyncio.sleep(_POLL_INTERVAL_S)

    async def _crash_all(self) -> None:
        await asyncio.gather(*self._exit_tasks, *(member.stop(gracefully=False) for member in self._members.values()))

    # Helpers

    def _run(self, work: Coroutine[Any, Any, T]) -> T:
        if self._loop is None:
            work.close()
            raise ClusterError("the cluster is not running")
        return self._loop.run(work)

    def _shut_down(self) -> None:
        """Crash all nodes. This loses no acknowledged write, and skips pointless leadership transfers."""
        loop, self._loop = self._loop, None
        if loop is None:
            return
        try:
            loop.run(self._crash_all())
        finally:
            loop.stop()
            self._members = {}
            self._blocked_links.clear()
            if self._temp_dir is not None:
                shutil.rmtree(self._temp_dir, ignore_errors=True)
                self._temp_dir = self._base_port = None

    def _require_members(self) -> dict[NodeId, _Member]:
        if not self._members:
            raise ClusterError("the cluster is not running")
        return self._members

    def _member(self, node_id: int) -> _Member:
        members = self._require_members()
        if NodeId(node_id) not in members:
            known = ", ".join(map(str, members))
            raise ClusterError(f"there is no node {node_id}: this cluster has nodes {known}")
        return members[NodeId(node_id)]

    def _group(self, group: int | Iterable[int]) -> frozenset[NodeId]:
        node_ids = (group,) if isinstance(group, int) else tuple(group)
        return frozenset(self._member(node_id).config.node_id for node_id in node_ids)


def _peer_address(base_port: int, node_id: NodeId) -> str:
    client_port = base_port + PORTS_PER_NODE * (node_id - 1)
    return f"{HOST}:{client_port + 1}"


def _knows_leader(server: Server) -> bool:
    status = server.status()
    return status is not None and status.leader is not None


def _raise_first(failures: list[tuple[NodeId, BaseException]]) -> None:
    for node_id, cause in failures:
        raise NodeFailed(f"node {node_id} failed: {cause}") from cause
