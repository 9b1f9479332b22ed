"""The `kv-admin` command: argument parsing and output for the operations in `kvstore.admin`.

The docstrings of the commands are their `--help` texts. `kvstore.admin.archive` defines the terms for archives: base,
segment and span.
"""

import contextlib
import json
import logging
import math
import os
import re
import shutil
import signal
import sqlite3
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import asdict
from datetime import UTC, datetime, timedelta
from functools import partial, wraps
from pathlib import Path
from threading import Event
from typing import Any, BinaryIO, Final, TextIO

import click
import sqlite_utils
from kvclient import Client, KvError, PermissionDenied
from kvclient.api.history import format_time, parse_moment
from kvclient.cli.common import OUTPUT_FORMATS, ExitCode, raise_interrupted
from kvclient.cli.parsing.credentials import CredentialOptions, credential_options
from kvclient.errors import Unauthenticated
from kvclient.shared.credentials import Credentials, read_password_line
from kvclient.types import EndpointStatus, Member
from kvcommon.data_files import refuse_node_file
from kvcommon.limits import InputTooLarge
from prometheus_client import REGISTRY
from rich.console import Console
from rich.markup import escape
from rich.progress import Progress
from rich.table import Table

from kvstore.acceptor_log.errors import StorageError
from kvstore.acceptor_log.schema import SQLITE_READ_ERRORS, format_sqlite_error
from kvstore.admin import object_store
from kvstore.admin.archive import Archive
from kvstore.admin.archiver import ArchiveFlawed, Archiver
from kvstore.admin.check import (
    CheckResult,
    check_backup,
    check_log,
    check_root_password_reset,
    check_state,
    copy_and_verify_log,
)
from kvstore.admin.doctor import (
    Finding,
    NodeReport,
    check_links,
    describe_largest_prefixes,
    diagnose,
    examine,
    find_other_members,
)
from kvstore.admin.errors import AdminError, UnusableBackup, require_file, require_suitable_sqlite
from kvstore.admin.import_etcd import NOT_IMPORTED, ImportSummary, import_etcd
from kvstore.admin.log_dump import dump_records
from kvstore.admin.object_store import (
    Location,
    StorageUnavailable,
    check_url,
    fetched,
    hide_secrets,
    is_local,
    saving_to,
)
from kvstore.admin.ownership import keeping_owner
from kvstore.admin.quorum_loss import SalvageSummary, force_new_cluster, salvage
from kvstore.admin.rebuild import prepare_rebuild
from kvstore.admin.restore import RestoreSummary, hold_for_restore, restore
from kvstore.admin.retention import (
    add_cluster_to_name,
    list_backups,
    prepare_backup_path,
    prune_backups,
    refuse_folder_of_backups,
)
from kvstore.api.auth.root_reset import schedule_root_password_reset
from kvstore.cli.certs import certs
from kvstore.cli.exit_status import NegativeResult, ReportingGroup
from kvstore.cli.metrics_server import serving_metrics
from kvstore.cli.paths import PathOrUrl, UserFile, UserPath, quote_path
from kvstore.net.tls import TlsConfigError
from kvstore.recovery.versions import refuse_outdated_data
from kvstore.replica.membership.changes import format_nodes
from kvstore.state.errors import StateCorrupt
from kvstore.system.output import DroppedLines, print_any_text, stderr_in_background
from kvstore.system.safe_paths import resolve_directory
from kvstore.system.sqlite import is_database
from kvstore.system.volumes import describe_missing_volume

_PROGRESS_LINE_INTERVAL_S: Final = 5.0

_console: Final = Console(highlight=False, emoji=False, soft_wrap=True)
_errors: Final = Console(stderr=True, highlight=False, emoji=False)


class _Cli(ReportingGroup):
    expected_errors = (AdminError, TlsConfigError, StorageError, KvError)

    def invoke(self, ctx: click.Context) -> Any:
        try:
            return super().invoke(ctx)
        except InputTooLarge as error:
            raise _Refused(". ".join([str(error), *getattr(error, "__notes__", ())])) from error


class _Refused(click.ClickException):
    """A usage error that is reported in one line."""

    exit_code = click.UsageError.exit_code


def _check_format(_ctx: click.Context, _parameter: click.Parameter, directory: Path) -> Path:
    """Refuse a data directory whose cluster version is too low (a click callback)."""
    refuse_outdated_data(directory)
    return directory


