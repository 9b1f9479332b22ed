"""A read or a write on its way through `kvstore.api.pipeline`."""

from collections.abc import Callable, Sequence
from typing import Any

from kvproto.command_pb2 import Entry

from kvstore.api.errors import ApiError
from kvstore.state.footprint import Footprint


class Request:
    """A decoded request, which gets exactly one outcome.

    This class keeps the outcome for a handler to return. Groups and sessions have subclasses that encode and send it.

    Attributes:
        size_bytes: At least the size of the message's encoding.
        count: The client requests that it stands for, which are several in a put batch.
        entry: The log entry of a write, if the way in already has one that contains the message.
        may_be_retry: Whether an earlier attempt may be in the log. It must then get the result of that attempt.
        has_read_index: Whether the node has caught up with the leader since a read arrived.
        page_bytes: If not 0, a range returns only about this many bytes.
        footprint: That of a transaction, from its validation until it has been measured.
        read_keys: The keys whose values a write reads, or None if only a dry run can tell. Validation sets it.
        read_units: What its scans and reads count towards the write window, once it has been measured.
    """

    message: Any = None
    size_bytes = 0
    count = 1
    entry: Entry | None = None
    may_be_retry = is_serializable = has_read_index = False
    page_bytes = 0
    footprint: Footprint | None = None
    read_keys: Sequence[bytes] | None = ()
    read_units = 0

    def __init__(self, message: Any, audit: Callable[[str], None], page_bytes: int = 0) -> None:
        self.message = message
        self.size_bytes = message.ByteSize()
        self.page_bytes = page_bytes
        self._audit = audit
        self._outcomes: list[Any] = []

    def answer(self, outcome: Any) -> None:
        """Take an `ApiError`, a response, or the encoded parts of a large range. Whoever sends a denial audits it."""
        self._outcomes.append(outcome)

    def take_response(self) -> Any:
        """Return the response, or raise the error."""
        if isinstance(self._outcomes[0], ApiError):
            raise self._outcomes.pop()  # keeping it would close a reference cycle through its traceback
        return self._outcomes.pop()

    def audit(self, denial: str) -> None:
        """Record a denial, which may never become the answer."""
        self._audit(denial)

    def split(self) -> "Sequence[Request]":
        """Return the single requests that replace a put batch or gets, because their outcomes differ."""
        return (self,)

    def leave_group(self) -> bool:
        """Start again alone, so as not to hold up the others. Return False if it is alone, or must keep its order."""
        return False


class Gets(Request):
    """Linearizable reads of single, non-empty `keys`, which are too cheap for an object each."""

    keys: list[bytes]
    as_records = False  # whether it wants each value as an encoded item of `RangeResponse.kvs`

    def answer_first(self, values: list[tuple[bytes, int, int, int, int]]) -> None:
        """Answer and remove as many keys as there are `values`, which come from `StoreReader.get`."""
        raise NotImplementedError

    def pop(self, index: int) -> Request:
        """Remove a key, and return it as a range request."""
        raise NotImplementedError

    def split(self) -> Sequence[Request]:
        """Remove all keys, and return them as range requests."""
        return [self.pop(0) for _ in range(len(self.keys))]
