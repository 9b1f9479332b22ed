import pytest

from tests.api.fake_replica import FakeReplica


@pytest.fixture
def replica() -> FakeReplica:
    return FakeReplica()
