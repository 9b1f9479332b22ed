"""Keeps a data directory usable by the node's user after an operator has modified its files as root."""

import os
import stat
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from kvstore.admin.errors import AdminError
from kvstore.system.safe_paths import resolve_directory


@contextmanager
def keeping_owner(directory: Path) -> Iterator[None]:
    """When the block exits, give the files that root has created in `directory` to the directory's owner.

    This also happens if the block fails. If the directory does not exist yet, it and its files are given to the owner
    of its nearest existing ancestor.

    Raises:
        AdminError: If the path is unusable, or lies in a place where any user could have created the directory. A user
            who had created it in advance would be its owner, and would be given the files.
    """
    try:
        top = resolve_directory(directory)
    except OSError as error:
        raise AdminError(f"cannot use {directory}: {error.strerror}") from error

    # If several levels of the path are missing, root will create them all. Find the highest missing level, so that all
    # of them get the new owner.
    while not top.parent.exists():
        top = top.parent
    nearest_existing = top if top.exists() else top.parent
    owner = nearest_existing.stat()
    if os.geteuid() != 0 or owner.st_uid == 0:
        yield
        return

    existing_inodes = {os.fstat(fd).st_ino for fd in _open_files_of_root(top)}
    try:
        yield
    finally:
        for fd in _open_files_of_root(top):
            if os.fstat(fd).st_ino not in existing_inodes:
                os.fchown(fd, owner.st_uid, owner.st_gid)


def _open_files_of_root(top: Path) -> Iterator[int]:
    """Yield a file descriptor for each directory and file under `top` that the user root owns.

    Symbolic and hard links are skipped. Otherwise the directory's owner could link to one of root's files elsewhere,
    and would be made the owner of that file.
    """
    if not top.exists():
        return
    for _, _, names, directory_fd in os.fwalk(top):
        if os.fstat(directory_fd).st_uid == 0:
            yield directory_fd
        for name in names:
            with suppress(OSError):  # opening fails for a symbolic link or a socket
                fd = os.open(name, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK, dir_fd=directory_fd)
                try:
                    status = os.fstat(fd)
                    is_plain_file = stat.S_ISREG(status.st_mode) and status.st_nlink == 1
                    if status.st_uid == 0 and is_plain_file:
                        yield fd
                finally:
                    os.close(fd)
