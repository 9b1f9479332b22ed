"""Fixtures for the tests of the session stream, kvstore's RPC for batched, exactly-once calls."""

import pytest
from kvclient._connection import context

from tests.client.connection.session.driver import EngineDriver
from tests.waiting import WAIT_S


@pytest.fixture
def driver() -> EngineDriver:
    """Return the client's protocol state machine, with a fake server and clock."""
    return EngineDriver()


@pytest.fixture
def no_stall_failover(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep a slow test machine from triggering failovers, which would change the request counts."""
    # This limits how long the client waits for a session to open, and for a silent server, before it tries another.
    monkeypatch.setattr(context, "STALL_TIMEOUT_MAX_S", WAIT_S)
