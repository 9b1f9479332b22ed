"""`kv-admin check`."""

import json
from contextlib import suppress
from dataclasses import asdict, replace
from datetime import timedelta
from pathlib import Path

import click
from kvcli.common import ExitCode
from kvclient.model.moments import format_time, parse_moment
from rich.markup import escape

from kvstore.acceptor_log.directory import holds_store
from kvstore.admin.archive_files import MANIFEST
from kvstore.admin.check import CheckResult, check_age, check_backup, check_log, check_root_password_reset, check_state
from kvstore.admin.encryption import Identities, decrypted, is_encrypted_file
from kvstore.admin.errors import AdminError, UnusableBackup, require_suitable_sqlite
from kvstore.admin.manifest import read_manifest
from kvstore.admin.object_store import Location, StorageRefused, fetched, hide_secrets, is_local, split_url
from kvstore.admin.retention import find_newest_of_each_cluster
from kvstore.cli.admin.options import identity_option, output_option
from kvstore.cli.admin.output import activities, print_rows, progress_bar, reading, warn
from kvstore.cli.paths import PathOrUrl
from kvstore.recovery.versions import refuse_outdated_data


def _parse_age(_ctx: click.Context, _parameter: click.Parameter, text: str | None) -> timedelta | None:
    if text is None:
        return None
    with suppress(ValueError):
        if isinstance(age := parse_moment(text), timedelta):
            return age
    raise click.BadParameter(f"{text!r} is not a duration such as 26h")


@click.command(
    epilog="\b\nExamples:\n  kv-admin check backup.db\n  kv-admin check kv-data/1\n"
    "  kv-admin check s3://bucket/nightly --max-age 26h"
)
@click.argument("source", type=PathOrUrl())
@click.option(
    "--max-age",
    "age_max",
    metavar="DURATION",
    callback=_parse_age,
    help="Fail unless the backup was taken within this time, such as 26h.",
)
@identity_option
@output_option
@click.pass_context
def check(ctx: click.Context, *, source: str, age_max: timedelta | None, identities: Identities, output: str) -> None:
    """Verify a backup or a data directory.

    SOURCE is a node's data directory, a backup, or a folder of backups, of which the newest is verified. A backup can
    be a file, a URL such as s3://bucket/name, or - for standard input. SOURCE is only read, so the node may be running.
    To verify an archive, use `kv-admin spans --verify` instead.

    A backup is verified by restoring it into $TMPDIR, which needs enough free disk space for that. The command then
    prints the backup's revision, number of keys, size, hash and cluster, and when it was taken.

    Within one cluster's history, the newest backup is the backup with the most writes, whatever time its name shows.
    Among different clusters, it is the backup that was taken last.

    With --max-age, every cluster that has a backup in the folder needs a recent one. The check also fails if a backup's
    time is unknown or in the future. Without --identity, it compares an encrypted backup with the checksum in its
    manifest instead of restoring it.

    With -o json, each check is an object with the fields ok and detail. The object of a backup that was restored also
    has revision, keys, size_bytes, hash, cluster_id and taken. For a file from import-etcd, cluster_id is null, and the
    hash is all zeros.

    The exit status is 1 if a check finds a problem, and 3 if a check cannot be run.
    """
    results = _check(source, identities, age_max)
    if output == "json":
        click.echo(json.dumps([asdict(result) for result in results]))
    else:
        rows = [(result.name, "ok" if result.ok else "failed", result.detail) for result in results]
        print_rows(("check", "result", "detail"), rows, output)
    ctx.exit(0 if all(result.ok for result in results) else ExitCode.NEGATIVE_RESULT)


def _check(source: str, identities: Identities, age_max: timedelta | None) -> list[CheckResult]:
    if not _is_folder(source):
        return _check_backup(source, identities, age_max)
    if is_local(source) and holds_store(Path(source)):
        if age_max is not None:
            raise click.UsageError(f"--max-age is for backups, but {source} is a node's data directory")
        return _check_directory(Path(source))

    folder = Location(source, warn)
    if folder.size(MANIFEST) is not None:
        raise AdminError(f"{folder.url} is an archive; verify it with `kv-admin spans --verify`")
    results = []
    for backup in find_newest_of_each_cluster(folder)[: 1 if age_max is None else None]:
        newest = f"{source.rstrip('/')}/{backup.name}"
        first, *others = _check_backup(newest, identities, age_max)
        results += [replace(first, detail=f"{hide_secrets(newest)}: {first.detail}") if first.ok else first, *others]
    if results:
        return results
    if is_local(source) and age_max is None:
        return _check_directory(Path(source))  # which says what a data directory lacks
    return [CheckResult(name="backup", ok=False, detail=f"{folder.url} has no backups")]


def _is_folder(source: str) -> bool:
    if is_local(source):
        return Path(source).is_dir()
    if source == "-" or source.startswith(("http://", "https://")):
        return False
    with suppress(StorageRefused):  # reading one backup needs no permission to list
        return source.endswith("/") or Location(source, warn).is_directory()
    return False


def _check_directory(directory: Path) -> list[CheckResult]:
    refuse_outdated_data(directory)
    with progress_bar() as progress:
        task = progress.add_task(f"verifying {escape(str(directory))}", total=None)
        return [
            check_log(directory),
            *check_state(directory, progress=lambda done, steps: progress.update(task, completed=done, total=steps)),
            *check_root_password_reset(directory),
        ]


def _check_backup(source: str, identities: Identities, age_max: timedelta | None) -> list[CheckResult]:
    require_suitable_sqlite()
    try:
        with activities() as progress, fetched(source, warn, progress) as file:
            if age_max is not None and not identities and source != "-" and is_encrypted_file(file):
                return _check_against_manifest(source, file, age_max)
            with decrypted(file, identities, name=str(file)) as backup:
                status = check_backup(backup, progress=reading(backup, progress), name=source.rpartition("/")[2])
    except UnusableBackup as error:
        return [CheckResult(name="backup", ok=False, detail=str(error))]
    return [status] if age_max is None else [status, check_age(status.taken, age_max)]


def _check_against_manifest(source: str, file: Path, age_max: timedelta) -> list[CheckResult]:
    """Check an encrypted backup without its private key. `file` has the contents of `source`."""
    if is_local(source):
        manifest = read_manifest(Location(str(file.absolute().parent)), file.name)
    else:
        manifest = read_manifest(*split_url(source, warn, lambda *_: None))
    if manifest is None:
        raise UnusableBackup(f"{file} has no manifest that matches it; to tell whether it is damaged, pass --identity")
    manifest.verify(file)
    position = manifest.position
    taken = format_time(position.taken_ms) if position.taken_ms else None
    detail = f"revision {position.revision}, cluster {position.cluster_id:016x}; unchanged, but not decrypted"
    return [CheckResult(name="backup", ok=True, detail=detail), check_age(taken, age_max)]
