"""Python client for kvstore and other servers that implement the etcd v3 API.

Use `Client` in blocking code and `AsyncClient` with asyncio:

    from kvclient import Client

    with Client("10.0.0.1:2379,10.0.0.2:2379") as client:
        client.put("greeting", "hello")
        print(client.get("greeting").value)

Retries never apply a write twice. If the client cannot determine whether a write was applied, it raises
`UnknownOutcome`; any other error means that the write was not applied. `SessionExpired` is an `UnknownOutcome` and is
unrelated to leases: the servers have discarded the record by which they recognize this client's retried writes.
The `ClusterChanged` errors mean that the cluster was replaced or restored from a backup.

A `Mirror` is a local, self-updating copy of the keys under a prefix.
"""

from kvclient._calls import RangeOptions
from kvclient.async_client import AsyncClient, AsyncTransaction
from kvclient.auth import AuthStatus, Permission
from kvclient.concurrency import AsyncElection, AsyncLeadership, AsyncLock, Election, Leadership, Lock
from kvclient.errors import (
    AlreadyExists,
    AuthenticationFailed,
    ClientClosed,
    ClusterChanged,
    ClusterChangedLeaseLost,
    ClusterChangedUnknownOutcome,
    Code,
    Compacted,
    DeadlineExceeded,
    FailedPrecondition,
    FutureRevision,
    InvalidArgument,
    KvError,
    LeaseLost,
    NoLeader,
    NotAcquired,
    NotFound,
    OutOfRange,
    PermissionDenied,
    RequestRejected,
    ResourceExhausted,
    ServerFailed,
    SessionExpired,
    TlsError,
    Unauthenticated,
    Unavailable,
    UnknownOutcome,
    Unsupported,
)
from kvclient.lease import AsyncLease, Lease
from kvclient.mirror import AsyncMirror, Mirror, MirrorSnapshot
from kvclient.namespace import AsyncNamespace, Namespace
from kvclient.options import ClientOptions
from kvclient.results import (
    Alarm,
    DeleteResult,
    EndpointHash,
    EndpointStatus,
    Event,
    KeyValue,
    LeaseStatus,
    Member,
    PutResult,
    RangeResult,
    TxnResult,
)
from kvclient.sync_client import Client, Transaction
from kvclient.transaction import Compare, Comparison, Delete, Get, Put
from kvclient.watch import AsyncWatch, Watch

__all__ = [
    "Alarm",
    "AlreadyExists",
    "AsyncClient",
    "AsyncElection",
    "AsyncLeadership",
    "AsyncLease",
    "AsyncLock",
    "AsyncMirror",
    "AsyncNamespace",
    "AsyncTransaction",
    "AsyncWatch",
    "AuthStatus",
    "AuthenticationFailed",
    "Client",
    "ClientClosed",
    "ClientOptions",
    "ClusterChanged",
    "ClusterChangedLeaseLost",
    "ClusterChangedUnknownOutcome",
    "Code",
    "Compacted",
    "Compare",
    "Comparison",
    "DeadlineExceeded",
    "Delete",
    "DeleteResult",
    "Election",
    "EndpointHash",
    "EndpointStatus",
    "Event",
    "FailedPrecondition",
    "FutureRevision",
    "Get",
    "InvalidArgument",
    "KeyValue",
    "KvError",
    "Leadership",
    "Lease",
    "LeaseLost",
    "LeaseStatus",
    "Lock",
    "Member",
    "Mirror",
    "MirrorSnapshot",
    "Namespace",
    "NoLeader",
    "NotAcquired",
    "NotFound",
    "OutOfRange",
    "Permission",
    "PermissionDenied",
    "Put",
    "PutResult",
    "RangeOptions",
    "RangeResult",
    "RequestRejected",
    "ResourceExhausted",
    "ServerFailed",
    "SessionExpired",
    "TlsError",
    "Transaction",
    "TxnResult",
    "Unauthenticated",
    "Unavailable",
    "UnknownOutcome",
    "Unsupported",
    "Watch",
]
