"""Snapshot creation: consistent copies of the live state database, for backups and lagging peers.

A worker thread runs `VACUUM INTO` on a separate read-only connection. Its read transaction sees one fixed state
while the node keeps writing. That connection never checkpoints, because SQLite 3.7.0 to 3.51.2 can corrupt a WAL
database that two connections write and checkpoint. SQLite releases the GIL during the copy. The WAL cannot be reset
until the copy is finished, so it grows by whatever is written meanwhile.

"Committed" refers to SQLite transactions here, not to consensus.
"""

import asyncio
import hashlib
import os
import secrets
import sqlite3
from collections.abc import AsyncIterator
from contextlib import ExitStack, asynccontextmanager, closing
from io import BufferedReader
from pathlib import Path
from typing import Final, Protocol

from kvstore.api.errors import Quarantined
from kvstore.integrity import verify_state
from kvstore.paxos.types import Slot
from kvstore.replica.replica import Replica
from kvstore.state.errors import StateCorrupt
from kvstore.storage.directory import open_state_read_only
from kvstore.storage.errors import DiskFull, SnapshotCopyFailed
from kvstore.transport.snapshots import DIGEST_BYTES, SnapshotHeader, Throttle

_CHUNK_BYTES: Final = 256 << 10
SNAPSHOT_CACHE_TTL_S: Final = 30.0
_SNAPSHOT_ID_BYTES: Final = 16


def copy_state(state_db: Path, copy: Path) -> None:
    """Copy the database `state_db` to the new file `copy`. Blocks, and may leave a partial file on failure.

    Raises:
        DiskFull: If the copy does not fit.
        SnapshotCopyFailed: On any other error.
    """
    try:
        os.close(os.open(copy, os.O_CREAT | os.O_EXCL, 0o600))
        with closing(open_state_read_only(state_db)) as connection:
            connection.execute("PRAGMA synchronous = OFF")  # the copy need not survive a power loss
            connection.execute("VACUUM INTO ?", (str(copy),))
    except sqlite3.Error as error:
        if getattr(error, "sqlite_errorcode", None) == sqlite3.SQLITE_FULL:
            raise DiskFull(copy, reason=str(error)) from error
        raise SnapshotCopyFailed(state_db, reason=str(error)) from error
    except OSError as error:
        raise SnapshotCopyFailed(state_db, reason=error.strerror or str(error)) from error


class BackupStream:
    """Streams an open snapshot file to a client in throttled chunks."""

    def __init__(self, file: BufferedReader) -> None:
        self._file = file
        self.size_bytes = os.fstat(file.fileno()).st_size

    async def __aiter__(self) -> AsyncIterator[bytes]:
        throttle = Throttle()
        self._file.seek(0)
        while chunk := self._file.read(_CHUNK_BYTES):  # just written, so it is read from the page cache
            yield chunk
            await throttle.consume(len(chunk))


class Snapshotter:
    """Creates verified copies of the database file `state_db`, one at a time."""

    def __init__(self, state_db: Path) -> None:
        self._state_db = state_db
        self._lock = asyncio.Lock()

    async def create(self) -> BufferedReader:
        """Copy the committed state and verify the copy, so that corruption never spreads to a peer or a backup.

        Returns:
            The copy, open and already unlinked. The caller closes it.

        Raises:
            StateCorrupt: If the state is corrupt.
            DiskFull: If there is no room for the copy.
            SnapshotCopyFailed: If it cannot be written for another reason.
        """
        copy = self._state_db.with_name(f"{self._state_db.name}.copy")
        async with self._lock:
            try:
                copy.unlink(missing_ok=True)  # left by a crash
                await self._copy_to(copy)
                await verify_state(copy)
                return copy.open("rb")
            except OSError as error:
                raise SnapshotCopyFailed(self._state_db, reason=error.strerror or str(error)) from error
            finally:
                copy.unlink(missing_ok=True)

    async def _copy_to(self, copy: Path) -> None:
        job = asyncio.get_running_loop().run_in_executor(None, copy_state, self._state_db, copy)
        try:
            await asyncio.shield(job)
        except asyncio.CancelledError:
            await asyncio.gather(job, return_exceptions=True)  # the thread still writes to the file
            raise
        except SnapshotCopyFailed as error:
            # An OperationalError comes from the environment, such as a failing disk. Any other database error, even a
            # constraint violation, may mean that the original is corrupt, in which case `verify_state` raises.
            cause = error.__cause__
            if isinstance(cause, sqlite3.DatabaseError) and not isinstance(cause, sqlite3.OperationalError):
                await verify_state(self._state_db)
            raise


