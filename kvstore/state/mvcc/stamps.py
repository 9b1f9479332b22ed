"""Stamps: when each change of a key was made, and by whom.

Each *row* of the history (one change of a key) stores a stamp. The time comes from the log: the leader writes it into
each batch (see `ClusterClock`). A later revision never has an earlier time, so the revision for a given time is found
by binary search.

That rule causes a problem if most of the cluster's clocks were once far ahead, say by years. After the clocks are
corrected, new stamps would keep the wrong time until the real time caught up with it. A leader that detects this
situation therefore orders a *reset*, which sets the time of new stamps back to the correct time. The existing rows
cannot be corrected, because rows never change. Instead, the reset is recorded in a separate table. If a row from before
the reset has a later time than the reset, the time of the reset is reported for that row.

Clocks that are wrongly set far back cause a reset too, because to a leader they look like clocks that have been
corrected. In that case the existing rows had the correct times, but are now reported with an earlier time. The binary
search can then return a revision that was made after the requested time. `Stamps.earliest_revision_at` detects this
from the original times, which the rows still store. It also detects the opposite error: a revision that was made before
the requested time, but was stamped with a later time by a clock that was ahead (see `kvstore.state.mvcc.clock_jumps`).
"""

from bisect import bisect_left
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from kvproto.command_pb2 import Origin

from kvstore.state import work_units
from kvstore.state.database.connection import Database
from kvstore.state.database.tables import AUTHORS, TIME_RESETS
from kvstore.state.errors import StateCorrupt
from kvstore.state.mvcc.clock_jumps import SET_BACK_MIN_MS, JumpFinder
from kvstore.state.mvcc.history_table import RowHeader, unpack_header
from kvstore.state.mvcc.keyspace import Keyspace
from kvstore.state.resumable import Resumable
from kvstore.state.slots.state_hash import StateHash

# An author is a user's id, or one of these values for a change that no user made. `CAUSES` has their display names.
NO_AUTHOR: Final = 0
LEASE_EXPIRY: Final = -1
IMPORT: Final = -2
RESTORE: Final = -3
CAUSES: Final = {NO_AUTHOR: "", LEASE_EXPIRY: "(lease expiry)", IMPORT: "(import)", RESTORE: "(restore)"}

_TIME_MAX_MS: Final = 253_402_300_799_000  # the end of the year 9999, beyond which dates cannot be formatted
_ROWS_PER_STEP: Final = 256


class Stamp(NamedTuple):
    """The Unix time of a change, and the name of its author.

    The time is 0 if it is unknown. The name is "" if a client made the change while authentication was disabled.
    """

    time_ms: int = 0
    author: str = ""


class _Reset(NamedTuple):
    """A record that the time of new stamps was set back to `time_ms` (see the module docstring).

    Every change up to `revision` is reported with a time of at most `time_ms`.
    """

    revision: int
    time_ms: int


class RowStamp(NamedTuple):
    """The revision of a row, its Unix time, and the id of its author.

    If the clock was set back after the row was written, the time is capped (see `_Reset`).
    """

    revision: int
    time_ms: int
    author: int


def describe_ambiguous_time(earliest: int, latest: int) -> str:
    """Return the error message for a time at which any revision from `earliest` to `latest` may have been current."""
    return (
        "the time is ambiguous, because the cluster's clock was set back. If the clock was behind afterwards, the time "
        f"means revision {earliest} or a revision soon after it. If the clock had been ahead and was corrected, the "
        f"time can mean any revision up to revision {latest}. Find the change in the history, and give a revision "
        "instead of the time"
    )


def _pages(rows: range) -> Iterator[range]:
    return (rows[index : index + _ROWS_PER_STEP] for index in range(0, len(rows), _ROWS_PER_STEP))


