"""The acceptor database: its tables, their versions, and the settings without which a commit is not durable.

One connection owns the file, and holds SQLite's exclusive lock on it: SQLite 3.7.0 to 3.51.2 can corrupt a WAL database
that two connections write and checkpoint. So nobody can look into a running node's log; a stopped one's is an ordinary
database (``sqlite-utils rows acceptor.db records``).

**A WAL that keeps its size** is the fastest to commit to: overwriting allocated blocks changes nothing in the file
system's own journal. So the WAL is grown once, at open, beyond what a checkpoint lets it become, and never cut.

What SQLite and the file system say of the acceptor log, in our words: no foreign exception leaves this room.
"""

import sqlite3
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from sqlite_utils import Database

from kvstore.storage.directory import translate_os_errors
from kvstore.storage.errors import DiskFull, PragmaRejected, UnknownFormat, UnreadableLog

__all__ = [
    "CHECKPOINT_FRAMES",
    "FORMAT_VERSION",
    "FREE_PAGES_MAX",
    "PAGE_BYTES",
    "SQLITE_READ_ERRORS",
    "allocate_wal",
    "connect",
    "format_sqlite_error",
    "is_disk_full",
    "is_new",
    "migrate",
    "release_free_pages",
    "translate_errors",
]

PAGE_BYTES = 4096
CHECKPOINT_FRAMES = 256
"""When the WAL is moved into the database. Measured with 30 kB records: 256 costs as much in the mean as 1,000, and its
worst append is 1.8 ms instead of 5.8."""

FREE_PAGES_MAX = 2048
"""More free pages than that are given back to the file system, some with each cut."""

_VACUUM_PAGES = 1024
_BUSY_TIMEOUT_S = 1.0


def connect(path: Path) -> sqlite3.Connection:
    """The one owner connection: statements commit by themselves outside of an explicit BEGIN. Raises SettingRefused.

    Checkpoints are asked for, never automatic: SQLite hides the errors of an automatic one, a failed sync among them.
    """
    is_empty = not path.exists() or path.stat().st_size == 0
    connection = sqlite3.connect(path, timeout=_BUSY_TIMEOUT_S, isolation_level=None)
    try:
        connection.execute("PRAGMA locking_mode = EXCLUSIVE")
        connection.execute(f"PRAGMA page_size = {PAGE_BYTES}")
        if is_empty:  # it counts for a new file only, and would write to any other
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
    """Sets, reads back, and raises SettingRefused where the two differ: SQLite itself keeps silent."""
    connection.execute(f"PRAGMA {setting} = {value}")
    found = str(connection.execute(f"PRAGMA {setting}").fetchone()[0])
    if found != expected:
        raise PragmaRejected(setting, expected=f"{value} ({expected})", found=found)


def is_new(connection: sqlite3.Connection) -> bool:
    """Whether nothing was ever stored. Raises UnknownFormat where it was, in a version that is not known here."""
    version = _version(connection)
    empty = connection.execute("SELECT count(*) FROM sqlite_master").fetchone()[0] == 0
    if version > FORMAT_VERSION or (version == 0 and not empty):
        raise UnknownFormat("the acceptor log", found=version, supported=FORMAT_VERSION)
    return version == 0


def migrate(connection: sqlite3.Connection) -> None:
    """Brings the tables to this program's version, inside the caller's transaction."""
    assert connection.in_transaction, "half a migration must not stay"
    database = Database(connection, execute_plugins=False)
    for migration in _MIGRATIONS[_version(connection) :]:
        migration(database)
    connection.execute(f"PRAGMA user_version = {FORMAT_VERSION}")


def allocate_wal(connection: sqlite3.Connection, wal: Path) -> None:
    """Grows the WAL to its working size, unless it has kept it, and begins it anew.

    Best effort: a full disk must not keep a node down.
    """
    working_bytes = (CHECKPOINT_FRAMES + CHECKPOINT_FRAMES // 4) * (PAGE_BYTES + 24)
    try:
        if not wal.exists() or wal.stat().st_size < working_bytes:
            connection.execute("INSERT INTO ballast (bytes) VALUES (zeroblob(?))", (working_bytes,))
            connection.execute("DELETE FROM ballast")
        connection.execute("PRAGMA wal_checkpoint(RESTART)").fetchall()
    except sqlite3.OperationalError as error:
        if error.sqlite_errorcode != sqlite3.SQLITE_FULL:
            raise


def release_free_pages(connection: sqlite3.Connection) -> None:
    """Returns some of the free pages to the file system, where there are more than the log soon needs again."""
    (free,) = connection.execute("PRAGMA freelist_count").fetchone()
    if free > FREE_PAGES_MAX:
        connection.execute(f"PRAGMA incremental_vacuum({min(free - FREE_PAGES_MAX, _VACUUM_PAGES)})").fetchall()


def _version(connection: sqlite3.Connection) -> int:
    return int(connection.execute("PRAGMA user_version").fetchone()[0])


def _create(database: Database) -> None:
    # No index on slot: see kvstore.storage.index.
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
    database.create_table("ballast", {"bytes": bytes})


_MIGRATIONS: tuple[Callable[[Database], None], ...] = (_create,)
FORMAT_VERSION = len(_MIGRATIONS)


SQLITE_READ_ERRORS: Final = (sqlite3.Error, UnicodeDecodeError)
"""What reading a damaged database raises: SQLite quotes what it finds, and Python's module cannot decode all of it."""

_CORRUPTION_CODES: Final = (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB, sqlite3.SQLITE_ERROR)
"""SQLITE_ERROR: a flipped bit in the schema makes a column unknown."""


@contextmanager
def translate_errors(path: Path) -> Iterator[None]:
    """Raises DiskFull, UnreadableLog or DirectoryUnusable in their place."""
    try:
        with translate_os_errors(path):
            yield
    except SQLITE_READ_ERRORS as error:
        if is_disk_full(error):
            raise DiskFull(path, reason=str(error)) from error
        code = getattr(error, "sqlite_errorcode", sqlite3.SQLITE_CORRUPT) & 0xFF
        raise UnreadableLog(path, reason=format_sqlite_error(error), is_corruption=code in _CORRUPTION_CODES) from error


def format_sqlite_error(error: sqlite3.Error | UnicodeDecodeError) -> str:
    """What SQLite said, without the line breaks of what it quotes."""
    message = error.object.decode(errors="replace") if isinstance(error, UnicodeDecodeError) else str(error)
    return " ".join(message.split())


def is_disk_full(error: Exception) -> bool:
    return getattr(error, "sqlite_errorcode", None) == sqlite3.SQLITE_FULL
