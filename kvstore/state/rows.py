"""The append-only `revisions` table, with its write buffer, checksums and caches.

A *row* is one change of one key. It holds the key, a few integers (its `Head`) and a *record*: the encoded `KeyValue`
that responses are made of. Row ids increase with revisions. Rows never change, so the caches need no invalidation.

Each row has two checksums, so that the key index can be loaded without reading any value. Both are CRC-32s that start
from the row id. `record_checksum` covers the record. `head_checksum` covers the key, and has the integers added to it.
Keys, heads and records are verified whenever they are read: a wrong or missing row raises `StateCorrupt`.
"""

import sqlite3
import struct
from collections.abc import Generator, Iterable, Iterator, Sequence
from contextlib import closing
from functools import partial
from itertools import islice
from typing import Any, Final, NamedTuple
from zlib import crc32

from kvstore.state.checksums import META
from kvstore.state.errors import StateCorrupt

MILESTONE_EVERY = 64  # rows of one key


class Head(NamedTuple):
    """A row without its key and value. A `version` of 0 marks a tombstone.

    A historical read walks back along `previous`. As in a skip list, a row also links to the key's last *milestone*
    (every 64th of its rows), so passing n changes takes at most n/64 + 64 steps.
    """

    row: int  # id in the `revisions` table
    revision: int
    create_revision: int
    version: int
    lease: int
    previous: int  # id of the key's preceding row, or 0
    milestone: int  # id of the key's last milestone, or 0
    ordinal: int  # rows of the key since that milestone; 0 if this row is one
    value_length: int


HEAD: Final = struct.Struct(">7qBI")
"""A packed `Head`, which takes a third of the memory. Packed heads compare like their row ids."""

make_head: Final = partial(tuple.__new__, Head)
"""Builds a `Head` from a tuple twice as fast as the constructor."""


class Change(NamedTuple):
    """A put, or a delete if `version` is 0. `previous` is the id of the key's preceding row, or 0."""

    row: int
    revision: int
    key: bytes
    version: int
    previous: int
    record: bytes


_make_change: Final = partial(tuple.__new__, Change)

# The record comes last, because SQLite has to pass over a long column to reach those behind it.
COLUMNS: Final[dict[str, type]] = {
    **dict.fromkeys(("id", *Head._fields[1:], "head_checksum", "record_checksum"), int),
    "key": bytes,
    "record": bytes,
}
_WIDTH: Final = len(COLUMNS)

_COLLECTED: Final = "rows_collected"  # in `meta`: the number of rows that garbage collection has deleted

_PENDING_BYTES_MAX = 4 << 20
_PENDING_ROW_BYTES = 2048  # charged per row, which also limits the number of rows that one flush writes
_ROWS_PER_INSERT = 64
_RECORD_CACHE_BYTES = 48 << 20
_HEAD_CACHE_BYTES = 8 << 20
_CACHE_ENTRY_BYTES = 130  # an integer, the header of a bytes object and a dict slot
_LOAD_ROWS = 1024

# The order of the terms avoids an overflow.
_KEY_CRC = (
    "head_checksum - (revision - create_revision) - version - (lease >> 32) - (lease & 4294967295)"
    " - previous - milestone - ordinal - value_length"
)
_HEADS = f"SELECT r.key, {_KEY_CRC}, r.id, {', '.join(Head._fields[1:])}"
_RECORDS = "SELECT r.id, record_checksum, record"
_CHANGES = f"SELECT id, revision, key, version, previous, record, {_KEY_CRC}, record_checksum"
_BY_ID = "FROM revisions r WHERE id = ?"
_BY_IDS = "FROM json_each(?) j CROSS JOIN revisions r ON r.id = j.value"
_BETWEEN = "FROM revisions r WHERE id >= ? AND id < ? ORDER BY id"
_VALUES = f"({', '.join('?' * _WIDTH)})"
_INSERT = f"INSERT OR FAIL INTO revisions VALUES {_VALUES}"  # noqa: S608 - constants; FAIL needs no statement journal
_INSERT_MANY = _INSERT + f", {_VALUES}" * (_ROWS_PER_INSERT - 1)


