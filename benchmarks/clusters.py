"""Local clusters of kvstore, etcd, ZooKeeper and PySyncObj processes behind one interface."""

import shutil
import socket
import subprocess
import sys
import time
from abc import ABC, abstractmethod
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final, TypeVar

import psutil
from kvclient import Client, KvError

from benchmarks import ROOT, BenchmarkError
from kvstore.devcluster.cluster import LocalCluster
from kvstore.devcluster.members import next_node_id
from kvstore.net.ports import HOST, PORTS_PER_NODE, free_base_port

_START_TIMEOUT_S: Final = 120.0
_STOP_TIMEOUT_S: Final = 15.0
_ZOOKEEPER_JAR: Final = Path("/usr/share/java/zookeeper.jar")

T = TypeVar("T")


def wait_until(poll: Callable[[], T | None], description: str, *, timeout_s: float = _START_TIMEOUT_S) -> T:
    """Return the first true value of `poll`, or raise `BenchmarkError` after the timeout."""
    deadline = time.monotonic() + timeout_s
    while not (value := poll()):
        if time.monotonic() > deadline:
            raise BenchmarkError(f"timed out after {timeout_s:g} s waiting for {description}")
        time.sleep(0.02)
    return value


class Cluster(ABC):
    """Server processes on loopback. Queries use the etcd API unless a subclass overrides them.

    Per-node measurements are keyed by the node id as a string, as they are in the JSON results.

    Attributes:
        name: The store's name in the results.
        client: The store's asyncio client, a key of `benchmarks.load.clients.ASYNC_CLIENTS`.
    """

    name: str
    client: str

    def __init__(self, directory: Path, *, nodes: int = 3) -> None:
        self.node_ids = tuple(range(1, nodes + 1))
        self._directory = directory
        self._base_port = free_base_port(nodes=nodes)

    @abstractmethod
    def start(self) -> None:
        """Start all nodes without waiting for them."""

    @abstractmethod
    def stop(self) -> None:
        """Stop all running nodes."""

    @abstractmethod
    def kill(self, node_id: int) -> None:
        """Kill a node with SIGKILL and wait for it to exit."""

    @abstractmethod
    def restart(self, node_id: int) -> None:
        """Start a node on its existing data without waiting for it."""

    @abstractmethod
    def check_alive(self, node_id: int) -> None:
        """Raise `BenchmarkError` with the end of a node's log if the node has exited."""

    @abstractmethod
    def pid(self, node_id: int) -> int:
        """Return a node's process id."""

    @abstractmethod
    def node_dir(self, node_id: int) -> Path:
        """Return a node's data directory."""

    def endpoint(self, node_id: int) -> str:
        """Return a node's client address as `HOST:PORT`."""
        return f"{HOST}:{self._port(node_id)}"

    def endpoints_leader_first(self) -> list[str]:
        """Return all client addresses. The leader's is first, for clients that use only one."""
        leader = self.find_leader()
        return [self.endpoint(i) for i in sorted(self.node_ids, key=lambda i: i != leader)]

    def find_leader(self) -> int:
        """Wait for a leader and return its id."""
        return wait_until(self._poll_leader, f"{self.name} to elect a leader")

    def find_follower(self) -> int:
        """Return the id of a node other than the leader."""
        return min(set(self.node_ids) - {self.find_leader()})

    def is_serving(self, node_id: int, *, timeout_s: float = 1.0) -> bool:
        """Return whether a linearizable read through a node succeeds."""
        with Client(self.endpoint(node_id), timeout=timeout_s, pipelined=False) as client, suppress(KvError):
            client.get_prefix("key-", limit=1)
            return True
        return False

    def wait_serving(self) -> None:
        """Wait until every node serves requests."""

        def poll(node_id: int) -> bool:
            self.check_alive(node_id)
            return self.is_serving(node_id)

        for node_id in self.node_ids:
            wait_until(partial(poll, node_id), f"{self.name} node {node_id} to serve")

    def read_revision(self, node_id: int, *, timeout_s: float = 5.0) -> int:
        """Return a node's current revision. Raise `KvError` if the node is unavailable."""
        with Client(self.endpoint(node_id), timeout=timeout_s, pipelined=False) as client:
            status = client.status()[0]
        if status.error is not None:
            raise status.error
        return status.revision

    def cpu_seconds(self) -> dict[str, float]:
        """Return each node's user plus system CPU time."""
        times = {str(i): psutil.Process(self.pid(i)).cpu_times() for i in self.node_ids}
        return {node: cpu.user + cpu.system for node, cpu in times.items()}

    def rss_bytes(self) -> dict[str, int]:
        """Return each node's resident set size."""
        return {str(i): psutil.Process(self.pid(i)).memory_info().rss for i in self.node_ids}

    def disk_bytes(self) -> dict[str, int]:
        """Return the space allocated to each node's files, excluding holes in sparse files."""
        totals = {str(i): 0 for i in self.node_ids}
        for node_id in self.node_ids:
            for path in self.node_dir(node_id).rglob("*"):
                with suppress(FileNotFoundError):
                    totals[str(node_id)] += path.lstat().st_blocks * 512
        return totals

    def _port(self, node_id: int) -> int:
        return self._base_port + PORTS_PER_NODE * (node_id - 1)

    def _poll_leader(self) -> int | None:
        with Client([self.endpoint(i) for i in self.node_ids], pipelined=False) as client:
            statuses = zip(self.node_ids, client.status(timeout=1.0), strict=True)
        # A deposed leader may still report itself as leader, so take the highest ballot.
        leaders = [(s.ballot_round, i) for i, s in statuses if s.error is None and s.leader == s.member_id]
        return max(leaders)[1] if leaders else None


