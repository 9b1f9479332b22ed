"""A snapshot comes over whole, goes on where it broke, and is refused to whoever is not heard either."""

import asyncio
import contextlib
import hashlib
from collections.abc import AsyncIterator
from dataclasses import dataclass, field

import grpc.aio
import pytest
from kvproto import paxos_pb2 as pb

from kvstore.transport.handshake import Channel, handshake_to_wire
from kvstore.transport.snapshots import SnapshotHeader, SnapshotTransferError, fetch_snapshot
from kvstore.transport.wire import GRPC_OPTIONS, SNAPSHOT_METHOD
from tests.transport.peers import introduction, listening
from tests.waiting import until

CONTENT = bytes(range(256)) * 8192


@dataclass
class Shelf:
    """Supplies ``content`` under the id ``name``. The read that reaches ``breaks_at`` fails, once."""

    name: bytes = b"first"
    content: bytes = CONTENT
    breaks_at: int | None = None
    reads: list[int] = field(default_factory=list)

    @property
    def header(self) -> SnapshotHeader:
        return SnapshotHeader(self.name, len(self.content), hashlib.blake2b(self.content, digest_size=32).digest())

    def read(self, offset: int, size_bytes: int) -> bytes:
        self.reads.append(offset)
        if self.breaks_at is not None and offset >= self.breaks_at:
            self.breaks_at = None
            raise OSError("the disk is gone")
        return self.content[offset : offset + size_bytes]

    @contextlib.asynccontextmanager
    async def take(self, _snapshot_id: bytes) -> AsyncIterator["Shelf"]:
        yield self


@dataclass
class Got:
    """A destination in memory."""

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


def test_a_snapshot_comes_whole() -> None:
    async def story() -> None:
        shelf, got = Shelf(), Got()
        async with listening(supply_snapshot=shelf.take) as (_, address):
            await fetch_snapshot(address, introduction(channel=Channel.BULK), got)
        assert got.content == CONTENT
        assert len(shelf.reads) == len(set(shelf.reads)) > 1

    asyncio.run(story())


def test_a_transfer_that_broke_goes_on_where_it_was() -> None:
    async def story() -> None:
        shelf, got = Shelf(breaks_at=len(CONTENT) // 2), Got()
        async with listening(supply_snapshot=shelf.take) as (_, address):
            with pytest.raises(SnapshotTransferError, match="the disk is gone"):
                await fetch_snapshot(address, introduction(channel=Channel.BULK), got)
            come = got.offset
            assert 0 < come < len(CONTENT)
            shelf.reads.clear()
            await fetch_snapshot(address, introduction(channel=Channel.BULK), got)
        assert got.content == CONTENT
        assert shelf.reads[0] == come

    asyncio.run(story())


def test_another_snapshot_begins_anew() -> None:
    """What has come of the first one is of no use for the second, however much that was."""

    async def story() -> None:
        got = Got(snapshot_id=b"first", content=b"x" * 1000)
        async with listening(supply_snapshot=Shelf(name=b"second").take) as (_, address):
            await fetch_snapshot(address, introduction(channel=Channel.BULK), got)
        assert (got.snapshot_id, got.content) == (b"second", CONTENT)

    asyncio.run(story())


def test_a_stranger_gets_none() -> None:
    async def story() -> None:
        shelf = Shelf()
        async with listening(supply_snapshot=shelf.take) as (_, address):
            with pytest.raises(SnapshotTransferError, match=r"PERMISSION_DENIED: node 2 has birth id .* \(L11\)"):
                await fetch_snapshot(address, introduction(storage_id=b"x" * 16), Got())
        assert not shelf.reads

    asyncio.run(story())


def test_who_does_not_read_gets_no_more() -> None:
    """A snapshot is read from the disk as its receiver takes it, and fills no memory."""
    size_bytes = 1 << 30

    class Endless(Shelf):
        @property
        def header(self) -> SnapshotHeader:
            return SnapshotHeader(b"endless", size_bytes, bytes(32))

        def read(self, offset: int, size_bytes: int) -> bytes:
            self.reads.append(offset)
            return bytes(size_bytes)

    async def story() -> None:
        shelf = Endless()
        request = pb.SnapshotRequest(handshake=handshake_to_wire(introduction(channel=Channel.BULK)))
        async with (
            listening(supply_snapshot=shelf.take) as (heard, address),
            grpc.aio.insecure_channel(address, options=GRPC_OPTIONS) as channel,
        ):
            call = channel.unary_stream(SNAPSHOT_METHOD, pb.SnapshotRequest.SerializeToString)(request)
            await call.read()
            await until(
                lambda: any(not way._writable for by in heard.listener._connections for way in by._streams.values())
            )
            assert shelf.reads[-1] < size_bytes // 4
            call.cancel()
            await until(lambda: not heard.listener._snapshots._tasks)

    asyncio.run(story())
