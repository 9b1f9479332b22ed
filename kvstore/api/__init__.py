"""The services that clients see: plain async handlers over messages.

``etcd_methods`` is the registry, ``ReplicaPort`` what handlers need of the replica, ``ApiError`` what they raise. No
transport's types come in here: a thin front of the server puts the registry on a wire.
"""

from kvstore.api.backend import ConfiguredMember, HeaderFields, NodeStatus, ReplicaPort, SessionSink, StateCopy
from kvstore.api.base import REQUEST_TIMEOUT_S, Context
from kvstore.api.errors import ApiError, NoLeader, NotReady, TimedOut, TooManyRequests
from kvstore.api.kv import TOGETHER_BYTES_MAX, TOGETHER_MAX, Bunch
from kvstore.api.maintenance import ETCD_API_VERSION
from kvstore.api.registry import Handler, Method, StreamHandler, all_methods, etcd_methods

__all__ = [
    "ETCD_API_VERSION",
    "REQUEST_TIMEOUT_S",
    "TOGETHER_BYTES_MAX",
    "TOGETHER_MAX",
    "ApiError",
    "Bunch",
    "ConfiguredMember",
    "Context",
    "Handler",
    "HeaderFields",
    "Method",
    "NoLeader",
    "NodeStatus",
    "NotReady",
    "ReplicaPort",
    "SessionSink",
    "StateCopy",
    "StreamHandler",
    "TimedOut",
    "TooManyRequests",
    "all_methods",
    "etcd_methods",
]
