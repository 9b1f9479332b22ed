"""A node for the tests that run the client in other processes."""

from collections.abc import Iterator

import pytest
from kvclient import Client

from tests.virtual.threaded import InProcessCluster
from tests.waiting import WAIT_S


@pytest.fixture(scope="package")
def shared_node() -> Iterator[str]:
    with InProcessCluster(nodes=1) as cluster:
        yield cluster.endpoints[0]


@pytest.fixture
def client(shared_node) -> Iterator[Client]:
    """Return a client of a node that has no keys."""
    with Client(shared_node, timeout=WAIT_S) as client:
        client.delete("", prefix=True)
        yield client
