"""Puts, deletes and transactions, with the semantics of etcd's KV service.

As in etcd, a transaction is fully checked before it writes. First its compares, nested ones included, are evaluated
against the state before the transaction. Then the operations of the chosen branches are checked. A rejection therefore
needs no rollback. Ranges see the transaction's earlier writes, and all writes share one revision.

A key's *head* is its newest row, with version 0 if the key is deleted. Functions that return `Work` yield their cost
in work units, so that the caller can pause them (see `kvstore.state.work`).
"""

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from operator import eq, gt, lt, ne
from typing import Any

from kvproto.etcd.rpc_pb2 import (
    Compare,
    DeleteRangeRequest,
    DeleteRangeResponse,
    KeyValue,
    PutRequest,
    PutResponse,
    RangeRequest,
    RangeResponse,
    RequestOp,
    ResponseOp,
    TxnRequest,
    TxnResponse,
)

from kvstore.state.budget import Budget
from kvstore.state.errors import Compacted, KeyNotFound, LeaseNotFound
from kvstore.state.ranges import RangeScan
from kvstore.state.revisions import Head, Revisions
from kvstore.state.validation import ITEM_BYTES, interval
from kvstore.state.work import BYTES_PER_UNIT, Work

_CHEAP_READS_MAX = 10  # this many values of the largest size fit into a response

_OPERATORS: dict[int, Callable[[Any, Any], Any]] = {
    Compare.EQUAL: eq,
    Compare.GREATER: gt,
    Compare.LESS: lt,
    Compare.NOT_EQUAL: ne,
}
_OPERAND_FIELDS: dict[int, str] = {
    Compare.VERSION: "version",
    Compare.CREATE: "create_revision",
    Compare.MOD: "mod_revision",
    Compare.VALUE: "value",
    Compare.LEASE: "lease",
}


def txn_is_readonly(request: TxnRequest) -> bool:
    """Return whether no branch contains a write, in which case the transaction can bypass the log."""
    return all(_operation_is_readonly(op) for branch in (request.success, request.failure) for op in branch)


def _operation_is_readonly(operation: RequestOp) -> bool:
    match operation.WhichOneof("request"):
        case "request_range":
            return True
        case "request_txn":
            return txn_is_readonly(operation.request_txn)
        case _:
            return False


def txn_may_be_expensive(request: TxnRequest) -> bool:
    """Return whether the transaction has a range of keys, a nested transaction, or more than a few reads."""
    reads = 0
    for compare in request.compare:
        if compare.range_end:
            return True
        reads += 1
    for operation in (*request.success, *request.failure):
        match operation.WhichOneof("request"):
            case "request_put":
                put = operation.request_put
                reads += put.prev_kv or put.ignore_value
            case "request_range" if not operation.request_range.range_end:
                reads += 1
            case "request_delete_range" if not operation.request_delete_range.range_end:
                reads += operation.request_delete_range.prev_kv
            case _:
                return True
    return reads > _CHEAP_READS_MAX


def execute_txn(
    revisions: Revisions, request: TxnRequest, budget: Budget, *, at: int | None = None
) -> Work[TxnResponse]:
    """Run a validated transaction.

    Args:
        revisions: The key space.
        request: The transaction.
        budget: Limits what the transaction reads and returns.
        at: For a read-only transaction outside the log, the pinned revision that all its reads see.

    Raises:
        KeyNotFound: If a put reuses the value or lease of an absent key.
        LeaseNotFound: If a put refers to an unknown lease.
        Compacted: If a range reads a compacted revision.
        FutureRevision: If a range reads a revision that does not exist yet.
        LimitExceeded: If the transaction exceeds `budget`.
    """
    plan = yield from measure_txn(revisions, request, budget, at)
    response = TxnResponse()
    yield from _execute(revisions, plan, response, budget, at)
    if at is not None:
        budget.check_pinned_response()
    response.header.revision = at or revisions.visible_revision
    return response


