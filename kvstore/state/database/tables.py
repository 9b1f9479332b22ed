"""Row checksums, and the tables that carry them.

SQLite has no checksums: it returns a flipped bit as data, and `integrity_check` does not notice. Rows therefore end in
a CRC-32, which detects disk faults but not tampering. The `revisions` table, which holds the history of the keys, has
its own, faster checksums (see `history_table`). All other tables are accessed through a `ChecksummedTable`.
"""

import sqlite3
from collections.abc import Iterable, Iterator
from typing import Any, Final
from zlib import crc32

from kvstore.state.errors import StateCorrupt


def key_change_checksum(  # noqa: PLR0917 - the columns of a row
    row: int, revision: int, key: bytes, value: bytes, create_revision: int, version: int, lease: int
) -> int:
    """Compute the checksum of one change of a key. `row` is its id in `revisions`.

    HashKV combines these checksums. Older databases (format version 8) also stored them with each change.

    Returns:
        A CRC-32 of all arguments.
    """
    mixed = revision ^ create_revision ^ lease  # 64 bits, folded below into the CRC's 32-bit initial value
    return crc32(value, crc32(key, (row ^ version ^ mixed ^ (mixed >> 32)) & 0xFFFFFFFF))


class ChecksummedTable:
    """A table whose last column is a checksum of the others. Reads raise `StateCorrupt` on a mismatch.

    Args:
        name: Name of the table.
        columns: Names and types of the columns, excluding the checksum.
        key_length: Number of leading columns that form the primary key.
        without_rowid: Whether to create it as a WITHOUT ROWID table.
    """

    def __init__(
        self, name: str, columns: dict[str, type], *, key_length: int = 1, without_rowid: bool = False
    ) -> None:
        self.name = name
        self.columns = {**columns, "checksum": int}
        self.key = tuple(columns)[:key_length]
        self.without_rowid = without_rowid
        names = ", ".join(self.columns)
        self._write = f"INSERT OR REPLACE INTO {name} ({names}) VALUES ({', '.join('?' * len(self.columns))})"  # noqa: S608 - constants
        self._select = f"SELECT {names}"

    def write(self, connection: sqlite3.Connection, rows: Iterable[tuple[Any, ...]]) -> None:
        """Insert or replace rows."""
        connection.executemany(self._write, [(*row, table_row_checksum(row)) for row in rows])

    def read(self, connection: sqlite3.Connection, clause: str = "", *parameters: object) -> Iterator[tuple[Any, ...]]:
        """Yield verified rows without their checksums. `clause` is the SQL that follows the table name."""
        return self._verify(connection.execute(f"{self._select} FROM {self.name} {clause}", parameters))

    def check(self, connection: sqlite3.Connection, clause: str, parameters: dict[str, Any]) -> None:
        """Verify the rows selected by `clause`, which starts with FROM."""
        for _ in self._verify(connection.execute(f"{self._select} {clause}", parameters)):
            pass

    def _verify(self, rows: Iterable[tuple[Any, ...]]) -> Iterator[tuple[Any, ...]]:
        for *columns, checksum in rows:
            row = tuple(columns)
            if (computed := table_row_checksum(row)) != checksum:
                raise StateCorrupt(f"checksum mismatch in table {self.name}: stored {checksum!r}, computed {computed}")
            yield row


def table_row_checksum(row: tuple[Any, ...]) -> int:
    """Compute a CRC-32 of a `ChecksummedTable` row's values and types. For speed, put a long bytes value last."""
    *others, last = row
    return crc32(last if isinstance(last, bytes) else repr(last).encode(), crc32(repr(others).encode()))


META: Final = ChecksummedTable("meta", {"name": str, "value": str})
# `granted_in` is the slot of the grant.
LEASES: Final = ChecksummedTable("leases", {"id": int, "ttl_s": int, "granted_in": int})
ALARMS: Final = ChecksummedTable("alarms", {"member_id": int, "alarm": int}, key_length=2, without_rowid=True)
MEMBERS: Final = ChecksummedTable("members", {"node_id": int, "name": str, "client_urls": str, "peer_urls": str})
CONFIGURATIONS: Final = ChecksummedTable("configurations", {"from_slot": int, "configuration": bytes})
# A session caches the responses to a client's numbered writes, so that a retried write is applied only once. Responses
# up to the sequence number `floor` have been evicted, and `puts` holds the revisions that recent puts returned.
# `last_slot` is the slot in which the session was last used.
SESSIONS: Final = ChecksummedTable(
    "sessions", {"id": int, "last_slot": int, "highest_sequence": int, "floor": int, "puts": bytes}
)
# The sessions' response cache. In the file format, an "answer" is a response and its "weight" is the size that counts
# toward the cache's limits. `number` holds the response's integer field, if any, such as the id of an opened session.
RESPONSES: Final = ChecksummedTable(
    "answers",
    {"session": int, "sequence": int, "kind": str, "number": int, "weight": int, "body": bytes},
    key_length=2,
    without_rowid=True,
)
# One row of counters, read as `schema.Progress`. `applied_end` is the first unapplied slot, `swept_revision` is the
# revision of the last completed garbage collection, and `rows_end` is the next row id in `revisions`. `leader_round`
# and `leader_node` form the highest ballot in which applied writes were proposed. `state_hash` is a running digest of
# all changes since the slot `hash_begun_at`, and `hash_version` identifies the algorithm that computes it.
PROGRESS: Final = ChecksummedTable(
    "progress",
    {"id": int, "applied_end": int, "revision": int, "compacted_revision": int, "swept_revision": int, "rows_end": int}
    | {"sessions_opened": int, "leader_round": int, "leader_node": int}
    | {"state_hash": str, "hash_version": int, "hash_begun_at": int},
)

CHECKSUMMED_TABLES: Final = (META, PROGRESS, MEMBERS, CONFIGURATIONS, ALARMS, LEASES, SESSIONS, RESPONSES)


def read_meta_value(connection: sqlite3.Connection, name: str) -> str:
    """Return the value of a row of the `meta` table, or "" if there is no such row."""
    rows = list(META.read(connection, "WHERE name = ?", name))
    return str(rows[0][1]) if rows else ""


def delete_meta_value(connection: sqlite3.Connection, name: str) -> None:
    """Delete a row of the `meta` table if it exists."""
    connection.execute("DELETE FROM meta WHERE name = ?", (name,))
