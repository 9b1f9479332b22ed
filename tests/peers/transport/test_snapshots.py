"""Snapshot transfer: failures, authorization and flow control."""

import grpc.aio
import pytest
from kvproto import paxos_pb2 as pb

from kvstore.peers.transport.connector import Connector
from kvstore.peers.transport.handshake import Channel, handshake_to_wire
from kvstore.peers.transport.snapshots import SnapshotTransferError
from kvstore.peers.transport.wire import GRPC_OPTIONS, SNAPSHOT_METHOD
from tests.peers.transport.peers import fake_peer, make_handshake, running_listener
from tests.peers.transport.snapshot_fakes import SNAPSHOT_CONTENT, FakeSource, MemoryDestination
from tests.waiting import until


async def test_complete_transfer() -> None:
    source, destination = FakeSource(), MemoryDestination()
    async with running_listener(open_snapshot=source.provide) as (_, address):
        await destination.fetch(Connector(tls=None), address, make_handshake(channel=Channel.BULK))
    assert destination.content == SNAPSHOT_CONTENT
    assert len(source.reads) == len(set(source.reads)) > 1


async def test_receiver_learns_why_the_sender_gave_up() -> None:
    source, destination = FakeSource(fail_at=len(SNAPSHOT_CONTENT) // 2), MemoryDestination()
    async with running_listener(open_snapshot=source.provide) as (_, address):
        with pytest.raises(SnapshotTransferError, match="the disk is gone"):
            await destination.fetch(Connector(tls=None), address, make_handshake(channel=Channel.BULK))
    assert destination.content == SNAPSHOT_CONTENT[: source.fail_at]


async def test_malformed_chunk_fails_the_transfer() -> None:
    async with fake_peer(lambda context: context.write(b"\xff"), "Snapshot") as address:
        with pytest.raises(SnapshotTransferError, match="malformed"):
            await MemoryDestination().fetch(Connector(tls=None), address, make_handshake(channel=Channel.BULK))


async def test_rejected_handshake_gets_no_snapshot() -> None:
    """The caller's storage id, which identifies its data directory, is not the one in the member list."""
    source = FakeSource()
    async with running_listener(open_snapshot=source.provide) as (_, address):
        with pytest.raises(SnapshotTransferError, match=r"PERMISSION_DENIED: node 2 has storage id"):
            await MemoryDestination().fetch(Connector(tls=None), address, make_handshake(storage_id=b"x" * 16))
    assert not source.reads


async def test_sender_stops_reading_when_receiver_stalls() -> None:
    size_bytes = 256 << 20
    source = FakeSource(content=bytes(size_bytes))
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
        await until(lambda: source.is_closed)
