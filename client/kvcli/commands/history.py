"""The `kv-client` commands that show and undo past changes: history, diff and rollback."""

import logging
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from itertools import chain, islice
from typing import Final

import click
from kvclient.errors import Compacted, NotFound, PermissionDenied, WiderChange
from kvclient.model.arguments import Moment
from kvclient.model.changes import Plan
from kvclient.model.keys import to_printable
from kvclient.model.moments import format_time, parse_moment
from kvclient.tools import CommandClient

from kvcli import denials
from kvcli.common import (
    ALL_OPTION,
    BYTES,
    INT64_MAX,
    ExitCode,
    Settings,
    check_key,
    check_prefix,
    fail,
    prefix_hint,
    preview,
    print_error,
    refuse_carriage_return,
    to_folder,
)
from kvcli.output import plans, render, undo
from kvcli.output.tables import print_table

_FOLDER_OPTION: Final = click.option(
    "--prefix",
    is_flag=True,
    help="Treat KEY as a folder, so that app means app/. For all keys that begin with app, write 'app*'.",
)
_KEYS_ONLY_OPTION: Final = click.option("--keys-only", is_flag=True, help="Print no values, which may be secret.")


class _NoticePrinter(logging.Handler):
    def emit(self, record: logging.LogRecord) -> None:
        print_error(record.getMessage())


@contextmanager
def _showing_long_replays() -> Iterator[None]:
    """Print the client's progress messages on stderr while a node searches a long history."""
    logger = logging.getLogger("kvclient.api.history")
    printer = _NoticePrinter()
    logger.setLevel(logging.INFO)
    logger.addHandler(printer)
    try:
        yield
    finally:
        logger.removeHandler(printer)
        logger.setLevel(logging.NOTSET)


def _select(key: bytes, *, prefix: bool) -> bytes:
    """Validate the KEY argument, and return it. With `prefix`, treat it as a folder, so that `app` becomes `app/`."""
    check_key(key, prefix=prefix)
    selected = to_folder(key, allows_carriage_return=True) if prefix else key
    denials.note_keys([(selected, prefix)])  # for the hint in case permission is denied
    return selected


def _parse_revisions(_ctx: click.Context, _param: click.Parameter, lists: tuple[str, ...]) -> list[int] | None:
    """Join the comma-separated lists of a repeated option. Return None if it is not given."""
    parse = click.IntRange(2, INT64_MAX)  # revision 1 is the empty store
    if not lists:
        return None
    return [parse(part) for part in ",".join(lists).split(",")]


@click.command()
@click.argument("key", type=BYTES)
@_FOLDER_OPTION
@click.option("--since", type=parse_moment, metavar="MOMENT", help="Show only the changes after MOMENT.")
@_KEYS_ONLY_OPTION
@click.pass_obj
@_showing_long_replays()
def history(settings: Settings, key: bytes, *, prefix: bool, since: Moment | None, keys_only: bool) -> None:
    """Print the retained changes of KEY, oldest first.

    Each line has the revision, the time, the author, PUT or DELETE, the key and the value. The fields are separated by
    tabs, and unprintable bytes are escaped. JSON output has one object per line, as for watch. Exits with 1 if there
    are no changes to print.

    If a compaction may have discarded some of the requested changes, a line on standard error says where the complete
    list begins.

    MOMENT is a point in the history: a revision, an ISO 8601 time, or a duration such as 15m, which means 15 minutes
    ago. A time without a zone is local time.

    \b
    Examples:
      kv-client history app/limit
      kv-client -o table history --prefix app/ --since 2h
      kv-client history --prefix secrets/ --keys-only
    """
    key = _select(key, prefix=prefix)
    client = settings.connect(writes=False)
    changes = client.history(key, prefix=prefix, since=since)
    first = list(islice(changes, 1))
    if not first:
        refuse_carriage_return(key)
        hint = "" if prefix else prefix_hint(key)
        after = (
            f" after revision {changes.compact_revision}, where the history begins" if changes.compact_revision else ""
        )
        fail(ExitCode.NEGATIVE_RESULT, f"no retained changes of '{preview(key)}'{after}{hint}")
    if changes.compact_revision:
        print_error(
            f"the complete list begins after revision {changes.compact_revision}; the earlier history has been "
            "compacted, and only the last put of each key that still existed is left of it"
        )

    columns = ["revision", "time", "author", "event", "key", *([] if keys_only else ["value"])]
    rows = []
    for event in chain(first, changes):
        time = format_time(event.time) if event.time else None
        if settings.output == "json":
            document = {**render.event_json(event), "time": time, "author": event.author}
            if keys_only:
                document["kv"] = plans.without_value(document["kv"])
            render.print_json(document)
            continue
        row = [
            str(event.revision),
            time or "-",
            to_printable(event.author.encode()) or "-",
            render.event_type(event),
            to_printable(event.key),
        ]
        if not keys_only:
            row.append(to_printable(event.value or b""))
        if settings.output == "table":
            rows.append(row)
        else:
            click.echo("\t".join(row))

    if rows:
        print_table(columns, rows)


