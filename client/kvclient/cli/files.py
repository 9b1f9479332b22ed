"""Opens the files of `kv-client import` and `export`. An export is written in full before it replaces a file."""

import errno
import os
import shutil
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import IO, Final

import click

from kvclient.cli.common import ExitCode, fail

_SPOOL_MEMORY_BYTES: Final = 16 << 20  # a larger copy of a pipe goes to disk
_STANDARD_OUTPUT: Final = ("-", "/dev/stdout")


@contextmanager
def open_input(path: str) -> Iterator[IO[bytes]]:
    """Open a file, or stdin for `-`, so that it can be read twice. A pipe is copied to memory or a temporary file."""
    if path == "-" and sys.stdin is None:
        raise click.UsageError("standard input is closed")
    with click.open_file(path, "rb") as source:
        if source.seekable() and source.tell() == 0:
            yield source
            return
        with tempfile.SpooledTemporaryFile(_SPOOL_MEMORY_BYTES) as copy:
            shutil.copyfileobj(source, copy)
            copy.seek(0)
            yield copy


def has_contents(path: str) -> bool:
    """Return whether writing to `path` would replace a file that is not empty."""
    return not _is_stream(path) and os.path.exists(path) and os.path.getsize(path) > 0


def _is_stream(path: str) -> bool:
    """Return whether `path` is standard output, a descriptor, a pipe or anything else but a regular file."""
    if path in _STANDARD_OUTPUT or path.startswith("/dev/fd/"):
        return True
    return os.path.exists(path) and not os.path.isfile(path)


@contextmanager
def open_output(path: str, *, keep_mode: bool = False) -> Iterator[IO[bytes]]:
    """Open `path` for writing. A regular file is replaced only if the block succeeds; a stream is written directly.

    Args:
        keep_mode: Keep the permissions of the existing file, instead of letting only the owner read it.
    """
    if path in _STANDARD_OUTPUT:
        yield click.open_file("-", "wb")
        return
    target = Path(os.path.realpath(path))
    try:
        if _is_stream(path):
            with open(path, "wb") as stream:
                yield stream
        else:
            with _replacing(target, keep_mode=keep_mode) as output:
                yield output
    except OSError as error:
        fail(ExitCode.FAILED, f"cannot write {path}: {error.strerror}")


@contextmanager
def _replacing(path: Path, *, keep_mode: bool) -> Iterator[IO[bytes]]:
    """Yield a temporary file, and then rename it to `path`, or copy it there if the directory is not writable."""
    uses_rename = os.access(path.parent, os.W_OK) or not path.exists()
    descriptor, name = tempfile.mkstemp(dir=path.parent if uses_rename else None, prefix=".kv-export-")
    temporary = Path(name)  # only its owner can read it
    try:
        with open(descriptor, "wb") as output:
            yield output
            output.flush()
            if uses_rename:
                _copy_permissions(path, descriptor, keep_mode=keep_mode)
            os.fsync(descriptor)
        if uses_rename:
            _move(temporary, path)
        else:
            _overwrite(temporary, path)
    finally:
        temporary.unlink(missing_ok=True)


def _copy_permissions(path: Path, descriptor: int, *, keep_mode: bool) -> None:
    """Give the open file `descriptor` the owner of `path` if possible, and with `keep_mode` its mode too."""
    if sys.platform != "win32" and path.exists():
        old_status = path.stat()
        with suppress(OSError):  # root may be replacing the file of a service
            os.fchown(descriptor, old_status.st_uid, old_status.st_gid)
        if keep_mode:
            with suppress(OSError):  # some file systems have no modes
                os.fchmod(descriptor, old_status.st_mode)


def _move(source: Path, path: Path) -> None:
    try:
        os.replace(source, path)
    except OSError as error:
        if error.errno != errno.EBUSY:
            raise
        _overwrite(source, path)  # a mount point cannot be replaced


def _overwrite(source: Path, path: Path) -> None:
    """Copy `source` into the existing file `path`.

    The bytes beyond the old size are appended first. If the disk is full, that step fails before any of the old
    contents have been overwritten.
    """
    old_size = path.stat().st_size
    with source.open("rb") as contents:
        contents.seek(old_size)
        try:
            with path.open("ab") as output:
                shutil.copyfileobj(contents, output)
        except BaseException:
            os.truncate(path, old_size)
            raise
        contents.seek(0)
        with path.open("r+b") as output:
            shutil.copyfileobj(contents, output)
            output.truncate()
            os.fsync(output.fileno())
