"""The append-only `revisions` table, with its write buffer, checksums and caches.

A *row* is one change of one key. It holds the key, a few integers (its *header*, a `RowHeader`) and a *record*, which
is the encoded key-value pair (see `encoding`). The row of a deletion is a *tombstone*. Each change gets the next *row
id*, so a later revision always has higher row ids. In this package, an integer named `row` is a row id. Rows never
change, so the caches need no invalidation.

Each row has three separate checksums, so that the key index can be loaded without reading any value:

- `header_checksum` is a CRC-32 of the packed header and the key, seeded with the row id.
- `record_checksum` is the record's 64-bit XXH3, seeded with the row id. It is also what the row contributes to the
  state hash.
- `stamp_checksum` covers the row's time and author (`kvstore.state.mvcc.stamps`).

Keys, headers and records are verified whenever they are read: a wrong or missing row raises `StateCorrupt`.

Only this module knows the positions of a header's fields. Other modules use `unpack_header`, or pick fields by name
with `header_fields` and `header_slice`.
"""

import sqlite3
import struct
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from contextlib import closing
from itertools import chain, islice, repeat
from operator import itemgetter, lt
from typing import Any, Final, NamedTuple
from zlib import crc32

from xxhash import xxh3_64_digest

from kvstore.state import work_units
from kvstore.state.database.tables import META, read_meta_value
from kvstore.state.errors import StateCorrupt
from kvstore.state.mvcc.encoding import encode_record, encode_tombstones, value_of
from kvstore.state.resumable import Resumable
from kvstore.state.slots.state_hash import StateHash

# To read an old revision, a read walks back through a key's rows. It can skip at most this many rows in one step (see
# `RowHeader`).
KEY_CHANGES_PER_SKIP_LINK = 64


class RowHeader(NamedTuple):
    """A row without its key and value. A `version` of 0 marks a tombstone.

    To read an old revision, a read walks back through the key's rows by following `previous`. As in a skip list, there
    are shortcuts. Every 64th row of a key has a `skip_count` of 0, and the `skip_link` of each row points to the
    nearest earlier such row. For example, the key's 200th row links to its 192nd row, which links to its 128th row.
    Going back n changes therefore takes at most n/64 + 64 steps.
    """

    row: int  # id in the `revisions` table
    revision: int
    create_revision: int
    version: int
    lease: int
    previous: int  # id of the key's preceding row, or 0
    value_length: int
    skip_link: int  # id of the key's nearest earlier row whose `skip_count` is 0, or 0 if there is none
    skip_count: int  # the row's position among the key's rows, modulo `KEY_CHANGES_PER_SKIP_LINK`


class HeaderColumns(NamedTuple):
    """The headers of several rows, with one sequence for each field of `RowHeader`."""

    rows: Sequence[int]
    revisions: Sequence[int]
    create_revisions: Sequence[int]
    versions: Sequence[int]
    leases: Sequence[int]
    previous_rows: Sequence[int]
    value_lengths: Sequence[int]
    skip_links: Sequence[int]
    skip_counts: Sequence[int]


# A *packed* header is a header encoded as bytes, which takes a third of the memory of a `RowHeader`. This is the
# `struct` format of each field. The row id comes first and is big-endian, so packed headers sort in the order of their
# row ids.
_FIELD_FORMATS: Final = dict.fromkeys(RowHeader._fields, "q") | {"value_length": "I", "skip_count": "B"}


def header_fields(*names: str) -> struct.Struct:
    """Return a `Struct` that unpacks only the named fields of a packed header.

    The names must be in the order of `RowHeader`.

    Use this where speed matters, such as in loops over many rows. Elsewhere, prefer `unpack_header`. That function is
    slower because it builds a named tuple, which almost doubles the time to read a cached key.
    """
    assert list(names) == [name for name in RowHeader._fields if name in names], f"unknown or out of order: {names}"
    formats = [code if name in names else f"{struct.calcsize(code)}x" for name, code in _FIELD_FORMATS.items()]
    return struct.Struct(">" + "".join(formats))


