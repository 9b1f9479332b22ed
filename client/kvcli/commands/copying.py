"""`kv-client cp` and `mv`, which copy or move a key or a folder in one change."""

import inspect
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final

import click
from kvclient.errors import NothingToCopy, PartlyApplied, PermissionDenied
from kvclient.model.changes import Plan, split_into_steps
from kvclient.model.keys import prefix_range
from kvclient.tools import CommandClient

from kvcli import denials
from kvcli.common import (
    BYTES,
    ExitCode,
    Settings,
    fail,
    is_bare_name,
    key_argument,
    parse_key,
    prefix_hint,
    preview,
    refuse_carriage_return,
    to_folder,
)
from kvcli.output import plans, undo

_DETAILS: Final = """
    Shows the changes, writes them in one transaction, and prints a command that undoes them. Asks for confirmation if
    a key would be overwritten. Other keys in the destination are kept.

    SOURCE is a key or a folder, with or without the final "/". A folder's keys go directly into DESTINATION, so that
    a/db/host becomes b/db/host. A single key keeps the last part of its name if DESTINATION ends with "/".

    Keys with a TTL or a lease are left alone and reported. History, permissions and quotas stay with the
    old names.

    Exits with 1 if there is nothing to copy, if an --exclude matches no key in either folder, or if you decline the
    confirmation. Exits with 3 if a key to overwrite has a TTL or a lease, if someone else changed the keys in the
    meantime, or if the transaction would be too large. Exits with 4 if only some steps of --in-steps were written.
"""
_PARAMETERS: Final = (
    click.argument("source", type=BYTES),
    click.argument("destination", type=parse_key),
    click.option(
        "--prefix/--no-prefix",
        default=None,
        help="Treat both names as folders, or both as keys. Needed only if a name could mean either. "
        "With --prefix, 'app*' means all keys that begin with app.",
    ),
    click.option(
        "--exclude",
        "excluded",
        type=BYTES,
        multiple=True,
        metavar="NAME",
        help="Leave out a key or subfolder, named in full or relative to SOURCE. A final * matches any ending. "
        "May be repeated.",
    ),
    plans.YES_OPTION,
    plans.DRY_RUN_OPTION,
    plans.SHOW_VALUES_OPTION,
    plans.IN_STEPS_OPTION,
)


def _copying_command(function: Callable[..., None]) -> click.Command:
    """Make a command with the parameters and the help that `cp` and `mv` share."""
    summary, _, examples = inspect.cleandoc(function.__doc__ or "").partition("\n\n")
    callback = click.pass_obj(function)
    for parameter in reversed(_PARAMETERS):
        callback = parameter(callback)
    return click.command(help="\n\n".join([summary, inspect.cleandoc(_DETAILS), examples]))(callback)


@_copying_command
def cp(settings: Settings, **arguments: Any) -> None:
    """Copy a key or a folder.

    \b
    Examples:
      kv-client cp app/limit app/limit.old
      kv-client cp shop/staging/ shop/prod/ --exclude db/ --dry-run
      kv-client cp shop/staging/ shop/prod/ --exclude db/ --yes -o json
    """
    _copy(settings, deletes_source=False, **arguments)


@_copying_command
def mv(settings: Settings, **arguments: Any) -> None:
    """Move or rename a key or a folder.

    \b
    Examples:
      kv-client mv app/limit app/rate-limit
      kv-client mv shop/ store/
      kv-client mv shop/ shop/v1/ --exclude owner --dry-run
    """
    _copy(settings, deletes_source=True, **arguments)


def _copy(
    settings: Settings,
    *,
    source: bytes,
    destination: bytes,
    deletes_source: bool,
    prefix: bool | None,
    excluded: tuple[bytes, ...],
    yes: bool,
    dry_run: bool,
    show_values: bool,
    in_steps: bool,
) -> None:
    if not source or not destination or not all(excluded):
        raise click.UsageError("SOURCE, DESTINATION and the NAME of --exclude cannot be empty")
    if excluded and prefix is False:
        raise click.UsageError("--exclude needs a folder, so it cannot be combined with --no-prefix")
    client = settings.connect(writes=not dry_run)
    is_folder = bool(prefix or excluded or (prefix is None and _names_folder(client, source)))
    if is_folder:
        if not prefix and not source.endswith((b"/", b"*")):
            source += b"/"  # `to_folder` would take the folder `app_` for all keys that begin with app_
        source, destination = _to_folders(source, destination)
    elif prefix is None:
        destination = _choose_key(client, source, destination)
    denials.note_keys([(source, is_folder), (destination, is_folder)])
    names = [name.removeprefix(source) or b"*" for name in excluded]
    change = partial(
        client.move if deletes_source else client.copy,
        source,
        destination,
        prefix=is_folder,
        exclude=names,
        literal=True,
    )

    def run(*, dry_run: bool = False, unchanged_since: int | None = None) -> Plan:
        try:
            return change(unchanged_since=unchanged_since, dry_run=dry_run, atomic=not in_steps)
        except ValueError as error:
            raise click.UsageError(str(error)) from None
        except NothingToCopy as error:
            refuse_carriage_return(source)
            fail(ExitCode.NEGATIVE_RESULT, error.message + ("" if is_folder else prefix_hint(source)))

    plan = run(dry_run=True)
    overwritten_count = sum(item.old is not None and item.new is not None for item in plan.differences)
    question = f"Overwrite {plans.count_keys(overwritten_count)}{settings.in_cluster}?"
    undo_command = _prepare_undo(
        settings, client, plan, source if deletes_source else None, destination, is_folder=is_folder
    )
    try:
        plan = plans.show_and_commit(
            plan,
            run,
            question=question if overwritten_count and not yes else None,
            dry_run=dry_run,
            output=settings.output,
            show_values=show_values,
        )
    except PartlyApplied as error:
        advice = f"run the command again to finish, or to undo: {undo_command(error.revisions)}"
        fail(ExitCode.UNKNOWN_OUTCOME, f"{error}; {advice}")

    if settings.output == "json":
        return
    if plan.revisions:
        verb = "moved" if deletes_source else "copied"
        click.echo(f"{verb} in revision {plan.revision}; to undo: {undo_command(plan.revisions)}")
    elif not plan.differences:
        click.echo("nothing to change")


