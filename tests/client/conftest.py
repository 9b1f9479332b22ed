"""Servers and clients for the client's tests."""

import inspect
from collections.abc import Callable, Iterator

import pytest

from benchmarks.clusters import EtcdCluster
from tests.client.cli.runner import CliRunner
from tests.client.clients import client_factory
from tests.client.etcd import etcd
from tests.client.servers import ApiServer, EventLoop, api_server, shared_loop
from tests.virtual.cluster import VirtualCluster
from tests.virtual.threaded import InProcessCluster
from tests.waiting import WAIT_S


@pytest.fixture(scope="package", autouse=True)
def loop() -> Iterator[EventLoop]:
    """Provide the event loop that the test servers and asyncio clients share."""
    yield shared_loop()
    shared_loop().stop()
    shared_loop.cache_clear()


@pytest.fixture(params=["sync", "async"])
def connect(request, monkeypatch) -> Iterator[Callable]:
    """Return a client factory, once for each kind of client."""
    # Otherwise a stall of half a second makes a client skip an endpoint, or give up following the leader.
    monkeypatch.setattr("kvclient._connection.context.CONNECT_TIMEOUT_MAX_S", 10.0)
    with client_factory(request.param) as connect:
        yield connect


@pytest.fixture
def server() -> Iterator[ApiServer]:
    """Serve the real etcd API on top of a fake replica."""
    with api_server() as server:
        yield server


@pytest.fixture
def real_etcd() -> Iterator[EtcdCluster]:
    """Start a fresh etcd. Mark tests that use it with `needs("etcd")`."""
    with etcd() as process:
        yield process


@pytest.fixture(
    params=["kvstore", pytest.param("etcd", marks=[pytest.mark.needs("etcd"), pytest.mark.release("parity")])]
)
def endpoint(request, tmp_path) -> Iterator[str]:
    """Start a single-node kvstore or etcd and return its endpoint. An async test's kvstore is on its virtual clock."""
    if request.param == "etcd":
        yield request.getfixturevalue("real_etcd").endpoint(1)
    elif inspect.iscoroutinefunction(request.function):
        cluster = request.node.funcargs["virtual_cluster"] = VirtualCluster(tmp_path / "cluster", nodes=1)
        yield cluster.endpoint(1)
    else:
        with InProcessCluster(nodes=1) as cluster:
            yield cluster.endpoints[0]


@pytest.fixture
def client(request, endpoint) -> Iterator:
    """Connect the sync client to kvstore or the asyncio client to etcd.

    The two clients share their protocol code, so it is enough to test each against one kind of server.
    """
    is_etcd = request.node.callspec.params["endpoint"] == "etcd"
    with client_factory("async" if is_etcd else "sync") as connect:
        yield connect(endpoint)


@pytest.fixture
def cli(monkeypatch, server) -> CliRunner:
    """Return a `kv-client` runner that targets `server`."""
    return CliRunner(monkeypatch, KV_ENDPOINTS=server.endpoint)


@pytest.fixture
def patient_short_waits(monkeypatch) -> None:
    """Keep a short `wait_for` on the real clock from taking a busy machine for an outage."""
    monkeypatch.setattr("kvclient.shared.backoff._SHORTEST_TIMEOUT_S", WAIT_S)


@pytest.fixture
def patient_holder_lookups(monkeypatch) -> None:
    """Keep a refused lock on the real clock from leaving out its holder because the machine is busy."""
    monkeypatch.setattr("kvclient.recipes.locks.CALLER_PATIENCE_S", WAIT_S)
