"""The commands that write and describe an archive: `archive` and `spans`.

`kvstore.admin.archive_files` and `kvstore.admin.archive` define the terms for archives: base, segment and span.
"""

import contextlib
import logging
import math
from functools import partial
from threading import Event

import click
from kvcli.parsing.credentials import CredentialOptions
from kvclient import Client, PermissionDenied
from kvclient.errors import Unauthenticated
from prometheus_client import REGISTRY

from kvstore.admin.archive import Archive
from kvstore.admin.archiver.metrics import ArchiveMetrics
from kvstore.admin.archiver.steps import ArchiveFlawed, Archiver
from kvstore.admin.encryption import Identities, IdentityNeeded, Recipients, decrypt_bytes, encrypt_bytes
from kvstore.admin.errors import AdminError, require_suitable_sqlite
from kvstore.admin.object_store import Location
from kvstore.cli.admin.options import (
    check_destination,
    connection_options,
    encrypt_to_option,
    endpoints_argument,
    identity_option,
)
from kvstore.cli.admin.output import activities, warn
from kvstore.cli.exit_status import NegativeResult
from kvstore.cli.metrics_server import serving_metrics
from kvstore.cli.paths import PathOrUrl
from kvstore.system.output import DroppedLines, stderr_in_background


def _refuse_nan(_ctx: click.Context, _parameter: click.Parameter, number: float | None) -> float | None:
    """Refuse "nan", which `click.FloatRange` accepts whatever its bounds are (a click callback)."""
    if number is not None and math.isnan(number):
        raise click.BadParameter("nan is not a number")
    return number


def _check_drill_identities(recipients: Recipients, identities: Identities) -> None:
    """Refuse at the start if every drill would fail."""
    try:
        decrypt_bytes(encrypt_bytes(b"", recipients), identities, name="the archive")
    except IdentityNeeded as error:
        raise click.UsageError(f"--drill-hours restores the archive, but {error}") from None


@click.command(
    epilog="\b\nExamples:\n  kv-admin archive db1:2379,db2:2379,db3:2379 s3://backups/kvstore\n"
    "  kv-admin archive 127.0.0.1:2379 archive --once"
)
@endpoints_argument
@click.argument("url", type=PathOrUrl(), callback=check_destination)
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
@encrypt_to_option
@identity_option
@connection_options
def archive(
    *,
    endpoints: str,
    url: str,
    keep_hours: float | None,
    base_hours: float,
    drill_hours: float,
    metrics_port: int | None,
    once: bool,
    recipients: Recipients,
    identities: Identities,
    credentials: CredentialOptions,
) -> None:
    """Back up a cluster continuously to URL.

    URL is a directory, or a location such as s3://bucket/prefix. ENDPOINTS are the nodes' client addresses. They
    default to $KV_ENDPOINTS, or to the endpoints of the saved context. If authentication is enabled, the user needs the
    role root.

    An archive that was begun with --encrypt-to needs that option at every start. Only the trial restores of
    --drill-hours need --identity.

    The archiver exits if the cluster or the storage is unreachable at its start. If that happens later, it keeps
    trying, unless it has --once.

    To restore the state at any archived point in time, run `kv-admin restore URL --to MOMENT`.
    """
    if identities and not recipients:
        raise click.UsageError("--identity only decrypts; to encrypt the archive, pass a public key with --encrypt-to")
    if drill_hours and recipients:
        _check_drill_identities(recipients, identities)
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
        activities(logger.info) if once else contextlib.nullcontext(lambda *_: None) as progress,
    ):
        archiver = Archiver(
            client,
            # Require a local archive directory to be private. If another user had created the directory in advance,
            # that user could delete or replace the archive.
            Location(url, logger.warning, progress, is_private=True),
            base_interval_s=base_hours * 3600,
            keep_s=None if keep_hours is None else keep_hours * 3600,
            drill_interval_s=drill_hours * 3600,
            recipients=recipients,
            identities=identities,
        )
        if metrics_port is not None:
            for collector in (ArchiveMetrics(archiver), DroppedLines()):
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


@click.command(epilog="\b\nExample:\n  kv-admin spans s3://backups/kvstore --verify")
@click.argument("url", type=PathOrUrl())
@click.option("--verify", is_flag=True, help="Also replay the archive in a temporary directory, checking every file.")
@identity_option
def spans(*, url: str, verify: bool, identities: Identities) -> None:
    """List the time ranges that an archive covers.

    URL is the archive. `kv-admin restore URL --to MOMENT` can restore any point in time within these ranges.

    The exit status is 1 if a file of the archive is missing. With --verify, it is also 1 if a file is damaged, or if
    this release cannot replay it. For an encrypted archive, --verify needs --identity.
    """
    if verify:
        require_suitable_sqlite()
    problems: list[str] = []
    with activities() as progress:
        archive = Archive(Location(url, warn, progress), problems.append, identities=identities)
        if verify:
            archive.verify(partial(progress, "replaying segments"))
    planner = archive.planner()
    broken_spans = [span for span in planner.spans if span.missing]
    problems += [f"{span.missing}, so that span ends at {span.files[-1].moment}" for span in broken_spans]
    if planner.spans or not problems:
        click.echo(planner.describe().replace("; ", "\ngap\n"))
    if problems:
        raise NegativeResult("\n".join(problems))
