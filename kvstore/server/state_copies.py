"""Copies of the state for those who ask over a wire: made in a thread, one at a time, and read in chunks."""

import asyncio
import os
import sqlite3
from collections.abc import AsyncIterator
from io import BufferedReader
from pathlib import Path
from typing import Final

from kvstore.server.scrub import verify_state
from kvstore.storage.errors import StateUncopied
from kvstore.storage.state_copy import copy_state
from kvstore.transport.throttle import Throttle

__all__ = ["OpenCopy", "StateCopies"]

_CHUNK_BYTES: Final = 256 << 10


class OpenCopy:
    """A ``StateCopy``."""

    def __init__(self, file: BufferedReader) -> None:
        self._file = file
        self.size_bytes = os.fstat(file.fileno()).st_size

    async def __aiter__(self) -> AsyncIterator[bytes]:
        throttle = Throttle()
        self._file.seek(0)
        while chunk := self._file.read(_CHUNK_BYTES):  # written a moment ago: in the page cache
            yield chunk
            await throttle.passed(len(chunk))


class StateCopies:
    def __init__(self, state: Path) -> None:
        self._state = state
        self._making = asyncio.Lock()

    async def make(self) -> BufferedReader:
        """Copy the committed state and verify the copy, so that corruption never spreads to a peer or a backup.

        Returns:
            The copy, open and already unlinked. The caller closes it.

        Raises:
            StateDamaged: If the state is corrupt.
            StorageError: If the copy cannot be written.
        """
        copy = self._state.with_name(f"{self._state.name}.copy")
        async with self._making:
            try:
                copy.unlink(missing_ok=True)  # left by a crash
                await self._copy_to(copy)
                await verify_state(copy)
                return copy.open("rb")
            except OSError as error:
                raise StateUncopied(self._state, why=error.strerror or str(error)) from error
            finally:
                copy.unlink(missing_ok=True)

    async def _copy_to(self, copy: Path) -> None:
        copying = asyncio.get_running_loop().run_in_executor(None, copy_state, self._state, copy)
        try:
            await asyncio.shield(copying)
        except asyncio.CancelledError:
            await asyncio.gather(copying, return_exceptions=True)  # the thread still writes to the file
            raise
        except StateUncopied as error:
            # An OperationalError is about the environment. Corruption can also surface as a constraint violation.
            cause = error.__cause__
            if isinstance(cause, sqlite3.DatabaseError) and not isinstance(cause, sqlite3.OperationalError):
                await verify_state(self._state)
            raise
