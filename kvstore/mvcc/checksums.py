"""A checksum for every row of the history, so that no flipped bit is ever served (L11).

SQLite keeps none: a bit that flips in a value is read as it is, and ``integrity_check`` finds nothing wrong. CRC-32
over key and value, begun with the row's numbers folded into one: any single bit that differs in any of them shows. It
guards against disks, not against people.

Where the key's rows before this one are is each replica's own affair, since sweeps differ. So these numbers are added
to what is stored: ``CHECKSUM`` takes them off again, and what is left is the same on all replicas.
"""

import sqlite3
from typing import Any, Final
from zlib import crc32

from kvstore.mvcc.errors import StateDamaged

__all__ = ["CHECKSUM", "ROW", "check_row", "check_rows", "row_checksum"]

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
        raise StateDamaged(f"row {row} is unreadable") from None
    if computed != checksum:
        raise StateDamaged(f"the checksum of row {row} is {checksum!r}, its content gives {computed}")


def check_rows(connection: sqlite3.Connection, which: str, parameters: dict[str, Any]) -> None:
    """Compares rows with their checksums. ``which`` begins with FROM. Raises StateDamaged."""
    for row in connection.execute(f"SELECT {ROW} {which}", parameters):
        check_row(*row)
