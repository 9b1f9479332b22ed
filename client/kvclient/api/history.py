"""Implements `Client.history`, `Client.diff`, `Client.rollback` and `Client.revision_at`.

These calls are built on etcd's reads, watches and transactions, and need only the permissions for those requests. Only
the times and authors of the changes come from a service that etcd lacks.

Past changes are *replayed* by a watch that starts at an old revision. To replay even one key, the server reads the
changes of all keys, so the code here stops each replay as early as possible.

Compaction keeps the last put of each key that still exists, called a *kept put* here. A kept put can reveal a key's
value at a compacted revision. Suppose that a key was last written in revision 5, and the store is compacted at revision
9. The server refuses to read at revision 7. But a read at revision 9 shows `mod_revision` 5, which proves that the key
had the same value at revision 7. This reasoning does not work for a prefix, because keys that were deleted before the
compaction have left no trace.
"""

import logging
from collections.abc import AsyncIterator, Iterable
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from functools import partial
from itertools import groupby
from typing import Final, Generic, NamedTuple

from kvcommon.durations import SECONDS_PER_UNIT
from kvproto.history_pb2 import RevisionAtRequest, RevisionAtResponse, StampListRequest, StampListResponse
from kvproto.methods import PATHS

from kvclient._connection import calls
from kvclient._connection.manager import ConnectionManager
from kvclient.api.plan import KeyReader, Pairs, Planner, pair_up
from kvclient.api.reads import readable_ranges
from kvclient.api.watch import AsyncWatch, WatchCursor
from kvclient.errors import (
    Code,
    Compacted,
    DeadlineExceeded,
    FutureRevision,
    NotFound,
    OutOfRange,
    PermissionDenied,
    PlanConflict,
    Unsupported,
    WiderChange,
)
from kvclient.model.arguments import Duration, Moment
from kvclient.model.changes import Change, Diff, Difference, Plan, decode_difference, differs, is_leased
from kvclient.model.keys import (
    KeyRange,
    Text,
    contains,
    key_or_prefix,
    prefix_range,
    single_key,
    to_bytes,
    to_printable,
)
from kvclient.model.moments import (
    EPOCH,
    MILLISECOND,
    format_time,
    parse_if_text,
    to_utc,
)
from kvclient.model.results import Event, KeyValue, V
from kvclient.model.values import BYTES, Codec, decode_entry
from kvclient.shared.clock import monotonic

logger = logging.getLogger(__name__)


_PROGRESS_POLL_S: Final = 0.02
_NOTICE_INTERVAL_S: Final = 3.0  # the time between log lines that report on a long replay
_STAMPS_PER_REQUEST: Final = 1000
# The limit on the total size of the keys in one request for stamps (the times and authors of changes).
_STAMP_KEY_BYTES: Final = 256 << 10


async def to_revision(connections: ConnectionManager, moment: Moment, timeout: Duration | None) -> int:
    """Return the revision for `moment`, asking the server if `moment` is a time or a duration.

    An integer, including 0, is returned as it is, without checking that the revision is available.
    """
    moment = parse_if_text(moment)
    if isinstance(moment, int):
        return moment
    history = History(connections, b"", prefix=True, namespace=b"", values=BYTES, timeout=timeout)
    return await history.revision_at(moment)


@dataclass(frozen=True, slots=True)
class _State:
    """Identifies the keys as they were at `revision`.

    To get them, read the store at `read_revision`. That is normally `revision` itself. If `revision` has been
    compacted, `read_revision` is a later revision at which the keys were still unchanged.
    """

    revision: int
    read_revision: int


class _Stamp(NamedTuple):
    """When and by whom a change was made."""

    time_ms: int  # Unix time; 0 if unknown
    author: str


