"""Processes that outlive whoever started them.

A node of a local cluster may be started from one terminal and killed from another, so a process is known by its number
*and* the moment of its birth: numbers are used again. Nobody here is a parent in earnest: a process is spawned in a
session of its own (Ctrl-C in a terminal reaches only who runs there), it is reaped by whoever happens to be its parent,
and a zombie counts as dead, because its parent may be somebody else who has not looked yet. Not one that still has
threads, though: they are on their way out, and until the last has gone the process keeps its files, locks and ports.

What a local cluster's terminals share: one JSON file in its data directory.

It says which nodes there are, how each was started and which process each is now, so that a node can be killed or
started again from another terminal. It is replaced atomically, and changed only under a lock, so that two terminals
never work on one node at once. No file: no cluster.
"""

import contextlib
import fcntl
import json
import os
import signal
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any, Final

import psutil

__all__ = [
    "ClusterError",
    "ClusterState",
    "NodeState",
    "Process",
    "StateFile",
    "find_process",
    "is_alive",
    "is_paused",
    "reap",
    "send_signal",
    "spawn",
    "wait_until",
]

_POLL_S: Final = 0.02


@dataclass(frozen=True, slots=True)
class Process:
    """A process identity that can be saved to a file. ``birth`` distinguishes processes that reuse a pid."""

    pid: int
    birth: str


def spawn(command: Sequence[str], *, log: Path, environment: Mapping[str, str]) -> Process:
    """Start ``command`` in a session of its own, with no input and its output appended to ``log``."""
    # posix_spawn and not subprocess.Popen: no object that insists on waiting for its child, no fork of a process that
    # may run threads. Files that Python opens are not inherited.
    pid = os.posix_spawnp(
        command[0],
        list(command),
        dict(environment),
        file_actions=[
            (os.POSIX_SPAWN_OPEN, 0, os.devnull, os.O_RDONLY, 0),
            (os.POSIX_SPAWN_OPEN, 1, str(log), os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600),
            (os.POSIX_SPAWN_DUP2, 1, 2),
        ],
        setsid=True,
        setsigmask=[],
        setsigdef=[signal.SIGINT, signal.SIGTERM],
    )
    process = find_process(pid)
    assert process is not None, f"process {pid} is our child and was not reaped: it exists"
    return process


def find_process(pid: int) -> Process | None:
    """Return the identity of the process that currently has this pid, or None if there is none."""
    try:
        return _identity(psutil.Process(pid))
    except psutil.NoSuchProcess:
        return None


def is_alive(process: Process) -> bool:
    return _status(process) not in {psutil.STATUS_ZOMBIE, psutil.STATUS_DEAD}


def is_paused(process: Process) -> bool:
    return _status(process) in {psutil.STATUS_STOPPED, psutil.STATUS_TRACING_STOP}


def send_signal(process: Process, number: signal.Signals) -> bool:
    """Send a signal; False if the process was dead already."""
    if not is_alive(process):
        return False
    try:
        os.kill(process.pid, number)
    except ProcessLookupError:
        return False
    return True


def reap(process: Process) -> int | None:
    """How a dead child of ours ended: its exit code, or minus the signal that killed it.

    None if it lives, or was reaped before, or is somebody else's child.
    """
    try:
        pid, status = os.waitpid(process.pid, os.WNOHANG)
    except ChildProcessError:
        return None
    return os.waitstatus_to_exitcode(status) if pid == process.pid else None


def wait_until(condition: Callable[[], bool], *, timeout_s: float) -> bool:
    """Whether ``condition`` came true within the time."""
    deadline = time.monotonic() + timeout_s
    while not condition():
        if time.monotonic() >= deadline:
            return False
        time.sleep(_POLL_S)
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
        return psutil.STATUS_RUNNING if status == psutil.STATUS_ZOMBIE and handle.num_threads() > 1 else status
    except psutil.NoSuchProcess:
        return psutil.STATUS_DEAD


_FORMAT: Final = 1


class ClusterError(Exception):
    """What a person at a terminal can act on, in one line (or with a node's last log lines below it)."""


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeState:
    """One node: how it is started, and which process it is or last was.

    ``log_offset`` is where the log of the present process begins in its file.
    """

    node_id: int
    client: str
    peer: str
    command: tuple[str, ...]
    environment: dict[str, str] = field(default_factory=dict)
    log: str
    log_offset: int = 0
    process: Process | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class ClusterState:
    """``supervisor`` is the process of ``kv-cluster up`` or of whoever else started the cluster."""

    supervisor: Process
    nodes: dict[int, NodeState]

    def with_node(self, node: NodeState) -> "ClusterState":
        return replace(self, nodes={**self.nodes, node.node_id: node})


class StateFile:
    def __init__(self, data_dir: Path) -> None:
        self.data_dir = data_dir
        self._path = data_dir / "cluster.json"
        self._lock = data_dir / "cluster.lock"

    @contextlib.contextmanager
    def locked(self) -> Iterator[None]:
        """Keeps other terminals waiting. Not reentrant."""
        if not self.data_dir.is_dir():
            raise ClusterError(f"no cluster runs in {self.data_dir}: there is no such directory")
        with open(self._lock, "a", encoding="ascii") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            yield

    def read(self) -> ClusterState | None:
        """The state, or None where no cluster runs."""
        try:
            text = self._path.read_text(encoding="utf-8")
        except FileNotFoundError:
            return None
        try:
            return _decode(json.loads(text))
        except (ValueError, KeyError, TypeError) as error:
            raise ClusterError(f"{self._path} is not a state file of format {_FORMAT}: {error!r}") from error

    def write(self, state: ClusterState) -> None:
        text = json.dumps({"format": _FORMAT, **asdict(state)}, indent=2)
        draft = self._path.with_suffix(".json.draft")
        draft.write_text(text + "\n", encoding="utf-8")
        os.replace(draft, self._path)

    def remove(self) -> None:
        self._path.unlink(missing_ok=True)


def _decode(data: dict[str, Any]) -> ClusterState:
    if data["format"] != _FORMAT:
        raise ValueError(f"its format is {data['format']}")
    nodes = (_decode_node(node) for node in data["nodes"].values())
    return ClusterState(supervisor=Process(**data["supervisor"]), nodes={node.node_id: node for node in nodes})


def _decode_node(data: dict[str, Any]) -> NodeState:
    process = data["process"]
    return NodeState(
        **{
            **data,
            "command": tuple(data["command"]),
            "process": None if process is None else Process(**process),
        }
    )
