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
"""

from contextlib import closing
from dataclasses import dataclass

from kvstore.mvcc.revisions import Revisions

__all__ = ["Sweep"]

_STEP_BYTES_MAX = 8 << 20

_ROWS = (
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


class Sweep:
    """``begun_revision``: from here on the history is whole; below it rows may be gone."""

    def __init__(self, revisions: Revisions, *, swept_revision: int) -> None:
        self.swept_revision = swept_revision
        self.begun_revision = revisions.compacted_revision  # a pass may have been interrupted by a restart
        self._revisions = revisions
        self._pass: _Pass | None = None

    @property
    def is_due(self) -> bool:
        """Whether there is a compaction whose rows are not all gone."""
        return self.swept_revision < self._revisions.compacted_revision

    def step(self, rows_max: int) -> None:
        """Looks at this many rows, or fewer if they are large, within a transaction."""
        if self._pass is None:
            self._pass = self._begin()
        if self._pass is not None:
            self._look(self._pass, rows_max)

    def _begin(self) -> _Pass | None:
        """Goes as far as nobody reads; None where that is nowhere yet."""
        revisions = self._revisions
        revision = min(revisions.compacted_revision, revisions.oldest_read())
        if revision <= self.swept_revision:
            return None
        self.begun_revision = max(self.begun_revision, revision)
        return _Pass(
            revision,
            next_row=revisions.rows_end_at(self.swept_revision - 1),
            newest_from=revisions.rows_end_at(revision - 1),
            rows_end=revisions.rows_end_at(revision),
        )

    def _look(self, current: _Pass, rows_max: int) -> None:
        execute, executemany = self._revisions.connection.execute, self._revisions.connection.executemany
        rows, size = [], 0
        with closing(execute(_ROWS, (current.next_row, current.rows_end, rows_max))) as cursor:
            for columns in cursor:
                rows.append(columns[:-1])
                size += columns[-1]
                if size >= _STEP_BYTES_MAX:
                    break
        deletions = [(key, row) for row, _, key in rows if key is not None and row < current.newest_from]
        executemany(_DELETE, [(previous,) for _, previous, _ in rows if previous])
        executemany(_DELETE, [(row,) for _, row in deletions])
        executemany(_DELETE_HEAD, deletions)
        if len(rows) == rows_max or size >= _STEP_BYTES_MAX:
            current.next_row = rows[-1][0] + 1
        else:
            self.swept_revision = current.revision
            self._pass = None
