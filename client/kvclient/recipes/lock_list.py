"""Finds the locks and elections under a prefix, with their holders and waiters, as the web console does.

The server keeps no list of locks. So the names of all keys under the prefix are scanned, and the keys of locks are
recognized by their names. The values of only those keys are then read, at the same revision as the scan.
"""

from collections import defaultdict
from collections.abc import Sequence

from kvcommon import lock_keys
from kvproto.etcd import rpc_pb2 as rpc

from kvclient._connection import calls
from kvclient._connection.manager import ConnectionManager
from kvclient.api.reads import read_keys, readable_ranges
from kvclient.model.keys import KeyRange, intersect, key_or_prefix, parts_within, prefix_range
from kvclient.model.reports import Contender
from kvclient.model.results import KeyValue
from kvclient.recipes.locks import list_contenders


async def read_queues(
    connections: ConnectionManager, prefix: bytes
) -> tuple[dict[bytes, list[Contender]], list[bytes]]:
    """Read the locks under `prefix`.

    Returns:
        The contenders (holders and waiters) of each lock, by the lock's name. Also the names of the locks that were
        left out because the user may read only some of their keys.
    """
    wanted = key_or_prefix(prefix, prefix=True)
    # If the user may read nothing under the prefix, or the server does not say, scan it anyway. The server then reports
    # any denial.
    ranges = parts_within(wanted, await readable_ranges(connections) or []) or [wanted]
    revision = 0
    keys_by_queue: dict[KeyRange, list[bytes]] = defaultdict(list)
    for keys in ranges:
        scan = calls.Scan(keys, revision=revision, keys_only=True)
        while scan.next_page_call is not None:
            page = await connections.run_unary(scan.next_page_call, None)
            revision = revision or page.revision
            for kv in await _with_leases(connections, list(scan.consume_page(page)), revision):
                name = lock_keys.find_lock(kv.key, lease=kv.lease, version=kv.version)
                if name and lock_keys.queue_prefix(name).startswith(prefix):
                    keys_by_queue[prefix_range(lock_keys.queue_prefix(name))].append(kv.key)

    unreadable = []
    for queue in sorted(keys_by_queue):
        if not any(intersect(queue, keys) == queue for keys in ranges):
            unreadable.append(queue.key.removesuffix(b"/"))
            del keys_by_queue[queue]

    # Read the keys by name, because a lock's whole range may also hold unrelated keys with large values.
    names = [key for keys in keys_by_queue.values() for key in keys]
    stored = {kv.key: kv for kv in await read_keys(connections, names, revision=revision)}
    queues = {}
    for queue in sorted(keys_by_queue):
        kvs = sorted((stored[key] for key in keys_by_queue[queue]), key=lambda kv: kv.create_revision)
        if contenders := await list_contenders(connections, queue, kvs):
            queues[queue.key.removesuffix(b"/")] = contenders
    return queues, unreadable


async def _with_leases(connections: ConnectionManager, page: Sequence[KeyValue], revision: int) -> Sequence[KeyValue]:
    """Return the entries of a `keys_only` page that may belong to a lock, with their leases.

    etcd 3.7 omits the leases from such a page, and only a read of the values returns them. Values can be large, so they
    are read only if the page shows no lease although the server confirms that one of its keys has a lease.
    """
    candidates = [kv for kv in page if lock_keys.ENDS_IN_HEX.search(kv.key)]
    if not candidates or any(kv.lease for kv in page):
        return candidates
    has_no_lease = rpc.Compare(
        key=candidates[0].key, range_end=candidates[-1].key + b"\0", target="LEASE", result="EQUAL", lease=0
    )
    request = rpc.TxnRequest(compare=[has_no_lease])
    call = calls.Call(calls.TXN_METHOD, request, rpc.TxnResponse, lambda response: response.succeeded, is_read=True)
    if await connections.run_unary(call, None):
        return candidates
    return (await read_keys(connections, [kv.key for kv in candidates], revision=revision)).kvs
