"""gRPC over one HTTP/2 connection, built on `h2` and asyncio. Unlike grpcio, it works after a fork and with gevent.

The connection pool creates each `Connection`, and opens a `Stream` on it for each RPC. Errors are returned as `Failure`
values, which say whether the server may have seen the request. The wire format is described in
https://github.com/grpc/grpc/blob/master/doc/PROTOCOL-HTTP2.md.

Two kinds of received frames bypass h2:

- DATA, because h2 would copy the payload several times. In benchmarks, going through h2 took 1.9 times the client CPU
  time for a value of 1 MiB, and 1.4 times for a single small get. This module therefore also does the flow control for
  received data.
- GOAWAY, because after that frame h2 would reject the responses that are still due.

A large message may take long on a slow link, so `Stream.advanced_at` tells callers when the transfer last made
progress. Buffers and proxies hide the progress of an upload. The client therefore inserts *marks* into the upload:
empty SETTINGS frames, which the server must acknowledge. Each acknowledgement shows that the data before the mark has
arrived.
"""

import asyncio
import io
import ipaddress
import logging
import math
import os
import socket
import ssl
import sys
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any, Final, NamedTuple, Self, TypeAlias, cast
from urllib.parse import unquote

from h2 import events
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.errors import ErrorCodes
from h2.exceptions import H2Error, ProtocolError
from h2.settings import SettingCodes
from kvcommon.addresses import socket_address
from kvproto.error_details import ErrorDetails
from kvproto.peer_port import PEER_PORT_SETTING, PROCESS_TOKEN_SETTING, decode_client_port

from kvclient._connection import frames
from kvclient._connection.frames import FRAME_BYTES_MAX, STREAM_ID_MAX, FrameReader
from kvclient._connection.retry import CLOSED_DURING_CALL, Cause, Failure, to_error_code
from kvclient.errors import Code
from kvclient.shared.credentials import Credentials, explain_tls_error
from kvclient.shared.endpoints import DEFAULT_PORT, UNIX_SCHEME
from kvclient.shared.process import closed_in_forked_children, start_task

Metadata: TypeAlias = Sequence[tuple[str, str]]

STREAM_WINDOW_BYTES: Final = 2 << 20  # how far a server can get ahead of a slow reader
CONNECTION_WINDOW_BYTES: Final = 1 << 30
# During an upload, the client sends a *mark* each time it has sent this many bytes. A mark is an empty SETTINGS frame.
# The server must acknowledge it, which shows that the upload is making progress. The same number limits how much unsent
# data the kernel holds for a TCP socket (`TCP_NOTSENT_LOWAT`).
UPLOAD_PIECE_BYTES: Final = 128 << 10
# A message up to this size is written even while the socket is full, so it overtakes the large uploads that are
# waiting.
SMALL_MESSAGE_BYTES: Final = 16 << 10
# The most streams on one connection. The limit is low because h2 iterates over all streams whenever it opens a new
# stream.
STREAMS_MAX: Final = 128

# The client tests a silent server with a *probe*, a frame that the server must acknowledge. The probe is sent after
# `PROBE_AFTER_S` of silence if a call is waiting for data, and otherwise after `IDLE_PROBE_AFTER_S`.
LIVENESS_TICK_S: Final = 0.25
PROBE_AFTER_S: Final = 0.75
IDLE_PROBE_AFTER_S: Final = 10.0  # a connection without any stream is closed instead of probed
# If a probe goes unanswered for this long, the calls that are safe to retry fail, so that they can move to another
# server.
PROBE_TIMEOUT_S: Final = 1.0
# Calls that are not safe to retry keep waiting for this much longer after a probe has timed out, and then fail too.
# This is also the time limit for connecting.
DEAD_AFTER_S: Final = 10.0
# A probe must wait behind the data that was sent before it. Its timeout is therefore extended by the time that this
# data would take to upload at this rate.
SLOW_LINK_BYTES_PER_S: Final = 100_000

# The option's number is spelled out, because conda-forge's Python lacks `socket.TCP_NOTSENT_LOWAT`.
_TCP_NOTSENT_LOWAT: Final = {"linux": 25, "darwin": 0x201}.get(sys.platform)
_MESSAGE_HEADER_BYTES: Final = 5  # compression flag, length (4 bytes)
_GOAWAY_DEBUG_DATA: Final = slice(8, 300)  # in the payload, it follows the last stream id and the error code
# A new connection starts by sending two SETTINGS frames. The server acknowledges them in the same way as the *marks*
# (empty SETTINGS frames) that track an upload's progress. So the count of marks sent starts at 2.
_PREFACE_MARKS: Final = 2
_TLS_ALERT: Final = b"\x15\x03"  # the first bytes of a TLS alert record
_PEER_PORT_PROBLEM: Final = "this is a peer port; use the client address that the node prints when it is ready"
_IP_FAMILIES: Final = (socket.AF_INET, socket.AF_INET6)
# The error code for a response that has an HTTP status but no gRPC status.
_HTTP_STATUSES: Final = {
    b"401": Code.UNAUTHENTICATED,
    b"404": Code.UNIMPLEMENTED,
    b"429": Code.UNAVAILABLE,
    b"502": Code.UNAVAILABLE,
    b"503": Code.UNAVAILABLE,
    b"504": Code.UNAVAILABLE,
}

