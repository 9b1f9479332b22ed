"""Changing many keys at once: plan the writes, then commit them if the plan is still the same.

`Client.rollback` and `Client.put_many` differ only in where the wanted values come from. Everything here is built on
etcd's reads and transactions.
"""

from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any, Final, Generic, TypeAlias, TypeVar

from kvproto.etcd import rpc_pb2 as rpc

from kvclient._connection import calls
from kvclient._connection.manager import ConnectionManager
from kvclient._connection.retry import SIZE_MESSAGE_PARTS
from kvclient.errors import (
    Code,
    FutureRevision,
    KvError,
    PartlyApplied,
    PermissionDenied,
    PlanConflict,
    PlanTooLarge,
    RequestRejected,
    TooExpensive,
)
from kvclient.model.keys import KeyRange, prefix_range, single_key, to_printable
from kvclient.model.results import KeyValue, RangeResult, V
from kvclient.model.values import Codec, UndecodableValue, decode_kv

__all__ = ["Difference", "HistoryGap", "Plan"]

T = TypeVar("T")

_ATOMIC_KEYS_MAX: Final = 20_000  # kvstore takes 40,000 comparisons and operations, whatever its flags
_STEP_KEYS: Final = 4096
_STEP_BYTES: Final = 1 << 20
# The list lengths of nested transactions add up toward the server's limit, so three levels of this length fit.
_FAN_OUT: Final = calls.TXN_OPERATIONS_MAX // 4
_REVISION_MAX: Final = 2**63 - 1


@dataclass(frozen=True, slots=True)
class Difference(Generic[V]):
    """A key that has different values in two states. `old` or `new` is None where the key does not exist."""

    key: bytes
    old: KeyValue[V] | None
    new: KeyValue[V] | None


@dataclass(frozen=True, slots=True)
class HistoryGap:
    """What is unknown about a prefix at a compacted revision, which was read from the values that compaction kept.

    Attributes:
        revision: The revision that was asked for.
        compact_revision: Keys that were deleted between `revision` and this one have left no trace, and are missing.
        created_keys: Keys that were created between the two. They may have existed and been deleted before that, so
            they count as present, with their oldest retained values.
    """

    revision: int
    compact_revision: int
    created_keys: tuple[bytes, ...]


@dataclass(frozen=True, slots=True)
class Plan(Generic[V]):
    """What `rollback` or `put_many` did or would do. A value that the `values` format rejects comes as bytes.

    Attributes:
        base_revision: The revision before the writes. Rolling back to it undoes them.
        differences: The writes, in key order: `old` is replaced by `new`.
        leased_keys: Keys that differ but are left alone, because they have a lease in either state.
        revision: The revision of the writes, or of their last step; None if nothing was written.
        to: For a rollback, the revision whose values are restored.
        gap: For a rollback of a prefix to a compacted revision, what is unknown about it.
    """

    base_revision: int
    differences: tuple[Difference[V], ...]
    leased_keys: tuple[bytes, ...]
    revision: int | None = None
    to: int | None = None
    gap: HistoryGap | None = None


def decode_plan(codec: Codec[V], plan: Plan[Any]) -> Plan[V]:
    """Decode the values in `plan`. A malformed one is no error, because the plan may be what repairs it."""

    def decode(kv: KeyValue | None) -> KeyValue[Any] | None:
        with suppress(UndecodableValue):
            return None if kv is None else decode_kv(codec, kv)
        return kv

    differences = (Difference(item.key, decode(item.old), decode(item.new)) for item in plan.differences)
    return replace(plan, differences=tuple(differences))


Pairs: TypeAlias = AsyncIterator[Difference[bytes]]
"""Every key of two states in key order, whether or not its values differ."""


def differs(item: Difference[bytes]) -> bool:
    """Return whether the key exists in only one state, or has two values."""
    return (item.old and item.old.value) != (item.new and item.new.value)


def is_leased(item: Difference[bytes]) -> bool:
    """Return whether the key has a lease in either state."""
    return any(kv and kv.lease for kv in (item.old, item.new))


async def pair_up(olds: AsyncIterator[KeyValue], news: AsyncIterator[KeyValue]) -> Pairs:
    """Merge two states that are sorted by key, without holding either in memory."""
    old = await anext(olds, None)
    new = await anext(news, None)
    while old or new:
        key = min(kv.key for kv in (old, new) if kv)
        before, after = (kv if kv and kv.key == key else None for kv in (old, new))
        yield Difference(key, before, after)
        if before:
            old = await anext(olds, None)
        if after:
            new = await anext(news, None)