class Stamps:
    """A read-only view of the stamps.

    Attributes:
        time_ms: The Unix time of the latest batch, or 0 before the first.
        last_reset_ms: The Unix times before and after the latest reset of the time, or None if this object has applied
            no reset. The node uses the pair only for a log message. It is not part of the replicated state.
    """

    def __init__(self, database: Database, keyspace: Keyspace, time_ms: int) -> None:
        self._database = database
        self._connection = database.connection
        self._keyspace = keyspace
        resets = TIME_RESETS.read(self._connection, "ORDER BY revision")  # this also sorts the resets by time
        self._resets = [_Reset(*row) for row in resets]
        self.time_ms = time_ms
        self.last_reset_ms: tuple[int, int] | None = None

    def _capped(self, revision: int, time_ms: int) -> int:
        """Return the time to report for `revision`, whose rows store the time `time_ms`.

        If the time was reset (set back) after that revision, the result is at most the time of the first such reset.
        """
        index = bisect_left(self._resets, revision, key=lambda reset: reset.revision)
        if index == len(self._resets):
            return time_ms
        return min(time_ms, self._resets[index].time_ms)

    def _read(self, row: int) -> RowStamp:
        """Return the stamp of the row with the id `row`. A later reset may have lowered its time (see `_capped`)."""
        time_ms, author = self._keyspace.rows.stamp(row)
        revision = self._header(row).revision
        return RowStamp(revision, self._capped(revision, time_ms), author)

    def _header(self, row: int) -> RowHeader:
        (packed,) = self._keyspace.rows.headers([row])
        return unpack_header(packed)

    def _name(self, author: int) -> str:
        for _, name in AUTHORS.read(self._connection, "WHERE id = ?", author):
            return str(name)
        raise StateCorrupt(f"author {author} is missing")

    def _first_readable_row(self) -> int:
        """Return the id of the first row at or after the compacted revision. No row from there on is garbage."""
        keyspace = self._keyspace
        start = keyspace.first_row_id_after(keyspace.compacted_revision - 1)
        # Garbage collection may have deleted the rows just before the compacted revision. In that case, `start` is the
        # id of a deleted row, so look for the first row that exists.
        header = keyspace.rows.first_header_from(start)
        return start if header is None else header.row

    def oldest_time_ms(self) -> int:
        """Return the time of the compacted revision, or 0 if no history has been compacted away."""
        if self._keyspace.compacted_revision <= 1:
            return 0
        with self._database.translated_errors():
            return self._read(self._first_readable_row()).time_ms

    def _rows_until(self, time_ms: int) -> range:
        """Return the ids of the rows whose time is `time_ms` or earlier, from the compacted revision on.

        A row's time is taken from `_read`, so it allows for any later reset of the clock.
        """
        rows = range(self._first_readable_row(), self._keyspace.first_row_id_after(self._keyspace.revision))
        return rows[: bisect_left(rows, True, key=lambda row: self._read(row).time_ms > time_ms)]

    def last_change_at(self, time_ms: int) -> RowStamp | None:
        """Return the stamp of the newest change made at or before a Unix time, or None if the history has none."""
        with self._database.translated_errors():
            rows = self._rows_until(time_ms)
            return self._read(rows[-1]) if rows else None

    def revision_at(self, time_ms: int) -> int | None:
        """Return the newest revision made at or before a Unix time, or None if that revision has been compacted."""
        change = self.last_change_at(time_ms)
        if change is not None:
            return change.revision
        return 1 if self._keyspace.compacted_revision <= 1 else None

    def earliest_revision_at(self, time_ms: int, *, now_ms: int) -> Resumable[int | None]:
        """Return the earliest revision that may have been current at `time_ms`, or None if that time is unambiguous.

        A time can be ambiguous after the cluster's clock was set back (a *reset*). The answer then lies between this
        method's result and `latest_revision_at(time_ms)`.

        `now_ms` is the present time. If the latest batch has a later time, the clock has been set back since.
        """
        earliest = yield from self._earliest_if_clock_was_behind(time_ms, now_ms=now_ms)
        if earliest is not None:
            return earliest
        revision = self.revision_at(time_ms) or self._keyspace.compacted_revision
        return revision if (yield from self._may_be_stamped_late(revision + 1, time_ms, now_ms=now_ms)) else None

    def latest_revision_at(self, time_ms: int, *, now_ms: int) -> int:
        """Return the latest revision that may have been current at an ambiguous time. See `earliest_revision_at`."""
        later_resets = [reset.revision for reset in self._resets_until(now_ms) if reset.time_ms > time_ms]
        return max([self.revision_at(time_ms) or 1, *later_resets])

    def _resets_until(self, now_ms: int) -> list[_Reset]:
        """Return the recorded resets, and a reset at `now_ms` if the clock has gone back since the latest batch."""
        if self.time_ms > now_ms:
            return [*self._resets, _Reset(self._keyspace.revision, now_ms)]
        return self._resets.copy()

    def _may_be_stamped_late(self, revision: int, time_ms: int, *, now_ms: int) -> Resumable[bool]:
        """Return whether `revision`, whose stamp is later than `time_ms`, may really have been made by that time."""
        keyspace = self._keyspace
        error_now_ms = self.time_ms - now_ms
        previous = _Reset(revision=0, time_ms=0)
        for reset in self._resets_until(now_ms):
            if reset.time_ms > time_ms and reset.revision >= revision:
                finder = JumpFinder()
                finder.add(previous.time_ms, previous.revision)
                start = keyspace.first_row_id_after(max(previous.revision, keyspace.compacted_revision - 1))
                for page in _pages(range(start, keyspace.first_row_id_after(reset.revision))):
                    for stored_ms, row_revision in keyspace.rows.times(page):
                        finder.add(stored_ms, row_revision)
                    yield work_units.for_rows(len(page))
                error_min_ms = SET_BACK_MIN_MS if reset in self._resets else error_now_ms
                first = finder.first_in_doubt(reset.time_ms, error_min_ms=error_min_ms)
                if first is not None and first <= revision:
                    return True
            previous = reset
        return False

    def _earliest_if_clock_was_behind(self, time_ms: int, *, now_ms: int) -> Resumable[int | None]:
        """Return the revision that was current at `time_ms` if a reset was wrong, or None if that makes no difference.

        For example, revisions 2 and 3 are made at 10:00 and 11:00. At 12:00, the clock is set back to 09:00, and
        revision 4 is made. Then the clock is corrected. `revision_at` returns 4 for both 10:30 and 11:30. This method
        returns 2 for 10:30, and 3 for 11:30.

        Stored times after `now_ms`, the present time, are ignored. They come from a clock that was ahead, and the reset
        was right to lower them.
        """
        rows = self._rows_until(time_ms)
        if not rows:
            return None
        latest = self._header(rows[-1]).revision
        # The loop looks for the first row whose stored time is after `time_ms`. `candidate` becomes the revision just
        # before that row, or stays `latest` if there is no such row. `made_by_ms` is the latest time at which
        # `candidate` can have been made, if the clock was right.
        candidate = latest
        made_by_ms = self.time_ms if self.time_ms <= time_ms else self._keyspace.rows.stamp(rows[-1])[0]
        peak = (0, 0)  # the highest stored time up to `candidate`, and its revision
        previous_ms = 0
        for page in self._pages_of_lowered_rows(time_ms):
            for stored_ms, revision in self._keyspace.rows.times(page):
                if time_ms < stored_ms <= now_ms:
                    candidate, made_by_ms = revision - 1, previous_ms
                    break
                if peak[0] <= stored_ms <= time_ms:
                    peak = (stored_ms, revision)
                previous_ms = stored_ms
            if candidate != latest:
                break
            yield work_units.for_rows(len(page))

        # If the peak's time is later than `made_by_ms`, the clock went backwards between the peak and `candidate`. The
        # times of the revisions after the peak are then too early, and those revisions may really have been made after
        # `time_ms`. So the earliest possible answer is the peak's revision.
        peak_ms, peak_revision = peak
        earliest = peak_revision if peak_ms > made_by_ms else candidate
        return earliest if earliest < latest else None

    def _pages_of_lowered_rows(self, time_ms: int) -> list[range]:
        """Return the ids of the rows whose reported time a reset may have lowered, split into pages.

        Only the resets whose new time is `time_ms` or earlier are considered. For each of these resets, the result also
        includes the row just before the affected rows.

        The caller must scan these rows one by one, because binary search does not work on their stored times. A reset
        can replace earlier resets, so the stored times of its rows may rise and fall several times.
        """
        pages: list[range] = []
        for reset in self._resets:
            if reset.time_ms <= time_ms and reset.revision >= self._keyspace.compacted_revision:
                earlier = self._rows_until(reset.time_ms - 1)
                start = earlier[-1] if earlier else earlier.start
                pages += _pages(range(start, self._keyspace.first_row_id_after(reset.revision)))
        return pages

    def find(self, changes: Sequence[tuple[bytes, int]]) -> Resumable[list[Stamp]]:
        """Return the stamp of each (key, revision), or an empty stamp if the history has no such change."""
        keyspace = self._keyspace
        compacted = keyspace.compacted_revision
        first_row = self._first_readable_row()
        stamps: dict[tuple[bytes, int], Stamp] = {}
        last_key = None
        header = None
        with keyspace.pin(compacted):
            # Group the changes by key, newest first, so that one walk back through a key's rows finds them all.
            for key, revision in sorted(set(changes), reverse=True):
                if key != last_key:
                    packed = keyspace.index.get(key)
                    last_key = key
                    header = unpack_header(packed) if packed else None
                while header is not None and header.revision > revision:
                    header = self._step_back(header, revision, first_row=first_row, compacted=compacted)
                    yield work_units.HEADER_READ
                if header is not None and header.revision == revision:
                    # A tombstone from before the compacted revision may or may not have been collected yet. Treat it as
                    # missing in both cases.
                    is_garbage = not header.version and revision < compacted
                    if not is_garbage:
                        stored = self._read(header.row)
                        stamps[key, revision] = Stamp(stored.time_ms, self._name(stored.author))
                yield work_units.STAMP_READ
        return [stamps.get(change, Stamp()) for change in changes]

    def _step_back(self, header: RowHeader, revision: int, *, first_row: int, compacted: int) -> RowHeader | None:
        """Return the header of an earlier row of the same key, one step closer to `revision`.

        The step follows `header.skip_link`, a shortcut over several rows, unless that leads to a row before `revision`
        or before `first_row`. In that case it goes to the key's preceding row. Return None if the key has no earlier
        row that is still readable.

        `compacted` is the compacted revision, and `first_row` is the id of the first row at or after that revision.
        """
        if header.skip_link >= first_row:
            skip_target = self._header(header.skip_link)
            if skip_target.revision >= revision:
                return skip_target
        if header.revision <= compacted:
            return None
        # A row with version 1 created the key, so the key's preceding row, if any, is a tombstone. If that tombstone is
        # from before the compacted revision, garbage collection may have deleted it.
        if header.version == 1 and header.previous < first_row:
            return None
        return self._header(header.previous)


