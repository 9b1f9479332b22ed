"""Both ends of a snapshot transfer, in memory."""

import contextlib
import hashlib
from collections.abc import AsyncIterator
from dataclasses import dataclass, field

from kvstore.transport.snapshots import SnapshotHeader

SNAPSHOT_CONTENT = bytes(range(256)) * 8192


@dataclass
class FakeSource:
    """An in-memory snapshot. The first read at or after the offset `fail_at` raises `OSError`."""

    snapshot_id: bytes = b"first"
    content: bytes = SNAPSHOT_CONTENT
    fail_at: int | None = None
    reads: list[int] = field(default_factory=list)

    @property
    def header(self) -> SnapshotHeader:
        digest = hashlib.blake2b(self.content, digest_size=32).digest()
        return SnapshotHeader(self.snapshot_id, len(self.content), digest)

    def read(self, offset: int, size_bytes: int) -> bytes:
        self.reads.append(offset)
        if self.fail_at is not None and offset >= self.fail_at:
            self.fail_at = None
            raise OSError("the disk is gone")
        return self.content[offset : offset + size_bytes]

    @contextlib.asynccontextmanager
    async def provide(self, _snapshot_id: bytes) -> AsyncIterator["FakeSource"]:
        """Open this snapshot for a transfer, whichever snapshot the receiver asked for."""
        yield self


@dataclass
class MemoryDestination:
    snapshot_id: bytes = b""
    content: bytes = b""

    @property
    def offset(self) -> int:
        return len(self.content)

    def begin(self, header: SnapshotHeader) -> None:
        if header.snapshot_id != self.snapshot_id:
            self.snapshot_id, self.content = header.snapshot_id, b""

    async def write(self, data: bytes) -> None:
        self.content += data
