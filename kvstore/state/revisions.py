"""MVCC storage: the append-only `revisions` table, and `head`, which maps each key to its newest row.

An index on (key, revision) would cost a random B-tree insert per put. Appending does not, and `head` has just one small
row per key, overwritten in place.

Each row links to the key's previous row, so a historical read walks back from the head. As in a skip list, a row also
links to the key's last *milestone* (every 64th of its rows), so passing n changes takes at most n/64 + 64 steps. Row
ids increase with revisions, so a revision is converted to a bound on row ids by bisection.

New rows are buffered and written in bulk at the next commit, or earlier if a query needs them. The head cache always
covers the buffered rows, so looking up one key never forces a flush.

A *write transaction* consists of the writes between two calls of `end_write`. They share one new revision.
"""

import sqlite3
from collections.abc import Iterator, Sequence
from contextlib import closing
from functools import partial
from typing import Any, Final, NamedTuple, Protocol
from weakref import WeakSet
from zlib import crc32

from kvproto.etcd.rpc_pb2 import KeyValue

from kvstore.state.checksums import ROW, check_row, record_checksum, row_checksum
from kvstore.state.errors import Compacted, FutureRevision, StateCorrupt
from kvstore.state.leases import LeaseTable
from kvstore.state.state_hash import StateHash
from kvstore.state.validation import Interval
from kvstore.state.work import BYTES_PER_UNIT, Work

MILESTONE_EVERY = 64  # rows of one key

_PENDING_MAX = 4096  # buffered rows that trigger a flush
_PENDING_BYTES_MAX = 4 << 20
_PAGE_ROWS = 512
_PAGE_BYTES = 1 << 20
_CACHE_BYTES_MAX = 32 * 1024 * 1024
_VALUES_BYTES_MAX = 8 * 1024 * 1024
_CACHE_ENTRY_BYTES = 400  # a Head, its integers, the key's object and a dict slot, roughly


_ABSENT: Final = (b"", 0, 0, 0, 0)
_INSERT = (
    "INSERT INTO revisions"
    " (id, revision, key, value, create_revision, version, lease, previous, milestone, ordinal, checksum)"
    " VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)"
)
_SET_HEAD = "INSERT OR REPLACE INTO head (key, row, deleted) VALUES (?, ?, ?)"
_HEAD_COLUMNS = "r.id, r.revision, r.create_revision, r.version, r.lease, r.milestone, r.ordinal"
_HEAD = f"SELECT {_HEAD_COLUMNS} FROM head h JOIN revisions r ON r.id = h.row WHERE h.key = ?"  # noqa: S608 - constants
_SIZE = "length(r.key) + length(r.value)"
_HEADS_AFTER = (
    f"SELECT h.key, {_HEAD_COLUMNS}, {_SIZE} FROM head h JOIN revisions r ON r.id = h.row"  # noqa: S608 - constants
    " WHERE h.key >= ? ORDER BY h.key"
)
_HEADS_BETWEEN = _HEADS_AFTER.replace("h.key >= ?", "h.key >= ? AND h.key < ?")
_HEADS_OF_LEASE = (
    f"SELECT l.key, {_HEAD_COLUMNS}, l.checksum, ifnull({_SIZE}, 0) FROM lease_keys l"  # noqa: S608 - constants
    " LEFT JOIN head h ON h.key = l.key LEFT JOIN revisions r ON r.id = h.row"
    " WHERE l.lease = ? AND l.key >= ? ORDER BY l.key"
)
_OLDER_HEAD = (
    f"SELECT {_HEAD_COLUMNS} FROM revisions n JOIN revisions r"  # noqa: S608 - constants
    " ON r.id = CASE WHEN n.milestone >= ? THEN n.milestone ELSE n.previous END WHERE n.id = ?"
)
_ROWS = f"SELECT {ROW}, {_SIZE} FROM revisions r WHERE id >= ? AND id < ? ORDER BY id"  # noqa: S608 - constants
_PREVIOUS_LEASES = (
    f"SELECT r.id, r.key, r.previous, p.lease, {_SIZE} + ifnull(length(p.value), 0) FROM revisions r"  # noqa: S608
    " LEFT JOIN revisions p ON p.id = r.previous WHERE r.id >= ? AND r.id < ? ORDER BY r.id"
)
_ROW = f"SELECT {ROW} FROM revisions WHERE id = ?"  # noqa: S608 - constants
_REVISION_FROM = "SELECT id, revision FROM revisions WHERE id >= ? ORDER BY id LIMIT 1"


