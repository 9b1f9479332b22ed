"""The snapshot format: a state database as a stream, which is produced and consumed a few megabytes at a time.

The stream is `SNAPSHOT_MAGIC` followed by frames. Each frame has a kind, a length and a CRC-32:

    summary   JSON: the fields of `Summary`
    tables    an SQLite database with every table except the history
    history   an SQLite database with the next rows of the history table; any number of these, in the order of the rows
    end       empty

The *history* is the table with one row for each version of a key. Its rows never change, and new rows get higher ids.
So only the `tables` frame must be read at one instant. Each `history` frame is read in its own short transaction, which
lets SQLite checkpoint the WAL however slow the receiver is. The frames are consistent as long as garbage collection
deletes no row during the transfer.

A frame is an SQLite database because `INSERT ... SELECT` then copies its rows at both ends, without Python objects and
without the GIL.
"""

import enum
import json
import re
import sqlite3
import struct
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from typing import Final, NamedTuple
from zlib import crc32

from kvstore.state.database.schema import (
    OWN_NAMES,
    check_format,
    check_untrusted_schema,
    create_or_validate,
    read_progress,
    write_fingerprint,
)
from kvstore.state.database.verification import Verification, verify_history_from
from kvstore.state.errors import StateCorrupt, translate_open_error
from kvstore.state.limits.state_limits import StateLimits
from kvstore.state.mvcc.history_table import check_row_count, check_rows, expected_row_count
from kvstore.state.mvcc.key_index import KeyIndex, KeyIndexLoader
from kvstore.state.slots.unlogged import UNLOGGED_ROWS_GLOB
from kvstore.state.store import Phase, StoreMaintainer
from kvstore.system.sqlite import SNAPSHOT_MAGIC

FRAME_ROWS_MAX: Final = 8192

_FRAME_HEADER: Final = struct.Struct(">cQI")  # kind, length and CRC-32 of the payload
# The limit on the total size of the keys and values in a history frame. A frame with a single row may exceed it.
_HISTORY_FRAME_BYTES: Final = 2 << 20
# The size of SQLite's page cache. Several queries read the rows of each frame, and only the first should have to read
# the file. A cache of twice the size of a frame holds those rows even if the database's pages are half empty.
_CACHE_KIB: Final = 2 * _HISTORY_FRAME_BYTES >> 10
_HISTORY: Final = "revisions"
_FIRST_FRAME_ROWS_MAX: Final = 128  # small, because the size of the rows is not known yet
_VERIFIED_ROWS_PER_STEP: Final = 10_000


class InvalidSnapshot(Exception):
    """The received data is damaged, incomplete or not a snapshot."""


class FrameKind(bytes, enum.Enum):
    """The first byte of a frame."""

    SUMMARY = b"S"
    TABLES = b"T"
    HISTORY = b"H"
    END = b"E"


class Frame(NamedTuple):
    """One part of a snapshot."""

    kind: FrameKind
    payload: bytes = b""

    def header(self) -> bytes:
        """Return the bytes that precede the payload in the stream."""
        prefix = SNAPSHOT_MAGIC if self.kind is FrameKind.SUMMARY else b""
        return prefix + _FRAME_HEADER.pack(self.kind.value, len(self.payload), crc32(self.payload))


class Summary(NamedTuple):
    """The first frame of a snapshot, from which a receiver decides whether to accept the rest."""

    applied_end: int
    revision: int
    keys: int
    size_bytes: int  # the size of the sender's database, without free pages
    # Changes when the sender may have deleted history rows. If two snapshots have the same version, the newer snapshot
    # contains all history rows of the older snapshot.
    history_version: str
    first_row: int  # The id of the first history row, if the stream resumes an interrupted transfer. Otherwise 0.

    @classmethod
    def decode(cls, payload: bytes) -> "Summary":
        """Parse a summary frame, or raise `InvalidSnapshot`."""
        try:
            return cls(**json.loads(payload))
        except (ValueError, TypeError) as error:
            raise InvalidSnapshot(f"invalid summary: {error}") from error


