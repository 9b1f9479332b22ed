"""The writing connection to `state.db`: its settings, error handling, WAL checkpoints and disk space."""

import os
import sqlite3
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress

from kvstore.state.errors import (
    StateCorrupt,
    StateFailed,
    StateFormatError,
    StateFull,
    StateSchemaExtended,
    StateUnusable,
    translate_error,
    translate_open_error,
)
from kvstore.system import platform
from kvstore.system.sqlite import APPLICATION_ID, avoid_temporary_files, database_path

_CACHE_KIB = 16 * 1024  # SQLite's page cache
# The size of a database page. With SQLite's default of 4 KiB, a page would hold only one value of 2 kB, so reading and
# writing such values would take more system calls.
PAGE_BYTES = 16 << 10
CHECKPOINT_BYTES = 4 << 20  # the growth of the WAL that triggers a checkpoint
WAL_BYTES = 5 << 20  # The WAL is preallocated to this size. If it grows larger, it is later truncated to this size.

_WRITE_VERSION_MAX = 2  # see https://sqlite.org/fileformat.html#file_format_version_numbers
_SYNCHRONOUS_NORMAL = 1  # the value that `PRAGMA synchronous` reads back for NORMAL
_INCREMENTAL_VACUUM = 2  # the `PRAGMA auto_vacuum` mode that can release free pages in steps
# Vacuuming leaves one free page in the file for every four used pages, so that the next writes need not grow the file
# again.
_USED_PAGES_PER_FREE_PAGE = 4


def open_state(path: str | os.PathLike[str]) -> sqlite3.Connection:
    """Open the writing connection to `state.db`.

    The connection uses WAL mode with `synchronous=NORMAL`, which suffices because the Paxos log is the durable copy.
    Both settings are read back, since SQLite silently ignores a setting that it cannot apply.

    Raises:
        StateCorrupt: If the file is corrupt.
        StateFormatError: If SQLite ignored a setting.
        StateFailed: If the file cannot be opened for another reason.
    """
    try:
        connection = sqlite3.connect(path, isolation_level=None, cached_statements=256)
        try:
            _configure_file(connection)
            _configure_connection(connection, path)
            _allocate_wal(connection, f"{os.fspath(path)}-wal")
        except BaseException:
            connection.close()
            raise
    except (sqlite3.Error, UnicodeDecodeError) as error:
        cause = translate_open_error(error)
        if isinstance(cause, StateCorrupt | StateFull):
            raise cause from error
        if getattr(error, "sqlite_errorcode", 0) == sqlite3.SQLITE_READONLY:
            check_write_version(path)
        raise StateFailed(f"cannot use the state database {os.fspath(path)}: {error}") from error
    return connection


def create_scratch_state(path: str | os.PathLike[str]) -> sqlite3.Connection:
    """Create a database that will later become a `state.db`. Any thread may use the connection.

    The database has no journal, so the caller must delete the file if a write fails.
    """
    connection = sqlite3.connect(path, isolation_level=None, check_same_thread=False)
    try:
        connection.execute("PRAGMA journal_mode = OFF")
        _configure_file(connection)
        connection.execute(f"PRAGMA application_id = {APPLICATION_ID}")
        # Sync each commit, because a single large sync at the end would stall the writes to the acceptor log.
        connection.execute("PRAGMA synchronous = NORMAL")
    except BaseException:
        connection.close()
        raise
    return connection


def _configure_file(connection: sqlite3.Connection) -> None:
    platform.enable_full_fsync(connection)
    # The next two settings take effect only in a new file.
    connection.execute(f"PRAGMA page_size = {PAGE_BYTES}")
    connection.execute(f"PRAGMA auto_vacuum = {_INCREMENTAL_VACUUM}")


def _configure_connection(connection: sqlite3.Connection, path: str | os.PathLike[str]) -> None:
    (journal_mode,) = connection.execute("PRAGMA journal_mode = WAL").fetchone()
    connection.execute("PRAGMA synchronous = NORMAL")
    (synchronous,) = connection.execute("PRAGMA synchronous").fetchone()

    (page_bytes,) = connection.execute("PRAGMA page_size").fetchone()
    connection.execute(f"PRAGMA wal_autocheckpoint = {CHECKPOINT_BYTES // page_bytes}")
    # Without this setting, some builds of SQLite would overwrite every freed page with zeros.
    connection.execute("PRAGMA secure_delete = FAST")
    connection.execute(f"PRAGMA cache_size = -{_CACHE_KIB}")
    avoid_temporary_files(connection)
    # A long read keeps the WAL from being restarted, so the WAL file grows. This setting shrinks the file afterwards.
    connection.execute(f"PRAGMA journal_size_limit = {WAL_BYTES}")

    found = (journal_mode, synchronous)
    expected = ("wal", _SYNCHRONOUS_NORMAL)
    if found != expected:
        raise StateFormatError(
            f"{os.fspath(path)}: journal_mode and synchronous read back as {found}, expected {expected}"
        )


