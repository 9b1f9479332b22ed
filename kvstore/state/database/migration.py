"""Conversion of a state database from file format 8, whether it is a node's own, a backup or a peer's snapshot.

Format 8 stored bare values in the `revisions` table, which now holds *records* (encoded `KeyValue` messages). It also
had the tables `head` and `lease_keys`, which the in-memory key index has replaced.

The old file is verified first, so that a corrupt row is never rewritten with a valid checksum. The conversion is one
SQLite transaction: after a crash or on a full disk, the file is still in the old format. The hash by which replicas
compare their states does not change.
"""

import logging
import sqlite3
from contextlib import closing

from kvstore.state.database.schema import FORMAT_VERSION, create_schema, read_progress
from kvstore.state.database.verification import Verification
from kvstore.state.mvcc.encoding import encode_record
from kvstore.state.mvcc.history_table import (
    KEY_CHANGES_PER_SKIP_LINK,
    HistoryTable,
    RowHeader,
    write_garbage_collected_count,
)

logger = logging.getLogger(__name__)

_ROWS_PER_STEP = 5000
_OLD_ROWS = (
    "SELECT id, revision, key, value, create_revision, version, lease, previous, milestone, ordinal"
    " FROM old_revisions ORDER BY id LIMIT ?"
)


def migrate(connection: sqlite3.Connection) -> None:
    """Convert a database of format 8 to the current format. No transaction may be open.

    Raises:
        StateCorrupt: If the database is corrupt. It is left unchanged.
    """
    logger.info("converting state.db to a new format", extra={"format": FORMAT_VERSION})
    verification = Verification()
    while not verification.step(connection, rows_max=_ROWS_PER_STEP):
        pass
    connection.execute("BEGIN IMMEDIATE")
    with connection:  # commits, or rolls back on an exception
        for dropped in ("VIEW current_keys", "VIEW history", "TABLE head", "TABLE lease_keys"):
            connection.execute(f"DROP {dropped}")
        connection.execute("ALTER TABLE revisions RENAME TO old_revisions")
        create_schema(connection)
        table, count = HistoryTable(connection, next_row_id=1), 0
        while moved := _move_rows(connection, table):
            count += moved
        table.flush()
        # The `progress` table holds the database's counters. Every id from 1 to `next_row_id` - 1 once had a row,
        # so the rows that are missing were garbage-collected after a compaction.
        write_garbage_collected_count(connection, read_progress(connection).next_row_id - 1 - count)
        connection.execute("DROP TABLE old_revisions")
        create_schema(connection)  # called again to update the stored hash of the schema, now without the old table
    logger.info("converted state.db", extra={"rows": count})


def _move_rows(connection: sqlite3.Connection, table: HistoryTable) -> int:
    """Convert the oldest rows and return their number. Delete the originals, so that their pages can be reused."""
    with closing(connection.execute(_OLD_ROWS, (_ROWS_PER_STEP,))) as cursor:
        for row, revision, key, value, created, version, lease, previous, milestone, ordinal in cursor:
            # The rows of one key form a skip list. `previous` is the id of the key's preceding row. `milestone` is the
            # id of the row that a read can jump back to: the key's last earlier row whose `skip_count` is 0.
            # `ordinal` is this row's number among the key's rows, so `skip_count` returns to 0 at regular intervals.
            skip_count = ordinal % KEY_CHANGES_PER_SKIP_LINK
            header = RowHeader(row, revision, created, version, lease, previous, len(value), milestone, skip_count)
            table.append(key, header, encode_record(key, value, created, revision, version, lease))
    return connection.execute("DELETE FROM old_revisions WHERE id < ?", (table.next_row_id,)).rowcount
