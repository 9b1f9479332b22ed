"""The operator commands of `kv-client`: compaction, alarm, hashkv, move-leader and snapshot."""

import json
import os
import shutil
import struct
import sys
from pathlib import Path
from typing import Final

import click

from kvclient.cli import render
from kvclient.cli.common import INT64_MAX, ExitCode, Settings, print_error, revision_option, run_command
from kvclient.cli.render import progress_bars
from kvclient.maintenance import TrailingDigest

READ_BYTES: Final = 1 << 20
BACKUP_MAGIC: Final = b"kvstore snapshot"
BACKUP_FRAME_HEADER: Final = struct.Struct(">cQI")  # kind, length and checksum
FILE: Final = click.Path(exists=True, dir_okay=False, path_type=Path)


@click.command()
@click.argument("revision", type=click.IntRange(1, INT64_MAX))
@click.option("--physical", is_flag=True, help="Wait until the old versions are deleted from the database.")
@click.pass_obj
def compaction(settings: Settings, revision: int, *, physical: bool) -> None:
    """Discard the key history older than REVISION.

    \b
    Example:
      kv-client compaction 1000
    """
    settings.connect().maintenance.compact(revision, physical=physical)
    render.print_ok(settings.output)


@click.group(no_args_is_help=False)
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
    render.print_alarms(settings.connect().maintenance.alarms(), settings.output)


@alarm.command()
@click.pass_obj
def disarm(settings: Settings) -> None:
    """Clear all alarms and print them. Fix their cause first.

    \b
    Example:
      kv-client alarm disarm
    """
    client = settings.connect()
    alarms = client.maintenance.alarms()
    for item in alarms:
        client.maintenance.disarm(item)
    render.print_alarms(alarms, settings.output)


@click.command()
@revision_option("Hash the history up to this revision; 0 for the latest.")
@click.pass_context
def hashkv(ctx: click.Context, *, rev: int) -> None:
    """Print and compare each endpoint's key history hash.

    Exits with 1 if hashes with the same compact revision differ, or with 3 if an endpoint fails.

    \b
    Example:
      kv-client --endpoints 10.0.0.1:2379,10.0.0.2:2379,10.0.0.3:2379 hashkv
    """
    settings: Settings = ctx.obj
    hashes = settings.connect().maintenance.hash_kv(rev)
    render.print_hashes(hashes, settings.output)
    for item in hashes:
        if item.error is not None:
            print_error(str(item.error))
    if any(item.error is not None for item in hashes):
        ctx.exit(ExitCode.FAILED)
    hash_by_compact_revision: dict[int, int] = {}
    if any(hash_by_compact_revision.setdefault(item.compact_revision, item.hash) != item.hash for item in hashes):
        print_error("the hashes differ: at least one node has corrupt data")
        ctx.exit(ExitCode.NEGATIVE_RESULT)


@click.command(name="move-leader")
@click.argument("member_id", type=click.IntRange(1, 2**64 - 1), metavar="ID")
@click.pass_obj
def move_leader(settings: Settings, member_id: int) -> None:
    """Transfer leadership to the member with the given ID.

    ID is decimal, as shown by kv-client status. The current leader must be among the endpoints.

    \b
    Example:
      kv-client --endpoints 10.0.0.1:2379,10.0.0.2:2379,10.0.0.3:2379 move-leader 2
    """
    settings.connect().maintenance.move_leader(member_id)
    render.print_ok(settings.output)


@click.group(no_args_is_help=False)
def snapshot() -> None:
    """Save, verify and restore backups.

    \b
    Example:
      kv-client snapshot save backup.db
    """


@snapshot.command()
@click.argument("file", type=click.Path(dir_okay=False, path_type=Path))
@click.pass_obj
def save(settings: Settings, file: Path) -> None:
    """Save a consistent backup to FILE and print its size in bytes.

    \b
    Example:
      kv-client snapshot save backup.db
    """
    client = settings.connect()
    with progress_bars() as progress:
        task = progress.add_task("snapshot", total=None, note="")  # no text after the bar
        try:
            size = client.maintenance.snapshot(
                file, progress=lambda done, left: progress.update(task, completed=done, total=done + left)
            )
        except OSError as error:
            raise click.UsageError(f"cannot write {file}: {error.strerror}") from None
    render.print_size(size, settings.output)


@snapshot.command()
@click.argument("file", type=FILE)
@click.pass_context
def status(ctx: click.Context, file: Path) -> None:
    """Verify a backup and print its size, revision and key count.

    Exits with 1 if FILE is corrupt or truncated. For an etcd snapshot, the revision and key count are not shown.

    \b
    Example:
      kv-client snapshot status backup.db
    """
    settings: Settings = ctx.obj
    if not _has_valid_checksum(file):
        print_error(f"{file} is corrupt or truncated: SHA-256 checksum mismatch")
        ctx.exit(ExitCode.NEGATIVE_RESULT)
    revision, keys = _read_summary(file)
    render.print_snapshot_status({"size": file.stat().st_size, "revision": revision, "keys": keys}, settings.output)


@snapshot.command()
@click.argument("file", type=FILE)
@click.option("--data-dir", type=click.Path(), required=True, metavar="DIR", help="Data directory to create.")
@click.option(
    "--bump-revision",
    type=click.IntRange(min=0),
    metavar="N",
    help="Start the new cluster at the backup's revision plus N. With 0, the key history is kept.  "
    "[default: use the Unix time of the cluster's first start, in microseconds, as the revision]",
)
@click.option("--mark-compacted", is_flag=True, help="Mark all history compacted. Implied unless --bump-revision is 0.")
@click.pass_context
def restore(ctx: click.Context, file: Path, data_dir: str, *, bump_revision: int | None, mark_compacted: bool) -> None:
    """Create a data directory for a new cluster from a backup.

    Run this once for each node. It calls kv-admin restore, which is installed with the server.

    Clients may have seen revisions that are newer than the backup. So that none of them is reused, the new cluster by
    default starts at a much higher revision: the time of its first start, in microseconds since 1970.

    \b
    Example:
      kv-client snapshot restore backup.db --data-dir kv-data/1
    """
    sibling = Path(sys.executable).with_name("kv-admin")
    admin = str(sibling) if sibling.exists() else shutil.which("kv-admin")
    if admin is None:
        raise click.UsageError("kv-admin not found; it is installed with the server", ctx)
    options = [] if bump_revision is None else [f"--bump-revision={bump_revision}"]
    if mark_compacted:
        options.append("--mark-compacted")
    code = run_command(
        [os.fsencode(item) for item in (admin, "restore", str(file), "--data-dir", data_dir, *options)], environment={}
    )
    ctx.exit(ExitCode.FAILED if code == 1 else code)  # kv-admin exits with 1 on any failure


def _has_valid_checksum(file: Path) -> bool:
    digest = TrailingDigest()  # a backup ends with the SHA-256 of the bytes before it
    with file.open("rb") as data:
        while chunk := data.read(READ_BYTES):
            digest.update(chunk)
    return digest.is_valid


def _read_summary(file: Path) -> tuple[int | None, int | None]:
    """Return the revision and key count of a kvstore backup, whose first frame is a summary in JSON."""
    with file.open("rb") as data:
        if data.read(len(BACKUP_MAGIC)) != BACKUP_MAGIC:
            return None, None
        _, length, _ = BACKUP_FRAME_HEADER.unpack(data.read(BACKUP_FRAME_HEADER.size))
        summary = json.loads(data.read(length))
    return summary["revision"], summary["keys"]
