"""A folder of backups, on a disk or in object storage: names for new backups, the newest backup, and expiry.

The name of a backup from `kv-admin backup --keep` has its time in UTC, its cluster's id and a random number, as in
`kvstore-20250131T120000Z-5f1c0d9e8b7a6543-9f3a01bc.db`, followed by `.age` if the backup is encrypted. A name may lack
the cluster id, or both the cluster id and the random number. Files with other names are never deleted.

Several runs may use one folder at once, without a lock. Each run deletes only backups that existed before it began,
so two runs never delete each other's new backups.
"""

import re
import secrets
import time
from collections.abc import Iterable
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Final, NamedTuple

from kvcommon.backup_files import Position
from kvcommon.partial_files import remove_abandoned

from kvstore.acceptor_log.directory import holds_store
from kvstore.admin.errors import AdminError, UnusableBackup
from kvstore.admin.manifest import MANIFEST_SUFFIX, find_stored_position, read_manifest
from kvstore.admin.object_store import Location, StorageRefused, StorageUnavailable, Warn
from kvstore.admin.restore import verify_backup
from kvstore.system.sqlite import SNAPSHOT_MAGIC

_NAME: Final = re.compile(r"kvstore-(\d{8}T\d{6}Z)(?:(?:-([0-9a-f]{16}))?-[0-9a-f]{8})?\.db(\.age)?")
_TIME: Final = "%Y%m%dT%H%M%SZ"
_ABANDONED_AFTER_S: Final = 24 * 3600  # remote storage has no locks, so only its age shows that an upload has ended


class StoredBackup(NamedTuple):
    """A backup in a folder. Its position is empty if the file is damaged, or is encrypted and has no manifest."""

    name: str
    position: Position
    time_ms: int  # when it was taken, or failing that, when its file was last changed


def list_backups(folder: Location) -> list[str]:
    """Return the sorted names of the backups that `--keep` has saved in `folder`, whichever cluster they are from."""
    return sorted(filter(_NAME.fullmatch, folder.versions()))


def new_backup_name(*, is_encrypted: bool) -> str:
    """Return a name without a cluster id, which is not known before the download. `add_cluster_to_name` adds it."""
    return f"kvstore-{datetime.now(UTC):{_TIME}}-{secrets.token_hex(4)}.db{'.age' if is_encrypted else ''}"


def add_cluster_to_name(name: str, cluster_id: int) -> str:
    """Insert a cluster id, unless it is 0, in a name from `new_backup_name`."""
    start, _, end = name.rpartition("-")
    return f"{start}-{cluster_id:016x}-{end}" if cluster_id else name


def time_in_name_ms(name: str) -> int:
    """Return the Unix time in a name from `new_backup_name`, or 0 for any other name."""
    if match := _NAME.fullmatch(name):
        with suppress(ValueError):
            return int(datetime.fromisoformat(match[1]).timestamp() * 1000)
    return 0


def remove_unfinished(directory: Path) -> None:
    """Delete the partial files of killed runs."""
    remove_abandoned(directory, f"{_NAME.pattern}({re.escape(MANIFEST_SUFFIX)})?")


def remove_abandoned_uploads(folder: Location, name: str | None = None) -> None:
    """Delete what killed runs have uploaded of the backup `name`, or by default of the backups of `--keep`."""
    backup = _NAME.pattern if name is None else re.escape(name)
    upload = re.compile(rf"{backup}({re.escape(MANIFEST_SUFFIX)})?(\.[0-9a-f]{{8}}\.part|\?uploadId=.+)")
    with suppress(StorageUnavailable):  # a backup job may be allowed only to write
        for each in filter(upload.fullmatch, folder.unfinished_files(before_s=time.time() - _ABANDONED_AFTER_S)):
            folder.delete(each)


def find_newest(folder: Location) -> list[StoredBackup]:
    """Return the backups in `folder` that no other backup there is known to supersede, latest first.

    These are the newest backup of each history, and the backups whose position is unknown. Within one history, the
    position in the log decides, since a clock can be wrong.
    """
    backups = []
    for name, version in folder.versions().items():
        if name.endswith((".part", MANIFEST_SUFFIX)):
            continue
        try:
            position = find_stored_position(folder, name) or Position()
            if not (position.applied_end or _looks_like_backup(folder, name, position)):
                continue
        except StorageRefused:
            if not _NAME.fullmatch(name):  # another user's file, which may be anything
                continue
            position = Position()
        # A damaged backup may show no time. Prefer the later guess, so that it is not passed over for an older backup.
        time_ms = position.taken_ms or max(time_in_name_ms(name), int((version.modified_s or 0) * 1000))
        backups.append(StoredBackup(name, position, time_ms))

    newest: list[StoredBackup] = []
    for backup in sorted(backups, key=lambda each: (each.position.applied_end, each.time_ms), reverse=True):
        if not backup.position.applied_end or not any(later.position.continues(backup.position) for later in newest):
            newest.append(backup)
    return sorted(newest, key=lambda each: each.time_ms, reverse=True)