def header_slice(name: str) -> slice:
    """Return the slice of a packed header that holds the named field, as a big-endian integer."""
    sizes = [struct.calcsize(code) for code in _FIELD_FORMATS.values()]
    position = RowHeader._fields.index(name)
    start = sum(sizes[:position])
    return slice(start, start + sizes[position])


_ALL_FIELDS: Final = header_fields(*RowHeader._fields)
_pack = _ALL_FIELDS.pack
_unpack = _ALL_FIELDS.unpack
_unpack_row_id = header_fields("row").unpack
_unpack_links = header_fields("row", "version", "previous", "skip_link").unpack
_unpack_skip_fields = header_fields("row", "skip_link", "skip_count").unpack
_unpack_change = header_fields("revision", "version", "previous").unpack
_unpack_pair = header_fields("row", "revision", "create_revision", "version", "lease", "value_length").unpack
_new_tuple = tuple.__new__  # builds a named tuple twice as fast as its constructor

NO_HEADER: Final = bytes(_ALL_FIELDS.size)
"""Stands in for the packed header of a key without rows. All its fields are 0."""
_NO_FIELDS: Final = _unpack(NO_HEADER)


def unpack_header(packed: bytes) -> RowHeader:
    """Unpack all fields of a header."""
    return _new_tuple(RowHeader, _unpack(packed))


def unpack_columns(headers: Iterable[bytes | None]) -> HeaderColumns:
    """Unpack one or more headers. None counts as `NO_HEADER`."""
    unpacked = [_unpack(packed) if packed else _NO_FIELDS for packed in headers]
    return _new_tuple(HeaderColumns, zip(*unpacked, strict=True))


def row_id_of(packed: bytes) -> int:
    """Return the row id in a packed header."""
    row: int = _unpack_row_id(packed)[0]
    return row


class Pair(NamedTuple):
    """A key-value pair, with the fields of etcd's `KeyValue`. The defaults describe an absent key."""

    key: bytes
    value: bytes = b""
    create_revision: int = 0
    mod_revision: int = 0
    version: int = 0
    lease: int = 0


class PairColumns:
    """Several key-value pairs without their keys, stored as one list for each remaining field of `Pair`.

    Each list is copied into a response in one call, which halves the time to answer 64 gets.
    """

    def __init__(self) -> None:
        self.values: list[bytes] = []
        self.create_revisions: list[int] = []
        self.mod_revisions: list[int] = []
        self.versions: list[int] = []
        self.leases: list[int] = []


class Change(NamedTuple):
    """A put, or a delete if `version` is 0. `previous_row` is the id of the key's preceding row, or 0."""

    row: int
    revision: int
    key: bytes
    version: int
    previous_row: int
    record: bytes


# The header fields that are also stored in separate columns, so that SQL queries can use them. Responses are built from
# the packed header and never from these columns, so reads do not verify the columns. Only `check_rows` does.
_SQL_FIELDS: Final = ("revision", "create_revision", "version", "lease", "previous", "value_length")
# The record comes last, because SQLite has to pass over a long column to reach the columns after it.
# The column `header` holds the packed `RowHeader`.
HISTORY_COLUMNS: Final[dict[str, type]] = {
    **dict.fromkeys(("id", *_SQL_FIELDS, "time_ms", "author", "stamp_checksum", "header_checksum"), int),
    **dict.fromkeys(("record_checksum", "header", "key", "record"), bytes),
}
_WIDTH: Final = len(HISTORY_COLUMNS)  # the number of list items per row in the write buffer
_CHANGE_COLUMNS: Final = ("id", "revision", "key", "version", "previous", "record")  # the fields of `Change`
_change_columns = itemgetter(*map(list(HISTORY_COLUMNS).index, _CHANGE_COLUMNS))

# Under this key, the `meta` table holds the number of rows that garbage collection has deleted.
_GARBAGE_COLLECTED_COUNT_KEY: Final = "garbage_collected_count"

