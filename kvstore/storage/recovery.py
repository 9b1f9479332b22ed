"""Startup of the acceptor log: initialize a new one, verify an existing one, or reset a corrupt one.

A node that cannot verify its log must not vote (the Log integrity invariant). A reset gives it an empty log with the
same identity, marked as recovering; `kvstore.paxos.acceptor_recovery` then makes it a voter again.
"""

import secrets
import sqlite3
import time
from collections.abc import Generator, Iterable
from contextlib import closing, suppress
from pathlib import Path
from typing import Final

from kvstore.paxos.types import NodeId
from kvstore.storage import schema
from kvstore.storage.directory import DataDirectory, sync_directory
from kvstore.storage.errors import LogIntegrityError, MixedFiles, StorageError, UnreadableLog, WrongNode
from kvstore.storage.high_water import HighWaterFile, HighWaterMark, read_mark
from kvstore.storage.index import LogIndex
from kvstore.storage.interface import STORAGE_ID_BYTES, STORAGE_ID_TIME_BYTES, Identity
from kvstore.storage.meta import Meta, read_meta, write_anchor, write_cluster_info, write_identity, write_peer_sequences
from kvstore.storage.records import Anchor, Row, initial_anchor, verify_row
from kvstore.storage.schema import translate_errors

RESET_SEQUENCE_GAP: Final = 1 << 30  # a sequence jump of this size indicates a log reset
_RESET_INCARNATION_GAP: Final = 1 << 16
_RECORDS_PER_S: Final = 1_000_000_000  # above any real append rate
_EPOCH_S: Final = 1_577_836_800  # 2020-01-01; incarnations have 31 bits, which lasts until 2088


# Initialization


def load_or_create(
    connection: sqlite3.Connection, data: DataDirectory, mark: HighWaterMark | None, node_id: NodeId
) -> Meta:
    """Return the log's metadata, creating a node identity first if the directory is new.

    Initialization has three durable steps: the database with incarnation 0 (here), the high-water file, and incarnation
    1. It can resume after a crash at any step, because the identity is not used until the log is open.

    Raises:
        LogIntegrityError: If the database or the high-water file was lost.
    """
    is_new = schema.is_new(connection)
    if is_new and mark is None:
        identity = Identity(node_id=node_id, storage_id=_new_storage_id(), incarnation=0)
        connection.execute("BEGIN IMMEDIATE")
        schema.migrate(connection)
        write_identity(connection, identity)
        write_anchor(connection, initial_anchor(node_id=node_id, storage_id=identity.storage_id))
        connection.execute("COMMIT")
        sync_directory(data.path)
    meta = None if is_new and mark is not None else read_meta(connection)
    return verify_files_present(meta, mark, high_water=data.high_water)


def _new_storage_id() -> bytes:
    now_ms = time.time_ns() // 1_000_000
    return now_ms.to_bytes(STORAGE_ID_TIME_BYTES, "big") + secrets.token_bytes(STORAGE_ID_BYTES - STORAGE_ID_TIME_BYTES)


def create_high_water_file(data: DataDirectory, meta: Meta) -> HighWaterMark:
    """Create the high-water file of an empty log and return its mark."""
    mark = LogIndex(meta.anchor).high_water_mark(meta.identity)
    HighWaterFile.create(data.high_water, mark)
    return mark


# Verification


def check_owner(data: DataDirectory, mark: HighWaterMark | None, node_id: NodeId) -> None:
    """Raise `WrongNode` or `MixedFiles`, without modifying any file, if `mark` belongs to another node."""
    if mark is not None and mark.node_id != node_id:
        meta = try_read_meta(data.database, immutable=True)
        if meta is not None:
            check_same_owner(data.path, mark, meta.identity)
        raise WrongNode(data.path, stored=mark.node_id, given=node_id)


def check_same_owner(directory: Path, mark: HighWaterMark | None, stored: Identity) -> None:
    """Raise `MixedFiles` if the high-water file and the database have different owners."""
    if mark is not None and _owner(mark) != _owner(stored):
        raise MixedFiles(directory, in_database=_owner(stored), in_file=_owner(mark))


