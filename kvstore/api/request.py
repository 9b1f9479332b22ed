"""The types of a read or a write on its way through `kvstore.api.pipeline`.

A transport decodes a `Request`. Validation wraps the request in a new type, and so does the measuring of a write. The
later steps accept only the new type, so neither validation nor measuring can be skipped:

    Request -> ValidWrite -> MeasuredWrite
    Request -> ValidRead

`Gets` holds many reads of single keys, and needs no validation.
"""

from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import Any, Final, Generic, Self, TypeVar

from google.protobuf.message import Message
from kvproto.command_pb2 import Entry
from kvproto.etcd.rpc_pb2 import RangeRequest

from kvstore.api.errors import ApiError
from kvstore.api.method import Context
from kvstore.callers import Ticket, drop_tracebacks
from kvstore.state.auth.footprint import Footprint
from kvstore.state.mvcc.history_table import PairColumns

# For each type of command, the name of the field of `Entry` that holds it.
_ENTRY_FIELDS: Final = {field.message_type: field.name for field in Entry.DESCRIPTOR.fields}

_MessageT = TypeVar("_MessageT", bound=Message)
MessageT_co = TypeVar("MessageT_co", bound=Message, covariant=True)

Outcome = Message | bytes | list[bytes] | ApiError
"""A response, its encoding, the encoded parts of a large range, or an error."""

RemainingSteps = Callable[[Context], Awaitable[None]]
"""Takes one request through the rest of the pipeline."""


class Request(ABC, Generic[MessageT_co]):
    """A decoded request that has not been checked. Each transport has a subclass, which knows how to answer.

    Attributes:
        size_bytes: An upper bound on the size of the encoded message. A read may leave it at 0.
        count: The number of client requests that this object represents: 1, except for a put batch.
        may_be_retry: Whether an earlier attempt of this write may be in the log. If an earlier attempt was applied, the
            request must get that attempt's result.
    """

    __slots__ = ()

    message: MessageT_co
    size_bytes = 0
    count = 1
    may_be_retry = False

    @abstractmethod
    def answer(self, outcome: Outcome) -> None:
        """Deliver the outcome. Call this only once. If the outcome is a denial, the transport also audits it."""

    @abstractmethod
    def audit(self, denial: str) -> None:
        """Write a denial to the audit log without answering the request."""

    def refuse(self, error: ApiError) -> None:
        """Answer with an error that has been raised and caught."""
        # Avoid a reference cycle: the traceback's frames refer to the request, and the request may keep the error.
        drop_tracebacks(error)
        self.answer(error)

    def to_entry(self) -> Entry:
        """Return a log entry that contains the message of a write."""
        entry = Entry()
        command = getattr(entry, _ENTRY_FIELDS[self.message.DESCRIPTOR])
        command.CopyFrom(self.message)  # passing the message to `Entry()` would copy it three times
        return entry

    def split(self) -> Sequence[Self]:
        """Split a put batch into one request per put, so that each put can have its own outcome.

        The returned requests replace the batch. For any other request, the result contains only the request itself.
        """
        return (self,)

    def withhold_command(self) -> None:
        """Make `to_entry` return a query for the result of an earlier attempt, instead of the command.

        The pipeline calls this if the user lacks the permission for a write that may be a retry (`may_be_retry`). The
        command must not be executed now. But its first attempt may have been applied while the user still had the
        permission, and in that case the client must get that attempt's result.
        """
        raise NotImplementedError

    @property
    def holds_up_others(self) -> bool:
        """Whether unrelated requests share this request's task, and would have to wait while it takes a slow step."""
        return False

    def continue_alone(self, steps: RemainingSteps) -> None:
        """Run `steps` in a new task, which must then answer the request. Call this only if `holds_up_others`."""
        raise NotImplementedError


RequestT = TypeVar("RequestT", bound=Request[Message])


