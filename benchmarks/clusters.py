"""Local clusters of kvstore and etcd processes behind one interface."""

import shutil
import ssl
import sys
import time
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, Final, TypeVar

import psutil
from kvclient import Client, KvError

from benchmarks import ROOT, BenchmarkError, Json
from kvstore.net.ports import HOST, PORTS_PER_NODE, free_base_port
from kvstore.net.tls.authority import ensure_certificates
from kvstore.system import processes
from kvstore.system.node_output import READY_MESSAGE
from kvstore.testing.devcluster.base import next_node_id

_START_TIMEOUT_S: Final = 120.0
_STOP_TIMEOUT_S: Final = 15.0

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
    """Server processes on loopback.

    Per-node measurements are keyed by the node id as a string, as they are in the JSON results.

    Args:
        directory: Parent of the nodes' data directories and logs.
        nodes: Initial number of nodes.
        flags: Extra flags for every node.
        round_trip_ms: If set, a proxy delays the traffic between nodes by this much.
        sync_delay_ms: If set, the nodes run under strace, which makes every sync take this much longer.

    Attributes:
        name: The store's name in the results.
        async_library: The store's asyncio client, a key of `benchmarks.load.clients.ASYNC_CLIENTS`.
        key_counts: The number of keys already written as test data for workloads, by prefix.
        tls_context: What clients need to connect, if the cluster uses TLS.
    """

    name: str
    async_library: str
    tls_context: ssl.SSLContext | None = None

    def __init__(
        self,
        directory: Path,
        *,
        nodes: int = 3,
        flags: tuple[str, ...] = (),
        round_trip_ms: int | None = None,
        sync_delay_ms: int | None = None,
    ) -> None:
        self.node_ids = tuple(range(1, nodes + 1))
        self.key_counts: Counter[bytes] = Counter()
        self._credentials: Json = {}
        self._directory = directory
        self._base_port = free_base_port(nodes=nodes)
        self._flags = flags
        self._round_trip_ms = round_trip_ms
        self._sync_delay_ms = sync_delay_ms
        self._processes: dict[int, processes.Process] = {}  # by node id; the proxy is 0

    @abstractmethod
    def _command(self, node_id: int) -> list[str]:
        """Return a node's command line."""

    @abstractmethod
    def add(self) -> None:
        """Add a node, and wait until it votes and serves reads."""

    @abstractmethod
    def replace(self, node_id: int) -> None:
        """Replace a dead node with an empty one, and wait until the new node votes and serves reads."""

    def remove(self, node_id: int) -> None:
        """Remove a node and delete its data."""
        self.node_ids = tuple(i for i in self.node_ids if i != node_id)
        with self._connect(self.node_ids, _STOP_TIMEOUT_S) as client:
            (member,) = (member for member in client.members() if self._peer_url(node_id) in member.peer_urls)
            client.cluster.remove_member(member.member_id)
        processes.stop([self._processes[node_id]], timeout_s=_STOP_TIMEOUT_S)
        shutil.rmtree(self.node_dir(node_id))

    def start(self) -> None:
        """Start all nodes without waiting for them."""
        if self._round_trip_ms is not None:
            # Counted from a node's client port, +1 is its peer port and +2 is the proxy in front of that.
            routes = (f"{self._port(i) + 2}:{self._port(i) + 1}" for i in self.node_ids)
            command = [sys.executable, "-m", "benchmarks.delay_proxy", str(self._round_trip_ms), *routes]
            self._spawn(0, command)
        for node_id in self.node_ids:
            self.restart(node_id)

    def stop(self) -> None:
        """Kill all processes."""
        processes.stop(self._processes.values(), timeout_s=0)

    def kill(self, node_id: int) -> None:
        """Kill a node with SIGKILL and wait for it to exit."""
        processes.stop([self._processes[node_id]], timeout_s=0)

    def restart(self, node_id: int) -> None:
        """Stop a node gracefully if it is running, and start it on its existing data without waiting for it."""
        if node_id in self._processes:
            processes.stop([self._processes[node_id]], timeout_s=_STOP_TIMEOUT_S)
        self._spawn(node_id, self._command(node_id))

    def check_alive(self, node_id: int) -> None:
        """Raise `BenchmarkError` with the end of a node's log if the node has exited."""
        if not processes.is_alive(process := self._processes[node_id]):
            raise BenchmarkError(f"{self.name} node {node_id} exited; its log ends:\n{processes.output_tail(process)}")

    def pid(self, node_id: int) -> int:
        """Return a node's process id."""
        return self._processes[node_id].pid

    def node_dir(self, node_id: int) -> Path:
        """Return a node's data directory."""
        return self._directory.absolute() / str(node_id)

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

    def wait_serving(self, *node_ids: int, read_timeout_s: float = 1.0) -> None:
        """Wait until the given nodes (default: all) serve linearizable reads."""

        def try_read(node_id: int) -> bool:
            self.check_alive(node_id)
            with self._connect([node_id], read_timeout_s) as client, suppress(KvError):
                client.get("key-000000000")  # the key need not exist
                return True
            return False

        for node_id in node_ids or self.node_ids:
            wait_until(partial(try_read, node_id), f"{self.name} node {node_id} to serve")

    def read_revision(self, node_id: int, *, timeout_s: float = 5.0) -> int:
        """Return a node's current revision. Raise `KvError` if the node is unavailable."""
        with self._connect([node_id], timeout_s) as client:
            status = client.status()[0]
        if status.error is not None:
            raise status.error
        return status.revision

    def read_metric(self, node_id: int, name: str) -> float:
        """Return the value of a Prometheus metric that has no labels."""
        text = processes.http_get(self.endpoint(node_id), "/metrics", timeout_s=_START_TIMEOUT_S)
        (line,) = (line for line in text.splitlines() if line.startswith(f"{name} "))
        return float(line.split()[1])

    def cpu_seconds(self) -> dict[str, float]:
        """Return each node's user plus system CPU time."""
        times = {str(i): psutil.Process(self.pid(i)).cpu_times() for i in self.node_ids}
        return {node: cpu.user + cpu.system for node, cpu in times.items()}

    def total_cpu_seconds(self) -> float:
        """Return the CPU time of all nodes together."""
        return sum(self.cpu_seconds().values())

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

    def _connect(self, node_ids: Iterable[int], timeout_s: float) -> Client:
        # `exactly_once=False` turns off the session stream, which only kvstore supports.
        return Client(map(self.endpoint, node_ids), timeout=timeout_s, exactly_once=False, **self._credentials)

    def _port(self, node_id: int) -> int:
        return self._base_port + PORTS_PER_NODE * (node_id - 1)

    def _peer_address(self, node_id: int) -> str:
        return f"{HOST}:{self._port(node_id) + (1 if self._round_trip_ms is None else 2)}"

    def _peer_url(self, node_id: int) -> str:
        return f"http://{self._peer_address(node_id)}"

    def _spawn(self, node_id: int, command: list[str]) -> None:
        python_path = str(ROOT) if command[0] == sys.executable else ""  # another build must not import this one
        if node_id and self._sync_delay_ms is not None:
            command = _delay_syncs(command, self._sync_delay_ms)
        log = self._directory / f"{node_id}.log"
        self._processes[node_id] = processes.spawn(command, log=log, environment={"PYTHONPATH": python_path})

    def _poll_leader(self) -> int | None:
        with self._connect(self.node_ids, timeout_s=1.0) as client:
            statuses = zip(self.node_ids, client.status(), strict=True)
        # A deposed leader may still report itself as leader, so take the highest ballot round (in etcd, the term).
        leaders = [(s.ballot_round, i) for i, s in statuses if s.error is None and s.leader == s.member_id]
        return max(leaders)[1] if leaders else None


