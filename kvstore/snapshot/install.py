"""Another node's state on its way into this data directory, and the moment in which it takes the place of the old one.

It gathers in a file of its own. Only when it is whole, proved and durable does it get the state's name, by one rename:
a crash at any point leaves the old state or the new one. The caller sees to it that the old state is whole without its
WAL by then, since a WAL that is left beside a new database would be taken for part of it.
"""

import hashlib
import os
import sqlite3
from pathlib import Path

from kvstore.storage.directory import sync_directory, translate_os_errors
from kvstore.storage.errors import CorruptSnapshot, DirectoryUnusable

__all__ = ["IncomingSnapshot", "replace_database"]

_DIGEST_BYTES = 32


class IncomingSnapshot:
    """What a former process left of a transfer is not used."""

    def __init__(self, state: Path) -> None:
        self.path = state.with_name(state.name + ".incoming")
        self.snapshot_id = b""
        self.offset = 0
        self._digest = b""
        self._size_bytes = 0
        self.path.unlink(missing_ok=True)

    @property
    def is_complete(self) -> bool:
        return bool(self.snapshot_id) and self.offset == self._size_bytes

    def begin(self, *, snapshot_id: bytes, size_bytes: int, digest: bytes) -> None:
        """Another id than before: from the first byte on."""
        if snapshot_id != self.snapshot_id:
            self.discard()
            self.snapshot_id, self._size_bytes, self._digest = snapshot_id, size_bytes, digest

    def append(self, data: bytes, *, sync: bool) -> None:
        """Blocks, for long with ``sync``. Raises DirectoryUnusable; a full disk is the likeliest reason."""
        try:
            with translate_os_errors(self.path), self.path.open("ab") as file:
                file.write(data)
                if sync:
                    file.flush()
                    os.fdatasync(file.fileno())
        except DirectoryUnusable:
            self.discard()
            raise
        self.offset += len(data)

    def verify(self) -> None:
        """That what came is what was sent, and a sound database. Blocks. Raises DamagedSnapshot."""
        assert self.is_complete, f"{self.offset} of {self._size_bytes} bytes have come"
        with self.path.open("rb") as file:
            computed = hashlib.file_digest(file, lambda: hashlib.blake2b(digest_size=_DIGEST_BYTES)).digest()
        if computed != self._digest:
            raise CorruptSnapshot(self.path, reason=f"its digest is {computed.hex()}, not {self._digest.hex()}")
        connection = sqlite3.connect(self.path)
        try:
            result = connection.execute("PRAGMA quick_check(1)").fetchone()[0]
        except sqlite3.Error as error:
            raise CorruptSnapshot(self.path, reason=str(error)) from error
        finally:
            connection.close()
        if result != "ok":
            raise CorruptSnapshot(self.path, reason=" ".join(str(result).split()))

    def discard(self) -> None:
        """The next transfer begins anew."""
        self.path.unlink(missing_ok=True)
        self.snapshot_id, self.offset = b"", 0


def replace_database(new: Path, state: Path) -> None:
    """``new`` becomes ``state``, durably. Nobody has the old one open for writing, and it is whole without its WAL.

    Raises DirectoryUnusable; then either has the name.
    """
    with translate_os_errors(new):
        with new.open("rb") as file:
            os.fsync(file.fileno())
        for suffix in ("-wal", "-shm"):
            state.with_name(state.name + suffix).unlink(missing_ok=True)
        sync_directory(state.parent)
        new.rename(state)
        sync_directory(state.parent)
