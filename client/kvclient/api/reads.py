"""Reads that several features share: a list of keys at one revision, and the ranges that the user may read."""

from collections.abc import Sequence

from kvproto.etcd import rpc_pb2 as rpc
from kvproto.methods import PATHS

from kvclient._connection import calls
from kvclient._connection.manager import ConnectionManager
from kvclient.api.auth import AsyncAuth
from kvclient.errors import FailedPrecondition, PermissionDenied
from kvclient.model.keys import KeyRange, prefix_range
from kvclient.model.results import KeyValue, RangeResult
from kvclient.model.transaction import TXN_OPERATIONS_MAX


async def readable_ranges(connections: ConnectionManager) -> list[KeyRange] | None:
    """Return the key ranges that the user may read. Return None if the server is etcd, and no password is in use."""
    ranges = await _reported_ranges(connections)
    user = connections.context.credentials.user
    return await _granted_ranges(AsyncAuth(connections), user) if ranges is None and user else ranges


async def _granted_ranges(auth: AsyncAuth, user: str) -> list[KeyRange] | None:
    """Return the key ranges that the roles of `user` may read. Users may look up their own roles, on etcd too."""
    try:
        roles = await auth.user_roles(user)
    except FailedPrecondition:  # there is no such user, so authentication is off
        return None
    if "root" in roles:
        return [prefix_range(b"")]
    permissions = [each for role in roles for each in await auth.role_permissions(role)]
    return [KeyRange(each.key, each.range_end or each.key + b"\0") for each in permissions if each.access != "write"]


async def _reported_ranges(connections: ConnectionManager) -> list[KeyRange] | None:
    """Return the key ranges that the user may read, or None if the server is etcd, which does not report them."""

    def parse(response: rpc.StatusResponse) -> list[KeyRange] | None:
        if not response.HasField("caller"):
            return None
        return [KeyRange(each.key, each.range_end) for each in response.caller.readable]

    request = rpc.StatusRequest(with_caller=True)
    call = calls.Call(PATHS["Maintenance/Status"], request, rpc.StatusResponse, parse, is_read=True)
    try:
        return await connections.run_unary(call, None)
    except PermissionDenied:  # some releases of etcd tell only root their status
        return None


async def read_keys(
    connections: ConnectionManager, keys: Sequence[bytes], *, revision: int, serializable: bool = False
) -> RangeResult:
    """Return those of `keys` that exist at `revision`, or at the latest revision if it is 0.

    Unlike `Client.get_many`, this function also returns the store's revision, as the read of a range does.
    """
    kvs: list[KeyValue] = []
    store_revision = 0
    for start in range(0, len(keys), TXN_OPERATIONS_MAX):
        batch = list(keys[start : start + TXN_OPERATIONS_MAX])
        call = calls.get_many(batch, revision=revision or store_revision, serializable=serializable)
        result = await connections.run_unary(call, None)
        store_revision = store_revision or result.revision
        kvs += [kv for read in result.results if isinstance(read, RangeResult) for kv in read.kvs]
    return RangeResult(tuple(kvs), count=len(kvs), more=False, revision=store_revision)
