"""Writes and verifies backup files, and restores a backup into a new data directory.

A backup is the file that `etcdctl snapshot save` downloads: a snapshot, padding, and the SHA-256 of both. The snapshot
is a series of *frames* (see `kvstore.peers.snapshot.stream`). The `state.db` in the directory of a node that stopped
cleanly can be restored too.

Every node of a new cluster is restored from the same backup, and the cluster gets a new id when it bootstraps.
`kvstore.state.restore` explains how the new cluster's first revision is chosen.
"""

import hashlib
import os
import secrets
import shutil
import sqlite3
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import BinaryIO, Final, NamedTuple

from kvstore.acceptor_log.directory import (
    ETCD_MEMBER,
    INIT_MARKER,
    INNER_DIRECTORY,
    RESTORE_MARKER,
    RESTORE_SCRATCH_PREFIX,
    DataDirectory,
    holds_store,
    open_state_read_only,
    sync_directory,
)
from kvstore.acceptor_log.errors import DirectoryLocked, OutdatedData
from kvstore.admin.errors import AdminError, UnusableBackup
from kvstore.admin.ownership import keeping_owner
from kvstore.api.maintenance import BackupTrailer
from kvstore.paxos.cluster_configuration import ClusterConfiguration
from kvstore.peers.snapshot.stream import (
    Frame,
    FrameDecoder,
    FrameKind,
    InvalidSnapshot,
    SnapshotReader,
    SnapshotWriter,
    open_frame,
)
from kvstore.recovery.backup_origin import note_members_of_backup
from kvstore.recovery.integrity import has_shutdown_marker, verify_rows
from kvstore.recovery.replica import load_configurations
from kvstore.recovery.versions import refuse_outdated_state
from kvstore.state.auth.access_control import read_auth_rows
from kvstore.state.database.connection import create_scratch_state, open_state
from kvstore.state.database.schema import Progress, check_untrusted_schema, read_progress, refuse_additions
from kvstore.state.database.tables import RUNS
from kvstore.state.errors import StateCorrupt, StateFull, StateUnusable
from kvstore.state.limits.state_limits import StateLimits
from kvstore.state.mvcc.key_index import KeyIndex
from kvstore.state.restore import describe_restored_backup, prepare_for_restore
from kvstore.state.slots.timeline import Run, last_run_below
from kvstore.state.store import Store
from kvstore.state.transactions.intervals import Interval
from kvstore.system import platform
from kvstore.system.sqlite import SNAPSHOT_MAGIC, find_page_error, is_database
from kvstore.system.versions import LATEST_CLUSTER_VERSION
from kvstore.system.volumes import describe_missing_volume

_DIGEST_BYTES: Final = 32
_BBOLT_MAGIC: Final = (0xED0CDAED).to_bytes(4, "little")  # identifies etcd's database format
_BBOLT_MAGIC_OFFSET: Final = 16
_CHUNK_BYTES: Final = 1 << 20
# The highest revision that `--bump-revision` may produce. It leaves half of the int64 range for later writes.
_REVISION_MAX: Final = 1 << 62
# The errors that a damaged backup can cause. `UnicodeDecodeError` arises if SQLite's message quotes a corrupt schema.
_DAMAGE: Final = (InvalidSnapshot, StateUnusable, sqlite3.Error, UnicodeDecodeError)


@dataclass(frozen=True, slots=True, kw_only=True)
class RestoreSummary:
    """The revision and key count of a restored backup."""

    revision: int
    keys: int
    # The first 16 hex digits of a SHA-256. Normally it is the SHA-256 of the backup. If log slots from an archive were
    # replayed on the backup, it is the SHA-256 of the resulting revision and state hash.
    sha256_prefix: str
    state_hash: bytes
    auth_enabled: bool


class BackupIdentity(NamedTuple):
    """The point in a cluster's history that a backup holds."""

    progress: Progress  # the state's counters, such as `applied_end` and the revision
    runs: tuple[Run, ...]  # the timeline
    restored_from: str  # identifies the backup from which the cluster itself was restored, if any
    cluster_id: int  # 0 if the backup does not record it
    auth_version: tuple[bool, int]  # whether authentication is enabled, and the count of changes to users and roles

    def continues(self, older: "BackupIdentity") -> bool:
        """Return whether this backup is known to come from the same history as `older`, at the same or a later slot."""
        if self.cluster_id and older.cluster_id and self.cluster_id != older.cluster_id:
            return False
        end = older.progress.applied_end
        is_same_history = last_run_below(self.runs, end) == last_run_below(older.runs, end)
        return is_same_history and end <= self.progress.applied_end and self.restored_from == older.restored_from