@click.command()
@click.argument("key", type=BYTES)
@_FOLDER_OPTION
@click.option("--since", type=parse_moment, required=True, metavar="MOMENT", help="The earlier point to compare.")
@click.option(
    "--until", type=parse_moment, metavar="MOMENT", help="The later point to compare; by default the latest revision."
)
@_KEYS_ONLY_OPTION
@click.pass_obj
def diff(settings: Settings, key: bytes, *, prefix: bool, since: Moment, until: Moment | None, keys_only: bool) -> None:
    """Print how KEY differs between two points in its history.

    The output is a unified diff, in color on a terminal. MOMENT is a revision, an ISO 8601 time, or a duration such as
    15m, which means 15 minutes ago. A time without a zone is local time.

    Exits with 3 if a compaction has discarded the values to compare. The error gives the oldest available revision.
    A single key can be compared with a compacted MOMENT only if its oldest remaining value was written by then.

    \b
    Examples:
      kv-client diff app/limit --since 15m
      kv-client diff --prefix secrets/ --since 1h --keys-only
      kv-client -o json diff --prefix app/ --since 17 --until 20
    """
    key = _select(key, prefix=prefix)
    client = settings.connect(writes=False)
    try:
        result = client.diff(key, since, until, prefix=prefix)
    except Compacted as error:
        advice = (
            f"; the oldest point to compare is `--since {error.compact_revision}`" if error.compact_revision else ""
        )
        fail(ExitCode.FAILED, settings.explain(error) + advice)

    if not result.differences and not _exists(client, key, prefix=prefix):
        refuse_carriage_return(key)
        if not prefix and _lacks_prefix_option(client, key):
            fail(ExitCode.NEGATIVE_RESULT, _describe_absent(key, prefix=prefix))
        print_error(f"no difference, and {_describe_absent(key, prefix=prefix)}")
    if settings.output == "json":
        differences = plans.differences_json(result, show_values=not keys_only)
        render.print_json({"since": result.since, "until": result.until, "differences": differences})
    elif keys_only:
        plans.print_changed_keys(result)
    else:
        plans.print_differences(result)


def _lacks_prefix_option(client: CommandClient, absent_key: bytes) -> bool:
    """Return whether `absent_key` is a folder or a pattern, about which "no difference" would be a wrong answer."""
    if prefix_hint(absent_key):
        return True
    with suppress(PermissionDenied):
        return _exists(client, absent_key + b"/", prefix=True)
    return False


@click.command()
@click.argument("key", type=BYTES)
@_FOLDER_OPTION
@click.option("--to", type=parse_moment, metavar="MOMENT", help="Restore the values that the keys had at MOMENT.")
@click.option(
    "--change",
    "changes",
    callback=_parse_revisions,
    multiple=True,
    metavar="REVISION,...",
    help="Undo only what these revisions wrote.",
)
@plans.YES_OPTION
@plans.DRY_RUN_OPTION
@plans.SHOW_VALUES_OPTION
@plans.IN_STEPS_OPTION
@ALL_OPTION
@click.pass_obj
@_showing_long_replays()
def rollback(
    settings: Settings,
    key: bytes,
    *,
    prefix: bool,
    to: Moment | None,
    changes: list[int] | None,
    yes: bool,
    dry_run: bool,
    show_values: bool,
    in_steps: bool,
    allows_all: bool,
) -> None:
    """Undo the last change of KEY, or restore an earlier value.

    Shows the changes, asks for confirmation, and then writes them in one transaction.

    By default, the last change is undone. A rollback is itself a change, so running the command twice undoes the first
    rollback. Keys with a TTL or a lease are never rolled back, and their changes are ignored when looking for the last
    change. If the last change also wrote keys outside the folder, or moved a value to KEY, nothing is undone, and the
    error gives the command that undoes all of it.

    --to undoes every change after MOMENT. MOMENT is a revision, an ISO 8601 time, or a duration such as 15m, which
    means 15 minutes ago. A time without a zone is local time.

    If MOMENT has been compacted, a folder cannot be rolled back to it. A single key can, but only if its oldest
    remaining value was written by then. For example, --to 1d fails if that value is only an hour old.

    --change undoes only the writes of the given revisions. It is refused if a key that they wrote has a different value
    by now, or if none of them changed KEY.

    With --to or --change, the command also succeeds if the keys already have the requested values.

    Exits with 1 if you decline the confirmation, or if KEY has no change to undo. With --to, also exits with 1 if KEY
    did not exist at MOMENT and was never created afterwards, which suggests a typo. Exits with 3 if someone else made a
    different change to the keys in the meantime, or if the transaction would be too large. Exits with 4 if a rollback
    with --in-steps failed after some of its transactions were written.

    A rollback ends by printing a command that undoes it. That command contains no password, and no credentials from
    environment variables, so a colleague can copy it from a log and run it with their own credentials.

    \b
    Examples:
      kv-client rollback --prefix app/
      kv-client rollback app/limit --to 15m
      kv-client rollback --prefix app/ --change 18
      kv-client -o json rollback --prefix app/ --to 17 --dry-run
    """
    key = _select(key, prefix=prefix)
    check_prefix(key, allows_all=allows_all)
    if to is not None and changes:
        raise click.UsageError("--to and --change are mutually exclusive")

    client = settings.connect(writes=not dry_run)
    roll_back = partial(client.rollback, key, prefix=prefix, changes=changes, atomic=not in_steps)
    try:
        plan = roll_back(to, dry_run=True)
    except WiderChange as error:
        advice = _advise_on_wider_change(settings, client, error, key, prefix=prefix)
        fail(ExitCode.FAILED, f"{error.message}; {advice}")
    except (Compacted, NotFound, PermissionDenied) as error:
        if isinstance(error, NotFound):
            refuse_carriage_return(key)
        hint = "" if prefix else prefix_hint(key)
        fail(ExitCode.FAILED, settings.explain(error) + hint)
    if not plan.differences:
        _check_already_restored(client, key, plan, prefix=prefix, has_target=to is not None or bool(changes))

    target = f" to revision {plan.to}" if plan.to else ""
    question = None if yes else f"Roll back {plans.count_keys(len(plan.differences))}{target}{settings.in_cluster}?"
    commit = partial(roll_back, plan.to)
    with undo.reporting_partial_change(settings, key, prefix=prefix):
        plan = plans.show_and_commit(
            plan, commit, question=question, dry_run=dry_run, output=settings.output, show_values=show_values
        )

    if settings.output == "json":
        return
    if plan.revisions:
        command = undo.undo_command(settings, key, plan.revisions, prefix=prefix)
        click.echo(f"rolled back in revision {plan.revision}; to undo: {command}")
    elif not plan.differences:
        click.echo("nothing to roll back")