def split_into_steps(items: Iterable[T], key_and_value: Callable[[T], tuple[bytes, bytes]]) -> Iterator[list[T]]:
    """Group writes so that each group fits in one transaction of a default server."""
    step: list[T] = []
    step_bytes = 0
    for item in items:
        key, value = key_and_value(item)
        item_bytes = 2 * len(key) + len(value)  # the key is also compared
        if step and (len(step) == _STEP_KEYS or step_bytes + item_bytes > _STEP_BYTES):
            yield step
            step = []
            step_bytes = 0
        step.append(item)
        step_bytes += item_bytes
    if step:
        yield step


class KeyReader:
    """Reads undecoded keys at a revision. Arguments include the namespace, and results do not."""

    def __init__(self, connections: ConnectionManager, namespace: bytes, timeout_s: float) -> None:
        self.connections = connections
        self.namespace = namespace
        self.timeout_s = timeout_s

    async def probe(self, key: bytes, revision: int = 0) -> int:
        """Read nothing at `revision`, and return the current revision. The user must be allowed to read `key`."""
        call = calls.range_(single_key(key), revision=revision, count_only=True)
        return (await self.connections.run_unary(call, self.timeout_s)).revision

    async def scan(self, keys: KeyRange, revision: int) -> AsyncIterator[KeyValue]:
        """Yield the keys of a range in order."""
        scan = calls.Scan(keys, revision=revision, keys_only=False)
        while scan.next_page_call is not None:
            for kv in scan.consume_page(await self.connections.run_unary(scan.next_page_call, self.timeout_s)):
                yield calls.strip_namespace(kv, self.namespace)

    async def get_each(self, keys: list[bytes], revision: int) -> AsyncIterator[KeyValue]:
        """Yield those of the sorted `keys` that exist, however large their values are."""
        span = KeyRange(keys[0], keys[-1] + b"\0")
        # A scan costs the server far less for each key, and the keys of a large file are usually neighbors.
        if len(keys) > calls.TXN_OPERATIONS_MAX and await self._has_at_most(2 * len(keys), span):
            wanted = set(keys)
            async for kv in self.scan(span, revision):
                if self.namespace + kv.key in wanted:
                    yield kv
            return
        start = 0
        count = calls.TXN_OPERATIONS_MAX
        while start < len(keys):
            call = calls.get_many(keys[start : start + count], revision=revision, serializable=False)
            try:
                result = await self.connections.run_unary(call, self.timeout_s)
            except RequestRejected as error:
                if count == 1 or not _is_about_size(error):
                    raise
                count //= 2
                continue
            start += count
            for read in result.results:
                if isinstance(read, RangeResult) and read.kvs:
                    yield calls.strip_namespace(read.kvs[0], self.namespace)

    async def _has_at_most(self, count: int, keys: KeyRange) -> bool:
        """Return whether the user may read a range, and it has no more than `count` keys."""
        try:
            found = await self.connections.run_unary(calls.range_(keys, count_only=True), self.timeout_s)
        except PermissionDenied:
            return False
        return found.count <= count


