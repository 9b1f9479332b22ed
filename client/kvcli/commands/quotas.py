"""`kv-client quota`, which sets, lists and removes the storage quotas of folders."""

import click
from kvclient.model.quotas import LIMIT_MAX, Quota, to_bytes_max, warn_if_oversubscribed

from kvcli.common import (
    BYTES,
    ExitCode,
    Settings,
    checked_by,
    fail,
    is_bare_name,
    key_argument,
    preview,
    print_error,
    refuse_carriage_return,
    to_folder,
)
from kvcli.output import render
from kvcli.parsing.suggestions import SuggestingGroup


def _to_prefix(folder: bytes, *, allows_carriage_return: bool = False) -> bytes:
    prefix = to_folder(folder, allows_carriage_return=allows_carriage_return)
    if not prefix:
        raise click.UsageError("PREFIX is empty; the limit of the whole store is kv-server's --quota-backend-bytes")
    return prefix


def _as_argument(quota: Quota) -> str:
    """Return the PREFIX argument that names `quota`."""
    needs_star = is_bare_name(quota.prefix) or quota.prefix.endswith(b"*")
    return key_argument(quota.prefix + b"*" if needs_star else quota.prefix)


@click.group(cls=SuggestingGroup, no_args_is_help=False)
def quota() -> None:
    """Limit the space that each folder may take.

    A folder is charged for its current keys, and for its overwritten and deleted values until the history's retention
    has passed. A write that would exceed the quota is refused. Reads, deletes and lease renewals always work.

    A PREFIX such as shop means the folder shop/. For all keys that begin with shop, write 'shop*'.

    \b
    Examples:
      kv-client quota set shop/ --bytes 64MiB
      kv-client quota list
    """


@quota.command(name="set")
@click.argument("folder", type=BYTES, metavar="PREFIX")
@click.option(
    "--bytes",
    "size",
    metavar="SIZE",
    callback=checked_by(lambda size: size is None or to_bytes_max(size)),
    help="Limit on the folder's size, such as 64MiB. K, M, G and T are powers of 1024, like KiB; "
    "kB, MB, GB and TB are powers of 1000.",
)
@click.option("--keys", type=click.IntRange(0, LIMIT_MAX), metavar="N", help="Limit on its keys; 0 for no limit.")
@click.pass_obj
def set_(settings: Settings, folder: bytes, *, size: str | None, keys: int | None) -> None:
    """Set or change the quota of a folder, and print its use.

    A new quota needs --bytes, and may not overlap another quota. When you change a quota, a limit that you leave out
    stays as it is. No key is deleted if the folder exceeds its new limit. Needs the root role.

    \b
    Examples:
      kv-client quota set shop/ --bytes 64MiB --keys 10000
      kv-client quota set shop/ --bytes 1G    # still at most 10000 keys
    """
    prefix = _to_prefix(folder)
    if size is None and keys is None:
        raise click.UsageError("give a limit, as in --bytes 64MiB")
    result = settings.connect(writes=True).quotas.set(prefix, bytes_max=size, keys_max=keys)
    render.print_quota(result, settings.output)
    if result.used_fraction >= 1:
        print_error(f"{preview(prefix)} is already full, so it refuses the writes that would add to it")


@quota.command(name="list")
@click.pass_obj
def list_(settings: Settings) -> None:
    """Print the use and the limits of each folder.

    Lists the folders that have a quota and in which you may write. The column "used" is the sum of "live" and
    "history". Deleting a key moves its bytes from live to history, where they count until the retention has passed.

    \b
    Examples:
      kv-client quota list
      kv-client quota list -o json
    """
    quotas = settings.connect(writes=False).quotas.list()
    render.print_quotas(quotas.folders, settings.output)
    warn_if_oversubscribed(sum(each.bytes_max for each in quotas), store_bytes_max=quotas.store_bytes_max)


@quota.command()
@click.argument("folder", type=BYTES, metavar="PREFIX")
@click.pass_obj
def remove(settings: Settings, folder: bytes) -> None:
    """Remove the quota of a folder. Its keys stay.

    Exits with 1 if PREFIX has no quota of its own, but another quota covers some of its keys. Needs the root role.

    \b
    Example:
      kv-client quota remove shop/
    """
    prefix = _to_prefix(folder, allows_carriage_return=True)
    quotas = settings.connect(writes=True).quotas
    if not quotas.remove(prefix):
        refuse_carriage_return(folder)
        problem = f"{preview(prefix)} has no quota"
        if other := next((each for each in quotas.list() if each.overlaps(prefix)), None):
            command = f"kv-client quota remove {settings.connection_options()} {_as_argument(other)}"
            advice = f"to remove the quota of {preview(other.prefix)}, which overlaps it, run `{command}`"
            fail(ExitCode.NEGATIVE_RESULT, f"{problem}; {advice}")
        print_error(problem)
    render.print_ok(settings.output)
