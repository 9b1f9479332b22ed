"""The client API: etcd's v3 services and the session stream, as async handlers over protobuf messages.

Handlers reach the replica through `Backend` and report failures by raising `ApiError`. They do not depend on a
transport: `kvstore.frontend` serves the table from `all_methods` over gRPC and JSON.

The *session stream* is an extra RPC through which kvclient pipelines requests and retries writes safely.
"""

from kvstore.api.backend import Backend, HeaderFields, NodeLimits, NodeStatus, SessionResultsCallback, SnapshotData
from kvstore.api.base import REQUEST_TIMEOUT_S, Caller, Context
from kvstore.api.batch import BATCH_BYTES_MAX, BATCH_REQUESTS_MAX, BatchHandler
from kvstore.api.errors import ApiError, NoLeader, NotReady, TimedOut, TooManyRequests
from kvstore.api.maintenance import ETCD_API_VERSION
from kvstore.api.method import Handler, Method, Policy, StreamHandler
from kvstore.api.registry import all_methods, etcd_methods

__all__ = [
    "BATCH_BYTES_MAX",
    "BATCH_REQUESTS_MAX",
    "ETCD_API_VERSION",
    "REQUEST_TIMEOUT_S",
    "ApiError",
    "Backend",
    "BatchHandler",
    "Caller",
    "Context",
    "Handler",
    "HeaderFields",
    "Method",
    "NoLeader",
    "NodeLimits",
    "NodeStatus",
    "NotReady",
    "Policy",
    "SessionResultsCallback",
    "SnapshotData",
    "StreamHandler",
    "TimedOut",
    "TooManyRequests",
    "all_methods",
    "etcd_methods",
]
