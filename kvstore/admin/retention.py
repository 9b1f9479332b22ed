"""Chooses names for the backups in a directory, and deletes old backups, for `kv-admin backup --keep`.

A backup's name has its time in UTC, its cluster's id and a random number, as in
`kvstore-20250131T120000Z-5f1c0d9e8b7a6543-9f3a01bc.db`. A name may lack the cluster id, or both the cluster id and the
random number. Files with other names are never touched.

Several runs may use one directory at once, without a lock. Each run deletes only backups that existed before it began,
so two runs never delete each other's new backups.
"""

import re
import secrets
from collections.abc import Callable, Iterable
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

from kvcommon.partial_files import remove_abandoned

from kvstore.acceptor_log.directory import holds_store, sync_directory
from kvstore.admin.errors import AdminError, UnusableBackup
from kvstore.admin.restore import read_cluster_id, verify_backup
from kvstore.system.sqlite import SNAPSHOT_MAGIC

_NAME: Final = re.compile(r"kvstore-\d{8}T\d{6}Z((-[0-9a-f]{16})?-[0-9a-f]{8})?\.db")
_TIME: Final = "%Y%m%dT%H%M%SZ"


def list_backups(directory: Path) -> list[Path]:
    """Return the backups in `directory`, whichever cluster they are from, sorted by name."""
    return sorted(path for path in directory.iterdir() if _NAME.fullmatch(path.name))


def refuse_folder_of_backups(directory: Path) -> None:
    """Raise `AdminError` if `directory` holds backups and is not a node's data directory.

    This catches a user who passes a folder of backups instead of one backup. The message tells the user which backup is
    the newest. That is decided by the backups' positions in the log, since a clock can be wrong. If the backups are
    from different histories, such as different clusters, the message lists the newest backup of each history.

    `kv-admin restore` does not choose the newest backup by itself. All nodes must be restored from the same file, and a
    newer backup could appear between the restores of two nodes.
    """
    if holds_store(directory):
        return
    identities = {}
    problems = []
    for path in sorted(filter(_is_backup, directory.glob("*.db")), reverse=True):
        try:
            identities[path] = verify_backup(path, only_identity=True)
        except (UnusableBackup, OSError) as error:
            problems.append(str(error))
    newest: list[Path] = []
    for path in sorted(identities, key=lambda path: -identities[path].progress.applied_end):
        if not any(identities[later].continues(identities[path]) for later in newest):
            newest.append(path)

    hints = []
    if newest:
        which = (
            "the newest is"
            if len(newest) == 1
            else "the backups are from different clusters, or from diverged copies of one cluster. To choose, compare "
            "the cluster and revision that `kv-admin check FILE` prints for the newest backup of each:"
        )
        hints.append(f"{which} {', '.join(map(str, newest))}")
    if hints or problems:
        raise AdminError(
            "; ".join([f"{directory} is a folder of backups, so specify one of its files", *hints, *problems])
        )


def _is_backup(path: Path) -> bool:
    """Return whether a file has the name of a backup, or begins like a backup."""
    if _NAME.fullmatch(path.name):
        return True
    with suppress(OSError):
        if path.is_file():
            with path.open("rb") as file:
                return file.read(len(SNAPSHOT_MAGIC)) == SNAPSHOT_MAGIC
    return False


def prepare_backup_path(directory: Path) -> Path:
    """Delete the partial downloads of killed runs, and return the path for a new backup.

    The name has no cluster id, which is not known before the download. `add_cluster_to_name` adds it.
    """
    remove_abandoned(directory, _NAME.pattern)
    return directory / f"kvstore-{datetime.now(UTC):{_TIME}}-{secrets.token_hex(4)}.db"


def add_cluster_to_name(saved: Path) -> Path:
    """Rename the backup `saved` so that its name includes the cluster id, and return the new path.

    `saved` is a path that `prepare_backup_path` returned. A backup that records no cluster id keeps its name.
    """
    cluster_id = read_cluster_id(saved)
    if not cluster_id:
        return saved
    start, _, end = saved.name.rpartition("-")
    return saved.rename(saved.with_name(f"{start}-{cluster_id:016x}-{end}"))


def prune_backups(saved: Path, earlier: Iterable[Path], *, keep: int, warn: Callable[[str], None]) -> list[Path]:
    """Delete the oldest backups in `earlier` until `keep` backups remain, counting the new backup `saved`.

    A backup is counted or deleted only if it is intact and holds an earlier state of the same history as `saved`. So if
    a cluster is emptied or rolled back, its new backups never cause the deletion of the backups that could repair it.
    Backups are ordered by their position in the log, since a clock can be wrong.

    Args:
        earlier: The result of `list_backups` from before the download of `saved` began.

    Returns:
        The deleted paths.
    """
    newest = verify_backup(saved)
    sync_directory(saved.parent)  # the new backup must be durable before an old one is deleted
    ancestors = []
    for path in earlier:
        try:
            older = verify_backup(path)
            if newest.continues(older):
                ancestors.append((older.progress.applied_end, path))
            else:
                warn(f"{path} is from another cluster, or has writes that this cluster has lost; this run keeps it")
        except FileNotFoundError:
            continue  # another run has deleted it
        except (UnusableBackup, OSError) as error:
            warn(f"{error}; it is never deleted")

    newest_first = [path for _, path in sorted(ancestors, reverse=True)]
    expired = newest_first[keep - 1 :]  # `saved` counts towards `keep`
    for path in expired:
        path.unlink(missing_ok=True)
    return expired
