"""The `kv-admin` command: argument parsing and output for the operations in `kvstore.admin`.

The docstrings of the commands are their `--help` texts.
"""

import os
import signal
from typing import Any

import click
from kvcli.common import raise_interrupted
from kvclient import KvError
from kvcommon.limits import InputTooLarge

from kvstore.acceptor_log.errors import StorageError
from kvstore.admin.errors import AdminError
from kvstore.cli.admin import archive, backup, check, doctor, export, import_etcd, inspection, repair, restore
from kvstore.cli.admin.options import Refused
from kvstore.cli.certs import certs
from kvstore.cli.exit_status import ReportingGroup
from kvstore.net.tls import TlsConfigError
from kvstore.system.output import print_any_text


class _Cli(ReportingGroup):
    expected_errors = (AdminError, TlsConfigError, StorageError, KvError)

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        # The group refuses some arguments of its commands, such as the text of a private key.
        with restore.marking_directory_on_error(args[1:] if args[:1] == ["restore"] else []):
            return super().parse_args(ctx, args)

    def invoke(self, ctx: click.Context) -> Any:
        try:
            return super().invoke(ctx)
        except InputTooLarge as error:
            raise Refused(". ".join([str(error), *getattr(error, "__notes__", ())])) from error


@click.group(
    cls=_Cli,
    sections={
        "Check and inspect": "doctor check sql dump-log",
        "Back up and restore": "backup restore export archive spans",
        "Set up": "certs import-etcd",
        "Repair": "rebuild reset-root-password force-new-cluster salvage-keys",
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


cli.add_command(archive.archive)
cli.add_command(archive.spans)
cli.add_command(backup.backup)
cli.add_command(certs)
cli.add_command(check.check)
cli.add_command(doctor.doctor)
cli.add_command(export.export)
cli.add_command(export.salvage_keys_command)
cli.add_command(import_etcd.import_etcd_command)
cli.add_command(inspection.dump_log)
cli.add_command(inspection.sql)
cli.add_command(repair.force_new_cluster_command)
cli.add_command(repair.rebuild)
cli.add_command(repair.reset_root_password)
cli.add_command(restore.restore_command)


def main() -> None:
    """Run `kv-admin`."""
    os.umask(0o077)  # keep new files private: backups and data directories hold all of the store's data
    signal.signal(signal.SIGTERM, raise_interrupted)  # so that temporary files are removed
    print_any_text()
    cli(prog_name="kv-admin")
