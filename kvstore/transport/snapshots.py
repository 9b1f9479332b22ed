"""Large transfers take no more than their share of a node's time, and of its client's disk.

A node's state on its way to another one, which lacks slots that no log has any more.

It takes a connection of its own, so that it delays no heartbeat and no forward, and no more than its share of time: the
sender rests between chunks. Each chunk has a checksum, the whole a digest. A transfer that breaks goes on where it was,
as long as the sender still has the same snapshot; otherwise the next one begins anew.

This room moves bytes. What they are, where they come from and whether they are a state is for others to know.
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

from kvstore.net.http2 import CallRejected
from kvstore.paxos.types import NodeId
from kvstore.transport.handshake import Handshake, HandshakeRejection, handshake_from_wire, handshake_to_wire
from kvstore.transport.inbound import ReplyStream
from kvstore.transport.watchdog import ConnectionStalled, Watchdog
from kvstore.transport.wire import EOF, GRPC_OPTIONS, KEEPALIVE_S, SNAPSHOT_METHOD, MalformedMessage

__all__ = [
    "BYTES_PER_S_MAX",
    "DIGEST_BYTES",
    "SnapshotDestination",
    "SnapshotHeader",
    "SnapshotProvider",
    "SnapshotSender",
    "SnapshotSource",
    "SnapshotTransferError",
    "Throttle",
    "fetch_snapshot",
]

BYTES_PER_S_MAX: Final = 64 << 20


class Throttle:
    """For one transfer, which begins now: on average it gets no faster than so many bytes a second."""

    def __init__(self, bytes_per_s_max: float = BYTES_PER_S_MAX) -> None:
        self._bytes_per_s_max = bytes_per_s_max
        self._due_at = asyncio.get_running_loop().time()

    async def consume(self, size_bytes: int) -> None:
        """So many more bytes have gone; returns when the next may go."""
        self._due_at += size_bytes / self._bytes_per_s_max
        await asyncio.sleep(self._due_at - asyncio.get_running_loop().time())


logger = logging.getLogger(__name__)

DIGEST_BYTES: Final = 32
_CHUNK_BYTES: Final = 512 << 10
_FIRST_CHUNK_BYTES: Final = 4 << 10
"""Chunks start small and double. The receiver sees only whole chunks, and learns from each how long the next takes."""
_CHUNK_WAIT_FACTOR: Final = 3
_CHUNK_TIMEOUT_S: Final = 60.0
"""A large state takes a while to copy before its first byte comes."""


class SnapshotHeader(NamedTuple):
    """``digest`` is the 32-byte BLAKE2b of all its bytes."""

    snapshot_id: bytes
    size_bytes: int
    digest: bytes


class SnapshotSource(Protocol):
    @property
    def header(self) -> SnapshotHeader: ...

    def read(self, offset: int, size_bytes: int) -> bytes: ...


SnapshotProvider: TypeAlias = Callable[[bytes], AbstractAsyncContextManager[SnapshotSource]]
"""The snapshot with this id, or another one where it is gone. What it raises ends the transfer."""


class SnapshotDestination(Protocol):
    """Where the bytes go. It remembers what has come, for the next attempt."""

    @property
    def snapshot_id(self) -> bytes:
        """Of what has come so far; empty before."""

    @property
    def offset(self) -> int:
        """How much of it has come."""

    def begin(self, header: SnapshotHeader) -> None:
        """This is what comes now. Another id than before: from the first byte on."""

    async def write(self, data: bytes) -> None: ...


class SnapshotTransferError(Exception):
    """The transfer ended early. What has come stays where it is."""


class SnapshotSender:
    """``verify`` says why a caller is refused, None where it is welcome."""

    def __init__(
        self, open_snapshot: SnapshotProvider, *, verify: Callable[[Handshake], HandshakeRejection | None]
    ) -> None:
        self._open_snapshot = open_snapshot
        self._verify = verify
        self._tasks: set[asyncio.Task[None]] = set()

    def open(self, reply: ReplyStream) -> "SnapshotHandler":
        """A call of somebody who wants one."""
        return SnapshotHandler(self, reply)

    def start_transfer(self, raw: bytes, reply: ReplyStream) -> "asyncio.Task[None]":
        """Raises CallRefused."""
        try:
            request = pb.SnapshotRequest.FromString(raw)
            peer = handshake_from_wire(request)
        except (DecodeError, MalformedMessage) as error:
            raise CallRejected(Code.INVALID_ARGUMENT, f"malformed SnapshotRequest: {error}") from error
        rejection = self._verify(peer)
        if rejection is not None:
            raise CallRejected(Code.PERMISSION_DENIED, rejection.reason)
        task = asyncio.get_running_loop().create_task(self._serve(request, peer.node_id, reply))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    async def close(self) -> None:
        """Whoever is getting one is cut off."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    async def _serve(self, request: pb.SnapshotRequest, peer: NodeId, reply: ReplyStream) -> None:
        keepalives = asyncio.create_task(_send_keepalives(reply))
        try:
            async with self._open_snapshot(request.snapshot_id) as source:
                keepalives.cancel()
                resumes = source.header.snapshot_id == request.snapshot_id
                logger.info(
                    "sends node %s a snapshot of %d bytes%s",
                    peer,
                    source.header.size_bytes,
                    f", from byte {request.offset} on" if resumes else "",
                )
                await self._send(source, reply, offset=request.offset if resumes else 0)
        except TimeoutError:
            # Otherwise a black-holed transfer would pin the snapshot, and the log after it, for ever.
            logger.warning("snapshot receiver stopped reading", extra={"peer": peer, "timeout_s": _CHUNK_TIMEOUT_S})
            reply.connection.abort()
        except Exception as error:
            logger.exception("node %s gets no snapshot", peer)
            reply.end(Code.UNKNOWN, str(error))
        else:
            reply.end()
        finally:
            keepalives.cancel()

    async def _send(self, source: SnapshotSource, reply: ReplyStream, *, offset: int) -> None:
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


