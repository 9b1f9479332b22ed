"""A copy of a state that somebody writes to: one whole, compact SQLite file that holds exactly one commit.

``VACUUM INTO`` on a connection of its own, which only reads: its read transaction sees one commit, the owner goes on
writing, and nothing here ever checkpoints (SQLite 3.7.0 to 3.51.2 can corrupt a WAL database that two connections
write and checkpoint). It is one long step of SQLite's, which gives up the interpreter lock: in a thread it hardly holds
up the loop. While it runs the state's WAL cannot begin anew, so it grows by what is written meanwhile.
"""

import os
import sqlite3
from pathlib import Path

from kvstore.storage.errors import DiskFull, StateUncopied
from kvstore.storage.reading import open_to_read

__all__ = ["copy_state"]


def copy_state(state: Path, copy: Path) -> None:
    """Makes the file ``copy``. Blocks. Raises DiskFull, StateUncopied; then there may be half of one."""
    try:
        os.close(os.open(copy, os.O_CREAT | os.O_EXCL, 0o600))
        connection = open_to_read(state)
        try:
            connection.execute("PRAGMA synchronous = OFF")  # of the copy too: nobody needs it after a loss of power
            connection.execute("VACUUM INTO ?", (str(copy),))
        finally:
            connection.close()
    except sqlite3.Error as error:
        if getattr(error, "sqlite_errorcode", None) == sqlite3.SQLITE_FULL:
            raise DiskFull(copy, why=str(error)) from error
        raise StateUncopied(state, why=str(error)) from error
    except OSError as error:
        raise StateUncopied(state, why=error.strerror or str(error)) from error
