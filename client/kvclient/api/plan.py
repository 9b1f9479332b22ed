"""Changes many keys at once, for `Client.rollback`, `Client.put_many`, `Client.copy` and `Client.move`.

`Planner` reads the stored keys, and compares them with the wanted values. The differences are the plan, which it then
commits in a transaction. Its callers differ only in where the wanted values come from. Everything here is built
on etcd's reads and transactions.

- A *guard* is a comparison that rejects the transaction if data has changed since the planner read it.
- A *blind* write overwrites a key whatever its value. Its guard requires only that the key has no lease.
- A *step* is a transaction that makes some of a plan's writes, and guards only the keys that it writes. With
  `atomic=False`, a plan that is too large for one transaction is committed in several steps.
"""

from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import TypeAlias

from kvproto.etcd import rpc_pb2 as rpc

from kvclient._connection import calls
from kvclient._connection.manager import ConnectionManager
from kvclient._connection.retry import SIZE_MESSAGE_PARTS
from kvclient.api._guards import PARTS_MAX, Guards, NewKeyGuard, never_run, overwritten_keys
from kvclient.errors import (
    Code,
    FutureRevision,
    KeyHasLease,
    KvError,
    PartlyApplied,
    PermissionDenied,
    PlanConflict,
    PlanTooLarge,
    RequestRejected,
    TooExpensive,
)
from kvclient.model.changes import Difference, Plan, differs, is_leased, split_into_steps
from kvclient.model.keys import KeyRange, contains, prefix_range, single_key, to_printable
from kvclient.model.results import KeyValue, RangeResult
from kvclient.model.transaction import TXN_OPERATIONS_MAX
from kvclient.shared.clock import monotonic

Pairs: TypeAlias = AsyncIterator[Difference[bytes]]
"""One item for each key that exists in either of two states, in key order. Unchanged keys are included."""


async def pair_up(olds: AsyncIterator[KeyValue], news: AsyncIterator[KeyValue]) -> Pairs:
    """Merge two states that are sorted by key, without holding either in memory."""
    old = await anext(olds, None)
    new = await anext(news, None)
    while old or new:
        key = min(kv.key for kv in (old, new) if kv)
        before = old if old and old.key == key else None
        after = new if new and new.key == key else None
        yield Difference(key, before, after)
        if before:
            old = await anext(olds, None)
        if after:
            new = await anext(news, None)


