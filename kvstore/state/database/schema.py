"""The file format of `state.db`, and the code that creates and validates it.

- `revisions`: every change of a key, in the order of application. `previous` is the id of the key's preceding row.
- `leases`: the leases, without their keys. Only an index in memory lists keys by lease or in sorted order.
- `sessions`, `answers`: the clients' sequence numbers and cached responses, which deduplicate retried writes. These
  sessions are unrelated to etcd's lease-based ones.
- `members`, `configurations`, `alarms`: cluster metadata.
- `progress`: one row of counters, updated in the same transaction as the data, so that the two agree after a crash.
- `meta`: the format version, the limits that all replicas must share (`StateLimits`), a schema fingerprint, users,
  roles and the hashes of tokens.

The views `current_keys` and `history` exist for inspection with SQLite tools. The server does not read them.
"""

import sqlite3
from dataclasses import asdict
from typing import Final, NamedTuple

import sqlite_utils

from kvstore.state.database.tables import (
    CHECKSUMMED_TABLES,
    META,
    PROGRESS,
    delete_meta_value,
    read_meta_value,
    table_row_checksum,
)
from kvstore.state.errors import StateCorrupt, StateFormatError
from kvstore.state.limits import StateLimits
from kvstore.state.mvcc.history_table import HISTORY_COLUMNS
from kvstore.state.state_hash import EMPTY_DIGEST, HASH_VERSION

FORMAT_VERSION: Final = 9
"""Incremented by every incompatible change to the file format."""

_READABLE_FORMATS = ("8", str(FORMAT_VERSION))  # `kvstore.state.database.migration` converts format 8

_PROGRESS_ID = 0
_INSTALLED_END = "installed_end"  # the `meta` row that holds the `applied_end` of the last snapshot from a peer
_STORED_LIMIT_NAMES = {  # fields of `StateLimits` that have another name in the file format
    "responses_per_session_max": "answers_per_session_max",
    "response_bytes_per_session_max": "answer_bytes_per_session_max",
}


class Progress(NamedTuple):
    """The row of the `progress` table, in column order."""

    applied_end: int = 0  # the first slot that has not been applied
    revision: int = 1  # starts at 1 so that 0 can mean "now" in requests
    compacted_revision: int = 0
    gc_revision: int = 0  # revision of the last completed garbage collection
    next_row_id: int = 1  # in the `revisions` table; starts at 1 so that 0 can mean "none"
    sessions_opened: int = 0
    # The highest ballot in which any applied command was first proposed, kept to recognize lease expiries that a former
    # leader proposed. A ballot consists of a round and the id of the acceptor (node) that leads the round.
    highest_ballot_round: int = 0
    highest_ballot_acceptor: int = 0
    state_hash: str = EMPTY_DIGEST.hex()  # running hash of all changes since `state_hash_start_slot`
    hash_version: int = HASH_VERSION  # identifies the algorithm that computes `state_hash`
    state_hash_start_slot: int = 0


def read_progress(connection: sqlite3.Connection) -> Progress:
    """Read the `progress` row, or raise `StateCorrupt`."""
    rows = list(PROGRESS.read(connection))
    if len(rows) != 1:
        raise StateCorrupt(f"table progress has {len(rows)} rows, expected 1")
    return Progress._make(rows[0][1:])


def write_progress(connection: sqlite3.Connection, progress: Progress) -> None:
    """Replace the `progress` row."""
    PROGRESS.write(connection, [(_PROGRESS_ID, *progress)])


def create_or_validate(connection: sqlite3.Connection, limits: StateLimits) -> int:
    """Create the schema in an empty database, or validate an existing one.

    Returns:
        The database's format version.

    Raises:
        StateFormatError: If the format is unsupported or the stored limits differ from `limits`.
        StateCorrupt: If the schema or the `meta` table is corrupt.
    """
    connection.execute("BEGIN IMMEDIATE")
    with connection:  # commits, or rolls back on an exception
        if not connection.execute("SELECT name FROM sqlite_master").fetchall():
            create_schema(connection)
            META.write(connection, _encode_limits(limits).items())
            write_progress(connection, Progress())
        meta = check_format(connection)
        _check_limits(meta, limits)
    return int(meta["format_version"])