def _connection_options(command: Callable[..., None]) -> Callable[..., None]:
    """Add the credential options to a command, and call the command with `endpoints` and `credentials`.

    If a saved context (see `kv-client context`) applies, both arguments come from that context. Options on the command
    line override the context's credentials.
    """

    @wraps(command)
    def wrapper(*, endpoints: tuple[str, ...], credentials: CredentialOptions, **options: Any) -> None:
        joined, credentials = credentials.apply_context(",".join(endpoints))
        if not joined:
            raise click.UsageError(
                "Missing ENDPOINTS: give client addresses such as localhost:2379, set KV_ENDPOINTS, or use --context"
            )
        command(endpoints=joined, credentials=credentials, **options)

    return credential_options(wrapper)


def _check_destination(_ctx: click.Context, _parameter: click.Parameter, destination: str | Path) -> str | Path:
    """Refuse an unusable destination (a click callback).

    A destination is refused if it is empty, is a malformed URL, is an HTTP(S) URL, or looks like an endpoint. The last
    case arises if the user forgets the destination, because click then takes the last endpoint as the destination. The
    command would write to a file with a name such as `db1:2379`.
    """
    if re.fullmatch(r"(https?:/+)?([\w.-]+|\[.*\]):\d{2,5}/?(,.*)?", str(destination)):
        raise click.BadParameter(f"{destination} looks like an endpoint; add a destination after it")
    if re.search(r"(^|::)https?://", str(destination)):  # fsspec chains protocols with ::
        raise click.BadParameter(
            f"cannot write to {hide_secrets(str(destination))}, because a web server may report success without "
            "storing anything; give a local path, or a URL of object storage such as s3://bucket/name"
        )
    try:
        check_url(str(destination))
    except AdminError as error:
        raise click.BadParameter(str(error)) from None
    if is_local(str(destination)) and (problem := describe_missing_volume(Path(destination))):
        raise AdminError(problem)
    return destination


def _refuse_nan(_ctx: click.Context, _parameter: click.Parameter, number: float | None) -> float | None:
    """Refuse "nan", which `click.FloatRange` accepts whatever its bounds are (a click callback)."""
    if number is not None and math.isnan(number):
        raise click.BadParameter("nan is not a number")
    return number


_DIRECTORY: Final = UserPath(path_type=Path, file_okay=False)

# Decorators for the parameters that several commands share.
_directory = click.argument("directory", metavar="DIR", type=_DIRECTORY, callback=_check_format)
_output = click.option("-o", "--output", type=OUTPUT_FORMATS, default="table", help="Output format, as in kv-client.")
_endpoints = click.argument("endpoints", metavar="[ENDPOINTS]", nargs=-1, envvar="KV_ENDPOINTS")


@click.group(
    cls=_Cli,
    sections={
        "Check and inspect": "doctor check sql dump-log",
        "Back up and restore": "backup restore archive spans",
        "Set up": "certs import-etcd",
        "Repair": "rebuild reset-root-password force-new-cluster",
    },
    context_settings={"help_option_names": ["-h", "--help"], "show_default": True},
    epilog="""ENDPOINTS are client addresses such as HOST:PORT, separated by commas. They default to $KV_ENDPOINTS,
    or to the endpoints of a saved context; see `kv-client context --help`.

    DIR is a node's data directory. It holds the acceptor log (acceptor.db, like etcd's WAL), whose positions are called
    slots, and the state database (state.db, like etcd's backend).

    The exit statuses are the same as in kv-client: 0 on success, 1 if a check finds a problem or you decline a
    confirmation, 2 for a usage error, 3 if the command fails, and 130 if it is interrupted.""",
)
@click.version_option(package_name="paxos-kvstore", prog_name="kv-admin")
def cli() -> None:
    """Check, back up, restore and repair a cluster, and create its certificates."""


cli.add_command(certs)


@cli.command(epilog="\b\nExamples:\n  kv-admin check backup.db\n  kv-admin check kv-data/1")
@click.argument("source", type=PathOrUrl())
@_output
@click.pass_context
def check(ctx: click.Context, *, source: str, output: str) -> None:
    """Verify a backup or a data directory.

    SOURCE is a node's data directory, or a backup. A backup can be a file, a URL such as s3://bucket/name, or - for
    standard input. SOURCE is only read, so the node may be running. To verify an archive, use `kv-admin spans --verify`
    instead.

    A backup is verified by restoring it into $TMPDIR, which needs enough free disk space for that. The command then
    prints the backup's revision, number of keys, size, hash and cluster.

    The exit status is 1 if a check finds a problem, and 3 if a check cannot be run.
    """
    is_directory = is_local(source) and Path(source).is_dir()
    results = _check_directory(Path(source)) if is_directory else [_check_backup(source)]
    if output == "json":
        click.echo(json.dumps([asdict(result) for result in results]))
    else:
        rows = [(result.name, "ok" if result.ok else "failed", result.detail) for result in results]
        _print_rows(("check", "result", "detail"), rows, output)
    ctx.exit(0 if all(result.ok for result in results) else ExitCode.NEGATIVE_RESULT)


