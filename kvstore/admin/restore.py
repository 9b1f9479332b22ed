"""Disaster recovery: restore a backup, create one from a node's files, or reset a node's databases.

A backup is a complete `state.db`, optionally followed by its SHA-256, as written by `etcdctl snapshot save`. Every
node of a new cluster is restored from the same backup, and the cluster gets a new id when it bootstraps.
`kvstore.state.restore` explains how the new cluster's first revision is chosen.
"""

import hashlib
import os
import sqlite3
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import BinaryIO, Final, TypeVar

from kvstore import platform
from kvstore.paxos.types import Configuration, Payload, node_id_of
from kvstore.recovery import is_state_marked_corrupt, load_configurations
from kvstore.replica.applier import member_set
from kvstore.snapshot.create import copy_state
from kvstore.state import Store, open_state
from kvstore.state.apply import decode_batch
from kvstore.state.database.verification import Verification, find_page_error
from kvstore.state.errors import StateCorrupt, StateUnusable
from kvstore.state.restore import prepare_for_restore
from kvstore.state.validation import Interval
from kvstore.storage.directory import DataDirectory, sync_directory
from kvstore.storage.records import decode_value, encode_value
from kvstore.storage.recovery import reset_log, try_read_meta

_DIGEST_BYTES: Final = 32
_PAGE_BYTES: Final = 512  # the size of every SQLite file is a multiple of this
_BBOLT_MAGIC: Final = (0xED0CDAED).to_bytes(4, "little")  # identifies etcd's database format
_BBOLT_MAGIC_OFFSET: Final = 16
_CHUNK_BYTES: Final = 1 << 20
_REVISION_MAX: Final = 1 << 62  # after a bump; leaves half of the int64 range for later writes

T = TypeVar("T")


