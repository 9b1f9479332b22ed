"""Range reads with all options of etcd's `KV.Range`.

The key index supplies the keys and their *headers*, which hold each key's revisions, version and lease. Counts, filters
and `keys_only` need nothing else. Values come from *records*, the stored and already encoded key-value pairs, which are
concatenated into a response without being parsed.

A response's `count` is the number of keys in the range, regardless of `limit` and the revision filters.

There are two differences from etcd:

- Ties in the sort order are broken by key, so that all replicas agree.
- The limit always applies after sorting. etcd applies the limit first if a request has a sort target but no sort order.
"""

from bisect import bisect_right
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from heapq import nlargest, nsmallest
from itertools import accumulate, chain, compress
from operator import add, attrgetter
from struct import Struct
from typing import Final

from kvproto.etcd.rpc_pb2 import RangeRequest, RangeResponse

from kvstore.state import work_units
from kvstore.state.errors import LimitExceeded
from kvstore.state.limits.state_limits import ITEM_OVERHEAD_BYTES, RANGE_BYTES_MAX
from kvstore.state.mvcc.encoding import encode_record, value_of
from kvstore.state.mvcc.history_table import header_fields
from kvstore.state.mvcc.keyspace import KeyPage, Keyspace
from kvstore.state.resumable import Resumable
from kvstore.state.transactions.intervals import Interval, interval

_PAGE_ROWS = 1000  # the most keys that are examined in one step
_PAGE_BYTES = 1 << 20  # the approximate size of one item of `RangeScan.parts`
_SORTED_ROW_BYTES = 256  # Python's overhead for a row that waits to be sorted
_UNLIMITED: Final = 2**63

# Cached, because looking up an enum value on a protobuf class is slow.
_BY_KEY: Final = RangeRequest.KEY
_DESCEND: Final = RangeRequest.DESCEND

_ROW_AND_VALUE_LENGTH: Final = header_fields("row", "value_length")
_FILTER_FIELDS: Final = header_fields("revision", "create_revision")
_KEYS_ONLY_FIELDS: Final = header_fields("revision", "create_revision", "version", "lease")
# The field for each sort target other than the key and the value.
_SORT_FIELDS: Final = {
    RangeRequest.VERSION: header_fields("version"),
    RangeRequest.CREATE: header_fields("create_revision"),
    RangeRequest.MOD: header_fields("revision"),
}


@dataclass(slots=True)
class _RowToSort:
    sort_value: int | bytes
    key: bytes
    header: bytes
    size_bytes: int


