"""A node in this process, and kombu connections to it."""

import gc
from collections.abc import Iterator

import pytest
from kombu import Connection, pools
from kvclient import Client
from kvclient.celery import store

from tests.virtual.threaded import InProcessCluster
from tests.waiting import WAIT_S


@pytest.fixture(autouse=True)
def forget_clients() -> Iterator[None]:
    """End the clients and connections that would otherwise last as long as the process."""
    yield
    pools.reset()
    store._stores.clear()
    gc.collect()


@pytest.fixture
def client() -> Iterator[Client]:
    with InProcessCluster(nodes=1) as cluster, Client(cluster.endpoints, timeout=WAIT_S) as client:
        yield client


@pytest.fixture
def url(client) -> str:
    return f"kvstore://{client.endpoints[0]}?timeout={WAIT_S}"


@pytest.fixture
def connection(url) -> Iterator[Connection]:
    with Connection(url, connect_timeout=WAIT_S) as connection:
        yield connection
