"""Fixtures that run real `kv-server` processes. Each cluster has three nodes."""

from collections.abc import Iterator, Mapping
from pathlib import Path

import pytest
from kvclient import Client

from kvstore.testing.devcluster.cluster import LocalCluster
from tests.e2e.clusters import (
    SHORT_ELECTION_TIMEOUT,
    SHORT_LOG_RETENTION,
    UNLIMITED_LOG_RETENTION,
    client_per_node,
    compile_preload_library,
    mounted_tmpfs,
    run_cluster,
)
from tests.e2e.failing_disk import FailingDisk
from tests.e2e.nodes import Node, unstarted_nodes


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[LocalCluster]:
    with run_cluster(tmp_path / "cluster") as cluster:
        yield cluster


@pytest.fixture
def short_log_retention_cluster(tmp_path: Path) -> Iterator[LocalCluster]:
    """A cluster that retains so little log that a lagging node soon needs a snapshot."""
    with run_cluster(tmp_path / "cluster", flags=SHORT_LOG_RETENTION) as cluster:
        yield cluster


@pytest.fixture
def short_election_timeout_cluster(tmp_path: Path) -> Iterator[LocalCluster]:
    """A cluster that soon replaces a silent leader, and on a busy machine sometimes a healthy one."""
    with run_cluster(tmp_path / "cluster", flags=(*UNLIMITED_LOG_RETENTION, *SHORT_ELECTION_TIMEOUT)) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def shared_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    """One cluster for all tests of a module. The tests must not stop any node."""
    with run_cluster(tmp_path_factory.mktemp("shared") / "cluster", flags=()) as cluster:
        yield cluster


@pytest.fixture
def clients(cluster: LocalCluster) -> Iterator[Mapping[int, Client]]:
    with client_per_node(cluster) as clients:
        yield clients


@pytest.fixture(scope="module")
def shared_clients(shared_cluster: LocalCluster) -> Iterator[Mapping[int, Client]]:
    with client_per_node(shared_cluster) as clients:
        yield clients


@pytest.fixture
def nodes(tmp_path: Path) -> Iterator[dict[int, Node]]:
    """Six nodes, numbered from 1, that the test starts as it needs them."""
    with unstarted_nodes(tmp_path) as nodes:
        yield nodes


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[Path]:
    """The mount point of an empty file system of 48 MiB."""
    with mounted_tmpfs(tmp_path / "disk", size_mib=48) as disk:
        yield disk


@pytest.fixture(scope="session")
def failing_disk_library(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return compile_preload_library("failing_disk.c", tmp_path_factory.mktemp("library"))


@pytest.fixture
def disk(failing_disk_library: Path, tmp_path: Path) -> FailingDisk:
    return FailingDisk(failing_disk_library, tmp_path / "control")