class KvStore(Cluster):
    """kvstore with default settings. `module` is the server's main module."""

    name = "kvstore"
    client = "kvclient"

    def __init__(self, directory: Path, *, nodes: int = 3, module: str = "kvstore.cli.server") -> None:
        super().__init__(directory, nodes=nodes)
        self._cluster = LocalCluster(
            directory, nodes=nodes, base_port=self._base_port, server_command=(sys.executable, "-m", module)
        )

    def start(self) -> None:
        self._cluster.start()

    def stop(self) -> None:
        self._cluster.stop()

    def kill(self, node_id: int) -> None:
        self._cluster.kill(node_id)

    def restart(self, node_id: int) -> None:
        self._cluster.restart(node_id)

    def check_alive(self, node_id: int) -> None:
        if not self._cluster.is_alive(node_id):
            raise BenchmarkError(f"kvstore node {node_id} exited; end of its log:\n{self._cluster.log_tail(node_id)}")

    def pid(self, node_id: int) -> int:
        process = self._cluster.process(node_id)
        assert process is not None, f"node {node_id} was never started"
        return process.pid

    def node_dir(self, node_id: int) -> Path:
        return self._cluster.node_dir(node_id)

    def add(self) -> None:
        """Add a node, and wait until it votes and serves reads."""
        self._cluster.wait_joined(self._cluster.add(), timeout_s=_START_TIMEOUT_S)
        self.node_ids = self._cluster.node_ids

    def remove(self, node_id: int) -> None:
        """Remove a node and delete its data."""
        self._cluster.remove(node_id)
        self.node_ids = self._cluster.node_ids

    def replace(self, node_id: int) -> None:
        """Replace a dead node with an empty one, and wait until that votes and serves reads."""
        self._cluster.replace(node_id)
        self._cluster.wait_joined(node_id, timeout_s=_START_TIMEOUT_S)


class _ThirdPartyCluster(Cluster):
    """A cluster of another store, with one subprocess per node."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self._processes: dict[int, subprocess.Popen[bytes]] = {}

    @abstractmethod
    def _prepare_node(self, node_id: int) -> list[str]:
        """Write any configuration files that a node needs, and return its command line."""

    def start(self) -> None:
        for node_id in self.node_ids:
            self.node_dir(node_id).mkdir()
            self.restart(node_id)

    def stop(self) -> None:
        for node_id, process in self._processes.items():
            process.terminate()
            try:
                process.wait(_STOP_TIMEOUT_S)
            except subprocess.TimeoutExpired:
                self.kill(node_id)

    def kill(self, node_id: int) -> None:
        self._processes[node_id].kill()
        self._processes[node_id].wait()

    def restart(self, node_id: int) -> None:
        command = self._prepare_node(node_id)
        with self._log_path(node_id).open("ab") as log:
            self._processes[node_id] = subprocess.Popen(
                command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, cwd=ROOT, start_new_session=True
            )

    def check_alive(self, node_id: int) -> None:
        if self._processes[node_id].poll() is not None:
            tail = self._log_path(node_id).read_text(errors="replace")[-2000:]
            raise BenchmarkError(f"{self.name} node {node_id} exited; end of its log:\n{tail}")

    def pid(self, node_id: int) -> int:
        return self._processes[node_id].pid

    def node_dir(self, node_id: int) -> Path:
        return self._directory.absolute() / str(node_id)

    def _log_path(self, node_id: int) -> Path:
        return self._directory / f"{node_id}.log"


class Etcd(_ThirdPartyCluster):
    """The `etcd` on PATH. Settings are the defaults, except for a quota that fits the uncompacted history."""

    name = "etcd"
    client = "aetcd"

    def __init__(self, directory: Path, *, flags: tuple[str, ...] = ()) -> None:
        super().__init__(directory)
        self._flags = flags
        self._cluster_state = "new"

    def add(self, node_id: int | None = None) -> None:
        """Add a voter, and wait until it serves reads."""
        node_id = node_id or next_node_id(self.node_ids)

        def try_add() -> bool:
            with suppress(KvError):  # etcd refuses for a few seconds after another node has connected
                return bool(client.membership.add(self._peer_url(node_id)))
            return False

        with Client(self.endpoints_leader_first(), pipelined=False) as client:
            wait_until(try_add, f"etcd to add node {node_id}")
        self.node_ids, self._cluster_state = tuple(sorted((*self.node_ids, node_id))), "existing"
        self.restart(node_id)

        def try_read() -> bool:
            self.check_alive(node_id)
            with Client(self.endpoint(node_id), timeout=0.25, pipelined=False) as joiner, suppress(KvError):
                return joiner.get("missing") is None
            return False

        wait_until(try_read, f"etcd node {node_id} to serve")

    def remove(self, node_id: int) -> None:
        """Remove a node and delete its data."""
        self.node_ids = tuple(i for i in self.node_ids if i != node_id)
        with Client(map(self.endpoint, self.node_ids), timeout=_STOP_TIMEOUT_S, pipelined=False) as client:
            (member,) = (member for member in client.members() if self._peer_url(node_id) in member.peer_urls)
            client.membership.remove(member.member_id)
        with suppress(subprocess.TimeoutExpired):
            self._processes[node_id].wait(_STOP_TIMEOUT_S)
        self.kill(node_id)
        shutil.rmtree(self.node_dir(node_id))

    def replace(self, node_id: int) -> None:
        """Replace a dead node as etcd's guide describes: remove it, then add it again."""
        self.remove(node_id)
        self.add(node_id)

    def _peer_url(self, node_id: int) -> str:
        return f"http://{HOST}:{self._port(node_id) + 1}"

    def _prepare_node(self, node_id: int) -> list[str]:
        client_url = f"http://{self.endpoint(node_id)}"
        peer_urls = {i: self._peer_url(i) for i in self.node_ids}
        return [
            "etcd",
            *("--name", f"n{node_id}"),
            *("--data-dir", str(self.node_dir(node_id))),
            *("--listen-client-urls", client_url, "--advertise-client-urls", client_url),
            *("--listen-peer-urls", peer_urls[node_id], "--initial-advertise-peer-urls", peer_urls[node_id]),
            *("--initial-cluster", ",".join(f"n{i}={url}" for i, url in peer_urls.items())),
            *("--quota-backend-bytes", str(8 << 30)),
            *("--initial-cluster-state", self._cluster_state, *self._flags),
        ]