def verify_backup(backup: Path, *, only_identity: bool = False) -> BackupIdentity:
    """Check a backup's checksums and structure without restoring it, or raise `UnusableBackup` or `OSError`.

    With `only_identity`, read only the parts of the file that the result needs. Damage in the rest of the file then
    goes unnoticed.
    """
    identity = None
    try:
        with backup.open("rb") as source:
            cluster_id = _read_cluster_id(source)
            for frame in _read_frames(source, hashlib.sha256(), lambda _bytes: None):
                if frame.kind is FrameKind.TABLES:
                    with closing(open_frame(frame.payload)) as tables:
                        refuse_outdated_state(tables, backup)
                        runs = tuple(Run(slot, digest) for slot, _, digest in RUNS.read(tables, "ORDER BY first_slot"))
                        restored_from = describe_restored_backup(tables)
                        auth = read_auth_rows(tables)["status"].get("", {})
                        auth_version = (auth.get("enabled", False), auth.get("revision", 1))
                        identity = BackupIdentity(read_progress(tables), runs, restored_from, cluster_id, auth_version)
                    if only_identity:
                        break
    except OutdatedData as error:
        # Treat it like a damaged backup. An archiver then takes a new full backup, and `kv-admin backup --keep` leaves
        # the file alone, without counting it among the backups to keep.
        raise UnusableBackup(str(error)) from error
    except _DAMAGE as error:
        raise UnusableBackup(f"{backup} is not a valid backup: {error}") from error
    if identity is None:
        raise UnusableBackup(f"{backup} is not a valid backup: it has no tables")
    return identity


def _read_cluster_id(source: BinaryIO) -> int:
    offset = os.fstat(source.fileno()).st_size - BackupTrailer.SIZE_MIN_BYTES
    if offset < 0 or os.pread(source.fileno(), len(SNAPSHOT_MAGIC), 0) != SNAPSHOT_MAGIC:
        return 0
    return BackupTrailer.parse_cluster_id(os.pread(source.fileno(), BackupTrailer.SIZE_MIN_BYTES, offset))


@contextmanager
def hold_for_restore(data_dir: Path) -> Iterator[None]:
    """Lock a directory and put a marker file in it, so that no node starts on it until `restore` has succeeded.

    This upholds the invariant *Never empty* (docs/internals/protocol.md): a failed restore must not lead to a node that
    serves a new, empty store. Enter this context before any step of a restore that can fail. The marker stays after
    every failure, because a service manager may start the node even though the restore failed. If the block raises, the
    exception gets a note that tells the operator whether a node could now start on the directory.

    Args:
        data_dir: A missing or empty directory, the root of an empty volume, or what an unfinished restore has left.

    Raises:
        AdminError: If the directory has other files.
        StorageError: If the directory is unusable or locked.
    """
    with _noting_what_is_left(data_dir), ExitStack() as cleanup:
        try:
            _require_empty(data_dir)  # Check before locking too, so that no lock file is created among unrelated files.
        except AdminError:
            _mark_among_other_files(data_dir)
            raise
        # If this process runs as root, `keeping_owner` gives the new files to the directory's owner when its block
        # exits. Use a separate block for the lock file and the marker, so that they have the right owner even if the
        # restore is killed later.
        with keeping_owner(data_dir):
            directory = DataDirectory(data_dir)
            # `lock` normally writes this process's id to the lock file. If the volume is too full for that, continue
            # anyway, so that the marker is still created.
            directory.lock(must_write=False)
            cleanup.callback(directory.remove_lock)
            _require_empty(data_dir)
            _create_marker(data_dir)
            _remove_scratch(data_dir)

        cleanup.enter_context(keeping_owner(data_dir))
        cleanup.callback(_remove_scratch, data_dir)
        yield


def _create_marker(data_dir: Path) -> None:
    os.close(os.open(data_dir / RESTORE_MARKER, os.O_RDONLY | os.O_CREAT | os.O_NOFOLLOW, 0o600))
    sync_directory(data_dir)


def _mark_among_other_files(data_dir: Path) -> None:
    """Mark a directory that a restore has refused, unless it has a store, etcd's data or a lock file.

    A node ignores unrelated files, such as a backup that was copied into its directory, and would start empty there.
    """
    may_be_in_use = any(os.path.lexists(data_dir / name) for name in ("lock", INNER_DIRECTORY))
    if not (may_be_in_use or holds_store(data_dir) or os.path.isdir(data_dir / ETCD_MEMBER)):
        with suppress(AdminError, OSError), keeping_owner(data_dir):
            _create_marker(data_dir)


