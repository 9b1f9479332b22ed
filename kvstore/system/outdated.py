"""Recognizes data whose cluster version is older than `FIRST_CLUSTER_VERSION`.

Such data must be refused. It must not be modified, or reported as corrupt.

The cluster version is stored in database rows. The version in a row is trusted only if the row's checksum matches, so
that a damaged file is reported as damaged rather than as outdated.

This module reads the rows itself instead of using the storage code, for two reasons. It must keep understanding old
files when the formats change, and `kvstore.open` uses it without importing the server.
"""

import json
import os
import sqlite3
from collections.abc import Callable
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from typing import Final
from zlib import crc32

from kvstore.system.versions import FIRST_CLUSTER_VERSION

_UNREADABLE: Final = (sqlite3.Error, ValueError, TypeError, KeyError)


def describe_refusal(subject: Path | str) -> str:
    """Return the error message for an outdated cluster, data directory, backup or archive."""
    return (
        f"{subject} is older than cluster version {FIRST_CLUSTER_VERSION}, the first that this release supports; "
        "copy the keys from its running cluster with `kv-admin import-etcd`"
    )


def is_outdated_directory(directory: Path) -> bool:
    """Return whether a data directory is from before `FIRST_CLUSTER_VERSION`. The directory need not exist."""
    log = directory / "acceptor.db"
    state = directory / "state.db"
    if lacks_application_id(log) or lacks_application_id(state):
        return True
    if _inspect(log, partial(_is_outdated_log, at_founding=True)) is False:
        return False
    # Either the cluster was founded with an outdated version, or the acceptor log does not show the founding version.
    # An upgrade may have raised the version since the founding. Only the state database shows whether an upgrade has
    # taken effect, so check it first. If the state gives no answer, use the latest version in the acceptor log.
    verdict = _inspect(state, is_outdated_state)
    if verdict is None:
        verdict = _inspect(log, partial(_is_outdated_log, at_founding=False))
    return bool(verdict)


def lacks_application_id(database: Path) -> bool:
    """Return whether a file is a kvstore database that is too old to have SQLite's application id.

    Such a file has kvstore's table `meta`, but its application id is 0. Every supported file has the id set.
    """
    with suppress(*_UNREADABLE), _connect(database, "immutable=1") as connection:
        return _has_table(connection, "meta") and connection.execute("PRAGMA application_id").fetchone() == (0,)
    return False


def is_outdated_state(state: sqlite3.Connection) -> bool | None:
    """Return whether the cluster version in effect in a state database is too low, or None if that is unknown."""
    with suppress(*_UNREADABLE):
        if not all(_has_table(state, name) for name in ("configurations", "meta", "progress")):
            return None
        in_effect = state.execute(
            "SELECT * FROM configurations WHERE from_slot <= (SELECT applied_end FROM progress) ORDER BY from_slot DESC"
        ).fetchall()
        if not in_effect:
            # No node has started on this state yet, so the state records no version. It can still be recognized as
            # outdated in one case. A restore from a backup may write the row `revision_bump_pending`, which tells the
            # node to raise the revision at its first start. This release needs a second row, `revision_epoch_ms`, to
            # compute the new revision, and always writes both rows. So a state that has `revision_bump_pending` without
            # `revision_epoch_ms` is outdated.
            names = {name for (name,) in state.execute("SELECT name FROM meta WHERE name GLOB 'revision_*'")}
            return True if "revision_bump_pending" in names and "revision_epoch_ms" not in names else None
        from_slot, encoded, checksum = in_effect[0]
        if checksum == crc32(b"[%d]%b" % (from_slot, encoded)):
            configuration = json.loads(encoded[2:])  # the JSON follows a header of two bytes
            return int(configuration["version"]) < FIRST_CLUSTER_VERSION
    return None


def _is_outdated_log(log: sqlite3.Connection, *, at_founding: bool) -> bool | None:
    """Return whether the cluster version in an acceptor log is too low, or None if that is unknown.

    With `at_founding`, check the version with which the cluster was founded. Otherwise check the latest version.
    """
    if not _has_table(log, "meta"):
        return None
    for value, checksum in log.execute("SELECT value, checksum FROM meta WHERE name = 'cluster_info'").fetchall():
        if checksum == crc32(f"cluster_info\0{value}".encode()):
            founded = json.loads(value)
            configuration = founded if at_founding else founded["latest_configuration"] or founded
            return int(configuration["version"]) < FIRST_CLUSTER_VERSION
    return None


def _inspect(database: Path, judge: Callable[[sqlite3.Connection], bool | None]) -> bool | None:
    """Open `database` without changing any existing file, and return the result of `judge` on it.

    Return None if `judge` cannot decide or the database is unreadable.
    """
    verdict = None
    with suppress(*_UNREADABLE), _connect(database, "immutable=1") as connection:  # takes no lock, but ignores the WAL
        verdict = judge(connection)
    if verdict is not False and os.path.exists(f"{database}-wal"):
        # The first attempt ignored the write-ahead log (WAL), but after a crash, the latest rows are only there. So
        # open the database again, this time with the WAL. Use `readonly_shm`, because an ordinary reader would rewrite
        # the WAL's index (the -shm file).
        has_index = os.path.exists(f"{database}-shm")
        with suppress(*_UNREADABLE), _connect(database, f"readonly_shm={has_index:d}") as connection:
            verdict = judge(connection)
    return verdict


def _connect(database: Path, option: str) -> "closing[sqlite3.Connection]":
    """Open `database` read-only, with `option` as a further parameter of SQLite's URI."""
    return closing(sqlite3.connect(f"{database.absolute().as_uri()}?mode=ro&{option}", uri=True))


def _has_table(connection: sqlite3.Connection, name: str) -> bool:
    query = "SELECT 1 FROM sqlite_master WHERE type = 'table' AND name = ?"
    return bool(connection.execute(query, (name,)).fetchall())
