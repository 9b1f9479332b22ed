"""Request checks that do not depend on the stored data.

The API runs the checks before it proposes a request, so an invalid request never enters the log. The checks run again
when the log entry is applied, because the node that proposed the entry may run another release, with different checks.
The order of the checks follows etcd, so a request with several defects gets the same error as in etcd. Every `check_`
function raises a subclass of `RequestRejected`.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any

from kvproto.command_pb2 import Increment, PutBatch
from kvproto.etcd.rpc_pb2 import Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest

from kvstore.state.errors import (
    DuplicateKey,
    InvalidCompare,
    InvalidSortOption,
    KeyNotFound,
    KeyNotProvided,
    LeaseProvided,
    LimitExceeded,
    TooManyOperations,
    UnknownOperation,
    UpgradePending,
    ValueProvided,
)
from kvstore.state.limits.state_limits import TXN_TOTAL_OPERATIONS_MAX, StateLimits
from kvstore.state.operations import EXTENSIONS
from kvstore.state.transactions.intervals import Interval, interval
from kvstore.state.transactions.write_set import WriteSet

_SORT_ORDERS = tuple(RangeRequest.SortOrder.values())
_SORT_TARGETS = tuple(RangeRequest.SortTarget.values())
_COMPARE_RESULTS = tuple(Compare.CompareResult.values())
_COMPARE_TARGETS = tuple(Compare.CompareTarget.values())


def check_range(request: RangeRequest) -> None:
    """Check that the key is set and the sort options are known."""
    if not request.key:
        raise KeyNotProvided
    if request.sort_order not in _SORT_ORDERS or request.sort_target not in _SORT_TARGETS:
        raise InvalidSortOption


def check_put(request: PutRequest) -> None:
    """Check that the key is set and the `ignore_` options do not contradict other fields."""
    if not request.key:
        raise KeyNotProvided
    if request.ignore_value and request.value:
        raise ValueProvided
    if request.ignore_lease and request.lease:
        raise LeaseProvided


def check_delete_range(request: DeleteRangeRequest) -> None:
    """Check that the key is set."""
    if not request.key:
        raise KeyNotProvided


def check_command(command: object) -> tuple[bytes, ...] | None:
    """Check a command other than a transaction.

    Returns:
        The keys whose values the command reads, or None if it reads a range of keys.
    """
    if type(command) is PutRequest:
        check_put(command)
        return (command.key,) if command.prev_kv or command.ignore_value else ()
    if type(command) is DeleteRangeRequest:
        check_delete_range(command)
        if command.prev_kv:
            return None if command.range_end else (command.key,)
    if type(command) is PutBatch and not all(command.keys[:]):
        raise KeyNotProvided
    if type(command) is Increment and not command.key:
        raise KeyNotProvided
    return ()


Operation = tuple[str, Any]
"""An operation of a transaction, as (kind, request).

