"""The services that clients see: plain async handlers over messages.

``etcd_methods`` is the registry, ``ReplicaPort`` what handlers need of the replica, ``ApiError`` what they raise. No
transport's types come in here: a thin front of the server puts the registry on a wire.
"""

from kvstore.api.backend import Backend, ConfiguredMember, HeaderFields, NodeStatus, SessionSink, SnapshotData
from kvstore.api.base import REQUEST_TIMEOUT_S, Context
from kvstore.api.errors import ApiError, NoLeader, NotReady, TimedOut, TooManyRequests
from kvstore.api.kv import BATCH_BYTES_MAX, BATCH_REQUESTS_MAX, BatchHandler
from kvstore.api.maintenance import ETCD_API_VERSION
from kvstore.api.registry import Handler, Method, StreamHandler, all_methods, etcd_methods

__all__ = [
    "BATCH_BYTES_MAX",
    "BATCH_REQUESTS_MAX",
    "ETCD_API_VERSION",
    "REQUEST_TIMEOUT_S",
    "ApiError",
    "Backend",
    "BatchHandler",
    "ConfiguredMember",
    "Context",
    "Handler",
    "HeaderFields",
    "Method",
    "NoLeader",
    "NodeStatus",
    "NotReady",
    "SessionSink",
    "SnapshotData",
    "StreamHandler",
    "TimedOut",
    "TooManyRequests",
    "all_methods",
    "etcd_methods",
]
