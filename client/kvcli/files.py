"""Opens the files of `kv-client import` and `export`. An export is written in full before it replaces a file."""

import errno
import os
import shutil
import stat
import sys
import tempfile
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import IO, Final

import click
from kvcommon.data_files import refuse_node_file
from kvcommon.paths import expand_path

from kvcli.common import ExitCode, fail
from kvcli.processes.runner import postpone_termination

_SPOOL_MEMORY_BYTES: Final = 16 << 20  # piped input is buffered in memory up to this size, and then on disk
_LINKS_MAX: Final = 40  # the most symbolic links to follow in one path, as in Linux
_STANDARD_OUTPUT: Final = ("-", "/dev/stdout")
# The extended attributes that decide who may use a file.
_ACL_ATTRIBUTES: Final = ("system.posix_acl_access", "system.nfs4_acl")
_ACCESS_ATTRIBUTES: Final = (*_ACL_ATTRIBUTES, "security.selinux")


class _PartlyOverwritten(OSError):
    """Writing failed after it had begun to replace a file's old contents."""


def expand(path: str) -> str:
    """Return `path` with a leading `~` expanded, or raise a usage error if it may name another file than was meant."""
    try:
        return expand_path(path)
    except ValueError as error:
        raise click.UsageError(str(error)) from None


def open_input(path: str) -> IO[bytes]:
    """Open a file, or stdin for `-`."""
    if path == "-" and sys.stdin is None:
        raise click.UsageError("standard input is closed")
    return click.open_file(path, "rb")


def open_spool() -> IO[bytes]:
    """Return a temporary file for a copy of piped input, which could otherwise be read only once."""
    return tempfile.SpooledTemporaryFile(_SPOOL_MEMORY_BYTES)


def copying(lines: Iterable[bytes], spool: IO[bytes]) -> Iterator[bytes]:
    """Yield `lines`, and copy those that are not blank to `spool`."""
    for line in lines:
        yield line
        try:
            if not line.isspace():
                spool.write(line)
        except OSError as error:
            advice = "set TMPDIR to another directory, or import from a file"
            fail(ExitCode.FAILED, f"cannot copy the input to a temporary file: {error.strerror}; {advice}")


def has_contents(path: str) -> bool:
    """Return whether writing to `path` would replace a file that is not empty."""
    return not _is_stream(path) and os.path.exists(path) and os.path.getsize(path) > 0


def is_standard_output(path: str) -> bool:
    """Return whether `path` names standard output."""
    return path in _STANDARD_OUTPUT


def _is_stream(path: str) -> bool:
    """Return whether `path` is standard output, a descriptor, or an existing non-regular file such as a pipe."""
    if path in _STANDARD_OUTPUT or path.startswith("/dev/fd/"):
        return True
    return os.path.exists(path) and not os.path.isfile(path)


