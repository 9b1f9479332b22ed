"""The `kv-client` commands that look back and undo: history, diff and rollback."""

from functools import partial

import click

from kvclient.api.history import Moment, format_time, parse_moment
from kvclient.cli import plans, render
from kvclient.cli.common import (
    ALL_OPTION,
    BYTES,
    PREFIX_OPTION,
    ExitCode,
    Settings,
    check_key,
    check_prefix,
    fail,
    preview,
    print_error,
)
from kvclient.errors import Compacted
from kvclient.model.keys import to_printable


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
    client = settings.connect()
    if since is not None:
        try:
            client.revision_at(since)
        except Compacted as error:
            print_error(f"warning: {error.message}; before that, only the last value of each key is retained")
    rows = []
    is_empty = True
    for event in client.history(key, prefix=prefix, since=since):
        is_empty = False
        time = event.time and format_time(event.time)
        if settings.output == "json":
            render.print_json({**render.event_json(event), "time": time, "author": event.author})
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

    Without --until, a time whose values have been compacted is replaced by the oldest available revision, with a
    warning.

    \b
    Examples:
      kv-client diff app/limit --since 15m
      kv-client -o json diff --prefix app/ --since 17 --until 20
    """
    check_key(key, prefix=prefix)
    client = settings.connect()
    try:
        result = client.diff(key, since, until, prefix=prefix)
    except Compacted as error:
        if isinstance(since, int) or until is not None or not error.compact_revision:
            raise
        result = client.diff(key, error.compact_revision, prefix=prefix)
        print_error(f"warning: showing only the changes after revision {result.since}, because {error.message}")
    if settings.output == "json":
        render.print_json({"since": result.since, "until": result.until, "differences": plans.differences_json(result)})
    else:
        plans.print_differences(result)
    plans.warn_of_gap(result.gap)


@click.command()
@click.argument("key", type=BYTES)
@PREFIX_OPTION
@click.option("--to", type=parse_moment, metavar="MOMENT", help="The moment whose values to restore.")
@plans.YES_OPTION
@plans.DRY_RUN_OPTION
@plans.IN_STEPS_OPTION
@ALL_OPTION
@click.pass_obj
def rollback(
    settings: Settings,
    key: bytes,
    *,
    prefix: bool,
    to: Moment | None,
    yes: bool,
    dry_run: bool,
    in_steps: bool,
    allows_all: bool,
) -> None:
    """Undo the last change of KEY, or restore an earlier value.

    Shows the changes and asks, then writes them in one transaction. Keys with a TTL or a lease are left alone, and
    their changes do not count as the last. A rollback does count, so a second one without --to undoes the first.

    Exits with 1 if you decline, with 3 if the keys changed meanwhile or the transaction would be too large, and with 4
    if only some steps were written.

    A MOMENT is a revision, an ISO 8601 time, or a duration ago.

    \b
    Examples:
      kv-client rollback --prefix app/
      kv-client rollback app/limit --to 15m
      kv-client -o json rollback --prefix app/ --to 17 --dry-run
    """
    check_key(key, prefix=prefix)
    check_prefix(key, allows_all=allows_all)
    roll_back = partial(settings.connect().rollback, key, prefix=prefix, atomic=not in_steps)
    plan = roll_back(to, dry_run=True)
    question = None if yes else f"Roll back {plans.count_keys(len(plan.differences))} to revision {plan.to}?"
    commit = partial(roll_back, plan.to)
    plan = plans.show_and_commit(plan, commit, question=question, dry_run=dry_run, output=settings.output)
    if settings.output == "json":
        return
    if plan.revision is not None:
        undo = plans.undo_command(key, plan.base_revision, prefix=prefix, in_steps=in_steps)
        click.echo(f"rolled back in revision {plan.revision}; to undo: {undo}")
    elif not plan.differences:
        click.echo("nothing to roll back" + ("" if prefix else "; for all keys that start with KEY, add --prefix"))