class SnapshotProvider(Protocol):
    """The part of the running node that `SnapshotCache` uses."""

    replica: Replica
    corruption: StateCorrupt | None

    async def copy_state(self) -> BufferedReader:
        """Return a verified copy of the committed state."""


class CachedSnapshot:
    """An open snapshot with at least the slots below `end`, from which transfers to peers read."""

    def __init__(self, file: BufferedReader, header: SnapshotHeader, *, end: Slot) -> None:
        self._file = file
        self.header = header
        self.end = end
        self.readers = 0

    def read(self, offset: int, size_bytes: int) -> bytes:
        """Return up to `size_bytes` bytes starting at `offset`."""
        return os.pread(self._file.fileno(), size_bytes, offset)

    def close(self) -> None:
        """Close the file, which frees its disk space."""
        self._file.close()


class SnapshotCache:
    """Keeps one snapshot of `node` for a while, so that peers can share it and resume interrupted transfers.

    The log keeps the slots that follow the cached snapshot, because a peer needs them after installing the snapshot.
    """

    def __init__(self, node: SnapshotProvider) -> None:
        self._node = node
        self._snapshot: CachedSnapshot | None = None
        self._create_task: asyncio.Task[CachedSnapshot] | None = None
        self._expiry_timer: asyncio.TimerHandle | None = None

    @asynccontextmanager
    async def acquire(self, snapshot_id: bytes) -> AsyncIterator[CachedSnapshot]:
        """Yield the snapshot `snapshot_id` if it is cached, or else one after which the log continues without a gap.

        Raises:
            Quarantined: If the node has found its state corrupt.
            StorageError: If a new snapshot cannot be written.
        """
        snapshot, first_slot = self._snapshot, self._node.replica.status().first_slot
        if snapshot is None or (snapshot.header.snapshot_id != snapshot_id and snapshot.end < first_slot):
            if self._create_task is None or self._create_task.done():
                self.clear()
                self._create_task = asyncio.create_task(self._create(), name="snapshot")
            # If the peer disconnects, the task keeps running, so that the peer's next attempt can use the snapshot.
            snapshot = await asyncio.shield(self._create_task)
        if self._node.corruption is not None:
            raise Quarantined
        snapshot.readers += 1
        try:
            yield snapshot
        finally:
            snapshot.readers -= 1
            self._restart_expiry_timer()

    def _restart_expiry_timer(self) -> None:
        if self._expiry_timer is not None:
            self._expiry_timer.cancel()
        self._expiry_timer = asyncio.get_running_loop().call_later(SNAPSHOT_CACHE_TTL_S, self._clear_unused)

    def clear(self) -> None:
        """Drop the cached snapshot. Transfers in progress fail, and their receivers retry."""
        snapshot, self._snapshot = self._snapshot, None
        if snapshot is not None:
            snapshot.close()
            self._node.replica.retain_log_from(None)  # allows log truncation again

    async def close(self) -> None:
        """Abort transfers and the copy in progress."""
        if self._create_task is not None and not self._create_task.done():
            self._create_task.cancel()
            await asyncio.gather(self._create_task, return_exceptions=True)
        if self._expiry_timer is not None:
            self._expiry_timer.cancel()
        self.clear()

    async def _create(self) -> CachedSnapshot:
        end = Slot(self._node.replica.store.sqlite_committed_end)  # the first slot that the copy may lack
        self._node.replica.retain_log_from(end)
        with ExitStack() as on_failure:
            on_failure.callback(self._node.replica.retain_log_from, None)
            file = on_failure.enter_context(await self._node.copy_state())
            digest = await asyncio.to_thread(compute_digest, file)
            on_failure.pop_all()
        header = SnapshotHeader(secrets.token_bytes(_SNAPSHOT_ID_BYTES), os.fstat(file.fileno()).st_size, digest)
        self._snapshot = CachedSnapshot(file, header, end=end)
        self._restart_expiry_timer()
        return self._snapshot

    def _clear_unused(self) -> None:
        if self._snapshot is not None and not self._snapshot.readers:
            self.clear()


def compute_digest(file: BufferedReader) -> bytes:
    """Return the BLAKE2b digest that a snapshot header carries for `file`."""
    return hashlib.file_digest(file, lambda: hashlib.blake2b(digest_size=DIGEST_BYTES)).digest()
