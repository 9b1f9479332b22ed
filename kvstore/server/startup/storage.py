"""Step 1 of `Server.start`: opens a node's two databases, the acceptor log and the state, and later closes them.

The checks and repairs are in `kvstore.recovery`, which the simulator uses too. A clean stop leaves a *shutdown marker*
in the data directory. Without that marker, the next start must verify the state.
"""

import logging
import sqlite3
import time
from collections.abc import AsyncIterator
from contextlib import ExitStack, asynccontextmanager, closing, suppress
from dataclasses import dataclass

from kvstore.acceptor_log import SqliteAcceptorLog
from kvstore.acceptor_log.directory import (
    DATA_FILES,
    RESTORE_MARKER,
    DataDirectory,
    holds_log,
    is_state_lost,
    translate_os_errors,
)
from kvstore.acceptor_log.errors import DirectoryUnusable
from kvstore.acceptor_log.opening import reassign_unused_log
from kvstore.acceptor_log.space import DiskSpace
from kvstore.peers.bootstrap.join import must_rejoin
from kvstore.peers.snapshot.files import DiskSnapshotFiles
from kvstore.recovery.databases import open_log, open_store, reset_log_if_removed
from kvstore.recovery.diagnosis import describe_missing_data
from kvstore.recovery.integrity import consume_shutdown_marker, mark_clean_shutdown, verify_state
from kvstore.recovery.markers import check_not_diverged
from kvstore.recovery.versions import refuse_outdated_data
from kvstore.server.background.disk_space import wait_for_space
from kvstore.server.config.server_config import ServerConfig
from kvstore.server.startup.empty_directory import wait_for_data_or_init
from kvstore.server.startup.refusals import refusal_to_start_empty
from kvstore.server.supervisor import Supervisor
from kvstore.server.tls import NodeTls
from kvstore.state.store import Store
from kvstore.system.timing import StageTimers

logger = logging.getLogger(__name__)


@dataclass(slots=True)
class Storage:
    """A locked data directory with its open databases.

    Attributes:
        log: The acceptor log, which has been verified.
        store: The state.
        connection: The SQLite connection that `store` was opened with. Installing a snapshot makes it obsolete.
        is_verified: Whether the state was closed cleanly, or has been checked for corruption since.
        are_pages_checked: Whether the SQLite pages of the state have been checked during this start, or have all been
            newly written from a snapshot.
    """

    log: SqliteAcceptorLog
    store: Store
    connection: sqlite3.Connection
    snapshot_files: DiskSnapshotFiles
    disk_space: DiskSpace
    is_verified: bool
    are_pages_checked: bool

    async def verify(self) -> None:
        """Check the tables that were not read when the store was opened, or raise `StateCorrupt`.

        A corrupt page can hide rows without any read failing, so the tables must be checked before use.
        """
        logger.info("verifying state.db, which was not closed cleanly or has been modified since")
        # Skip the history table. Its keys and headers were checked when the store was opened, and its values are
        # checked when they are read.
        await verify_state(self.log.directory.state, with_history=False)
        self.is_verified = True
        logger.info("verified state.db")


@asynccontextmanager
async def open_storage(
    config: ServerConfig, disk_space: DiskSpace, tls: NodeTls, supervisor: Supervisor
) -> AsyncIterator[Storage]:
    """Open the data directory for the duration of the block, creating the directory if necessary.

    With `--require-init`, first wait while the directory is empty. If the disk is full, wait for free space. `tls` is
    needed only during those waits.

    Raises:
        ClusterMismatch: If the directory is empty, but should not be.
        HistoryDiverged: If an earlier run found that the node's timeline is not the cluster's.
        StorageError: If the directory or the acceptor log cannot be opened, or the directory has lost its data.
        StateUnusable: If the state database cannot be opened.
    """
    await wait_for_data_or_init(config, tls)
    refuse_outdated_data(config.data_dir)
    # If the directory has no databases but shows traces of earlier data, refuse it before creating any file in it. The
    # traces may come from an interrupted `kv-admin restore`, and new files would keep the operator from running the
    # restore again.
    with translate_os_errors(config.data_dir):
        if not holds_log(config.data_dir) and is_state_lost(config.data_dir):
            _check_is_new_store(config)
    if config.needs_data and not any((config.data_dir / name).exists() for name in DATA_FILES):
        raise refusal_to_start_empty(config)
    await wait_for_space(disk_space, config, tls)

    log = _open_log(config)
    with ExitStack() as on_failure:
        on_failure.callback(log.abandon)  # close the log without writing, because the disk may be full
        is_verified = consume_shutdown_marker(log.directory.state)
        files = DiskSnapshotFiles(log.directory.state, lambda: disk_space.available_bytes)
        timers = StageTimers(time.perf_counter, slow_apply_s=config.slow_apply_s)
        connection, store = open_store(log, timers, after_crash=not is_verified)
        on_failure.pop_all()

    storage = Storage(log, store, connection, files, disk_space, is_verified, are_pages_checked=not is_verified)
    try:
        with closing(store):
            # Check again that the node is not about to found an empty cluster in place of lost data. Unlike the check
            # before the log was opened, this one runs with the directory locked. It also catches a damaged state, which
            # `open_store` has replaced with an empty one.
            if log.cluster_info is None and not must_rejoin(log) and not store.applied_end:
                _check_is_new_store(config)
            yield storage
    finally:
        _close_log(storage, supervisor)


def _check_is_new_store(config: ServerConfig) -> None:
    """Raise `DirectoryUnusable` if the node would found an empty cluster in a directory with traces of old data."""
    # A node with --auto-join and other peers need not be refused, because it can get the data back by joining their
    # cluster. `must_join` keeps such a node from founding a cluster.
    may_join = config.auto_join and len(config.peers) > 1 and not (config.data_dir / RESTORE_MARKER).exists()
    if config.may_bootstrap and not may_join and (reason := describe_missing_data(config.data_dir)) is not None:
        raise DirectoryUnusable(config.data_dir, reason=reason)


def _open_log(config: ServerConfig) -> SqliteAcceptorLog:
    """Open the acceptor log. In two cases, the existing log is discarded first.

    - With `--auto-join`, the log is reset if the node was removed or replaced.
    - If the node may create a new cluster, the log is replaced if it is unused and was made for another node id.
    """
    check_not_diverged(DataDirectory(config.data_dir))  # this also creates the directory
    if config.auto_join:  # With this flag, a node that was removed or replaced joins its cluster again.
        reset_log_if_removed(config.data_dir, node_id=config.node_id)
    if config.may_bootstrap:
        reassign_unused_log(config.data_dir, node_id=config.node_id)
    # A node that may not found a cluster must join an existing cluster, so it has peers even if its flags list none.
    has_peers = len(config.peers) > 1 or not config.may_bootstrap
    return open_log(config.data_dir, node_id=config.node_id, has_peers=has_peers)


def _close_log(storage: Storage, supervisor: Supervisor) -> None:
    """Close the log, which unlocks the directory. The state must be closed already."""
    log = storage.log
    if supervisor.is_crashing:
        log.abandon()
        return
    if storage.is_verified and supervisor.is_state_trusted:
        with suppress(OSError):  # without the marker, the next start verifies the state
            mark_clean_shutdown(log.directory.state)
    stats = log.stats()
    log.close()
    logger.info("stopped", extra={"commits": stats.commits, "log_records": stats.records})