class KeyReader:
    """Reads keys and their raw values at a revision.

    The keys passed in must start with `namespace`, the client's key prefix. The keys in results have it removed.
    """

    def __init__(self, connections: ConnectionManager, namespace: bytes, timeout_s: float) -> None:
        self.connections = connections
        self.namespace = namespace
        self.timeout_s = timeout_s

    @property
    def endpoint(self) -> str:
        """The endpoint to report in errors that the client raises itself."""
        return self.connections.context.endpoints[0]

    async def probe(self, key: bytes, revision: int = 0) -> int:
        """Check that `revision` is readable, and return the current revision. The user must have access to `key`."""
        call = calls.range_(single_key(key), revision=revision, count_only=True)
        result = await self.connections.run_unary(call, self.timeout_s)
        return result.revision

    async def count(self, keys: KeyRange, revision: int = 0) -> int | None:
        """Return the number of keys in a range, or None if the user may not read all of it."""
        call = calls.range_(keys, revision=revision, count_only=True)
        try:
            result = await self.connections.run_unary(call, self.timeout_s)
        except PermissionDenied:
            return None
        return result.count

    async def scan(self, keys: KeyRange, revision: int) -> AsyncIterator[KeyValue]:
        """Yield the keys of a range in order."""
        scan = calls.Scan(keys, revision=revision, keys_only=False)
        while scan.next_page_call is not None:
            page = await self.connections.run_unary(scan.next_page_call, self.timeout_s)
            for kv in scan.consume_page(page):
                yield calls.strip_namespace(kv, self.namespace)

    async def get_each(self, keys: list[bytes], revision: int) -> AsyncIterator[KeyValue]:
        """Yield the key-value pair of each of `keys` that exists at `revision`. `keys` must be sorted.

        The keys are read either by one scan or in batches. If the server rejects a batch as too large, the batch size
        is halved.
        """
        span = KeyRange(keys[0], keys[-1] + b"\0")
        if await self._is_scan_cheaper(span, len(keys)):
            wanted = set(keys)
            async for kv in self.scan(span, revision):
                if self.namespace + kv.key in wanted:
                    yield kv
            return

        start = 0
        keys_per_request = TXN_OPERATIONS_MAX
        while start < len(keys):
            call = calls.get_many(keys[start : start + keys_per_request], revision=revision, serializable=False)
            try:
                result = await self.connections.run_unary(call, self.timeout_s)
            except RequestRejected as error:
                if keys_per_request == 1 or not _is_about_size(error):
                    raise
                keys_per_request //= 2
                continue
            start += keys_per_request
            for read in result.results:
                if isinstance(read, RangeResult) and read.kvs:
                    yield calls.strip_namespace(read.kvs[0], self.namespace)

    async def _is_scan_cheaper(self, span: KeyRange, wanted_count: int) -> bool:
        """Return whether to scan all of `span`, rather than get the `wanted_count` keys in it by name.

        A scan costs the server far less for each key, and the keys imported from a large file are usually adjacent.
        """
        if wanted_count <= TXN_OPERATIONS_MAX:
            return False
        count = await self.count(span)
        return count is not None and count <= 2 * wanted_count


@dataclass(frozen=True, slots=True)
class _Attempt:
    """A plan, and the parts of the transaction that commits it.

    Attributes:
        writes: The keys to write. With `is_blind`, this may include a key that already had the wanted value when it was
            read, although such a key is not in `plan.differences`.
        is_blind: Whether keys are overwritten regardless of their current values. A key may then have changed since it
            was read, so the values that were really replaced are taken from the transaction's response.
    """

    plan: Plan
    writes: Sequence[Difference[bytes]]
    guards: Guards
    is_blind: bool = False


