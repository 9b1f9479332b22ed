"""`kv-admin backup`."""

import logging
from pathlib import Path

import click
from kvcli.parsing.credentials import CredentialOptions
from kvclient import Client

from kvstore.admin.backup import BackupJob, record_backup
from kvstore.admin.encryption import Recipients
from kvstore.admin.errors import require_suitable_sqlite
from kvstore.admin.object_store import Location, Progress, hide_secrets, is_local
from kvstore.admin.retention import list_backups, prune_backups
from kvstore.cli.admin.options import check_destination, connection_options, encrypt_to_option, endpoints_argument
from kvstore.cli.admin.output import activities, showing_warnings, warn
from kvstore.cli.paths import PathOrUrl
from kvstore.system.safe_paths import resolve_directory


@click.command(
    epilog="\b\nExamples:\n  kv-admin backup 127.0.0.1:2379 backup.db\n  kv-admin backup db1:2379 /backups --keep 7\n"
    "  kv-admin backup db1:2379 s3://bucket/nightly --keep 7 --encrypt-to age1..."
)
@endpoints_argument
@click.argument("path", type=PathOrUrl(), callback=check_destination)
@click.option(
    "--keep",
    type=click.IntRange(min=1),
    metavar="N",
    help="Treat PATH as a folder, on a disk or in object storage. Save the backup in it as "
    "kvstore-TIME-CLUSTER-RANDOM.db, and delete all but the newest "
    "N backups of this cluster.",
)
@encrypt_to_option
@connection_options
def backup(
    *, endpoints: str, path: str, keep: int | None, recipients: Recipients, credentials: CredentialOptions
) -> None:
    """Save a backup of a running cluster to PATH.

    PATH is a file, a URL such as s3://bucket/name, or - for standard output. The backup comes from the first node in
    ENDPOINTS that can provide one. ENDPOINTS default to $KV_ENDPOINTS, or to the endpoints of the saved context. If
    authentication is enabled, the user needs the role root.

    An existing backup at PATH is replaced only if the new backup has all of its writes. Otherwise, for example if the
    store has come back empty, it is kept under another name, which the command prints.

    Without --encrypt-to, the command refuses a PATH that ends in .age, an encrypted file, and with --keep a folder that
    has an encrypted backup.

    If two runs write the same file at once, the run that finishes last wins. With --keep, neither run deletes the
    other's backup, so more than N backups can remain. A network directory that several machines write to needs working
    file locks, or one run can delete the unfinished file of another run, which then fails.
    """
    is_directory = is_local(path) and Path(path).is_dir()
    if keep and not is_directory and (is_local(path) or path == "-"):
        raise click.UsageError(f"with --keep, {path} must be an existing directory or a URL")
    if not keep and (is_directory or path.endswith("/")):
        raise click.UsageError(
            f"{hide_secrets(path)} names a folder; give a file name, or --keep N with an existing directory or a URL"
        )

    with credentials.connect(Client, endpoints) as client:
        with activities() as progress, showing_warnings(logging.getLogger("kvclient.api.maintenance")):
            job = BackupJob(client, recipients, warn, progress)
            if keep:
                folder = _open_folder(path, progress)
                earlier = list_backups(folder)
                name, saved = job.save_in(folder)
                destination = folder.describe(name)
            else:
                saved = job.save(path)
                destination = "standard output" if path == "-" else hide_secrets(path)
        source = f" from the context {credentials.context_name}" if credentials.context_name else ""
        click.echo(f"saved {saved.size_bytes} bytes{source} to {destination}", err=path == "-")
        # What becomes of standard output is unknown: the next command of a pipeline may yet fail to upload it.
        if path != "-" and saved.position.cluster_id:
            record_backup(client, saved.position.cluster_id, warn)

    if keep:
        for old in prune_backups(folder, name, earlier, keep=keep, warn=warn):
            click.echo(f"deleted {folder.describe(old)}")


def _open_folder(path: str, progress: Progress) -> Location:
    require_suitable_sqlite()
    folder = Location(path, warn, progress)
    if folder.local_path is not None:
        resolve_directory(folder.local_path)  # refuses a directory in which another user could replace the backups
    return folder