class Stamper(Stamps):
    """Sets the time and the author that are stored with each new row."""

    def __init__(self, database: Database, state_hash: StateHash, keyspace: Keyspace, time_ms: int) -> None:
        super().__init__(database, keyspace, time_ms)
        self._hash = state_hash
        self.author = NO_AUTHOR

    def begin_batch(self, origin: Origin) -> None:
        """Take the time from a batch, before its commands are applied."""
        time_ms = min(origin.time_ms, _TIME_MAX_MS)
        if origin.resets_time and time_ms < self.time_ms:
            self._reset(time_ms)
        self.time_ms = max(self.time_ms, time_ms)
        self.author = NO_AUTHOR
        self._hash.add_time(self.time_ms)
        self._keyspace.rows.set_stamp(self.time_ms, NO_AUTHOR)

    def set_author(self, author: int) -> None:
        """Attribute the following changes of this batch to `author`."""
        if author != self.author:
            self.author = author
            self._hash.add_event("author", author)
            self._keyspace.rows.set_stamp(self.time_ms, author)

    def _reset(self, time_ms: int) -> None:
        """Set the time back to `time_ms`, and record the reset.

        The new reset replaces every recorded reset whose time is `time_ms` or later.
        """
        self.last_reset_ms = (self.time_ms, time_ms)
        self.time_ms = time_ms
        revision = self._keyspace.revision
        self._resets = [reset for reset in self._resets if reset.time_ms < time_ms]
        self._connection.execute("DELETE FROM time_resets WHERE time_ms >= ?", (time_ms,))
        if not self._resets or self._resets[-1].revision < revision:
            self._resets.append(_Reset(revision, time_ms))
            TIME_RESETS.write(self._connection, self._resets[-1:])
