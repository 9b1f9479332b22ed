"""Scans of the MVCC history in revision order: garbage collection, reading events for watches, and HashKV.

Each change of a key is a row of the `revisions` table. A row's *header* holds its id, revisions and version, and its
*record* is the encoded `KeyValue`. A *pinned* revision is one that a running read still needs. `rows_end` is an
exclusive bound on row ids.
"""

from dataclasses import dataclass

from kvstore.state.mvcc.keyspace import Keyspace

_GC_BYTES_MAX = 8 << 20


@dataclass(slots=True)
class _Pass:
    """A pass over rows [`next_row`, `rows_end`). The rows from `newest_from` on belong to `revision` itself."""

    revision: int
    next_row: int
    newest_from: int
    rows_end: int


class GarbageCollector:
    """Deletes, in small steps, the rows that compaction made unreadable.

    Collection is local to a replica and does not affect the running hash by which replicas compare their states.

    After a compaction at revision C, each key keeps its newest row up to C and all later ones. A pass visits only the
    rows added since the previous compaction, and deletes the row that each one replaced. Tombstones older than C are
    deleted too, with their index entries. Tombstones at C survive until the next compaction, because a watch that
    starts at C must receive them.

    Attributes:
        gc_revision: Revision of the last completed pass. A restart repeats an interrupted pass.
        first_intact_revision: Oldest revision from which no row has been deleted.
    """

    def __init__(self, revisions: Keyspace, *, gc_revision: int) -> None:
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
        rows = self._revisions.rows
        page = rows.page(current.next_row, current.rows_end, rows_max=rows_max, bytes_max=_GC_BYTES_MAX)
        lengths = rows.value_lengths([header.previous for _, header in page if header.previous])
        garbage, size = [], 0
        for key, header in page:
            if header.previous:
                garbage.append(header.previous)
            if not header.version and header.row < current.newest_from:
                garbage.append(header.row)
                self._revisions.index.forget(key, header.row)
            current.next_row = header.row + 1
            size += lengths.get(header.previous, 0)
            if size >= _GC_BYTES_MAX:
                break
        rows.delete(garbage)
        # The key index keeps a journal of creations and deletions, to count the keys at past revisions.
        self._revisions.index.discard_journal_before(current.next_row)
        if not page or current.next_row >= current.rows_end:
            self.gc_revision = current.revision
            self._pass = None
