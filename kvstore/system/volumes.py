"""Refuses a directory whose volume is not mounted, and recognizes a volume that cannot hold a node's data.

The mount point of a missing volume looks like a new disk. A node would serve an empty store from it, and a backup would
be saved where the volume later hides it. Only something outside the volume can tell the difference:

- /etc/fstab, or a mount unit of systemd.
- A *record* in the user's home directory, which lists the mount points that led to the directory when it was last used.
  There is one record for each directory and machine, because machines may share a home directory.

Records are optional. If the home directory is missing or read-only, none is kept.

Any access to a network file system can hang, so no volume is touched unless it leads to the directory or the records.
"""

import errno
import hashlib
import os
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path
from typing import Final

from kvcommon import shell

from kvstore.system.mounts import ConfiguredMount, Mount, read_configured_mounts, read_mounts
from kvstore.system.platform import fsync

_RECORDS_MAX: Final = 256
_LINKS_MAX: Final = 40  # in one path, as in Linux
# A machine does not finish booting without these. If fstab lists one that is not mounted, this process is in a
# container or chroot that was made from the image of a machine.
_SYSTEM_DIRECTORIES: Final = frozenset(map(Path, ("/", "/home", "/tmp", "/usr", "/var", "/var/tmp")))  # noqa: S108
_TEMPORARY_DIRECTORIES: Final = ("/tmp", "/var/tmp", "/dev/shm")  # noqa: S108
# The files of these file systems vanish when they are unmounted, so mounting them again would bring nothing back.
_IN_MEMORY: Final = frozenset(("tmpfs", "ramfs"))
# File systems that give several machines the same files, but keep each machine's file locks to that machine.
_WITHOUT_SHARED_LOCKS: Final = frozenset(("fuse.sshfs", "fuse.rclone", "fuse.s3fs", "fuse.gcsfuse", "fuse.goofys"))


class VolumeNotMounted(OSError):
    """A directory belongs on a volume that is not mounted."""

    def __init__(self, problem: str) -> None:
        super().__init__(errno.ENODEV, problem)

    def __str__(self) -> str:
        return str(self.strerror)


def require_mounted(directory: Path) -> None:
    """Raise `VolumeNotMounted` if the volume of `directory` is missing. Otherwise record where the volume is mounted.

    The directory need not exist.
    """
    mounts = read_mounts()
    if problem := _describe_missing_volume(directory, mounts):
        raise VolumeNotMounted(problem)
    with suppress(OSError):
        _update_records(directory, mounts)


def describe_missing_volume(directory: Path) -> str | None:
    """Return the message with which `require_mounted` would refuse `directory`, or None. This writes nothing."""
    return _describe_missing_volume(directory, read_mounts())


def describe_unshared_locks(directory: Path) -> str | None:
    """Return why a lock in `directory` would not keep out a node on another machine, or None."""
    mount = _mount_of(_real(directory), read_mounts())
    # sshfs without a host name is how Lima, Multipass and Vagrant show a laptop's own folder to its virtual machine.
    if mount is None or mount.type not in _WITHOUT_SHARED_LOCKS or mount.source.startswith(":"):
        return None
    return (
        f"{mount.point} is a network file system ({mount.type}) that does not share file locks between machines, so "
        "two nodes could open the directory and corrupt it; move the directory to a local disk"
    )


def _describe_missing_volume(directory: Path, mounts: dict[Path, Mount]) -> str | None:
    if not mounts:
        return None
    real = _real(directory)
    changed_at_ns = _last_change_of_databases_ns(real)
    entries = list(read_configured_mounts())
    others = {*mounts, *(entry.point for entry in entries)} - _on_the_way(directory)
    # A directory that has been in use below a `noauto` entry shows that the entry is obsolete.
    configured = [
        entry._replace(point=_resolve_outside(entry.point, others))
        for entry in entries
        if entry.point.is_absolute()
        and entry.point not in _SYSTEM_DIRECTORIES
        and entry.point != Path(entry.source)  # a directory that is bound onto itself, to change its mount options
        and not (changed_at_ns and "noauto" in entry.options)
    ]
    # Databases that are newer than the record were moved here on purpose, to retire the volume. Older databases are an
    # outdated copy, which the volume used to hide.
    records = {record: _read_record(record, unless_before_ns=changed_at_ns) for record in _records_of(directory)}

    for point in _find_bare_directories(real, mounts, configured):
        files = sorted({str(entry.file) for entry in configured if entry.point == point})
        stale_records = [str(record) for record, points in records.items() if point in points]
        if not files and not stale_records:
            continue
        evidence = f"{files[0]} lists one" if files else "this directory was on a volume there when it was last used"
        steps = [f"delete {file}" if file.endswith(".mount") else f"remove it from {file}" for file in files]
        if stale_records:
            steps.append(f"run: {shell.join(['rm', *stale_records])}")
        return (
            f"no volume is mounted at {point}, although {evidence}. Mount the volume, and try again. If the volume is "
            f"gone for good, {' and '.join(steps)}"
        )
    return None


def _find_bare_directories(real: Path, mounts: dict[Path, Mount], configured: list[ConfiguredMount]) -> list[Path]:
    """Return the directories at which a missing volume would hide `real`, innermost first."""
    mount = _mount_of(real, mounts)
    bare = _below_mount(real, mounts)
    # A bind mount succeeds even if the volume of its source is missing, and then shows the bare source directory.
    for entry in configured:
        if mount is not None and entry.point == mount.point and not {"bind", "rbind"}.isdisjoint(entry.options):
            with suppress(OSError):
                if entry.point.samefile(entry.source):
                    bare += _below_mount(_real(Path(entry.source)), mounts)
    return bare


