"""The table of RPC methods: maps each gRPC path to its handler and message classes."""

from collections.abc import Callable
from inspect import isasyncgenfunction
from typing import Any

from google.protobuf.message import Message
from kvproto import callers_pb2, history_pb2, log_pb2, upgrade_pb2
from kvproto.etcd import election_pb2, lock_pb2, rpc_pb2
from kvproto.session_pb2 import ClientBatch, ServerBatch

from kvstore.api.auth.audit import AuditLog
from kvstore.api.auth.interceptor import AuthInterceptor
from kvstore.api.auth.service import AuthService
from kvstore.api.auth.tokens import TOKEN_TTL_S, TokenProvider
from kvstore.api.backend import Backend
from kvstore.api.callers import list_callers
from kvstore.api.cluster import ClusterService
from kvstore.api.concurrency import ElectionService, LockService, WaitQueues
from kvstore.api.history import HistoryService
from kvstore.api.kv import KvService
from kvstore.api.lease import LeaseService
from kvstore.api.maintenance import MaintenanceService
from kvstore.api.method import GroupHandler, Method, Policy
from kvstore.api.metrics import RequestMetrics
from kvstore.api.session import SessionService
from kvstore.api.watch import PROGRESS_INTERVAL_S, WatchService

SESSION_PATH = "/kvstore.session.v1.Session/Stream"

ETCD_PACKAGES = {"etcdserverpb": rpc_pb2, "v3lockpb": lock_pb2, "v3electionpb": election_pb2}
"""The generated module for each of etcd's protobuf packages, in dependency order."""

_PACKAGES = ETCD_PACKAGES | {own.DESCRIPTOR.package: own for own in (callers_pb2, history_pb2, log_pb2, upgrade_pb2)}

_IRREGULAR_MESSAGES: dict[str, tuple[type[Message], type[Message]]] = {
    "/etcdserverpb.KV/RangeStream": (rpc_pb2.RangeRequest, rpc_pb2.RangeStreamResponse),
    "/etcdserverpb.KV/Compact": (rpc_pb2.CompactionRequest, rpc_pb2.CompactionResponse),
    "/v3electionpb.Election/Observe": (election_pb2.LeaderRequest, election_pb2.LeaderResponse),
    SESSION_PATH: (ClientBatch, ServerBatch),
}
"""The request and response classes that are not named after their method."""


