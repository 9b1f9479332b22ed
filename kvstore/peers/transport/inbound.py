"""The server side of a peer connection, which dispatches HTTP/2 events to per-call handlers.

`PeerListener` creates an `InboundConnection` for each socket and supplies the handlers. They run directly in the socket
callback, without a task or thread, because any delay here is added to both the request and the reply of every Paxos
round.

The *handshake* is a call's first request message. Once `PeerListener` has accepted it, the connection's account is
*exempt* from the limits that apply to unknown callers.
"""

import asyncio
from collections.abc import Callable
from math import inf
from typing import Final, Protocol, assert_never

from google.protobuf.message import Message
from kvcommon.addresses import split_address
from kvproto.peer_port import PEER_PORT_SETTING, encode_client_port
from kvproto.status import Code

from kvstore.net import Http2Socket, StreamWriter
from kvstore.net.http2 import (
    CallRejected,
    Calls,
    CallStarted,
    Cancelled,
    Compressed,
    Drained,
    HalfClosed,
    HttpRequestReceived,
    MessageReceived,
    ServerConnection,
    UnaryCallReceived,
)
from kvstore.net.tls import Certificate, warn_if_tls_on_plaintext_port
from kvstore.peers.transport.wire import ACK_INTERVAL_S, FRAME_BYTES_MAX

_UNVERIFIED_BYTES_MAX: Final = 64 << 10  # the largest message that is parsed before a handshake has been accepted


class CallHandler(Protocol):
    """The server side of one gRPC call. It ends the call through its `ReplyStream`."""

    def on_message(self, message: bytes) -> None:
        """Handle a request message. Raise `CallRejected` to end the call with an error."""

    def on_half_close(self) -> None:
        """Handle the end of the request stream."""

    def on_end(self) -> None:
        """Clean up after the call has ended for any reason. No further callbacks follow."""


class ReplyStream(StreamWriter):
    """The response stream of one call."""

    def __init__(
        self, connection: "InboundConnection", stream_id: int, calls: Calls, flush_soon: Callable[[], None]
    ) -> None:
        super().__init__(stream_id, calls, flush_soon)
        self.connection = connection

    def send_nowait(self, message: bytes) -> None:
        """Buffer a small message without waiting for flow control. Use `send` for bulk data."""
        self._calls.send(self._stream_id, message)
        self._flush_soon()

    def respond(self, message: Message) -> None:
        """Send a small message, and end the call with status OK."""
        self.send_nowait(message.SerializeToString())
        self.end()

    def start_acknowledging(self, heard_from: Callable[[], None]) -> None:
        """Acknowledge the connection's incoming bytes, to show the peer that the connection works.

        An acknowledgement is an empty message on this stream, and is sent at most once per `ACK_INTERVAL_S`. It is sent
        even if only a part of the peer's message has arrived, because a large message can take long on a slow link. In
        that case, `heard_from` is called too.
        """
        self.connection.acknowledge_on(self._stream_id, heard_from)

    def end(self, status: Code = Code.OK, text: str = "") -> None:
        """End the call with a gRPC status."""
        self.connection.end(self._stream_id, status, text)