@contextmanager
def open_output(path: str) -> Iterator[IO[bytes]]:
    """Open `path` for writing. A regular file is replaced only if the block succeeds; a stream is written directly.

    A new file is readable only by its owner. If the file already exists, no other user gains or loses access to it.
    """
    if path in _STANDARD_OUTPUT:
        yield click.open_file("-", "wb")
        return
    try:
        refuse_node_file(path)
        # `_resolve_unplanted` refuses a file that another user may have put at the path. Skip that check for a path
        # such as /dev/fd/3. It refers to a file that the parent process has already opened, perhaps as a different
        # user.
        is_descriptor = path.startswith("/dev/fd/")
        target, status = (Path(path), None) if is_descriptor else _resolve_unplanted(path)
        is_descriptor = is_descriptor or target.is_relative_to("/proc")
        # A stream, such as a named pipe, is written directly only if it is a file descriptor or `_resolve_unplanted`
        # has checked it. If `status` is None for an ordinary path, nothing existed there at the time of that check. A
        # pipe that is there now is therefore unchecked, and another user may have created it to read the export.
        if _is_stream(path) and (status is not None or is_descriptor):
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

    If the directory is not writable, or if a rename would change who has access, the temporary file's contents are
    copied into `path` instead.
    """
    uses_rename = os.access(path.parent, os.W_OK) or not path.exists()
    descriptor, name = tempfile.mkstemp(dir=path.parent if uses_rename else None, prefix=".kv-export-")
    temporary = Path(name)  # only its owner can read it
    is_kept = False
    try:
        with open(descriptor, "wb") as output:
            yield output
            output.flush()
            # Check again that no other user has planted a file at `path`. Someone may have created one while the export
            # was being written.
            _, status = _resolve_unplanted(path)
            if uses_rename and status is not None:
                uses_rename = _copy_permissions(path, status, descriptor)
            os.fsync(descriptor)
        if uses_rename:
            _move(temporary, path)
        else:
            if not os.access(path, os.W_OK):
                reason = (
                    "you may not write to it, and cannot create a replacement with the same owner and group; "
                    "use chown or chmod"
                )
                raise PermissionError(errno.EACCES, reason)
            _overwrite(temporary, path)
    except _PartlyOverwritten as error:
        is_kept = True
        fail(
            ExitCode.UNKNOWN_OUTCOME,
            f"cannot finish writing {path}: {error.strerror}; it may now be a mixture of old and new contents, so "
            f"replace it with the complete export, which is in {temporary}",
        )
    finally:
        if not is_kept:
            temporary.unlink(missing_ok=True)


if sys.platform == "linux":

    def _copy_permissions(path: Path, status: os.stat_result, descriptor: int) -> bool:
        """Try to give the open file `descriptor` the owner, group, ACL and mode of `path`. Return whether it worked.

        A failure to copy the owner and group is tolerated in one case: the current user can read `path` but cannot
        write to it, and the change of owner and group would not affect anyone else's access. The caller could not
        overwrite such a file in place, so its only option is to replace the file.
        """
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
                    os.removexattr(descriptor, name)  # the new file inherited this attribute from its directory
                else:
                    os.setxattr(descriptor, name, value)
            # Copying the ACL has usually set the mode already. Call `fchmod` only if the mode still differs, because
            # `fchmod` can alter the ACL.
            if os.fstat(descriptor).st_mode != status.st_mode:
                os.fchmod(descriptor, status.st_mode)
        except OSError:
            return False
        return True

    def _may_change_hands(path: Path) -> bool:
        """Return whether all other users would keep their access if the current user became the owner of `path`.

        That is true, for example, of a file with the owner `root:root` and the mode 0644.
        """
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

    def _copy_permissions(_path: Path, _status: os.stat_result, _descriptor: int) -> bool:
        """Return False, because Python can read ACLs only on Linux."""
        return False


def _resolve_unplanted(path: str | Path) -> tuple[Path, os.stat_result | None]:
    """Follow the symbolic links in `path`, and check that no other user can have *planted* the file.

    A *shared* directory is a directory with the sticky bit that other users can write to, such as /tmp. Another user
    can plant a file or a link there, that is, create it in advance in order to read the export or to redirect it. Only
    root, the current user and the owner of the shared directory are trusted.

    The file, and each symbolic link on the way to it, is checked if it is in a shared directory. It is also checked if
    it is anywhere below a subdirectory that an untrusted user owns in a shared directory.

    Returns:
        The resolved path and the file's status. The status is None if the file does not exist.

    Raises:
        PermissionError: If a checked file or link belongs to an untrusted user, or is a hard link that other users can
            read.
    """
    if sys.platform == "win32":
        return Path(os.path.realpath(path)), os.stat(path) if os.path.exists(path) else None

    resolved = Path("/")
    names = list(Path(path).absolute().parts)
    planted_directories: list[Path] = []
    link_count = 0
    while names:
        entry = Path(os.path.normpath(resolved / names.pop(0)))
        try:
            status = entry.lstat()
        except FileNotFoundError:
            if names:
                raise
            return entry, None

        if _may_be_planted(entry, status, planted_directories):
            if not stat.S_ISDIR(status.st_mode) or not names:
                reason = (
                    f"{entry} belongs to another user or is a hard link, so it may have been planted in a shared "
                    "directory to read the export; choose another name or, if another user owns it, export as that user"
                )
                raise PermissionError(errno.EPERM, reason)
            planted_directories.append(entry)
        if stat.S_ISLNK(status.st_mode):
            link_count += 1
            if link_count > _LINKS_MAX:
                raise OSError(errno.ELOOP, os.strerror(errno.ELOOP))
            names[:0] = entry.readlink().parts
        else:
            resolved = entry
    return resolved, status


if sys.platform != "win32":

    def _may_be_planted(entry: Path, status: os.stat_result, planted_directories: list[Path]) -> bool:
        trusted_users = {0, os.geteuid()}
        if not any(entry.is_relative_to(directory) for directory in planted_directories):
            parent = entry.parent.stat()
            is_shared = parent.st_mode & stat.S_ISVTX and parent.st_mode & (stat.S_IWGRP | stat.S_IWOTH)
            if not is_shared:
                return False
            trusted_users.add(parent.st_uid)
        # A hard link has the same owner as the original file, so the owner does not show who created the link.
        is_hard_link = status.st_nlink > 1 and not stat.S_ISDIR(status.st_mode)
        is_readable = bool(status.st_mode & (stat.S_IRGRP | stat.S_IROTH))
        return status.st_uid not in trusted_users or (is_hard_link and is_readable)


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
    contents have been overwritten. Ctrl-C, SIGTERM and SIGHUP are postponed until the copy is complete, because an
    interruption would leave a mixture of old and new contents.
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
        try:
            with output:  # closing can fail too
                shutil.copyfileobj(contents, output)
                output.truncate()
                os.fsync(output.fileno())
        except OSError as error:
            raise _PartlyOverwritten(error.errno, error.strerror) from None
