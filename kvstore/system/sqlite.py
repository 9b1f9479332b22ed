"""SQLite constants and helpers that the acceptor log and the state database share."""

import os
import sqlite3
from contextlib import closing, suppress
from pathlib import Path
from typing import Final

APPLICATION_ID: Final = int.from_bytes(b"kvst", "big")
"""Marks kvstore's databases in their SQLite header."""

SNAPSHOT_MAGIC: Final = b"kvstore snapshot"
"""The first bytes of a snapshot or a backup. They distinguish such a file from an SQLite database."""


def describe_unsuitable_sqlite() -> str | None:
    """Return an error message if this Python's SQLite lacks an optional part that kvstore needs, and otherwise None.

    This is checked when a node starts. Without the check, a node whose SQLite lacks `serialize` would serve normally,
    and would fail only when it first has to make a backup or send its data to a new node. The invariant *Last copy* in
    docs/internals/protocol.md requires that such a problem is found before an emergency.
    """
    try:
        with closing(sqlite3.connect(":memory:")) as connection:
            connection.execute("SELECT * FROM json_each('[]')")
    except sqlite3.OperationalError:
        missing = "the JSON functions"
    else:
        if hasattr(sqlite3.Connection, "serialize"):
            return None
        missing = "serialize(), which backups and new nodes need"
    return (
        f"this Python's SQLite ({sqlite3.sqlite_version}) lacks {missing}; install kvstore with a Python that was "
        "built with SQLite 3.36 or later and its JSON functions, such as one from `uv python install` or conda-forge"
    )


def is_database(path: Path) -> bool:
    """Return whether `path` is a readable, regular file with an SQLite header. A backup has a different header."""
    with suppress(OSError):
        if path.is_file():
            with path.open("rb") as file:
                return file.read(16) == b"SQLite format 3\0"
    return False


def describe_additions(connection: sqlite3.Connection, own: sqlite3.Connection, *, file_name: str) -> str | None:
    """Return a message that lists the tables, columns, indexes and triggers that another program has added.

    The message includes the SQL that removes them. Return None if nothing was added.

    Also return None if any part of the original schema is missing. The missing part could be a table whose name has
    been corrupted. That table would look like an addition, and the suggested SQL would drop it and destroy its rows.

    Args:
        own: A new database with the original schema.
    """
    # A virtual table must be dropped before the ordinary tables that hold its data. Ordering by `rootpage` puts the
    # virtual tables first, because they have no root page.
    query = "SELECT type, name FROM sqlite_master ORDER BY rootpage, rowid"
    objects, own_objects = (database.execute(query).fetchall() for database in (connection, own))
    if not set(own_objects) <= set(objects):
        return None

    column_drops = []
    query = 'SELECT name, type, "notnull" FROM pragma_table_xinfo(?)'
    for table in (name for kind, name in own_objects if kind == "table"):
        columns, own_columns = (database.execute(query, (table,)).fetchall() for database in (connection, own))
        if columns[: len(own_columns)] != own_columns:
            return None
        for name, *_ in columns[len(own_columns) :]:
            column_drops.append(f"ALTER TABLE {table} DROP COLUMN {_quote(name)};")

    statements = []
    for kind, name in objects:
        is_foreign = (kind, name) not in own_objects and not str(name).startswith("sqlite_")
        # An added view is harmless by itself, but can keep a column from being dropped. So drop views only if a column
        # must be dropped too.
        if is_foreign and (kind != "view" or column_drops):
            statements.append(f"DROP {str(kind).upper()} IF EXISTS {_quote(name)};")
    statements += column_drops
    if not statements:
        return None
    return (
        f"another program has added to the schema of {file_name}; stop the node, and undo that by running this in "
        f"`sqlite3 {file_name}`: {' '.join(statements)}"
    )


def _quote(name: object) -> str:
    return '"' + str(name).replace('"', '""') + '"'


def avoid_temporary_files(connection: sqlite3.Connection) -> None:
    """Make SQLite keep the intermediate results of queries, such as rows that it sorts, in memory.

    By default, SQLite moves large results to a file in the temporary directory. In a container, that directory may be
    read-only or full. A query would then fail on all nodes alike, and their intact databases would seem to be damaged.
    """
    connection.execute("PRAGMA temp_store = MEMORY")


def restart_wal(connection: sqlite3.Connection) -> None:
    """Commit a write that changes nothing, so that the next real commit need not wait for the disk.

    After a complete checkpoint, SQLite's next commit *restarts* the write-ahead log (WAL): it begins again at the start
    of the file, and syncs a new header. That sync happens even with `synchronous=NORMAL`. Calling this function right
    after a checkpoint makes the caller wait for the sync, instead of whoever commits next.

    If another connection is still reading the WAL, SQLite cannot restart it, and nothing is synced. The following
    commits do not sync either, because SQLite does not restart the WAL again before the next checkpoint.

    If the write fails because the disk is full or another program holds the write lock, the error is ignored. In that
    case, the next real commit performs the sync.

    Raises:
        sqlite3.Error: If writing fails for another reason.
    """
    (version,) = connection.execute("PRAGMA user_version").fetchone()
    try:
        connection.execute(f"PRAGMA user_version = {version}")
    except sqlite3.OperationalError as error:
        if not (is_disk_full(error) or is_busy(error)):
            raise


def is_disk_full(error: Exception) -> bool:
    """Return whether the database, its WAL or the WAL's index could not grow."""
    return getattr(error, "sqlite_errorcode", None) in (sqlite3.SQLITE_FULL, sqlite3.SQLITE_IOERR_SHMSIZE)


def is_busy(error: Exception) -> bool:
    """Return whether another connection held a lock for longer than the timeout."""
    return getattr(error, "sqlite_errorcode", 0) & 0xFF == sqlite3.SQLITE_BUSY


def find_page_error(connection: sqlite3.Connection, *, with_indexes: bool = False) -> str | None:
    """Run SQLite's check of the file's structure. This blocks until the whole file is checked.

    Args:
        with_indexes: Also compare indexes with their tables, which takes longer.

    Returns:
        The first error as one line, or None if there is none.

    Raises:
        sqlite3.Error: If the file is unreadable.
    """
    # The second check, of `sqlite_master` alone, is there to verify the list of free pages. A wrong entry in that list
    # would let a later write overwrite a page that is in use. The check of the whole file does not always cover the
    # list: SQLite 3.40 skips it if the first object that it checks is a view, which can happen in kvstore's databases.
    whole_file_check = "integrity_check(1)" if with_indexes else "quick_check(1)"
    for pragma in (whole_file_check, "quick_check(sqlite_master)"):
        result = str(connection.execute(f"PRAGMA {pragma}").fetchone()[0])
        if result != "ok":
            return " ".join(result.splitlines()[:2])  # a heading, then one line per error
    return None


def database_path(connection: sqlite3.Connection) -> str:
    """Return the path of a connection's database file. The query reads the path as bytes, in case it is not UTF-8."""
    query = "SELECT CAST(file AS BLOB) FROM pragma_database_list WHERE name = 'main'"
    return os.fsdecode(connection.execute(query).fetchone()[0])


def vacuum_into(connection: sqlite3.Connection, copy: Path) -> None:
    """Copy a database to the new file `copy`. The path is passed as bytes, in case it is not valid UTF-8."""
    connection.execute("VACUUM INTO CAST(? AS TEXT)", (os.fsencode(copy),))