class Planner:
    """Plans and commits one change of many keys, with the same result as if no other client were writing.

    The transaction has *guards*: comparisons that reject it if the data has changed since the planner read it. If a
    guard fails, the planner reads the keys again and makes a new plan. Unless `overwrites` is set, it retries only if
    the new plan has the same writes as the first plan. With `atomic=False`, the new plan may lack writes that another
    client has made already. If another client has made the whole change meanwhile, the planner succeeds without
    writing.

    Args:
        compare: Given a revision, yields each key with its stored entry as `old` and its wanted entry as `new`.
        scope: The range in which a newly created key would change the plan, such as the prefix that is rolled back. The
            range includes the namespace. If the plan concerns only a fixed list of keys, pass the range of any one of
            those keys.
        overwrites: Whether to retry even if the new plan has different writes. Such a plan must have only puts.
        often_empty: A range to which the plan writes, and which often has no keys yet. If so, one guard for the range
            replaces the guards of its keys, and a larger change fits in one transaction.
    """

    def __init__(
        self,
        reader: KeyReader,
        compare: Callable[[int], Pairs],
        scope: KeyRange,
        *,
        overwrites: bool = False,
        often_empty: KeyRange | None = None,
    ) -> None:
        self._reader = reader
        self._compare = compare
        self._scope = scope
        self._overwrites = overwrites
        self._often_empty = often_empty
        self._leased_gaps: set[bytes] = set()  # shared by all attempts; see `NewKeyGuard`

    async def run(self, base_revision: int | None, *, dry_run: bool, atomic: bool) -> Plan:
        """Compute the plan and, unless `dry_run` is true, commit it. See `Client.rollback`.

        The plan is based on the keys at `base_revision`, or at the current revision if `base_revision` is None.
        """
        current = await self._reader.probe(self._scope.key)
        attempt = await self._plan(base_revision or current)
        if dry_run:
            if atomic and attempt.writes:
                await self._check_size(attempt)
            return attempt.plan

        if attempt.plan.base_revision != current:
            attempt = await self._plan_again(attempt.plan, atomic=atomic)
        return await self._commit(attempt, atomic=atomic)

    async def _plan(self, revision: int, *, overwrite_since: int | None = None) -> _Attempt:
        """Read the keys at `revision`, and return the writes with their guards.

        If `overwrite_since` is given, the writes are *blind*: they succeed even if their keys' values have changed
        since `revision`.

        A key that already has the wanted value is normally not written, and gets a guard that requires it to stay
        unchanged. If another client kept writing that key, the guard could fail in every attempt. So a key that was
        modified after the revision `overwrite_since` gets a blind write too, even if it has the wanted value.
        """
        is_blind = overwrite_since is not None
        writes = []
        leased_keys = []
        guards = Guards()
        new_key_guard = None
        if self._scope.range_end:
            new_key_guard = NewKeyGuard(guards, self._scope, revision, self._leased_gaps)
        empty_range = None
        if self._often_empty and await self._reader.count(self._often_empty, revision) == 0:
            empty_range = self._often_empty
            guards.require_no_put_after(empty_range, revision)

        async for item in self._compare(revision):
            key = self._reader.namespace + item.key
            if new_key_guard and item.old and contains(self._scope, key):
                new_key_guard.add_key(key, is_leased=bool(item.old.lease))
            was_modified = overwrite_since is not None and _mod_revision(item) > overwrite_since
            is_written = (differs(item) or was_modified) and not is_leased(item)
            if not (empty_range and contains(empty_range, key)):
                self._add_guard(guards, item, is_blind=is_blind and is_written)
            if is_written:
                writes.append(item)
            elif differs(item):
                leased_keys.append(item.key)
        if new_key_guard:
            new_key_guard.finish()

        plan = Plan(revision, tuple(filter(differs, writes)), tuple(leased_keys))
        return _Attempt(plan, writes, guards, is_blind)

    def _add_guard(self, guards: Guards, item: Difference[bytes], *, is_blind: bool = False) -> None:
        """Add the guard that fails if a concurrent write would change what the plan must do with this key."""
        key = self._reader.namespace + item.key
        if item.new and item.new.lease:
            return  # the wanted entry has a lease, so the plan skips this key whatever happens to it
        if is_blind:
            guards.require_no_lease(key)
        elif not is_leased(item):
            guards.require_revision(key, _mod_revision(item))
        elif item.new or not self._scope.range_end:
            # The plan skips this key because it has a lease, so require that the key still has a lease at the commit.
            #
            # The condition above leaves out a leased key that has no wanted value, if the plan covers a range. Such a
            # key needs no guard of its own. It may expire without affecting the plan. If it becomes permanent instead,
            # the conditions of `NewKeyGuard` fail.
            guards.require_lease(key)

    async def _plan_again(self, plan: Plan, *, atomic: bool) -> _Attempt:
        """Plan again at the current revision. Raise `PlanConflict` if the writes differ from those of `plan`.

        These cases are not conflicts:

        - The planner was created with `overwrites`.
        - All keys now have their wanted values.
        - `atomic` is false, and the only difference is that some keys now have their wanted values. Another client may
          be making the same change in steps.
        """
        current = await self._reader.probe(self._scope.key)
        if self._overwrites:
            return await self._plan(current, overwrite_since=plan.base_revision)
        attempt = await self._plan(current)
        remaining = set(attempt.plan.differences)
        changed = set(plan.differences) ^ remaining
        if not remaining or not atomic:
            # Here, a planned write may have become unnecessary because its key already has the wanted value. That is
            # not a conflict, so remove such writes from `changed`. A write that is skipped because its key now has a
            # lease is still a conflict.
            leased_keys = set(attempt.plan.leased_keys)
            changed = {item for item in changed if item in remaining or item.key in leased_keys}
        if changed:
            first_key = min(item.key for item in changed)
            raise self._conflict(plan, f"'{to_printable(first_key)}'")
        return attempt

    async def _commit(self, attempt: _Attempt, *, atomic: bool) -> Plan:
        """Commit in one transaction. Whenever a guard fails, plan again and retry, until the timeout.

        If `atomic` is false, this method can switch to *steps*: several transactions, each of which guards only the
        keys that it writes. It switches in two cases:

        - The transaction is too large.
        - The plan covers a range, and writes to other keys of that range made a guard fail.

        In the second case, retrying the single transaction might never succeed. Keys with a lease, such as locks, are
        created all the time. A guard fails whenever such a key appears in a part of the range that had none before (see
        `NewKeyGuard`).
        """
        first_plan = attempt.plan
        deadline = monotonic() + self._reader.timeout_s
        while attempt.plan.differences:
            try:
                response = await self._send(attempt, self._build_txn(attempt))
            except PlanTooLarge:
                if atomic:
                    raise
                return await self._commit_in_steps(attempt.plan)
            if response is not None:
                return self._committed_plan(attempt, response)

            # Check the deadline before planning again, because planning a large change can take longer than the whole
            # timeout. If the check came afterwards, the new plan would already be late, and would never be sent.
            is_late = monotonic() > deadline
            attempt = await self._plan_again(first_plan, atomic=atomic)
            if self._scope.range_end and not atomic:
                return await self._commit_in_steps(attempt.plan)
            if is_late and attempt.plan.differences:
                raise self._too_busy() if self._scope.range_end else self._conflict(first_plan, "a key")
        return attempt.plan

    def _committed_plan(self, attempt: _Attempt, response: rpc.TxnResponse) -> Plan:
        """Return the plan as it was committed: with its revision, and the values that it really replaced."""
        revision = response.header.revision
        plan = replace(attempt.plan, base_revision=revision - 1, revisions=(revision,))
        if not attempt.is_blind:
            return plan
        olds = (calls.strip_namespace(kv, self._reader.namespace) for kv in overwritten_keys(response))
        old_by_key = {kv.key: kv for kv in olds}
        writes = (replace(item, old=old_by_key.get(item.key)) for item in attempt.writes)
        return replace(plan, differences=tuple(filter(differs, writes)))

    async def _commit_in_steps(self, plan: Plan) -> Plan:
        """Commit in several transactions. Raise `PartlyApplied` if a step fails after an earlier step was written."""
        # The deletes come last, so that a move that fails midway has lost no value.
        puts_first = sorted(plan.differences, key=lambda item: item.new is None)
        steps = []
        for writes in split_into_steps(puts_first, _key_and_new_value):
            steps += await self._split_until_allowed(plan, writes)

        written: list[Difference[bytes]] = []
        revisions: list[int] = []
        for step in steps:
            try:
                committed = await self._commit_step(plan, step)
            except KvError as error:
                if not written:
                    raise
                cause = "a key changed meanwhile" if isinstance(error, PlanConflict) else error.message
                message = (
                    f"stopped after writing at least {len(written)} of {len(plan.differences)} keys "
                    f"since revision {plan.base_revision}: {cause}"
                )
                raise PartlyApplied(
                    code=error.code, message=message, endpoint=error.endpoint, revisions=tuple(revisions)
                ) from error
            written += committed.differences
            revisions += committed.revisions
        written.sort(key=lambda item: item.key)
        return replace(plan, differences=tuple(written), revisions=tuple(revisions))

    async def _commit_step(self, plan: Plan, writes: list[Difference[bytes]]) -> Plan:
        """Commit some of a plan's writes in one transaction, and return the part of the plan that was written.

        If a guard fails, another client may have set some of the keys to their wanted values. Leave those keys out, and
        retry. If there are no such keys, raise `PlanConflict`.
        """
        while writes:
            step = self._attempt_for_step(plan, writes)
            response = await self._send(step, self._build_txn(step))
            if response is not None:
                return replace(plan, differences=tuple(writes), revisions=(response.header.revision,))

            keys = [self._reader.namespace + item.key for item in writes]
            current = await self._reader.probe(self._scope.key)
            stored = {kv.key: kv async for kv in self._reader.get_each(keys, current)}
            now = {item.key: replace(item, old=stored.get(item.key)) for item in writes}
            remaining = [item for item in writes if differs(now[item.key]) or is_leased(now[item.key])]
            if len(remaining) == len(writes):
                raise self._conflict(plan, "a key")
            writes = remaining
        return replace(plan, differences=())

    def _attempt_for_step(self, plan: Plan, writes: list[Difference[bytes]]) -> _Attempt:
        """Return the attempt for one step: a transaction that makes only `writes`, a part of `plan`.

        The transaction's guards check only the keys in `writes`.
        """
        guards = Guards()
        for item in writes:
            self._add_guard(guards, item, is_blind=self._overwrites)
        return _Attempt(plan, writes, guards)

    async def _split_until_allowed(self, plan: Plan, writes: list[Difference[bytes]]) -> list[list[Difference[bytes]]]:
        """Split `writes` in half, repeatedly, until the server accepts the size of each part. Return the parts.

        The server checks each part without running it, so a step that is too large is found before anything is written.
        """
        step = self._attempt_for_step(plan, writes)
        request = self._build_txn(step)
        never_run(request, self._scope.key)
        try:
            await self._send(step, request)
        except PlanTooLarge:
            if len(writes) == 1:
                raise
            middle = len(writes) // 2
            first_steps = await self._split_until_allowed(plan, writes[:middle])
            return first_steps + await self._split_until_allowed(plan, writes[middle:])
        return [writes]

    async def _check_size(self, attempt: _Attempt) -> None:
        """Raise `PlanTooLarge` if the server would refuse the attempt's transaction for its size. Write nothing.

        The test sends a read-only transaction with the same shape, padded to the same size.
        """
        size_bytes = self._build_txn(attempt).ByteSize()
        keys = (self._reader.namespace + item.key for item in attempt.writes)
        reads = [rpc.RequestOp(request_range=rpc.RangeRequest(key=key)) for key in keys]
        request = attempt.guards.build_txn(reads)
        never_run(request, self._scope.key)

        padding = bytes(max(0, size_bytes - request.ByteSize()))
        request.compare.add(key=self._scope.key, target="VALUE", value=padding)
        await self._send(attempt, request, is_read=True)

    def _build_txn(self, attempt: _Attempt) -> rpc.TxnRequest:
        # Check the count before building the transaction, which takes kilobytes of memory for each key.
        if attempt.guards.count + len(attempt.writes) > PARTS_MAX:
            raise self._too_large(attempt, f"more than {PARTS_MAX} writes and comparisons")
        operations = [self._operation(item, prev_kv=attempt.is_blind) for item in attempt.writes]
        return attempt.guards.build_txn(operations)

    def _operation(self, item: Difference[bytes], *, prev_kv: bool) -> rpc.RequestOp:
        key = self._reader.namespace + item.key
        if item.new is None:
            return rpc.RequestOp(request_delete_range=rpc.DeleteRangeRequest(key=key))
        return rpc.RequestOp(request_put=rpc.PutRequest(key=key, value=item.new.value, prev_kv=prev_kv))

    async def _send(
        self, attempt: _Attempt, request: rpc.TxnRequest, *, is_read: bool = False
    ) -> rpc.TxnResponse | None:
        """Send a transaction of `attempt`, and return the response, or None if a guard has failed."""
        call: calls.Call[rpc.TxnResponse]
        call = calls.Call(calls.TXN_METHOD, request, rpc.TxnResponse, lambda response: response, is_read=is_read)
        try:
            return await self._reader.connections.run(call, self._reader.timeout_s)
        except FutureRevision:  # a failed guard causes this error; see `Guards.build_txn`
            return None
        except RequestRejected as error:
            if not _is_about_size(error):
                raise
            raise self._too_large(attempt, f"{request.ByteSize()} bytes; {error.message}") from None

    def _conflict(self, plan: Plan, subject: str) -> PlanConflict:
        message = (
            f"{subject} changed after revision {plan.base_revision}, so the plan was not written; "
            "review the changes and try again"
        )
        return PlanConflict(code=Code.ABORTED, message=message, endpoint=self._reader.endpoint)

    def _too_busy(self) -> PlanConflict:
        message = (
            f"other keys under the prefix, such as keys with a TTL, kept changing for {self._reader.timeout_s:g} s, so "
            "the plan was not written; to check only the keys that are written, pass --in-steps "
            "(in Python, atomic=False)"
        )
        return PlanConflict(code=Code.ABORTED, message=message, endpoint=self._reader.endpoint)

    def _too_large(self, attempt: _Attempt, reason: str) -> PlanTooLarge:
        writes = attempt.writes
        subject = f"'{to_printable(writes[0].key)}'" if len(writes) == 1 else f"{len(writes)} keys"
        if attempt.guards.count == 1:
            remedy = "raise the servers' --max-request-bytes"
        else:
            subject += f", with {attempt.guards.count} checks for concurrent changes,"
            remedy = (
                "pass --in-steps (in Python, atomic=False) to split it into several transactions, "
                "each of which checks only the keys that it writes"
            )
        message = f"the change of {subject} does not fit in one transaction ({reason}); {remedy}"
        return PlanTooLarge(code=Code.INVALID_ARGUMENT, message=message, endpoint=self._reader.endpoint)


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
    for key in keys:
        if prune is not None and not key.startswith(prune):
            raise ValueError(f"the key {key!r} does not begin with {prune!r}, the prefix to prune")

    stored_keys = [reader.namespace + key for key in keys]
    scope = single_key(stored_keys[0]) if prune is None else prefix_range(reader.namespace + prune)

    async def wanted() -> AsyncIterator[KeyValue]:
        for key in keys:
            yield KeyValue(key, values[key], create_revision=0, mod_revision=0, version=0, lease=0)

    async def compare(revision: int) -> Pairs:
        stored = reader.get_each(stored_keys, revision) if prune is None else reader.scan(scope, revision)
        async for item in pair_up(stored, wanted()):
            if item.new and item.old:
                require_permanent(reader, item.old)
            yield item

    overwrites = prune is None and unchanged_since is None
    planner = Planner(reader, compare, scope, overwrites=overwrites)
    return await planner.run(unchanged_since, dry_run=dry_run, atomic=atomic)


def require_permanent(reader: KeyReader, kv: KeyValue) -> None:
    """Raise `KeyHasLease` if a key that the caller wants to set has a lease.

    The planner would skip the key, and its value would be gone when the lease ends. Overwriting the key would take it
    from the process that holds it, and no rollback could give it back.
    """
    if kv.lease:
        message = (
            f"'{to_printable(kv.key)}' has a TTL or a lease, and so cannot be overwritten; "
            "make it permanent with a put, delete it, or leave it out"
        )
        raise KeyHasLease(code=Code.FAILED_PRECONDITION, message=message, endpoint=reader.endpoint)


def _key_and_new_value(item: Difference[bytes]) -> tuple[bytes, bytes]:
    value = item.new.value if item.new else b""
    return item.key, value


def _mod_revision(item: Difference[bytes]) -> int:
    """Return the revision in which the stored key was last written, or 0 if the key does not exist."""
    return item.old.mod_revision if item.old else 0


def _is_about_size(error: RequestRejected) -> bool:
    """Return whether the server refused a request for being too large or too expensive."""
    if isinstance(error, TooExpensive):
        return True
    return any(text in error.message for text in SIZE_MESSAGE_PARTS)  # etcd has no specific code for size errors