def _check_directory(directory: Path) -> list[CheckResult]:
    refuse_outdated_data(directory)
    refuse_folder_of_backups(directory)
    with _progress() as progress:
        task = progress.add_task(f"verifying {escape(str(directory))}", total=None)
        return [
            check_log(directory),
            *check_state(directory, progress=lambda done, steps: progress.update(task, completed=done, total=steps)),
            *check_root_password_reset(directory),
        ]


def _check_backup(source: str) -> CheckResult:
    require_suitable_sqlite()
    try:
        with _activities() as progress, fetched(source, _warn, progress) as backup:
            return check_backup(backup, progress=_reading(backup, progress))
    except UnusableBackup as error:
        return CheckResult(name="backup", ok=False, detail=str(error))


@cli.command(epilog="\b\nExample:\n  kv-admin doctor db1:2379 --bundle report.json")
@_endpoints
@click.option("--bundle", type=UserFile("w"), help="Save the findings, members and metrics as JSON for a bug report.")
@click.option("--timeout", type=click.FloatRange(min=0.1), default=5.0, help="Seconds to wait for each request.")
@_connection_options
def doctor(*, endpoints: str, bundle: TextIO | None, timeout: float, credentials: CredentialOptions) -> None:
    """Check a running cluster, and suggest remedies.

    ENDPOINTS are the client addresses of one or more nodes. They default to $KV_ENDPOINTS, or to the endpoints of the
    saved context. Members that are not in ENDPOINTS are checked at the addresses that they advertise, unless that would
    send them a password without TLS.

    The checks cover failure tolerance, links between nodes, state hashes, upgrades, differing settings, clocks, sync
    latency, space, alarms, peer TLS and certificate expiry. The exit status is 1 if a problem is found.

    The file that --bundle saves contains addresses, but no keys, values or secrets.
    """
    if bundle:
        # Refuse to overwrite one of a node's files with the bundle. The file is still intact here, because click opens
        # it only at the first write.
        refuse_node_file(bundle.name)
    with credentials.connect(Client, endpoints, timeout=timeout) as client:
        tls = None
        if credentials.cacert or credentials.cert or "https://" in endpoints:
            tls = Credentials(ca_cert=credentials.cacert, cert=credentials.cert, key=credentials.key).tls_context()
            tls.set_alpn_protocols(["http/1.1"])
        statuses = client.status()

        def fetch_statuses(urls: Sequence[str]) -> Sequence[EndpointStatus]:
            addresses = client._inner._context.allowed_addresses(urls)  # noqa: SLF001
            if not addresses:
                return ()
            scheme = "https" if tls else "http"
            with credentials.connect(Client, [f"{scheme}://{each}" for each in addresses], timeout=timeout) as other:
                return other.status()

        def examine_all() -> list[NodeReport]:
            return [examine(status, tls, timeout_s=timeout) for status in statuses]

        findings = []
        try:
            members = known_members = client.members()
        except KvError as error:
            members = ()
            known_members = _list_members_without_quorum(client, statuses)
            # The cause may be a lost quorum, but it may also be a wrong password or address. So do not advise the
            # operator to recover from quorum loss.
            remedy = "resolve any findings below, then run this command again"
            findings.append(Finding(f"cannot list the members: {error}", remedy))
        statuses += tuple(find_other_members(statuses, known_members, fetch_statuses=fetch_statuses))
        nodes = examine_all()
        findings += diagnose(nodes, members)
        findings += check_links(nodes, examine_again=examine_all)

        report = "\n".join(f"{finding.problem}\n  remedy: {finding.remedy}" for finding in findings)
        click.echo(report or "no problems found")
        if any(finding.is_about_space for finding in findings):
            click.echo(describe_largest_prefixes(client))

    if bundle:
        contents = {
            "findings": [(finding.problem, finding.remedy) for finding in findings],
            "members": [asdict(member) for member in members],
            "nodes": [asdict(node) for node in nodes],
        }
        valid_json = json.loads(json.dumps(contents), parse_constant=lambda _name: None)  # JSON has no infinity or NaN
        json.dump(valid_json, bundle)
    click.get_current_context().exit(ExitCode.NEGATIVE_RESULT if findings else 0)


