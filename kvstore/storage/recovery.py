"""Proving at start that the log is whole (L11): every record, the chain through them, and the witness beside them.

What is proved are rows and a mark, wherever they lie: in the files of a directory, or on the disk of a simulator.

Beginning a log anew where the old one cannot be vouched for any more (L11): the same node, without a past.

The new log says of itself that it is amnesiac: who has it does not vote before all others have told it what it may have
promised and voted (``kvstore.paxos.acceptor_recovery``). Who the node is comes from whatever is still readable, the
high-water
file or the database; where neither is, nobody can say.

The new log's sequences and incarnations begin with the time of day, far beyond those of the old one. So whatever peers
remember of the old one, they hear the new one, and never again the old one, should somebody put it back. And should it
be put back again, and the log begun anew once more, no number is used twice: time is what no copy takes back.

The old files are kept as ``acceptor.db.damaged``. A crash on the way, or a disk that fails, leaves files that do not
belong together: then it is done again.

How a node's log comes into the world, and whose it is.

A birth is where neither database nor high-water file knows of anybody (L11). It comes in three durable steps: the
database with incarnation 0, the high-water file, incarnation 1. A crash between them leaves a birth to be finished:
nothing was said in this identity's name before the log was open.
"""

import secrets
import sqlite3
import time
from collections.abc import Iterable, Iterator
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

__all__ = [
    "RESET_SEQUENCE_GAP",
    "build_reset_meta",
    "check_owner",
    "check_same_owner",
    "create_high_water_file",
    "load_or_create",
    "read_rows",
    "reset_log",
    "try_read_meta",
    "verify_files_present",
    "verify_identity",
    "verify_log",
]


