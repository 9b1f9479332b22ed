"""Takes a backup, encrypts it if there are recipients, and stores it in a file, at a URL or on standard output.

A backup is encrypted while it is downloaded, so that no file ever holds its plain text. `kvcommon.backup_files` decides
whether it may replace an earlier backup.
"""

import re
import shutil
import sys
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import IO, Final, NamedTuple

from kvclient import Client, KvError
from kvclient.errors import Code
from kvcommon.backup_files import (
    TRAILER_BYTES,
    Position,
    Replacement,
    find_position,
    name_to_keep,
    read_position,
    refuse_encrypted,
)
from kvcommon.data_files import refuse_node_file
from kvcommon.partial_files import PartialFile, remove_abandoned
from xxhash import xxh3_128

from kvstore.acceptor_log.directory import sync_directory
from kvstore.admin.encryption import Recipients, encrypting
from kvstore.admin.errors import AdminError
from kvstore.admin.manifest import MANIFEST_SUFFIX, TAG_BYTES, Manifest, find_stored_position, read_manifest
from kvstore.admin.object_store import Location, Progress, StorageRefused, Warn, is_local, split_url, temporary_file
from kvstore.admin.retention import add_cluster_to_name, new_backup_name, remove_abandoned_uploads, remove_unfinished
from kvstore.peers.snapshot.stream import FrameDecoder, FrameKind, InvalidSnapshot
from kvstore.system import platform
from kvstore.system.sqlite import is_database
from kvstore.system.volumes import require_mounted

_RECORD_TIMEOUT_S: Final = 3.0  # a member that is down delays the caller by this long


class Backup(NamedTuple):
    """A backup that has been downloaded. It has a manifest if it is encrypted."""

    position: Position
    size_bytes: int
    manifest: Manifest | None = None


class BackupJob:
    """Stores backups of the cluster that `client` is connected to."""

    def __init__(self, client: Client, recipients: Recipients, warn: Warn, progress: Progress) -> None:
        self._client = client
        self._recipients = recipients
        self._warn = warn
        self._progress = progress

    def save(self, target: str) -> Backup:
        """Save a backup to a path, a URL or `-` (standard output).

        An old backup that the new backup does not continue is kept under another name, and a warning says so.

        Raises:
            AdminError: If `target` is an existing database, or an existing object that cannot be read.
            OSError: If `target` is one of a node's files, or is encrypted and the new backup would not be.
        """
        if target == "-":
            return self._print()
        if is_local(target):
            path = Path(target)
            _check_replaceable(path)
            backup = self._download(path)
            if backup.manifest is not None:
                _write_manifest(Location(str(path.parent)), path.name, backup.manifest)
            return backup
        folder, name = split_url(target, self._warn, self._progress)
        if folder.local_path is not None:
            _check_replaceable(folder.local_path / name)
        return self._upload(folder, name)

    def save_in(self, folder: Location) -> tuple[str, Backup]:
        """Save a backup in `folder` under a new name, and return the name too.

        Raises:
            OSError: If the folder has an encrypted backup, and the new backup would not be encrypted.
        """
        if not self._recipients:
            for old in folder.versions():
                if (".db" in old and old.endswith(".age")) or old.endswith(MANIFEST_SUFFIX):
                    refuse_encrypted(folder.describe(old), Position(is_encrypted=True))
        name = new_backup_name(is_encrypted=bool(self._recipients))
        if folder.local_path is None:
            with temporary_file() as path:
                backup = self._download(path)
                name = add_cluster_to_name(name, backup.position.cluster_id)
                folder.write(name, path)
        else:
            require_mounted(folder.local_path)
            remove_unfinished(folder.local_path)
            backup = self._download(path := folder.local_path / name)
            name = add_cluster_to_name(name, backup.position.cluster_id)
            path.rename(path.with_name(name))
            sync_directory(folder.local_path)  # the new backup must be durable before an old one is deleted
        _write_manifest(folder, name, backup.manifest)
        if folder.local_path is None:
            remove_abandoned_uploads(folder)
        return name, backup

    def _print(self) -> Backup:
        with temporary_file() as path:
            backup = self._download(path)
            with path.open("rb") as file:
                shutil.copyfileobj(file, sys.stdout.buffer)
        sys.stdout.buffer.flush()
        return backup

    def _upload(self, folder: Location, name: str) -> Backup:
        refusal = None

        def find() -> Position | None:
            nonlocal refusal
            try:
                return find_stored_position(folder, name)
            except StorageRefused as error:  # a backup job may be allowed only to write, which is enough for a new name
                refusal = error
                return None

        def set_aside() -> str:
            kept = name_to_keep(name)
            with folder.fetched(name) as copy:
                folder.write(kept, copy)
            _write_manifest(folder, kept, read_manifest(folder, name))
            return folder.describe(kept)

        replacement = Replacement(folder.describe(name), find, is_encrypted=bool(self._recipients))
        with temporary_file() as path:
            backup = self._download(path)
            replacement.keep_unless_continued(backup.position, set_aside, self._warn)
            if refusal is None:
                folder.write(name, path)
            elif not folder.create(name, path):
                raise AdminError(
                    f"{folder.describe(name)} exists, and may have writes that the new backup lacks; allow this "
                    f"command to read it, or give each backup a new name ({refusal})"
                )
        _write_manifest(folder, name, backup.manifest)
        remove_abandoned_uploads(folder, name)
        return backup

    def _download(self, path: Path) -> Backup:
        """Download a backup to a local file, which appears only when it is complete and durable."""
        if self._recipients:
            return self._download_encrypted(path)
        size_bytes = self._client.maintenance.snapshot(path, progress=self._show_download)
        return Backup(find_position(path) or Position(), size_bytes)

    def _download_encrypted(self, path: Path) -> Backup:
        def set_aside() -> str:
            _, old_manifest = _read_local(path)
            kept = path.rename(path.with_name(name_to_keep(path.name)))
            _write_manifest(Location(str(path.parent)), kept.name, old_manifest)
            return str(kept)

        remove_abandoned(path.parent, f"{re.escape(path.name)}({re.escape(MANIFEST_SUFFIX)})?")
        with PartialFile(path) as part:
            replacement = Replacement(str(path), lambda: _read_local(path)[0], is_encrypted=True)
            with _EncryptedDownload(part.file, self._recipients) as download:
                self._client.maintenance.download_snapshot(
                    download.write, restart=download.restart, progress=self._show_download
                )
            part.file.flush()
            platform.fsync(part.file.fileno())
            manifest = download.manifest()
            replacement.keep_unless_continued(manifest.position, set_aside, self._warn)
            part.publish()
        sync_directory(path.parent)
        return Backup(manifest.position, manifest.size_bytes, manifest)

    def _show_download(self, done_bytes: int, remaining_bytes: int) -> None:
        self._progress("downloading a snapshot", done_bytes, done_bytes + remaining_bytes)


