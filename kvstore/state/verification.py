"""Incremental integrity check of the state database, without help from other nodes.

Rows are checked against their checksums. A corrupt SQLite page can also hide rows silently, which only shows as a
dangling reference, so the tables are checked against each other too:

- Every key with rows in `revisions` has an entry in `head`, which points to its newest row.
- After the compacted revision, row ids have no gaps and each row's predecessor exists.
- `lease_keys` lists exactly the live keys that have a lease, and those leases exist.
- The counters in `progress` match the tables.

Each step runs in its own read transaction, so the replica can keep writing.
"""

import sqlite3
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final

from kvstore.state.checksums import CHECKSUMMED_TABLES, RESPONSES, check_rows
from kvstore.state.errors import StateCorrupt
from kvstore.state.schema import read_progress


@dataclass(frozen=True, slots=True)
class _Rule:
    """A consistency rule. `violation` is an SQL condition on row `t`, with the fields of `Progress` as parameters."""

    message: str
    violation: str


@dataclass(frozen=True, slots=True)
class _TableScan:
    """A scan of one table in primary key order. `check` verifies the checksums of the rows in a FROM clause."""

    table: str
    key: tuple[str, ...]
    rules: tuple[_Rule, ...] = ()
    check: Callable[[sqlite3.Connection, str, dict[str, Any]], None] = lambda *_: None

    def step(self, connection: sqlite3.Connection, after: tuple[Any, ...] | None, rows_max: int) -> Any:
        """Verify up to `rows_max` rows after the key `after`. Return the last key, or None at the end of the table."""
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


_RULES: Final = {
    "progress": (
        _Rule(
            "counters do not match the newest row",
            "t.rows_end - 1 != (SELECT ifnull(max(id), 0) FROM revisions)"
            " OR t.revision != (SELECT ifnull(max(revision), t.revision) FROM revisions WHERE id = t.rows_end - 1)",
        ),
    ),
    "sessions": (_Rule("session is ahead of progress", "t.id > :sessions_opened OR t.last_slot >= :applied_end"),),
    RESPONSES.name: (_Rule("cached response has no session", "t.session NOT IN (SELECT id FROM sessions)"),),
    "leases": (_Rule("lease was granted in an unapplied slot", "t.granted_in >= :applied_end"),),
    "lease_keys": (
        _Rule("key is attached to a missing lease", "t.lease NOT IN (SELECT id FROM leases)"),
        _Rule(
            "attached key is deleted or has another lease",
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
            "head is missing or stale",
            "NOT EXISTS (SELECT 1 FROM head h WHERE h.key = t.key AND h.row >= t.id)",
        ),
        _Rule(
            "gap in row ids",
            "t.id > 1 AND t.revision > :compacted_revision"
            " AND NOT EXISTS (SELECT 1 FROM revisions WHERE id = t.id - 1)",
        ),
        _Rule(  # version 1 is exempt: its predecessor is a tombstone, which may have been collected
            "previous row of the key is missing",
            "t.version != 1 AND t.revision > :compacted_revision"
            " AND NOT EXISTS (SELECT 1 FROM revisions p WHERE p.id = t.previous AND p.key = t.key)",
        ),
        _Rule(
            "leased key is missing from lease_keys",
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
            "head does not match its row",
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


class Verification:
    """One pass over all tables."""

    def __init__(self) -> None:
        self._scans = list(_SCANS)
        self._after: tuple[Any, ...] | None = None

    def step(self, connection: sqlite3.Connection, *, rows_max: int) -> bool:
        """Verify up to `rows_max` rows, and return whether the pass is complete. No transaction may be open.

        Raises:
            StateCorrupt: If a check fails.
        """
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
