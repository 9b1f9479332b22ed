"""`kv-admin restore`."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path

import click
from kvclient.model.moments import format_time, parse_moment
from kvcommon.key_text import has_key_text

from kvstore.admin.archive import Archive
from kvstore.admin.encryption import Identities, decrypted
from kvstore.admin.errors import require_suitable_sqlite
from kvstore.admin.object_store import Location, StorageUnavailable, fetched, hide_secrets
from kvstore.admin.restore import RestoreSummary, hold_for_restore, restore
from kvstore.admin.retention import find_newest_of_each_cluster, refuse_folder_of_backups
from kvstore.cli.admin.options import DIRECTORY, identity_option, moment_option
from kvstore.cli.admin.output import activities, reading, warn
from kvstore.cli.paths import PathOrUrl


def _parse_to(text: str | None) -> int | datetime | None:
    """Return the revision or the time that the option --to gives."""
    if text is None:
        return None
    try:
        moment = parse_moment(text)
        return datetime.now(UTC) - moment if isinstance(moment, timedelta) else moment
    except (ValueError, OverflowError) as error:
        raise click.BadParameter(str(error), param_hint="'--to'") from None


def restore_source(
    source: str,
    data_dir: Path,
    *,
    moment: str | None,
    identities: Identities,
    bump_revision: int | None,
    takes_newest: bool = False,
) -> tuple[RestoreSummary, int | str | None]:
    """Restore a backup or an archive, and show the progress.

    Args:
        takes_newest: Whether `source` may be a folder with the backups of one cluster, of which the newest is restored.

    Returns:
        The summary and, for an archive, the revision or the formatted time that was restored.
    """
    require_suitable_sqlite()
    to = _parse_to(moment)
    with activities() as progress:
        location = None if source == "-" else Location(source, warn, progress)
        if location is not None and location.is_directory():
            stored = Archive(location, warn, identities=identities)
            is_archive = bool(stored.planner().bases)
            if not is_archive and takes_newest and len(newest := find_newest_of_each_cluster(location)) == 1:
                source = f"{source.rstrip('/')}/{newest[0].name}"
                click.echo(f"reading {hide_secrets(source)}", err=True)
            else:
                if not is_archive:
                    refuse_folder_of_backups(location)
                on_replayed = partial(progress, "replaying segments")
                summary, last_file = stored.restore(to, data_dir, bump_revision=bump_revision, progress=on_replayed)
                return summary, to if isinstance(to, int) else format_time(to or last_file.time_ms)
        if to is not None:
            raise click.UsageError(f"--to needs an archive, and {hide_secrets(source)} is not one")

        with fetched(source, warn, progress) as file, decrypted(file, identities, name=str(file)) as backup:
            if source == "-" and not backup.stat().st_size:
                raise StorageUnavailable("standard input is empty; check the command that writes to it")
            summary = restore(backup, data_dir, bump_revision=bump_revision, progress=reading(backup, progress))
        return summary, None


@contextmanager
def marking_directory_on_error(arguments: Sequence[str]) -> Iterator[None]:
    """If the block fails to parse the `arguments` of a restore, mark their --data-dir as an unfinished restore.

    A missing key file or an unset variable would otherwise leave an empty directory, in which a supervisor would start
    an empty store.
    """
    arguments = list(arguments)  # click's parser consumes the list
    try:
        yield
    except click.exceptions.Exit:  # --help
        raise
    except Exception as error:
        if (data_dir := _find_data_dir(arguments)) is not None:
            try:
                with hold_for_restore(data_dir):
                    raise  # the block adds a note to the error
            except Exception as raised:
                # If the directory is unusable, report the original error all the same, but with the directory's note.
                if raised is not error and hasattr(raised, "__notes__"):
                    error.__notes__ = raised.__notes__
        if isinstance(error, click.UsageError) and hasattr(error, "__notes__"):  # click does not show notes
            raise click.UsageError(
                ". ".join([error.format_message().rstrip("."), *error.__notes__]), error.ctx
            ) from None
        raise


def _find_data_dir(arguments: list[str]) -> Path | None:
    """Return the --data-dir of a command line that has a mistake, unless the user only asks for help."""
    options: list[click.Parameter] = [
        click.Option(["--data-dir"], type=DIRECTORY),
        click.Option(["--help", "-h"], is_flag=True),
    ]
    parser = click.Command("restore", params=options, add_help_option=False)
    found = parser.make_context("restore", arguments, resilient_parsing=True, ignore_unknown_options=True).params
    data_dir = found.get("data_dir")
    # After `--data-dir $UNSET`, the value is the next argument, which may be a URL with a password.
    is_usable = isinstance(data_dir, Path) and not has_key_text(str(data_dir)) and ":/" not in str(data_dir)
    return data_dir if is_usable and found.get("help") is not True else None


class _RestoreCommand(click.Command):
    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        with marking_directory_on_error(args):
            return super().parse_args(ctx, args)


@click.command(
    "restore", cls=_RestoreCommand, epilog="\b\nExample:\n  kv-admin restore backup.db --data-dir restored/1"
)
@click.argument("source", type=PathOrUrl())
@moment_option
@identity_option
@click.option("--data-dir", metavar="DIR", type=DIRECTORY, required=True, help="New or empty data directory.")
@click.option(
    "--bump-revision",
    type=click.IntRange(min=0),
    metavar="N",
    help="Start the new cluster at the backup's revision plus N. With 0, the history of the keys is kept. Otherwise "
    "it is marked as compacted.  [default: derive the revision from the time of the cluster's first start]",
)
@click.option(
    "--skip-existing",
    is_flag=True,
    help="Do nothing if DIR already has a database file, even an empty file. For init containers.",
)
def restore_command(
    *,
    source: str,
    moment: str | None,
    identities: Identities,
    data_dir: Path,
    bump_revision: int | None,
    skip_existing: bool,
) -> None:
    """Create a data directory from a backup or an archive.

    SOURCE is a path, a URL such as s3://bucket/name, or - for a backup on standard input.

    Run this once per node with the same SOURCE and options, then start the nodes with --peers. They form a new cluster.
    If a restore fails or is interrupted, run it again. No node starts on DIR until the restore has succeeded.

    By default, the new cluster jumps to a higher revision, which is derived from the time at which the new cluster
    first starts. Clients use revisions as fencing tokens, and the jump keeps these tokens rising, even if the same
    backup is restored twice. All earlier history is marked as compacted, which makes watchers read their keys again.
    """
    if skip_existing and any((data_dir / name).exists() for name in ("state.db", "acceptor.db")):
        click.echo(f"{data_dir} already has a database; nothing was restored")
        return

    with hold_for_restore(data_dir):
        summary, restored_at = restore_source(
            source, data_dir, moment=moment, identities=identities, bump_revision=bump_revision
        )

    if restored_at is not None:
        if not isinstance(restored_at, int):
            click.echo(f"restored the state at {restored_at}; use that as --to for other nodes")
        click.echo(f"authentication is {'enabled' if summary.auth_enabled else 'disabled'} in the restored store")
    if bump_revision is None:
        click.echo("the revision will be bumped and history marked compacted when the cluster first starts")
    elif bump_revision:
        click.echo(f"bumped the revision to {summary.revision + bump_revision} and marked history compacted")
    else:
        click.echo(
            "warning: the revision was not bumped. If anything was written after the backup, etcd clients can "
            "miss watch events and fencing tokens can decrease",
            err=True,
        )
    click.echo(
        f"{data_dir} has {summary.keys} keys at revision {summary.revision}, from backup {summary.sha256_prefix}; "
        "restore the same backup for every other node, then start them"
    )
