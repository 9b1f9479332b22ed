"""Range reads with all options of etcd's `KV.Range`.

`count` is the number of keys in the range, regardless of `limit` and the revision filters. There are two differences
from etcd. Ties in the sort order are broken by key (the Determinism invariant). And the limit always applies after
sorting, whereas etcd applies it first if a request has a sort target but no sort order.

SQL statements are assembled from constant fragments. Request values are only ever passed as parameters.
"""

from collections.abc import Iterator, Sequence
from contextlib import closing
from functools import lru_cache
from operator import attrgetter
from typing import NamedTuple

from kvproto.etcd.rpc_pb2 import RangeRequest, RangeResponse

from kvstore.state.checksums import CHECKSUM, check_row
from kvstore.state.errors import LimitExceeded
from kvstore.state.revisions import Revisions
from kvstore.state.validation import ITEM_BYTES, RANGE_BYTES_MAX, interval
from kvstore.state.work import BYTES_PER_UNIT, Work

# SQLite's integers end at 2^63 - 1, and queries select one row more than the limit.
_LIMIT_MAX = 2**62

_PAGE_ROWS = 1000
_PAGE_BYTES = 1 << 20
_PART_BYTES = 2 << 20  # a larger response is encoded in parts
_KEYS_COUNTED_PER_STEP = 20_000
_KEYS_SCANNED_PER_STEP = 4000
_STEP_COST = 16  # fixed cost of a step in work units (see `kvstore.state.work`)
_INDEX_ENTRIES_PER_UNIT = 16
_SORTED_ROW_BYTES = 256  # Python's overhead for a row that waits to be sorted

# Finds a key's newest row with id <= :bound by walking back from its head (see `revisions`). Ids decrease along the
# walk. For a key without such a row it ends at 0, which matches no row.
_WALK = (
    "(WITH RECURSIVE walk (id) AS (SELECT h.row UNION ALL"
    " SELECT CASE WHEN w.milestone > :bound THEN w.milestone ELSE w.previous END"
    " FROM walk JOIN revisions w ON w.id = walk.id WHERE walk.id > :bound)"
    " SELECT id FROM walk WHERE id <= :bound)"
)

_SORT_FIELDS: dict[int, str] = {
    RangeRequest.VERSION: "version",
    RangeRequest.CREATE: "create_revision",
    RangeRequest.MOD: "mod_revision",
    RangeRequest.VALUE: "value",
}

_FILTERS = {
    "min_mod_revision": "r.revision >= :min_mod_revision",
    "max_mod_revision": "r.revision <= :max_mod_revision",
    "min_create_revision": "r.create_revision >= :min_create_revision",
    "max_create_revision": "r.create_revision <= :max_create_revision",
}


class _Row(NamedTuple):
    """The columns that `_rows_sql` selects, in the order that `check_row` takes them."""

    id: int
    mod_revision: int
    key: bytes
    value: bytes
    create_revision: int
    version: int
    lease: int
    checksum: int


class _QueryOptions(NamedTuple):
    """The cache key of `_rows_sql`."""

    bounded: bool
    historical: bool
    with_values: bool
    filters: tuple[str, ...]
    descending: bool


