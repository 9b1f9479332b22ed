"""The `kv-client` commands that read and write keys: put, get, del, cas and incr."""

import sys
from dataclasses import replace

import click
from kvclient.model.arguments import Moment
from kvclient.model.keys import to_bytes
from kvclient.model.results import DeleteResult, RangeResult
from kvclient.model.transaction import Delete, TransactionBuilder

from kvcli import denials
from kvcli.commands.guarded_delete import commit_guarded, may_have_keys, refuse_literal_star
from kvcli.common import (
    ALL_OPTION,
    BYTES,
    INT64_MAX,
    PREFIX_OPTION,
    ExitCode,
    Settings,
    check_key,
    check_prefix,
    describe_missing,
    fail,
    is_bare_name,
    key_argument,
    parse_key,
    parse_ttl,
    parse_value,
    prefix_hint,
    preview,
    print_error,
    read_input,
    refuse_carriage_return,
    revision_option,
    show_outer_spaces,
    to_folder,
    to_plain_prefix,
)
from kvcli.lease_ids import parse_lease_id
from kvcli.output import render, undo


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
        value = read_input(None if sys.stdin is None else sys.stdin.buffer)
        if not value:
            raise click.UsageError("standard input is empty, so nothing was written; for an empty value, pass ''")
    result = settings.connect(writes=True).put(key, value, lease=lease_id, ttl=ttl)
    render.print_ok(settings.output, revision=result.revision)


@click.command()
@click.argument("key", type=BYTES)
@click.argument("more_keys", type=BYTES, nargs=-1, metavar="[KEY]...")
@click.option("--many", is_flag=True, help="Print keys and values, for any number of KEYs.")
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
    more_keys: tuple[bytes, ...],
    *,
    many: bool,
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

    Several keys are read at one revision, and are printed in the given order, in the format of --prefix. If some of
    them do not exist, the others are printed, and the exit code is 1. Exactly two keys need --many, because in etcdctl
    "get FROM TO" reads a range.

    \b
    Examples:
      kv-client get greeting
      kv-client get db/host db/port db/name
      kv-client get --many db/host db/port
      kv-client get photo --raw > photo.jpg
      kv-client get --prefix user/ --limit 10
      kv-client get --prefix '' --keys-only
      kv-client get greeting --rev 17
      kv-client get greeting --rev 2026-12-24T09:00:00Z
    """
    if many or more_keys:
        if len(more_keys) == 1 and not many:
            raise click.UsageError(
                "two keys are ambiguous, because in etcdctl they are the ends of a range; to read just these two keys, "
                "add --many, and to read all keys that begin with some text, use --prefix"
            )
        if prefix or limit or raw:
            raise click.UsageError("several keys or --many cannot be combined with --prefix, --limit or --raw")
        _get_many(settings, [key, *more_keys], rev, keys_only=keys_only, serializable=serializable)
        return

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
        fail(ExitCode.NEGATIVE_RESULT, f"{describe_missing(key)}{_folder_hint(key)}{prefix_hint(key)}")


def _get_many(settings: Settings, keys: list[bytes], moment: Moment, *, keys_only: bool, serializable: bool) -> None:
    for key in keys:
        check_key(key, prefix=False)
    denials.note_keys((key, False) for key in keys)
    client = settings.connect(writes=False)
    revision = moment if isinstance(moment, int) else client.revision_at(moment)
    result = client.read_keys(keys, revision=revision, serializable=serializable)
    if keys_only:
        result = replace(result, kvs=tuple(replace(kv, value=b"") for kv in result))

    found = {kv.key for kv in result}
    missing = [key for key in keys if key not in found]
    for key in missing:
        refuse_carriage_return(key)
    render.print_range(result, settings.output, keys=True, values=not keys_only)
    if missing:
        more = f" and {len(missing) - 1} more" if len(missing) > 1 else ""
        fail(ExitCode.NEGATIVE_RESULT, f"{describe_missing(missing[0])}{more}")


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

    You can undo a delete with kv-client rollback, which restores every key that had no TTL or lease. If a prefix was
    not a folder, kv-client prints the exact rollback command on standard error.

    Exits with 1 if KEY ends in "/" or "*" and does not exist, but --prefix would match keys.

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
    if not result.deleted and not prefix and (hint := prefix_hint(key)) and may_have_keys(client, key.rstrip(b"*")):
        fail(ExitCode.NEGATIVE_RESULT, f"{describe_missing(key)}{hint}")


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

    Prints OK on success. Otherwise exits with 1. After a mismatch, JSON output has the current value.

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
    new = parse_value(values[-1])

    result = settings.connect(writes=True).swap(key, old, new, keep_ttl=keep_ttl)
    render.print_cas(result, settings.output)
    if not result.succeeded:
        (read,) = result.results
        assert isinstance(read, RangeResult)
        if not read.kvs:
            fail(ExitCode.NEGATIVE_RESULT, describe_missing(key))
        problem = "already exists" if absent else "has another value"  # which is not shown, since it may be secret
        fail(ExitCode.NEGATIVE_RESULT, f"comparison failed: {show_outer_spaces(preview(key))} {problem}")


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
