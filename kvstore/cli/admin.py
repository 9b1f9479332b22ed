"""kv-admin: what operators do to data directories. Only words and exit codes live here.

Exit codes: 0 done, 1 it could not be done or something is wrong (a line says what), 2 wrong usage.
"""

import contextlib
import json
import os
import shutil
import sqlite3
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final, Literal

import click
import sqlite_utils
from kvclient import Client, KvError
from rich.console import Console
from rich.markup import escape
from rich.progress import Progress
from rich.table import Table

from kvstore.admin.check import check_log, check_state, copy_log, open_verified_log
from kvstore.admin.log_dump import dump
from kvstore.admin.restore import AdminError, delete_state, replay_log, reset_acceptor_log, restore, save_state
from kvstore.storage.errors import StorageError

__all__ = ["cli", "main"]

_console: Final = Console(highlight=False, soft_wrap=True)
_errors: Final = Console(stderr=True, highlight=False)


class _Cli(click.Group):
    """Shows what cannot be done as click shows its own errors."""

    def invoke(self, ctx: click.Context) -> Any:
        try:
            return super().invoke(ctx)
        except (AdminError, StorageError, KvError) as error:
            raise click.ClickException(str(error)) from error
        except BrokenPipeError:
            raise  # nobody reads on, which click ends in silence
        except OSError as error:
            where = "" if error.filename is None else f"{error.filename}: "
            raise click.ClickException(f"{where}{error.strerror or error}") from error


_directory = click.argument("directory", metavar="DIR", type=click.Path(path_type=Path, file_okay=False))
_backup = click.argument("backup", metavar="FILE", type=click.Path(path_type=Path, dir_okay=False))
_data_dir = click.option(
    "--data-dir",
    metavar="DIR",
    type=click.Path(path_type=Path, file_okay=False),
    required=True,
    help="A new directory.",
)
_output = click.option(
    "-o",
    "--output",
    type=click.Choice(["text", "json"]),
    default="text",
    show_default=True,
    help="For people or programs.",
)


@click.group(
    cls=_Cli,
    context_settings={"help_option_names": ["-h", "--help"]},
    epilog="""\b
Examples:
  kv-admin check kv-data/1                    is everything in there as it was written?
  kv-admin dump-log kv-data/1 --from 100      what was decided, slot by slot
  kv-admin sql kv-data/1 "select * from current_keys limit 5"
  kv-admin backup 127.0.0.1:2379 today.db     from a running cluster
  kv-admin restore today.db --data-dir new/1  for each node of a new one""",
)
@click.version_option(package_name="kvstore", prog_name="kv-admin")
def cli() -> None:
    """Look into a node's data directory, and make, repair or save one."""


@cli.command()
@_directory
@_output
@click.pass_context
def check(ctx: click.Context, *, directory: Path, output: Literal["text", "json"]) -> None:
    """Verify everything in a data directory, of a node that runs or not. Nothing is changed.

    The status is 1 where something is wrong.
    """
    with _progress() as progress:
        task = progress.add_task(f"verifies {escape(str(directory))}", total=None)
        results = [
            check_log(directory),
            *check_state(directory, progress=lambda done, steps: progress.update(task, completed=done, total=steps)),
        ]
    if output == "json":
        click.echo(json.dumps([{"what": one.name, "ok": one.ok, "found": one.detail} for one in results]))
    else:
        table = Table("what", "", "found", box=None)
        for one in results:
            table.add_row(one.name, "ok" if one.ok else "[red]wrong[/red]", escape(one.detail))
        _console.print(table)
    ctx.exit(0 if all(one.ok for one in results) else 1)


@cli.command("dump-log")
@_directory
@click.option("--from", "from_slot", type=click.IntRange(min=0), help="The first slot.")
@click.option("--to", "to_slot", type=click.IntRange(min=0), help="The slot before which it ends.")
@_output
def dump_log(*, directory: Path, from_slot: int | None, to_slot: int | None, output: Literal["text", "json"]) -> None:
    """Print the acceptor log: promises, votes and what was learned, in the order in which it was written.

    Of a slot the last record counts. A vote is not a decision. Of a damaged log all that can be read is printed, with
    a line DAMAGED before each record that is not as it was written; then the status is 1.
    """
    with copy_log(directory) as (log, meta_or_error):
        for record in dump(log, from_slot=from_slot, to_slot=to_slot):
            if output == "json":
                click.echo(json.dumps(record))
                continue
            if "damage" in record:
                click.secho(f" DAMAGED  {record.pop('damage')}", fg="red")
            if not record:
                continue  # there is no record
            slot = f"slot {record.pop('slot')}: " if "slot" in record else ""
            head = f"{record.pop('sequence'):>8}  {record.pop('kind'):<7}  {record.pop('ballot'):>7}  {slot}"
            click.echo(head + " ".join(f"{name} {json.dumps(content)}" for name, content in record.items()))
    if isinstance(meta_or_error, Exception):
        raise meta_or_error


