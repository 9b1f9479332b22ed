"""`Directory`, the interface to backup storage, and its implementations for fsspec and local disks.

`kvstore.admin.s3` has a third implementation. The caller is `kvstore.admin.object_store.Location`, which passes a
`retry` function to every method. The caller thus decides when to retry, while the implementation decides which part of
an operation is repeated.
"""

import secrets
import shutil
from collections.abc import Callable, Iterator
from contextlib import suppress
from datetime import datetime
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple, Protocol, TypeAlias, TypeVar

import fsspec
from kvcommon.partial_files import PartialFile

from kvstore.acceptor_log.directory import sync_directory
from kvstore.system import platform

T = TypeVar("T")

Transferred: TypeAlias = Callable[[int, int | None], None]
"""A progress callback. It receives the number of bytes transferred so far, and the total or None if that is unknown."""

# The fields of a listing that change when a file is written. Different file systems provide different fields.
_TAG_KEYS: Final = ("mtime", "ETag", "etag")
# The protocols of FTP and SFTP, on which a failed upload would leave a part of the new file in place of the old file.
_WRITES_IN_PLACE: Final = ("ftp", ("sftp", "ssh"))


class Version(NamedTuple):
    """What a listing says about a file. The version changes when the file is written."""

    size_bytes: int
    tag: str  # such as an ETag
    modified_s: float | None = None  # Unix time on the storage's clock, if the storage tells it


class Retry(Protocol):
    """Calls `attempt` repeatedly until it succeeds. If the caller gives up first, raises the last attempt's error."""

    def __call__(self, attempt: Callable[[], T], /) -> T:
        """Return the result of the attempt that succeeded."""


class Directory(Protocol):
    """The files under one path or URL.

    Methods raise `FileNotFoundError` for a missing file or directory, and otherwise the storage library's own errors.
    """

    def files(self, retry: Retry, *, after: str) -> Iterator[tuple[str, Version]]:
        """Yield the name, size in bytes and tag of each file whose name sorts after `after`.

        A *tag* is a string that changes when the file is written, such as an ETag.
        """

    def exists(self, retry: Retry) -> bool:
        """Return whether this is a directory, or a prefix of objects."""

    def read(self, retry: Retry, name: str) -> bytes:
        """Return the contents of a small file."""

    def size(self, retry: Retry, name: str) -> int:
        """Return the size of a file in bytes."""

    def read_range(self, retry: Retry, name: str, start: int, end: int) -> bytes:
        """Return a file's bytes from the offset `start` up to the offset `end`, or up to the end of the file."""

    def fetch(self, retry: Retry, name: str, copy: Path, progress: Transferred) -> Path:
        """Return the path of the file itself if it is local. Otherwise download it to `copy` and return that path."""

    def write(self, retry: Retry, name: str, content: bytes | Path, progress: Transferred) -> None:
        """Create or replace a file, which appears only when it is complete and durable."""

    def create(self, retry: Retry, name: str, content: Path, progress: Transferred) -> None:
        """Create a file as `write` does, but raise `FileExistsError` instead of replacing a file."""

    def delete(self, retry: Retry, name: str) -> None:
        """Delete a file."""