class SnapshotReader:
    """Reads and verifies a snapshot of `store`, frame by frame. The store must have no uncommitted changes.

    The caller must discard the snapshot if `store.history_version` changes before the last frame has been read.

    Args:
        store: The state. Only the constructor uses it, so `read` may run in another thread.
        connect: Opens a connection to the committed state. The connection must be usable from any thread.
        history_version: The value of `Summary.history_version`.
        first_row: The id of the first history row to read.
        frame_rows_max: Limit on the rows in a history frame.
    """

    def __init__(
        self,
        store: StoreMaintainer,
        connect: Callable[[], sqlite3.Connection],
        *,
        history_version: str = "",
        first_row: int = 0,
        frame_rows_max: int = FRAME_ROWS_MAX,
    ) -> None:
        assert store.phase in (Phase.COMMITTED, Phase.CHECKPOINTING), f"the store is {store.phase}"
        self.summary = Summary(
            applied_end=store.applied_end,
            revision=store.revision,
            keys=store.key_index.key_count,
            size_bytes=store.used_pages_bytes(),
            history_version=history_version,
            first_row=first_row,
        )
        with _translated_errors():
            self._frames = _read_frames(_begin(connect), connect, self.summary, frame_rows_max)

    def read(self) -> Frame:
        """Return the next frame.

        The read transaction that the constructor has begun stays open until the second call of this method, which
        returns the `tables` frame.

        Raises:
            StateCorrupt: If the state is corrupt.
            StateUnusable: If the state cannot be read for another reason.
        """
        with _translated_errors():
            return next(self._frames)


def _begin(connect: Callable[[], sqlite3.Connection]) -> sqlite3.Connection:
    """Start a read transaction, with an empty database attached as `frame`."""
    source = connect()
    try:
        (page_bytes,) = source.execute("PRAGMA page_size").fetchone()
        source.execute(f"PRAGMA cache_size = -{_CACHE_KIB}")
        source.execute("ATTACH ':memory:' AS frame")
        source.execute(f"PRAGMA frame.page_size = {page_bytes}")
        source.execute("BEGIN")
        # SQLite determines which commits a transaction sees at its first read, not at BEGIN. So read something now.
        source.execute("SELECT count(*) FROM main.sqlite_master").fetchone()
    except BaseException:
        source.close()
        raise
    return source


def _read_frames(
    source: sqlite3.Connection, connect: Callable[[], sqlite3.Connection], summary: Summary, frame_rows_max: int
) -> Iterator[Frame]:
    """Yield all frames. The first frames are read through `source`, which has an open read transaction.

    This is not a method of `SnapshotReader`, because the generator and the reader would then form a reference cycle,
    which would keep the last frame in memory.
    """
    with closing(source):
        summary_json = json.dumps(summary._asdict())
        yield Frame(FrameKind.SUMMARY, summary_json.encode())
        payload = _copy_tables(source)
    with closing(open_frame(payload)) as frame:
        check_format(frame)
        verification = Verification(with_history=False)
        while not verification.step(frame, rows_max=_VERIFIED_ROWS_PER_STEP):
            pass
        row_id_end = read_progress(frame).next_row_id
        history_check = _HistoryCheck(frame, row_id_end)
    yield Frame(FrameKind.TABLES, payload)

    start = max(summary.first_row, 1)
    rows_max = min(_FIRST_FRAME_ROWS_MAX, frame_rows_max)
    while start < row_id_end:
        with closing(_begin(connect)) as connection:
            payload, start, rows_that_fit = _copy_history(connection, start, row_id_end, rows_max)
        rows_max = min(rows_that_fit, frame_rows_max)
        with closing(open_frame(payload)) as frame:
            # Check the schema of every frame, with the same check that restoring a backup uses. Another program may
            # have altered the history table since the `tables` frame was read.
            check_untrusted_schema(frame)
            history_check.add(frame)
        yield Frame(FrameKind.HISTORY, payload)

    # `finish` checks that no row is missing. Skip it for a resumed transfer, which has read only the rows from
    # `first_row` on. The receiver has all rows, and checks their number itself.
    if not summary.first_row:
        history_check.finish()
    yield Frame(FrameKind.END)


