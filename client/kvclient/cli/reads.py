"""Reads a list of keys at one revision, for `kv-client get` and `kv-client locks`."""

from collections.abc import Sequence

from kvclient._connection import calls
from kvclient._connection.manager import ConnectionManager
from kvclient.model.results import KeyValue, RangeResult
from kvclient.model.transaction import TXN_OPERATIONS_MAX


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
