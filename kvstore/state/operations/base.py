"""The base class of extensions, which are the operations of a transaction that etcd lacks.

The methods of the class are called the extension's *rules*. They are all abstract, so that none can be forgotten.

A transaction runs in two phases, so that a rejection needs no rollback: *planning* checks the transaction without
writing, and *execution* writes. An extension's writes depend on the stored data, so the extension runs during planning
and collects its writes in a `WriteSet`. The execution phase applies those writes to the key space.

An extension sees the state before the transaction. If an extension writes a key, no other operation of the transaction
may write that key. An extension's request and response must be small, because the node reserves memory for large values
only in etcd's own operations.

All replicas must get the same answers from these rules, even when they replay a log that an earlier release wrote. This
is the invariant *Determinism* in `docs/internals/protocol.md`. The only exception is `required_version`, which is
called only on the node that receives a request.
"""

from abc import ABC, abstractmethod
from typing import Generic, NamedTuple, TypeVar

from google.protobuf.message import Message

from kvstore.state.transactions.write_set import WriteSet

RequestT = TypeVar("RequestT", bound=Message)
ResponseT = TypeVar("ResponseT", bound=Message)


class Access(NamedTuple):
    """The permissions that an operation needs on a key or a range. `key` and `range_end` are as in a request."""

    key: bytes
    range_end: bytes
    reads: bool
    writes: bool


class NewRow(NamedTuple):
    """A row that an operation may add to the database."""

    key: bytes
    value_bytes: int


class Extension(ABC, Generic[RequestT, ResponseT]):
    """The rules of one operation.

    `plan` is called only with requests that have passed `check`. The other methods may be called with invalid requests
    too.
    """

    @abstractmethod
    def required_version(self, request: RequestT) -> int:
        """Return the lowest cluster version that supports both the operation and all fields that the request uses.

        Until the cluster has reached that version, the request is refused before it enters the log, because nodes of
        the previous release must still be able to apply the log. Return 0 if the first release supports the request.
        """

    @abstractmethod
    def check(self, request: RequestT) -> None:
        """Raise `RequestRejected` if the request is invalid. This check must not depend on the stored data."""

    @abstractmethod
    def access(self, request: RequestT) -> Access:
        """Return the permissions that the request needs. A response that reveals stored data counts as a read."""

    @abstractmethod
    def plan(self, write_set: WriteSet, request: RequestT) -> ResponseT:
        """Add the operation's writes to `write_set` and return the response, or raise `RequestRejected`.

        Call `write_set.budget.charge_access` for each key that the operation reads. Do not call it for puts, because
        `WriteSet.put` already charges for them.
        """

    @abstractmethod
    def new_rows(self, request: RequestT) -> list[NewRow]:
        """Estimate the rows that the request adds, which count against the quota.

        If the list is empty, the operation is allowed even when the quota is exhausted.
        """
