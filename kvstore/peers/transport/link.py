"""The outbound connection to one peer on one channel: dialing, handshake, send queue and reconnection.

There are two channels to each peer, so that large transfers never delay heartbeats: the *consensus* channel carries
votes and heartbeats, and the *bulk* channel carries catch-up data and forwarded writes.

A task keeps the connection open, but takes no part in sending: `send` writes a batch of messages straight to the
socket, as one frame. Delivery is at most once: messages are lost when the queue overflows or the connection breaks,
which Paxos tolerates.

An idle link sends empty frames as keepalives. The peer acknowledges incoming bytes, and a `Watchdog` replaces the
connection when the acknowledgements stop.

The handshake carries the node's log sequence, and is sent again (*refreshed*) on the open connection as the log grows.
A peer that later sees a lower number knows that this node's log was restored from an old copy.
"""

import asyncio
import contextlib
import logging
import math
import time
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from random import Random
from typing import Final, cast

from google.protobuf.message import DecodeError
from kvproto import paxos_pb2 as pb

from kvstore.net import Spawn
from kvstore.net.http2.client import ClientCall
from kvstore.paxos.types import AcceptorId, node_id_of
from kvstore.peers.transport.connector import Connector
from kvstore.peers.transport.handshake import (
    Channel,
    Handshake,
    HandshakeRejection,
    handshake_to_wire,
    rejection_from_wire,
)
from kvstore.peers.transport.host_monitor import Traffic, read_traffic
from kvstore.peers.transport.watchdog import ConnectionStalled, Watchdog
from kvstore.peers.transport.wire import FRAME_BYTES_MAX, LINK_METHOD, MalformedMessage, encode_frame
from kvstore.replica.membership.changes import check_version
from kvstore.system.timing import Histogram, doubling_buckets

logger = logging.getLogger(__name__)

BACKOFF_MIN_S: Final = 0.02
BACKOFF_MAX_S: Final = 0.5
_FRAME_BATCH_BYTES: Final = 4 << 20  # bounds how long a heartbeat waits behind one frame
_HANDSHAKE_REFRESH_INTERVAL_S: Final = 1.0
_PING_INTERVAL_S: Final = 1.0
_OVERHEAD_BYTES: Final = 2 << 10  # reserved in a frame for a handshake and for one message's protobuf tag and length