def _owner(source: Identity | HighWaterMark) -> str:
    return f"node {source.node_id} (storage id {source.storage_id.hex()})"


def verify_files_present(meta: Meta | None, mark: HighWaterMark | None, *, high_water: Path | str) -> Meta:
    """Return `meta`. Raise `LogIntegrityError` if it is missing, or if an initialized log has no mark."""
    if meta is None:
        raise LogIntegrityError(
            "the database has no node identity",
            in_file=f"node {mark.node_id}, sequence {mark.sequence}" if mark else "nothing",
            in_database="nothing",
        )
    if mark is None and meta.identity.incarnation > 0:
        raise LogIntegrityError(
            f"{high_water} is missing",
            in_file="nothing",
            in_database=f"node {meta.identity.node_id}, incarnation {meta.identity.incarnation}",
        )
    return meta


def verify_identity(stored: Identity, mark: HighWaterMark) -> None:
    """Raise `LogIntegrityError` if the database has another identity or an older incarnation than `mark`."""
    if stored.storage_id != mark.storage_id or stored.node_id != mark.node_id:
        raise LogIntegrityError("the identities differ", in_file=_owner(mark), in_database=_owner(stored))
    if stored.incarnation < mark.incarnation:
        raise LogIntegrityError(
            "the database is an old copy",
            in_file=f"incarnation {mark.incarnation}",
            in_database=f"incarnation {stored.incarnation}",
        )
    if mark.cluster_id is not None and stored.cluster_id != mark.cluster_id:
        raise LogIntegrityError(
            "the cluster ids differ",
            in_file=f"cluster {mark.cluster_id.hex()}",
            in_database=f"cluster {stored.cluster_id.hex()}" if stored.cluster_id else "no cluster yet",
        )


def verify_log(rows: Iterable[Row], *, anchor: Anchor, mark: HighWaterMark) -> LogIndex:
    """Verify every row after `anchor` and return the log's index.

    Rows beyond `mark` are normal, because the mark is written after the commit.

    Raises:
        LogIntegrityError: If the log does not contain everything that `mark` covers.
        StorageError: If a row fails `verify_row`.
    """
    index = LogIndex(anchor)
    chain_at_mark = anchor.chain if mark.sequence == anchor.sequence else None
    for row in rows:
        verify_row(row, sequence=index.sequence, chain=index.chain)
        index.add(row)
        if row.sequence == mark.sequence:
            chain_at_mark = row.chain
    if index.sequence < mark.sequence:
        raise LogIntegrityError(
            "records were lost", in_file=f"sequence {mark.sequence}", in_database=f"sequence {index.sequence}"
        )
    if chain_at_mark is None:  # Truncation never passes the durable mark.
        raise LogIntegrityError(
            "the log begins after the mark",
            in_file=f"sequence {mark.sequence}",
            in_database=f"first record after {anchor.sequence}",
        )
    if chain_at_mark != mark.chain:
        raise LogIntegrityError(
            f"the hash chains differ at sequence {mark.sequence}",
            in_file=f"chain hash {mark.chain.hex()}",
            in_database=f"chain hash {chain_at_mark.hex()}",
        )
    highest = index.slots.end - 1
    if index.promised < mark.promised or highest < mark.highest_accepted or anchor.first_slot < mark.first_slot:
        raise LogIntegrityError(
            "the promise or slot range is behind the mark",
            in_file=f"promised {mark.promised}, slots {mark.first_slot} to {mark.highest_accepted}",
            in_database=f"promised {index.promised}, slots {anchor.first_slot} to {highest}",
        )
    return index


def read_rows(connection: sqlite3.Connection, *, anchor: Anchor, path: Path) -> Generator[Row, None, None]:
    """Yield the unverified rows after `anchor`. Raise `UnreadableLog` if SQLite's own integrity check fails."""
    # A corrupt freelist goes unnoticed by reads but destroys records on the next write.
    result = connection.execute("PRAGMA quick_check(1)").fetchone()[0]
    if result != "ok":
        raise UnreadableLog(path, reason=" ".join(str(result).split()), is_corruption=True)
    query = (
        "SELECT sequence, kind, slot, round, node, value, checksum, chain FROM records "
        "WHERE sequence > ? ORDER BY sequence"
    )
    yield from map(Row._make, connection.execute(query, (anchor.sequence,)))


