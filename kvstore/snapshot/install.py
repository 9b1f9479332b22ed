"""Snapshot installation: how a node that lags behind its peers' truncated logs catches up.

The snapshot is downloaded to a temporary file and verified, and the in-memory index of its keys is built, while the
node keeps voting and serving. Once the file is durable, a single rename between two iterations of the node's main loop
makes it the state database. The node therefore pauses for a time that does not depend on the snapshot's size, and a
crash leaves either the old database or the new.
"""

import asyncio
import logging
import sqlite3
import time
from collections.abc import Awaitable, Callable
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Final

from kvstore import platform
from kvstore.failpoints import failpoint
from kvstore.paxos.types import AcceptorId, node_id_of
from kvstore.snapshot.create import compute_digest
from kvstore.state import Store, open_state
from kvstore.state.database.schema import mark_as_installed_snapshot
from kvstore.state.database.verification import find_page_error
from kvstore.state.errors import StateUnusable
from kvstore.state.mvcc.key_index import KeyIndex
from kvstore.storage.directory import block_new_state_readers, sync_directory, translate_os_errors
from kvstore.storage.errors import CorruptSnapshot, DirectoryUnusable, StorageError
from kvstore.transport.snapshots import SnapshotDestination, SnapshotHeader, SnapshotTransferError

logger = logging.getLogger(__name__)

_SYNC_INTERVAL_BYTES: Final = 16 << 20  # a single large sync would stall writes to the Paxos log
_INSTALL_RETRY_S: Final = 0.2
_PROGRESS_INTERVAL_S: Final = 2.0


class IncomingSnapshot:
    """A resumable download next to the database file `state_db`. Implements the transport's `SnapshotDestination`."""

    def __init__(self, state_db: Path) -> None:
        self.path = state_db.with_name(state_db.name + ".incoming")
        self.snapshot_id = b""
        self.offset = 0
        self._digest = b""
        self._size_bytes = 0
        self._unsynced_bytes = 0
        self._next_report_at = 0.0
        self.path.unlink(missing_ok=True)  # left by an earlier process

    def begin(self, header: SnapshotHeader) -> None:
        """Resume the download, or restart it if `header` describes a different snapshot."""
        if header.snapshot_id != self.snapshot_id:
            self.discard()
            self.snapshot_id, self._size_bytes, self._digest = header.snapshot_id, header.size_bytes, header.digest

    async def write(self, data: bytes) -> None:
        """Append a chunk in a worker thread. On failure, discard the download and raise `DirectoryUnusable`."""
        await asyncio.to_thread(self._append, data)
        if self.offset == self._size_bytes or time.monotonic() >= self._next_report_at:
            self._next_report_at = time.monotonic() + _PROGRESS_INTERVAL_S
            percent = 100 * self.offset // self._size_bytes
            logger.info("receiving snapshot", extra={"percent": percent, "size_bytes": self._size_bytes})

    def _append(self, data: bytes) -> None:
        try:
            with translate_os_errors(self.path), self.path.open("ab") as file:
                self._unsynced_bytes += file.write(data)
                if self._unsynced_bytes >= _SYNC_INTERVAL_BYTES:
                    file.flush()
                    platform.fdatasync(file.fileno())
                    self._unsynced_bytes = 0
        except DirectoryUnusable:
            self.discard()
            raise
        self.offset += len(data)

    def verify(self) -> None:
        """Check the digest and the SQLite structure of the finished download, or raise `CorruptSnapshot`. Blocks."""
        assert self.snapshot_id, "no download has started"
        assert self.offset == self._size_bytes, f"received {self.offset} of {self._size_bytes} bytes"
        with self.path.open("rb") as file:
            digest = compute_digest(file)
        if digest != self._digest:
            raise CorruptSnapshot(self.path, reason=f"its digest is {digest.hex()}, not {self._digest.hex()}")
        with closing(sqlite3.connect(self.path)) as connection:
            try:
                page_error = find_page_error(connection)
            except sqlite3.Error as error:
                raise CorruptSnapshot(self.path, reason=str(error)) from error
        if page_error is not None:
            raise CorruptSnapshot(self.path, reason=page_error)

    def discard(self) -> None:
        """Delete the download, so that the next transfer starts at offset 0."""
        self.path.unlink(missing_ok=True)
        self.snapshot_id, self.offset, self._unsynced_bytes = b"", 0, 0


