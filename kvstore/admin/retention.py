"""Names and prunes the backups in a directory, for `kv-admin backup --keep`.

A backup is named by its time in UTC, as in `kvstore-20250131T120000Z.db`. Files with other names are never touched.
"""

from collections.abc import Callable
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

from kvstore.acceptor_log.directory import sync_directory
from kvstore.admin.errors import UnusableBackup
from kvstore.admin.restore import verify_backup

_PATTERN: Final = f"kvstore-{'[0-9]' * 8}T{'[0-9]' * 6}Z.db"


def prepare_backup_path(directory: Path) -> Path:
    """Delete the partial downloads of killed runs, and return the path for a new backup."""
    for partial in directory.glob(f"{_PATTERN}.part"):
        partial.unlink()
    return directory / f"kvstore-{datetime.now(UTC):%Y%m%dT%H%M%SZ}.db"


def prune_backups(saved: Path, *, keep: int, warn: Callable[[str], None]) -> list[Path]:
    """Delete the oldest backups beside the new backup `saved` until `keep` remain. Return the deleted paths.

    Only intact backups of earlier states in the history of `saved` are counted or deleted. A cluster that was emptied
    or rolled back therefore never displaces the backups that could repair it. Backups are ordered by their position in
    the log, since a clock can be wrong.
    """
    sync_directory(saved.parent)  # the new backup must be durable before an old one is deleted
    newest = verify_backup(saved)
    ancestors = []
    for path in sorted(set(saved.parent.glob(_PATTERN)) - {saved}):
        try:
            older = verify_backup(path)
            if newest.continues(older):
                ancestors.append((older.progress.applied_end, path))
            else:
                warn(f"{path} is from another cluster, or from a history that this one has lost; it is never deleted")
        except (UnusableBackup, OSError) as error:
            warn(f"{error}; it is never deleted")

    newest_first = [path for _, path in sorted(ancestors, reverse=True)]
    expired = newest_first[keep - 1 :]  # `saved` counts towards `keep`
    for path in expired:
        path.unlink()
    return expired
