"""The table of RPC methods: maps each method of the .proto files to its handler and to who may call it.

The server calls `all_methods` when it starts to serve, and `kvstore.api.frontend` dispatches calls through the result.
"""

from collections.abc import Callable
from functools import partial
from inspect import isasyncgenfunction
from typing import Any

from kvproto.methods import PATHS, message_classes

from kvstore.api.auth.audit import AuditLog
from kvstore.api.auth.interceptor import AuthInterceptor
from kvstore.api.auth.service import AuthService
from kvstore.api.auth.tokens import TOKEN_TTL_S, TokenProvider
from kvstore.api.backend import Backend
from kvstore.api.callers import list_callers
from kvstore.api.cluster import ClusterService
from kvstore.api.concurrency import ElectionService, LockService, WaitQueues
from kvstore.api.console import ConsoleService
from kvstore.api.erasure import ErasureService, MemberCalls
from kvstore.api.history import HistoryService
from kvstore.api.kv import KvService
from kvstore.api.last_backup import LastBackup
from kvstore.api.lease import LeaseService
from kvstore.api.log_readers import LogReaders
from kvstore.api.maintenance import MaintenanceService
from kvstore.api.method import BatchHandler, Method, Policy
from kvstore.api.metrics import RequestMetrics
from kvstore.api.pipeline.write_path import WritePath
from kvstore.api.quotas import QuotaService
from kvstore.api.session import SessionService
from kvstore.api.watch import PROGRESS_INTERVAL_S, WatchService