class SessionWrite(Request[Message]):
    """A write of a session stream. The write path sets these attributes, and the stream waits for the result.

    Attributes:
        is_submitted: Whether the write has passed all checks and gone to the replica.
        ticket: The write's place in the write window. The stream must release it once the write has its result. Writes
            that enter the window together share one ticket, which is stored only in the last of those writes.
    """

    is_submitted = False
    ticket: Ticket | None = None


class Gets(ABC):
    """A list of linearizable reads of single keys. A get is so cheap that a `Request` for each would be wasteful.

    Attributes:
        keys: The keys of the gets that have not been answered yet. None of these keys is empty.
        as_records: Whether `answer_first` expects each value as an encoded item of `RangeResponse.kvs`.
    """

    keys: list[bytes]
    as_records = False

    @abstractmethod
    def answer_first(self, pairs: PairColumns) -> None:
        """Answer the first n gets with the n key-value pairs in `pairs`, and remove those gets from `keys`."""

    @abstractmethod
    def pop(self, index: int) -> Request[RangeRequest]:
        """Remove a key, and return it as a range request."""

    def pop_all(self) -> list[Request[RangeRequest]]:
        """Remove all keys, and return them as range requests."""
        return [self.pop(0) for _ in range(len(self.keys))]


# The pipeline never modifies a `ValidRead`, a `ValidWrite` or a `MeasuredWrite`. They are not frozen only because
# frozen dataclasses are slower to create.


@dataclass(slots=True, eq=False)
class ValidRead:
    """A range or a read-only transaction that has passed validation.

    Attributes:
        query: The range, or the footprint of the transaction.
        is_serializable: Whether the client accepts a stale answer.
        page_bytes: If not 0, a range returns only about this many bytes.
    """

    request: Request[Message]
    query: RangeRequest | Footprint
    is_serializable: bool
    page_bytes: int = 0


@dataclass(slots=True, eq=False)
class ValidWrite(Generic[RequestT]):
    """A write that has passed validation.

    Attributes:
        command: The request's message. For a transaction, its footprint: the keys and leases that it may touch.
        read_keys: The keys whose values the write reads, or None if only a dry run can tell.
    """

    request: RequestT
    command: Message | Footprint
    read_keys: Sequence[bytes] | None


@dataclass(slots=True, eq=False)
class MeasuredWrite(Generic[RequestT]):
    """A permitted write whose cost is known.

    Unlike `ValidWrite`, it does not keep a transaction's footprint (the summary of its keys and leases), which can be
    many times larger than the message.

    Attributes:
        read_keys: The keys whose values the write reads. Empty if the write was measured by a dry run.
        read_units: The write units that the write's scans and reads take up in the write window.
    """

    request: RequestT
    read_keys: Sequence[bytes] = ()
    read_units: int = 0


class DirectRequest(Request[MessageT_co]):
    """A request that a handler passes through the pipeline itself. The handler then calls `take_response`.

    `answer` need not write a denial to the audit log, because `take_response` raises the denial, and `AuthInterceptor`
    records every denial that is raised.
    """

    def __init__(self, message: MessageT_co, context: Context) -> None:
        self.message = message
        self.size_bytes = message.ByteSize()
        self._context = context
        self._outcomes: list[Outcome] = []

    def answer(self, outcome: Outcome) -> None:
        """Keep the outcome for `take_response`."""
        self._outcomes.append(outcome)

    def audit(self, denial: str) -> None:
        """Write a denial to the audit log, as a denial of the call that the handler is serving."""
        self._context.audit_denial(denial)

    def take_response(self) -> Message | bytes | list[bytes]:
        """Return the response, or raise the error."""
        outcome = self._outcomes.pop()
        if not isinstance(outcome, ApiError):
            return outcome
        try:
            raise outcome
        finally:
            del outcome  # the error's traceback refers to this frame, which would make a reference cycle


async def call_with_one(
    handler: Callable[[Sequence[Request[_MessageT]], Context], Awaitable[None]], message: _MessageT, context: Context
) -> Any:
    """Call `handler`, which takes a list of requests, with just `message`. Return the response or raise the error."""
    request = DirectRequest(message, context)
    await handler([request], context)
    return request.take_response()