class History(Generic[V]):
    """Carries out one call of `Client.history`, `Client.diff` or `Client.rollback`.

    Such a call can send several requests, and `timeout` applies to each request separately.
    """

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
        noun = "keys under" if prefix else "the key"
        self._name = f"{noun} '{to_printable(self._key)}'"  # for error messages
        self._namespace = namespace
        self._values = values
        self._timeout_s = connections.context.timeout_or_default(timeout)
        self._reader = KeyReader(connections, namespace, self._timeout_s)
        self.compact_revision = 0  # see `AsyncChanges.compact_revision`
        self._next_revision = 0  # the revision at which the next page of changes starts
        self._last_revision = 0  # the revision at which the final page ends; 0 until the first page is read
        self._notice_at = monotonic() + _NOTICE_INTERVAL_S

    async def next_page(self, since: Moment | None) -> list[Change[V]] | None:
        """Return the next page of changes, or None after the last page. No stream stays open between pages."""
        events = await self._next_events(since)
        if events is None:
            return None
        stamps = await self._stamps(events)

        changes: list[Change[V]] = []
        for event, (time_ms, author) in zip(events, stamps, strict=True):
            time = EPOCH + time_ms * MILLISECOND if time_ms else None
            kv = None if event.kv is None else decode_entry(self._values, event.kv)
            changes.append(Change(event.key, event.revision, kv, time=time, author=author))
        return changes

    async def _stamps(self, events: list[Event[bytes]]) -> list[_Stamp]:
        """Look up the time and the author of each event, in requests of bounded size."""
        stamps: list[_Stamp] = []
        while len(stamps) < len(events):
            request = StampListRequest()
            size_bytes = 0
            for event in events[len(stamps) : len(stamps) + _STAMPS_PER_REQUEST]:
                key = self._namespace + event.key
                size_bytes += len(key)
                if request.changes and size_bytes > _STAMP_KEY_BYTES:
                    break
                request.changes.add(key=key, revision=event.revision)
            stamps += await self._list_stamps(request)
        return stamps

    async def _list_stamps(self, request: StampListRequest) -> list[_Stamp]:
        call = calls.Call(PATHS["History/StampList"], request, StampListResponse, lambda reply: reply, is_read=True)
        try:
            response = await self._connections.run_unary(call, self._timeout_s)
        except Unsupported:
            return [_Stamp(time_ms=0, author="")] * len(request.changes)
        return [_Stamp(stamp.time_ms, stamp.author) for stamp in response.stamps]

    async def revision_at(self, moment: Moment) -> int:
        """Return the revision for `moment`, or raise if that revision is not available. See `Client.revision_at`."""
        moment = parse_if_text(moment)
        if isinstance(moment, int) and not isinstance(moment, bool):
            await self._check_available(moment)
            return moment
        reply = await self._look_up_time(moment)
        if reply.revision:
            return reply.revision
        raise _unavailable(
            _describe(moment), reply, is_future=reply.time_ms > reply.now_ms, endpoint=self._reader.endpoint
        )

    async def _look_up_time(self, moment: object) -> RevisionAtResponse:
        """Ask the server which revision was current at a time. The response has revision 0 if none is available."""
        if isinstance(moment, datetime):
            request = RevisionAtRequest(time_ms=(to_utc(moment) - EPOCH) // MILLISECOND)
        elif isinstance(moment, timedelta):
            request = RevisionAtRequest(time_ms=-(moment // MILLISECOND), is_relative=True)
        else:
            raise TypeError(f"a moment is a revision, a datetime, a timedelta or text, not {moment!r}")
        try:
            return await self._look_up(request)
        except Unsupported as error:
            message = "this server, like etcd, does not record the times of changes; use a revision instead"
            raise Unsupported(code=error.code, message=message, endpoint=error.endpoint) from None

    async def _look_up(self, request: RevisionAtRequest) -> RevisionAtResponse:
        call: calls.Call[RevisionAtResponse]
        call = calls.Call(PATHS["History/RevisionAt"], request, RevisionAtResponse, lambda reply: reply, is_read=True)
        return await self._connections.run_unary(call, self._timeout_s)

    async def _split_kept_puts(
        self, moment: Moment, compact_revision: int
    ) -> tuple[list[Event[bytes]], list[Event[bytes]]]:
        """Return the puts that compaction kept (the last put of each key that still existed), split at `moment`.

        The first list has the puts that are known to have been made at or before `moment`. The second has the rest.
        """
        puts = await self._kept_puts(compact_revision)
        moment = parse_if_text(moment)
        if isinstance(moment, int):
            revision = moment
        else:
            limit = await self._look_up_time(moment)
            stamps = await self._stamps(puts)
            revision = 0
            for put, stamp in zip(puts, stamps, strict=True):
                if 0 < stamp.time_ms <= limit.time_ms:
                    revision = max(revision, put.revision)

        earlier_puts = [put for put in puts if put.revision <= revision]
        later_puts = [put for put in puts if put.revision > revision]
        return earlier_puts, later_puts

    async def _kept_puts(self, compact_revision: int) -> list[Event[bytes]]:
        """Return the last put of each key that existed at the compaction, oldest first.

        Compaction keeps these puts, but a watch does not deliver them, so they are read with a scan.
        """
        puts = [Event(kv.key, kv.mod_revision, kv) async for kv in self._reader.scan(self._keys, compact_revision)]
        return sorted(puts, key=lambda put: put.revision)

    async def _next_events(self, since: Moment | None) -> list[Event[bytes]] | None:
        """Return the next page of events, or None after the last page.

        The first call determines the range of revisions to read. If `since` has been compacted, some puts between
        `since` and the compaction may have survived, because compaction keeps each key's last put. The first page
        consists of those puts.
        """
        if not self._last_revision:
            self._last_revision = await self._end_of_history()
            since = 1 if since is None else since
            try:
                self._next_revision = await self.revision_at(since) + 1
            except Compacted as error:
                self._next_revision = error.compact_revision + 1
                earlier_puts, later_puts = await self._split_kept_puts(since, error.compact_revision)
                # Nothing is missing if a single key had the same value from `since` until the compaction.
                if self._keys.range_end or not earlier_puts:
                    self.compact_revision = error.compact_revision
                return later_puts

        if self._next_revision > self._last_revision:
            return None
        events, self._next_revision = await self._replay(self._next_revision, self._last_revision)
        return events

    async def _end_of_history(self) -> int:
        """Return a revision after which the keys have not changed, so that a replay can stop there.

        For a single key that exists, this is the key's `mod_revision`. For a prefix or an absent key, it is the current
        revision, because a read does not show when keys were deleted.
        """
        if self._keys.range_end:
            return await self._current_revision()
        result = await self._connections.run_unary(calls.range_(self._keys, keys_only=True), self._timeout_s)
        return result.kvs[0].mod_revision if result.kvs else result.revision

    async def _replay(
        self, first_revision: int, last_revision: int, *, other_keys: KeyRange | None = None
    ) -> tuple[list[Event[bytes]], int]:
        """Return about one page of events, and the first revision of the next page. No revision spans two pages.

        With `other_keys`, return the events of that range instead, with their full keys.
        """
        keys, namespace = (self._keys, self._namespace) if other_keys is None else (other_keys, b"")
        cursor = WatchCursor(keys, start_revision=first_revision, prev_kv=False, namespace=namespace)
        watch = AsyncWatch[bytes](self._connections, cursor, timeout_s=self._timeout_s)
        events: list[Event[bytes]] = []
        size_bytes = 0
        # The server sends nothing while it skips the changes of other keys, so a watch that replays many revisions may
        # rightly be silent for a long time. If the watch replays only one revision, there is too little to skip, so a
        # long silence means a failure.
        may_be_silent = first_revision < last_revision
        deadline = monotonic() + self._timeout_s

        async with watch:
            while watch.revision < last_revision:
                event = watch.next_nowait()
                if event is None:
                    event = await watch.next(timeout=_PROGRESS_POLL_S)

                if event is not None:
                    if event.revision > last_revision:
                        break
                    events.append(event)
                    size_bytes += len(event.key) + len(event.value or b"")
                    deadline = monotonic() + self._timeout_s
                    is_full = size_bytes >= calls.PAGE_BYTES or len(events) >= calls.PAGE_KEYS_MAX
                    if is_full and watch.revision >= event.revision:
                        return events, watch.revision + 1
                elif watch.revision < last_revision:
                    # When the watch reconnects, the server searches the history again, starting from the last revision
                    # that it reported. If the connection broke during every such search, the replay would never end. So
                    # once the watch has had to reconnect, treat a long silence as a timeout.
                    if watch._is_reconnecting:  # noqa: SLF001
                        may_be_silent = False
                    if monotonic() > deadline:
                        await self._check_silent_replay(watch.revision, may_be_silent=may_be_silent)
                        deadline = monotonic() + self._timeout_s
                    self._log_if_slow(watch.revision, last_revision)
                    await watch._request_progress()  # noqa: SLF001  # the only way to learn that no event is left
        return events, last_revision + 1

    async def _check_silent_replay(self, revision: int, *, may_be_silent: bool) -> None:
        """Handle a replay that has delivered nothing after `revision` for a whole timeout.

        Return if it is worth waiting longer, and otherwise raise `KvError`.

        If `may_be_silent` is false, always raise. If it is true, the server may just be skipping the changes of other
        keys, so test the server by replaying only the current revision. The test fails if there is no quorum, or if the
        server does not answer progress requests. Such servers include etcd's gRPC proxy and old releases of etcd.
        """
        if not may_be_silent:
            message = f"timed out reading the history after revision {revision}; check the node, or raise the timeout"
            raise DeadlineExceeded(code=Code.DEADLINE_EXCEEDED, message=message, endpoint=self._reader.endpoint)
        current = await self._current_revision()
        await self._replay(current, current)

    def _log_if_slow(self, revision: int, last_revision: int) -> None:
        if monotonic() >= self._notice_at:
            self._notice_at = monotonic() + _NOTICE_INTERVAL_S
            logger.info("still searching revisions %d to %d for changes of %s", revision + 1, last_revision, self._name)

    async def diff(self, since: Moment, until: Moment | None) -> Diff[V]:
        """Compare the keys at two points in the history. See `Client.diff`."""
        old = await self._state_at(since)
        if until is None:
            until = await self._current_revision()
        new = await self._state_at(until)

        pairs = pair_up(self._scan(old), self._scan(new))
        differences = [decode_difference(self._values, item) async for item in pairs if differs(item)]
        return Diff(old.revision, new.revision, tuple(differences))

    async def rollback(self, to: Moment | None, *, unchanged_since: Moment | None, dry_run: bool, atomic: bool) -> Plan:
        """Restore the values that the keys had at `to`. See `Client.rollback`."""
        base = await self._base_revision(unchanged_since)
        if to is None:
            to = await self._before_last_change(base)
            if to < base:
                await self._require_whole_change(to + 1)
        moment = parse_if_text(to)
        target = await self._state_at(moment)
        # Revision 1 is the empty store. If the user gave a time that falls before the first write, that is more likely
        # a typo than a wish to delete everything.
        if target.revision == 1 and not isinstance(moment, int):
            message = (
                f"{_describe(moment)} is before the cluster's first write, so a rollback would delete "
                f"{self._name}; choose a later time, or roll back to revision 1 if you want that"
            )
            raise OutOfRange(code=Code.OUT_OF_RANGE, message=message, endpoint=self._reader.endpoint)

        planner = Planner(self._reader, partial(self._compare, target=target), self._keys)
        plan = await planner.run(base, dry_run=dry_run, atomic=atomic)
        return replace(plan, to=target.revision)

    async def undo(
        self, changes: Iterable[int], *, unchanged_since: Moment | None, dry_run: bool, atomic: bool
    ) -> Plan:
        """Undo only the writes that were made in the revisions `changes`. See `Client.rollback`."""
        effects = await self._net_effects(set(changes))
        base = await self._base_revision(unchanged_since)
        if not effects:
            return Plan(base, (), ())
        keys = [self._namespace + effect.key for effect in effects]

        async def compare(revision: int) -> Pairs:
            current = {kv.key: kv async for kv in self._reader.get_each(keys, revision)}
            for effect in effects:
                item = Difference(effect.key, current.get(effect.key), effect.old)
                if _is_restored(item):
                    self._require_still_has(effect, item.old)
                yield item

        planner = Planner(self._reader, compare, single_key(keys[0]))
        return await planner.run(base, dry_run=dry_run, atomic=atomic)

    async def _net_effects(self, revisions: set[int]) -> list[Difference[bytes]]:
        """Return the combined effect of `revisions` on each key, in key order.

        In each `Difference`, `old` is the key as it was before the first of these revisions that changed it. `new` is
        the key as it was after the last such revision.
        """
        effects: dict[bytes, Difference[bytes]] = {}
        async for revision, events in self._replay_only(revisions):
            keys = sorted(self._namespace + event.key for event in events)
            before = {kv.key: kv async for kv in self._reader.get_each(keys, revision - 1)}
            for event in events:
                old = before.get(event.key)
                earlier = effects.get(event.key)
                if earlier is not None:
                    self._require_still_has(earlier, old)
                    old = earlier.old
                effects[event.key] = Difference(event.key, old, event.kv)

        if revisions and not effects:
            numbers = " or ".join(map(str, sorted(revisions)))
            message = (
                f"there is no change of {self._name} in revision {numbers}, so nothing was undone; "
                "look up the key and the revision in the history"
            )
            raise NotFound(code=Code.NOT_FOUND, message=message, endpoint=self._reader.endpoint)
        return sorted(filter(differs, effects.values()), key=lambda effect: effect.key)

    async def _replay_only(self, revisions: set[int]) -> AsyncIterator[tuple[int, list[Event[bytes]]]]:
        """Yield `(revision, events)` for each of `revisions` that has events."""
        if not revisions:
            return
        next_revision = min(revisions)
        last_revision = max(revisions)
        if next_revision < 2:
            raise ValueError(f"the first change has revision 2, not {next_revision}")
        await self._check_available(last_revision)
        await self._check_available(next_revision - 1)

        while next_revision <= last_revision:
            page, next_revision = await self._replay(next_revision, last_revision)
            for revision, events in groupby(page, lambda event: event.revision):
                if revision in revisions:
                    yield revision, list(events)

    def _require_still_has(self, effect: Difference[bytes], stored_kv: KeyValue | None) -> None:
        """Raise `PlanConflict` if a key no longer has the value that `effect`, the change to be undone, gave it.

        `stored_kv` is the key as of a later revision, or None if the key does not exist at that revision.
        """
        if differs(Difference(effect.key, effect.new, stored_kv)):
            change = f"was changed again in revision {stored_kv.mod_revision}" if stored_kv else "was deleted later"
            message = (
                f"'{to_printable(effect.key)}' {change}, so nothing was undone; "
                "undo the later change first, or roll back to a revision before both"
            )
            raise PlanConflict(code=Code.ABORTED, message=message, endpoint=self._reader.endpoint)

    async def _base_revision(self, unchanged_since: Moment | None) -> int:
        """Return the revision at which a rollback is planned: `unchanged_since`, or else the current revision."""
        if unchanged_since is None:
            return await self._current_revision()
        return await self.revision_at(unchanged_since)

    async def _before_last_change(self, base: int) -> int:
        """Return the default target of a rollback: the revision just before the last change that can be undone.

        Only changes up to revision `base` count. If there has never been such a change, return `base`.
        """
        oldest = (await self._span()).oldest_revision
        current = {kv.key: kv async for kv in self._reader.scan(self._keys, base)}
        last_put = max((kv.mod_revision for kv in current.values() if not kv.lease), default=0)

        # The last change is usually the newest put (`last_put`) or a later delete, so first search only the history
        # from that put on. This search may find no change, for example if the put wrote the value that the key already
        # had. In that case, search the older history too.
        #
        # `end` is where the search stops. If a single key exists and has no lease, nothing can have changed after its
        # newest put. Under a prefix, keys may have been deleted after the newest put, and `current` does not show that.
        # So for a prefix, the search goes on up to `base`.
        end = last_put if last_put and not self._keys.range_end else base
        before_last_put = max(last_put - 1, oldest)
        for start in sorted({before_last_put, oldest}, reverse=True):
            last_change = await self._find_last_change(current, start=start, end=end, base=base)
            if last_change:
                return last_change - 1
            # The revisions after the newest put have now been searched, so the search of the older history can stop at
            # that put.
            end = min(end, start + 1)

        if oldest == 1:
            return base
        message = f"no change of {self._name} can be undone: the history up to revision {oldest} has been compacted"
        raise Compacted(
            code=Code.OUT_OF_RANGE, message=message, endpoint=self._reader.endpoint, compact_revision=oldest
        )

    async def _require_whole_change(self, revision: int) -> None:
        """Raise `WiderChange` if a rollback would undo only a part of `revision`.

        After `mv a/ b/`, for example, a rollback of `b/` alone would leave both folders empty.
        """
        others = await self._changes_elsewhere(revision)
        if others and not self._keys.range_end:
            # Whoever names one key of an import or of a range delete means that key alone. Only a move is inseparable.
            values = {kv.value async for kv in self._reader.scan(self._keys, revision)}
            if not any(item.old and not item.new and item.old.value in values for item in others):
                return
        if others:
            keys = tuple(sorted({item.key for item in others}))
            more = f" and {len(keys) - 1} more" if len(keys) > 1 else ""
            message = (
                f"the last change of {self._name}, in revision {revision}, also changed '{to_printable(keys[0])}'{more}"
                ", so nothing was undone"
            )
            error = WiderChange(
                code=Code.ABORTED, message=message, endpoint=self._reader.endpoint, revision=revision, other_keys=keys
            )
            error.add_note(
                f"Roll back a prefix of all these keys, or pass changes=[{revision}] to undo only this part."
            )
            raise error

    async def _changes_elsewhere(self, revision: int) -> list[Difference[bytes]]:
        """Return what `revision` did to the other permanent keys that the user may read. Only a delete has an `old`."""
        # A range that includes our own keys has an event in `revision`, so its replay needs no progress notification.
        events = []
        for keys in await readable_ranges(self._connections) or [prefix_range(b"")]:
            with suppress(PermissionDenied):  # etcd does not say what the user of a certificate may read
                events += (await self._replay(revision, revision, other_keys=keys))[0]
        own_keys = KeyRange(self._keys.key, self._keys.range_end or self._keys.key + b"\0")
        events = [event for event in events if not contains(own_keys, event.key)]

        olds = {}
        if deleted := sorted(event.key for event in events if event.kv is None):
            reader = KeyReader(self._connections, b"", self._timeout_s)
            olds = {kv.key: kv async for kv in reader.get_each(deleted, revision - 1)}
        changes = (Difference(event.key, olds.get(event.key), event.kv) for event in events)
        return [item for item in changes if not is_leased(item)]

    async def _find_last_change(self, current: dict[bytes, KeyValue], *, start: int, end: int, base: int) -> int:
        """Return the newest revision in (start, end] that a rollback can undo, or 0 if there is none.

        A change can be undone if a rollback from revision `base` to just before the change would write the changed key.

        Args:
            current: The keys at revision `base`.
        """
        pairs = self._compare(base, _State(start, start))
        # `to_restore` holds the keys that a rollback from `base` would write. At first, the target of that rollback is
        # `start`. The loop then moves the target forward, one event at a time. So if an event's key is in the set when
        # the loop reaches the event, a rollback to just before the event would write that key.
        to_restore = {item.key async for item in pairs if _is_restored(item)}

        last_change = 0
        next_revision = start + 1
        while next_revision <= end:
            events, next_revision = await self._replay(next_revision, end)
            for event in events:
                if event.key in to_restore:
                    last_change = event.revision
                    to_restore.remove(event.key)
                if _is_restored(Difference(event.key, current.get(event.key), event.kv)):
                    to_restore.add(event.key)
        return last_change

    async def _state_at(self, moment: Moment) -> _State:
        """Return the revision at which to read the keys, to see them as they were at `moment`.

        Raises:
            Compacted: If the history has been compacted, and what remains does not prove what the keys held at
                `moment`.
        """
        moment = parse_if_text(moment)
        try:
            revision = await self.revision_at(moment)
        except Compacted as error:
            # `moment` lies in the compacted history. For a single key, the value may still be known: compaction keeps
            # the key's last put, and that put may have been made at or before `moment`. For a range, the keys at
            # `moment` cannot be known, because compaction leaves no trace of deleted keys.
            if self._keys.range_end:
                raise
            earlier_puts, _ = await self._split_kept_puts(moment, error.compact_revision)
            if not earlier_puts:
                raise
            revision = moment if isinstance(moment, int) else earlier_puts[0].revision
            return _State(revision, error.compact_revision)
        return _State(revision, revision)

    def _scan(self, state: _State) -> AsyncIterator[KeyValue]:
        return self._reader.scan(self._keys, state.read_revision)

    def _compare(self, revision: int, target: _State) -> Pairs:
        """Pair each key at `revision`, as `old`, with the same key in `target`, as `new`."""
        return pair_up(self._reader.scan(self._keys, revision), self._scan(target))

    async def _check_available(self, revision: int) -> None:
        """Check that `revision` can be read. If not, raise an error that says which revisions are available."""
        if revision < 1:  # a read would treat such a revision as the current revision
            raise ValueError(f"revisions start at 1, not at {revision}")
        try:
            await self._reader.probe(self._keys.key, revision)
        except (Compacted, FutureRevision) as error:
            span = await self._span()
            is_future = isinstance(error, FutureRevision)
            raise _unavailable(f"revision {revision}", span, is_future=is_future, endpoint=error.endpoint) from None

    async def _span(self) -> RevisionAtResponse:
        """Return the oldest readable revision and the current revision, with their times if the server has them."""
        try:
            return await self._look_up(RevisionAtRequest())
        except Unsupported:
            current = await self._current_revision()
            oldest = await self._oldest_revision(current)
            return RevisionAtResponse(header={"revision": current}, oldest_revision=oldest)

    async def _oldest_revision(self, current: int) -> int:
        """Return the oldest readable revision, by a binary search.

        The search is needed because etcd's error for reading a compacted revision does not say which revision is the
        oldest.
        """
        low = 1
        high = current
        guess = 1
        while low < high:
            try:
                await self._reader.probe(self._keys.key, guess)
                high = guess
            except Compacted:
                low = guess + 1
            guess = (low + high) // 2
        return low

    async def _current_revision(self) -> int:
        return await self._reader.probe(self._keys.key)


def _is_restored(item: Difference[bytes]) -> bool:
    """Return whether a rollback writes this key.

    A rollback skips a key that is unchanged, and a key that has a lease either now or in the state to restore.
    """
    return differs(item) and not is_leased(item)


def _describe(moment: Moment) -> str:
    """Describe a revision, a time or a duration for an error message, in the notation of `parse_moment`."""
    time = parse_if_text(moment)
    if isinstance(time, int):
        return f"revision {time}"
    if isinstance(time, datetime):
        return format_time(time)

    text = ""
    rest = abs(time)
    for unit in ("d", "h", "m", "s", "ms"):
        count, rest = divmod(rest, timedelta(seconds=SECONDS_PER_UNIT[unit]))
        if count:
            text += f"{count}{unit}"
    direction = "from now" if time < timedelta() else "ago"
    return f"the time {text or '0s'} {direction}"


def _unavailable(moment: str, span: RevisionAtResponse, *, is_future: bool, endpoint: str) -> OutOfRange:
    """Build the error for a point in the history that has been compacted or is in the future.

    `moment` describes that point, and `span` gives the available revisions.
    """
    problem = "is in the future" if is_future else "has been compacted"
    message = f"{moment} {problem}; revisions {span.oldest_revision} to {span.header.revision} are available"
    if span.now_ms:
        start = f"from {format_time(span.oldest_time_ms)} " if span.oldest_time_ms else ""
        message += f", {start}until {format_time(span.now_ms)}"
    if is_future:
        return FutureRevision(code=Code.OUT_OF_RANGE, message=message, endpoint=endpoint)
    return Compacted(code=Code.OUT_OF_RANGE, message=message, endpoint=endpoint, compact_revision=span.oldest_revision)
