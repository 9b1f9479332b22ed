"""Scans of the MVCC history in revision order: garbage collection, the change feed for watches, and HashKV.

A key's *head* is its newest row in the `revisions` table. A *pinned* revision is one that a running read still needs.
"""

from contextlib import closing
from dataclasses import dataclass
from typing import NamedTuple
from zlib import crc32

from kvproto.etcd.rpc_pb2 import KeyValue, RangeResponse

from kvstore.state.checksums import ROW, check_row
from kvstore.state.errors import Compacted
from kvstore.state.revisions import Revisions
from kvstore.state.work import Work

_GC_BYTES_MAX = 8 << 20
_HASH_ROWS_MAX = 1000
_HASH_BYTES_MAX = 1 << 20

_GC_CANDIDATES = (
    "SELECT r.id, r.previous, CASE r.version WHEN 0 THEN r.key END, length(r.key) + ifnull(length(p.value), 0)"
    " FROM revisions r LEFT JOIN revisions p ON p.id = r.previous WHERE r.id >= ? AND r.id < ? ORDER BY r.id LIMIT ?"
)
_DELETE = "DELETE FROM revisions WHERE id = ?"
_DELETE_HEAD = "DELETE FROM head WHERE key = ? AND row = ?"

_CHANGES = f"SELECT {ROW}, previous FROM revisions WHERE id >= ? AND id < ? ORDER BY id"  # noqa: S608 - constants
_REVISION = "SELECT revision FROM revisions WHERE id = ?"
_KEY_VALUE = f"SELECT {ROW} FROM revisions WHERE id = ? AND version > 0"  # noqa: S608 - constants
_HASH_PAGE = f"SELECT {ROW} FROM revisions WHERE id >= ? AND id < ? ORDER BY id LIMIT ?"  # noqa: S608 - constants


@dataclass(slots=True)
class _Pass:
    """A pass over rows [`next_row`, `rows_end`). The rows from `newest_from` on belong to `revision` itself."""

    revision: int
    next_row: int
    newest_from: int
    rows_end: int


class GarbageCollector:
    """Deletes, in small steps, the rows that compaction made unreadable.

    Collection is local to a replica and is not hashed. After a compaction at revision C, each key keeps its newest row
    up to C and all later ones. A pass visits only the rows added since the previous compaction, and deletes the
    predecessor of each. Tombstones older than C are deleted too, with the key's head if it points to them. Tombstones
    at C survive until the next compaction, because a watch that starts at C must receive them.

    Attributes:
        gc_revision: Revision of the last completed pass. A restart repeats an interrupted pass.
        first_intact_revision: Oldest revision from which no row has been deleted.
    """

    def __init__(self, revisions: Revisions, *, gc_revision: int) -> None:
        self.gc_revision = gc_revision
        self.first_intact_revision = revisions.compacted_revision  # a pass may have been interrupted by a restart
        self._revisions = revisions
        self._pass: _Pass | None = None

    @property
    def is_due(self) -> bool:
        """Whether compacted rows remain to be deleted."""
        return self.gc_revision < self._revisions.compacted_revision

    def step(self, rows_max: int) -> None:
        """Examine up to `rows_max` rows, or fewer if they are large. The caller provides the transaction."""
        if self._pass is None:
            self._pass = self._begin()
        if self._pass is not None:
            self._collect(self._pass, rows_max)

    def _begin(self) -> _Pass | None:
        """Start a pass that stops at the oldest pinned revision, or return None if it could not advance."""
        revisions = self._revisions
        revision = min(revisions.compacted_revision, revisions.oldest_pinned_revision())
        if revision <= self.gc_revision:
            return None
        self.first_intact_revision = max(self.first_intact_revision, revision)
        return _Pass(
            revision,
            next_row=revisions.rows_end_at(self.gc_revision - 1),
            newest_from=revisions.rows_end_at(revision - 1),
            rows_end=revisions.rows_end_at(revision),
        )

    def _collect(self, current: _Pass, rows_max: int) -> None:
        execute, executemany = self._revisions.connection.execute, self._revisions.connection.executemany
        rows, size = [], 0
        with closing(execute(_GC_CANDIDATES, (current.next_row, current.rows_end, rows_max))) as cursor:
            for columns in cursor:
                rows.append(columns[:-1])
                size += columns[-1]
                if size >= _GC_BYTES_MAX:
                    break
        deletions = [(key, row) for row, _, key in rows if key is not None and row < current.newest_from]
        executemany(_DELETE, [(previous,) for _, previous, _ in rows if previous])
        executemany(_DELETE, [(row,) for _, row in deletions])
        executemany(_DELETE_HEAD, deletions)
        if len(rows) == rows_max or size >= _GC_BYTES_MAX:
            current.next_row = rows[-1][0] + 1
        else:
            self.gc_revision = current.revision
            self._pass = None


