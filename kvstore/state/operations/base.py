"""The rules that every extension must state. They have no defaults, so that none can be forgotten.

What an extension writes depends on the stored data. So that a rejection still needs no rollback, it runs on a `Draft`
while the transaction is planned, and its writes reach the key space when the transaction is executed. It sees the state
before the transaction, with the writes of earlier extensions. No put or delete may write the same keys.

A key gets one row per revision. If several extensions of a transaction write it, its final value is therefore stored at
the first of them, and a range between them already sees that value. An operation whose users would notice raises
`DuplicateKey` instead if its key is in `draft.writes`.

All replicas must get the same answers from these rules, also when they replay the log of an earlier release
(Determinism). The exceptions are `read_bytes` and `required_version`, which only the node that receives a request asks.
"""

from abc import ABC, abstractmethod
from typing import Generic, NamedTuple, TypeVar

from google.protobuf.message import Message

from kvstore.state.draft import Draft
from kvstore.state.mvcc.key_index import KeyIndex

RequestT = TypeVar("RequestT", bound=Message)
ResponseT = TypeVar("ResponseT", bound=Message)


class Access(NamedTuple):
    """The permissions that an operation needs on a key or, with `range_end` as in a request, on a range of keys.

    `other_reads` has the start and end of any further range that it reads.
    """

    key: bytes
    range_end: bytes
    reads: bool
    writes: bool
    other_reads: tuple[tuple[bytes, bytes], ...] = ()


class NewRow(NamedTuple):
    """A row that an operation may add to the database."""

    key: bytes
    value_bytes: int


class Extension(ABC, Generic[RequestT, ResponseT]):
    """The rules of one operation. Only `plan` may assume that its request has passed `check`."""

    @abstractmethod
    def required_version(self, request: RequestT) -> int:
        """Return the cluster version that added the operation, or the newest of the fields that the request uses.

        Until the cluster has reached it, the request is refused before it enters the log, which the previous release
        must still be able to apply. Return 0 for what the first release had.
        """

    @abstractmethod
    def check(self, request: RequestT) -> None:
        """Raise `RequestRejected` if the request is invalid, whatever the stored data."""

    @abstractmethod
    def access(self, request: RequestT) -> Access:
        """Return the permissions that the request needs. A response that reveals stored data counts as a read."""

    @abstractmethod
    def plan(self, draft: Draft, request: RequestT) -> ResponseT:
        """Write to the draft and return the response, or raise `RequestRejected`.

        The draft charges each access to the command's budget. Charge a stored value that the response returns with
        `draft.budget.charge_returned_value`. Write no value longer than `limits.REQUEST_BYTES_MAX`.
        """

    @abstractmethod
    def new_rows(self, index: KeyIndex, request: RequestT) -> list[NewRow]:
        """Estimate what counts against the quota. A request with no rows is applied even when the store is full.

        A row holds the whole value, so count stored bytes that it repeats: `index.value_length` has them.
        """

    @abstractmethod
    def drop_values(self, request: RequestT) -> None:
        """Clear the large fields of a request that has `new_rows`, to keep them out of the log of a full store."""

    @abstractmethod
    def read_bytes(self, index: KeyIndex, request: RequestT) -> int:
        """Return the most bytes of stored values that `plan` would read now, disregarding a few kilobytes.

        The node limits a caller's writes in flight by this, and reserves as much memory for the response.
        """

    @abstractmethod
    def returned_bytes(self, response: ResponseT) -> int:
        """Return the bytes of keys and values in a response, which count against the limits of the response cache."""