def _advise_on_wider_change(
    settings: Settings, client: CommandClient, error: WiderChange, key: bytes, *, prefix: bool
) -> str:
    """Return the commands that undo all of the change, which also wrote keys outside `key`."""
    folder = undo.common_folder([key, *error.other_keys])
    may_read = undo.look_up_access(settings, client)
    targets = [(folder, True)] if may_read(folder) else [*_readable_groups(error.other_keys, may_read), (key, prefix)]
    commands = (undo.undo_command(settings, name, [error.revision], prefix=is_prefix) for name, is_prefix in targets)
    return f"add `--change {error.revision}` to undo only this part, or to undo all of it: {' && '.join(commands)}"


def _readable_groups(keys: Sequence[bytes], may_read: Callable[[bytes], bool]) -> Iterator[tuple[bytes, bool]]:
    """Cover sorted `keys` with few names that the user may read, and yield each as (name, whether it is a prefix)."""
    prefix = b""
    for key in keys:
        if not prefix or not key.startswith(prefix):
            prefixes = (key[:length] for length in range(1, len(key) + 1))
            prefix = next(filter(may_read, prefixes), b"")
            yield prefix or key, bool(prefix)


def _check_already_restored(client: CommandClient, key: bytes, plan: Plan, *, prefix: bool, has_target: bool) -> None:
    """Decide whether a rollback that has nothing to write is a success, and exit with an error if it is not.

    It is a success if the keys already have the values that `--to` or `--change` asks for. `has_target` says whether
    one of these options was given. Without them, the rollback has found no change to undo, which is an error. It is
    also an error if no matching key can be found, or if a rollback without `--prefix` skipped its key because of a
    lease.
    """
    # Check that KEY is not a typo. With --change, `plan.to` is None and no check is needed, because the dry run would
    # have failed if the given revisions had not changed KEY.
    is_name_known = plan.to is None or _exists(client, key, prefix=prefix)
    # The keys may be absent because an earlier run of the same rollback deleted them, so search the history too.
    if has_target and not is_name_known:
        is_name_known = next(client.history(key, prefix=prefix, since=plan.to), None) is not None
    if not is_name_known or not has_target:
        refuse_carriage_return(key)
    if not is_name_known:
        fail(ExitCode.NEGATIVE_RESULT, f"nothing to roll back: {_describe_absent(key, prefix=prefix)}")
    is_only_key_leased = bool(plan.leased_keys) and not prefix
    if is_only_key_leased or not has_target:
        reason = "a key with a TTL or a lease is left alone"
        fail(ExitCode.NEGATIVE_RESULT, f"nothing to roll back for '{preview(key)}': {reason}")


def _exists(client: CommandClient, key: bytes, *, prefix: bool) -> bool:
    if prefix:
        return client.get(key, prefix=True, count_only=True).count > 0
    return client.get(key) is not None


def _describe_absent(key: bytes, *, prefix: bool) -> str:
    if prefix:
        return f"no key begins with '{preview(key)}'; check the name with ls, or for a single key leave out --prefix"
    hint = prefix_hint(key) or "; check the name with ls, or for a folder add --prefix"
    return f"there is no key '{preview(key)}'{hint}"
