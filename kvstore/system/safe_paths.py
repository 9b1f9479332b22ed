"""Finds or creates a directory, and checks that no untrusted user controls any part of its path.

A *stranger* is a local user who is not trusted. A stranger could *plant* a file, directory or link, that is, create it
in advance at a name that the node will use. A stranger could also replace a part of the path later.

SQLite opens files by name for as long as a node runs, so holding a descriptor of the directory would protect nothing.
The path itself must be safe. `resolve_directory` follows the path from the root, one name at a time. It looks up a name
only in a directory where strangers cannot replace it, and accepts only an entry that a trusted user owns. By induction,
no stranger can redirect the resulting path, or add a file to the directory.

Root and this process's user are trusted. On a *volume* (a mounted file system), the owner and group of its top
directory are trusted too. If everyone may write to that directory and it has no sticky bit, the volume is *open* and
everyone is trusted. Open volumes are allowed because container runtimes provide a directory in that way when they do
not know which user will run in the container.
"""

import errno
import grp
import os
import pwd
import stat
from collections.abc import Iterable
from contextlib import ExitStack, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from kvstore.system.volumes import require_mounted

_LINKS_MAX: Final = 40  # as in Linux


class UnsafePath(PermissionError):
    """Another user may have created a part of a path in advance, or could replace it."""

    def __init__(self, problem: str) -> None:
        super().__init__(errno.EACCES, problem)

    def __str__(self) -> str:
        return str(self.strerror)


@dataclass(frozen=True, slots=True)
class _Directory:
    """A directory along a path, with the ids of the users and groups that are trusted in and below it."""

    path: Path
    status: os.stat_result
    users: frozenset[int]
    groups: frozenset[int]
    is_on_open_volume: bool = False

    @property
    def is_sticky(self) -> bool:
        return bool(self.status.st_mode & stat.S_ISVTX)


def resolve_directory(path: Path, *, exclusive: bool = False, created: list[Path] | None = None) -> Path:
    """Return the absolute path of a directory, without symbolic links. The directory need not exist.

    By default, group permissions are ignored, and the owner of each directory along the path is trusted too. This lets
    root work in the directory of a service account. The exception is a directory whose parent everyone can write to,
    such as `/tmp/data`. Any user could have created that directory, so owning it does not make a user trusted.

    Args:
        exclusive: Apply two stricter rules. Refuse a path that leads through another user's directory, such as that
            user's home. Also refuse a path that leads through a group-writable directory, if the group includes other
            users.
        created: If given, create the missing directories, and append them to this list. The last directory of the path
            gets mode 0700.

    Raises:
        UnsafePath: If an untrusted user owns a part of the path, can replace a part, or can write to the directory.
        VolumeNotMounted: If the directory belongs on a volume that is not mounted.
        OSError: If a part is not a directory, or cannot be searched or created.
    """
    require_mounted(path)
    resolved, directory = _follow(path, exclusive=exclusive, created=created)
    if directory is not None and _is_writable_by_strangers(directory, exclusive=exclusive):
        raise _writable_by_strangers(directory)
    return resolved


def open_unplanted(path: str | Path, flags: int) -> int:
    """Open a file like `os.open`. If the file is created, it gets mode 0600.

    Raise `OSError` if an untrusted user could have created the file, or a part of its path, in advance.
    """
    resolved, directory = _follow(Path(path).parent, exclusive=False, created=None)
    if directory is None:
        raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), str(resolved))
    if _is_writable_by_strangers(directory, exclusive=False):
        return open_own(path, flags)
    return os.open(path, flags, 0o600)


def open_own(path: str | Path, flags: int) -> int:
    """Open a file like `os.open`, but raise `OSError` for a link or another user's file. A new file gets mode 0600."""
    with ExitStack() as on_failure:
        # Open with O_NONBLOCK. Another user may have put a named pipe at this path, and an ordinary open of a pipe
        # would block.
        fd = os.open(path, flags | os.O_NOFOLLOW | os.O_NONBLOCK, 0o600)
        on_failure.callback(os.close, fd)
        check_own(path, os.fstat(fd))
        os.set_blocking(fd, True)
        on_failure.pop_all()
    return fd


def check_own(path: str | Path, status: os.stat_result) -> None:
    """Raise `UnsafePath` if a file belongs to another user, or is a hard link that another user could have made."""
    if status.st_uid != os.geteuid():
        raise _foreign(path, status)
    is_hard_link = stat.S_ISREG(status.st_mode) and status.st_nlink > 1
    if is_hard_link and status.st_mode & (stat.S_IROTH | stat.S_IWOTH):
        raise UnsafePath(f"{path} is a hard link to a file that other users can open; replace it with a copy")


def check_leftovers(directory: Path, names: Iterable[str]) -> None:
    """Raise `UnsafePath` if one of the files `names` belongs to a user who cannot write to the directory.

    Such a file must have been left there at a time when other users could write to the directory.
    """
    directory_status = directory.stat()
    for name in names:
        with suppress(FileNotFoundError):
            status = (directory / name).lstat()
            is_in_writing_group = (
                bool(directory_status.st_mode & stat.S_IWGRP) and status.st_gid == directory_status.st_gid
            )
            can_write = (
                status.st_uid in (0, os.geteuid(), directory_status.st_uid)
                or is_in_writing_group
                or directory_status.st_mode & stat.S_IWOTH
            )
            if not can_write:
                raise _foreign(directory / name, status)


