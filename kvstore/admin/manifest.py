"""The manifest of an encrypted backup: a small JSON file beside it, which tells its position without the private key.

A backup may replace or expire only a backup that it continues (see `kvcommon.backup_files`), and the machine that makes
backups cannot decrypt them. A manifest holds counters and checksums, but no key or value. No restore needs it. If it is
missing, or describes another file, the backup's position is unknown, so the backup is never replaced or deleted.
"""

import json
from pathlib import Path
from typing import Final, NamedTuple, Self

from kvcommon.backup_files import Position, read_position
from xxhash import xxh3_128

from kvstore.admin.errors import UnusableBackup
from kvstore.admin.object_store import Location

MANIFEST_SUFFIX: Final = ".kvstore-manifest"
TAG_BYTES: Final = 16  # an age file ends with an authentication tag, which differs for every file
_CHUNK_BYTES: Final = 1 << 20


class Manifest(NamedTuple):
    """The position of an encrypted backup, and what identifies its file."""

    position: Position
    size_bytes: int
    tag: str  # the file's last `TAG_BYTES`, in hexadecimal
    checksum: str  # the XXH3-128 of the file

    def encode(self) -> bytes:
        """Return the contents of the manifest's file."""
        runs = [(first_slot, digest.hex()) for first_slot, digest in self.position.runs]
        return json.dumps(self._asdict() | {"position": self.position._asdict() | {"runs": runs}}).encode()

    @classmethod
    def decode(cls, content: bytes) -> Self | None:
        """Parse the result of `encode`. Return None if it is malformed."""
        try:
            fields = json.loads(content)
            stored = fields["position"]
            position = Position(
                cluster_id=int(stored["cluster_id"]),
                revision=int(stored["revision"]),
                applied_end=int(stored["applied_end"]),
                runs=tuple((int(first_slot), bytes.fromhex(digest)) for first_slot, digest in stored["runs"]),
                taken_ms=int(stored["taken_ms"]),
                is_encrypted=True,
            )
            return cls(position, int(fields["size_bytes"]), fields["tag"], fields["checksum"])
        except (ValueError, KeyError, TypeError):
            return None

    def verify(self, backup: Path) -> None:
        """Raise `UnusableBackup` if the file has changed since it was written."""
        checksum = xxh3_128()
        with backup.open("rb") as file:
            while chunk := file.read(_CHUNK_BYTES):
                checksum.update(chunk)
        if checksum.hexdigest() != self.checksum:
            raise UnusableBackup(f"{backup} is damaged: its checksum differs from the checksum in its manifest")


def read_manifest(folder: Location, name: str) -> Manifest | None:
    """Return the manifest of the backup `name`, or None if it has none that describes this very file."""
    manifest = Manifest.decode(folder.read(name + MANIFEST_SUFFIX) or b"")
    if manifest is None or manifest.size_bytes != folder.size(name):
        return None
    tag = folder.read_range(name, manifest.size_bytes - TAG_BYTES, manifest.size_bytes) or b""
    return manifest if tag.hex() == manifest.tag else None


def find_stored_position(folder: Location, name: str) -> Position | None:
    """Return the position of the backup `name`, encrypted or not. Return None if the file is missing or empty."""
    size_bytes = folder.size(name)
    if not size_bytes:
        return None
    position = read_position(lambda start, end: folder.read_range(name, start, end) or b"", size_bytes)
    if position.is_encrypted and (manifest := read_manifest(folder, name)):
        return manifest.position
    return position
