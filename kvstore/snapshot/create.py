"""A copy of a state that somebody writes to: one whole, compact SQLite file that holds exactly one commit.

``VACUUM INTO`` on a connection of its own, which only reads: its read transaction sees one commit, the owner goes on
writing, and nothing here ever checkpoints (SQLite 3.7.0 to 3.51.2 can corrupt a WAL database that two connections
write and checkpoint). It is one long step of SQLite's, which gives up the interpreter lock: in a thread it hardly holds
up the loop. While it runs the state's WAL cannot begin anew, so it grows by what is written meanwhile.

Copies of the state for those who ask over a wire: made in a thread, one at a time, and read in chunks.
"""

import asyncio
import os
import sqlite3
from collections.abc import AsyncIterator
from io import BufferedReader
from pathlib import Path
from typing import Final

from kvstore.server.integrity import verify_state
from kvstore.storage.directory import open_state_read_only
from kvstore.storage.errors import DiskFull, SnapshotCopyFailed
from kvstore.transport.snapshots import Throttle

__all__ = ["BackupStream", "Snapshotter", "copy_state"]


def copy_state(state: Path, copy: Path) -> None:
    """Makes the file ``copy``. Blocks. Raises DiskFull, StateUncopied; then there may be half of one."""
    try:
        os.close(os.open(copy, os.O_CREAT | os.O_EXCL, 0o600))
        connection = open_state_read_only(state)
        try:
            connection.execute("PRAGMA synchronous = OFF")  # of the copy too: nobody needs it after a loss of power
            connection.execute("VACUUM INTO ?", (str(copy),))
        finally:
            connection.close()
    except sqlite3.Error as error:
        if getattr(error, "sqlite_errorcode", None) == sqlite3.SQLITE_FULL:
            raise DiskFull(copy, reason=str(error)) from error
        raise SnapshotCopyFailed(state, reason=str(error)) from error
    except OSError as error:
        raise SnapshotCopyFailed(state, reason=error.strerror or str(error)) from error


_CHUNK_BYTES: Final = 256 << 10


class BackupStream:
    """A ``StateCopy``."""

    def __init__(self, file: BufferedReader) -> None:
        self._file = file
        self.size_bytes = os.fstat(file.fileno()).st_size

    async def __aiter__(self) -> AsyncIterator[bytes]:
        throttle = Throttle()
        self._file.seek(0)
        while chunk := self._file.read(_CHUNK_BYTES):  # written a moment ago: in the page cache
            yield chunk
            await throttle.consume(len(chunk))


class Snapshotter:
    def __init__(self, state: Path) -> None:
        self._state = state
        self._lock = asyncio.Lock()

    async def create(self) -> BufferedReader:
        """Copy the committed state and verify the copy, so that corruption never spreads to a peer or a backup.

        Returns:
            The copy, open and already unlinked. The caller closes it.

        Raises:
            StateDamaged: If the state is corrupt.
            StorageError: If the copy cannot be written.
        """
        copy = self._state.with_name(f"{self._state.name}.copy")
        async with self._lock:
            try:
                copy.unlink(missing_ok=True)  # left by a crash
                await self._copy_to(copy)
                await verify_state(copy)
                return copy.open("rb")
            except OSError as error:
                raise SnapshotCopyFailed(self._state, reason=error.strerror or str(error)) from error
            finally:
                copy.unlink(missing_ok=True)

    async def _copy_to(self, copy: Path) -> None:
        job = asyncio.get_running_loop().run_in_executor(None, copy_state, self._state, copy)
        try:
            await asyncio.shield(job)
        except asyncio.CancelledError:
            await asyncio.gather(job, return_exceptions=True)  # the thread still writes to the file
            raise
        except SnapshotCopyFailed as error:
            # An OperationalError is about the environment. Corruption can also surface as a constraint violation.
            cause = error.__cause__
            if isinstance(cause, sqlite3.DatabaseError) and not isinstance(cause, sqlite3.OperationalError):
                await verify_state(self._state)
            raise