def _exists(client: CommandClient, key: bytes, *, prefix: bool) -> bool | None:
    """Return whether a key, or any key under a prefix, exists. Return None if the user may not read it."""
    end = prefix_range(key).range_end if prefix else key + b"\0"
    try:
        result = client.range(key, end, count_only=True)
    except PermissionDenied:
        return None
    return result.count > 0


def _names_folder(client: CommandClient, source: bytes) -> bool:
    """Return whether SOURCE is a folder. Exit if it is both a folder and a key."""
    if source.endswith(b"/"):
        return True
    is_key = _exists(client, source, prefix=False)
    is_folder = _exists(client, source + b"/", prefix=True)
    if is_key and is_folder:
        advice = "for the folder, end its name with /, and for the key, add --no-prefix"
        fail(ExitCode.FAILED, f"'{preview(source)}' is both a key and a folder; {advice}")
    return bool(is_folder) or (is_key is None and is_folder is not None)


def _to_folders(source: bytes, destination: bytes) -> tuple[bytes, bytes]:
    """Return the two prefixes, or raise a usage error."""
    old = to_folder(source, allows_carriage_return=True)
    new = to_folder(destination)
    if not old or not new:
        raise click.UsageError("a * alone would match every key; name a folder")
    # Otherwise `mv a/ Inc.` would turn a/key into Inc.key.
    loses_slash = old.endswith(b"/") and not new.endswith(b"/") and not destination.endswith(b"*")
    if loses_slash or (is_bare_name(old) and is_bare_name(destination)):
        raise click.UsageError(
            f"to replace the beginning of each name, write {key_argument(destination + b'*')} as DESTINATION, and to "
            "put the rest of each name into a folder, end DESTINATION with /"
        )
    return old, new


def _choose_key(client: CommandClient, source: bytes, destination: bytes) -> bytes:
    """Return the key to which a single key is copied. Exit if DESTINATION may be meant as a folder."""
    if destination.endswith(b"/"):
        return destination + source.rpartition(b"/")[2]
    is_folder = _exists(client, destination + b"/", prefix=True) and not _exists(client, destination, prefix=False)
    if is_folder and _exists(client, source, prefix=False):  # a missing source is the more important error
        advice = "to put the key into it, end its name with /, and to create a key of that name, add --no-prefix"
        fail(ExitCode.FAILED, f"'{preview(destination)}' is a folder; {advice}")
    return destination


def _prepare_undo(
    settings: Settings,
    client: CommandClient,
    plan: Plan,
    moved_from: bytes | None,
    destination: bytes,
    *,
    is_folder: bool,
) -> Callable[[Sequence[int]], str]:
    """Return a function that gives the undo command for the revisions of `plan`, without sending a request."""
    targets = [(destination, is_folder)]
    if moved_from is not None:
        folder = undo.common_folder([moved_from, destination])
        may_read = undo.look_up_access(settings, client)
        if may_read(folder):
            targets = [(folder, True)]
        else:
            # The user may not read a prefix of both names, so undo each half separately. The source comes back first,
            # so that the values exist at all times.
            is_written = any(item.new for item in plan.differences)
            targets = [(moved_from, is_folder), *(targets if is_written else [])]

    # The undo writes the old values and checks each key, so it can be too large for one transaction although the copy
    # is not. With --in-steps, a rollback still uses one transaction if it can.
    steps = split_into_steps(plan.differences, lambda item: (item.key, item.old.value if item.old else b""))
    is_large = len(list(steps)) > 1

    def undo_command(revisions: Sequence[int]) -> str:
        commands = (
            undo.undo_command(settings, key, revisions, prefix=prefix, in_steps=is_large) for key, prefix in targets
        )
        return " && ".join(commands)

    return undo_command
