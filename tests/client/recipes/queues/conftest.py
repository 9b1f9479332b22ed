"""Fixtures for the tests of queues."""

from collections import Counter

import pytest
from kvclient import Client

from kvstore.api import all_methods
from kvstore.state.operations.queue import QueueStep
from tests.client.servers import api_server
from tests.waiting import WAIT_S


@pytest.fixture
def server(monkeypatch):
    """Serve all of kvstore's methods on a fake replica, whose time stands still."""
    monkeypatch.setattr("tests.client.servers.etcd_methods", all_methods)
    with api_server() as server:
        yield server


@pytest.fixture
def client(server):
    with Client(server.endpoint, timeout=WAIT_S) as client:
        yield client


@pytest.fixture
def steps(monkeypatch) -> Counter:
    """Count the steps that nodes apply, by action."""
    counts, plan = Counter(), QueueStep.plan

    def counted(self):
        counts[self._request.Action.Name(self._request.action)] += 1
        return plan(self)

    monkeypatch.setattr(QueueStep, "plan", counted)
    return counts