class RangeScan:
    """A range read that proceeds in short steps and sees one revision, even if writes happen between steps.

    Args:
        revisions: The key space.
        request: A validated request.
        at: The revision that counts as current. None includes the writes of the command that is being applied.
        limited: Whether `step` raises `LimitExceeded` once the scan holds more than `RANGE_BYTES_MAX`.

    Raises:
        FutureRevision: If the requested revision does not exist yet.
        Compacted: If the requested revision has been compacted.
    """

    def __init__(
        self, revisions: Revisions, request: RangeRequest, *, at: int | None = None, limited: bool = True
    ) -> None:
        current = at or revisions.visible_revision
        revisions.check_readable(request.revision, current=current)
        self.response = RangeResponse()
        self.response.header.revision = current
        self._revisions = revisions
        self._request = request
        self.revision = request.revision if 0 < request.revision < current else current
        self._rows_end = revisions.rows_end_at(self.revision)
        self._filters = tuple(name for name in _FILTERS if getattr(request, name))
        self._is_point = not (request.range_end or self._is_historical or self._filters)
        if not self._is_point:
            revisions.readers.add(self)
        keys = interval(request.key, request.range_end)
        self._start, self._end = keys.start, keys.end
        self._by_key = request.sort_target == RangeRequest.KEY
        self._descending = request.sort_order == RangeRequest.DESCEND
        self._remaining = min(request.limit, _LIMIT_MAX) if request.limit > 0 else _LIMIT_MAX
        self._limited = limited
        self.response_bytes = 0
        self._added = 0
        self.cost = 0
        """The work units that the last step took."""
        self._window: tuple[bytes | None] | None = None  # caches `page_edge`, whose result can itself be None
        self._rows: list[_Row] = []
        self._rows_bytes = 0
        self._is_sorted = False
        self._rows_wanted = not request.count_only
        self._count_from: bytes | None = None if self._rows_wanted else self._start

    def step(self) -> bool:
        """Read one page and return whether `response` is complete. A `limited` scan may raise `LimitExceeded`."""
        if self._is_point:
            self.response_bytes = _read_key(self._revisions, self._request, self.response)
            self.cost = 1 + self.response_bytes // BYTES_PER_UNIT
            return True
        self.cost = _STEP_COST
        self._revisions.flush()
        if self._is_sorted:
            self._add_sorted_page()
        elif self._rows_wanted:
            self._read_page()
        elif self._count_from is not None:
            self._count_page(self._count_from)
        if self._limited and self.memory_bytes > RANGE_BYTES_MAX:
            raise LimitExceeded(
                f"the range would exceed the limit of {RANGE_BYTES_MAX >> 20} MiB",
                "set a limit and read it in pages, or use keys_only or count_only",
            )
        return not self._rows_wanted and self._count_from is None

    @property
    def memory_bytes(self) -> int:
        """The logical size of the response so far and of the rows that wait to be sorted."""
        return self.response_bytes + self._rows_bytes

    def take_pairs(self) -> bytes:
        """Remove the pairs from `response`, and return them as an encoded response without other fields."""
        old = self.response  # protobuf frees memory only with the whole message
        self.response = RangeResponse(header=old.header, more=old.more, count=old.count)
        old.ClearField("header")
        old.more, old.count = False, 0
        return old.SerializeToString()

    def _read_page(self) -> None:
        backwards = self._by_key and self._descending
        if self._window is None:
            self._window = (
                page_edge(self._revisions, self._start, self._end, _KEYS_SCANNED_PER_STEP, backwards=backwards),
            )
        (edge,) = self._window
        start, end = (edge or self._start, self._end) if backwards else (self._start, edge or self._end)
        page, window_ended = self._page(start, end)
        self.cost += len(page) // 2 + _memory_bytes(page) // BYTES_PER_UNIT
        is_last = window_ended and edge is None
        if self._by_key:
            self._add(page)
            if is_last or self.response.more:
                self._finish_rows()
        else:
            self._collect(page, is_last=is_last)
        if window_ended:
            self._window = None
        if backwards:
            self._end = start if window_ended else page[-1].key
        elif not window_ended:
            self._start = page[-1].key + b"\0"
        elif edge is not None:
            self._start = edge

    def _page(self, start: bytes, end: bytes | None) -> tuple[list[_Row], bool]:
        """Return the next rows in key order, and whether they exhaust the interval."""
        parameters = self._parameters(start, end)
        limit = min(_PAGE_ROWS, self._remaining + 1) if self._by_key else _PAGE_ROWS
        parameters["limit"] = limit
        options = _QueryOptions(
            bounded=end is not None,
            historical=self._is_historical,
            with_values=not self._request.keys_only or self._request.sort_target == RangeRequest.VALUE,
            filters=self._filters,
            descending=self._by_key and self._descending,
        )
        page: list[_Row] = []
        size = 0
        with closing(self._revisions.connection.execute(_rows_sql(options), parameters)) as cursor:
            for columns in cursor:
                row = _Row._make(columns)
                if options.with_values:
                    check_row(*columns)
                page.append(row)
                size += len(row.key) + len(row.value)
                if size >= _PAGE_BYTES:
                    return page, False
        return page, len(page) < limit

    def _add(self, rows: Sequence[_Row]) -> None:
        """Append rows to the response, up to the request's limit."""
        if len(rows) > self._remaining:
            self.response.more = True
            rows = rows[: self._remaining]
        self._remaining -= len(rows)
        self._added += len(rows)
        keys_only = self._request.keys_only
        add = self.response.kvs.add
        for row in rows:
            self.response_bytes += len(row.key) + ITEM_BYTES + (0 if keys_only else len(row.value))
            add(
                key=row.key,
                create_revision=row.create_revision,
                mod_revision=row.mod_revision,
                version=row.version,
                value=b"" if keys_only else row.value,
                lease=row.lease,
            )

    def _collect(self, page: list[_Row], *, is_last: bool) -> None:
        """Keep the rows that can still be within the limit. They arrive in key order, which the stable sort keeps."""
        rows = self._rows
        rows += page
        self._rows_bytes += _memory_bytes(page)
        if is_last or len(rows) > 2 * self._remaining or self._rows_bytes > RANGE_BYTES_MAX:
            rows.sort(key=attrgetter(_SORT_FIELDS[self._request.sort_target]), reverse=self._descending)
            self._rows_bytes -= _memory_bytes(rows[self._remaining + 1 :])
            del rows[self._remaining + 1 :]
        if is_last:
            self._add_sorted_page()

    def _add_sorted_page(self) -> None:
        page = self._rows[:_PAGE_ROWS]
        while (size := _memory_bytes(page)) > _PAGE_BYTES and len(page) > 1:
            del page[len(page) // 2 :]
        del self._rows[: len(page)]
        self.cost += len(page) // 2 + size // BYTES_PER_UNIT
        self._rows_bytes -= size
        self._add(page)
        self._is_sorted = bool(self._rows)
        if not self._rows:
            self._finish_rows()

    def _finish_rows(self) -> None:
        self._rows_wanted = False
        if self.response.more or self._filters:
            self._count_from = interval(self._request.key, self._request.range_end).start
        else:
            self.response.count = self._added

    def _count_page(self, start: bytes) -> None:
        end = interval(self._request.key, self._request.range_end).end
        self._count_from = page_edge(
            self._revisions, start, end, _KEYS_SCANNED_PER_STEP if self._is_historical else _KEYS_COUNTED_PER_STEP
        )
        end = self._count_from or end
        sql = _count_sql(end is not None, self._is_historical)
        (count,) = self._revisions.connection.execute(sql, self._parameters(start, end)).fetchone()
        self.response.count += count
        self.cost += count // (2 if self._is_historical else _INDEX_ENTRIES_PER_UNIT)

    @property
    def _is_historical(self) -> bool:
        """Whether rows were written after the scan's revision, so that a key's head may be too new."""
        return self._revisions.rows_end > self._rows_end

    def _parameters(self, start: bytes, end: bytes | None) -> dict[str, int | bytes]:
        parameters: dict[str, int | bytes] = {name: getattr(self._request, name) for name in self._filters}
        parameters["start"] = start
        if end is not None:
            parameters["end"] = end
        if self._is_historical:
            parameters["bound"] = self._rows_end - 1
        return parameters


def execute_range(revisions: Revisions, request: RangeRequest, *, at: int | None = None) -> Work[RangeResponse]:
    """Run a `RangeScan` and return its response."""
    scan = RangeScan(revisions, request, at=at)
    while not scan.step():
        yield scan.cost
    yield scan.cost
    return scan.response


def execute_range_in_parts(
    revisions: Revisions, request: RangeRequest, *, at: int
) -> Work[tuple[list[bytes], RangeResponse]]:
    """Run a `RangeScan` as specified by `Store.range_in_parts`."""
    scan = RangeScan(revisions, request, at=at)
    parts: list[bytes] = []
    taken_bytes, is_done = 0, False
    while not is_done:
        is_done = scan.step()
        if scan.response_bytes - taken_bytes > (0 if parts else _PART_BYTES):
            parts.append(scan.take_pairs())
            taken_bytes = scan.response_bytes
        yield scan.cost
    return parts, scan.response


def page_edge(
    revisions: Revisions, start: bytes, end: bytes | None, entries: int, *, backwards: bool = False
) -> bytes | None:
    """Return the key that lies `entries` index entries into an interval, or None if it has fewer.

    Stopping there keeps a step short even if all the keys are deleted or filtered out.
    """
    parameters = {"start": start, "end": end, "entries": entries}
    found = revisions.connection.execute(_edge_sql(end is not None, backwards), parameters).fetchone()
    return None if found is None else bytes(found[0])


def select_sizes(
    revisions: Revisions, request: RangeRequest, bound: int | None
) -> Iterator[list[tuple[int, int, bool]]]:
    """Select the key length, the value length and whether the filters match for each key, without loading values.

    Rows come in pages, between which the caller may pause.

    Args:
        revisions: The history, already flushed.
        request: The range. Keys come in the direction of its sort order.
        bound: The last row of the revision to read, or None for the current revision.
    """
    keys = interval(request.key, request.range_end)
    filters = {name: value for name in _FILTERS if (value := getattr(request, name))}
    matches = " AND ".join(_FILTERS[name] for name in filters) or "1"
    descending = request.sort_order == RangeRequest.DESCEND
    rows_max = 4  # pages start small because a range with a limit needs only its first rows
    while True:
        source = _from_where_sql(keys.end is not None, bound is not None)
        sql = f"SELECT h.key, length(r.value), {matches} {source} ORDER BY h.key {'DESC' if descending else 'ASC'}"
        page, size = [], 0
        with closing(revisions.connection.execute(sql, {**filters, **keys._asdict(), "bound": bound})) as cursor:
            for key, value_length, is_match in cursor:
                page.append((len(key), value_length, is_match))
                size += len(key)
                if len(page) == rows_max or size >= _PAGE_BYTES:
                    break
        yield page
        if len(page) < rows_max and size < _PAGE_BYTES:
            return
        keys = keys._replace(end=key) if descending else keys._replace(start=key + b"\0")
        rows_max = min(8 * rows_max, _PAGE_ROWS)


def _read_key(revisions: Revisions, request: RangeRequest, response: RangeResponse) -> int:
    """Read one current key, the commonest read, and return the logical size of the response."""
    key = request.key
    head = revisions.live_head(key)
    if head is None:
        return 0
    response.count = 1
    if request.count_only:
        return 0
    value = b"" if request.keys_only else revisions.value(head.row)
    response.kvs.add(
        key=key,
        create_revision=head.create_revision,
        mod_revision=head.revision,
        version=head.version,
        value=value,
        lease=head.lease,
    )
    return len(key) + len(value) + ITEM_BYTES


def _memory_bytes(rows: Sequence[_Row]) -> int:
    return sum(len(row.key) + len(row.value) + _SORTED_ROW_BYTES for row in rows)


def _from_where_sql(bounded: bool, historical: bool) -> str:
    row = _WALK if historical else "h.row"
    exists = "r.version > 0" if historical else "h.deleted = 0"
    end = " AND h.key < :end" if bounded else ""
    return f"FROM head h JOIN revisions r ON r.id = {row} WHERE h.key >= :start{end} AND {exists}"


@lru_cache(maxsize=8)
def _count_sql(bounded: bool, historical: bool) -> str:
    source = _from_where_sql(bounded, historical)
    if not historical:
        source = source.replace("FROM head h JOIN revisions r ON r.id = h.row", "FROM head h")  # no join needed
    return f"SELECT count(*) {source}"


@lru_cache(maxsize=4)
def _edge_sql(bounded: bool, backwards: bool) -> str:
    end = " AND key < :end" if bounded else ""
    direction = "DESC" if backwards else "ASC"
    return f"SELECT key FROM head WHERE key >= :start{end} ORDER BY key {direction} LIMIT 1 OFFSET :entries"  # noqa: S608


@lru_cache(maxsize=512)
def _rows_sql(options: _QueryOptions) -> str:
    value = "r.value" if options.with_values else "x''"
    conditions = "".join(f" AND {_FILTERS[name]}" for name in options.filters)
    direction = "DESC" if options.descending else "ASC"
    return (
        f"SELECT r.id, r.revision, h.key, {value}, r.create_revision, r.version, r.lease, {CHECKSUM}"
        f" {_from_where_sql(options.bounded, options.historical)}{conditions} ORDER BY h.key {direction} LIMIT :limit"
    )
