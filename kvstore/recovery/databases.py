"""Opens the acceptor log and the state database, and replaces a corrupt database if its contents can be recovered."""

import logging
import sqlite3
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from typing import Final

from kvcommon import shell

from kvstore.acceptor_log import SqliteAcceptorLog
from kvstore.acceptor_log.directory import DataDirectory, is_state_lost, set_aside, sync_directory, translate_os_errors
from kvstore.acceptor_log.errors import (
    DirectoryUnusable,
    LogRollbackDetected,
    StorageError,
    UnfinishedReset,
    UnrecoverableLog,
)
from kvstore.acceptor_log.opening import reset_log
from kvstore.paxos.types import NodeId, make_acceptor_id
from kvstore.recovery.diagnosis import (
    ONLY_COPY_ADVICE,
    UNFINISHED_SWAP,
    advise_on_read_error,
    state_has_peers,
    try_read_log_metadata,
)
from kvstore.recovery.integrity import check_pages, check_thoroughly
from kvstore.recovery.markers import CORRUPT_STATE_MARKER, LOG_ROLLBACK_MARKER, SUSPECT_STATE_MARKER
from kvstore.state.database.connection import open_state
from kvstore.state.errors import StateCorrupt, StateFailed, StateFormatError
from kvstore.state.store import Store
from kvstore.system.read_errors import ReadFailed, rule_out_read_errors
from kvstore.system.sqlite import SNAPSHOT_MAGIC
from kvstore.system.timing import StageTimers

logger = logging.getLogger(__name__)

_PROGRESS_INTERVAL_S: Final = 5.0  # the time between progress messages during a long start


def open_log(directory: Path, *, node_id: NodeId, has_peers: bool) -> SqliteAcceptorLog:
    """Open the acceptor log, resetting it if it is corrupt or was rolled back.

    A node with a reset log must join the cluster again as a new acceptor, because it has forgotten its promises and
    votes.

    Args:
        node_id: The node that must own the log.
        has_peers: Whether the command line lists other nodes. This matters only if the log's member list is unreadable.

    Raises:
        UnrecoverableLog: If the log needs a reset, but the other members are not a quorum without this node, or the
            files no longer show which node they belong to.
        StorageError: If the directory is unusable, or belongs to another node or cluster.
        DirectoryUnusable: If `kv-admin force-new-cluster` was interrupted.
    """
    with translate_os_errors(directory):
        # `kv-admin force-new-cluster` prepares its result at this path before moving it into place.
        if DataDirectory(directory).staged_new_cluster.exists():
            raise DirectoryUnusable(directory, reason=UNFINISHED_SWAP)

    marker = directory / LOG_ROLLBACK_MARKER
    try:
        with translate_os_errors(marker):
            if marker.exists():
                raise LogRollbackDetected(marker.read_text(errors="replace"))
        open_existing = partial(SqliteAcceptorLog.open, directory, node_id=node_id)
        return rule_out_read_errors(open_existing, directory / "acceptor.db")
    except ReadFailed as error:
        raise StorageError(f"{error}; {advise_on_read_error(is_log=True)}") from error
    except StorageError as error:
        if not error.is_corruption:
            raise
        _check_replaceable(directory, error, has_peers=has_peers)
        was_reset = reset_log(directory, node_id=node_id)
        if not was_reset:
            reason = "the node's identity is lost too"
            remedy = "use --join and --replace with an empty directory"
            raise UnrecoverableLog(error, reason=reason, remedy=remedy) from error
        with translate_os_errors(marker):
            marker.unlink(missing_ok=True)
        logger.error(
            "reset the acceptor log; this node will join the cluster again as its own replacement",
            extra={"reason": error, "old_file": "acceptor.db.damaged*"},
        )
    return SqliteAcceptorLog.open(directory, node_id=node_id)


def reset_log_if_removed(directory: Path, *, node_id: NodeId) -> None:
    """Reset the log if it shows that this node was removed or replaced, so that it can join again as a new acceptor.

    The state and the cluster id are kept. Because of the cluster id, the node can rejoin only the same cluster, and
    cannot create a new cluster.
    """
    data = DataDirectory(directory)
    meta = try_read_log_metadata(data.path)
    if meta is None or meta.cluster_info is None:
        return
    if make_acceptor_id(node_id, meta.cluster_info.generation) in meta.cluster_info.configuration.members:
        return
    was_reset = reset_log(directory, node_id=node_id)
    if was_reset:
        logger.warning("this node was removed or replaced; joining the cluster again with a new acceptor log")


def _check_replaceable(directory: Path, error: StorageError, *, has_peers: bool) -> None:
    """Raise `UnrecoverableLog` if the other members could never admit a replacement for this node."""
    data = DataDirectory(directory)
    meta = try_read_log_metadata(data.path)
    if meta is not None and meta.cluster_info is not None:
        configuration = meta.cluster_info.configuration
        has_peers = len(configuration.storage_ids) > 1
        # A learner that awaits promotion counts as a voter here, because it may have been promoted without this node's
        # knowledge.
        voter_count = len(configuration.voters + configuration.promoting)
        is_voter = configuration.acceptor_id_of(meta.identity.node_id) in configuration.voters
        is_needed_for_quorum = is_voter and voter_count - 1 <= voter_count // 2
        if has_peers and is_needed_for_quorum:
            reason = "there is no quorum without it"
            remedy = "run kv-admin force-new-cluster on another node"
            raise UnrecoverableLog(error, reason=reason, remedy=remedy) from error
    # The log's member list is unreadable, and the command line lists no peers. The node may have peers nevertheless:
    # the first node of a cluster that has grown is often still started with its original flags. So look at the member
    # list in the state too.
    elif not has_peers:
        has_peers = state_has_peers(data.state)

    # A node without peers must not reset its log. The exception is a reset that had already begun and was interrupted,
    # which must be finished.
    if not has_peers and not isinstance(error, UnfinishedReset):
        reason = "there is no peer to recover from"
        command = shell.join(["kv-admin", "force-new-cluster", str(directory)])
        remedy = f"keep the rest with `{command}`, or restore a backup: kv-admin restore"
        raise UnrecoverableLog(error, reason=reason, remedy=remedy) from error


