"""The CPU time of one Paxos message on a `Link` stream, over our HTTP/2 and over grpcio.

Both ends run in this process and talk over loopback. One sends an Accept and waits for a reply, so no two messages
share a write, as with a lone writer. The time includes protobuf, the kernel and grpcio's threads, but no consensus.
"""

import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import Final

import grpc.aio
from kvproto import paxos_pb2 as pb
from kvproto.paxos_pb2_grpc import PeerServicer, PeerStub, add_PeerServicer_to_server

from benchmarks import Json
from benchmarks.settings import Settings
from kvstore.net.http2 import MessageReceived, ServerConnection
from kvstore.net.http2.client import ClientCall
from kvstore.net.ports import HOST
from kvstore.peers.transport.wire import FRAME_BYTES_MAX, GRPC_OPTIONS, LINK_METHOD

Exchange = Callable[[pb.Frame], Awaitable[object]]
"""Sends a frame and waits for the reply."""

_READ_BYTES: Final = 64 << 10


async def measure(link: AbstractAsyncContextManager[Exchange], settings: Settings) -> Json:
    """Return the microseconds of CPU time that sender and receiver together spend on a message."""
    accept = pb.Accept(slot=1, value=pb.Value(payload=bytes(settings.value_bytes)))
    frame = pb.Frame(messages=[pb.PeerMessage(accept=accept)])
    async with link as exchange:
        for seconds in (settings.warmup_s, settings.seconds):
            messages, cpu_before_s, end = 0, time.process_time(), time.monotonic() + seconds
            while time.monotonic() < end:
                await exchange(frame)
                messages += 2
        return {"cpu_us": (time.process_time() - cpu_before_s) / messages * 1e6}


@asynccontextmanager
async def own_link() -> AsyncIterator[Exchange]:
    """Open a stream between the two ends of `kvstore.net.http2`."""

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        connection = ServerConnection(message_bytes_max=FRAME_BYTES_MAX)
        while data := await reader.read(_READ_BYTES):
            for event in connection.receive(data):
                if isinstance(event, MessageReceived):
                    pb.Frame.FromString(event.message)
                    connection.calls.consume(event.stream_id, len(event.message))
                    connection.calls.send(event.stream_id, pb.HandshakeReply().SerializeToString())
            writer.write(connection.take_output())
        writer.close()

    async def exchange(frame: pb.Frame) -> pb.HandshakeReply:
        call.send(frame.SerializeToString())
        while True:
            writer.write(call.take_output())
            if replies := call.receive(await reader.read(_READ_BYTES)):
                return pb.HandshakeReply.FromString(replies[0])

    async with await asyncio.start_server(serve, HOST) as server:
        reader, writer = await asyncio.open_connection(*server.sockets[0].getsockname())
        call = ClientCall(LINK_METHOD, authority=HOST, scheme="http")
        yield exchange
        writer.write_eof()
        await reader.read()
        writer.close()


@asynccontextmanager
async def grpcio_link() -> AsyncIterator[Exchange]:
    """Open a stream between the generated stub and servicer, on `grpc.aio`."""

    class Servicer(PeerServicer):
        async def Link(self, frames: AsyncIterator[pb.Frame], _context: object) -> AsyncIterator[pb.HandshakeReply]:  # noqa: N802
            async for _ in frames:
                yield pb.HandshakeReply()

    async def exchange(frame: pb.Frame) -> object:
        await call.write(frame)
        return await call.read()

    server = grpc.aio.server()
    add_PeerServicer_to_server(Servicer(), server)
    port = server.add_insecure_port(f"{HOST}:0")
    await server.start()
    async with grpc.aio.insecure_channel(f"{HOST}:{port}", options=GRPC_OPTIONS) as channel:
        call = PeerStub(channel).Link()
        yield exchange
        await call.done_writing()
        await call.code()
    await server.stop(None)
