"""The file format of `state.db`, and the code that creates, opens and validates it.

- `revisions`: every change of a key, in the order of application.
- `head`: the id of each key's newest row in `revisions`, sorted by key.
- `leases`, `lease_keys`: the leases and their attached keys.
- `sessions`, `answers`: client sessions and their cached responses.
- `members`, `configurations`, `alarms`: cluster metadata.
- `progress`: one row of counters, updated in the same transaction as the data (the Atomic apply invariant).
- `meta`: the format version, the `Limits`, a schema fingerprint, and hashes of session tokens.

The views `current_keys` and `history` exist for inspection with SQLite tools. The server does not read them.
"""

import os
import sqlite3
from dataclasses import asdict
from typing import Final, NamedTuple

import sqlite_utils

from kvstore import platform
from kvstore.state.checksums import CHECKSUMMED_TABLES, META, PROGRESS, record_checksum
from kvstore.state.errors import StateCorrupt, StateFailed, StateFormatError, translate_open_error
from kvstore.state.state_hash import EMPTY_DIGEST, HASH_VERSION
from kvstore.state.validation import Limits

FORMAT_VERSION: Final = 8
"""Incremented by every incompatible change to the file format."""

_CACHE_KIB = 64 * 1024
_WAL_BYTES = 5 << 20  # SQLite checkpoints after 1,000 frames of 4 KiB
_NORMAL = 1  # what `PRAGMA synchronous` reads back for NORMAL
INCREMENTAL_VACUUM = 2  # the `PRAGMA auto_vacuum` mode that can release free pages in steps

_PROGRESS_ID = 0
_INSTALLED_END = "installed_end"
_STORED_LIMIT_NAMES = {  # fields of `Limits` that have another name in the file format
    "responses_per_session_max": "answers_per_session_max",
    "response_bytes_per_session_max": "answer_bytes_per_session_max",
}


class Progress(NamedTuple):
    """The row of the `progress` table, in column order. Fields ending in `_end` are exclusive bounds."""

    applied_end: int = 0  # the first log position (slot) not yet applied
    revision: int = 1  # so that 0 can mean "now" in requests
    compacted_revision: int = 0
    gc_revision: int = 0  # revision of the last completed garbage collection
    rows_end: int = 1  # so that 0 can mean "none"
    sessions_opened: int = 0
    leader_round: int = 0  # with `leader_node`, the highest Paxos ballot of an applied batch
    leader_node: int = 0
    state_hash: str = EMPTY_DIGEST.hex()
    hash_version: int = HASH_VERSION
    hash_start_slot: int = 0


def read_progress(connection: sqlite3.Connection) -> Progress:
    """Read the `progress` row, or raise `StateCorrupt`."""
    rows = list(PROGRESS.read(connection))
    if len(rows) != 1:
        raise StateCorrupt(f"table progress has {len(rows)} rows, expected 1")
    return Progress._make(rows[0][1:])


def write_progress(connection: sqlite3.Connection, progress: Progress) -> None:
    """Replace the `progress` row."""
    PROGRESS.write(connection, [(_PROGRESS_ID, *progress)])


def open_state(path: str | os.PathLike[str]) -> sqlite3.Connection:
    """Open the writing connection to `state.db`.

    It uses WAL mode with `synchronous=NORMAL`, which suffices because the acceptor log is the durable copy. Settings
    are read back, since SQLite silently ignores those it cannot apply.

    Raises:
        StateUnusable: If the file cannot be opened or is corrupt.
    """
    try:
        connection = sqlite3.connect(path, isolation_level=None, cached_statements=256)
        try:
            platform.enable_full_fsync(connection)
            connection.execute(f"PRAGMA auto_vacuum = {INCREMENTAL_VACUUM}")  # only affects a new file
            (journal_mode,) = connection.execute("PRAGMA journal_mode = WAL").fetchone()
            connection.execute("PRAGMA synchronous = NORMAL")
            (synchronous,) = connection.execute("PRAGMA synchronous").fetchone()
            connection.execute(f"PRAGMA cache_size = -{_CACHE_KIB}")
            connection.execute(f"PRAGMA journal_size_limit = {_WAL_BYTES}")  # shrink it after a long read
            if (journal_mode, synchronous) != ("wal", _NORMAL):
                raise StateFormatError(
                    f"{os.fspath(path)}: journal_mode and synchronous read back as {(journal_mode, synchronous)}, "
                    f"expected {('wal', _NORMAL)}"
                )
            _allocate_wal(connection, f"{os.fspath(path)}-wal")
        except BaseException:
            connection.close()
            raise
    except (sqlite3.Error, UnicodeDecodeError) as error:
        cause = translate_open_error(error)
        if isinstance(cause, StateCorrupt):
            raise cause from error
        if getattr(error, "sqlite_errorcode", 0) == sqlite3.SQLITE_READONLY and _has_invalid_version_bytes(path):
            raise StateCorrupt(f"invalid version in the SQLite header: {error}") from error
        raise StateFailed(f"cannot use the state database {os.fspath(path)}: {error}") from error
    return connection


def _has_invalid_version_bytes(path: str | os.PathLike[str]) -> bool:
    """Check the write and read versions in bytes 18 and 19 of the SQLite header, which must be 1 or 2."""
    with open(path, "rb") as file:
        return not {*file.read(20)[18:]} <= {1, 2}


def _allocate_wal(connection: sqlite3.Connection, wal: str) -> None:
    """Preallocate the WAL, so that commits do not fail as soon as the disk is full. WAL recovery ignores the zeros."""
    connection.execute("SELECT count(*) FROM sqlite_master").fetchone()  # creates the WAL file
    try:
        with open(wal, "r+b") as file:
            platform.allocate(file.fileno(), _WAL_BYTES)
    except OSError:
        return  # disk full or fallocate unsupported: the WAL grows on demand instead