def _list_members_without_quorum(client: Client, statuses: Sequence[EndpointStatus]) -> tuple[Member, ...]:
    """Return the members according to one node's local state, which may be stale. Return () if no node answers."""
    if any(status.error is None for status in statuses):
        with contextlib.suppress(KvError):
            return client.members(serializable=True)
    return ()


@cli.command("dump-log", epilog="\b\nExample:\n  kv-admin dump-log kv-data/1 --from 100 --to 110")
@_directory
@click.option("--from", "from_slot", type=click.IntRange(min=0), metavar="SLOT", help="First slot to print.")
@click.option("--to", "to_slot", type=click.IntRange(min=0), metavar="SLOT", help="Stop before this slot.")
@_output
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


@cli.command(epilog='\b\nExample:\n  kv-admin sql kv-data/1 "select * from current_keys limit 5"')
@_directory
@click.argument("query", required=False)
@_output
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
    _print_rows(columns, map(_format_cells, rows), output)


def _format_cells(row: dict[str, Any]) -> list[str]:
    return [f"0x{cell.hex()}" if isinstance(cell, bytes) else str(cell) for cell in row.values()]


@cli.command(
    epilog="\b\nExamples:\n  kv-admin backup 127.0.0.1:2379 backup.db\n  kv-admin backup db1:2379 /backups --keep 7"
)
@_endpoints
@click.argument("path", type=PathOrUrl(), callback=_check_destination)
@click.option(
    "--keep",
    type=click.IntRange(min=1),
    metavar="N",
    help="Treat PATH as a directory. Save the backup in it as kvstore-TIME-CLUSTER-RANDOM.db, and delete all but the "
    "newest N backups of this cluster.",
)
@_connection_options
def backup(*, endpoints: str, path: str, keep: int | None, credentials: CredentialOptions) -> None:
    """Save a backup of a running cluster to PATH.

    PATH is a file, a URL such as s3://bucket/name, or - for standard output. The backup comes from the first node in
    ENDPOINTS that can provide one. ENDPOINTS default to $KV_ENDPOINTS, or to the endpoints of the saved context. If
    authentication is enabled, the user needs the role root.

    An existing backup at PATH is replaced only if the new backup has all of its writes. Otherwise, for example if the
    store has come back empty, it is kept under another name, which the command prints.
    """
    is_directory = is_local(path) and Path(path).is_dir()
    if is_directory != bool(keep) or (path.endswith("/") and not keep):
        raise click.UsageError(
            f"with --keep, {hide_secrets(path)} must be an existing directory; without --keep, it must be a file name"
        )
    target = path
    earlier_backups = []
    if keep:
        require_suitable_sqlite()
        resolve_directory(Path(path))  # refuses a directory in which another user could delete or replace the backups
        earlier_backups = list_backups(Path(path))
        target = str(prepare_backup_path(Path(path)))

    with (
        _activities() as progress,
        _showing_warnings(logging.getLogger("kvclient.api.maintenance")),
        saving_to(target, _warn, progress) as backup,
        credentials.connect(Client, endpoints) as client,
    ):
        size_bytes = client.maintenance.snapshot(
            backup, progress=lambda done, remaining: progress("downloading a snapshot", done, done + remaining)
        )
        if keep:
            target = str(add_cluster_to_name(backup))

    is_stdout = path == "-"
    destination = "standard output" if is_stdout else hide_secrets(target)
    source = f" from the context {credentials.context_name}" if credentials.context_name else ""
    click.echo(f"saved {size_bytes} bytes{source} to {destination}", err=is_stdout)
    if keep:
        for old in prune_backups(Path(target), earlier_backups, keep=keep, warn=_warn):
            click.echo(f"deleted {old}")