# hpack logs every header at DEBUG level, which would put authentication tokens into the application's log.
if logging.getLogger("hpack").level == logging.NOTSET:
    logging.getLogger("hpack").setLevel(logging.INFO)


class Stream:
    """One RPC, created by `Connection.open`. Leaving the `with` block cancels it.

    Attributes:
        metadata: The request's headers.
        is_safe_to_retry: Whether the caller can safely start the RPC again.
        on_message: If set, this callback receives each message on arrival, and `read` does not return the messages.
        awaits_data: Whether a caller is waiting for data. If so, a silent server is probed after `PROBE_AFTER_S`, even
            if nothing has been sent to it.
        unsent: Request bytes that wait for flow control.
        is_request_complete: Whether the request ends after `unsent`.
        marks_ahead: How many marks the connection had sent when this stream last sent request bytes. A mark is an empty
            SETTINGS frame, whose acknowledgement shows how much of an upload has arrived.
        advanced_at: The event loop's time at which the transfer of a message last made progress, in either direction.
            It is minus infinity after a complete response.
    """

    def __init__(
        self,
        connection: "Connection",
        stream_id: int,
        metadata: Metadata,
        *,
        is_safe_to_retry: bool,
        on_message: Callable[[bytes], None] | None,
    ) -> None:
        self.id = stream_id
        self.metadata = metadata
        self.is_safe_to_retry = is_safe_to_retry
        self.on_message = on_message
        self.awaits_data = on_message is None
        self.unsent: deque[bytes | memoryview] = deque()
        self.is_request_complete = False
        self.marks_ahead = 0
        self.advanced_at = -math.inf
        self.connection = connection

        # The response message that is being received.
        self._message_header = b""
        self._message_body = io.BytesIO()  # unlike a bytearray, it becomes bytes without a copy

        self._messages: deque[bytes] = deque()  # complete messages that `read` has yet to return
        self._window_used_bytes = 0  # bytes received since the stream's last WINDOW_UPDATE
        self._has_ended = False
        self._failure: Failure | None = None
        self._reader: asyncio.Future[None] | None = None  # `read` waits on this for a message or the end of the RPC
        self._silence_timer: asyncio.TimerHandle  # set by `read_or_probe`

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc_info: object) -> None:
        self.cancel()

    @property
    def is_reusable(self) -> bool:
        """Whether the RPC is running, has no unread message, and is on a connection that is not draining."""
        return not (self._has_ended or self._messages or self.connection.is_draining)

    def cancel(self) -> None:
        """Cancel the RPC. Do nothing if it has already ended."""
        self.fail(Code.CANCELLED, "the call was cancelled")

    def send(self, message: bytes, *, is_last: bool = False) -> None:
        """Send a message without waiting. If the RPC has ended, `read` tells why."""
        if not self._has_ended:
            header = len(message).to_bytes(_MESSAGE_HEADER_BYTES)  # the first byte, 0, means uncompressed
            if len(message) < FRAME_BYTES_MAX:
                self.unsent.append(header + message)
            else:  # avoid copying a large message
                self.unsent += (header, message)
            self.is_request_complete = is_last
            self.connection.send(self)

    async def read(self) -> bytes | Failure | None:
        """Return the next message, None if the RPC ended with status OK, or the failure."""
        while not self._messages:
            if self._has_ended:
                return self._failure
            self._replenish_window()
            self._reader = self.connection.loop.create_future()
            await self._reader
        return self._messages.popleft()

    async def call(self, request: bytes, timeout_s: float) -> bytes | Failure:
        """Send the only request and return the only response."""
        timer = self._fail_after(timeout_s)
        try:
            with self:
                self.send(request, is_last=True)
                response = await self.read()
                status = await self.read()
        finally:
            timer.cancel()
        if isinstance(status, Failure):
            return status
        if response is None or status is not None:
            return Failure(Code.INTERNAL, "expected exactly one response message", self.connection.endpoint)
        return response

    async def exchange(self, request: bytes, timeout_s: float) -> bytes | Failure:
        """Send a request and return the next response. The RPC stays open for further exchanges."""
        timer = self._fail_after(timeout_s)
        self.awaits_data = True
        try:
            self.send(request)
            response = await self.read()
        finally:
            self.awaits_data = False
            timer.cancel()
        if response is None:
            return Failure(Code.UNAVAILABLE, "the server ended the stream", self.connection.endpoint)
        return response

    async def read_or_probe(self, probe: bytes, silence_s: float) -> bytes | Failure | None:
        """Read the next message as `read` does, and check that the stream is alive while waiting.

        After `silence_s` without data, send the message `probe`, which the server must answer. After another
        `silence_s` without data, fail the RPC.

        The connection's own probes are not enough, because they are HTTP/2 frames. A proxy answers such frames itself,
        even if the node behind it has vanished.
        """
        if self._messages:
            return self._messages.popleft()
        self._silence_timer = self.connection.loop.call_later(silence_s, self._on_silence, probe, silence_s)
        try:
            return await self.read()
        finally:
            self._silence_timer.cancel()

    def _on_silence(self, probe: bytes | None, silence_s: float) -> None:
        """Handle `silence_s` without data by sending `probe`.

        If `probe` is None, the probe has already been sent and has gone unanswered, so fail the RPC.
        """
        if self._messages:  # a message did arrive, but the event loop ran late
            return
        loop = self.connection.loop
        if loop.time() < self.advanced_at + silence_s:  # a large message is arriving
            self._silence_timer = loop.call_at(self.advanced_at + silence_s, self._on_silence, probe, silence_s)
        elif probe is not None:
            self.send(probe)
            self._silence_timer = loop.call_later(silence_s, self._on_silence, None, silence_s)
        else:
            self.fail(Code.UNAVAILABLE, "the server is not responding")

    def _fail_after(self, timeout_s: float) -> asyncio.TimerHandle:
        message = "timed out waiting for a response"
        return self.connection.loop.call_later(timeout_s, self.fail, Code.DEADLINE_EXCEEDED, message)

    def fail(self, code: Code, message: str, *, maybe_processed: bool = True, cause: Cause = Cause.OTHER) -> None:
        """End the RPC with an error. Do nothing if it has already ended."""
        if not self._has_ended:
            self._end(Failure(code, message, self.connection.endpoint, maybe_processed, cause), reset=True)

    def on_data(self, data: memoryview, flow_controlled_bytes: int) -> None:
        """Split response data into messages. The caller may reuse the buffer afterwards."""
        self._window_used_bytes += flow_controlled_bytes
        if self._window_used_bytes > STREAM_WINDOW_BYTES:
            self.fail(Code.INTERNAL, "the server exceeded the flow control window")

        start = 0
        while start < len(data) and not self._has_ended:
            body_start = start + _MESSAGE_HEADER_BYTES - len(self._message_header)
            self._message_header += data[start:body_start]
            if self._message_header[0]:
                self.fail(Code.INTERNAL, "malformed response: not an uncompressed gRPC message")
                return

            missing_bytes = int.from_bytes(self._message_header) - self._message_body.tell()
            end = body_start + missing_bytes
            self._message_body.write(data[body_start:end])
            if end > len(data):  # the header or the body continues in the next frame
                break

            start = end
            message = self._message_body.getvalue()
            self._message_header = b""
            self._message_body = io.BytesIO()
            self.advanced_at = self.connection.loop.time() if end < len(data) else -math.inf
            if self.on_message is not None:
                self.on_message(message)
            else:
                self._messages.append(message)
                self._wake_reader()

        self.advanced_at = self.connection.loop.time() if self._message_header else -math.inf
        # If messages are waiting to be read, do not let the server send more yet. `read` replenishes the flow control
        # window once it has consumed them, so that a slow reader slows the server down.
        if not self._messages:
            self._replenish_window()

    def on_headers(self, headers: dict[bytes, bytes], *, is_last: bool) -> None:
        """End the RPC if the response's headers or trailers contain its status."""
        status = headers.get(b"grpc-status")
        http_status = headers.get(b":status", b"200")
        if status is None:
            if http_status != b"200":
                message = f"HTTP status {http_status.decode(errors='replace')} instead of a gRPC response"
                self.fail(_HTTP_STATUSES.get(http_status, Code.UNKNOWN), message)
        elif status != b"0":
            self._end(_parse_failure(headers, self.connection.endpoint), reset=True)
        elif self._message_header:
            self.fail(Code.INTERNAL, "malformed response: truncated message")
        elif is_last:
            self._end(None, reset=bool(self.unsent) or not self.is_request_complete)

    def _replenish_window(self) -> None:
        """Let the server send more, once it has used a quarter of the stream's flow control window."""
        if self._window_used_bytes >= STREAM_WINDOW_BYTES // 4 and not self._has_ended:
            self.connection.send_window_update(self.id, self._window_used_bytes)
            self._window_used_bytes = 0

    def _end(self, failure: Failure | None, *, reset: bool) -> None:
        self._has_ended = True
        self._failure = failure
        if not self.connection.loop.is_closed():
            self.connection.remove(self, reset=reset)
            self._wake_reader()

    def _wake_reader(self) -> None:
        if self._reader is not None and not self._reader.done():
            self._reader.set_result(None)


