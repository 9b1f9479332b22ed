"""Fixtures for the replica tests."""

import pytest

from tests.replica.cluster import Cluster


@pytest.fixture
def cluster() -> Cluster:
    """Return three started nodes that have not elected a leader yet."""
    return Cluster()