def measure_txn(revisions: Revisions, request: TxnRequest, budget: Budget, at: int | None) -> Work["_Plan"]:
    """Choose the branches and raise any rejection, without writing. The arguments are those of `execute_txn`."""
    plan = yield from _plan(revisions, request, budget, at)
    operations = list(_operations(plan))
    # etcd checks all puts before any range, which determines the error if both are invalid.
    for operation in operations:
        if operation.HasField("request_put"):
            check_put_key(revisions, operation.request_put)
            check_put_lease(revisions, operation.request_put)
            yield 1
    for operation in operations:
        if operation.HasField("request_range"):
            _check_revision(revisions, operation.request_range.revision)
    yield from budget.charge_operations(operations)
    return plan


def check_put_lease(revisions: Revisions, request: PutRequest) -> None:
    """Raise `LeaseNotFound` if the put refers to an unknown lease.

    etcd checks this before `check_put_key` for a single put, but after it within a transaction.
    """
    if request.lease and revisions.leases.get(request.lease) is None:
        raise LeaseNotFound


def check_put_key(revisions: Revisions, request: PutRequest) -> None:
    """Raise `KeyNotFound` if the put reuses the value or lease of an absent key."""
    if (request.ignore_value or request.ignore_lease) and revisions.live_head(request.key) is None:
        raise KeyNotFound


def execute_put(revisions: Revisions, request: PutRequest, response: PutResponse, budget: Budget) -> int:
    """Apply a put that passed both checks, and return its cost in work units."""
    key = request.key
    head = revisions.head(key)
    value, lease = request.value, request.lease
    size = len(key)
    if head is not None and head.version:
        if request.prev_kv and budget.response_bytes_left >= 0:
            response.prev_kv.CopyFrom(_prev_kv(revisions, key, head, budget))
            size += len(response.prev_kv.value)
        if request.ignore_value:
            value = revisions.value(head.row)
        if request.ignore_lease:
            lease = head.lease
    revisions.put(key, value, lease, head)
    response.header.revision = revisions.visible_revision
    return 1 + (size + len(value)) // BYTES_PER_UNIT


def execute_delete_range(
    revisions: Revisions, request: DeleteRangeRequest, response: DeleteRangeResponse, budget: Budget
) -> Work[None]:
    """Delete the keys of a validated request as part of the write transaction in progress."""
    deleted, with_previous = 0, request.prev_kv
    for key, head, cost in _heads(revisions, request.key, request.range_end):
        if head.version:
            if with_previous and budget.response_bytes_left >= 0:
                previous = _prev_kv(revisions, key, head, budget)
                response.prev_kvs.append(previous)
                yield len(previous.value) // BYTES_PER_UNIT
            revisions.delete(key, head)
            deleted += 1
        yield cost
    response.deleted = deleted
    response.header.revision = revisions.visible_revision


def _prev_kv(revisions: Revisions, key: bytes, head: Head, budget: Budget) -> KeyValue:
    previous = revisions.key_value(key, head)
    budget.add_to_response(len(key) + len(previous.value) + ITEM_BYTES)
    return previous


def _execute_range(
    revisions: Revisions, request: RangeRequest, response: RangeResponse, budget: Budget, at: int | None
) -> Work[None]:
    """Read a range, or stop early once the command's response is certain to be dropped."""
    scan = RangeScan(revisions, request, at=at, limited=False)
    while scan.response_bytes <= budget.response_bytes_left and not scan.step():
        yield scan.cost
    yield scan.cost
    budget.add_to_response(scan.response_bytes)
    response.CopyFrom(scan.response)


def _heads(revisions: Revisions, key: bytes, range_end: bytes) -> Iterable[tuple[bytes, Head, int]]:
    if range_end:
        return revisions.heads(interval(key, range_end))
    head = revisions.head(key)
    return () if head is None else ((key, head, 1),)


