"""Both ends of the `Snapshot` call, which streams a snapshot from one node to another in chunks.

`PeerListener` serves the call with `send_snapshot`, and `PeerTransport` makes it with `fetch_snapshot`.
`kvstore.peers.snapshot` produces and verifies the bytes. A transfer has its own connection, so that heartbeats and
writes do not queue behind it.
"""

import asyncio
import logging
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import aclosing
from math import inf
from typing import Any, Final, TypeAlias

import grpc.aio
from kvproto import paxos_pb2 as pb
from kvproto.paxos_pb2_grpc import PeerStub
from kvproto.status import Code

from kvstore.paxos.types import NodeId
from kvstore.peers.transport.connector import Connector
from kvstore.peers.transport.handshake import Handshake, handshake_to_wire
from kvstore.peers.transport.inbound import ReplyStream
from kvstore.peers.transport.watchdog import ConnectionStalled, Watchdog
from kvstore.peers.transport.wire import EOF, KEEPALIVE_S

logger = logging.getLogger(__name__)

_FIRST_CHUNK_BYTES: Final = 4 << 10
"""The initial limit on the size of a chunk.

The limit then grows to twice the size of the largest chunk sent so far. The receiver estimates from the recent chunks
how long to wait for the next chunk, so a sudden jump in size could look like a stalled connection.
"""
_CHUNK_WAIT_FACTOR: Final = 3  # extra wait for a chunk, as a multiple of the recent time between chunks
_CHUNK_TIMEOUT_S: Final = 60.0

SnapshotProvider: TypeAlias = Callable[[pb.SnapshotRequest], AsyncGenerator[bytes, None]]
"""Yields a snapshot in pieces of bounded size. An exception fails the transfer."""

ChunkHandler: TypeAlias = Callable[[bytes], Awaitable[None]]
"""Consumes the next bytes of a snapshot. If it raises an exception, `fetch_snapshot` stops the transfer and fails."""


class SnapshotTransferError(Exception):
    """A transfer failed. The chunks that have arrived are valid."""


async def send_snapshot(
    open_snapshot: SnapshotProvider, request: pb.SnapshotRequest, reply: ReplyStream, *, peer: NodeId
) -> None:
    """Stream a snapshot to `peer` and end the call. The peer's handshake must already have been verified."""
    logger.info("sending snapshot", extra={"peer": peer})
    keepalives = asyncio.create_task(_send_keepalives(reply))
    chunk_bytes = _FIRST_CHUNK_BYTES
    try:
        async with aclosing(open_snapshot(request)) as pieces:
            async for piece in pieces:
                rest = piece
                while rest:
                    data = rest[:chunk_bytes]
                    rest = rest[chunk_bytes:]
                    async with asyncio.timeout(_CHUNK_TIMEOUT_S):
                        await reply.send(pb.SnapshotChunk(data=data).SerializeToString())
                    chunk_bytes = max(chunk_bytes, 2 * len(data))
    except TimeoutError:
        logger.warning("snapshot receiver stopped reading", extra={"peer": peer, "timeout_s": _CHUNK_TIMEOUT_S})
        reply.connection.abort()
    except Exception as error:
        logger.warning("failed to send snapshot", extra={"peer": peer, "reason": error})
        reply.end(Code.UNKNOWN, str(error))
    else:
        reply.end()
    finally:
        keepalives.cancel()


async def _send_keepalives(reply: ReplyStream) -> None:
    """Send empty chunks until cancelled, so that the receiver's watchdog sees that the connection works."""
    while True:
        await asyncio.sleep(KEEPALIVE_S)
        reply.send_nowait(b"")


async def fetch_snapshot(
    connector: Connector, address: str, handshake: Handshake, request: pb.SnapshotRequest, on_chunk: ChunkHandler
) -> None:
    """Send `request` with `handshake`, and pass the snapshot to `on_chunk` until the sender ends the stream.

    Raises:
        SnapshotTransferError: If the peer rejects the request or gives up, or the connection fails.
    """
    request.handshake.CopyFrom(handshake_to_wire(handshake))
    watchdog = Watchdog(connector, address)
    try:
        async with watchdog.watching(), connector.channel(address) as channel:
            call = PeerStub(channel).Snapshot(request)
            try:
                await _receive(call, on_chunk, watchdog)
            finally:
                call.cancel()
    except (ConnectionStalled, ConnectionError) as error:
        raise SnapshotTransferError(str(error)) from error
    except grpc.aio.AioRpcError as error:
        raise SnapshotTransferError(f"{error.code().name}: {error.details()}") from error


async def _receive(call: Any, on_chunk: ChunkHandler, watchdog: Watchdog) -> None:
    """Pass each chunk to `on_chunk` until the stream ends.

    The longer the recent chunks took to arrive, the longer `watchdog` waits before it suspects a stalled connection.
    """
    loop = asyncio.get_running_loop()
    # An estimate of the longest recent wait for a chunk. Each shorter wait lowers the estimate by up to a quarter.
    chunk_interval_s = 0.0
    while True:
        started_at = loop.time()
        try:
            async with asyncio.timeout(_CHUNK_TIMEOUT_S):
                chunk = await call.read()
                while chunk == pb.SnapshotChunk():  # a keepalive
                    watchdog.record_progress(extra_timeout_s=_CHUNK_WAIT_FACTOR * chunk_interval_s)
                    chunk = await call.read()
        except TimeoutError as error:
            raise SnapshotTransferError(f"no chunk received for {_CHUNK_TIMEOUT_S:g} s") from error
        if chunk is EOF:
            return
        if chunk is None:  # grpcio's result for a message that it cannot parse
            raise SnapshotTransferError("malformed snapshot chunk")

        chunk_interval_s = max(chunk_interval_s * 0.75, loop.time() - started_at)
        # Suspend the watchdog during `on_chunk`, so that a slow local disk is not mistaken for a stalled connection.
        watchdog.record_progress(extra_timeout_s=inf)
        await on_chunk(chunk.data)
        watchdog.record_progress(extra_timeout_s=_CHUNK_WAIT_FACTOR * chunk_interval_s)