@cli.command(
    epilog="\b\nExamples:\n  kv-admin archive db1:2379,db2:2379,db3:2379 s3://backups/kvstore\n"
    "  kv-admin archive 127.0.0.1:2379 archive --once"
)
@_endpoints
@click.argument("url", type=PathOrUrl(), callback=_check_destination)
@click.option(
    "--keep-hours",
    type=click.FloatRange(min=0),
    callback=_refuse_nan,
    help="Retention period in hours. With 48, the archive keeps the files needed to restore any point in the last two "
    "days. The value is stored in the archive.  [default: the stored value, or 48 for a new archive]",
)
@click.option("--base-hours", type=click.FloatRange(min=0.001), default=6, help="Time between two full backups.")
@click.option(
    "--drill-hours",
    type=click.FloatRange(min=0),
    default=0,
    help="Time between two trial restores into $TMPDIR. Each result is compared with the cluster. 0 disables them.",
)
@click.option("--metrics-port", type=click.IntRange(1, 65535), help="Serve Prometheus metrics on this port.")
@click.option(
    "--once",
    is_flag=True,
    help="Bring the archive up to date, run any job that is due (such as a full backup), and exit. The exit status is "
    "1 if the latest state was archived, but a gap arose, a file is damaged, or old files could not be deleted.",
)
@_connection_options
def archive(
    *,
    endpoints: str,
    url: str,
    keep_hours: float | None,
    base_hours: float,
    drill_hours: float,
    metrics_port: int | None,
    once: bool,
    credentials: CredentialOptions,
) -> None:
    """Back up a cluster continuously to URL.

    URL is a directory, or a location such as s3://bucket/prefix. ENDPOINTS are the nodes' client addresses. They
    default to $KV_ENDPOINTS, or to the endpoints of the saved context. If authentication is enabled, the user needs the
    role root.

    To restore the state at any archived point in time, run `kv-admin restore URL --to MOMENT`.
    """
    require_suitable_sqlite()
    context = click.get_current_context()
    context.with_resource(stderr_in_background())
    logging.basicConfig(format="%(asctime)s %(levelname)s %(message)s", datefmt="%Y-%m-%dT%H:%M:%S%z")
    logging.getLogger("kvstore").setLevel(logging.INFO)
    logger = logging.getLogger("kvstore.admin")

    normal_stops = () if once else (KeyboardInterrupt,)  # without --once, an interrupt is the normal way to stop
    with (
        credentials.connect(Client, endpoints) as client,
        contextlib.suppress(*normal_stops),
        _activities(logger.info) if once else contextlib.nullcontext(lambda *_: None) as progress,
    ):
        archiver = Archiver(
            client,
            # Require a local archive directory to be private. If another user had created the directory in advance,
            # that user could delete or replace the archive.
            Location(url, logger.warning, progress, is_private=True),
            base_interval_s=base_hours * 3600,
            keep_s=None if keep_hours is None else keep_hours * 3600,
            drill_interval_s=drill_hours * 3600,
        )
        if metrics_port is not None:
            for collector in (archiver, DroppedLines()):
                REGISTRY.register(collector)
                context.call_on_close(partial(REGISTRY.unregister, collector))
            context.with_resource(serving_metrics(metrics_port))
        try:
            archiver.run(Event(), once=once)
        except ArchiveFlawed as error:
            raise NegativeResult(str(error)) from error
        except PermissionDenied as error:
            raise AdminError(f"{error}; the archiver needs a user with the role root") from error
        except Unauthenticated as error:
            raise AdminError(f"{error}; start the archiver with the current user and password") from error


@cli.command(epilog="\b\nExample:\n  kv-admin spans s3://backups/kvstore --verify")
@click.argument("url", type=PathOrUrl())
@click.option("--verify", is_flag=True, help="Also replay the archive in a temporary directory, checking every file.")
def spans(*, url: str, verify: bool) -> None:
    """List the time ranges that an archive covers.

    URL is the archive. `kv-admin restore URL --to MOMENT` can restore any point in time within these ranges.

    The exit status is 1 if a file of the archive is missing. With --verify, it is also 1 if a file is damaged, or if
    this release cannot replay it.
    """
    if verify:
        require_suitable_sqlite()
    problems: list[str] = []
    with _activities() as progress:
        archive = Archive(Location(url, _warn, progress), problems.append)
        if verify:
            archive.verify(partial(progress, "replaying segments"))
    planner = archive.planner()
    broken_spans = [span for span in planner.spans if span.missing]
    problems += [f"{span.missing}, so that span ends at {span.files[-1].moment}" for span in broken_spans]
    if planner.spans or not problems:
        click.echo(planner.describe().replace("; ", "\ngap\n"))
    if problems:
        raise NegativeResult("\n".join(problems))


def _parse_moment(text: str | None) -> int | datetime | None:
    if text is None:
        return None
    try:
        moment = parse_moment(text)
        return datetime.now(UTC) - moment if isinstance(moment, timedelta) else moment
    except (ValueError, OverflowError) as error:
        raise click.BadParameter(str(error), param_hint="'--to'") from None


