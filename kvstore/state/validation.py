"""Half-open intervals of keys, and how a request's ``key`` and ``range_end`` name one.

etcd's cases: no ``range_end``: the one key. ``range_end`` = ``\\0``: every key ≥ ``key``, so all keys if both are
``\\0``. Otherwise [``key``, ``range_end``), which is empty, not wrong, where ``range_end`` ≤ ``key``.

The bounds that the state machine enforces (L13).

They decide what a command does, so every replica must have the same ones: a state remembers those under which it was
made, and refuses to be opened under others (``schema``).

Checks of a request that need no state.

The API runs them before it proposes, so that nonsense costs no slot; ``apply`` runs them again, because what was
decided may come from another version's API. They follow etcd's order, so that a request with two faults gets
etcd's answer.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from math import inf
from typing import Final, NamedTuple

from google.protobuf.message import Message
from kvproto.etcd.rpc_pb2 import Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest

from kvstore.state.errors import (
    DuplicateKey,
    InvalidCompare,
    InvalidSortOption,
    KeyNotFound,
    KeyNotProvided,
    LeaseProvided,
    LimitExceeded,
    RequestTooLarge,
    TooManyOperations,
    ValueProvided,
)

__all__ = [
    "BUFFER_BYTES_MAX",
    "CACHED_BYTES_MAX",
    "ITEM_BYTES",
    "LIMITS_VERSION",
    "RANGE_BYTES_MAX",
    "READ_BYTES_MAX",
    "READ_KEYS_MAX",
    "REQUEST_BYTES_MAX",
    "RESPONSE_BYTES_MAX",
    "SMALL_BYTES",
    "TXN_TOTAL_MAX",
    "Interval",
    "Limits",
    "check_delete_range",
    "check_put",
    "check_range",
    "check_size",
    "check_txn",
    "interval",
    "is_plain_put",
]


class Interval(NamedTuple):
    """The keys k with ``start`` ≤ k, and k < ``end`` unless that is None."""

    start: bytes
    end: bytes | None

    def __contains__(self, key: object) -> bool:
        assert isinstance(key, bytes), f"keys are bytes: {key!r}"
        return self.start <= key and (self.end is None or key < self.end)


def interval(key: bytes, range_end: bytes) -> Interval:
    """The interval that a request means."""
    if not range_end:
        return Interval(key, key + b"\0")  # no key lies between k and k\0
    return Interval(key, None if range_end == b"\0" else range_end)


LIMITS_VERSION: Final = 1
"""Names the limits below and the way `budget` counts. The leader records it in every batch that it proposes."""

READ_KEYS_MAX: Final = 100_000
"""Keys that one command may read. A key that is only counted or skipped costs a fraction."""

READ_BYTES_MAX: Final = 64 << 20
"""Bytes of keys and values that one command may read, whether or not it returns them."""

RESPONSE_BYTES_MAX: Final = 16 << 20
"""Logical size of one command's response: its keys and values, plus `ITEM_BYTES` per pair and per operation."""

ITEM_BYTES: Final = 32

TXN_TOTAL_MAX: Final = 40_000
"""Compares and operations in one transaction, counting all branches and nested transactions."""

SMALL_BYTES: Final = 64 << 10
"""Reads and responses up to this size are exempt from the limits that commands share."""

CACHED_BYTES_MAX: Final = 256 << 20
"""Logical size of the responses cached by all sessions, beyond which a large response evicts the oldest ones."""

BUFFER_BYTES_MAX: Final = 8 << 20
"""Size at which a buffer that grows during a slot is flushed to SQLite."""

RANGE_BYTES_MAX: Final = 256 << 20
"""Logical size of the response to a Range outside a transaction. Such reads are local and never enter the log."""


@dataclass(frozen=True, slots=True)
class Limits:
    """Part of the replicated behaviour: never a per-node setting."""

    txn_operations_max: int = 128
    """Per branch; nested transactions share what their parent leaves over, as in etcd."""

    txn_depth_max: int = 16
    """Protobuf refuses to parse beyond 100 levels. A request that parses at the API, but no longer inside a
    CommandBatch, would stop every replica for ever: so nesting ends far below."""

    sessions_max: int = 10_000
    """At it, opening a session drops the one that was unused for the longest time."""

    responses_per_session_max: int = 4096
    """A client may have this many requests in flight in one session."""

    response_bytes_per_session_max: int = 4 * 1024 * 1024
    """Keys and values in the kept answers; the answer to the highest sequence is kept whatever its size."""

    def __post_init__(self) -> None:
        assert self.txn_operations_max >= 1, f"at least one operation per branch: {self.txn_operations_max}"
        assert 1 <= self.txn_depth_max <= 24, f"four protobuf levels per transaction, 100 in all: {self.txn_depth_max}"
        assert self.sessions_max >= 1, f"at least one session: {self.sessions_max}"
        assert self.responses_per_session_max >= 1, f"at least one answer: {self.responses_per_session_max}"
        assert self.response_bytes_per_session_max >= 0, f"not negative: {self.response_bytes_per_session_max}"


REQUEST_BYTES_MAX = 3 * 512 * 1024

_SORT_ORDERS = tuple(RangeRequest.SortOrder.values())
_SORT_TARGETS = tuple(RangeRequest.SortTarget.values())
_COMPARE_RESULTS = tuple(Compare.CompareResult.values())
_COMPARE_TARGETS = tuple(Compare.CompareTarget.values())


