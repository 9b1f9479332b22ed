"""The file format of `state.db`, and the code that creates and validates it.

- `revisions`: every change of a key, in the order of application. `previous` is the id of the key's preceding row.
- `leases`: the leases, without their keys. `ttl_s` is negated for a lease that is deleted when it loses its last key.
  `expires_at_ms` is 2**62 while the lease is delegated, which means that the leader renews it in memory.
- `retry_sessions`, `responses`: the clients' sequence numbers and cached responses.
- `members`, `configurations`, `alarms`: cluster metadata.
- `authors`, `time_resets`: the authors' names and the time corrections for the stamps in `revisions`
  (`kvstore.state.mvcc.stamps`).
- `runs`: who proposed the applied slots. Peers compare this information (`kvstore.state.slots.timeline`).
- `progress`: one row of counters. It is updated in the same transaction as the data, so that the counters match the
  data after a crash.
- `meta`: the format version, the limits that all replicas must share (`StateLimits`), a schema fingerprint, users,
  roles, the hashes of tokens, and the quotas of folders.

The file has no index that lists the keys in sorted order or by lease. That index exists only in memory.

The views `current_keys` and `history` exist for inspection with SQLite tools. The server does not read them. Such tools
may add views and statistics, which the server ignores. The server refuses a database with any other addition, because
the addition could change the effect of a write.
"""

import re
import sqlite3
from contextlib import closing
from dataclasses import asdict
from functools import cache
from typing import Final, NamedTuple

from kvstore.state.database.tables import (
    AUTHORS,
    CHECKSUMMED_TABLES,
    META,
    PROGRESS,
    delete_meta_value,
    read_meta_value,
    table_row_checksum,
)
from kvstore.state.errors import StateCorrupt, StateFormatError, StateSchemaExtended
from kvstore.state.limits.folder_quotas import QUOTAS_FORMAT_VERSION
from kvstore.state.limits.state_limits import StateLimits
from kvstore.state.mvcc.history_table import HISTORY_COLUMNS
from kvstore.state.mvcc.stamps import CAUSES
from kvstore.state.slots.state_hash import EMPTY_DIGEST
from kvstore.system.sqlite import APPLICATION_ID, describe_additions

FORMAT_VERSION: Final = 11
"""The format of a new database. Every incompatible change needs a new number; see also `QUOTAS_FORMAT_VERSION`."""

OWN_NAMES: Final = frozenset(
    {"revisions", *(table.name for table in CHECKSUMMED_TABLES), "leases_by_expiry", "current_keys", "history"}
)
"""The names of all tables, indexes and views that `_create_schema` creates."""

# The tables that SQLite creates for ANALYZE and AUTOINCREMENT.
_SQLITE_TABLES: Final = (
    "CREATE TABLE sqlite_stat1(tbl,idx,stat)",
    "CREATE TABLE sqlite_stat4(tbl,idx,neq,nlt,ndlt,sample)",
    "CREATE TABLE sqlite_sequence(name,seq)",
)
_COLUMN_TYPES: Final = {int: "INTEGER", str: "TEXT", bytes: "BLOB"}
_PROGRESS_ID = 0  # the primary key of the only row of `progress`

_INSTALLED_END = "installed_snapshot_end"  # the `meta` row with the `applied_end` of the last snapshot from a peer
BUMP_PENDING_ROW: Final = "revision_bump_pending"
"""The name of the `meta` row that tells a restored node to raise its revision at its first start.

The restore writes this row (see `kvstore.state.restore`). The row's value is `applied_end` at the time of the restore.
"""
BUMPED_TO_ROW: Final = "revision_bumped_to"
"""The `meta` row that holds the first revision after a restore."""
RESTORED_FROM_ROW: Final = "restored_from"
"""The `meta` row that describes the backup from which the cluster was restored."""
GC_RESUME_ROW: Final = "gc_resume_row"
"""The `meta` row that holds the row id at which garbage collection resumes after a restart.

Without this row, a node that is restarted often would begin a long collection again each time, and never finish it.
"""


