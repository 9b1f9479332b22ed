"""The table of RPC methods: maps each gRPC path to its handler and message classes."""

from collections.abc import AsyncIterator, Callable, Coroutine
from dataclasses import dataclass
from typing import Any

from google.protobuf.message import Message
from kvproto.etcd import election_pb2 as election
from kvproto.etcd import lock_pb2 as lock
from kvproto.etcd import rpc_pb2 as rpc
from kvproto.session_pb2 import ClientBatch, ServerBatch

from kvstore.api.backend import Backend
from kvstore.api.base import Context
from kvstore.api.cluster import ClusterService
from kvstore.api.concurrency import ElectionService, LockService, WaitQueues
from kvstore.api.kv import BatchedKvService, BatchHandler, KvService, is_plain_get
from kvstore.api.lease import LeaseService
from kvstore.api.maintenance import MaintenanceService
from kvstore.api.session import SessionService
from kvstore.api.watch import PROGRESS_INTERVAL_S, WatchService
from kvstore.state.validation import is_plain_put

StreamHandler = Callable[[AsyncIterator[Any], Context], AsyncIterator[Message | bytes]]
"""Consumes requests and yields responses, as messages or already encoded. Fails by raising `ApiError`."""

Handler = Callable[[Any, Context], Coroutine[Any, Any, Message]]
"""Returns the response to a unary request. Fails by raising `ApiError`."""


@dataclass(frozen=True, slots=True)
class Method:
    """An RPC method at `/package.Service/Name`. It has either a `handler` or a `stream_handler`."""

    path: str
    handler: Handler | None
    request_class: type[Message]
    response_class: type[Message]
    stream_handler: StreamHandler | None = None
    batch_handler: BatchHandler | None = None

    @property
    def service(self) -> str:
        """The service name, including its package."""
        return self.path.split("/")[1]

    @property
    def name(self) -> str:
        """The method name within its service."""
        return self.path.split("/")[2]


