"""Checkpoints of `state.db` on another thread, so that a running node's event loop never waits for their syncs.

A checkpoint copies SQLite's write-ahead log (WAL) into the database file, which takes three syncs. Afterwards, SQLite
*restarts* the WAL: new commits overwrite the file from its beginning, so that the file stops growing. SQLite can do
that only if no transaction was open during the checkpoint. The store's own connection must therefore not write until
the checkpoint has finished, although it can still read. Pausing the writes also avoids a bug in SQLite up to 3.51.2, in
which a write during a checkpoint can be lost.
"""

import os
import sqlite3
import threading
from contextlib import ExitStack
from typing import Final

from kvstore.state.database.connection import CHECKPOINT_BYTES, WAL_BYTES
from kvstore.state.errors import StateFailed, translate_error
from kvstore.system import platform
from kvstore.system.sqlite import database_path, is_disk_full, restart_wal

# The layout of a WAL (https://sqlite.org/fileformat2.html#walformat): a header, followed by *frames* that each hold one
# page. The header has a *salt*, a value that changes whenever the WAL is restarted. Each frame holds a copy of the salt
# with which it was written. A frame is therefore in use if its salt equals the header's salt.
_HEADER_BYTES: Final = 32
_HEADER_SALT_OFFSET: Final = 16
_FRAME_HEADER_BYTES: Final = 24
_FRAME_SALT_OFFSET: Final = 8
_SALT_BYTES: Final = 8


class Checkpointer:
    """Checkpoints the database through a second connection, and disables the automatic checkpoints of `writer`.

    Attributes:
        is_blocked: Whether a reader or a full disk kept the last checkpoint from copying the whole WAL.

    Raises:
        StateUnusable: If the database cannot be opened or written.
    """

    def __init__(self, writer: sqlite3.Connection) -> None:
        self.is_blocked = False
        self._lock = threading.Lock()  # keeps `close` from interrupting `run`
        self._is_closed = False
        # The WAL's salt and length at the last checkpoint.
        self._last_salt = b""
        self._last_frames = 0
        try:
            self._path = database_path(writer)
            (self._page_bytes,) = writer.execute("PRAGMA page_size").fetchone()
            writer.execute("PRAGMA wal_autocheckpoint = 0")
            with ExitStack() as files:
                self._connection = sqlite3.connect(self._path, timeout=0, isolation_level=None, check_same_thread=False)
                files.callback(self._connection.close)
                platform.enable_full_fsync(self._connection)
                for setting in ("synchronous = NORMAL", "wal_autocheckpoint = 0", f"journal_size_limit = {WAL_BYTES}"):
                    self._connection.execute(f"PRAGMA {setting}")
                restart_wal(self._connection)
                self._wal_fd = os.open(f"{self._path}-wal", os.O_RDWR)
                files.callback(os.close, self._wal_fd)
                self._files = files.pop_all()
        except sqlite3.Error as error:
            raise translate_error(error) from error
        except OSError as error:
            raise self._wal_error(error) from error

    def is_due(self) -> bool:
        """Return whether the WAL has grown by `CHECKPOINT_BYTES` since the last checkpoint."""
        # SQLite does not report how much of the WAL is in use. So compute which frame (the WAL's entry for one page)
        # the WAL reaches once it has grown by `CHECKPOINT_BYTES`, and check whether that frame has been written. A
        # frame has been written if it has the same salt as the WAL's header.
        try:
            salt = self._read_salt(_HEADER_SALT_OFFSET)
            frames = CHECKPOINT_BYTES // self._page_bytes
            if salt == self._last_salt:  # the WAL has not been restarted
                frames += self._last_frames
            frame_offset = _HEADER_BYTES + (frames - 1) * (_FRAME_HEADER_BYTES + self._page_bytes)
            # An empty or all-zero salt means that nothing has been written to the WAL.
            return any(salt) and self._read_salt(frame_offset + _FRAME_SALT_OFFSET) == salt
        except OSError as error:
            raise self._wal_error(error) from error

    def run(self) -> None:
        """Make all commits durable, and copy as much of the WAL as readers and free space allow.

        Any thread may call this. It does nothing after `close`.

        Raises:
            StateUnusable: If a sync or a write fails.
        """
        with self._lock:
            if self._is_closed:
                return
            try:
                self._last_salt = self._read_salt(_HEADER_SALT_OFFSET)
                self.is_blocked = not self._copy_wal()
                if self.is_blocked:  # after an incomplete checkpoint, SQLite may not have synced the WAL
                    platform.fdatasync(self._wal_fd)
                else:
                    restart_wal(self._connection)
            except sqlite3.Error as error:
                raise translate_error(error) from error
            except OSError as error:
                raise self._wal_error(error) from error

    def close(self) -> None:
        """Close the connection, after waiting for a checkpoint that is running. Safe to call twice."""
        with self._lock:
            self._is_closed = True
            self._files.close()

    def _copy_wal(self) -> bool:
        """Run a checkpoint, and return whether it copied the whole WAL."""
        try:
            is_busy, frames, copied_frames = self._connection.execute("PRAGMA wal_checkpoint(PASSIVE)").fetchone()
        except sqlite3.Error as error:
            if is_disk_full(error):
                return False  # the commits are safe in the WAL, and a later write will report the full disk
            raise
        self._last_frames = max(frames, 0)
        return not is_busy and copied_frames == frames

    def _read_salt(self, offset: int) -> bytes:
        return os.pread(self._wal_fd, _SALT_BYTES, offset)

    def _wal_error(self, error: OSError) -> StateFailed:
        return StateFailed(f"cannot use the state database: {self._path}-wal: {error.strerror or error}")
