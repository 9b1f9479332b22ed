"""What operators type: compaction, alarms, hashes, another leader. Snapshots have their own module.

``kv-client snapshot``: all data in a file, and back.
"""

import os
import shutil
import sqlite3
import sys
from contextlib import closing
from pathlib import Path
from typing import Final

import click

from kvclient.cli import render
from kvclient.cli.common import INT64_MAX, ExitCode, Settings, check_non_negative, print_error, run_command
from kvclient.cli.render import progress_bars
from kvclient.maintenance import DIGEST_BYTES, TrailingDigest

__all__ = ["alarm", "compaction", "hashkv", "move_leader", "snapshot"]


@click.command()
@click.argument("revision", type=click.IntRange(1, INT64_MAX))
@click.option("--physical", is_flag=True, help="Wait until the data are gone from the disk's files too.")
@click.pass_obj
def compaction(settings: Settings, revision: int, *, physical: bool) -> None:
    """Forget what was before REVISION: how keys were then can no longer be read. Prints OK.

    \b
    Example:
      kv-client compaction 1000
    """
    with settings.client() as client:
        client.maintenance.compact(revision, physical=physical)
    render.print_ok(None, settings.output)


@click.group(no_args_is_help=False)
def alarm() -> None:
    """Alarms. While one is raised, writes are refused.

    \b
    Example:
      kv-client alarm list
    """


@alarm.command(name="list")
@click.pass_obj
def list_(settings: Settings) -> None:
    """Print the alarms that are raised: the node's id, and NOSPACE or CORRUPT.

    \b
    Example:
      kv-client alarm list
    """
    with settings.client() as client:
        render.print_alarms(client.maintenance.alarms(), settings.output)


@alarm.command()
@click.pass_obj
def disarm(settings: Settings) -> None:
    """Take all alarms back, once their cause is gone. Prints them.

    \b
    Example:
      kv-client alarm disarm
    """
    with settings.client() as client:
        alarms = client.maintenance.alarms()
        for item in alarms:
            client.maintenance.disarm(item)
        render.print_alarms(alarms, settings.output)


@click.command()
@click.option(
    "--rev", type=int, default=0, metavar="N", callback=check_non_negative, help="Up to this revision; 0 is now."
)
@click.pass_context
def hashkv(ctx: click.Context, *, rev: int) -> None:
    """Print the hash of all data as each endpoint has them, at one revision. Exits with 1 if two differ.

    \b
    Example:
      kv-client --endpoints 10.0.0.1:2379,10.0.0.2:2379,10.0.0.3:2379 hashkv
    """
    settings: Settings = ctx.obj
    with settings.client() as client:
        hashes = client.maintenance.hash_kv(rev)
    render.print_hashes(hashes, settings.output)
    for item in hashes:
        if item.error is not None:
            print_error(str(item.error))
    if any(item.error is not None for item in hashes):
        ctx.exit(ExitCode.FAILED)
    by_compaction: dict[int, int] = {}
    if any(by_compaction.setdefault(item.compact_revision, item.hash) != item.hash for item in hashes):
        print_error("the hashes differ: a node's data are damaged")
        ctx.exit(ExitCode.NEGATIVE)


@click.command(name="move-leader")
@click.argument("member_id", type=click.IntRange(1, 2**64 - 1), metavar="ID")
@click.pass_obj
def move_leader(settings: Settings, member_id: int) -> None:
    """Have the node with this ID lead: see kv-client status. The leader must be among the endpoints. Prints OK.

    \b
    Example:
      kv-client --endpoints 10.0.0.1:2379,10.0.0.2:2379,10.0.0.3:2379 move-leader 2
    """
    with settings.client() as client:
        client.maintenance.move_leader(member_id)
    render.print_ok(None, settings.output)


READ_BYTES: Final = 1 << 20
SQLITE_MAGIC: Final = b"SQLite format 3\0"
FILE: Final = click.Path(exists=True, dir_okay=False, path_type=Path)


