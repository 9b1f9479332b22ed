"""Snapshot transfer between nodes. `kvstore.snapshot` creates, verifies and installs the snapshots.

A transfer is rate-limited and has its own connection, so that it delays neither heartbeats nor writes. Each chunk has
a CRC and the snapshot has a digest. An interrupted transfer resumes if the sender still has the same snapshot.
"""

import asyncio
import logging
import zlib
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from math import inf
from typing import Any, Final, NamedTuple, Protocol, TypeAlias

import grpc.aio
from google.protobuf.message import DecodeError
from kvproto import paxos_pb2 as pb
from kvproto.status import Code

from kvstore.paxos.types import NodeId
from kvstore.transport.connector import Connector
from kvstore.transport.handshake import Handshake, handshake_to_wire
from kvstore.transport.inbound import ReplyStream
from kvstore.transport.watchdog import ConnectionStalled, Watchdog
from kvstore.transport.wire import EOF, KEEPALIVE_S, SNAPSHOT_METHOD

logger = logging.getLogger(__name__)

BYTES_PER_S_MAX: Final = 64 << 20
DIGEST_BYTES: Final = 32
_CHUNK_BYTES: Final = 512 << 10
_FIRST_CHUNK_BYTES: Final = 4 << 10
"""Chunks start small and double, so that the receiver can estimate from each how long the next will take."""
_CHUNK_WAIT_FACTOR: Final = 3  # extra wait for a chunk, as a multiple of the recent time between chunks
_CHUNK_TIMEOUT_S: Final = 60.0
_CREATE_TIMEOUT_S: Final = 900.0
"""How long the sender may take to create its snapshot. Generous, since a retry makes another peer create one too."""


class Throttle:
    """Limits the average rate of a transfer, measured from construction."""

    def __init__(self, bytes_per_s_max: float = BYTES_PER_S_MAX) -> None:
        self._bytes_per_s_max = bytes_per_s_max
        self._due_at = asyncio.get_running_loop().time()

    async def consume(self, size_bytes: int) -> None:
        """Account for transferred bytes, and sleep until more may follow."""
        self._due_at += size_bytes / self._bytes_per_s_max
        await asyncio.sleep(self._due_at - asyncio.get_running_loop().time())


class SnapshotHeader(NamedTuple):
    """The identity of a snapshot. `digest` is the 32-byte BLAKE2b of its contents."""

    snapshot_id: bytes
    size_bytes: int
    digest: bytes


class SnapshotSource(Protocol):
    """A snapshot that is open for reading."""

    @property
    def header(self) -> SnapshotHeader:
        """The snapshot's identity."""

    def read(self, offset: int, size_bytes: int) -> bytes:
        """Return up to `size_bytes` from `offset`."""


SnapshotProvider: TypeAlias = Callable[[bytes], AbstractAsyncContextManager[SnapshotSource]]
"""Opens the snapshot with the given id, or another if that one is gone. An exception fails the transfer."""


class SnapshotDestination(Protocol):
    """Storage for an incoming snapshot. It keeps partial data between attempts."""

    @property
    def snapshot_id(self) -> bytes:
        """The id of the snapshot being received, or empty before the first chunk."""

    @property
    def offset(self) -> int:
        """The number of bytes received."""

    def begin(self, header: SnapshotHeader) -> None:
        """Prepare for a chunk of this snapshot, restarting at offset 0 if earlier chunks were of another snapshot."""

    async def write(self, data: bytes) -> None:
        """Append a chunk."""


class SnapshotTransferError(Exception):
    """A transfer failed. The destination keeps the data received so far."""


async def send_snapshot(
    open_snapshot: SnapshotProvider, request: pb.SnapshotRequest, reply: ReplyStream, *, peer: NodeId
) -> None:
    """Stream a snapshot to `peer`, whose handshake the caller has verified, and end the call."""
    keepalives = asyncio.create_task(_send_keepalives(reply))
    try:
        async with open_snapshot(request.snapshot_id) as source:
            keepalives.cancel()
            offset = request.offset if source.header.snapshot_id == request.snapshot_id else 0
            fields = {"peer": peer, "size_bytes": source.header.size_bytes, "offset": offset}
            logger.info("sending snapshot", extra=fields)
            await _send_chunks(source, reply, offset=offset)
    except TimeoutError:
        # Otherwise a stalled transfer would keep the snapshot open and block log truncation for ever.
        logger.warning("snapshot receiver stopped reading", extra={"peer": peer, "timeout_s": _CHUNK_TIMEOUT_S})
        reply.connection.abort()
    except Exception as error:
        logger.exception("failed to send snapshot", extra={"peer": peer})
        reply.end(Code.UNKNOWN, str(error))
    else:
        reply.end()
    finally:
        keepalives.cancel()