class Progress(NamedTuple):
    """The row of the `progress` table, in column order."""

    applied_end: int = 0
    revision: int = 1  # starts at 1 so that 0 can mean "now" in requests
    compacted_revision: int = 0
    gc_revision: int = 0  # the compacted revision up to which garbage collection has finished
    next_row_id: int = 1  # the id of the next row of `revisions`; starts at 1 so that 0 can mean "none"
    sessions_opened: int = 0
    clock_ms: int = 0  # this field and the next four hold the `LeaseClock`
    clock_round: int = 0
    clock_acceptor_id: int = 0
    clock_batches_end: int = 0
    clock_other_ballots_end: int = 0
    time_ms: int = 0  # the Unix time with which the latest batch stamped its changes
    state_hash: str = EMPTY_DIGEST.hex()


def read_progress(connection: sqlite3.Connection) -> Progress:
    """Read the `progress` row, or raise `StateCorrupt`."""
    rows = list(PROGRESS.read(connection))
    if len(rows) != 1:
        raise StateCorrupt(f"table progress has {len(rows)} rows, expected 1")
    _id, *counters = rows[0]
    return Progress._make(counters)


def write_progress(connection: sqlite3.Connection, progress: Progress) -> None:
    """Replace the `progress` row."""
    PROGRESS.write(connection, [(_PROGRESS_ID, *progress)])


def create_or_validate(connection: sqlite3.Connection, limits: StateLimits) -> None:
    """Create the schema in an empty database, or validate an existing one.

    Raises:
        StateFormatError: If the format is unsupported or the stored limits differ from `limits`.
        StateSchemaExtended: If another program has added to the schema.
        StateCorrupt: If the schema or the `meta` table is corrupt.
    """
    connection.execute("BEGIN IMMEDIATE")
    with connection:  # commits, or rolls back on an exception
        if not connection.execute("SELECT name FROM sqlite_master").fetchall():
            _create_schema(connection)
            META.write(connection, _encode_limits(limits).items())
            AUTHORS.write(connection, CAUSES.items())
            write_progress(connection, Progress())
        meta = check_format(connection)
        _check_limits(meta, limits)


def check_format(connection: sqlite3.Connection) -> dict[str, str]:
    """Validate the format version and the schema, and return the contents of the `meta` table.

    Raises:
        StateFormatError: If the format is unsupported.
        StateSchemaExtended: If another program has added to the schema.
        StateCorrupt: If the schema or the `meta` table is corrupt.
    """
    tables = [name for (name,) in connection.execute("SELECT name FROM sqlite_master WHERE type = 'table'")]
    if "meta" not in tables:
        if "revisions" in tables:
            raise StateCorrupt("table meta is missing")
        raise StateFormatError(f"not a state database: table meta is missing; found {sorted(tables)}")

    meta = dict(META.read(connection, "ORDER BY name"))
    version = int(meta.get("format_version", FORMAT_VERSION))
    if version not in (FORMAT_VERSION, QUOTAS_FORMAT_VERSION):
        raise StateFormatError(
            f"the state database has format {version}, but this release reads format {FORMAT_VERSION} or "
            f"{QUOTAS_FORMAT_VERSION}: start the node with the release that wrote it"
        )
    if "format_version" not in meta or meta.get("schema") != _fingerprint(connection):
        refuse_additions(connection)
        raise StateCorrupt("the schema does not match its fingerprint")
    return meta


def refuse_additions(connection: sqlite3.Connection) -> None:
    """Raise `StateSchemaExtended` if another program has added a table, column, index or trigger."""
    with closing(_new_database()) as own:
        problem = describe_additions(connection, own, file_name="state.db")
    if problem is not None:
        raise StateSchemaExtended(problem)


