"""SQLite specifics of the acceptor log (Paxos promises and votes): schema, durability settings and error translation.

Other programs may read the database while the node runs, as `sqlite-utils rows acceptor.db accepts` does. When the last
connection to a database closes, SQLite checkpoints and deletes the WAL. That cannot happen when such a reader closes,
because the node's connection holds a shared lock on the database for as long as the connection is open.

The shared lock is a POSIX lock, which a process loses when it closes any file descriptor of the file. The node must
therefore never open and close the database file other than through SQLite.
"""

import fcntl
import os
import sqlite3
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Final

from sqlite_utils import Database

from kvstore.acceptor_log.directory import translate_os_errors
from kvstore.acceptor_log.errors import DiskFull, PragmaRejected, UnknownFormat, UnreadableLog
from kvstore.acceptor_log.records import ACCEPT, PROMISE
from kvstore.paxos.types import NODE_ID_MAX
from kvstore.system import platform
from kvstore.system.sqlite import APPLICATION_ID, describe_additions, is_busy, is_disk_full

FORMAT_VERSION = 3
# Page size of a new log. Large appends take a third less CPU time than with 4 KiB pages. Small appends are unaffected.
PAGE_BYTES = 16384
# The WAL size that triggers a checkpoint. A smaller size would mean more checkpoints, each of which costs three syncs.
# A larger size would make each checkpoint delay appends for longer.
CHECKPOINT_BYTES = 4 << 20
# While another program keeps a read transaction open, SQLite cannot reuse the WAL, so the WAL keeps growing. Once the
# WAL has grown by this much, the node replaces the database with a copy, and leaves the old file to the other program.
BLOCKED_WAL_BYTES_MAX = 32 << 20
# `UnicodeDecodeError` is included because SQLite's error messages can quote corrupt bytes, which the sqlite3 module
# then fails to decode.
SQLITE_READ_ERRORS: Final = (sqlite3.Error, UnicodeDecodeError)

# SQLITE_ERROR counts as corruption because a flipped bit in the schema shows up as that code ("no such column").
_CORRUPTION_CODES: Final = (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB, sqlite3.SQLITE_ERROR)

_RESERVED_FREE_PAGES_MIN = 512  # this many free pages may always stay in the file, for later appends
_VACUUM_PAGES_MAX = 256  # the most free pages that one truncation of the log returns to the file system
_WAL_INITIAL_BYTES = 1280 << 10  # preallocated at startup; commits then grow the file to about CHECKPOINT_BYTES
_CHECKPOINT_LOCK_OFFSET = 121  # in the -shm file; see https://sqlite.org/walformat.html

# How long to wait at startup for another program to release its lock on the database. While the node was down, another
# program may have locked the database to recover or checkpoint the WAL.
_OPEN_TIMEOUT_S = 10.0
# How long to wait for another program's lock once the database is open. The wait is not 0, because even a program that
# only reads can hold the write lock for an instant.
_WRITE_TIMEOUT_MS = 100

# The following SQL defines the views `promises` and `accepts`. They are for people who inspect the database, and the
# server does not read them. `_BALLOT` is the column that shows a ballot in both views.
_BALLOT: Final = f"round || '.' || (acceptor_id & {NODE_ID_MAX}) AS ballot"
# The view `promises` has one row for each promise in the log. A promise applies to all slots, so the view has no `slot`
# column. Instead, `next_slot` shows where the log ended when the promise was made.
#
# Truncating the log deletes old promises, but saves the promised ballot in the `meta` table. The first SELECT of the
# union shows that ballot as one more row.
_PROMISES: Final = f"""
    SELECT next_slot, {_BALLOT}, kind, sequence FROM (
        SELECT json_extract(value, '$.first_slot') AS next_slot, json_extract(value, '$.promised[0]') AS round,
            json_extract(value, '$.promised[1]') AS acceptor_id, 'truncated promise' AS kind, NULL AS sequence
        FROM meta WHERE name = 'truncated_prefix' AND round > 0
        UNION ALL
        SELECT ifnull(
                next_slot, (SELECT json_extract(value, '$.first_slot') FROM meta WHERE name = 'truncated_prefix')
            ),
            round, acceptor_id, 'promise', sequence
        FROM (
            SELECT kind, round, acceptor_id, sequence, max(slot) OVER (ORDER BY sequence) + 1 AS next_slot FROM records
        )
        WHERE kind = {PROMISE}
    ) ORDER BY sequence"""  # noqa: S608 - constants