def _below_mount(real: Path, mounts: dict[Path, Mount]) -> list[Path]:
    """Return `real` and its ancestors, up to but excluding the nearest mount point."""
    directories = []
    while real not in mounts and real != real.parent:
        directories.append(real)
        real = real.parent
    return directories


def _mount_of(real: Path, mounts: dict[Path, Mount]) -> Mount | None:
    return next((mounts[point] for point in (real, *real.parents) if point in mounts), None)


def _real(path: Path) -> Path:
    return Path(os.path.realpath(path))


def _on_the_way(directory: Path) -> set[Path]:
    """Return the real paths of `directory` and of all directories that lead to it."""
    given = directory.absolute()
    return {each for real in map(_real, (given, *given.parents)) for each in (real, *real.parents)}


def _resolve_outside(path: Path, volumes: Collection[Path], links_max: int = _LINKS_MAX) -> Path:
    """Resolve the symbolic links in an absolute path, except for the links on the `volumes`, which are not touched."""
    resolved = Path("/")
    for position, name in enumerate(path.parts[1:], start=1):
        if resolved in volumes:
            return resolved.joinpath(*path.parts[position:])
        # Unlike `lstat`, which would enter a mount point, listing the parent asks only the parent's file system.
        with suppress(OSError), os.scandir(resolved) as entries:
            if links_max and any(entry.name == name and entry.is_symlink() for entry in entries):
                target = resolved.joinpath(os.readlink(resolved / name), *path.parts[position + 1 :])
                return _resolve_outside(target, volumes, links_max - 1)
        resolved = resolved.parent if name == ".." else resolved / name
    return resolved


def _last_change_of_databases_ns(directory: Path) -> int:
    """Return when a database or backup in `directory` was last written or moved, or 0 if there is none."""
    with suppress(OSError):
        return max((file.stat().st_ctime_ns for file in directory.glob("*.db")), default=0)
    return 0


def _records_of(directory: Path) -> list[Path]:
    """Return the paths of the records of `directory` on this machine, whether or not they exist.

    The path as given has a record too, because it may lead through a symbolic link that disappears with the volume.
    """
    state = Path(os.environ.get("XDG_STATE_HOME") or os.path.expanduser("~/.local/state"))
    if not state.is_absolute():  # the user has no home directory
        return []
    machine = os.fsencode(os.uname().nodename)
    with suppress(OSError):
        machine += Path("/etc/machine-id").read_bytes()
    paths = dict.fromkeys((_real(directory), directory.absolute()))
    return [state / "kvstore/volumes" / hashlib.sha256(machine + bytes(path)).hexdigest()[:16] for path in paths]


def _read_record(record: Path, *, unless_before_ns: int = 0) -> list[Path]:
    """Return the mount points in a record. A record that was last written before `unless_before_ns` has none."""
    with suppress(OSError):
        if record.stat().st_mtime_ns >= unless_before_ns:
            _directory, *points = os.fsdecode(record.read_bytes()).split("\0")
            return list(map(Path, points))
    return []


def _update_records(directory: Path, mounts: dict[Path, Mount]) -> None:
    """Record the mount points that lead to `directory`. A record holds the directory and then those points."""
    real = _real(directory)
    on_the_way = _on_the_way(directory)
    points = {point for point in on_the_way & mounts.keys() if mounts[point].type not in _IN_MEMORY} - {Path("/")}
    # Keep no record of a temporary directory, unless it has a volume of its own.
    for name in filter(None, (os.environ.get("TMPDIR"), *_TEMPORARY_DIRECTORIES)):
        temporary = _resolve_outside(Path(name).absolute(), mounts.keys() - on_the_way)
        if real.is_relative_to(temporary):
            points -= {temporary, *temporary.parents}

    for record in _records_of(directory):
        # A record on the same volume would be missing whenever it is needed.
        useful = sorted(points.difference(_real(record).parents))
        if not useful:
            record.unlink(missing_ok=True)
        elif _may_create(record):
            record.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            _write_record(record, b"\0".join(map(bytes, (real, *useful))))
            _drop_old_records(record, points)


def _may_create(record: Path) -> bool:
    """Return whether writing `record` creates no home directory, and nothing in another user's home, as under sudo."""
    existing = next(parent for parent in record.parents if parent.exists())
    has_home = "XDG_STATE_HOME" in os.environ or os.path.isdir(os.path.expanduser("~"))
    return has_home and existing.stat().st_uid == os.geteuid()


def _write_record(record: Path, content: bytes) -> None:
    with suppress(FileNotFoundError):
        if record.read_bytes() == content:
            record.touch()
            return
    with record.open("wb") as file:
        file.write(content)
        file.flush()
        fsync(file.fileno())  # a volume is most likely to be missing at the boot that follows a power loss


def _drop_old_records(newest: Path, points: set[Path]) -> None:
    """Bound the number of records. `points` are the mount points that lead to the directory of the `newest` record."""

    def importance(record: Path) -> tuple[bool, int]:
        """Rank the records of deleted directories on these volumes lowest, and then the least recently used."""
        directory, *recorded = os.fsdecode(record.read_bytes()).split("\0")
        is_deleted = points.issuperset(map(Path, recorded)) and not os.path.exists(directory)
        return not is_deleted, record.stat().st_mtime_ns

    records = [record for record in newest.parent.iterdir() if record != newest]
    if len(records) >= _RECORDS_MAX:
        for old in sorted(records, key=importance)[: _RECORDS_MAX // 2]:
            old.unlink(missing_ok=True)
