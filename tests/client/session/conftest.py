"""Fixtures for the session tests."""

import pytest
from kvclient import _transport
from kvclient._session import pipeline

from tests.client.servers import WAIT_S
from tests.client.session.driver import EngineDriver


@pytest.fixture
def driver() -> EngineDriver:
    return EngineDriver()


@pytest.fixture
def no_stall_failover(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep a slow test machine from triggering failovers, which would change the request counts."""
    monkeypatch.setattr(pipeline, "OPEN_TIMEOUT_S", WAIT_S)
    monkeypatch.setattr(_transport, "STALL_TIMEOUT_MAX_S", WAIT_S)