_ACCEPTS: Final = f"""
    SELECT slot, {_BALLOT}, CASE kind WHEN {ACCEPT} THEN 'accept' ELSE 'learn' END AS kind,
        CASE hex(substr(value, 2, 1)) WHEN '00' THEN 'no-op' WHEN '01' THEN 'commands' ELSE 'configuration' END
        AS value, length(value) AS size_bytes, sequence
    FROM records WHERE slot IS NOT NULL ORDER BY sequence"""  # noqa: S608 - constants


def connect(path: Path) -> sqlite3.Connection:
    """Open the writing connection in autocommit mode.

    Automatic checkpoints are disabled because SQLite hides their errors, including a failed fsync.

    Raises:
        PragmaRejected: If SQLite ignores a setting that is needed to make commits durable.
    """
    is_empty = not path.exists() or path.stat().st_size == 0
    connection = sqlite3.connect(path, timeout=_OPEN_TIMEOUT_S, isolation_level=None, check_same_thread=False)
    try:
        platform.enable_full_fsync(connection)
        connection.execute(f"PRAGMA page_size = {PAGE_BYTES}")
        if is_empty:  # On an existing file this pragma would cause a needless write.
            connection.execute("PRAGMA auto_vacuum = INCREMENTAL")
        connection.execute("PRAGMA wal_autocheckpoint = 0")
        connection.execute("PRAGMA journal_size_limit = -1")
        connection.execute("PRAGMA secure_delete = OFF")
        set_pragma(connection, "journal_mode", value="WAL", expected="wal")
        set_pragma(connection, "synchronous", value="FULL", expected="2")
        connection.execute("SELECT count(*) FROM sqlite_master").fetchone()  # takes the shared lock
        connection.execute(f"PRAGMA busy_timeout = {_WRITE_TIMEOUT_MS}")
    except BaseException:
        connection.close()
        raise
    return connection


def defer_syncs(connection: sqlite3.Connection) -> None:
    """Let commits return before they are durable, so that the caller must sync the WAL itself.

    SQLite still syncs during a checkpoint.
    """
    set_pragma(connection, "synchronous", value="NORMAL", expected="1")


class CheckpointLock:
    """Keeps other programs from checkpointing `database`, without blocking their reads.

    Suppose that another program opens the database just before `replace_database` replaces the file, and first reads it
    afterwards. Its connection then pairs the old file with the new WAL. A checkpoint on that connection would move the
    node's commits into the old file, where they would be lost.

    Create this lock after opening the node's connection, and close the lock after closing that connection.
    """

    def __init__(self, database: Path) -> None:
        self._fd = os.open(f"{database}-shm", os.O_RDWR)

    def take(self) -> None:
        """Take the lock, unless another program is running a checkpoint.

        Call this again after each of the node's own checkpoints. SQLite uses the same lock for a checkpoint, and
        releases the lock when the checkpoint has finished.
        """
        with suppress(BlockingIOError, PermissionError):
            fcntl.lockf(self._fd, fcntl.LOCK_EX | fcntl.LOCK_NB, 1, _CHECKPOINT_LOCK_OFFSET)

    def close(self) -> None:
        """Release all of this process's locks on the -shm file, including SQLite's."""
        os.close(self._fd)


def clear_scratch_file(database: Path) -> Path:
    """Return the path at which to build a replacement for `database`, after deleting any earlier attempt."""
    new = database.with_name(f"{database.name}.new")
    for leftover in database.parent.glob(f"{new.name}*"):
        leftover.unlink()
    return new


def set_pragma(connection: sqlite3.Connection, setting: str, *, value: str, expected: str) -> None:
    """Set a pragma and read it back. Raise `PragmaRejected` if SQLite silently ignored it."""
    connection.execute(f"PRAGMA {setting} = {value}")
    found = str(connection.execute(f"PRAGMA {setting}").fetchone()[0])
    if found != expected:
        raise PragmaRejected(setting, expected=f"{value} ({expected})", found=found)