_PENDING_BYTES_MAX = 4 << 20  # the write buffer is flushed at this size
_PENDING_ROW_BYTES = 2048  # added to each buffered row's size, so that the byte limit also bounds the row count
_ROWS_PER_INSERT = 64
# A multi-row INSERT copies all its records at once. If their total size exceeds this limit, the copies would not fit
# into the CPU cache, so the rows are inserted one by one instead.
_COPIED_BYTES_MAX = 256 << 10

# Sizes for reading.
_RECORD_CACHE_BYTES = 48 << 20
_HEADER_CACHE_BYTES = 8 << 20
_CACHE_ENTRY_BYTES = 130  # Python's memory overhead per entry: the integer key, the bytes object and the dict slot
_ROWS_PER_FETCH = 128

# Fragments of SQL. A query is one of these column lists, followed by `_BY_ID`, `_BY_IDS` or `_BETWEEN`.
_HEADERS = "SELECT t.id, header_checksum, header, t.key"
_RECORDS = "SELECT t.id, record_checksum, record"
_CHANGES = f"{_HEADERS}, record_checksum, record"
# An SQL condition that is true if a row's id and its `_SQL_FIELDS` columns match their copies in the first 52 bytes of
# the packed header. The comparison with '' checks that all the columns hold numbers: in SQLite, every number is less
# than any text.
_COPIES_MATCH = (
    f"max({', '.join(_SQL_FIELDS)}) < '' AND"
    f" hex(substr(header, 1, 52)) = printf('{'%016X' * 6}%08X', t.id, {', '.join(_SQL_FIELDS)})"
)
# A stamp's checksum is computed from its time and author, modulo a prime. This checksum detects any single flipped bit,
# takes only three bytes, and can also be computed in SQL.
_AUTHOR_FACTOR = 1_000_003
_STAMP_MODULUS = 8_388_593
_STAMP_MATCHES = (
    "typeof(time_ms) = 'integer' AND typeof(author) = 'integer' AND"
    f" stamp_checksum = (time_ms + (author & 0xffffffff) * {_AUTHOR_FACTOR}) % {_STAMP_MODULUS}"
)
_BY_ID = "FROM revisions t WHERE id = ?"
_CHANGE_BY_ID = f"{_CHANGES} {_BY_ID}"
_BY_IDS = "FROM json_each(?) j CROSS JOIN revisions t ON t.id = j.value"
_BETWEEN = "FROM revisions t WHERE id >= ? AND id < ? ORDER BY id"
_VALUES = f"({', '.join('?' * _WIDTH)})"
# With OR FAIL, SQLite need not keep a journal for undoing a partly executed statement.
_INSERT = f"INSERT OR FAIL INTO revisions VALUES {_VALUES}"  # noqa: S608 - constants
_INSERT_MANY = _INSERT + f", {_VALUES}" * (_ROWS_PER_INSERT - 1)


