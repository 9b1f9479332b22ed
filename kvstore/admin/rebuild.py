"""`kv-admin rebuild`: sets a stopped node's databases aside, so that it fetches the data from its peers again."""

from pathlib import Path

from kvstore.acceptor_log.directory import DataDirectory, sync_directory
from kvstore.acceptor_log.opening import reset_log, try_read_meta
from kvstore.admin.check import can_log_rebuild_state
from kvstore.admin.errors import AdminError, require_file
from kvstore.paxos.types import node_id_of
from kvstore.recovery.databases import set_state_aside
from kvstore.recovery.diagnosis import advise_without_peers, knows_peers


def prepare_rebuild(data_dir: Path, *, resets_log: bool) -> Path | None:
    """Set a stopped node's state database aside, so that the next start rebuilds it from the log or a snapshot.

    Returns:
        The database's new path, or None if there was no database.

    Raises:
        AdminError: If neither a peer nor the log could rebuild the state, if there is no acceptor log, if the node's
            history has diverged and `resets_log` is false, or if the log cannot be reset.
        StorageError: If the node is running or the directory is unusable.
    """
    if (data_dir / "state.db").exists() and not knows_peers(data_dir) and not can_log_rebuild_state(data_dir):
        raise AdminError(f"refusing to rebuild what may be the only copy, {data_dir}: {advise_without_peers(data_dir)}")
    if resets_log:
        _reset_acceptor_log(data_dir)
    require_file(data_dir, "acceptor.db")
    directory = DataDirectory(data_dir)
    directory.lock()
    try:
        if directory.diverged_marker.exists() and not resets_log:
            raise AdminError(f"the history in {data_dir} has diverged, so its log must be reset too; add --log")
        old_file = set_state_aside(directory)
        directory.diverged_marker.unlink(missing_ok=True)
        sync_directory(data_dir)
    finally:
        directory.unlock()
    return old_file


def _reset_acceptor_log(data_dir: Path) -> None:
    """Empty a stopped node's log. Having forgotten its votes, the node must then join again as a new acceptor.

    Raises:
        AdminError: If the other voters are not a quorum, or the node's identity is unreadable.
    """
    meta = try_read_meta(data_dir / "acceptor.db")
    if meta is not None and meta.cluster_info is not None:
        configuration = meta.cluster_info.configuration
        other_voters = [voter for voter in configuration.voters if node_id_of(voter) != meta.identity.node_id]
        if len(other_voters) < configuration.quorum_size:
            raise AdminError(
                f"cannot reset the log in {data_dir}: without this node there is no quorum to admit it again; "
                "see kv-admin force-new-cluster"
            )
    if not reset_log(data_dir):
        raise AdminError(f"cannot reset the log in {data_dir}: the node's identity is unreadable; run kv-admin check")
