"""Starts, kills, pauses and restarts the `kv-server` processes of a local cluster.

All shared state is in a file (see `kvstore.devcluster.state`), so another process can control the same nodes through
`LocalCluster.attach`. Nodes are never restarted automatically.
"""

import contextlib
import enum
import os
import signal
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final, Self

import grpc
from grpc_health.v1 import health_pb2, health_pb2_grpc

from kvstore.devcluster.state import (
    ClusterError,
    ClusterState,
    NodeState,
    Process,
    StateFile,
    find_process,
    is_alive,
    is_paused,
    reap,
    send_signal,
    spawn,
    wait_until,
)
from kvstore.net.ports import HOST, PORTS_PER_NODE, is_free

READY: Final = b"ready to serve client requests on "  # logged by kv-server, followed by the address
_KV_SERVER: Final = (sys.executable, "-m", "kvstore.cli.server")
_NODES_MAX: Final = 9
_TIMEOUT_S: Final = 60.0  # starting or stopping takes a second or two, but far longer on a busy machine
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
        nodes: Number of nodes, from 1 to 9.
        base_port: Client port of node 1. Each further node adds 10; a peer port is the client port plus 1.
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
        server_flags: Sequence[str] = (),
        environment: Mapping[str, str] | None = None,
        server_command: Sequence[str] = _KV_SERVER,
    ) -> None:
        if not 1 <= nodes <= _NODES_MAX:
            raise ClusterError(f"a local cluster has from 1 to {_NODES_MAX} nodes, not {nodes}")
        last_port = base_port + PORTS_PER_NODE * (nodes - 1) + 1
        if base_port < 1 or last_port > 65535:
            raise ClusterError(f"ports {base_port} to {last_port} are not all between 1 and 65535")
        self._base_port = base_port  # a port from `free_base_port` stays reserved while it is referenced
        data_dir = data_dir.absolute()  # the state file is read from other working directories too
        self._file = StateFile(data_dir)
        self.data_dir = data_dir
        self.node_ids = tuple(range(1, nodes + 1))
        self._exit_codes: dict[Process, int] = {}
        clients = {i: base_port + PORTS_PER_NODE * (i - 1) for i in self.node_ids}
        peers = ",".join(f"{i}={HOST}:{port + 1}" for i, port in clients.items())
        self._nodes = {
            i: NodeState(
                node_id=i,
                client=f"{HOST}:{port}",
                peer=f"{HOST}:{port + 1}",
                command=(
                    *server_command,
                    *("--id", str(i), "--peers", peers, "--data-dir", str(data_dir / str(i))),
                    *server_flags,
                ),
                environment=dict(environment or {}),
                log=str(data_dir / f"{i}.log"),
            )
            for i, port in clients.items()
        }

    @classmethod
    def attach(cls, data_dir: Path) -> Self:
        """Return a handle to the cluster that is already running in `data_dir`."""
        state = StateFile(data_dir).read()
        if state is None:
            raise ClusterError(f"no cluster is running in {data_dir}: start one with kv-cluster up")
        base_port = int(state.nodes[1].client.rpartition(":")[2])
        # The flags are not needed: restarts take their command from the state file.
        return cls(data_dir, nodes=len(state.nodes), base_port=base_port)

    @property
    def endpoints(self) -> list[str]:
        """Every node's client address, in the order of their ids."""
        return [node.client for node in self._nodes.values()]

    def endpoint(self, node_id: int) -> str:
        """Return a node's client address as `HOST:PORT`."""
        return self._node(node_id).client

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
        self._node(node_id)
        return self._state().nodes[node_id].process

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
            state = self._file.read()
            if state is not None:
                live_ids = [
                    str(i) for i, node in state.nodes.items() if node.process and self._poll_alive(node.process)
                ]
                if live_ids or (is_alive(state.supervisor) and state.supervisor != _this_process()):
                    detail = f"nodes {', '.join(live_ids)}" if live_ids else f"process {state.supervisor.pid}"
                    raise ClusterError(
                        f"a cluster is already running in {self.data_dir} ({detail}): "
                        f"stop it with kv-cluster down --data-dir {self.data_dir}"
                    )
            for node in self._nodes.values():
                _check_ports_free(node)
            state = ClusterState(supervisor=_this_process(), nodes=dict(self._nodes))
            # Written after each node, so that a failure leaves no untracked process.
            for node in self._nodes.values():
                state = state.with_node(_spawn_node(node))
                self._file.write(state)

    def stop(self, *, timeout_s: float = _TIMEOUT_S) -> tuple[int, ...]:
        """Stop all nodes, keeping their data. Return the ids of those that had to be killed after `timeout_s`."""
        with self._file.locked():
            state = self._file.read()
            if state is None:
                return ()
            processes = {i: node.process for i, node in state.nodes.items() if node.process is not None}
            for process in processes.values():
                send_signal(process, signal.SIGTERM)
                send_signal(process, signal.SIGCONT)
            wait_until(lambda: not any(map(self._poll_alive, processes.values())), timeout_s=timeout_s)
            killed_ids = tuple(i for i, process in processes.items() if send_signal(process, signal.SIGKILL))
            for i in killed_ids:
                self._wait_killed(processes[i])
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
            if node.process is not None and send_signal(node.process, signal.SIGTERM):
                process = node.process
                send_signal(process, signal.SIGCONT)
                if not wait_until(lambda: not self._poll_alive(process), timeout_s=_TIMEOUT_S):
                    send_signal(process, signal.SIGKILL)
                    self._wait_killed(process)
            _check_ports_free(node)
            new_node = _spawn_node(replace(node, environment={**node.environment, **(environment or {})}))
            self._file.write(self._state().with_node(replace(new_node, environment=node.environment)))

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
        """Wait until the given nodes (default: all) are ready and have a leader. Fail early if one exits."""

        def is_serving(node_id: int) -> bool:
            return self._is_ready(node_id) and self.health(node_id) is Health.SERVING

        for node_id in node_ids or self.node_ids:
            self._wait(node_id, is_serving, "is not serving", timeout_s=timeout_s)

    def health(self, node_id: int, *, timeout_s: float = 1.0) -> Health:
        """Query a node's gRPC health service."""
        with grpc.insecure_channel(self.endpoint(node_id)) as channel:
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
        for node_id, node in self._state().nodes.items():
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

    def _node(self, node_id: int) -> NodeState:
        try:
            return self._nodes[node_id]
        except KeyError:
            known = ", ".join(map(str, self._nodes))
            raise ClusterError(f"there is no node {node_id}: this cluster has nodes {known}") from None

    @contextlib.contextmanager
    def _lock_node(self, node_id: int) -> Iterator[NodeState]:
        self._node(node_id)
        with self._file.locked():
            yield self._state().nodes[node_id]

    def _signal(self, node: NodeState, number: signal.Signals) -> Process:
        if node.process is None or not send_signal(node.process, number):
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
        return READY in self._read_log(node_id)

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
            code = self.exit_code(node_id)
            outcome = (
                "died" if code is None else f"exited with code {code}" if code >= 0 else f"was killed by signal {-code}"
            )
            raise ClusterError(f"node {node_id} {outcome}; its log ends:\n{self.log_tail(node_id)}")


def _spawn_node(node: NodeState) -> NodeState:
    log = Path(node.log)
    log_offset = log.stat().st_size if log.exists() else 0
    inherited = {name: value for name, value in os.environ.items() if not name.startswith("KV_")}
    process = spawn(node.command, log=log, environment={**inherited, **node.environment})
    return replace(node, process=process, log_offset=log_offset)


def _check_ports_free(node: NodeState) -> None:
    """Fail if a port is in use, because the other server would respond to health checks in the node's place."""
    for address in (node.client, node.peer):
        if not is_free(address):
            raise ClusterError(f"node {node.node_id} cannot use {address}: another process listens there")


def _this_process() -> Process:
    process = find_process(os.getpid())
    assert process is not None
    return process
