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
from kvstore.storage.errors import Amnesia, MixedFiles, StorageError, UnreadableLog, WrongNode
from kvstore.storage.high_water import HighWaterFile, Mark, read_mark
from kvstore.storage.index import Contents
from kvstore.storage.interface import BIRTH_ID_BYTES, BIRTH_TIME_BYTES, Identity
from kvstore.storage.meta import Meta, read_meta, write_anchor, write_formation, write_identity, write_peer_sequences
from kvstore.storage.records import Anchor, Row, genesis, verify_link
from kvstore.storage.schema import translated

__all__ = [
    "SEQUENCES_APART",
    "begin_anew",
    "finish_birth",
    "meta_left_in",
    "prove_both",
    "prove_identity",
    "prove_whole",
    "read_or_bear",
    "read_rows",
    "refuse_mixed_files",
    "refuse_other_node",
    "without_past",
]


def prove_both(meta: Meta | None, mark: Mark | None, *, witness: Path | str) -> Meta:
    """That neither the database nor its ``witness`` was lost. Raises Amnesia.

    Where a birth was cut short, the witness is still to come.
    """
    if meta is None:
        raise Amnesia(
            "the database knows no node",
            in_file=f"node {mark.node_id}, sequence {mark.sequence}" if mark else "nothing",
            in_database="nothing",
        )
    if mark is None and meta.identity.incarnation > 0:
        raise Amnesia(
            f"{witness} is missing",
            in_file="nothing",
            in_database=f"node {meta.identity.node_id}, incarnation {meta.identity.incarnation}",
        )
    return meta


def prove_identity(stored: Identity, mark: Mark) -> None:
    """That file and database belong together and the database is not the older of the two. Raises Amnesia."""
    if stored.birth_id != mark.birth_id or stored.node_id != mark.node_id:
        raise Amnesia(
            "the two are of different births",
            in_file=f"node {mark.node_id}, birth {mark.birth_id.hex()}",
            in_database=f"node {stored.node_id}, birth {stored.birth_id.hex()}",
        )
    if stored.incarnation < mark.incarnation:
        raise Amnesia(
            "the database is an older one",
            in_file=f"incarnation {mark.incarnation}",
            in_database=f"incarnation {stored.incarnation}",
        )
    if mark.cluster_id is not None and stored.cluster_id != mark.cluster_id:
        raise Amnesia(
            "the two are of different clusters",
            in_file=f"cluster {mark.cluster_id.hex()}",
            in_database=f"cluster {stored.cluster_id.hex()}" if stored.cluster_id else "no cluster yet",
        )


def prove_whole(rows: Iterable[Row], *, anchor: Anchor, mark: Mark) -> Contents:
    """What is in the log, once each row behind ``anchor`` is verified and all that the witness saw durable is there.

    A tail beyond the mark is normal: the witness hears of a commit when it is over. Raises Amnesia, and what
    ``verify_link`` raises.
    """
    contents = Contents(anchor)
    chain_at_mark = anchor.chain if mark.sequence == anchor.sequence else None
    for row in rows:
        verify_link(row, sequence=contents.sequence, chain=contents.chain)
        contents.add(row)
        if row.sequence == mark.sequence:
            chain_at_mark = row.chain
    if contents.sequence < mark.sequence:
        raise Amnesia(
            "records were lost", in_file=f"sequence {mark.sequence}", in_database=f"sequence {contents.sequence}"
        )
    if chain_at_mark is None:  # a cut leaves what the witness may still speak of
        raise Amnesia(
            "the log begins after the mark",
            in_file=f"sequence {mark.sequence}",
            in_database=f"first record after {anchor.sequence}",
        )
    if chain_at_mark != mark.chain:
        raise Amnesia(
            f"the records up to {mark.sequence} are not those that were written",
            in_file=f"chain hash {mark.chain.hex()}",
            in_database=f"chain hash {chain_at_mark.hex()}",
        )
    highest = contents.slots.end - 1
    if contents.promised < mark.promised or highest < mark.highest_accepted or anchor.first_slot < mark.first_slot:
        raise Amnesia(
            "the log holds less than was promised",
            in_file=f"promised {mark.promised}, slots {mark.first_slot} to {mark.highest_accepted}",
            in_database=f"promised {contents.promised}, slots {anchor.first_slot} to {highest}",
        )
    return contents


def read_rows(connection: sqlite3.Connection, *, anchor: Anchor, path: Path) -> Iterator[Row]:
    """The rows of the database at ``path``, not verified yet. Raises UnreadableLog."""
    # A damaged list of free pages passes every read, and destroys records at the next write.
    verdict = connection.execute("PRAGMA quick_check(1)").fetchone()[0]
    if verdict != "ok":
        raise UnreadableLog(path, why=" ".join(str(verdict).split()), damaged=True)
    cursor = connection.execute(
        "SELECT sequence, kind, slot, round, node, value, checksum, chain FROM records "
        "WHERE sequence > ? ORDER BY sequence",
        (anchor.sequence,),
    )
    return map(Row._make, cursor)


SEQUENCES_APART: Final = 1 << 30
"""Less than what an old log and one begun anew are apart."""

_INCARNATIONS_APART: Final = 1 << 16
_RECORDS_PER_S: Final = 1_000_000_000
"""More than any log ever takes."""
_EPOCH_S: Final = 1_577_836_800
"""The year 2020: incarnations have 31 bits (``kvstore.replica.writes``), and so they last until 2088."""