def _copy_tables(source: sqlite3.Connection) -> bytes:
    """Return the payload of the `tables` frame: the schema, and the rows of the tables other than the history.

    The payload also has a single history row, the newest, so that the state's counters can be checked against it.

    Records that are local to this node (`kvstore.state.slots.unlogged`) are left out. Tables and other schema objects
    that other programs have created are left out too.
    """
    clauses = {_HISTORY: "ORDER BY id DESC LIMIT 1", "meta": f"WHERE name NOT GLOB '{UNLOGGED_ROWS_GLOB}'"}
    # The loop below copies only objects whose names are in `OWN_NAMES`, but that is not enough to exclude another
    # program's triggers. Triggers have a separate namespace in SQLite, so a trigger can have the same name as one of
    # the store's tables. The query therefore excludes triggers by their type.
    schema = source.execute("SELECT type, name, sql FROM main.sqlite_master WHERE type != 'trigger' ORDER BY rowid")
    for kind, name, sql in schema.fetchall():
        if name not in OWN_NAMES:
            continue
        _create_in_frame(source, sql)
        if kind == "table":
            source.execute(f"INSERT INTO frame.{name} SELECT * FROM main.{name} {clauses.get(name, '')}")  # noqa: S608
    source.execute("COMMIT")
    return source.serialize(name="frame")