class _Cache:
    """A cache of byte strings by row id. When it grows beyond `bytes_max`, the oldest entries are evicted."""

    def __init__(self, bytes_max: int) -> None:
        self.entries: dict[int, bytes] = {}
        self._bytes_left = bytes_max

    def add(self, new: dict[int, bytes]) -> None:
        entries = self.entries
        entries.update(new)
        self._bytes_left -= sum(map(len, new.values())) + len(new) * _CACHE_ENTRY_BYTES
        while self._bytes_left < 0:
            # Evict the oldest 1/32 of the entries.
            self.discard(islice(entries, len(entries) // 32 + 1))

    def discard(self, rows: Iterable[int]) -> None:
        cached = self.entries.keys() & rows
        evicted = map(self.entries.pop, cached)
        self._bytes_left += sum(map(len, evicted)) + len(cached) * _CACHE_ENTRY_BYTES


class HistoryTable:
    """Reads and appends rows. New rows are buffered and written in bulk, and reads see them at once.

    Attributes:
        observer: Called with the key and the id of each new row, before anything can read the row.
    """

    def __init__(self, connection: sqlite3.Connection, state_hash: StateHash, *, next_row_id: int) -> None:
        self.observer: Callable[[bytes, int], None] | None = None
        self._hash = state_hash
        self.next_row_id = next_row_id
        self._connection = connection
        self._first_buffered_row = next_row_id  # rows from this id on are in `_pending`, and not yet in SQLite
        # The `HISTORY_COLUMNS` of all buffered rows, in one flat list, which is what a multi-row INSERT takes.
        self._pending: list[Any] = []
        self._pending_bytes = 0
        self._records = _Cache(_RECORD_CACHE_BYTES)
        self._headers = _Cache(_HEADER_CACHE_BYTES)
        self._stamp = (0, 0, 0)  # the time, author and stamp checksum for new rows

    def set_stamp(self, time_ms: int, author: int) -> None:
        """Set the stamp of the rows that are appended from now on."""
        checksum = (time_ms + (author & 0xFFFFFFFF) * _AUTHOR_FACTOR) % _STAMP_MODULUS
        self._stamp = (time_ms, author, checksum)

    def stamp(self, row: int) -> tuple[int, int]:
        """Return the time and the author that were stored with a row that must exist."""
        if row >= self._first_buffered_row:
            self.flush()
        for time_ms, author, is_intact in self._select(f"SELECT time_ms, author, {_STAMP_MATCHES}", [row]).fetchall():
            if not is_intact:
                raise _mismatch(row)
            return time_ms, author
        raise StateCorrupt(f"row {row} is missing")

    def times(self, rows: range) -> list[tuple[int, int]]:
        """Return the stored time and the revision of each existing row with an id in `rows`, in order."""
        if rows.stop > self._first_buffered_row:
            self.flush()
        query = f"SELECT t.id, time_ms, revision, {_STAMP_MATCHES} {_BETWEEN}"
        times = []
        for row, time_ms, revision, is_intact in self._connection.execute(query, (rows.start, rows.stop)).fetchall():
            if not is_intact:
                raise _mismatch(row)
            times.append((time_ms, revision))
        return times

    def append(
        self,
        key: bytes,
        value: bytes,
        previous: bytes,
        *,
        revision: int,
        create_revision: int,
        version: int,
        lease: int,
    ) -> bytes:
        """Append a row to the write buffer, add it to the state hash, and return its packed header.

        `previous` is the packed header of the key's preceding row, or `NO_HEADER` if the key has no rows.
        """
        row = self.next_row_id
        length = len(value)
        previous_row, old_skip_link, old_skip_count = _unpack_skip_fields(previous)
        skip_link = old_skip_link if old_skip_count else previous_row
        skip_count = (old_skip_count + 1) % KEY_CHANGES_PER_SKIP_LINK
        record = encode_record(key, value, create_revision, revision, version, lease)
        packed = _pack(row, revision, create_revision, version, lease, previous_row, length, skip_link, skip_count)

        if self.observer is not None:
            self.observer(key, row)
        checksum = xxh3_64_digest(record, row)
        self._hash.add_rows(checksum)

        pending = self._pending
        pending += (row, revision, create_revision, version, lease, previous_row, length)
        pending += self._stamp
        pending += (crc32(key, crc32(packed, row)), checksum, packed, key, record)
        self.next_row_id = row + 1
        self._pending_bytes += len(record) + _PENDING_ROW_BYTES
        if self._pending_bytes >= _PENDING_BYTES_MAX:
            self.flush()
        return packed

    def append_puts(
        self,
        keys: list[bytes],
        values: list[bytes],
        previous: HeaderColumns,
        *,
        revision: int,
        create_revisions: list[int],
        versions: list[int],
        leases: list[int],
    ) -> list[bytes]:
        """Append a put for each of several distinct keys, like `append`, and return the packed headers."""
        records = list(map(encode_record, keys, values, create_revisions, repeat(revision), versions, leases))
        lengths = list(map(len, values))
        headers = self._next_headers(
            previous, revision, create_revisions=create_revisions, versions=versions, leases=leases, lengths=lengths
        )
        return self._extend(keys, headers, records)

    def append_tombstones(self, keys: list[bytes], previous: HeaderColumns, *, revision: int) -> list[bytes]:
        """Append a tombstone for each of several distinct keys, and return the packed headers."""
        zeros = [0] * len(keys)
        headers = self._next_headers(
            previous, revision, create_revisions=zeros, versions=zeros, leases=zeros, lengths=zeros
        )
        return self._extend(keys, headers, encode_tombstones(keys, revision))

    def _next_headers(
        self,
        previous: HeaderColumns,
        revision: int,
        *,
        create_revisions: list[int],
        versions: list[int],
        leases: list[int],
        lengths: list[int],
    ) -> HeaderColumns:
        """Build the headers for the next rows of the table.

        `previous` has the header of each key's preceding row. The new headers link to those rows in the same way as in
        `append`.
        """
        count = len(previous.rows)
        links = zip(previous.rows, previous.skip_links, previous.skip_counts, strict=True)
        return HeaderColumns(
            rows=list(range(self.next_row_id, self.next_row_id + count)),
            revisions=[revision] * count,
            create_revisions=create_revisions,
            versions=versions,
            leases=leases,
            previous_rows=previous.rows,
            value_lengths=lengths,
            skip_links=[skip_link if skip_count else row for row, skip_link, skip_count in links],
            skip_counts=[(skip_count + 1) % KEY_CHANGES_PER_SKIP_LINK for skip_count in previous.skip_counts],
        )

    def _extend(self, keys: list[bytes], headers: HeaderColumns, records: list[bytes]) -> list[bytes]:
        """Add many rows to the write buffer and to the state hash, and return their packed headers.

        For speed, this works on whole columns instead of looping over the rows in Python.
        """
        rows = headers.rows
        packed = list(map(_pack, *headers))
        if self.observer is not None:
            for key, row in zip(keys, rows, strict=True):
                self.observer(key, row)
        record_checksums = list(map(xxh3_64_digest, records, rows))
        self._hash.add_rows(b"".join(record_checksums))
        header_checksums = map(crc32, keys, map(crc32, packed, rows))

        stamps = (repeat(column, len(rows)) for column in self._stamp)
        id_and_sql_fields = headers[: 1 + len(_SQL_FIELDS)]
        columns = (*id_and_sql_fields, *stamps, header_checksums, record_checksums, packed, keys, records)
        self._pending += chain.from_iterable(zip(*columns, strict=True))
        self.next_row_id += len(rows)
        self._pending_bytes += sum(map(len, records)) + len(rows) * _PENDING_ROW_BYTES
        if self._pending_bytes >= _PENDING_BYTES_MAX:
            self.flush()
        return packed

    def flush(self) -> None:
        """Write the buffered rows to SQLite, without committing."""
        if not self._pending:
            return
        step = _WIDTH * _ROWS_PER_INSERT
        for start in range(0, len(self._pending), step):
            columns = self._pending[start : start + step]
            records = columns[_WIDTH - 1 :: _WIDTH]
            if sum(map(len, records)) <= _COPIED_BYTES_MAX:
                # Pass the four BLOB columns as bytearrays. For each `bytes` parameter, sqlite3 searches for an
                # adapter, which takes longer than copying a small value.
                for blob in range(_WIDTH - 4, _WIDTH):
                    columns[blob::_WIDTH] = map(bytearray, columns[blob::_WIDTH])
                if len(columns) == step:
                    self._connection.execute(_INSERT_MANY, columns)
                    continue
            rows = [columns[n : n + _WIDTH] for n in range(0, len(columns), _WIDTH)]
            self._connection.executemany(_INSERT, rows)

        self._pending = []
        self._pending_bytes = 0
        self._first_buffered_row = self.next_row_id

    def delete(self, rows: Iterable[int]) -> None:
        """Delete the given rows, ignoring any that no longer exist."""
        self.flush()
        rows = list(rows)
        self._records.discard(rows)
        self._headers.discard(rows)
        count = self._connection.executemany("DELETE FROM revisions WHERE id = ?", zip(rows)).rowcount
        if count > 0:
            _write_garbage_collected_count(self._connection, _read_garbage_collected_count(self._connection) + count)

    def record(self, row: int) -> bytes:
        """Return the record of a row that must exist."""
        if row >= self._first_buffered_row:
            # The record is the last of the row's `_WIDTH` items in the buffer.
            record: bytes = self._pending[(row - self._first_buffered_row + 1) * _WIDTH - 1]
            return record
        return self._records.entries.get(row) or self._load_records([row])[row]

    def records(self, rows: Sequence[int]) -> list[bytes]:
        """Return the records of distinct rows that must exist."""
        cached: list[Any] = list(map(self._records.entries.get, rows))
        if all(cached):
            return cached
        stored_end = self._first_buffered_row
        missing = [row for row, hit in zip(rows, cached, strict=True) if not hit and row < stored_end]
        loaded = self._load_records(missing)
        return [hit or loaded.get(row) or self.record(row) for row, hit in zip(rows, cached, strict=True)]

    def pairs(self, headers: Iterable[bytes | None], bytes_max: int, *, as_records: bool) -> PairColumns:
        """Read the key-value pair for each packed header, and stop once the values exceed `bytes_max` in total.

        If a header is None or a tombstone, its pair has an empty value and 0 in all other fields. With `as_records`,
        the list of values holds the whole records instead.
        """
        pairs = PairColumns()
        for packed in headers:
            row, revision, create_revision, version, lease, value_length = _unpack_pair(packed or NO_HEADER)
            if version and as_records:
                value = self.record(row)
            elif version and value_length:
                value = self.record(row)[-value_length:]  # a record ends with its value
            else:
                value = b""
            pairs.values.append(value)
            pairs.create_revisions.append(create_revision)
            pairs.mod_revisions.append(revision if version else 0)
            pairs.versions.append(version)
            pairs.leases.append(lease)
            bytes_max -= len(value)
            if bytes_max < 0:
                break
        return pairs

    def _load_records(self, rows: list[int]) -> dict[int, bytes]:
        """Read records from SQLite, verify and cache them, and return them by row id."""
        loaded = {}
        for row, checksum, record in self._select(_RECORDS, rows).fetchall():
            if type(record) is not bytes or xxh3_64_digest(record, row) != checksum:
                raise _mismatch(row)
            loaded[row] = record
        _check_found(rows, loaded)
        self._records.add(loaded)
        return loaded

    def headers(self, rows: Sequence[int]) -> list[bytes]:
        """Return the packed headers of distinct rows that must exist."""
        cached: list[Any] = list(map(self._headers.entries.get, rows))
        if all(cached):
            return cached
        missing = [row for row, hit in zip(rows, cached, strict=True) if not hit]
        if max(missing) >= self._first_buffered_row:
            self.flush()
        with closing(self._select(_HEADERS, missing)) as cursor:
            loaded = {row: header for row, header, _ in _verify_headers(cursor)}
        _check_found(missing, loaded)
        self._headers.add(loaded)
        return [hit or loaded[row] for row, hit in zip(rows, cached, strict=True)]

    def walk_back(self, headers: list[bytes], row_id_end: int) -> Resumable[list[bytes]]:
        """Replace each packed header by the header that its key had before the row `row_id_end` was written.

        If the key did not exist at that point, its header is replaced by empty bytes.
        """
        # Each round takes one step back for all the keys that are still unresolved, and reads their rows together.
        positions: Sequence[int] = range(len(headers))
        while positions:
            next_rows: dict[int, int] = {}  # position -> the row to look at next
            for position in positions:
                row, version, previous, skip_link = _unpack_links(headers[position])
                if row < row_id_end:
                    if not version:
                        headers[position] = b""
                elif version == 1 and previous < row_id_end:
                    # This row is too new for the read, and it created the key. The key's preceding row, if any, is old
                    # enough, but can only be a tombstone. So the key did not exist at that point. Do not read the
                    # tombstone, because garbage collection may have deleted it.
                    headers[position] = b""
                else:
                    next_rows[position] = skip_link if skip_link >= row_id_end else previous

            positions = list(next_rows)
            older_headers = self.headers(list(next_rows.values()))
            for position, header in zip(positions, older_headers, strict=True):
                headers[position] = header
            yield work_units.step_back(len(positions))
        return headers

    def data_sizes(self, rows: list[int]) -> sqlite3.Cursor:
        """Return a cursor over the id and the size of each given row that still exists, in the order of the ids.

        The size is the length of the value plus twice the length of the key, because a row stores its key twice. A row
        is read only when the cursor reaches it. No checksums are verified.
        """
        self.flush()
        # If corruption has changed the column's type, `&` and `ifnull` still turn its content into an integer.
        return self._select("SELECT t.id, ifnull((value_length & 0xffffffff) + 2 * length(t.key), 0)", rows)

    def _select(self, columns: str, rows: list[int]) -> sqlite3.Cursor:
        """Run the SELECT clause `columns` on the given row ids. Several ids are passed as one JSON array.

        The results are in the order of the ids, because the array is sorted and CROSS JOIN makes it the outer loop.
        """
        if len(rows) == 1:
            return self._connection.execute(f"{columns} {_BY_ID}", rows)
        return self._connection.execute(f"{columns} {_BY_IDS}", (str(sorted(rows)),))

    def page(self, start: int, end: int, *, rows_max: int, bytes_max: int) -> list[tuple[bytes, RowHeader]]:
        """Return the keys and headers of the first rows with ids in [`start`, `end`).

        The page ends after `rows_max` rows, or once the rows' keys and values reach `bytes_max` in total.
        """
        if end > self._first_buffered_row:
            self.flush()
        page = []
        with closing(self._connection.execute(f"{_HEADERS} {_BETWEEN}", (start, end))) as cursor:
            for _, packed, key in _verify_headers(cursor):
                header = unpack_header(packed)
                if header.row < start:
                    raise StateCorrupt(f"row {header.row} is out of order")
                page.append((key, header))
                bytes_max -= len(key) + header.value_length
                if bytes_max <= 0 or len(page) == rows_max:
                    break
        return page

    def first_header_from(self, start: int) -> RowHeader | None:
        """Return the header of the first existing row with an id of at least `start`, or None."""
        for _key, header in self.page(start, self.next_row_id, rows_max=1, bytes_max=0):
            return header
        return None

    def changes(self, start: int, end: int) -> Generator[Change, None, None]:
        """Yield the rows in [`start`, `end`) that exist. Close the generator before any other use of the table."""
        if start < self._first_buffered_row:
            with closing(self._connection.execute(f"{_CHANGES} {_BETWEEN}", (start, end))) as cursor:
                yield from _verify_changes(cursor)
        buffer_start = max(start - self._first_buffered_row, 0) * _WIDTH
        buffer_end = (end - self._first_buffered_row) * _WIDTH
        for offset in range(buffer_start, buffer_end, _WIDTH):
            yield _new_tuple(Change, _change_columns(self._pending[offset : offset + _WIDTH]))

    def all_keys_and_headers(
        self, on_progress: Callable[[float], None] = lambda _share: None
    ) -> Iterator[tuple[Sequence[bytes], Sequence[bytes]]]:
        """Yield the keys and packed headers of all rows, in pages, and finally check that no row was missing.

        This takes most of a restart's time, so it works on whole columns, without a Python loop over the rows.
        `on_progress` is called after each page, with the share of the rows that has been read.

        Raises:
            StateCorrupt: If a row is altered, out of order or missing.
        """
        expected = expected_row_count(self._connection, next_row_id=self.next_row_id)
        count = 0
        last = 0
        with closing(self._connection.execute(f"{_HEADERS} FROM revisions t ORDER BY id")) as cursor:
            while page := cursor.fetchmany(_ROWS_PER_FETCH):
                rows, checksums, headers, keys = zip(*page, strict=True)
                try:
                    is_intact = tuple(map(crc32, keys, map(crc32, headers, rows))) == checksums
                except TypeError:
                    is_intact = False
                # The second test checks that the row ids increase.
                if not is_intact or not all(map(lt, (last, *rows), rows)):
                    raise StateCorrupt(f"checksum mismatch or wrong order in rows {rows[0]} to {rows[-1]}")
                count += len(rows)
                last = rows[-1]
                yield keys, headers
                on_progress(count / max(expected, count))
        check_row_count(self._connection, count=count, last=last, next_row_id=self.next_row_id)


def try_read_row(connection: sqlite3.Connection, row: int) -> Pair | None:
    """Return a row's pair, or None if the row is missing or fails a checksum. May raise `sqlite3.Error`."""
    matches = connection.execute(_CHANGE_BY_ID, (row,)).fetchall()
    for _, header_checksum, packed, key, record_checksum, record in matches:
        if not type(packed) is type(key) is type(record) is bytes:
            return None
        if crc32(key, crc32(packed, row)) == header_checksum and xxh3_64_digest(record, row) == record_checksum:
            _row, revision, create_revision, version, lease, value_length = _unpack_pair(packed)
            return _new_tuple(Pair, (key, value_of(record, value_length), create_revision, revision, version, lease))
    return None


def expected_row_count(connection: sqlite3.Connection, *, next_row_id: int) -> int:
    """Return the number of rows that were written and not garbage-collected."""
    return next_row_id - 1 - _read_garbage_collected_count(connection)


def check_row_count(connection: sqlite3.Connection, *, count: int, last: int, next_row_id: int) -> None:
    """Raise `StateCorrupt` if a full scan has missed rows.

    `count` is the number of rows that the scan found, and `last` is the id of the last of those rows.
    """
    expected = expected_row_count(connection, next_row_id=next_row_id)
    if (count, last) != (expected, next_row_id - 1):
        raise StateCorrupt(f"found {count} rows up to id {last}, expected {expected} up to id {next_row_id - 1}")


def check_rows(connection: sqlite3.Connection, clause: str, parameters: dict[str, Any]) -> None:
    """Verify all columns of the rows selected by `clause`, which starts with `FROM revisions t`."""
    # A node that sends a snapshot spends most of its time in this function. For speed, SQL rather than Python checks
    # that the columns such as `revision` match their copies in the packed header.
    query = f"{_CHANGES}, {_COPIES_MATCH} AND {_STAMP_MATCHES} {clause}"
    for columns in connection.execute(query, parameters):
        row, header_checksum, header, key, record_checksum, record, copies_match = columns
        try:
            is_intact = (
                crc32(key, crc32(header, row)) == header_checksum and xxh3_64_digest(record, row) == record_checksum
            )
        except TypeError:
            is_intact = False
        if not (is_intact and copies_match):
            raise _mismatch(row)


def _write_garbage_collected_count(connection: sqlite3.Connection, count: int) -> None:
    """Record how many rows were deleted on purpose. Any further missing row is corruption."""
    META.write(connection, [(_GARBAGE_COLLECTED_COUNT_KEY, str(count))])


def _read_garbage_collected_count(connection: sqlite3.Connection) -> int:
    return int(read_meta_value(connection, _GARBAGE_COLLECTED_COUNT_KEY) or 0)


def _verify_headers(cursor: sqlite3.Cursor) -> Iterator[tuple[int, bytes, bytes]]:
    """Yield the verified (row id, packed header, key) of each result of a `_HEADERS` query."""
    for row, checksum, header, key in cursor:
        # A flipped bit in SQLite's own encoding of a row can change the types of the row's columns.
        are_bytes = type(header) is type(key) is bytes
        if not are_bytes or crc32(key, crc32(header, row)) != checksum:
            raise _mismatch(row)
        yield row, header, key


def _verify_changes(cursor: sqlite3.Cursor) -> Iterator[Change]:
    """Yield a verified `Change` for each result of a `_CHANGES` query."""
    for row, header_checksum, header, key, record_checksum, record in cursor:
        try:
            if crc32(key, crc32(header, row)) != header_checksum or xxh3_64_digest(record, row) != record_checksum:
                raise _mismatch(row)
        except TypeError:
            raise _mismatch(row) from None
        revision, version, previous = _unpack_change(header)
        yield _new_tuple(Change, (row, revision, key, version, previous, record))


def _check_found(rows: list[int], found: dict[int, bytes]) -> None:
    if missing := rows - found.keys():
        raise StateCorrupt(f"row {min(missing)} is missing")


def _mismatch(row: int) -> StateCorrupt:
    return StateCorrupt(f"checksum mismatch in row {row}")
