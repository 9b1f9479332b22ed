"""The `kv-client` commands that read, write and watch keys: put, get, del, cas, txn, watch and incr."""

import sys
from collections.abc import Iterator
from dataclasses import replace
from typing import BinaryIO

import click
from kvcommon.limits import InputTooLarge, read_limited

from kvclient.api.history import Moment
from kvclient.blocking.api import Watch
from kvclient.blocking.client import Client
from kvclient.cli import denials
from kvclient.cli.commands.guarded_delete import commit_guarded, refuse_literal_star
from kvclient.cli.commands.txn_text import TxnSyntaxError, parse_transaction
from kvclient.cli.common import (
    ALL_OPTION,
    BYTES,
    COMMAND_ARGUMENT,
    INT64_MAX,
    KEEP_ORDER_OPTION,
    PREFIX_OPTION,
    ExitCode,
    Settings,
    check_command,
    check_key,
    check_prefix,
    fail,
    is_bare_name,
    key_argument,
    parse_key,
    parse_ttl,
    parse_value,
    prefix_hint,
    preview,
    print_error,
    refuse_carriage_return,
    revision_option,
    run_call,
    show_outer_spaces,
    to_folder,
    to_plain_prefix,
    until_interrupted,
)
from kvclient.cli.lease_ids import parse_lease_id
from kvclient.cli.output import render, undo
from kvclient.cli.processes.coalescing import run_after_changes
from kvclient.cli.processes.runner import EnvironmentTooLarge, interrupt_on_termination, run_command
from kvclient.model.keys import to_bytes
from kvclient.model.results import DeleteResult, Event, RangeResult
from kvclient.model.transaction import Comparison, Delete, Get, Operation, Put, TransactionBuilder
from kvclient.model.values import VALUE_BYTES_MAX
from kvclient.recipes._swap import swap_call


@click.command()
@click.argument("key", type=parse_key)
@click.argument("value", type=parse_value)
@click.option("--lease", "lease_id", type=parse_lease_id, metavar="ID", help="Attach the key to this lease (hex id).")
@click.option("--ttl", type=parse_ttl, metavar="S", help="Delete the key after this many seconds.")
@click.pass_obj
def put(settings: Settings, key: bytes, value: bytes, *, lease_id: int | None, ttl: int | None) -> None:
    """Set KEY to VALUE.

    If VALUE is "-", the value is read from standard input. Empty input is refused, because it may mean that the program
    before the pipe has failed. To store an empty value, pass '' as VALUE. Input of more than 32 MiB is refused,
    and by default a node accepts 1.5 MiB.

    Without --ttl or --lease, KEY becomes permanent, even if it had a TTL or a lease before. Prints OK.

    \b
    Examples:
      kv-client put greeting hello
      kv-client put photo - < photo.jpg
      printf - | kv-client put dash -
      kv-client put --ttl 60 session/ada here
    """
    if lease_id and ttl:
        raise click.UsageError("--lease and --ttl are mutually exclusive")
    if value == b"-":
        value = _read_input(None if sys.stdin is None else sys.stdin.buffer)
        if not value:
            raise click.UsageError("standard input is empty, so nothing was written; for an empty value, pass ''")
    result = settings.connect(writes=True).put(key, value, lease=lease_id, ttl=ttl)
    render.print_ok(settings.output, revision=result.revision)