def _copy_history(source: sqlite3.Connection, start: int, end: int, rows_max: int) -> tuple[bytes, int, int]:
    """Copy history rows with ids in [`start`, `end`) into one frame, as many as fit, but at most `rows_max`.

    Returns:
        The frame's payload, and the `start` and `rows_max` for the next frame. The new `rows_max` is an estimate of how
        many rows fit in a frame, based on the size of this frame's rows.
    """
    rows = f"FROM main.{_HISTORY} WHERE id >= ? AND id < ? ORDER BY id LIMIT ?"
    # `rows_max` is estimated from the size of the previous frame's rows. If the next rows are much larger, the loop
    # below would scan far more data than fits in a frame, just to measure `rows_max` rows. To prevent that, this query
    # keeps a running total of the sizes of the rows that are larger than expected. The frame ends no later than the row
    # at which the total exceeds half a frame. Small rows are left out of the total, because including them would slow
    # the copying of small rows by a fifth.
    last_large_row = source.execute(
        "SELECT id FROM (SELECT id, total(size) OVER (ROWS UNBOUNDED PRECEDING) AS running_total"  # noqa: S608
        f" FROM (SELECT id, length(key) + length(record) AS size {rows}) WHERE size > ?)"
        " WHERE running_total > ? LIMIT 1",
        (start, end, rows_max, _HISTORY_FRAME_BYTES // rows_max, _HISTORY_FRAME_BYTES // 2),
    ).fetchone()
    if last_large_row is not None:
        end = last_large_row[0] + 1

    while True:
        count, last_id, size_bytes = source.execute(  # SQLite computes `length` without reading the value itself.
            f"SELECT count(*), max(id), total(size) FROM (SELECT id, length(key) + length(record) AS size {rows})",  # noqa: S608
            (start, end, rows_max),
        ).fetchone()
        rows_that_fit = int(0.9 * count * _HISTORY_FRAME_BYTES / max(size_bytes, 1))
        rows_max = max(rows_that_fit, 1)
        if size_bytes <= _HISTORY_FRAME_BYTES or count == 1:
            break
    if not count or last_id < start:
        raise StateCorrupt(f"rows {start} to {end - 1} are missing")

    (sql,) = source.execute("SELECT sql FROM main.sqlite_master WHERE name = ?", (_HISTORY,)).fetchone()
    _create_in_frame(source, sql)
    source.execute(f"INSERT OR FAIL INTO frame.{_HISTORY} SELECT * {rows}", (start, end, count))
    source.execute("COMMIT")
    return source.serialize(name="frame"), last_id + 1, rows_max


def _create_in_frame(source: sqlite3.Connection, sql: str) -> None:
    """Run a `CREATE` statement of the schema in the attached database `frame`."""
    source.execute(re.sub(r"^CREATE (\w+) ", r"CREATE \1 frame.", sql))


def open_frame(payload: bytes) -> sqlite3.Connection:
    """Open the payload of a `tables` or `history` frame as a database in memory."""
    connection = sqlite3.connect(":memory:", isolation_level=None)
    connection.deserialize(payload)
    return connection


@contextmanager
def _translated_errors() -> Iterator[None]:
    """Turn SQLite's errors into the errors of `kvstore.state.errors`."""
    try:
        yield
    # A row has violated a constraint while it was being copied. Every row satisfied the constraints when it was first
    # written, so the row must have been damaged since.
    except sqlite3.IntegrityError as error:
        raise StateCorrupt(error) from error
    except (sqlite3.Error, UnicodeDecodeError) as error:
        raise translate_open_error(error) from error


class _HistoryCheck:
    """Verifies history frames against the `tables` frame. Its methods raise `StateCorrupt`."""

    def __init__(self, tables: sqlite3.Connection, row_id_end: int) -> None:
        self._missing_rows = expected_row_count(tables, next_row_id=row_id_end)
        self._leases = {lease for (lease,) in tables.execute("SELECT id FROM leases")}
        # The ids of rows that refer to a lease that no longer exists. That is valid only for an old version of a key,
        # so a later row must replace each of these rows. An id is removed from this set when that later row is found.
        self._rows_without_lease: set[int] = set()

    def add(self, frame: sqlite3.Connection) -> None:
        """Verify and count the rows of the next history frame."""
        from_clause = f"FROM {_HISTORY} t"
        check_rows(frame, from_clause, {})
        (count,) = frame.execute(f"SELECT count(*) {from_clause}").fetchone()
        self._missing_rows -= count

        leased_rows = frame.execute(f"SELECT id, lease {from_clause} WHERE lease != 0")
        self._rows_without_lease.update(row for row, lease in leased_rows if lease not in self._leases)
        if self._rows_without_lease:
            replaced_rows = frame.execute(f"SELECT previous {from_clause}")
            self._rows_without_lease.difference_update(row for (row,) in replaced_rows)

    def finish(self) -> None:
        """Check, after the last frame, that no row is missing and that no current key has a missing lease."""
        if self._missing_rows:
            raise StateCorrupt(f"{self._missing_rows} rows are missing from {_HISTORY}")
        if self._rows_without_lease:
            raise StateCorrupt(f"key is attached to a missing lease ({_HISTORY} {min(self._rows_without_lease)})")


class FrameDecoder:
    """Splits a stream into frames. Anything after the end frame, such as the padding of a backup, is ignored."""

    def __init__(self) -> None:
        self.has_ended = False
        self._buffer = bytearray()
        # The bytes expected before the next frame header. Empty after the first frame.
        self._prefix = SNAPSHOT_MAGIC

    def feed(self, data: bytes) -> Iterator[Frame]:
        """Yield the frames that `data` completes, or raise `InvalidSnapshot`."""
        buffer = self._buffer
        buffer += data
        while not self.has_ended:
            start = len(self._prefix) + _FRAME_HEADER.size
            if len(buffer) < start:
                break
            kind, length, checksum = _FRAME_HEADER.unpack_from(buffer, len(self._prefix))
            self._check_header(kind)

            end = start + length
            if len(buffer) < end:
                return
            payload = bytes(memoryview(buffer)[start:end])
            del buffer[:end]
            if crc32(payload) != checksum:
                raise InvalidSnapshot(f"checksum mismatch in a frame of {length} bytes")

            self._prefix = b""
            self.has_ended = kind == FrameKind.END
            yield Frame(FrameKind(kind), payload)

    def _check_header(self, kind: bytes) -> None:
        """Check that the stream starts with the magic bytes and a summary, and that later frames have a valid kind."""
        is_first = bool(self._prefix)
        if is_first:
            if not self._buffer.startswith(self._prefix) or kind != FrameKind.SUMMARY:
                raise InvalidSnapshot("it is not a kvstore snapshot")
        elif kind not in (FrameKind.TABLES, FrameKind.HISTORY, FrameKind.END):
            raise InvalidSnapshot(f"unexpected frame {kind!r}")


class SnapshotWriter:
    """Builds a state database and its key index from frames. After an exception, both must be discarded.

    Args:
        connection: An empty database.
        limits: This node's state limits. A snapshot with different limits is rejected.
        in_background: Whether to build the index in small steps, so that other threads can run. See `KeyIndexLoader`.
        verifies_history: Whether to verify each history row. A peer's rows need no check: the peer has just verified
            them, and `FrameDecoder` has verified the frame's checksum.

    Attributes:
        next_row: The row id at which an interrupted stream can be resumed.
        index: The key index, once the end frame has been written.
    """

    def __init__(
        self,
        connection: sqlite3.Connection,
        limits: StateLimits,
        *,
        in_background: bool = False,
        verifies_history: bool = False,
    ) -> None:
        self.connection = connection
        self.next_row = 0
        self.index: KeyIndex | None = None
        self._limits = limits
        self._loader = KeyIndexLoader(in_background=in_background)
        self._verifies_history = verifies_history
        self._row_count = 0
        connection.execute(f"PRAGMA cache_size = -{_CACHE_KIB}")
        create_or_validate(connection, limits)

    def write(self, frame: Frame) -> None:
        """Store a frame.

        Raises:
            StateUnusable: If the snapshot is inconsistent or has another format, or the database cannot be written.
        """
        with _translated_errors():
            match frame.kind:
                case FrameKind.TABLES:
                    with closing(open_frame(frame.payload)) as tables:
                        create_or_validate(tables, self._limits)
                    self._copy_from(frame.payload, self._write_tables)
                case FrameKind.HISTORY:
                    self._copy_from(frame.payload, self._write_history)
                case FrameKind.END:
                    self._finish()
                case FrameKind.SUMMARY:
                    pass

    def _copy_from(self, payload: bytes, copy: Callable[[], None]) -> None:
        """Call `copy` while `payload` is attached as the database `frame`.

        The database is detached after each frame in order to invalidate the prepared statements that Python caches. A
        prepared statement contains the root page numbers of its tables, and `deserialize` alone does not invalidate it.
        It would then look for the next frame's tables at this frame's page numbers.
        """
        self.connection.execute("ATTACH ':memory:' AS frame")
        self.connection.deserialize(payload, name="frame")
        copy()
        self.connection.execute("DETACH frame")

    def _write_tables(self) -> None:
        connection = self.connection
        connection.execute("BEGIN")
        tables = connection.execute("SELECT name FROM main.sqlite_master WHERE type = 'table'").fetchall()
        for (name,) in tables:
            if name == _HISTORY:
                continue
            connection.execute(f"DELETE FROM main.{name}")  # noqa: S608 - a resumed stream brings newer rows
            connection.execute(f"INSERT INTO main.{name} SELECT * FROM frame.{name}")  # noqa: S608
        # Copying the table `meta` has also copied the fingerprint (checksum) of the sender's schema. The SQL text of
        # this database's schema may be worded differently, so store this database's own fingerprint instead.
        write_fingerprint(connection)
        connection.execute("COMMIT")

    def _write_history(self) -> None:
        connection = self.connection
        # Reject ids that are not integers. If a row's id is NULL, SQLite assigns an id when it inserts the row. The
        # assigned id might lie outside the range of ids that `verify_history_from` checks below.
        if self._verifies_history:
            odd_ids = connection.execute(f"SELECT 1 FROM frame.{_HISTORY} WHERE typeof(id) != 'integer' LIMIT 1")  # noqa: S608
            if odd_ids.fetchall():
                raise StateCorrupt("a row's id is not an integer")
        connection.execute(f"INSERT OR FAIL INTO main.{_HISTORY} SELECT * FROM frame.{_HISTORY}")  # noqa: S608
        first, last = connection.execute(f"SELECT min(id), max(id) FROM frame.{_HISTORY}").fetchone()  # noqa: S608
        if first is None or first < max(self.next_row, 1):
            raise StateCorrupt(f"a frame starts at row {first}, but row {self.next_row} or a later one is next")
        if self._verifies_history:
            verify_history_from(connection, first)

        rows = connection.execute(f"SELECT key, header FROM frame.{_HISTORY} ORDER BY id").fetchall()  # noqa: S608
        try:
            keys, headers = zip(*rows, strict=True)
            self._loader.add(keys, headers)
        except TypeError as error:
            raise StateCorrupt(f"a row from {first} to {last} has a column of the wrong type") from error
        self._row_count += len(rows)
        self.next_row = last + 1

    def _finish(self) -> None:
        """Check that the history is complete and that every key's lease exists, and set `index`."""
        connection = self.connection
        row_id_end = read_progress(connection).next_row_id
        check_row_count(connection, count=self._row_count, last=max(self.next_row - 1, 0), next_row_id=row_id_end)

        index = self._loader.finish()
        leases = {lease for (lease,) in connection.execute("SELECT id FROM leases")}
        if not leases.issuperset(index.lease_ids()):
            raise StateCorrupt("a key is attached to a missing lease")
        self.index = index
