"""Files in a local directory or in object storage, through fsspec."""

import os
import secrets
import shutil
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

import fsspec
from fsspec.implementations.local import LocalFileSystem

from kvstore.admin.errors import AdminError
from kvstore.storage.directory import sync_directory
from kvstore.system import platform

_UPLOAD_PART_BYTES: Final = 8 << 20


class StorageUnavailable(AdminError):
    """A file could not be read or written. A retry may succeed."""


class Location:
    """A directory, given as a path or as an fsspec URL such as `s3://bucket/prefix`.

    A file appears only when it is complete and durable. Methods raise `StorageUnavailable`.
    """

    def __init__(self, url: str) -> None:
        self.url = url.rstrip("/") or "/"
        try:
            self._files, self._root = fsspec.url_to_fs(self.url, use_listings_cache=False)
        except (ImportError, ValueError) as error:
            raise AdminError(f"cannot use {url}: {error}; for S3, install paxos-kvstore[s3]") from error

    def names(self) -> list[str]:
        """List the files in sorted order. A missing directory has none."""
        with self._errors(""), suppress(FileNotFoundError):
            return sorted(path.rpartition("/")[2] for path in self._files.ls(self._root, detail=False))
        return []

    def is_directory(self) -> bool:
        """Return whether the URL names a directory, or a prefix of objects."""
        with self._errors(""):
            return bool(self._files.isdir(self._root))

    def read(self, name: str) -> bytes | None:
        """Return the contents of a small file, or None if it is missing."""
        with self._errors(name), suppress(FileNotFoundError):
            return bytes(self._files.cat_file(f"{self._root}/{name}"))
        return None

    def download(self, name: str, target: Path) -> None:
        """Copy a file of any size to `target`."""
        options = {"max_concurrency": 1} if "s3" in self._files.protocol else {}  # streams instead of buffering parts
        with self._errors(name):
            self._files.get_file(f"{self._root}/{name}", str(target), **options)

    def write(self, name: str, content: bytes | Path) -> None:
        """Create or replace a file. Pass a large one as a path."""
        path = f"{self._root}/{name}"
        with self._errors(name):
            if isinstance(self._files, LocalFileSystem):
                _write_local(Path(path), content)
            elif isinstance(content, bytes):
                self._files.pipe_file(path, content)
            elif "s3" in self._files.protocol:  # whose default is to hold ten parts of 50 MiB in memory
                self._files.put_file(str(content), path, chunksize=_UPLOAD_PART_BYTES, max_concurrency=2)
            else:
                self._files.put_file(str(content), path)

    def delete(self, name: str) -> None:
        """Delete a file if it exists."""
        with self._errors(name), suppress(FileNotFoundError):
            self._files.rm_file(f"{self._root}/{name}")

    @contextmanager
    def _errors(self, name: str) -> Iterator[None]:
        try:
            yield
        except Exception as error:  # each storage library has exception types of its own
            raise StorageUnavailable(f"cannot access {self.url}/{name}: {error!r}") from error


def _write_local(path: Path, content: bytes | Path) -> None:
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    part = path.with_name(f"{path.name}.{secrets.token_hex(4)}.part")
    try:
        with open(part, "xb", opener=lambda name, flags: os.open(name, flags, 0o600)) as file:
            if isinstance(content, bytes):
                file.write(content)
            else:
                with content.open("rb") as source:
                    shutil.copyfileobj(source, file)
            file.flush()
            platform.fsync(file.fileno())
        part.replace(path)
    finally:
        part.unlink(missing_ok=True)
    sync_directory(path.parent)


def is_local(target: str) -> bool:
    """Return whether `target` is a plain path, rather than a URL or `-`."""
    return target != "-" and "://" not in target


@contextmanager
def temporary_file() -> Iterator[Path]:
    """Yield an unused path in a private temporary directory."""
    with TemporaryDirectory(prefix="kv-admin-") as directory:
        yield Path(directory) / "backup.db"


@contextmanager
def saving_to(target: str) -> Iterator[Path]:
    """Yield a path to write to. If `target` is a URL or `-`, send the finished file there."""
    if is_local(target):
        yield Path(target)
        return
    directory, _, name = target.rpartition("/")
    location = None if target == "-" else Location(directory)
    with temporary_file() as path:
        yield path
        if location is not None:
            location.write(name, path)
        else:
            with path.open("rb") as file:
                shutil.copyfileobj(file, sys.stdout.buffer)
            sys.stdout.buffer.flush()


@contextmanager
def fetched(source: str) -> Iterator[Path]:
    """Yield a local file with the contents of a path, a URL or, for `-`, standard input."""
    if is_local(source):
        yield Path(source)
        return
    with temporary_file() as path:
        if source == "-":
            with path.open("xb") as file:
                shutil.copyfileobj(sys.stdin.buffer, file)
        else:
            directory, _, name = source.rpartition("/")
            Location(directory).download(name, path)
        try:
            yield path
        except AdminError as error:
            raise type(error)(str(error).replace(str(path), "standard input" if source == "-" else source)) from error
