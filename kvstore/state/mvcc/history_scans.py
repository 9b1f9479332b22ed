"""Scans of the history in revision order: the events for watches, etcd's HashKV, and the usage by prefix.

After a compaction, garbage collection deletes old rows gradually. All changes from `first_intact_revision` on still
exist.
"""

import sqlite3
from contextlib import closing
from operator import add

from xxhash import xxh32

from kvstore.state.database.connection import Database
from kvstore.state.errors import Compacted, StateCorrupt
from kvstore.state.mvcc.garbage_collection import GarbageCollector
from kvstore.state.mvcc.history_table import Change
from kvstore.state.mvcc.keyspace import Keyspace
from kvstore.state.resumable import BYTES_PER_WORK_UNIT, Resumable

_PREFIXES_MAX = 10_000
_PREFIX_BYTES_MAX = 256


class ChangeReader:
    """Reads the changes of all keys in revision order, for watches."""

    def __init__(self, database: Database, keyspace: Keyspace, gc: GarbageCollector) -> None:
        self._database = database
        self._keyspace = keyspace
        self._gc = gc
        self._next_revision = self._next_row = 0  # where the last read ended, and the next one usually starts

    def read(self, *, from_revision: int, rows_max: int, bytes_max: int, from_row: int = 0) -> list[Change]:
        """Return a page of changes, starting at row id `from_row` or, if `from_row` is 0, at `from_revision`.

        Once a limit is reached, the page continues to the end of that revision. A revision is split across pages only
        if it exceeds a limit by itself. Use `position_after` to continue.

        Raises:
            Compacted: If garbage collection may have deleted some of the changes.
            StateCorrupt: If a row is missing.
        """
        keyspace = self._keyspace
        # Compacted changes stay readable until they are collected, so an up-to-date watcher never misses any.
        if from_revision < self._gc.first_intact_revision:
            raise Compacted(first_revision=keyspace.compacted_revision)
        if from_revision > keyspace.revision:
            return []
        changes: list[Change] = []
        revision = size = 0
        earlier_rows = earlier_size = 0  # how much of the page belongs to revisions before `revision`
        try:
            if from_row:
                start = from_row
            elif from_revision == self._next_revision:
                start = self._next_row
            else:
                start = keyspace.first_row_id_after(from_revision - 1)
            end = keyspace.first_row_id_after(keyspace.revision)
            with closing(keyspace.rows.changes(start, end)) as rows:
                for change in rows:
                    # Garbage collection leaves gaps in the ids before `first_intact_revision`. Others are corruption.
                    if change.row != start and (changes or from_row or from_revision > self._gc.first_intact_revision):
                        raise StateCorrupt(f"row {start} is missing")
                    if change.revision > revision:
                        if changes and (len(changes) >= rows_max or size >= bytes_max):
                            break
                        revision = change.revision
                        earlier_rows = len(changes)
                        earlier_size = size
                    elif len(changes) - earlier_rows >= rows_max or size - earlier_size >= bytes_max:
                        return changes
                    changes.append(change)
                    size += len(change.record)
                    start = change.row + 1
                else:
                    if start < end:
                        raise StateCorrupt(f"row {start} is missing")
        except sqlite3.Error as error:
            raise self._database.on_error(error) from error
        if changes:
            self._next_revision = revision + 1
            self._next_row = start
        return changes

    def position_after(self, last: Change) -> tuple[int, int]:
        """Return the `from_revision` and `from_row` that follow `last`. The row is 0 at the start of a revision."""
        row = last.row + 1
        try:
            # `_next_row` always starts a revision, so comparing with it can save the lookup.
            is_same_revision = self._next_row != row and row < self._keyspace.first_row_id_after(last.revision)
        except sqlite3.Error as error:
            raise self._database.on_error(error) from error
        return (last.revision, row) if is_same_revision else (last.revision + 1, 0)

    def encoded_prev_kv(self, change: Change) -> bytes:
        """Return the record that `change` replaced, or empty bytes if the key was absent or that row is compacted."""
        if change.version == 1 or not change.previous_row:
            return b""
        rows = self._keyspace.rows
        try:
            # `value_lengths` serves as an existence check: it omits the rows that have been deleted.
            if change.revision <= self._gc.first_intact_revision and not rows.value_lengths([change.previous_row]):
                return b""
            return rows.record(change.previous_row)
        except sqlite3.Error as error:
            raise self._database.on_error(error) from error


class KvHash:
    """A resumable computation of etcd's `Maintenance.HashKV`.

    The hash covers the contents of all rows that survive garbage collection, so collection must be complete before
    hashing starts, and the caller must pin `compacted_revision` until it ends.
    Two hashes are comparable if both `hashed_revision` and `compacted_revision` are equal.

    Args:
        revision: Last revision to include; zero or less means the current one.

    Raises:
        Compacted: If `revision` is not newer than the compacted revision, as in etcd.
        FutureRevision: If `revision` does not exist yet.
    """

    def __init__(self, keyspace: Keyspace, revision: int) -> None:
        if 0 < revision <= keyspace.compacted_revision:
            raise Compacted(first_revision=keyspace.compacted_revision + 1)
        keyspace.check_readable(revision, current=keyspace.revision)
        self.hashed_revision = revision if revision > 0 else keyspace.revision
        self.compacted_revision = keyspace.compacted_revision
        self._keyspace = keyspace
        self._row_id_end = keyspace.first_row_id_after(self.hashed_revision)

    def run(self) -> Resumable[int]:
        """Hash the rows and return the result. After each page, yield its cost so that the caller can pause."""
        hasher = xxh32()
        for page in self._keyspace.pages_by_id(range(self._row_id_end)):
            records = b"".join(self._keyspace.rows.records([header.row for _, header in page]))
            hasher.update(records)
            yield len(page) + len(records) // BYTES_PER_WORK_UNIT
        return hasher.intdigest()


def measure_usage(keyspace: Keyspace, prefix: bytes) -> Resumable[dict[bytes, list[int]]]:
    """Return [keys, live bytes, history bytes] by what follows `prefix` in the stored keys, up to the next slash.

    While there are too many such prefixes, all are cut shorter, which bounds the memory and keeps the sums exact.
    A version that is overwritten during the scan may count as history.
    """
    usage: dict[bytes, list[int]] = {}
    length_max = len(prefix) + _PREFIX_BYTES_MAX
    for page in keyspace.pages_by_id(range(keyspace.rows.next_row_id)):
        for key, header in page:
            if key.startswith(prefix):
                sums = usage.setdefault(key[: key.find(b"/", len(prefix), length_max) + 1 or length_max], [0, 0, 0])
                is_live = keyspace.live_header(key) == header
                sums[0] += is_live
                sums[1 if is_live else 2] += len(key) + header.value_length
        yield len(page)
        while len(usage) > _PREFIXES_MAX:
            length_max, longer, usage = max(map(len, usage)) - 1, usage, {}
            for name, sums in longer.items():
                usage[name[:length_max]] = list(map(add, sums, usage.get(name[:length_max], (0, 0, 0))))
            yield len(longer)
    return usage