def etcd_methods(backend: Backend, *, watch_progress_s: float = PROGRESS_INTERVAL_S) -> dict[str, Method]:
    """Create the etcd v3 services and return their methods by path.

    Args:
        backend: The node that executes requests.
        watch_progress_s: Interval between progress notifications to idle watches.
    """
    kv = KvService(backend)
    together = BatchedKvService(backend)
    gets, puts = BatchHandler(is_plain_get, together.get), BatchHandler(is_plain_put, together.put)
    maintenance = MaintenanceService(backend)
    cluster = ClusterService(backend)
    watches = WatchService(backend, progress_interval_s=watch_progress_s)
    leases = LeaseService(backend)
    lines = WaitQueues(backend, kv, leases, watches)
    locks = LockService(kv, lines)
    elections = ElectionService(kv, lines, watches)
    methods = (
        Method("/etcdserverpb.KV/Range", kv.range, rpc.RangeRequest, rpc.RangeResponse, batch_handler=gets),
        Method("/etcdserverpb.KV/Put", kv.put, rpc.PutRequest, rpc.PutResponse, batch_handler=puts),
        Method("/etcdserverpb.KV/DeleteRange", kv.delete_range, rpc.DeleteRangeRequest, rpc.DeleteRangeResponse),
        Method("/etcdserverpb.KV/Txn", kv.txn, rpc.TxnRequest, rpc.TxnResponse),
        Method("/etcdserverpb.KV/Compact", kv.compact, rpc.CompactionRequest, rpc.CompactionResponse),
        _stream("/etcdserverpb.Watch/Watch", watches.watch, rpc.WatchRequest, rpc.WatchResponse),
        Method("/etcdserverpb.Lease/LeaseGrant", leases.grant, rpc.LeaseGrantRequest, rpc.LeaseGrantResponse),
        Method("/etcdserverpb.Lease/LeaseRevoke", leases.revoke, rpc.LeaseRevokeRequest, rpc.LeaseRevokeResponse),
        _stream(
            "/etcdserverpb.Lease/LeaseKeepAlive",
            leases.keep_alive,
            rpc.LeaseKeepAliveRequest,
            rpc.LeaseKeepAliveResponse,
        ),
        Method(
            "/etcdserverpb.Lease/LeaseTimeToLive",
            leases.time_to_live,
            rpc.LeaseTimeToLiveRequest,
            rpc.LeaseTimeToLiveResponse,
        ),
        Method("/etcdserverpb.Lease/LeaseLeases", leases.leases, rpc.LeaseLeasesRequest, rpc.LeaseLeasesResponse),
        Method("/v3lockpb.Lock/Lock", locks.lock, lock.LockRequest, lock.LockResponse),
        Method("/v3lockpb.Lock/Unlock", locks.unlock, lock.UnlockRequest, lock.UnlockResponse),
        Method(
            "/v3electionpb.Election/Campaign", elections.campaign, election.CampaignRequest, election.CampaignResponse
        ),
        Method(
            "/v3electionpb.Election/Proclaim", elections.proclaim, election.ProclaimRequest, election.ProclaimResponse
        ),
        Method("/v3electionpb.Election/Leader", elections.leader, election.LeaderRequest, election.LeaderResponse),
        _stream("/v3electionpb.Election/Observe", elections.observe, election.LeaderRequest, election.LeaderResponse),
        Method("/v3electionpb.Election/Resign", elections.resign, election.ResignRequest, election.ResignResponse),
        Method("/etcdserverpb.Maintenance/Status", maintenance.status, rpc.StatusRequest, rpc.StatusResponse),
        Method("/etcdserverpb.Maintenance/Alarm", maintenance.alarm, rpc.AlarmRequest, rpc.AlarmResponse),
        Method(
            "/etcdserverpb.Maintenance/Defragment",
            maintenance.defragment,
            rpc.DefragmentRequest,
            rpc.DefragmentResponse,
        ),
        Method("/etcdserverpb.Maintenance/Hash", maintenance.hash, rpc.HashRequest, rpc.HashResponse),
        Method("/etcdserverpb.Maintenance/HashKV", maintenance.hash_kv, rpc.HashKVRequest, rpc.HashKVResponse),
        Method(
            "/etcdserverpb.Maintenance/MoveLeader",
            maintenance.move_leader,
            rpc.MoveLeaderRequest,
            rpc.MoveLeaderResponse,
        ),
        _stream("/etcdserverpb.Maintenance/Snapshot", maintenance.snapshot, rpc.SnapshotRequest, rpc.SnapshotResponse),
        Method("/etcdserverpb.Cluster/MemberList", cluster.member_list, rpc.MemberListRequest, rpc.MemberListResponse),
        Method("/etcdserverpb.Cluster/MemberAdd", cluster.member_add, rpc.MemberAddRequest, rpc.MemberAddResponse),
        Method(
            "/etcdserverpb.Cluster/MemberRemove",
            cluster.member_remove,
            rpc.MemberRemoveRequest,
            rpc.MemberRemoveResponse,
        ),
        Method(
            "/etcdserverpb.Cluster/MemberUpdate",
            cluster.member_update,
            rpc.MemberUpdateRequest,
            rpc.MemberUpdateResponse,
        ),
        Method(
            "/etcdserverpb.Cluster/MemberPromote",
            cluster.member_promote,
            rpc.MemberPromoteRequest,
            rpc.MemberPromoteResponse,
        ),
    )
    return {method.path: method for method in methods}


def all_methods(backend: Backend, *, watch_progress_s: float) -> dict[str, Method]:
    """Return `etcd_methods` plus the session stream."""
    sessions = SessionService(backend)
    stream = _stream("/kvstore.session.v1.Session/Stream", sessions.stream, ClientBatch, ServerBatch)
    methods = etcd_methods(backend, watch_progress_s=watch_progress_s)
    return methods | {stream.path: stream}


def _stream(path: str, handler: StreamHandler, request_class: type[Message], response_class: type[Message]) -> Method:
    return Method(path, None, request_class, response_class, stream_handler=handler)
