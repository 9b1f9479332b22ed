"""The client API: etcd's v3 services and the session stream, as async handlers over protobuf messages.

Handlers reach the replica through `Backend` and report failures by raising `ApiError`. They do not depend on a
transport. `all_methods` returns a table of all RPC methods, and `kvstore.api.frontend` serves those methods over gRPC
and JSON. Every read and write of keys goes through `kvstore.api.pipeline`, so start reading there.

The *session stream* is an RPC that etcd does not have. kvclient uses it to pipeline requests and to retry writes
safely.
"""

from kvstore.api.errors import ApiError
from kvstore.api.method import Caller, Context, Method, Policy, StreamHandler
from kvstore.api.registry import all_methods

__all__ = ["ApiError", "Caller", "Context", "Method", "Policy", "StreamHandler", "all_methods"]
