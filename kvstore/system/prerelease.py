"""Recognizes data written by builds before 1.0, so that it is refused before it is modified or mistaken for corrupt.

These *pre-release* builds applied some commands by different rules. Their files have the format of 1.0, but record a
lower cluster version. The version in a row is believed only if the row's checksum matches, so that a damaged file is
still reported as damaged.

This module reads the rows itself: it must keep understanding these files when the formats change, and `kvstore.open`
uses it without importing the server.
"""

import json
import os
import sqlite3
from collections.abc import Callable
from contextlib import closing, suppress
from pathlib import Path
from typing import Final
from zlib import crc32

from kvstore.system.versions import FIRST_CLUSTER_VERSION

REMEDY: Final = (
    "run the old cluster with the build that last used it, copy it with this release's "
    "`kv-admin import-etcd ENDPOINT FILE`, and restore FILE into new data directories"
)
_UNREADABLE: Final = (sqlite3.Error, ValueError, TypeError, KeyError)


def describe_refusal(path: Path | str) -> str:
    """Return the error message for a data directory, a backup or an archive of a pre-release build."""
    return f"{path} is from a pre-release build, whose data this release cannot use; nothing was touched; {REMEDY}"


def is_prerelease_directory(directory: Path) -> bool:
    """Return whether a pre-release build founded or restored the cluster of a data directory, which need not exist."""
    log = directory / "acceptor.db"
    state = directory / "state.db"
    if lacks_application_id(log) or lacks_application_id(state):
        return True
    verdict = _inspect(log, _is_prerelease_log)
    if verdict is None:
        verdict = _inspect(state, is_prerelease_state)
    return bool(verdict)


def lacks_application_id(database: Path) -> bool:
    """Return whether a file is a database of the earliest builds, which did not set SQLite's application id."""
    with suppress(*_UNREADABLE), _connect(database, "immutable=1") as connection:
        return _has_table(connection, "meta") and connection.execute("PRAGMA application_id").fetchone() == (0,)
    return False


def is_prerelease_state(state: sqlite3.Connection) -> bool | None:
    """Return whether a state database is from a pre-release build, or None if that cannot be determined."""
    with suppress(*_UNREADABLE):
        if not (_has_table(state, "configurations") and _has_table(state, "meta")):
            return None
        newest = state.execute("SELECT * FROM configurations ORDER BY from_slot DESC LIMIT 1").fetchone()
        if newest is None:
            # No node has started on this state yet, but it may have been restored from a backup. A pre-release restore
            # wrote the row `revision_bump_pending` without the row `revision_epoch_ms`.
            names = {name for (name,) in state.execute("SELECT name FROM meta WHERE name GLOB 'revision_*'")}
            if "revision_bump_pending" not in names:
                return None
            return "revision_epoch_ms" not in names
        from_slot, encoded, checksum = newest
        if checksum == crc32(b"[%d]%b" % (from_slot, encoded)):
            return _has_prerelease_version(encoded[2:])  # the JSON follows a header of two bytes
    return None


def _is_prerelease_log(log: sqlite3.Connection) -> bool | None:
    """Return whether an acceptor log is from a pre-release build, or None if that cannot be determined.

    The cluster's initial version decides, because a node may replay its log from the first slot at any time.
    """
    if not _has_table(log, "meta"):
        return None
    for value, checksum in log.execute("SELECT value, checksum FROM meta WHERE name = 'cluster_info'").fetchall():
        if checksum == crc32(f"cluster_info\0{value}".encode()):
            return _has_prerelease_version(value)
    return None


def _has_prerelease_version(json_object: str | bytes) -> bool:
    return int(json.loads(json_object)["version"]) < FIRST_CLUSTER_VERSION


def _inspect(database: Path, judge: Callable[[sqlite3.Connection], bool | None]) -> bool | None:
    """Open `database` without changing any existing file, and return the result of `judge` on it.

    Return None if `judge` cannot decide or the database is unreadable.
    """
    options = ["immutable=1"]  # takes no lock, but ignores the WAL
    if os.path.exists(f"{database}-wal"):
        # After an early crash, the rows are only in the WAL. An ordinary reader would rewrite the WAL's index.
        has_index = os.path.exists(f"{database}-shm")
        options.append(f"readonly_shm={has_index:d}")
    for option in options:
        with suppress(*_UNREADABLE), _connect(database, option) as connection:
            verdict = judge(connection)
            if verdict is not None:
                return verdict
    return None


def _connect(database: Path, option: str) -> "closing[sqlite3.Connection]":
    """Open `database` read-only, with `option` as a further parameter of SQLite's URI."""
    return closing(sqlite3.connect(f"{database.absolute().as_uri()}?mode=ro&{option}", uri=True))


def _has_table(connection: sqlite3.Connection, name: str) -> bool:
    query = "SELECT 1 FROM sqlite_master WHERE type = 'table' AND name = ?"
    return bool(connection.execute(query, (name,)).fetchall())
