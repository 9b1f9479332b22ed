"""The `kv-client` command group, with its key-value, watch and status commands."""

import shlex
import sys
from typing import BinaryIO

import click
from click.core import ParameterSource

from kvclient import __version__
from kvclient._connection.context import DEFAULT_TIMEOUT_S
from kvclient._connection.endpoints import DEFAULT_ENDPOINT, parse_endpoints
from kvclient._connection.retry import validate_timeout
from kvclient.api.history import Moment
from kvclient.cli import render
from kvclient.cli.auth import auth, role, user
from kvclient.cli.bench import bench
from kvclient.cli.callers import callers
from kvclient.cli.common import (
    BYTES,
    COMMAND_ARGUMENT,
    INT64_MAX,
    OUTPUT_FORMATS,
    PREFIX_OPTION,
    ErrorHandlingGroup,
    ExitCode,
    Settings,
    check_command,
    check_key,
    checked_by,
    fail,
    fail_on_errors,
    parse_lease_id,
    parse_ttl,
    preview,
    print_error,
    revision_option,
    until_interrupted,
)
from kvclient.cli.credentials import CredentialOptions, credential_options
from kvclient.cli.export import export, import_
from kvclient.cli.groups import group
from kvclient.cli.history import diff, history, rollback
from kvclient.cli.leases import elect, lease, lock
from kvclient.cli.maintenance import alarm, compaction, hashkv, move_leader, usage
from kvclient.cli.members import finalize_upgrade, member
from kvclient.cli.processes import interrupt_on_termination, run_command
from kvclient.cli.txn_text import TxnSyntaxError, parse_transaction
from kvclient.model.results import Event, RangeResult
from kvclient.model.transaction import Compare, Get, Put


@click.group(
    cls=ErrorHandlingGroup,
    sections={
        "Keys": "put get del watch incr cas txn",
        "Locks and leases": "lock elect group lease",
        "History": "history diff rollback",
        "Cluster": "status member move-leader finalize-upgrade",
        "Access control": "auth user role",
        "Maintenance": "export import usage compaction alarm hashkv callers bench",
    },
    no_args_is_help=False,  # report a missing command like any other usage error
    context_settings={"help_option_names": ["-h", "--help"]},
    epilog="""\b
    Exit codes:
      0    success
      1    negative result, such as key not found (get) or value mismatch (cas)
      2    usage error; no request was sent
      3    failed (unavailable, rejected, read timed out); nothing was written
      4    unknown outcome; the write may or may not have been applied
      130  interrupted; an in-flight write may or may not have been applied
      141  broken pipe on standard output
    Errors are printed as one line on standard error.

    \b
    Keys and values are raw bytes and need not be valid UTF-8.
    Put "--" before a key or value that starts with "-":  kv-client put -- -k -v

    \b
    Shell completion:
      bash:  eval "$(_KV_CLIENT_COMPLETE=bash_source kv-client)"    in ~/.bashrc
      zsh:   eval "$(_KV_CLIENT_COMPLETE=zsh_source kv-client)"     in ~/.zshrc
      fish:  _KV_CLIENT_COMPLETE=fish_source kv-client | source     in config.fish""",
)
@click.option(
    "--endpoints",
    envvar="KV_ENDPOINTS",
    multiple=True,
    default=[DEFAULT_ENDPOINT],
    show_default=True,
    show_envvar=True,
    metavar="A,B,C",
    callback=checked_by(parse_endpoints),
    help="Comma-separated server addresses (host:port or https://host:port), tried in order. May be repeated.",
)
@click.option(
    "--timeout",
    envvar="KV_TIMEOUT",
    type=float,
    default=DEFAULT_TIMEOUT_S,
    show_default=True,
    show_envvar=True,
    metavar="S",
    callback=checked_by(validate_timeout),
    help="Time limit per request in seconds, including retries.",
)
@click.option(
    "-o",
    "--output",
    type=OUTPUT_FORMATS,
    help="Output format. JSON encodes keys and values in base64.  "
    "[default: table for status, member list and hashkv; otherwise plain]",
)
@credential_options
@click.version_option(__version__, prog_name="kv-client")
@click.pass_context
def main(
    ctx: click.Context, endpoints: tuple[str, ...], timeout: float, output: str | None, credentials: CredentialOptions
) -> None:
    """Command-line client for kvstore and other etcd v3 servers.

    \b
    Examples:
      kv-client put greeting hello
      kv-client get greeting
      kv-client --endpoints 10.0.0.1:2379,10.0.0.2:2379 status
      kv-client --cacert ca.crt --user web get greeting
      KV_ENDPOINTS=10.0.0.1:2379 kv-client -o json get --prefix user/
    """
    is_default = ctx.get_parameter_source("endpoints") is ParameterSource.DEFAULT
    ctx.obj = Settings(",".join(endpoints), timeout, output, credentials, has_default_endpoints=is_default)


