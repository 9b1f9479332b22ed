"""The sweep: deletes the rows that a compaction made unreadable, a few at a time, whenever the owner has time.

A compaction itself is one number in the log. What it lets go is physical and each replica's own affair: not hashed, and
no answer depends on how far it has come.

**What goes.** After a compaction at revision C everything is readable from C on. So of each key the newest row up to C
stays, and all later ones; an older row goes when the sweep comes upon the next one of its key, which names it as its
``previous``. A tombstone older than C goes by itself, and the key's head with it if it still is the newest. Those *of*
C stay until the next compaction: a watcher that begins at C is owed them.

**What it costs.** Only rows that came since the last compaction are looked at, not all that survive. ``swept_revision``
is the last compaction whose sweep ended; a restart in the middle of one begins it again.

**Who reads meanwhile.** A range that is read a page at a time stays at its revision: no sweep goes beyond it.

The history as watchers read it: every change of every key, in order, from any revision that was not compacted.

A hash of the keys as they could be read up to some revision: the same on all replicas that have it.

It covers the rows that a sweep leaves, in their order, by their checksums, which are compared with what the rows hold.
So it begins only when the sweep has ended, and while it goes on no other does. Two hashes can be compared if both the
revision and the compacted one agree.
"""

from contextlib import closing
from dataclasses import dataclass
from typing import NamedTuple
from zlib import crc32

from kvproto.etcd.rpc_pb2 import KeyValue

from kvstore.state.checksums import ROW, check_row
from kvstore.state.errors import Compacted
from kvstore.state.revisions import Revisions
from kvstore.state.work import Work

__all__ = ["Change", "ChangeReader", "GarbageCollector", "KvHash"]

_GC_BYTES_MAX = 8 << 20

_GC_CANDIDATES = (
    "SELECT r.id, r.previous, CASE r.version WHEN 0 THEN r.key END, length(r.key) + ifnull(length(p.value), 0)"
    " FROM revisions r LEFT JOIN revisions p ON p.id = r.previous WHERE r.id >= ? AND r.id < ? ORDER BY r.id LIMIT ?"
)
_DELETE = "DELETE FROM revisions WHERE id = ?"
_DELETE_HEAD = "DELETE FROM head WHERE key = ? AND row = ?"


@dataclass(slots=True)
class _Pass:
    """Through the rows of [``next_row``, ``rows_end``); those from ``newest_from`` on are of ``revision`` itself."""

    revision: int
    next_row: int
    newest_from: int
    rows_end: int


class GarbageCollector:
    """``begun_revision``: from here on the history is whole; below it rows may be gone."""

    def __init__(self, revisions: Revisions, *, gc_revision: int) -> None:
        self.gc_revision = gc_revision
        self.first_intact_revision = revisions.compacted_revision  # a pass may have been interrupted by a restart
        self._revisions = revisions
        self._pass: _Pass | None = None

    @property
    def is_due(self) -> bool:
        """Whether there is a compaction whose rows are not all gone."""
        return self.gc_revision < self._revisions.compacted_revision

    def step(self, rows_max: int) -> None:
        """Looks at this many rows, or fewer if they are large, within a transaction."""
        if self._pass is None:
            self._pass = self._begin()
        if self._pass is not None:
            self._collect(self._pass, rows_max)

    def _begin(self) -> _Pass | None:
        """Goes as far as nobody reads; None where that is nowhere yet."""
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


_CHANGES = (
    f"SELECT {ROW}, previous FROM revisions"  # noqa: S608 - constants
    " WHERE id >= ? AND id < ? ORDER BY id"
)
_REVISION = "SELECT revision FROM revisions WHERE id = ?"
_KEY_VALUE = (
    f"SELECT {ROW} FROM revisions"  # noqa: S608 - constants
    " WHERE id = ? AND version > 0"
)


class Change(NamedTuple):
    """A row of the revisions table. ``version`` 0: the key was deleted, and the fields beside it are empty.

    ``previous`` is the row of the key's change before this one, 0: none.
    """

    row: int
    revision: int
    key: bytes
    value: bytes
    create_revision: int
    version: int
    lease: int
    previous: int


class ChangeReader:
    def __init__(self, revisions: Revisions, gc: GarbageCollector) -> None:
        self._revisions = revisions
        self._gc = gc
        self._next = (0, 0)  # where the last reader left off, and the row there: most go on from it

    def read(self, *, from_revision: int, rows_max: int, bytes_max: int, from_row: int = 0) -> list[Change]:
        """All changes of one revision or more, until one of the limits is reached at the end of a revision.

        A revision that exceeds a limit by itself is split; `next_position` tells where to continue.

        Empty where nothing has happened since ``from_revision``. Raises ``Compacted`` where some of it may be gone:
        that is after a compaction, but not before the first step of its sweep, so that nobody who keeps up loses any.
        """
        revisions = self._revisions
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
        """What a put left, by its row; None where that is a deletion, was compacted, or is 0."""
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


_HASH_ROWS_MAX = 1000
_HASH_BYTES_MAX = 1 << 20

_HASH_PAGE = (
    f"SELECT {ROW} FROM revisions"  # noqa: S608 - constants
    " WHERE id >= ? AND id < ? ORDER BY id LIMIT ?"
)


class KvHash:
    """Hashes a page at a time. ``revision`` ≤ 0 means now. Raises ``Compacted`` or ``FutureRevision``.

    As in etcd the compacted revision itself cannot be asked for.
    """

    def __init__(self, revisions: Revisions, revision: int) -> None:
        if 0 < revision <= revisions.compacted_revision:
            raise Compacted(required=revision, first_revision=revisions.compacted_revision + 1)
        revisions.check_readable(revision, current=revisions.revision)
        self.hash = 0
        self.hashed_revision = revision if revision > 0 else revisions.revision
        self.compacted_revision = self.revision = revisions.compacted_revision  # a reader: sweeps go no further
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
        """Hashes a page. Raises ``StateDamaged``. True once ``hash`` is that of the whole."""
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