def replace_database(new: Path, state_db: Path) -> None:
    """Atomically and durably rename `new` to `state_db`.

    The old database must be fully checkpointed and have no writer. Its WAL is deleted first, because SQLite would
    otherwise apply it to the new file.

    Raises:
        DirectoryUnusable: On an I/O error. `state_db` is then either the old database or the new one.
    """
    with translate_os_errors(new):
        with new.open("rb") as file:
            platform.fsync(file.fileno())
        for suffix in ("-wal", "-shm"):
            state_db.with_name(state_db.name + suffix).unlink(missing_ok=True)
        sync_directory(state_db.parent)
        new.rename(state_db)
        sync_directory(state_db.parent)


class SnapshotFetcher:
    """Downloads, verifies and installs snapshots from peers.

    Args:
        state_db: Path of the state database.
        store: The open store, which is reattached to the installed file.
        fetch: Downloads a peer's snapshot into a destination.
        run_exclusive: Calls a function while the replica is not using the store, and returns its result.
    """

    def __init__(
        self,
        state_db: Path,
        store: Store,
        *,
        fetch: Callable[[AcceptorId, SnapshotDestination], Awaitable[None]],
        run_exclusive: Callable[[Callable[[], bool]], Awaitable[bool]],
    ) -> None:
        self._state_db = state_db
        self._store = store
        self._fetch = fetch
        self._run_exclusive = run_exclusive
        self._incoming = IncomingSnapshot(state_db)

    async def run(self, next_offer: Callable[[], Awaitable[AcceptorId]]) -> None:
        """Install snapshots until cancelled. `next_offer` waits for a peer to offer one and returns its id."""
        try:
            while True:
                await self.fetch_and_install(await next_offer())
        finally:
            self._incoming.discard()

    async def fetch_and_install(self, source: AcceptorId) -> None:
        """Make one attempt to fetch and install the snapshot of `source`. A failure is only logged."""
        peer = node_id_of(source)
        logger.info("fetching snapshot", extra={"peer": peer})
        try:
            await self._fetch(source, self._incoming)
            failpoint("snapshot.fetched")
            applied_end, index = await asyncio.to_thread(self._prepare)
        except SnapshotTransferError as error:
            logger.warning(
                "snapshot transfer interrupted",
                extra={"peer": peer, "offset": self._incoming.offset, "reason": error},
            )
            return  # the next offer resumes the download
        except (StorageError, StateUnusable, OSError, sqlite3.Error) as error:
            logger.warning("discarding snapshot", extra={"peer": peer, "reason": error})
            self._incoming.discard()
            return
        old_index = self._store.key_index
        while not await self._run_exclusive(partial(self._install, applied_end, index)):
            logger.info("state.db is in use; delaying snapshot installation")
            await asyncio.sleep(_INSTALL_RETRY_S)
        self._incoming.discard()
        logger.info("installed snapshot", extra={"peer": peer, "applied_index": self._store.applied_end})
        unused_index = old_index if self._store.key_index is index else index
        await asyncio.to_thread(unused_index.release)  # frees its memory without stalling the event loop

    def _prepare(self) -> tuple[int, KeyIndex]:
        """Verify the download and upgrade its file format if needed. Return its first unapplied slot and key index."""
        self._incoming.verify()
        with closing(open_state(self._incoming.path)) as connection:
            # With `in_background`, building the key index takes longer but lets other threads run.
            store = Store(connection, self._store.limits, in_background=True)
            # In the slots that the snapshot covers, the Paxos log may hold values that were never chosen. If the node
            # crashes before it has truncated those slots, this mark makes it do so at the next start.
            mark_as_installed_snapshot(connection)
            is_closed = store.try_checkpoint_and_close()
            assert is_closed, "the downloaded snapshot has another reader"
            return store.applied_end, store.key_index

    def _install(self, applied_end: int, index: KeyIndex) -> bool:
        """Swap the database files. Return False, changing nothing, while the old database has other readers."""
        if applied_end <= self._store.applied_end:
            return True  # the node caught up during the download
        with block_new_state_readers():
            if not self._store.try_checkpoint_and_close():
                return False
            failpoint("install.before")
            replace_database(self._incoming.path, self._state_db)
            failpoint("install.after")
            self._store.load_database(open_state(self._state_db), index)
        return True
