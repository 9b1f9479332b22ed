"""Marker files, with which a running node tells its next start that a database must be replaced or must not be used."""

from pathlib import Path
from typing import Final

from kvcommon import shell

from kvstore.acceptor_log.directory import DataDirectory, sync_directory, translate_os_errors

# Marker files that make the next start replace a database.
CORRUPT_STATE_MARKER: Final = "state-corrupt"
LOG_ROLLBACK_MARKER: Final = "log-rolled-back"
# A marker file that makes the next start run every check of the state, and replace the state only if a check fails.
SUSPECT_STATE_MARKER: Final = "state-suspect"


class HistoryDiverged(Exception):
    """The node has applied different values than its cluster in some slots.

    The node must neither vote nor serve, and its files must be kept.
    """


def mark_log_rolled_back(directory: Path, reason: str) -> None:
    """Durably mark the acceptor log as an outdated copy, so that the next start resets it."""
    with translate_os_errors(directory / LOG_ROLLBACK_MARKER):
        (directory / LOG_ROLLBACK_MARKER).write_text(reason)
        sync_directory(directory)


def mark_diverged(directory: Path, finding: str) -> HistoryDiverged:
    """Durably mark a data directory as having a history that has diverged from its cluster's.

    Returns:
        The error that every later start on this directory raises.
    """
    quoted = shell.quote(str(directory))
    reason = (
        f"{finding}; this node serves nothing and keeps its files, which may hold acknowledged writes that the others "
        f"lack; stop it, save those with `kv-admin force-new-cluster {quoted} --to-backup FILE`, then run "
        f"`kv-admin rebuild --log {quoted}`"
    )
    marker = DataDirectory(directory).diverged_marker
    with translate_os_errors(marker):
        marker.write_text(reason)
        sync_directory(directory)
    return HistoryDiverged(reason)


def check_not_diverged(directory: DataDirectory) -> None:
    """Raise `HistoryDiverged` if `mark_diverged` was called for this data directory."""
    marker = directory.diverged_marker
    with translate_os_errors(marker):
        if marker.exists():
            raise HistoryDiverged(marker.read_text(errors="replace") or f"this node's history has diverged: {marker}")


def mark_state_corrupt(directory: Path, *, may_be_read_error: bool = False) -> None:
    """Durably mark the state database as corrupt, so that the next start rebuilds it.

    With `may_be_read_error`, the next start checks the database first, and keeps it if it is intact.
    """
    marker = directory / (SUSPECT_STATE_MARKER if may_be_read_error else CORRUPT_STATE_MARKER)
    with translate_os_errors(marker):
        marker.touch(mode=0o600)
        sync_directory(directory)


def is_state_marked_corrupt(directory: Path) -> bool:
    """Return whether the state in a data directory was found corrupt and has not been rebuilt since."""
    return (directory / CORRUPT_STATE_MARKER).exists()