class KvStoreCluster(Cluster):
    """kvstore with default settings. `command` replaces this build's `kv-server`."""

    name = "kvstore"
    async_library = "kvclient"

    def __init__(self, directory: Path, *, command: list[str] | None = None, **options: Any) -> None:
        super().__init__(directory, **options)
        self._program = command or [sys.executable, "-m", "kvstore.cli.server"]
        peers = ",".join(f"{i}={self._peer_address(i)}" for i in self.node_ids)
        self._membership_flags = {i: ["--peers", peers] for i in self.node_ids}

    def add(self) -> None:
        self._join(next_node_id(self.node_ids))

    def replace(self, node_id: int) -> None:
        shutil.rmtree(self.node_dir(node_id))
        self._join(node_id, "--replace")

    def _join(self, node_id: int, *flags: str) -> None:
        def is_voter() -> bool:
            self.check_alive(node_id)
            # Connecting earlier would add the client's reconnection delay to the measured time.
            is_ready = READY_MESSAGE.encode() in processes.read_output(self._processes[node_id])
            return is_ready and _has_joined(node_id, self.endpoint(node_id))

        others = ",".join(self.endpoint(i) for i in self.node_ids if i != node_id)
        self._membership_flags[node_id] = ["--join", others, *flags]
        self.restart(node_id)
        wait_until(is_voter, f"kvstore node {node_id} to join")
        self.node_ids = tuple(sorted({*self.node_ids, node_id}))

    def _command(self, node_id: int) -> list[str]:
        return [
            *(*self._program, "--id", str(node_id), "--data-dir", str(self.node_dir(node_id))),
            *("--listen-client", self.endpoint(node_id), "--listen-peer", f"{HOST}:{self._port(node_id) + 1}"),
            *self._membership_flags[node_id],
            *self._flags,
        ]