class RangeScan:
    """A range read that proceeds in short steps and sees one revision, even if writes happen between steps.

    Args:
        request: A validated request.
        current_revision: The newest revision that the scan may see. If None, the scan also sees the writes of the
            command that is being applied.
        bytes_max: Once `response_bytes` exceeds this size, the scan stops early and sets `more` in the response. If
            `bytes_max` is None, the scan reads the whole range, and raises `LimitExceeded` if its result grows beyond
            `RANGE_BYTES_MAX`.

    Attributes:
        parts: The key-value pairs that were read, as encoded `RangeResponse` messages in which only `kvs` is set.
        response_bytes: The size of the pairs' keys and values, plus `ITEM_OVERHEAD_BYTES` for each pair.

    Raises:
        FutureRevision: If the requested revision does not exist yet.
        Compacted: If the requested revision has been compacted.
    """

    def __init__(
        self,
        keyspace: Keyspace,
        request: RangeRequest,
        *,
        current_revision: int | None = None,
        bytes_max: int | None = None,
    ) -> None:
        self._current = current_revision or keyspace.visible_revision  # the revision for the response's header
        keyspace.check_readable(request.revision, current=self._current)
        self.parts: list[bytes] = []
        self.response_bytes = 0
        self._keyspace = keyspace
        self._request = request
        self._revision = request.revision if request.revision > 0 else self._current
        self._row_id_end = keyspace.first_row_id_after(self._revision)  # rows from this id on are too new
        self._bytes_max = bytes_max
        self._remaining = request.limit if request.limit > 0 else _UNLIMITED  # pairs that may still be returned
        self._more = False
        self._count = 0

    def run(self, *, with_count: bool = True) -> Resumable[None]:
        """Read the range. If `with_count` is False, the response's `count` is only the number of pairs returned."""
        request = self._request
        keyspace = self._keyspace
        has_filters = has_revision_filters(request)
        # A single key can be read directly if nothing was written after the requested revision.
        is_single_key = not (request.range_end or has_filters)
        if is_single_key and self._row_id_end == keyspace.rows.next_row_id:
            self._read_key()
            yield work_units.for_rows(1, self.response_bytes)
            return

        keys = interval(request.key, request.range_end)
        with keyspace.pin(self._revision):
            if not request.count_only:
                read = self._read_by_key if request.sort_target == _BY_KEY else self._read_sorted
                yield from read(keys)
            may_have_skipped_keys = request.count_only or has_filters or self._more
            if with_count and may_have_skipped_keys:
                self._count = yield from keyspace.count(keys, self._row_id_end)

    def fill(self, response: RangeResponse, *, with_pairs: bool = True) -> RangeResponse:
        """Put the result of `run` into `response` and return it."""
        response.header.revision = self._current
        response.more = self._more
        response.count = self._count
        while with_pairs and self.parts:
            response.MergeFromString(self.parts.pop(0))
        return response

    def _read_key(self) -> None:
        """Read the newest version of a single key, which is the most common request."""
        request = self._request
        key = request.key
        header = self._keyspace.live_header(key)
        self._count = 0 if header is None else 1
        if header is None or request.count_only:
            return
        if request.keys_only:
            record = encode_record(key, b"", header.create_revision, header.revision, header.version, header.lease)
            self.parts.append(record)
            self.response_bytes = len(key) + ITEM_OVERHEAD_BYTES
        else:
            self.parts.append(self._keyspace.rows.record(header.row))
            self.response_bytes = len(key) + header.value_length + ITEM_OVERHEAD_BYTES

    def _read_by_key(self, rest: Interval | None) -> Resumable[None]:
        """Read the interval `rest` in key order, page by page, until the interval ends or the response is full."""
        descending = self._request.sort_order == _DESCEND
        size = self._remaining + 1  # read one key beyond the limit, to learn whether to set `more`
        while rest is not None and not self._more:
            size = min(size, _PAGE_ROWS)
            page = yield from self._page(rest, size, descending=descending)
            yield from self._add(page.keys, page.headers)
            rest = page.rest
            size *= 4  # if this page had too few matching keys, examine more at once

    def _read_sorted(self, rest: Interval | None) -> Resumable[None]:
        """Read the range sorted by a field other than the key.

        To save memory, rows are dropped as soon as a sort shows that they are beyond the request's limit. The rows
        arrive in key order and the sort is stable, so ties are broken by key.
        """
        field = _SORT_FIELDS.get(self._request.sort_target)  # None when sorting by value
        rows: list[_RowToSort] = []
        held_bytes = 0

        def sort() -> int:
            """Sort the rows, keep only the first `limit` + 1 rows, and return the bytes freed."""
            rows.sort(key=attrgetter("sort_value"), reverse=self._request.sort_order == _DESCEND)
            freed_bytes = sum(row.size_bytes for row in rows[self._remaining + 1 :])
            del rows[self._remaining + 1 :]
            return freed_bytes

        while rest is not None:
            page = yield from self._page(rest, _PAGE_ROWS)
            rest = page.rest
            for key, header in self._candidates(page, field):
                if field:
                    (sort_value,) = field.unpack(header)
                    size = _SORTED_ROW_BYTES
                else:
                    row_id, value_length = _ROW_AND_VALUE_LENGTH.unpack(header)
                    sort_value = value_of(self._keyspace.rows.record(row_id), value_length)
                    size = _SORTED_ROW_BYTES + value_length
                rows.append(_RowToSort(sort_value, key, header, size))
                held_bytes += size
                # Each sort drops the rows that are beyond the request's limit. To keep the number of sorts low, wait
                # until a sort would drop at least half of the rows.
                if len(rows) > 2 * self._remaining + 2:
                    held_bytes -= sort()
                if held_bytes > RANGE_BYTES_MAX and self._bytes_max is None:
                    held_bytes -= sort()
                    # Fail unless the sort has left a margin (one eighth of the remaining size) below `RANGE_BYTES_MAX`.
                    # If the rows stayed just below that limit, every further row could exceed the limit again and cause
                    # another sort.
                    self._check_size(held_bytes + held_bytes // 8)
                if not field:
                    yield work_units.for_rows(1, size)
            yield work_units.sort_page(len(page.keys))

        sort()
        while rows and not self._more:
            first_rows = rows[:_PAGE_ROWS]
            del rows[:_PAGE_ROWS]
            yield from self._add([row.key for row in first_rows], [row.header for row in first_rows])

    def _candidates(self, page: KeyPage, field: Struct | None) -> Iterable[tuple[bytes, bytes]]:
        """Return the keys and headers of `page` that can be among the first `limit` + 1 rows, in key order.

        Each waiter of a lock asks for a few keys of the whole queue, sorted by create revision. Selecting them here is
        several times faster than making a row of every key.
        """
        if field is None or self._remaining >= len(page.keys):
            return zip(page.keys, page.headers, strict=True)
        values = list(chain.from_iterable(field.iter_unpack(b"".join(page.headers))))
        select = nlargest if self._request.sort_order == _DESCEND else nsmallest  # both are stable
        positions = select(self._remaining + 1, range(len(values)), key=values.__getitem__)
        return [(page.keys[position], page.headers[position]) for position in sorted(positions)]

    def _page(self, span: Interval, size: int, *, descending: bool = False) -> Resumable[KeyPage]:
        """Examine up to `size` keys of `span`, and return those that pass the filters."""
        page = yield from self._keyspace.page(span, self._row_id_end, size, descending=descending)
        if has_revision_filters(self._request):
            matches = match_filters(self._request, page.headers)
            page.keys = list(compress(page.keys, matches))
            page.headers = list(compress(page.headers, matches))
            yield work_units.filter_page(len(matches))
        return page

    def _add(self, keys: Sequence[bytes], headers: Sequence[bytes]) -> Resumable[None]:
        """Append pairs to the response, stopping at the request's limit.

        The pairs are read and appended in parts of about `_PAGE_BYTES` each.
        """
        if len(keys) > self._remaining:
            self._more = True
            keys = keys[: self._remaining]
            headers = headers[: self._remaining]
        if not keys:
            return
        self._remaining -= len(keys)

        keys_only = self._request.keys_only
        rows, lengths = zip(*_ROW_AND_VALUE_LENGTH.iter_unpack(b"".join(headers)), strict=True)
        sizes = map(len, keys) if keys_only else map(add, map(len, keys), lengths)
        offsets = list(accumulate(sizes, initial=0))  # `offsets[i]` is the total size of the first i pairs

        start = 0
        while start < len(keys):
            bytes_left = _PAGE_BYTES
            if self._bytes_max is not None:
                bytes_left = min(bytes_left, self._bytes_max - self.response_bytes)
            if bytes_left < 0:
                self._more = True
                return
            end = min(bisect_right(offsets, offsets[start] + bytes_left), len(keys))
            size = offsets[end] - offsets[start]
            self.response_bytes += size + (end - start) * ITEM_OVERHEAD_BYTES
            self._check_size(self.response_bytes)

            if keys_only:
                records = list(map(_without_value, keys[start:end], headers[start:end]))
            else:
                records = self._keyspace.rows.records(rows[start:end])
            self.parts.append(b"".join(records))
            self._count += end - start
            yield work_units.response_part(end - start, size)
            start = end

    def _check_size(self, size_bytes: int) -> None:
        if self._bytes_max is None and size_bytes > RANGE_BYTES_MAX:
            raise LimitExceeded(
                f"the range would exceed the limit of {RANGE_BYTES_MAX >> 20} MiB",
                "set a limit and read it in pages, or use keys_only or count_only",
            )


def match_filters(request: RangeRequest, headers: Sequence[bytes]) -> list[bool]:
    """Return, for each packed header, whether it passes the request's revision filters."""
    mod_min = request.min_mod_revision
    mod_max = request.max_mod_revision or _UNLIMITED
    create_min = request.min_create_revision
    create_max = request.max_create_revision or _UNLIMITED
    return [
        mod_min <= revision <= mod_max and create_min <= create_revision <= create_max
        for revision, create_revision in map(_FILTER_FIELDS.unpack, headers)
    ]


def has_revision_filters(request: RangeRequest) -> bool:
    """Return whether the request selects keys by their create or mod revision."""
    return bool(
        request.min_mod_revision
        or request.max_mod_revision
        or request.min_create_revision
        or request.max_create_revision
    )


def _without_value(key: bytes, header: bytes) -> bytes:
    """Encode a record with an empty value, for a `keys_only` response."""
    revision, create_revision, version, lease = _KEYS_ONLY_FIELDS.unpack(header)
    return encode_record(key, b"", create_revision, revision, version, lease)
