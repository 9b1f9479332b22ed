"""Fixtures that run the same blocking test code against both the sync and the asyncio client."""

import inspect
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest
from kvclient import AsyncClient, Client

from kvstore.testing.cluster import InProcessCluster
from tests.client.cli.runner import CliRunner
from tests.client.etcd import EtcdProcess, etcd
from tests.client.servers import ApiServer, EventLoop, api_server, shared_loop


class BlockingProxy:
    """Gives an asyncio client object, and those it returns, a blocking interface by running them on `loop`."""

    def __init__(self, loop: EventLoop, client) -> None:
        self._loop = loop
        self._client = client

    def __getattr__(self, name: str):
        attribute = getattr(self._client, name)
        if not callable(attribute):
            return self._wrap(attribute)

        def call(*arguments, **options):
            result = attribute(*arguments, **options)
            return self._loop.run(result) if inspect.isawaitable(result) else self._wrap(result)

        return call

    def _wrap(self, value):
        is_async = type(value).__name__.startswith("Async") or hasattr(value, "__anext__")
        return BlockingProxy(self._loop, value) if is_async else value

    def __enter__(self):
        self._loop.run(self._client.__aenter__())
        return self

    def __exit__(self, *error) -> None:
        self._loop.run(self._client.__aexit__(*error))

    def __iter__(self):
        return self

    def __next__(self):
        try:
            return self._loop.run(self._client.__anext__())
        except StopAsyncIteration:
            raise StopIteration from None


@pytest.fixture(scope="package", autouse=True)
def loop() -> Iterator[EventLoop]:
    yield shared_loop()
    shared_loop().stop()
    shared_loop.cache_clear()


@pytest.fixture(scope="package")
def close_later(loop) -> Iterator[Callable]:
    """Return a function that closes a client in the background, so that the next test need not wait."""
    futures = []
    with ThreadPoolExecutor() as pool:
        yield lambda client: futures.append(pool.submit(client.close))
    for future in futures:
        future.result()


@pytest.fixture(scope="package")
def client_factory(close_later) -> Callable:
    """Return a context manager that yields a factory for "sync" or "async" clients and closes them on exit."""

    @contextmanager
    def client_factory(kind: str) -> Iterator[Callable]:
        clients = []
        loop = shared_loop() if kind == "async" else None

        def make(endpoints, **options):
            if loop is None:
                clients.append(Client(endpoints, **options))
            else:
                clients.append(BlockingProxy(loop, loop.call(lambda: AsyncClient(endpoints, **options))))
            return clients[-1]

        try:
            yield make
        finally:
            for client in clients:
                close_later(client)

    return client_factory


@pytest.fixture(params=["sync", "async"])
def connect(request, client_factory) -> Iterator[Callable]:
    """Return a client factory, once for each kind of client."""
    with client_factory(request.param) as connect:
        yield connect


@pytest.fixture
def server() -> Iterator[ApiServer]:
    with api_server() as server:
        yield server


@pytest.fixture
def real_etcd() -> Iterator[EtcdProcess]:
    """Start a fresh etcd. Mark tests that use it with `needs("etcd")`."""
    with etcd() as process:
        yield process


@pytest.fixture(params=["kvstore", pytest.param("etcd", marks=pytest.mark.needs("etcd"))])
def endpoint(request) -> Iterator[str]:
    """Start a single-node kvstore or etcd and return its endpoint."""
    if request.param == "etcd":
        yield request.getfixturevalue("real_etcd").endpoint
    else:
        with InProcessCluster(nodes=1) as cluster:
            yield cluster.endpoints[0]


@pytest.fixture
def client(request, client_factory, endpoint) -> Iterator:
    """Connect the sync client to kvstore or the asyncio client to etcd. Both share their protocol code."""
    is_etcd = request.node.callspec.params["endpoint"] == "etcd"
    with client_factory("async" if is_etcd else "sync") as connect:
        yield connect(endpoint)


@pytest.fixture
def cli(monkeypatch, server) -> CliRunner:
    """Return a `kv-client` runner that targets `server`."""
    return CliRunner(monkeypatch, KV_ENDPOINTS=server.endpoint)
