"""A directory of scheduled backups, named by their time in UTC. Files with other names are never touched."""

from datetime import UTC, datetime
from pathlib import Path
from typing import Final

from kvstore.storage.directory import sync_directory

_PATTERN: Final = f"kvstore-{'[0-9]' * 8}T{'[0-9]' * 6}Z.db"


def prepare_backup_path(directory: Path) -> Path:
    """Delete the partial downloads of killed runs, and return the path for a new backup."""
    for partial in directory.glob(f"{_PATTERN}.part"):
        partial.unlink()
    return directory / f"kvstore-{datetime.now(UTC):%Y%m%dT%H%M%SZ}.db"


def prune_backups(saved: Path, *, keep: int) -> list[Path]:
    """Delete the oldest backups beside `saved` until `keep` remain.

    `saved` itself always remains, even if its name is not the newest because the system clock was set back.
    """
    sync_directory(saved.parent)  # the new backup must be durable before an old one is deleted
    expired = sorted(set(saved.parent.glob(_PATTERN)) - {saved}, reverse=True)[keep - 1 :]
    for path in expired:
        path.unlink()
    return expired
