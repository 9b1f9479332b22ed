"""One call on its way through a session, and what the messages of the stream mean for it.

A put and a get of one key, the commonest calls by far, are kept as their bytes and written straight into a batch.
Everything else brings its ``Call``.

``handle`` is whoever waits: anything with ``done``, ``set_result`` and ``set_exception``, as a future has them. It must
be there before the call goes on its way.

A message to the server in the making.

Plain puts whose sequences follow each other share an entry, in columns, and so do gets: that costs a fraction, here, on
the wire and on every node.

What a call is told where it ends without a result: the truth about whether it may have been done.
"""

import enum
from collections.abc import Callable
from typing import Any, Final

from google.protobuf.message import Message
from kvproto.command_pb2 import Entry
from kvproto.etcd.rpc_pb2 import DeleteRangeRequest, PutRequest, RangeRequest, TxnRequest
from kvproto.session_pb2 import ClientBatch, Read, ReadResponse, WriteResponse

from kvclient import _calls, errors
from kvclient._calls import Call, parse_get, parse_put
from kvclient._retry import Failure, to_error
from kvclient.errors import Code, KvError

__all__ = [
    "OVERHEAD_BYTES",
    "PUT_BATCH_MAX",
    "REQUEST_BYTES_MAX",
    "BatchBuilder",
    "Kind",
    "PendingCall",
    "State",
    "_encode_read",
    "_encode_write",
    "abort_error",
    "call_error",
    "can_pipeline",
    "parse_response",
    "session_expired_error",
    "timeout_error",
    "too_large_error",
]

OVERHEAD_BYTES: Final = 64  # of a request in a batch: numbers, tags and lengths, generously
REQUEST_BYTES_MAX: Final = 3 * 512 * 1024 - OVERHEAD_BYTES  # fits into a batch; a larger one goes by itself


class Kind(enum.Enum):
    """What is asked, as the engine tells it apart."""

    PUT = "put"
    GET = "get"
    WRITE = "write"  # any other request that may write
    READ = "read"


class State(enum.Enum):
    """Where the call is."""

    QUEUED = "waiting"  # a write without a sequence, or a read
    SENT = "sent"  # on the stream that is open now
    RETRY = "again"  # a write with a sequence that is not on this stream, or was refused there
    DONE = "done"  # answered, failed, or nobody waits any more


class PendingCall:
    """``doubted``: a copy was sent on a stream that was lost. ``failure``: the last refusal that was not the end.

    ``number`` is a write's sequence or a read's number; 0 before the first sending.
    """

    __slots__ = (
        "call",
        "deadline",
        "failure",
        "future",
        "in_doubt",
        "is_read",
        "key",
        "kind",
        "number",
        "parse",
        "size",
        "state",
        "value",
    )

    def __init__(
        self,
        kind: Kind,
        key: bytes,
        value: bytes,
        call: Call[Any] | None,
        parse: Callable[[Any], Any],
        *,
        size: int,
        deadline: float,
        future: Any = None,
    ) -> None:
        self.kind = kind
        self.is_read = kind is Kind.GET or kind is Kind.READ
        self.key = key
        self.value = value
        self.call = call
        self.parse = parse
        self.size = size + OVERHEAD_BYTES
        self.deadline = deadline
        self.future = future
        self.number = 0
        self.state = State.QUEUED
        self.in_doubt = False
        self.failure: Failure | None = None

    @classmethod
    def put(cls, key: bytes, value: bytes, *, deadline: float, future: Any = None) -> "PendingCall":
        """A plain put."""
        return cls(Kind.PUT, key, value, None, parse_put, size=len(key) + len(value), deadline=deadline, future=future)

    @classmethod
    def get(cls, key: bytes, *, deadline: float, future: Any = None) -> "PendingCall":
        """A linearizable read of one key, now."""
        return cls(Kind.GET, key, b"", None, parse_get, size=len(key), deadline=deadline, future=future)

    @classmethod
    def from_call(cls, call: Call[Any], *, deadline: float, future: Any = None) -> "PendingCall":
        """Any other call that a session carries: delete, txn, range."""
        kind = Kind.READ if call.is_read else Kind.WRITE
        size = call.request.ByteSize()
        return cls(kind, b"", b"", call, call.parse, size=size, deadline=deadline, future=future)

    @property
    def request(self) -> Message | None:
        """What is asked; None for those kept as bytes."""
        return None if self.call is None else self.call.request

    def to_unary(self) -> Call[Any]:
        """The same, to travel by itself."""
        if self.call is not None:
            return self.call
        if self.kind is Kind.GET:
            return _calls.get(self.key, revision=0, serializable=False)
        return _calls.put(self.key, self.value)


def can_pipeline(call: Call[Any], *, is_open: bool) -> bool:
    """Whether a stream is for this call. One that needs no leader does not wait for a session: that would need one."""
    return (is_open or call.needs_leader) and call.request.ByteSize() <= REQUEST_BYTES_MAX


def _encode_write(call: PendingCall, entry: Entry) -> None:
    """A write's request into its place in a batch."""
    match call.request:
        case None:
            put = entry.put
            put.key = call.key
            put.value = call.value
        case DeleteRangeRequest() as request:
            entry.delete_range.CopyFrom(request)
        case TxnRequest() as request:
            entry.txn.CopyFrom(request)
        case PutRequest() as request:
            entry.put.CopyFrom(request)
        case request:
            raise AssertionError(f"no write: {request}")


