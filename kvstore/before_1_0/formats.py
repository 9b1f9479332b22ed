"""The databases of the earliest builds, which had no application id. They are refused, and never taken for corrupt."""

import sqlite3
from contextlib import closing, suppress
from pathlib import Path


def is_from_development_build(database: Path) -> bool:
    """Return whether the file is one of kvstore's databases from before they had an application id.

    This writes, creates and locks nothing. A missing or unreadable file gives False, and so does a flipped bit.
    """
    with (
        suppress(sqlite3.Error, UnicodeDecodeError),
        closing(sqlite3.connect(f"{database.absolute().as_uri()}?mode=ro&immutable=1", uri=True)) as connection,
    ):
        has_meta = connection.execute("SELECT 1 FROM sqlite_master WHERE name = 'meta'").fetchone()
        return bool(has_meta) and connection.execute("PRAGMA application_id").fetchone() == (0,)
    return False
