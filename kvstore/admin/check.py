"""Read-only verification of a data directory or a backup, for `kv-admin check`.

The acceptor log is verified on a copy. If the original were opened, SQLite would checkpoint it, and thus change it even
if it is corrupt. A running node may checkpoint while the files are being copied, which can make the copy inconsistent.
So if verification fails while the node is running, it is repeated on a new copy, up to `_COPY_ATTEMPTS` times in all.
"""

import errno
import itertools
import shutil
import sqlite3
import tempfile
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from typing import Final

import psutil
from kvclient.model.moments import format_time
from kvcommon.backup_files import Position, find_position

from kvstore.acceptor_log.directory import holds_store, is_state_lost, open_state_read_only, pending_replacement
from kvstore.acceptor_log.errors import StorageError
from kvstore.acceptor_log.high_water import read_mark
from kvstore.acceptor_log.meta import LogMetadata, read_meta
from kvstore.acceptor_log.opening import (
    check_files_belong_to_same_log,
    read_rows,
    verify_identity_against_mark,
    verify_log,
)
from kvstore.acceptor_log.schema import SQLITE_READ_ERRORS, format_sqlite_error
from kvstore.admin.errors import AdminError, UnusableBackup, describe_kept_states, require_file
from kvstore.admin.restore import restore
from kvstore.admin.retention import time_in_name_ms
from kvstore.admin.scratch import scratch_directory
from kvstore.api.auth.root_reset import RESET_FILE_NAME, read_root_password_reset
from kvstore.recovery.diagnosis import (
    advise_on_read_error,
    advise_without_peers,
    describe_missing_data,
    knows_peers,
    try_read_log_metadata,
)
from kvstore.state.database.connection import check_write_version
from kvstore.state.database.schema import Progress, check_format, read_progress
from kvstore.state.database.verification import Verification, count_steps
from kvstore.state.errors import PageCorrupt, StateCorrupt, StateFormatError, StateUnusable, translate_open_error
from kvstore.state.restore import describe_restored_backup
from kvstore.system.read_errors import ReadFailed, check_readable, rule_out_read_errors
from kvstore.system.sqlite import find_page_error, is_disk_full

_CLOCK_OFFSET_MAX: Final = timedelta(minutes=5)  # between a node and the machine that checks its backup
_COPY_ATTEMPTS: Final = 10
_PID_MAX: Final = 2**31 - 1
_ROWS_PER_STEP: Final = 10_000
_LOG_FILES: Final = ("high-water", "acceptor.db", "acceptor.db-wal")
"""The log's files, in the order of copying.

The high-water mark is copied first, because a valid log may be ahead of its mark but never behind it.
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class CheckResult:
    """The outcome of one check. `detail` is a summary or an error message."""

    name: str
    ok: bool
    detail: str


@dataclass(frozen=True, slots=True, kw_only=True)
class BackupStatus(CheckResult):
    """A summary of an intact backup.

    `hash` is the first 16 hexadecimal digits of the state hash. `check_state` reports a node's hash in the same form.
    """

    revision: int
    keys: int
    size_bytes: int  # the size of the backup file, after any decryption
    hash: str
    cluster_id: str | None  # in hexadecimal; None if the backup does not record it
    taken: str | None  # an ISO 8601 time; None if neither the backup nor its name records it


def check_backup(
    backup: Path, *, progress: Callable[[int], None] = lambda _bytes: None, name: str = ""
) -> BackupStatus:
    """Verify a backup by restoring it into a temporary directory, so that it passes only if `restore` accepts it.

    Args:
        progress: Called with the size in bytes of each chunk that is read.
        name: The name under which the backup is stored. It gives the time of a backup that does not record its time.

    Raises:
        UnusableBackup: If the file is missing, damaged or not a backup.
        AdminError: If the check is impossible: the file is unreadable or needs a newer release, or $TMPDIR is full.
    """
    if not backup.exists():
        raise UnusableBackup(f"{backup} does not exist")
    if not backup.is_file():
        raise AdminError(f"{backup} is not a regular file; for a pipe, use standard input and pass -")
    with scratch_directory() as scratch:
        summary = restore(backup, scratch / "trial", bump_revision=0, progress=progress)
    size_bytes = backup.stat().st_size
    state_hash = summary.state_hash.hex()[:16]
    position = find_position(backup) or Position()
    cluster = f"{position.cluster_id:016x}" if position.cluster_id else None
    taken_ms = position.taken_ms or time_in_name_ms(name)
    taken = format_time(taken_ms) if taken_ms else None
    contents = f"revision {summary.revision}, {summary.keys} keys, {size_bytes} bytes, hash {state_hash}"
    return BackupStatus(
        name="backup",
        ok=True,
        detail=f"{contents}, cluster {cluster or 'not recorded'}, taken {taken or 'at an unrecorded time'}",
        revision=summary.revision,
        keys=summary.keys,
        size_bytes=size_bytes,
        hash=state_hash,
        cluster_id=cluster,
        taken=taken,
    )


def check_age(taken: str | None, age_max: timedelta) -> CheckResult:
    """Check that a backup's ISO 8601 time `taken` is known, and within the last `age_max`."""
    if taken is None:
        return CheckResult(name="age", ok=False, detail="the backup does not record when it was taken")
    age = timedelta(seconds=round((datetime.now(UTC) - datetime.fromisoformat(taken)).total_seconds()))
    # A backup from the future would otherwise pass for years.
    if age < -_CLOCK_OFFSET_MAX:
        detail = f"the backup's time is {-age} in the future; correct the clock of this machine or of the nodes"
        return CheckResult(name="age", ok=False, detail=detail)
    if age > age_max:
        detail = (
            f"the backup is {age} old, and the limit is {age_max}; check the job that takes backups, or if the "
            "backup's cluster no longer exists, move its backups to another folder"
        )
        return CheckResult(name="age", ok=False, detail=detail)
    return CheckResult(name="age", ok=True, detail=f"the backup is {max(age, timedelta())} old")


