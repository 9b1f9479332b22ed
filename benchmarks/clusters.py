"""`LocalCluster`s of kvstore and of etcd, with delays and measurements."""

import shutil
import ssl
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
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
from kvstore.testing.devcluster.cluster import LocalCluster

_START_TIMEOUT_S: Final = 600.0  # a node with gigabytes of data takes minutes
_PROXY_PORT_OFFSET: Final = 2  # from a node's client port

T = TypeVar("T")


def wait_until(poll: Callable[[], T | None], description: str, *, timeout_s: float = _START_TIMEOUT_S) -> T:
    """Return the first true value of `poll`, or raise `BenchmarkError` after the timeout."""
    deadline = time.monotonic() + timeout_s
    while not (value := poll()):
        if time.monotonic() > deadline:
            raise BenchmarkError(f"timed out after {timeout_s:g} s waiting for {description}")
        time.sleep(0.02)
    return value


class Cluster(LocalCluster):
    """Nodes of either store on free ports. `add` and `replace` return once the new node votes and serves reads.

    Per-node measurements are keyed by the node id as a string, as they are in the JSON results.

    Args:
        directory: Parent of the nodes' data directories and logs.
        nodes: Initial number of nodes.
        command: The program that each node runs.
        secure: Whether to create certificates, and give them to the nodes.
        client_tls: Whether only the client ports use TLS, and ask for no certificate.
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
        command: Sequence[str] = processes.KV_SERVER,
        secure: bool = False,
        client_tls: bool = False,
        flags: tuple[str, ...] = (),
        round_trip_ms: int | None = None,
        sync_delay_ms: int | None = None,
    ) -> None:
        self._client_ca: Path | None = None
        if client_tls:
            certs = ensure_certificates(directory / "certs", nodes=[1], users=())
            flags += (f"--cert-file={certs.node(1).cert}", f"--key-file={certs.node(1).key}")
            self._client_ca = certs.ca.cert
        port = free_base_port(nodes=nodes)
        super().__init__(
            directory, nodes=nodes, base_port=port, secure=secure, server_command=command, server_flags=flags
        )
        self.key_counts: Counter[bytes] = Counter()
        self._round_trip_ms = round_trip_ms
        self._sync_delay_ms = sync_delay_ms
        self._proxies: list[processes.Process] = []

    @property
    def client_options(self) -> dict[str, Any]:
        return {"ca_cert": str(self._client_ca)} if self._client_ca else super().client_options

    def start(self) -> None:
        """Start all nodes without waiting for them."""
        if self._round_trip_ms is not None:
            routes = (f"{self._port(i) + _PROXY_PORT_OFFSET}:{self._port(i) + 1}" for i in self.node_ids)
            command = [sys.executable, "-m", "benchmarks.tcp_proxy", str(self._round_trip_ms), *routes]
            proxy = processes.spawn(command, log=self.data_dir / "proxy.log", environment={"PYTHONPATH": str(ROOT)})
            self._proxies.append(proxy)
        super().start()

    def start_grpc_proxy(self, etcd: str) -> str:
        """Start `etcd grpc-proxy` in front of all nodes, wait for it, and return its address."""
        port = free_base_port(nodes=1)
        address = f"{HOST}:{port}"
        command = [etcd, "grpc-proxy", "start", f"--endpoints={','.join(self.endpoints)}", f"--listen-addr={address}"]
        command += [f"--advertise-client-url={address}", f"--data-dir={self.data_dir / f'proxy-{port}'}"]
        self._proxies.append(processes.spawn(command, log=self.data_dir / f"proxy-{port}.log", environment={}))
        wait_until(lambda: processes.http_get(address, "/health", timeout_s=1), f"the proxy at {address}")
        return address

    def stop(self, *, timeout_s: float = 0) -> tuple[int, ...]:
        """Stop all processes, by default with SIGKILL."""
        processes.stop(self._proxies, timeout_s=0)
        return super().stop(timeout_s=timeout_s)

    def check_alive(self, node_id: int) -> None:
        """Raise `ClusterError` with the end of a node's log if the node has exited."""
        self._check_running([node_id])

    def pid(self, node_id: int) -> int:
        """Return a node's process id."""
        return self._state.processes[node_id].pid

    def peer_address(self, node_id: int) -> str:
        return self._address(node_id, offset=1 if self._round_trip_ms is None else _PROXY_PORT_OFFSET)

    def endpoints_leader_first(self) -> list[str]:
        """Return all client addresses. The leader's is first, for clients that use only one."""
        leader = self.leader()
        return [self.endpoint(i) for i in sorted(self.node_ids, key=lambda i: i != leader)]

    def find_follower(self) -> int:
        """Return the id of a node other than the leader."""
        return min(set(self.node_ids) - {self.leader()})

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

    def wait_ready(self, node_id: int) -> None:
        """Wait until a node passes its readiness probe, as an orchestrator does."""

        def is_ready() -> bool:
            self.check_alive(node_id)
            return self._get(node_id, "/readyz", _START_TIMEOUT_S) == "ok\n"

        wait_until(is_ready, f"{self.name} node {node_id} to be ready")

    def leader_by_metrics(self) -> int:
        """Return the leader's id, without the login that `leader` may need. All nodes must be running."""
        return wait_until(
            lambda: next((i for i in self.node_ids if self.read_metric(i, "etcd_server_is_leader")), None), "a leader"
        )

    def read_revision(self, node_id: int, *, timeout_s: float = 5.0) -> int:
        """Return a node's current revision. Raise `KvError` if the node is unavailable."""
        with self._connect([node_id], timeout_s) as client:
            status = client.status()[0]
        if status.error is not None:
            raise status.error
        return status.revision

    def read_metric(self, node_id: int, name: str) -> float:
        """Return the value of a Prometheus metric that has no labels."""
        text = self._get(node_id, "/metrics", _START_TIMEOUT_S)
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

    def _connect(self, node_ids: Iterable[int], timeout_s: float = _START_TIMEOUT_S) -> Client:
        # `exactly_once=False` turns off the session stream, which only kvstore supports.
        return Client(
            map(self.endpoint, node_ids),
            timeout=timeout_s,
            shuffle_endpoints=False,
            exactly_once=False,
            **self.client_options,
        )

    def _get(self, node_id: int, path: str, timeout_s: float = 1.0) -> str:
        if self._client_ca is None:
            return super()._get(node_id, path, timeout_s)
        context = ssl.create_default_context(cafile=self._client_ca)
        return processes.http_get(self.endpoint(node_id), path, timeout_s=timeout_s, tls=context)

    def _port(self, node_id: int) -> int:
        return self._base_port + PORTS_PER_NODE * (node_id - 1)

    def _spawn(self, node_id: int, command: list[str], environment: Mapping[str, str]) -> processes.Process:
        python_path = str(ROOT) if command[0] == sys.executable else ""  # another build must not import this one
        environment = {**environment, "PYTHONPATH": python_path}
        del environment["KV_PARTITIONS_FILE"]  # a node in production does not look it up for every message
        if self._sync_delay_ms is not None:
            command = _delay_syncs(command, self._sync_delay_ms)
        return super()._spawn(node_id, command, environment)

    def _describe(self, node_id: int, problem: str | None) -> str:
        return f"{self.name} {super()._describe(node_id, problem)}"

    def _find_leader(self) -> int | None:
        """Ask with the Status RPC, which both stores have."""
        with self._connect(self.node_ids, timeout_s=1.0) as client:
            statuses = zip(self.node_ids, client.status(), strict=True)
        # A deposed leader may still report itself as leader, so take the highest ballot round (in etcd, the term).
        leaders = [(s.ballot_round, i) for i, s in statuses if s.error is None and s.leader == s.member_id]
        return max(leaders)[1] if leaders else None


