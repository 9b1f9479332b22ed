"""The types that the clients return and accept, for annotations. An application does not create these itself."""

from kvclient._connection.calls import RangeOptions
from kvclient.api.auth import AsyncAuth, AuthStatus, Permission
from kvclient.api.changes import AsyncChanges
from kvclient.api.cluster import AsyncCluster
from kvclient.api.history import Change, Diff
from kvclient.api.lease import AsyncLease
from kvclient.api.maintenance import AsyncMaintenance
from kvclient.api.plan import Difference, Plan
from kvclient.api.watch import AsyncWatch
from kvclient.async_client import AsyncNamespace, AsyncTransaction
from kvclient.blocking.api import Changes, Lease, Watch
from kvclient.blocking.auth import Auth
from kvclient.blocking.client import Namespace, Transaction
from kvclient.blocking.cluster import Cluster
from kvclient.blocking.maintenance import Maintenance
from kvclient.blocking.recipes import (
    Election,
    Group,
    GroupMember,
    Leadership,
    Lock,
    Mirror,
    Observer,
    ReadWriteLock,
    Semaphore,
)
from kvclient.model.arguments import Duration, LeaseRef, Moment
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
from kvclient.model.transaction import Comparison
from kvclient.options import ClientOptions
from kvclient.recipes.group import AsyncGroup, AsyncGroupMember
from kvclient.recipes.informer import AsyncObserver
from kvclient.recipes.locks import AsyncElection, AsyncLeadership, AsyncLock
from kvclient.recipes.mirror import AsyncMirror, MirrorSnapshot
from kvclient.recipes.semaphore import AsyncReadWriteLock, AsyncSemaphore

__all__ = [
    "Alarm",
    "AsyncAuth",
    "AsyncChanges",
    "AsyncCluster",
    "AsyncElection",
    "AsyncGroup",
    "AsyncGroupMember",
    "AsyncLeadership",
    "AsyncLease",
    "AsyncLock",
    "AsyncMaintenance",
    "AsyncMirror",
    "AsyncNamespace",
    "AsyncObserver",
    "AsyncReadWriteLock",
    "AsyncSemaphore",
    "AsyncTransaction",
    "AsyncWatch",
    "Auth",
    "AuthStatus",
    "CallerUsage",
    "Change",
    "Changes",
    "ClientOptions",
    "Cluster",
    "Comparison",
    "DeleteResult",
    "Diff",
    "Difference",
    "Duration",
    "Election",
    "EndpointCallers",
    "EndpointHash",
    "EndpointStatus",
    "Event",
    "Group",
    "GroupMember",
    "KeyValue",
    "Leadership",
    "Lease",
    "LeaseRef",
    "LeaseStatus",
    "Lock",
    "Maintenance",
    "Member",
    "Mirror",
    "MirrorSnapshot",
    "Moment",
    "Namespace",
    "Observer",
    "Permission",
    "Plan",
    "PrefixUsage",
    "PutResult",
    "RangeOptions",
    "RangeResult",
    "ReadWriteLock",
    "Semaphore",
    "Transaction",
    "TxnResult",
    "Watch",
]
