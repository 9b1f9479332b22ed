"""How far a state has come: one row of counters, changed in the same transaction as all the rest (L9).

The tables of ``state.db``: what they hold, how they come to be, and how the file is opened.

- ``revisions``: every change of a key in the order in which it was applied. The truth; only ever appended to.
- ``head``: for each key its newest row in ``revisions``. It gives lookups and ranges their order by key.
- ``leases``, ``lease_keys``: which leases there are, and the keys that go with each.
- ``alarms``: what members found wrong.
- ``members``, ``configurations``, ``sessions``, ``answers``: the rest of the replicated state.
- ``progress``: one row of counters, changed in the same transaction as all the rest (L9).
- ``meta``: the format version and the limits under which the state was made; hashes of session tokens.

The views ``current_keys`` and ``history`` are for people with ``sqlite-utils`` or Datasette; no code here reads them.

Every table but the first two has a checksum in each row (``seals``), and what the tables are is checked as well.

``sqlite-utils`` creates; everything that runs more than once per start uses plain statements.

The pages of the database: how many there are, how many are free, and how free ones go back to the file system.

Where a state came from another node: its log says nothing of the slots that came with it.

What a node accepted in those slots may never have been chosen; only the log's cut takes it away, and a crash may come
first. So the state itself tells the next start where the log may begin, from the rename on that put it in place.
"""

import os
import sqlite3
from dataclasses import asdict
from typing import Final, NamedTuple

import sqlite_utils

from kvstore.state.checksums import CHECKSUMMED_TABLES, META, PROGRESS, record_checksum
from kvstore.state.errors import StateCorrupt, StateFailed, StateFormatError, translate_open_error
from kvstore.state.state_hash import EMPTY_DIGEST, HASH_VERSION
from kvstore.state.validation import Limits

__all__ = [
    "FORMAT_VERSION",
    "INCREMENTAL_VACUUM",
    "Pages",
    "Progress",
    "check_format",
    "clear_installed",
    "installed_end",
    "mark_installed",
    "open_state",
    "prepare",
    "read_progress",
    "write_progress",
]

_PROGRESS_ID = 0
_STORED_LIMIT_NAMES = {  # fields of `Limits` that have another name in the file format
    "responses_per_session_max": "answers_per_session_max",
    "response_bytes_per_session_max": "answer_bytes_per_session_max",
}


class Progress(NamedTuple):
    """The columns of the table, in their order. Ends are half open; revisions are counted from 1, rows too."""

    applied_end: int = 0
    revision: int = 1  # so that 0 can mean "now" in requests
    compacted_revision: int = 0
    gc_revision: int = 0
    rows_end: int = 1  # so that 0 can mean "none"
    sessions_opened: int = 0
    leader_round: int = 0
    leader_node: int = 0
    state_hash: str = EMPTY_DIGEST.hex()
    hash_version: int = HASH_VERSION
    hash_start_slot: int = 0


def read_progress(connection: sqlite3.Connection) -> Progress:
    """Raises StateDamaged."""
    rows = list(PROGRESS.read(connection))
    if len(rows) != 1:
        raise StateCorrupt(f"it has {len(rows)} rows of progress, not one")
    return Progress._make(rows[0][1:])


def write_progress(connection: sqlite3.Connection, progress: Progress) -> None:
    PROGRESS.write(connection, [(_PROGRESS_ID, *progress)])


FORMAT_VERSION: Final = 8
"""Goes up whenever a file of before could not be read, or not be written on."""

_CACHE_KIB = 64 * 1024
_WAL_BYTES = 5 << 20  # SQLite checkpoints after 1,000 frames of 4 KiB
_NORMAL = 1  # what `PRAGMA synchronous` reads back for NORMAL
INCREMENTAL_VACUUM = 2  # and `PRAGMA auto_vacuum` where free pages can be given back


