"""A connection that another node dialed, and the calls on it.

What comes is handed on as the bytes arrive, with neither a task nor a thread in between: a round of Paxos waits for
this twice. Whoever opens a connection or a call must soon say why he comes; who has no call any more, leaves.
"""

import asyncio
from collections.abc import Callable
from math import inf
from typing import Final, Protocol, assert_never

from kvproto.status import Code

from kvstore.net import Http2Socket, StreamWriter
from kvstore.net.http2 import (
    BufferQuota,
    CallReceived,
    CallRejected,
    CallStarted,
    Cancelled,
    Connection,
    Drained,
    HalfClosed,
    MessageReceived,
)
from kvstore.transport.wire import FRAME_BYTES_MAX, KEEPALIVE_S

__all__ = ["CallHandler", "InboundConnection", "OpenCall", "ReplyStream"]

_REASON_CHARACTERS_MAX: Final = 1000  # a status travels in a header, which is small
_ACK_INTERVAL_S: Final = KEEPALIVE_S / 2


class CallHandler(Protocol):
    """What is done with a call. Any of these may end it by its ``Reply``."""

    def on_message(self, message: bytes) -> None:
        """Raises CallRefused, which ends it."""

    def on_half_close(self) -> None:
        """The caller has said all that it will say."""

    def on_end(self) -> None:
        """By either side, or with its connection. Nothing comes after this."""


class ReplyStream(StreamWriter):
    """The way back to the caller."""

    def __init__(self, connection: "InboundConnection", stream_id: int) -> None:
        super().__init__(stream_id, connection.calls, connection.flush_soon)
        self.connection = connection

    def send_nowait(self, message: bytes) -> None:
        """For small ones, which may wait here: ``send`` is for many or large ones."""
        self._calls.send(self._stream_id, message)
        self._flush_soon()

    def start_acknowledging(self) -> None:
        """Send an empty message whenever bytes arrive, at a limited rate.

        Bytes count rather than messages, so that a large message on a slow link shows progress too.
        """
        self.connection.acknowledge_on(self._stream_id)

    def end(self, status: Code = Code.OK, text: str = "") -> None:
        self.connection.end(self._stream_id, status, text)


OpenCall = Callable[[str, ReplyStream], CallHandler | None]
"""What answers a call of this path; None where nothing does."""


class InboundConnection(Http2Socket[ReplyStream]):
    """``gone`` is called when it has ended."""

    def __init__(
        self,
        open_call: OpenCall,
        *,
        buffers: BufferQuota,
        handshake_timeout_s: float,
        on_closed: Callable[["InboundConnection"], None],
    ) -> None:
        super().__init__(Connection(message_bytes_max=FRAME_BYTES_MAX, quota=buffers), lambda: on_closed(self))
        self.calls = self._calls
        self.flush_soon = self._flush_soon
        self._open_call = open_call
        self._handshake_timeout_s = handshake_timeout_s
        self._handlers: dict[int, CallHandler] = {}
        self._ack_stream_id = 0
        self._next_ack_at = inf
        self._last_checked_stream_id = 0
        """The newest call of that moment."""
        self._silent: set[int] = set()
        self._idle_timer: asyncio.TimerHandle | None = None

    def __str__(self) -> str:
        """Its address."""
        assert self._transport is not None
        host, port, *_ = self._transport.get_extra_info("peername") or ("somewhere", 0)
        return f"{host}:{port}"

    def idle_since(self) -> float | None:
        """Return None while a call is open whose handshake was accepted: only that protects against eviction."""
        return None if self._handlers else 0.0

    def disable_flood_protection(self) -> None:
        """It is a node of this cluster: however small its frames are, they lead somewhere."""
        self._connection.disable_flood_limit()

    def acknowledge_on(self, stream_id: int) -> None:
        """Acknowledge this connection's incoming bytes on the given stream for as long as it is open."""
        self._ack_stream_id = stream_id
        self._next_ack_at = self._loop.time() + _ACK_INTERVAL_S

    def end(self, stream_id: int, status: Code, text: str) -> None:
        self._calls.end(stream_id, status, text[:_REASON_CHARACTERS_MAX])
        self._flush_soon()
        self._remove_call(stream_id)

    # The socket

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        self._idle_timer = self._loop.call_later(self._handshake_timeout_s, self._check_idle)

    def data_received(self, data: bytes) -> None:
        now = self._loop.time()
        if now >= self._next_ack_at and self._ack_stream_id in self._handlers:
            self._next_ack_at = now + _ACK_INTERVAL_S
            self._calls.send(self._ack_stream_id, b"")
        for event in self._connection.receive(data, now):
            match event:
                case MessageReceived(stream_id, message):
                    self._deliver(stream_id, message)
                case CallStarted(stream_id, head):
                    self._start_call(stream_id, head.path)
                case CallReceived(stream_id, head, message):
                    self._start_call(stream_id, head.path)
                    self._deliver(stream_id, message)
                    self._half_close(stream_id)
                case HalfClosed(stream_id):
                    self._half_close(stream_id)
                case Cancelled(stream_id):
                    self._remove_call(stream_id)
                case Drained(stream_id):
                    if (reply := self._streams.get(stream_id)) is not None:  # what came before may have ended it
                        reply.resume()
                case _:
                    assert_never(event)
        if self._connection.has_output:  # seldom: streams are heard in silence, and a pass of the loop has its price
            self._flush_soon()

    def connection_lost(self, error: Exception | None) -> None:
        if self._idle_timer is not None:
            self._idle_timer.cancel()
        for stream_id in list(self._handlers):
            self._remove_call(stream_id)
        super().connection_lost(error)

    # Calls

    def _start_call(self, stream_id: int, path: str) -> None:
        reply = ReplyStream(self, stream_id)
        handler = self._open_call(path, reply)
        if handler is None:
            self._calls.end(stream_id, Code.UNIMPLEMENTED, f"unknown method {path}")
        else:
            self._handlers[stream_id], self._streams[stream_id] = handler, reply

    def _deliver(self, stream_id: int, message: bytes) -> None:
        handler = self._handlers.get(stream_id)
        if handler is None:
            return
        self._calls.consume(stream_id, len(message))
        try:
            handler.on_message(message)
        except CallRejected as rejection:
            self.end(stream_id, rejection.status, rejection.text)

    def _half_close(self, stream_id: int) -> None:
        handler = self._handlers.get(stream_id)
        if handler is not None:
            handler.on_half_close()

    def _remove_call(self, stream_id: int) -> None:
        handler = self._handlers.pop(stream_id, None)
        if handler is not None:
            del self._streams[stream_id]
            handler.on_end()

    def _check_idle(self) -> None:
        """Ends a connection that is not used, and calls in which nothing was said, both since the last look."""
        if not self._calls.open and self._calls.last_id == self._last_checked_stream_id:
            self.close()
            return
        self._last_checked_stream_id = self._calls.last_id
        silent = set(self._calls.unstarted())
        for stream_id in sorted(silent & self._silent):
            self.end(stream_id, Code.DEADLINE_EXCEEDED, "no handshake came")
        self._silent = silent
        self._idle_timer = self._loop.call_later(self._handshake_timeout_s, self._check_idle)
