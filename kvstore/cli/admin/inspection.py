"""The commands that show what a data directory holds: `dump-log` and `sql`."""

import contextlib
import json
import os
import shutil
import sqlite3
from pathlib import Path
from typing import Any

import click
import sqlite_utils

from kvstore.acceptor_log.schema import format_sqlite_error
from kvstore.admin.check import copy_and_verify_log
from kvstore.admin.errors import AdminError, require_file
from kvstore.admin.log_dump import dump_records
from kvstore.cli.admin.options import directory_argument, output_option
from kvstore.cli.admin.output import print_rows
from kvstore.cli.exit_status import NegativeResult


@click.command("dump-log", epilog="\b\nExample:\n  kv-admin dump-log kv-data/1 --from 100 --to 110")
@directory_argument
@click.option("--from", "from_slot", type=click.IntRange(min=0), metavar="SLOT", help="First slot to print.")
@click.option("--to", "to_slot", type=click.IntRange(min=0), metavar="SLOT", help="Stop before this slot.")
@output_option
def dump_log(*, directory: Path, from_slot: int | None, to_slot: int | None, output: str) -> None:
    """Print the acceptor log in DIR, in write order.

    Records are promises, accepted values (not necessarily chosen) and learned values (known to be chosen). A slot's
    last record supersedes its earlier ones. Corrupt records are preceded by a CORRUPT line and cause exit status 1.
    """
    if from_slot is not None and to_slot is not None and to_slot <= from_slot:
        raise click.UsageError(f"--to is exclusive, so this range is empty; for one slot, pass --to {from_slot + 1}")
    # If the log fails verification, `copy_and_verify_log` yields the error instead of raising it. The error is raised
    # below, so that the records of a damaged log are still printed.
    with copy_and_verify_log(directory) as (log, metadata_or_error):
        for record in dump_records(log, from_slot=from_slot, to_slot=to_slot):
            if output == "json":
                click.echo(json.dumps(record))
            else:
                _print_record(record)
    if isinstance(metadata_or_error, Exception):
        raise NegativeResult(str(metadata_or_error))


def _print_record(record: dict[str, Any]) -> None:
    """Print a record from `dump_records` as text. This removes fields from `record`."""
    if "corruption" in record:
        problem = record.pop("corruption")
        click.secho(f" CORRUPT  {problem}", fg="red")
    if not record:
        return  # the record is missing or unreadable
    sequence = record.pop("sequence")
    kind = record.pop("kind")
    ballot = record.pop("ballot")
    slot = f"slot {record.pop('slot')}: " if "slot" in record else ""
    contents = " ".join(f"{name} {json.dumps(content)}" for name, content in record.items())
    click.echo(f"{sequence:>8}  {kind:<7}  {ballot:>7}  {slot}{contents}")


@click.command(epilog='\b\nExample:\n  kv-admin sql kv-data/1 "select * from current_keys limit 5"')
@directory_argument
@click.argument("query", required=False)
@output_option
def sql(*, directory: Path, query: str | None, output: str) -> None:
    """Run a read-only SQL QUERY on the data in DIR.

    Without QUERY, the command opens the sqlite3 shell. The most useful things to query are the views current_keys and
    history, and the table leases. The node may be running.
    """
    state = require_file(directory, "state.db")
    if query is None:
        shell = shutil.which("sqlite3")
        if shell is None:
            raise AdminError("there is no sqlite3 shell on the PATH; install one, or give a QUERY")
        os.execv(shell, [shell, "-readonly", "-header", "-column", str(state)])  # noqa: S606

    try:
        with contextlib.closing(sqlite3.connect(f"{state.absolute().as_uri()}?mode=ro", uri=True)) as connection:
            rows = list(sqlite_utils.Database(connection, execute_plugins=False).query(query))
    # If the schema is corrupt, SQLite's error message quotes it. Python raises this error if the quoted bytes are not
    # valid UTF-8.
    except UnicodeDecodeError as error:
        raise AdminError(f"{state} is corrupt ({format_sqlite_error(error)}); run kv-admin check") from error
    except sqlite3.Error as error:
        raise AdminError(f"{error}; the views are current_keys and history") from error

    if output == "json":
        click.echo(json.dumps(rows, default=lambda value: f"0x{value.hex()}"))
        return
    columns = list(rows[0]) if rows else []
    print_rows(columns, map(_format_cells, rows), output)


def _format_cells(row: dict[str, Any]) -> list[str]:
    return [f"0x{cell.hex()}" if isinstance(cell, bytes) else str(cell) for cell in row.values()]