@contextmanager
def _noting_what_is_left(data_dir: Path) -> Iterator[None]:
    """If the block raises, add a note to the exception that tells the operator how to proceed.

    No note is added if the directory holds a store, is locked, or lacks its volume.
    """
    try:
        yield
    except Exception as error:
        marker = data_dir / RESTORE_MARKER
        if holds_store(data_dir) or isinstance(error, DirectoryLocked) or describe_missing_volume(data_dir):
            raise
        if os.path.lexists(marker):
            note = f"No node starts on {data_dir} until a restore succeeds; for an empty store instead, delete {marker}"
        else:
            note = f"Nothing marks {data_dir} as unfinished, so start no node on it: it could begin an empty store"
        error.add_note(note)
        raise


def _require_empty(data_dir: Path) -> None:
    harmless = ["lost+found", "lock", INIT_MARKER, RESTORE_MARKER]
    if os.path.isfile(data_dir / ETCD_MEMBER):
        harmless.append(ETCD_MEMBER)
    for name in os.listdir(data_dir) if data_dir.exists() else ():
        if name not in harmless and not name.startswith(RESTORE_SCRATCH_PREFIX):
            raise AdminError(f"{data_dir} is not empty; a restored node needs a new directory")


def _remove_scratch(data_dir: Path) -> None:
    for scratch in list(data_dir.glob(f"{RESTORE_SCRATCH_PREFIX}*")):
        shutil.rmtree(scratch, ignore_errors=True)


def restore(
    backup: Path,
    data_dir: Path,
    *,
    bump_revision: int | None = None,
    progress: Callable[[int], None] = lambda _bytes: None,
    replay: Callable[[Store], None] | None = None,
) -> RestoreSummary:
    """Create the data directory of one node of a new cluster, atomically.

    Args:
        data_dir: A directory that the caller holds with `hold_for_restore`, or a temporary directory. After a failure,
            this function leaves its scratch files there.
        bump_revision: Amount to add to the revision. If None, the new cluster derives its revision from the time of its
            first start. With a correct clock, that revision exceeds all revisions of the old cluster. Unless
            `bump_revision` is 0, all history is marked compacted.
        progress: Called with the size in bytes of each copied chunk.
        replay: Applies later slots to the verified backup, and commits them.

    Raises:
        AdminError: If the backup is corrupt or too new, the directory is unusable or the bump is too large.
        OutdatedData: If the backup is from before the first supported cluster version.
    """
    directory = DataDirectory(data_dir)
    scratch = data_dir / f"{RESTORE_SCRATCH_PREFIX}{secrets.token_hex(8)}"
    new_state_db = scratch / "state.db"
    try:
        with backup.open("rb") as source:
            _refuse_wrong_file(source, backup)
            # A restore from an archive calls this function again if a backup proves unusable. Remove the scratch files
            # of any such earlier attempt.
            _remove_scratch(data_dir)
            scratch.mkdir(mode=0o700)
            sha256_prefix, index = _extract_database(source, new_state_db, backup, progress)

        with closing(open_state(new_state_db)) as connection:
            store = Store(connection, index=index)
            verify_rows(new_state_db, with_history=index is None)
            _check_cluster_version(store)
            if replay is not None:
                replay(store)
                sha256_prefix = hashlib.sha256(b"%d %b" % (store.revision, store.state_hash)).hexdigest()[:16]
            keys = store.key_index.count(Interval(b"", None))  # all keys
            summary = RestoreSummary(
                revision=store.revision,
                keys=keys,
                sha256_prefix=sha256_prefix,
                state_hash=store.state_hash,
                auth_enabled=store.auth.is_enabled,
            )

            note_members_of_backup(connection, store, data_dir)
            options = _bump_revision(store, bump_revision)
            # Remove the data that belongs to the old cluster, such as its members, and record `origin` in the state.
            # When the restored nodes form a new cluster, they compare their `origin` values, to check that they all
            # restored the same backup with the same options.
            prepare_for_restore(
                connection, origin=f"{sha256_prefix} {options}", bump_revision_at_start=bump_revision is None
            )

        with new_state_db.open("rb") as file:
            platform.fsync(file.fileno())
        new_state_db.rename(directory.state)
        sync_directory(data_dir)
        _remove_scratch(data_dir)
    except OSError as error:
        raise AdminError(f"cannot restore {backup} into {data_dir}: {error.strerror or error}") from error
    except _DAMAGE as error:
        if _is_disk_failure(error):  # not an `UnusableBackup`, since trying another backup would not help
            raise AdminError(f"cannot restore into {data_dir}: {error}") from error
        reason = StateCorrupt(error) if isinstance(error, UnicodeDecodeError) else error
        raise UnusableBackup(f"{backup} is not a valid backup: {reason}") from error
    return summary


