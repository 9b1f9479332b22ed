"""Files in a local directory or in object storage, through fsspec."""

import errno
import os
import re
import secrets
import shutil
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final, NamedTuple
from urllib.parse import unquote

import fsspec
from fsspec.implementations.local import LocalFileSystem

from kvstore.acceptor_log.directory import sync_directory
from kvstore.admin.errors import AdminError
from kvstore.system import platform

_UPLOAD_PART_BYTES: Final = 8 << 20
_TAG_KEYS: Final = ("mtime", "ETag", "etag")  # each library has some of them
_SECRET: Final = re.compile(r"(?<=:)(?!//|:\w+://).*(?=@)|(?<=\?).*", re.DOTALL)


class StorageUnavailable(AdminError):
    """A file could not be read or written. A retry may succeed."""


class Version(NamedTuple):
    """What a listing tells about a file. It changes when the file is written."""

    size_bytes: int
    tag: str


class Location:
    """A directory, given as a path or as an fsspec URL such as `s3://bucket/prefix`.

    A file appears only when it is complete and durable. Methods raise `StorageUnavailable`.

    Attributes:
        url: The URL for messages, without its secrets.
    """

    def __init__(self, url: str) -> None:
        self._url = url.rstrip("/") or "/"
        self.url = hide_secrets(self._url)
        try:
            self._files, self._root = fsspec.url_to_fs(self._url, use_listings_cache=False)
        except Exception as error:  # some libraries connect here
            remedy = "; for S3, install paxos-kvstore[s3]" if isinstance(error, ImportError) else ""
            raise AdminError(f"cannot use {self.url}: {self._explain(error)}{remedy}") from None

    def versions(self) -> dict[str, Version]:
        """List the files by name. A missing directory has none."""
        found = []
        with self._errors(""), suppress(FileNotFoundError):
            if isinstance(self._files, LocalFileSystem):  # older versions give up if a file vanishes meanwhile
                for path in self._files.ls(self._root, detail=False):
                    with suppress(FileNotFoundError):
                        found.append(self._files.info(path))
            else:
                found = self._files.ls(self._root, detail=True)
        return {
            info["name"].rpartition("/")[2]: Version(info["size"], " ".join(str(info.get(key)) for key in _TAG_KEYS))
            for info in found
            if info["type"] == "file"
        }

    def describe(self, name: str) -> str:
        """Return the URL of a file, for messages."""
        return hide_secrets(f"{self._url}/{name}")

    def is_directory(self) -> bool:
        """Return whether the URL names a directory, or a prefix of objects."""
        with self._errors(""):
            return bool(self._files.isdir(self._root))

    def read(self, name: str) -> bytes | None:
        """Return the contents of a small file, or None if it is missing."""
        with self._errors(name), suppress(FileNotFoundError):
            return bytes(self._files.cat_file(f"{self._root}/{name}"))
        return None

    @contextmanager
    def fetched(self, name: str) -> Iterator[Path]:
        """Yield a local file with the contents of a file of any size. Raise `OSError` if there is no room for it."""
        if is_local(self._url):
            with self._errors(name):
                (path := Path(self._root, name)).open("rb").close()
            yield path
            return
        options = {"max_concurrency": 1} if "s3" in self._files.protocol else {}  # streams instead of buffering parts
        with _temporary_copy(self.describe(name)) as path:
            with self._errors(name, copy=path):
                self._files.get_file(f"{self._root}/{name}", str(path), **options)
            yield path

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
    def _errors(self, name: str, *, copy: Path | None = None) -> Iterator[None]:
        try:
            yield
        except Exception as error:  # each storage library has exception types of its own
            if copy is not None and getattr(error, "errno", None) == errno.ENOSPC:
                raise OSError(errno.ENOSPC, "no room for the download; set TMPDIR", str(copy)) from None
            raise StorageUnavailable(f"cannot access {self.describe(name)}: {self._explain(error, name)}") from None

    def _explain(self, error: Exception, name: str = "") -> str:
        """Describe a library's error, which may quote any part of the URL."""
        found = "" if is_local(self._url) else " ".join(_SECRET.findall(f"{self._url}/{name}"))
        words = set(re.findall(r"[^\W_]+", f"{found} {unquote(found)}".lower()))
        text = f"{type(error).__name__}: {error}"
        return re.sub(r"[^\W_]+", lambda word: "***" if word[0].lower() in words else word[0], text)


def hide_secrets(url: str) -> str:
    """Return a URL or path for messages, without a password or a query, which may be a signature."""
    return url if is_local(url) else _SECRET.sub("***", url)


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
    location, name = (None, "") if target == "-" else _split(target)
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
    elif source == "-":
        with _temporary_copy("standard input") as path:
            with path.open("xb") as file:
                shutil.copyfileobj(sys.stdin.buffer, file)
            yield path
    else:
        location, name = _split(source)
        with location.fetched(name) as path:
            yield path


def _split(url: str) -> tuple[Location, str]:
    directory, _, name = url.rpartition("/")
    if "@" in name and hide_secrets(url) != f"{hide_secrets(directory)}/{name}":  # the slash is in the password
        raise AdminError(f"{hide_secrets(url)} must end with a file name")
    return Location(directory), name


@contextmanager
def _temporary_copy(source: str) -> Iterator[Path]:
    """Yield a path for a copy of `source`, and name `source` in errors about it."""
    with temporary_file() as path:
        try:
            yield path
        except AdminError as error:
            error.args = (str(error).replace(str(path), source),)
            raise