class AdminError(Exception):
    """An operation failed. The one-line message gives the cause and the remedy."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RestoreSummary:
    """The revision and key count of a restored backup."""

    revision: int
    keys: int
    digest_prefix: str  # the first 16 hex digits of the backup's SHA-256


def restore(
    backup: Path,
    data_dir: Path,
    *,
    bump_revision: int | None = None,
    mark_compacted: bool = False,
    progress: Callable[[int], None] = lambda _bytes: None,
) -> RestoreSummary:
    """Create the data directory of one node of a new cluster, atomically.

    Args:
        backup: The backup file.
        data_dir: A missing or empty directory, or the root of an empty volume.
        bump_revision: Amount to add to the revision. None derives the revision from the clock at the first start.
        mark_compacted: Mark history compacted even if `bump_revision` is 0. Any bump implies this.
        progress: Called with the size in bytes of each copied chunk.

    Returns:
        A summary of the backup.

    Raises:
        AdminError: If the backup is corrupt, the directory is unusable or the bump is too large.
    """
    if data_dir.exists() and any(path.name != "lost+found" for path in data_dir.iterdir()):
        raise AdminError(f"{data_dir} is not empty; a restored node needs a new directory")
    directory = DataDirectory(data_dir)
    incoming = directory.state.with_name("state.db.restoring")
    try:
        with backup.open("rb") as source, incoming.open("xb") as target:
            digest_prefix = _extract_database(source, target, backup, progress)
        with closing(sqlite3.connect(incoming)) as connection:
            if not connection.execute("SELECT 1 FROM sqlite_master").fetchall():  # `Store` would initialize it
                raise AdminError(f"{backup} is not a valid backup: it is empty; use another one")
        with closing(open_state(incoming)) as connection:
            if (page_error := find_page_error(connection, with_indexes=True)) is not None:
                raise AdminError(f"{backup} is corrupt: {page_error}")
            store = Store(connection)
            _verify_rows(incoming)
            keys = store.key_index.count(Interval(b"", None))
            summary = RestoreSummary(revision=store.revision, keys=keys, digest_prefix=digest_prefix)
            # Nodes compare this text at bootstrap, to check that they restored the same backup with the same options.
            origin = digest_prefix
            if bump_revision is not None:
                origin += f" --bump-revision {bump_revision}"
                if bump_revision > (bump_max := _REVISION_MAX - store.revision):
                    raise AdminError(f"--bump-revision {bump_revision} is too large; use at most {bump_max}")
                if bump_revision or mark_compacted:
                    origin += " --mark-compacted"
                    store.bump_revision(store.revision + bump_revision)
            else:
                origin += " with the default revision bump"
            prepare_for_restore(connection, origin=origin, bump_at_start=bump_revision is None)
        with incoming.open("rb") as file:
            platform.fsync(file.fileno())
        incoming.rename(directory.state)
        sync_directory(data_dir)
    except OSError as error:
        raise AdminError(f"cannot restore {backup} into {data_dir}: {error.strerror or error}") from error
    except (sqlite3.Error, StateUnusable, UnicodeDecodeError) as error:  # SQLite's message may quote a damaged schema
        raise AdminError(f"{backup} is not a valid backup: {error}") from error
    finally:
        for leftover in data_dir.glob(incoming.name + "*"):
            leftover.unlink()
    return summary


def save_state(data_dir: Path, backup: Path, *, update_copy: Callable[[Path], T]) -> T:
    """Write a backup directly from the data directory of a running or stopped node.

    Args:
        data_dir: The node's data directory.
        backup: The file to create.
        update_copy: May modify a temporary copy of the database before it is verified and saved.

    Returns:
        The result of `update_copy`.

    Raises:
        AdminError: If the database is missing or corrupt, or `backup` exists.
        StorageError: If the database cannot be copied.
    """
    state_db = data_dir / "state.db"
    if not state_db.exists():
        raise AdminError(f"{data_dir} has no state.db; is it a node's data directory?")
    if backup.exists():
        raise AdminError(f"{backup} already exists; choose another file")
    if is_state_marked_corrupt(data_dir):
        raise AdminError(f"{state_db} was quarantined as corrupt; use another node's directory or an earlier backup")
    with TemporaryDirectory(prefix="kv-admin-", dir=backup.parent) as scratch:
        copy = Path(scratch) / state_db.name
        copy_state(state_db, copy)
        try:
            result = update_copy(copy)
            _verify_rows(copy)
        except StateCorrupt as error:
            raise AdminError(f"{state_db} is corrupt ({error}); use another node's directory or a backup") from error
        write_backup(copy, backup)
    return result


def replay_log(log: sqlite3.Connection, state_db: Path) -> int:
    """Apply the log's last value for each unapplied slot, up to the first gap.

    Only for disaster recovery, when no quorum is left to determine which values were chosen. The result has the
    writes that this node accepted, including some that may never have been acknowledged.

    Args:
        log: Connection to a verified acceptor log.
        state_db: A private copy of the same node's state database.

    Returns:
        The number of slots applied.
    """
    store = Store(open_state(state_db))
    first = store.applied_end  # the first slot that has not been applied
    values = dict(log.execute("SELECT slot, value FROM records WHERE slot >= ? ORDER BY sequence", (first,)))
    # The epoch numbers the memberships. A configuration that is not newer than the current one is a no-op.
    epoch = max((entry.configuration.epoch for entry in load_configurations(store)), default=0)
    store.begin_applying()
    while (encoded := values.get(store.applied_end)) is not None:
        value = decode_value(encoded)
        if isinstance(value, Configuration) and value.epoch > epoch:
            epoch = value.epoch
            store.apply(store.applied_end, None, configuration=encode_value(value), members=member_set(value))
        else:
            store.apply(store.applied_end, decode_batch(value.data) if isinstance(value, Payload) else None)
    store.end_applying()  # ends the run of `apply` calls that `begin` started, without committing
    is_detached = store.detach()  # commits and closes the database
    assert is_detached, "the private copy has another reader"
    return store.applied_end - first


def _verify_rows(state_db: Path) -> None:
    with closing(sqlite3.connect(state_db, isolation_level=None)) as connection:
        verification = Verification()
        while not verification.step(connection, rows_max=10_000):
            pass


def write_backup(state_db: Path, backup: Path) -> None:
    """Turn a closed, temporary database into the file `backup` on the same file system, atomically."""
    with state_db.open("r+b") as file:
        file.write(hashlib.file_digest(file, "sha256").digest())
        file.flush()
        platform.fsync(file.fileno())
    state_db.rename(backup)
    sync_directory(backup.parent)


def _extract_database(source: BinaryIO, target: BinaryIO, backup: Path, progress: Callable[[int], None]) -> str:
    """Copy the database out of a backup, verify the trailing digest if present, and return a prefix of the digest."""
    if os.pread(source.fileno(), len(_BBOLT_MAGIC), _BBOLT_MAGIC_OFFSET) == _BBOLT_MAGIC:
        raise AdminError(
            f"{backup} is an etcd snapshot, which kvstore cannot read; restore it with etcdutl, start etcd on the "
            "result, and copy that with `kv-admin import-etcd`"
        )
    size = os.fstat(source.fileno()).st_size
    has_digest = size % _PAGE_BYTES == _DIGEST_BYTES
    remaining = size - _DIGEST_BYTES if has_digest else size
    digest = hashlib.sha256()
    while chunk := source.read(min(_CHUNK_BYTES, remaining)):
        digest.update(chunk)
        target.write(chunk)
        remaining -= len(chunk)
        progress(len(chunk))
    if has_digest and (expected := source.read()) != digest.digest():
        raise AdminError(f"{backup} is corrupt: its SHA-256 is {digest.hexdigest()}, expected {expected.hex()}")
    return digest.hexdigest()[:16]


def reset_acceptor_log(data_dir: Path) -> None:
    """Reset a stopped node's log. Having forgotten its votes, it must then join again as a new acceptor.

    Raises:
        AdminError: If the other voters are not a quorum, or the node's identity is unreadable.
    """
    meta = try_read_meta(data_dir / "acceptor.db")
    if meta is not None and meta.cluster_info is not None:
        configuration = meta.cluster_info.configuration
        others = [voter for voter in configuration.voters if node_id_of(voter) != meta.identity.node_id]
        if len(others) < configuration.quorum_size:
            raise AdminError(
                f"cannot reset the log in {data_dir}: without this node there is no quorum to admit it again; "
                "see kv-admin force-new-cluster"
            )
    if not reset_log(data_dir):
        raise AdminError(f"cannot reset the log in {data_dir}: the node's identity is unreadable; run kv-admin check")


def delete_state(data_dir: Path) -> None:
    """Delete a stopped node's state database, so that the next start rebuilds it from the log or a snapshot.

    Raises:
        AdminError: If `data_dir` has no acceptor log.
        StorageError: If the node is running or the directory is unusable.
    """
    if not (data_dir / "acceptor.db").exists():
        raise AdminError(f"{data_dir} has no acceptor.db; is it a node's data directory?")
    directory = DataDirectory(data_dir)
    directory.lock()
    try:
        for file in (directory.state, *data_dir.glob("state.db-*")):
            file.unlink(missing_ok=True)
        sync_directory(data_dir)
    finally:
        directory.unlock()
