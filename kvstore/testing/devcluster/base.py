"""The base classes of local clusters, which run all their nodes on this machine.

`ClusterLayout` knows the nodes' ports, directories and settings, and simulates partitions. `Cluster` adds crashes,
restarts, membership changes and waiting. A subclass such as `LocalCluster` supplies the way to run a node.
"""

import shutil
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Mapping
from contextlib import AbstractContextManager, nullcontext, suppress
from itertools import combinations, product
from pathlib import Path
from typing import Any, Final, Self

from kvclient import Client, KvError, NotFound, Unavailable

from kvstore.net.partitions import NODES_MAX, Partitions
from kvstore.net.ports import HOST, PORTS_PER_NODE, is_free
from kvstore.net.tls import CertsDirectory
from kvstore.net.tls.authority import ensure_certificates
from kvstore.system.processes import wait_until

TIMEOUT_S: Final = 60.0  # starting or stopping takes a second or two, but far longer on a busy machine
_CALL_TIMEOUT_S: Final = 30.0
_STALL_S: Final = 5.0  # how long a running node on a busy machine may seem dead to the leader


class ClusterError(Exception):
    """A cluster operation failed. The message is meant for the user, and may end with a node's last log lines."""


class ClusterLayout:
    """The addresses, directories, certificates and partitions of 1 to 9 nodes on the loopback interface.

    Attributes:
        data_dir: The parent of the nodes' data directories, which are named after their ids.
    """

    def __init__(self, data_dir: Path, *, nodes: int, base_port: int, secure: bool) -> None:
        if not 1 <= nodes <= NODES_MAX:
            raise ClusterError(f"a local cluster has from 1 to {NODES_MAX} nodes, not {nodes}")
        last_port = base_port + PORTS_PER_NODE * (nodes - 1) + 1
        if base_port < 1 or last_port > 65535:
            raise ClusterError(f"ports {base_port} to {last_port} are not all between 1 and 65535")
        self.data_dir = data_dir.absolute()
        # If `base_port` comes from `free_base_port`, it is not a plain int, but an object that reserves a block of
        # ports. The reservation lasts only as long as the object is referenced, so store the object itself.
        self._base_port = base_port
        self._is_secure = secure
        self._partitions: Partitions | None = None
        peers = ",".join(f"{i}={self._address(i, offset=1)}" for i in range(1, nodes + 1))
        # The settings by which each node finds its peers.
        self._membership: dict[int, dict[str, Any]] = {i: {"peers": peers} for i in range(1, nodes + 1)}

    @property
    def node_ids(self) -> tuple[int, ...]:
        """The ids of all nodes, in ascending order."""
        return tuple(sorted(self._membership))

    @property
    def endpoints(self) -> list[str]:
        """Every node's client address, in the order of their ids."""
        return [self.endpoint(i) for i in self.node_ids]

    @property
    def certs(self) -> CertsDirectory | None:
        """The certificate files of a secured cluster, or None."""
        return CertsDirectory(self.data_dir / "certs") if self._is_secure else None

    @property
    def client_options(self) -> dict[str, Any]:
        """The keyword arguments with which a `Client` connects as root. Empty unless the cluster is secured."""
        if self.certs is None:
            return {}
        root = self.certs.client("root")
        return {"ca_cert": str(self.certs.ca.cert), "cert": str(root.cert), "key": str(root.key)}

    def endpoint(self, node_id: int) -> str:
        """Return a node's client address as `HOST:PORT`."""
        return self._address(self._known(node_id))

    def peer_address(self, node_id: int) -> str:
        """Return the address at which other nodes reach a node, as `HOST:PORT`."""
        return self._address(self._known(node_id), offset=1)

    def node_dir(self, node_id: int) -> Path:
        """Return a node's data directory."""
        return self.data_dir / str(self._known(node_id))

    def partition(self, *groups: int | Iterable[int], one_way: bool = False) -> None:
        """Silently drop peer messages between groups of nodes, until `heal`. Repeated calls accumulate.

        Args:
            *groups: Two or more disjoint groups, each a node id or a collection of ids. For example,
                `partition(1, {2, 3})` isolates node 1. A node in no group keeps its links.
            one_way: Drop only the messages from each group to the groups listed after it.
        """
        node_sets = []
        for group in groups:
            node_ids = [group] if isinstance(group, int) else group
            node_sets.append({self._known(node_id) for node_id in node_ids})
        if len(node_sets) < 2:
            raise ClusterError("a partition needs at least two groups of nodes")

        links: list[tuple[int, int]] = []
        for senders, receivers in combinations(node_sets, 2):
            if senders & receivers:
                raise ClusterError(f"node {min(senders & receivers)} is in two groups")
            links += product(senders, receivers)
        if not one_way:
            links += [(receiver, sender) for sender, receiver in links]
        self._running_partitions().block(links)

    def heal(self) -> None:
        """Remove all partitions."""
        self._running_partitions().heal()

    def _prepare_nodes(self) -> None:
        """Before the cluster starts, check its ports, issue missing certificates and clear all partitions."""
        for node_id in self.node_ids:
            self._check_ports_free(node_id)
        if self.certs is not None:
            ensure_certificates(self.certs.path, nodes=self.node_ids)
        self._partitions = Partitions(self.data_dir / "partitions")
        self._partitions.heal()
        # A single node would wait for calls from other members before it founds a cluster. The file `init` tells the
        # node that there are none.
        directory = self.node_dir(self.node_ids[0])
        if len(self.node_ids) == 1 and not directory.exists():
            directory.mkdir(mode=0o700)
            (directory / "init").touch(mode=0o600)

    def _prepare_joiner(self, node_id: int, settings: dict[str, Any]) -> None:
        """Check a new node's ports, issue its certificate, and record the settings with which it joins."""
        self._check_ports_free(node_id)
        if self.certs is not None:
            ensure_certificates(self.certs.path, nodes=[node_id])
        others = ",".join(self.endpoint(i) for i in self.node_ids if i != node_id)
        self._membership[node_id] = {"listen_peer": self._address(node_id, offset=1), "join": others, **settings}

    def _settings(self, node_id: int) -> dict[str, Any]:
        """Return a node's `kv-server` settings, keyed by flag name with underscores."""
        tls = {"certs_dir": str(self.certs.path)} if self.certs else {}
        return {"id": node_id, **self._membership[node_id], **tls, "data_dir": str(self.node_dir(node_id))}

    def _address(self, node_id: int, *, offset: int = 0) -> str:
        """Return a node's client address, or its peer address if `offset` is 1."""
        return f"{HOST}:{self._base_port + PORTS_PER_NODE * (node_id - 1) + offset}"

    def _known(self, node_id: int) -> int:
        """Return `node_id`, or raise `ClusterError` if the cluster has no such node."""
        if node_id not in self._membership:
            known = ", ".join(map(str, self.node_ids))
            raise ClusterError(f"there is no node {node_id}: this cluster has nodes {known}")
        return node_id

    def _running_partitions(self) -> Partitions:
        if self._partitions is None:
            raise ClusterError("the cluster is not running")
        return self._partitions

    def _check_ports_free(self, node_id: int) -> None:
        """Fail if a port is in use, because a server listening there would answer in the node's place."""
        for address in (self._address(node_id), self._address(node_id, offset=1)):
            if not is_free(address):
                raise ClusterError(f"node {node_id} cannot use {address}: another process listens there")