class OutboundQueue:
    """A bounded queue of encoded messages. A message of any size fits into an empty queue.

    When the queue is full, the channel determines which messages are dropped. The consensus channel drops the oldest
    messages, because stale heartbeats and Accepts are useless. The bulk channel drops the newest messages, because
    catch-up data and forwarded writes are of use only after the messages before them.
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
            oldest = self._encoded.popleft()
            self.size_bytes -= len(oldest)
            self.dropped += 1
        self._encoded.append(encoded)
        self.size_bytes += len(encoded)

    def take(self, *, bytes_max: int) -> list[bytes]:
        """Dequeue the oldest messages, up to `bytes_max` in total. The first message is taken even if it is larger."""
        messages: list[bytes] = []
        size_bytes = 0
        while self._encoded:
            next_size = len(self._encoded[0])
            if messages and size_bytes + next_size > bytes_max:
                break
            messages.append(self._encoded.popleft())
            size_bytes += next_size
        self.size_bytes -= size_bytes
        return messages

    def _is_full_for(self, encoded: bytes) -> bool:
        if not self._encoded:
            return False
        return len(self._encoded) >= self._messages_max or self.size_bytes + len(encoded) > self._bytes_max


def backoff_s(attempt: int, rng: Random) -> float:
    """Return the jittered exponential delay before redialing after `attempt` consecutive failures."""
    exponential_s: float = BACKOFF_MIN_S * 2 ** min(attempt, 16)
    jitter = 0.5 + rng.random() / 2
    return min(BACKOFF_MAX_S, exponential_s) * jitter


class _LinkCall(asyncio.Protocol):
    """The socket of one `Link` call, the streaming RPC that carries peer messages.

    Attributes:
        reply: Completes with the handshake reply, or with None if the call ends first.
        ended: Completes with the reason when the call ends.
    """

    def __init__(
        self, call: ClientCall, round_trips: Histogram, *, on_ack: Callable[[], None], on_writable: Callable[[], None]
    ) -> None:
        self._call = call
        self._round_trips = round_trips
        self._pinged_at = -math.inf
        self._on_ack = on_ack
        self._on_writable = on_writable
        self._transport: asyncio.Transport | None = None
        self._is_paused = False
        loop = asyncio.get_running_loop()
        self.reply: asyncio.Future[bytes | None] = loop.create_future()
        self.ended: asyncio.Future[str] = loop.create_future()

    @property
    def is_writable(self) -> bool:
        return self._call.can_send and not self._is_paused and not self.ended.done()

    def send(self, frame: bytes) -> None:
        self._call.send(frame)
        if self._transport is not None and not self._transport.is_closing():
            self._transport.write(self._call.take_output())

    def traffic(self) -> Traffic | None:
        if self._transport is None:
            return None
        sock = self._transport.get_extra_info("socket")
        return None if sock is None else read_traffic(sock)

    def ping_if_due(self) -> None:
        """Start measuring a round trip. The ping goes out with the next `send`."""
        now = time.perf_counter()
        if now >= self._pinged_at + _PING_INTERVAL_S and not self._call.awaits_ping_reply:
            self._pinged_at = now
            self._call.ping()

    def half_close(self) -> None:
        self._call.half_close()
        self._write()

    def end(self, reason: str) -> None:
        """Abort the connection, and complete `reply` and `ended` if they are still pending."""
        if not self.reply.done():
            self.reply.set_result(None)
        if not self.ended.done():
            self.ended.set_result(reason)
        if self._transport is not None:
            self._transport.abort()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)

    def data_received(self, data: bytes) -> None:
        awaited_ping_reply = self._call.awaits_ping_reply
        for message in self._call.receive(data):
            if not self.reply.done():
                self.reply.set_result(message)
            elif message:
                self.end("the peer sent a second handshake reply")
            else:
                self._on_ack()  # an empty message acknowledges the bytes that the peer has received

        if awaited_ping_reply and not self._call.awaits_ping_reply:
            self._round_trips.observe(time.perf_counter() - self._pinged_at)
        if self._call.end_reason is not None:
            self.end(self._call.end_reason)
        self._write()
        self._on_writable()

    def pause_writing(self) -> None:
        self._is_paused = True

    def resume_writing(self) -> None:
        self._is_paused = False
        # Defer the callback, because it writes, and the transport may be in the middle of a write of its own.
        asyncio.get_running_loop().call_soon(self._on_writable)

    def connection_lost(self, error: Exception | None) -> None:
        self._transport = None
        self.end(str(error or "the peer closed the connection"))

    def _write(self) -> None:
        """Write the call's pending HTTP/2 output to the socket."""
        output = self._call.take_output()
        if output and self._transport is not None and not self._transport.is_closing():
            self._transport.write(output)


@dataclass(slots=True)
class _Stream:
    """An accepted call, with the handshake that was last sent on it."""

    call: _LinkCall
    handshake: Handshake
    # When `handshake` was built, in monotonic seconds. If this is set to -inf, the handshake is built again for the
    # next frame, and is sent with that frame if it has changed.
    refreshed_at: float


