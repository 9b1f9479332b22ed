"""The client API: etcd's v3 services and the session stream, as async handlers over protobuf messages.

Handlers reach the replica through `Backend` and report failures by raising `ApiError`. They do not depend on a
transport: `kvstore.frontend` serves the table from `all_methods` over gRPC and JSON.

The *session stream* is an extra RPC through which kvclient pipelines requests and retries writes safely.
"""

from kvstore.api.backend import Backend, HeaderFields, NodeLimits, NodeStatus, SessionResultsCallback
from kvstore.api.errors import ApiError, NoLeader, NotReady, TimedOut, TooManyRequests
from kvstore.api.maintenance import ETCD_API_VERSION
from kvstore.api.method import BATCH_BYTES_MAX, BATCH_REQUESTS_MAX, Caller, Context, Method, Policy, StreamHandler
from kvstore.api.registry import all_methods

__all__ = [
    "BATCH_BYTES_MAX",
    "BATCH_REQUESTS_MAX",
    "ETCD_API_VERSION",
    "ApiError",
    "Backend",
    "Caller",
    "Context",
    "HeaderFields",
    "Method",
    "NoLeader",
    "NodeLimits",
    "NodeStatus",
    "NotReady",
    "Policy",
    "SessionResultsCallback",
    "StreamHandler",
    "TimedOut",
    "TooManyRequests",
    "all_methods",
]