@cli.command()
@_directory
@click.argument("query", required=False)
@_output
def sql(*, directory: Path, query: str | None, output: Literal["text", "json"]) -> None:
    """Ask a node's state something in SQL, read-only; without a QUERY, open the sqlite3 shell on it.

    The views current_keys and history are made for people; leases has the leases. The node may run meanwhile.
    """
    state = directory / "state.db"
    if not state.exists():
        raise AdminError(f"{directory} has no state.db; is it a node's data directory?")
    if query is None:
        shell = shutil.which("sqlite3")
        if shell is None:
            raise AdminError("there is no sqlite3 shell on the PATH; install one, or give a QUERY")
        os.execv(shell, [shell, "-readonly", "-header", "-column", str(state)])  # noqa: S606  that is what it is for
    try:
        with contextlib.closing(sqlite3.connect(f"{state.absolute().as_uri()}?mode=ro", uri=True)) as connection:
            rows = list(sqlite_utils.Database(connection, execute_plugins=False).query(query))
    except sqlite3.Error as error:
        raise AdminError(f"{error}; the views are current_keys and history") from error
    if output == "json":
        click.echo(json.dumps(rows, default=lambda value: f"0x{value.hex()}"))
        return
    table = Table(*(rows[0] if rows else ()), box=None)
    for row in rows:
        table.add_row(*(escape(f"0x{one.hex()}" if isinstance(one, bytes) else str(one)) for one in row.values()))
    _console.print(table)


@cli.command()
@click.argument("endpoint", metavar="ENDPOINT")
@_backup
def backup(*, endpoint: str, backup: Path) -> None:
    """Save the state of a running node to FILE, while the cluster works on."""
    with Client(endpoint) as client, _progress() as progress:
        task = progress.add_task(f"saves the state of {endpoint}", total=None)
        size_bytes = client.maintenance.snapshot(
            backup, progress=lambda come, left: progress.update(task, completed=come, total=come + left)
        )
    click.echo(f"saved {size_bytes} bytes to {backup}")


@cli.command("restore")
@_backup
@_data_dir
@click.option(
    "--bump-revision",
    type=click.IntRange(min=0),
    metavar="N",
    help="Add N to the backup's revision; 0 keeps the revision and the history.  [default: derived from the clock]",
)
@click.option("--mark-compacted", is_flag=True, help="Mark all history compacted. Implied unless --bump-revision is 0.")
def restore_command(*, backup: Path, data_dir: Path, bump_revision: int | None, mark_compacted: bool) -> None:
    """Make a node's data directory for a new cluster from a backup.

    Run this once per node with the same FILE and options, then start the nodes with --peers. The cluster gets a new id.

    By default the revision jumps to the time of the first start, in microseconds since 1970, and history is marked
    compacted. Watchers then re-list and fencing tokens keep rising, even if the same backup is restored again.
    """
    with _copying(backup) as advance:
        summary = restore(
            backup, data_dir, bump_revision=bump_revision, mark_compacted=mark_compacted, progress=advance
        )
    if bump_revision is None:
        click.echo("the revision will be bumped and history marked compacted when the cluster first starts")
    elif bump_revision:
        click.echo(f"bumped the revision to {summary.revision + bump_revision} and marked history compacted")
    else:
        click.echo("warning: without a bump, etcd clients can miss watch events and fencing tokens can fall", err=True)
    click.echo(
        f"{data_dir} has {summary.keys} keys at revision {summary.revision}, from backup {summary.origin}; "
        "restore the same one for every other node, then start them"
    )


@cli.command()
@_directory
@click.option("--log", is_flag=True, help="Forget its log as well: it votes again once all others have told it.")
def rebuild(*, directory: Path, log: bool) -> None:
    """Delete the state of a stopped node, so that it gets another one's at its next start.

    Its acceptor log stays: what it promised and voted for still binds it. With --log that is forgotten too. This is for
    an old copy of the directory that was put back, and that the others refuse. Never do it to two nodes at once, nor
    to a single one: who has forgotten everything needs all others to vote again.
    """
    if log:
        reset_acceptor_log(directory)
    delete_state(directory)
    click.echo(f"{directory} has no state any more; start the node, while others run, and it fetches theirs")


@cli.command()
@_directory
@_backup
@click.option("--accept-data-loss", is_flag=True, help="Say that you know what is lost.")
def recover(*, directory: Path, backup: Path, accept_data_loss: bool) -> None:
    """Save the state of one node to FILE without asking the others: the last resort when no quorum is left.

    What its log holds beyond its state is applied too. Writes that this node had not voted for are lost, acknowledged
    ones too, and some that nobody was told of may be there. Take the node that goes furthest (`kv-admin check` says how
    far), then `kv-admin restore` the file for every node of a new cluster.
    """
    if not accept_data_loss:
        raise click.UsageError(
            "writes that this node had not voted for will be lost, acknowledged ones too: if no quorum of the cluster "
            "can be started any more, say --accept-data-loss"
        )
    replayed = 0

    def complete(state: Path) -> None:
        nonlocal replayed
        try:
            with open_verified_log(directory) as (log, _meta):
                replayed = replay_log(log, state)
        except (AdminError, StorageError) as error:
            click.echo(f"the log is of no use, so what it had beyond the state is lost: {error}", err=True)

    with _errors.status(f"copies the state of {escape(str(directory))}"):
        save_state(directory, backup, update_copy=complete)
    click.echo(
        f"saved the state of {directory}, with {replayed} slots more from its log, to {backup}; "
        f"now: kv-admin restore {backup} --data-dir …, for each node"
    )


@contextlib.contextmanager
def _copying(file: Path) -> Iterator[Any]:
    with _progress() as progress:
        task = progress.add_task(f"copies {file.name}", total=file.stat().st_size if file.exists() else None)
        yield lambda size: progress.advance(task, size)


def _progress() -> Progress:
    """Only where somebody looks: elsewhere it would leave an empty line."""
    return Progress(console=_errors, transient=True, disable=not _errors.is_terminal)


def main() -> None:
    """The entry point."""
    cli(prog_name="kv-admin")


if __name__ == "__main__":
    main()
