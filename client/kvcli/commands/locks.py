"""`kv-client locks`, which lists locks and elections."""

from typing import Any

import click
from kvclient.model.keys import to_printable
from kvclient.model.reports import Contender
from kvcommon.lock_keys import named_lease

from kvcli import denials
from kvcli.common import BYTES, FOLDER_AS_OPTION, Settings, choose_folder, preview, print_error
from kvcli.lease_ids import format_lease_id
from kvcli.output import render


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
    queues, unreadable = client.list_locks(prefix)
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
            lease = format_lease_id(named_lease(kv.key))
            rows.append([to_printable(name), state, lease, str(kv.create_revision), to_printable(description)])
    render.print_locks(document, rows, settings.output)


def _to_json(contender: Contender) -> dict[str, Any]:
    kv = contender.kv
    return {
        **render.text_field("key", kv.key),
        "lease": named_lease(kv.key),
        "fencing_token": kv.create_revision,
        **render.text_field("description", contender.description),
    }