def is_new(connection: sqlite3.Connection) -> bool:
    """Return whether the database is empty. Raise `UnknownFormat` if it has an unsupported version."""
    version = _version(connection)
    (definitions,) = connection.execute("SELECT count(*) FROM sqlite_master").fetchone()
    expected_version = FORMAT_VERSION if definitions else 0
    if version != expected_version:
        raise UnknownFormat("the acceptor log", found=version, supported=FORMAT_VERSION)
    return version == 0


def preallocate_wal(connection: sqlite3.Connection, wal: Path) -> None:
    """Grow the WAL to its initial size, and checkpoint it so that later commits overwrite it from the start.

    Syncing an overwritten block is cheaper than syncing a new block, which also needs a commit of the file system's
    journal.

    This is best effort: a full disk or another program's lock must not prevent startup.

    Raises:
        sqlite3.OperationalError: If writing fails for another reason.
    """
    try:
        if not wal.exists() or wal.stat().st_size < _WAL_INITIAL_BYTES:
            connection.execute("INSERT INTO ballast (bytes) VALUES (zeroblob(?))", (_WAL_INITIAL_BYTES,))
            connection.execute("DELETE FROM ballast")
        connection.execute("PRAGMA wal_checkpoint(PASSIVE)").fetchall()
    except sqlite3.OperationalError as error:
        if not (is_disk_full(error) or is_busy(error)):
            raise


def count_pages_to_release(connection: sqlite3.Connection) -> int:
    """Return how many free pages to give back to the file system now.

    Nothing is given back until more than half of the file is free, because later appends will reuse the free pages.
    """
    (free_pages,) = connection.execute("PRAGMA freelist_count").fetchone()
    (total_pages,) = connection.execute("PRAGMA page_count").fetchone()
    excess: int = free_pages - max(total_pages - free_pages, _RESERVED_FREE_PAGES_MIN)
    return max(0, min(excess, _VACUUM_PAGES_MAX))


def _version(connection: sqlite3.Connection) -> int:
    return int(connection.execute("PRAGMA user_version").fetchone()[0])


def create(connection: sqlite3.Connection) -> None:
    """Create the tables and views inside the caller's transaction."""
    connection.execute(f"PRAGMA application_id = {APPLICATION_ID}")
    connection.execute(f"PRAGMA user_version = {FORMAT_VERSION}")
    database = Database(connection, execute_plugins=False)
    # Slots are indexed only in memory: see kvstore.acceptor_log.index.
    database.create_table(
        "records",
        {
            "sequence": int,
            "kind": int,
            "slot": int,
            "round": int,
            "acceptor_id": int,
            "value": bytes,
            "checksum": int,
            "chain_hash": bytes,
        },
        pk="sequence",
        not_null={"kind", "round", "acceptor_id", "checksum", "chain_hash"},
    )
    database.create_table("meta", {"name": str, "value": str, "checksum": int}, pk="name")
    database.create_table("ballast", {"bytes": bytes})  # scratch table for preallocate_wal
    database.create_view("promises", _PROMISES)
    database.create_view("accepts", _ACCEPTS)


def find_additions(connection: sqlite3.Connection) -> str | None:
    """Describe the schema objects that other programs have added, and how to remove them. Return None if none.

    Most additions are harmless, so they are not an error in themselves. The description is used only to explain why
    something else has failed.
    """
    with suppress(*SQLITE_READ_ERRORS), closing(sqlite3.connect(":memory:", isolation_level=None)) as own:
        create(own)
        return describe_additions(connection, own, file_name="acceptor.db")
    return None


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


def close_if_unread(connection: sqlite3.Connection) -> bool:
    """Close the connection to a replaced database, unless the old file still has a reader. Return True if closed.

    While the old file has a reader, `connection` must stay open, or the reader could delete the new database's WAL.
    When a reader closes, SQLite takes two steps:

    1. It checks that the reader's file has not moved.
    2. It tries to lock that file exclusively. If it gets the lock, it deletes the WAL by name.

    If the database is replaced between the two steps, step 1 has passed, but the name now refers to the new WAL.
    `connection` holds a shared lock on the old file, and only that lock keeps step 2 from deleting the new WAL.
    """
    try:
        connection.executescript("PRAGMA busy_timeout = 0; PRAGMA locking_mode = EXCLUSIVE; BEGIN IMMEDIATE")
    except sqlite3.Error as error:
        if is_busy(error):
            return False
    connection.close()
    return True