# Reset


def reset_log(directory: Path, *, node_id: NodeId | None = None) -> bool:
    """Replace the log with an empty, recovering one. The old database is kept as `acceptor.db.damaged`.

    Returns:
        False, with nothing changed, if the remaining files do not identify a node or contradict `node_id`.

    Raises:
        StorageError: If the directory is in use or cannot be written.
    """
    data = DataDirectory(directory)
    data.lock()
    try:
        now_s = int(time.time()) - _EPOCH_S
        mark, old_meta = _try_read_mark(data.high_water), try_read_meta(data.database)
        meta = build_reset_meta(mark, old_meta, node_id=node_id, now_s=now_s)
        if meta is not None:
            with translate_errors(data.database):
                _replace_files(data, meta)
        return meta is not None
    finally:
        data.unlock()


def build_reset_meta(
    mark: HighWaterMark | None, meta: Meta | None, *, node_id: NodeId | None, now_s: int
) -> Meta | None:
    """Return the metadata of a reset log, or None if the old `mark` and `meta` do not identify this node.

    The new sequence and incarnation derive from the wall clock `now_s`, far above the old ones (assuming less than one
    restart per second on average). Peers therefore accept the new log and reject the old one if it is ever restored,
    and resetting that restored copy again reuses no numbers.
    """
    sources = [source for source in (mark, None if meta is None else meta.identity) if source is not None]
    if not sources:
        return None
    node_id = node_id or sources[0].node_id
    if any((source.node_id, source.storage_id) != (node_id, sources[0].storage_id) for source in sources):
        return None
    cluster_info = None if meta is None else meta.cluster_info
    sequence = max(0 if mark is None else mark.sequence, 0 if meta is None else meta.anchor.sequence)
    incarnation = max(source.incarnation for source in sources)
    return Meta(
        identity=Identity(
            node_id=node_id,
            storage_id=sources[0].storage_id,
            incarnation=_advance_counter(incarnation, now=now_s, gap=_RESET_INCARNATION_GAP),
            cluster_id=None if cluster_info is None else cluster_info.cluster_id,
        ),
        anchor=initial_anchor(
            node_id=node_id,
            storage_id=sources[0].storage_id,
            reset_sequence=_advance_counter(sequence, now=now_s * _RECORDS_PER_S, gap=RESET_SEQUENCE_GAP),
        ),
        cluster_info=cluster_info,
        peer_sequences={} if meta is None else meta.peer_sequences,
    )


def _advance_counter(number: int, *, now: int, gap: int) -> int:
    """Return the clock-derived value `now`, or skip ahead by `gap` if the clock has gone backwards."""
    return now if now > number else number + gap


def _replace_files(data: DataDirectory, meta: Meta) -> None:
    """Replace the high-water file first and the database last.

    If this is interrupted, one file still identifies the node and verification fails, so the reset is repeated.
    """
    new = data.database.with_name(f"{data.database.name}.new")
    for leftover in data.path.glob(f"{new.name}*"):
        leftover.unlink()
    with closing(schema.connect(new)) as connection:
        connection.execute("BEGIN IMMEDIATE")
        schema.migrate(connection)
        write_identity(connection, meta.identity)
        write_anchor(connection, meta.anchor)
        if meta.cluster_info is not None:
            write_cluster_info(connection, meta.cluster_info)
        if meta.peer_sequences:
            write_peer_sequences(connection, meta.peer_sequences)
        connection.execute("COMMIT")
    create_high_water_file(data, meta)
    for suffix in ("-wal", ""):
        old = data.database.with_name(data.database.name + suffix)
        if old.exists():
            old.rename(data.database.with_name(f"{data.database.name}.damaged{suffix}"))
    new.rename(data.database)
    sync_directory(data.path)


def _try_read_mark(path: Path) -> HighWaterMark | None:
    with suppress(StorageError):
        return read_mark(path)
    return None


def try_read_meta(database: Path, *, immutable: bool = False) -> Meta | None:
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