@main.command()
@click.argument("key", type=BYTES)
@click.argument("value", type=BYTES)
@click.option("--lease", "lease_id", type=parse_lease_id, metavar="ID", help="Attach the key to this lease (hex id).")
@click.option("--ttl", type=parse_ttl, metavar="S", help="Delete the key after this many seconds.")
@click.pass_obj
def put(settings: Settings, key: bytes, value: bytes, *, lease_id: int | None, ttl: int | None) -> None:
    """Set KEY to VALUE.

    If VALUE is "-", the value is read from standard input. Prints OK.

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
    render.print_ok(settings.output, revision=settings.connect().put(key, value, lease=lease_id, ttl=ttl).revision)


@main.command()
@click.argument("key", type=BYTES)
@PREFIX_OPTION
@click.option(
    "--limit", type=click.IntRange(0, INT64_MAX), default=0, metavar="N", help="Maximum keys; 0 for no limit."
)
@revision_option("Revision to read at; 0 for the latest.")
@click.option("--keys-only", is_flag=True, help="Print keys without their values.")
@click.option("--serializable", is_flag=True, help="Read the endpoint's local state, which may be stale.")
@click.pass_obj
def get(
    settings: Settings, key: bytes, *, prefix: bool, limit: int, rev: Moment, keys_only: bool, serializable: bool
) -> None:
    """Print the value of KEY.

    The value is followed by a newline. Exits with 1 if KEY does not exist. With --prefix, prints keys and values on
    alternating lines.

    \b
    Examples:
      kv-client get greeting
      kv-client get --prefix user/ --limit 10
      kv-client get --prefix '' --keys-only
      kv-client get greeting --rev 17
      kv-client get greeting --rev 2026-12-24T09:00:00Z
    """
    check_key(key, prefix=prefix)
    client = settings.connect()
    if prefix:
        result = client.get(key, prefix=True, limit=limit, revision=rev, keys_only=keys_only, serializable=serializable)
    else:
        result = client.range(  # unlike get(), returns a RangeResult
            key, key + b"\0", limit=limit, revision=rev, keys_only=keys_only, serializable=serializable
        )
    render.print_range(result, settings.output, keys=prefix or keys_only, values=not keys_only)
    if not prefix and not result.kvs:
        fail(ExitCode.NEGATIVE_RESULT, f"key not found: {preview(key)}{_prefix_hint(key)}")


def _prefix_hint(key: bytes) -> str:
    """Explain why a KEY that looks like a directory or a pattern has matched nothing."""
    if not key.endswith((b"/", b"*")):
        return ""
    stem = shlex.quote(preview(key.rstrip(b"*")))
    return f"; for all keys that begin with {stem}, use --prefix {stem}"


@main.command(name="del")
@click.argument("key", type=BYTES)
@PREFIX_OPTION
@click.pass_obj
def delete(settings: Settings, key: bytes, *, prefix: bool) -> None:
    """Delete KEY and print the number of deleted keys.

    \b
    Examples:
      kv-client del greeting
      kv-client del --prefix user/
    """
    result = settings.connect().delete(key, prefix=prefix)
    render.print_delete(result, settings.output)
    if not result.deleted and not prefix and (hint := _prefix_hint(key)):
        print_error(f"key not found: {preview(key)}{hint}")


@main.command()
@click.argument("key", type=BYTES)
@click.argument("values", type=BYTES, nargs=-1, required=True, metavar="[OLD] NEW")
@click.option("--absent", is_flag=True, help="Require that KEY does not exist. Omit OLD.")
@click.pass_obj
def cas(settings: Settings, key: bytes, values: tuple[bytes, ...], *, absent: bool) -> None:
    """Compare and swap: set KEY to NEW if its value is OLD.

    Prints OK on success. Otherwise reports the current value on standard error and exits with 1.

    \b
    Examples:
      kv-client cas leader alice bob
      kv-client cas --absent leader alice
    """
    if len(values) != (1 if absent else 2):
        raise click.UsageError("--absent takes KEY NEW" if absent else "cas takes KEY OLD NEW, or --absent KEY NEW")
    condition = Compare.absent(key) if absent else Compare.value(key) == values[0]
    result = settings.connect().txn().when(condition).then(Put(key, values[-1])).otherwise(Get(key)).commit()
    render.print_cas(result, settings.output)
    if not result.succeeded:
        match result.results:
            case (RangeResult(kvs=(current, *_)),):
                fail(ExitCode.NEGATIVE_RESULT, f"comparison failed: {preview(key)} is {preview(current.value)}")
            case _:
                fail(ExitCode.NEGATIVE_RESULT, f"key not found: {preview(key)}")


@main.command()
@click.argument("file", type=click.File("rb"), default="-")
@click.pass_obj
def txn(settings: Settings, file: BinaryIO) -> None:
    """Run a transaction from FILE or standard input.

    The input has three blocks, each ended by a blank line: the comparisons, the operations to run if all are true, and
    the operations to run otherwise. Blocks may be empty. Prints SUCCESS or FAILURE, followed by the results of the
    branch that ran. Exits with 0 in both cases.

    \b
    Comparisons:  value("K") = "V"    with = != < >; false if K is absent
                  mod("K") > 3        also version, create, lease; 0 if absent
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
    transaction = settings.connect().txn().when(*parsed.comparisons).then(*parsed.success).otherwise(*parsed.failure)
    render.print_txn(transaction.commit(), settings.output)