@contextmanager
def copy_and_verify_log(data_dir: Path) -> Iterator[tuple[Path, LogMetadata | AdminError | StorageError]]:
    """Copy the acceptor log to a temporary directory and verify the copy.

    Yields:
        The path of the copy, and either its metadata or the verification error.

    Raises:
        AdminError: If `data_dir` has no acceptor log.
        OSError: If the log cannot be copied, which says nothing about whether it is intact.
    """
    require_file(data_dir, "acceptor.db")
    with scratch_directory() as scratch:
        for attempt in range(1, _COPY_ATTEMPTS + 1):
            copy = scratch / str(attempt)
            try:
                _copy_log(data_dir, copy)
                meta_or_error = _verify_copy(copy, data_dir)
            except OSError as error:
                if error.errno not in (errno.ENOSPC, errno.EDQUOT):
                    raise
                problem = (
                    "not enough disk space in the temporary directory for a copy of the acceptor log; free some "
                    "space, or set TMPDIR to another directory"
                )
                raise OSError(error.errno, problem, tempfile.gettempdir()) from error
            if isinstance(meta_or_error, LogMetadata) or not _is_running(data_dir):
                break
        if not isinstance(meta_or_error, LogMetadata):
            check_readable(copy / "acceptor.db")
        yield copy / "acceptor.db", meta_or_error


def _copy_log(data_dir: Path, copy: Path) -> None:
    """Copy the files of the acceptor log into the new directory `copy`."""
    copy.mkdir()
    for name in _LOG_FILES:
        original = data_dir / name
        if original.exists():
            (copy / name).write_bytes(original.read_bytes())
    # If the node crashed while moving its log to a new file, that new file supersedes `acceptor.db` and its WAL.
    with suppress(FileNotFoundError):
        shutil.copyfile(pending_replacement(data_dir / "acceptor.db"), copy / "acceptor.db")
        (copy / "acceptor.db-wal").unlink()


@contextmanager
def open_verified_log(data_dir: Path) -> Iterator[tuple[sqlite3.Connection, LogMetadata]]:
    """Yield a connection to a verified copy of the log, and its metadata.

    Raises:
        AdminError: If the log is missing or unreadable.
        StorageError: If the log fails verification.
    """
    with copy_and_verify_log(data_dir) as (log, meta_or_error):
        if not isinstance(meta_or_error, LogMetadata):
            raise meta_or_error
        with closing(sqlite3.connect(log)) as connection:
            yield connection, meta_or_error


def check_log(data_dir: Path) -> CheckResult:
    """Verify the acceptor log's checksums, hash chain and high-water mark."""
    if _is_freshly_restored(data_dir):
        return CheckResult(name="acceptor log", ok=True, detail="none yet; the first start after a restore creates it")
    try:
        with open_verified_log(data_dir) as (connection, meta):
            count, last_sequence = connection.execute("SELECT count(*), max(sequence) FROM records").fetchone()
            _check_writable(connection, data_dir)
    except (AdminError, StorageError) as error:
        return CheckResult(name="acceptor log", ok=False, detail=str(error))
    identity = meta.identity
    return CheckResult(
        name="acceptor log",
        ok=True,
        detail=f"node {identity.node_id}, {count} records up to {last_sequence or meta.truncated_prefix.sequence}, "
        f"slots from {meta.truncated_prefix.first_slot}: checksums, hash chain and high-water mark verified",
    )


