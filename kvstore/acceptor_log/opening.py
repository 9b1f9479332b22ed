"""Startup of the acceptor log: initialize a new one, verify an existing one, or reset a corrupt one.

A node that cannot verify its log must not vote: it may have forgotten votes. A reset gives the node an empty log with a
new storage id. The node then rejoins as a new acceptor (`kvstore.peers.bootstrap.join`).

Throughout this module, `mark` is the content of the high-water file, and `meta` is the metadata in the log's database.
Either is None if it could not be found. Verification compares the two.
"""

import os
import secrets
import sqlite3
import time
from collections.abc import Generator, Iterable
from contextlib import closing, suppress
from dataclasses import replace
from pathlib import Path
from typing import Final

from kvstore.acceptor_log import schema
from kvstore.acceptor_log.directory import DataDirectory, set_aside, sync_directory
from kvstore.acceptor_log.errors import (
    LogIntegrityError,
    MixedFiles,
    StorageError,
    UnfinishedReset,
    UnreadableLog,
    WrongNode,
)
from kvstore.acceptor_log.high_water import HighWaterFile, HighWaterMark, read_mark
from kvstore.acceptor_log.index import LogIndex
from kvstore.acceptor_log.meta import LogMetadata, read_meta, write_identity, write_replaced_log, write_truncated_prefix
from kvstore.acceptor_log.records import LogRow, TruncatedPrefix, verify_row
from kvstore.acceptor_log.schema import translate_errors
from kvstore.acceptor_log.types import STORAGE_ID_BYTES, STORAGE_ID_TIME_BYTES, Identity, ReplacedLog
from kvstore.paxos.types import NodeId
from kvstore.system.sqlite import find_page_error

_RESET_FILE: Final = "acceptor.db.reset"  # the new, empty database, until it replaces the corrupt one


# Initialization


def load_or_create(
    connection: sqlite3.Connection, data: DataDirectory, mark: HighWaterMark | None, node_id: NodeId
) -> LogMetadata:
    """Return the log's metadata, creating a node identity first if the directory is new.

    Initialization has three durable steps:

    1. This function creates the database with incarnation 0.
    2. The caller creates the high-water file.
    3. The caller raises the incarnation to 1.

    After a crash at any step, the next start can safely continue, because the node does not use its identity until the
    log is open.

    Raises:
        LogIntegrityError: If the database or the high-water file was lost.
    """
    is_new = schema.is_new(connection)
    if is_new and mark is None:
        _create_database(connection, LogMetadata.of_new_log(node_id, storage_id=_new_storage_id()))
        sync_directory(data.path)
    # If the database is empty although a high-water file exists, the real database was lost. Passing None for `meta`
    # makes `verify_files_present` report the loss.
    meta = None if is_new and mark is not None else read_meta(connection)
    return verify_files_present(meta, mark, mark_name_in_errors=data.high_water)


def _create_database(connection: sqlite3.Connection, meta: LogMetadata) -> None:
    connection.execute("BEGIN IMMEDIATE")
    schema.create(connection)
    write_identity(connection, meta.identity)
    write_truncated_prefix(connection, meta.truncated_prefix)
    if meta.replaced_log is not None:
        write_replaced_log(connection, meta.replaced_log)
    connection.execute("COMMIT")


def _new_storage_id() -> bytes:
    """Return a new storage id: the current time in milliseconds, followed by random bytes."""
    now_ms = time.time_ns() // 1_000_000
    return now_ms.to_bytes(STORAGE_ID_TIME_BYTES, "big") + secrets.token_bytes(STORAGE_ID_BYTES - STORAGE_ID_TIME_BYTES)


def create_high_water_file(data: DataDirectory, meta: LogMetadata) -> HighWaterMark:
    """Create the high-water file of an empty log and return its mark."""
    mark = LogIndex(meta.truncated_prefix).high_water_mark(meta.identity)
    HighWaterFile.create(data.high_water, mark)
    return mark


# Verification


