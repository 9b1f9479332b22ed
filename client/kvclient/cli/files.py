"""Opens the files of `kv-client import` and `export`. An export is written in full before it replaces a file."""

import errno
import os
import shutil
import stat
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import IO, Final

import click

from kvclient.cli.common import ExitCode, fail
from kvclient.cli.processes.runner import postpone_termination

_SPOOL_MEMORY_BYTES: Final = 16 << 20  # a larger copy of a pipe goes to disk
_STANDARD_OUTPUT: Final = ("-", "/dev/stdout")
# The extended attributes that decide who may use a file.
_ACL_ATTRIBUTES: Final = ("system.posix_acl_access", "system.nfs4_acl")
_ACCESS_ATTRIBUTES: Final = (*_ACL_ATTRIBUTES, "security.selinux")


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


def is_world_readable(path: str) -> bool:
    """Return whether `path` is a regular file whose mode lets all users read it."""
    is_file = not _is_stream(path) and os.path.exists(path)
    return os.name == "posix" and is_file and bool(Path(path).stat().st_mode & stat.S_IROTH)


def _is_stream(path: str) -> bool:
    """Return whether `path` is standard output, a descriptor, a pipe or anything else but a regular file."""
    if path in _STANDARD_OUTPUT or path.startswith("/dev/fd/"):
        return True
    return os.path.exists(path) and not os.path.isfile(path)


@contextmanager
def open_output(path: str) -> Iterator[IO[bytes]]:
    """Open `path` for writing. A regular file is replaced only if the block succeeds; a stream is written directly.

    Only its owner can read a new file. No other user gains or loses access to an existing file.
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
            with _replacing(target) as output:
                yield output
    except OSError as error:
        fail(ExitCode.FAILED, f"cannot write {path}: {error.strerror}")


@contextmanager
def _replacing(path: Path) -> Iterator[IO[bytes]]:
    """Yield a temporary file, and then rename it to `path`.

    It is copied into `path` instead if the directory is not writable, or if a rename would change who has access.
    """
    uses_rename = os.access(path.parent, os.W_OK) or not path.exists()
    descriptor, name = tempfile.mkstemp(dir=path.parent if uses_rename else None, prefix=".kv-export-")
    temporary = Path(name)  # only its owner can read it
    try:
        with open(descriptor, "wb") as output:
            yield output
            output.flush()
            if uses_rename and path.exists():
                uses_rename = _copy_permissions(path, descriptor)
            os.fsync(descriptor)
        if uses_rename:
            _move(temporary, path)
        else:
            _refuse_planted_file(path)
            if not os.access(path, os.W_OK):
                reason = "you can neither write to it nor replace it with the same owner and group; use chown or chmod"
                raise PermissionError(errno.EACCES, reason)
            _overwrite(temporary, path)
    finally:
        temporary.unlink(missing_ok=True)


if sys.platform == "linux":

    def _copy_permissions(path: Path, descriptor: int) -> bool:
        """Try to give the open file `descriptor` the owner, group, ACL and mode of `path`. Return whether it worked.

        If `path` can be read but not overwritten, an owner and a group that make no difference need not be kept.
        """
        status = path.stat()
        try:
            os.fchown(descriptor, status.st_uid, status.st_gid)
        except OSError:
            is_read_only = os.access(path, os.R_OK) and not os.access(path, os.W_OK)
            if not is_read_only or not _may_change_hands(path):
                return False
        try:
            for name in _ACCESS_ATTRIBUTES:
                value = _read_attribute(path, name)
                if value == _read_attribute(descriptor, name):
                    continue
                if value is None:
                    os.removexattr(descriptor, name)  # it was inherited from the directory
                else:
                    os.setxattr(descriptor, name, value)
            if os.fstat(descriptor).st_mode != status.st_mode:  # an ACL sets the mode, and a new mode can alter the ACL
                os.fchmod(descriptor, status.st_mode)
        except OSError:
            return False
        return True

    def _may_change_hands(path: Path) -> bool:
        """Return whether all other users would keep their access if `path` were ours, as with `root:root 0644`."""
        status = path.stat()
        treats_group_as_others = (status.st_mode & stat.S_IRWXG) >> 3 == status.st_mode & stat.S_IRWXO
        has_acl = any(_read_attribute(path, name) for name in _ACL_ATTRIBUTES)
        return status.st_uid in (0, os.geteuid()) and treats_group_as_others and not has_acl

    def _read_attribute(file: Path | int, name: str) -> bytes | None:
        try:
            return os.getxattr(file, name)
        except OSError as error:
            if error.errno in (errno.ENODATA, errno.ENOTSUP):
                return None
            raise

else:

    def _copy_permissions(_path: Path, _descriptor: int) -> bool:
        """Return False, because Python can read ACLs only on Linux."""
        return False


def _refuse_planted_file(path: Path) -> None:
    """Refuse a stranger's file in a directory such as /tmp, where anyone could create it to read the export."""
    if sys.platform != "win32":
        directory = path.parent.stat()
        is_public = directory.st_mode & stat.S_ISVTX and directory.st_mode & stat.S_IWOTH
        if is_public and path.stat().st_uid not in (os.geteuid(), directory.st_uid):
            raise PermissionError(errno.EPERM, "it is another user's file in a public directory; choose another name")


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
    contents have been overwritten. An interruption waits, because it would leave a mixture of both files.
    """
    old_size = path.stat().st_size
    with postpone_termination(), source.open("rb") as contents, path.open("r+b") as output:
        contents.seek(old_size)
        try:
            with path.open("ab") as tail:
                shutil.copyfileobj(contents, tail)
        except BaseException:
            os.truncate(path, old_size)
            raise
        contents.seek(0)
        shutil.copyfileobj(contents, output)
        output.truncate()
        os.fsync(output.fileno())