def _check_writable(copy: sqlite3.Connection, data_dir: Path) -> None:
    """Raise `AdminError` if a damaged header makes SQLite treat the log as read-only, which only a write reveals."""
    try:
        copy.executescript("BEGIN; PRAGMA user_version = 0; ROLLBACK")
    except sqlite3.OperationalError as error:
        if error.sqlite_errorcode == sqlite3.SQLITE_READONLY:
            raise AdminError(
                f"the SQLite header of {data_dir / 'acceptor.db'} is damaged, so a node cannot write to the file; "
                "replace the node, or see docs/operate/recover.md#quorum-loss if it has no working peers"
            ) from error


def _is_freshly_restored(data_dir: Path) -> bool:
    """Return whether a restore created the directory, and no node has started on it since."""
    if any((data_dir / name).exists() for name in _LOG_FILES):
        return False
    try:
        with closing(open_state_read_only(data_dir / "state.db")) as connection:
            has_members = bool(connection.execute("SELECT 1 FROM configurations LIMIT 1").fetchall())
            is_restored = bool(describe_restored_backup(connection))
    except (sqlite3.Error, UnicodeDecodeError, StateUnusable):
        return False  # `check_state` reports the damage
    return is_restored and not has_members


def check_state(
    data_dir: Path, *, progress: Callable[[int, int], None] = lambda _step, _total: None
) -> list[CheckResult]:
    """Verify the state database's SQLite structure, row checksums and cross-table references.

    Args:
        data_dir: The data directory of a running or stopped node.
        progress: Called with the number of completed steps and the total.

    Returns:
        One result per check, up to the first that fails.
    """
    state_db = data_dir / "state.db"
    if not state_db.exists():
        detail = f"state.db is missing; {_advise_on_loss(data_dir)}"
        return [CheckResult(name="state", ok=False, detail=detail)]
    try:
        counters = rule_out_read_errors(partial(_verify_state, state_db, progress), state_db)
    except ReadFailed as error:
        return [CheckResult(name="state", ok=False, detail=f"{error}; {advise_on_read_error()}")]
    except PageCorrupt as error:
        return [CheckResult(name="SQLite integrity", ok=False, detail=error.problem)]
    except StateUnusable as cause:
        # Advise a rebuild only if the state is corrupt or has the wrong format. A database that cannot be opened for
        # another reason, such as a read-only disk, may be intact.
        needs_rebuild = isinstance(cause, StateCorrupt | StateFormatError)
        remedy = f"; {_advise_on_damage(data_dir)}" if needs_rebuild else ""
        return [CheckResult(name="state", ok=False, detail=f"{cause}{remedy}")]

    integrity = CheckResult(name="SQLite integrity", ok=True, detail="ok")
    # An empty state is not always an error. A new node's state is empty until its first commit, and a node can rebuild
    # an empty state from a log that has every slot. So report an error only if the log has lost slots, or if the
    # directory shows traces of earlier data.
    if counters.applied_end == 0 and (_has_log_lost_slots(data_dir) or _describe_refusal_to_found(data_dir)):
        detail = f"the state is empty; {_advise_on_loss(data_dir)}"
        return [integrity, CheckResult(name="state", ok=False, detail=detail)]
    summary = (
        f"applied index {counters.applied_end}, revision {counters.revision}, "
        f"hash {counters.state_hash[:16]}: all rows verified"
    )
    return [integrity, CheckResult(name="state", ok=True, detail=summary)]


def _verify_state(state_db: Path, progress: Callable[[int, int], None]) -> Progress:
    """Run the checks of `check_state`, and return the state's counters. Raise `StateUnusable` if a check fails."""
    try:
        with closing(open_state_read_only(state_db)) as connection:
            check_format(connection)
            page_error = find_page_error(connection, with_indexes=True)
            if page_error is not None:
                raise PageCorrupt(page_error)

            verification = Verification()
            steps = count_steps(connection, rows_max=_ROWS_PER_STEP)
            for step in itertools.count(1):
                is_done = verification.step(connection, rows_max=_ROWS_PER_STEP)
                progress(step, max(step, steps))  # a running node may have added rows since they were counted
                if is_done:
                    break
            counters = read_progress(connection)
    except (sqlite3.Error, UnicodeDecodeError) as error:
        raise translate_open_error(error) from error
    check_write_version(state_db)
    return counters


def check_root_password_reset(data_dir: Path) -> list[CheckResult]:
    """Return a result that describes a pending reset of the root password, or no result if none is pending."""
    path = data_dir / RESET_FILE_NAME
    try:
        read_root_password_reset(path)
    except FileNotFoundError:
        return []
    except (OSError, ValueError) as error:
        detail = f"a reset cannot be applied: {error}; run kv-admin reset-root-password again, or delete {path}"
        return [CheckResult(name="root password", ok=False, detail=detail)]
    detail = (
        "a reset is pending: the node's next start applies it, unless the password has changed since the reset was "
        f"requested; to cancel it, delete {path}"
    )
    return [CheckResult(name="root password", ok=True, detail=detail)]