def check_mark_belongs_to_node(data: DataDirectory, mark: HighWaterMark | None, node_id: NodeId) -> None:
    """Raise `WrongNode` or `MixedFiles`, without modifying any file, if `mark` belongs to another node."""
    if mark is not None and mark.node_id != node_id:
        meta = try_read_meta(data.acceptor_db, immutable=True)
        if meta is not None:
            check_files_belong_to_same_log(data.path, mark, meta.identity)
        raise WrongNode(data.path, stored=mark.node_id, given=node_id)


def check_files_belong_to_same_log(directory: Path, mark: HighWaterMark | None, stored: Identity) -> None:
    """Raise `MixedFiles` if the high-water file and the database differ in node id or storage id."""
    if mark is not None and _owner(mark) != _owner(stored):
        raise MixedFiles(directory, in_database=_owner(stored), in_mark=_owner(mark))


def _owner(source: Identity | HighWaterMark) -> str:
    """Return the node id and storage id of `source` as text, for comparisons and for error messages."""
    return f"node {source.node_id} (storage id {source.storage_id.hex()})"


def verify_files_present(
    meta: LogMetadata | None, mark: HighWaterMark | None, *, mark_name_in_errors: Path | str
) -> LogMetadata:
    """Return `meta`, after checking that neither the database nor the high-water file has been lost.

    Raises:
        LogIntegrityError: If `meta` is None, or if `mark` is None although the log has been opened before.
    """
    if meta is None:
        raise LogIntegrityError(
            "the database has no node identity",
            in_mark=f"node {mark.node_id}, sequence {mark.sequence}" if mark else "nothing",
            in_database="nothing",
        )
    if mark is None and meta.identity.incarnation > 0:
        raise LogIntegrityError(
            f"{mark_name_in_errors} is missing",
            in_mark="nothing",
            in_database=f"node {meta.identity.node_id}, incarnation {meta.identity.incarnation}",
        )
    return meta


def verify_identity_against_mark(stored: Identity, mark: HighWaterMark) -> None:
    """Raise `LogIntegrityError` if the database's ids differ from those in `mark`, or its incarnation is lower."""
    if stored.storage_id != mark.storage_id or stored.node_id != mark.node_id:
        raise LogIntegrityError("the identities differ", in_mark=_owner(mark), in_database=_owner(stored))
    if stored.incarnation < mark.incarnation:
        raise LogIntegrityError(
            "the database is an old copy",
            in_mark=f"incarnation {mark.incarnation}",
            in_database=f"incarnation {stored.incarnation}",
        )
    if mark.cluster_id is not None and stored.cluster_id != mark.cluster_id:
        raise LogIntegrityError(
            "the cluster ids differ",
            in_mark=f"cluster {mark.cluster_id.hex()}",
            in_database=f"cluster {stored.cluster_id.hex()}" if stored.cluster_id else "no cluster yet",
        )


def verify_log(rows: Iterable[LogRow], *, truncated_prefix: TruncatedPrefix, mark: HighWaterMark) -> LogIndex:
    """Verify every row after `truncated_prefix`, and return the index of the log.

    Rows beyond `mark` are normal, because the mark is written after the commit.

    Raises:
        LogIntegrityError: If the log does not contain everything that `mark` covers.
        StorageError: If a row fails `verify_row`.
    """
    index = LogIndex(truncated_prefix)
    hash_at_mark = truncated_prefix.chain_hash if mark.sequence == truncated_prefix.sequence else None
    for row in rows:
        verify_row(row, sequence=index.sequence, chain_hash=index.chain_hash)
        index.add(row)
        if row.sequence == mark.sequence:
            hash_at_mark = row.chain_hash

    if index.sequence < mark.sequence:
        raise LogIntegrityError(
            "records were lost", in_mark=f"sequence {mark.sequence}", in_database=f"sequence {index.sequence}"
        )
    # If the loop above did not find the record that the mark refers to, truncation has deleted that record and at least
    # one later record. That cannot happen in an intact log, because truncation never goes beyond the mark that is on
    # disk.
    if hash_at_mark is None:
        raise LogIntegrityError(
            "the log begins after the mark",
            in_mark=f"sequence {mark.sequence}",
            in_database=f"first record after {truncated_prefix.sequence}",
        )
    if hash_at_mark != mark.chain_hash:
        raise LogIntegrityError(
            f"the hash chains differ at sequence {mark.sequence}",
            in_mark=f"chain hash {mark.chain_hash.hex()}",
            in_database=f"chain hash {hash_at_mark.hex()}",
        )

    highest = index.slots.end - 1
    has_lost_votes = index.promised < mark.promised or highest < mark.highest_slot
    if has_lost_votes or truncated_prefix.first_slot < mark.first_slot:
        raise LogIntegrityError(
            "the promise or slot range is behind the mark",
            in_mark=f"promised {mark.promised}, slots {mark.first_slot} to {mark.highest_slot}",
            in_database=f"promised {index.promised}, slots {truncated_prefix.first_slot} to {highest}",
        )
    return index


