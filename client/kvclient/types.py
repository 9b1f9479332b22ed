"""The types that the clients return and accept, for annotations. An application does not create these itself."""

# The form `X as X` tells type checkers that X is exported.
from typing import TYPE_CHECKING

from kvclient._connection.calls import RangeOptions as RangeOptions
from kvclient.api.auth import AsyncAuth as AsyncAuth
from kvclient.api.changes import AsyncChanges as AsyncChanges
from kvclient.api.cluster import AsyncCluster as AsyncCluster
from kvclient.api.lease import AsyncLease as AsyncLease
from kvclient.api.maintenance import AsyncMaintenance as AsyncMaintenance
from kvclient.api.quotas import AsyncQuotas as AsyncQuotas
from kvclient.api.watch import AsyncWatch as AsyncWatch
from kvclient.async_client import AsyncNamespace as AsyncNamespace
from kvclient.async_client import AsyncTransaction as AsyncTransaction
from kvclient.blocking.api import Changes as Changes
from kvclient.blocking.api import Lease as Lease
from kvclient.blocking.api import Watch as Watch
from kvclient.blocking.auth import Auth as Auth
from kvclient.blocking.client import Namespace as Namespace
from kvclient.blocking.client import Transaction as Transaction
from kvclient.blocking.cluster import Cluster as Cluster
from kvclient.blocking.maintenance import Maintenance as Maintenance
from kvclient.blocking.quotas import Quotas as Quotas
from kvclient.blocking.recipes import Election as Election
from kvclient.blocking.recipes import Group as Group
from kvclient.blocking.recipes import GroupMember as GroupMember
from kvclient.blocking.recipes import Leadership as Leadership
from kvclient.blocking.recipes import Live as Live
from kvclient.blocking.recipes import Lock as Lock
from kvclient.blocking.recipes import Mirror as Mirror
from kvclient.blocking.recipes import Observer as Observer
from kvclient.blocking.recipes import ReadWriteLock as ReadWriteLock
from kvclient.blocking.recipes import Semaphore as Semaphore
from kvclient.model.arguments import Duration as Duration
from kvclient.model.arguments import LeaseRef as LeaseRef
from kvclient.model.arguments import Moment as Moment
from kvclient.model.changes import Change as Change
from kvclient.model.changes import Diff as Diff
from kvclient.model.changes import Difference as Difference
from kvclient.model.changes import Plan as Plan
from kvclient.model.permissions import AuthStatus as AuthStatus
from kvclient.model.permissions import Permission as Permission
from kvclient.model.quotas import Quota as Quota
from kvclient.model.quotas import QuotaList as QuotaList
from kvclient.model.reports import Alarm as Alarm
from kvclient.model.reports import CallerUsage as CallerUsage
from kvclient.model.reports import EndpointCallers as EndpointCallers
from kvclient.model.reports import EndpointHash as EndpointHash
from kvclient.model.reports import PrefixUsage as PrefixUsage
from kvclient.model.results import DeleteResult as DeleteResult
from kvclient.model.results import EndpointStatus as EndpointStatus
from kvclient.model.results import Event as Event
from kvclient.model.results import KeyValue as KeyValue
from kvclient.model.results import LeaseStatus as LeaseStatus
from kvclient.model.results import Member as Member
from kvclient.model.results import PutResult as PutResult
from kvclient.model.results import RangeResult as RangeResult
from kvclient.model.results import TxnResult as TxnResult
from kvclient.model.transaction import Comparison as Comparison
from kvclient.options import ClientOptions as ClientOptions
from kvclient.recipes.group import AsyncGroup as AsyncGroup
from kvclient.recipes.group import AsyncGroupMember as AsyncGroupMember
from kvclient.recipes.informer import AsyncObserver as AsyncObserver
from kvclient.recipes.live import AsyncLive as AsyncLive
from kvclient.recipes.locks import AsyncElection as AsyncElection
from kvclient.recipes.locks import AsyncLeadership as AsyncLeadership
from kvclient.recipes.locks import AsyncLock as AsyncLock
from kvclient.recipes.mirror import AsyncMirror as AsyncMirror
from kvclient.recipes.mirror import MirrorSnapshot as MirrorSnapshot
from kvclient.recipes.semaphore import AsyncReadWriteLock as AsyncReadWriteLock
from kvclient.recipes.semaphore import AsyncSemaphore as AsyncSemaphore

if not TYPE_CHECKING:
    __all__ = sorted(name for name in globals() if name[0].isupper() and name != "TYPE_CHECKING")