class FsspecDirectory:
    """A `Directory` in any file system that fsspec knows."""

    def __init__(self, file_system: fsspec.AbstractFileSystem, root: str) -> None:
        self._file_system = file_system
        self._root = root

    def files(self, retry: Retry, *, after: str) -> Iterator[tuple[str, Version]]:
        """List the whole directory and filter it, since fsspec cannot start a listing after a given name."""
        for info in retry(self._list):
            name = info["name"].rpartition("/")[2]
            if info["type"] == "file" and name > after:
                tag = " ".join(str(info.get(key)) for key in _TAG_KEYS)
                modified = info.get("mtime")
                modified_s = modified.timestamp() if isinstance(modified, datetime) else modified
                yield name, Version(info["size"], tag, modified_s)

    def _list(self) -> list[dict[str, Any]]:
        return list(self._file_system.ls(self._root, detail=True))

    def exists(self, retry: Retry) -> bool:
        """Return whether the root is a directory. Unlike fsspec's `isdir`, raise if the storage is unreachable."""
        return bool(retry(partial(self._file_system.info, self._root))["type"] == "directory")

    def read(self, retry: Retry, name: str) -> bytes:
        """Download a file into memory."""
        return bytes(retry(partial(self._file_system.cat_file, f"{self._root}/{name}")))

    def size(self, retry: Retry, name: str) -> int:
        """Return the size of a file in bytes."""
        return int(retry(partial(self._file_system.size, f"{self._root}/{name}")))

    def read_range(self, retry: Retry, name: str, start: int, end: int) -> bytes:
        """Download a part of a file into memory."""
        return bytes(retry(partial(self._file_system.cat_file, f"{self._root}/{name}", start=start, end=end)))

    def fetch(self, retry: Retry, name: str, copy: Path, progress: Transferred) -> Path:
        """Download a file. A retry starts from the first byte."""
        retry(lambda: self._file_system.get_file(f"{self._root}/{name}", str(copy), callback=_Callback(progress)))
        return copy

    def write(self, retry: Retry, name: str, content: bytes | Path, progress: Transferred) -> None:
        """Upload a file. A retry starts from the first byte."""
        path = f"{self._root}/{name}"
        if isinstance(content, bytes):
            retry(partial(self._file_system.pipe_file, path, content))
        elif self._file_system.protocol not in _WRITES_IN_PLACE:
            self._upload(retry, content, path, progress)
        else:
            part = f"{path}.{secrets.token_hex(4)}.part"
            try:
                self._upload(retry, content, part, progress)
                retry(partial(self._file_system.mv, part, path))
            except BaseException:
                with suppress(Exception):
                    self._file_system.rm_file(part)
                raise

    def _upload(self, retry: Retry, content: Path, path: str, progress: Transferred, **options: str) -> None:
        retry(lambda: self._file_system.put_file(str(content), path, callback=_Callback(progress), **options))

    def create(self, retry: Retry, name: str, content: Path, progress: Transferred) -> None:
        """Upload a file that must not exist."""
        self._upload(retry, content, f"{self._root}/{name}", progress, mode="create")

    def delete(self, retry: Retry, name: str) -> None:
        """Delete a file."""
        retry(partial(self._file_system.rm_file, f"{self._root}/{name}"))


class LocalDirectory(FsspecDirectory):
    """A `Directory` on this machine."""

    def _list(self) -> list[dict[str, Any]]:
        entries = []
        for path in self._file_system.ls(self._root, detail=False):
            # Ask for each file's details separately, and skip a file that has been deleted since the listing. With
            # `ls(detail=True)`, such a deletion would make the whole listing fail in older versions of fsspec.
            with suppress(FileNotFoundError):
                entries.append(self._file_system.info(path))
        return entries

    def fetch(self, retry: Retry, name: str, copy: Path, progress: Transferred) -> Path:  # noqa: ARG002
        """Check that the file is readable, and return its own path. A local file needs no copy."""
        path = Path(self._root, name)
        path.open("rb").close()
        return path

    def write(self, retry: Retry, name: str, content: bytes | Path, progress: Transferred) -> None:  # noqa: ARG002
        """Write the content to a private `.part` file, then sync that file and rename it to `name`.

        This replaces fsspec's way of writing, which is neither atomic nor durable.
        """
        path = Path(self._root, name)
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        with PartialFile(path) as part:
            if isinstance(content, bytes):
                part.file.write(content)
            else:
                with content.open("rb") as source:
                    shutil.copyfileobj(source, part.file)
            part.file.flush()
            platform.fsync(part.file.fileno())
            part.publish()
        sync_directory(path.parent)


class _Callback(fsspec.Callback):  # type: ignore[misc]
    """Passes fsspec's progress updates to a `Transferred` function."""

    def __init__(self, progress: Transferred) -> None:
        super().__init__()
        self._progress = progress

    def call(self, *_arguments: object, **_keywords: object) -> None:
        self._progress(self.value, self.size)
