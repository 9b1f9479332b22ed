"""Keeps a program that never ends its read of `state.db` from filling the disk.

SQLite cannot reuse the WAL while a read transaction is open. Once the WAL is larger than the database, the node
moves to a copy and leaves the old files to the reader, as the acceptor log does. Copying pauses the node for a time
that grows with the database, so it hands over leadership first.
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
from kvstore.server.node import Node
from kvstore.state.store import WRITABLE_PHASES

logger = logging.getLogger(__name__)

WAL_BYTES_MAX: Final = 64 << 20
_CHECK_INTERVAL_S: Final = 1.0
_RETRY_S: Final = 30.0


async def leave_stuck_readers(node: Node, state_db: Path, disk_space: DiskSpace) -> None:
    """Move to a copy of `state_db` whenever a reader makes its WAL grow too large, until cancelled."""
    store = node.store
    wal = Path(f"{state_db}-wal")

    def move_to_copy(_now: float) -> str | None:
        """Return the error message if copying fails, and otherwise None."""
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

    clear_scratch_file(state_db)  # left by a crash
    previous_bytes = 0
    while True:
        await asyncio.sleep(_CHECK_INTERVAL_S)
        size_bytes = _size_bytes(wal)
        is_growing = size_bytes > previous_bytes > 0
        previous_bytes = size_bytes
        if not is_growing or size_bytes < max(WAL_BYTES_MAX, store.used_pages_bytes()):
            continue
        if not store.is_checkpoint_blocked:  # the WAL also grows while checkpoints wait for a stalled disk
            continue

        problem: str | None = "there is no room for a copy"
        if store.used_pages_bytes() < disk_space.available_bytes:
            node.set_impairment(Impairment.COPYING_STATE, "it is moving to a copy of its state")
            await node.wait_for_handover()
            problem = await between_iterations(node.post, move_to_copy)
            node.set_impairment(Impairment.COPYING_STATE, None)
        if problem is not None:
            logger.warning("another program is holding state.db; close it", extra={"reason": problem})
            await asyncio.sleep(_RETRY_S)


def _size_bytes(file: Path) -> int:
    return file.stat().st_size if file.exists() else 0