@click.group(no_args_is_help=False)
def snapshot() -> None:
    """Copies of all data in a file.

    \b
    Example:
      kv-client snapshot save backup.db
    """


@snapshot.command()
@click.argument("file", type=click.Path(dir_okay=False, path_type=Path))
@click.pass_obj
def save(settings: Settings, file: Path) -> None:
    """Save all data in FILE, as of one moment. Prints its size in bytes.

    \b
    Example:
      kv-client snapshot save backup.db
    """
    with settings.client() as client, progress_bars() as progress:
        task = progress.add_task("snapshot", total=None, note="")
        try:
            size = client.maintenance.snapshot(
                file, progress=lambda done, left: progress.update(task, completed=done, total=done + left)
            )
        except OSError as error:
            raise click.UsageError(f"{file} cannot be written: {error.strerror}") from None
    render.print_size(size, settings.output)


@snapshot.command()
@click.argument("file", type=FILE)
@click.pass_context
def status(ctx: click.Context, file: Path) -> None:
    """Print what is in FILE: bytes, revision, number of keys. Exits with 1 if FILE is damaged or not whole.

    Revision and keys are those of this store's snapshots; etcd's can be checked, and not looked into.

    \b
    Example:
      kv-client snapshot status backup.db
    """
    settings: Settings = ctx.obj
    if not _has_valid_checksum(file):
        print_error(f"{file} is damaged or not whole: its last {DIGEST_BYTES} bytes are not the SHA-256 of the rest")
        ctx.exit(ExitCode.NEGATIVE)
    revision, keys = _read_summary(file)
    render.print_snapshot_status({"size": file.stat().st_size, "revision": revision, "keys": keys}, settings.output)


@snapshot.command()
@click.argument("file", type=FILE)
@click.option("--data-dir", type=click.Path(), required=True, metavar="DIR", help="The node's, which is created.")
@click.option(
    "--bump-revision",
    type=click.IntRange(min=0),
    metavar="N",
    help="Add N to the backup's revision; 0 keeps the revision and the history.  [default: derived from the clock]",
)
@click.option("--mark-compacted", is_flag=True, help="Mark all history compacted. Implied unless --bump-revision is 0.")
@click.pass_context
def restore(ctx: click.Context, file: Path, data_dir: str, *, bump_revision: int | None, mark_compacted: bool) -> None:
    """Make a node's data directory from FILE, for a new cluster: once for each of its nodes.

    kv-admin, which comes with the server, does the work.

    \b
    Example:
      kv-client snapshot restore backup.db --data-dir kv-data/1
    """
    sibling = Path(sys.executable).with_name("kv-admin")
    admin = str(sibling) if sibling.exists() else shutil.which("kv-admin")
    if admin is None:
        raise click.UsageError("kv-admin is not installed here: it comes with the server", ctx)
    options = [] if bump_revision is None else [f"--bump-revision={bump_revision}"]
    if mark_compacted:
        options.append("--mark-compacted")
    code = run_command(
        [os.fsencode(item) for item in (admin, "restore", str(file), "--data-dir", data_dir, *options)], {}
    )
    ctx.exit(ExitCode.FAILED if code == 1 else code)  # 1 is kv-admin's for whatever went wrong


def _has_valid_checksum(file: Path) -> bool:
    digest = TrailingDigest()
    with file.open("rb") as data:
        while chunk := data.read(READ_BYTES):
            digest.update(chunk)
    return digest.is_valid


def _read_summary(file: Path) -> tuple[int | None, int | None]:
    """Revision and number of keys. SQLite does not mind what stands behind its last page."""
    with file.open("rb") as data:
        if data.read(len(SQLITE_MAGIC)) != SQLITE_MAGIC:
            return None, None
    with closing(sqlite3.connect(f"{file.absolute().as_uri()}?mode=ro&immutable=1", uri=True)) as connection:
        (row,) = connection.execute("SELECT (SELECT revision FROM progress), (SELECT count(*) FROM current_keys)")
    revision, keys = row
    return revision, keys
