"""`kv-client locks`, which lists locks and elections in the same way as the web console's `leases.js`.

The server keeps no list of locks. The command therefore scans the names of all keys in the folder, and recognizes the
keys of locks by their names. It then reads the values of only those keys, at the same revision as the scan.
"""

import re
from collections import defaultdict
from collections.abc import Sequence
from typing import Any, Final

import click
from kvproto.etcd import rpc_pb2 as rpc

from kvclient._connection import calls
from kvclient._connection.manager import ConnectionManager
from kvclient.api.readable import intersect, parts_within, reported_ranges
from kvclient.cli import denials
from kvclient.cli.common import BYTES, FOLDER_AS_OPTION, Settings, choose_folder, preview, print_error
from kvclient.cli.lease_ids import format_lease_id
from kvclient.cli.output import render
from kvclient.cli.reads import read_keys
from kvclient.model.keys import KeyRange, key_or_prefix, to_printable
from kvclient.model.results import KeyValue
from kvclient.recipes.locks import Contender, find_queue, list_contenders

_ENDS_IN_HEX: Final = re.compile(rb"/-?[0-9a-f]{1,16}\Z")  # every key of a lock ends in a lease id


@click.command()
@click.argument("folder", type=BYTES, default="")
@FOLDER_AS_OPTION
@click.pass_obj
def locks(settings: Settings, folder: bytes, *, prefix: bytes | None) -> None:
    """List locks and elections, with who holds and who waits.

    Prints a line for each holder and waiter, in the order of the queue. A line has the lock's name, "holds" or "waits",
    the lease, the fencing token, and the text that describes the holder or waiter. Semaphores and read-write locks are
    included.

    The command needs only permission to read, and skips the keys that you may not read. It scans the names of all keys
    in FOLDER, which by default is the whole store. In a large store, give a folder or the name of a lock as FOLDER.

    \b
    Examples:
      kv-client locks
      kv-client locks jobs/ -o json
    """
    folder = choose_folder(folder, prefix)
    prefix = folder.removesuffix(b"/") + b"/" if folder else b""
    denials.note_keys([(prefix, True)])
    client = settings.connect(writes=False)
    queues, unreadable = client._run(_read_queues(client._inner._connections, prefix))  # noqa: SLF001
    for name in unreadable:
        print_error(f"warning: left out {preview(name)}, since you may not read all of its keys")

    document = []
    rows = []
    for name, contenders in queues.items():
        holders = [_to_json(each) for each in contenders if each.holds]
        waiters = [_to_json(each) for each in contenders if not each.holds]
        document.append({**render.text_field("name", name), "holders": holders, "waiters": waiters})
        for kv, description, holds in contenders:
            state = "holds" if holds else "waits"
            lease = format_lease_id(int(_lease(kv), 16))
            rows.append([to_printable(name), state, lease, str(kv.create_revision), to_printable(description)])
    render.print_locks(document, rows, settings.output)


def _lease(kv: KeyValue) -> str:
    """Return the lease id of a lock's holder or waiter. The id is the last part of the key's name, in hex.

    `kv.lease` is not used, because a key that someone has overwritten may no longer be attached to the lease.
    """
    return kv.key.rpartition(b"/")[2].decode()


def _to_json(contender: Contender) -> dict[str, Any]:
    kv = contender.kv
    return {
        **render.text_field("key", kv.key),
        "lease": int(_lease(kv), 16),
        "fencing_token": kv.create_revision,
        **render.text_field("description", contender.description),
    }


async def _read_queues(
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
    ranges = parts_within(wanted, await reported_ranges(connections) or []) or [wanted]
    revision = 0
    keys_by_queue: dict[KeyRange, list[bytes]] = defaultdict(list)
    for keys in ranges:
        scan = calls.Scan(keys, revision=revision, keys_only=True)
        while scan.next_page_call is not None:
            page = await connections.run_unary(scan.next_page_call, None)
            revision = revision or page.revision
            for kv in await _with_leases(connections, list(scan.consume_page(page)), revision):
                queue = find_queue(kv)
                if queue and queue.key.startswith(prefix):
                    keys_by_queue[queue].append(kv.key)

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
    candidates = [kv for kv in page if _ENDS_IN_HEX.search(kv.key)]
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
