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
from kvproto.session_pb2 import ClientBatch, Read, ReadAnswer, WriteAnswer

from kvclient import _calls, errors
from kvclient._calls import Call, first_key_value, put_result
from kvclient._retry import Failure, error_of
from kvclient.errors import Code, KvError

__all__ = [
    "OVERHEAD_BYTES",
    "PUT_RUN_MAX",
    "REQUEST_BYTES_MAX",
    "Batch",
    "Kind",
    "Pending",
    "State",
    "answer_in",
    "carries",
    "ended",
    "error",
    "expired",
    "late",
    "too_large",
    "write_entry",
    "write_read",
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

    WAITING = "waiting"  # a write without a sequence, or a read
    SENT = "sent"  # on the stream that is open now
    AGAIN = "again"  # a write with a sequence that is not on this stream, or was refused there
    DONE = "done"  # answered, failed, or nobody waits any more


class Pending:
    """``doubted``: a copy was sent on a stream that was lost. ``failure``: the last refusal that was not the end.

    ``number`` is a write's sequence or a read's number; 0 before the first sending.
    """

    __slots__ = (
        "call",
        "deadline",
        "doubted",
        "failure",
        "handle",
        "is_read",
        "key",
        "kind",
        "number",
        "read",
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
        read: Callable[[Any], Any],
        *,
        size: int,
        deadline: float,
        handle: Any = None,
    ) -> None:
        self.kind = kind
        self.is_read = kind is Kind.GET or kind is Kind.READ
        self.key = key
        self.value = value
        self.call = call
        self.read = read
        self.size = size + OVERHEAD_BYTES
        self.deadline = deadline
        self.handle = handle
        self.number = 0
        self.state = State.WAITING
        self.doubted = False
        self.failure: Failure | None = None

    @classmethod
    def put(cls, key: bytes, value: bytes, *, deadline: float, handle: Any = None) -> "Pending":
        """A plain put."""
        return cls(Kind.PUT, key, value, None, put_result, size=len(key) + len(value), deadline=deadline, handle=handle)

    @classmethod
    def get(cls, key: bytes, *, deadline: float, handle: Any = None) -> "Pending":
        """A linearizable read of one key, now."""
        return cls(Kind.GET, key, b"", None, first_key_value, size=len(key), deadline=deadline, handle=handle)

    @classmethod
    def of(cls, call: Call[Any], *, deadline: float, handle: Any = None) -> "Pending":
        """Any other call that a session carries: delete, txn, range."""
        kind = Kind.READ if call.is_read else Kind.WRITE
        size = call.request.ByteSize()
        return cls(kind, b"", b"", call, call.read, size=size, deadline=deadline, handle=handle)

    @property
    def request(self) -> Message | None:
        """What is asked; None for those kept as bytes."""
        return None if self.call is None else self.call.request

    def alone(self) -> Call[Any]:
        """The same, to travel by itself."""
        if self.call is not None:
            return self.call
        if self.kind is Kind.GET:
            return _calls.get(self.key, revision=0, serializable=False)
        return _calls.put(self.key, self.value)


def carries(call: Call[Any], *, is_open: bool) -> bool:
    """Whether a stream is for this call. One that needs no leader does not wait for a session: that would need one."""
    return (is_open or call.needs_leader) and call.request.ByteSize() <= REQUEST_BYTES_MAX


def write_entry(call: Pending, entry: Entry) -> None:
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


def write_read(call: Pending, read: Read) -> None:
    """A read's request into its place in a batch."""
    match call.request:
        case RangeRequest() as request:
            read.range.CopyFrom(request)
        case TxnRequest() as request:
            read.txn.CopyFrom(request)
        case request:
            raise AssertionError(f"no read: {request}")


def answer_in(call: Pending, answer: WriteAnswer | ReadAnswer, kind: str | None) -> Any:
    """The result in an answer whose set field is ``kind``; raises ValueError if it answers something else."""
    expected = _expected(call)
    if kind != expected:
        raise ValueError(f"a {expected} was answered with a {kind}")
    return call.read(getattr(answer, expected))


def _expected(call: Pending) -> str:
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


PUT_RUN_MAX: Final = 512  # servers take no longer ones


class Batch:
    """Calls go in in the order of their numbers; ``message`` is whole after ``end``."""

    __slots__ = ("_end", "_got", "_keys", "_numbers", "_sequence", "_session", "_values", "message")

    def __init__(self, session: int) -> None:
        self.message = ClientBatch()
        self._session = session
        self._sequence = self._end = 0  # of the run of puts that is not in the message yet
        self._keys: list[bytes] = []
        self._values: list[bytes] = []
        self._numbers: list[int] = []  # of the gets that are not in the message yet
        self._got: list[bytes] = []

    def put(self, call: Pending) -> None:
        """A plain put."""
        number = call.number
        if number != self._end or number - self._sequence >= PUT_RUN_MAX:
            self._end_run()
            self._sequence = number
        self._keys.append(call.key)
        self._values.append(call.value)
        self._end = number + 1

    def write(self, call: Pending) -> None:
        """Any other write."""
        self._end_run()
        entry = self.message.entries.add()
        entry.session = self._session
        entry.sequence = call.number
        write_entry(call, entry)

    def get(self, call: Pending) -> None:
        """A linearizable read of one key."""
        self._numbers.append(call.number)
        self._got.append(call.key)

    def read(self, call: Pending) -> None:
        """Any other read."""
        read = self.message.reads.add()
        read.number = call.number
        write_read(call, read)

    def end(self) -> None:
        """Nothing more comes."""
        self._end_run()
        if self._numbers:
            gets = self.message.gets
            gets.numbers.extend(self._numbers)
            gets.keys.extend(self._got)

    def _end_run(self) -> None:
        if not self._keys:
            return
        entry = self.message.entries.add()
        entry.session = self._session
        entry.sequence = self._sequence
        run = entry.put_run
        run.keys.extend(self._keys)
        run.values.extend(self._values)
        self._keys.clear()
        self._values.clear()
        self._end = 0


def error(failure: Failure, *, may_be_done: bool, is_read: bool) -> KvError:
    """A write that may be done is an ``UnknownOutcome``; any other error of a write means that it was not done."""
    if may_be_done:
        return errors.UnknownOutcome(code=failure.code, text=failure.text, endpoint=failure.endpoint)
    named = error_of(failure)
    if is_read or isinstance(named, errors.Unavailable | errors.Refused | errors.ClientClosed):
        return named
    return errors.Unavailable(code=failure.code, text=failure.text, endpoint=failure.endpoint)


def may_be_done(call: Pending) -> bool:
    """A write that is on a stream, or was on one that was lost."""
    return not call.is_read and (call.doubted or call.state is State.SENT)


def late(call: Pending, *, stream: Failure | None, endpoint: str) -> KvError:
    """Its time is up. ``stream`` is what became of the last one, if there is none now."""
    silent = Failure(Code.DEADLINE_EXCEEDED, "not answered in time", endpoint)
    if call.state is State.SENT or may_be_done(call):
        return error(silent, may_be_done=not call.is_read, is_read=call.is_read)
    unsent = silent if call.is_read else Failure(Code.UNAVAILABLE, "not sent in time", endpoint)
    return error(call.failure or stream or unsent, may_be_done=False, is_read=call.is_read)


def ended(call: Pending, failure: Failure, instead: KvError | None) -> KvError:
    """All calls end with this failure; with ``instead`` where nothing is in doubt."""
    doubt = may_be_done(call)
    return instead if instead and not doubt else error(failure, may_be_done=doubt, is_read=call.is_read)


def expired(text: str, endpoint: str) -> KvError:
    """More than one copy was sent, and nobody can tell what became of the first."""
    return errors.SessionExpired(code=Code.NOT_FOUND, text=text, endpoint=endpoint)


def too_large(call: Pending, *, endpoint: str, bytes_max: int) -> KvError:
    """It does not fit into the server's window, even alone. That of another server may have taken it before."""
    text = f"a request of {call.size} bytes: the server takes {bytes_max} at a time"
    if may_be_done(call):
        return errors.UnknownOutcome(code=Code.RESOURCE_EXHAUSTED, text=text, endpoint=endpoint)
    return errors.ResourceExhausted(code=Code.RESOURCE_EXHAUSTED, text=text, endpoint=endpoint)
