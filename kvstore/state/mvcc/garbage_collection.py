"""Deletion of the history that compaction has made unreadable.

A compaction only records its revision. `GarbageCollector` deletes the rows later, in steps, and `ScatteredWrites`
limits how much disk work those steps cause. A *row* is one change of a key, and a *tombstone* is the row of a deletion.
A revision is *pinned* while a running read needs it, and collection does not advance beyond a pinned revision.
"""

from contextlib import closing
from dataclasses import dataclass, field
from heapq import heappop, heappush
from math import inf

from kvstore.state.database.connection import PAGE_BYTES
from kvstore.state.mvcc.history_size import ROW_OVERHEAD_BYTES
from kvstore.state.mvcc.keyspace import Keyspace

_GC_BYTES_MAX = 8 << 20  # a step ends once it has visited or deleted about this many bytes
_ROUND_ROWS_MAX = 1 << 18  # the most rows that one round searches; the ids of its garbage take 10 to 20 MB


@dataclass(slots=True)
class _Pass:
    """The state of one pass over the history, which collects the garbage up to `revision`.

    The pass has yet to visit the rows from `next_row` up to `row_id_end`, which is exclusive.
    """

    revision: int
    next_row: int
    first_row_of_revision: int  # the id of the first row of `revision`; only earlier tombstones are deleted
    row_id_end: int
    # The rows of the revision at which the previous pass ended. That pass kept the tombstones among them, so this pass
    # visits them again. `KeyIndex.history_in_database` stopped counting those tombstones when the previous pass ended,
    # so deleting them must not lower its size again.
    uncounted_rows: range
    # The state of the current round:
    searched_rows: int = 0
    garbage: list[int] = field(default_factory=list)  # a heap of the ids of the rows to delete
    is_deleting: bool = False


