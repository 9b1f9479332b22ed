"""Tells which keys in a lock's queue stand for holders and waiters. `kvcommon.lock_keys` describes the keys."""

from kvcommon import lock_keys

from kvclient._connection.calls import time_to_live_call
from kvclient._connection.manager import ConnectionManager
from kvclient.model.keys import KeyRange
from kvclient.model.results import KeyValue


def is_intact(queue: KeyRange, kv: KeyValue) -> bool:
    """Return whether a key `NAME/<lease id>` is still attached to that lease, and so will be deleted with the lease."""
    return kv.lease != 0 and kv.key == lock_keys.contender_key(queue.key, kv.lease)


def may_be_contender(queue: KeyRange, kv: KeyValue) -> bool:
    """Return whether a key is intact, or is named after a lease and has been overwritten. See `is_contender`."""
    return lock_keys.may_be_contender(queue.key, kv.key, lease=kv.lease, version=kv.version)


async def is_contender(connections: ConnectionManager, queue: KeyRange, kv: KeyValue) -> bool:
    """Return whether a key stands for a holder or waiter of the lock.

    Both waiters and the observers of an election use this function, so they agree on who holds the lock.

    A contender's key is `NAME/<lease id>`, attached to that lease. Someone may overwrite the key, and so detach it from
    the lease. The contender may not have noticed yet, and may still believe that it holds the lock. An overwritten key
    therefore keeps its place until the lease in its name expires or is revoked.
    """
    if is_intact(queue, kv):
        return True
    if not may_be_contender(queue, kv):
        return False
    lease = await connections.run_unary(time_to_live_call(lock_keys.named_lease(kv.key), keys=False), None)
    return lease is not None