def _encode_read(call: PendingCall, read: Read) -> None:
    """A read's request into its place in a batch."""
    match call.request:
        case RangeRequest() as request:
            read.range.CopyFrom(request)
        case TxnRequest() as request:
            read.txn.CopyFrom(request)
        case request:
            raise AssertionError(f"no read: {request}")


def parse_response(call: PendingCall, response: WriteResponse | ReadResponse, kind: str | None) -> Any:
    """The result in an answer whose set field is ``kind``; raises ValueError if it answers something else."""
    expected = _response_field(call)
    if kind != expected:
        raise ValueError(f"a {expected} was answered with a {kind}")
    return call.parse(getattr(response, expected))


def _response_field(call: PendingCall) -> str:
    match call.kind, call.request:
        case Kind.PUT, _:
            return "put"
        case Kind.GET, _:
            return "range"
        case _, DeleteRangeRequest():
            return "delete_range"
        case _, TxnRequest():
            return "txn"
        case _, PutRequest():
            return "put"
        case _:
            return "range"


PUT_BATCH_MAX: Final = 512  # servers take no longer ones


class BatchBuilder:
    """Calls go in in the order of their numbers; ``message`` is whole after ``end``."""

    __slots__ = (
        "_get_keys",
        "_get_numbers",
        "_put_end",
        "_put_keys",
        "_put_start",
        "_put_values",
        "_session",
        "message",
    )

    def __init__(self, session: int) -> None:
        self.message = ClientBatch()
        self._session = session
        self._put_start = self._put_end = 0  # of the run of puts that is not in the message yet
        self._put_keys: list[bytes] = []
        self._put_values: list[bytes] = []
        self._get_numbers: list[int] = []  # of the gets that are not in the message yet
        self._get_keys: list[bytes] = []

    def add_put(self, call: PendingCall) -> None:
        """A plain put."""
        number = call.number
        if number != self._put_end or number - self._put_start >= PUT_BATCH_MAX:
            self._flush_puts()
            self._put_start = number
        self._put_keys.append(call.key)
        self._put_values.append(call.value)
        self._put_end = number + 1

    def add_write(self, call: PendingCall) -> None:
        """Any other write."""
        self._flush_puts()
        entry = self.message.entries.add()
        entry.session = self._session
        entry.sequence = call.number
        _encode_write(call, entry)

    def add_get(self, call: PendingCall) -> None:
        """A linearizable read of one key."""
        self._get_numbers.append(call.number)
        self._get_keys.append(call.key)

    def add_read(self, call: PendingCall) -> None:
        """Any other read."""
        read = self.message.reads.add()
        read.number = call.number
        _encode_read(call, read)

    def finish(self) -> None:
        """Nothing more comes."""
        self._flush_puts()
        if self._get_numbers:
            gets = self.message.gets
            gets.numbers.extend(self._get_numbers)
            gets.keys.extend(self._get_keys)

    def _flush_puts(self) -> None:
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
    """A write that may be done is an ``UnknownOutcome``; any other error of a write means that it was not done."""
    if maybe_applied:
        return errors.UnknownOutcome(code=failure.code, message=failure.message, endpoint=failure.endpoint)
    mapped_error = to_error(failure)
    if is_read or isinstance(mapped_error, errors.Unavailable | errors.RequestRejected | errors.ClientClosed):
        return mapped_error
    return errors.Unavailable(code=failure.code, message=failure.message, endpoint=failure.endpoint)


def may_be_applied(call: PendingCall) -> bool:
    """A write that is on a stream, or was on one that was lost."""
    return not call.is_read and (call.in_doubt or call.state is State.SENT)


def timeout_error(call: PendingCall, *, stream_failure: Failure | None, endpoint: str) -> KvError:
    """Its time is up. ``stream`` is what became of the last one, if there is none now."""
    timeout = Failure(Code.DEADLINE_EXCEEDED, "not answered in time", endpoint)
    if call.state is State.SENT or may_be_applied(call):
        return call_error(timeout, maybe_applied=not call.is_read, is_read=call.is_read)
    unsent = timeout if call.is_read else Failure(Code.UNAVAILABLE, "not sent in time", endpoint)
    return call_error(call.failure or stream_failure or unsent, maybe_applied=False, is_read=call.is_read)


def abort_error(call: PendingCall, failure: Failure, override: KvError | None) -> KvError:
    """All calls end with this failure; with ``instead`` where nothing is in doubt."""
    in_doubt = may_be_applied(call)
    return override if override and not in_doubt else call_error(failure, maybe_applied=in_doubt, is_read=call.is_read)


def session_expired_error(message: str, endpoint: str) -> KvError:
    """More than one copy was sent, and nobody can tell what became of the first."""
    return errors.SessionExpired(code=Code.NOT_FOUND, message=message, endpoint=endpoint)


def too_large_error(call: PendingCall, *, endpoint: str, bytes_max: int) -> KvError:
    """It does not fit into the server's window, even alone. That of another server may have taken it before."""
    message = f"a request of {call.size} bytes: the server takes {bytes_max} at a time"
    if may_be_applied(call):
        return errors.UnknownOutcome(code=Code.RESOURCE_EXHAUSTED, message=message, endpoint=endpoint)
    return errors.ResourceExhausted(code=Code.RESOURCE_EXHAUSTED, message=message, endpoint=endpoint)
