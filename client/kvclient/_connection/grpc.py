"""gRPC over one HTTP/2 connection, built on `h2` and asyncio. Unlike grpcio, it works after a fork and with gevent.

The connection pool creates each `Connection`, and opens a `Stream` on it for each RPC. Errors are returned as `Failure`
values, which say whether the server may have seen the request. The wire format is described in
https://github.com/grpc/grpc/blob/master/doc/PROTOCOL-HTTP2.md.

Two kinds of received frames bypass h2:

- DATA, because h2 would copy the payload several times. In benchmarks, going through h2 took 1.9 times the client CPU
  time for a value of 1 MiB, and 1.4 times for a single small get. This module therefore also does the flow control for
  received data.
- GOAWAY, because after that frame h2 would reject the responses that are still due.

`stream` has the state of one RPC, `liveness` detects a dead server, and `peer_hint` recognizes a peer port.
"""

import asyncio
import logging
import os
import socket
import ssl
import sys
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final, cast

from h2 import events
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.errors import ErrorCodes
from h2.exceptions import H2Error, ProtocolError
from h2.settings import SettingCodes
from kvcommon.addresses import socket_address

from kvclient._connection import frames
from kvclient._connection.frames import FRAME_BYTES_MAX, STREAM_ID_MAX, FrameReader
from kvclient._connection.liveness import DEAD_AFTER_S, LIVENESS_TICK_S, UPLOAD_PIECE_BYTES, Liveness
from kvclient._connection.peer_hint import PEER_PORT_PROBLEM, PeerHint
from kvclient._connection.retry import CLOSED_DURING_CALL, Cause, Failure
from kvclient._connection.stream import STREAM_WINDOW_BYTES, Metadata, Stream, to_one_line
from kvclient.errors import Code
from kvclient.shared.credentials import Credentials, explain_tls_error
from kvclient.shared.endpoints import UNIX_SCHEME
from kvclient.shared.process import closed_in_forked_children, start_task

CONNECTION_WINDOW_BYTES: Final = 1 << 30
# A message up to this size is written even while the socket is full, so it overtakes the large uploads that are
# waiting.
SMALL_MESSAGE_BYTES: Final = 16 << 10
# The most streams on one connection. The limit is low because h2 iterates over all streams whenever it opens a new
# stream.
STREAMS_MAX: Final = 128

# The option's number is spelled out, because conda-forge's Python lacks `socket.TCP_NOTSENT_LOWAT`.
_TCP_NOTSENT_LOWAT: Final = {"linux": 25, "darwin": 0x201}.get(sys.platform)
_GOAWAY_DEBUG_DATA: Final = slice(8, 300)  # in the payload, it follows the last stream id and the error code
_TLS_ALERT: Final = b"\x15\x03"  # the first bytes of a TLS alert record

# hpack logs every header at DEBUG level, which would put authentication tokens into the application's log.
if logging.getLogger("hpack").level == logging.NOTSET:
    logging.getLogger("hpack").setLevel(logging.INFO)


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
        peer_hint: Whether `address` turned out to be a peer port, and which client port the node has named.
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
        self.peer_hint = PeerHint(family, address, uses_tls=tls is not None, required_token=required_token)
        self.endpoint = endpoint
        self.address = address
        self.loop = asyncio.get_running_loop()
        self.started_at = self.loop.time()
        self.handshake: asyncio.Future[None] = self.loop.create_future()
        self.failure: Failure | None = None
        self._family = family
        self._tls = tls
        self._transport: asyncio.Transport | None = None
        self._closed: asyncio.Future[None] = self.loop.create_future()
        # These two fields are set only after the socket has connected. Creating them here would be wasted on a refused
        # connection attempt, and would be most of that attempt's cost.
        self._h2: H2Connection
        self._frame_reader: FrameReader

        self._streams: dict[int, Stream[Connection]] = {}
        self._streams_max = 0  # stays 0 until the handshake is done
        self.is_draining = False  # see `drain`
        self.stays_open = False  # whether to keep the connection even while it has no streams
        self._flush_scheduled = False
        self._window_used_bytes = 0  # bytes received since the connection's last WINDOW_UPDATE
        self._tick: asyncio.TimerHandle | None = None  # the timer for the next `_check_liveness`

        self._is_socket_full = False
        self._liveness = Liveness(self._streams, send_mark=self._send_mark, drain=self.drain)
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
    ) -> Stream["Connection"]:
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
            reason = f"TLS handshake failed: {reason}{self.peer_hint.suspicion if suspects_port else ''}"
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

    def _check_connected(self) -> None:
        if not self.handshake.done():
            self.close("timed out connecting", Cause.CONNECT_TIMEOUT)

    def _check_liveness(self) -> None:
        self._schedule_tick()
        if self.failure is None and self.handshake.done():
            self._liveness.check(stays_open=self.stays_open)

    def _send_mark(self) -> None:
        # A mark is a frame that the server must acknowledge. It is an empty SETTINGS frame instead of a PING, because
        # etcd would disconnect a client that sent PINGs so often. Marks and their acknowledgements bypass h2 for speed,
        # as they are most of the traffic of an idle watch.
        self._write(self._h2.data_to_send() + frames.encode(frames.SETTINGS, 0, b""))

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
            self.close(reason + self.peer_hint.suspicion)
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

    def send(self, stream: Stream["Connection"]) -> None:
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
            self._liveness.before_sending(stream, min(size, len(unsent[0])))

            chunk = unsent.popleft()
            if len(chunk) > size:
                view = memoryview(chunk)
                chunk = view[:size]
                unsent.appendleft(view[size:])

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

    def remove(self, stream: Stream["Connection"], *, reset: bool) -> None:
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
        self._liveness.on_received()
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
            elif kind == frames.SETTINGS and flags & frames.ACK and self._liveness.is_preface_acknowledged:
                self._liveness.on_mark_acknowledged(is_socket_full=self._is_socket_full)
            elif kind == frames.GOAWAY and len(payload) >= _GOAWAY_DEBUG_DATA.start:
                self._on_goaway(bytes(payload))
            else:
                for event in self._h2.receive_data(bytes(frame)):
                    self._on_event(event)
                self._flush()
            if self.failure is not None:
                return

        if self._frame_reader.receiving_stream_id in self._streams:
            self._streams[self._frame_reader.receiving_stream_id].note_progress()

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
            reason += f": {to_one_line(detail)}"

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
                self._liveness.on_mark_acknowledged(is_socket_full=self._is_socket_full)

    def _on_settings(self, event: events.RemoteSettingsChanged) -> None:
        assert self._transport is not None
        if self.peer_hint.refuses(event, own_address=self._transport.get_extra_info("sockname")):
            self.close(PEER_PORT_PROBLEM)
            return
        if not self.handshake.done():
            self._streams_max = STREAMS_MAX
            self._liveness.on_handshake(self.loop.time() - self.started_at)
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
