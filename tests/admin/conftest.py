"""A real S3 server."""

import pytest

from tests.admin.object_store import ObjectStore


@pytest.fixture(scope="module")
def running_object_store(tmp_path_factory):
    store = ObjectStore(tmp_path_factory.mktemp("s3"))
    try:
        store.start()
        yield store
    finally:
        store.kill()


@pytest.fixture
def bucket(running_object_store, monkeypatch):
    """Provide the URL of a bucket."""
    for name, value in running_object_store.environment.items():
        monkeypatch.setenv(name, value)
    return running_object_store.url