@click.command()
@click.argument("key", type=BYTES)
@PREFIX_OPTION
@click.option(
    "--limit", type=click.IntRange(0, INT64_MAX), default=0, metavar="N", help="Print at most N keys; 0 for no limit."
)
@revision_option("Revision to read at; 0 for the latest.")
@click.option("--keys-only", is_flag=True, help="Print keys without their values.")
@click.option("--raw", is_flag=True, help="Print exactly the bytes of the value, without a newline.")
@click.option("--serializable", is_flag=True, help="Read the endpoint's local state, which may be stale.")
@click.pass_obj
def get(
    settings: Settings,
    key: bytes,
    *,
    prefix: bool,
    limit: int,
    rev: Moment,
    keys_only: bool,
    raw: bool,
    serializable: bool,
) -> None:
    """Print the value of KEY.

    The value is followed by a newline. Exits with 1 if KEY does not exist. With --prefix, prints keys and values on
    alternating lines.

    \b
    Examples:
      kv-client get greeting
      kv-client get photo --raw > photo.jpg
      kv-client get --prefix user/ --limit 10
      kv-client get --prefix '' --keys-only
      kv-client get greeting --rev 17
      kv-client get greeting --rev 2026-12-24T09:00:00Z
    """
    check_key(key, prefix=prefix)
    prints_only_a_value = not prefix and not keys_only and settings.output not in ("json", "table")
    if raw and not prints_only_a_value:
        raise click.UsageError(
            "--raw prints one value, so it cannot be combined with --prefix, --keys-only, -o json or -o table"
        )

    client = settings.connect(writes=False)
    if prefix:
        key = to_plain_prefix(key)
        result = client.get(key, prefix=True, limit=limit, revision=rev, keys_only=keys_only, serializable=serializable)
    else:
        result = client.range(  # unlike get(), returns a RangeResult
            key, key + b"\0", limit=limit, revision=rev, keys_only=keys_only, serializable=serializable
        )

    if not result.kvs:
        refuse_carriage_return(key)
    if raw:
        click.echo(b"".join(kv.value for kv in result), nl=False)
    else:
        render.print_range(result, settings.output, keys=prefix or keys_only, values=not keys_only)
    if not prefix and not result.kvs:
        fail(ExitCode.NEGATIVE_RESULT, f"{_not_found(key)}{_folder_hint(key)}{prefix_hint(key)}")


def _not_found(key: bytes) -> str:
    return f"key not found: {show_outer_spaces(preview(key))}"


def _folder_hint(key: bytes) -> str:
    """Return a hint to try `ls`, for the message that `key` was not found.

    The server is not asked whether `key` really is a folder, because that request could be denied, or could have to
    count a million keys.
    """
    if key.endswith(b"*") or to_bytes(preview(key)) != key:  # a pattern, or a name that cannot be shown exactly
        return ""
    return f"; if it is a folder, list it with `kv-client ls {key_argument(key)}`"


@click.command(name="del")
@click.argument("key", type=BYTES)
@PREFIX_OPTION
@ALL_OPTION
@click.pass_obj
def delete(settings: Settings, key: bytes, *, prefix: bool, allows_all: bool) -> None:
    """Delete KEY and print the number of deleted keys.

    --prefix app/ deletes the folder app/, and --prefix 'app*' deletes every key that begins with "app", including
    app2/port. --prefix app means the same as 'app*', but if it matches keys both inside and outside the folder app/,
    nothing is deleted and the exit code is 3.

    You can undo a delete with kv-client rollback. If a prefix was not a folder, kv-client prints the exact rollback
    command on standard error.

    Exits with 1 if KEY ends in "/" or "*" and does not exist, because --prefix is then probably missing.

    \b
    Examples:
      kv-client del greeting
      kv-client del --prefix user/
      kv-client del --prefix '' --all
    """
    names = [key] if prefix and is_bare_name(key) else []
    spelling = key
    if prefix:
        key = to_plain_prefix(key)
        check_prefix(key, allows_all=allows_all)
    client = settings.connect(writes=True)
    if prefix:
        refuse_literal_star(client, spelling)
    if names:
        committed = commit_guarded(settings, client, TransactionBuilder().then(Delete(key, prefix=True)), names)
        (deletion,) = committed.results
        assert isinstance(deletion, DeleteResult)
        result = replace(deletion, revision=committed.revision)
    else:
        result = client.delete(key, prefix=prefix)
    if not result.deleted:
        refuse_carriage_return(key)
    render.print_delete(result, settings.output)

    # `del --prefix app` may have deleted `apple`, but `rollback --prefix app` would restore only the folder `app/`.
    if result.deleted and prefix and to_folder(key, allows_carriage_return=True) != key:
        command = undo.undo_command(settings, key, [result.revision], prefix=True)
        print_error(f"deleted every key that begins with '{preview(key)}'; to undo: {command}")
    if not result.deleted and not prefix and (hint := prefix_hint(key)):
        fail(ExitCode.NEGATIVE_RESULT, f"{_not_found(key)}{hint}")