class _Cache:
    """Byte strings by row id. The oldest entries are evicted beyond `bytes_max`."""

    def __init__(self, bytes_max: int) -> None:
        self.entries: dict[int, bytes] = {}
        self._bytes_left = bytes_max

    def add(self, new: dict[int, bytes]) -> None:
        entries = self.entries
        entries.update(new)
        self._bytes_left -= sum(map(len, new.values())) + len(new) * _CACHE_ENTRY_BYTES
        while self._bytes_left < 0:
            oldest = list(islice(entries, len(entries) // 32 + 1))
            self._bytes_left += sum(map(len, map(entries.pop, oldest))) + len(oldest) * _CACHE_ENTRY_BYTES


class RowTable:
    """Reads and appends rows. New rows are buffered and written in bulk, and reads see them at once.

    Attributes:
        end: Id of the next row.
    """

    def __init__(self, connection: sqlite3.Connection, *, end: int) -> None:
        self.end = end
        self._connection = connection
        self._stored_end = end  # rows below are in SQLite
        self._pending: list[Any] = []  # the columns of all buffered rows, in one list
        self._pending_bytes = 0
        self._records = _Cache(_RECORD_CACHE_BYTES)
        self._heads = _Cache(_HEAD_CACHE_BYTES)

    def append(self, key: bytes, head: tuple[int, ...], record: bytes) -> None:
        """Buffer a row. `head` has the fields of `Head`."""
        row, revision, create_revision, version, lease, previous, milestone, ordinal, value_length = head
        checksum = crc32(key, row) + (
            revision - create_revision + version + previous + milestone + ordinal + value_length
        )
        if lease:
            checksum += (lease >> 32) + (lease & 0xFFFFFFFF)
        pending = self._pending
        pending += head
        pending += (checksum, crc32(record, row), key, record)
        self.end = row + 1
        self._pending_bytes += len(record) + _PENDING_ROW_BYTES
        if self._pending_bytes >= _PENDING_BYTES_MAX:
            self.flush()

    def flush(self) -> None:
        """Write the buffered rows to SQLite, without committing."""
        if not self._pending:
            return
        columns = self._pending.copy()
        for blobs in (slice(_WIDTH - 2, None, _WIDTH), slice(_WIDTH - 1, None, _WIDTH)):
            # sqlite3 searches for an adapter for each `bytes`, which takes longer than this copy.
            columns[blobs] = map(bytearray, columns[blobs])
        step = _WIDTH * _ROWS_PER_INSERT
        rest = len(columns) - len(columns) % step
        if rest:
            self._connection.executemany(_INSERT_MANY, [columns[n : n + step] for n in range(0, rest, step)])
        self._connection.executemany(_INSERT, [columns[n : n + _WIDTH] for n in range(rest, len(columns), _WIDTH)])
        self._pending, self._pending_bytes, self._stored_end = [], 0, self.end

    def delete(self, rows: Iterable[int]) -> None:
        """Delete those of the given rows that still exist."""
        self.flush()
        count = self._connection.executemany("DELETE FROM revisions WHERE id = ?", zip(rows)).rowcount
        if count > 0:
            write_collected(self._connection, _read_collected(self._connection) + count)

    def record(self, row: int) -> bytes:
        """Return the record of a row that must exist."""
        if row >= self._stored_end:
            record: bytes = self._pending[(row - self._stored_end + 1) * _WIDTH - 1]
            return record
        return self._records.entries.get(row) or self._load_records([row])[row]

    def records(self, rows: Sequence[int]) -> list[bytes]:
        """Return the records of distinct rows that must exist."""
        cached: list[Any] = list(map(self._records.entries.get, rows))
        if all(cached):
            return cached
        stored_end = self._stored_end
        loaded = self._load_records(
            [row for row, hit in zip(rows, cached, strict=True) if not hit and row < stored_end]
        )
        return [hit or loaded.get(row) or self.record(row) for row, hit in zip(rows, cached, strict=True)]

    def _load_records(self, rows: list[int]) -> dict[int, bytes]:
        loaded = {}
        for row, checksum, record in self._select(_RECORDS, rows).fetchall():
            if type(record) is not bytes or crc32(record, row) != checksum:
                raise _mismatch(row)
            loaded[row] = record
        _check_found(rows, loaded)
        self._records.add(loaded)
        return loaded

    def heads(self, rows: Sequence[int]) -> list[bytes]:
        """Return the packed heads of distinct rows that must exist."""
        cached: list[Any] = list(map(self._heads.entries.get, rows))
        if all(cached):
            return cached
        missing = [row for row, hit in zip(rows, cached, strict=True) if not hit]
        if max(missing) >= self._stored_end:
            self.flush()
        with closing(self._select(_HEADS, missing)) as cursor:
            loaded = {head.row: HEAD.pack(*head) for _, head in _verify_heads(cursor)}
        _check_found(missing, loaded)
        self._heads.add(loaded)
        return [hit or loaded[row] for row, hit in zip(rows, cached, strict=True)]

    def value_lengths(self, rows: list[int]) -> dict[int, int]:
        """Return which of the rows still exist, with unverified value lengths for estimating work."""
        self.flush()
        return dict(self._select("SELECT r.id, ifnull(value_length + 0, 0)", rows))

    def _select(self, columns: str, rows: list[int]) -> sqlite3.Cursor:
        if len(rows) == 1:
            return self._connection.execute(f"{columns} {_BY_ID}", rows)
        return self._connection.execute(f"{columns} {_BY_IDS}", (str(rows),))

    def page(self, start: int, end: int, *, rows_max: int, bytes_max: int) -> list[tuple[bytes, Head]]:
        """Return the keys and heads of the first rows in [`start`, `end`). `bytes_max` counts keys and values."""
        if end > self._stored_end:
            self.flush()
        page = []
        with closing(self._connection.execute(f"{_HEADS} {_BETWEEN}", (start, end))) as cursor:
            for key, head in _verify_heads(cursor):
                if head.row < start:
                    raise StateCorrupt(f"row {head.row} is out of order")
                page.append((key, head))
                bytes_max -= len(key) + head.value_length
                if bytes_max <= 0 or len(page) == rows_max:
                    break
        return page

    def changes(self, start: int, end: int) -> Generator[Change, None, None]:
        """Yield the rows in [`start`, `end`) that exist. Close the generator before any other use of the table."""
        if start < self._stored_end:
            with closing(self._connection.execute(f"{_CHANGES} {_BETWEEN}", (start, end))) as cursor:
                yield from _verify_changes(cursor)
        for offset in range(max(start - self._stored_end, 0) * _WIDTH, (end - self._stored_end) * _WIDTH, _WIDTH):
            row, revision, _, version, _, previous, _, _, _, _, _, key, record = self._pending[offset : offset + _WIDTH]
            yield _make_change((row, revision, key, version, previous, record))

    def all_heads(self) -> Iterator[tuple[Sequence[bytes], list[bytes]]]:
        """Yield the keys and packed heads of all rows, in pages, and finally check that no row was missing.

        This is most of a restart, so it works on whole columns, without a Python loop over the rows.
        """
        count = last = 0
        with closing(self._connection.execute(f"{_HEADS} FROM revisions r ORDER BY id")) as cursor:
            while page := cursor.fetchmany(min(count + 1, _LOAD_ROWS)):
                keys, checksums, rows, *integers = zip(*page, strict=True)
                try:
                    is_intact = tuple(map(crc32, keys, rows)) == checksums
                    heads = list(map(HEAD.pack, rows, *integers))
                except (TypeError, struct.error):
                    is_intact = False
                if not is_intact or not all(map(int.__lt__, (last, *rows), rows)):
                    raise StateCorrupt(f"checksum mismatch or wrong order in rows {rows[0]} to {rows[-1]}")
                count, last = count + len(rows), rows[-1]
                yield keys, heads
        expected = self.end - 1 - _read_collected(self._connection)
        if (count, last) != (expected, self.end - 1):
            raise StateCorrupt(f"found {count} rows up to id {last}, expected {expected} up to id {self.end - 1}")


def check_rows(connection: sqlite3.Connection, clause: str, parameters: dict[str, Any]) -> None:
    """Verify both checksums of the rows selected by `clause`, which starts with FROM."""
    for _ in _verify_changes(connection.execute(f"{_CHANGES} {clause}", parameters)):
        pass


def write_collected(connection: sqlite3.Connection, count: int) -> None:
    """Record how many rows were deleted on purpose. Any further missing row is corruption."""
    META.write(connection, [(_COLLECTED, str(count))])


def _read_collected(connection: sqlite3.Connection) -> int:
    return sum(int(value) for _, value in META.read(connection, "WHERE name = ?", _COLLECTED))


def _verify_heads(cursor: sqlite3.Cursor) -> Iterator[tuple[bytes, Head]]:
    for key, checksum, *head in cursor:
        # A flipped bit in SQLite's header of a row changes the types of its columns.
        if type(key) is not bytes or crc32(key, head[0]) != checksum or {*map(type, head)} != {int}:
            raise _mismatch(head[0])
        yield key, make_head(head)


def _verify_changes(cursor: sqlite3.Cursor) -> Iterator[Change]:
    for columns in cursor:
        row, _, key, _, _, record, key_checksum, record_checksum = columns
        try:
            if crc32(key, row) != key_checksum or crc32(record, row) != record_checksum:
                raise _mismatch(row)
        except TypeError:
            raise _mismatch(row) from None
        yield _make_change(columns[:6])


def _check_found(rows: list[int], found: dict[int, bytes]) -> None:
    if missing := rows - found.keys():
        raise StateCorrupt(f"row {min(missing)} is missing")


def _mismatch(row: int) -> StateCorrupt:
    return StateCorrupt(f"checksum mismatch in row {row}")