class KvStoreCluster(Cluster):
    """kvstore with default settings."""

    name = "kvstore"
    async_library = "kvclient"

    def _settings(self, node_id: int) -> Json:
        settings = super()._settings(node_id)
        if "peers" in settings and self._round_trip_ms is not None:
            settings["peers"] = ",".join(f"{i}={self.peer_address(i)}" for i in self.node_ids)
        return settings | {"listen_client": self.endpoint(node_id), "listen_peer": self._address(node_id, offset=1)}

    def _on_started(self, node_id: int, *, is_joining: bool) -> None:
        if is_joining:
            self._wait([node_id], self._has_joined, "has not joined", _START_TIMEOUT_S)


class BaselineCluster(KvStoreCluster):
    """Another build of kvstore."""

    name = "baseline"


class SecureKvStoreCluster(KvStoreCluster):
    """kvstore with mutual TLS on both ports and access control. The load comes from a user who is not root."""

    def __init__(self, directory: Path, **options: Any) -> None:
        super().__init__(directory, secure=True, **options)
        certs = ensure_certificates(directory / "certs", nodes=(), users=["app"])
        app = certs.client("app")
        self.tls_context = ssl.create_default_context(cafile=certs.ca.cert)
        self.tls_context.load_cert_chain(app.cert, app.key)
        self.tls_context.set_alpn_protocols(["h2"])

    def start(self) -> None:
        """Start all nodes, wait for them, and enable access control."""
        super().start()
        self.wait_settled()
        with self._connect(self.node_ids) as client:
            client.auth.add_user("app", password=None)
            client.auth.add_role("app")
            client.auth.grant_role("app", "app")
            for prefix in ("key-", "leased/", "missing", "objects/", "txn/"):  # the prefixes that the workloads use
                client.auth.grant_permission("app", "readwrite", prefix, prefix=True)


