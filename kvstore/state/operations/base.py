"""The rules that every extension must state. They have no defaults, so that none can be forgotten.

What an extension writes depends on the stored data. So that a rejection still needs no rollback, it runs on a
`WriteSet` while the transaction is planned, and its writes reach the key space when the transaction is executed. It
sees the state before the transaction, and no other operation may write the same keys. Its request and its response must
be small: values are written and read with etcd's operations, for which the node reserves memory.

All replicas must get the same answers from these rules, also when they replay the log of an earlier release
(Determinism). The exception is `required_version`, which only the node that receives a request asks.
"""

from abc import ABC, abstractmethod
from typing import Generic, NamedTuple, TypeVar

from google.protobuf.message import Message

from kvstore.state.write_set import WriteSet

RequestT = TypeVar("RequestT", bound=Message)
ResponseT = TypeVar("ResponseT", bound=Message)


class Access(NamedTuple):
    """The permissions that an operation needs on a key or, with `range_end` as in a request, on a range of keys."""

    key: bytes
    range_end: bytes
    reads: bool
    writes: bool


class NewRow(NamedTuple):
    """A row that an operation may add to the database."""

    key: bytes
    value_bytes: int


class Extension(ABC, Generic[RequestT, ResponseT]):
    """The rules of one operation. Only `plan` may assume that its request has passed `check`."""

    @abstractmethod
    def required_version(self, request: RequestT) -> int:
        """Return the cluster version that added the operation, or the newest of the fields that the request uses.

        Until the cluster has reached that version, the request is refused before it enters the log, which the previous
        release must still be able to apply. Return 0 if the first release supports the request.
        """

    @abstractmethod
    def check(self, request: RequestT) -> None:
        """Raise `RequestRejected` if the request is invalid, whatever the stored data."""

    @abstractmethod
    def access(self, request: RequestT) -> Access:
        """Return the permissions that the request needs. A response that reveals stored data counts as a read."""

    @abstractmethod
    def plan(self, write_set: WriteSet, request: RequestT) -> ResponseT:
        """Write to the write set and return the response, or raise `RequestRejected`.

        Charge each key that is read with `write_set.budget.charge_access`. The write set charges for its puts.
        """

    @abstractmethod
    def new_rows(self, request: RequestT) -> list[NewRow]:
        """Estimate the rows that count against the quota. A request with none is applied even if the store is full."""
