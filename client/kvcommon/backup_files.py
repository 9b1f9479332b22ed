"""Decides whether a new backup may replace an old backup, and names the old backup if it must be kept.

A store can come back empty, or go back to an old copy of its disk. The next backup then lacks writes that the previous
backup has, and must not replace it. A backup may replace only a backup that it *continues*: one that holds an earlier
point in the same cluster's history. And a readable backup never goes to a destination that is encrypted.

The client must not import the server, so this module repeats the few facts about the format that it needs. They are
from `kvstore.peers.snapshot.stream`, `kvstore.state.slots.timeline` and `kvstore.api.maintenance.BackupTrailer`.
"""

import errno
import json
import os
import secrets
import struct
from collections.abc import Callable
from contextlib import closing, suppress
from pathlib import Path
from typing import Final, NamedTuple, TypeAlias
from zlib import crc32

AGE_MAGIC: Final = b"age-encryption.org/v1\n"  # how an encrypted backup begins
_MAGIC: Final = b"kvstore snapshot"
_FRAME_HEADER: Final = struct.Struct(">cQI")  # the kind, length and CRC-32 of the payload
_TRAILER: Final = struct.Struct(">8sQ8sQ32x")  # the time and the cluster's id, each after a tag, and a checksum
TRAILER_BYTES: Final = _TRAILER.size
_TAKEN_TAG: Final = b"takenms:"
_CLUSTER_TAG: Final = b"cluster:"
_FRAME_BYTES_MAX: Final = 1 << 30

ReadRange: TypeAlias = Callable[[int, int], bytes]
"""Returns the bytes of a file from a start offset up to an end offset."""


class Position(NamedTuple):
    """The point in a cluster's history that a backup holds. A field is empty if the file does not show it."""

    cluster_id: int = 0
    revision: int = 0
    applied_end: int = 0  # the number of slots of the cluster's log that the backup includes
    # The first slot and the digest of each *run*: the slots that one leader proposed. A digest covers all earlier runs.
    runs: tuple[tuple[int, bytes], ...] = ()
    taken_ms: int = 0  # the Unix time at which the backup was taken
    is_encrypted: bool = False  # if so, only the backup's manifest shows the other fields; see `kvstore.admin.manifest`

    def continues(self, older: "Position") -> bool:
        """Return whether this backup has every write that `older` has.

        The result is also true if neither file shows its position, as with two unencrypted snapshots of etcd.
        """
        end = older.applied_end
        if not end and (self.is_encrypted or older.is_encrypted):
            return False
        last_runs = [run for run in self.runs if run[0] < end][-1:]
        return self.cluster_id == older.cluster_id and self.applied_end >= end and last_runs == [*older.runs[-1:]]


class Replacement:
    """Applies this module's rules to one file that a new backup is to replace. Create it before the download begins.

    Args:
        where: The file's path or URL.
        find: Returns the position of the backup that is in the file now, or None if there is none.
        is_encrypted: Whether the new backup is encrypted.

    Raises:
        FileExistsError: If the file is encrypted or is named `*.age`, and the new backup is not encrypted.
    """

    def __init__(self, where: str, find: Callable[[], Position | None], *, is_encrypted: bool) -> None:
        self._where = where
        self._find = find
        self._is_encrypted = is_encrypted
        self._before = self._look()

    def _look(self) -> Position | None:
        position = self._find()
        if not self._is_encrypted:
            refuse_encrypted(self._where, position)
        return position

    def keep_unless_continued(self, new: Position, set_aside: Callable[[], str], warn: Callable[[str], None]) -> None:
        """Keep the old backup unless the downloaded backup `new` continues it. The caller then replaces the file.

        Args:
            set_aside: Renames or copies the old backup to a name from `name_to_keep`, and returns where it is now.
        """
        # A backup of the same cluster that has appeared during the download may rightly be newer, and is replaced. Any
        # other file that has appeared is treated like an old file.
        after = self._look()
        old = after if after is not None and after.cluster_id != new.cluster_id else self._before
        if old is not None and not new.continues(old):
            with suppress(FileNotFoundError):  # another backup of the same cluster has just renamed it
                warn(_describe_kept(set_aside(), old, new))


