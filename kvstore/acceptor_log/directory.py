"""A node's data directory: layout, permissions and locking.

The directory contains:

    lock         holds the pid; locked with flock until the process exits
    acceptor.db  the acceptor log: Paxos promises and votes, like etcd's WAL
    high-water   the last known end of the acceptor log, to detect lost records
    state.db     the state machine database

kvstore does not change the permissions of an existing directory, because the directory may be the root of a volume that
belongs to an orchestrator. The files in it are private regardless: kvstore's programs create them under umask 077, and
`DataDirectory.lock` restores their permissions.
"""

import errno
import fcntl
import logging
import os
import sqlite3
import stat
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, nullcontext, suppress
from pathlib import Path
from typing import TypeVar

from kvstore.acceptor_log.errors import DirectoryLocked, DirectoryUnusable, DiskFull
from kvstore.system import platform
from kvstore.system.open_files import is_lost
from kvstore.system.safe_paths import check_leftovers, resolve_directory

logger = logging.getLogger(__name__)

T = TypeVar("T")

# Files whose names start with one of these belong to kvstore, and `DataDirectory.lock` makes them private.
_OWN_PREFIXES = (
    "acceptor.db",
    "audit.log",
    "diverged",
    "embedded.toml",
    "high-water",
    "last-backup",
    "lock",
    "log-rolled-back",  # marks the acceptor log as an outdated copy
    "new-cluster",
    "node.",  # the log output and a lock file of an embedded node
    "old-cluster",  # the files that `kv-admin force-new-cluster` replaced
    "owners.lock",
    "reserve",  # disk space that is released when the disk is full
    "reset-root-password",
    "settings.toml",
    "state.db",
    "state-",  # marker files that record whether state.db is corrupt, was closed cleanly or comes from a backup
)
# Keeps new readers from opening state.db while it is being replaced. See `block_new_state_readers`.
_STATE_SWAP_LOCK = threading.Lock()
_TIMESTAMP_RESOLUTION_S = 2.0  # the coarsest resolution of a file system's modification times
_DELETION_S = 0.1  # how long `rm -r` may take to get from one file of the directory to the lock file

DATA_FILES = ("acceptor.db", "high-water", "state.db")
"""The main files of a store. A directory that has none of them holds no store."""

INIT_MARKER = "init"
"""The file by which the operator lets a node with `--require-init` begin without data."""

RESTORE_MARKER = "state-from-backup"
"""The marker file that a restore creates before it writes any data.

The marker stays until the node belongs to a cluster. If the restore fails, or if the restored `state.db` is lost, the
marker keeps the node from starting as a new, empty store.
"""

RESTORED_MARKER = "state-was-restored"
"""The name to which `RESTORE_MARKER` is renamed once the node belongs to a cluster.

If the node later loses its data, the renamed marker still keeps the node from creating a new, empty cluster. Unlike
`RESTORE_MARKER`, the renamed marker allows the node to rejoin its cluster with `--auto-join`.
"""

RESTORE_SCRATCH_PREFIX = "state.db.restoring-"
"""The prefix of the name of the subdirectory in which a restore builds `state.db`."""

INNER_DIRECTORY = "kvstore-member"
"""The subdirectory in which `kvstore-etcd` keeps its files if the given data directory has mode 1777, like /tmp."""

ETCD_MEMBER = "member"
"""The subdirectory in which etcd keeps its data.

After a migration, the operator creates a plain file with this name, which keeps etcd from starting in the directory.
kvstore leaves that file alone.
"""


@contextmanager
def translate_os_errors(path: Path) -> Iterator[None]:
    """Convert any `OSError` into `DiskFull` or `DirectoryUnusable`."""
    try:
        yield
    except OSError as error:
        error_type = DiskFull if error.errno == errno.ENOSPC else DirectoryUnusable
        raise error_type(path, reason=error.strerror or str(error)) from error