class ZooKeeper(_ThirdPartyCluster):
    """Debian's ZooKeeper package, with the settings of its three-server example."""

    name = "zookeeper"
    client = "kazoo"

    @staticmethod
    def find_version() -> str | None:
        """Return the installed version, or None."""
        jars = _ZOOKEEPER_JAR.parent.glob("zookeeper-[0-9]*.jar")
        return next((jar.stem.removeprefix("zookeeper-") for jar in jars), None)

    def is_serving(self, node_id: int, *, timeout_s: float = 1.0) -> bool:
        return b"Mode: " in self._read_status(node_id, timeout_s)

    def _poll_leader(self) -> int | None:
        return next((i for i in self.node_ids if b"Mode: leader" in self._read_status(i, timeout_s=1.0)), None)

    def _read_status(self, node_id: int, timeout_s: float) -> bytes:
        with suppress(OSError), socket.create_connection((HOST, self._port(node_id)), timeout_s) as connection:
            connection.sendall(b"srvr")
            with connection.makefile("rb") as response:
                return response.read()
        return b""

    def _prepare_node(self, node_id: int) -> list[str]:
        config = {
            "tickTime": 2000,
            "initLimit": 10,
            "syncLimit": 5,
            "dataDir": self.node_dir(node_id),
            "clientPort": self._port(node_id),
            "clientPortAddress": HOST,
            "admin.enableServer": "false",
            "4lw.commands.whitelist": "srvr",
            **{f"server.{i}": f"{HOST}:{self._port(i) + 1}:{self._port(i) + 2}" for i in self.node_ids},
        }
        config_path = self.node_dir(node_id).with_suffix(".cfg")
        config_path.write_text("".join(f"{name}={value}\n" for name, value in config.items()))
        (self.node_dir(node_id) / "myid").write_text(f"{node_id}\n")
        main_class = "org.apache.zookeeper.server.quorum.QuorumPeerMain"
        return ["java", "-Djava.awt.headless=true", "-cp", str(_ZOOKEEPER_JAR), main_class, str(config_path)]


class PySyncObj(_ThirdPartyCluster):
    """Nodes 2 and 3 of a PySyncObj cluster. The library has no remote clients, so the load generator is node 1."""

    name = "pysyncobj"
    client = "pysyncobj"

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self.node_ids = (2, 3)

    def endpoints_leader_first(self) -> list[str]:
        """Return the load generator's own address first. The leader cannot be queried."""
        return [self.endpoint(i) for i in (1, *self.node_ids)]

    def is_serving(self, node_id: int, *, timeout_s: float = 1.0) -> bool:  # noqa: ARG002
        return b"ready" in self._log_path(node_id).read_bytes()

    def _prepare_node(self, node_id: int) -> list[str]:
        peers = [self.endpoint(i) for i in (1, 2, 3) if i != node_id]
        script = "from benchmarks.load.clients import serve_pysyncobj; serve_pysyncobj()"
        return [sys.executable, "-c", script, self.endpoint(node_id), *peers]