def check_write_version(path: str | os.PathLike[str]) -> None:
    """Raise `StateCorrupt` if byte 18 of the header has a value with which SQLite treats the file as read-only.

    This process must have no connection to the file, because closing a file releases the process's locks on it.
    """
    with open(path, "rb") as file:
        version = int.from_bytes(file.read(19)[18:])
    if version > _WRITE_VERSION_MAX:
        raise StateCorrupt(f"the write version in the SQLite header is {version} instead of 1 or 2")


def _allocate_wal(connection: sqlite3.Connection, wal: str) -> None:
    """Preallocate the WAL file, so that commits do not start to fail as soon as the disk is full.

    The allocated space is filled with zeros, which SQLite ignores when it recovers the WAL.
    """
    connection.execute("SELECT count(*) FROM sqlite_master").fetchone()  # creates the WAL file
    try:
        with open(wal, "r+b") as file:
            platform.allocate(file.fileno(), WAL_BYTES)
    except OSError:
        return  # disk full or fallocate unsupported: the WAL grows on demand instead


class Database:
    """Wraps a connection with error handling, checkpoints and vacuuming. Methods may raise `StateUnusable`.

    Args:
        refuse_additions: A function that raises `StateSchemaExtended` if another program has added something to the
            schema, such as a column or a trigger. It is called to explain why a statement failed.

    Attributes:
        failure: The error that caused the connection to be closed, if any.
    """

    def __init__(self, connection: sqlite3.Connection, refuse_additions: Callable[[sqlite3.Connection], None]) -> None:
        self.connection = connection
        self._refuse_additions = refuse_additions
        self.failure: StateUnusable | None = None

    def on_error(self, error: sqlite3.Error) -> StateUnusable:
        """Translate an SQLite error, and close the connection unless the error reports corruption.

        On a full disk or an I/O error, SQLite rolls back the open transaction, even if the failing statement is only a
        read. The slots that were applied in that transaction are then lost. If the statement was a client's read, only
        that client gets the error, and the code that applies slots does not notice the loss. Its next commit would
        record the lost slots as applied. Closing the connection prevents that commit.

        Returns:
            The error to raise. Once the connection is closed, this is always `self.failure`.
        """
        failure = self.failure or self._find_additions(error) or translate_error(error)
        if not isinstance(failure, StateCorrupt):
            self.failure = failure
            self.connection.close()
        return failure

    def _find_additions(self, error: sqlite3.Error) -> StateSchemaExtended | None:
        """Return a `StateSchemaExtended` if another program's addition to the schema may explain `error`.

        An added column, unique index or trigger can make a statement fail. Return None if the error is of another kind,
        or if the schema has no additions.
        """
        if getattr(error, "sqlite_errorcode", 0) & 0xFF in (sqlite3.SQLITE_CONSTRAINT, sqlite3.SQLITE_ERROR):
            try:
                with suppress(sqlite3.Error, UnicodeDecodeError):
                    self._refuse_additions(self.connection)
            except StateSchemaExtended as explanation:
                return explanation
        return None

    @contextmanager
    def translated_errors(self) -> Iterator[None]:
        """Pass SQLite errors to `on_error` and raise its result. Hot paths use a plain `try`, which is faster."""
        try:
            yield
        except sqlite3.Error as error:
            raise self.on_error(error) from error

    def checkpoint(self) -> bool:
        """Make all commits durable, and copy the WAL into the file. Return False if a reader prevented a full copy."""
        is_busy, frames, copied_frames = self._pragma_row("wal_checkpoint(PASSIVE)")
        if is_busy or copied_frames < frames:  # after an incomplete checkpoint, SQLite may not have synced the WAL
            with self.translated_errors():
                path = database_path(self.connection)
            try:
                with open(f"{path}-wal", "rb") as wal:
                    platform.fsync(wal.fileno())
            except OSError as error:
                raise self.on_error(sqlite3.DatabaseError(f"cannot sync {path}-wal: {error}")) from error
            return False
        return True

    def excess_free_pages(self) -> int:
        """Return how many free pages are worth releasing."""
        if self._pragma("auto_vacuum") != _INCREMENTAL_VACUUM:
            return 0
        free_pages = self._pragma("freelist_count")
        used_pages = self._pragma("page_count") - free_pages
        return max(0, free_pages - used_pages // _USED_PAGES_PER_FREE_PAGE)

    def vacuum(self, pages: int) -> None:
        """Release free pages in the caller's transaction."""
        with self.translated_errors():
            for _ in range(pages):
                # Python's sqlite3 module releases only one page per call, hence the loop.
                self.connection.execute("PRAGMA incremental_vacuum(1)")

    def size_bytes(self) -> int:
        """Return the size of all pages, which excludes the WAL."""
        return self._pragma("page_count") * self._pragma("page_size")

    def free_bytes(self) -> int:
        """Return the size of the free pages."""
        return self._pragma("freelist_count") * self._pragma("page_size")

    def _pragma(self, pragma: str) -> int:
        return self._pragma_row(pragma)[0]

    def _pragma_row(self, pragma: str) -> tuple[int, ...]:
        with self.translated_errors():
            return tuple(self.connection.execute(f"PRAGMA {pragma}").fetchone())