@click.command()
@click.argument("key", type=parse_key)
@click.argument("values", nargs=-1, required=True, metavar="[OLD] NEW")
@click.option("--absent", is_flag=True, help="Require that KEY does not exist. Omit OLD.")
@click.option(
    "--keep-ttl/--no-keep-ttl",
    default=True,
    help="Keep the TTL or lease of KEY without renewing it, which is the default, or make KEY permanent.",
)
@click.pass_obj
def cas(settings: Settings, key: bytes, values: tuple[str, ...], *, absent: bool, keep_ttl: bool) -> None:
    """Compare and swap: set KEY to NEW if its value is OLD.

    Prints OK on success. Otherwise reports the current value on standard error and exits with 1.

    \b
    Examples:
      kv-client cas leader alice bob
      kv-client cas --absent leader alice
      kv-client cas --no-keep-ttl order/7 reserved paid
    """
    if absent and len(values) != 1:
        raise click.UsageError("--absent takes KEY NEW")
    if not absent and len(values) != 2:
        raise click.UsageError("cas takes KEY OLD NEW, or --absent KEY NEW")
    old = None if absent else BYTES(values[0])
    call = swap_call(key, old, parse_value(values[-1]), keep_ttl=keep_ttl, reads_on_mismatch=True)

    result = run_call(settings.connect(writes=True), call)
    render.print_cas(result, settings.output)
    if not result.succeeded:
        (read,) = result.results
        assert isinstance(read, RangeResult)
        if not read.kvs:
            fail(ExitCode.NEGATIVE_RESULT, _not_found(key))
        value = show_outer_spaces(preview(read.kvs[0].value)) or "''"
        fail(ExitCode.NEGATIVE_RESULT, f"comparison failed: {show_outer_spaces(preview(key))} is {value}")


@click.command()
@click.argument("file", type=click.File("rb"), default="-")
@ALL_OPTION
@click.pass_obj
def txn(settings: Settings, file: BinaryIO, *, allows_all: bool) -> None:
    """Run a transaction from FILE or standard input.

    The input has three blocks, each ended by a blank line: the comparisons, the operations to run if all are true, and
    the operations to run otherwise. Blocks may be empty. Prints SUCCESS or FAILURE, followed by the results of the
    branch that ran. Exits with 0 in both cases.

    The input may have up to 32 MiB and 100,000 statements, and transactions cannot be nested. Prefixes and lease ids
    follow the same rules as in kv-client del and kv-client lease.

    \b
    Comparisons:  value("K") = "V"    with = != < >; false if K is absent
                  mod("K") > 3        also version, create; 0 if absent
                  lease("K") = 694d   a hexadecimal lease id; 0 if none
    Operations:   put K V
                  get K               or: get --prefix K
                  del K               or: del --prefix K
    Quoting follows shell rules and may span lines.
    Lines starting with # are comments.

    \b
    Example: create a key, or read it if it already exists.
      kv-client txn <<'END'
      version("lock") = 0

    \b
      put lock "me"

    \b
      get lock
      END
    """
    try:
        parsed = parse_transaction(_read_input(file))
    except TxnSyntaxError as error:
        raise click.UsageError(str(error)) from None
    parts: list[Comparison | Operation] = [*parsed.comparisons, *parsed.success, *parsed.failure]
    if not parts:
        raise click.UsageError("the input has no comparison and no operation")
    for part in parts:
        refuse_carriage_return(to_bytes(part.key))

    deleted_prefixes = set()  # as they were written
    for branch in (parsed.success, parsed.failure):
        for index, operation in enumerate(branch):
            if isinstance(operation, Get | Delete) and operation.prefix:
                spelling = to_bytes(operation.key)
                branch[index] = replace(operation, key=to_plain_prefix(spelling))
                if isinstance(operation, Delete):
                    check_prefix(spelling, allows_all=allows_all)
                    deleted_prefixes.add(spelling)

    denials.note_keys((to_bytes(part.key), isinstance(part, Get | Delete) and part.prefix) for part in parts)
    client = settings.connect(writes=any(isinstance(part, Put | Delete) for part in parts))
    for spelling in sorted(deleted_prefixes):
        refuse_literal_star(client, spelling)
    names = sorted(filter(is_bare_name, deleted_prefixes))
    render.print_txn(commit_guarded(settings, client, parsed, names), settings.output)


