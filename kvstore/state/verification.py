"""Everything that can be known of a state without asking another node, in steps (L11).

Rows are compared with their checksums, and tables with each other. For a damaged page of SQLite's can hide rows, and
reading goes on as if they had never been: what is left of them is whoever speaks of them.

- Every row of the history has its key's head at it or behind it, and every head has its row. So each head is at its
  key's newest row, and no key that has rows is without one.
- Behind the last compaction no row is missing, and each has the one of its key before it.
- A key that goes with a lease lives and says so, and the lease is there; and the other way round.
- The counters of ``progress`` are those of the tables.

Each step sees one commit, whoever writes meanwhile.
"""

import sqlite3
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final

from kvstore.state.checksums import CHECKSUMMED_TABLES, check_rows
from kvstore.state.errors import StateCorrupt
from kvstore.state.schema import read_progress

__all__ = ["Verification"]


@dataclass(frozen=True, slots=True)
class _Rule:
    """``broken`` is true of a row ``t`` that breaks it; it may ask for the columns of ``progress`` by their names."""

    message: str
    violation: str


@dataclass(frozen=True, slots=True)
class _TableScan:
    """Through one table in the order of its key. ``check`` is given what follows FROM, and its parameters."""

    table: str
    key: tuple[str, ...]
    rules: tuple[_Rule, ...] = ()
    check: Callable[[sqlite3.Connection, str, dict[str, Any]], None] = lambda _connection, _which, _parameters: None

    def step(self, connection: sqlite3.Connection, after: tuple[Any, ...] | None, rows_max: int) -> Any:
        """Verifies so many rows behind a key. Returns the last one's; None where there is no other behind it."""
        key = ", ".join(self.key)
        clause, parameters = f"FROM {self.table} t WHERE 1", dict(read_progress(connection)._asdict())
        if after is not None:
            clause += f" AND ({key}) > ({', '.join(f':after{n}' for n in range(len(after)))})"
            parameters |= {f"after{n}": column for n, column in enumerate(after)}
        last = connection.execute(
            f"SELECT {key} {clause} ORDER BY {key} LIMIT 1 OFFSET {rows_max - 1}",
            parameters,
        ).fetchone()
        if last is not None:
            clause += f" AND ({key}) <= ({', '.join(f':last{n}' for n in range(len(last)))})"
            parameters |= {f"last{n}": column for n, column in enumerate(last)}
        self.check(connection, clause, parameters)
        for rule in self.rules:
            found = connection.execute(f"SELECT {key} {clause} AND ({rule.violation}) LIMIT 1", parameters).fetchone()
            if found is not None:
                raise StateCorrupt(f"{rule.message} ({self.table} {', '.join(map(repr, found))})")
        return last


class Verification:
    """One pass. ``step`` until it is True."""

    def __init__(self) -> None:
        self._scans = list(_SCANS)
        self._after: tuple[Any, ...] | None = None

    def step(self, connection: sqlite3.Connection, *, rows_max: int) -> bool:
        """Verifies the next rows. ``connection`` is in no transaction. Raises StateDamaged."""
        try:
            connection.execute("BEGIN")
            try:
                self._after = self._scans[0].step(connection, self._after, rows_max)
            finally:
                connection.execute("ROLLBACK")
        except (sqlite3.DatabaseError, UnicodeDecodeError) as error:
            raise StateCorrupt(error) from error
        if self._after is None:
            self._scans.pop(0)
        return not self._scans


_RULES: Final = {
    "progress": (
        _Rule(
            "the newest row is not the one that was counted last",
            "t.rows_end - 1 != (SELECT ifnull(max(id), 0) FROM revisions)"
            " OR t.revision != (SELECT ifnull(max(revision), t.revision) FROM revisions WHERE id = t.rows_end - 1)",
        ),
    ),
    "sessions": (_Rule("a session is of a time to come", "t.id > :sessions_opened OR t.last_slot >= :applied_end"),),
    "answers": (_Rule("an answer has no session", "t.session NOT IN (SELECT id FROM sessions)"),),
    "leases": (_Rule("a lease is of a time to come", "t.granted_in >= :applied_end"),),
    "lease_keys": (
        _Rule("a key goes with a lease that is not there", "t.lease NOT IN (SELECT id FROM leases)"),
        _Rule(
            "a key goes with a lease, and does not say so",
            "NOT EXISTS (SELECT 1 FROM head h JOIN revisions r ON r.id = h.row"
            " WHERE h.key = t.key AND r.version > 0 AND r.lease = t.lease)",
        ),
    ),
}
_HISTORY: Final = _TableScan(
    "revisions",
    ("id",),
    (
        _Rule(
            "a key's head is not at its newest row",
            "NOT EXISTS (SELECT 1 FROM head h WHERE h.key = t.key AND h.row >= t.id)",
        ),
        _Rule(
            "the row before this one is gone",
            "t.id > 1 AND t.revision > :compacted_revision"
            " AND NOT EXISTS (SELECT 1 FROM revisions WHERE id = t.id - 1)",
        ),
        _Rule(  # before a key that is new there may be a tombstone, which a compaction lets go
            "the key's row before this one is gone",
            "t.version != 1 AND t.revision > :compacted_revision"
            " AND NOT EXISTS (SELECT 1 FROM revisions p WHERE p.id = t.previous AND p.key = t.key)",
        ),
        _Rule(
            "a key says that it goes with a lease, and does not",
            "t.lease != 0 AND EXISTS (SELECT 1 FROM head h WHERE h.key = t.key AND h.row = t.id)"
            " AND NOT EXISTS (SELECT 1 FROM lease_keys l WHERE l.lease = t.lease AND l.key = t.key)",
        ),
    ),
    check_rows,
)
_HEADS: Final = _TableScan(
    "head",
    ("key",),
    (
        _Rule(
            "a key's head is at no row of that key",
            "NOT EXISTS (SELECT 1 FROM revisions r WHERE r.id = t.row AND r.key = t.key"
            " AND t.deleted = (r.version = 0))",
        ),
    ),
)
_SCANS: Final = (
    *(_TableScan(table.name, table.key, _RULES.get(table.name, ()), table.check) for table in CHECKSUMMED_TABLES),
    _HISTORY,
    _HEADS,
)
