"""`kv-admin rebuild`: discards a stopped node's databases, so that the node fetches the data from its peers again."""

from pathlib import Path

from kvstore.acceptor_log.directory import DataDirectory, sync_directory
from kvstore.acceptor_log.opening import reset_log, try_read_meta
from kvstore.admin.errors import AdminError, require_file
from kvstore.paxos.types import node_id_of


def reset_acceptor_log(data_dir: Path) -> None:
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


def delete_state(data_dir: Path, *, is_log_reset: bool = False) -> None:
    """Delete a stopped node's state database, so that the next start rebuilds it from the log or a snapshot.

    Raises:
        AdminError: If `data_dir` has no acceptor log, or if its history has diverged and `is_log_reset` is false.
        StorageError: If the node is running or the directory is unusable.
    """
    require_file(data_dir, "acceptor.db")
    directory = DataDirectory(data_dir)
    directory.lock()
    try:
        if directory.diverged_marker.exists() and not is_log_reset:
            raise AdminError(f"the history in {data_dir} has diverged, so its acceptor log must go too; add --log")
        directory.delete_state()
        directory.diverged_marker.unlink(missing_ok=True)
        sync_directory(data_dir)
    finally:
        directory.unlock()