def _is_disk_failure(error: Exception) -> bool:
    """Return whether `error` comes from a full or failing disk, rather than from the backup's contents."""
    if isinstance(error, StateFull):
        return True
    cause = error if isinstance(error, sqlite3.Error) else error.__cause__
    primary_code = getattr(cause, "sqlite_errorcode", 0) & 0xFF
    return primary_code in (sqlite3.SQLITE_FULL, sqlite3.SQLITE_IOERR)


def _refuse_wrong_file(source: BinaryIO, backup: Path) -> None:
    """Raise an error unless the file begins like a backup, or is the database of a node that stopped cleanly."""
    if os.pread(source.fileno(), len(_BBOLT_MAGIC), _BBOLT_MAGIC_OFFSET) == _BBOLT_MAGIC:
        raise UnusableBackup(
            f"{backup} is an etcd snapshot, which kvstore cannot read; restore it with etcdutl, start etcd on the "
            "result, and copy that with `kv-admin import-etcd`"
        )
    first_bytes = os.pread(source.fileno(), len(SNAPSHOT_MAGIC), 0)
    if is_database(backup):
        _refuse_unclosed_database(backup)
    elif first_bytes != SNAPSHOT_MAGIC:
        raise InvalidSnapshot("the file is not a database or a backup" if first_bytes else "it is empty")


def _refuse_unclosed_database(backup: Path) -> None:
    """Refuse a database unless the files beside it show that its node has stopped cleanly.

    The last writes of a running or killed node are in its WAL or in the acceptor log, and the database does not show
    that it lacks them.
    """
    database = backup.resolve()
    # A copy that was made over an earlier copy keeps that copy's marker, so look at the WAL files too.
    wals = (database.with_name("state.db-wal"), database.with_name("acceptor.db-wal"))
    has_wal = any(wal.exists() and wal.stat().st_size for wal in wals)
    if database.name != "state.db" or has_wal or not has_shutdown_marker(database):
        raise UnusableBackup(
            f"{backup} is not a backup, but a database that may lack its node's last writes; make a backup with "
            "`kv-admin force-new-cluster DIR --to-backup FILE`, which also uses the log. DIR is the node's data "
            "directory or, if that is lost, a new directory with this file as state.db"
        )


def _check_cluster_version(store: Store) -> None:
    """Refuse a backup whose cluster version is newer than this release supports.

    This check cannot be left to the node's start. The cluster version is stored in the old cluster's configurations,
    which the restore deletes.
    """
    versions = [ClusterConfiguration.of(stored.configuration).version for stored in load_configurations(store)]
    version = max(versions, default=0)
    if version > LATEST_CLUSTER_VERSION:
        raise AdminError(
            f"the backup needs cluster version {version}, but this release supports {LATEST_CLUSTER_VERSION}: "
            "restore it with a newer release, or restore data from before the upgrade was finalized"
        )


def _bump_revision(store: Store, bump_revision: int | None) -> str:
    """Raise the revision by `bump_revision`, unless that is None, and return a description of the option.

    The new cluster's nodes compare these descriptions, to check that they were restored with the same option.
    """
    if bump_revision is None:
        return "with a revision from the clock"
    bump_max = _REVISION_MAX - store.revision
    if bump_revision > bump_max:
        raise AdminError(f"--bump-revision {bump_revision} is too large; use at most {bump_max}")
    if bump_revision:
        store.bump_revision_to(store.revision + bump_revision)
    return f"--bump-revision {bump_revision}"


