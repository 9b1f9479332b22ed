"""The base class of extensions. Its methods, the extension's *rules*, are all abstract, so none can be forgotten.

A transaction runs in two phases, so that a rejection needs no rollback: *planning* checks it without writing, and
*execution* writes. An extension's writes depend on the stored data, so the extension runs during planning and collects
its writes in a `WriteSet`. Execution then applies those writes to the key space.

An extension sees the state before the transaction, and no other operation may write the same keys. An extension's
request and response must be small. Large values belong in etcd's operations, for which the node reserves memory.

All replicas must get the same answers from these rules, also when they replay the log of an earlier release (the
invariant *Determinism*). The exception is `required_version`, which is called only on the node that receives a request.
"""

from abc import ABC, abstractmethod
from typing import Generic, NamedTuple, TypeVar

from google.protobuf.message import Message

from kvstore.state.transactions.write_set import WriteSet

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
        """Return the lowest cluster version that supports both the operation and all fields that the request uses.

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
        """Estimate the rows that count against the quota. A request without rows is applied even in a full store."""
