"""Snapshot transfer: resumption, authorization, flow control and rate limiting.

`Channel.BULK` marks a connection as one for large transfers, which are kept apart from votes and heartbeats.
"""

import asyncio

import grpc.aio
import pytest
from kvproto import paxos_pb2 as pb

from kvstore.transport.connector import Connector
from kvstore.transport.handshake import Channel, handshake_to_wire
from kvstore.transport.snapshots import SnapshotHeader, SnapshotTransferError, Throttle, fetch_snapshot
from kvstore.transport.wire import GRPC_OPTIONS, SNAPSHOT_METHOD
from tests.transport.peers import make_handshake, running_listener
from tests.transport.snapshot_fakes import SNAPSHOT_CONTENT, FakeSource, MemoryDestination
from tests.waiting import until


async def test_complete_transfer() -> None:
    source, destination = FakeSource(), MemoryDestination()
    async with running_listener(open_snapshot=source.provide) as (_, address):
        await fetch_snapshot(Connector(tls=None), address, make_handshake(channel=Channel.BULK), destination)
    assert destination.content == SNAPSHOT_CONTENT
    assert len(source.reads) == len(set(source.reads)) > 1


async def test_interrupted_transfer_resumes() -> None:
    source, destination = FakeSource(fail_at=len(SNAPSHOT_CONTENT) // 2), MemoryDestination()
    async with running_listener(open_snapshot=source.provide) as (_, address):
        with pytest.raises(SnapshotTransferError, match="the disk is gone"):
            await fetch_snapshot(Connector(tls=None), address, make_handshake(channel=Channel.BULK), destination)
        offset = destination.offset
        assert 0 < offset < len(SNAPSHOT_CONTENT)
        source.reads.clear()
        await fetch_snapshot(Connector(tls=None), address, make_handshake(channel=Channel.BULK), destination)
    assert destination.content == SNAPSHOT_CONTENT
    assert source.reads[0] == offset


async def test_different_snapshot_restarts_at_offset_zero() -> None:
    destination = MemoryDestination(snapshot_id=b"first", content=b"x" * 1000)
    async with running_listener(open_snapshot=FakeSource(snapshot_id=b"second").provide) as (_, address):
        await fetch_snapshot(Connector(tls=None), address, make_handshake(channel=Channel.BULK), destination)
    assert (destination.snapshot_id, destination.content) == (b"second", SNAPSHOT_CONTENT)


async def test_rejected_handshake_gets_no_snapshot() -> None:
    """The caller's storage id, which identifies its data directory, is not the one in the member list."""
    source = FakeSource()
    async with running_listener(open_snapshot=source.provide) as (_, address):
        with pytest.raises(SnapshotTransferError, match=r"PERMISSION_DENIED: node 2 has storage id"):
            await fetch_snapshot(
                Connector(tls=None), address, make_handshake(storage_id=b"x" * 16), MemoryDestination()
            )
    assert not source.reads


async def test_sender_stops_reading_when_receiver_stalls() -> None:
    size_bytes = 1 << 30

    class HugeSource(FakeSource):
        @property
        def header(self) -> SnapshotHeader:
            return SnapshotHeader(b"endless", size_bytes, bytes(32))

        def read(self, offset: int, size_bytes: int) -> bytes:
            self.reads.append(offset)
            return bytes(size_bytes)

    source = HugeSource()
    request = pb.SnapshotRequest(handshake=handshake_to_wire(make_handshake(channel=Channel.BULK)))
    async with (
        running_listener(open_snapshot=source.provide) as (sender, address),
        grpc.aio.insecure_channel(address, options=GRPC_OPTIONS) as channel,
    ):
        call = channel.unary_stream(SNAPSHOT_METHOD, pb.SnapshotRequest.SerializeToString)(request)
        await call.read()
        (connection,) = sender.listener._connections
        await until(lambda: any(not stream._writable for stream in connection._streams.values()))
        assert source.reads[-1] < size_bytes // 4
        call.cancel()
        await until(lambda: not sender.listener._call_tasks)


async def test_throttle_limits_average_rate() -> None:
    loop = asyncio.get_running_loop()
    throttle, started_at = Throttle(bytes_per_s_max=1000), loop.time()
    for size_bytes in (10, 40, 0):
        await throttle.consume(size_bytes)
    assert loop.time() - started_at >= 0.05
