"""The outbound connection to one peer on one channel: dialing, handshake, send queue and reconnection.

One task owns the connection and writes all queued messages as one frame. Delivery is at most once: messages are lost
when the queue overflows or the connection breaks, which Paxos tolerates. Every attempt uses a new gRPC channel, so that
this module's backoff applies instead of gRPC's.

An idle link sends empty frames as keepalives. The peer acknowledges incoming bytes, and a `Watchdog` replaces the
connection when the acknowledgements stop.

The *protocol* channel carries votes and heartbeats; the *bulk* channel carries catch-up data and forwarded writes. A
node's *log sequence* is the number of its last durable log record.
"""

import asyncio
import contextlib
import logging
import math
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from random import Random
from typing import Any, Final

import grpc
import grpc.aio
from google.protobuf.message import DecodeError
from kvproto import paxos_pb2 as pb

from kvstore.net import Spawn
from kvstore.paxos.types import NodeId, node_number
from kvstore.transport.handshake import Channel, Handshake, HandshakeRejection, handshake_to_wire, rejection_from_wire
from kvstore.transport.watchdog import ConnectionStalled, Watchdog
from kvstore.transport.wire import EOF, FRAME_BYTES_MAX, GRPC_OPTIONS, LINK_METHOD, MalformedMessage, encode_frame

logger = logging.getLogger(__name__)

BACKOFF_MIN_S: Final = 0.02
BACKOFF_MAX_S: Final = 0.5
_DIAL_TIMEOUT_S: Final = 3.0
_FRAME_BATCH_BYTES: Final = 4 << 20  # bounds how long a heartbeat waits behind one frame
_HANDSHAKE_REFRESH_S: Final = 1.0
_OVERHEAD_BYTES: Final = 1 << 10  # tag, length and handshake in a frame with one message


class OutboundQueue:
    """A bounded queue of encoded messages. A message of any size fits into an empty queue.

    When full, the protocol channel drops its oldest messages, because stale heartbeats and Accepts are useless. The
    bulk channel drops the newest, because catch-up pages and forwards build on earlier ones.
    """

    def __init__(self, channel: Channel, *, messages_max: int, bytes_max: int) -> None:
        assert messages_max >= 1, messages_max
        self._channel = channel
        self._messages_max = messages_max
        self._bytes_max = bytes_max
        self._encoded: deque[bytes] = deque()
        self.size_bytes = 0
        self.dropped = 0

    def __len__(self) -> int:
        return len(self._encoded)

    def push(self, encoded: bytes) -> None:
        """Append a message, dropping messages as needed to stay within the limits."""
        if self._channel is Channel.BULK and self._is_full_for(encoded):
            self.dropped += 1
            return
        while self._is_full_for(encoded):
            self.size_bytes -= len(self._encoded.popleft())
            self.dropped += 1
        self._encoded.append(encoded)
        self.size_bytes += len(encoded)

    def take(self, *, bytes_max: int) -> list[bytes]:
        """Dequeue the oldest messages up to `bytes_max` in total. The first may exceed that limit."""
        taken: list[bytes] = []
        size = 0
        while self._encoded and (not taken or size + len(self._encoded[0]) <= bytes_max):
            taken.append(self._encoded.popleft())
            size += len(taken[-1])
        self.size_bytes -= size
        return taken

    def _is_full_for(self, encoded: bytes) -> bool:
        if not self._encoded:
            return False
        return len(self._encoded) >= self._messages_max or self.size_bytes + len(encoded) > self._bytes_max


def backoff_s(attempt: int, rng: Random) -> float:
    """Return the jittered exponential delay before redialing after `attempt` consecutive failures."""
    return float(min(BACKOFF_MAX_S, BACKOFF_MIN_S * 2 ** min(attempt, 16)) * (0.5 + rng.random() / 2))


@dataclass(frozen=True, slots=True, kw_only=True)
class LinkStats:
    """Current state and cumulative counters of a link."""

    up: bool
    queued_messages: int
    queued_bytes: int
    dropped_messages: int
    frames_sent: int
    messages_sent: int
    dials: int


