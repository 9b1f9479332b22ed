"""Starts, kills, pauses, adds and removes the `kv-server` processes of a local cluster.

All shared state is in a file (see `kvstore.devcluster.state`), so another process can control the same nodes through
`LocalCluster.attach`. Nodes are never restarted automatically. The *layout* (the base port and each node's flags) is
saved separately, and remains after the cluster stops.
"""

import contextlib
import enum
import os
import shutil
import signal
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final, Self

import grpc
from grpc_health.v1 import health_pb2, health_pb2_grpc

from kvstore.devcluster.members import (
    NODES_MAX,
    check_replaceable,
    enable_auth,
    has_joined,
    next_node_id,
    remove_member,
    root_client_options,
)
from kvstore.devcluster.processes import (
    Process,
    describe_exit,
    find_process,
    is_alive,
    is_paused,
    reap,
    send_signal,
    spawn,
    wait_until,
)
from kvstore.devcluster.state import ClusterError, ClusterState, Layout, NodeState, StateFile
from kvstore.net.ports import HOST, PORTS_PER_NODE, is_free
from kvstore.net.tls import CertsDirectory
from kvstore.net.tls.authority import ensure_certificates

READY_LINE: Final = b"ready to serve client requests on "  # logged by kv-server, followed by the address
_KV_SERVER: Final = (sys.executable, "-m", "kvstore.cli.server")
_TIMEOUT_S: Final = 60.0  # starting or stopping takes a second or two, but far longer on a busy machine
_REMOVED_EXIT_TIMEOUT_S: Final = 10.0  # how long a removed node may take to exit by itself before it is killed
_LOG_TAIL_LINES: Final = 8


class ProcessState(enum.Enum):
    """The state of a node's operating system process."""

    RUNNING = "running"
    PAUSED = "paused"
    DEAD = "dead"


class Health(enum.Enum):
    """The result of a gRPC health check."""

    SERVING = "serving"
    NOT_SERVING = "not serving"  # reachable, but without a leader
    UNREACHABLE = "unreachable"


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeStatus:
    """One row of `kv-cluster status`. A paused or dead node counts as unreachable."""

    node_id: int
    endpoint: str
    pid: int | None
    process_state: ProcessState
    health: Health