def open_store(
    log: SqliteAcceptorLog, timers: StageTimers | None = None, *, after_crash: bool = False
) -> tuple[sqlite3.Connection, Store]:
    """Open the state database. If it is corrupt, replace it with an empty one for the log or a snapshot to fill.

    Args:
        log: The open acceptor log in the same data directory.
        timers: Timers that measure the store's SQLite commits.
        after_crash: Whether to check the file's pages, which is done in a second thread while the key index loads.

    Raises:
        StateFailed: If the database is corrupt or lost, and neither the log nor a peer can rebuild it. Also if the
            disk fails to read it.
        StateFormatError: If the file is a backup.
        DirectoryUnusable: If the corrupt file cannot be moved aside.
    """
    state_db = log.directory.state
    marker = state_db.with_name(CORRUPT_STATE_MARKER)
    suspect_marker = state_db.with_name(SUSPECT_STATE_MARKER)
    first_slot, _ = log.slot_range
    has_peers = log.cluster_info is None or len(log.cluster_info.configuration.storage_ids) > 1
    is_only_copy = first_slot > 0 and not has_peers
    if is_only_copy and is_state_lost(log.directory.path):
        raise StateFailed(f"{state_db} is missing or empty; {ONLY_COPY_ADVICE}")
    try:
        # A state that is marked as corrupt is checked again only if it cannot be rebuilt. The earlier fault may have
        # been in memory and not on the disk.
        needs_check = is_only_copy if marker.exists() else suspect_marker.exists()
        if needs_check:
            check_thoroughly(state_db)
            logger.info("state.db was reported as corrupt, but passes every check; using it")
            with translate_os_errors(marker):
                marker.unlink(missing_ok=True)
                suspect_marker.unlink(missing_ok=True)
        if not marker.exists():
            min_applied_end = first_slot if is_only_copy else 0
            load = partial(_load_store, state_db, timers, after_crash=after_crash, min_applied_end=min_applied_end)
            return rule_out_read_errors(load, state_db)
        corruption = StateCorrupt("it was quarantined before this start")  # that is, `mark_state_corrupt` was called
    except ReadFailed as error:
        raise StateFailed(f"{error}; {advise_on_read_error()}") from error
    except StateCorrupt as error:
        with translate_os_errors(state_db), suppress(FileNotFoundError), state_db.open("rb") as file:
            if file.read(len(SNAPSHOT_MAGIC)) == SNAPSHOT_MAGIC:
                raise StateFormatError(f"{state_db} is a backup; move it away and run kv-admin restore") from error
        corruption = error

    if is_only_copy:
        raise StateFailed(f"{corruption}; {ONLY_COPY_ADVICE}") from corruption
    old_file = set_state_aside(log.directory)
    logger.error("rebuilding state.db", extra={"reason": corruption, "old_file": old_file.name if old_file else None})
    return _load_store(state_db, timers)


def set_state_aside(directory: DataDirectory) -> Path | None:
    """Rename the state database to `state.db.damaged` or a numbered variant, and remove the corruption marker.

    The database must be closed, and the directory must be locked.

    Returns:
        The new path, or None if there was no database.
    """
    with translate_os_errors(directory.state):
        old_file = set_aside(directory.state)
        for marker in (CORRUPT_STATE_MARKER, SUSPECT_STATE_MARKER):
            (directory.path / marker).unlink(missing_ok=True)
        sync_directory(directory.path)
    return old_file


def _load_store(
    state_db: Path, timers: StageTimers | None, *, after_crash: bool = False, min_applied_end: int = 0
) -> tuple[sqlite3.Connection, Store]:
    """Open the state database and load its store. See `open_store` for `timers` and `after_crash`.

    Raises:
        StateCorrupt: If the database is corrupt, or has not applied all slots below `min_applied_end`.
    """
    with ExitStack() as on_failure:
        connection = open_state(state_db)
        on_failure.callback(connection.close)
        with ThreadPoolExecutor(1) as thread:
            check = thread.submit(check_pages, state_db) if after_crash else None
            store = Store(connection, timers=timers, on_progress=_progress_logger())
            if check is not None:
                # SQLite's check reports no progress, so log at intervals that it is still running.
                while wait([check], timeout=_PROGRESS_INTERVAL_S).not_done:
                    logger.info("checking the pages of state.db, which was not closed cleanly")
                check.result()
        # Recovery needs these rows later. Read them now, so that any corruption in them is found while `open_store` can
        # still replace the database.
        store.configurations()
        store.unlogged_records()
        if store.applied_end < min_applied_end:
            raise StateCorrupt(f"its applied index is {store.applied_end}, but the log begins at {min_applied_end}")
        on_failure.pop_all()
    return connection, store


def _progress_logger() -> Callable[[float], None]:
    """Return a progress callback for loading the store. It logs the percentage of loaded rows at intervals."""
    next_line_at = time.monotonic() + _PROGRESS_INTERVAL_S

    def log_if_due(share: float) -> None:
        nonlocal next_line_at
        if time.monotonic() >= next_line_at:
            next_line_at = time.monotonic() + _PROGRESS_INTERVAL_S
            logger.info("loading state.db", extra={"percent": int(100 * share)})

    return log_if_due