class PeerLink:
    """Keeps one stream to a peer open and sends queued messages on it.

    The callbacks run on the event loop and must not raise. `make_handshake` must report only durable state.
    `on_rejected` is called when the rejection changes, not on every attempt. `address` is the one dialed last.
    """

    def __init__(
        self,
        *,
        peer: NodeId,
        address: str,
        channel: Channel,
        make_handshake: Callable[[], Handshake],
        queue: OutboundQueue,
        rng: Random,
        on_up: Callable[[NodeId], None],
        on_lost: Callable[[NodeId], None],
        on_rejected: Callable[[NodeId, HandshakeRejection], None],
    ) -> None:
        self.peer = peer
        self.address = address
        self._addresses = deque([address])  # the first is dialed next
        self._channel = channel
        self._log_fields = {"peer": node_number(peer), "address": address, "channel": channel.value}
        self._make_handshake = make_handshake
        self._queue = queue
        self._rng = rng
        self._on_up = on_up
        self._on_lost = on_lost
        self._on_rejected = on_rejected
        self._idle: asyncio.Future[None] | None = None  # wakes the send loop; cheaper than an Event
        self._watchdog = Watchdog(address, send_keepalive=self._send_keepalive)
        self._keepalive_due = False
        self._redial = asyncio.Event()
        self._closing = False
        self._task: asyncio.Task[None] | None = None
        self.up = False
        self._last_rejection: HandshakeRejection | None = None
        self._last_failure: dict[str, str] = {}  # by address
        self._oversized = self._frames_sent = self._messages_sent = self._dials = 0

    def start(self, spawn: Spawn = asyncio.create_task) -> None:
        """Start dialing in a background task."""
        assert self._task is None, "the link is already started"
        self._task = spawn(self._run(), name=f"{self._channel.value} link to {self.peer}")

    def send(self, encoded: bytes) -> None:
        """Queue a result of `codec.encode`. Never blocks, but may drop messages."""
        if len(encoded) > FRAME_BYTES_MAX - _OVERHEAD_BYTES:
            self._oversized += 1
            logger.error("dropped oversized peer message", extra={"peer": self.peer, "size_bytes": len(encoded)})
            return
        self._queue.push(encoded)
        self._wake()

    def set_addresses(self, addresses: Sequence[str]) -> None:
        """Set the addresses that later dials try in turn, until one works. An open connection is kept."""
        if set(addresses) != set(self._addresses):
            self._addresses = deque(dict.fromkeys(addresses))

    def redial_now(self) -> None:
        """Skip the current backoff because the peer is known to be up. Takes effect once per `BACKOFF_MAX_S`."""
        self._redial.set()

    def stats(self) -> LinkStats:
        """Return the link's state and counters."""
        return LinkStats(
            up=self.up,
            queued_messages=len(self._queue),
            queued_bytes=self._queue.size_bytes,
            dropped_messages=self._queue.dropped + self._oversized,
            frames_sent=self._frames_sent,
            messages_sent=self._messages_sent,
            dials=self._dials,
        )

    async def close(self, grace_s: float) -> None:
        """Flush the queue for up to `grace_s` if the link is up, then close it. No callbacks follow."""
        self._closing = True
        if self._task is None:
            return
        self._wake()
        if self.up and grace_s > 0:
            await asyncio.wait([self._task], timeout=grace_s)
        self._task.cancel()
        await asyncio.gather(self._task, return_exceptions=True)

    async def _run(self) -> None:
        loop = asyncio.get_running_loop()
        attempt = 0
        redialed_at = -math.inf
        while not self._closing:
            self._redial.clear()
            dialed_at = loop.time()
            failure = await self._connect()
            if self._closing:
                return
            if failure != self._last_failure.get(self.address):
                logger.info("peer link down", extra={**self._log_fields, "reason": failure})
            self._last_failure[self.address] = failure
            # A connection that broke at once does not count as recovery.
            attempt = 0 if loop.time() - dialed_at > BACKOFF_MAX_S else attempt
            wait_s = backoff_s(attempt, self._rng)
            if loop.time() - redialed_at < BACKOFF_MAX_S:
                # Two nodes that accept and then drop each other's streams must not redial in a tight loop.
                await asyncio.sleep(wait_s)
            else:
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(wait_s):
                        await self._redial.wait()
                        redialed_at = loop.time()
            attempt += 1

    async def _connect(self) -> str:
        """Run one connection, and return why it ended."""
        self._dials += 1
        self._log_fields["address"] = self._watchdog.address = self.address = self._addresses[0]
        self._addresses.rotate(-1)
        grpc_channel = grpc.aio.insecure_channel(self.address, options=GRPC_OPTIONS)
        try:
            call: Any = grpc_channel.stream_stream(LINK_METHOD, None, None)(None, wait_for_ready=False)
            try:
                async with self._watchdog.watching():
                    return await self._run_stream(call)
            finally:
                call.cancel()
        except ConnectionStalled as error:
            return str(error)
        except grpc.aio.AioRpcError as error:
            return f"{error.code().name}: {error.details()}"
        except (asyncio.InvalidStateError, grpc.aio.UsageError) as error:
            # gRPC raises these when the stream ends between two operations.
            return f"the stream ended: {error}"
        except asyncio.CancelledError:
            task = asyncio.current_task()
            if task is None or task.cancelling():
                raise
            return "grpc cancelled the stream"
        except Exception:
            # Keep redialing even after a bug: a dead link would isolate the peer permanently.
            logger.exception("unexpected error on peer link", extra=self._log_fields)
            return "internal error"
        finally:
            await grpc_channel.close(None)

    async def _run_stream(self, call: Any) -> str:
        handshake = self._make_handshake()
        try:
            async with asyncio.timeout(_DIAL_TIMEOUT_S):
                await call.write(encode_frame((), handshake=handshake_to_wire(handshake)))
                raw = await call.read()
        except TimeoutError:
            return f"no handshake reply within {_DIAL_TIMEOUT_S:g} s"
        if raw is EOF:
            return f"closed without a handshake reply: {await _describe_status(call)}"
        try:
            reply = pb.HandshakeReply.FromString(raw)
            rejection = None if reply.accepted else rejection_from_wire(reply)
        except (DecodeError, MalformedMessage):
            return f"malformed handshake reply of {len(raw)} bytes; check --peers"
        if rejection is not None:
            return self._handle_rejection(rejection)
        if reply.node_id != self.peer:
            return self._handle_rejection(
                HandshakeRejection(f"{self.address} should be node {self.peer}, but is node {reply.node_id}")
            )
        return await self._serve(call, handshake)

    def _handle_rejection(self, rejection: HandshakeRejection) -> str:
        if rejection != self._last_rejection:
            self._last_rejection = rejection
            self._on_rejected(self.peer, rejection)
        return f"rejected: {rejection.reason}"

    async def _serve(self, call: Any, last_handshake: Handshake) -> str:
        """Send until the stream ends, or until the link is closing and its queue is empty."""
        self._last_rejection = None
        self._last_failure.clear()
        if self._addresses[-1] == self.address:
            self._addresses.rotate(1)  # this address works, so redial it first
        self.up = True
        self._watchdog.progress()
        logger.info("peer link up", extra=self._log_fields)
        self._on_up(self.peer)
        reader = asyncio.get_running_loop().create_task(_read_acks(call, self._watchdog))
        reader.add_done_callback(lambda _: self._wake())
        try:
            await self._send_loop(call, last_handshake, reader)
            if not reader.done():
                await call.done_writing()
            return await reader  # after done_writing, this waits until the peer has read everything
        finally:
            self.up = False
            if not reader.done():
                reader.cancel()
            await asyncio.gather(reader, return_exceptions=True)
            if not self._closing:
                self._on_lost(self.peer)

    def _send_keepalive(self) -> None:
        self._keepalive_due = True
        self._wake()

    def _wake(self) -> None:
        if self._idle is not None and not self._idle.done():
            self._idle.set_result(None)

    async def _send_loop(self, call: Any, last_handshake: Handshake, reader: "asyncio.Task[str]") -> None:
        loop = asyncio.get_running_loop()
        refreshed_at, next_handshake = loop.time(), last_handshake
        while not reader.done():
            batch = self._queue.take(bytes_max=_FRAME_BATCH_BYTES)
            if not batch:
                if self._closing:
                    return
                if self._keepalive_due:
                    self._keepalive_due = False
                    await call.write(encode_frame(()))
                    continue
                self._idle = loop.create_future()
                await self._idle
                continue
            handshake = None
            if self._channel is Channel.PROTOCOL and loop.time() - refreshed_at >= _HANDSHAKE_REFRESH_S:
                # Report the log sequence so that the peer can detect a later rollback. Send the value from the previous
                # refresh: a bulk handshake may be in flight, and must not look like a rollback when it arrives.
                if next_handshake.log_sequence > last_handshake.log_sequence:
                    last_handshake, handshake = next_handshake, handshake_to_wire(next_handshake)
                refreshed_at, next_handshake = loop.time(), self._make_handshake()
            await call.write(encode_frame(batch, handshake=handshake))
            self._frames_sent += 1
            self._messages_sent += len(batch)


async def _read_acks(call: Any, watchdog: Watchdog) -> str:
    """Pass the peer's acknowledgements to `watchdog` until the stream ends, and return why it ended."""
    try:
        while (raw := await call.read()) is not EOF:
            if raw:
                return "the peer sent a second handshake reply"
            watchdog.progress()
        return f"closed: {await _describe_status(call)}"
    except grpc.aio.AioRpcError as error:
        return f"{error.code().name}: {error.details()}"


async def _describe_status(call: Any) -> str:
    code = await call.code()
    return f"{code.name} {await call.details() or ''}".rstrip()