class BaselineCluster(KvStoreCluster):
    """Another build of kvstore."""

    name = "baseline"


class SecureKvStoreCluster(KvStoreCluster):
    """kvstore with mutual TLS on both ports and access control. The load comes from a user who is not root."""

    def __init__(self, directory: Path, **options: Any) -> None:
        super().__init__(directory, flags=("--certs-dir", str(directory / "certs")), **options)
        certs = ensure_certificates(directory / "certs", nodes=self.node_ids, users=("root", "app"))
        root, app = certs.client("root"), certs.client("app")
        self._credentials = {"ca_cert": certs.ca.cert, "cert": root.cert, "key": root.key}
        self.tls_context = ssl.create_default_context(cafile=certs.ca.cert)
        self.tls_context.load_cert_chain(app.cert, app.key)
        self.tls_context.set_alpn_protocols(["h2"])

    def start(self) -> None:
        """Start all nodes, wait for them, and enable access control."""
        super().start()
        self.wait_serving()
        with self._connect(self.node_ids, _START_TIMEOUT_S) as client:
            for name in ("root", "app"):
                client.auth.add_user(name, password=None)
                client.auth.add_role(name)
                client.auth.grant_role(name, name)
            for prefix in ("key-", "leased/", "missing", "objects/", "txn/"):  # the prefixes that the workloads use
                client.auth.grant_permission("app", "readwrite", prefix, prefix=True)
            client.auth.enable()


class EtcdCluster(Cluster):
    """etcd with default settings, except for a quota that fits the uncompacted history."""

    name = "etcd"
    async_library = "aetcd"

    def __init__(self, directory: Path, *, program: str, **options: Any) -> None:
        super().__init__(directory, **options)
        self._program = program
        self._cluster_state = "new"

    def add(self, node_id: int | None = None) -> None:
        """Add a voter, and wait until it serves reads."""
        node_id = node_id or next_node_id(self.node_ids)

        def try_add() -> bool:
            with suppress(KvError):  # etcd refuses for a few seconds after another node has connected
                return bool(client.cluster.add_member(self._peer_url(node_id)))
            return False

        with Client(self.endpoints_leader_first(), exactly_once=False) as client:
            wait_until(try_add, f"etcd to add node {node_id}")
        self.node_ids, self._cluster_state = tuple(sorted((*self.node_ids, node_id))), "existing"
        self.restart(node_id)
        self.wait_serving(node_id, read_timeout_s=0.25)

    def replace(self, node_id: int) -> None:
        """Replace a dead node as etcd's guide describes: remove it, then add it again."""
        self.remove(node_id)
        self.add(node_id)

    def _command(self, node_id: int) -> list[str]:
        client_url = f"http://{self.endpoint(node_id)}"
        peer_urls = {i: self._peer_url(i) for i in self.node_ids}
        return [
            self._program,
            *("--name", f"n{node_id}"),
            *("--data-dir", str(self.node_dir(node_id))),
            *("--listen-client-urls", client_url, "--advertise-client-urls", client_url),
            *("--listen-peer-urls", f"http://{HOST}:{self._port(node_id) + 1}"),
            *("--initial-advertise-peer-urls", peer_urls[node_id]),
            *("--initial-cluster", ",".join(f"n{i}={url}" for i, url in peer_urls.items())),
            *("--quota-backend-bytes", str(8 << 30)),
            *("--snapshot-count", "10000"),  # the default since 3.6; ten times as many entries inflate 3.5's memory
            *("--initial-cluster-state", self._cluster_state, *self._flags),
        ]


def _delay_syncs(command: list[str], delay_ms: int) -> list[str]:
    """Return `command` under strace. A preloaded library would miss etcd, because Go makes its own system calls."""
    return [
        "strace",
        "--daemonize",  # the node keeps the process id, and strace ends with it
        *("--follow-forks", "--seccomp-bpf"),  # all threads, but stop them for no other system call
        *("--output=/dev/null", "--trace=fsync,fdatasync"),
        f"--inject=fsync,fdatasync:delay_exit={delay_ms * 1000}",
        *command,
    ]


def _has_joined(node_id: int, endpoint: str) -> bool:
    """Return whether the node is now a voter and has published its client address."""
    with Client(endpoint, timeout=2, exactly_once=False) as client, suppress(KvError):
        return any(m.member_id == node_id and m.role != "joining" and m.client_urls for m in client.members())
    return False
