"""The writing connection to `state.db`."""

import os
import sqlite3

from kvstore import platform
from kvstore.state.errors import StateCorrupt, StateFailed, StateFormatError, translate_open_error

_CACHE_KIB = 16 * 1024
PAGE_BYTES = 16 << 10  # a 4 KiB page holds only one value of 2 kB, and each page costs system calls
_CHECKPOINT_BYTES = 4 << 20
_WAL_BYTES = 5 << 20
_NORMAL = 1  # what `PRAGMA synchronous` reads back for NORMAL
INCREMENTAL_VACUUM = 2  # the `PRAGMA auto_vacuum` mode that can release free pages in steps


def open_state(path: str | os.PathLike[str]) -> sqlite3.Connection:
    """Open the writing connection to `state.db`.

    It uses WAL mode with `synchronous=NORMAL`, which suffices because the Paxos log is the durable copy. Settings
    are read back, since SQLite silently ignores those it cannot apply.

    Returns:
        The configured connection.

    Raises:
        StateCorrupt: If the file is corrupt.
        StateFormatError: If SQLite ignored a setting.
        StateFailed: If the file cannot be opened for another reason.
    """
    try:
        connection = sqlite3.connect(path, isolation_level=None, cached_statements=256)
        try:
            platform.enable_full_fsync(connection)
            connection.execute(f"PRAGMA page_size = {PAGE_BYTES}")
            connection.execute(f"PRAGMA auto_vacuum = {INCREMENTAL_VACUUM}")  # both affect only a new file
            (journal_mode,) = connection.execute("PRAGMA journal_mode = WAL").fetchone()
            connection.execute("PRAGMA synchronous = NORMAL")
            (synchronous,) = connection.execute("PRAGMA synchronous").fetchone()
            (page_bytes,) = connection.execute("PRAGMA page_size").fetchone()
            connection.execute(f"PRAGMA wal_autocheckpoint = {_CHECKPOINT_BYTES // page_bytes}")
            connection.execute("PRAGMA secure_delete = FAST")  # some builds would write zeros to every freed page
            connection.execute(f"PRAGMA cache_size = -{_CACHE_KIB}")
            connection.execute(f"PRAGMA journal_size_limit = {_WAL_BYTES}")  # shrink a WAL that grew in a long read
            if (journal_mode, synchronous) != ("wal", _NORMAL):
                raise StateFormatError(
                    f"{os.fspath(path)}: journal_mode and synchronous read back as {(journal_mode, synchronous)}, "
                    f"expected {('wal', _NORMAL)}"
                )
            _allocate_wal(connection, f"{os.fspath(path)}-wal")
        except BaseException:
            connection.close()
            raise
    except (sqlite3.Error, UnicodeDecodeError) as error:
        cause = translate_open_error(error)
        if isinstance(cause, StateCorrupt):
            raise cause from error
        if getattr(error, "sqlite_errorcode", 0) == sqlite3.SQLITE_READONLY and _has_invalid_version_bytes(path):
            raise StateCorrupt(f"invalid version in the SQLite header: {error}") from error
        raise StateFailed(f"cannot use the state database {os.fspath(path)}: {error}") from error
    return connection


def _has_invalid_version_bytes(path: str | os.PathLike[str]) -> bool:
    """Check the write and read versions in bytes 18 and 19 of the SQLite header, which must be 1 or 2."""
    with open(path, "rb") as file:
        return not {*file.read(20)[18:]} <= {1, 2}


def _allocate_wal(connection: sqlite3.Connection, wal: str) -> None:
    """Preallocate the WAL, so that commits do not fail as soon as the disk is full. WAL recovery ignores the zeros."""
    connection.execute("SELECT count(*) FROM sqlite_master").fetchone()  # creates the WAL file
    try:
        with open(wal, "r+b") as file:
            platform.allocate(file.fileno(), _WAL_BYTES)
    except OSError:
        return  # disk full or fallocate unsupported: the WAL grows on demand instead
