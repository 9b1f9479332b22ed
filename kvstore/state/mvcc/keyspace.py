"""The MVCC key space: the append-only table of changes, and the index that finds keys in it.

A *row* is one change of a key, and its *header* is the row without its key and value (see `history_table`). The row of
a deletion is a *tombstone*, and has version 0. The index has the packed header of each key's newest row.

A read at an older revision first converts the revision, by bisection, to `row_id_end`: the id of the first row that is
too new. The read then starts from the current index. For each key that has changed since, it follows the links between
the key's rows back to the last row before `row_id_end`.

A *write transaction* consists of the writes between two `end_write_txn` calls. They share a new revision.
"""

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from itertools import compress, repeat
from typing import Final

from kvproto.etcd.rpc_pb2 import KeyValue

from kvstore.state import work_units
from kvstore.state.errors import Compacted, FutureRevision, StateCorrupt
from kvstore.state.leases import LeaseTable
from kvstore.state.mvcc.encoding import encode_record, encode_tombstones, value_of
from kvstore.state.mvcc.history_table import KEY_CHANGES_PER_SKIP_LINK, ROW_HEADER, HistoryTable, RowHeader, make_header
from kvstore.state.mvcc.key_index import KeyIndex
from kvstore.state.resumable import Resumable, finish
from kvstore.state.slots.state_hash import StateHash
from kvstore.state.transactions.intervals import Interval

BULK_ROWS_MIN = 8
"""From this many rows on, it is faster to build them together, column by column, than one row at a time."""

_PAGE_ROWS = 512
_PAGE_BYTES = 1 << 20
_CACHED_ROW_ID_ENDS_MAX = 1024

_ABSENT: Final = (b"", 0, 0, 0, 0)  # what `get` returns for an absent key
_NO_HEADER: Final = (0,) * len(RowHeader._fields)  # stands in for the previous header of a key without rows
_unpack = ROW_HEADER.unpack


