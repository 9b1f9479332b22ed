"""Refuses data whose cluster version is older than this release supports, before anything can modify that data."""

import os
import sqlite3
from collections.abc import Callable, Iterable
from contextlib import closing, suppress
from pathlib import Path

from kvstore.acceptor_log.errors import OutdatedData, StorageError
from kvstore.acceptor_log.meta import read_meta
from kvstore.acceptor_log.records import decode_value
from kvstore.acceptor_log.schema import SQLITE_READ_ERRORS
from kvstore.paxos.cluster_configuration import ClusterConfiguration
from kvstore.state.database.tables import CONFIGURATIONS
from kvstore.state.errors import StateCorrupt
from kvstore.system.versions import FIRST_CLUSTER_VERSION

_ReadVersions = Callable[[sqlite3.Connection], list[int]]


def refuse_outdated_data(directory: Path) -> None:
    """Raise `OutdatedData` if a data directory is too old. No file is changed, and the directory need not exist."""
    versions = _inspect(directory / "acceptor.db", _versions_in_log)
    if not versions:
        versions = _inspect(directory / "state.db", _versions_in_state)
    _refuse_outdated(versions, directory)


def refuse_outdated_state(state: sqlite3.Connection, path: Path) -> None:
    """Raise `OutdatedData` if a state database, or the tables of a backup, are too old."""
    _refuse_outdated(_try_read(_versions_in_state, state), path)


def _refuse_outdated(versions: Iterable[int], path: Path) -> None:
    if max(versions, default=FIRST_CLUSTER_VERSION) < FIRST_CLUSTER_VERSION:
        raise OutdatedData(path)


def _versions_in_log(log: sqlite3.Connection) -> list[int]:
    meta = read_meta(log)
    return [meta.cluster_info.configuration.version] if meta and meta.cluster_info else []


def _versions_in_state(state: sqlite3.Connection) -> list[int]:
    values = (decode_value(encoded) for _, encoded in CONFIGURATIONS.read(state, "ORDER BY from_slot"))
    return [value.version for value in values if isinstance(value, ClusterConfiguration)]


def _try_read(read: _ReadVersions, connection: sqlite3.Connection) -> list[int]:
    """Return no version for a damaged database, so that the code that opens it can report the damage."""
    with suppress(*SQLITE_READ_ERRORS, StorageError, StateCorrupt, ValueError, KeyError):
        return read(connection)
    return []


def _inspect(database: Path, read: _ReadVersions) -> list[int]:
    # After a crash, the latest rows are only in the write-ahead log, which `immutable` ignores. An ordinary reader
    # would rewrite that log's index (the -shm file), which `readonly_shm` prevents.
    has_wal, has_index = (os.path.exists(f"{database}-{suffix}") for suffix in ("wal", "shm"))
    option = f"readonly_shm={has_index:d}" if has_wal else "immutable=1"
    uri = f"{database.absolute().as_uri()}?mode=ro&{option}"
    with suppress(sqlite3.Error), closing(sqlite3.connect(uri, uri=True)) as connection:
        return _try_read(read, connection)
    return []
