"""The `kv-client` commands that look back and undo: history, diff and rollback."""

import base64
import difflib
import json
import sys
from collections.abc import Iterable
from typing import Any

import click

from kvclient.api.history import Difference, Moment, Rollback, format_time, parse_moment
from kvclient.cli import render
from kvclient.cli.common import (
    BYTES,
    PREFIX_OPTION,
    ExitCode,
    Settings,
    check_key,
    fail,
    preview,
)
from kvclient.model.keys import to_printable
from kvclient.model.results import KeyValue

_COLORS = {"+": "green", "-": "red", "@": "cyan"}
_MATCHED_LINES_MAX = 5000  # difflib takes quadratic time


@click.command()
@click.argument("key", type=BYTES)
@PREFIX_OPTION
@click.option("--since", type=parse_moment, metavar="MOMENT", help="Show only the changes after this moment.")
@click.pass_obj
def history(settings: Settings, key: bytes, *, prefix: bool, since: Moment | None) -> None:
    """Print the retained changes of KEY, oldest first.

    Each line has the revision, the time, the author, PUT or DELETE, the key and the value, separated by tabs and with
    unprintable bytes escaped. JSON output has one object per line, as for watch. Exits with 1 if there is no change.

    A MOMENT is a revision, an ISO 8601 time, or a duration ago such as 15m.

    \b
    Examples:
      kv-client history app/limit
      kv-client -o table history --prefix app/ --since 2h
    """
    check_key(key, prefix=prefix)
    rows, is_empty = [], True
    for event in settings.connect().history(key, prefix=prefix, since=since):
        is_empty = False
        time = event.time and format_time(event.time)
        if settings.output == "json":
            click.echo(json.dumps({**render.event_json(event), "time": time, "author": event.author}))
            continue
        row = [str(event.revision), time or "-", to_printable(event.author.encode()) or "-"]
        row += [render.event_type(event), to_printable(event.key), to_printable(event.value or b"")]
        if settings.output == "table":
            rows.append(row)
        else:
            click.echo("\t".join(row))
    if rows:
        render.print_table(("revision", "time", "author", "event", "key", "value"), rows)
    if is_empty:
        fail(ExitCode.NEGATIVE_RESULT, f"no retained changes: {preview(key)}")


@click.command()
@click.argument("key", type=BYTES)
@PREFIX_OPTION
@click.option("--since", type=parse_moment, required=True, metavar="MOMENT", help="The old moment.")
@click.option("--until", type=parse_moment, metavar="MOMENT", help="The new moment; by default the latest.")
@click.pass_obj
def diff(settings: Settings, key: bytes, *, prefix: bool, since: Moment, until: Moment | None) -> None:
    """Print how KEY differs between two moments.

    The output is a unified diff, in color on a terminal. A MOMENT is a revision, an ISO 8601 time, or a duration ago.

    \b
    Examples:
      kv-client diff app/limit --since 15m
      kv-client -o json diff --prefix app/ --since 17 --until 20
    """
    check_key(key, prefix=prefix)
    result = settings.connect().diff(key, since, until, prefix=prefix)
    if settings.output == "json":
        click.echo(json.dumps({"since": result.since, "until": result.until, "differences": _to_json(result)}))
    else:
        _print_differences(result)


@click.command()
@click.argument("key", type=BYTES)
@PREFIX_OPTION
@click.option("--to", type=parse_moment, required=True, metavar="MOMENT", help="The moment whose values to restore.")
@click.option("-y", "--yes", is_flag=True, help="Do not ask for confirmation.")
@click.option("--dry-run", is_flag=True, help="Show the changes and check that they are allowed, but write nothing.")
@click.pass_obj
def rollback(settings: Settings, key: bytes, *, prefix: bool, to: Moment, yes: bool, dry_run: bool) -> None:
    """Restore KEY to its value at an earlier moment.

    Shows the changes and asks, then writes them in one transaction. Keys with a lease are left alone. Exits with 1 if
    you decline, and with 3 if the keys changed meanwhile or the transaction would be too large.

    A MOMENT is a revision, an ISO 8601 time, or a duration ago.

    \b
    Examples:
      kv-client rollback app/limit --to 15m
      kv-client -o json rollback --prefix app/ --to 17 --dry-run
    """
    check_key(key, prefix=prefix)
    is_json = settings.output == "json"
    if is_json and not (yes or dry_run):
        raise click.UsageError("with JSON output, pass --yes or --dry-run")
    client = settings.connect()
    plan = client.rollback(key, to, prefix=prefix, dry_run=True)
    if not is_json:
        _print_differences(plan.differences)
        for leased in plan.leased_keys:
            click.echo(f"left alone because of its lease: {to_printable(leased)}")
    if plan.differences and not dry_run:
        if not yes and not _confirm(f"Roll back {len(plan.differences)} key(s) to revision {plan.to}?"):
            fail(ExitCode.NEGATIVE_RESULT, "nothing was rolled back; answer y, or pass --yes")
        plan = client.rollback(key, plan.to, prefix=prefix, unchanged_since=plan.base_revision)
    _print_outcome(plan, is_json=is_json, prefix=prefix)


def _confirm(question: str) -> bool:
    """Ask on stderr. Unlike `click.confirm`, take the end of the input as a no rather than as an interrupt."""
    click.echo(f"{question} [y/N] ", nl=False, err=True)
    return sys.stdin is not None and sys.stdin.readline().strip().lower() in {"y", "yes"}


def _print_outcome(plan: Rollback, *, is_json: bool, prefix: bool) -> None:
    if is_json:
        revisions = {"to": plan.to, "base_revision": plan.base_revision, "revision": plan.revision}
        leased_keys = [base64.b64encode(key).decode() for key in plan.leased_keys]
        click.echo(json.dumps({**revisions, "differences": _to_json(plan.differences), "leased_keys": leased_keys}))
    elif plan.revision is not None:
        click.echo(f"rolled back in revision {plan.revision}; to undo, roll back to {plan.base_revision}")
    elif not plan.differences:
        click.echo("nothing to roll back" + ("" if prefix else "; for all keys that start with KEY, add --prefix"))


def _to_json(differences: Iterable[Difference]) -> list[dict[str, Any]]:
    return [
        {
            "key": base64.b64encode(item.key).decode(),
            "old": item.old and render.kv_json(item.old),
            "new": item.new and render.kv_json(item.new),
        }
        for item in differences
    ]


def _print_differences(differences: Iterable[Difference]) -> None:
    for item in differences:
        for sign, kv in (("---", item.old), ("+++", item.new)):
            state = "absent" if kv is None else f"revision {kv.mod_revision}"
            click.secho(f"{sign} {to_printable(item.key)} ({state})", bold=True)
        old, new = _lines(item.old), _lines(item.new)
        if max(len(old), len(new)) > _MATCHED_LINES_MAX:
            lines = [*(b"-" + line for line in old), *(b"+" + line for line in new)]
        else:
            lines = list(difflib.diff_bytes(difflib.unified_diff, old, new, lineterm=b""))[2:]  # without file names
        for line in map(to_printable, lines):
            if not line.startswith("@") or max(len(old), len(new)) > 1:
                click.secho(line, fg=_COLORS.get(line[0]))


def _lines(kv: KeyValue | None) -> list[bytes]:
    return [] if kv is None else kv.value.split(b"\n")