def check_untrusted_schema(connection: sqlite3.Connection) -> None:
    """Raise `StateCorrupt` if an untrusted database defines anything that a state database does not define.

    Such a file could contain a trigger, a generated column, or a view in place of a table. Their SQL would run as part
    of our queries, and could produce endless data. The fingerprint (the checksum of the schema in the `meta` table) is
    no protection, because whoever made the file can also compute a matching fingerprint.
    """
    unknown_definitions = _definitions(connection).items() - _own_definitions().items()
    if unknown_definitions:
        first_name = min(repr(name) for _, name in unknown_definitions)
        raise StateCorrupt(f"the definition of {first_name} is not this release's")


def _definitions(connection: sqlite3.Connection) -> dict[str, str]:
    """Map the SQL text of each object in the schema, with spaces and quotes removed, to the object's name."""
    rows = _read_schema(connection)
    return {re.sub(r'[\s"\[\]]', "", str(sql)): name for _, name, _, sql in rows if sql is not None}


def _read_schema(connection: sqlite3.Connection) -> list[tuple[str, str, str, str | None]]:
    """Return the type, name, table and SQL of each object in the schema.

    SQLite's own tables are left out, and so are the views that other programs have added.
    """
    rows = connection.execute("SELECT type, name, tbl_name, sql FROM sqlite_master ORDER BY name")
    return [
        (kind, name, table, sql)
        for kind, name, table, sql in rows
        if sql not in _SQLITE_TABLES and not (kind == "view" and _is_foreign_name(name))
    ]


def _is_foreign_name(name: object) -> bool:
    """Return whether `name` is certain to differ from all of `OWN_NAMES` when SQLite compares names.

    SQLite ignores case, and cuts a name off at a zero byte.
    """
    return isinstance(name, str) and "\0" not in name and name.lower() not in OWN_NAMES


@cache
def _own_definitions() -> dict[str, str]:
    """Return the `_definitions` of a new database that this release creates."""
    with closing(_new_database()) as connection:
        return _definitions(connection)


def _new_database() -> sqlite3.Connection:
    connection = sqlite3.connect(":memory:", isolation_level=None)
    _create_schema(connection)
    return connection


def drop_statistics(connection: sqlite3.Connection) -> None:
    """Drop the statistics tables that another program's ANALYZE has created, in the caller's transaction.

    Nothing would update the statistics. If a table was nearly empty when it was analyzed, SQLite would keep scanning
    the whole table for every lookup, however large the table became.
    """
    for (table,) in connection.execute("SELECT name FROM sqlite_master WHERE name GLOB 'sqlite_stat[14]'").fetchall():
        connection.execute(f"DROP TABLE {table}")
        # Reload the schema. Otherwise the connection would keep using the statistics that it has already loaded.
        connection.execute("PRAGMA writable_schema = RESET")


def write_fingerprint(connection: sqlite3.Connection) -> None:
    """Record the schema's fingerprint. Call this after creating the schema or copying another database's `meta`."""
    META.write(connection, [("schema", _fingerprint(connection))])


def _fingerprint(connection: sqlite3.Connection) -> str:
    """Checksum the definitions of tables and views. Root page numbers are excluded, as they differ in a copy."""
    return str(table_row_checksum(tuple(_read_schema(connection))))


def _encode_limits(limits: StateLimits) -> dict[str, str]:
    return {name: str(value) for name, value in asdict(limits).items()}


def _check_limits(meta: dict[str, str], limits: StateLimits) -> None:
    stored = {name: value for name, value in meta.items() if name.endswith("_max")}
    expected = _encode_limits(limits)
    if stored != expected:
        raise StateFormatError(f"the state database was created with the limits {stored}, expected {expected}")


def _create_schema(connection: sqlite3.Connection) -> None:
    """Create the tables and views, and record the format version and the schema's fingerprint."""
    connection.execute(f"PRAGMA application_id = {APPLICATION_ID}")
    _create_table(connection, "revisions", HISTORY_COLUMNS, pk=("id",))
    for table in CHECKSUMMED_TABLES:
        _create_table(connection, table.name, table.columns, pk=table.key, without_rowid=table.without_rowid)
    connection.execute("CREATE INDEX leases_by_expiry ON leases (expires_at_ms)")
    _create_views(connection)
    META.write(connection, [("format_version", str(FORMAT_VERSION))])
    write_fingerprint(connection)