class Redirect(NamedTuple):
    """The client port that a node's peer port has named. `kvproto.peer_port` explains `process_token`."""

    family: int
    address: Any
    process_token: int


class Connection(asyncio.BufferedProtocol):
    """A connection to one address. It starts to connect when created.

    Args:
        endpoint: The server as `host:port`. Its certificate must be valid for that host.
        address: One of the socket addresses that the host resolves to.
        tls: The certificates, or None for plaintext.
        check: See `ClientContext.check_connection`.
        required_token: If `address` comes from a `Redirect`, the process token that the server must send.

    Attributes:
        handshake: Done once the server has sent its HTTP/2 settings or the connection has failed.
        failure: Why the connection ended; None until then.
        redirect: If `address` turned out to be the peer port of a node on this machine, that node's client port.
            Otherwise None.
        task: Runs until the socket is closed.
    """

    def __init__(  # noqa: PLR0917
        self,
        endpoint: str,
        family: int,
        address: Any,
        tls: Credentials | None,
        check: Callable[[socket.socket], None] | None = None,
        required_token: int | None = None,
    ) -> None:
        self._check = check
        self._required_token = required_token
        self._process_token: int | None = None
        self.endpoint = endpoint
        self.address = address
        self.loop = asyncio.get_running_loop()
        self.started_at = self.loop.time()
        self.handshake: asyncio.Future[None] = self.loop.create_future()
        self.failure: Failure | None = None
        self.redirect: Redirect | None = None
        self._family = family
        self._tls = tls
        self._transport: asyncio.Transport | None = None
        self._closed: asyncio.Future[None] = self.loop.create_future()
        # These two fields are set only after the socket has connected. Creating them here would be wasted on a refused
        # connection attempt, and would be most of that attempt's cost.
        self._h2: H2Connection
        self._frame_reader: FrameReader

        self._streams: dict[int, Stream] = {}
        self._streams_max = 0  # stays 0 until the handshake is done
        self.is_draining = False  # see `drain`
        self.stays_open = False  # whether to keep the connection even while it has no streams
        self._flush_scheduled = False
        self._window_used_bytes = 0  # bytes received since the connection's last WINDOW_UPDATE
        self._handshake_duration_s = 0.0
        self._tick: asyncio.TimerHandle | None = None  # the timer for the next `_check_liveness`

        # The progress of uploads. A *mark* is an empty SETTINGS frame. When the server acknowledges a mark, the client
        # knows that all data before the mark has arrived.
        self._is_socket_full = False
        self._marks_sent = _PREFACE_MARKS
        self._marks_acknowledged = 0
        self._last_upload_mark = 0  # the number of the latest mark that was sent within an upload
        self._bytes_since_mark = 0

        # The next three fields are reset whenever anything is received.
        self._silent_s = 0.0
        self._probe_timeout_at_s: float | None = None  # the value of `_silent_s` at which the pending probe times out
        self._bytes_sent_since_receive = 0
        self.task = start_task(self._run())

    @property
    def is_usable(self) -> bool:
        """Whether `open` may be called."""
        return len(self._streams) < self._streams_max and not self.is_draining

    def open(
        self,
        method: str,
        metadata: Metadata,
        *,
        is_safe_to_retry: bool,
        on_message: Callable[[bytes], None] | None = None,
    ) -> Stream:
        """Start an RPC to the path `method`. `Stream` describes the other arguments."""
        stream_id = self._h2.get_next_available_stream_id()
        headers = [
            (b":method", b"POST"),
            (b":scheme", b"https" if self._tls else b"http"),
            (b":path", method.encode()),
            (b":authority", b"localhost" if self.endpoint.startswith(UNIX_SCHEME) else self.endpoint.encode()),
            (b"content-type", b"application/grpc"),
            (b"te", b"trailers"),
        ]
        self._h2.send_headers(stream_id, [*headers, *metadata])
        stream = Stream(self, stream_id, metadata, is_safe_to_retry=is_safe_to_retry, on_message=on_message)
        self._streams[stream_id] = stream
        if stream_id == STREAM_ID_MAX:
            self.drain()
        return stream

    def drain(self) -> None:
        """Start no more RPCs, and close once the running ones have ended."""
        self.is_draining = True
        if not self._streams:
            self.close("the connection was closed")

    def close(self, reason: str, cause: Cause = Cause.OTHER, *, suspects_port: bool = True) -> None:
        """Fail all RPCs and close the socket."""
        if self.failure is not None or self.loop.is_closed():
            return
        code = Code.CANCELLED if cause is Cause.CLIENT_CLOSED else Code.UNAVAILABLE
        if cause is Cause.TLS_HANDSHAKE:
            reason = f"TLS handshake failed: {reason}{self._peer_port_hint if suspects_port else ''}"
        self.failure = Failure(code, reason, self.endpoint, maybe_processed=False, cause=cause)
        self.is_draining = True
        for stream in list(self._streams.values()):
            stream.fail(code, reason, cause=cause)
        if not self.handshake.done():
            self.handshake.set_result(None)
        if self._transport is not None:
            self._transport.abort()
        else:
            self.task.cancel()

    # Connecting, and detecting a dead server

    async def _run(self) -> None:
        """Connect, start the liveness checks, and wait until the socket is closed."""
        timer = self.loop.call_later(DEAD_AFTER_S, self._check_connected)
        try:
            protocol = 0 if self.endpoint.startswith(UNIX_SCHEME) else socket.IPPROTO_TCP
            sock = socket.socket(self._family, socket.SOCK_STREAM, protocol)
            with closed_in_forked_children(sock):
                await self._connect(sock)
                self._schedule_tick()
                await asyncio.wait([self._closed])
        except (OSError, ValueError) as error:  # ValueError: `ssl` rejects the host name
            self.close(f"cannot connect: {_describe(error)}")
        except asyncio.CancelledError:  # for example, `asyncio.run` is returning and the client was not closed
            self.close(CLOSED_DURING_CALL, Cause.CLIENT_CLOSED)
        finally:
            timer.cancel()
            if self._tick is not None:
                self._tick.cancel()

    def _schedule_tick(self) -> None:
        self._tick = self.loop.call_later(LIVENESS_TICK_S, self._check_liveness)

    async def _connect(self, sock: socket.socket) -> None:
        try:
            sock.setblocking(False)
            if _TCP_NOTSENT_LOWAT is not None:
                with suppress(OSError):  # fails on a Unix socket
                    sock.setsockopt(socket.IPPROTO_TCP, _TCP_NOTSENT_LOWAT, UPLOAD_PIECE_BYTES)
            await self.loop.sock_connect(sock, self.address)
            if self._check is not None:
                self._check(sock)
        except BaseException:
            sock.close()
            raise
        context = self._tls.tls_context() if self._tls else None
        host = socket_address(self.endpoint)[0].rstrip(".") if self._tls else None
        try:
            await self.loop.create_connection(lambda: self, sock=sock, ssl=context, server_hostname=host)
        except OSError as error:
            self.connection_lost(error)

    @property
    def _peer_port_hint(self) -> str:
        """A suffix for handshake errors, which suggests that the endpoint may be a node's peer port.

        The client cannot know for sure: a peer port with TLS rejects the handshake before announcing that it is a peer
        port.
        """
        is_client_port = self.endpoint.startswith(UNIX_SCHEME) or self.address[1] == DEFAULT_PORT
        return "" if is_client_port else " (or this may be a peer port, not a client port)"

    def _check_connected(self) -> None:
        if not self.handshake.done():
            self.close("timed out connecting", Cause.CONNECT_TIMEOUT)

    def _check_liveness(self) -> None:
        """Probe the server if it has been silent for too long. This method runs at every timer tick.

        If the probe goes unanswered, the connection is drained, and the calls that are safe to retry fail. The other
        calls fail only after `DEAD_AFTER_S` more of silence.

        Silence is counted in timer ticks instead of clock time, so that a pause of this process does not count as
        silence.
        """
        self._schedule_tick()
        if self.failure is not None or not self.handshake.done():
            return

        self._silent_s += LIVENESS_TICK_S
        if not self._streams and self._silent_s >= IDLE_PROBE_AFTER_S and not self.stays_open:
            self.drain()
        elif self._probe_timeout_at_s is None:
            has_reader = any(stream.awaits_data for stream in self._streams.values())
            awaits_data = has_reader or self._bytes_sent_since_receive > 0
            probe_after_s = PROBE_AFTER_S if awaits_data else IDLE_PROBE_AFTER_S
            if self._silent_s >= probe_after_s:
                self._send_probe()
        elif self._silent_s >= self._probe_timeout_at_s:
            self.drain()
            is_dead = self._silent_s >= self._probe_timeout_at_s + DEAD_AFTER_S
            for stream in list(self._streams.values()):
                if stream.is_safe_to_retry or is_dead:
                    stream.fail(Code.UNAVAILABLE, "the server is not responding")

    def _send_probe(self) -> None:
        """Test a silent server by sending a mark, an empty SETTINGS frame that the server must acknowledge.

        The probe's timeout allows for the link's latency, and for data that is still uploading.
        """
        latency_s = min(self._handshake_duration_s, PROBE_TIMEOUT_S)
        piece_bytes = UPLOAD_PIECE_BYTES if self._marks_acknowledged < self._marks_sent else 0
        upload_s = max(self._bytes_sent_since_receive, piece_bytes) / SLOW_LINK_BYTES_PER_S
        extra_ticks = (latency_s + upload_s) // LIVENESS_TICK_S
        self._probe_timeout_at_s = self._silent_s + PROBE_TIMEOUT_S + extra_ticks * LIVENESS_TICK_S
        self._send_mark()
        # An upload shows its progress by sending a mark after every `UPLOAD_PIECE_BYTES`, which the server
        # acknowledges. The probe is a mark too, so it has restarted that count of bytes and postponed the upload's next
        # mark. If an upload is under way, the probe's acknowledgement must therefore count as progress of the upload.
        if self._marks_acknowledged < self._last_upload_mark or any(stream.unsent for stream in self._streams.values()):
            self._last_upload_mark = self._marks_sent

    def _send_mark(self) -> None:
        # A mark is a frame that the server must acknowledge. It is an empty SETTINGS frame instead of a PING, because
        # etcd would disconnect a client that sent PINGs so often. Marks and their acknowledgements bypass h2 for speed,
        # as they are most of the traffic of an idle watch.
        self._write(self._h2.data_to_send() + frames.encode(frames.SETTINGS, 0, b""))
        self._marks_sent += 1
        self._bytes_since_mark = 0

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Send the HTTP/2 preface."""
        self._transport = cast("asyncio.Transport", transport)
        self._h2 = _new_http2()
        self._frame_reader = FrameReader()
        self._flush()
        if self.failure is not None:
            self._transport.abort()

    def connection_lost(self, exc: Exception | None) -> None:
        """Fail all RPCs.

        A server that rejects a handshake often disconnects without giving a reason. So if the handshake had not
        finished, the failure's message suggests the likely cause.
        """
        if self.handshake.done():
            self.close(f"connection lost: {_describe(exc)}" if exc else "the server closed the connection")
        elif self._tls is None:
            reason = "the server closed the connection at once; if it uses TLS, use https:// and its CA certificate"
            self.close(reason + self._peer_port_hint)
        else:
            if isinstance(exc, ssl.SSLError):
                reason = explain_tls_error(exc)
            elif self._transport is None:
                reason = "the server disconnected; it may not use TLS, or may require a client certificate"
            elif self._tls.cert:
                reason = "the server rejected the client certificate; check its CA, expiry and revocation"
            else:
                reason = "the server disconnected; it probably requires a client certificate"
            has_expired = str(getattr(exc, "reason", "")).endswith("ALERT_CERTIFICATE_EXPIRED")
            self.close(reason, Cause.TLS_HANDSHAKE, suspects_port=not has_expired)
        if not self._closed.done():
            self._closed.set_result(None)

    # Sending

    def send(self, stream: Stream) -> None:
        """Send as much of a stream's request as flow control and the socket allow."""
        h2 = self._h2
        unsent = stream.unsent
        h2_stream = h2.streams.get(stream.id)
        if h2_stream is None or h2_stream.closed:
            return  # the server has ended the stream, and that event is about to be handled

        while unsent:
            size = min(h2.local_flow_control_window(stream.id), h2.max_outbound_frame_size)
            if size <= 0:
                break
            if self._is_socket_full and len(unsent[0]) > SMALL_MESSAGE_BYTES:
                break
            if self._bytes_since_mark >= UPLOAD_PIECE_BYTES:
                # Insert a mark, a frame whose acknowledgement will show that the upload has progressed this far. If no
                # earlier mark is still awaiting its acknowledgement, an upload is just starting, and the first sign of
                # progress can only come with this new mark. So count the start of the upload as progress.
                if self._marks_acknowledged == self._marks_sent:
                    stream.advanced_at = self.loop.time()
                self._send_mark()
                self._last_upload_mark = self._marks_sent

            chunk = unsent.popleft()
            if len(chunk) > size:
                view = memoryview(chunk)
                chunk = view[:size]
                unsent.appendleft(view[size:])
            self._bytes_sent_since_receive += len(chunk)
            self._bytes_since_mark += len(chunk)
            stream.marks_ahead = self._marks_sent

            is_last = stream.is_request_complete and not unsent
            h2.send_data(stream.id, chunk, end_stream=is_last)
            if is_last:
                self._flush_soon()
            else:
                self._flush()

    def pause_writing(self) -> None:
        self._is_socket_full = True

    def resume_writing(self) -> None:
        self._is_socket_full = False
        # Resume on the next iteration of the loop, because the transport calls this method from inside its own write.
        self.loop.call_soon(self._resume_sending)

    def _flush_soon(self) -> None:
        if len(self._streams) <= 2:  # deferring gains nothing if few calls are running
            self._flush()
        elif not self._flush_scheduled:  # defer the flush, so that concurrent calls share one system call
            self._flush_scheduled = True
            self.loop.call_soon(self._flush)

    def send_window_update(self, stream_id: int, size_bytes: int) -> None:
        """Let the server send more data on a stream, or on the connection if `stream_id` is 0."""
        self._write(frames.encode(frames.WINDOW_UPDATE, stream_id, size_bytes.to_bytes(4)))

    def remove(self, stream: Stream, *, reset: bool) -> None:
        """Forget a stream that has ended. With `reset`, send RST_STREAM if the stream is still open."""
        del self._streams[stream.id]
        if reset:
            with suppress(H2Error):
                self._h2.reset_stream(stream.id, ErrorCodes.CANCEL)
            self._flush()
        if self.is_draining:
            self.drain()

    def _flush(self) -> None:
        self._flush_scheduled = False
        self._write(self._h2.data_to_send())

    def _write(self, data: bytes) -> None:
        if not data or self.failure is not None:
            return
        if self._transport is not None and not self._transport.is_closing():
            self._transport.write(data)

    # Receiving

    def get_buffer(self, sizehint: int) -> memoryview:  # noqa: ARG002
        return self._frame_reader.free_space()

    def buffer_updated(self, nbytes: int) -> None:
        self._silent_s = 0.0
        self._probe_timeout_at_s = None
        self._bytes_sent_since_receive = 0

        if not self.handshake.done():
            self._check_preface(self._frame_reader.peek(nbytes))
        if self.failure is None:
            try:
                self._receive_frames(nbytes)
            except H2Error as error:
                self.close(f"HTTP/2 protocol error: {error}")

    def _check_preface(self, received: bytes) -> None:
        """Close the connection if the server's first frame is not SETTINGS."""
        if len(received) > frames.TYPE_OFFSET and received[frames.TYPE_OFFSET] != frames.SETTINGS:
            reason, cause = _explain_bad_preface(received, uses_tls=self._tls is not None)
            self.close(reason, cause)

    def _receive_frames(self, new_bytes: int) -> None:
        """Handle the frames that have arrived completely.

        If only a part of a DATA frame has arrived, that already counts as progress for the frame's stream.
        """
        for kind, flags, stream_id, frame in self._frame_reader.read(new_bytes):
            payload = frame[frames.HEADER_BYTES :]
            if kind == frames.DATA:
                self._on_data(stream_id, flags, payload)
            elif kind == frames.SETTINGS and flags & frames.ACK and self._marks_acknowledged >= _PREFACE_MARKS:
                self._on_mark_acknowledged()
            elif kind == frames.GOAWAY and len(payload) >= _GOAWAY_DEBUG_DATA.start:
                self._on_goaway(bytes(payload))
            else:
                for event in self._h2.receive_data(bytes(frame)):
                    self._on_event(event)
                self._flush()
            if self.failure is not None:
                return

        if self._frame_reader.receiving_stream_id in self._streams:
            self._streams[self._frame_reader.receiving_stream_id].advanced_at = self.loop.time()

    def _on_data(self, stream_id: int, flags: int, payload: memoryview) -> None:
        size = len(payload)
        if not stream_id:
            raise ProtocolError("DATA frame without a stream")
        if flags & frames.PADDED:
            payload = frames.remove_padding(payload)

        self._window_used_bytes += size
        if self._window_used_bytes >= CONNECTION_WINDOW_BYTES // 16:
            self.send_window_update(0, self._window_used_bytes)
            self._window_used_bytes = 0

        stream = self._streams.get(stream_id)
        if stream is not None:
            stream.on_data(payload, size)
            if flags & frames.END_STREAM:
                stream.fail(Code.UNKNOWN, "the response has no gRPC status")

    def _on_goaway(self, payload: bytes) -> None:
        """Handle a GOAWAY frame: start no more RPCs, and close the connection once the running RPCs have ended.

        The server has not processed the streams above `last_stream_id` (RFC 9113, section 8.7), so those RPCs fail at
        once and are safe to retry.
        """
        last_stream_id = int.from_bytes(payload[:4]) & STREAM_ID_MAX
        detail = payload[_GOAWAY_DEBUG_DATA].decode(errors="replace")
        reason = "the server is closing the connection"
        if detail:
            reason += f": {_to_one_line(detail)}"

        ignored_streams = [stream for stream in self._streams.values() if stream.id > last_stream_id]
        for stream in ignored_streams:
            stream.fail(Code.UNAVAILABLE, reason, maybe_processed=False)
        self.is_draining = True
        if not self._streams:
            self.close(reason)

    def _on_event(self, event: events.Event) -> None:
        stream = self._streams.get(getattr(event, "stream_id", 0))
        match event:
            case events.ResponseReceived() | events.TrailersReceived() if stream:
                stream.on_headers(dict(event.headers), is_last=event.stream_ended is not None)
            case events.StreamEnded() if stream:
                stream.fail(Code.UNKNOWN, "the response has no gRPC status")
            case events.StreamReset() if stream:
                message = f"the server reset the stream with HTTP/2 error {int(event.error_code or 0)}"
                stream.fail(Code.UNAVAILABLE, message, maybe_processed=event.error_code != ErrorCodes.REFUSED_STREAM)
            case events.RemoteSettingsChanged():
                self._on_settings(event)
            case events.WindowUpdated():
                self._resume_sending()
            case events.SettingsAcknowledged():
                self._on_mark_acknowledged()

    def _on_mark_acknowledged(self) -> None:
        """Handle the acknowledgement of a mark, an empty SETTINGS frame that the client has sent.

        The acknowledgement shows that all data before the mark has arrived. If an upload is in progress, the requests
        that are queued behind the mark have therefore moved forward, so record that they have made progress.
        """
        self._marks_acknowledged += 1
        # The client also sends marks as liveness probes, outside any upload. A proxy acknowledges those probes even if
        # the node behind it has vanished. If that counted as progress, a busy stream would wait for the vanished node
        # forever. So `is_uploading` is true only for the marks within an upload.
        is_uploading = self._marks_acknowledged <= self._last_upload_mark
        for stream in self._streams.values():
            is_behind_mark = stream.marks_ahead >= self._marks_acknowledged
            waits_for_socket = self._is_socket_full and bool(stream.unsent)
            if (is_uploading and is_behind_mark) or waits_for_socket:
                stream.advanced_at = self.loop.time()

    def _on_peer_port(self, setting: int) -> None:
        """Close a connection that has reached a node's peer port instead of its client port.

        `setting` is the value of the HTTP/2 setting in which the node announces its client port. If the connection is
        over loopback and without TLS, record that port in `redirect`, so that the pool connects there next.
        """
        assert self._transport is not None
        host, _, *scope = self.address
        caller_port = self._transport.get_extra_info("sockname")[1]
        is_local = self._tls is None and ipaddress.ip_address(host).is_loopback
        if is_local:
            client_port = decode_client_port(setting, caller_port=caller_port)
            if client_port and self._process_token is not None:
                self.redirect = Redirect(self._family, (host, client_port, *scope), self._process_token)
        self.close(_PEER_PORT_PROBLEM)

    def _on_settings(self, event: events.RemoteSettingsChanged) -> None:
        token = event.changed_settings.get(PROCESS_TOKEN_SETTING)
        if token is not None:
            self._process_token = token.new_value
        if self._required_token not in (None, self._process_token):  # the peer port was reached through a tunnel
            self.close(_PEER_PORT_PROBLEM)
            return
        peer_port = event.changed_settings.get(PEER_PORT_SETTING)
        if peer_port is not None and self._family in _IP_FAMILIES:
            self._on_peer_port(peer_port.new_value)
            return
        if not self.handshake.done():
            self._streams_max = STREAMS_MAX
            self._handshake_duration_s = self.loop.time() - self.started_at
            self.handshake.set_result(None)

        limit = event.changed_settings.get(SettingCodes.MAX_CONCURRENT_STREAMS)
        if limit is not None:
            self._streams_max = min(STREAMS_MAX, limit.new_value)
        self._resume_sending()  # the settings may have enlarged the flow control windows

    def _resume_sending(self) -> None:
        blocked_streams = [stream for stream in self._streams.values() if stream.unsent]
        for stream in blocked_streams:
            self.send(stream)