def all_methods(
    backend: Backend,
    *,
    peer_scheme: str = "http",
    watch_progress_interval_s: float = PROGRESS_INTERVAL_S,
    token_ttl_s: int = TOKEN_TTL_S,
    audit: AuditLog | None = None,
    metrics: RequestMetrics | None = None,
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
    tokens = TokenProvider(backend, ttl_s=token_ttl_s)
    auth = AuthService(backend, tokens)
    sessions = SessionService(backend, metrics)
    kv = KvService(backend)
    maintenance = MaintenanceService(backend)
    history = HistoryService(backend)
    cluster = ClusterService(backend, peer_scheme=peer_scheme)
    watches = WatchService(backend, progress_interval_s=watch_progress_interval_s)
    if metrics is not None:
        metrics.add_gauge("etcd_debugging_mvcc_watcher_total", "Active watches.", watches.count_watches)
    leases = LeaseService(backend)
    queues = WaitQueues(backend, kv, leases, watches)  # where clients wait their turn for a lock or an election
    locks = LockService(kv, queues)
    elections = ElectionService(kv, queues, watches)
    methods = (
        _method("/etcdserverpb.KV/Range", Policy.USER, kv.range_in_parts, kv.range_group),
        _method("/etcdserverpb.KV/Put", Policy.USER, kv.put, kv.put_group),
        _method("/etcdserverpb.KV/DeleteRange", Policy.USER, kv.delete_range, kv.write),
        _method("/etcdserverpb.KV/Txn", Policy.USER, kv.txn, kv.txn_group),
        _method("/etcdserverpb.KV/RangeStream", Policy.USER, kv.range_stream),
        _method("/etcdserverpb.KV/Compact", Policy.ROOT, kv.compact),
        _method("/etcdserverpb.Watch/Watch", Policy.USER, watches.watch, ends_without_leader=True),
        _method("/etcdserverpb.Lease/LeaseGrant", Policy.USER, leases.grant, leases.write),
        _method("/etcdserverpb.Lease/LeaseRevoke", Policy.USER, leases.revoke, leases.write),
        _method("/etcdserverpb.Lease/LeaseKeepAlive", Policy.USER, leases.keep_alive, ends_without_leader=True),
        _method("/etcdserverpb.Lease/LeaseTimeToLive", Policy.USER, leases.time_to_live),
        _method("/etcdserverpb.Lease/LeaseLeases", Policy.USER, leases.leases),
        _method("/v3lockpb.Lock/Lock", Policy.USER, locks.lock),
        _method("/v3lockpb.Lock/Unlock", Policy.USER, locks.unlock),
        _method("/v3electionpb.Election/Campaign", Policy.USER, elections.campaign),
        _method("/v3electionpb.Election/Proclaim", Policy.USER, elections.proclaim),
        _method("/v3electionpb.Election/Leader", Policy.USER, elections.leader),
        _method("/v3electionpb.Election/Observe", Policy.USER, elections.observe),
        _method("/v3electionpb.Election/Resign", Policy.USER, elections.resign),
        _method("/etcdserverpb.Maintenance/Status", Policy.USER, maintenance.status),
        _method("/etcdserverpb.Maintenance/Alarm", Policy.USER, maintenance.alarm),
        _method("/etcdserverpb.Maintenance/Defragment", Policy.ROOT, maintenance.defragment),
        _method("/etcdserverpb.Maintenance/Downgrade", Policy.ROOT, maintenance.downgrade),
        _method("/etcdserverpb.Maintenance/Hash", Policy.ROOT, maintenance.hash),
        _method("/etcdserverpb.Maintenance/HashKV", Policy.ROOT, maintenance.hash_kv),
        _method("/etcdserverpb.Maintenance/MoveLeader", Policy.ROOT, maintenance.move_leader),
        _method("/etcdserverpb.Maintenance/Snapshot", Policy.ROOT, maintenance.snapshot),
        _method("/etcdserverpb.Cluster/MemberList", Policy.USER_OR_PEER, cluster.member_list),  # joining nodes call it
        _method("/etcdserverpb.Cluster/MemberAdd", Policy.ROOT, cluster.member_add),
        _method("/etcdserverpb.Cluster/MemberRemove", Policy.ROOT, cluster.member_remove),
        _method("/etcdserverpb.Cluster/MemberUpdate", Policy.ROOT, cluster.member_update),
        _method("/etcdserverpb.Cluster/MemberPromote", Policy.ROOT, cluster.member_promote),
        # `auth.change` serves every method that modifies users, roles or whether authentication is enabled.
        _method("/etcdserverpb.Auth/AuthEnable", Policy.ROOT, auth.change),
        _method("/etcdserverpb.Auth/AuthDisable", Policy.ROOT, auth.change),
        _method("/etcdserverpb.Auth/AuthStatus", Policy.ROOT, auth.status),
        _method("/etcdserverpb.Auth/Authenticate", Policy.PUBLIC, auth.authenticate),
        _method("/etcdserverpb.Auth/UserAdd", Policy.ROOT, auth.change),
        _method("/etcdserverpb.Auth/UserGet", Policy.USER, auth.user_get),
        _method("/etcdserverpb.Auth/UserList", Policy.ROOT, auth.user_list),
        _method("/etcdserverpb.Auth/UserDelete", Policy.ROOT, auth.change),
        _method("/etcdserverpb.Auth/UserChangePassword", Policy.ROOT, auth.change),
        _method("/etcdserverpb.Auth/UserGrantRole", Policy.ROOT, auth.change),
        _method("/etcdserverpb.Auth/UserRevokeRole", Policy.ROOT, auth.change),
        _method("/etcdserverpb.Auth/RoleAdd", Policy.ROOT, auth.change),
        _method("/etcdserverpb.Auth/RoleGet", Policy.USER, auth.role_get),
        _method("/etcdserverpb.Auth/RoleList", Policy.ROOT, auth.role_list),
        _method("/etcdserverpb.Auth/RoleDelete", Policy.ROOT, auth.change),
        _method("/etcdserverpb.Auth/RoleGrantPermission", Policy.ROOT, auth.change),
        _method("/etcdserverpb.Auth/RoleRevokePermission", Policy.ROOT, auth.change),
        _method("/kvstore.callers.v1.Callers/CallerList", Policy.ROOT, list_callers),
        _method("/kvstore.upgrade.v1.Upgrade/UpgradeFinalize", Policy.ROOT, cluster.finalize_upgrade),
        _method("/kvstore.log.v1.Log/LogRead", Policy.ROOT, maintenance.read_log),
        _method("/kvstore.history.v1.History/StampList", Policy.USER, history.stamp_list),
        _method("/kvstore.history.v1.History/RevisionAt", Policy.USER, history.revision_at),
        _method("/kvstore.history.v1.History/Usage", Policy.ROOT, history.usage),
        _method(SESSION_PATH, Policy.USER, sessions.stream, is_multiplexed=True),
    )
    protect = AuthInterceptor(backend, tokens, audit or AuditLog()).protect
    return {method.path: protect(method) for method in methods}


def _method(
    path: str, policy: Policy, handler: Callable[..., Any], group_handler: GroupHandler | None = None, **traits: Any
) -> Method:
    """Describe a method. It is a streaming one if `handler` is an async generator."""
    messages = _IRREGULAR_MESSAGES.get(path) or _messages_named_after(path)
    if isasyncgenfunction(handler):
        return Method(path, *messages, policy=policy, stream_handler=handler, **traits)
    return Method(path, *messages, policy=policy, handler=handler, group_handler=group_handler)


def _messages_named_after(path: str) -> tuple[type[Message], type[Message]]:
    _, service, name = path.split("/")
    module = _PACKAGES[service.rpartition(".")[0]]
    if service == "etcdserverpb.Auth":
        name = f"Auth{name.removeprefix('Auth')}"
    return getattr(module, f"{name}Request"), getattr(module, f"{name}Response")