@click.command()
@click.argument("key", type=BYTES)
@COMMAND_ARGUMENT
@PREFIX_OPTION
@revision_option("First revision to report; 0 for new changes only.")
@click.option("--prev-kv", is_flag=True, help="Also print the previous value.")
@click.option("--per-revision", is_flag=True, help="Run COMMAND once for all events of a revision.")
@click.option(
    "--coalesce", is_flag=True, help="Run COMMAND at the start and after changes. One run may cover many changes."
)
@KEEP_ORDER_OPTION
@click.pass_obj
def watch(
    settings: Settings,
    key: bytes,
    command: tuple[bytes, ...],
    *,
    prefix: bool,
    rev: Moment,
    prev_kv: bool,
    per_revision: bool,
    coalesce: bool,
    keep_endpoint_order: bool,
) -> None:
    """Print changes to KEY until interrupted.

    The watch survives server failures without losing events. Each event is printed as three lines: PUT or DELETE, the
    key, and the value (empty for DELETE). --prev-kv adds the previous value as a fourth line. JSON output has one
    object per line.

    If COMMAND is given, it runs once for each event, and the events are not printed. COMMAND gets the new value on
    standard input, and KV_EVENT (PUT or DELETE), KV_EVENT_KEY and KV_EVENT_REVISION in its environment. If COMMAND
    fails, the failure is reported and the watch continues. If a key is too long for an environment variable, its event
    is reported and skipped. If kv-client gets SIGTERM or SIGHUP, it stops COMMAND too.

    With --per-revision, COMMAND runs once for each revision, such as a whole transaction, import or rollback. It gets
    KV_EVENT_REVISION in its environment, and the revision's events on standard input, in the format of -o json.

    With --coalesce, COMMAND runs once at the start. After that, a single run covers all changes made since the previous
    run began. COMMAND gets KV_EVENT_REVISION but no events, so it should read the keys itself. It always runs after the
    last change, even if there was an outage, a compaction or a restore. If it fails, it runs again at the next change
    or after a pause, whichever comes first. The pause doubles with each failure, up to 20 s. The exit code is 3 if the
    cluster is unavailable at the start, or if access is denied.

    \b
    Examples:
      kv-client watch greeting
      kv-client watch --prefix app/ --per-revision -- systemctl reload app
      kv-client watch --prefix site/ --coalesce -- sh render.sh
      kv-client -o json watch --prefix config/ --rev 17 --prev-kv
      kv-client watch --prefix config/ -- sh -c 'echo "$KV_EVENT_KEY changed"'
    """
    check_key(key, prefix=prefix)
    # Check that COMMAND exists. This also catches a user who writes `watch KEY RANGE_END` as in etcdctl, because
    # RANGE_END is taken for COMMAND here.
    check_command(command)
    if per_revision and not command:
        raise click.UsageError("--per-revision needs a COMMAND after --")
    if coalesce and not command:
        raise click.UsageError("--coalesce needs a COMMAND after --")
    if coalesce and (rev or prev_kv or per_revision):
        raise click.UsageError(
            "--coalesce passes no events to COMMAND, so it cannot be combined with --rev, --prev-kv or --per-revision"
        )
    if prefix:
        key = to_plain_prefix(key)

    client = settings.connect(writes=False, spreads=not keep_endpoint_order)
    _refuse_mistaken_watch(client, key, prefix=prefix)
    if coalesce:
        with until_interrupted(), interrupt_on_termination():
            run_after_changes(client, key, command, prefix=prefix)
    with (
        until_interrupted(),
        interrupt_on_termination(),
        client.watch(key, prefix=prefix, start_revision=rev, prev_kv=prev_kv) as events,
    ):
        if not command:
            for event in events:
                render.print_event(event, settings.output, prev_kv=prev_kv)
            return
        for environment, stdin in _command_inputs(events, per_revision=per_revision):
            revision = environment["KV_EVENT_REVISION"].decode()
            try:
                exit_code = run_command(command, environment, stdin=stdin)
            except EnvironmentTooLarge:
                if per_revision:
                    raise
                print_error(
                    f"skipped an event of revision {revision}, because its key {preview(environment['KV_EVENT_KEY'])} "
                    "is too long for KV_EVENT_KEY; --per-revision passes keys of any length; still watching"
                )
                continue
            if exit_code:  # keep watching, because the next change may fix the cause
                print_error(f"{preview(command[0])} exited with {exit_code} for revision {revision}; still watching")