class PeerLink:
    """Keeps one stream to a peer open and sends queued messages on it.

    The callbacks run on the event loop and must not raise.

    Args:
        make_handshake: Returns this node's handshake. It must report only durable state. Otherwise a crash could look
            to the peer like a restore from an old copy.
        make_refresh: Like `make_handshake`, for the later handshakes of a stream that the peer has accepted.
        on_answer: Called when the peer replies to the handshake, even with a rejection. The arguments are the peer and
            the start id from the reply. It is called before `on_up` or `on_rejected`. It is not called if the reply
            comes from a different node or cluster.
        on_rejected: Called when the peer rejects the handshake, unless the rejection repeats the previous rejection, or
            only says that this node is unconfirmed.

    Attributes:
        address: The address that was dialed last.
        is_unconfirmed: Whether the peer rejected the last handshake because it has not yet reached this process at this
            node's listed address (see `confirmation`).
        failed_connections: Number of connections that could not be opened, were rejected, or broke later. A rejection
            is not counted if it only says that this node is unconfirmed.
        round_trips: Ping times in seconds. They are measured on the consensus channel only.
    """

    def __init__(
        self,
        *,
        peer: AcceptorId,
        connector: Connector,
        address: str,
        channel: Channel,
        make_handshake: Callable[[], Handshake],
        make_refresh: Callable[[], Handshake],
        queue: OutboundQueue,
        rng: Random,
        on_answer: Callable[[AcceptorId, int], None],
        on_up: Callable[[AcceptorId], None],
        on_lost: Callable[[AcceptorId], None],
        on_rejected: Callable[[AcceptorId, HandshakeRejection], None],
    ) -> None:
        self.peer = peer
        self.address = address
        self._addresses = deque([address])  # the first is dialed next
        self.channel = channel
        self._log_fields = {"peer": node_id_of(peer), "address": address, "channel": channel.value}
        self._make_handshake = make_handshake
        self._make_refresh = make_refresh
        self.queue = queue
        self._rng = rng
        self._on_answer = on_answer
        self._on_up = on_up
        self._on_lost = on_lost
        self._on_rejected = on_rejected
        self._connector = connector

        self._stream: _Stream | None = None
        self._watchdog = Watchdog(connector, address, send_keepalive=self.send_keepalive)
        # Set by `redial_now` to cut a backoff short.
        self._redial = asyncio.Event()
        self._closing = False
        self._task: asyncio.Task[None] | None = None
        # Remembered so that a rejection or failure that repeats is reported only once.
        self._last_rejection: HandshakeRejection | None = None
        self._last_failure: dict[str, str] = {}  # by address
        self.is_unconfirmed = False
        self.bytes_sent = 0
        self.failed_connections = 0
        self.round_trips = Histogram(doubling_buckets(0.0001, 16))  # etcd's buckets

    @property
    def is_up(self) -> bool:
        """Whether the link has an open stream, and the peer has accepted that stream's handshake."""
        return self._stream is not None

    def start(self, spawn: Spawn = asyncio.create_task) -> None:
        """Start dialing in a background task."""
        assert self._task is None, "the link is already started"
        self._task = spawn(self._run(), name=f"{self.channel.value} link to {node_id_of(self.peer)}")

    def send(self, encoded: Sequence[bytes]) -> None:
        """Write encoded messages to the socket, or queue them if it is not ready. Never blocks, but may drop them."""
        stream = self._stream
        fits_frame = sum(map(len, encoded)) <= _FRAME_BATCH_BYTES
        may_skip_queue = fits_frame and not self.queue.size_bytes
        if may_skip_queue and stream is not None and stream.call.is_writable:
            self._send_frame(stream, encoded)
            return

        for message in encoded:
            if len(message) <= FRAME_BYTES_MAX - _OVERHEAD_BYTES:
                self.queue.push(message)
            else:
                self.queue.dropped += 1
                logger.error("dropped oversized peer message", extra=self._log_fields | {"size_bytes": len(message)})
        self.flush()

    def flush(self) -> None:
        """Write queued messages to the socket. If the link is down or congested, they are written once it recovers."""
        stream = self._stream
        if stream is None:
            return
        while self.queue and stream.call.is_writable:
            self._send_frame(stream, self.queue.take(bytes_max=_FRAME_BATCH_BYTES))
        if self._closing and stream.call.is_writable:
            stream.call.half_close()  # the peer ends the call once it has read everything

    def send_keepalive(self) -> None:
        """Send an empty frame, unless the link is down or congested."""
        if self._stream is not None and self._stream.call.is_writable:
            if self.channel is Channel.CONSENSUS:
                self._stream.call.ping_if_due()
            self._send_frame(self._stream, ())

    def traffic(self) -> Traffic | None:
        """Return the kernel's TCP counters for the open connection, or None if they are unavailable."""
        return None if self._stream is None else self._stream.call.traffic()

    def set_addresses(self, addresses: Sequence[str]) -> None:
        """Set the addresses that later dials try in turn, until one works. An open connection is kept."""
        if set(addresses) != set(self._addresses):
            self._addresses = deque(dict.fromkeys(addresses))

    def refresh_handshake_now(self) -> None:
        """Make the next frame carry the current handshake."""
        if self._stream is not None:
            self._stream.refreshed_at = -math.inf

    def redial_now(self) -> None:
        """End the current backoff delay and dial again, because the peer is known to be up.

        If a delay was already cut short within the last `BACKOFF_MAX_S`, the link still waits for the whole delay.
        """
        self._redial.set()

    async def close(self, grace_s: float) -> None:
        """Flush the queue for up to `grace_s` if the link is up, then close it. No callbacks follow."""
        self._closing = True
        if self._task is None:
            return
        if self.is_up and grace_s > 0:
            self.flush()
            await asyncio.wait([self._task], timeout=grace_s)
        self._task.cancel()
        await asyncio.gather(self._task, return_exceptions=True)

    async def _run(self) -> None:
        """Dial the peer, and redial with a backoff whenever the connection ends, until the link is closed."""
        loop = asyncio.get_running_loop()
        attempt = 0
        backoff_skipped_at = -math.inf
        while not self._closing:
            self._redial.clear()
            dialed_at = loop.time()
            failure = await self._run_connection()
            if self._closing:
                return
            self.is_unconfirmed = failure is None
            if failure is not None:
                self._record_failure(failure)

            # Reset the backoff only if the connection lasted a while, not if it broke at once.
            if loop.time() - dialed_at > BACKOFF_MAX_S:
                attempt = 0
            wait_s = backoff_s(attempt, self._rng)
            if loop.time() - backoff_skipped_at < BACKOFF_MAX_S:
                # A backoff was skipped recently, so ignore `redial_now` this time. Otherwise two nodes that accept and
                # then drop each other's streams would redial in a tight loop.
                await asyncio.sleep(wait_s)
            else:
                # Wait for the backoff, unless `redial_now` ends the wait early.
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(wait_s):
                        await self._redial.wait()
                        backoff_skipped_at = loop.time()
            attempt += 1

    def _record_failure(self, reason: str) -> None:
        self.failed_connections += 1
        if reason != self._last_failure.get(self.address):
            logger.info("peer link down", extra={**self._log_fields, "reason": reason})
        self._last_failure[self.address] = reason

    async def _run_connection(self) -> str | None:
        """Dial the next address and use the connection until it ends. The result is described at `_run_stream`."""
        self.address = self._addresses[0]
        self._addresses.rotate(-1)
        self._watchdog.address = self.address
        self._log_fields["address"] = self.address

        call = _LinkCall(
            ClientCall(LINK_METHOD, authority=self.address, scheme=self._connector.scheme),
            self.round_trips,
            on_ack=self._watchdog.record_progress,
            on_writable=self.flush,
        )
        try:
            async with self._watchdog.watching():
                await self._connector.connect(self.address, call)
                return await self._run_stream(call)
        except (ConnectionStalled, ConnectionError) as error:
            return str(error)
        except Exception:
            # Keep redialing even after a bug: a dead link would isolate the peer permanently.
            logger.exception("unexpected error on peer link", extra=self._log_fields)
            return "internal error"
        finally:
            call.end("closed by this node")

    async def _run_stream(self, call: _LinkCall) -> str | None:
        """Send the handshake and, if the peer accepts it, send messages until the stream ends.

        Returns:
            Why the stream ended, or None if the peer rejected this process as unconfirmed. That is usual after a start,
            until the peer has dialed this node in return.
        """
        handshake = self._make_handshake()
        if call.is_writable:
            call.send(encode_frame((), handshake=handshake_to_wire(handshake)))
        raw_reply = await call.reply  # the watchdog limits this wait
        if raw_reply is None:
            reason = await call.ended
            return f"closed without a handshake reply: {reason}"

        try:
            reply = pb.HandshakeReply.FromString(raw_reply)
            rejection = None if reply.accepted else rejection_from_wire(reply)
        except (DecodeError, MalformedMessage):
            return f"malformed handshake reply of {len(raw_reply)} bytes; check --peers"
        # The reply has a cluster id only if the peer belongs to another cluster.
        if reply.acceptor_id == self.peer and not reply.cluster_id:
            self._on_answer(self.peer, reply.start_id)
        if rejection is not None:
            is_only_unconfirmed = rejection.is_unconfirmed and not rejection.is_about_history
            return None if is_only_unconfirmed else self._handle_rejection(rejection)

        if reply.acceptor_id != self.peer:
            expected_id = node_id_of(self.peer)
            actual_id = node_id_of(AcceptorId(reply.acceptor_id))
            return self._handle_rejection(
                HandshakeRejection(f"{self.address} should be node {expected_id}, but is node {actual_id}")
            )
        # Check the peer's version here too, instead of relying on the peer to reject the handshake. A peer that is too
        # old for the cluster version must not receive commands, because it would apply them while ignoring the fields
        # that it does not know.
        if version_error := check_version(handshake.configuration, node_id_of(self.peer), reply.protocol_version):
            return self._handle_rejection(HandshakeRejection(version_error))
        return await self._serve(call, handshake)

    def _handle_rejection(self, rejection: HandshakeRejection) -> str:
        """Handle a rejected handshake, and return the text that explains why the stream ends.

        The rejection is passed to `on_rejected`, unless it is the same as the previous rejection.
        """
        if rejection != self._last_rejection:
            self._last_rejection = rejection
            self._on_rejected(self.peer, rejection)
        return f"rejected: {rejection.reason}"

    async def _serve(self, call: _LinkCall, handshake: Handshake) -> str:
        """Mark the link as up, wait until the stream ends, and return the reason why it ended.

        If the link is being closed, the stream ends after the queued messages have been sent.
        """
        self._last_rejection = None
        self._last_failure.clear()
        self.is_unconfirmed = False
        if self._addresses[-1] == self.address:
            self._addresses.rotate(1)  # this address works, so redial it first

        # The handshake may have become outdated while this node waited for the reply. Passing -inf as the time of the
        # last refresh makes the next frame carry the current handshake.
        self._stream = _Stream(call, handshake, -math.inf)
        self._watchdog.record_progress()
        logger.info("peer link up", extra=self._log_fields)
        self._on_up(self.peer)
        try:
            self.flush()
            reason = await call.ended
            return f"closed: {reason}"
        finally:
            self._stream = None
            if not self._closing:
                self._on_lost(self.peer)

    def _send_frame(self, stream: _Stream, encoded: Sequence[bytes]) -> None:
        """Send messages, together with the handshake if a refresh is due and the handshake has changed."""
        refresh = None
        now = time.monotonic()
        if now - stream.refreshed_at >= _HANDSHAKE_REFRESH_INTERVAL_S:
            previous = stream.handshake
            stream.handshake = self._make_refresh()
            stream.refreshed_at = now
            if stream.handshake != previous:
                refresh = handshake_to_wire(stream.handshake)

        frame = encode_frame(encoded, handshake=refresh)
        stream.call.send(frame)
        self.bytes_sent += len(frame)
