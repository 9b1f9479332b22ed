"""Keeps the disk from filling up when another program leaves a read transaction open on `state.db`.

SQLite cannot reuse its write-ahead log (WAL) while a read transaction is open, so the WAL keeps growing. Once the WAL
is larger than both the database and `WAL_BYTES_MAX`, the node switches to a copy of the database and leaves the old
files to the reader. Copying pauses the node for a time that grows with the database, so a leader first hands over its
leadership.
"""

import asyncio
import logging
import sqlite3
from pathlib import Path
from typing import Final

from kvstore.acceptor_log.schema import clear_scratch_file
from kvstore.acceptor_log.space import DiskSpace
from kvstore.peers.snapshot.files import replace_state
from kvstore.peers.snapshot.send import between_iterations
from kvstore.replica.leadership.member_state import Impairment
from kvstore.server.node.node import Node
from kvstore.state.store import WRITABLE_PHASES

logger = logging.getLogger(__name__)

WAL_BYTES_MAX: Final = 64 << 20
_CHECK_INTERVAL_S: Final = 1.0
# How long to wait before the next try, if copying `state.db` has failed or there was too little disk space for the
# copy.
_RETRY_S: Final = 30.0


async def leave_stuck_readers(node: Node, state_db: Path, disk_space: DiskSpace) -> None:
    """Switch to a copy of `state_db` whenever another program's read transaction makes the WAL grow too large.

    Runs until cancelled.
    """
    store = node.store
    wal = Path(f"{state_db}-wal")

    def move_to_copy(_now: float) -> str | None:
        """Switch the store to a copy, if that is possible and still needed. Return an error message or None."""
        copy = clear_scratch_file(state_db)
        if node.replica.is_quarantined or store.phase not in WRITABLE_PHASES:
            return None  # the WAL goes on growing, so the next check tries again
        node.replica.commit_state()
        try:
            if not store.copy_if_blocked(copy):
                return None
        except sqlite3.Error as error:
            clear_scratch_file(state_db)
            return str(error)

        copy.chmod(0o600)
        replace_state(store, store.key_index, new=copy, state_db=state_db)
        logger.warning("another program is holding state.db; continuing in a copy")
        return None

    clear_scratch_file(state_db)  # a crash may have left a partial copy
    previous_bytes = 0
    while True:
        await asyncio.sleep(_CHECK_INTERVAL_S)
        wal_bytes = _size_bytes(wal)
        is_growing = wal_bytes > previous_bytes > 0
        previous_bytes = wal_bytes
        if not is_growing or wal_bytes < max(WAL_BYTES_MAX, store.used_pages_bytes()):
            continue
        # The WAL also grows while checkpoints wait for a stalled disk. Switch to a copy of the database only if an open
        # read transaction is what blocks the checkpoints.
        if not store.is_checkpoint_blocked:
            continue

        problem: str | None = "there is no room for a copy"
        if store.used_pages_bytes() < disk_space.available_bytes:
            node.set_impairment(Impairment.COPYING_STATE, "it is moving to a copy of its state")
            await node.wait_for_handover()
            problem = await between_iterations(node.inbox.post, move_to_copy)
            node.set_impairment(Impairment.COPYING_STATE, None)
        if problem is not None:
            logger.warning("another program is holding state.db; close it", extra={"reason": problem})
            await asyncio.sleep(_RETRY_S)


def _size_bytes(file: Path) -> int:
    return file.stat().st_size if file.exists() else 0