def _new_http2() -> H2Connection:
    """Create the HTTP/2 state, with the preface ready to send."""
    h2 = H2Connection(
        H2Configuration(  # header checks are slow, and gRPC needs none of them
            validate_outbound_headers=False,
            normalize_outbound_headers=False,
            validate_inbound_headers=False,
            normalize_inbound_headers=False,
        )
    )
    h2.initiate_connection()
    h2.update_settings(
        {
            SettingCodes.ENABLE_PUSH: 0,
            SettingCodes.INITIAL_WINDOW_SIZE: STREAM_WINDOW_BYTES,
            SettingCodes.MAX_FRAME_SIZE: FRAME_BYTES_MAX,
        }
    )
    # Accept large frames right away. h2 would otherwise wait until the server has acknowledged these settings, but a
    # large frame may arrive together with that acknowledgement.
    h2.max_inbound_frame_size = FRAME_BYTES_MAX
    h2.increment_flow_control_window(CONNECTION_WINDOW_BYTES)
    return h2


def _parse_failure(trailers: dict[bytes, bytes], endpoint: str) -> Failure:
    status = trailers[b"grpc-status"]
    # Parse only the first 9 digits of the status, because `int` raises an error for a very long string of digits.
    code = to_error_code(int(status[:9])) if status.isdigit() else Code.UNKNOWN
    message = _to_one_line(unquote(trailers.get(b"grpc-message", b"")))
    details = ErrorDetails.from_trailer(trailers.get(b"grpc-status-details-bin", b""))
    return Failure(code, message, endpoint, reason=details.reason, new_cluster_id=details.cluster_id)


def _to_one_line(text: str) -> str:
    return " ".join(text.split())


def _explain_bad_preface(reply: bytes, *, uses_tls: bool) -> tuple[str, Cause]:
    """Return the likely reason that a server's first bytes are not a SETTINGS frame."""
    # If kvstore refuses the client certificate, its first frame is a GOAWAY that gives the reason.
    if uses_tls and reply[frames.TYPE_OFFSET] == frames.GOAWAY:
        payload = reply[frames.HEADER_BYTES :]
        return payload[_GOAWAY_DEBUG_DATA].decode(errors="replace"), Cause.TLS_HANDSHAKE
    if reply.startswith(_TLS_ALERT) or b"TLS" in reply or b"HTTPS" in reply:
        return "the server requires TLS; use https:// and its CA certificate", Cause.TLS_HANDSHAKE
    return "the server does not speak gRPC; check the port", Cause.OTHER


def _describe(error: Exception) -> str:
    if isinstance(error, ssl.SSLError):
        return explain_tls_error(error)
    if isinstance(error, OSError) and error.errno:
        return os.strerror(error.errno)
    return str(error)
