"""Writes the key of a leader or of a group member exactly once, without a session, on kvstore and on etcd.

A unary request is sent again if its node is slow, and the first copy may then arrive after the caller's next write.
Each put here is therefore conditional on the key's mod revision: once any write has changed the key, a copy is void.
"""

from collections.abc import Callable
from typing import Any, cast

from kvclient._connection.calls import transaction
from kvclient._connection.context import remaining_s
from kvclient._connection.manager import ConnectionManager
from kvclient.api.keep_alive import KeepAlive, clock
from kvclient.model.results import KeyValue, RangeResult
from kvclient.model.transaction import Compare, Get, Put, TransactionBuilder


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
    """Put a key on the lease of `keep_alive`. Return its new mod revision, or None if it may not be replaced.

    Args:
        mod_revision: The mod revision that the key is expected to have, or 0 if it is expected to be absent.
        may_replace: Decides whether to go on if the key is not as expected. It receives the key, or None if absent.
        deadline: A time on `clock`.

    Raises:
        KvError: If a request fails; `ClusterChanged` if it reaches another cluster than the one that granted the lease.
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
            return found.mod_revision  # another copy of this request came first
        mod_revision = 0 if found is None else found.mod_revision