@dataclass(frozen=True, slots=True)
class _Plan:
    """Which branch a transaction takes, and which branches its nested transactions take, in order."""

    succeeded: bool
    operations: tuple[RequestOp, ...]
    nested: tuple["_Plan", ...]


def _plan(revisions: Revisions, request: TxnRequest, budget: Budget, at: int | None) -> Work[_Plan]:
    yield from budget.charge_compares(request)
    succeeded = True
    for compare in request.compare:
        succeeded = succeeded and (yield from _evaluate(revisions, compare, at))
    operations = tuple(request.success if succeeded else request.failure)
    yield len(request.compare) + len(operations)
    nested = []
    for operation in operations:
        if operation.HasField("request_txn"):
            nested.append((yield from _plan(revisions, operation.request_txn, budget, at)))  # noqa: PERF401 - it yields
    return _Plan(succeeded, operations, tuple(nested))


def _operations(plan: _Plan) -> Iterator[RequestOp]:
    """Yield the operations that will run, in order. A nested transaction is followed by its own operations."""
    nested = iter(plan.nested)
    for operation in plan.operations:
        yield operation
        if plan.nested and operation.HasField("request_txn"):
            yield from _operations(next(nested))


def _check_revision(revisions: Revisions, revision: int) -> None:
    """Match etcd, where a transaction treats revisions below -1 as compacted, and -1 too after any compaction."""
    if revision < -1 or (revision == -1 and revisions.compacted_revision):
        raise Compacted(required=revision, first_revision=revisions.compacted_revision)
    revisions.check_readable(revision, current=revisions.revision)


def _execute(revisions: Revisions, plan: _Plan, response: TxnResponse, budget: Budget, at: int | None) -> Work[None]:
    response.header.SetInParent()  # a nested transaction's header stays empty, as in etcd
    response.succeeded = plan.succeeded
    nested = iter(plan.nested)
    for operation in plan.operations:
        result: ResponseOp = response.responses.add()
        yield 1
        match operation.WhichOneof("request"):
            case "request_range":
                yield from _execute_range(revisions, operation.request_range, result.response_range, budget, at)
            case "request_put":
                yield execute_put(revisions, operation.request_put, result.response_put, budget)
            case "request_delete_range":
                yield from execute_delete_range(
                    revisions, operation.request_delete_range, result.response_delete_range, budget
                )
            case "request_txn":
                yield from _execute(revisions, next(nested), result.response_txn, budget, at)
            case other:
                raise AssertionError(f"unknown operation {other} passed validation")


def _evaluate(revisions: Revisions, compare: Compare, at: int | None) -> Work[bool]:
    """Return whether the compare holds for every key in its range.

    If there is no such key, a value compare fails and all other targets count as zero.
    """
    holds = _OPERATORS[compare.result]
    expected = getattr(compare, _OPERAND_FIELDS[compare.target])  # zero or empty if another field is set, as in etcd
    found = False
    rows_end = revisions.rows_end_at(at or revisions.revision)
    for _, newest, cost in _heads(revisions, compare.key, compare.range_end):
        yield cost
        head = revisions.head_before(newest, rows_end)
        if head is None or not head.version:
            continue
        found = True
        actual = _target_value(revisions, compare, head)
        if isinstance(actual, bytes):
            yield len(actual) // BYTES_PER_UNIT
        if not holds(actual, expected):
            return False
    return found or (compare.target != Compare.VALUE and bool(holds(0, expected)))


def _target_value(revisions: Revisions, compare: Compare, head: Head) -> int | bytes:
    match compare.target:
        case Compare.VERSION:
            return head.version
        case Compare.CREATE:
            return head.create_revision
        case Compare.MOD:
            return head.revision
        case Compare.VALUE:
            return revisions.value(head.row)
        case Compare.LEASE:
            return head.lease
        case other:
            raise AssertionError(f"unknown compare target {other} passed validation")
