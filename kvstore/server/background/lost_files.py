"""Writes a running node's files again if another program deletes, moves or replaces them.

The node still has a lost database open, so it can copy that database back to its path. If the node exited instead, the
data would be gone, and a cleanup job that runs on every machine would destroy all copies of it.

The node exits if its lock file is lost. Another process may then be using the directory, or someone is deleting the
whole store on purpose.
"""

import asyncio
import logging
import sqlite3
from collections.abc import Callable
from math import inf
from pathlib import Path
from typing import Final

from kvstore.acceptor_log import SqliteAcceptorLog
from kvstore.acceptor_log.directory import DataDirectory, translate_os_errors
from kvstore.acceptor_log.errors import DirectoryUnusable
from kvstore.acceptor_log.schema import clear_scratch_file
from kvstore.net import unix
from kvstore.peers.snapshot.files import replace_state
from kvstore.peers.snapshot.send import between_iterations
from kvstore.replica.replica import Replica
from kvstore.server.config.server_config import Address
from kvstore.server.node.node import Node
from kvstore.state.store import WRITABLE_PHASES
from kvstore.system.open_files import keep_replacement

logger = logging.getLogger(__name__)

_CHECK_INTERVAL_S: Final = 0.5


async def watch_files(
    node: Node, log: SqliteAcceptorLog, embedded_socket: Address | None, fail: Callable[[BaseException], None]
) -> None:
    """Write lost files again, until cancelled. Call `fail` if a lost file cannot be replaced.

    The acceptor log also checks its files before each vote, but an idle node does not vote.
    """
    # Check the socket of an embedded node too. If the socket was deleted, the node exits, its clients restart it, and
    # the new process creates the socket again.
    sockets = [Path(embedded_socket.host.removeprefix(unix.SCHEME))] if embedded_socket else []

    def restore_files(_now: float) -> None:
        if node.replica.log_queue.syncing_since == inf:  # otherwise the log checks its files when the sync ends
            log.restore_lost_files()
        restore_lost_state(node.replica, log.directory)

    while True:  # polls, because there is no portable event for a deletion
        missing = log.directory.find_missing(*sockets)
        if missing is not None:
            fail(DirectoryUnusable(missing, reason="it has been deleted or moved"))
            return
        if log.find_lost_files() or node.store.files.find_lost():
            await between_iterations(node.inbox.post, restore_files)
        await asyncio.sleep(_CHECK_INTERVAL_S)


def restore_lost_state(replica: Replica, directory: DataDirectory) -> None:
    """Switch to a copy of the state database if any of its files is lost. Call this between iterations of the loop.

    This does nothing while the state cannot be copied, or if the whole directory is being deleted.

    Raises:
        StorageError: If the copy cannot be written.
    """
    store = replica.store
    lost = store.files.find_lost()
    if not lost or replica.is_quarantined or store.phase not in WRITABLE_PHASES or directory.is_being_deleted():
        return
    replica.commit_state()
    with translate_os_errors(directory.state):
        copy = clear_scratch_file(directory.state)
        try:
            store.copy_to(copy)
        except sqlite3.Error as error:
            clear_scratch_file(directory.state)
            raise DirectoryUnusable(
                lost[0], reason=f"it was deleted or replaced, and copying failed: {error}"
            ) from error
        copy.chmod(0o600)
        if lost[0].name == directory.state.name:
            keep_replacement(directory.state)
    replace_state(store, store.key_index, new=copy, state_db=directory.state)
    logger.warning("wrote a file again that another program had deleted or replaced", extra={"path": lost[0]})