@cli.command(
    "import-etcd",
    epilog="\b\nExamples:\n  kv-admin import-etcd 10.0.0.1:2379 etcd.db\n"
    "  kv-admin import-etcd https://10.0.0.1:2379 etcd.db \\\n"
    "    --cacert ca.crt --cert client.crt --key client.key",
)
@_endpoints
@click.argument("backup", metavar="FILE", type=UserPath(path_type=Path, dir_okay=False), callback=_check_destination)
@click.option("--timeout", type=click.FloatRange(min=0.1), default=15.0, help="Seconds to wait for each request.")
@_output
@_connection_options
def import_etcd_command(
    *, endpoints: str, backup: Path, timeout: float, output: str, credentials: CredentialOptions
) -> None:
    """Copy a running etcd into the backup FILE.

    ENDPOINTS are etcd's client addresses. They default to $KV_ENDPOINTS, or to the endpoints of the saved context. etcd
    is only read, and may be in use. If it has authentication enabled, the user needs the role root.

    The backup holds all keys as of one revision, each with its revisions, version and lease. FILE is created only after
    the copy has been compared with etcd. Keys that were written through etcd's v2 API are not imported.

    If etcd was written to during the import, FILE is still saved, but the exit status is 1.
    """
    require_suitable_sqlite()
    refuse_node_file(backup)
    # Turn off `exactly_once`, because it needs a retry session, which etcd does not support.
    with credentials.connect(Client, endpoints, timeout=timeout, exactly_once=False) as client, _progress() as progress:
        task = progress.add_task("connecting", total=None)
        summary = import_etcd(
            client,
            backup,
            progress=lambda stage, done, total: progress.update(task, description=stage, completed=done, total=total),
        )

    if output == "json":
        click.echo(json.dumps(asdict(summary) | {"not_imported": NOT_IMPORTED}))
    else:
        _print_import(summary, backup)
    if summary.source_changed:
        raise NegativeResult(
            f"etcd is being written to, so {backup} may lack its newest writes; to lose nothing, stop its "
            "clients, delete that file and import again"
        )


def _print_import(summary: ImportSummary, backup: Path) -> None:
    click.echo(f"saved {summary.keys} keys and {summary.leases} leases at revision {summary.revision} to {backup}")
    click.echo("\n  - ".join(("every v3 key matches etcd's. Not imported:", *NOT_IMPORTED)))
    if summary.auth_enabled:
        click.echo(
            "authentication stays enabled, and no password works yet: after restoring, run "
            "`kv-admin reset-root-password DIR` for one node, then set the other passwords as root"
        )
    keep_revision = "" if summary.source_changed else " --bump-revision 0"
    click.echo("next, follow step 2 of docs/guides/migrate-from-etcd.md, which also keeps etcd from starting again")
    click.echo(
        f"its restore command for each node is: kv-admin restore {quote_path(backup)} --data-dir DIR{keep_revision}"
    )