class LocalCluster:
    """A cluster of `kv-server` processes on the loopback interface.

    As a context manager, it starts the nodes, waits until all have a leader, and stops them on exit. Methods that send
    a signal wait for its effect. All failures raise `ClusterError`.

    Args:
        data_dir: Directory for the nodes' data and logs, and for the state file.
        nodes: Number of nodes of a new cluster, from 1 to 9. A directory with data keeps the nodes that it had.
        base_port: Client port of node 1. Each further node adds 10; a peer port is the client port plus 1.
        secure: Use mutual TLS, and enable authentication with a user root. A secured directory stays secured.
        server_flags: Extra flags for every node.
        environment: Extra variables for every node. This process's own `KV_*` variables are not inherited.
        server_command: The program that each node runs.
    """

    def __init__(
        self,
        data_dir: Path,
        *,
        nodes: int = 3,
        base_port: int = 2379,
        secure: bool = False,
        server_flags: Sequence[str] = (),
        environment: Mapping[str, str] | None = None,
        server_command: Sequence[str] = _KV_SERVER,
    ) -> None:
        if not 1 <= nodes <= NODES_MAX:
            raise ClusterError(f"a local cluster has from 1 to {NODES_MAX} nodes, not {nodes}")
        last_port = base_port + PORTS_PER_NODE * (nodes - 1) + 1
        if base_port < 1 or last_port > 65535:
            raise ClusterError(f"ports {base_port} to {last_port} are not all between 1 and 65535")
        # Keep this very object: if it came from `free_base_port`, it is an int subclass that reserves the ports for as
        # long as it is referenced.
        self._base_port = base_port
        data_dir = data_dir.absolute()  # the state file is read from other working directories too
        self._file = StateFile(data_dir)
        self.data_dir = data_dir
        self._server_command = tuple(server_command)
        self._server_flags = tuple(server_flags)
        self._environment = dict(environment or {})
        self._exit_codes: dict[Process, int] = {}
        node_ids = range(1, nodes + 1)
        peers = ",".join(f"{i}={HOST}:{self._client_port(i) + 1}" for i in node_ids)
        self._layout = Layout(int(base_port), {i: ["--peers", peers] for i in node_ids}, is_secure=secure)
        self._needs_auth_setup = False

    @classmethod
    def attach(cls, data_dir: Path) -> Self:
        """Return a handle to the cluster that is already running in `data_dir`."""
        file = StateFile(data_dir)
        state, layout = file.read(), file.read_layout()
        if state is None or layout is None:
            raise ClusterError(f"no cluster is running in {data_dir}: start one with kv-cluster up")
        cluster = cls(
            data_dir,
            nodes=1,  # a placeholder until `reload_nodes` reads the real nodes
            base_port=layout.base_port,
            server_flags=state.server_flags,
            environment=next(iter(state.nodes.values())).environment,
            server_command=state.server_command,
        )
        cluster.reload_nodes()
        return cluster

    def reload_nodes(self) -> None:
        """Take note of the nodes that other processes have added or removed."""
        self._layout = self._file.read_layout() or self._layout

    @property
    def node_ids(self) -> tuple[int, ...]:
        """The ids of all nodes, in ascending order."""
        return tuple(sorted(self._layout.flags))

    @property
    def endpoints(self) -> list[str]:
        """Every node's client address, in the order of their ids."""
        return [f"{HOST}:{self._client_port(i)}" for i in self.node_ids]

    @property
    def certs(self) -> CertsDirectory | None:
        """The certificate files of a secured cluster, or None."""
        return CertsDirectory(self.data_dir / "certs") if self._layout.is_secure else None

    @property
    def client_options(self) -> dict[str, Any]:
        """The keyword arguments with which a `Client` connects as root. Empty unless the cluster is secured."""
        return root_client_options(self.certs)

    def endpoint(self, node_id: int) -> str:
        """Return a node's client address as `HOST:PORT`."""
        return self._node(node_id).client

    def peer_address(self, node_id: int) -> str:
        """Return the address at which other nodes reach a node, as `HOST:PORT`."""
        return self._node(node_id).peer

    def log_path(self, node_id: int) -> Path:
        """Return the file that collects a node's output across restarts."""
        return Path(self._node(node_id).log)

    def node_dir(self, node_id: int) -> Path:
        """Return a node's data directory."""
        return self.data_dir / str(self._node(node_id).node_id)

    def supervisor(self) -> Process:
        """Return the process that started the cluster, which may have exited."""
        return self._state().supervisor

    def process(self, node_id: int) -> Process | None:
        """Return a node's current or last process."""
        self._node(node_id)  # raises for an unknown id
        node = self._state().nodes.get(node_id)
        return None if node is None else node.process

    def is_alive(self, node_id: int) -> bool:
        """Return whether a node is running or paused."""
        process = self.process(node_id)
        return process is not None and self._poll_alive(process)

    def exit_code(self, node_id: int) -> int | None:
        """Return a node's exit code or negated signal number, or None if it is alive or another process's child."""
        process = self.process(node_id)
        if process is None:
            return None
        self._poll_alive(process)
        return self._exit_codes.get(process)

    # Lifecycle

    def start(self) -> None:
        """Start all nodes without waiting for them to become ready."""
        self.data_dir.mkdir(mode=0o700, parents=True, exist_ok=True)
        with self._file.locked():
            self._check_not_running()
            self._load_layout()
            if self.certs is not None:
                ensure_certificates(self.certs.path, nodes=self.node_ids)
                self._needs_auth_setup = True
            nodes = {i: self._node(i) for i in self.node_ids}
            for node in nodes.values():
                _check_ports_free(node)
            self._file.write_layout(self._layout)
            state = ClusterState(
                supervisor=_this_process(),
                nodes=nodes,
                server_command=self._server_command,
                server_flags=self._server_flags,
            )
            # Written after each node, so that a failure leaves no untracked process.
            for node in nodes.values():
                state = state.with_node(_spawn_node(node))
                self._file.write(state)

    def stop(self, *, timeout_s: float = _TIMEOUT_S) -> tuple[int, ...]:
        """Stop all nodes, keeping their data. Return the ids of those that had to be killed after `timeout_s`."""
        with self._file.locked():
            state = self._file.read()
            if state is None:
                return ()
            processes = {i: node.process for i, node in state.nodes.items() if node.process is not None}
            killed_ids = self._stop_processes(processes, timeout_s=timeout_s)
            self._file.remove()
            return killed_ids

    def __enter__(self) -> Self:
        self.start()
        try:
            self.wait_serving()
        except BaseException:
            self.stop()
            raise
        return self

    def __exit__(self, *_exc_info: object) -> None:
        self.stop()

    # Membership

    def add(self, *, learner: bool = False) -> int:
        """Start a node that joins as a voter or as a learner, and return its id. `wait_joined` waits for it."""
        with self._file.locked():
            self.reload_nodes()
            node_id = next_node_id(self.node_ids)
            self._start_joiner(node_id, ["--learner"] if learner else [], environment=None)
        return node_id

    def replace(self, node_id: int, *, environment: Mapping[str, str] | None = None) -> None:
        """Kill a node, delete its data and start a replacement. `wait_joined` waits for it.

        Args:
            node_id: A running or dead node. The other running nodes must be a quorum.
            environment: Extra variables for this start only.
        """
        with self._lock_node(node_id) as node:
            check_replaceable(node_id, {i: self.endpoint(i) for i in self.node_ids if self.is_alive(i)}, self.certs)
            self._kill_and_delete_data(node)
            self._start_joiner(node_id, ["--replace"], environment=environment)

    def remove(self, node_id: int) -> None:
        """Remove a running or dead node from the cluster, and delete its data."""
        self._node(node_id)  # raises for an unknown id
        remove_member(node_id, {i: self.endpoint(i) for i in self.node_ids}, self.certs)
        with self._lock_node(node_id) as node:
            if (process := node.process) is not None and not is_paused(process):
                wait_until(lambda: not self._poll_alive(process), timeout_s=_REMOVED_EXIT_TIMEOUT_S)
            self._kill_and_delete_data(node)
            self._save_layout({i: flags for i, flags in self._layout.flags.items() if i != node_id})
            state = self._state()
            self._file.write(replace(state, nodes={i: other for i, other in state.nodes.items() if i != node_id}))

    def wait_joined(self, node_id: int, *, timeout_s: float = _TIMEOUT_S) -> None:
        """Wait until a new node has caught up and, unless it is a learner, votes. Fail early if it exits."""
        self.wait_ready(node_id, timeout_s=timeout_s)
        self._wait(
            node_id, lambda i: has_joined(i, self.endpoint(i), self.certs), "has not joined", timeout_s=timeout_s
        )

    # Fault injection

    def kill(self, node_id: int) -> None:
        """Crash a node with SIGKILL."""
        with self._lock_node(node_id) as node:
            self._wait_killed(self._signal(node, signal.SIGKILL))

    def terminate(self, node_id: int, *, timeout_s: float = _TIMEOUT_S) -> None:
        """Stop a node gracefully with SIGTERM."""
        with self._lock_node(node_id) as node:
            process = self._signal(node, signal.SIGTERM)
            if not wait_until(lambda: not self._poll_alive(process), timeout_s=timeout_s):
                raise ClusterError(f"node {node_id} (process {process.pid}) is alive {timeout_s:g} s after SIGTERM")

    def restart(self, node_id: int, *, environment: Mapping[str, str] | None = None) -> None:
        """Stop a node if it is running, and start it again. `environment` adds variables for this start only."""
        with self._lock_node(node_id) as node:
            if node.process is not None:
                self._stop_processes({node_id: node.process}, timeout_s=_TIMEOUT_S)
            _check_ports_free(node)
            self._file.write(self._state().with_node(_spawn_node(node, environment)))

    def pause(self, node_id: int) -> None:
        """Pause a node with SIGSTOP. Its connections stay open."""
        with self._lock_node(node_id) as node:
            process = self._signal(node, signal.SIGSTOP)
            if not wait_until(lambda: is_paused(process) or not self._poll_alive(process), timeout_s=_TIMEOUT_S):
                raise ClusterError(f"node {node_id} (process {process.pid}) still runs {_TIMEOUT_S:g} s after SIGSTOP")

    def resume(self, node_id: int) -> None:
        """Resume a paused node with SIGCONT."""
        with self._lock_node(node_id) as node:
            if node.process is not None and is_alive(node.process) and not is_paused(node.process):
                raise ClusterError(f"node {node_id} is not paused")
            process = self._signal(node, signal.SIGCONT)
            wait_until(lambda: not is_paused(process), timeout_s=_TIMEOUT_S)

    # Readiness and status

    def wait_ready(self, *node_ids: int, timeout_s: float = _TIMEOUT_S) -> None:
        """Wait until the given nodes (default: all) accept client requests. Fail early if one exits."""
        for node_id in node_ids or self.node_ids:
            self._wait(node_id, self._is_ready, "is not ready", timeout_s=timeout_s)

    def wait_serving(self, *node_ids: int, timeout_s: float = _TIMEOUT_S) -> None:
        """Wait until the given nodes (default: all) are ready and have a leader. Fail early if one exits.

        The first call after `start` also enables authentication in a secured cluster.
        """

        def is_serving(node_id: int) -> bool:
            return self._is_ready(node_id) and self.health(node_id) is Health.SERVING

        for node_id in node_ids or self.node_ids:
            self._wait(node_id, is_serving, "is not serving", timeout_s=timeout_s)
        if self._needs_auth_setup and self.certs is not None:
            enable_auth(self.endpoints, self.certs)
            self._needs_auth_setup = False

    def health(self, node_id: int, *, timeout_s: float = 1.0) -> Health:
        """Query a node's gRPC health service."""
        with self._channel(self.endpoint(node_id)) as channel:
            stub = health_pb2_grpc.HealthStub(channel)
            try:
                response = stub.Check(health_pb2.HealthCheckRequest(), timeout=timeout_s)
            except grpc.RpcError:
                return Health.UNREACHABLE
        serving = response.status == health_pb2.HealthCheckResponse.SERVING
        return Health.SERVING if serving else Health.NOT_SERVING

    def status(self) -> tuple[NodeStatus, ...]:
        """Return the process state and health of every node."""
        statuses = []
        for node_id, node in sorted(self._state().nodes.items()):
            process_state = ProcessState.DEAD
            if node.process is not None and self._poll_alive(node.process):
                process_state = ProcessState.PAUSED if is_paused(node.process) else ProcessState.RUNNING
            statuses.append(
                NodeStatus(
                    node_id=node_id,
                    endpoint=node.client,
                    pid=None if node.process is None or process_state is ProcessState.DEAD else node.process.pid,
                    process_state=process_state,
                    health=self.health(node_id) if process_state is ProcessState.RUNNING else Health.UNREACHABLE,
                )
            )
        return tuple(statuses)

    def log_tail(self, node_id: int) -> str:
        """Return the last log lines of a node's current or last process."""
        lines = self._read_log(node_id).decode(errors="replace").splitlines()
        return "\n".join(lines[-_LOG_TAIL_LINES:])

    # Helpers

    def _state(self) -> ClusterState:
        state = self._file.read()
        if state is None:
            raise ClusterError(f"no cluster is running in {self.data_dir}: start one with kv-cluster up")
        return state

    def _check_not_running(self) -> None:
        if (state := self._file.read()) is None:
            return
        live_ids = [str(i) for i, node in state.nodes.items() if node.process and self._poll_alive(node.process)]
        if live_ids or (is_alive(state.supervisor) and state.supervisor != _this_process()):
            detail = f"nodes {', '.join(live_ids)}" if live_ids else f"process {state.supervisor.pid}"
            raise ClusterError(
                f"a cluster is already running in {self.data_dir} ({detail}): "
                f"stop it with kv-cluster down --data-dir {self.data_dir}"
            )

    def _channel(self, endpoint: str) -> grpc.Channel:
        if self.certs is None:
            return grpc.insecure_channel(endpoint)
        root = self.certs.client("root")
        ca, key, cert = (path.read_bytes() for path in (self.certs.ca.cert, root.key, root.cert))
        return grpc.secure_channel(endpoint, grpc.ssl_channel_credentials(ca, key, cert))

    def _client_port(self, node_id: int) -> int:
        return self._base_port + PORTS_PER_NODE * (node_id - 1)

    def _node(self, node_id: int) -> NodeState:
        flags = self._layout.flags.get(node_id)
        if flags is None:
            known = ", ".join(map(str, self.node_ids))
            raise ClusterError(f"there is no node {node_id}: this cluster has nodes {known}")
        return self._configure_node(node_id, flags)

    def _configure_node(self, node_id: int, flags: Sequence[str]) -> NodeState:
        port, directory = self._client_port(node_id), str(self.data_dir / str(node_id))
        if self.certs is not None:
            flags = [*flags, "--certs-dir", str(self.certs.path)]
        return NodeState(
            node_id=node_id,
            client=f"{HOST}:{port}",
            peer=f"{HOST}:{port + 1}",
            command=(*self._server_command, "--id", str(node_id), *flags, "--data-dir", directory, *self._server_flags),
            environment=self._environment,
            log=f"{directory}.log",
        )

    def _load_layout(self) -> None:
        """Use the layout of an earlier run, unless no node still has its Paxos log (acceptor.db)."""
        saved = self._file.read_layout()
        if saved is None or not any(self.data_dir.glob("*/acceptor.db")):
            return
        if saved.base_port != self._base_port:
            raise ClusterError(
                f"the cluster in {self.data_dir} has base port {saved.base_port}, not {self._base_port}: "
                "use that port or another directory"
            )
        self._layout = replace(saved, is_secure=saved.is_secure or self._layout.is_secure)

    def _save_layout(self, flags: dict[int, list[str]]) -> None:
        self._layout = replace(self._layout, flags=flags)
        self._file.write_layout(self._layout)

    def _start_joiner(self, node_id: int, flags: list[str], *, environment: Mapping[str, str] | None) -> None:
        others = ",".join(self.endpoint(i) for i in self.node_ids if i != node_id)
        flags = ["--listen-peer", f"{HOST}:{self._client_port(node_id) + 1}", "--join", others, *flags]
        if self.certs is not None:
            ensure_certificates(self.certs.path, nodes=[node_id])
        state, node = self._state(), self._configure_node(node_id, flags)
        _check_ports_free(node)
        self._file.write(state.with_node(_spawn_node(node, environment)))
        self._save_layout({**self._layout.flags, node_id: flags})

    def _stop_processes(self, processes: Mapping[int, Process], *, timeout_s: float) -> tuple[int, ...]:
        """Stop running or paused nodes with SIGTERM. Kill those that outlast `timeout_s`, and return their ids."""
        for process in processes.values():
            send_signal(process, signal.SIGTERM)
            send_signal(process, signal.SIGCONT)
        wait_until(lambda: not any(map(self._poll_alive, processes.values())), timeout_s=timeout_s)
        killed_ids = tuple(i for i, process in processes.items() if send_signal(process, signal.SIGKILL))
        for node_id in killed_ids:
            self._wait_killed(processes[node_id])
        return killed_ids

    def _kill_and_delete_data(self, node: NodeState) -> None:
        if node.process is not None:
            send_signal(node.process, signal.SIGKILL)
            self._wait_killed(node.process)
        with contextlib.suppress(FileNotFoundError):
            shutil.rmtree(self.node_dir(node.node_id))

    @contextlib.contextmanager
    def _lock_node(self, node_id: int) -> Iterator[NodeState]:
        with self._file.locked():
            self.reload_nodes()
            self._node(node_id)  # raises for an unknown id
            yield self._state().nodes[node_id]

    def _signal(self, node: NodeState, signal_number: signal.Signals) -> Process:
        if node.process is None or not send_signal(node.process, signal_number):
            raise ClusterError(f"node {node.node_id} is already dead: kv-cluster restart {node.node_id} starts it")
        return node.process

    def _poll_alive(self, process: Process) -> bool:
        if is_alive(process):
            return True
        # Reap after the check, so that the exit code is known whenever a child is reported dead.
        code = reap(process)
        if code is not None:
            self._exit_codes[process] = code
        return False

    def _wait_killed(self, process: Process) -> None:
        if not wait_until(lambda: not self._poll_alive(process), timeout_s=_TIMEOUT_S):
            raise ClusterError(f"process {process.pid} is alive {_TIMEOUT_S:g} s after SIGKILL")

    def _is_ready(self, node_id: int) -> bool:
        return READY_LINE in self._read_log(node_id)

    def _read_log(self, node_id: int) -> bytes:
        node = self._state().nodes[node_id]
        with contextlib.suppress(FileNotFoundError), open(node.log, "rb") as file:
            file.seek(node.log_offset)
            return file.read()
        return b""

    def _wait(self, node_id: int, condition: Callable[[int], bool], problem: str, *, timeout_s: float) -> None:
        if not wait_until(lambda: condition(node_id) or not self.is_alive(node_id), timeout_s=timeout_s):
            raise ClusterError(
                f"node {node_id} {problem} after {timeout_s:g} s; its log ends:\n{self.log_tail(node_id)}"
            )
        if not self.is_alive(node_id):
            outcome = describe_exit(self.exit_code(node_id))
            raise ClusterError(f"node {node_id} {outcome}; its log ends:\n{self.log_tail(node_id)}")


def _spawn_node(node: NodeState, environment: Mapping[str, str] | None = None) -> NodeState:
    log = Path(node.log)
    log_offset = log.stat().st_size if log.exists() else 0
    inherited = {name: value for name, value in os.environ.items() if not name.startswith("KV_")}
    process = spawn(node.command, log=log, environment={**inherited, **node.environment, **(environment or {})})
    return replace(node, process=process, log_offset=log_offset)


def _check_ports_free(node: NodeState) -> None:
    """Fail if a port is in use, because a server listening there would answer health checks in the node's place."""
    for address in (node.client, node.peer):
        if not is_free(address):
            raise ClusterError(f"node {node.node_id} cannot use {address}: another process listens there")


def _this_process() -> Process:
    process = find_process(os.getpid())
    assert process is not None
    return process
