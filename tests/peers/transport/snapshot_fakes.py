"""Both ends of a snapshot transfer, in memory."""

from collections.abc import AsyncGenerator
from dataclasses import dataclass, field

from kvproto import paxos_pb2 as pb

from kvstore.peers.transport.connector import Connector
from kvstore.peers.transport.handshake import Handshake
from kvstore.peers.transport.snapshots import fetch_snapshot

SNAPSHOT_CONTENT = bytes(range(256)) * 8192
_PIECE_BYTES = 256 << 10


@dataclass
class FakeSource:
    """An in-memory snapshot. The first read at or after the offset `fail_at` raises `OSError`."""

    content: bytes = SNAPSHOT_CONTENT
    fail_at: int | None = None
    reads: list[int] = field(default_factory=list)
    is_closed: bool = False

    async def provide(self, _request: pb.SnapshotRequest) -> AsyncGenerator[bytes, None]:
        try:
            for offset in range(0, len(self.content), _PIECE_BYTES):
                self.reads.append(offset)
                if self.fail_at is not None and offset >= self.fail_at:
                    raise OSError("the disk is gone")
                yield self.content[offset : offset + _PIECE_BYTES]
        finally:
            self.is_closed = True


@dataclass
class MemoryDestination:
    content: bytes = b""

    async def write(self, data: bytes) -> None:
        self.content += data

    async def fetch(self, connector: Connector, address: str, handshake: Handshake) -> None:
        await fetch_snapshot(connector, address, handshake, pb.SnapshotRequest(), self.write)
