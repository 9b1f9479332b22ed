"""Clusters for tests, with free ports, long timeouts, and methods that wait until their action has taken effect.

`TestCluster` adds this behavior to the abstract `Cluster`, and leaves open how the nodes are run. `LocalCluster` runs
each node as a process. `ProcessCluster`, which the pytest fixtures use, combines these two classes.
"""

import os
import secrets
import shutil
import tempfile
from contextlib import ExitStack
from pathlib import Path
from typing import Any, Self

from kvstore.net.partitions import NODES_MAX
from kvstore.net.ports import free_base_port
from kvstore.server.embedding.owners import hold_directory
from kvstore.testing.devcluster.base import Cluster, ClusterError
from kvstore.testing.devcluster.cluster import LocalCluster

__all__ = ["ClusterError", "NodeFailed", "ProcessCluster", "TestCluster"]


class NodeFailed(ClusterError):
    """A node has exited with a fatal error."""


CLIENT_TIMEOUT_S = 30.0  # long enough for a stall of the machine, or for an election after a partition


class TestCluster(Cluster):
    """A cluster of production nodes. `start`, `restart`, `add` and `replace` return once the nodes are serving.

    If a node exits with a fatal error, `stop` and every method that waits raise `NodeFailed`.

    Args:
        data_dir: A missing or empty directory, which keeps its data from `stop` to the next `start`. By default, a
            temporary directory that `stop` removes.
        nodes: Number of nodes, from 1 to 9.
        secure: Use mutual TLS, and enable authentication with the user "root". See `client_options`.
        **settings: Settings of `kv-server`. `election_timeout_ms` defaults to 5000 here, so that a busy machine causes
            no election. A killed leader is still replaced at once, because its connections close. Pass a shorter
            timeout to replace a paused or partitioned leader sooner.
    """

    __test__ = False  # otherwise pytest would collect the class because of its name

    def __init__(self, data_dir: Path | None = None, *, nodes: int = 3, secure: bool = False, **settings: Any) -> None:
        self._is_temporary = data_dir is None
        self._is_first_start = True
        data_dir = data_dir or Path(tempfile.gettempdir(), f"kv-cluster-{secrets.token_hex(8)}")
        super().__init__(data_dir, nodes=nodes, base_port=free_base_port(nodes=NODES_MAX), secure=secure)
        self._common_settings = {"election_timeout_ms": 5000} | settings
        # Closing this stack stops the nodes. It is None while the cluster is not running.
        self._cleanup: ExitStack | None = None

    @property
    def client_environment(self) -> dict[str, str]:
        """The environment variables with which `Client()`, `kv-client` and `kv-admin` reach this cluster.

        If the cluster is secured, they log in as root. Variables that do not apply are included with empty values, so
        that they override any values that were set for another cluster.
        """
        options = self.client_options
        return {
            "KV_CONTEXT": "default",  # this name means that no saved context is used
            "KV_ENDPOINTS": ",".join(self.endpoints),
            "KV_TIMEOUT": str(CLIENT_TIMEOUT_S),
            "KV_CACERT": options.get("ca_cert", ""),
            "KV_CERT": options.get("cert", ""),
            "KV_KEY": options.get("key", ""),
            "KV_USER": "",
            "KV_PASSWORD": "",
            "KV_PASSWORD_FILE": "",
        }

    def start(self) -> None:
        """Start all nodes, and wait until they serve clients and follow the same leader."""
        if self._cleanup is not None:
            raise ClusterError("the cluster is already running")
        if self._is_first_start and self.data_dir.exists() and any(self.data_dir.iterdir()):
            raise ClusterError(f"{self.data_dir} is not empty: a new cluster needs a directory of its own")
        with ExitStack() as cleanup:
            self.data_dir.mkdir(mode=0o700, parents=True, exist_ok=not self._is_temporary)
            if self._is_temporary:
                cleanup.callback(shutil.rmtree, self.data_dir, ignore_errors=True)
            self._launch(cleanup)
            self.wait_settled()
            self._cleanup = cleanup.pop_all()
            self._is_first_start = False

    def __enter__(self) -> Self:
        self.start()
        return self

    def stop(self) -> None:
        """Crash all nodes. Idempotent.

        A crash loses no acknowledged write, and avoids the leadership transfers of a graceful stop.
        """
        cleanup, self._cleanup = self._cleanup, None
        if cleanup is not None:
            with cleanup:
                self._check_nodes()

    def _launch(self, cleanup: ExitStack) -> None:
        """Start the nodes, and register how to stop them."""
        raise NotImplementedError

    def _settings(self, node_id: int) -> dict[str, Any]:
        return super()._settings(node_id) | self._common_settings

    def _on_started(self, node_id: int, *, is_joining: bool) -> None:
        """Wait until a joining node has caught up and is serving. After a restart, wait until it accepts requests."""
        if is_joining:
            self.wait_settled(node_id)
        else:
            self.wait_started(node_id)


class ProcessCluster(TestCluster, LocalCluster):  # type: ignore[misc]  # `stop` has no timeout here
    """A `TestCluster` with one `kv-server` process per node.

    Because the nodes are separate processes, they are unaffected if a test patches modules, freezes the clock or
    blocks. The nodes exit when this process exits, even if it is killed.
    """

    def _launch(self, cleanup: ExitStack) -> None:
        # Tie the nodes' lifetime to this process, by holding a lock on the directory. `_settings` passes the directory
        # to the nodes as `owners_dir`, which makes them stop once no process holds that lock.
        cleanup.callback(os.close, hold_directory(self.data_dir))
        cleanup.callback(LocalCluster.stop, self, timeout_s=0)
        LocalCluster.start(self)

    def _settings(self, node_id: int) -> dict[str, Any]:
        return super()._settings(node_id) | {"owners_dir": str(self.data_dir)}

    def _check_nodes(self) -> None:
        """Raise `NodeFailed` if a node has exited with an error code."""
        for node_id in self.node_ids:
            if self.is_alive(node_id):
                continue
            exit_code = self.exit_code(node_id)  # negative if a signal ended the node
            if exit_code is not None and exit_code > 0:
                raise NodeFailed(self._describe(node_id, None))
