"""`kv-admin import-etcd`."""

import json
from dataclasses import asdict
from pathlib import Path

import click
from kvcli.parsing.credentials import CredentialOptions
from kvclient import Client
from kvcommon.backup_files import refuse_encrypted
from kvcommon.data_files import refuse_node_file

from kvstore.admin.errors import require_suitable_sqlite
from kvstore.admin.import_etcd import NOT_IMPORTED, ImportSummary, import_etcd
from kvstore.cli.admin.options import check_destination, connection_options, endpoints_argument, output_option
from kvstore.cli.admin.output import progress_bar
from kvstore.cli.exit_status import NegativeResult
from kvstore.cli.paths import UserPath, quote_path


@click.command(
    "import-etcd",
    epilog="\b\nExamples:\n  kv-admin import-etcd 10.0.0.1:2379 etcd.db\n"
    "  kv-admin import-etcd https://10.0.0.1:2379 etcd.db \\\n"
    "    --cacert ca.crt --cert client.crt --key client.key",
)
@endpoints_argument
@click.argument("backup", metavar="FILE", type=UserPath(path_type=Path, dir_okay=False), callback=check_destination)
@click.option("--timeout", type=click.FloatRange(min=0.1), default=15.0, help="Seconds to wait for each request.")
@output_option
@connection_options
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
    refuse_encrypted(str(backup))
    # Turn off `exactly_once`, because it needs a retry session, which etcd does not support.
    with (
        credentials.connect(Client, endpoints, timeout=timeout, exactly_once=False) as client,
        progress_bar() as progress,
    ):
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
    click.echo("next, follow step 2 of docs/etcd.md#migrate-from-etcd, which also keeps etcd from starting again")
    click.echo(
        f"its restore command for each node is: kv-admin restore {quote_path(backup)} --data-dir DIR{keep_revision}"
    )
