"""Row checksums, and the tables that carry them.

SQLite has no checksums: it returns a flipped bit as data, and `integrity_check` does not notice. Rows therefore end in
a CRC-32, which detects disk faults but not tampering. The `revisions` table, which holds the history of the keys, has
its own, faster checksums (see `history_table`). All other tables are accessed through a `ChecksummedTable`.
"""

import re
import sqlite3
from collections.abc import Iterable, Iterator
from typing import Any, Final
from zlib import crc32

from kvstore.state.errors import StateCorrupt

# The characters that `_literal` escapes in a string. Most are written as \xNN, and the exceptions are in
# `_NAMED_ESCAPES`.
_ESCAPED_ASCII: Final = re.compile(r"[\x00-\x1f\x7f\\]")
_NAMED_ESCAPES: Final = {"\t": r"\t", "\n": r"\n", "\r": r"\r", "\\": r"\\"}


class ChecksummedTable:
    """A table whose last column is a checksum of the other columns. Reads raise `StateCorrupt` on a mismatch.

    Args:
        columns: Names and types of the columns, excluding the checksum.
        key_length: Number of leading columns that form the primary key.
    """

    def __init__(
        self, name: str, columns: dict[str, type], *, key_length: int = 1, without_rowid: bool = False
    ) -> None:
        self.name = name
        self.columns = {**columns, "checksum": int}
        self.key = tuple(columns)[:key_length]
        self.without_rowid = without_rowid
        names = ", ".join(self.columns)
        placeholders = ", ".join("?" * len(self.columns))
        self._write_sql = f"INSERT OR REPLACE INTO {name} ({names}) VALUES ({placeholders})"  # noqa: S608 - constants
        self._select_sql = f"SELECT {names}"

    def write(self, connection: sqlite3.Connection, rows: Iterable[tuple[Any, ...]]) -> None:
        """Insert or replace rows."""
        connection.executemany(self._write_sql, [(*row, table_row_checksum(row)) for row in rows])

    def read(self, connection: sqlite3.Connection, clause: str = "", *parameters: object) -> Iterator[tuple[Any, ...]]:
        """Yield verified rows without their checksums. `clause` is the SQL that follows the table name."""
        return self._verify(connection.execute(f"{self._select_sql} FROM {self.name} {clause}", parameters))

    def check(self, connection: sqlite3.Connection, from_clause: str, parameters: dict[str, Any]) -> None:
        """Verify the rows selected by `from_clause`, which starts with FROM."""
        for _ in self._verify(connection.execute(f"{self._select_sql} {from_clause}", parameters)):
            pass

    def _verify(self, rows: Iterable[tuple[Any, ...]]) -> Iterator[tuple[Any, ...]]:
        """Yield each row without its checksum, or raise `StateCorrupt` if the checksum does not match."""
        for *columns, checksum in rows:
            row = tuple(columns)
            computed = table_row_checksum(row)
            if computed != checksum:
                raise StateCorrupt(f"checksum mismatch in table {self.name}: stored {checksum!r}, computed {computed}")
            yield row


def table_row_checksum(row: tuple[Any, ...]) -> int:
    """Compute a CRC-32 of a row's values and types. Only the last value may be bytes.

    For the row (A, B, C), the checksum covers the UTF-8 text `[A, B]C`. `_literal` formats each value except bytes,
    which are used unchanged.
    """
    *leading_values, last_value = row
    text = "[" + ", ".join(map(_literal, leading_values)) + "]"
    if isinstance(last_value, bytes):
        return crc32(last_value, crc32(text.encode()))
    return crc32((text + _literal(last_value)).encode())


def _literal(value: object) -> str:
    """Format a value for a checksum, much as `repr` does.

    `repr` itself is unsuitable: it differs between versions of Python, and this format must never change.
    """
    if isinstance(value, int):
        return f"{value:d}"
    if isinstance(value, str):
        text = _ESCAPED_ASCII.sub(_escape, value)
        if "'" in text and '"' not in text:
            return f'"{text}"'
        return "'" + text.replace("'", r"\'") + "'"
    if isinstance(value, tuple):
        return "(" + ", ".join(map(_literal, value)) + ")"
    if value is None:
        return "None"
    return "?"  # only a corrupt row has a value of any other type


def _escape(match: re.Match[str]) -> str:
    return _NAMED_ESCAPES.get(match[0], rf"\x{ord(match[0]):02x}")


# The tables. The docstring of `kvstore.state.database.schema` describes their contents.
META: Final = ChecksummedTable("meta", {"name": str, "value": str})
LEASES: Final = ChecksummedTable("leases", {"id": int, "ttl_s": int, "expires_at_ms": int})
ALARMS: Final = ChecksummedTable("alarms", {"member_id": int, "alarm": int}, key_length=2, without_rowid=True)
MEMBERS: Final = ChecksummedTable("members", {"node_id": int, "name": str, "client_urls": str, "peer_urls": str})
CONFIGURATIONS: Final = ChecksummedTable("configurations", {"from_slot": int, "configuration": bytes})
# See `kvstore.state.slots.timeline`.
RUNS: Final = ChecksummedTable("runs", {"first_slot": int, "proposer": str, "digest": bytes})
# See `kvstore.state.mvcc.stamps`. An author's row remains after the user has been deleted.
AUTHORS: Final = ChecksummedTable("authors", {"id": int, "name": str})
TIME_RESETS: Final = ChecksummedTable("time_resets", {"revision": int, "time_ms": int})
# `puts` holds the revisions that recent puts returned.
RETRY_SESSIONS: Final = ChecksummedTable(
    "retry_sessions", {"id": int, "last_slot": int, "highest_sequence": int, "evicted_through": int, "puts": bytes}
)
# The response cache. `number` holds the response's integer field, if any, such as the id of an opened session.
RESPONSES: Final = ChecksummedTable(
    "responses",
    {"session": int, "sequence": int, "kind": str, "number": int, "logical_size": int, "body": bytes},
    key_length=2,
    without_rowid=True,
)
# One row of counters, read as `schema.Progress`.
PROGRESS: Final = ChecksummedTable(
    "progress",
    {
        "id": int,
        "applied_end": int,
        "revision": int,
        "compacted_revision": int,
        "gc_revision": int,
        "next_row_id": int,
        "sessions_opened": int,
        "clock_ms": int,
        "clock_round": int,
        "clock_acceptor_id": int,
        "clock_batches_end": int,
        "clock_other_ballots_end": int,
        "time_ms": int,
        "state_hash": str,
    },
)

CHECKSUMMED_TABLES: Final = (
    META,
    PROGRESS,
    RUNS,
    MEMBERS,
    CONFIGURATIONS,
    ALARMS,
    LEASES,
    RETRY_SESSIONS,
    RESPONSES,
    AUTHORS,
    TIME_RESETS,
)


def read_meta_value(connection: sqlite3.Connection, name: str) -> str:
    """Return the value of a row of the `meta` table, or "" if there is no such row."""
    rows = list(META.read(connection, "WHERE name = ?", name))
    return str(rows[0][1]) if rows else ""


def delete_meta_value(connection: sqlite3.Connection, name: str) -> None:
    """Delete a row of the `meta` table if it exists."""
    connection.execute("DELETE FROM meta WHERE name = ?", (name,))
