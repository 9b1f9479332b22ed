"""The pytest plugin that provides the `kv_cluster` and `kv_client` fixtures.

    def test_write_survives_leader_crash(kv_cluster, kv_client):
        kv_client.put("greeting", "hello")
        kv_cluster.kill(kv_cluster.leader())
        assert kv_client.get("greeting").value == b"hello"

pytest loads this module in every project that has kvstore installed. The fixtures therefore import lazily, which
keeps start-up fast and avoids importing kvstore's modules before coverage measurement has started.
"""

from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    from kvclient import Client

    from kvstore.testing.cluster import InProcessCluster


_DEFAULT_NODES = 3
_MEMBER_REFRESH_INTERVAL_S = 0.1


def pytest_configure(config: pytest.Config) -> None:
    """Register the `kv_cluster` marker."""
    config.addinivalue_line(
        "markers", f"kv_cluster(nodes={_DEFAULT_NODES}, secure=False): settings of the kv_cluster fixture"
    )


@pytest.fixture
def kv_cluster(request: pytest.FixtureRequest, tmp_path: Path) -> "Iterator[InProcessCluster]":
    """Start a fresh `InProcessCluster` of three nodes.

    `@pytest.mark.kv_cluster(nodes=5, secure=True)` changes the size, and enables mutual TLS and authentication.

    Yields:
        The running cluster, which is stopped after the test.
    """
    nodes, secure = _marker_settings(request)

    from kvstore.testing.cluster import InProcessCluster  # noqa: PLC0415

    with InProcessCluster(tmp_path / "kv-cluster", nodes=nodes, secure=secure) as cluster:
        yield cluster


@pytest.fixture
def kv_client(kv_cluster: "InProcessCluster") -> "Iterator[Client]":
    """Provide a `Client` that follows `kv_cluster`'s membership changes. With `secure=True`, its user is root."""
    from kvclient import Client  # noqa: PLC0415

    with Client(
        kv_cluster.endpoints, refresh_members=_MEMBER_REFRESH_INTERVAL_S, **kv_cluster.client_options
    ) as client:
        yield client


def _marker_settings(request: pytest.FixtureRequest) -> tuple[int, bool]:
    marker = request.node.get_closest_marker("kv_cluster")
    if marker is None:
        return _DEFAULT_NODES, False
    nodes = marker.kwargs.get("nodes", _DEFAULT_NODES)
    if marker.args or set(marker.kwargs) - {"nodes", "secure"} or not isinstance(nodes, int):
        raise pytest.UsageError(f"write @pytest.mark.kv_cluster(nodes=5), not {marker}")
    return nodes, bool(marker.kwargs.get("secure"))
