"""The file format of `state.db`, and the code that creates, opens and validates it.

- `revisions`: every change of a key, in the order of application. `previous` is the id of the key's preceding row.
- `leases`: the leases. Their keys, like the order of all keys, are only in the in-memory index.
- `sessions`, `answers`: the clients' sequence numbers and cached responses, which deduplicate retried writes.
- `members`, `configurations`, `alarms`: cluster metadata.
- `progress`: one row of counters, updated in the same transaction as the data, so that the two agree after a crash.
- `meta`: the format version, the `Limits`, a schema fingerprint, and hashes of the secrets that resume sessions.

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
from kvstore.state.rows import COLUMNS
from kvstore.state.state_hash import EMPTY_DIGEST, HASH_VERSION
from kvstore.state.validation import Limits

FORMAT_VERSION: Final = 9
"""Incremented by every incompatible change to the file format."""

_READABLE_FORMATS = ("8", str(FORMAT_VERSION))  # `kvstore.state.migration` converts format 8

_CACHE_KIB = 16 * 1024
PAGE_BYTES = 16 << 10  # a 4 KiB page holds only one value of 2 kB, and each page costs system calls
_CHECKPOINT_BYTES = 4 << 20
_WAL_BYTES = 5 << 20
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
    rows_end: int = 1  # the next id in `revisions`; starts at 1 so that 0 can mean "none"
    sessions_opened: int = 0
    leader_round: int = 0  # with `leader_node`, the highest Paxos ballot of an applied batch of commands
    leader_node: int = 0
    state_hash: str = EMPTY_DIGEST.hex()  # running digest of all changes since `hash_start_slot`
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

    It uses WAL mode with `synchronous=NORMAL`, which suffices because the Paxos log is the durable copy. Settings
    are read back, since SQLite silently ignores those it cannot apply.

    Returns:
        The configured connection.

    Raises:
        StateCorrupt: If the file is corrupt.
        StateFormatError: If SQLite ignored a setting.
        StateFailed: If the file cannot be opened for another reason.
    """
    try:
        connection = sqlite3.connect(path, isolation_level=None, cached_statements=256)
        try:
            platform.enable_full_fsync(connection)
            connection.execute(f"PRAGMA page_size = {PAGE_BYTES}")
            connection.execute(f"PRAGMA auto_vacuum = {INCREMENTAL_VACUUM}")  # both affect only a new file
            (journal_mode,) = connection.execute("PRAGMA journal_mode = WAL").fetchone()
            connection.execute("PRAGMA synchronous = NORMAL")
            (synchronous,) = connection.execute("PRAGMA synchronous").fetchone()
            (page_bytes,) = connection.execute("PRAGMA page_size").fetchone()
            connection.execute(f"PRAGMA wal_autocheckpoint = {_CHECKPOINT_BYTES // page_bytes}")
            connection.execute("PRAGMA secure_delete = FAST")  # some builds would write zeros to every freed page
            connection.execute(f"PRAGMA cache_size = -{_CACHE_KIB}")
            connection.execute(f"PRAGMA journal_size_limit = {_WAL_BYTES}")  # shrink a WAL that grew in a long read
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


def prepare(connection: sqlite3.Connection, limits: Limits) -> int:
    """Create the schema in an empty database, or validate an existing one.

    Returns:
        The database's format version.

    Raises:
        StateFormatError: If the format is unsupported or the stored limits differ from `limits`.
        StateCorrupt: If the schema or the `meta` table is corrupt.
    """
    connection.execute("BEGIN IMMEDIATE")
    try:
        if not connection.execute("SELECT name FROM sqlite_master").fetchall():
            create_schema(connection)
            META.write(connection, _encode_limits(limits).items())
            write_progress(connection, Progress())
        meta = check_format(connection)
        _check_limits(meta, limits)
        connection.execute("COMMIT")
    except BaseException:
        if connection.in_transaction:
            connection.execute("ROLLBACK")
        raise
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
    # An unknown version with a wrong checksum (the third column, if any) is corruption, which `META` reports below.
    if row is not None and row[1] not in _READABLE_FORMATS and (len(row) == 2 or record_checksum(row[:2]) == row[2]):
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
        record_checksum(tuple(connection.execute("SELECT type, name, tbl_name, sql FROM sqlite_master ORDER BY name")))
    )


def _encode_limits(limits: Limits) -> dict[str, str]:
    return {_STORED_LIMIT_NAMES.get(name, name): str(value) for name, value in asdict(limits).items()}


def _check_limits(meta: dict[str, str], limits: Limits) -> None:
    stored = {name: value for name, value in meta.items() if name.endswith("_max")}
    expected = _encode_limits(limits)
    if stored != expected:
        raise StateFormatError(f"the state database was created with the limits {stored}, expected {expected}")


def create_schema(connection: sqlite3.Connection) -> None:
    """Create the tables and views that are missing, and record the format version and the schema's fingerprint."""
    db = sqlite_utils.Database(connection, recursive_triggers=False, execute_plugins=False)
    existing = db.table_names()
    if "revisions" not in existing:
        _create_table(db, "revisions", COLUMNS, pk=("id",))
    for table in CHECKSUMMED_TABLES:
        if table.name not in existing:
            _create_table(db, table.name, table.columns, pk=table.key, without_rowid=table.without_rowid)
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