def begin_anew(directory: Path, *, node_id: NodeId | None = None) -> bool:
    """Puts an amnesiac log in the place of one that nobody has open. False, nothing touched, where nothing says who
    this node is, or that it is ``node_id``. Raises StorageError."""
    data = DataDirectory(directory)
    data.lock()
    try:
        now_s = int(time.time()) - _EPOCH_S
        meta = without_past(_mark(data.high_water), meta_left_in(data.database), node_id=node_id, now_s=now_s)
        if meta is not None:
            with translated(data.database):
                _exchange(data, meta)
        return meta is not None
    finally:
        data.unlock()


def without_past(mark: Mark | None, meta: Meta | None, *, node_id: NodeId | None, now_s: int) -> Meta | None:
    """What the new log says, from what is left of the old one. None where that does not say who this node is, or that
    it is ``node_id``. ``now_s``: the time, by which no node starts more than once a second for long."""
    known = [one for one in (mark, None if meta is None else meta.identity) if one is not None]
    if not known:
        return None
    node_id = node_id or known[0].node_id
    if any((one.node_id, one.birth_id) != (node_id, known[0].birth_id) for one in known):
        return None
    formation = None if meta is None else meta.formation
    sequence = max(0 if mark is None else mark.sequence, 0 if meta is None else meta.anchor.sequence)
    incarnation = max(one.incarnation for one in known)
    return Meta(
        identity=Identity(
            node_id=node_id,
            birth_id=known[0].birth_id,
            incarnation=_beyond(incarnation, now=now_s, apart=_INCARNATIONS_APART),
            cluster_id=None if formation is None else formation.cluster_id,
        ),
        anchor=genesis(
            node_id=node_id,
            birth_id=known[0].birth_id,
            amnesiac_from=_beyond(sequence, now=now_s * _RECORDS_PER_S, apart=SEQUENCES_APART),
        ),
        formation=formation,
        peer_sequences={} if meta is None else meta.peer_sequences,
    )


def _beyond(number: int, *, now: int, apart: int) -> int:
    """``now``, unless the clock has gone back."""
    return now if now > number else number + apart


def _exchange(data: DataDirectory, meta: Meta) -> None:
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
        if meta.formation is not None:
            write_formation(connection, meta.formation)
        if meta.peer_sequences:
            write_peer_sequences(connection, meta.peer_sequences)
        connection.execute("COMMIT")
    HighWaterFile.create(data.high_water, Contents(meta.anchor).mark(meta.identity))
    for companion in ("-wal", ""):
        old = data.database.with_name(data.database.name + companion)
        if old.exists():
            old.rename(data.database.with_name(f"{data.database.name}.damaged{companion}"))
    new.rename(data.database)
    sync_directory(data.path)


def _mark(path: Path) -> Mark | None:
    with suppress(StorageError):
        return read_mark(path)
    return None


def meta_left_in(database: Path, *, leave_no_trace: bool = False) -> Meta | None:
    """What the database says beside its records, if that can be read.

    ``leave_no_trace``: SQLite makes no files beside it, asks for no lock, and sees nothing that is in the WAL alone.
    """
    if not database.exists():
        return None
    how = "immutable=1" if leave_no_trace else "mode=ro"
    try:
        with closing(sqlite3.connect(f"{database.absolute().as_uri()}?{how}", uri=True)) as connection:
            return read_meta(connection)
    except (sqlite3.Error, StorageError, ValueError, KeyError):
        return None


def refuse_other_node(data: DataDirectory, mark: Mark | None, node_id: NodeId) -> None:
    """Before anything is touched. Raises WrongNode, or MixedFiles."""
    if mark is not None and mark.node_id != node_id:
        meta = meta_left_in(data.database, leave_no_trace=True)
        if meta is not None:
            refuse_mixed_files(data.path, mark, meta.identity)
        raise WrongNode(data.path, stored=mark.node_id, given=node_id)


def refuse_mixed_files(directory: Path, mark: Mark | None, stored: Identity) -> None:
    """Each of the two is sound, but they are not of one node. Raises MixedFiles."""
    owners = [f"node {one.node_id} (birth {one.birth_id.hex()})" for one in (stored, mark) if one is not None]
    if len({*owners}) > 1:
        raise MixedFiles(directory, in_database=owners[0], in_file=owners[1])


def read_or_bear(connection: sqlite3.Connection, data: DataDirectory, mark: Mark | None, node_id: NodeId) -> Meta:
    """What the database says, after the first step of a birth where there is nobody yet. Raises Amnesia."""
    new = schema.is_new(connection)
    if new and mark is None:
        identity = Identity(node_id=node_id, birth_id=_new_birth_id(), incarnation=0)
        connection.execute("BEGIN IMMEDIATE")
        schema.migrate(connection)
        write_identity(connection, identity)
        write_anchor(connection, genesis(node_id=node_id, birth_id=identity.birth_id))
        connection.execute("COMMIT")
        sync_directory(data.path)
    meta = None if new and mark is not None else read_meta(connection)
    return prove_both(meta, mark, witness=data.high_water)


def _new_birth_id() -> bytes:
    now_ms = time.time_ns() // 1_000_000
    return now_ms.to_bytes(BIRTH_TIME_BYTES, "big") + secrets.token_bytes(BIRTH_ID_BYTES - BIRTH_TIME_BYTES)


def finish_birth(data: DataDirectory, meta: Meta) -> Mark:
    mark = Contents(meta.anchor).mark(meta.identity)
    HighWaterFile.create(data.high_water, mark)
    return mark