async def _send_chunks(source: SnapshotSource, reply: ReplyStream, *, offset: int) -> None:
    throttle = Throttle()
    snapshot_id, size_bytes, digest = source.header
    chunk_bytes = _FIRST_CHUNK_BYTES
    while offset < size_bytes:
        data = source.read(offset, chunk_bytes)
        assert data, f"a snapshot of {size_bytes} bytes ends at {offset}"
        chunk = pb.SnapshotChunk(
            snapshot_id=snapshot_id,
            size_bytes=size_bytes,
            digest=digest,
            offset=offset,
            data=data,
            crc32=zlib.crc32(data),
        )
        async with asyncio.timeout(_CHUNK_TIMEOUT_S):
            await reply.send(chunk.SerializeToString())
        chunk_bytes = min(2 * chunk_bytes, _CHUNK_BYTES)
        offset += len(data)
        await throttle.consume(len(data))


async def _send_keepalives(reply: ReplyStream) -> None:
    while True:
        await asyncio.sleep(KEEPALIVE_S)
        reply.send_nowait(b"")


async def fetch_snapshot(
    connector: Connector, address: str, handshake: Handshake, destination: SnapshotDestination
) -> None:
    """Download a snapshot, or the rest of one, into `destination`. The caller must verify its digest.

    Raises:
        SnapshotTransferError: If the peer rejects the request, the connection fails or a chunk is invalid.
    """
    request = pb.SnapshotRequest(
        handshake=handshake_to_wire(handshake), snapshot_id=destination.snapshot_id, offset=destination.offset
    )
    watchdog = Watchdog(connector, address)
    try:
        async with watchdog.watching(), connector.channel(address) as channel:
            call: Any = channel.unary_stream(SNAPSHOT_METHOD, pb.SnapshotRequest.SerializeToString, None)(request)
            try:
                await _receive(call, destination, watchdog)
            finally:
                call.cancel()
    except (ConnectionStalled, ConnectionError) as error:
        raise SnapshotTransferError(str(error)) from error
    except grpc.aio.AioRpcError as error:
        raise SnapshotTransferError(f"{error.code().name}: {error.details()}") from error
    except DecodeError as error:
        raise SnapshotTransferError("malformed snapshot chunk") from error


async def _receive(call: Any, destination: SnapshotDestination, watchdog: Watchdog) -> None:
    loop = asyncio.get_running_loop()
    size_bytes = None
    chunk_s = 0.0  # a decaying maximum of the time between chunks
    received_at = loop.time()
    while destination.offset != size_bytes:
        timeout_s = _CREATE_TIMEOUT_S if size_bytes is None else _CHUNK_TIMEOUT_S
        try:
            async with asyncio.timeout(timeout_s):
                while (raw := await call.read()) == b"":  # a keepalive
                    watchdog.record_progress()
                    received_at = loop.time()
        except TimeoutError as error:
            raise SnapshotTransferError(f"no chunk received for {timeout_s:g} s") from error
        if raw is EOF:
            raise SnapshotTransferError(f"the stream ended at byte {destination.offset} of {size_bytes}")
        chunk_s, received_at = max(chunk_s * 0.75, loop.time() - received_at), loop.time()
        # Suspend the watchdog during the write, so that a slow local disk is not taken for a stalled connection.
        watchdog.record_progress(extra_timeout_s=inf)
        size_bytes = await _write_chunk(pb.SnapshotChunk.FromString(raw), destination)
        watchdog.record_progress(extra_timeout_s=_CHUNK_WAIT_FACTOR * chunk_s)


async def _write_chunk(chunk: pb.SnapshotChunk, destination: SnapshotDestination) -> int:
    """Verify and store a chunk, and return the size of the whole snapshot."""
    if zlib.crc32(chunk.data) != chunk.crc32:
        raise SnapshotTransferError(f"checksum mismatch in the chunk at byte {chunk.offset}")
    destination.begin(SnapshotHeader(chunk.snapshot_id, chunk.size_bytes, chunk.digest))
    if chunk.offset != destination.offset or not chunk.data or chunk.offset + len(chunk.data) > chunk.size_bytes:
        raise SnapshotTransferError(
            f"invalid chunk: {len(chunk.data)} bytes at offset {chunk.offset} of {chunk.size_bytes}, "
            f"expected offset {destination.offset}"
        )
    await destination.write(chunk.data)
    return chunk.size_bytes
