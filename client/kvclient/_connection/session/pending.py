"""A call on the session stream: its state, its encoding in a batch, and the errors that it can end with.

The session stream is kvstore's streaming RPC for batched calls. The client creates a `PendingCall` for each request,
and `SessionEngine` tracks it until it is answered. A write is *in doubt* if an earlier attempt may have been applied.

*Plain* puts and gets, which have one key and no options, are the hot path. They are stored as bytes and encoded in flat
lists, without a protobuf message per call. Every other request carries a `Call`: its protobuf message and the parser
for its response.
"""

import enum
import math
from collections.abc import Callable
from dataclasses import replace
from typing import Any, Final

from kvproto.command_pb2 import Entry, Increment
from kvproto.etcd.rpc_pb2 import DeleteRangeRequest, LeaseRevokeRequest, PutRequest, RangeRequest, TxnRequest
from kvproto.session_pb2 import ClientBatch, Read, ReadResponse, WriteResponse

from kvclient import errors
from kvclient._connection import calls
from kvclient._connection.calls import Call, parse_get, parse_put
from kvclient._connection.retry import Cause, Failure, to_error
from kvclient.errors import Code, KvError

OVERHEAD_BYTES: Final = 64  # upper bound on the encoding overhead per request
# Larger requests use unary RPCs instead of being pipelined on the stream. 1.5 MiB is the server's default limit.
STREAM_REQUEST_BYTES_MAX: Final = 3 * 512 * 1024 - OVERHEAD_BYTES
PUT_BATCH_MAX: Final = 512  # The most puts that the server accepts in one put batch, a command that holds several puts.


class Kind(enum.Enum):
    """The type of request, which determines its encoding."""

    PUT = "put"  # a plain put
    GET = "get"  # a plain get
    WRITE = "write"  # any other request that may write
    READ = "read"  # any read other than a plain get


# For each type of request, the name of the protobuf oneof field that holds it. The response's field has the same name.
_FIELDS: Final = {
    PutRequest: "put",
    RangeRequest: "range",
    DeleteRangeRequest: "delete_range",
    TxnRequest: "txn",
    Increment: "increment",
    LeaseRevokeRequest: "lease_revoke",
}
_PLAIN_FIELDS: Final = {Kind.PUT: "put", Kind.GET: "range"}


class State(enum.Enum):
    """The lifecycle state of a call."""

    QUEUED = "queued"  # an unsent read, or a write without a sequence number
    SENT = "sent"  # in flight on the current stream
    RETRY = "retry"  # a write that has a sequence number and must be resent
    DONE = "done"  # succeeded, failed or abandoned


class PendingCall:
    """A call that is queued for the session stream or awaits its response.

    Attributes:
        unary_call: The request, or None for a plain put or get, which has only a `key` and `value`.
        deadline: When the call times out, on the clock of its event loop. Must be set before submission.
        future: Receives the outcome through `set_result` or `set_exception`. Must be set before submission.
        sequence: Identifies the call to the server. Reads and writes are numbered separately. 0 until first sent.
        in_doubt: Whether an earlier attempt may have been applied.
        failure: The latest retryable rejection.
    """

    __slots__ = (
        "deadline",
        "failure",
        "future",
        "in_doubt",
        "is_read",
        "key",
        "kind",
        "parse",
        "sequence",
        "size_bytes",
        "state",
        "unary_call",
        "value",
    )

    def __init__(
        self,
        kind: Kind,
        key: bytes,
        value: bytes,
        unary_call: Call[Any] | None,
        parse: Callable[[Any], Any],
        *,
        size_bytes: int,
    ) -> None:
        self.kind = kind
        self.is_read = kind is Kind.GET or kind is Kind.READ
        self.key = key
        self.value = value
        self.unary_call = unary_call
        self.parse = parse
        self.size_bytes = size_bytes + OVERHEAD_BYTES
        self.deadline = math.inf
        self.future: Any = None
        self.sequence = 0
        self.state = State.QUEUED
        self.in_doubt = False
        self.failure: Failure | None = None

    @classmethod
    def put(cls, key: bytes, value: bytes) -> "PendingCall":
        """Create a put without a lease."""
        return cls(Kind.PUT, key, value, None, parse_put, size_bytes=len(key) + len(value))

    @classmethod
    def get(cls, key: bytes) -> "PendingCall":
        """Create a linearizable read of one key at the latest revision."""
        return cls(Kind.GET, key, b"", None, parse_get, size_bytes=len(key))

    @classmethod
    def from_call(cls, call: Call[Any]) -> "PendingCall":
        """Wrap a `Call`. Its request must have one of the types in `_FIELDS`."""
        kind = Kind.READ if call.is_read else Kind.WRITE
        return cls(kind, b"", b"", call, call.parse, size_bytes=call.request.ByteSize())

    def to_unary(self) -> Call[Any]:
        """Return the equivalent unary call."""
        if self.unary_call is not None:
            return self.unary_call
        if self.kind is Kind.GET:
            return calls.get(self.key)
        return calls.put(self.key, self.value)


def _copy_request(call: PendingCall, target: Entry | Read) -> None:
    """Copy the call's request into the matching oneof field of `target`."""
    request = call.to_unary().request
    field_name = _FIELDS[type(request)]
    getattr(target, field_name).CopyFrom(request)


