"""The operator commands of `kv-client`: compaction, usage, alarm, hashkv and move-leader."""

from functools import partial
from typing import Final

import click
from kvclient.errors import DeadlineExceeded, KvError, Unsupported
from kvclient.model.arguments import Moment
from kvclient.model.moments import parse_moment

from kvcli.common import (
    BYTES,
    FOLDER_AS_OPTION,
    ExitCode,
    Settings,
    choose_folder,
    fail,
    fail_on_errors,
    print_error,
    revision_option,
    run_writes,
)
from kvcli.output import render
from kvcli.parsing.suggestions import SuggestingGroup

# The maximum number of times that `hashkv` asks for the hashes. If a compaction happens between the answers of two
# nodes, their hashes cannot be compared, and `hashkv` must ask again. That can happen repeatedly, because a busy store
# that has reached its storage quota compacts several times a second.
_HASH_ATTEMPTS: Final = 5


def _advise_on_timeout(settings: Settings, error: KvError | None) -> str:
    """Return advice to append to the error message of a database scan.

    The result is empty unless the scan exceeded a timeout that the user set.
    """
    if isinstance(error, DeadlineExceeded) and not settings.has_default_timeout:
        return f"; a large database needs more than {settings.timeout_s:g} s, so leave out --timeout and KV_TIMEOUT"
    return ""


@click.command()
@click.argument("revision", type=parse_moment)
@click.option("--physical", is_flag=True, help="Wait until the old versions are deleted from the database.")
@click.option("--erase", is_flag=True, help="Wait until no file of any node contains a discarded value.")
@click.pass_obj
def compaction(settings: Settings, revision: Moment, *, physical: bool, erase: bool) -> None:
    """Discard the history of all keys older than REVISION.

    REVISION may also be an ISO 8601 time, or a duration such as 15m, which means 15 minutes ago. A time without a zone
    is local time.

    Discarded values stay in the nodes' files until they happen to be overwritten. With --erase, each node in turn
    replaces its databases with copies, which may take up to half an hour, unless --timeout or KV_TIMEOUT sets a limit.
    If a node cannot do that, the command fails and names the node. Repeat it with the same REVISION to finish.

    \b
    Examples:
      kv-client compaction 1000
      kv-client compaction 0s --erase    # all history up to now
    """
    settings.connect(writes=True).maintenance.compact(revision, physical=physical, erase=erase)
    render.print_ok(settings.output)
    if erase:
        moment = f"revision {revision}" if isinstance(revision, int) else "that time"
        print_error(
            f"the nodes have erased the values that were overwritten or deleted up to {moment}, and no others; "
            "backups and archives still have them"
        )


@click.command()
@click.argument("folder", type=BYTES, default="", metavar="[PREFIX]")
@FOLDER_AS_OPTION
@click.option("--limit", type=click.IntRange(min=1), default=20, show_default=True, help="Number of prefixes to print.")
@click.pass_obj
def usage(settings: Settings, folder: bytes, *, prefix: bytes | None, limit: int) -> None:
    """Show which keys take the space, largest first.

    Keys under PREFIX are grouped by the next part of their name, up to a slash. For example, with the PREFIX app/, the
    keys app/db/host and app/db/port both count towards app/db/.

    The column "live" is the size of the current keys and values, and "history" is the size of their older versions.
    Deleting a key moves its bytes from live to history, and only compaction frees the history. A key that is written
    during the scan may be missing from the live figures.

    If folders under PREFIX have quotas, a second table shows the fullest of them, as "kv-client quota list" does.

    Needs the root role. The scan of a large database may take up to half an hour, unless --timeout or KV_TIMEOUT sets a
    limit.

    \b
    Examples:
      kv-client usage
      kv-client -o json usage /registry/
    """
    prefix = choose_folder(folder, prefix)
    client = settings.connect(writes=False)
    try:
        largest_first = client.maintenance.usage(prefix)
    except DeadlineExceeded as error:
        fail(ExitCode.FAILED, settings.explain(error) + _advise_on_timeout(settings, error))
    try:
        quotas = [quota for quota in client.quotas.list() if quota.overlaps(prefix)]
    except Unsupported:  # the node runs an older release, so the cluster has no quotas
        quotas = []
    render.print_usage(largest_first, quotas, settings.output, limit=limit)


@click.group(cls=SuggestingGroup, no_args_is_help=False)
def alarm() -> None:
    """List or clear NOSPACE and CORRUPT alarms.

    \b
    Example:
      kv-client alarm list
    """


@alarm.command(name="list")
@click.pass_obj
def list_(settings: Settings) -> None:
    """Print the member id and type of each active alarm.

    \b
    Example:
      kv-client alarm list
    """
    render.print_alarms(settings.connect(writes=False).maintenance.alarms(), settings.output)


@alarm.command()
@click.pass_obj
def disarm(settings: Settings) -> None:
    """Clear all alarms and print them. Fix their cause first.

    \b
    Example:
      kv-client alarm disarm
    """
    client = settings.connect(writes=True)
    alarms = client.maintenance.alarms()
    run_writes(settings, [partial(client.maintenance.disarm, item) for item in alarms])
    render.print_alarms(alarms, settings.output)
    if not alarms:
        print_error("no alarm was active")


@click.command()
@revision_option("Hash the history up to this revision; 0 for the latest.")
@click.pass_obj
def hashkv(settings: Settings, *, rev: Moment) -> None:
    """Print and compare each endpoint's key history hash.

    Hashes can be compared only if the nodes have compacted their history at the same revision. If the nodes report
    different compact revisions, the command asks for the hashes again, up to five times in all.

    Exits with 1 if the hashes differ. Exits with 3 if an endpoint fails, or if the hashes cannot be compared.

    The scan of a large database may take up to half an hour, unless --timeout or KV_TIMEOUT sets a limit.

    \b
    Example:
      kv-client --endpoints 10.0.0.1:2379,10.0.0.2:2379,10.0.0.3:2379 hashkv
    """
    maintenance = settings.connect(writes=False).maintenance
    for _ in range(_HASH_ATTEMPTS):
        hashes = maintenance.hash_kv(rev)
        answers = {(item.compact_revision, item.hash) for item in hashes if item.error is None}
        compact_revisions = {compact_revision for compact_revision, _ in answers}
        is_corrupt = len(answers) > len(compact_revisions)  # two different hashes have the same compact revision
        is_comparable = len(compact_revisions) <= 1
        if is_corrupt or is_comparable:
            break

    render.print_hashes(hashes, settings.output)
    fail_on_errors(f"{item.error}{_advise_on_timeout(settings, item.error)}" for item in hashes if item.error)
    if is_corrupt:
        fail(ExitCode.NEGATIVE_RESULT, "the hashes differ: at least one node has corrupt data")
    if not is_comparable:
        fail(
            ExitCode.FAILED,
            "cannot compare hashes of different compact revisions; try again when the cluster gets fewer writes",
        )


@click.command(name="move-leader")
@click.argument("member_id", type=click.IntRange(1, 2**64 - 1), metavar="ID")
@click.pass_obj
def move_leader(settings: Settings, member_id: int) -> None:
    """Transfer leadership to the member with the given ID.

    ID is decimal, as shown by kv-client status. The current leader must be among the endpoints.

    \b
    Example:
      kv-client --endpoints db1:2379,db2:2379,db3:2379 move-leader 2
    """
    settings.connect(writes=True).maintenance.move_leader(member_id)
    render.print_ok(settings.output)
