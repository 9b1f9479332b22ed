"""Fixtures for the state machine tests."""

import pytest

from kvstore.state.store import Store
from tests.state.helpers import new_store


@pytest.fixture
def store() -> Store:
    return new_store()