def parse_response(call: PendingCall, response: WriteResponse | ReadResponse, field_name: str | None) -> Any:
    """Parse a response whose oneof field is `field_name`, raising ValueError if it does not match the request."""
    expected = _PLAIN_FIELDS[call.kind] if call.unary_call is None else _FIELDS[type(call.unary_call.request)]
    if field_name != expected:
        raise ValueError(f"expected a {expected} response, got {field_name}")
    return call.parse(getattr(response, expected))


class BatchBuilder:
    """Builds a `ClientBatch` from calls added in order. `message` is complete after `finish`."""

    def __init__(self, session: int) -> None:
        self.message = ClientBatch()
        self._session = session
        # The buffered puts have the sequence numbers [start, end).
        self._put_start = 0
        self._put_end = 0
        self._put_keys: list[bytes] = []
        self._put_values: list[bytes] = []
        self._get_sequences: list[int] = []
        self._get_keys: list[bytes] = []

    def add_put(self, call: PendingCall) -> None:
        """Add a plain put. Puts with consecutive sequence numbers share one entry."""
        sequence = call.sequence
        if sequence != self._put_end or sequence - self._put_start >= PUT_BATCH_MAX:
            self._flush_puts()
            self._put_start = sequence
        self._put_keys.append(call.key)
        self._put_values.append(call.value)
        self._put_end = sequence + 1

    def add_write(self, call: PendingCall) -> None:
        """Add a write other than a plain put."""
        self._flush_puts()
        entry = self.message.entries.add()
        entry.session = self._session
        entry.sequence = call.sequence
        _copy_request(call, entry)

    def add_get(self, call: PendingCall) -> None:
        """Add a linearizable single-key get."""
        self._get_sequences.append(call.sequence)
        self._get_keys.append(call.key)

    def add_read(self, call: PendingCall) -> None:
        """Add a read other than a plain get."""
        read = self.message.reads.add()
        read.read_id = call.sequence
        _copy_request(call, read)

    def finish(self) -> None:
        """Flush the buffered puts and gets into `message`."""
        self._flush_puts()
        if self._get_sequences:
            gets = self.message.gets
            gets.read_ids.extend(self._get_sequences)
            gets.keys.extend(self._get_keys)

    def _flush_puts(self) -> None:
        """Move the buffered puts into one entry of `message`."""
        if not self._put_keys:
            return
        entry = self.message.entries.add()
        entry.session = self._session
        entry.sequence = self._put_start
        puts = entry.put_batch
        puts.keys.extend(self._put_keys)
        puts.values.extend(self._put_values)
        self._put_keys.clear()
        self._put_values.clear()
        self._put_end = 0


def call_error(failure: Failure, *, maybe_applied: bool, is_read: bool) -> KvError:
    """Map a failure to an exception whose type shows whether a write may have been applied."""
    if maybe_applied:
        return failure.as_error(errors.UnknownOutcome)
    mapped_error = to_error(failure)
    if is_read or isinstance(mapped_error, errors.Unavailable | errors.RequestRejected | errors.ClientClosed):
        return mapped_error
    return failure.as_error(errors.Unavailable)


def may_be_applied(call: PendingCall) -> bool:
    """Return whether `call` is a write that is in flight or in doubt."""
    return not call.is_read and (call.in_doubt or call.state is State.SENT)


def timeout_error(call: PendingCall, *, stream_failure: Failure | None, endpoint: str) -> KvError:
    """Return the error for a call past its deadline. `stream_failure` is set if no stream is open."""
    timeout = Failure(Code.DEADLINE_EXCEEDED, "timed out waiting for a response", endpoint)
    if call.state is State.SENT or may_be_applied(call):
        if stream_failure is not None:
            timeout = replace(timeout, message=f"{timeout.message}, and cannot reconnect: {stream_failure.message}")
        return call_error(timeout, maybe_applied=not call.is_read, is_read=call.is_read)
    default_failure = timeout
    if not call.is_read:
        default_failure = Failure(Code.UNAVAILABLE, "timed out before sending", endpoint, cause=Cause.CONNECT_TIMEOUT)
    return call_error(call.failure or stream_failure or default_failure, maybe_applied=False, is_read=call.is_read)


def abort_error(call: PendingCall, failure: Failure, override: KvError | None) -> KvError:
    """Return the error for a call that is aborted because of `failure`, for example when the client closes.

    A write that may have been applied gets `UnknownOutcome`. Any other call gets `override`, if that is not None.
    """
    in_doubt = may_be_applied(call)
    if override is not None and not in_doubt:
        return override
    return call_error(failure, maybe_applied=in_doubt, is_read=call.is_read)


def session_expired_error(message: str, endpoint: str) -> KvError:
    """Return the error for an in-doubt write that cannot be resent safely, because its session has expired."""
    return errors.RetrySessionExpired(code=Code.NOT_FOUND, message=message, endpoint=endpoint)


def too_large_error(call: PendingCall, *, endpoint: str, bytes_max: int) -> KvError:
    """Return the error for a call that is larger than the server's whole window (its limit on bytes in flight)."""
    message = f"request of {call.size_bytes} bytes exceeds the server's window of {bytes_max} bytes"
    if may_be_applied(call):  # a previous server may have accepted it
        return errors.UnknownOutcome(code=Code.RESOURCE_EXHAUSTED, message=message, endpoint=endpoint)
    return errors.ResourceExhausted(code=Code.RESOURCE_EXHAUSTED, message=message, endpoint=endpoint)