class DataDirectory:
    """The data directory at `path`, which is created if missing.

    Raises:
        DirectoryUnusable: If `path` cannot be created, is not a directory, or could be tampered with by other users
            (see `safe_paths`). Also if the data of `kvstore-etcd` or etcd is in a subdirectory instead of in `path`
            itself.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self.acceptor_db = path / "acceptor.db"
        self.acceptor_db_wal = path / "acceptor.db-wal"
        self.high_water = path / "high-water"
        self.state = path / "state.db"
        self.staged_new_cluster = path / "new-cluster"  # exists while `kv-admin force-new-cluster` swaps the files
        self.diverged_marker = path / "diverged"  # exists if the node's history has diverged from its cluster's
        self.last_backup = path / "last-backup"  # the time of the cluster's last backup, for a metric
        self._lock_file = path / "lock"
        self._lock_fd: int | None = None
        # What `may_have_changed` last saw of the directory, and the time until which it cannot rely on that.
        self._stamp: tuple[int, ...] = ()
        self._stamp_settles_at = 0.0

        _refuse_data_in_subdirectory(path)
        with translate_os_errors(path):
            created: list[Path] = []
            resolve_directory(path, created=created)
            for directory in created:
                sync_directory(directory.parent)
            own_files = [name for name in os.listdir(path) if name.startswith(_OWN_PREFIXES)]
            check_leftovers(path, own_files)

    def lock(self, *, must_write: bool = True) -> None:
        """Take the exclusive lock, or raise `DirectoryLocked` if it is held, even by this process.

        Args:
            must_write: Whether to raise `DirectoryUnusable` if the pid cannot be written to the lock file. The lock
                works without the pid, which is used only in error messages.
        """
        assert self._lock_fd is None, "locked already"
        with translate_os_errors(self._lock_file):
            fd = os.open(self._lock_file, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600)
        try:
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
            # The process that held the lock before may have deleted the lock file after the `os.open` above. A lock on
            # a deleted file is worthless, because another process can create a new lock file and lock that. So treat
            # the directory as locked.
            if not os.fstat(fd).st_nlink:
                raise BlockingIOError
            with nullcontext() if must_write else suppress(OSError):
                os.ftruncate(fd, 0)
                os.pwrite(fd, b"%d\n" % os.getpid(), 0)
        except BlockingIOError:
            pid = os.pread(fd, 32, 0).strip()
            os.close(fd)
            raise DirectoryLocked(self.path, pid=int(pid) if pid.isdigit() else None) from None
        except OSError as error:
            os.close(fd)
            raise DirectoryUnusable(self._lock_file, reason=error.strerror or str(error)) from error
        self._lock_fd = fd
        self._lock_identity = os.fstat(fd)

        self._make_files_private()
        with translate_os_errors(self.path):
            for database in (self.acceptor_db, self.state):
                _finish_replacement(database)

    def find_missing(self, *others: Path) -> Path | None:
        """Return the lock file if it has been deleted or replaced, or else any of `others` that is missing, or None.

        The directory must be locked. The lock file is also lost if the whole directory has been moved or replaced.
        """
        if is_lost(self._lock_file, self._lock_identity):
            return self._lock_file
        for path in others:
            try:
                os.stat(path)
            except OSError as error:
                if error.errno in (errno.ENOENT, errno.ENOTDIR):
                    return path
        return None

    def is_being_deleted(self) -> bool:
        """Wait briefly, and return whether the lock file is lost. Call this before writing a lost file again.

        A lost file may be the first sign that someone is deleting the whole directory. Writing the file again would
        make that deletion fail, and would leave a part of a store behind.
        """
        if self.find_missing() is None:
            time.sleep(_DELETION_S)
        return self.find_missing() is not None

    def may_have_changed(self) -> bool:
        """Return whether a file in the directory may have been deleted or replaced since the previous call.

        This is cheaper than examining the files. On a recent Linux, calling `stat` on the WAL makes the WAL's next sync
        about a third slower.
        """
        try:
            status = os.stat(self.path)
        except OSError:
            return True
        stamp = (status.st_dev, status.st_ino, status.st_mtime_ns, status.st_ctime_ns)
        # Two changes in quick succession can get the same time, so a new stamp proves nothing until it has aged. The
        # call that first finds it old enough still returns True, to cover a change since the previous call.
        if stamp != self._stamp:
            self._stamp = stamp
            self._stamp_settles_at = time.monotonic() + _TIMESTAMP_RESOLUTION_S
        elif not self._stamp_settles_at:
            return False
        elif time.monotonic() > self._stamp_settles_at:
            self._stamp_settles_at = 0.0
        return True

    def is_on_another_volume(self) -> bool:
        """Return whether this path now leads to another data directory, because of a mount or unmount after `lock`."""
        try:
            return self._lock_file.stat().st_dev != self._lock_identity.st_dev
        except OSError:
            return False

    def _make_files_private(self) -> None:
        """Remove all permissions of the group and of other users from kvstore's files.

        This is needed at every start, because Kubernetes grants a pod's `fsGroup` access to the files each time it
        mounts the volume.
        """
        if self.path.stat().st_mode & stat.S_IWOTH:
            logger.warning("any user can replace files in the data directory; run chmod o-w", extra={"path": self.path})
        for path in self.path.iterdir():
            try:
                is_own_file = path.name.startswith(_OWN_PREFIXES) and not path.is_symlink()
                if is_own_file and path.stat().st_mode & 0o077:
                    path.chmod(0o700 if path.is_dir() else 0o600)
            # The file belongs to another user, or the file system does not support permissions.
            except OSError as error:
                logger.warning("cannot make a file private", extra={"path": path, "reason": error.strerror})

    def unlock(self) -> None:
        """Release the lock if it is held."""
        if self._lock_fd is not None:
            os.close(self._lock_fd)
            self._lock_fd = None

    def remove_lock(self) -> None:
        """Delete the lock file, and release the lock, which must be held."""
        self._lock_file.unlink(missing_ok=True)
        self.unlock()

    def acceptor_log_bytes(self) -> int:
        """Return the total size of the acceptor log's files."""
        files = (self.acceptor_db, self.acceptor_db_wal, self.high_water)
        return sum(file.stat().st_size for file in files if file.exists())