The kind is the name of the field that is set in the `RequestOp`, such as "request_put". The request is that field's
message, except that a nested transaction is a `ParsedTxn` and an extension is a `ParsedExtension`.
"""


@dataclass(slots=True)
class ParsedTxn:
    """A `TxnRequest` converted to Python lists.

    Lists are faster to traverse, because protobuf builds a new Python object each time a part of a message is accessed.
    """

    compares: list[Compare]
    success: list[Operation]
    failure: list[Operation]
    total: int  # compares and operations, nested ones included


@dataclass(slots=True)
class ParsedExtension:
    """An operation that etcd lacks.

    `plan_txn` fills in `response`, `write_set` and `keys`. `keys` lists the keys that the operation puts.
    """

    request: Any
    response: Any = None
    write_set: WriteSet | None = None
    keys: Sequence[bytes] = ()


def check_txn(request: TxnRequest, limits: StateLimits, *, operations_max: int = 0) -> ParsedTxn:
    """Check a transaction, and return it in parsed form.

    The numbers of operations are checked first, so that the search for duplicate keys takes bounded time.

    Args:
        limits: The limits on operations and nesting.
        operations_max: If not 0, this overrides `limits.txn_operations_max`.
    """
    written: list[bytes | None] = []
    parsed = _check_and_parse(
        request,
        written,
        operations_max or limits.txn_operations_max,
        limits.txn_depth_max,
        TXN_TOTAL_OPERATIONS_MAX,
    )
    # Writes can conflict only if there is a delete (recorded as None) or two puts have the same key.
    if len(written) > 1 and (None in written or len(set(written)) < len(written)):
        _check_writes(parsed.success)
        _check_writes(parsed.failure)
    return parsed


def _check_and_parse(
    request: TxnRequest, written: list[bytes | None], operations_max: int, depth_max: int, remaining: int
) -> ParsedTxn:
    """Check the sizes and the operations of a transaction, and return it in parsed form.

    Args:
        written: Collects the key of each put, and None for each delete.
        remaining: The most compares and operations that the transaction may have in total, including those in its
            nested transactions.

    Raises:
        TooManyOperations: If a list exceeds `operations_max` or the nesting exceeds `depth_max`.
        LimitExceeded: If the total exceeds `remaining`.
        KeyNotProvided: If a key is empty.
        InvalidCompare: If a compare has an unknown target or result.
        KeyNotFound: If an operation is empty, as in etcd.
    """
    compares = request.compare
    success = request.success
    failure = request.failure
    compare_count = len(compares)
    success_count = len(success)
    failure_count = len(failure)

    longest_list = max(compare_count, success_count, failure_count)
    # A put with a TTL is sent as two operations, a lease grant and a put, but should count as only one. So if the
    # compares or a branch exceed the limit, count again without the grants.
    if operations_max < longest_list <= 2 * operations_max:
        longest_list = max(compare_count, _count_without_grants(success), _count_without_grants(failure))
    # etcd has no depth limit and so no error for it. Nesting that is too deep is reported as too many operations.
    if longest_list > operations_max or depth_max == 0:
        raise TooManyOperations
    total = compare_count + success_count + failure_count
    if total > remaining:
        raise LimitExceeded(
            f"it has more than the limit of {TXN_TOTAL_OPERATIONS_MAX} compares and operations, nested ones included",
            "split it into several transactions",
        )

    compare_list = compares[:]  # a list is faster to iterate over than a repeated protobuf field
    for compare in compare_list:
        if not compare.key:
            raise KeyNotProvided
        if compare.result not in _COMPARE_RESULTS or compare.target not in _COMPARE_TARGETS:
            raise InvalidCompare

    parsed: list[Operation] = []
    for operation in success[:] + failure[:]:
        match operation.WhichOneof("request"):
            case "request_put":
                put = operation.request_put
                check_put(put)
                written.append(put.key)
                parsed.append(("request_put", put))
            case "request_range":
                read = operation.request_range
                check_range(read)
                parsed.append(("request_range", read))
            case "request_delete_range":
                delete = operation.request_delete_range
                check_delete_range(delete)
                written.append(None)
                parsed.append(("request_delete_range", delete))
            case "request_txn":
                # As in etcd, a nested transaction has a lower limit on its operations than its parent. The limit is
                # reduced by the length of the parent's longest list (the compares, the success branch or the failure
                # branch).
                nested = _check_and_parse(
                    operation.request_txn, written, operations_max - longest_list, depth_max - 1, remaining - total
                )
                total += nested.total
                parsed.append(("request_txn", nested))
            case None:
                # An operation that has content but no known field comes from a newer client. An operation that is
                # really empty gets `KeyNotFound`, as in etcd.
                raise UnknownOperation if operation.ByteSize() else KeyNotFound
            case kind:
                extension = getattr(operation, kind)
                EXTENSIONS[kind].check(extension)
                parsed.append((kind, ParsedExtension(extension)))
    return ParsedTxn(compare_list, parsed[:success_count], parsed[success_count:], total)


def _count_without_grants(branch: Iterable[RequestOp]) -> int:
    return sum(1 for operation in branch if not operation.HasField("request_lease_grant"))


def check_cluster_version(parsed: ParsedTxn, version: int) -> None:
    """Raise `UpgradePending` if either branch needs a cluster version above `version`. Only the API checks this."""
    for kind, operation in parsed.success + parsed.failure:
        if kind == "request_txn":
            check_cluster_version(operation, version)
        elif kind in EXTENSIONS:
            required = EXTENSIONS[kind].required_version(operation.request)
            if required > version:
                raise UpgradePending(kind.removeprefix("request_"), required=required, current=version)


def check_planned_writes(operations: list[Operation], keys: list[bytes]) -> None:
    """Raise `DuplicateKey` if a put or delete among `operations` writes one of the `keys` that extensions write."""
    # `_check_overlaps` raises `DuplicateKey` if one operation puts a key that another operation deletes, and it
    # identifies operations by number. To reuse it, present all ordinary puts and deletes as deletes by operation 0, and
    # the extensions' keys as puts by operation 1.
    written = [
        (interval(request.key, getattr(request, "range_end", b"")), 0)
        for kind, request in operations
        if kind in ("request_put", "request_delete_range")
    ]
    _check_overlaps(dict.fromkeys(keys, 1), written)


def _check_writes(branch: Iterable[Operation]) -> tuple[list[bytes], list[Interval]]:
    """Reject a branch that could write a key twice.

    The two branches of a nested transaction do not conflict with each other, since only one of them runs. Deletes may
    overlap each other. One case is rejected here that etcd fails to detect: a nested transaction puts a key, and a
    later nested transaction deletes that key.

    Returns:
        The keys that the branch puts and the intervals that it deletes, including those of nested transactions.

    Raises:
        DuplicateKey: If the branch could write a key twice.
    """
    # Each key and interval is paired with the position in `branch` of the operation that writes it.
    puts: dict[bytes, int] = {}
    deletes: list[tuple[Interval, int]] = []
    for position, operation in enumerate(branch):
        operation_puts, operation_deletes = _writes_of(operation)
        for key in operation_puts:
            if puts.setdefault(key, position) != position:
                raise DuplicateKey
        deletes += ((span, position) for span in operation_deletes)
    if puts and deletes:
        _check_overlaps(puts, deletes)
    return list(puts), [span for span, _ in deletes]


def _check_overlaps(puts: dict[bytes, int], deletes: list[tuple[Interval, int]]) -> None:
    """Check a branch's puts against its deletes, in one pass over the sorted keys.

    Each key in `puts` and each interval in `deletes` comes with the position of its operation in the branch. Nested
    transactions can hold tens of thousands of operations, so comparing all pairs would stall a replica.

    Raises:
        DuplicateKey: If one operation puts a key that another deletes.
    """
    later_deletes = sorted(deletes, key=lambda delete: delete[0].start, reverse=True)
    # The loop goes through the keys of the puts in order, and tracks the deletes that start at or before the current
    # key. `furthest_end` is the highest end of those deletes, so the key is deleted if it is below `furthest_end`.
    # `furthest_position` identifies the operation that has the delete with that end.
    #
    # A nested transaction counts as one operation, and its own puts and deletes must not be reported as a conflict
    # here. If the put belongs to the operation at `furthest_position`, it is therefore checked against `runner_up_end`,
    # the highest end among the deletes of all other operations.
    furthest_end = _end_sort_key(b"")
    furthest_position = -1
    runner_up_end = furthest_end
    for key in sorted(puts):
        while later_deletes and later_deletes[-1][0].start <= key:
            span, position = later_deletes.pop()
            end = _end_sort_key(span.end)
            if end > furthest_end:
                if position != furthest_position:
                    runner_up_end = furthest_end
                furthest_end = end
                furthest_position = position
            elif position != furthest_position and end > runner_up_end:
                runner_up_end = end

        deleted_until = runner_up_end if furthest_position == puts[key] else furthest_end
        if deleted_until > _end_sort_key(key):
            raise DuplicateKey


def _end_sort_key(end: bytes | None) -> tuple[bool, bytes]:
    """Return a sort key for interval ends, in which an unbounded end comes last."""
    return (end is None, end or b"")


def _writes_of(operation: Operation) -> tuple[list[bytes], list[Interval]]:
    """Return the keys that an operation may put and the intervals that it may delete.

    If the operation is a nested transaction, also check each of its branches with `_check_writes`.
    """
    kind, request = operation
    match kind:
        case "request_put":
            return [request.key], []
        case "request_delete_range":
            return [], [interval(request.key, request.range_end)]
        case "request_txn":
            success_puts, success_deletes = _check_writes(request.success)
            failure_puts, failure_deletes = _check_writes(request.failure)
            return success_puts + failure_puts, success_deletes + failure_deletes
        case _:
            return [], []