class Planner:
    """Plans and commits one change of many keys.

    Args:
        compare: Pairs the keys at a revision with the wanted ones.
        scope: The range in which a new key would change the plan, or else any one of the keys. It has the namespace.
        overwrites: Whether to write a key that has changed since it was read, unless it has got a lease.
    """

    def __init__(
        self, reader: KeyReader, compare: Callable[[int], Pairs], scope: KeyRange, *, overwrites: bool = False
    ) -> None:
        self._reader = reader
        self._compare = compare
        self._scope = scope
        self._overwrites = overwrites

    async def run(self, base_revision: int | None, *, dry_run: bool, atomic: bool) -> Plan:
        """Plan at a revision, by default the current one, and commit. See `Client.rollback`."""
        current = await self._reader.probe(self._scope.key)
        plan, guards = await self._plan(base_revision or current)
        if not dry_run and plan.base_revision != current:
            guards = await self._require_same(plan)
        if not plan.differences:
            return plan
        try:
            if dry_run:
                await self._check_allowed(plan.differences)
                return plan
            revision = await self._commit_atomically(plan, guards)
            return replace(plan, base_revision=revision - 1, revision=revision)
        except PlanTooLarge:
            if atomic:
                raise
        steps = []
        for step in split_into_steps(plan.differences, lambda item: (item.key, item.new.value if item.new else b"")):
            steps += await self._split_until_allowed(step)
        return plan if dry_run else await self._commit_steps(plan, steps)

    async def _plan(self, revision: int) -> tuple[Plan, list[rpc.Compare]]:
        """Return the plan at a revision, and comparisons that notice changes of the keys that it does not write."""
        writes = []
        leased_keys = []
        guards: list[rpc.Compare] = []
        has_leases = False
        async for item in self._compare(revision):
            if is_leased(item):
                has_leases = True
                if differs(item):
                    leased_keys.append(item.key)
            elif differs(item):
                writes.append(item)
            elif len(guards) < _STEP_KEYS and not self._overwrites:
                guards.append(self._guard(item))
        # Only a comparison of the range notices a new key. It cannot exempt leased keys, which change all the time.
        key, end = self._scope
        if end and not has_leases:
            guards.append(rpc.Compare(key=key, range_end=end, target="MOD", result="LESS", mod_revision=revision + 1))
        return Plan(revision, tuple(writes), tuple(leased_keys)), guards

    async def _require_same(self, plan: Plan) -> list[rpc.Compare]:
        """Plan again and return the new guards, or raise `PlanConflict` if the writes would be different now."""
        fresh, guards = await self._plan(await self._reader.probe(self._scope.key))
        if changed := set(plan.differences) ^ set(fresh.differences):
            raise self._conflict(plan, f"'{to_printable(min(item.key for item in changed))}'")
        return guards

    async def _commit_atomically(self, plan: Plan, guards: list[rpc.Compare]) -> int:
        if guards:
            with suppress(PlanTooLarge):
                if revision := await self._send(plan.differences, guards):
                    return revision
            # The guards may have been too expensive, or have noticed only a new leased key. Then a read takes their
            # place. A write that slips in after it is to another key, so it is not lost.
            await self._require_same(plan)
        if revision := await self._send(plan.differences):
            return revision
        raise self._conflict(plan, "a key")

    async def _commit_steps(self, plan: Plan, steps: list[Sequence[Difference[bytes]]]) -> Plan:
        written = 0
        revision = None
        for step in steps:
            try:
                if not (revision := await self._send(step)):
                    raise self._conflict(plan, "a key")
            except KvError as error:
                if not written:
                    raise
                cause = "a key changed meanwhile" if isinstance(error, PlanConflict) else error.message
                message = (
                    f"stopped after writing at least {written} of {len(plan.differences)} keys: {cause}; "
                    f"to undo that, roll back to revision {plan.base_revision}"
                )
                raise PartlyApplied(code=error.code, message=message, endpoint=error.endpoint) from error
            written += len(step)
        return replace(plan, revision=revision)

    async def _split_until_allowed(self, step: Sequence[Difference[bytes]]) -> list[Sequence[Difference[bytes]]]:
        """Halve a step until the server accepts its parts, so that a refusal comes before the first write."""
        try:
            await self._check_allowed(step)
        except PlanTooLarge:
            if len(step) == 1:
                raise
            middle = len(step) // 2
            return await self._split_until_allowed(step[:middle]) + await self._split_until_allowed(step[middle:])
        return [step]

    async def _check_allowed(self, writes: Sequence[Difference[bytes]]) -> None:
        """Let the server check the size and the permissions, under a condition that is never true."""
        await self._send(writes, [rpc.Compare(key=self._scope.key, target="MOD", result="LESS", mod_revision=0)])

    async def _send(self, writes: Sequence[Difference[bytes]], guards: Sequence[rpc.Compare] = ()) -> int | None:
        """Write in one transaction and return its revision, or None if a written key or a guard has changed."""
        if len(writes) > _ATOMIC_KEYS_MAX:  # building the request would take kilobytes of memory for each key
            raise self._too_large(writes, f"more than {_ATOMIC_KEYS_MAX} keys")
        request = _nested_txn([*map(self._guard, writes), *guards], [*map(self._operation, writes)])
        call: calls.Call[int]
        call = calls.Call(calls.TXN_METHOD, request, rpc.TxnResponse, lambda txn: txn.header.revision, is_read=False)
        try:
            return await self._reader.connections.run(call, self._reader.timeout_s)
        except FutureRevision:  # see `_nested_txn`
            return None
        except RequestRejected as error:
            if not _is_about_size(error):
                raise
            raise self._too_large(writes, f"{request.ByteSize()} bytes; {error.message}") from None

    def _guard(self, item: Difference[bytes]) -> rpc.Compare:
        key = self._reader.namespace + item.key
        if self._overwrites:
            return rpc.Compare(key=key, target="LEASE", result="EQUAL", lease=0)
        return rpc.Compare(key=key, target="MOD", result="EQUAL", mod_revision=item.old.mod_revision if item.old else 0)

    def _operation(self, item: Difference[bytes]) -> rpc.RequestOp:
        key = self._reader.namespace + item.key
        if item.new is None:
            return rpc.RequestOp(request_delete_range=rpc.DeleteRangeRequest(key=key))
        return rpc.RequestOp(request_put=rpc.PutRequest(key=key, value=item.new.value))

    def _conflict(self, plan: Plan, what: str) -> PlanConflict:
        message = (
            f"{what} changed after revision {plan.base_revision}, so the plan was not written; "
            "review the changes and try again"
        )
        return PlanConflict(code=Code.ABORTED, message=message, endpoint=self._endpoint)

    def _too_large(self, writes: Sequence[Difference[bytes]], reason: str) -> PlanTooLarge:
        if len(writes) == 1:
            what = f"'{to_printable(writes[0].key)}'"
            remedy = "raise the servers' --max-request-bytes"
        else:
            what = f"{len(writes)} keys"
            remedy = "allow several with --in-steps, or in Python with atomic=False"
        message = f"the change of {what} does not fit in one transaction ({reason}); {remedy}"
        return PlanTooLarge(code=Code.INVALID_ARGUMENT, message=message, endpoint=self._endpoint)

    @property
    def _endpoint(self) -> str:
        return self._reader.connections.context.endpoints[0]