class SnapshotHandler:
    """One snapshot on its way out."""

    def __init__(self, sender: SnapshotSender, reply: ReplyStream) -> None:
        self._sender = sender
        self._reply = reply
        self._task: asyncio.Task[None] | None = None

    def on_message(self, message: bytes) -> None:
        if self._task is not None:
            raise CallRejected(Code.INVALID_ARGUMENT, "a second SnapshotRequest in one call")
        self._task = self._sender.start_transfer(message, self._reply)

    def on_half_close(self) -> None:
        if self._task is None:
            self._reply.end(Code.INVALID_ARGUMENT, "no SnapshotRequest came")

    def on_end(self) -> None:
        if self._task is not None:
            self._task.cancel()


async def fetch_snapshot(address: str, handshake: Handshake, destination: SnapshotDestination) -> None:
    """Returns when ``into`` has a whole snapshot, whose digest nobody has compared yet. Raises SnapshotBroken."""
    request = pb.SnapshotRequest(
        handshake=handshake_to_wire(handshake), snapshot_id=destination.snapshot_id, offset=destination.offset
    )
    async with grpc.aio.insecure_channel(address, options=GRPC_OPTIONS) as channel:
        call: Any = channel.unary_stream(SNAPSHOT_METHOD, pb.SnapshotRequest.SerializeToString, None)(request)
        watchdog = Watchdog(address)
        try:
            async with watchdog.watching():
                await _receive(call, destination, watchdog)
        except ConnectionStalled as error:
            raise SnapshotTransferError(str(error)) from error
        except grpc.aio.AioRpcError as error:
            raise SnapshotTransferError(f"{error.code().name}: {error.details()}") from error
        except DecodeError as error:
            raise SnapshotTransferError("what came is no chunk") from error
        except TimeoutError as error:
            raise SnapshotTransferError(f"nothing came for {_CHUNK_TIMEOUT_S:g} s") from error
        finally:
            call.cancel()


async def _receive(call: Any, destination: SnapshotDestination, watchdog: Watchdog) -> None:
    loop = asyncio.get_running_loop()
    size_bytes = None
    chunk_s = 0.0  # a decaying maximum of the time between chunks
    received_at = loop.time()
    while destination.offset != size_bytes:
        async with asyncio.timeout(_CHUNK_TIMEOUT_S):
            while (raw := await call.read()) == b"":
                watchdog.progress()
                received_at = loop.time()
        if raw is EOF:
            raise SnapshotTransferError(f"it ended at byte {destination.offset} of {size_bytes}")
        chunk_s, received_at = max(chunk_s * 0.75, loop.time() - received_at), loop.time()
        watchdog.progress(extra_s=inf)  # a slow local disk is no fault of the connection
        size_bytes = await _write_chunk(pb.SnapshotChunk.FromString(raw), destination)
        watchdog.progress(extra_s=_CHUNK_WAIT_FACTOR * chunk_s)


async def _write_chunk(chunk: pb.SnapshotChunk, destination: SnapshotDestination) -> int:
    """Returns how large the whole is."""
    if zlib.crc32(chunk.data) != chunk.crc32:
        raise SnapshotTransferError(f"the chunk at byte {chunk.offset} came damaged")
    destination.begin(SnapshotHeader(chunk.snapshot_id, chunk.size_bytes, chunk.digest))
    if chunk.offset != destination.offset or not chunk.data or chunk.offset + len(chunk.data) > chunk.size_bytes:
        raise SnapshotTransferError(
            f"{len(chunk.data)} bytes at offset {chunk.offset} of {chunk.size_bytes}; expected {destination.offset}"
        )
    await destination.write(chunk.data)
    return chunk.size_bytes
