"""A local cluster of `kv-server` processes. Nodes are never restarted automatically.

Several processes can control one cluster: `kv-cluster` in one terminal may start a node, and in another terminal kill
it. The *state file* `cluster.json` therefore records the nodes and their processes. The file is replaced atomically
under a lock. It is kept when the cluster stops, so that the next start runs the same nodes.
"""

import enum
import fcntl
import json
import os
import signal
import ssl
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any, Self

from kvcommon import shell
from kvcommon.addresses import split_address

from kvstore.acceptor_log.opening import try_read_meta
from kvstore.net.partitions import Partitions
from kvstore.paxos.types import NodeId, node_id_of
from kvstore.system import processes
from kvstore.system.node_output import JOINED_MESSAGE, READY_MESSAGE
from kvstore.system.processes import KV_SERVER, Process, http_get, is_paused, send_signal, wait_until
from kvstore.system.safe_paths import resolve_directory
from kvstore.testing.devcluster.base import TIMEOUT_S, Cluster, ClusterError


class ProcessState(enum.Enum):
    """The state of a node's operating system process."""

    RUNNING = "running"
    PAUSED = "paused"
    DEAD = "dead"


class Health(enum.Enum):
    """What a node reports about itself."""

    SERVING = "serving"
    NOT_SERVING = "no leader"
    UNREACHABLE = "unreachable"


@dataclass(slots=True)
class _State:
    """The contents of `cluster.json`."""

    base_port: int
    is_secure: bool
    # For each node id, the settings with which the node finds its peers.
    membership: dict[int, dict[str, Any]]
    server_command: Sequence[str]
    server_flags: Sequence[str]
    environment: dict[str, str]
    # The process that started the cluster, or None once the cluster has been stopped.
    supervisor: Process | None = None
    # Each node's current or last process.
    processes: dict[int, Process] = field(default_factory=dict)


