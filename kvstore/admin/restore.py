"""Backup files: writing one, and restoring it into a new data directory.

A backup is a node's complete key-value database, `state.db`, optionally followed by its SHA-256. This is the format
that `etcdctl snapshot save` downloads. Every node of a new cluster is restored from the same backup, and the cluster
gets a new id when it bootstraps. `kvstore.state.restore` explains how the new cluster's first revision is chosen.
"""

import hashlib
import os
import secrets
import shutil
import sqlite3
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from typing import BinaryIO, Final

from kvstore import platform
from kvstore.admin.errors import AdminError
from kvstore.state import Store, open_state
from kvstore.state.database.verification import Verification, find_page_error
from kvstore.state.errors import StateUnusable
from kvstore.state.restore import prepare_for_restore
from kvstore.state.validation import Interval
from kvstore.storage.directory import DataDirectory, sync_directory

_SCRATCH_PREFIX: Final = "state.db.restoring-"
_DIGEST_BYTES: Final = 32
_SQLITE_PAGE_BYTES_MIN: Final = 512  # the size of every SQLite file is a multiple of this
_BBOLT_MAGIC: Final = (0xED0CDAED).to_bytes(4, "little")  # identifies etcd's database format
_BBOLT_MAGIC_OFFSET: Final = 16
_CHUNK_BYTES: Final = 1 << 20
_REVISION_MAX: Final = 1 << 62  # the limit for --bump-revision's result; leaves half of int64 for later writes


@dataclass(frozen=True, slots=True, kw_only=True)
class RestoreSummary:
    """The revision and key count of a restored backup."""

    revision: int
    keys: int
    sha256_prefix: str  # the first 16 hex digits of the backup's SHA-256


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
        bump_revision: Amount to add to the revision. If None, the new cluster uses the Unix time of its first start, in
            microseconds, as its revision. With a correct clock, that exceeds the old cluster's revisions.
        mark_compacted: Mark history compacted even if `bump_revision` is 0. Any bump implies this.
        progress: Called with the size in bytes of each copied chunk.

    Returns:
        A summary of the backup.

    Raises:
        AdminError: If the backup is corrupt, the directory is unusable or the bump is too large.
    """
    for leftover in data_dir.glob(f"{_SCRATCH_PREFIX}*"):  # from a run that was killed
        shutil.rmtree(leftover, ignore_errors=True)
    if data_dir.exists() and any(path.name != "lost+found" for path in data_dir.iterdir()):
        raise AdminError(f"{data_dir} is not empty; a restored node needs a new directory")
    directory = DataDirectory(data_dir)
    scratch = data_dir / f"{_SCRATCH_PREFIX}{secrets.token_hex(8)}"
    incoming = scratch / "state.db"
    try:
        scratch.mkdir(mode=0o700)
        with backup.open("rb") as source, incoming.open("xb") as target:
            sha256_prefix = _extract_database(source, target, backup, progress)
        with closing(sqlite3.connect(incoming)) as connection:
            if not connection.execute("SELECT 1 FROM sqlite_master").fetchall():  # `Store` accepts an empty file
                raise AdminError(f"{backup} is not a valid backup: it is empty; use another one")
        with closing(open_state(incoming)) as connection:
            if (page_error := find_page_error(connection, with_indexes=True)) is not None:
                raise AdminError(f"{backup} is corrupt: {page_error}")
            store = Store(connection)
            verify_rows(incoming)
            keys = store.key_index.count(Interval(b"", None))  # all keys
            summary = RestoreSummary(revision=store.revision, keys=keys, sha256_prefix=sha256_prefix)
            options = _apply_revision_options(store, bump_revision, mark_compacted=mark_compacted)
            # Remove the data that belongs to the old cluster, such as its members.
            # Nodes compare `origin` at bootstrap, to check that they restored the same backup with the same options.
            prepare_for_restore(
                connection, origin=f"{sha256_prefix} {options}", bump_revision_at_start=bump_revision is None
            )
        with incoming.open("rb") as file:
            platform.fsync(file.fileno())
        incoming.rename(directory.state)
        sync_directory(data_dir)
    except OSError as error:
        raise AdminError(f"cannot restore {backup} into {data_dir}: {error.strerror or error}") from error
    except (sqlite3.Error, StateUnusable, UnicodeDecodeError) as error:  # SQLite's message may quote a damaged schema
        raise AdminError(f"{backup} is not a valid backup: {error}") from error
    finally:
        shutil.rmtree(scratch, ignore_errors=True)
    return summary


def _apply_revision_options(store: Store, bump_revision: int | None, *, mark_compacted: bool) -> str:
    """Bump the revision if the operator gave an amount. Return the effective options as text."""
    if bump_revision is None:
        return "with the default revision bump"
    if bump_revision > (bump_max := _REVISION_MAX - store.revision):
        raise AdminError(f"--bump-revision {bump_revision} is too large; use at most {bump_max}")
    if not (bump_revision or mark_compacted):
        return "--bump-revision 0"
    store.bump_revision_to(store.revision + bump_revision)
    return f"--bump-revision {bump_revision} --mark-compacted"


def verify_rows(state_db: Path) -> None:
    """Check a state database's row checksums and cross-table references, or raise `StateCorrupt`."""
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
    has_digest = size % _SQLITE_PAGE_BYTES_MIN == _DIGEST_BYTES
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
