"""What the stories of sessions begin with."""

import pytest
from kvclient import _transport
from kvclient._session import pipeline

from tests.client.servers import WAIT_S
from tests.client.session.calls import Driven


@pytest.fixture
def driven() -> Driven:
    return Driven()


@pytest.fixture
def patience(monkeypatch: pytest.MonkeyPatch) -> None:
    """A server that is slow because this machine is busy is not left for another one: stories count who was asked."""
    monkeypatch.setattr(pipeline, "OPEN_TIMEOUT_S", WAIT_S)
    monkeypatch.setattr(_transport, "STALL_TIMEOUT_MAX_S", WAIT_S)