class Keyspace:
    """The key space and its history.

    Attributes:
        revision: Revision of the last finished write transaction.
        put_count: Puts appended through this object. It is only a metric, and not part of the state.
    """

    def __init__(
        self,
        rows: HistoryTable,
        index: KeyIndex,
        state_hash: StateHash,
        leases: LeaseTable,
        *,
        revision: int,
        compacted_revision: int,
    ) -> None:
        self.rows = rows
        self.index = index
        self.revision = revision
        self.compacted_revision = compacted_revision
        self.leases = leases
        self.put_count = 0
        self._pins: Counter[int] = Counter()  # the number of readers of each revision
        self._hash = state_hash
        self._first_unfinished_row = rows.next_row_id  # the first row of the write transaction in progress
        self._row_id_ends: dict[int, int] = {}  # caches `first_row_id_after`

    @property
    def visible_revision(self) -> int:
        """The current revision, including the write transaction in progress if it has written anything."""
        has_written = self.rows.next_row_id > self._first_unfinished_row
        return self.revision + 1 if has_written else self.revision

    def check_readable(self, revision: int, *, current: int) -> None:
        """Raise `FutureRevision` or `Compacted` unless `revision` is readable. Zero or less means `current`."""
        if revision > current:
            raise FutureRevision
        if 0 < revision < self.compacted_revision:
            raise Compacted(first_revision=self.compacted_revision)

    def compact(self, revision: int) -> None:
        """Make history older than `revision` unreadable. Garbage collection deletes the rows later.

        Raises:
            Compacted: If `revision` is not newer than the last compaction.
            FutureRevision: If `revision` is newer than the current revision.
        """
        if revision <= self.compacted_revision:
            raise Compacted(first_revision=self.compacted_revision)
        if revision > self.revision:
            raise FutureRevision
        self.compacted_revision = revision
        self._hash.add_event("compacted", revision)
        # Record the history's exact size, so that compacting at the current revision reports a size of exactly 0.
        self.index.history_in_database.mark(self.revision)

    def bump_revision_to(self, revision: int) -> None:
        """Advance to `revision` and mark all earlier history compacted.

        Watches and integrity checks rely on every readable revision having a row. The new revision therefore gets a
        tombstone of the empty key. No request can address that key, and the next compaction removes the tombstone.
        """
        assert revision >= self.revision, f"revision {self.revision} cannot go back to {revision}"
        if revision > self.revision:
            self.import_pair(KeyValue(mod_revision=revision))
        self.compacted_revision = revision

    @contextmanager
    def pin(self, revision: int) -> Iterator[None]:
        """Keep garbage collection from deleting the rows that reads at `revision` or later need, in a `with` block."""
        self._pins[revision] += 1
        try:
            yield
        finally:
            self._pins[revision] -= 1
            if not self._pins[revision]:
                del self._pins[revision]

    def oldest_pinned_revision(self) -> int:
        """Return the oldest revision that is being read, or the current one if there are no readers."""
        return min(self._pins, default=self.revision)

    # Reading one key

    def live_header(self, key: bytes) -> RowHeader | None:
        """Return the header of the key's newest row, or None if the key is absent or deleted."""
        packed = self.index.get(key)
        if not packed:
            return None
        header = make_header(_unpack(packed))
        return header if header.version else None

    def value(self, header: RowHeader) -> bytes:
        """Return the value stored in a row, or raise `StateCorrupt` if the row is missing or fails its checksum."""
        return value_of(self.rows.record(header.row), header.value_length)

    def get(self, key: bytes, *, as_record: bool = False) -> tuple[bytes, int, int, int, int]:
        """Return (value, create revision, mod revision, version, lease). An absent key has version 0.

        With `as_record`, the first item is the whole encoded key-value pair instead of the value.
        """
        packed = self.index.get(key)
        if packed and self.rows.next_row_id > self._first_unfinished_row:  # hide the write transaction in progress
            (packed,) = finish(self._walk_back([packed], self._first_unfinished_row))
        if not packed:
            return _ABSENT
        row, revision, create_revision, version, lease, _, length, _, _ = _unpack(packed)
        if not version:
            return _ABSENT

        if as_record:
            value = self.rows.record(row)
        elif length:
            value = self.rows.record(row)[-length:]  # a record ends with its value
        else:
            value = b""
        return value, create_revision, revision, version, lease

    # Scanning

    def page(
        self, span: Interval, row_id_end: int, size: int, *, descending: bool = False
    ) -> Resumable[tuple[list[bytes], list[bytes], Interval | None]]:
        """Examine up to `size` keys of an interval as they were before row `row_id_end`.

        The caller must `pin` the revision that it reads.

        Returns:
            The keys that were live, their packed headers at that time, and the rest of the interval, if any.
        """
        # A key that was deleted at or after `row_id_end` may have been live before, so it must be examined too.
        with_deleted = self.index.last_tombstone_row >= row_id_end
        keys, rest = self.index.page(span, size, descending=descending, with_deleted=with_deleted)
        headers = self.index.headers(keys)
        yield work_units.index_page(len(keys))
        # A packed header starts with its big-endian row id, so `max` finds the newest row's header.
        if headers and (with_deleted or _unpack(max(headers))[0] >= row_id_end):
            headers = yield from self._walk_back(headers, row_id_end)
            keys = list(compress(keys, headers))
            headers = list(filter(None, headers))
        return keys, headers, rest

    def _walk_back(self, headers: list[bytes], row_id_end: int) -> Resumable[list[bytes]]:
        """Replace each header by its key's last header before row `row_id_end`, or by empty bytes for an absent key."""
        # Each round takes one step back for all the keys that are still unresolved, and reads their rows together.
        positions: Sequence[int] = range(len(headers))
        while positions:
            next_rows: dict[int, int] = {}  # position -> the row to look at next
            for position in positions:
                row, _, _, version, _, previous, _, skip_link, _ = _unpack(headers[position])
                if row < row_id_end:
                    if not version:
                        headers[position] = b""
                elif version == 1 and previous < row_id_end:
                    # This row created the key. Its predecessor, if any, is a tombstone that may have been collected.
                    headers[position] = b""
                else:
                    next_rows[position] = skip_link if skip_link >= row_id_end else previous

            positions = list(next_rows)
            older_headers = self.rows.headers(list(next_rows.values()))
            for position, header in zip(positions, older_headers, strict=True):
                headers[position] = header
            yield work_units.step_back(len(positions))
        return headers

    def count(self, span: Interval, row_id_end: int) -> Resumable[int]:
        """Count the keys of an interval that were live before row `row_id_end`. Like `page`, this needs a pin."""
        # The index can often derive the count from its list of recent changes. Otherwise, scan the interval.
        index_result = self.index.count_live_before_row(span, row_id_end)
        if index_result is not None:
            count, changes_examined = index_result
            yield work_units.count_from_journal(changes_examined)
            return count
        count = 0
        rest: Interval | None = span
        while rest is not None:
            keys, _, rest = yield from self.page(rest, row_id_end, _PAGE_ROWS)
            count += len(keys)
        return count

    def live_key_pages(self, span: Interval | None) -> Iterator[list[bytes]]:
        """Yield the live keys of an interval in pages. The caller may delete those that it has received."""
        while span is not None:
            keys, span = self.index.page(span, _PAGE_ROWS)
            yield keys

    def lease_key_pages(self, lease_id: int) -> Iterator[list[bytes]]:
        """Yield the keys of a lease in order, like `live_key_pages`."""
        start = b""
        while keys := self.index.lease_page(lease_id, start, _PAGE_ROWS):
            yield keys
            start = keys[-1] + b"\0"

    def lease_keys(self, lease_id: int) -> Resumable[list[bytes]]:
        """List the keys attached to a lease, sorted, as of the revision at which the work starts.

        The index has only each key's current lease. If a key changes during the scan, its lease is therefore read from
        the last row that it had before the scan.
        """
        row_id_end = self._first_unfinished_row
        keys: dict[bytes, None] = {}
        with self.pin(self.revision):
            # First take the lease's keys that have not changed since the scan began.
            for attached_keys in self.lease_key_pages(lease_id):
                for key, packed in zip(attached_keys, self.index.headers(attached_keys), strict=True):
                    # The header's first field is its row id.
                    if _unpack(packed)[0] < row_id_end:
                        keys[key] = None
                    yield work_units.for_rows(1, len(key))

            # Then look at the keys that have changed. `replaced` maps each key's last row before the scan to the key.
            for page in self.pages_by_id(range(row_id_end, self.rows.next_row_id)):
                replaced = {
                    header.previous: key for key, header in page if header.version != 1 and header.previous < row_id_end
                }
                for packed in self.rows.headers(list(replaced)):
                    previous = make_header(_unpack(packed))
                    if previous.lease == lease_id:
                        keys[replaced[previous.row]] = None
                yield work_units.for_rows(len(page), sum(len(key) for key, _ in page))
        return sorted(keys)

    def pages_by_id(self, ids: range) -> Iterator[list[tuple[bytes, RowHeader]]]:
        """Yield the keys and headers of the existing rows with the given ids, in pages."""
        start = ids.start
        while start < ids.stop:
            page = self.rows.page(start, ids.stop, rows_max=_PAGE_ROWS, bytes_max=_PAGE_BYTES)
            if not page:
                return
            yield page
            _, last_header = page[-1]
            start = last_header.row + 1

    def first_row_id_after(self, revision: int) -> int:
        """Return the exclusive upper bound of the ids of all rows up to and including `revision`."""
        if revision >= self.revision:
            return self._first_unfinished_row if revision == self.revision else self.rows.next_row_id
        if revision not in self._row_id_ends:
            if len(self._row_id_ends) >= _CACHED_ROW_ID_ENDS_MAX:
                self._row_id_ends.clear()
            self._row_id_ends[revision] = self._bisect(revision)
        return self._row_id_ends[revision]

    def _bisect(self, revision: int) -> int:
        """Compute `first_row_id_after` by a binary search over the rows."""
        # The result lies in [low, high].
        low = 1
        high = self.rows.next_row_id
        while low < high:
            middle = (low + high) // 2
            page = self.rows.page(middle, self.rows.next_row_id, rows_max=1, bytes_max=0)
            header = page[0][1] if page else None
            # Only compacted history may have gaps in its row ids.
            if header is None or (header.row > middle and header.revision > self.compacted_revision):
                raise StateCorrupt(f"row {middle} is missing")
            if header.revision > revision:
                high = middle
            else:
                low = header.row + 1
        return low

    # Writing

    def put(
        self,
        key: bytes,
        value: bytes,
        lease: int,
        revision: int = 0,
        created_and_version: tuple[int, int] | None = None,
    ) -> None:
        """Append a row, and make it the key's newest in the index.

        By default the row is a put in the write transaction in progress. For a tombstone or an imported pair, the
        caller passes `revision`, and passes the create revision and the version as `created_and_version`. `RowHeader`
        explains the links to the key's earlier rows.
        """
        revision = revision or self.revision + 1
        old_header = self.index.get(key)
        # A plain tuple is faster than a `RowHeader`.
        old_fields = _NO_HEADER if old_header is None else _unpack(old_header)
        previous, _, create_revision, old_version, old_lease, _, old_length, skip_link, skip_count = old_fields
        if created_and_version is None:
            create_revision = create_revision or revision
            version = old_version + 1
            self.put_count += 1
        else:
            create_revision, version = created_and_version
        if skip_count == 0:
            skip_link = previous
        skip_count = (skip_count + 1) % KEY_CHANGES_PER_SKIP_LINK

        header = (
            self.rows.next_row_id,
            revision,
            create_revision,
            version,
            lease,
            previous,
            len(value),
            skip_link,
            skip_count,
        )
        record = encode_record(key, value, create_revision, revision, version, lease)
        packed = self.rows.append(key, header, record)

        if version and old_version and lease == old_lease:
            self.index.update_live_key_with_same_lease(
                key, packed, revision=revision, length=len(value), old_length=old_length
            )
        else:
            self.index.set(key, packed)

    def put_distinct_keys(self, keys: list[bytes], values: list[bytes], leases: list[int]) -> None:
        """Append puts of distinct keys. This is faster than calling `put` for each."""
        self.put_count += len(keys)
        revision = self.revision + 1
        old_headers = [_unpack(header) if header else _NO_HEADER for header in map(self.index.get, keys)]
        create_revisions = [create_revision or revision for _, _, create_revision, _, _, _, _, _, _ in old_headers]
        versions = [version + 1 for _, _, _, version, _, _, _, _, _ in old_headers]
        records = list(map(encode_record, keys, values, create_revisions, repeat(revision), versions, leases))
        headers = self._extend(keys, values, records, old_headers, (create_revisions, versions, leases))

        if old_headers.count(_NO_HEADER) == len(keys) and not any(leases):
            self.index.add_new_keys_without_lease(keys, headers, value_bytes=sum(map(len, values)))
        else:
            for key, header in zip(keys, headers, strict=True):
                self.index.set(key, header)

    def put_each(self, keys: Sequence[bytes], values: Sequence[bytes], leases: Sequence[int]) -> range:
        """Append puts, each in its own write transaction, and return their revisions."""
        assert self._first_unfinished_row == self.rows.next_row_id, "a write transaction is in progress"
        revisions = range(self.revision + 1, self.revision + 1 + len(keys))
        for key, value, lease, revision in zip(keys, values, leases, revisions, strict=True):
            self.put(key, value, lease, revision)
        self._first_unfinished_row = self.rows.next_row_id
        self.revision = revisions[-1]
        return revisions

    def delete(self, keys: list[bytes]) -> Resumable[None]:
        """Append tombstones for a page of live keys."""
        revision = self.revision + 1
        if len(keys) < BULK_ROWS_MIN:
            for key in keys:
                self.put(key, b"", 0, revision, created_and_version=(0, 0))
        else:
            zeros = [0] * len(keys)
            records = encode_tombstones(keys, revision)
            old_headers = map(_unpack, self.index.headers(keys))
            tombstones = self._extend(keys, [b""] * len(keys), records, old_headers, (zeros, zeros, zeros))
            self.index.delete(keys, tombstones)
        yield work_units.delete_page(len(keys), sum(map(len, keys)))

    def import_pair(self, pair: KeyValue) -> None:
        """Append a row with the pair's own revisions and version, bypassing the Paxos log."""
        assert pair.mod_revision >= self.revision, f"revision {pair.mod_revision} follows {self.revision}"
        self.put(pair.key, pair.value, pair.lease, pair.mod_revision, (pair.create_revision, pair.version))
        self._first_unfinished_row = self.rows.next_row_id
        self.revision = pair.mod_revision

    def end_write_txn(self) -> None:
        """End the write transaction. The revision advances only if it wrote something."""
        if self.rows.next_row_id > self._first_unfinished_row:
            self.revision += 1
            self._first_unfinished_row = self.rows.next_row_id

    def _extend(
        self,
        keys: list[bytes],
        values: list[bytes],
        records: list[bytes],
        old_headers: Iterable[tuple[int, ...]],
        new: tuple[list[int], list[int], list[int]],
    ) -> list[bytes]:
        """Append one row per key to the table, but not to the index, and return the packed headers.

        Args:
            old_headers: The unpacked header of each key's previous row, or `_NO_HEADER`.
            new: The create revisions, the versions and the leases of the new rows.
        """
        previous, *_, old_skip_links, old_skip_counts = zip(*old_headers, strict=True)
        links = zip(previous, old_skip_links, old_skip_counts, strict=True)
        skip_links = [skip_link if skip_count else row for row, skip_link, skip_count in links]
        skip_counts = [(skip_count + 1) % KEY_CHANGES_PER_SKIP_LINK for skip_count in old_skip_counts]

        row_ids = list(range(self.rows.next_row_id, self.rows.next_row_id + len(keys)))
        revisions = [self.revision + 1] * len(keys)
        value_lengths = list(map(len, values))
        fields = (row_ids, revisions, *new, previous, value_lengths, skip_links, skip_counts)
        return self.rows.extend(keys, fields, records)
