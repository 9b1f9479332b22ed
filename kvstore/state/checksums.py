"""A checksum for every row of the history, so that no flipped bit is ever served (L11).

SQLite keeps none: a bit that flips in a value is read as it is, and ``integrity_check`` finds nothing wrong. CRC-32
over key and value, begun with the row's numbers folded into one: any single bit that differs in any of them shows. It
guards against disks, not against people.

Where the key's rows before this one are is each replica's own affair, since sweeps differ. So these numbers are added
to what is stored: ``CHECKSUM`` takes them off again, and what is left is the same on all replicas.

Tables whose rows end with a checksum of their columns, so that no flipped bit in one is ever believed (L11).

Rows are written and read through a ``SealedTable``: there is no way past the checksum. The history has its own, made
for many rows at once (``checksums``), and ``head`` none: whatever it says, the history says too (``verification``).
"""

import sqlite3
from collections.abc import Iterable, Iterator
from typing import Any, Final
from zlib import crc32

from kvstore.state.errors import StateCorrupt

__all__ = [
    "ALARMS",
    "CHECKSUM",
    "CHECKSUMMED_TABLES",
    "CONFIGURATIONS",
    "LEASES",
    "LEASE_KEYS",
    "MEMBERS",
    "META",
    "PROGRESS",
    "RESPONSES",
    "ROW",
    "SESSIONS",
    "ChecksummedTable",
    "check_row",
    "check_rows",
    "record_checksum",
    "row_checksum",
]

CHECKSUM: Final = "checksum - previous - milestone - ordinal"
ROW: Final = f"id, revision, key, value, create_revision, version, lease, {CHECKSUM}"
"""What statements select for ``check_row``."""


def row_checksum(  # noqa: PLR0917 - called for every row that is written or read
    row: int, revision: int, key: bytes, value: bytes, create_revision: int, version: int, lease: int
) -> int:
    wide = revision ^ create_revision ^ lease  # these exceed the 32 bits of a CRC's initial value
    return crc32(value, crc32(key, row ^ version ^ wide ^ (wide >> 32)))


def check_row(  # noqa: PLR0917 - called for every row that is read
    row: int, revision: int, key: bytes, value: bytes, create_revision: int, version: int, lease: int, checksum: int
) -> None:
    """Raises StateDamaged."""
    try:
        computed = row_checksum(row, revision, key, value, create_revision, version, lease)
    except TypeError:  # a flipped bit in a row's header changes the types of its columns
        raise StateCorrupt(f"row {row} is unreadable") from None
    if computed != checksum:
        raise StateCorrupt(f"the checksum of row {row} is {checksum!r}, its content gives {computed}")


def check_rows(connection: sqlite3.Connection, clause: str, parameters: dict[str, Any]) -> None:
    """Compares rows with their checksums. ``which`` begins with FROM. Raises StateDamaged."""
    for row in connection.execute(f"SELECT {ROW} {clause}", parameters):
        check_row(*row)


class ChecksummedTable:
    """The first ``key_length`` columns are its key. ``by_key`` keeps rows in its order, instead of beside an index."""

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
        """Adds rows; each takes the place of one with the same key."""
        connection.executemany(self._write, [(*row, record_checksum(row)) for row in rows])

    def read(self, connection: sqlite3.Connection, clause: str = "", *parameters: object) -> Iterator[tuple[Any, ...]]:
        """The rows without their checksums. ``which`` is what follows the table's name. Raises StateDamaged."""
        return self._verify(connection.execute(f"{self._select} FROM {self.name} {clause}", parameters))

    def check(self, connection: sqlite3.Connection, clause: str, parameters: dict[str, Any]) -> None:
        """Compares rows with their checksums. ``which`` begins with FROM. Raises StateDamaged."""
        for _ in self._verify(connection.execute(f"{self._select} {clause}", parameters)):
            pass

    def _verify(self, rows: Iterable[tuple[Any, ...]]) -> Iterator[tuple[Any, ...]]:
        for *columns, checksum in rows:
            row = tuple(columns)
            if record_checksum(row) != checksum:
                raise StateCorrupt(
                    f"a row of {self.name} has the checksum {checksum!r}, its content gives {record_checksum(row)}"
                )
            yield row


def record_checksum(row: tuple[Any, ...]) -> int:
    """CRC-32 of a row's columns and of their types. Fast where only the last one may be long, and is bytes."""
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
RESPONSES: Final = ChecksummedTable(
    "answers",
    {"session": int, "sequence": int, "kind": str, "number": int, "weight": int, "body": bytes},
    key_length=2,
    without_rowid=True,
)
PROGRESS: Final = ChecksummedTable(
    "progress",
    {"id": int, "applied_end": int, "revision": int, "compacted_revision": int, "swept_revision": int, "rows_end": int}
    | {"sessions_opened": int, "leader_round": int, "leader_node": int}
    | {"state_hash": str, "hash_version": int, "hash_begun_at": int},
)

CHECKSUMMED_TABLES: Final = (
    META,
    PROGRESS,
    MEMBERS,
    CONFIGURATIONS,
    ALARMS,
    LEASES,
    LEASE_KEYS,
    SESSIONS,
    RESPONSES,
)