def check_format(connection: sqlite3.Connection) -> dict[str, str]:
    """Validate the format version and the schema.

    Returns:
        The contents of the `meta` table.

    Raises:
        StateFormatError: If the format is unsupported.
        StateCorrupt: If the schema or the `meta` table is corrupt.
    """
    tables = [name for (name,) in connection.execute("SELECT name FROM sqlite_master WHERE type = 'table'")]
    if "meta" not in tables:
        if "revisions" in tables:
            raise StateCorrupt("table meta is missing")
        raise StateFormatError(f"not a state database: table meta is missing; found {sorted(tables)}")
    # Read the version first and without `META`, because other formats may lay out the table differently.
    row = connection.execute("SELECT * FROM meta WHERE name = 'format_version'").fetchone()
    # The row is (name, value, checksum), or (name, value) in a format without checksums. An unknown version with a
    # wrong checksum is corruption, which `META.read` reports below.
    if row is not None and row[1] not in _READABLE_FORMATS and (len(row) == 2 or table_row_checksum(row[:2]) == row[2]):
        raise StateFormatError(
            f"the state database has format {row[1]}, but this release reads format {FORMAT_VERSION}: start the node "
            "with the release that wrote it, or run kv-admin rebuild"
        )
    meta = dict(META.read(connection, "ORDER BY name"))
    if "format_version" not in meta or meta.get("schema") != _fingerprint(connection):
        raise StateCorrupt("the schema does not match its fingerprint")
    return meta


def _fingerprint(connection: sqlite3.Connection) -> str:
    """Checksum the definitions of tables and views. Root page numbers are excluded, as they differ in a copy."""
    return str(
        table_row_checksum(
            tuple(connection.execute("SELECT type, name, tbl_name, sql FROM sqlite_master ORDER BY name"))
        )
    )


def _encode_limits(limits: StateLimits) -> dict[str, str]:
    return {_STORED_LIMIT_NAMES.get(name, name): str(value) for name, value in asdict(limits).items()}


def _check_limits(meta: dict[str, str], limits: StateLimits) -> None:
    stored = {name: value for name, value in meta.items() if name.endswith("_max")}
    expected = _encode_limits(limits)
    if stored != expected:
        raise StateFormatError(f"the state database was created with the limits {stored}, expected {expected}")


def create_schema(connection: sqlite3.Connection) -> None:
    """Create the tables and views that are missing, and record the format version and the schema's fingerprint."""
    db = sqlite_utils.Database(connection, recursive_triggers=False, execute_plugins=False)
    existing = db.table_names()
    if "revisions" not in existing:
        _create_table(db, "revisions", HISTORY_COLUMNS, pk=("id",))
    for table in CHECKSUMMED_TABLES:
        if table.name not in existing:
            _create_table(db, table.name, table.columns, pk=table.key, without_rowid=table.without_rowid)
    # The `record` column holds an encoded key-value pair, whose last bytes are the value.
    value = "substr(record, length(record) - value_length + 1)"
    pair = f"{_text_if_printable('r.key')} AS key, {_text_if_printable(value)} AS value"
    connection.execute(
        f"CREATE VIEW IF NOT EXISTS current_keys AS SELECT {pair},"  # noqa: S608 - constants
        " create_revision, revision AS mod_revision, version, lease FROM revisions r"
        " WHERE version > 0 AND id NOT IN (SELECT previous FROM revisions) ORDER BY r.key"
    )
    connection.execute(
        "CREATE VIEW IF NOT EXISTS history AS"  # noqa: S608 - constants
        " SELECT id, revision, CASE WHEN version = 0 THEN 'delete' ELSE 'put' END AS operation,"
        f" {pair}, create_revision, version, lease FROM revisions r ORDER BY id"
    )
    META.write(connection, [("format_version", str(FORMAT_VERSION)), ("schema", _fingerprint(connection))])


def _create_table(
    db: sqlite_utils.Database, name: str, columns: dict[str, type], *, pk: tuple[str, ...], without_rowid: bool = False
) -> None:
    sql = db.create_table_sql(name, columns, pk=pk if len(pk) > 1 else pk[0], not_null=columns)
    db.execute(sql.rstrip().rstrip(";") + (" WITHOUT ROWID" if without_rowid else ""))


def _text_if_printable(column: str) -> str:
    """Return SQL that shows a BLOB column as text if it is printable ASCII."""
    text = f"CAST({column} AS TEXT)"
    printable = f"{text} NOT GLOB '*[^ -~' || char(9, 10, 13) || ']*' AND instr({column}, x'00') = 0"
    return f"CASE WHEN {printable} THEN {text} ELSE {column} END"


def mark_as_installed_snapshot(connection: sqlite3.Connection) -> None:
    """Mark a validated database as a snapshot received from a peer.

    Values that this node accepted in the snapshot's slots may differ from the decided ones. Log truncation removes
    them, but a crash may come first. The mark is part of the snapshot's file, so the next start finds it and can finish
    the truncation.
    """
    META.write(connection, [(_INSTALLED_END, str(read_progress(connection).applied_end))])


def installed_snapshot_end(connection: sqlite3.Connection) -> int:
    """Return the `applied_end` of the last installed snapshot, or 0 if there was none."""
    return int(read_meta_value(connection, _INSTALLED_END) or 0)


def clear_installed_snapshot_mark(connection: sqlite3.Connection) -> None:
    """Remove the mark set by `mark_as_installed_snapshot`."""
    delete_meta_value(connection, _INSTALLED_END)
