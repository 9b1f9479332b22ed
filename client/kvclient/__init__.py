"""Python client for kvstore and other servers that implement the etcd v3 API.

Use `Client` in blocking code and `AsyncClient` with asyncio:

    from kvclient import Client

    with Client("10.0.0.1:2379,10.0.0.2:2379") as client:
        client.put("greeting", "hello")
        print(client.get("greeting").value)

Retries never apply a write twice. If the client cannot determine whether a write was applied, it raises
`UnknownOutcome`; any other error means that the write was not applied.

This module exports the classes that an application creates, and the errors that it commonly catches. All errors are in
`kvclient.errors`. The types of results, and of objects such as locks, are in `kvclient.types`. You can also import
those types by name, as in `from kvclient import Lock`. `from kvclient import *` leaves them out, because they would
shadow standard library names such as `Lock` and `Event`.
"""

from typing import TYPE_CHECKING

from kvclient._collector import collector_paused

with collector_paused():
    from kvclient import types
    from kvclient.async_client import AsyncClient
    from kvclient.blocking.client import Client
    from kvclient.errors import (
        ClientClosed,
        ClusterBehind,
        ClusterChanged,
        Compacted,
        DeadlineExceeded,
        FailedPrecondition,
        InvalidArgument,
        KvError,
        LeaseLost,
        NotAcquired,
        NotFound,
        PermissionDenied,
        QuotaExceeded,
        RequestRejected,
        ResourceExhausted,
        Unavailable,
        UnknownOutcome,
    )
    from kvclient.model.transaction import Compare, Delete, Get, Increment, Put
    from kvclient.model.values import BYTES, JSON, TEXT, Codec, UndecodableValue
    from kvclient.recipes._update import DELETE

# isort: off
if TYPE_CHECKING:
    # The form `X as X` tells type checkers that X is exported, although it is not in `__all__`. Pyright would not treat
    # the names from `from kvclient.types import *` as exported, because this module has an `__all__`.
    from kvclient.types import (
        Alarm as Alarm,
        AsyncAuth as AsyncAuth,
        AsyncChanges as AsyncChanges,
        AsyncCluster as AsyncCluster,
        AsyncElection as AsyncElection,
        AsyncGroup as AsyncGroup,
        AsyncGroupMember as AsyncGroupMember,
        AsyncLeadership as AsyncLeadership,
        AsyncLease as AsyncLease,
        AsyncLive as AsyncLive,
        AsyncLock as AsyncLock,
        AsyncMaintenance as AsyncMaintenance,
        AsyncMirror as AsyncMirror,
        AsyncNamespace as AsyncNamespace,
        AsyncObserver as AsyncObserver,
        AsyncQuotas as AsyncQuotas,
        AsyncReadWriteLock as AsyncReadWriteLock,
        AsyncSemaphore as AsyncSemaphore,
        AsyncTransaction as AsyncTransaction,
        AsyncWatch as AsyncWatch,
        Auth as Auth,
        AuthStatus as AuthStatus,
        CallerUsage as CallerUsage,
        Change as Change,
        ClientOptions as ClientOptions,
        Changes as Changes,
        Cluster as Cluster,
        Comparison as Comparison,
        DeleteResult as DeleteResult,
        Diff as Diff,
        Difference as Difference,
        Duration as Duration,
        Election as Election,
        EndpointCallers as EndpointCallers,
        EndpointHash as EndpointHash,
        EndpointStatus as EndpointStatus,
        Event as Event,
        Group as Group,
        GroupMember as GroupMember,
        KeyValue as KeyValue,
        Leadership as Leadership,
        Lease as Lease,
        LeaseRef as LeaseRef,
        LeaseStatus as LeaseStatus,
        Live as Live,
        Lock as Lock,
        Maintenance as Maintenance,
        Member as Member,
        Mirror as Mirror,
        MirrorSnapshot as MirrorSnapshot,
        Moment as Moment,
        Namespace as Namespace,
        Observer as Observer,
        Permission as Permission,
        Plan as Plan,
        PrefixUsage as PrefixUsage,
        PutResult as PutResult,
        Quota as Quota,
        QuotaList as QuotaList,
        Quotas as Quotas,
        RangeOptions as RangeOptions,
        RangeResult as RangeResult,
        ReadWriteLock as ReadWriteLock,
        Semaphore as Semaphore,
        Transaction as Transaction,
        TxnResult as TxnResult,
        Watch as Watch,
    )
else:

    def __getattr__(name: str) -> object:
        if name not in types.__all__:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return getattr(types, name)

    def __dir__() -> list[str]:
        return sorted({*globals(), *types.__all__})
# isort: on

__all__ = [
    "BYTES",
    "DELETE",
    "JSON",
    "TEXT",
    "AsyncClient",
    "Client",
    "ClientClosed",
    "ClusterBehind",
    "ClusterChanged",
    "Codec",
    "Compacted",
    "Compare",
    "DeadlineExceeded",
    "Delete",
    "FailedPrecondition",
    "Get",
    "Increment",
    "InvalidArgument",
    "KvError",
    "LeaseLost",
    "NotAcquired",
    "NotFound",
    "PermissionDenied",
    "Put",
    "QuotaExceeded",
    "RequestRejected",
    "ResourceExhausted",
    "Unavailable",
    "UndecodableValue",
    "UnknownOutcome",
]

# The version is written out instead of being read from the package metadata. Metadata is looked up by the name of a
# distribution, and two different distributions ship this package.
__version__ = "1.2.0"