def _create_views(connection: sqlite3.Connection) -> None:
    # The `record` column holds an encoded key-value pair, whose last bytes are the value.
    value = "substr(record, length(record) - value_length + 1)"
    pair = f"{_text_if_printable('r.key')} AS key, {_text_if_printable(value)} AS value"
    # A key is live if its newest row is not a tombstone (version 0). A row is the newest of its key if no other row
    # refers to it as `previous`.
    connection.execute(
        f"CREATE VIEW current_keys AS SELECT {pair},"  # noqa: S608 - constants
        " create_revision, revision AS mod_revision, version, lease FROM revisions r"
        " WHERE version > 0 AND id NOT IN (SELECT previous FROM revisions) ORDER BY r.key"
    )

    # If the cluster's time was set back after a row was written, the row's time is shown as at most the corrected time
    # (see `kvstore.state.mvcc.stamps`). A time of 0 means unknown, and is shown as NULL.
    reset_time_ms = "SELECT time_ms FROM time_resets WHERE revision >= r.revision ORDER BY revision LIMIT 1"
    time_ms = f"nullif(min(time_ms, ifnull(({reset_time_ms}), time_ms)), 0)"
    connection.execute(
        "CREATE VIEW history AS"  # noqa: S608 - constants
        " SELECT id, revision, CASE WHEN version = 0 THEN 'delete' ELSE 'put' END AS operation,"
        f" {pair}, create_revision, version, lease,"
        f" strftime('%Y-%m-%dT%H:%M:%fZ', {time_ms} / 1000.0, 'unixepoch') AS time,"
        " (SELECT nullif(name, '') FROM authors WHERE id = r.author) AS author FROM revisions r ORDER BY id"
    )


def _create_table(
    connection: sqlite3.Connection,
    name: str,
    columns: dict[str, type],
    *,
    pk: tuple[str, ...],
    without_rowid: bool = False,
) -> None:
    """Create a table.

    The `CREATE` statement is built by hand, because the schema's fingerprint is a checksum of its exact text.
    """
    definitions = []
    for column, kind in columns.items():
        primary_key = " PRIMARY KEY" if pk == (column,) else ""
        definitions.append(f'"{column}" {_COLUMN_TYPES[kind]}{primary_key} NOT NULL')
    if len(pk) > 1:
        key_columns = ", ".join(f'"{column}"' for column in pk)
        definitions.append(f"PRIMARY KEY ({key_columns})")
    body = ",\n   ".join(definitions)
    options = " WITHOUT ROWID" if without_rowid else ""
    connection.execute(f'CREATE TABLE "{name}" (\n   {body}\n){options}')


def _text_if_printable(column: str) -> str:
    """Return SQL that shows a BLOB column as text if it is printable ASCII."""
    text = f"CAST({column} AS TEXT)"
    printable = f"{text} NOT GLOB '*[^ -~' || char(9, 10, 13) || ']*' AND instr({column}, x'00') = 0"
    return f"CASE WHEN {printable} THEN {text} ELSE {column} END"


def mark_as_installed_snapshot(connection: sqlite3.Connection) -> None:
    """Mark a validated database as a snapshot received from a peer.

    After installing a snapshot, the node must delete the slots that the snapshot covers from its acceptor log. In those
    slots, the log may hold values that the node accepted but that were not chosen. The node may crash between
    installing the snapshot and truncating the log. The mark is stored in the snapshot's own file, so it tells the node
    at its next start to finish the truncation.
    """
    META.write(connection, [(_INSTALLED_END, str(read_progress(connection).applied_end))])


def installed_snapshot_end(connection: sqlite3.Connection) -> int:
    """Return the `applied_end` of the last installed snapshot, or 0 if there was none."""
    return int(read_meta_value(connection, _INSTALLED_END) or 0)


def clear_installed_snapshot_mark(connection: sqlite3.Connection) -> None:
    """Remove the mark set by `mark_as_installed_snapshot`."""
    delete_meta_value(connection, _INSTALLED_END)
