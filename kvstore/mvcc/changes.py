"""The history as watchers read it: every change of every key, in order, from any revision that was not compacted."""

from contextlib import closing
from typing import NamedTuple

from kvproto.etcd.rpc_pb2 import KeyValue

from kvstore.mvcc.checksums import ROW, check_row
from kvstore.mvcc.errors import Compacted
from kvstore.mvcc.revisions import Revisions
from kvstore.mvcc.sweep import Sweep

__all__ = ["Change", "Changes"]

_FROM = (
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


class Changes:
    def __init__(self, revisions: Revisions, sweep: Sweep) -> None:
        self._revisions = revisions
        self._sweep = sweep
        self._next = (0, 0)  # where the last reader left off, and the row there: most go on from it

    def read(self, *, from_revision: int, rows_max: int, bytes_max: int, from_row: int = 0) -> list[Change]:
        """All changes of one revision or more, until one of the limits is reached at the end of a revision.

        A revision that exceeds a limit by itself is split; `next_position` tells where to continue.

        Empty where nothing has happened since ``from_revision``. Raises ``Compacted`` where some of it may be gone:
        that is after a compaction, but not before the first step of its sweep, so that nobody who keeps up loses any.
        """
        revisions = self._revisions
        if from_revision < self._sweep.begun_revision:
            raise Compacted(required=from_revision, first_revision=revisions.compacted_revision)
        if from_revision > revisions.revision:
            return []
        revisions.flush()
        revision, row = self._next
        start = from_row or (row if revision == from_revision else revisions.rows_end_at(from_revision - 1))
        changes: list[Change] = []
        size = earlier_rows = earlier_size = 0  # earlier: before the revision that is being read
        with closing(revisions.connection.execute(_FROM, (start, revisions.rows_end_at(revisions.revision)))) as cursor:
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