def read_rows(
    connection: sqlite3.Connection, *, truncated_prefix: TruncatedPrefix, path: Path
) -> Generator[LogRow, None, None]:
    """Yield the unverified rows in order. Raise `UnreadableLog` if SQLite's own integrity check fails."""
    # Run SQLite's integrity check first, because verifying the rows would miss two kinds of corruption. If SQLite's
    # list of free pages is corrupt, the next write can destroy records. If an SQLite index is corrupt, every write of
    # the metadata fails.
    page_error = find_page_error(connection, with_indexes=True)
    if page_error is not None:
        raise UnreadableLog(path, reason=" ".join(page_error.split()), is_corruption=True)
    column_count = len(connection.execute("SELECT * FROM records LIMIT 0").description)
    if column_count != len(LogRow._fields):
        additions = schema.find_additions(connection)
        reason = additions or f"its table has {column_count} columns instead of {len(LogRow._fields)}"
        raise UnreadableLog(path, reason=reason, is_corruption=additions is None)
    query = "SELECT * FROM records WHERE sequence > ? ORDER BY sequence"
    yield from map(LogRow._make, connection.execute(query, (truncated_prefix.sequence,)))


# Reset


def reset_log(directory: Path, *, node_id: NodeId | None = None) -> bool:
    """Replace the log with an empty one that has a new storage id. `set_aside` renames and keeps the old files.

    Returns:
        True if the log was reset. False, with nothing changed, if the old files do not show which node they belong to,
        contradict each other, or belong to another node than `node_id`.

    Raises:
        StorageError: If the directory is in use or cannot be written.
    """
    data = DataDirectory(directory)
    data.lock()
    try:
        with translate_errors(data.acceptor_db):
            # If the file exists, an earlier reset was interrupted and only needs to be finished.
            if not (data.path / _RESET_FILE).exists():
                mark = _try_read_mark(data.high_water)
                old_meta = try_read_meta(data.acceptor_db)
                meta = build_reset_meta(mark, old_meta, node_id=node_id, storage_id=_new_storage_id())
                if meta is None:
                    return False
                _prepare_reset(data, meta)
            _finish_reset(data)
        return True
    finally:
        data.unlock()


def is_log_unused(directory: Path) -> bool:
    """Return whether a data directory has an intact, empty log whose node has never been a member of a cluster."""
    if not os.path.isdir(directory):
        return False
    data = DataDirectory(directory)
    mark = _try_read_mark(data.high_water)
    if mark is None or (data.path / _RESET_FILE).exists():
        return False
    if mark.cluster_id is not None or mark.sequence:
        return False
    meta = try_read_meta(data.acceptor_db)
    if meta is None or _owner(meta.identity) != _owner(mark):
        return False
    return meta.cluster_info is None and meta.replaced_log is None


def reassign_unused_log(directory: Path, *, node_id: NodeId) -> None:
    """Create a new log for `node_id` if the directory holds an unused log that has a different node id.

    Such a log is left behind if the node was first started with the wrong flags. `is_log_unused` defines *unused*.

    Raises:
        StorageError: If the directory is in use or cannot be written.
    """
    if read_node_id(directory) in (None, node_id) or not is_log_unused(directory):
        return
    data = DataDirectory(directory)
    data.lock()
    try:
        with translate_errors(data.acceptor_db):
            if is_log_unused(directory):  # check again: a node may have used the log before the lock was taken
                _prepare_reset(data, LogMetadata.of_new_log(node_id, storage_id=_new_storage_id()))
                for unused_file in (data.high_water, data.acceptor_db_wal, data.acceptor_db):
                    unused_file.unlink(missing_ok=True)
                _finish_reset(data)
    finally:
        data.unlock()