class ScatteredWrites:
    """Estimates how many separate disk writes the next checkpoint needs because of deleted rows.

    Rows are stored in the order of their ids, and a run of adjacent pages takes one write. Deleting a few rows from
    each of many scattered pages is therefore the most expensive case. On a volume that limits the writes per second, it
    could stall a node for a long time.

    Attributes:
        count: The estimated number of writes.
        limit: The `count` at which garbage collection and vacuuming stop, or inf for no limit.
        owed_bytes: The bytes of garbage that must still be deleted to keep pace with the clients' writes. When too much
            garbage has piled up, each newly written row raises this number. While it is positive, `limit` does not
            apply.
    """

    def __init__(self) -> None:
        self.count = 0
        self.limit = inf
        self.owed_bytes = 0
        self._pages: set[tuple[int, int]] = set()  # the estimated pages from which rows were deleted; see `add_row`

    @property
    def is_at_limit(self) -> bool:
        """Whether garbage collection and vacuuming must stop until the next checkpoint."""
        return self.count >= self.limit and self.owed_bytes <= 0

    def add_row(self, row: int, size_bytes: int) -> None:
        """Add the deletion of a row to the estimated number of disk writes.

        The row's page is estimated from its id, on the assumption that the rows near it also have `size_bytes` each.
        """
        # `2 ** shift` is the number of rows of this size that fit in a page, rounded down to a power of two, and at
        # least 1. Dividing the row's id by that number gives an estimate of its page.
        shift = (PAGE_BYTES // 2 // size_bytes).bit_length()
        page = row >> shift
        pages = self._pages
        if (shift, page) not in pages:
            pages.add((shift, page))
            self.count += 1
            # Adjacent pages are written together, so subtract one write for each neighbor that is already counted.
            if (shift, page - 1) in pages:
                self.count -= 1
            if (shift, page + 1) in pages:
                self.count -= 1

    def clear(self) -> None:
        """Reset the count, because a checkpoint has written all the changed pages."""
        self.count = 0
        self._pages.clear()


class GarbageCollector:
    """Deletes, in small steps, the rows that compaction made unreadable.

    Collection is local to a replica and does not affect the state hash.

    After a compaction at revision C, each key keeps its newest row up to C, and all its rows after C. The other rows
    are *garbage*. A *pass* collects the garbage of a compaction. The pass visits only the rows that were added between
    the previous compaction and C. Each visited row links to the previous row of its key, if there is one, and that
    previous row is garbage. The pass also deletes the tombstones that are older than C, and removes them from the key
    index. Tombstones at C survive until the next compaction, because a watch that starts at C must receive them.

    A pass consists of *rounds*. A round first searches many rows for garbage, and then deletes that garbage in the
    order of the row ids, which is the order of the table. Each page of the table is therefore rewritten at most once
    per round. If each row were deleted as soon as it is found, writes to random keys would cause a page of 16 KiB to be
    rewritten for every deleted row.

    Deleting in that order also makes it safe to stop at any point. A key's older rows are deleted before its newer
    rows, so a tombstone is never deleted before the values that it hides. Progress is saved at the end of each round.
    After a restart, the interrupted round is repeated, and finds the garbage that was not yet deleted.

    Rounds start small, so that a process that runs only briefly, such as an embedded store in a script, still completes
    some of them. The first round of a process searches only the rows of one call of `step`. Each further round searches
    about as many rows as all earlier rounds together, up to `_ROUND_ROWS_MAX`.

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
        # A round stops searching once it has searched at least this many rows. The count is checked after each step.
        self._round_rows_max = 0
        self.paused_by: set[object] = set()
        self.paused_size_bytes_max = 0
        self._last_paused_at: int | None = None  # the value of `gc_revision` at the last call of `pause`

    def pause(self, owner: object, *, size_bytes_max: int) -> None:
        """Record that `owner` wants collection to pause while the database is no larger than `size_bytes_max`.

        `step` does not check for a pause. Its caller must look at `paused_by` and `paused_size_bytes_max`.
        """
        # While garbage remains, accept a new size limit only if a pass has completed since the limit was last set.
        # Otherwise a series of transfers could raise the limit again and again, and garbage would never be collected.
        if not self.has_garbage or self._last_paused_at != self.gc_revision:
            self.paused_size_bytes_max = size_bytes_max
            self._last_paused_at = self.gc_revision
        self.paused_by.add(owner)

    @property
    def has_garbage(self) -> bool:
        """Whether compacted rows remain to be deleted."""
        return self.gc_revision < self._keyspace.compacted_revision

    @property
    def unindexed_tombstones_end(self) -> int:
        """Tombstones below this row id have been removed from the key index, but may still be in the table."""
        return min(self._pass.next_row, self._pass.first_row_of_revision) if self._pass else 0

    @property
    def is_blocked(self) -> bool:
        """Whether a pinned revision keeps the next pass from starting."""
        return self._pass is None and self._keyspace.oldest_pinned_revision() <= self.gc_revision

    def step(self, rows_max: int, *, delete_at_once: bool = False) -> None:
        """Run one step of garbage collection, in the caller's transaction.

        A step searches up to `rows_max` rows for garbage, or deletes up to twice as many rows, or does both. It stops
        early once it has handled about `_GC_BYTES_MAX` bytes, or if its deletions reach the limit on disk writes (see
        `ScatteredWrites`).

        Args:
            delete_at_once: Start deleting in this step, instead of searching further first. That frees space sooner,
                but rewrites more pages.
        """
        current = self._pass = self._pass or self._begin()
        if current is None:
            return
        self.step_count += 1
        # `paused_by` holds the snapshot transfers that have asked collection to pause. This step may delete rows, which
        # makes those transfers fail, so there is no point in pausing for them any longer.
        self.paused_by.clear()
        # If the limit on disk writes is already reached here, the step ignores the limit. This lets a command that
        # scans many compacted tombstones force a step at any time (see `CostBudget._assist_gc`). Other callers do not
        # start a step while the limit is reached.
        is_forced = self._writes.is_at_limit

        if not current.is_deleting:
            self._search(current, rows_max)
            is_round_full = current.searched_rows >= self._round_rows_max
            current.is_deleting = delete_at_once or is_round_full or current.next_row >= current.row_id_end
            if not current.is_deleting:
                # Client writes wait while `owed_bytes` is positive, that is, until garbage collection has deleted
                # enough rows. The search deletes nothing, so reset the count. Otherwise the writes would wait until the
                # whole search has finished.
                self._writes.owed_bytes = 0
                return
        # Each searched row reveals up to two rows of garbage: the key's previous row, and the row itself if it is a
        # tombstone. So allow twice as many deletions as searched rows. A round that has searched for only one step, as
        # the first round after a start does, can then finish in that same step.
        self._delete(current, 2 * rows_max, is_forced=is_forced)
        if not current.garbage:
            self._end_round(current)

    def _begin(self) -> _Pass | None:
        """Start a pass, or return None if there is nothing to collect.

        The pass goes up to the compacted revision, or only up to the oldest pinned revision if that is lower.
        """
        keyspace = self._keyspace
        revision = min(keyspace.compacted_revision, keyspace.oldest_pinned_revision())
        if revision <= self.gc_revision:
            return None
        self.first_intact_revision = max(self.first_intact_revision, revision)
        # The rows of `gc_revision` are visited again, because the previous pass kept their tombstones.
        revisited = range(
            keyspace.first_row_id_after(self.gc_revision - 1), keyspace.first_row_id_after(self.gc_revision)
        )
        return _Pass(
            revision,
            next_row=max(revisited.start, self.resume_row),
            first_row_of_revision=keyspace.first_row_id_after(revision - 1),
            row_id_end=keyspace.first_row_id_after(revision),
            uncounted_rows=revisited,
        )

    def _search(self, current: _Pass, rows_max: int) -> None:
        """Visit the next rows of a pass, and add the ids of the rows to delete to `current.garbage`.

        A visited row makes the previous row of its key garbage. A tombstone is garbage itself too, unless it belongs to
        `current.revision`.
        """
        index = self._keyspace.index
        page = self._keyspace.rows.page(
            current.next_row, current.row_id_end, rows_max=rows_max, bytes_max=_GC_BYTES_MAX
        )
        for key, header in page:
            if header.previous:
                heappush(current.garbage, header.previous)
            else:
                # This row has no older row to delete. Reduce `owed_bytes` nevertheless, as if the visit had freed
                # space. Client writes wait while `owed_bytes` is positive, so if the search found no garbage, they
                # could otherwise wait for a scan of the whole table.
                self._writes.owed_bytes -= ROW_OVERHEAD_BYTES + 2 * len(key)
            if not header.version and header.row < current.first_row_of_revision:
                heappush(current.garbage, header.row)
                # Remove the deleted key from the index now, which frees its memory, although its rows stay in the table
                # until a later deletion. That is safe, because no read can need those rows. If the key is written
                # again, its new row does not link to the old rows. If the node crashes first, the rebuilt index
                # contains the tombstone again, and the next search removes it again.
                index.remove_tombstone(key, header.row)
        current.searched_rows += len(page)
        if page:
            _, last = page[-1]
            current.next_row = last.row + 1
            index.history_in_index.on_collected(last.revision - 1)
        else:
            current.next_row = current.row_id_end
        # The key index keeps a journal of creations and deletions, to count the keys at past revisions. No read needs
        # the entries for the rows that the search has passed.
        index.discard_journal_before(current.next_row)

    def _delete(self, current: _Pass, rows_max: int, *, is_forced: bool) -> None:
        """Delete up to `rows_max` rows of `current.garbage`, starting with the lowest id."""
        rows = self._keyspace.rows
        writes = self._writes
        # A tombstone can be in the heap twice: once because it is a tombstone, and once because a later row of its key
        # has replaced it. The set ensures that the row is counted only once.
        candidates = {heappop(current.garbage) for _ in range(min(rows_max, len(current.garbage)))}

        deleted = []
        freed_bytes = 0
        counted_bytes = 0
        # Some candidates may already be gone: rows that were deleted before a restart, and tombstones that an earlier
        # round deleted. `sizes` leaves them out.
        with closing(rows.data_sizes(list(candidates))) as sizes:
            for row, data_bytes in sizes:
                if freed_bytes >= _GC_BYTES_MAX or (writes.is_at_limit and not is_forced):
                    for candidate in candidates:
                        if candidate >= row:
                            heappush(current.garbage, candidate)
                    break
                row_bytes = ROW_OVERHEAD_BYTES + data_bytes
                deleted.append(row)
                freed_bytes += row_bytes
                if row not in current.uncounted_rows:
                    counted_bytes += row_bytes
                writes.owed_bytes -= row_bytes
                writes.add_row(row, row_bytes)
        rows.delete(deleted)
        self._keyspace.index.history_in_database.on_deleted(counted_bytes, current.revision)

    def _end_round(self, current: _Pass) -> None:
        """Record the progress of a round whose garbage has all been deleted, and end the pass after its last round."""
        self._round_rows_max = min(self._round_rows_max + current.searched_rows, _ROUND_ROWS_MAX)
        current.searched_rows = 0
        current.is_deleting = False
        # The tombstones of `current.revision` are left for a later pass to delete. A restart must not skip them, so
        # `resume_row` never goes beyond the first row of that revision.
        self.resume_row = min(current.next_row, current.first_row_of_revision)
        if current.next_row >= current.row_id_end:
            self.gc_revision = current.revision
            self.resume_row = 0
            self._pass = None
            self._keyspace.index.on_collected(self.gc_revision)
