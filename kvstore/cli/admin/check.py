"""`kv-admin check`."""

import json
from dataclasses import asdict
from pathlib import Path

import click
from kvclient.cli.common import ExitCode
from rich.markup import escape

from kvstore.acceptor_log.directory import refuse_outdated_data
from kvstore.admin.check import CheckResult, check_backup, check_log, check_root_password_reset, check_state
from kvstore.admin.errors import UnusableBackup, require_suitable_sqlite
from kvstore.admin.object_store import fetched, is_local
from kvstore.admin.retention import refuse_folder_of_backups
from kvstore.cli.admin.options import output_option
from kvstore.cli.admin.output import activities, print_rows, progress_bar, reading, warn
from kvstore.cli.paths import PathOrUrl


@click.command(epilog="\b\nExamples:\n  kv-admin check backup.db\n  kv-admin check kv-data/1")
@click.argument("source", type=PathOrUrl())
@output_option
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
        print_rows(("check", "result", "detail"), rows, output)
    ctx.exit(0 if all(result.ok for result in results) else ExitCode.NEGATIVE_RESULT)


def _check_directory(directory: Path) -> list[CheckResult]:
    refuse_outdated_data(directory)
    refuse_folder_of_backups(directory)
    with progress_bar() as progress:
        task = progress.add_task(f"verifying {escape(str(directory))}", total=None)
        return [
            check_log(directory),
            *check_state(directory, progress=lambda done, steps: progress.update(task, completed=done, total=steps)),
            *check_root_password_reset(directory),
        ]


def _check_backup(source: str) -> CheckResult:
    require_suitable_sqlite()
    try:
        with activities() as progress, fetched(source, warn, progress) as backup:
            return check_backup(backup, progress=reading(backup, progress))
    except UnusableBackup as error:
        return CheckResult(name="backup", ok=False, detail=str(error))
