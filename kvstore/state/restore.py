"""Conversion of a backup into the initial state of a new cluster.

Keys, leases, users, roles and quotas are kept. Members, retry sessions, auth tokens and alarms are dropped. The new
cluster's log replicates only the changes after the backup, so all nodes must restore the same backup. To check this,
the nodes compare a description of the backup (`origin`) at cluster bootstrap, when they first connect.

Clients may have seen revisions that the backup lacks, and the new cluster must not use those revision numbers again. By
default it therefore *bumps* its revision (skips ahead) and marks its history compacted.

A bump by a fixed amount would repeat revisions if one backup were restored twice. Instead, the first revision is
derived from the time of cluster bootstrap: it is 100,000 times the seconds since the start of 2026. No cluster sustains
100,000 revisions per second, so all earlier clusters have lower revisions. Until 2057 such a revision has at most 14
digits, so even the JSON library lua-cjson, which prints no more than 14 digits, prints it exactly.

Nodes are restored separately, and agree on the time of bootstrap only when they first connect. The default bump
therefore happens at the first start, in `bump_revision_after_restore`.
"""

import sqlite3

from kvstore.state.auth.access_control import AUTH_TOKEN_ROWS_GLOB
from kvstore.state.database.schema import (
    BUMP_PENDING_ROW,
    RESTORED_FROM_ROW,
    clear_installed_snapshot_mark,
    read_progress,
    write_progress,
)
from kvstore.state.database.tables import META, RESPONSES, read_meta_value
from kvstore.state.leases import restart_leases
from kvstore.state.members import MEMBER_SET_ROW
from kvstore.state.retry_sessions import SESSION_TOKEN_ROW_PREFIX, TRANSIENT_ROW_PREFIX
from kvstore.state.slots.unlogged import UNLOGGED_ROWS_GLOB
from kvstore.state.store import Store

_EPOCH_ROW = "revision_epoch_ms"  # the row of the `meta` table that holds the time from which revisions are counted

_EPOCH_MS = 1_767_225_600_000  # 2026-01-01 00:00 UTC
_REVISIONS_PER_MS = 100
_UNIX_TIME_MIN_US = 10**15
"""A revision of at least this value is assumed to be a Unix time in microseconds, imported from another system.

For such a backup, the new cluster's first revision is the time of cluster bootstrap in microseconds, provided that this
is higher than the backup's revision.
"""
_FALLBACK_BUMP = 1_000_000_000
"""The least amount by which a restore raises the revision if the revision cannot be derived from the time.

The time cannot be used if the backup's revision is already higher than the revision that the time would give. The
amount of one billion is from etcd's documentation.
"""
_CLUSTER_TABLES = ("members", "configurations", "retry_sessions", RESPONSES.name, "alarms")


def prepare_for_restore(connection: sqlite3.Connection, *, origin: str, bump_revision_at_start: bool) -> None:
    """Turn a copy of a backup into the initial state of a new cluster, in one transaction.

    Args:
        connection: The copy, already validated by a `Store`.
        origin: Description of the backup and the restore options, which must be equal on all nodes.
        bump_revision_at_start: Whether `bump_revision_after_restore` is to bump the revision.
    """
    connection.execute("BEGIN IMMEDIATE")
    for table in _CLUSTER_TABLES:
        connection.execute(f"DELETE FROM {table}")  # noqa: S608  the table names are constants
    # The `meta` table holds named values. Delete those that belong to the old cluster or to an earlier restore.
    session_patterns = (f"{SESSION_TOKEN_ROW_PREFIX}*", f"{TRANSIENT_ROW_PREFIX}*")
    for pattern in (*session_patterns, AUTH_TOKEN_ROWS_GLOB, MEMBER_SET_ROW, UNLOGGED_ROWS_GLOB, BUMP_PENDING_ROW):
        connection.execute("DELETE FROM meta WHERE name GLOB ?", (pattern,))

    progress = read_progress(connection)
    # Make the new log start at slot 1 or later. If the log began at slot 0, a node with an empty state could catch up
    # by replaying the log instead of fetching a snapshot. That node would miss the restore's jump to a higher revision,
    # which is not in the log.
    applied_end = max(progress.applied_end, 1)
    write_progress(connection, progress._replace(applied_end=applied_end))
    # Give all leases their full TTL, because their holders may have renewed them after the backup.
    restart_leases(connection, clock_ms=progress.clock_ms)

    if bump_revision_at_start:
        META.write(connection, [(BUMP_PENDING_ROW, str(applied_end)), (_EPOCH_ROW, str(_EPOCH_MS))])
    clear_installed_snapshot_mark(connection)  # forget whether the old node got its state from a peer's snapshot
    META.write(connection, [(RESTORED_FROM_ROW, origin)])
    connection.execute("COMMIT")


def bump_revision_after_restore(connection: sqlite3.Connection, store: Store, *, bootstrap_time_ms: int) -> None:
    """Bump the revision if a restore has postponed the bump until the first start. Otherwise do nothing.

    The change is atomic and depends only on the arguments, so a node that crashes repeats it with the same result.

    Args:
        connection: The connection of `store`.
        store: The state, before the node applies or serves anything.
        bootstrap_time_ms: Unix time of cluster bootstrap, equal on all nodes.
    """
    # Bump only if a restore requested it and no slot has been applied since.
    if read_meta_value(connection, BUMP_PENDING_ROW) != str(store.applied_end):
        return

    epoch_ms = int(read_meta_value(connection, _EPOCH_ROW))
    clock_revision = (bootstrap_time_ms - epoch_ms) * _REVISIONS_PER_MS
    bootstrap_time_us = bootstrap_time_ms * 1000
    if store.revision < clock_revision:
        revision = clock_revision
    elif _UNIX_TIME_MIN_US <= store.revision < bootstrap_time_us:
        revision = bootstrap_time_us
    else:
        revision = store.revision + max(clock_revision, _FALLBACK_BUMP)
    store.bump_revision_to(revision)


def describe_restored_backup(connection: sqlite3.Connection) -> str:
    """Return the description of the backup that the cluster was restored from, or "" if there was none."""
    return read_meta_value(connection, RESTORED_FROM_ROW)
