"""The state of a local cluster that is shared between terminals: process identities and the `cluster.json` file.

One terminal may start a node and another may kill it, so the file records each node's command and current process.
It is replaced atomically under a lock, and exists only while the cluster runs. `nodes.json` outlives it, so that the
next start runs the nodes that were added and not those that were removed.
"""

import contextlib
import fcntl
import json
import os
import signal
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any, Final

import psutil

_POLL_INTERVAL_S: Final = 0.02
_FORMAT: Final = 1


@dataclass(frozen=True, slots=True)
class Process:
    """A process identity that can be saved to a file, and is not confused by pid reuse."""

    pid: int
    birth: str  # hash of the pid and the start time; the field name is part of the cluster.json format


def spawn(command: Sequence[str], *, log: Path, environment: Mapping[str, str]) -> Process:
    """Start `command` in a new session, out of reach of the terminal's Ctrl-C, and append its output to `log`."""
    # Unlike subprocess.Popen, posix_spawn leaves no object that must be waited for, and is safe with threads.
    start = partial(
        os.posix_spawnp,
        command[0],
        list(command),
        dict(environment),
        file_actions=[
            (os.POSIX_SPAWN_OPEN, 0, os.devnull, os.O_RDONLY, 0),
            (os.POSIX_SPAWN_OPEN, 1, str(log), os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600),
            (os.POSIX_SPAWN_DUP2, 1, 2),
        ],
        setsigmask=[],
        setsigdef=[signal.SIGINT, signal.SIGTERM],
    )
    try:
        pid = start(setsid=True)
    except NotImplementedError:  # conda builds Python for an old C library; a process group also escapes Ctrl-C
        pid = start(setpgroup=0)
    process = find_process(pid)
    assert process is not None, f"child process {pid} disappeared before it was reaped"
    return process


def find_process(pid: int) -> Process | None:
    """Return the identity of the process that currently has this pid, or None if there is none."""
    try:
        return _identity(psutil.Process(pid))
    except psutil.NoSuchProcess:
        return None


def is_alive(process: Process) -> bool:
    """Return whether the process is running or paused. A zombie is dead, since its parent may be slow to reap it."""
    return _status(process) not in {psutil.STATUS_ZOMBIE, psutil.STATUS_DEAD}


def is_paused(process: Process) -> bool:
    """Return whether the process is stopped by a signal or a debugger."""
    return _status(process) in {psutil.STATUS_STOPPED, psutil.STATUS_TRACING_STOP}


def send_signal(process: Process, number: signal.Signals) -> bool:
    """Send a signal, and return False if the process had already exited."""
    if not is_alive(process):
        return False
    try:
        os.kill(process.pid, number)
    except ProcessLookupError:
        return False
    return True


def reap(process: Process) -> int | None:
    """Reap a child and return its exit code or negated signal number. Return None if it cannot be reaped."""
    try:
        pid, status = os.waitpid(process.pid, os.WNOHANG)
    except ChildProcessError:
        return None
    return os.waitstatus_to_exitcode(status) if pid == process.pid else None


def wait_until(condition: Callable[[], bool], *, timeout_s: float) -> bool:
    """Poll `condition`, and return whether it became true within `timeout_s` seconds."""
    deadline = time.monotonic() + timeout_s
    while not condition():
        if time.monotonic() >= deadline:
            return False
        time.sleep(_POLL_INTERVAL_S)
    return True


def _identity(handle: psutil.Process) -> Process:
    # psutil hashes the pid and a start time that, unlike create_time(), does not move when the system clock is set.
    return Process(pid=handle.pid, birth=str(hash(handle)))


def _status(process: Process) -> str:
    try:
        handle = psutil.Process(process.pid)
        if _identity(handle) != process:
            return psutil.STATUS_DEAD
        status = handle.status()
        # A zombie keeps its files, locks and ports until its last thread has exited.
        return psutil.STATUS_RUNNING if status == psutil.STATUS_ZOMBIE and handle.num_threads() > 1 else status
    except psutil.NoSuchProcess:
        return psutil.STATUS_DEAD


