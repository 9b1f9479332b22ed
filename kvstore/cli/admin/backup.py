"""`kv-admin backup`."""

import logging
from pathlib import Path

import click
from kvclient import Client
from kvclient.cli.parsing.credentials import CredentialOptions

from kvstore.admin.errors import require_suitable_sqlite
from kvstore.admin.object_store import hide_secrets, is_local, saving_to
from kvstore.admin.retention import add_cluster_to_name, list_backups, prepare_backup_path, prune_backups
from kvstore.cli.admin.options import check_destination, connection_options, endpoints_argument
from kvstore.cli.admin.output import activities, showing_warnings, warn
from kvstore.cli.paths import PathOrUrl
from kvstore.system.safe_paths import resolve_directory


@click.command(
    epilog="\b\nExamples:\n  kv-admin backup 127.0.0.1:2379 backup.db\n  kv-admin backup db1:2379 /backups --keep 7"
)
@endpoints_argument
@click.argument("path", type=PathOrUrl(), callback=check_destination)
@click.option(
    "--keep",
    type=click.IntRange(min=1),
    metavar="N",
    help="Treat PATH as a directory. Save the backup in it as kvstore-TIME-CLUSTER-RANDOM.db, and delete all but the "
    "newest N backups of this cluster.",
)
@connection_options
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
        activities() as progress,
        showing_warnings(logging.getLogger("kvclient.api.maintenance")),
        saving_to(target, warn, progress) as backup,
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
        for old in prune_backups(Path(target), earlier_backups, keep=keep, warn=warn):
            click.echo(f"deleted {old}")