def check_size(request: Message) -> None:
    """For the API alone: what is decided is applied whatever its size."""
    if request.ByteSize() > REQUEST_BYTES_MAX:
        raise RequestTooLarge


def check_range(request: RangeRequest) -> None:
    if not request.key:
        raise KeyNotProvided
    if request.sort_order not in _SORT_ORDERS or request.sort_target not in _SORT_TARGETS:
        raise InvalidSortOption


def check_put(request: PutRequest) -> None:
    if not request.key:
        raise KeyNotProvided
    if request.ignore_value and request.value:
        raise ValueProvided
    if request.ignore_lease and request.lease:
        raise LeaseProvided


def is_plain_put(request: PutRequest) -> bool:
    """Whether it asks for nothing but to be done: only such puts can be one run."""
    return bool(request.key) and not (request.lease or request.prev_kv or request.ignore_value or request.ignore_lease)


def check_delete_range(request: DeleteRangeRequest) -> None:
    if not request.key:
        raise KeyNotProvided


def check_txn(request: TxnRequest, limits: Limits, *, limit_total: bool = True) -> None:
    """Shapes and counts first, all the way down; then keys written twice, which is then cheap to find."""
    _check_shape(request, limits.txn_operations_max, limits.txn_depth_max, TXN_TOTAL_MAX if limit_total else inf)
    _check_writes(request.success)
    _check_writes(request.failure)


def _check_shape(request: TxnRequest, operations_max: int, depth_max: int, remaining: float) -> float:
    """Return what is left of `room`, the number of compares and operations that the request may still hold."""
    lengths = len(request.compare), len(request.success), len(request.failure)
    operations = max(lengths)
    # depth_max has no counterpart in etcd, so no text of its own.
    if operations > operations_max or depth_max == 0:
        raise TooManyOperations
    remaining -= sum(lengths)
    if remaining < 0:
        raise LimitExceeded(
            f"it has more than the limit of {TXN_TOTAL_MAX} compares and operations, nested ones included",
            "split it into several transactions",
        )
    for compare in request.compare:
        if not compare.key:
            raise KeyNotProvided
        if compare.result not in _COMPARE_RESULTS or compare.target not in _COMPARE_TARGETS:
            raise InvalidCompare
    for branch in (request.success, request.failure):
        for operation in branch:
            remaining = _check_operation(operation, operations_max - operations, depth_max - 1, remaining)
    return remaining


def _check_operation(operation: RequestOp, operations_max: int, depth_max: int, remaining: float) -> float:
    match operation.WhichOneof("request"):
        case "request_range":
            check_range(operation.request_range)
        case "request_put":
            check_put(operation.request_put)
        case "request_delete_range":
            check_delete_range(operation.request_delete_range)
        case "request_txn":
            return _check_shape(operation.request_txn, operations_max, depth_max, remaining)
        case _:
            raise KeyNotFound  # etcd's answer to an operation without a request
    return remaining


def _check_writes(branch: Iterable[RequestOp]) -> tuple[list[bytes], list[Interval]]:
    """Refuses a branch that could write a key twice; returns its puts and deletes, nested ones included.

    One step of a branch may clash with any other step; within a nested transaction success and failure may not, since
    only one of them runs. Overlapping deletes are fine. etcd misses one case: a put in a nested transaction that a
    later nested sibling deletes. Here that is a duplicate as well, as in the other order.
    """
    puts: dict[bytes, int] = {}
    deletes: list[tuple[Interval, int]] = []
    for step, operation in enumerate(branch):
        step_puts, step_deletes = _writes_of(operation)
        for key in step_puts:
            if puts.setdefault(key, step) != step:
                raise DuplicateKey
        deletes += ((span, step) for span in step_deletes)
    if puts and deletes:
        _check_overlaps(puts, deletes)
    return list(puts), [span for span, _ in deletes]


def _check_overlaps(puts: dict[bytes, int], deletes: list[tuple[Interval, int]]) -> None:
    """Refuses a put that a delete of another step covers, in one sweep over the sorted keys.

    A small request can hold some 100,000 operations in nested transactions: comparing all pairs would stall a replica.
    """
    waiting = sorted(deletes, key=lambda delete: delete[0].start, reverse=True)
    # Of the deletes that start at or before the key: the one that reaches furthest, and the furthest of another step.
    furthest = runner_up = (_reach(b""), -1)
    for key in sorted(puts):
        while waiting and waiting[-1][0].start <= key:
            span, step = waiting.pop()
            candidate = (_reach(span.end), step)
            if candidate[0] > furthest[0]:
                furthest, runner_up = candidate, (furthest if furthest[1] != step else runner_up)
            elif step != furthest[1] and candidate[0] > runner_up[0]:
                runner_up = candidate
        reach = runner_up[0] if furthest[1] == puts[key] else furthest[0]
        if reach > _reach(key):
            raise DuplicateKey


def _reach(end: bytes | None) -> tuple[bool, bytes]:
    """Orders the ends of intervals: no end is beyond every key."""
    return (end is None, end or b"")


def _writes_of(operation: RequestOp) -> tuple[list[bytes], list[Interval]]:
    match operation.WhichOneof("request"):
        case "request_put":
            return [operation.request_put.key], []
        case "request_delete_range":
            delete = operation.request_delete_range
            return [], [interval(delete.key, delete.range_end)]
        case "request_txn":
            success_puts, success_deletes = _check_writes(operation.request_txn.success)
            failure_puts, failure_deletes = _check_writes(operation.request_txn.failure)
            return success_puts + failure_puts, success_deletes + failure_deletes
        case _:
            return [], []
