"""Immutable result types returned by the clients.

Keys are bytes, and so are values unless the client has another `Codec`.
As in etcd, the store's revision increases by one with each transaction that changes a key.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import TYPE_CHECKING, Generic

from kvclient.errors import KvError

# V is the type of values. `typing.TypeVar` accepts `default` only from Python 3.13. Only type checkers need the
# default, so only they import `typing_extensions`.
if TYPE_CHECKING:
    from typing_extensions import TypeVar

    V = TypeVar("V", default=bytes)
else:
    from typing import TypeVar

    V = TypeVar("V")


@dataclass(frozen=True, slots=True)
class KeyValue(Generic[V]):
    """A key and its value at one revision.

    Attributes:
        key: The key.
        value: The value; empty bytes in a keys-only read.
        create_revision: The revision that created the key.
        mod_revision: The revision that last modified the key.
        version: The number of puts since the key was created, starting at 1.
        lease: The id of the attached lease, or 0.
    """

    key: bytes
    value: V
    create_revision: int
    mod_revision: int
    version: int
    lease: int

    def __eq__(self, other: object) -> bool:
        if isinstance(other, str | bytes | int | float | list | dict):
            kind = type(other).__name__
            raise TypeError(f"a KeyValue never equals a {kind} object; compare its .value, which is bytes by default")
        if not isinstance(other, KeyValue):
            return NotImplemented
        return self._fields() == other._fields()

    def __hash__(self) -> int:
        return hash(self._fields())

    def _fields(self) -> tuple[object, ...]:
        return self.key, self.value, self.create_revision, self.mod_revision, self.version, self.lease


@dataclass(frozen=True, slots=True)
class PutResult:
    """The result of a put: the `revision` at which it was applied."""

    revision: int


@dataclass(frozen=True, slots=True)
class RangeResult(Generic[V]):
    """The result of a range read. It behaves as a sequence of its `kvs`.

    As a condition, it is true if the range contains any key. `key in result` tells whether that key was returned.

    Attributes:
        kvs: The keys returned.
        count: The number of keys in the whole range, regardless of `limit`.
        more: Whether `limit` truncated the result.
        revision: The store's revision at the time of the read.
    """

    kvs: tuple[KeyValue[V], ...]
    count: int
    more: bool
    revision: int

    def __iter__(self) -> Iterator[KeyValue[V]]:
        return iter(self.kvs)

    def __len__(self) -> int:
        return len(self.kvs)

    def __getitem__(self, index: int) -> KeyValue[V]:
        return self.kvs[index]

    def __contains__(self, item: object) -> bool:
        if isinstance(item, KeyValue):
            return item in self.kvs
        key = item.encode() if isinstance(item, str) else item
        return any(kv.key == key for kv in self.kvs)

    def __bool__(self) -> bool:
        return self.count > 0  # not `len(self.kvs)`, because `count_only` leaves `kvs` empty


@dataclass(frozen=True, slots=True)
class DeleteResult:
    """The result of a delete: the number of keys `deleted` and the store's `revision` afterwards.

    As a condition, the result is true if any key was deleted.
    """

    deleted: int
    revision: int

    def __bool__(self) -> bool:
        return self.deleted > 0


@dataclass(frozen=True, slots=True)
class Event(Generic[V]):
    """A change to one key, delivered by a watch.

    Attributes:
        key: The key that changed.
        revision: The revision of the change.
        kv: The new state, or None if the key was deleted.
        prev_kv: The previous state, or None if the key did not exist or `prev_kv` was not requested.
    """

    key: bytes
    revision: int
    kv: KeyValue[V] | None
    prev_kv: KeyValue[V] | None = None

    @property
    def value(self) -> V | None:
        """The new value; None if the key was deleted."""
        return None if self.kv is None else self.kv.value


@dataclass(frozen=True, slots=True)
class LeaseStatus:
    """The server's view of a lease.

    Attributes:
        lease_id: The lease id.
        granted_ttl_s: The TTL that was granted, in seconds.
        ttl_s: The remaining TTL in seconds.
        keys: The attached keys, if requested.
    """

    lease_id: int
    granted_ttl_s: int
    ttl_s: int
    keys: tuple[bytes, ...] = ()


OperationResult = PutResult | RangeResult[V] | DeleteResult | int  # an `Increment` produces an int


@dataclass(frozen=True, slots=True)
class TxnResult(Generic[V]):
    """The result of a transaction. As a condition, it has the value of `succeeded`.

    Attributes:
        succeeded: Whether all comparisons were true.
        results: One result per operation of the branch that ran, in order.
        revision: The store's revision after the transaction.
    """

    succeeded: bool
    results: tuple[OperationResult[V], ...]
    revision: int

    def __bool__(self) -> bool:
        return self.succeeded


@dataclass(frozen=True, slots=True)
class Member:
    """A cluster member.

    Attributes:
        member_id: The member's id, which is its node's `--id`.
        name: Empty until the node has started.
        peer_urls: Where other members reach the node.
        client_urls: Where clients reach the node; empty until it has started.
        is_learner: Whether the member is meant to replicate data without voting.
        role: "leader", "voter", "learner", "joining" (will vote once it has caught up) or "leaving". If the server is
            etcd, or this object is the result of adding a member, the role is always "voter" or "learner".
        is_reachable: Whether the member answers the leader; None if unknown.
        lag_slots: How many log entries (slots) the member is behind the leader; None if unknown.
        release: The release of kvstore that the member runs; empty if the node that answered has no connection to this
            member.
        cluster_version: The cluster version in use, which is the same for all members; 0 for etcd.
        supported_version: The highest cluster version that the member supports; 0 if unknown. If it is above
            `cluster_version`, an upgrade is pending: see `Cluster.finalize_upgrade`.
    """

    member_id: int
    name: str
    peer_urls: tuple[str, ...]
    client_urls: tuple[str, ...]
    is_learner: bool
    role: str = "voter"
    is_reachable: bool | None = None
    lag_slots: int | None = None
    release: str = ""
    cluster_version: int = 0
    supported_version: int = 0


@dataclass(frozen=True, slots=True)
class EndpointStatus:
    """The status of one endpoint.

    Attributes:
        endpoint: The endpoint as `host:port`.
        error: Why the request failed, or None. If set, the fields below have their defaults.
        member_id: The node's member id.
        leader: The leader's member id, or 0 if the node has no leader.
        ballot_round: The round of the current Paxos ballot (etcd's `raftTerm`).
        decided: The decided log index (etcd's `raftIndex`).
        applied: The applied log index (etcd's `raftAppliedIndex`).
        size_bytes: The size of the database file, which can exceed the quota.
        version: The version of etcd's API that the node serves.
        is_learner: Whether the node is a non-voting member.
        revision: The node's current revision.
        release: The release of kvstore that the node runs; empty for etcd.
        cluster_id: The id of the node's cluster.
    """

    endpoint: str
    error: KvError | None = None
    member_id: int = 0
    leader: int = 0
    ballot_round: int = 0
    decided: int = 0
    applied: int = 0
    size_bytes: int = 0
    version: str = ""
    is_learner: bool = False
    revision: int = 0
    release: str = ""
    cluster_id: int = 0
