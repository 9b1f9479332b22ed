"""Python client for kvstore and other servers that implement the etcd v3 API.

Use `Client` in blocking code and `AsyncClient` with asyncio:

    from kvclient import Client

    with Client("10.0.0.1:2379,10.0.0.2:2379") as client:
        client.put("greeting", "hello")
        print(client.get("greeting").value)

Retries never apply a write twice. If the client cannot determine whether a write was applied, it raises
`UnknownOutcome`; any other error means that the write was not applied. `RetrySessionExpired` is an `UnknownOutcome`.
The `ClusterChanged` errors mean that the cluster was replaced or restored from a backup.

A `Mirror` is a local, self-updating copy of the keys under a prefix.
"""

from kvclient._connection.calls import RangeOptions
from kvclient.api.auth import AuthStatus, Permission
from kvclient.api.history import Change, Diff, Difference, Moment, Rollback
from kvclient.api.lease import AsyncLease, Lease
from kvclient.api.watch import AsyncWatch, Watch
from kvclient.async_client import AsyncClient, AsyncNamespace, AsyncTransaction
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
    JobLost,
    KvError,
    LeaseLost,
    NoLeader,
    NotAcquired,
    NotFound,
    OutOfRange,
    PermissionDenied,
    QueueEmpty,
    RequestRejected,
    ResourceExhausted,
    RetrySessionExpired,
    RollbackConflict,
    RollbackTooLarge,
    ServerFailed,
    TlsError,
    Unauthenticated,
    Unavailable,
    UnknownOutcome,
    Unsupported,
)
from kvclient.model.arguments import Duration, LeaseRef
from kvclient.model.results import (
    Alarm,
    CallerUsage,
    DeleteResult,
    EndpointCallers,
    EndpointHash,
    EndpointStatus,
    Event,
    KeyValue,
    LeaseStatus,
    Member,
    PrefixUsage,
    PutResult,
    RangeResult,
    TxnResult,
)
from kvclient.model.transaction import Compare, Comparison, Delete, Get, Increment, Put
from kvclient.model.values import BYTES, JSON, TEXT, Codec, UndecodableValue
from kvclient.options import ClientOptions
from kvclient.recipes.group import AsyncGroup, AsyncGroupMember, Group, GroupMember
from kvclient.recipes.locks import AsyncElection, AsyncLeadership, AsyncLock, Election, Leadership, Lock
from kvclient.recipes.mirror import AsyncMirror, Mirror, MirrorSnapshot
from kvclient.recipes.schedules import Schedule
from kvclient.recipes.semaphore import AsyncReadWriteLock, AsyncSemaphore, ReadWriteLock, Semaphore
from kvclient.recipes.work_queue import AsyncJob, AsyncQueue, FailedJob, Job, Queue, QueueStats
from kvclient.sync_client import Client, Namespace, Transaction

__all__ = [
    "BYTES",
    "JSON",
    "TEXT",
    "Alarm",
    "AlreadyExists",
    "AsyncClient",
    "AsyncElection",
    "AsyncGroup",
    "AsyncGroupMember",
    "AsyncJob",
    "AsyncLeadership",
    "AsyncLease",
    "AsyncLock",
    "AsyncMirror",
    "AsyncNamespace",
    "AsyncQueue",
    "AsyncReadWriteLock",
    "AsyncSemaphore",
    "AsyncTransaction",
    "AsyncWatch",
    "AuthStatus",
    "AuthenticationFailed",
    "CallerUsage",
    "Change",
    "Client",
    "ClientClosed",
    "ClientOptions",
    "ClusterChanged",
    "ClusterChangedLeaseLost",
    "ClusterChangedUnknownOutcome",
    "Code",
    "Codec",
    "Compacted",
    "Compare",
    "Comparison",
    "DeadlineExceeded",
    "Delete",
    "DeleteResult",
    "Diff",
    "Difference",
    "Duration",
    "Election",
    "EndpointCallers",
    "EndpointHash",
    "EndpointStatus",
    "Event",
    "FailedJob",
    "FailedPrecondition",
    "FutureRevision",
    "Get",
    "Group",
    "GroupMember",
    "Increment",
    "InvalidArgument",
    "Job",
    "JobLost",
    "KeyValue",
    "KvError",
    "Leadership",
    "Lease",
    "LeaseLost",
    "LeaseRef",
    "LeaseStatus",
    "Lock",
    "Member",
    "Mirror",
    "MirrorSnapshot",
    "Moment",
    "Namespace",
    "NoLeader",
    "NotAcquired",
    "NotFound",
    "OutOfRange",
    "Permission",
    "PermissionDenied",
    "PrefixUsage",
    "Put",
    "PutResult",
    "Queue",
    "QueueEmpty",
    "QueueStats",
    "RangeOptions",
    "RangeResult",
    "ReadWriteLock",
    "RequestRejected",
    "ResourceExhausted",
    "RetrySessionExpired",
    "Rollback",
    "RollbackConflict",
    "RollbackTooLarge",
    "Schedule",
    "Semaphore",
    "ServerFailed",
    "TlsError",
    "Transaction",
    "TxnResult",
    "Unauthenticated",
    "Unavailable",
    "UndecodableValue",
    "UnknownOutcome",
    "Unsupported",
    "Watch",
]

__version__ = "1.0.0"  # not read from metadata, because two distributions ship this package
