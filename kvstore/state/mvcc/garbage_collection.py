"""Deletion of the history that compaction has made unreadable.

A compaction only records its revision. `GarbageCollector` deletes the rows later, in steps, and `ScatteredWrites`
limits how much disk work those steps cause. A *row* is one change of a key, and a *tombstone* is the row of a deletion.
A revision is *pinned* while a running read needs it, and collection does not advance beyond a pinned revision.
"""

from dataclasses import dataclass
from math import inf

from kvstore.state.database.connection import PAGE_BYTES
from kvstore.state.mvcc.history_size import ROW_OVERHEAD_BYTES
from kvstore.state.mvcc.keyspace import Keyspace

_GC_BYTES_MAX = 8 << 20  # a step ends once it has visited or deleted about this many bytes


@dataclass(slots=True)
class _Pass:
    """A pass that collects the garbage up to `revision`, and has yet to visit the rows [`next_row`, `row_id_end`)."""

    revision: int
    next_row: int
    first_row_of_revision: int  # the id of the first row of `revision`; only earlier tombstones are deleted
    row_id_end: int


class ScatteredWrites:
    """Estimates how many separate disk writes the next checkpoint needs because of deleted rows.

    Rows are stored in the order of their ids, and a run of adjacent pages takes one write. Deleting a few rows from
    each of many scattered pages is therefore the most expensive case. On a volume that limits the writes per second, it
    could stall a node for a long time.

    Attributes:
        count: The estimated number of writes.
        limit: The `count` at which garbage collection and vacuuming stop, or inf for no limit.
        owed_bytes: How much garbage collection must delete before the limit applies, to make up for new rows.
    """

    def __init__(self) -> None:
        self.count = 0
        self.limit = inf
        self.owed_bytes = 0
        self._pages: set[tuple[int, int]] = set()  # the changed pages, as the (shift, page) of `add_row`

    @property
    def is_at_limit(self) -> bool:
        """Whether nothing more may be deleted."""
        return self.count >= self.limit and self.owed_bytes <= 0

    def add_row(self, row: int, size_bytes: int) -> None:
        """Count a deleted row, assuming that its neighbours are of similar size."""
        # Estimate the row's page from its id. A page holds at least 2 ** shift rows of this size.
        shift = (PAGE_BYTES // 2 // size_bytes).bit_length()
        page = row >> shift
        pages = self._pages
        if (shift, page) not in pages:
            pages.add((shift, page))
            self.count += 1
            # The page shares its write with each adjacent page that has already changed.
            if (shift, page - 1) in pages:
                self.count -= 1
            if (shift, page + 1) in pages:
                self.count -= 1

    def clear(self) -> None:
        """Start again after a checkpoint."""
        self.count = 0
        self._pages.clear()


class GarbageCollector:
    """Deletes, in small steps, the rows that compaction made unreadable.

    Collection is local to a replica and does not affect the state hash.

    After a compaction at revision C, each key keeps its newest row up to C and all later ones. A pass visits only the
    rows added since the previous compaction, and deletes the row that each one replaced. Tombstones older than C are
    deleted too, with their index entries. Tombstones at C survive until the next compaction, because a watch that
    starts at C must receive them.

    Attributes:
        gc_revision: Revision of the last completed pass.
        resume_row: The row at which a pass continues after a restart, or 0 if no pass is unfinished.
        first_intact_revision: Reads at this revision or a later one still find all the rows that they need.
        step_count: The number of steps that may have deleted rows.
        paused_by: The snapshot transfers that have asked for a pause.
        paused_size_bytes_max: The database size above which collection runs in spite of a pause.
    """

    def __init__(self, keyspace: Keyspace, writes: ScatteredWrites, *, gc_revision: int, resume_row: int) -> None:
        self.step_count = 0
        self._writes = writes
        self.gc_revision = gc_revision
        self.resume_row = resume_row
        self.first_intact_revision = keyspace.compacted_revision  # an interrupted pass may have deleted older rows
        self._keyspace = keyspace
        keyspace.index.on_collected(gc_revision)
        self._pass: _Pass | None = None
        self.paused_by: set[object] = set()
        self.paused_size_bytes_max = 0
        self._last_paused_at: int | None = None  # the value of `gc_revision` at the last call of `pause`

    def pause(self, owner: object, *, size_bytes_max: int) -> None:
        """Record that `owner` wants collection to pause while the database is no larger than `size_bytes_max`.

        `step` does not check for a pause. Its caller must look at `paused_by` and `paused_size_bytes_max`.
        """
        # While garbage remains, take a new size limit only if a pass has completed since the limit was last set.
        # Otherwise one pause after another could starve collection.
        if not self.has_garbage or self._last_paused_at != self.gc_revision:
            self.paused_size_bytes_max = size_bytes_max
            self._last_paused_at = self.gc_revision
        self.paused_by.add(owner)

    @property
    def has_garbage(self) -> bool:
        """Whether compacted rows remain to be deleted."""
        return self.gc_revision < self._keyspace.compacted_revision

    @property
    def is_blocked(self) -> bool:
        """Whether a pinned revision keeps the next pass from starting."""
        return self._pass is None and self._keyspace.oldest_pinned_revision() <= self.gc_revision

    def step(self, rows_max: int) -> None:
        """Examine up to `rows_max` rows, in the caller's transaction. Large or scattered rows end the step early."""
        if self._pass is None:
            self._pass = self._begin()
        if self._pass is not None:
            self.step_count += 1
            self.paused_by.clear()  # the snapshot transfers that asked for a pause cannot be finished now
            self._collect(self._pass, rows_max)

    def _begin(self) -> _Pass | None:
        """Start a pass up to the compacted revision or an older pinned one. Return None if there is nothing to do."""
        keyspace = self._keyspace
        revision = min(keyspace.compacted_revision, keyspace.oldest_pinned_revision())
        if revision <= self.gc_revision:
            return None
        self.first_intact_revision = max(self.first_intact_revision, revision)
        # The rows of `gc_revision` are visited again, because the previous pass kept their tombstones.
        return _Pass(
            revision,
            next_row=max(keyspace.first_row_id_after(self.gc_revision - 1), self.resume_row),
            first_row_of_revision=keyspace.first_row_id_after(revision - 1),
            row_id_end=keyspace.first_row_id_after(revision),
        )

    def _collect(self, current: _Pass, rows_max: int) -> None:
        """Visit the next rows of a pass, delete the garbage that they reveal, and end the pass after its last row."""
        rows = self._keyspace.rows
        page = rows.page(current.next_row, current.row_id_end, rows_max=rows_max, bytes_max=_GC_BYTES_MAX)
        replaced_lengths = rows.value_lengths([header.previous for _, header in page if header.previous])

        garbage = []
        freed_bytes = 0
        revision = 0
        writes = self._writes
        is_forced = writes.is_at_limit  # a step that begins at the limit was forced by a command, and ignores the limit
        for key, header in page:
            # A row that frees nothing counts too, or writes could wait for a scan of the whole table.
            row_bytes = ROW_OVERHEAD_BYTES + 2 * len(key) + replaced_lengths.get(header.previous, 0)
            writes.owed_bytes -= row_bytes
            if header.previous in replaced_lengths:
                garbage.append(header.previous)
                freed_bytes += replaced_lengths[header.previous]
                writes.add_row(header.previous, row_bytes)
            if not header.version and header.row < current.first_row_of_revision:
                garbage.append(header.row)
                self._keyspace.index.remove_tombstone(key, header.row)
            current.next_row = header.row + 1
            revision = header.revision
            if freed_bytes >= _GC_BYTES_MAX or (writes.is_at_limit and not is_forced):
                break
        rows.delete(garbage)

        # The key index keeps a journal of creations and deletions, to count the keys at past revisions.
        self._keyspace.index.discard_journal_before(current.next_row)
        # Never resume beyond the rows of the pass's own revision: a later pass must delete their tombstones.
        self.resume_row = min(current.next_row, current.first_row_of_revision)
        if not page or current.next_row >= current.row_id_end:
            self.gc_revision = current.revision
            self.resume_row = 0
            self._pass = None
        self._keyspace.index.on_collected(max(self.gc_revision, revision - 1))
