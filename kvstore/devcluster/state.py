"""The files through which several terminals share the state of a local cluster.

One terminal may start a node and another may kill it, so `cluster.json` records each node's command and process.
That file is replaced atomically under a lock, and exists only while the cluster runs. `nodes.json` lists the current
members and is kept when the cluster stops, so that the next start runs the same nodes.
"""

import contextlib
import fcntl
import json
import os
from collections.abc import Iterator
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any, Final

from kvstore.devcluster.processes import Process

_FORMAT: Final = 1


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
    log: str  # path of the log file
    log_offset: int = 0  # where the output of `process` starts in the log file
    process: Process | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class ClusterState:
    """The contents of `cluster.json`. `supervisor` is the process that started the cluster."""

    supervisor: Process
    nodes: dict[int, NodeState]
    server_command: tuple[str, ...] = ()  # the program that each node runs
    server_flags: tuple[str, ...] = ()  # extra flags for every node

    def with_node(self, node: NodeState) -> "ClusterState":
        """Return a copy with the entry for `node` replaced."""
        return replace(self, nodes={**self.nodes, node.node_id: node})


@dataclass(frozen=True, slots=True)
class Layout:
    """The contents of `nodes.json`. `flags` maps each node id to the flags by which that node finds its peers."""

    base_port: int  # the client port of node 1, from which all other ports are derived
    flags: dict[int, list[str]]
    is_secure: bool = False  # whether the nodes use TLS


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
