"""Looking back and undoing: the changes of a key, the difference between two revisions, and rollback.

All three are built on etcd's reads, watches and transactions, so they need exactly the permissions that those need.
Only times and authors come from a service that etcd lacks.
"""

import re
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from typing import Final, Generic, TypeAlias

from kvproto.etcd import rpc_pb2 as rpc
from kvproto.history_pb2 import RevisionAtRequest, RevisionAtResponse, StampListRequest, StampListResponse

from kvclient._connection import calls
from kvclient._connection.clock import monotonic
from kvclient._connection.manager import ConnectionManager
from kvclient._connection.retry import SIZE_MESSAGE_PARTS
from kvclient.api.watch import AsyncWatch, WatchCursor
from kvclient.errors import (
    Code,
    Compacted,
    DeadlineExceeded,
    FutureRevision,
    InvalidArgument,
    OutOfRange,
    ResourceExhausted,
    RollbackConflict,
    RollbackTooLarge,
    Unsupported,
)
from kvclient.model.arguments import Duration
from kvclient.model.keys import KeyRange, Text, key_or_prefix, to_bytes, to_printable
from kvclient.model.results import Event, KeyValue, TxnResult, V
from kvclient.model.transaction import Compare, Delete, Put, TransactionBuilder
from kvclient.model.values import BYTES, Codec, decode_kv

__all__ = ["Change", "Diff", "Difference", "Moment", "Rollback", "format_time", "parse_moment"]

Moment: TypeAlias = int | datetime | timedelta | str
"""A revision, a time, a duration ago on the cluster's clock, or text for `parse_moment`. A naive time is local."""

_PROGRESS_POLL_S: Final = 0.02
_REVISION_MAX: Final = 2**63 - 1
_SERVICE: Final = "/kvstore.history.v1.History"
_STAMPS_PER_REQUEST: Final = 1000
_STAMP_KEY_BYTES: Final = 256 << 10  # per request
_EPOCH: Final = datetime.fromtimestamp(0, UTC)
_MILLISECOND: Final = timedelta(milliseconds=1)
_UNITS_S: Final = {"ms": 0.001, "s": 1, "m": 60, "h": 3600, "d": 86_400, "w": 604_800}
_DURATION_PART: Final = re.compile(rf"([0-9]+(?:\.[0-9]+)?)({'|'.join(_UNITS_S)})")


def parse_moment(text: str) -> int | datetime | timedelta:
    """Parse a revision, an ISO 8601 time (local without a zone) or a duration such as `1h30m`, or raise ValueError."""
    try:
        if not text.isdecimal():
            if (parts := _DURATION_PART.findall(text)) and "".join(map("".join, parts)) == text:
                return timedelta(seconds=sum(float(number) * _UNITS_S[unit] for number, unit in parts))
            return datetime.fromisoformat(text).astimezone(UTC)
        if int(text) in range(1, 2**63):
            return int(text)
    except (ValueError, OverflowError):
        pass
    raise ValueError(f"{text!r} is not a revision, an ISO 8601 time or a duration such as 15m")


async def to_revision(connections: ConnectionManager, moment: Moment, timeout: Duration | None) -> int:
    """Look up the revision of a time. A revision is returned unchecked, and 0 keeps its meaning."""
    if isinstance(moment := parse_moment(moment) if isinstance(moment, str) else moment, int):
        return moment
    history = History(connections, b"", prefix=True, namespace=b"", values=BYTES, timeout=timeout)
    return await history.revision_at(moment)


def format_time(time: datetime | int) -> str:
    """Format a time, or a Unix time in milliseconds, as ISO 8601 in UTC."""
    time = time.astimezone(UTC) if isinstance(time, datetime) else _EPOCH + time * _MILLISECOND
    return time.isoformat(timespec="milliseconds").replace("+00:00", "Z")


@dataclass(frozen=True, slots=True)
class Change(Event[V]):
    """An event from a key's history.

    Attributes:
        time: When the leader proposed it, in UTC; None if unknown, as with etcd.
        author: The user, or a cause such as `(lease expiry)`; empty without authentication.
    """

    time: datetime | None = None
    author: str = ""


@dataclass(frozen=True, slots=True)
class Difference(Generic[V]):
    """A key that has different values in two states. `old` or `new` is None where the key does not exist."""

    key: bytes
    old: KeyValue[V] | None
    new: KeyValue[V] | None


@dataclass(frozen=True, slots=True)
class Diff(Generic[V]):
    """The `differences`, in key order, between the revisions `since` and `until`. It iterates over them."""

    since: int
    until: int
    differences: tuple[Difference[V], ...]

    def __iter__(self) -> Iterator[Difference[V]]:
        return iter(self.differences)

    def __len__(self) -> int:
        return len(self.differences)