class Cluster(ClusterLayout, ABC):
    """Nodes that can be started, crashed, added and waited for. All failures raise `ClusterError`.

    As a context manager, it starts the nodes, calls `wait_settled`, and stops the nodes on exit.
    """

    def __init__(self, data_dir: Path, *, nodes: int, base_port: int, secure: bool) -> None:
        super().__init__(data_dir, nodes=nodes, base_port=base_port, secure=secure)
        self._needs_auth_setup = False
        self._halted: set[int] = set()  # the nodes that this object has killed, terminated or paused

    # Lifecycle

    @abstractmethod
    def start(self) -> None:
        """Start all nodes."""

    @abstractmethod
    def stop(self) -> object:
        """Stop all nodes."""

    @abstractmethod
    def is_alive(self, node_id: int) -> bool:
        """Return whether a node is running or paused."""

    def __enter__(self) -> Self:
        self.start()
        try:
            self.wait_settled()
        except BaseException:
            self.stop()
            raise
        return self

    def __exit__(self, *_exc_info: object) -> None:
        self.stop()

    def kill(self, node_id: int) -> None:
        """Crash a node as SIGKILL does. It stays down until `restart`."""
        with self._changing():
            self._stop_node(self._require_alive(node_id), gracefully=False)
        self._halted.add(node_id)

    def restart(self, node_id: int, *, environment: Mapping[str, str] | None = None) -> None:
        """Start a node. If it is running, first stop it gracefully.

        `environment` has extra environment variables, which apply to this start only.
        """
        with self._changing():
            self._stop_node(self._known(node_id), gracefully=True)
            self._check_ports_free(node_id)
            self._start_node(node_id, environment or {})
        self._halted.discard(node_id)
        self._on_started(node_id, is_joining=False)

    # Membership

    def add(self, *, learner: bool = False) -> int:
        """Start a node that joins as a voter or as a learner, and return its id."""
        with self._changing():
            node_id = next_node_id(self.node_ids)
            self._prepare_joiner(node_id, {"learner": learner})
            self._start_node(node_id, {})
        self._halted.discard(node_id)
        self._on_started(node_id, is_joining=True)
        return node_id

    def replace(self, node_id: int, *, environment: Mapping[str, str] | None = None) -> None:
        """Crash a node, delete its data and start a replacement. The other running nodes must be a quorum."""
        with self._changing():
            self._check_replaceable(self._known(node_id))
            self._stop_node(node_id, gracefully=False)
            shutil.rmtree(self.node_dir(node_id), ignore_errors=True)
            self._prepare_joiner(node_id, {"replace": True})
            self._start_node(node_id, environment or {})
        self._halted.discard(node_id)
        self._on_started(node_id, is_joining=True)

    def remove(self, node_id: int) -> None:
        """Remove a running or dead node from the cluster, and delete its data. The last voter cannot be removed."""
        # The client tries the other nodes first, because the node that is being removed exits once the removal takes
        # effect.
        others = [i for i in self.node_ids if i != node_id]

        def try_to_remove() -> bool:
            # The leader refuses the removal with `Unavailable` if it has not heard from enough of the voters that would
            # remain.
            with suppress(Unavailable):
                client.cluster.remove_member(node_id)
                return True
            return False

        try:
            with self._connect([*others, node_id]) as client, suppress(NotFound):
                if not wait_until(try_to_remove, timeout_s=_STALL_S):
                    client.cluster.remove_member(node_id)  # one last attempt, this time letting the error propagate
        except KvError as error:
            raise ClusterError(f"cannot remove node {node_id}: {error}") from error
        with self._changing():
            self._stop_node(node_id, gracefully=True)
            shutil.rmtree(self.node_dir(node_id), ignore_errors=True)
            del self._membership[node_id]

    # Waiting. These methods fail early if a node exits.

    def leader(self, *, timeout_s: float = TIMEOUT_S) -> int:
        """Wait for a leader that a majority follows and can reach, and return its id."""
        leader: int | None = None

        def has_leader() -> bool:
            nonlocal leader
            self._check_nodes()
            leader = self._find_leader()
            return leader is not None

        if not wait_until(has_leader, timeout_s=timeout_s):
            raise ClusterError(f"no node leads a majority after {timeout_s:g} s")
        assert leader is not None
        return leader

    def wait_settled(self, *node_ids: int, timeout_s: float = TIMEOUT_S) -> int:
        """Wait until the given nodes have settled, and return the id of their leader.

        Nodes have *settled* when they follow the same leader, and each of them:

        - appears in the member list with its name,
        - votes, unless it is a learner,
        - serves clients, and
        - has applied every slot that was decided before this call.

        Without `node_ids`, wait for all nodes that have not been killed, terminated or paused. During a partition, pass
        only the nodes that can reach a quorum.

        The first call after `start` also enables authentication in a secured cluster.
        """
        node_ids = node_ids or tuple(i for i in self.node_ids if i not in self._halted)
        self._wait(node_ids, self._has_joined, "is not serving", timeout_s)
        if self._needs_auth_setup:
            self._enable_auth()
            self._needs_auth_setup = False
        leader: int | None = None
        behind = node_ids

        def have_settled() -> bool:
            nonlocal leader, behind
            self._check_running(node_ids)
            leader = self._find_leader()
            if leader is None:
                return False
            # If a node can serve a linearizable read, its leader has the support of a majority, and the node has
            # applied all slots that were decided before the read.
            behind = tuple(i for i in node_ids if not self._serves_linearizable_reads(i))
            return not behind and self._leads_majority(leader)

        if not wait_until(have_settled, timeout_s=timeout_s):
            suspects = behind or node_ids
            raise ClusterError(self._describe(suspects[0], f"is not serving after {timeout_s:g} s"))
        assert leader is not None
        return leader

    def wait_started(self, *node_ids: int, timeout_s: float = TIMEOUT_S) -> None:
        """Wait until the given nodes (default: all) accept requests. Unlike `wait_settled`, this needs no quorum."""
        self._wait(node_ids or self.node_ids, self._has_started, "has not started", timeout_s)

    # Hooks for subclasses

    @abstractmethod
    def _start_node(self, node_id: int, environment: Mapping[str, str]) -> None:
        """Start a node with `_settings`, without waiting for it."""

    @abstractmethod
    def _stop_node(self, node_id: int, *, gracefully: bool) -> None:
        """Stop a node if it is running, and wait until it has released its files and ports."""

    @abstractmethod
    def _has_started(self, node_id: int) -> bool: ...

    @abstractmethod
    def _has_joined(self, node_id: int) -> bool:
        """Return whether a node has finished joining the cluster.

        The node's name must be in the member list. If the node is to be a voter, its promotion must also have taken
        effect.
        """

    @abstractmethod
    def _serves_linearizable_reads(self, node_id: int) -> bool: ...

    @abstractmethod
    def _leads_majority(self, node_id: int) -> bool: ...

    def _changing(self) -> AbstractContextManager[None]:
        """Return the context manager within which each change to the nodes is made."""
        self._running_partitions()  # raises unless the cluster is running
        return nullcontext()

    def _on_started(self, node_id: int, *, is_joining: bool) -> None:
        """Let a subclass act after `restart`, `add` or `replace` has started a node."""

    def _check_nodes(self) -> None:
        """Let a subclass end a wait early by raising an error, for example if a node has failed."""

    def _describe(self, node_id: int, problem: str | None) -> str:
        """Explain why a wait has failed. `problem` is None if the node has exited."""
        return f"node {node_id} {problem or 'is dead: restart it first'}"

    # Helpers

    def _prepare_nodes(self) -> None:
        super()._prepare_nodes()
        self._needs_auth_setup = self._is_secure
        self._halted.clear()

    def _require_alive(self, node_id: int) -> int:
        if not self.is_alive(node_id):
            raise ClusterError(f"node {node_id} is already dead: restart it first")
        return node_id

    def _wait(self, node_ids: Iterable[int], condition: Callable[[int], bool], problem: str, timeout_s: float) -> None:
        """Wait for each node, one after another, until `condition` holds for it.

        `problem` is the text for the error message after a timeout, such as "is not serving".
        """

        def is_done() -> bool:
            self._check_running([node_id])
            return condition(node_id)

        for node_id in node_ids:
            if not wait_until(is_done, timeout_s=timeout_s):
                raise ClusterError(self._describe(node_id, f"{problem} after {timeout_s:g} s"))

    def _check_running(self, node_ids: Iterable[int]) -> None:
        dead = [i for i in node_ids if not self.is_alive(i)]
        # Call `_check_nodes` only after listing the dead nodes. In the opposite order, a node could fail in between,
        # and would be reported as merely dead, without its fatal error.
        self._check_nodes()
        if dead:
            raise ClusterError(self._describe(dead[0], None))

    def _find_leader(self) -> int | None:
        """Return the node that leads a majority. Return None if no node or several nodes appear to lead a majority."""
        leaders = [i for i in self.node_ids if self.is_alive(i) and self._leads_majority(i)]
        return leaders[0] if len(leaders) == 1 else None

    def _connect(self, node_ids: Iterable[int]) -> Client:
        # Turn off `exactly_once`, so that the client uses unary RPCs. Otherwise it would make an extra write to open
        # its session.
        return Client(
            map(self.endpoint, node_ids),
            timeout=_CALL_TIMEOUT_S,
            shuffle_endpoints=False,
            exactly_once=False,
            **self.client_options,
        )

    def _enable_auth(self) -> None:
        """Enable authentication, with a user root that has a certificate and no password. Idempotent."""
        for attempts_left in reversed(range(3)):  # a leader change can leave the outcome of a step unknown
            try:
                with self._connect(self.node_ids) as client:
                    if "root" not in client.auth.users():
                        client.auth.add_user("root", password=None)
                    if "root" not in client.auth.roles():
                        client.auth.add_role("root")
                    client.auth.grant_role("root", "root")
                    client.auth.enable()
                    return
            except KvError as error:
                if not attempts_left:
                    raise ClusterError(f"cannot enable authentication: {error}") from error

    def _check_replaceable(self, node_id: int) -> None:
        """Raise `ClusterError` unless the other running voters form a quorum."""
        others = {i for i in self.node_ids if i != node_id and self.is_alive(i)}
        if not others:
            raise ClusterError(f"cannot replace node {node_id}: no other node is running")
        try:
            with self._connect(sorted(others)) as client:
                members = client.members(serializable=True)
        except KvError as error:
            raise ClusterError(f"cannot replace node {node_id}: {error}") from error
        voters = {member.member_id for member in members if member.role in ("leader", "voter")}
        remaining = len(voters & others)
        if remaining <= len(voters) // 2:
            raise ClusterError(
                f"cannot replace node {node_id}: that leaves {remaining} of {len(voters)} voters running, "
                "which is no quorum; restart or add a node first"
            )


def next_node_id(node_ids: Iterable[int]) -> int:
    """Return the id for a new node: the highest id plus one, or the lowest free id if that would exceed `NODES_MAX`."""
    used_ids = set(node_ids)
    free_ids = [i for i in range(1, NODES_MAX + 1) if i not in used_ids]
    if not free_ids:
        raise ClusterError(f"a local cluster has at most {NODES_MAX} nodes: remove one first")
    return next((i for i in free_ids if i > max(used_ids)), free_ids[0])
