"""SQLite specifics of the acceptor log (Paxos promises and votes): schema, durability settings and error translation.

A single connection holds an exclusive lock on the file, because SQLite 3.7.0 to 3.51.2 can corrupt a WAL database that
two connections write and checkpoint. Other programs, such as `sqlite-utils rows acceptor.db records`, can therefore
open the database only while the node is stopped.
"""

import sqlite3
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from sqlite_utils import Database

from kvstore import platform
from kvstore.storage.directory import translate_os_errors
from kvstore.storage.errors import DiskFull, PragmaRejected, UnknownFormat, UnreadableLog

# Version 2 has the same tables as version 1. The number was raised so that older releases, which would ignore
# membership changes, refuse to open the log.
FORMAT_VERSION = 2
# Page size of a new log. Compared with 4 KiB pages, large appends take a third less CPU time, and small ones the same.
PAGE_BYTES = 16384
# WAL size that triggers a checkpoint. Each checkpoint costs three syncs, but a larger one delays appends for longer.
CHECKPOINT_BYTES = 4 << 20
# SQLite's error messages can quote corrupt bytes, which the sqlite3 module then fails to decode.
SQLITE_READ_ERRORS: Final = (sqlite3.Error, UnicodeDecodeError)

# A flipped bit in the schema shows up as SQLITE_ERROR ("no such column").
_CORRUPTION_CODES: Final = (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB, sqlite3.SQLITE_ERROR)
_RESERVED_FREE_PAGES_MIN = 512
_VACUUM_PAGES_MAX = 256  # the most free pages that one truncation of the log returns to the file system
_WAL_INITIAL_BYTES = 1280 << 10  # preallocated at startup; commits then grow the file to about CHECKPOINT_BYTES
_BUSY_TIMEOUT_S = 1.0


def connect(path: Path) -> sqlite3.Connection:
    """Open the exclusive connection in autocommit mode.

    Automatic checkpoints are disabled because SQLite hides their errors, including a failed fsync.

    Returns:
        The configured connection.

    Raises:
        PragmaRejected: If its commits would not be durable.
    """
    is_empty = not path.exists() or path.stat().st_size == 0
    connection = sqlite3.connect(path, timeout=_BUSY_TIMEOUT_S, isolation_level=None)
    try:
        connection.execute("PRAGMA locking_mode = EXCLUSIVE")
        platform.enable_full_fsync(connection)
        connection.execute(f"PRAGMA page_size = {PAGE_BYTES}")
        if is_empty:  # On an existing file this pragma would cause a needless write.
            connection.execute("PRAGMA auto_vacuum = INCREMENTAL")
        connection.execute("PRAGMA wal_autocheckpoint = 0")
        connection.execute("PRAGMA journal_size_limit = -1")
        connection.execute("PRAGMA secure_delete = OFF")
        set_pragma(connection, "journal_mode", value="WAL", expected="wal")
        set_pragma(connection, "synchronous", value="FULL", expected="2")
    except BaseException:
        connection.close()
        raise
    return connection


def set_pragma(connection: sqlite3.Connection, setting: str, *, value: str, expected: str) -> None:
    """Set a pragma and read it back. Raise `PragmaRejected` if SQLite silently ignored it."""
    connection.execute(f"PRAGMA {setting} = {value}")
    found = str(connection.execute(f"PRAGMA {setting}").fetchone()[0])
    if found != expected:
        raise PragmaRejected(setting, expected=f"{value} ({expected})", found=found)


def is_new(connection: sqlite3.Connection) -> bool:
    """Return whether the database is empty. Raise `UnknownFormat` if it has an unsupported version."""
    version = _version(connection)
    empty = connection.execute("SELECT count(*) FROM sqlite_master").fetchone()[0] == 0
    if version > FORMAT_VERSION or (version == 0 and not empty):
        raise UnknownFormat("the acceptor log", found=version, supported=FORMAT_VERSION)
    return version == 0


def migrate(connection: sqlite3.Connection) -> None:
    """Bring the schema to `FORMAT_VERSION` inside the caller's transaction."""
    assert connection.in_transaction, "a migration must be atomic"
    database = Database(connection, execute_plugins=False)
    if _version(connection) == 0:
        _create(database)
    connection.execute(f"PRAGMA user_version = {FORMAT_VERSION}")


def preallocate_wal(connection: sqlite3.Connection, wal: Path) -> None:
    """Preallocate and restart the WAL, because overwriting allocated blocks avoids file system journal commits.

    This is best effort: a full disk must not prevent startup.

    Raises:
        sqlite3.OperationalError: If writing fails for another reason.
    """
    try:
        if not wal.exists() or wal.stat().st_size < _WAL_INITIAL_BYTES:
            connection.execute("INSERT INTO ballast (bytes) VALUES (zeroblob(?))", (_WAL_INITIAL_BYTES,))
            connection.execute("DELETE FROM ballast")
        connection.execute("PRAGMA wal_checkpoint(RESTART)").fetchall()
    except sqlite3.OperationalError as error:
        if error.sqlite_errorcode != sqlite3.SQLITE_FULL:
            raise


def count_pages_to_release(connection: sqlite3.Connection) -> int:
    """Return how many free pages to release now. Up to half of the file stays free, since appends will reuse it."""
    (free,) = connection.execute("PRAGMA freelist_count").fetchone()
    (total,) = connection.execute("PRAGMA page_count").fetchone()
    excess: int = free - max(total - free, _RESERVED_FREE_PAGES_MIN)
    return max(0, min(excess, _VACUUM_PAGES_MAX))


def _version(connection: sqlite3.Connection) -> int:
    return int(connection.execute("PRAGMA user_version").fetchone()[0])


def _create(database: Database) -> None:
    # `sequence` is the append order, `round` and `node` form the ballot, and `chain` hashes all records up to this one.
    # Slots are indexed only in memory: see kvstore.storage.index.
    database.create_table(
        "records",
        {
            "sequence": int,
            "kind": int,
            "slot": int,
            "round": int,
            "node": int,
            "value": bytes,
            "checksum": int,
            "chain": bytes,
        },
        pk="sequence",
        not_null={"kind", "round", "node", "checksum", "chain"},
    )
    database.create_table("meta", {"name": str, "value": str, "checksum": int}, pk="name")
    database.create_table("ballast", {"bytes": bytes})  # scratch table for preallocate_wal


@contextmanager
def translate_errors(path: Path) -> Iterator[None]:
    """Convert SQLite and OS errors into `DiskFull`, `UnreadableLog` or `DirectoryUnusable`."""
    try:
        with translate_os_errors(path):
            yield
    except SQLITE_READ_ERRORS as error:
        if is_disk_full(error):
            raise DiskFull(path, reason=str(error)) from error
        # The low byte of an extended result code is the primary code.
        code = getattr(error, "sqlite_errorcode", sqlite3.SQLITE_CORRUPT) & 0xFF
        raise UnreadableLog(path, reason=format_sqlite_error(error), is_corruption=code in _CORRUPTION_CODES) from error


def format_sqlite_error(error: sqlite3.Error | UnicodeDecodeError) -> str:
    """Return SQLite's error message on a single line."""
    message = error.object.decode(errors="replace") if isinstance(error, UnicodeDecodeError) else str(error)
    return " ".join(message.split())


def is_disk_full(error: Exception) -> bool:
    """Return whether `error` is SQLITE_FULL."""
    return getattr(error, "sqlite_errorcode", None) == sqlite3.SQLITE_FULL