def read_position(read: ReadRange, size_bytes: int) -> Position:
    """Return the position of a backup. Only the beginning and the end of the file are read."""
    import sqlite3  # noqa: PLC0415  # most programs never need it

    offset = len(_MAGIC)

    def read_frame() -> bytes:
        nonlocal offset
        start = offset + _FRAME_HEADER.size
        _kind, length, checksum = _FRAME_HEADER.unpack(read(offset, start))
        offset = start + length
        payload = read(start, offset) if 0 < length <= _FRAME_BYTES_MAX and offset < size_bytes else b""
        if not payload or crc32(payload) != checksum:
            raise ValueError("the frame is damaged")
        return payload

    first_bytes = read(0, min(len(AGE_MAGIC), size_bytes))
    if size_bytes < len(_MAGIC) + _TRAILER.size or not first_bytes.startswith(_MAGIC):
        return Position(is_encrypted=first_bytes == AGE_MAGIC)
    try:
        taken_tag, taken_ms, cluster_tag, cluster_id = _TRAILER.unpack(read(size_bytes - _TRAILER.size, size_bytes))
        summary = json.loads(read_frame())
        runs = []
        with closing(sqlite3.connect(":memory:")) as tables:
            if hasattr(tables, "deserialize"):  # SQLite lacks it before version 3.36
                tables.deserialize(read_frame())
                runs = tables.execute("SELECT first_slot, digest FROM runs ORDER BY first_slot").fetchall()
        return Position(
            cluster_id=cluster_id if cluster_tag == _CLUSTER_TAG else 0,
            revision=summary["revision"],
            applied_end=summary["applied_end"],
            runs=tuple(runs),
            taken_ms=taken_ms if taken_tag == _TAKEN_TAG else 0,
        )
    except (ValueError, KeyError, struct.error, sqlite3.Error):
        return Position()


def find_position(path: Path) -> Position | None:
    """Return the position of the backup at `path`, or None if there is no data at `path`."""

    def read(start: int, end: int) -> bytes:
        file.seek(start)
        return file.read(end - start)

    try:
        if not path.is_file() or not path.stat().st_size:
            return None
        with path.open("rb") as file:
            return read_position(read, file.seek(0, os.SEEK_END))
    except FileNotFoundError:
        return None
    except PermissionError:  # another user's file can still be renamed
        return Position()


def refuse_encrypted(where: str, old: Position | None = None) -> None:
    """Raise `FileExistsError` if the file `where` is encrypted, as its name or its position `old` shows.

    Call this before an unencrypted backup takes the place of that file. Whoever chose to encrypt does not trust the
    storage with the keys.
    """
    if where.lower().endswith(".age") or (old is not None and old.is_encrypted):
        reason = (
            "this place is for encrypted backups, and the new backup would be readable; "
            "use `kv-admin backup` with --encrypt-to, or save the backup elsewhere, under a name without .age"
        )
        raise FileExistsError(errno.EEXIST, reason, where)


def name_to_keep(name: str) -> str:
    """Return an unused name for the backup `name`, such as `backup.kept-9f3a01bc.db` for `backup.db`."""
    stem, suffix = os.path.splitext(name)
    return f"{stem}.kept-{secrets.token_hex(4)}{suffix}"


def _describe_kept(where: str, old: Position, new: Position) -> str:
    """Return the message which says that the backup at position `old` was kept as `where`."""
    if old.is_encrypted and not old.revision:
        return f"kept the previous file as {where}, because it is encrypted, and no manifest shows which writes it has"
    if not old.revision:
        return f"kept the previous file as {where}, because it is not a readable backup of this cluster"
    relation = "is from another cluster" if old.cluster_id != new.cluster_id else "has writes that the cluster has lost"
    present = f" (the new backup has revision {new.revision})" if new.revision else ""
    return (
        f"kept the previous backup, of revision {old.revision}, as {where}, because it {relation}{present}; "
        "restore it if the store has lost its data, and otherwise delete it"
    )