@main.command()
@click.argument("key", type=BYTES)
@COMMAND_ARGUMENT
@PREFIX_OPTION
@revision_option("First revision to report; 0 for new changes only.")
@click.option("--prev-kv", is_flag=True, help="Also print the previous value.")
@click.pass_obj
def watch(
    settings: Settings, key: bytes, command: tuple[bytes, ...], *, prefix: bool, rev: Moment, prev_kv: bool
) -> None:
    """Print changes to KEY until interrupted.

    The watch survives server failures without losing events. Each event is printed as three lines: PUT or DELETE, the
    key, and the value (empty for DELETE). --prev-kv adds the previous value as a fourth line. JSON output has one
    object per line.

    If COMMAND is given, it runs once per event instead, with the new value on standard input and with KV_EVENT (PUT or
    DELETE), KV_EVENT_KEY and KV_EVENT_REVISION in its environment. If it fails, kv-client exits with its exit code.
    SIGTERM or SIGHUP stops COMMAND too.

    \b
    Examples:
      kv-client watch greeting
      kv-client -o json watch --prefix config/ --rev 17 --prev-kv
      kv-client watch --prefix config/ -- sh -c 'echo "$KV_EVENT_KEY changed"'
    """
    check_key(key, prefix=prefix)
    check_command(command)  # etcdctl would take it for the end of a range
    client = settings.connect()
    with (
        until_interrupted(),
        interrupt_on_termination(),
        client.watch(key, prefix=prefix, start_revision=rev, prev_kv=prev_kv) as events,
    ):
        for event in events:
            if not command:
                render.print_event(event, settings.output, prev_kv=prev_kv)
            elif code := run_command(command, _event_environment(event), stdin=event.value or b""):
                sys.exit(code)


def _event_environment(event: Event) -> dict[str, bytes]:
    return {
        "KV_EVENT": render.event_type(event).encode(),
        "KV_EVENT_KEY": event.key.replace(b"\0", b"\\x00"),  # environment variables cannot contain NUL
        "KV_EVENT_REVISION": b"%d" % event.revision,
    }


@main.command()
@click.argument("key", type=BYTES)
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
    render.print_number("value", settings.connect(pipelined=True).incr(key, by, ttl=ttl), settings.output)


@main.command()
@click.pass_obj
def status(settings: Settings) -> None:
    """Print the status of each endpoint.

    Exits with 3 if any endpoint does not respond.

    \b
    Examples:
      kv-client --endpoints 10.0.0.1:2379,10.0.0.2:2379,10.0.0.3:2379 status
      kv-client -o json status
    """
    statuses = settings.connect().status()
    render.print_statuses(statuses, settings.output)
    fail_on_errors(status.error and settings.explain(status.error) for status in statuses)


def _read_input(file: BinaryIO | None) -> bytes:
    if file is None:
        raise click.UsageError("standard input is closed")
    try:
        return file.read()
    except OSError as error:
        raise click.UsageError(f"cannot read the input: {error.strerror}") from None


_ADMINISTRATION = (alarm, auth, callers, compaction, finalize_upgrade, hashkv, member, move_leader, role, usage, user)
for command in (bench, diff, elect, export, group, history, import_, lease, lock, rollback, *_ADMINISTRATION):
    main.add_command(command)
