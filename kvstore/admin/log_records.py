"""Collects the valid records of a node's acceptor logs, for recovery from quorum loss.

A log that fails verification must not vote, because it may have lost records. The records that it still has are good
nevertheless, since each has its own checksum, and they may be the only copy of acknowledged writes. The same holds for
a log that the node has already set aside.
"""

import shutil
import sqlite3
from collections.abc import Collection, Iterator
from contextlib import closing, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from kvstore.acceptor_log.errors import CorruptRecord, StorageError
from kvstore.acceptor_log.high_water import read_mark
from kvstore.acceptor_log.meta import LogMetadata
from kvstore.acceptor_log.opening import try_read_meta
from kvstore.acceptor_log.records import LEARN, LogRow, verify_checksum
from kvstore.acceptor_log.schema import SQLITE_READ_ERRORS
from kvstore.acceptor_log.types import ClusterInfo
from kvstore.admin.check import copy_and_verify_log
from kvstore.system.read_errors import check_readable

_SET_ASIDE: Final = "acceptor.db.damaged"
_SELECT: Final = f"SELECT {', '.join(LogRow._fields)} FROM records WHERE sequence >= ? ORDER BY sequence"  # noqa: S608
_SEQUENCE_MAX: Final = 2**62


@dataclass(slots=True)
class LogRecords:
    """What the logs of a data directory hold.

    Attributes:
        rows: The record to use for each slot.
        cluster_info: The cluster according to the newest log that names one.
        error: Why the current log failed verification, or None.
        is_readable: Whether SQLite could read all rows of all logs, and all of them were valid.
        end: One past the highest slot that a log is known to have had.
    """

    rows: dict[int, LogRow] = field(default_factory=dict)
    cluster_info: ClusterInfo | None = None
    error: str | None = None
    is_readable: bool = True
    end: int = 0


def collect_records(data_dir: Path, scratch: Path, *, first_slot: int, storage_ids: Collection[bytes]) -> LogRecords:
    """Read the records from `first_slot` on, from the current log and the logs that were set aside.

    A log that was set aside counts only if the state does not yet show that the cluster has replaced it. From that
    point on, the state has every write of that log, and the log's further records were never chosen.

    Args:
        scratch: A directory for copies of the logs, because opening an original could change it.
        storage_ids: The ids of the members' logs, according to the state. Empty if the state is empty.

    Raises:
        OSError: If a log cannot be copied, which says nothing about whether it is intact.
    """
    records = LogRecords()
    current = None
    if (data_dir / "acceptor.db").exists():
        with copy_and_verify_log(data_dir) as (copy, verified):
            current = try_read_meta(copy)
            if not isinstance(verified, LogMetadata):
                records.error = str(verified)
                # The file may have been copied here from another cluster.
                if current is not None and storage_ids and not _is_related(current, storage_ids):
                    current = None
                    records.is_readable = False
            if records.is_readable:
                _add_log(records, copy, current, first_slot=first_slot)
                _add_mark(records, data_dir / "high-water")
    else:
        records.error = f"{data_dir} has no acceptor.db"
        records.is_readable = False

    replaced_ids: tuple[bytes, ...] = ()
    if current is not None and current.cluster_info is None and current.replaced_log is not None:
        replaced_ids = current.replaced_log.storage_ids  # the node has not joined the cluster again since
    wanted_ids = {*storage_ids, *replaced_ids}
    for age, path in enumerate(_find_set_aside(data_dir)):
        copy = scratch / path.name
        shutil.copyfile(path, copy)
        with suppress(FileNotFoundError):
            shutil.copyfile(f"{path}-wal", f"{copy}-wal")
        meta = try_read_meta(copy)
        if meta is None:
            check_readable(copy)
        # If a log's identity is unreadable, go by its age. The newest logs are those that the current log replaces.
        is_wanted = meta.identity.storage_id in wanted_ids if meta else age < len(replaced_ids)
        if is_wanted:
            _add_log(records, copy, meta, first_slot=first_slot)
    return records


def _is_related(meta: LogMetadata, storage_ids: Collection[bytes]) -> bool:
    """Return whether a log shares a member with the cluster whose members' logs have `storage_ids`."""
    known_ids = {meta.identity.storage_id}
    if meta.cluster_info is not None:
        known_ids.update(meta.cluster_info.configuration.storage_ids.values())
    if meta.replaced_log is not None:
        known_ids.update(meta.replaced_log.storage_ids)
    return not known_ids.isdisjoint(storage_ids)


def _find_set_aside(data_dir: Path) -> list[Path]:
    """Return the logs that were set aside, starting with the one that has the highest number."""
    numbered = [path for path in data_dir.glob(f"{_SET_ASIDE}.*") if path.suffix[1:].isdecimal()]
    return [*sorted(numbered, key=lambda path: -int(path.suffix[1:])), *data_dir.glob(_SET_ASIDE)]


def _add_mark(records: LogRecords, path: Path) -> None:
    with suppress(StorageError):
        mark = read_mark(path)
        if mark is not None:
            records.end = max(records.end, mark.highest_slot + 1)


def _add_log(records: LogRecords, log: Path, meta: LogMetadata | None, *, first_slot: int) -> None:
    """Add the valid records of `log`, which is older than the logs that have been added."""
    if records.cluster_info is None and meta is not None:
        records.cluster_info = meta.cluster_info
    latest: dict[int, LogRow] = {}  # within one log, the latest record of a slot counts
    for row in _read_valid_rows(log):
        if row is None:
            records.is_readable = False
        elif row.slot is not None and row.slot >= first_slot:
            latest[row.slot] = row
            records.end = max(records.end, row.slot + 1)
    if not records.is_readable:
        check_readable(log)  # a failing disk must not make the repair skip intact records
    for slot, row in latest.items():
        # Between logs, choose as Paxos does between acceptors: a decided value, or else the highest ballot.
        newer = records.rows.get(slot)
        if newer is None or (row.kind == LEARN, row.ballot) > (newer.kind == LEARN, newer.ballot):
            records.rows[slot] = row


def _read_valid_rows(log: Path) -> Iterator[LogRow | None]:
    """Yield the rows that pass their checksums, in order, and None wherever there is damage."""
    with closing(sqlite3.connect(log)) as connection:
        connection.execute("PRAGMA writable_schema = ON")  # tolerates a file that is cut short
        start = last = 0
        while start < _SEQUENCE_MAX:
            try:
                # Python's sqlite3 module drops the last row before an error, so fetch one row at a time.
                columns = connection.execute(f"{_SELECT} LIMIT 1", (start,)).fetchone()
                if columns is None:
                    return
                row = LogRow._make(columns)
                verify_checksum(row)
            except (*SQLITE_READ_ERRORS, CorruptRecord):
                yield None
                start += 1 + (start - last) // 1000  # go on behind the damage, in growing steps
            else:
                yield row
                last = row.sequence
                start = max(start, last) + 1