def check_no_reset_pending(data: DataDirectory) -> None:
    """Raise `UnfinishedReset` if `reset_log` was interrupted and must be called again."""
    if (data.path / _RESET_FILE).exists():
        raise UnfinishedReset


def build_reset_meta(
    mark: HighWaterMark | None, meta: LogMetadata | None, *, node_id: NodeId | None, storage_id: bytes
) -> LogMetadata | None:
    """Return the metadata for the empty log that replaces a corrupt log.

    `mark` and `meta` come from the corrupt log. The result is None if both are missing, if they contradict each other,
    or if they belong to another node than `node_id`.

    The result's `replaced_log` keeps what the node needs from the old log to rejoin. `replaced_log.was_member` says
    whether the node had finished bootstrapping or joining a cluster.
    """
    identity = None if meta is None else meta.identity
    sources = [source for source in (mark, identity) if source is not None]
    if not sources:
        return None
    node_id = node_id or sources[0].node_id
    old_storage_id = sources[0].storage_id
    if any((source.node_id, source.storage_id) != (node_id, old_storage_id) for source in sources):
        return None

    cluster = None if meta is None else meta.cluster_info
    earlier_log = None if meta is None else meta.replaced_log
    if earlier_log is not None and earlier_log.was_member and cluster is None:
        # The log that is being replaced is itself the result of a reset, and the node has not finished rejoining since
        # that reset. The cluster may have the storage id of any of the node's earlier logs on record, so keep all these
        # ids.
        replaced_log = replace(earlier_log, storage_ids=(*earlier_log.storage_ids, old_storage_id))
    else:
        cluster_id = max(source.cluster_id or b"" for source in sources)  # empty only if neither file has a cluster id
        replaced_log = ReplacedLog(
            storage_ids=(old_storage_id,),
            cluster_id=cluster_id,
            addresses=() if cluster is None else tuple(cluster.configuration.addresses.values()),
            was_member=bool(cluster_id),
        )
    return replace(LogMetadata.of_new_log(node_id, storage_id=storage_id), replaced_log=replaced_log)


def _prepare_reset(data: DataDirectory, meta: LogMetadata) -> None:
    """Atomically create the new, empty database beside the old database.

    Once the new database exists, the node refuses to open the old database (see `check_no_reset_pending`).
    """
    new = schema.clear_scratch_file(data.acceptor_db)
    with closing(schema.connect(new)) as connection:
        _create_database(connection, meta)
    new.rename(data.path / _RESET_FILE)
    sync_directory(data.path)


def _finish_reset(data: DataDirectory) -> None:
    """Move the new database into place. Its high-water file is created later, when the log is opened."""
    set_aside(data.high_water)  # keep the old mark too, because tools need it to verify the old log
    set_aside(data.acceptor_db)
    (data.path / _RESET_FILE).rename(data.acceptor_db)
    sync_directory(data.path)


def read_node_id(directory: Path) -> NodeId | None:
    """Return the id of the node that owns `directory`, or None if the directory is new or unreadable."""
    if not os.path.isdir(directory):
        return None
    data = DataDirectory(directory)
    mark = _try_read_mark(data.high_water)
    if mark is not None:
        return mark.node_id
    meta = try_read_meta(data.acceptor_db) or try_read_meta(data.path / _RESET_FILE, immutable=True)
    return None if meta is None else meta.identity.node_id


def _try_read_mark(path: Path) -> HighWaterMark | None:
    with suppress(StorageError):
        return read_mark(path)
    return None


def try_read_meta(database: Path, *, immutable: bool = False) -> LogMetadata | None:
    """Return the metadata of `database`, or None if it is unreadable.

    With `immutable`, SQLite creates no files, takes no lock and ignores the WAL.
    """
    if not database.exists():
        return None
    options = "immutable=1" if immutable else "mode=ro"
    try:
        with closing(sqlite3.connect(f"{database.absolute().as_uri()}?{options}", uri=True)) as connection:
            return read_meta(connection)
    except (sqlite3.Error, StorageError, ValueError, KeyError):
        return None