class Head(NamedTuple):
    """A key's newest row, without its value. A `version` of 0 marks a tombstone."""

    row: int  # id in the `revisions` table
    revision: int
    create_revision: int
    version: int
    lease: int
    milestone: int  # row id of the key's last milestone, or 0
    ordinal: int  # position among the key's rows, from 1; unlike `version`, it continues after a delete


_make_head = partial(tuple.__new__, Head)
"""Builds a `Head` from a tuple twice as fast as the constructor."""


class Reader(Protocol):
    """A read in progress. Garbage collection preserves its `revision` while it is in `Revisions.readers`."""

    revision: int


class Pin:
    """Keeps `revision` readable, even if it is compacted, for as long as this object is referenced."""

    def __init__(self, revisions: "Revisions", revision: int) -> None:
        self.revision = revision
        revisions.readers.add(self)


class Revisions:
    """The key space and its history.

    Attributes:
        revision: Revision of the last finished write transaction.
        rows_end: Id of the next row.
    """

    def __init__(
        self,
        connection: sqlite3.Connection,
        state_hash: StateHash,
        leases: LeaseTable,
        *,
        revision: int,
        compacted_revision: int,
        rows_end: int,
    ) -> None:
        self.connection = connection
        self.revision = revision
        self.compacted_revision = compacted_revision
        self.rows_end = rows_end
        self.leases = leases
        self.readers: WeakSet[Reader] = WeakSet()
        self._hash = state_hash
        self._write_start = rows_end  # the first row of the write transaction in progress
        self._stored_end = rows_end  # rows below are in SQLite
        # Uses bytearray because sqlite3 searches for an adapter for each `bytes`, which takes as long as the insert.
        self._pending: list[tuple[int, int, bytearray, bytearray, int, int, int, int, int, int, int]] = []
        self._pending_bytes = 0
        self._changed: dict[bytes, tuple[int, bool]] = {}  # unflushed heads: key -> (row, is deleted)
        self._heads: dict[bytes, Head] = {}
        self._heads_bytes = 0
        self._values: dict[int, bytes] = {}  # cache by row id; rows are immutable
        self._values_bytes = 0

    @property
    def visible_revision(self) -> int:
        """The current revision, including the write transaction in progress if it has written anything."""
        return self.revision + (self.rows_end > self._write_start)

    def check_readable(self, revision: int, *, current: int) -> None:
        """Raise `FutureRevision` or `Compacted` unless `revision` is readable. Zero or less means `current`."""
        if revision > current:
            raise FutureRevision(required=revision, current=current)
        if 0 < revision < self.compacted_revision:
            raise Compacted(required=revision, first_revision=self.compacted_revision)

    def compact(self, revision: int) -> None:
        """Make history older than `revision` unreadable. Garbage collection deletes the rows later.

        Raises:
            Compacted: If `revision` is not newer than the last compaction.
            FutureRevision: If `revision` is newer than the current revision.
        """
        if revision <= self.compacted_revision:
            raise Compacted(required=revision, first_revision=self.compacted_revision)
        if revision > self.revision:
            raise FutureRevision(required=revision, current=self.revision)
        self.compacted_revision = revision
        self._hash.add_event("compacted", revision)

    def bump(self, revision: int) -> None:
        """Advance to `revision` and mark all earlier history compacted.

        Watches and verification rely on every readable revision having a row. The new revision gets a tombstone of
        the empty key, which no request can address and the next compaction removes.
        """
        assert revision >= self.revision, f"revision {self.revision} cannot go back to {revision}"
        if revision > self.revision:
            self.revision = revision - 1
            self._append(b"", b"", 0, 0, 0, self.head(b""))
            self.end_write()
        self.compacted_revision = revision

    def oldest_pinned_revision(self) -> int:
        """Return the oldest revision that is being read, or the current one if there are no readers."""
        return min((reader.revision for reader in self.readers), default=self.revision)

    # Reading one key

    def head(self, key: bytes) -> Head | None:
        """Return the key's newest row, which may be a tombstone, or None if it has no rows."""
        head = self._heads.get(key)
        if head is None:
            row = self.connection.execute(_HEAD, (key,)).fetchone()
            if row is None:
                return None
            head = Head._make(row)
            if self._heads_bytes > _CACHE_BYTES_MAX and not self._pending:  # otherwise the next flush empties it
                self._heads.clear()
                self._heads_bytes = 0
            self._cache(key, head)
        return head

    def live_head(self, key: bytes) -> Head | None:
        """Return the key's newest row, or None if the key is absent or deleted."""
        head = self.head(key)
        return head if head is not None and head.version else None

    def head_before(self, head: Head | None, rows_end: int) -> Head | None:
        """Walk back from a key's `head` to its newest row with an id below `rows_end`; return None if it has none."""
        while head is not None and head.row >= rows_end:
            self.flush()
            older = self.connection.execute(_OLDER_HEAD, (rows_end, head.row)).fetchone()
            head = None if older is None else _make_head(older)
        return head

    def value(self, row: int) -> bytes:
        """Return the value stored in a row, or raise `StateCorrupt` if the row is missing or fails its checksum."""
        if row >= self._stored_end:
            return bytes(self._pending[row - self._stored_end][3])
        value = self._values.get(row)
        if value is None:
            found = self.connection.execute(_ROW, (row,)).fetchone()
            if found is None:
                raise StateCorrupt(f"row {row} is missing")
            check_row(*found)
            value = found[3]
            self._values_bytes += len(value) + _CACHE_ENTRY_BYTES
            if self._values_bytes > _VALUES_BYTES_MAX:
                self._values.clear()
                self._values_bytes = len(value) + _CACHE_ENTRY_BYTES
            self._values[row] = value
        return value

    def get(self, key: bytes) -> tuple[bytes, int, int, int, int]:
        """Return (value, create revision, mod revision, version, lease). An absent key has version 0."""
        head = self._heads.get(key) or self.head(key)
        if head is not None and head.row >= self._write_start:  # written by a command that is still being applied
            head = self.head_before(head, self._write_start)
        if head is None or not head.version:
            return _ABSENT
        row, revision, create_revision, version, lease, _, _ = head
        return self.value(row), create_revision, revision, version, lease

    def key_value(self, key: bytes, head: Head) -> KeyValue:
        """Load the value of `head` and build the API's message."""
        return KeyValue(
            key=key,
            create_revision=head.create_revision,
            mod_revision=head.revision,
            version=head.version,
            value=self.value(head.row),
            lease=head.lease,
        )

    # Scanning

    def heads(self, keys: Interval) -> Iterator[tuple[bytes, Head, int]]:
        """Yield (key, head, work units) in key order. The caller may pause, or delete keys that it has received.

        Deleted keys are included: skipping a long run of tombstones is work too, and has to be counted.
        """
        start, more = keys.start, True
        while more:
            query = (_HEADS_AFTER, start) if keys.end is None else (_HEADS_BETWEEN, start, keys.end)
            page, more = self._page(*query)
            # The first key is charged for reading the page, because the caller may stop after it.
            cost = 1 + len(page) // 8 + sum([row[-1] for row in page]) // BYTES_PER_UNIT
            for row in page:
                yield row[0], _make_head(row[1:-1]), cost
                cost = 1
            if more:
                start = page[-1][0] + b"\0"

    def heads_of_lease(self, lease_id: int) -> Iterator[tuple[bytes, Head, int]]:
        """Yield the keys attached to a lease, in the same form as `heads`.

        Raises:
            StateCorrupt: If the lease's key list is corrupt.
        """
        start, more = b"", True
        while more:
            page, more = self._page(_HEADS_OF_LEASE, lease_id, start)
            for row in page:
                key, head = row[0], _make_head(row[1:-2])
                if row[-2] != record_checksum((lease_id, key)) or head.lease != lease_id:
                    raise StateCorrupt(f"the row of lease_keys for lease {lease_id} and key {key!r} is corrupt")
                yield key, head, 1 + row[-1] // BYTES_PER_UNIT
            if more:
                start = page[-1][0] + b"\0"

    def lease_keys(self, lease_id: int) -> Work[list[bytes]]:
        """Return the sorted keys attached to a lease as of the revision at which the work starts.

        The lease_keys table has no history, so keys that change during the scan are taken from their previous rows.
        """
        _pin, rows_end = Pin(self, self.revision), self._write_start
        keys: dict[bytes, None] = {}
        for key, head, cost in self.heads_of_lease(lease_id):
            if head.row < rows_end:
                keys[key] = None
            yield cost
        for page in self._pages_by_id(_PREVIOUS_LEASES, range(rows_end, self.rows_end)):
            for _, key, previous, previous_lease, size in page:
                if previous < rows_end and previous_lease == lease_id:
                    keys[key] = None
                yield 1 + size // BYTES_PER_UNIT
        return sorted(keys)

    def rows(self, ids: range) -> Iterator[list[tuple[int, int, bytes, bytes, int, int, int]]]:
        """Yield pages of (id, revision, key, value, create revision, version, lease).

        Raises:
            StateCorrupt: If a row does not match its checksum.
        """
        for page in self._pages_by_id(_ROWS, ids):
            for row in page:
                check_row(*row[:-1])
            yield [row[:-2] for row in page]

    def _pages_by_id(self, sql: str, ids: range) -> Iterator[list[Any]]:
        start, more = ids.start, True
        while more:
            page, more = self._page(sql, start, ids.stop)
            yield page
            if more:
                start = page[-1][0] + 1

    def _page(self, sql: str, *parameters: object) -> tuple[list[Any], bool]:
        """Return the first rows of a query whose last column is a size in bytes, and whether more may follow."""
        self.flush()
        page, size = [], 0
        with closing(self.connection.execute(sql, parameters)) as cursor:
            for row in cursor:
                page.append(row)
                size += row[-1]
                if size >= _PAGE_BYTES or len(page) == _PAGE_ROWS:
                    return page, True
        return page, False

    def rows_end_at(self, revision: int) -> int:
        """Return the exclusive upper bound of the ids of all rows up to and including `revision`."""
        if revision >= self.visible_revision:
            return self.rows_end
        if revision == self.revision:
            return self._write_start
        self.flush()
        low, high = 1, self.rows_end  # the result lies in [low, high]
        while low < high:
            middle = (low + high) // 2
            found = self.connection.execute(_REVISION_FROM, (middle,)).fetchone()
            if found is None or found[1] > revision:
                high = middle
            else:
                low = found[0] + 1
        return low

    # Writing

    def put(self, key: bytes, value: bytes, lease: int, head: Head | None) -> None:
        """Append a put. `head` must be the key's current head."""
        if head is not None and head.version:
            self._append(key, value, head.create_revision, head.version + 1, lease, head)
        else:
            self._append(key, value, self.revision + 1, 1, lease, head)

    def put_batch(self, keys: Sequence[bytes], values: Sequence[bytes]) -> range:
        """Append puts without leases, each in its own write transaction, and return their revisions.

        This inlines `put` and `end_write`, because a busy store spends most of its time here.
        """
        assert self._write_start == self.rows_end, "a write transaction is in progress"
        heads, changed, add_pending = self._heads, self._changed, self._pending.append
        first_row, first_revision = self.rows_end, self.revision + 1
        row, revision = first_row, first_revision
        create_revisions, versions = [], []
        for key, value in zip(keys, values, strict=True):
            head = heads.get(key) or self.head(key)
            if head is None:
                create_revision, version, previous, milestone, ordinal = revision, 1, 0, 0, 1
                self._heads_bytes += len(key) + _CACHE_ENTRY_BYTES
            else:
                previous, _, create_revision, version, lease, milestone, ordinal = head
                if version:
                    version += 1
                else:
                    create_revision, version = revision, 1
                if ordinal % MILESTONE_EVERY == 0:
                    milestone = previous
                ordinal += 1
                if lease:
                    self.leases.move_key(key, old=lease, new=0)
            mixed = revision ^ create_revision
            checksum = crc32(value, crc32(key, row ^ version ^ mixed ^ (mixed >> 32)))  # row_checksum, inline
            checksum += previous + milestone + ordinal
            k, v = bytearray(key), bytearray(value)
            add_pending((row, revision, k, v, create_revision, version, 0, previous, milestone, ordinal, checksum))
            create_revisions.append(create_revision)
            versions.append(version)
            changed[key] = row, False
            heads[key] = _make_head((row, revision, create_revision, version, 0, milestone, ordinal))
            row += 1
            revision += 1
        self._hash.add_puts(first_row, first_revision, keys, values, create_revisions, versions)
        self.rows_end = self._write_start = first_row + len(keys)
        self.revision += len(keys)
        if len(self._pending) >= _PENDING_MAX:
            self.flush()
        return range(first_revision, self.revision + 1)

    def delete(self, key: bytes, head: Head) -> None:
        """Append a tombstone for a live key, given its current head."""
        assert head.version > 0, f"key {key!r} is already deleted"
        self._append(key, b"", 0, 0, 0, head)

    def end_write(self) -> None:
        """End the write transaction. The revision advances only if it wrote something."""
        self.revision = self.visible_revision
        self._write_start = self.rows_end

    def flush(self) -> None:
        """Write the buffered rows to SQLite, without committing."""
        if not self._pending:
            return
        self.connection.executemany(_INSERT, self._pending)
        heads = [(bytearray(key), row, deleted) for key, (row, deleted) in sorted(self._changed.items())]
        self.connection.executemany(_SET_HEAD, heads)
        self.leases.flush()
        self._pending.clear()
        self._pending_bytes = 0
        self._changed.clear()
        self._stored_end = self.rows_end
        if self._heads_bytes > _CACHE_BYTES_MAX:
            self._heads.clear()
            self._heads_bytes = 0

    def _append(  # noqa: PLR0917 - hot path; keyword arguments are slower
        self, key: bytes, value: bytes, create_revision: int, version: int, lease: int, head: Head | None
    ) -> None:
        row, revision = self.rows_end, self.revision + 1
        if head is None:
            previous, milestone, ordinal, old_lease = 0, 0, 1, 0
        else:
            previous, _, _, _, old_lease, milestone, ordinal = head
            if ordinal % MILESTONE_EVERY == 0:
                milestone = previous
            ordinal += 1
        checksum = row_checksum(row, revision, key, value, create_revision, version, lease)
        checksum += previous + milestone + ordinal
        k, v = bytearray(key), bytearray(value)
        self._pending.append(
            (row, revision, k, v, create_revision, version, lease, previous, milestone, ordinal, checksum)
        )
        self._changed[key] = row, version == 0
        self._hash.add_row(row, revision, key, value, create_revision, version, lease)
        if lease != old_lease:
            self.leases.move_key(key, old=old_lease, new=lease)
        self.rows_end = row + 1
        self._cache(key, _make_head((row, revision, create_revision, version, lease, milestone, ordinal)))
        self._pending_bytes += len(key) + len(value)
        if len(self._pending) >= _PENDING_MAX or self._pending_bytes >= _PENDING_BYTES_MAX:
            self.flush()

    def _cache(self, key: bytes, head: Head) -> None:
        if key not in self._heads:
            self._heads_bytes += len(key) + _CACHE_ENTRY_BYTES
        self._heads[key] = head
