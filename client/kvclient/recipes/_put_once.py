"""Writes the key of a leader or of a group member exactly once, without a session, on kvstore and on etcd.

If a node is slow to answer a unary request, the client sends a second copy of the request. The first copy may still
arrive much later, after the caller's next write, and would overwrite that newer value. Each put here is therefore
conditional on the key's mod revision. Once any write has changed the key, a late copy fails its comparison and has no
effect.
"""

from collections.abc import Callable
from typing import Any, cast

from kvclient._connection.calls import transaction
from kvclient._connection.manager import ConnectionManager
from kvclient.api.keep_alive import KeepAlive, clock
from kvclient.model.results import KeyValue, RangeResult
from kvclient.model.transaction import Compare, Get, Put, TransactionBuilder
from kvclient.shared.clock import remaining_s


async def put_once(
    connections: ConnectionManager,
    keep_alive: KeepAlive,
    *,
    key: bytes,
    value: bytes,
    mod_revision: int,
    may_replace: Callable[[KeyValue | None], bool],
    deadline: float,
) -> int | None:
    """Put a key on the lease of `keep_alive`. Return its new mod revision, or None if `may_replace` refuses.

    Args:
        mod_revision: The mod revision that the key is expected to have, or 0 if it is expected to be absent.
        may_replace: Called if the key does not have that mod revision, to decide whether to write it anyway. It
            receives the stored key, or None if the key is absent.
        deadline: A time on `clock`.

    Raises:
        ClusterChanged: If a request reaches a different cluster from the one that granted the lease.
        KvError: If a request fails for another reason.
    """
    put = Put(key, value, keep_alive.lease_id)
    while True:
        txn = TransactionBuilder[Any]().when(Compare.mod(key) == mod_revision).then(put).otherwise(Get(key))
        result = await connections.run_unary(
            transaction(txn), remaining_s(deadline, clock()), is_idempotent=True, cluster_id=keep_alive.cluster_id
        )
        if result.succeeded:
            return result.revision

        listing = cast("RangeResult", result.results[0])
        found = next(iter(listing), None)
        if not may_replace(found):
            return None
        if found is not None and found.lease == keep_alive.lease_id and found.value == value:
            return found.mod_revision  # another copy of this request has already written the key
        mod_revision = 0 if found is None else found.mod_revision