def holds_store(directory: Path) -> bool:
    """Return whether any of `DATA_FILES` is in `directory`, which need not exist."""
    return any(os.path.lexists(directory / name) for name in DATA_FILES)


def holds_log(directory: Path) -> bool:
    """Return whether `directory` has any part of an acceptor log, which a node creates before its other files."""
    return any((directory / name).exists() for name in ("acceptor.db", "acceptor.db.reset", "high-water"))


def is_newly_restored(directory: Path) -> bool:
    """Return whether a restore into `directory` has finished, and the node has not yet formed its new cluster."""
    return os.path.exists(directory / RESTORE_MARKER) and not is_state_lost(directory)


def is_state_lost(directory: Path) -> bool:
    """Return whether `state.db` is missing or empty.

    A file of one byte counts as empty, because SQLite would treat it as a new database and delete its WAL.
    """
    state_db = directory / "state.db"
    return not state_db.exists() or state_db.stat().st_size <= 1


def _refuse_data_in_subdirectory(path: Path) -> None:
    """Raise `DirectoryUnusable` if the data of `kvstore-etcd` or etcd is in a subdirectory of `path`.

    Without this check, the node would overlook that data and start a new, empty cluster in `path`. The invariant *Never
    empty* in `docs/internals/protocol.md` forbids that.
    """
    if holds_store(path):
        return
    inner = path / INNER_DIRECTORY
    if os.path.lexists(inner):
        raise DirectoryUnusable(path, reason=f"kvstore-etcd keeps its data in {inner}; give that as the data directory")
    if os.path.isdir(path / ETCD_MEMBER):
        reason = (
            "it holds etcd's data, which kvstore cannot read; copy it from the running etcd with "
            "`kv-admin import-etcd`, and restore that into an empty directory"
        )
        raise DirectoryUnusable(path, reason=reason)


def sync_directory(path: Path) -> None:
    """Make file creations and renames in `path` durable."""
    fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        platform.fsync(fd)
    finally:
        os.close(fd)


def set_aside(file: Path) -> Path | None:
    """Durably rename a closed file, with its WAL if it has one, to `NAME.damaged`, `NAME.damaged.2` and so on.

    The first unused name is taken. A file that was set aside earlier is never overwritten, because it may hold the only
    copy of the data (the invariant *Last copy* in `docs/internals/protocol.md`).

    Returns:
        The new path, or None if `file` does not exist.
    """
    kept = Path(f"{file}.damaged")
    number = 1
    while os.path.lexists(kept) or os.path.lexists(f"{kept}-wal"):
        number += 1
        kept = Path(f"{file}.damaged.{number}")

    wal = Path(f"{file}-wal")
    if wal.exists():
        try:
            # Create a hard link instead of renaming the WAL, so that the WAL has both names while the database is
            # renamed. Whichever name the database has after a crash, there is a WAL with the matching name.
            os.link(wal, f"{kept}-wal")
        except OSError:  # the file system has no hard links
            wal.rename(f"{kept}-wal")
        sync_directory(file.parent)
    did_exist = file.exists()
    if did_exist:
        file.rename(kept)
    wal.unlink(missing_ok=True)
    # Delete the WAL index (the -shm file) too. Another program may still be reading the old database, which keeps the
    # index in use. SQLite would not reset such an index, and would wrongly use it for a new database with the same
    # name.
    Path(f"{file}-shm").unlink(missing_ok=True)
    sync_directory(file.parent)
    return kept if did_exist else None


