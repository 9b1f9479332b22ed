"""A hash of the keys as they could be read up to some revision: the same on all replicas that have it.

It covers the rows that a sweep leaves, in their order, by their checksums, which are compared with what the rows hold.
So it begins only when the sweep has ended, and while it goes on no other does. Two hashes can be compared if both the
revision and the compacted one agree.
"""

from zlib import crc32

from kvstore.mvcc.checksums import ROW, check_row
from kvstore.mvcc.errors import Compacted
from kvstore.mvcc.revisions import Revisions
from kvstore.mvcc.work import Work

__all__ = ["KvHash"]

_ROWS_MAX = 1000
_BYTES_MAX = 1 << 20

_ROWS = (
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
            yield _ROWS_MAX // 2
        yield _ROWS_MAX // 2
        return self.hash

    def _step(self) -> bool:
        """Hashes a page. Raises ``StateDamaged``. True once ``hash`` is that of the whole."""
        size = 0
        rows = self._revisions.connection.execute(_ROWS, (self._next_row, self._rows_end, _ROWS_MAX))
        for count, columns in enumerate(rows, start=1):
            check_row(*columns)
            row, _, key, value, *_, checksum = columns
            self.hash = crc32(checksum.to_bytes(4, "little"), self.hash)
            self._next_row = row + 1
            size += len(key) + len(value)
            if size >= _BYTES_MAX or count == _ROWS_MAX:
                rows.close()
                return False
        return True
