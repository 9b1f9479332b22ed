"""Row checksums, and the tables that carry them.

SQLite has no checksums: it returns a flipped bit as data, and `integrity_check` does not notice. Rows therefore end in
a CRC-32, which detects disk faults but not tampering. `revisions` has its own, faster checksum. `head` has none, as
`verification` checks it against `revisions`. All other tables are accessed through a `ChecksummedTable`.
"""

import sqlite3
from collections.abc import Iterable, Iterator
from typing import Any, Final
from zlib import crc32

from kvstore.state.errors import StateCorrupt

CHECKSUM: Final = "checksum - previous - milestone - ordinal"
"""The stored checksum includes the links to a key's older rows, which depend on local garbage collection.
Subtracting them gives a value that is equal on all replicas.
"""
ROW: Final = f"id, revision, key, value, create_revision, version, lease, {CHECKSUM}"
"""The columns that `check_row` takes."""


def row_checksum(  # noqa: PLR0917 - called for every row that is written or read
    row: int, revision: int, key: bytes, value: bytes, create_revision: int, version: int, lease: int
) -> int:
    """Compute the checksum of a `revisions` row. The integer columns are folded into the CRC's initial value."""
    mixed = revision ^ create_revision ^ lease  # these exceed the 32 bits of a CRC's initial value
    return crc32(value, crc32(key, row ^ version ^ mixed ^ (mixed >> 32)))


def check_row(  # noqa: PLR0917 - called for every row that is read
    row: int, revision: int, key: bytes, value: bytes, create_revision: int, version: int, lease: int, checksum: int
) -> None:
    """Raise `StateCorrupt` if a `revisions` row does not match its checksum."""
    try:
        computed = row_checksum(row, revision, key, value, create_revision, version, lease)
    except TypeError:  # a flipped bit in a row's header changes the types of its columns
        raise StateCorrupt(f"row {row} is unreadable") from None
    if computed != checksum:
        raise StateCorrupt(f"checksum mismatch in row {row}: stored {checksum!r}, computed {computed}")


def check_rows(connection: sqlite3.Connection, clause: str, parameters: dict[str, Any]) -> None:
    """Run `check_row` on the rows selected by `clause`, which starts with FROM."""
    for row in connection.execute(f"SELECT {ROW} {clause}", parameters):
        check_row(*row)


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
        connection.executemany(self._write, [(*row, record_checksum(row)) for row in rows])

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
            if (computed := record_checksum(row)) != checksum:
                raise StateCorrupt(f"checksum mismatch in table {self.name}: stored {checksum!r}, computed {computed}")
            yield row


def record_checksum(row: tuple[Any, ...]) -> int:
    """Compute a CRC-32 of a row's values and types. For speed, a long bytes value should be the last column."""
    *others, last = row
    return crc32(last if isinstance(last, bytes) else repr(last).encode(), crc32(repr(others).encode()))


META: Final = ChecksummedTable("meta", {"name": str, "value": str})
LEASES: Final = ChecksummedTable("leases", {"id": int, "ttl_s": int, "granted_in": int})
LEASE_KEYS: Final = ChecksummedTable("lease_keys", {"lease": int, "key": bytes}, key_length=2, without_rowid=True)
ALARMS: Final = ChecksummedTable("alarms", {"member_id": int, "alarm": int}, key_length=2, without_rowid=True)
MEMBERS: Final = ChecksummedTable("members", {"node_id": int, "name": str, "client_urls": str, "peer_urls": str})
CONFIGURATIONS: Final = ChecksummedTable("configurations", {"from_slot": int, "configuration": bytes})
SESSIONS: Final = ChecksummedTable(
    "sessions", {"id": int, "last_slot": int, "highest_sequence": int, "floor": int, "puts": bytes}
)
# The sessions' response cache. In the file format, an "answer" is a response and its "weight" is its logical size.
RESPONSES: Final = ChecksummedTable(
    "answers",
    {"session": int, "sequence": int, "kind": str, "number": int, "weight": int, "body": bytes},
    key_length=2,
    without_rowid=True,
)
# See `schema.Progress` for the meaning of the columns.
PROGRESS: Final = ChecksummedTable(
    "progress",
    {"id": int, "applied_end": int, "revision": int, "compacted_revision": int, "swept_revision": int, "rows_end": int}
    | {"sessions_opened": int, "leader_round": int, "leader_node": int}
    | {"state_hash": str, "hash_version": int, "hash_begun_at": int},
)

CHECKSUMMED_TABLES: Final = (META, PROGRESS, MEMBERS, CONFIGURATIONS, ALARMS, LEASES, LEASE_KEYS, SESSIONS, RESPONSES)