def write_backup(state_db: Path, backup: Path, *, cluster_id: int = 0) -> None:
    """Verify the database `state_db`, and atomically save it as the new file `backup`.

    `state_db` must be a temporary database that is not open. It must be on the same file system as `backup`, because
    the backup is first written next to `state_db`, and then moved into place.

    Raises:
        AdminError: If `backup` exists.
    """
    partial_backup = state_db.with_suffix(".backup")
    trailer = BackupTrailer(cluster_id)
    with closing(open_state(state_db)) as connection, partial_backup.open("xb") as file:
        reader = SnapshotReader(Store(connection), partial(open_state_read_only, state_db))
        frame = None
        while frame is None or frame.kind is not FrameKind.END:
            frame = reader.read()
            for chunk in (frame.header(), frame.payload):
                trailer.update(chunk)
                file.write(chunk)
        file.writelines(trailer.finish())
        file.flush()
        platform.fsync(file.fileno())
    try:
        os.link(partial_backup, backup)  # unlike a rename, this never replaces a backup that has appeared meanwhile
    except OSError:
        if backup.exists():
            raise AdminError(f"{backup} already exists; choose another file") from None
        partial_backup.rename(backup)  # `os.link` failed, so assume that the file system does not support hard links.
    partial_backup.unlink(missing_ok=True)
    sync_directory(backup.parent)


def _extract_database(
    source: BinaryIO, target: Path, backup: Path, progress: Callable[[int], None]
) -> tuple[str, KeyIndex | None]:
    """Create the database `target` from a backup, and make sure that it is safe to read.

    Returns:
        A prefix of the backup's SHA-256, and the key index of the verified history. The index is None for a copy of
        a `state.db`, whose history has yet to be verified.
    """
    digest = hashlib.sha256()
    if os.pread(source.fileno(), len(SNAPSHOT_MAGIC), 0) == SNAPSHOT_MAGIC:
        with closing(create_scratch_state(target)) as connection:
            writer = SnapshotWriter(connection, StateLimits(), verifies_history=True)
            for frame in _read_frames(source, digest, progress):
                # Check for an outdated format before `writer` gets the frame. `writer` verifies rows by the rules of
                # this release, which do not apply to outdated data.
                if frame.kind is FrameKind.TABLES:
                    if writer.next_row:
                        raise InvalidSnapshot("its tables follow its history")
                    with closing(open_frame(frame.payload)) as tables:
                        refuse_outdated_state(tables, backup)
                writer.write(frame)
        index = writer.index
    else:
        with target.open("xb") as file:
            file.writelines(_read_chunks(source, digest, progress, trailer_bytes=0))
        with closing(sqlite3.connect(target)) as connection:
            refuse_additions(connection)
            _check_database(connection)
            refuse_outdated_state(connection, backup)
        index = None
    return digest.hexdigest()[:16], index


def _read_chunks(
    source: BinaryIO, digest: "hashlib._Hash", progress: Callable[[int], None], *, trailer_bytes: int
) -> Iterator[bytes]:
    """Yield the contents of `source` except for its last `trailer_bytes`, and add them to `digest`."""
    size = os.fstat(source.fileno()).st_size - trailer_bytes
    while True:
        remaining_bytes = max(0, size - source.tell())
        chunk = source.read(min(_CHUNK_BYTES, remaining_bytes))
        if not chunk:
            return
        digest.update(chunk)
        yield chunk
        progress(len(chunk))


def _read_frames(source: BinaryIO, digest: "hashlib._Hash", progress: Callable[[int], None]) -> Iterator[Frame]:
    """Yield a backup's frames, and then check its SHA-256. A damaged backup raises one of the errors in `_DAMAGE`.

    If a frame holds a SQLite database, `_check_database` checks it before the frame is yielded.
    """
    decoder = FrameDecoder()
    for chunk in _read_chunks(source, digest, progress, trailer_bytes=_DIGEST_BYTES):
        for frame in decoder.feed(chunk):
            if frame.kind in (FrameKind.TABLES, FrameKind.HISTORY):
                if not frame.payload:
                    raise InvalidSnapshot("a frame is empty")
                with closing(open_frame(frame.payload)) as connection:
                    _check_database(connection)
            yield frame
    if not decoder.has_ended:
        raise InvalidSnapshot("it is incomplete")
    expected = source.read()
    if expected != digest.digest():
        raise InvalidSnapshot(f"it is corrupt: its SHA-256 is {digest.hexdigest()}, expected {expected.hex()}")


def _check_database(connection: sqlite3.Connection) -> None:
    """Raise `StateCorrupt` unless an untrusted database is safe to read.

    For example, an attacker could craft a file in which many rows point to the same pages. Reading that file would
    yield far more data than the file's size.
    """
    # Reject an empty database here, because `Store` would accept it.
    if not connection.execute("SELECT 1 FROM sqlite_master").fetchall():
        raise StateCorrupt("it is empty")
    check_untrusted_schema(connection)
    page_error = find_page_error(connection, with_indexes=True)
    if page_error is not None:
        raise StateCorrupt(page_error)