class Change(NamedTuple):
    """A put, or a delete if `version` is 0. `previous` is the id of the key's preceding row, or 0."""

    row: int
    revision: int
    key: bytes
    value: bytes
    create_revision: int
    version: int
    lease: int
    previous: int

    @property
    def record(self) -> bytes:
        """The `KeyValue`, encoded as field 2 of an enclosing message such as `Event`."""
        kv = KeyValue(key=self.key, value=self.value, version=self.version, lease=self.lease)
        kv.create_revision, kv.mod_revision = self.create_revision, self.revision
        return RangeResponse(kvs=[kv]).SerializeToString()


class ChangeReader:
    """Reads the changes of all keys in revision order, for watches."""

    def __init__(self, revisions: Revisions, gc: GarbageCollector) -> None:
        self._revisions = revisions
        self._gc = gc
        self._next = (0, 0)  # the revision and row after the last read, where the next one usually starts

    def read(self, *, from_revision: int, rows_max: int, bytes_max: int, from_row: int = 0) -> list[Change]:
        """Return a page of changes, as specified by `Store.changes`."""
        revisions = self._revisions
        # Compacted changes stay readable until they are collected, so an up-to-date watcher never misses any.
        if from_revision < self._gc.first_intact_revision:
            raise Compacted(required=from_revision, first_revision=revisions.compacted_revision)
        if from_revision > revisions.revision:
            return []
        revisions.flush()
        revision, row = self._next
        start = from_row or (row if revision == from_revision else revisions.rows_end_at(from_revision - 1))
        changes: list[Change] = []
        size = earlier_rows = earlier_size = 0  # earlier: before the revision that is being read
        with closing(
            revisions.connection.execute(_CHANGES, (start, revisions.rows_end_at(revisions.revision)))
        ) as cursor:
            for columns in cursor:
                check_row(*columns[:-1])
                change = Change._make((*columns[:-2], columns[-1]))
                if changes and change.revision > changes[-1].revision:
                    if len(changes) >= rows_max or size >= bytes_max:
                        break
                    earlier_rows, earlier_size = len(changes), size
                elif changes and (len(changes) - earlier_rows >= rows_max or size - earlier_size >= bytes_max):
                    return changes
                changes.append(change)
                size += len(change.key) + len(change.value)
        if changes:
            self._next = (changes[-1].revision + 1, changes[-1].row + 1)
        return changes

    def next_position(self, last: Change) -> tuple[int, int]:
        """Return the `from_revision` and `from_row` that follow `last`. The row is 0 at the start of a revision."""
        row = last.row + 1
        continues = self._next[1] != row and (
            self._revisions.connection.execute(_REVISION, (row,)).fetchone() == (last.revision,)
        )
        return (last.revision, row) if continues else (last.revision + 1, 0)

    def key_value(self, row: int) -> KeyValue | None:
        """Return the pair stored in a row, or None if the row is a tombstone or does not exist."""
        self._revisions.flush()
        found = self._revisions.connection.execute(_KEY_VALUE, (row,)).fetchone()
        if found is None:
            return None
        check_row(*found)
        _, mod_revision, key, value, create_revision, version, lease, _ = found
        return KeyValue(
            key=key,
            create_revision=create_revision,
            mod_revision=mod_revision,
            version=version,
            value=value,
            lease=lease,
        )


class KvHash:
    """A resumable computation of etcd's `Maintenance.HashKV`.

    The hash covers the verified checksums of all rows that survive garbage collection, so collection must be complete
    when it starts. Two hashes are comparable if both `hashed_revision` and `compacted_revision` are equal.

    Args:
        revisions: The key space.
        revision: Last revision to include; zero or less means the current one.

    Raises:
        Compacted: If `revision` is not newer than the compacted revision, as in etcd.
        FutureRevision: If `revision` does not exist yet.
    """

    def __init__(self, revisions: Revisions, revision: int) -> None:
        if 0 < revision <= revisions.compacted_revision:
            raise Compacted(required=revision, first_revision=revisions.compacted_revision + 1)
        revisions.check_readable(revision, current=revisions.revision)
        self.hash = 0
        self.hashed_revision = revision if revision > 0 else revisions.revision
        self.compacted_revision = self.revision = revisions.compacted_revision  # pinned against garbage collection
        self._revisions = revisions
        self._next_row = 0
        self._rows_end = revisions.rows_end_at(self.hashed_revision)
        revisions.flush()  # the newest rows may not be in the table yet
        revisions.readers.add(self)

    def run(self) -> Work[int]:
        """Hash all pages and return the result."""
        while not self._step():
            yield _HASH_ROWS_MAX // 2
        yield _HASH_ROWS_MAX // 2
        return self.hash

    def _step(self) -> bool:
        """Hash one page and return whether it was the last."""
        size = 0
        rows = self._revisions.connection.execute(_HASH_PAGE, (self._next_row, self._rows_end, _HASH_ROWS_MAX))
        for count, columns in enumerate(rows, start=1):
            check_row(*columns)
            row, _, key, value, *_, checksum = columns
            self.hash = crc32(checksum.to_bytes(4, "little"), self.hash)
            self._next_row = row + 1
            size += len(key) + len(value)
            if size >= _HASH_BYTES_MAX or count == _HASH_ROWS_MAX:
                rows.close()
                return False
        return True
