"""The errors of the storage libraries that fsspec loads, and files that must not be replaced."""

import fsspec
import pytest
from fsspec.implementations.memory import MemoryFileSystem
from fsspec.registry import _registry

from kvstore.admin.object_store import Location, StorageRefused


class HttpError(Exception):
    def __init__(self, status_code: int) -> None:
        self.status_code = status_code


class Buckets(MemoryFileSystem):
    """Object storage in which each request first takes an error from `errors`, and whose uploads ignore their mode."""

    protocol = "az"
    root_marker = ""

    def __init__(self, **_options: object) -> None:
        super().__init__()
        self.store, self.pseudo_dirs, self.errors = {}, [""], []

    @classmethod
    def _strip_protocol(cls, path):
        return path.removeprefix("az://")

    def _fail(self) -> None:
        if self.errors:
            raise self.errors.pop(0)

    def info(self, path, **options):
        self._fail()
        return super().info(path, **options)

    def cat_file(self, path, **options):
        self._fail()
        return super().cat_file(path, **options)

    def put_file(self, lpath, rpath, **_options):
        super().put_file(lpath, rpath)


@pytest.fixture
def buckets(monkeypatch):
    monkeypatch.setitem(_registry, "az", Buckets)
    monkeypatch.setattr("kvstore.admin.object_store._RETRY_MIN_S", 0)
    files, path = fsspec.url_to_fs("az://bucket/folder/name", use_listings_cache=False)
    files.pipe_file(path, b"content")
    yield files
    Buckets.clear_instance_cache()


@pytest.mark.parametrize("error", [FileNotFoundError(), HttpError(503), ConnectionResetError(), TimeoutError()])
def test_outage_is_outlasted(buckets, error):
    buckets.errors = [error] * 4
    location = Location("az://bucket/folder")
    assert (location.read("name"), buckets.errors, location.read("other")) == (b"content", [], None)


@pytest.mark.parametrize("error", [OSError("Forbidden"), HttpError(401), RuntimeError()])
def test_other_errors_are_not_retried(buckets, error):
    buckets.errors = [error]
    with pytest.raises(StorageRefused):
        Location("az://bucket/folder").read("name")


@pytest.mark.usefixtures("buckets")
@pytest.mark.parametrize("url", ["az://bucket/folder", "{directory}", "file://{directory}"])
def test_create_replaces_nothing(tmp_path, url):
    (tmp_path / "name").write_bytes(b"content")
    (file := tmp_path / "file").write_bytes(b"new")
    location = Location(url.format(directory=tmp_path))
    assert (location.create("name", file), location.create("other", file)) == (False, True)
    assert (location.read("name"), location.read("other")) == (b"content", b"new")
