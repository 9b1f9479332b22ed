"""The client API: etcd's v3 services and the session stream, as async handlers over protobuf messages.

Handlers reach the replica through `Backend` and report failures by raising `ApiError`. They do not depend on a
transport: `kvstore.api.frontend` serves the table from `all_methods` over gRPC and JSON. Every read and write of keys
goes through `kvstore.api.pipeline`, which is the place to start.

The *session stream* is an extra RPC through which kvclient pipelines requests and retries writes safely.
"""

from kvstore.api.errors import ApiError
from kvstore.api.method import Caller, Context, Method, Policy, StreamHandler
from kvstore.api.registry import all_methods

__all__ = ["ApiError", "Caller", "Context", "Method", "Policy", "StreamHandler", "all_methods"]
