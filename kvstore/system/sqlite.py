"""SQLite constants and helpers that the acceptor log and the state database share."""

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

    This is checked at the start because a node could serve without `serialize`, and would fail only at its first backup
    or join. See the invariant *Last copy* in docs/internals/protocol.md.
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

    Also return None if any part of the original schema is missing. A table whose name has been corrupted would look
    like an addition, and dropping that table would destroy its rows.

    Args:
        own: A new database with the original schema.
    """
    # This order puts virtual tables first, because they have no root page. They must be dropped before the tables that
    # hold their data.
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
        # An added view is harmless by itself, but can keep a column from being dropped.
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


def restart_wal(connection: sqlite3.Connection) -> None:
    """Commit a write that changes nothing, so that the next commit need not wait for the disk.

    Even with `synchronous=NORMAL`, the first commit after a complete checkpoint restarts the WAL and syncs its new
    header. This function makes that first commit, so its caller waits for the sync instead.

    If a reader prevents the restart, there is no sync. The following commits do not sync either, because none of them
    restarts the WAL before the next checkpoint.

    A full disk or another program's write lock is ignored. The next commit then performs the sync.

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
    # Check `sqlite_master` separately, because that check always includes the list of free pages. In a check of the
    # whole file, SQLite 3.40 skips that list if the first object is a view, as it can be here. The list matters because
    # a wrong entry in it lets a later write overwrite a page in use.
    whole_file_check = "integrity_check(1)" if with_indexes else "quick_check(1)"
    for pragma in (whole_file_check, "quick_check(sqlite_master)"):
        result = str(connection.execute(f"PRAGMA {pragma}").fetchone()[0])
        if result != "ok":
            return " ".join(result.splitlines()[:2])  # a heading, then one line per error
    return None
