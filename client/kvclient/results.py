"""Immutable result types returned by the clients.

Keys and values are bytes. As in etcd, the store's revision increases by one with each transaction that changes a key.
"""

from collections.abc import Iterator
from dataclasses import dataclass

from kvclient.errors import KvError

__all__ = [
    "Alarm",
    "DeleteResult",
    "EndpointHash",
    "EndpointStatus",
    "Event",
    "KeyValue",
    "LeaseStatus",
    "Member",
    "OperationResult",
    "PutResult",
    "RangeResult",
    "TxnResult",
]


@dataclass(frozen=True, slots=True)
class KeyValue:
    """A key and its value at one revision.

    Attributes:
        key: The key.
        value: The value; empty in a keys-only read.
        create_revision: The revision that created the key.
        mod_revision: The revision that last modified the key.
        version: The number of puts since the key was created, starting at 1.
        lease: The id of the attached lease, or 0.
    """

    key: bytes
    value: bytes
    create_revision: int
    mod_revision: int
    version: int
    lease: int


@dataclass(frozen=True, slots=True)
class PutResult:
    """The result of a put: the `revision` at which it was applied."""

    revision: int


@dataclass(frozen=True, slots=True)
class RangeResult:
    """The result of a range read. Iterating over it yields `kvs`.

    Attributes:
        kvs: The keys returned.
        count: The number of keys in the whole range, regardless of `limit`.
        more: Whether `limit` truncated the result.
        revision: The store's revision at the time of the read.
    """

    kvs: tuple[KeyValue, ...]
    count: int
    more: bool
    revision: int

    def __iter__(self) -> Iterator[KeyValue]:
        return iter(self.kvs)


@dataclass(frozen=True, slots=True)
class DeleteResult:
    """The result of a delete: the number of keys `deleted` and the store's `revision` afterwards."""

    deleted: int
    revision: int


@dataclass(frozen=True, slots=True)
class Event:
    """A change to one key, delivered by a watch.

    Attributes:
        key: The key that changed.
        revision: The revision of the change.
        kv: The new state, or None if the key was deleted.
        prev_kv: The previous state, or None if the key did not exist or `prev_kv` was not requested.
    """

    key: bytes
    revision: int
    kv: KeyValue | None
    prev_kv: KeyValue | None = None

    @property
    def value(self) -> bytes | None:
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


OperationResult = PutResult | RangeResult | DeleteResult


@dataclass(frozen=True, slots=True)
class TxnResult:
    """The result of a transaction.

    Attributes:
        succeeded: Whether all comparisons were true.
        results: One result per operation of the branch that ran, in order.
        revision: The store's revision after the transaction.
    """

    succeeded: bool
    results: tuple[OperationResult, ...]
    revision: int


@dataclass(frozen=True, slots=True)
class Member:
    """A cluster member.

    Attributes:
        member_id: The member's id, which is its node's `--id`.
        name: Empty until the node has started.
        peer_urls: Where other members reach the node.
        client_urls: Where clients reach the node; empty until it has started.
        is_learner: Whether the member is meant to replicate data without voting.
        role: "leader", "voter", "learner", "joining" (votes once it has caught up) or "leaving". Only "voter" and
            "learner" occur if the server is etcd, or in the result of adding a member.
        is_reachable: Whether the member answers the leader; None if unknown.
        lag_slots: How many log entries (slots) the member is behind the leader; None if unknown.
    """

    member_id: int
    name: str
    peer_urls: tuple[str, ...]
    client_urls: tuple[str, ...]
    is_learner: bool
    role: str = "voter"
    is_reachable: bool | None = None
    lag_slots: int | None = None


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
        size_bytes: The database size.
        version: The server version.
        is_learner: Whether the node is a non-voting member.
        revision: The node's current revision.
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


@dataclass(frozen=True, slots=True)
class EndpointHash:
    """One endpoint's `hash` of the key history from `compact_revision` to `revision`.

    If the request failed, `error` is set and the numbers are 0.
    """

    endpoint: str
    error: KvError | None = None
    hash: int = 0
    revision: int = 0
    compact_revision: int = 0


@dataclass(frozen=True, slots=True)
class Alarm:
    """An active alarm on the member `member_id`. `name` is "NOSPACE" or "CORRUPT"."""

    member_id: int
    name: str