def prepare(connection: sqlite3.Connection, limits: Limits) -> None:
    """Create the schema in an empty database, or validate an existing one.

    Raises:
        StateFormatError: If the format is unsupported or the stored limits differ from `limits`.
        StateCorrupt: If the schema or the `meta` table is corrupt.
    """
    connection.execute("BEGIN IMMEDIATE")
    try:
        db = sqlite_utils.Database(connection, recursive_triggers=False, execute_plugins=False)
        if not db.table_names():
            _create(db)
            meta = _encode_limits(limits)
            meta |= {"format_version": str(FORMAT_VERSION), "schema": _fingerprint(connection)}
            META.write(connection, meta.items())
            write_progress(connection, Progress())
        _check_limits(check_format(connection), limits)
        connection.execute("COMMIT")
    except BaseException:
        if connection.in_transaction:
            connection.execute("ROLLBACK")
        raise


def check_format(connection: sqlite3.Connection) -> dict[str, str]:
    """Validate the format version and the schema, and return the contents of `meta`.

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
    if row is not None and row[1] != str(FORMAT_VERSION) and (len(row) == 2 or record_checksum(row[:2]) == row[2]):
        raise StateFormatError(
            f"the state database has format {row[1]}, but this release reads format {FORMAT_VERSION}: start the node "
            "with the release that wrote it, or run kv-admin rebuild"
        )
    meta = dict(META.read(connection, "ORDER BY name"))
    if meta.get("schema") != _fingerprint(connection):
        raise StateCorrupt("the schema does not match its fingerprint")
    return meta


def _fingerprint(connection: sqlite3.Connection) -> str:
    """Checksum the definitions of tables and views. Root page numbers are excluded, as they differ in a copy."""
    return str(
        record_checksum(tuple(connection.execute("SELECT type, name, tbl_name, sql FROM sqlite_master ORDER BY name")))
    )


def _encode_limits(limits: Limits) -> dict[str, str]:
    return {_STORED_LIMIT_NAMES.get(name, name): str(value) for name, value in asdict(limits).items()}


def _check_limits(meta: dict[str, str], limits: Limits) -> None:
    stored = {name: value for name, value in meta.items() if name.endswith("_max")}
    expected = _encode_limits(limits)
    if stored != expected:
        raise StateFormatError(f"the state database was created with the limits {stored}, expected {expected}")


def _create(db: sqlite_utils.Database) -> None:
    # `previous` and `milestone` link to older rows of the same key, or are 0 (see the `revisions` module).
    # `ordinal` numbers the key's rows and, unlike `version`, is not reset by a delete.
    _create_table(
        db,
        "revisions",
        {"id": int, "revision": int, "key": bytes, "value": bytes, "create_revision": int, "version": int, "lease": int}
        | {"previous": int, "milestone": int, "ordinal": int, "checksum": int},
        pk=("id",),
    )
    _create_table(db, "head", {"key": bytes, "row": int, "deleted": int}, pk=("key",), without_rowid=True)
    for table in CHECKSUMMED_TABLES:
        _create_table(db, table.name, table.columns, pk=table.key, without_rowid=table.without_rowid)
    db.create_view(
        "current_keys",
        f"SELECT {_readable('r.key')} AS key, {_readable('r.value')} AS value, r.create_revision AS create_revision,"  # noqa: S608 - constants
        " r.revision AS mod_revision, r.version AS version, r.lease AS lease"
        " FROM head h JOIN revisions r ON r.id = h.row WHERE h.deleted = 0 ORDER BY h.key",
    )
    db.create_view(
        "history",
        "SELECT id, revision, CASE WHEN version = 0 THEN 'delete' ELSE 'put' END AS operation,"  # noqa: S608 - constants
        f" {_readable('key')} AS key, {_readable('value')} AS value, create_revision, version, lease"
        " FROM revisions ORDER BY id",
    )


def _create_table(
    db: sqlite_utils.Database, name: str, columns: dict[str, type], *, pk: tuple[str, ...], without_rowid: bool = False
) -> None:
    sql = db.create_table_sql(name, columns, pk=pk if len(pk) > 1 else pk[0], not_null=columns)
    db.execute(sql.rstrip().rstrip(";") + (" WITHOUT ROWID" if without_rowid else ""))


def _readable(column: str) -> str:
    """Return SQL that shows a BLOB column as text if it is printable ASCII."""
    text = f"CAST({column} AS TEXT)"
    printable = f"{text} NOT GLOB '*[^ -~' || char(9, 10, 13) || ']*' AND instr({column}, x'00') = 0"
    return f"CASE WHEN {printable} THEN {text} ELSE {column} END"


def mark_installed(connection: sqlite3.Connection) -> None:
    """Mark a validated database as a snapshot received from a peer.

    Values that this node accepted in the snapshot's slots may never have been chosen. Log truncation removes them, but
    a crash may come first. The mark is installed atomically with the file, so the next start can finish the truncation.
    """
    META.write(connection, [(_INSTALLED_END, str(read_progress(connection).applied_end))])


def installed_end(connection: sqlite3.Connection) -> int:
    """Return the `applied_end` of the last installed snapshot, or 0 if there was none."""
    return next((int(value) for _, value in META.read(connection, "WHERE name = ?", _INSTALLED_END)), 0)


def clear_installed(connection: sqlite3.Connection) -> None:
    """Remove the mark set by `mark_installed`."""
    connection.execute("DELETE FROM meta WHERE name = ?", (_INSTALLED_END,))
