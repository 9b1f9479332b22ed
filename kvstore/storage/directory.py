"""The data directory: who may look into it, who holds it, and where things lie in it.

::

    DIR/lock         held (flock) as long as the node runs; holds its pid
    DIR/acceptor.db  what this node promised and accepted
    DIR/high-water   what is durable in acceptor.db
    DIR/state.db     the state machine's, which this room never opens

The kernel drops the lock when the process ends, however it ends; the file stays.

Reading a state beside its owner, which may put another file in its place: never both at one moment.

SQLite opens a database when it is told to, and what lies beside it (``-wal``, ``-shm``) by name, with the first read.
Were the state exchanged in between, the old database would be read with the new one's WAL. Worse, two connections of
one process would hold the new ``-shm`` for two different databases; POSIX locks do not keep a process from itself, one
cuts the file off while the other has it in memory, and the process dies of SIGBUS. Tried: within seconds.

Once a connection has read, it has all its files, and the exchange does not touch it any more.
"""

import fcntl
import os
import sqlite3
import stat
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from kvstore.storage.errors import DirectoryLocked, DirectoryUnusable, UnsafeDirectory

__all__ = ["DataDirectory", "open_state_read_only", "state_swap_lock", "sync_directory", "translate_os_errors"]


@contextmanager
def translate_os_errors(path: Path) -> Iterator[None]:
    """Raises DirectoryUnusable for any OSError."""
    try:
        yield
    except OSError as error:
        raise DirectoryUnusable(path, reason=error.strerror or str(error)) from error


class DataDirectory:
    """Making one checks the directory, and creates it where it is missing. Raises Unsafe- or DirectoryUnusable."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.database = path / "acceptor.db"
        self.database_wal = path / "acceptor.db-wal"
        self.high_water = path / "high-water"
        self.state = path / "state.db"
        self._lock_file = path / "lock"
        self._lock_fd: int | None = None
        with translate_os_errors(path):
            if not path.exists():
                path.parent.mkdir(parents=True, exist_ok=True)
                path.mkdir(mode=0o700)
                sync_directory(path.parent)
            status = path.stat()
        if not stat.S_ISDIR(status.st_mode):
            raise DirectoryUnusable(path, reason="it is not a directory")
        mode = stat.S_IMODE(status.st_mode)
        if mode & 0o077:
            raise UnsafeDirectory(path, mode=mode)

    def lock(self) -> None:
        """Raises DirectoryLocked where another process, or another log of this one, holds it."""
        assert self._lock_fd is None, "locked already"
        with translate_os_errors(self._lock_file):
            fd = os.open(self._lock_file, os.O_RDWR | os.O_CREAT, 0o600)
        try:
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
            os.ftruncate(fd, 0)
            os.pwrite(fd, b"%d\n" % os.getpid(), 0)
        except BlockingIOError:
            pid = os.pread(fd, 32, 0).strip()
            os.close(fd)
            raise DirectoryLocked(self.path, pid=int(pid) if pid.isdigit() else None) from None
        except OSError as error:
            os.close(fd)
            raise DirectoryUnusable(self._lock_file, reason=error.strerror or str(error)) from error
        self._lock_fd = fd

    def unlock(self) -> None:
        if self._lock_fd is not None:
            os.close(self._lock_fd)
            self._lock_fd = None

    def bytes_on_disk(self) -> int:
        """Of the log's own files."""
        files = (self.database, self.database_wal, self.high_water)
        return sum(file.stat().st_size for file in files if file.exists())


def sync_directory(path: Path) -> None:
    """Makes the names in ``path`` durable."""
    fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(fd)
    finally:
        os.close(fd)


_STATE_SWAP_LOCK = threading.Lock()


def open_state_read_only(state: Path) -> sqlite3.Connection:
    """A connection that reads only, and has read. Raises sqlite3.Error."""
    with _STATE_SWAP_LOCK:
        connection = sqlite3.connect(f"{state.absolute().as_uri()}?mode=ro", uri=True, isolation_level=None)
        try:
            connection.execute("SELECT count(*) FROM sqlite_master").fetchone()
        except BaseException:
            connection.close()
            raise
        return connection


@contextmanager
def state_swap_lock() -> Iterator[None]:
    """From before the old state is closed until the new one is open and was read: nobody else opens one meanwhile."""
    with _STATE_SWAP_LOCK:
        yield
