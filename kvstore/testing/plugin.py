"""The pytest plugin that provides the `kv_cluster` and `kv_client` fixtures, and their session-scoped versions.

    def test_write_survives_leader_crash(kv_cluster, kv_client):
        kv_client.put("greeting", "hello")
        kv_cluster.kill(kv_cluster.leader())
        assert kv_client.get("greeting").value == b"hello"

pytest loads this module in every project that has kvstore installed. The fixtures therefore import lazily, which
keeps start-up fast and avoids importing kvstore's modules before coverage measurement has started.
"""

import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    from kvclient import Client

    from kvstore.testing.cluster import TestCluster


# How often the fixtures' clients reload the member list, to follow nodes that a test adds or removes.
_MEMBER_REFRESH_INTERVAL_S = 0.1


def pytest_configure(config: pytest.Config) -> None:
    """Register the `kv_cluster` marker."""
    config.addinivalue_line(
        "markers", "kv_cluster(nodes=3, secure=False, **settings): options of the kv_cluster fixture"
    )


@pytest.fixture(scope="session")
def kv_cluster_class() -> "type[TestCluster]":
    """Return the cluster class that the other fixtures use: `ProcessCluster`, unless this fixture is overridden."""
    from kvstore.testing.cluster import ProcessCluster  # noqa: PLC0415

    return ProcessCluster


@pytest.fixture(autouse=True)
def _kv_cluster_first(request: pytest.FixtureRequest) -> None:
    """Start `kv_cluster` before a test's other fixtures and stop it after them.

    Those fixtures may call `Client()`, which finds the cluster through the `KV_*` variables that `kv_cluster` sets.
    """
    if "kv_cluster" in request.fixturenames:
        request.getfixturevalue("kv_cluster")


@pytest.fixture
def kv_cluster(
    request: pytest.FixtureRequest, tmp_path: Path, kv_cluster_class: "type[TestCluster]"
) -> "Iterator[TestCluster]":
    """Start a fresh cluster of three nodes, and point the `KV_*` environment variables at it.

    All existing `KV_*` variables are removed, and the cluster's `client_environment` is set in their place. A
    client that got its endpoints from the environment earlier, for example at import, raises `RequestRejected`.

    `@pytest.mark.kv_cluster(nodes=5, secure=True)` changes the size, and enables mutual TLS and authentication. Other
    keywords are settings of `kv-server`, such as `election_timeout_ms=500`.
    """
    marker = request.node.get_closest_marker("kv_cluster")
    options = marker.kwargs if marker else {}
    has_positional_arguments = marker is not None and bool(marker.args)
    if has_positional_arguments or not isinstance(options.get("nodes", 3), int):
        raise pytest.UsageError(f"write @pytest.mark.kv_cluster(nodes=5), not {marker}")
    with kv_cluster_class(tmp_path / "kv-cluster", **options) as cluster, _client_environment(cluster):
        yield cluster


@pytest.fixture
def kv_client(kv_cluster: "TestCluster") -> "Iterator[Client]":
    """Provide a `Client` that follows `kv_cluster`'s membership changes.

    Its timeout is 30 s. With `secure=True`, its user is root.
    """
    with _connect(kv_cluster) as client:
        yield client


@pytest.fixture(scope="session")
def kv_cluster_session(
    tmp_path_factory: pytest.TempPathFactory, kv_cluster_class: "type[TestCluster]"
) -> "Iterator[TestCluster]":
    """Start one cluster of three nodes for all tests. Its data and its faults carry over from test to test."""
    with kv_cluster_class(tmp_path_factory.mktemp("kv-cluster")) as cluster, _client_environment(cluster):
        yield cluster


@pytest.fixture(scope="session")
def kv_client_session(kv_cluster_session: "TestCluster") -> "Iterator[Client]":
    """Provide one `Client` of `kv_cluster_session` for all tests."""
    with _connect(kv_cluster_session) as client:
        yield client


@contextmanager
def _client_environment(cluster: "TestCluster") -> Iterator[None]:
    """Replace the developer's `KV_*` variables, which may point to a real cluster, with the variables of `cluster`."""
    from kvclient.shared.endpoints import parse_endpoints  # noqa: PLC0415
    from kvclient.shared.isolation import isolated  # noqa: PLC0415
    from kvclient.shared.variables import find_meant_variable  # noqa: PLC0415

    with (
        isolated(test_endpoints=parse_endpoints(cluster.endpoints), real_endpoints=_find_real_endpoints()),
        pytest.MonkeyPatch.context() as patch,
    ):
        for name in [name for name in os.environ if name.startswith("KV_") or find_meant_variable(name)]:
            patch.delenv(name)
        for name, value in cluster.client_environment.items():
            if value:
                patch.setenv(name, value)
        yield


def _find_real_endpoints() -> list[str]:
    """Return the endpoints that the developer's `KV_ENDPOINTS` and context name."""
    from kvclient.shared.contexts import choose_context  # noqa: PLC0415
    from kvclient.shared.endpoints import parse_endpoints  # noqa: PLC0415

    endpoints: list[str] = []
    # A mistake in the developer's settings must not fail a test that does not use them.
    with suppress(ValueError):
        endpoints += parse_endpoints(os.environ.get("KV_ENDPOINTS", ""))
    with suppress(ValueError):
        if context := choose_context():
            endpoints += parse_endpoints(context.endpoints)
    return endpoints


def _connect(cluster: "TestCluster") -> "Client":
    from kvclient import Client  # noqa: PLC0415

    from kvstore.testing.cluster import CLIENT_TIMEOUT_S  # noqa: PLC0415

    return Client(
        cluster.endpoints,
        timeout=CLIENT_TIMEOUT_S,
        refresh_members=_MEMBER_REFRESH_INTERVAL_S,
        **cluster.client_options,
    )