class ClusterError(Exception):
    """A cluster operation failed. The message is meant for the user, and may end with a node's last log lines."""


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeState:
    """A node's launch settings and its current or last process."""

    node_id: int
    client: str  # host:port on which it serves clients
    peer: str  # host:port on which it serves other nodes
    command: tuple[str, ...]
    environment: dict[str, str] = field(default_factory=dict)
    log: str
    log_offset: int = 0  # where the output of `process` starts in the log file
    process: Process | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class ClusterState:
    """The contents of the state file. `supervisor` is the process that started the cluster."""

    supervisor: Process
    nodes: dict[int, NodeState]
    server_command: tuple[str, ...] = ()
    server_flags: tuple[str, ...] = ()

    def with_node(self, node: NodeState) -> "ClusterState":
        """Return a copy with the entry for `node` replaced."""
        return replace(self, nodes={**self.nodes, node.node_id: node})


@dataclass(frozen=True, slots=True)
class Layout:
    """The nodes of a cluster. `flags` has, for each node id, the flags that tell the node how to find the others."""

    base_port: int
    flags: dict[int, list[str]]
    is_secure: bool = False


class StateFile:
    """The `cluster.json` and `nodes.json` files in `data_dir`."""

    def __init__(self, data_dir: Path) -> None:
        self.data_dir = data_dir
        self._path = data_dir / "cluster.json"
        self._layout = data_dir / "nodes.json"
        self._lock = data_dir / "cluster.lock"

    @contextlib.contextmanager
    def locked(self) -> Iterator[None]:
        """Hold the inter-process lock. Not reentrant."""
        if not self.data_dir.is_dir():
            raise ClusterError(f"no cluster is running in {self.data_dir}: there is no such directory")
        with open(self._lock, "a", encoding="ascii") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            yield

    def read(self) -> ClusterState | None:
        """Return the state, or None if no cluster is running. Raise `ClusterError` if the file is invalid."""
        try:
            text = self._path.read_text(encoding="utf-8")
        except FileNotFoundError:
            return None
        try:
            return _decode(json.loads(text))
        except (ValueError, KeyError, TypeError) as error:
            raise ClusterError(f"{self._path} is not a state file of format {_FORMAT}: {error!r}") from error

    def write(self, state: ClusterState) -> None:
        """Replace `cluster.json` atomically."""
        _write_json(self._path, {"format": _FORMAT, **asdict(state)})

    def read_layout(self) -> Layout | None:
        """Return the saved layout, or None if there is none. Raise `ClusterError` if the file is invalid."""
        try:
            data = json.loads(self._layout.read_text(encoding="utf-8"))
            flags = {int(i): flags for i, flags in dict(data["flags"]).items()}
            return Layout(data["base_port"], flags, data.get("is_secure", False))
        except FileNotFoundError:
            return None
        except (ValueError, KeyError, TypeError) as error:
            raise ClusterError(f"{self._layout} is not a list of nodes: {error!r}") from error

    def write_layout(self, layout: Layout) -> None:
        """Replace the saved layout atomically."""
        _write_json(self._layout, asdict(layout))

    def remove(self) -> None:
        """Delete `cluster.json` if it exists."""
        self._path.unlink(missing_ok=True)


def _write_json(path: Path, data: dict[str, Any]) -> None:
    draft = path.with_suffix(".json.draft")
    draft.write_text(json.dumps(data, indent=2) + "\n", encoding="utf-8")
    os.replace(draft, path)


def _decode(data: dict[str, Any]) -> ClusterState:
    if data["format"] != _FORMAT:
        raise ValueError(f"its format is {data['format']}")
    nodes = (_decode_node(node) for node in data["nodes"].values())
    return ClusterState(
        supervisor=Process(**data["supervisor"]),
        nodes={node.node_id: node for node in nodes},
        server_command=tuple(data["server_command"]),
        server_flags=tuple(data["server_flags"]),
    )


def _decode_node(data: dict[str, Any]) -> NodeState:
    process = None if data["process"] is None else Process(**data["process"])
    return NodeState(**{**data, "command": tuple(data["command"]), "process": process})