def replace_database(new: Path, database: Path, *, reopen: Callable[[], T]) -> T:
    """Replace `database` by the closed database `new`, atomically and durably, even while `database` has readers.

    Existing readers keep the old file and the old WAL. When such a reader closes, SQLite notices that the reader's file
    has moved, and so neither checkpoints nor deletes the new WAL.

    One danger remains. SQLite opens the WAL only at a connection's first read. If a connection is opened before the
    swap but first reads after the swap, it therefore pairs the old file with the new WAL. An explicit checkpoint on
    that connection would move new commits into the old file. `kvstore.acceptor_log.schema.CheckpointLock` prevents such
    a checkpoint.

    `reopen` must open and read `database`, and the result of `reopen` is returned. The caller must close its old
    connection only after this function has finished. The caller must never write to the old connection again, even if
    this function raises `OSError` or `sqlite3.Error`.
    """
    with closing(sqlite3.connect(new)) as connection:
        connection.execute("PRAGMA journal_mode = WAL")
    with new.open("rb") as file:
        platform.fsync(file.fileno())
    # Keep a connection to the new database open during the renames, so that its WAL index (the -shm file) exists and is
    # in use. The new index thus replaces the old index without a gap. If there were no index even briefly, a reader
    # that had just opened the old WAL could build an index for that WAL, under the name that the new database needs.
    with closing(sqlite3.connect(new)) as connection:
        connection.execute("SELECT count(*) FROM sqlite_master").fetchone()
        # Once this rename is on disk, `DataDirectory.lock` can finish the replacement after a crash.
        new.rename(pending_replacement(database))
        sync_directory(database.parent)
        for suffix in ("-shm", "-wal"):
            os.rename(f"{new}{suffix}", f"{database}{suffix}")
        _move_into_place(database)
        return reopen()


def pending_replacement(database: Path) -> Path:
    """Return the temporary path of a new database that is about to replace `database`.

    As soon as a file exists at the temporary path, that file holds the current data. `database` and its WAL are
    obsolete from then on.
    """
    return database.with_name(f"{database.name}.next")


def _finish_replacement(database: Path) -> None:
    """Complete a `replace_database` that a crash interrupted, if there is one."""
    if pending_replacement(database).exists():
        for suffix in ("-wal", "-shm"):
            Path(f"{database}{suffix}").unlink(missing_ok=True)
        _move_into_place(database)


def _move_into_place(database: Path) -> None:
    """Durably rename the pending replacement to `database`."""
    sync_directory(database.parent)  # the old WAL must be gone first, or SQLite would apply it to the new file
    pending_replacement(database).rename(database)
    sync_directory(database.parent)


def open_state_read_only(state: Path) -> sqlite3.Connection:
    """Open the state database read-only, even while a snapshot replaces it. May raise `sqlite3.Error`."""
    with _STATE_SWAP_LOCK:
        connection = sqlite3.connect(
            f"{state.absolute().as_uri()}?mode=ro", uri=True, isolation_level=None, check_same_thread=False
        )
        try:
            # SQLite opens the -wal and -shm files only at the first read, so read now, while the lock is held. Once all
            # three files are open, a snapshot can safely replace the database.
            connection.execute("SELECT count(*) FROM sqlite_master").fetchone()
        except BaseException:
            connection.close()
            raise
        return connection


@contextmanager
def block_new_state_readers() -> Iterator[None]:
    """Block `open_state_read_only` while the caller closes, replaces, reopens and first reads the state database.

    SQLite opens the -wal and -shm files by name on a connection's first read. If the database were replaced after a
    reader had opened it but before its first read, two things would go wrong:

    - The reader would pair the old database with the new WAL.
    - The old and the new database would share one -shm file. POSIX locks do not exclude connections of the same
      process, so one connection could truncate that file while the other has it mapped, causing SIGBUS.
    """
    with _STATE_SWAP_LOCK:
        yield
