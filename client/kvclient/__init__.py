"""The client of a key-value store that speaks the etcd v3 API: blocking, ``Client``, or on asyncio, ``AsyncClient``.

    from kvclient import Client

    with Client("10.0.0.1:2379,10.0.0.2:2379") as client:
        client.put("greeting", "hello")
        print(client.get("greeting").value)

One law holds for every write: it is sent again only where it certainly was not done. Where nobody can know, the call
raises ``UnknownOutcome``; every other error of a write means that nothing was written.

The decisions (what to send, what an answer means, whether to try again) are pure and shared: ``calls``, ``decisions``,
``attempts``. ``sync_client`` and ``async_client`` only carry bytes, sleep and read the clock.
"""

from kvclient._calls import RangeOptions
from kvclient.async_client import AsyncClient, AsyncTransaction
from kvclient.concurrency import AsyncElection, AsyncLeadership, AsyncLock, Election, Leadership, Lock
from kvclient.errors import (
    AlreadyExists,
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
    Unauthenticated,
    Unavailable,
    UnknownOutcome,
    Unsupported,
)
from kvclient.lease import AsyncLease, Lease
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
    "AsyncTransaction",
    "AsyncWatch",
    "Client",
    "ClientClosed",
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
    "NoLeader",
    "NotAcquired",
    "NotFound",
    "OutOfRange",
    "PermissionDenied",
    "Put",
    "PutResult",
    "RangeOptions",
    "RangeResult",
    "RequestRejected",
    "ResourceExhausted",
    "ServerFailed",
    "SessionExpired",
    "Transaction",
    "TxnResult",
    "Unauthenticated",
    "Unavailable",
    "UnknownOutcome",
    "Unsupported",
    "Watch",
]