async def put_many(
    reader: KeyReader,
    values: Mapping[bytes, bytes],
    *,
    prune: bytes | None,
    unchanged_since: int | None,
    dry_run: bool,
    atomic: bool,
) -> Plan:
    """Give keys the wanted values. See `Client.put_many`."""
    keys = sorted(values)
    if not keys:
        raise ValueError("there are no values to put; to delete all keys under a prefix, use delete()")
    if prune is not None and (outside := [key for key in keys if not key.startswith(prune)]):
        raise ValueError(f"the key {outside[0]!r} does not begin with {prune!r}, the prefix to prune")
    stored_keys = [reader.namespace + key for key in keys]
    scope = single_key(stored_keys[0]) if prune is None else prefix_range(reader.namespace + prune)

    async def wanted() -> AsyncIterator[KeyValue]:
        for key in keys:
            yield KeyValue(key, values[key], create_revision=0, mod_revision=0, version=0, lease=0)

    def compare(revision: int) -> Pairs:
        stored = reader.get_each(stored_keys, revision) if prune is None else reader.scan(scope, revision)
        return pair_up(stored, wanted())

    planner = Planner(reader, compare, scope, overwrites=prune is None and unchanged_since is None)
    return await planner.run(unchanged_since, dry_run=dry_run, atomic=atomic)


def _nested_txn(compares: list[rpc.Compare], operations: list[rpc.RequestOp]) -> rpc.TxnRequest:
    """Build a transaction that runs all `operations` if all `compares` hold, and otherwise fails as `FutureRevision`.

    A flat transaction holds only 128 of each, so they are spread over the leaves of a tree. A failed comparison would
    skip only its own leaf. Each leaf therefore reads a future revision in that case: kvstore and etcd choose and
    validate all branches before they write anything, so this read rejects the whole request.
    """
    assert len(compares) >= len(operations)
    nodes = []
    for start in range(0, len(compares), _FAN_OUT):
        end = start + _FAN_OUT
        abort = rpc.RequestOp(request_range=rpc.RangeRequest(key=compares[start].key, revision=_REVISION_MAX))
        nodes.append(rpc.TxnRequest(compare=compares[start:end], success=operations[start:end], failure=[abort]))
    # Even a single leaf is nested, because etcd's other members skip the reads of the outermost transaction.
    while True:
        children = [rpc.RequestOp(request_txn=node) for node in nodes]
        nodes = [rpc.TxnRequest(success=children[start : start + _FAN_OUT]) for start in range(0, len(nodes), _FAN_OUT)]
        if len(nodes) == 1:
            return nodes[0]


def _is_about_size(error: RequestRejected) -> bool:
    if isinstance(error, TooExpensive):
        return True
    return any(text in error.message for text in SIZE_MESSAGE_PARTS)  # etcd has no code for these