@dataclass(frozen=True, slots=True)
class Rollback:
    """What a rollback did or would do. Values are not decoded, because a malformed one may be what is being undone.

    Attributes:
        to: The revision whose values are restored.
        base_revision: The revision that was compared with it.
        differences: The writes, in key order: `old` is replaced by `new`.
        leased_keys: Keys that differ but are left alone, because they have a lease at either revision.
        revision: The revision of the rollback itself, or None if nothing was written.
    """

    to: int
    base_revision: int
    differences: tuple[Difference[bytes], ...]
    leased_keys: tuple[bytes, ...]
    revision: int | None = None


class History(Generic[V]):
    """One call of `Client.history`, `Client.diff` or `Client.rollback`. `timeout` applies to each of its requests."""

    def __init__(
        self,
        connections: ConnectionManager,
        key: Text,
        *,
        prefix: bool,
        namespace: bytes,
        values: Codec[V],
        timeout: Duration | None,
    ) -> None:
        self._connections = connections
        self._key = namespace + to_bytes(key)
        self._keys = key_or_prefix(self._key, prefix=prefix)
        self._name = f"{'keys under' if prefix else 'the key'} '{to_printable(self._key)}'"
        self._namespace = namespace
        self._values = values
        self._timeout_s = connections.context.timeout_or_default(timeout)
        self._next_revision = 0  # of `next_page`
        self._last_revision = 0

    async def next_page(self, since: Moment | None) -> list[Change[V]] | None:
        """Return the next changes, or None after the last. No stream stays open between pages."""
        events = await self._next_events(since)
        if events is None:
            return None
        changes: list[Change[V]] = []
        while len(changes) < len(events):
            request, size_bytes = StampListRequest(), 0
            for event in events[len(changes) : len(changes) + _STAMPS_PER_REQUEST]:
                size_bytes += len(key := self._namespace + event.key)
                if request.changes and size_bytes > _STAMP_KEY_BYTES:
                    break
                request.changes.add(key=key, revision=event.revision)
            for time_ms, author in await self._stamps(request):
                event = events[len(changes)]
                kv = None if event.kv is None else decode_kv(self._values, event.kv)
                time = _EPOCH + time_ms * _MILLISECOND if time_ms else None
                changes.append(Change(event.key, event.revision, kv, time=time, author=author))
        return changes

    async def _stamps(self, request: StampListRequest) -> list[tuple[int, str]]:
        call = calls.Call(f"{_SERVICE}/StampList", request, StampListResponse, lambda found: found, is_read=True)
        try:
            response = await self._connections.run_unary(call, self._timeout_s)
        except Unsupported:
            return [(0, "")] * len(request.changes)
        return [(stamp.time_ms, stamp.author) for stamp in response.stamps]

    async def revision_at(self, moment: Moment) -> int:
        """Return the revision of a moment, which must be available. See `Client.revision_at`."""
        moment = parse_moment(moment) if isinstance(moment, str) else moment
        if isinstance(moment, int) and not isinstance(moment, bool):
            await self._check_available(moment)
            return moment
        if isinstance(moment, datetime):
            request = RevisionAtRequest(time_ms=(moment.astimezone(UTC) - _EPOCH) // _MILLISECOND)
        elif isinstance(moment, timedelta):
            request = RevisionAtRequest(time_ms=-(moment // _MILLISECOND), is_relative=True)
        else:
            raise TypeError(f"a moment is a revision, a datetime, a timedelta or text, not {moment!r}")
        try:
            found = await self._look_up(request)
        except Unsupported as error:
            message = "this server does not record times, as etcd does not; use a revision"
            raise Unsupported(code=error.code, message=message, endpoint=error.endpoint) from None
        if found.revision:
            return found.revision
        raise _unavailable(
            _describe_time(moment), found, is_future=found.time_ms > found.now_ms, endpoint=self._endpoint
        )

    async def _look_up(self, request: RevisionAtRequest) -> RevisionAtResponse:
        call: calls.Call[RevisionAtResponse]
        call = calls.Call(f"{_SERVICE}/RevisionAt", request, RevisionAtResponse, lambda found: found, is_read=True)
        return await self._connections.run_unary(call, self._timeout_s)

    async def _next_events(self, since: Moment | None) -> list[Event[bytes]] | None:
        if not self._last_revision:
            self._last_revision = await self._current_revision()
            if since is not None:
                self._next_revision = await self.revision_at(since) + 1
            else:
                # Compaction keeps the last put of each key that still existed, but a watch does not replay those.
                oldest = (await self._span()).oldest_revision
                self._next_revision = oldest + 1
                kvs = sorted([kv async for kv in self._scan(oldest)], key=lambda kv: kv.mod_revision)
                return [Event(kv.key, kv.mod_revision, kv) for kv in kvs]
        if self._next_revision > self._last_revision:
            return None
        return await self._replay()

    async def _replay(self) -> list[Event[bytes]]:
        """Read about one page of events, ending between two revisions."""
        cursor = WatchCursor(self._keys, start_revision=self._next_revision, prev_kv=False, namespace=self._namespace)
        events: list[Event[bytes]] = []
        size_bytes, deadline = 0, monotonic() + self._timeout_s
        async with AsyncWatch[bytes](self._connections, cursor, timeout_s=self._timeout_s) as watch:
            while watch.revision < self._last_revision:
                if (event := watch.next_nowait() or await watch.next(timeout=_PROGRESS_POLL_S)) is not None:
                    if event.revision > self._last_revision:
                        break
                    events.append(event)
                    size_bytes += len(event.key) + len(event.value or b"")
                    deadline = monotonic() + self._timeout_s
                    is_full = size_bytes >= calls.PAGE_BYTES or len(events) >= calls.PAGE_KEYS_MAX
                    if is_full and watch.revision >= event.revision:
                        self._next_revision = watch.revision + 1
                        return events
                elif watch.revision < self._last_revision:
                    if monotonic() > deadline:
                        message = f"timed out reading the history after revision {watch.revision}; raise the timeout"
                        raise DeadlineExceeded(code=Code.DEADLINE_EXCEEDED, message=message, endpoint=self._endpoint)
                    await watch._request_progress()  # noqa: SLF001  # only this tells that no event is left
        self._next_revision = self._last_revision + 1
        return events

    async def diff(self, since: Moment, until: Moment | None) -> Diff[V]:
        """Compare two moments. See `Client.diff`."""
        since = await self.revision_at(since)
        until = await (self._current_revision() if until is None else self.revision_at(until))
        differences: list[Difference[V]] = []
        for item in await self._compare(since, until):
            old = None if item.old is None else decode_kv(self._values, item.old)
            new = None if item.new is None else decode_kv(self._values, item.new)
            differences.append(Difference(item.key, old, new))
        return Diff(since, until, tuple(differences))

    async def rollback(self, to: Moment, *, unchanged_since: Moment | None, dry_run: bool) -> Rollback:
        """Restore the values of a moment. See `Client.rollback`."""
        moment = parse_moment(to) if isinstance(to, str) else to
        to = await self.revision_at(moment)
        if to == 1 and not isinstance(moment, int):  # more likely a mistyped time than a wish to delete everything
            message = (
                f"{_describe_time(moment)} is before the cluster's first write, so a rollback would delete "
                f"{self._name}; choose a later time, or roll back to revision 1 if you want that"
            )
            raise OutOfRange(code=Code.OUT_OF_RANGE, message=message, endpoint=self._endpoint)
        base = await (self._current_revision() if unchanged_since is None else self.revision_at(unchanged_since))
        writes, leased = [], []
        for item in await self._compare(base, to):
            if _is_leased(item):
                leased.append(item.key)
            else:
                writes.append(item)
        plan = Rollback(to, base, tuple(writes), tuple(leased))
        if dry_run:
            if writes:
                await self._commit(plan, mod_revision_end=0)  # never true, so the server only checks size and access
            return plan
        # The transaction notices every put, and the deletion of a key that it writes. No comparison can notice the
        # deletion of any other key, so count them. One that slips in after the count commutes with the rollback.
        result = None
        if await self._count(0) == await self._count(base):
            result = await self._commit(plan, mod_revision_end=base + 1)
        # No comparison of a range can exempt the leased keys, which may change all the time. If only they have changed,
        # guard just the keys that are written. A write to another key that slips in commutes with the rollback too.
        if not result:
            changes = await self._compare(base, await self._current_revision())
            if {item.key for item in changes if not _is_leased(item)} <= set(leased):
                result = await self._commit(plan, mod_revision_end=_REVISION_MAX)
        if result:
            return replace(plan, revision=result.revision if writes else None)
        message = (
            f"{self._name} changed after revision {base}, so nothing was rolled back; review the changes and try again"
        )
        raise RollbackConflict(code=Code.ABORTED, message=message, endpoint=self._endpoint)

    async def _commit(self, plan: Rollback, *, mod_revision_end: int) -> TxnResult:
        txn: TransactionBuilder[bytes] = TransactionBuilder(self._namespace)
        for item in plan.differences:
            txn.when(Compare.mod(item.key) == (0 if item.old is None else item.old.mod_revision))
            txn.then(Delete(item.key) if item.new is None else Put(item.key, item.new.value))
        call = calls.transaction(txn)
        assert isinstance(call.request, rpc.TxnRequest)
        key, end = self._keys
        call.request.compare.add(key=key, range_end=end, target="MOD", result="LESS", mod_revision=mod_revision_end)
        try:
            return await self._connections.run_unary(call, self._timeout_s)
        except (InvalidArgument, ResourceExhausted) as error:
            if not any(text in error.message for text in SIZE_MESSAGE_PARTS):
                raise
            message = (
                f"a rollback of {len(plan.differences)} keys ({call.request.ByteSize()} bytes) is too large to be "
                f"atomic, so nothing was written ({error.message}); roll back narrower prefixes, or raise the "
                "servers' --max-txn-ops and --max-request-bytes"
            )
            raise RollbackTooLarge(code=error.code, message=message, endpoint=error.endpoint) from None

    async def _compare(self, old_revision: int, new_revision: int) -> list[Difference[bytes]]:
        """Merge two scans, so that only the differences stay in memory."""
        olds, news = self._scan(old_revision), self._scan(new_revision)
        old, new = await anext(olds, None), await anext(news, None)
        differences = []
        while old or new:
            key = min(kv.key for kv in (old, new) if kv)
            before, after = (kv if kv and kv.key == key else None for kv in (old, new))
            if before is None or after is None or before.value != after.value:
                differences.append(Difference(key, before, after))
            if before:
                old = await anext(olds, None)
            if after:
                new = await anext(news, None)
        return differences

    async def _scan(self, revision: int) -> AsyncIterator[KeyValue]:
        scan = calls.Scan(self._keys, revision=revision, keys_only=False)
        while scan.next_page_call is not None:
            for kv in scan.consume_page(await self._connections.run_unary(scan.next_page_call, self._timeout_s)):
                yield calls.strip_namespace(kv, self._namespace)

    async def _check_available(self, revision: int) -> None:
        """Raise an error that names the available span, unless `revision` can be read."""
        if revision < 1:  # a read would take it to mean "now"
            raise ValueError(f"revisions start at 1, not at {revision}")
        try:
            await self._probe(revision)
        except (Compacted, FutureRevision) as error:
            span, is_future = await self._span(), isinstance(error, FutureRevision)
            raise _unavailable(f"revision {revision}", span, is_future=is_future, endpoint=error.endpoint) from None

    async def _span(self) -> RevisionAtResponse:
        try:
            return await self._look_up(RevisionAtRequest())
        except Unsupported:
            current = await self._current_revision()
            return RevisionAtResponse(
                header={"revision": current}, oldest_revision=await self._oldest_revision(current)
            )

    async def _oldest_revision(self, current: int) -> int:
        """Find the compacted revision by bisection, because etcd's API reports it only to a watch that fails."""
        low, high, guess = 1, current, 1
        while low < high:
            try:
                await self._probe(guess)
                high = guess
            except Compacted:
                low = guess + 1
            guess = (low + high) // 2
        return low

    async def _current_revision(self) -> int:
        return await self._probe(0)

    async def _probe(self, revision: int) -> int:
        """Read nothing at `revision`, and return the current revision."""
        call = calls.range_(KeyRange(self._keys.key, b""), revision=revision, count_only=True)
        return (await self._connections.run_unary(call, self._timeout_s)).revision

    async def _count(self, revision: int) -> int:
        call = calls.range_(self._keys, revision=revision, count_only=True)
        return (await self._connections.run_unary(call, self._timeout_s)).count

    @property
    def _endpoint(self) -> str:
        return self._connections.context.endpoints[0]


def _is_leased(item: Difference[bytes]) -> bool:
    return any(kv and kv.lease for kv in (item.old, item.new))


def _describe_time(time: datetime | timedelta) -> str:
    """Name a time in the notation of `parse_moment`."""
    if isinstance(time, datetime):
        return format_time(time)
    text, rest = "", abs(time)
    for unit in ("d", "h", "m", "s", "ms"):
        count, rest = divmod(rest, timedelta(seconds=_UNITS_S[unit]))
        text += f"{count}{unit}" if count else ""
    return f"the time {text or '0s'} {'from now' if time < timedelta() else 'ago'}"


def _unavailable(moment: str, span: RevisionAtResponse, *, is_future: bool, endpoint: str) -> OutOfRange:
    problem = "is in the future" if is_future else "has been compacted"
    message = f"{moment} {problem}; revisions {span.oldest_revision} to {span.header.revision} are available"
    if span.now_ms:
        start = f"from {format_time(span.oldest_time_ms)} " if span.oldest_time_ms else ""
        message += f", {start}until {format_time(span.now_ms)}"
    return (FutureRevision if is_future else Compacted)(code=Code.OUT_OF_RANGE, message=message, endpoint=endpoint)