def verify_files_present(meta: Meta | None, mark: HighWaterMark | None, *, high_water: Path | str) -> Meta:
    """That neither the database nor its ``witness`` was lost. Raises Amnesia.

    Where a birth was cut short, the witness is still to come.
    """
    if meta is None:
        raise LogIntegrityError(
            "the database knows no node",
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
    """That file and database belong together and the database is not the older of the two. Raises Amnesia."""
    if stored.storage_id != mark.storage_id or stored.node_id != mark.node_id:
        raise LogIntegrityError(
            "the two are of different births",
            in_file=f"node {mark.node_id}, birth {mark.storage_id.hex()}",
            in_database=f"node {stored.node_id}, birth {stored.storage_id.hex()}",
        )
    if stored.incarnation < mark.incarnation:
        raise LogIntegrityError(
            "the database is an older one",
            in_file=f"incarnation {mark.incarnation}",
            in_database=f"incarnation {stored.incarnation}",
        )
    if mark.cluster_id is not None and stored.cluster_id != mark.cluster_id:
        raise LogIntegrityError(
            "the two are of different clusters",
            in_file=f"cluster {mark.cluster_id.hex()}",
            in_database=f"cluster {stored.cluster_id.hex()}" if stored.cluster_id else "no cluster yet",
        )


def verify_log(rows: Iterable[Row], *, anchor: Anchor, mark: HighWaterMark) -> LogIndex:
    """What is in the log, once each row behind ``anchor`` is verified and all that the witness saw durable is there.

    A tail beyond the mark is normal: the witness hears of a commit when it is over. Raises Amnesia, and what
    ``verify_link`` raises.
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
    if chain_at_mark is None:  # a cut leaves what the witness may still speak of
        raise LogIntegrityError(
            "the log begins after the mark",
            in_file=f"sequence {mark.sequence}",
            in_database=f"first record after {anchor.sequence}",
        )
    if chain_at_mark != mark.chain:
        raise LogIntegrityError(
            f"the records up to {mark.sequence} are not those that were written",
            in_file=f"chain hash {mark.chain.hex()}",
            in_database=f"chain hash {chain_at_mark.hex()}",
        )
    highest = index.slots.end - 1
    if index.promised < mark.promised or highest < mark.highest_accepted or anchor.first_slot < mark.first_slot:
        raise LogIntegrityError(
            "the log holds less than was promised",
            in_file=f"promised {mark.promised}, slots {mark.first_slot} to {mark.highest_accepted}",
            in_database=f"promised {index.promised}, slots {anchor.first_slot} to {highest}",
        )
    return index


def read_rows(connection: sqlite3.Connection, *, anchor: Anchor, path: Path) -> Iterator[Row]:
    """The rows of the database at ``path``, not verified yet. Raises UnreadableLog."""
    # A damaged list of free pages passes every read, and destroys records at the next write.
    result = connection.execute("PRAGMA quick_check(1)").fetchone()[0]
    if result != "ok":
        raise UnreadableLog(path, reason=" ".join(str(result).split()), is_corruption=True)
    cursor = connection.execute(
        "SELECT sequence, kind, slot, round, node, value, checksum, chain FROM records "
        "WHERE sequence > ? ORDER BY sequence",
        (anchor.sequence,),
    )
    return map(Row._make, cursor)


RESET_SEQUENCE_GAP: Final = 1 << 30
"""Less than what an old log and one begun anew are apart."""

_RESET_INCARNATION_GAP: Final = 1 << 16
_RECORDS_PER_S: Final = 1_000_000_000
"""More than any log ever takes."""
_EPOCH_S: Final = 1_577_836_800
"""The year 2020: incarnations have 31 bits (``kvstore.replica.writes``), and so they last until 2088."""


def reset_log(directory: Path, *, node_id: NodeId | None = None) -> bool:
    """Puts an amnesiac log in the place of one that nobody has open. False, nothing touched, where nothing says who
    this node is, or that it is ``node_id``. Raises StorageError."""
    data = DataDirectory(directory)
    data.lock()
    try:
        now_s = int(time.time()) - _EPOCH_S
        meta = build_reset_meta(
            _try_read_mark(data.high_water), try_read_meta(data.database), node_id=node_id, now_s=now_s
        )
        if meta is not None:
            with translate_errors(data.database):
                _replace_files(data, meta)
        return meta is not None
    finally:
        data.unlock()


def build_reset_meta(
    mark: HighWaterMark | None, meta: Meta | None, *, node_id: NodeId | None, now_s: int
) -> Meta | None:
    """What the new log says, from what is left of the old one. None where that does not say who this node is, or that
    it is ``node_id``. ``now_s``: the time, by which no node starts more than once a second for long."""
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
    """``now``, unless the clock has gone back."""
    return now if now > number else number + gap


def _replace_files(data: DataDirectory, meta: Meta) -> None:
    """The witness first, and the database last: wherever this is cut short, something says who the node is, and the
    two do not belong together."""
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
    HighWaterFile.create(data.high_water, LogIndex(meta.anchor).high_water_mark(meta.identity))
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
    """What the database says beside its records, if that can be read.

    ``leave_no_trace``: SQLite makes no files beside it, asks for no lock, and sees nothing that is in the WAL alone.
    """
    if not database.exists():
        return None
    options = "immutable=1" if immutable else "mode=ro"
    try:
        with closing(sqlite3.connect(f"{database.absolute().as_uri()}?{options}", uri=True)) as connection:
            return read_meta(connection)
    except (sqlite3.Error, StorageError, ValueError, KeyError):
        return None


def check_owner(data: DataDirectory, mark: HighWaterMark | None, node_id: NodeId) -> None:
    """Before anything is touched. Raises WrongNode, or MixedFiles."""
    if mark is not None and mark.node_id != node_id:
        meta = try_read_meta(data.database, immutable=True)
        if meta is not None:
            check_same_owner(data.path, mark, meta.identity)
        raise WrongNode(data.path, stored=mark.node_id, given=node_id)


def check_same_owner(directory: Path, mark: HighWaterMark | None, stored: Identity) -> None:
    """Each of the two is sound, but they are not of one node. Raises MixedFiles."""
    owners = [
        f"node {source.node_id} (birth {source.storage_id.hex()})" for source in (stored, mark) if source is not None
    ]
    if len({*owners}) > 1:
        raise MixedFiles(directory, in_database=owners[0], in_file=owners[1])


def load_or_create(
    connection: sqlite3.Connection, data: DataDirectory, mark: HighWaterMark | None, node_id: NodeId
) -> Meta:
    """What the database says, after the first step of a birth where there is nobody yet. Raises Amnesia."""
    new = schema.is_new(connection)
    if new and mark is None:
        identity = Identity(node_id=node_id, storage_id=_new_storage_id(), incarnation=0)
        connection.execute("BEGIN IMMEDIATE")
        schema.migrate(connection)
        write_identity(connection, identity)
        write_anchor(connection, initial_anchor(node_id=node_id, storage_id=identity.storage_id))
        connection.execute("COMMIT")
        sync_directory(data.path)
    meta = None if new and mark is not None else read_meta(connection)
    return verify_files_present(meta, mark, high_water=data.high_water)


def _new_storage_id() -> bytes:
    now_ms = time.time_ns() // 1_000_000
    return now_ms.to_bytes(STORAGE_ID_TIME_BYTES, "big") + secrets.token_bytes(STORAGE_ID_BYTES - STORAGE_ID_TIME_BYTES)


def create_high_water_file(data: DataDirectory, meta: Meta) -> HighWaterMark:
    mark = LogIndex(meta.anchor).high_water_mark(meta.identity)
    HighWaterFile.create(data.high_water, mark)
    return mark