def _refuse_mistaken_watch(client: Client, key: bytes, *, prefix: bool) -> None:
    """Raise a usage error if `key` looks like a mistake and does not exist, since the watch would stay silent."""
    hint = "" if prefix else prefix_hint(key)
    if not hint and b"\r" not in key:
        return
    exists = client.get(key, prefix=True, count_only=True).count > 0 if prefix else client.get(key) is not None
    if not exists:
        refuse_carriage_return(key)
    if not exists and hint:
        fail(ExitCode.USAGE, f"{_not_found(key)}{hint}")


def _command_inputs(events: Watch, *, per_revision: bool) -> Iterator[tuple[dict[str, bytes], bytes]]:
    """Yield the variables and the standard input for each run of a watch's command."""
    lines = []
    for event in events:
        if not per_revision:
            yield _event_environment(event), event.value or b""
            continue
        lines.append(render.json_line(render.event_json(event)))
        if events.revision >= event.revision:  # this was the revision's last event
            yield {"KV_EVENT_REVISION": b"%d" % event.revision}, b"".join(lines)
            lines.clear()


def _event_environment(event: Event) -> dict[str, bytes]:
    return {
        "KV_EVENT": render.event_type(event).encode(),
        "KV_EVENT_KEY": event.key.replace(b"\0", b"\\x00"),  # environment variables cannot contain NUL
        "KV_EVENT_REVISION": b"%d" % event.revision,
    }


@click.command()
@click.argument("key", type=parse_key)
@click.option(
    "--by", type=click.IntRange(-INT64_MAX - 1, INT64_MAX), default=1, metavar="N", help="Amount to add; 1 by default."
)
@click.option("--ttl", type=parse_ttl, metavar="S", help="If this creates the counter, delete it after S seconds.")
@click.pass_obj
def incr(settings: Settings, key: bytes, by: int, ttl: int | None) -> None:
    """Add to the counter KEY and print its new value.

    A missing key counts as 0. Exits with 3 if the value is not a decimal integer, or would overflow 64 bits.

    \b
    Examples:
      kv-client incr visits
      kv-client incr --by -5 stock/pencils
      kv-client incr --ttl 60 requests/ada
    """
    render.print_number("value", settings.connect(writes=True).incr(key, by, ttl=ttl), settings.output)


def _read_input(file: BinaryIO | None) -> bytes:
    if file is None:
        raise click.UsageError("standard input is closed")
    try:
        return read_limited(file, limit_bytes=VALUE_BYTES_MAX, subject="the input")
    except InputTooLarge as error:
        fail(ExitCode.USAGE, f"{error}, so nothing was written")
    except OSError as error:
        raise click.UsageError(f"cannot read the input: {error.strerror}") from None