class EtcdCluster(Cluster):
    """etcd with default settings, except for a quota that fits the uncompacted history.

    Pass the program as `command`. Wait with `wait_serving`, because `wait_settled` relies on kvstore's health checks.
    """

    name = "etcd"
    async_library = "aetcd"

    def remove(self, node_id: int) -> None:
        self._remove_member(node_id)
        with self._changing():
            self._stop_node(node_id, gracefully=True)
            shutil.rmtree(self.node_dir(node_id))
            del self._membership[node_id]

    def _check_replaceable(self, _node_id: int) -> None:
        """Leave it to etcd, which refuses a removal that would cost it the quorum."""

    def _prepare_joiner(self, node_id: int, settings: Json) -> None:
        """Follow etcd's guide: remove the member that is being replaced, and add the new one before it starts."""

        def try_add() -> bool:
            with suppress(KvError):  # etcd refuses for a few seconds after another node has connected
                return bool(client.cluster.add_member(self._peer_url(node_id)))
            return False

        assert not settings.get("learner"), "only voters can be added to etcd"
        if settings.get("replace"):
            self._remove_member(node_id)
            del self._membership[node_id]
        with Client(self.endpoints_leader_first(), shuffle_endpoints=False, exactly_once=False) as client:
            wait_until(try_add, f"etcd to add node {node_id}")
        super()._prepare_joiner(node_id, settings)

    def _on_started(self, node_id: int, *, is_joining: bool) -> None:
        if is_joining:
            self.wait_serving(node_id, read_timeout_s=0.25)

    def _remove_member(self, node_id: int) -> None:
        with self._connect(i for i in self.node_ids if i != node_id) as client:
            (member,) = (member for member in client.members() if self._peer_url(node_id) in member.peer_urls)
            client.cluster.remove_member(member.member_id)

    def _peer_url(self, node_id: int) -> str:
        return f"http://{self.peer_address(node_id)}"

    def _settings(self, node_id: int) -> Json:
        client_url = f"{'https' if self.client_options else 'http'}://{self.endpoint(node_id)}"
        return {
            "name": f"n{node_id}",
            "data_dir": self.node_dir(node_id),
            "listen_client_urls": client_url,
            "advertise_client_urls": client_url,
            "listen_peer_urls": f"http://{self._address(node_id, offset=1)}",
            "initial_advertise_peer_urls": self._peer_url(node_id),
            "initial_cluster": ",".join(f"n{i}={self._peer_url(i)}" for i in self.node_ids),
            "initial_cluster_state": "existing" if "join" in self._membership[node_id] else "new",
            "quota_backend_bytes": 8 << 30,
            "snapshot_count": 10_000,  # the default since 3.6; ten times as many entries inflate 3.5's memory
        }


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
