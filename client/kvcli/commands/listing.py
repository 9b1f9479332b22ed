"""`kv-client ls`, which lists one level of keys, treating "/" as the separator of folders.

With the keys `app/db/host`, `app/db/port` and `app/name`, the folder `app/` has two *entries*: `db/` and `name`.
"""

from collections.abc import Iterable, Iterator
from itertools import chain
from typing import Final

import click
from kvclient.errors import PermissionDenied
from kvclient.model.keys import NO_END, KeyRange, parts_within, prefix_range, to_printable
from kvclient.tools import CommandClient

from kvcli.common import (
    BYTES,
    FOLDER_AS_OPTION,
    ExitCode,
    Settings,
    choose_folder,
    fail,
    preview,
    refuse_carriage_return,
    show_outer_spaces,
)
from kvcli.output import render

# How many keys a request reads for each entry (key or subfolder) that it expects to find. A subfolder is a single
# entry, but may contain many keys. If a subfolder has up to about this many keys, reading all of them is cheaper than
# sending another request to skip them.
_KEYS_PER_ENTRY: Final = 16
_PAGE_KEYS_MAX: Final = 1000


@click.command()
@click.argument("folder", type=BYTES, default="")
@FOLDER_AS_OPTION
@click.pass_obj
def ls(settings: Settings, folder: bytes, *, prefix: bytes | None) -> None:
    """List the keys and subfolders of FOLDER.

    A folder is a key prefix that ends with "/". You may omit that slash. Without FOLDER, lists the top level.

    Prints one full name per line, with unprintable bytes escaped. The names of subfolders end with "/". The listing
    shows a single revision. Large subfolders do not slow the command down, because it skips their contents. Exits with
    1 if FOLDER is neither a folder nor a key.

    If you may read only parts of FOLDER, lists the keys that you may read, and the subfolders that hold such keys.

    \b
    Examples:
      kv-client ls
      kv-client ls app/db/ -o json
      kv-client get --prefix app/ --keys-only    # all levels
    """
    folder = choose_folder(folder, prefix, allows_carriage_return=True)
    client = settings.connect(writes=False)
    prefix = folder.removesuffix(b"/") + b"/" if folder else b""
    parts = [prefix_range(prefix)]
    denial = None
    try:
        names = _list_folder(client, prefix, parts)
        first_name = next(names, None)
    except PermissionDenied as error:
        denial = error
        parts = parts_within(prefix_range(prefix), client.readable_ranges() or [])
        names = _list_folder(client, prefix, parts)
        first_name = next(names, None)
    if first_name is None and folder != prefix and _is_readable_key(client, folder):
        first_name = folder  # the argument names a key, not a folder
    if first_name is None and denial and not parts:
        raise denial
    names = chain([first_name] if first_name else [], names)

    if settings.output == "json":
        entries = []
        for name in names:
            is_folder = name.endswith(b"/") and name != prefix
            entries.append({**render.text_field("key", name), "folder": is_folder})
        render.print_json(entries)
    else:
        for name in names:
            click.echo(to_printable(name))
    if folder and first_name is None:
        refuse_carriage_return(folder)
        subject = "no key that you may read" if denial else "no key"
        fail(ExitCode.NEGATIVE_RESULT, f"{subject} begins with {show_outer_spaces(preview(prefix))}")


def _is_readable_key(client: CommandClient, key: bytes) -> bool:
    try:
        return bool(client.range(key, key + b"\0", count_only=True))
    except PermissionDenied:  # a permission for the folder app/ does not cover the key app
        return False


def _list_folder(client: CommandClient, folder: bytes, parts: Iterable[KeyRange]) -> Iterator[bytes]:
    """Yield the full names of the keys and subfolders that have a key in `parts`, in order."""
    # The first page is read at revision 0, which means the latest revision. The later pages are read at the revision
    # that the first page reports.
    revision = 0
    unlisted = folder  # every key before this one belongs to an entry that has been yielded
    for part in parts:
        end = None if part.range_end == NO_END else part.range_end
        limit = _KEYS_PER_ENTRY
        while end is None or unlisted < end:
            page = client.range(max(part.key, unlisted), end, revision=revision, limit=limit, keys_only=True)
            revision = revision or page.revision
            names = (kv.key.removeprefix(folder).partition(b"/") for kv in page)
            entries = list(dict.fromkeys(name + slash for name, slash, _ in names))
            yield from (folder + entry for entry in entries)
            if entries:
                # If the page ends inside a subfolder, skip the rest of that subfolder.
                last = entries[-1]
                unlisted = folder + (prefix_range(last).range_end if last.endswith(b"/") else last + b"\0")
            if not page.more:
                break
            limit = min(_PAGE_KEYS_MAX, _KEYS_PER_ENTRY * len(entries))