def _follow(path: Path, *, exclusive: bool, created: list[Path] | None) -> tuple[Path, _Directory | None]:
    """Resolve and check each part of `path`. The arguments are as for `resolve_directory`.

    Returns:
        The resolved path, and the directory at that path or None if it does not exist.
    """
    root_status = os.lstat("/")
    ancestors = [
        _Directory(
            Path("/"), root_status, users=frozenset((0, os.geteuid(), root_status.st_uid)), groups=frozenset((0,))
        )
    ]
    names = list(path.absolute().parts)
    links_followed = 0
    while names:
        name = names.pop(0)
        # The path, or an absolute link in it, starts at the root.
        if name.startswith("/"):
            del ancestors[1:]
            continue
        if name == "..":
            if len(ancestors) > 1:  # the root is its own parent
                ancestors.pop()
            continue

        parent = ancestors[-1]
        entry = parent.path / name
        is_shared = _is_writable_by_strangers(parent, exclusive=exclusive)
        if is_shared and not parent.is_sticky:
            raise _writable_by_strangers(parent)
        try:
            status = entry.lstat()
        except FileNotFoundError:
            if created is None:
                return Path(os.path.normpath(entry.joinpath(*names))), None
            # If another process creates the entry first, that entry is checked below like any other.
            with suppress(FileExistsError):
                entry.mkdir(mode=0o755 if names else 0o700)
                created.append(entry)
            status = entry.lstat()

        if stat.S_ISLNK(status.st_mode):
            _check_link(entry, status, parent, exclusive=exclusive)
            links_followed += 1
            if links_followed > _LINKS_MAX:
                raise OSError(errno.ELOOP, os.strerror(errno.ELOOP), str(path))
            names[:0] = entry.readlink().parts
        else:
            ancestors.append(_enter(entry, status, parent, is_shared=is_shared, exclusive=exclusive))
    return ancestors[-1].path, ancestors[-1]


def _check_link(link: Path, status: os.stat_result, parent: _Directory, *, exclusive: bool) -> None:
    """Raise `UnsafePath` if a stranger may have planted the symbolic link."""
    is_public = bool(parent.status.st_mode & stat.S_IWOTH)
    if status.st_uid not in parent.users and (exclusive or is_public):
        raise _foreign(link, status)
    # A trusted owner is not enough in a directory that everyone can write to. Any user can create a hard link there to
    # a symbolic link that a trusted user owns, and the hard link shows the same trusted owner.
    if is_public and status.st_nlink > 1:
        raise UnsafePath(f"{link} is a hard link, which any user may have made; remove it, or choose another directory")


def _enter(path: Path, status: os.stat_result, parent: _Directory, *, is_shared: bool, exclusive: bool) -> _Directory:
    """Check a subdirectory of `parent` and return it, with its owner added to the trusted users.

    A subdirectory whose owner is not trusted yet is accepted only if a trusted user has *assigned* it to that owner, as
    root does for a service account. This is assumed if untrusted users cannot write to `parent`, because then a trusted
    user must have created the subdirectory.

    Args:
        is_shared: Whether untrusted users can write to `parent`.
        exclusive: Accept an assigned subdirectory only if it is the top directory of a mounted file system (a volume).
    """
    if not stat.S_ISDIR(status.st_mode):
        raise NotADirectoryError(errno.ENOTDIR, os.strerror(errno.ENOTDIR), str(path))
    directory = replace(parent, path=path, status=status, users=parent.users | {status.st_uid})
    # If untrusted users can write to the parent, even a mount point does not prove that a trusted user set it up. Any
    # user can create something there that looks like a mounted file system, by using FUSE or btrfs.
    is_volume = status.st_dev != parent.status.st_dev
    is_assigned = not is_shared and (is_volume or not exclusive)
    if status.st_uid not in parent.users and not is_assigned:
        raise _foreign(path, status)
    if is_volume:
        is_open = bool(status.st_mode & stat.S_IWOTH) and not directory.is_sticky
        return replace(directory, groups=parent.groups | {status.st_gid}, is_on_open_volume=is_open)
    return directory


def _is_writable_by_strangers(directory: _Directory, *, exclusive: bool) -> bool:
    """Return whether untrusted users can write to the directory.

    The write permission of the directory's group is ignored unless `exclusive` is true.
    """
    mode = directory.status.st_mode
    group = directory.status.st_gid
    if directory.is_on_open_volume and not directory.is_sticky:
        return False
    if mode & stat.S_IWOTH:
        return True
    if exclusive and mode & stat.S_IWGRP:
        return group not in directory.groups and not _is_private_group(group, directory.users)
    return False


def _is_private_group(group: int, users: frozenset[int]) -> bool:
    """Return whether this process is in `group`, and all known members of the group are among `users`.

    That is true of the `fsGroup` of a Kubernetes pod, for example.
    """
    if group not in (os.getegid(), *os.getgroups()):
        return False
    members = {account.pw_uid for account in pwd.getpwall() if account.pw_gid == group}
    with suppress(KeyError):  # the group has no entry
        for name in grp.getgrgid(group).gr_mem:
            with suppress(KeyError):  # the account was deleted
                members.add(pwd.getpwnam(name).pw_uid)
    return members <= users


def _foreign(path: str | Path, status: os.stat_result) -> UnsafePath:
    """Build the error for a path that belongs to another user."""
    return UnsafePath(
        f"{path} belongs to user {status.st_uid}, and this process runs as user {os.geteuid()}; "
        "run it as the owner, or choose another directory"
    )


def _writable_by_strangers(directory: _Directory) -> UnsafePath:
    # If the directory already holds data, the message advises fixing its permissions rather than choosing another
    # directory. A node that is pointed at a new, empty directory could create a second cluster.
    other = "a directory inside it" if directory.is_sticky else "another directory"
    remedy = f"if it already holds your data, run chmod go-w on it, and otherwise choose {other}"
    mode = stat.S_IMODE(directory.status.st_mode)
    return UnsafePath(f"other users can write to the directory {directory.path} (mode {mode:o}); {remedy}")