def record_backup(client: Client, cluster_id: int, warn: Warn) -> None:
    """Tell the nodes that a backup is stored. A failure is only a warning, because the backup is safe."""
    try:
        client.maintenance.record_backup(cluster_id, timeout=_RECORD_TIMEOUT_S)
    except KvError as error:
        if error.code is not Code.UNIMPLEMENTED:  # nodes of an earlier release have no metric to set
            warn(f"the backup is saved, but no node has recorded that, so KvstoreBackupOverdue may fire: {error}")


def _check_replaceable(path: Path) -> None:
    require_mounted(path.parent)
    refuse_node_file(path)
    if is_database(path):
        raise AdminError(f"{path} is a database, which a backup would overwrite; choose another file")


def _read_local(path: Path) -> tuple[Position | None, Manifest | None]:
    """Return the position of the backup at `path`, and its manifest if it is encrypted."""
    position = find_position(path)
    if position is None or not position.is_encrypted:
        return position, None
    manifest = read_manifest(Location(str(path.parent)), path.name)
    return manifest.position if manifest else position, manifest


def _write_manifest(folder: Location, name: str, manifest: Manifest | None) -> None:
    if manifest is not None:
        folder.write(name + MANIFEST_SUFFIX, manifest.encode())


class _EncryptedDownload:
    """Encrypts the chunks of a snapshot into `file`. The file is complete after the `with` block."""

    def __init__(self, file: IO[bytes], recipients: Recipients) -> None:
        self._file = file
        self._recipients = recipients
        self._encryption = ExitStack()
        self._start()

    def _start(self) -> None:
        self._ends = _SnapshotEnds()
        self._output = _ChecksummedOutput(self._file.write)
        self._input = self._encryption.enter_context(encrypting(self._output, self._recipients))

    def __enter__(self) -> "_EncryptedDownload":
        return self

    def __exit__(self, *_exception: object) -> None:
        self._encryption.close()

    def write(self, chunk: bytes) -> None:
        self._ends.add(chunk)
        self._input.write(chunk)

    def restart(self) -> None:
        self._encryption.close()
        self._file.seek(0)
        self._file.truncate()
        self._start()

    def manifest(self) -> Manifest:
        position = self._ends.position()._replace(is_encrypted=True)
        return Manifest(position, self._output.size_bytes, self._output.tag.hex(), self._output.checksum.hexdigest())


class _SnapshotEnds:
    """Keeps the parts of a passing snapshot that show its position: the frames before the history, and the trailer."""

    def __init__(self) -> None:
        self._decoder: FrameDecoder | None = FrameDecoder()  # None once the start is complete
        self._start = bytearray()
        self._trailer = b""

    def add(self, chunk: bytes) -> None:
        self._trailer = (self._trailer + chunk[-TRAILER_BYTES:])[-TRAILER_BYTES:]
        if self._decoder is None:
            return
        self._start += chunk
        try:
            if any(frame.kind is FrameKind.TABLES for frame in self._decoder.feed(chunk)):
                self._decoder = None
        except InvalidSnapshot:  # a snapshot of etcd, which shows no position
            self._decoder = None

    def position(self) -> Position:
        ends = bytes(self._start) + self._trailer
        return read_position(lambda start, end: ends[start:end], len(ends))


class _ChecksummedOutput:
    """Passes bytes on to `write`, and notes what a manifest says about them."""

    def __init__(self, write: Callable[[bytes], int]) -> None:
        self._write = write
        self.checksum = xxh3_128()
        self.size_bytes = 0
        self.tag = b""

    def write(self, data: bytes, /) -> int:
        self.checksum.update(data)
        self.size_bytes += len(data)
        self.tag = (self.tag + data[-TAG_BYTES:])[-TAG_BYTES:]
        return self._write(data)