class LocalCluster(Cluster):
    """A cluster with one process per node.

    Methods that start a node return at once. Methods that send a signal wait until it has taken effect.

    Args:
        data_dir: Directory for the nodes' data and logs, and for the state file.
        nodes: Number of nodes of a new cluster. A directory with data keeps the nodes that it had.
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
        server_command: Sequence[str] = KV_SERVER,
    ) -> None:
        super().__init__(data_dir, nodes=nodes, base_port=base_port, secure=secure)
        self._state = _State(
            int(base_port), secure, self._membership, server_command, server_flags, dict(environment or {})
        )

    @classmethod
    def attach(cls, data_dir: Path) -> Self:
        """Return a handle to the cluster that is already running in `data_dir`."""
        state = _read_running(data_dir)
        cluster = cls(data_dir, nodes=1, base_port=state.base_port)
        cluster._partitions = Partitions(data_dir / "partitions")
        cluster._adopt(state)
        return cluster

    def reload_nodes(self) -> None:
        """Take note of the nodes that other processes have started, added or removed."""
        self._adopt(_read_running(self.data_dir))

    def supervisor(self) -> Process:
        """Return the process that started the cluster, which may have exited."""
        supervisor = _read_running(self.data_dir).supervisor
        assert supervisor is not None
        return supervisor

    def process(self, node_id: int) -> Process | None:
        """Return a node's current or last process."""
        return _read_running(self.data_dir).processes.get(self._known(node_id))

    def is_alive(self, node_id: int) -> bool:
        """Return whether a node is running or paused."""
        return self.process_state(node_id) is not ProcessState.DEAD

    def process_state(self, node_id: int) -> ProcessState:
        """Return the state of a node's process."""
        process = self.process(node_id)
        if process is None or not processes.is_alive(process):
            return ProcessState.DEAD
        return ProcessState.PAUSED if is_paused(process) else ProcessState.RUNNING

    def exit_code(self, node_id: int) -> int | None:
        """Return a node's exit code, or the negated number of the signal that killed it.

        Return None if the node is alive, or if another process started it.
        """
        process = self.process(node_id)
        return processes.reap(process) if process else None

    def log_path(self, node_id: int) -> Path:
        """Return the file that collects a node's output across restarts."""
        return self.node_dir(node_id).with_suffix(".log")

    def log_tail(self, node_id: int) -> str:
        """Return the last log lines of a node's current or last process."""
        process = self.process(node_id)
        return processes.output_tail(process) if process else ""

    def health(self, node_id: int, *, timeout_s: float = 1.0) -> Health:
        """Ask a node whether it has a leader."""
        metrics = self._get(node_id, "/metrics", timeout_s)
        if not metrics:
            return Health.UNREACHABLE
        return Health.SERVING if "\netcd_server_has_leader 1" in metrics else Health.NOT_SERVING

    def start(self) -> None:
        """Start all nodes without waiting for them to become ready."""
        try:
            resolve_directory(self.data_dir, created=[])
        except OSError as error:
            raise ClusterError(f"cannot use {self.data_dir}: {error.strerror}") from error
        this_process = processes.find_process(os.getpid())
        with self._locked():
            saved = _read(self.data_dir)
            if saved is None:
                self._check_stored_ports()
            else:
                self._check_not_running(saved, this_process)
                if any(self.data_dir.glob("*/acceptor.db")):
                    self._keep_layout_of(saved)

            self._state.supervisor = this_process
            self._state.processes = {}
            self._adopt(self._state)
            self._prepare_nodes()
            for node_id in self.node_ids:
                self._start_node(node_id, {})

    def _check_stored_ports(self) -> None:
        """Raise `ClusterError` if the nodes' existing data records other peer ports than this cluster would use.

        That can happen if the nodes were first started by hand. They would now listen on the new ports, but call each
        other at the recorded ports, and so would never elect a leader.
        """
        if any(flag.startswith("--peer-addresses") for flag in self._state.server_flags):
            return
        for node_id in self.node_ids:
            meta = try_read_meta(self.node_dir(node_id) / "acceptor.db")
            if meta is None or meta.cluster_info is None:
                continue
            addresses = meta.cluster_info.configuration.addresses
            stored_by_node = {node_id_of(member): address for member, address in addresses.items()}
            wanted = self._address(node_id, offset=1)
            stored = stored_by_node.get(NodeId(node_id), wanted)
            if len(addresses) > 1 and split_address(stored)[1] != split_address(wanted)[1]:
                raise ClusterError(
                    f"{self.data_dir} holds a cluster whose node {node_id} has the peer address {stored}, not "
                    f"{wanted}: use another --data-dir or, to move that cluster, stop its nodes and add "
                    f"-- --peer-addresses {self._membership[node_id]['peers']}"
                )

    def _keep_layout_of(self, saved: _State) -> None:
        """Reuse the nodes and the `secure` option of the earlier run, whose data is still in the directory."""
        if saved.base_port != self._base_port:
            raise ClusterError(
                f"the cluster in {self.data_dir} has base port {saved.base_port}, not {self._base_port}: "
                "use that port or another directory"
            )
        self._state.membership = saved.membership
        self._state.is_secure |= saved.is_secure

    def stop(self, *, timeout_s: float = TIMEOUT_S) -> tuple[int, ...]:
        """Stop all nodes, keeping their data. Return the ids of nodes that had to be killed after `timeout_s`."""
        with self._locked():
            state = _read(self.data_dir)
            if state is None:
                return ()
            killed = processes.stop(state.processes.values(), timeout_s=timeout_s)
            killed_ids = tuple(i for i, process in state.processes.items() if process in killed)
            state.supervisor = None
            state.processes = {}
            self._partitions = None
            self._adopt(state)
            self._save()
            return killed_ids

    def terminate(self, node_id: int) -> None:
        """Stop a node gracefully with SIGTERM."""
        with self._changing():
            killed = processes.stop([self._live_process(node_id)], timeout_s=TIMEOUT_S)
            if killed:
                raise ClusterError(f"node {node_id} was alive {TIMEOUT_S:g} s after SIGTERM, and has been killed")
        self._halted.add(node_id)

    def pause(self, node_id: int) -> None:
        """Pause a node with SIGSTOP. Its connections stay open."""
        with self._changing():
            send_signal(self._live_process(node_id), signal.SIGSTOP)
            if not wait_until(lambda: self.process_state(node_id) is not ProcessState.RUNNING, timeout_s=TIMEOUT_S):
                raise ClusterError(f"node {node_id} still runs {TIMEOUT_S:g} s after SIGSTOP")
        self._halted.add(node_id)

    def resume(self, node_id: int) -> None:
        """Resume a paused node with SIGCONT."""
        with self._changing():
            process = self._live_process(node_id)
            if not is_paused(process):
                raise ClusterError(f"node {node_id} is not paused")
            send_signal(process, signal.SIGCONT)
            wait_until(lambda: not is_paused(process), timeout_s=TIMEOUT_S)
        self._halted.discard(node_id)

    def _live_process(self, node_id: int) -> Process:
        return self._state.processes[self._require_alive(node_id)]

    def _start_node(self, node_id: int, environment: Mapping[str, str]) -> None:
        state = self._state
        flags = []
        for name, value in self._settings(node_id).items():
            flag = "--" + name.replace("_", "-")
            if not isinstance(value, bool):
                flags += [flag, str(value)]
            elif value:
                flags.append(flag)
        state.processes[node_id] = self._spawn(
            node_id,
            [*state.server_command, *flags, *state.server_flags],
            {"KV_PARTITIONS_FILE": str(self.data_dir / "partitions"), **state.environment, **environment},
        )
        self._save()  # after each node, so that a failure leaves no untracked process

    def _spawn(self, node_id: int, command: list[str], environment: Mapping[str, str]) -> Process:
        return processes.spawn(command, log=self.log_path(node_id), environment=environment)

    def _stop_node(self, node_id: int, *, gracefully: bool) -> None:
        if (process := self._state.processes.get(node_id)) is not None:
            processes.stop([process], timeout_s=TIMEOUT_S if gracefully else 0)

    def _has_started(self, node_id: int) -> bool:
        return self._has_logged(node_id, READY_MESSAGE)

    def _has_joined(self, node_id: int) -> bool:
        return self._has_logged(node_id, JOINED_MESSAGE)

    def _has_logged(self, node_id: int, message: str) -> bool:
        process = self.process(node_id)
        return process is not None and message.encode() in processes.read_output(process)

    def _serves_linearizable_reads(self, node_id: int) -> bool:
        return self._get(node_id, "/readyz/linearizable_read") == "ok\n"

    def _leads_majority(self, node_id: int) -> bool:
        def claims_to_lead() -> bool:
            return "\netcd_server_is_leader 1" in self._get(node_id, "/metrics")

        # A linearizable read succeeds only if a majority confirms the leader. But the node may have become a follower
        # since the first check, and a follower serves such a read too. So check again afterwards that the node claims
        # to lead.
        return claims_to_lead() and self._get(node_id, "/readyz/linearizable_read") == "ok\n" and claims_to_lead()

    def _describe(self, node_id: int, problem: str | None) -> str:
        problem = problem or processes.describe_exit(self.exit_code(node_id))
        return f"node {node_id} {problem}; its log ends:\n{self.log_tail(node_id)}"

    def _get(self, node_id: int, path: str, timeout_s: float = 1.0) -> str:
        """Return the body of a node's response to an HTTP GET request, or an empty string if it does not answer."""
        context = None
        if options := self.client_options:
            context = ssl.create_default_context(cafile=options["ca_cert"])
            context.load_cert_chain(options["cert"], options["key"])
        return http_get(self.endpoint(node_id), path, timeout_s=timeout_s, tls=context)

    @contextmanager
    def _locked(self) -> Iterator[None]:
        """Hold the lock that serializes changes to the state file across processes."""
        if not self.data_dir.is_dir():
            raise ClusterError(f"no cluster is running in {self.data_dir}: there is no such directory")
        with open(self.data_dir / "cluster.lock", "a", encoding="ascii") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            yield

    @contextmanager
    def _changing(self) -> Iterator[None]:
        """Lock and reload the state file before the block, and save it after the block."""
        with self._locked():
            self.reload_nodes()
            yield
            self._state.processes = {i: p for i, p in self._state.processes.items() if i in self._membership}
            self._save()

    def _adopt(self, state: _State) -> None:
        """Make `state` the current state, and update the fields of the base class that mirror it."""
        self._state = state
        self._membership = state.membership
        self._is_secure = state.is_secure

    def _save(self) -> None:
        draft = self.data_dir / "cluster.json.draft"
        draft.write_text(json.dumps(asdict(self._state), indent=2) + "\n", encoding="utf-8")
        draft.replace(self.data_dir / "cluster.json")

    def _check_not_running(self, saved: _State, this_process: Process | None) -> None:
        """Raise `ClusterError` if a node in `saved` is alive, or another live process has started the cluster."""
        live_ids = [str(i) for i, process in saved.processes.items() if processes.is_alive(process)]
        other_supervisor = saved.supervisor if saved.supervisor != this_process else None
        if live_ids:
            detail = f"nodes {', '.join(live_ids)}"
        elif other_supervisor and processes.is_alive(other_supervisor):
            detail = f"process {other_supervisor.pid}"
        else:
            return
        raise ClusterError(
            f"a cluster is already running in {self.data_dir} ({detail}): "
            f"stop it with kv-cluster down --data-dir {shell.quote(str(self.data_dir))}"
        )


def _read(data_dir: Path) -> _State | None:
    """Return the contents of the state file, or None if there is no such file."""
    path = data_dir / "cluster.json"
    try:
        data = json.loads(path.read_text(encoding="utf-8"))
        data["membership"] = {int(i): settings for i, settings in data["membership"].items()}
        data["processes"] = {int(i): Process(**process) for i, process in data["processes"].items()}
        if data["supervisor"]:
            data["supervisor"] = Process(**data["supervisor"])
        return _State(**data)
    except FileNotFoundError:
        return None
    except (ValueError, KeyError, TypeError, AttributeError) as error:
        raise ClusterError(f"{path} is not a state file of kv-cluster: {error!r}") from error


def _read_running(data_dir: Path) -> _State:
    """Return the contents of the state file, or raise `ClusterError` if the cluster is not running."""
    state = _read(data_dir)
    if state is None or state.supervisor is None:
        raise ClusterError(f"no cluster is running in {data_dir}: start one with kv-cluster up")
    return state