def find_newest_of_each_cluster(folder: Location) -> list[StoredBackup]:
    """Return the latest result of `find_newest` for each cluster, latest first.

    A backup that does not show its cluster is included only if it is the latest of all.
    """
    by_cluster: dict[int, StoredBackup] = {}
    for backup in find_newest(folder):
        match = _NAME.fullmatch(backup.name)
        cluster_id = backup.position.cluster_id or int((match and match[2]) or "0", 16)
        if cluster_id or not by_cluster:
            by_cluster.setdefault(cluster_id, backup)
    return list(by_cluster.values())


def _looks_like_backup(folder: Location, name: str, position: Position) -> bool:
    if _NAME.fullmatch(name):
        return True
    if position.is_encrypted:
        return ".db" in name or folder.size(name + MANIFEST_SUFFIX) is not None
    return bool(folder.size(name)) and folder.read_range(name, 0, len(SNAPSHOT_MAGIC)) == SNAPSHOT_MAGIC


def refuse_folder_of_backups(folder: Location) -> None:
    """Raise `AdminError`, with the names of the newest backups, if `folder` holds backups.

    `kv-admin restore` does not choose the newest backup by itself. All nodes must be restored from the same file, and a
    newer backup could appear between the restores of two nodes.
    """
    if folder.local_path is not None and holds_store(folder.local_path):
        return
    newest = [folder.describe(backup.name) for backup in find_newest(folder)]
    if not newest:
        return
    which = (
        "the newest is"
        if len(newest) == 1
        else "the backups are from different clusters or from diverged copies of one cluster, or cannot be compared. "
        "To choose, compare the cluster and revision that `kv-admin check FILE` prints for each of these:"
    )
    raise AdminError(f"{folder.url} is a folder of backups, so specify one of its files; {which} {', '.join(newest)}")


def prune_backups(folder: Location, saved: str, earlier: Iterable[str], *, keep: int, warn: Warn) -> list[str]:
    """Delete the oldest backups in `earlier` until `keep` backups remain, counting the new backup `saved`.

    A backup is counted or deleted only if it is intact and holds an earlier state of the same history as `saved`. So if
    a cluster is emptied or rolled back, its new backups never cause the deletion of the backups that could repair it.
    Backups are ordered by their position in the log, since a clock can be wrong.

    Args:
        earlier: The result of `list_backups` from before the download of `saved` began.

    Returns:
        The names of the deleted backups.
    """
    newest = _verified_position(folder, saved)
    if newest is None:
        return []  # a later run has superseded it
    ancestors = []
    for name in earlier:
        try:
            older = _verified_position(folder, name)
        except (UnusableBackup, StorageRefused, OSError) as error:
            warn(f"{error}; it is never deleted")
            continue
        if older is None:
            continue  # another run has deleted it
        if newest.continues(older):
            ancestors.append((older.applied_end, older.taken_ms, name))
        else:
            where = folder.describe(name)
            warn(f"{where} is from another cluster, or has writes that this cluster has lost; this run keeps it")

    newest_first = [name for *_, name in sorted(ancestors, reverse=True)]
    expired = newest_first[keep - 1 :]  # `saved` counts towards `keep`
    for name in expired:
        folder.delete(name)
        if name.endswith(".age"):
            folder.delete(name + MANIFEST_SUFFIX)
    return expired


def _verified_position(folder: Location, name: str) -> Position | None:
    """Return the position of a backup, or None if the file is gone. Raise `UnusableBackup` if it is not intact.

    A backup on a disk is read whole. In object storage, which has checksums of its own and charges for downloads, only
    the backup's beginning and end are read.
    """
    position = find_stored_position(folder, name) or Position()
    try:
        if folder.local_path is not None and position.is_encrypted:
            if manifest := read_manifest(folder, name):
                manifest.verify(folder.local_path / name)
        elif folder.local_path is not None:
            verify_backup(folder.local_path / name)
    except FileNotFoundError:
        return None
    if position.applied_end:
        return position
    if folder.size(name) is None:
        return None
    problem = "has no manifest that matches it" if position.is_encrypted else "is not a valid backup"
    raise UnusableBackup(f"{folder.describe(name)} {problem}")