def all_methods(
    backend: Backend,
    *,
    peer_scheme: str = "http",
    watch_progress_interval_s: float = PROGRESS_INTERVAL_S,
    token_ttl_s: int = TOKEN_TTL_S,
    audit: AuditLog | None = None,
    metrics: RequestMetrics | None = None,
    last_backup: LastBackup | None = None,
    erasure_calls: MemberCalls | None = None,
    log_readers: LogReaders | None = None,
) -> dict[str, Method]:
    """Create the etcd v3 services and the session stream.

    Args:
        peer_scheme: Scheme of the members' peer URLs, `https` if peers use TLS.
        watch_progress_interval_s: Interval between progress notifications to idle watches.
        token_ttl_s: How long an unused auth token stays valid.
        audit: Receives logins, denials and administrative calls.
        metrics: Counts the requests inside session streams, which the gRPC server sees only as one call.

    Returns:
        The methods of these services by gRPC path, each wrapped in a check of the `Policy` that says who may call it.
    """
    tokens = TokenProvider(backend, WritePath(backend), ttl_s=token_ttl_s)
    auth = AuthService(backend, WritePath(backend), tokens)
    console = ConsoleService(backend, tokens)
    sessions = SessionService.create(backend, metrics)
    kv = KvService.create(backend)
    maintenance = MaintenanceService(backend, WritePath(backend), log_readers)
    erasure = ErasureService(backend, WritePath(backend), erasure_calls or MemberCalls())
    history = HistoryService(backend)
    quotas = QuotaService(backend, WritePath(backend))
    cluster = ClusterService(backend, peer_scheme=peer_scheme)
    watches = WatchService(backend, progress_interval_s=watch_progress_interval_s)
    if metrics is not None:
        metrics.add_gauge("etcd_debugging_mvcc_watcher_total", "Active watches.", watches.count_watches)
    lease_writes = WritePath(backend)
    leases = LeaseService(backend, lease_writes)
    queues = WaitQueues(backend, kv, leases, watches)  # where clients wait their turn for a lock or an election
    locks = LockService(kv, queues)
    elections = ElectionService(kv, queues, watches)
    # Each row has a method's name, its policy, its handler and, optionally, a handler for a whole batch of calls.
    methods = (
        _method("KV/Range", Policy.USER, kv.range_in_parts, kv.range_batch),
        _method("KV/Put", Policy.USER, kv.put, kv.put_batch),
        _method("KV/DeleteRange", Policy.USER, kv.delete_range, kv.writes.write),
        _method("KV/Txn", Policy.USER, kv.txn, kv.txn_batch),
        _method("KV/RangeStream", Policy.USER, kv.range_stream),
        _method("KV/Compact", Policy.ROOT, kv.compact),
        _method("Watch/Watch", Policy.USER, watches.watch, ends_without_leader=True),
        _method("Lease/LeaseGrant", Policy.USER, leases.grant, lease_writes.write),
        _method("Lease/LeaseRevoke", Policy.USER, leases.revoke, lease_writes.write),
        _method("Lease/LeaseKeepAlive", Policy.USER, leases.keep_alive, ends_without_leader=True),
        _method("Lease/LeaseTimeToLive", Policy.USER, leases.time_to_live),
        _method("Lease/LeaseLeases", Policy.USER, leases.leases),
        _method("Lock/Lock", Policy.USER, locks.lock),
        _method("Lock/Unlock", Policy.USER, locks.unlock),
        _method("Election/Campaign", Policy.USER, elections.campaign),
        _method("Election/Proclaim", Policy.USER, elections.proclaim),
        _method("Election/Leader", Policy.USER, elections.leader),
        _method("Election/Observe", Policy.USER, elections.observe),
        _method("Election/Resign", Policy.USER, elections.resign),
        # With `LOCAL_USER`, operators can get a node's status even if the cluster has no quorum.
        _method("Maintenance/Status", Policy.LOCAL_USER, maintenance.status),
        _method("Maintenance/Alarm", Policy.USER, maintenance.alarm),
        _method("Maintenance/Defragment", Policy.ROOT, maintenance.defragment),
        _method("Maintenance/Downgrade", Policy.ROOT, maintenance.downgrade),
        _method("Maintenance/Hash", Policy.ROOT, maintenance.hash),
        _method("Maintenance/HashKV", Policy.ROOT, maintenance.hash_kv),
        _method("Maintenance/MoveLeader", Policy.ROOT, maintenance.move_leader),
        _method("Maintenance/Snapshot", Policy.ROOT, maintenance.snapshot),
        _method("Cluster/MemberList", Policy.USER_OR_PEER, cluster.member_list),  # joining nodes call it
        _method("Cluster/MemberAdd", Policy.ROOT, cluster.member_add),
        _method("Cluster/MemberRemove", Policy.ROOT, cluster.member_remove),
        _method("Cluster/MemberUpdate", Policy.ROOT, cluster.member_update),
        _method("Cluster/MemberPromote", Policy.ROOT, cluster.member_promote),
        # `auth.change` serves every method that modifies users, roles or whether authentication is enabled.
        _method("Auth/AuthEnable", Policy.ROOT, auth.change),
        _method("Auth/AuthDisable", Policy.ROOT, auth.change),
        _method("Auth/AuthStatus", Policy.ROOT, auth.status),
        _method("Auth/Authenticate", Policy.PUBLIC, auth.authenticate),
        _method("Auth/UserAdd", Policy.ROOT, auth.change),
        _method("Auth/UserGet", Policy.USER, auth.user_get),
        _method("Auth/UserList", Policy.ROOT, auth.user_list),
        _method("Auth/UserDelete", Policy.ROOT, auth.change),
        _method("Auth/UserChangePassword", Policy.ROOT, auth.change),
        _method("Auth/UserGrantRole", Policy.ROOT, auth.change),
        _method("Auth/UserRevokeRole", Policy.ROOT, auth.change),
        _method("Auth/RoleAdd", Policy.ROOT, auth.change),
        _method("Auth/RoleGet", Policy.USER, auth.role_get),
        _method("Auth/RoleList", Policy.ROOT, auth.role_list),
        _method("Auth/RoleDelete", Policy.ROOT, auth.change),
        _method("Auth/RoleGrantPermission", Policy.ROOT, auth.change),
        _method("Auth/RoleRevokePermission", Policy.ROOT, auth.change),
        _method("Backups/BackupRecord", Policy.ROOT, (last_backup or LastBackup(backend)).record),
        _method("Callers/CallerList", Policy.ROOT, partial(list_callers, backend)),
        _method("Console/SignOut", Policy.USER, console.sign_out),
        _method("Console/DeletionList", Policy.USER, console.deletion_list),
        _method("Console/LockList", Policy.USER, console.lock_list),
        _method("Upgrade/UpgradeFinalize", Policy.ROOT, cluster.finalize_upgrade),
        _method("Erasure/Erase", Policy.ROOT, erasure.erase),
        _method("Log/LogRead", Policy.ROOT, maintenance.read_log),
        _method("History/StampList", Policy.USER, history.stamp_list),
        _method("History/RevisionAt", Policy.USER, history.revision_at),
        _method("History/Usage", Policy.ROOT, history.usage),
        _method("Quotas/QuotaSet", Policy.ROOT, quotas.set),
        _method("Quotas/QuotaRemove", Policy.ROOT, quotas.remove),
        _method("Quotas/QuotaList", Policy.USER, quotas.list),
        _method("Session/Stream", Policy.USER, sessions.stream, is_multiplexed=True),
    )
    protect = AuthInterceptor(backend, tokens, audit or AuditLog()).protect
    return {method.path: protect(method) for method in methods}


def _method(
    name: str, policy: Policy, handler: Callable[..., Any], batch_handler: BatchHandler | None = None, **traits: Any
) -> Method:
    """Build a `Method`, which is a streaming method if `handler` is an async generator.

    For a streaming method, `traits` sets further fields of `Method`, such as `is_multiplexed`.
    """
    path = PATHS[name]
    messages = message_classes(name)
    if isasyncgenfunction(handler):
        return Method(path, *messages, policy=policy, stream_handler=handler, **traits)
    return Method(path, *messages, policy=policy, handler=handler, batch_handler=batch_handler)