class InboundConnection(Http2Socket[ReplyStream]):
    """One accepted connection on the peer port.

    Args:
        open_call: Returns the handler for a method path, or None for an unknown method.
        handshake_timeout_s: Minimum time before an unused connection, or a call without a message, is closed.
        local_client_port: The port on which the node serves plaintext clients at the loopback address, or 0. It is
            announced to local callers, in case they are clients that have dialed the peer port by mistake.

    Attributes:
        certificate: The dialer's verified certificate. None only on a port that accepts plaintext.
    """

    def __init__(
        self,
        open_call: Callable[[str, ReplyStream], CallHandler | None],
        *,
        handshake_timeout_s: float,
        local_client_port: int,
        on_closed: Callable[["InboundConnection"], None],
    ) -> None:
        super().__init__(ServerConnection(message_bytes_max=FRAME_BYTES_MAX), lambda: on_closed(self))
        self.certificate: Certificate | None = None
        self._open_call = open_call
        self._local_client_port = local_client_port
        self._handshake_timeout_s = handshake_timeout_s
        self._handlers: dict[int, CallHandler] = {}
        # Set by `acknowledge_on`. Until then `_next_ack_at` is infinite, so nothing is acknowledged.
        self._ack_stream_id = 0
        self._heard_from: Callable[[], None] = lambda: None
        self._next_ack_at = inf
        # The id of the newest stream when `_check_idle` last ran.
        self._last_checked_stream_id = 0
        self._calls_without_message: set[int] = set()  # the calls that had no message yet at the last idle check

    def __str__(self) -> str:
        host, port, *_ = self._transport.get_extra_info("peername") or ("unknown", 0)
        return f"{host}:{port}"

    @property
    def host(self) -> str:
        """The caller's IP address."""
        return split_address(str(self))[0].removeprefix("::ffff:")

    def idle_since(self) -> float | None:
        """Return None while a call is open, and otherwise the time 0.

        `Listener` closes idle connections when it reaches its connection limit. The time 0 makes this connection count
        as idle since it was accepted.
        """
        return None if self._handlers else 0.0

    def acknowledge_on(self, stream_id: int, heard_from: Callable[[], None]) -> None:
        """Start to acknowledge this connection's incoming bytes, with empty messages on the stream `stream_id`.

        The acknowledgements stop when that stream is closed. `ReplyStream.start_acknowledging` has the details.
        """
        self._ack_stream_id = stream_id
        self._heard_from = heard_from
        self._next_ack_at = self._loop.time() + ACK_INTERVAL_S

    def end(self, stream_id: int, status: Code, text: str) -> None:
        """End a call with a gRPC status."""
        self._calls.end(stream_id, status, text)
        self.flush_soon()
        self._remove_call(stream_id)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Tell the caller that this is a peer port, and start the idle timer."""
        host, port, *_ = transport.get_extra_info("peername") or ("", 0)
        is_local = host == "::1" or host.removeprefix("::ffff:").startswith("127.")
        # Tell a local caller the client port, in case it is a client that has dialed the wrong port.
        value = encode_client_port(self._local_client_port, caller_port=port) if is_local else 0
        self._connection.send_setting(PEER_PORT_SETTING, value)

        super().connection_made(transport)
        self.certificate = transport.get_extra_info("certificate")
        self._idle_timer = self._loop.call_later(self._handshake_timeout_s, self._check_idle)

    def data_received(self, data: bytes) -> None:
        """Dispatch the events that `data` completes, and send an acknowledgement if one is due."""
        if not self._calls.last_stream_id:  # no call has been opened yet
            warn_if_tls_on_plaintext_port(data, self._transport)

        now = self._loop.time()
        is_ack_due = now >= self._next_ack_at and self._ack_stream_id in self._handlers
        if is_ack_due:
            self._next_ack_at = now + ACK_INTERVAL_S
            self._calls.send(self._ack_stream_id, b"")

        for event in self._receive(data):
            match event:
                # The most common event. Its fields are not captured in the pattern, which would be slower.
                case MessageReceived():
                    self._deliver(*event)
                case CallStarted(stream_id, headers):
                    self._start_call(stream_id, headers.path)
                case UnaryCallReceived(stream_id, headers, message):
                    self._start_call(stream_id, headers.path)
                    self._deliver(stream_id, message)
                    self._half_close(stream_id)
                case HalfClosed(stream_id):
                    self._half_close(stream_id)
                case Cancelled(stream_id):
                    self._remove_call(stream_id)
                case Drained(stream_id):  # the call's send queue is empty again
                    reply = self._streams.get(stream_id)
                    if reply is not None:  # the call may have ended meanwhile
                        reply.resume()
                case HttpRequestReceived():
                    raise AssertionError("a connection without `body_bytes_max` refuses every request that is not gRPC")
                case _:
                    assert_never(event)

        if is_ack_due and self._calls.has_incomplete_message(self._ack_stream_id):
            self._heard_from()
        # Usually there is no output, and skipping the flush saves an iteration of the event loop.
        if self._connection.has_output:
            self.flush_soon()
        elif not self.account.is_exempt:
            self.count_buffers()

    def connection_lost(self, error: Exception | None) -> None:
        """End all open calls."""
        self._idle_timer.cancel()
        for stream_id in list(self._handlers):
            self._remove_call(stream_id)
        super().connection_lost(error)

    def _start_call(self, stream_id: int, path: str) -> None:
        reply = ReplyStream(self, stream_id, self._calls, self.flush_soon)
        handler = self._open_call(path, reply)
        if handler is None:
            self._calls.end(
                stream_id, Code.UNIMPLEMENTED, f"this is a peer port, not a client port: unknown method {path}"
            )
        else:
            self._handlers[stream_id] = handler
            self._streams[stream_id] = reply

    def _deliver(self, stream_id: int, message: bytes) -> None:
        """Pass a request message to its call's handler, and end the call if the message is rejected."""
        handler = self._handlers.get(stream_id)
        if handler is None:
            return
        self._calls.consume(stream_id, len(message))  # replenishes the flow-control window
        try:
            if type(message) is Compressed:
                raise CallRejected(Code.UNIMPLEMENTED, "the peer port takes no compressed messages")
            if len(message) > _UNVERIFIED_BYTES_MAX and not self.account.is_exempt:
                raise CallRejected(Code.RESOURCE_EXHAUSTED, f"first message exceeds {_UNVERIFIED_BYTES_MAX} bytes")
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
        """Close the connection if it was unused since the last check, and end calls whose first message is overdue."""
        has_new_calls = self._calls.last_stream_id != self._last_checked_stream_id
        if not self._calls.streams and not has_new_calls:
            self.close()
            return
        self._last_checked_stream_id = self._calls.last_stream_id

        without_message = set(self._calls.awaiting_first_message())
        overdue = without_message & self._calls_without_message
        for stream_id in sorted(overdue):
            self.end(stream_id, Code.DEADLINE_EXCEEDED, "timed out waiting for the handshake")
        self._calls_without_message = without_message
        self._idle_timer = self._loop.call_later(self._handshake_timeout_s, self._check_idle)
