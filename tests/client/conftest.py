"""Both clients in one clothing: the asyncio client's methods block here, on a loop in a thread of its own."""

import inspect
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest
from kvclient import AsyncClient, AsyncTransaction, Client

from kvstore.testing.cluster import InProcessCluster
from tests.client.cli import CliRunner
from tests.client.etcd import EtcdProcess, etcd
from tests.client.servers import ApiServer, EventLoop, api_server, shared_loop


class BlockingProxy:
    """Something of the asyncio client whose coroutines are awaited elsewhere; what it gives is clothed alike."""

    def __init__(self, loop: EventLoop, client) -> None:
        self._loop = loop
        self._client = client

    def __getattr__(self, name: str):
        attribute = getattr(self._client, name)
        if not callable(attribute):
            return self._blocking(attribute)

        def call(*arguments, **options):
            result = attribute(*arguments, **options)
            return self._loop.run(result) if inspect.isawaitable(result) else self._blocking(result)

        return call

    def _blocking(self, value):
        if isinstance(value, AsyncTransaction):
            return _BlockingTransaction(self._loop, value)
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


class _BlockingTransaction:
    def __init__(self, loop: EventLoop, transaction) -> None:
        self._loop = loop
        self._transaction = transaction

    def __getattr__(self, name: str):
        def build(*parts):
            built = getattr(self._transaction, name)(*parts)
            assert built is self._transaction, "a builder returns itself"
            return self

        return build

    def commit(self, **options):
        return self._loop.run(self._transaction.commit(**options))


@pytest.fixture(scope="package", autouse=True)
def loop() -> Iterator[EventLoop]:
    yield shared_loop()
    shared_loop().stop()
    shared_loop.cache_clear()


@pytest.fixture(scope="package")
def closing(loop) -> Iterator[Callable]:
    """Where clients are closed while the next test runs: each may take a moment."""
    futures = []
    with ThreadPoolExecutor() as pool:
        yield lambda client: futures.append(pool.submit(client.close))
    for future in futures:
        future.result()


@pytest.fixture(scope="package")
def connecting(closing) -> Callable:
    """``with connecting("sync") as connect``: clients of one kind, closed at the end."""

    @contextmanager
    def connecting(kind: str) -> Iterator[Callable]:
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
                closing(client)

    return connecting


@pytest.fixture(params=["sync", "async"])
def connect(request, connecting) -> Iterator[Callable]:
    """``connect(endpoints, timeout=...)`` makes a client, which the test's end closes."""
    with connecting(request.param) as connect:
        yield connect


@pytest.fixture
def server() -> Iterator[ApiServer]:
    with api_server() as one:
        yield one


@pytest.fixture
def real_etcd() -> Iterator[EtcdProcess]:
    """Start a fresh etcd. Mark tests that use it with ``needs("etcd")``."""
    with etcd() as process:
        yield process


@pytest.fixture(params=["kvstore", pytest.param("etcd", marks=pytest.mark.needs("etcd"))])
def store(request) -> Iterator[str]:
    """The endpoint of a fresh store of one node that has every service: this one, and a real etcd."""
    if request.param == "etcd":
        yield request.getfixturevalue("real_etcd").endpoint
    else:
        with InProcessCluster(nodes=1) as cluster:
            yield cluster.endpoints[0]


@pytest.fixture
def client(request, connecting, store) -> Iterator:
    """Of ``store``. Each client has one of the two, not both: what they send and understand is the same code."""
    is_etcd = request.node.callspec.params["store"] == "etcd"
    with connecting("async" if is_etcd else "sync") as connect:
        yield connect(store)


@pytest.fixture
def kv(monkeypatch, server) -> CliRunner:
    """``kv-client`` with the server as its endpoint."""
    return CliRunner(monkeypatch, KV_ENDPOINTS=server.endpoint)