def open_state(path: str | os.PathLike[str]) -> sqlite3.Connection:
    """Opens ``state.db`` for its one owner. WAL with ``synchronous=NORMAL``: the log is the durable copy.

    Free pages can be given back in small steps; a file that was made without that keeps them for what comes, until
    someone runs ``PRAGMA auto_vacuum = 2; VACUUM`` on it while the node is stopped.

    Settings are read back, since SQLite ignores what it cannot do without an error. Raises StateUnusable.
    """
    try:
        connection = sqlite3.connect(path, isolation_level=None, cached_statements=256)
        try:
            connection.execute(f"PRAGMA auto_vacuum = {INCREMENTAL_VACUUM}")  # takes only before anything was written
            (journal_mode,) = connection.execute("PRAGMA journal_mode = WAL").fetchone()
            connection.execute("PRAGMA synchronous = NORMAL")
            (synchronous,) = connection.execute("PRAGMA synchronous").fetchone()
            connection.execute(f"PRAGMA cache_size = -{_CACHE_KIB}")
            connection.execute(f"PRAGMA journal_size_limit = {_WAL_BYTES}")  # whatever a reader made it grow to
            if (journal_mode, synchronous) != ("wal", _NORMAL):
                raise StateFormatError(
                    f"{os.fspath(path)}: journal_mode and synchronous read back as {(journal_mode, synchronous)}, "
                    f"wanted {('wal', _NORMAL)}"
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
            raise StateCorrupt(f"its header asks for an SQLite that never was: {error}") from error
        raise StateFailed(f"cannot use the state {os.fspath(path)}: {error}") from error
    return connection


def _has_invalid_version_bytes(path: str | os.PathLike[str]) -> bool:
    """Bytes 18 and 19 say which versions may write and read the file; 1 and 2 are all that there are."""
    with open(path, "rb") as file:
        return not {*file.read(20)[18:]} <= {1, 2}


def _allocate_wal(connection: sqlite3.Connection, wal: str) -> None:
    """Gives the WAL the room that it grows to between two checkpoints: a disk that fills meets no commit at once.

    What lies behind its last frame is zeros, at which a recovery ends.
    """
    connection.execute("SELECT count(*) FROM sqlite_master").fetchone()  # creates it
    try:
        with open(wal, "r+b") as file:
            os.posix_fallocate(file.fileno(), 0, _WAL_BYTES)
    except OSError:
        return  # no room, or a file system that cannot: then it grows as it is written


def prepare(connection: sqlite3.Connection, limits: Limits) -> None:
    """Makes the tables of an empty database, or checks that they are those of this version, whole.

    Raises ``StateFormatError``, ``StateDamaged``.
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
    """Whether this version reads the state, and its tables are whole. Returns what ``meta`` has, by name.

    Raises ``StateFormatError``, ``StateDamaged``.
    """
    tables = [name for (name,) in connection.execute("SELECT name FROM sqlite_master WHERE type = 'table'")]
    if "meta" not in tables:
        if "revisions" in tables:
            raise StateCorrupt("it has no table meta")
        raise StateFormatError(f"not a state: the database has the tables {sorted(tables)} and no meta")
    # The version first, and as it is written: others may have written all else otherwise.
    row = connection.execute("SELECT * FROM meta WHERE name = 'format_version'").fetchone()
    if row is not None and row[1] != str(FORMAT_VERSION) and (len(row) == 2 or record_checksum(row[:2]) == row[2]):
        raise StateFormatError(
            f"the state was written in format {row[1]}, this program reads {FORMAT_VERSION}: start the node with the "
            "version of kvstore that wrote it, or let it make its state anew (kv-admin rebuild)"
        )
    meta = dict(META.read(connection, "ORDER BY name"))
    if meta.get("schema") != _fingerprint(connection):
        raise StateCorrupt("its tables are not those that it was made with")
    return meta


def _fingerprint(connection: sqlite3.Connection) -> str:
    """Of what the tables and views are. Not of where they lie: copies lie elsewhere."""
    return str(
        record_checksum(tuple(connection.execute("SELECT type, name, tbl_name, sql FROM sqlite_master ORDER BY name")))
    )


def _encode_limits(limits: Limits) -> dict[str, str]:
    return {_STORED_LIMIT_NAMES.get(name, name): str(value) for name, value in asdict(limits).items()}


def _check_limits(meta: dict[str, str], limits: Limits) -> None:
    stored = {name: value for name, value in meta.items() if name.endswith("_max")}
    wanted = _encode_limits(limits)
    if stored != wanted:
        raise StateFormatError(f"the state was made under the limits {stored}, this program was given {wanted}")


def _create(db: sqlite_utils.Database) -> None:
    # previous: the key's row before this one, 0: none. ordinal: counts the key's rows, across deletions.
    # milestone: the key's newest row before this one whose ordinal is a multiple of 64, 0: none (see `revisions`).
    # version 0: a tombstone, the key was deleted.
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
    """Creates a table; ``by_key`` keeps the rows themselves in the order of their key instead of beside an index."""
    sql = db.create_table_sql(name, columns, pk=pk if len(pk) > 1 else pk[0], not_null=columns)
    db.execute(sql.rstrip().rstrip(";") + (" WITHOUT ROWID" if without_rowid else ""))


def _readable(column: str) -> str:
    """Keys and values are bytes; where they are printable ASCII, people see text."""
    text = f"CAST({column} AS TEXT)"
    printable = f"{text} NOT GLOB '*[^ -~' || char(9, 10, 13) || ']*' AND instr({column}, x'00') = 0"
    return f"CASE WHEN {printable} THEN {text} ELSE {column} END"


_VACUUM_ONE = "PRAGMA incremental_vacuum(1)"  # of a greater number Python's module would only do the first
_IN_USE_PER_FREE = 4
"""So many pages in use keep one free: the next rows would only make the file grow again."""


class Pages:
    def __init__(self, connection: sqlite3.Connection) -> None:
        self._connection = connection

    def size_bytes(self) -> int:
        """Free ones included; without the WAL."""
        return self._pragma("page_count") * self._pragma("page_size")

    def size_in_use_bytes(self) -> int:
        return (self._pragma("page_count") - self._pragma("freelist_count")) * self._pragma("page_size")

    def give_back(self, pages_max: int) -> bool:
        """Some of those that new rows will not soon need, within a transaction. True while there are more.

        Never any of a file that was not made for it (``schema``).
        """
        spare = self._spare()
        for _ in range(min(pages_max, spare)):
            self._connection.execute(_VACUUM_ONE)
        return spare > pages_max

    def _spare(self) -> int:
        if self._pragma("auto_vacuum") != INCREMENTAL_VACUUM:
            return 0
        free = self._pragma("freelist_count")
        return free - (self._pragma("page_count") - free) // _IN_USE_PER_FREE

    def _pragma(self, name: str) -> int:
        (value,) = self._connection.execute(f"PRAGMA {name}").fetchone()
        return int(value)


_INSTALLED_END = "installed_end"


def mark_installed(connection: sqlite3.Connection) -> None:
    """Makes a state that was opened by a ``Store`` one that came whole from another node."""
    META.write(connection, [(_INSTALLED_END, str(read_progress(connection).applied_end))])


def installed_end(connection: sqlite3.Connection) -> int:
    """Slots below came with another node's state, durably; 0: none did."""
    return next((int(value) for _, value in META.read(connection, "WHERE name = ?", _INSTALLED_END)), 0)


def clear_installed(connection: sqlite3.Connection) -> None:
    """For a state that begins with a log of its own."""
    connection.execute("DELETE FROM meta WHERE name = ?", (_INSTALLED_END,))
