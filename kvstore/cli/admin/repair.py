"""The commands that repair a data directory: `rebuild`, `reset-root-password` and `force-new-cluster`."""

from pathlib import Path
from typing import Any, BinaryIO

import click
from kvclient.shared.credentials import read_password_line
from kvcommon.backup_files import refuse_encrypted
from kvcommon.data_files import refuse_node_file

from kvstore.acceptor_log.schema import SQLITE_READ_ERRORS
from kvstore.admin.errors import AdminError, require_file, require_suitable_sqlite
from kvstore.admin.ownership import keeping_owner
from kvstore.admin.quorum_loss import SalvageSummary, force_new_cluster, salvage
from kvstore.admin.rebuild import prepare_rebuild
from kvstore.admin.restore import RestoreSummary
from kvstore.api.auth.root_reset import schedule_root_password_reset
from kvstore.cli.admin.options import Refused, directory_argument
from kvstore.cli.admin.output import warn
from kvstore.cli.paths import UserFile, UserPath, quote_path
from kvstore.replica.membership.changes import format_nodes
from kvstore.state.errors import StateCorrupt


@click.command(epilog="\b\nExample:\n  kv-admin rebuild kv-data/2")
@directory_argument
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


@click.command("reset-root-password", epilog="\b\nExample:\n  kv-admin reset-root-password kv-data/1")
@directory_argument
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
        raise Refused(cause) from None
    if not password:
        raise AdminError("the first line of the password file is empty")
    try:
        schedule_root_password_reset(directory, password)
    except (*SQLITE_READ_ERRORS, StateCorrupt) as error:
        raise AdminError(f"cannot read the users in {state_db}: {error}; run this command for another node") from error
    click.echo(f"restart the node in {directory} to set the new root password")


@click.command(
    "force-new-cluster",
    epilog="\b\nExamples:\n  kv-admin force-new-cluster kv-data/1\n"
    "  kv-admin force-new-cluster kv-data/1 --to-backup backup.db",
)
@directory_argument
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
        refuse_encrypted(str(to_backup))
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


def _warn_about_log(salvaged: SalvageSummary) -> None:
    if salvaged.log_error is not None:
        warn(f"the acceptor log is incomplete, so some unapplied writes are lost: {salvaged.log_error}")
