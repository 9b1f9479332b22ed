"""Finds the keys that the user may read, so that a listing or a rollback can stay within them."""

from collections.abc import Iterable

from kvproto.etcd import rpc_pb2 as rpc
from kvproto.methods import PATHS

from kvclient._connection import calls
from kvclient._connection.manager import ConnectionManager
from kvclient.errors import PermissionDenied
from kvclient.model.keys import NO_END, KeyRange


async def reported_ranges(connections: ConnectionManager) -> list[KeyRange] | None:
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


def parts_within(wanted: KeyRange, ranges: Iterable[KeyRange]) -> list[KeyRange]:
    """Return the parts of `wanted` that `ranges` cover, in key order and without overlaps."""
    parts: list[KeyRange] = []
    for keys in sorted(filter(None, (intersect(wanted, keys) for keys in ranges))):
        if not parts or (parts[-1].range_end != NO_END and parts[-1].range_end < keys.key):
            parts.append(keys)
        else:
            ends = (parts[-1].range_end, keys.range_end)
            parts[-1] = KeyRange(parts[-1].key, NO_END if NO_END in ends else max(ends))
    return parts


def intersect(first: KeyRange, second: KeyRange) -> KeyRange | None:
    """Return the keys that are in both ranges, or None if there are none."""
    start = max(first.key, second.key)
    end = min((keys.range_end for keys in (first, second) if keys.range_end != NO_END), default=NO_END)
    return KeyRange(start, end) if end == NO_END or start < end else None