def can_log_rebuild_state(data_dir: Path) -> bool:
    """Return whether the acceptor log is intact and has every slot since the cluster was founded.

    The result is always false for a cluster that was created by a restore or by `force-new-cluster`. Such a cluster
    starts with data that is in no slot of its log, so the log is marked as truncated from the start.
    """
    with suppress(AdminError, StorageError), open_verified_log(data_dir) as (log, meta):
        lowest_slot, highest_slot = log.execute("SELECT min(slot), max(slot) FROM records").fetchone()
        if lowest_slot == meta.truncated_prefix.first_slot == 0:
            # The log may come from an older copy of the directory, and so lack slots that the state has applied.
            return bool(highest_slot + 1 >= _try_read_applied_end(data_dir))
    return False


def _try_read_applied_end(data_dir: Path) -> int:
    """Return how many slots the state has applied, or 0 if the state is missing or unreadable."""
    with suppress(OSError, *SQLITE_READ_ERRORS, StateUnusable):
        if not is_state_lost(data_dir):
            with closing(open_state_read_only(data_dir / "state.db")) as connection:
                return read_progress(connection).applied_end
    return 0


def _advise_on_damage(data_dir: Path) -> str:
    if knows_peers(data_dir):
        return (
            "if the other nodes are ready, run kv-admin rebuild to fetch a copy; "
            "if not, see docs/operate/recover.md#last-copy"
        )
    if can_log_rebuild_state(data_dir):
        return "the log still has every write, so run kv-admin rebuild before the node starts again"
    return advise_without_peers(data_dir)


def _describe_refusal_to_found(data_dir: Path) -> str | None:
    """Return why a node would refuse to found a new cluster in `data_dir` with an empty state.

    Return None if it would not refuse, or if its log shows that it already belongs to a cluster.
    """
    meta = try_read_log_metadata(data_dir)
    if meta is not None and (meta.cluster_info or meta.replaced_log):
        return None
    return describe_missing_data(data_dir)


def _advise_on_loss(data_dir: Path) -> str:
    if refusal := _describe_refusal_to_found(data_dir):
        return refusal
    if not holds_store(data_dir):
        return "is this a node's data directory?"
    if knows_peers(data_dir):
        advice = "run the node with its peers to fetch a copy"
    elif can_log_rebuild_state(data_dir):
        advice = "the next start rebuilds it from the log"
    else:
        advice = advise_without_peers(data_dir)
    return advice + describe_kept_states(data_dir)


def _has_log_lost_slots(data_dir: Path) -> bool:
    """Return whether the acceptor log has been truncated or reset."""
    meta = try_read_log_metadata(data_dir)
    return meta is not None and (meta.truncated_prefix.first_slot > 0 or meta.replaced_log is not None)


def _verify_copy(copy: Path, data_dir: Path) -> LogMetadata | AdminError | StorageError:
    """Verify the log in the directory `copy`, and return its metadata or the error.

    Error messages refer to the original, `data_dir`, rather than to the copy.
    """
    try:
        with closing(sqlite3.connect(copy / "acceptor.db", isolation_level=None)) as connection:
            mark = read_mark(copy / "high-water")
            meta = read_meta(connection)
            if meta is None:
                return AdminError(f"the acceptor log of {data_dir} has no node identity")
            if mark is None:
                return AdminError(f"{data_dir} has no high-water file, so its acceptor log cannot be verified")
            check_files_belong_to_same_log(data_dir, mark, meta.identity)
            # The high-water file (`mark`) also stores the cluster id and the number of times that the node has started.
            # Compare both with the values in `acceptor.db`, to detect that the database was replaced by an old copy.
            verify_identity_against_mark(meta.identity, mark)
            rows = read_rows(connection, truncated_prefix=meta.truncated_prefix, path=data_dir / "acceptor.db")
            verify_log(rows, truncated_prefix=meta.truncated_prefix, mark=mark)
            return meta
    except StorageError as error:
        return error
    except SQLITE_READ_ERRORS as error:
        if is_disk_full(error):  # Even reading needs free disk space, because SQLite creates an index file for the WAL.
            raise OSError(errno.ENOSPC, str(error)) from error
        return AdminError(f"the acceptor log of {data_dir} cannot be read: {format_sqlite_error(error)}")


def _is_running(data_dir: Path) -> bool:
    """Return whether the process whose id is in the directory's lock file exists."""
    lock = data_dir / "lock"
    if not lock.exists():
        return False
    pid = lock.read_text(errors="replace").strip()
    return pid.isdecimal() and 0 < int(pid) <= _PID_MAX and psutil.pid_exists(int(pid))