@cli.command("restore", epilog="\b\nExample:\n  kv-admin restore backup.db --data-dir restored/1")
@click.argument("source", type=PathOrUrl())
@click.option(
    "--to",
    "moment",
    metavar="MOMENT",
    help="The point in an archive to restore: a revision, an ISO 8601 time, or a duration such as 15m, which means "
    "that long ago. A time without a zone is local time.  [default: the latest]",
)
@click.option("--data-dir", metavar="DIR", type=_DIRECTORY, required=True, help="New or empty data directory.")
@click.option(
    "--bump-revision",
    type=click.IntRange(min=0),
    metavar="N",
    help="Start the new cluster at the backup's revision plus N. With 0, the history of the keys is kept. Otherwise "
    "it is marked as compacted.  [default: derive the revision from the time of the cluster's first start]",
)
@click.option("--skip-existing", is_flag=True, help="Do nothing if DIR already has a database. For init containers.")
def restore_command(
    *,
    source: str,
    moment: str | None,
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

    last_file = None  # set only when restoring from an archive
    with hold_for_restore(data_dir), _activities() as progress:
        require_suitable_sqlite()
        # Parse --to here instead of in a click callback, so that `hold_for_restore` has already marked the directory as
        # an unfinished restore. If --to has a typo, the marker then keeps a node from starting empty there.
        to = _parse_moment(moment)
        location = None if source == "-" else Location(source, _warn, progress)
        if location is not None and location.is_directory():
            on_replayed = partial(progress, "replaying segments")
            stored = Archive(location, _warn)
            if location.local_path is not None and not stored.planner().bases:
                refuse_folder_of_backups(location.local_path)
            summary, last_file = stored.restore(to, data_dir, bump_revision=bump_revision, progress=on_replayed)
        elif to is not None:
            raise click.UsageError(f"--to needs an archive, and {hide_secrets(source)} is not one")
        else:
            with fetched(source, _warn, progress) as backup:
                if source == "-" and not backup.stat().st_size:
                    raise StorageUnavailable("standard input is empty; check the command that writes to it")
                summary = restore(backup, data_dir, bump_revision=bump_revision, progress=_reading(backup, progress))
                if is_database(backup):
                    _warn(
                        "a state.db lacks the last writes unless its node had stopped cleanly; if in doubt, make a "
                        "backup from the node's directory with `kv-admin force-new-cluster DIR --to-backup FILE`"
                    )

    if last_file is not None and not isinstance(to, int):
        click.echo(f"restored the state at {format_time(to or last_file.time_ms)}; use that as --to for other nodes")
    if last_file is not None:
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


def _reading(backup: Path, progress: object_store.Progress) -> Callable[[int], None]:
    """Return a callback that adds up the sizes of the chunks read from `backup`, and passes the sum to `progress`."""
    done_bytes = 0
    total_bytes = backup.stat().st_size if backup.exists() else None

    def advance(size_bytes: int) -> None:
        nonlocal done_bytes
        done_bytes += size_bytes
        progress("reading the backup", done_bytes, total_bytes)

    return advance


@cli.command(epilog="\b\nExample:\n  kv-admin rebuild kv-data/2")
@_directory
@click.option("--log", is_flag=True, help="Also replace the acceptor log with an empty log.")
def rebuild(*, directory: Path, log: bool) -> None:
    """Make a stopped node rebuild its state database.

    The command renames the state database in DIR to state.db.damaged, which stays until you delete it. At its next
    start, the node rebuilds the database from its acceptor log or from a peer's snapshot. For a node without peers, the
    command is refused unless the acceptor log still has every write.

    Use --log if DIR was restored from an old copy, or if its history has diverged. The node then joins again under the
    same id, which needs a quorum of the other nodes. Never reset the logs of two nodes at once.
    """
    with keeping_owner(directory):
        old_file = prepare_rebuild(directory, resets_log=log)
    if old_file is None:
        click.echo(f"{directory} has no state database")
    else:
        click.echo(f"moved the state database to {old_file}; delete it only when a running node has the data")
    click.echo("to rebuild it, start the node; if the node has peers, they must be running")


class _PasswordFile(UserFile):
    """A file argument whose error does not quote the path, because the user may have passed the password itself."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        try:
            return super().convert(value, param, ctx)
        except click.BadParameter:
            raise click.BadParameter("expected the path of a readable file that holds the password") from None


@cli.command("reset-root-password", epilog="\b\nExample:\n  kv-admin reset-root-password kv-data/1")
@_directory
@click.option(
    "--password-file", type=_PasswordFile("rb"), help="Read the password from this file, or - for standard input."
)
def reset_root_password(*, directory: Path, password_file: BinaryIO | None) -> None:
    """Replace a lost root password.

    DIR is the data directory of any one node. At its next start, that node sets the new password for the whole cluster.
    The other nodes keep running, and authentication stays enabled. Without --password-file, the command prompts for the
    password.

    If the root password changes before that start, the node drops the reset. `kv-admin check DIR` shows whether a reset
    is pending.
    """
    state_db = require_file(directory, "state.db")
    try:
        if password_file is None:
            password = click.prompt("New root password", hide_input=True, confirmation_prompt=True, err=True)
        else:
            password = read_password_line(password_file)
    except ValueError as error:
        # The text of a UnicodeError, which the prompt can raise, would show a part of the password.
        cause = "the password must be valid UTF-8" if isinstance(error, UnicodeError) else str(error)
        raise _Refused(cause) from None
    if not password:
        raise AdminError("the first line of the password file is empty")
    try:
        schedule_root_password_reset(directory, password)
    except (*SQLITE_READ_ERRORS, StateCorrupt) as error:
        raise AdminError(f"cannot read the users in {state_db}: {error}; run this command for another node") from error
    click.echo(f"restart the node in {directory} to set the new root password")


@cli.command(
    "force-new-cluster",
    epilog="\b\nExamples:\n  kv-admin force-new-cluster kv-data/1\n"
    "  kv-admin force-new-cluster kv-data/1 --to-backup backup.db",
)
@_directory
@click.option("--accept-data-loss", is_flag=True, help="Do not ask for confirmation.")
@click.option(
    "--to-backup",
    type=UserPath(path_type=Path, dir_okay=False),
    help="Do not change DIR, but save the new cluster's data in this file, for `kv-admin restore`. The node may be "
    "running.",
)
def force_new_cluster_command(*, directory: Path, accept_data_loss: bool, to_backup: Path | None) -> None:
    """Make the stopped node in DIR a new one-node cluster.

    Use this only if a majority of the voters is lost for good. Run it for only one node, because each run creates a
    separate cluster. The command shows what is kept and what may be lost, and asks for confirmation. Afterwards, start
    the node with its usual flags and add others with `kv-server --join`.
    """
    require_suitable_sqlite()
    if to_backup is not None:
        refuse_node_file(to_backup)
        salvaged = salvage(directory, to_backup)
        _warn_about_log(salvaged)
        click.echo(
            f"saved the state of {directory} and {salvaged.replayed_slots} slots from its log to {to_backup}\n"
            "acknowledged writes that never reached this node are missing, and unacknowledged ones may appear\n"
            "a pending upgrade is finalized, unless the previous release runs this command, the restore and the nodes\n"
            "to accept that, run for each node of the new cluster: "
            f"kv-admin restore {quote_path(to_backup)} --data-dir DIR"
        )
        return

    def confirm(node_id: int, salvaged: SalvageSummary, summary: RestoreSummary) -> None:
        _warn_about_log(salvaged)
        members = format_nodes(salvaged.configurations[-1].members)
        click.echo(
            f"Node {node_id} has {summary.keys} keys at revision {summary.revision}. Its cluster had nodes {members}.\n"
            "If it becomes a new cluster:\n"
            "  - Acknowledged writes that never reached this node are lost, and unacknowledged ones may appear.\n"
            "  - History is compacted. Clients must read their keys and take their locks again.\n"
            "  - A pending upgrade is finalized, unless you do this and start the node with the previous release.\n"
            "  - The other nodes must never run on their old data again, or there may be two clusters.\n"
            "If a majority of the voters can still be started, do that instead: it loses nothing."
        )
        if not accept_data_loss:
            click.confirm("Continue?", abort=True)

    click.echo(f"copying and verifying the data in {directory}", err=True)
    with keeping_owner(directory):
        force_new_cluster(directory, confirm=confirm)
    click.echo(
        f"{directory} is now a one-node cluster; its old files are in {directory / 'old-cluster-*'}\n"
        "start this node with its usual flags, then start the others with --join and empty data directories"
    )


def _warn(text: str) -> None:
    click.echo(f"warning: {text}", err=True)


class _WarningHandler(logging.Handler):
    def emit(self, record: logging.LogRecord) -> None:
        _warn(record.getMessage())


@contextlib.contextmanager
def _showing_warnings(logger: logging.Logger) -> Iterator[None]:
    """Print a library's warnings like this command's own warnings."""
    handler = _WarningHandler(logging.WARNING)
    logger.addHandler(handler)
    try:
        yield
    finally:
        logger.removeHandler(handler)


def _warn_about_log(salvaged: SalvageSummary) -> None:
    if salvaged.log_error is not None:
        _warn(f"the acceptor log is incomplete, so some unapplied writes are lost: {salvaged.log_error}")


def _print_rows(columns: Iterable[str], rows: Iterable[Sequence[str]], output: str) -> None:
    if output == "plain":
        for row in rows:
            click.echo("\t".join(row))
        return
    table = Table(*map(escape, columns), box=None)
    for row in rows:
        table.add_row(*map(escape, row))
    _console.print(table)


def _progress() -> Progress:
    """Return a progress bar. It is disabled outside a terminal, where it would print an empty line."""
    return Progress(console=_errors, transient=True, disable=not _errors.is_terminal)


def _print_to_stderr(line: str) -> None:
    click.echo(line, err=True)


@contextlib.contextmanager
def _activities(print_line: Callable[[str], None] = _print_to_stderr) -> Iterator[object_store.Progress]:
    """Yield a function that shows the progress of successive activities, such as a download and a replay.

    A terminal gets a progress bar. Elsewhere, `print_line` is called every few seconds.
    """
    with _progress() as bar:
        task = bar.add_task("starting", total=None)
        next_line_at = time.monotonic() + _PROGRESS_LINE_INTERVAL_S

        def show(activity: str, done: int, total: int | None) -> None:
            nonlocal next_line_at
            if not bar.disable:
                if bar.tasks[0].description != activity:
                    # Reset the bar, so that the estimate of the remaining time does not use the previous activity's
                    # speed.
                    bar.reset(task, description=activity)
                bar.update(task, completed=done, total=total)
            elif time.monotonic() >= next_line_at:
                next_line_at = time.monotonic() + _PROGRESS_LINE_INTERVAL_S
                print_line(f"{activity}: {done / total:.0%}" if total else f"{activity}: {done:,}")

        yield show


def main() -> None:
    """Run `kv-admin`."""
    os.umask(0o077)  # keep new files private: backups and data directories hold all of the store's data
    signal.signal(signal.SIGTERM, raise_interrupted)  # so that temporary files are removed
    print_any_text()
    cli(prog_name="kv-admin")


if __name__ == "__main__":
    main()
