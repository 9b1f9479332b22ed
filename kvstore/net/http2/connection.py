"""The server side of one connection: the subset of HTTP/2 (RFC 9113) that kvstore needs, without I/O or a clock.

The caller passes incoming bytes to `receive`, handles the returned events, responds through `calls` in any order, and
writes the result of `take_output` to the socket.

Most calls consist of two frames: HEADERS with a block that `HeaderReader` has cached, and DATA with a single message.
`_read_frames` has a fast path for each of the two, and emits one `UnaryCallReceived` for the whole call. All other
frames go through `_on_frame`.

A stream's receive window is large enough for the largest message, and is replenished as messages are consumed. The
connection's window is replenished unconditionally: otherwise partial messages could use it up, and none of them could
be completed. Flow control therefore does not bound the connection's memory. The server bounds it instead, by charging
`held_bytes` to the client's account.
"""

from collections.abc import Callable, Hashable
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from kvstore.net.http2.calls import STREAMS_MAX, Calls
from kvstore.net.http2.frames import (
    ACK,
    CONTINUATION,
    DATA,
    END_HEADERS,
    END_STREAM,
    FRAME_BYTES_MAX,
    FRAME_HEADER_BYTES,
    GOAWAY,
    HEADERS,
    PING,
    PREFACE,
    PRIORITY_BYTES,
    PRIORITY_FLAG,
    SETTINGS,
    WINDOW_DEFAULT,
    ErrorCode,
    Http2ConnectionError,
    Http2StreamError,
    encode_setting,
    encode_settings,
    frame,
    strip_padding,
    unpack_frame_header,
    window_update,
)
from kvstore.net.http2.headers import (
    HEADER_LIST_BYTES_MAX,
    HeaderReader,
    HeaderSkipper,
    HeadersTooLarge,
    RequestHeaders,
)
from kvstore.net.http2.sender import Sender
from kvstore.net.http2.stream import MESSAGE_PREFIX_BYTES, CallRejected, Event, Stream, UnaryCallReceived, make_event

UPLOAD_PROGRESS_BYTES: Final = 64 << 10
"""An incomplete message counts as making progress each time its connection has received this many more bytes.

`partly_received` uses this to distinguish a slow upload from a stalled upload.
"""

# The highest possible stream id. A GOAWAY with this id lets all open calls continue (RFC 9113, section 6.8).
_ANY_STREAM: Final = (2**31 - 1).to_bytes(4, "big")
_RECEIVE_WINDOW_BYTES: Final = 16 << 20
_HEADER_FLOOD_BYTES: Final = 16 << 20  # as in etcd, a header block of this size ends the connection
_STREAM_BYTES: Final = 1024  # approximate memory of a call without its data
_STREAM_ID_BYTES: Final = 100  # approximate memory of an entry in `Calls.closed_locally`


@dataclass(slots=True)
class _PartialHeaders:
    """A header block that awaits CONTINUATION frames. Once it is too large, `skipper` takes the place of `data`."""

    stream_id: int
    flags: int
    data: bytearray
    size_bytes: int = 0
    skipper: HeaderSkipper | None = None


class ServerConnection:
    """The protocol state of one client connection. The arguments are passed on to `Calls`."""

    def __init__(
        self,
        *,
        message_bytes_max: int,
        body_bytes_max: int = 0,
        starts_early: Callable[[RequestHeaders], bool] = lambda _headers: False,
    ) -> None:
        self.has_unread_frames = False
        """Whether `receive` stopped early, and should be called again even without new bytes."""
        self.closed = False
        """Whether `close` has been called. The socket can then be closed once the output is written."""
        self._is_draining = False
        self._sender = Sender()
        self.take_output = self._sender.take_output
        self._header_reader = HeaderReader()
        self.calls = Calls(
            self._sender, message_bytes_max=message_bytes_max, body_bytes_max=body_bytes_max, starts_early=starts_early
        )
        self._receive_window = _RECEIVE_WINDOW_BYTES
        self._unparsed = b""
        self._received_bytes = 0
        self._has_preface = False
        self._has_settings = False
        self._partial_headers: _PartialHeaders | None = None
        self._write_preface(b"")

    def add_initial_setting(self, identifier: int, value: int) -> None:
        """Add a setting that does not affect the protocol to the first SETTINGS frame. Call this method first."""
        self._sender.take_output()
        self._write_preface(encode_setting(identifier, value))

    def _write_preface(self, extra_settings: bytes) -> None:
        settings = extra_settings + encode_settings(
            streams_max=STREAMS_MAX,
            stream_window=self.calls.initial_receive_window,
            header_list_bytes_max=HEADER_LIST_BYTES_MAX,
        )
        self._sender.write_frame(
            frame(SETTINGS, 0, 0, settings) + window_update(0, _RECEIVE_WINDOW_BYTES - WINDOW_DEFAULT)
        )

    def receive(self, data: bytes, should_stop: Callable[[], bool] = lambda: False) -> list[Event]:
        """Process incoming bytes.

        Protocol violations do not raise: they reset the stream or close the connection.

        Args:
            data: The next bytes from the socket, split at any point.
            should_stop: Called after each frame that may have been slow. If it returns True, parsing pauses.
        """
        self.has_unread_frames = False
        if self.closed:
            return []
        self._received_bytes += len(data)
        if self._unparsed:
            data = self._unparsed + data
        try:
            offset = 0 if self._has_preface else self._read_preface(data)
            if self._has_preface:
                offset = self._read_frames(data, offset, should_stop)
            self._unparsed = data[offset:]
        except Http2ConnectionError as error:
            self.close(error.code, error.text)

        if self._receive_window < _RECEIVE_WINDOW_BYTES // 2:
            self._sender.write_frame(window_update(0, _RECEIVE_WINDOW_BYTES - self._receive_window))
            self._receive_window = _RECEIVE_WINDOW_BYTES
        events, self.calls.events = self.calls.events, []
        return events

    def set_room(self, size_bytes: int) -> list[int]:
        """Allow at most `size_bytes` more response data into the output, until this method is called again.

        Returns:
            The ids of the streams whose send queues have emptied, so that they may send again. No `Drained` event is
            emitted for them.
        """
        drained = self._sender.set_room(size_bytes)
        if not drained:
            return drained
        calls = self.calls
        for stream_id in drained:
            if calls.streams[stream_id].trailers is not None:
                calls.on_send_queue_drained(stream_id)
        return [stream_id for stream_id in drained if stream_id in calls.streams]

    def send_setting(self, identifier: int, value: int) -> None:
        """Queue a SETTINGS frame with a setting that does not affect the protocol."""
        self._sender.write_frame(frame(SETTINGS, 0, 0, encode_setting(identifier, value)))

    def close(self, code: ErrorCode = ErrorCode.NO_ERROR, text: str = "") -> None:
        """Cancel the open calls, queue GOAWAY, and ignore all further input."""
        if self.closed:
            return
        self.closed = True
        self._partial_headers = None
        for stream_id in list(self.calls.streams):
            self.calls.cancel(stream_id)
        last_stream_id = self.calls.last_stream_id.to_bytes(4, "big")
        payload = last_stream_id + code.to_bytes(4, "big") + text.encode("utf-8")
        self._sender.write_frame(frame(GOAWAY, 0, 0, payload))

    def drain(self) -> None:
        """Ask the client to start its further calls on a new connection. All calls on this one are still served."""
        if not (self.closed or self._is_draining):
            self._is_draining = True
            self._sender.write_frame(frame(GOAWAY, 0, 0, _ANY_STREAM + ErrorCode.NO_ERROR.to_bytes(4, "big")))

    def partly_received(self) -> set[Hashable]:
        """Identify the messages, frames and headers that have arrived only in part, to detect a stalled client.

        A message is left out if this server's flow control may be keeping the client from sending the rest.

        Returns:
            An identifier for each incomplete item. A message gets a new identifier each time the connection has
            received another `UPLOAD_PROGRESS_BYTES`. So if two calls of this method return the same identifier, the
            client has sent little or nothing of that item between the calls.
        """
        parts: set[Hashable] = set()
        progress = self._received_bytes // UPLOAD_PROGRESS_BYTES
        for stream_id, stream in self.calls.streams.items():
            has_incomplete_message = stream.reader is not None and stream.reader.incomplete_bytes
            # Skip a stream with earlier messages that the server has not consumed, because flow control may be blocking
            # the client.
            if has_incomplete_message and not stream.unconsumed_bytes:
                parts.add(("message", stream_id, stream.messages_received, progress))
        if not self._has_settings:
            parts.add("preface")
        if self._unparsed:
            parts.add(("frame", self._received_bytes - len(self._unparsed)))
        if self._partial_headers is not None:
            parts.add(("headers", self._partial_headers.stream_id))
        return parts

    def partly_received_bodies(self) -> set[tuple[int, int]]:
        """Identify the incomplete requests that are not gRPC, as `partly_received` does for messages.

        Returns:
            For each request, its stream id and how many times `UPLOAD_PROGRESS_BYTES` of its body have arrived.
        """
        return {
            (stream_id, len(stream.body.data) // UPLOAD_PROGRESS_BYTES)
            for stream_id, stream in self.calls.streams.items()
            if stream.body is not None
        }

    @property
    def has_output(self) -> bool:
        """Whether `take_output` would return any bytes."""
        return bool(self._sender.parts)

    @property
    def unsent_response_bytes(self) -> int:
        """The memory of the responses that are blocked by flow control or wait for `take_output`."""
        sender = self._sender
        return 0 if self.closed else sender.blocked_bytes + sender.output_data_bytes + sender.copied_bytes

    @property
    def held_bytes(self) -> int:
        """The approximate memory that the client has made this connection hold."""
        if self.closed:
            return 0
        size = len(self._unparsed) + self._header_reader.cache_bytes + self.calls.buffered_bytes
        size += _STREAM_BYTES * len(self.calls.streams)
        size += _STREAM_ID_BYTES * len(self.calls.closed_locally)
        if (partial := self._partial_headers) is not None:
            size += len(partial.skipper.incomplete_field if partial.skipper else partial.data)
        if self._sender.parts or self._sender.blocked_bytes:
            size += self.unsent_response_bytes
        return size

    # Frames

    def _read_preface(self, data: bytes) -> int:
        """Check the connection preface. Return its length, or 0 if it is still incomplete."""
        if not PREFACE.startswith(data[: len(PREFACE)]):
            raise Http2ConnectionError(ErrorCode.PROTOCOL_ERROR, "invalid HTTP/2 connection preface")
        self._has_preface = len(data) >= len(PREFACE)
        return len(PREFACE) if self._has_preface else 0

    def _read_frames(self, data: bytes, offset: int, should_stop: Callable[[], bool]) -> int:
        """Process the complete frames, and return the offset of the remaining bytes."""
        end = len(data)
        while end - offset >= FRAME_HEADER_BYTES:
            size_high, size_low, kind, flags, stream_id = unpack_frame_header(data, offset)
            begin = offset + FRAME_HEADER_BYTES
            size = size_high << 8 | size_low
            offset = begin + size
            if size > FRAME_BYTES_MAX:
                raise Http2ConnectionError(ErrorCode.FRAME_SIZE_ERROR, f"frame too large: {size} bytes")
            if offset > end:
                return begin - FRAME_HEADER_BYTES

            # Try the fast paths of a unary call. They do not apply in the middle of a header block.
            if self._partial_headers is not None:
                is_handled = False
            elif kind == DATA and flags == END_STREAM:
                is_handled = self._try_whole_request(stream_id, data, begin, offset)
            elif kind == HEADERS and flags == END_HEADERS:
                is_handled = self._try_cached_headers(stream_id, data[begin:offset])
            else:
                is_handled = False
            if is_handled:
                continue

            self._on_frame(kind, flags, stream_id & 0x7FFFFFFF, data[begin:offset])
            if offset < end and should_stop():
                self.has_unread_frames = True
                break
        return offset

    def _try_whole_request(self, stream_id: int, data: bytes, begin: int, end: int) -> bool:
        """Handle a call's final DATA frame if `data[begin:end]` is that call's only message.

        Return whether the frame was handled.
        """
        stream = self.calls.streams.get(stream_id)
        if stream is None or not stream.awaits_first_message:
            return False
        if stream.reader is not None or not stream.headers.is_grpc:  # with a reader, a message has already begun
            return False
        message_begin = begin + MESSAGE_PREFIX_BYTES
        if end < message_begin or data[begin]:  # the first byte says whether the message is compressed
            return False
        message_bytes = int.from_bytes(data[begin + 1 : message_begin], "big")
        if message_bytes != end - message_begin:
            return False

        stream.awaits_first_message = False
        stream.half_closed = True
        self.calls.events.append(make_event(UnaryCallReceived, (stream_id, stream.headers, data[message_begin:end])))
        self._receive_window -= end - begin
        return True

    def _try_cached_headers(self, stream_id: int, block: bytes) -> bool:
        """Open a stream if its header block is cached, and return whether the stream was opened.

        This fast path emits no event. It is therefore not taken if `Calls.starts_early` requires `CallStarted` to be
        emitted as soon as the call's headers arrive.
        """
        calls = self.calls
        headers = self._header_reader.cache.get(block)
        if headers is None or calls.starts_early(headers):
            return False
        is_client_id = stream_id & 0x80000001 == 1  # odd, and without the reserved bit
        if not is_client_id or stream_id <= calls.last_stream_id or len(calls.streams) >= STREAMS_MAX:
            return False
        calls.last_stream_id = stream_id
        calls.streams[stream_id] = Stream(headers, self._sender.peer_settings.stream_window)
        return True

    def _on_frame(self, kind: int, flags: int, stream_id: int, payload: bytes) -> None:
        """Dispatch a frame by its type. An error that concerns only its stream ends that call, and is not raised."""
        if not self._has_settings and (kind != SETTINGS or flags & ACK):
            raise Http2ConnectionError(ErrorCode.PROTOCOL_ERROR, "the first frame must be SETTINGS")
        expects_continuation = self._partial_headers is not None
        is_continuation = kind == CONTINUATION
        if is_continuation != expects_continuation:
            raise Http2ConnectionError(ErrorCode.PROTOCOL_ERROR, "missing or unexpected CONTINUATION")
        try:
            if kind == DATA:
                self._receive_window -= len(payload)
                if self._receive_window < 0:
                    raise Http2ConnectionError(ErrorCode.FLOW_CONTROL_ERROR, "DATA exceeds the connection window")
                self.calls.on_data(flags, stream_id, payload)
            elif kind <= len(_HANDLERS):  # unknown frame types are ignored (RFC 9113, section 4.1)
                _HANDLERS[kind - 1](self, flags, stream_id, payload)
        except Http2StreamError as error:
            self.calls.reset(stream_id, error.code)
        except CallRejected as error:
            self.calls.reject(stream_id, error.status, error.text)

    def _on_headers(self, flags: int, stream_id: int, payload: bytes) -> None:
        block = strip_padding(flags, payload)
        if flags & PRIORITY_FLAG:
            if len(block) < PRIORITY_BYTES:
                raise Http2ConnectionError(ErrorCode.FRAME_SIZE_ERROR, "HEADERS too short for its priority fields")
            block = block[PRIORITY_BYTES:]
        if flags & END_HEADERS:
            self._on_header_block(flags, stream_id, block)
        else:
            self._partial_headers = _PartialHeaders(stream_id, flags, bytearray())
            self._buffer_header_fragment(block)

    def _on_continuation(self, flags: int, stream_id: int, payload: bytes) -> None:
        partial = self._partial_headers
        assert partial is not None
        if stream_id != partial.stream_id:
            text = f"CONTINUATION on stream {stream_id}, not {partial.stream_id}"
            raise Http2ConnectionError(ErrorCode.PROTOCOL_ERROR, text)
        self._buffer_header_fragment(payload)
        if flags & END_HEADERS:
            self._partial_headers = None
            if partial.skipper:
                partial.skipper.finish()
            self._on_header_block(partial.flags, stream_id, None if partial.skipper else bytes(partial.data))

    def _buffer_header_fragment(self, part: bytes) -> None:
        partial = self._partial_headers
        assert partial is not None
        partial.data += part
        partial.size_bytes += len(part)
        if partial.size_bytes > _HEADER_FLOOD_BYTES:
            raise Http2ConnectionError(ErrorCode.ENHANCE_YOUR_CALM, f"headers exceed {_HEADER_FLOOD_BYTES} bytes")
        if partial.size_bytes > HEADER_LIST_BYTES_MAX:
            partial.skipper = partial.skipper or HeaderSkipper(self._header_reader)
            partial.skipper.feed(bytes(partial.data))
            partial.data.clear()

    def _on_header_block(self, flags: int, stream_id: int, block: bytes | None) -> None:
        """Handle headers or trailers. `block` is None if it was too large, and has been skipped.

        Every other block must be decoded to keep the HPACK table in sync.
        """
        if stream_id <= self.calls.last_stream_id:
            with suppress(HeadersTooLarge):  # unlike `read`, `decode` does not parse the fields as request headers
                self._header_reader.decode(block or b"")
            self.calls.on_trailers(flags, stream_id)
            return
        if not stream_id & 1:
            raise Http2ConnectionError(ErrorCode.PROTOCOL_ERROR, f"client used even stream id {stream_id}")
        self.calls.last_stream_id = stream_id
        try:
            headers = None if block is None else self._header_reader.read(block)
        except HeadersTooLarge:
            headers = None
        if headers is None:
            self.calls.on_oversized_headers(flags, stream_id)
        else:
            self.calls.on_headers(flags, stream_id, headers)

    def _on_priority(self, _flags: int, stream_id: int, payload: bytes) -> None:
        if not stream_id:
            raise Http2ConnectionError(ErrorCode.PROTOCOL_ERROR, "PRIORITY on stream 0")
        if len(payload) != PRIORITY_BYTES:
            raise Http2StreamError(ErrorCode.FRAME_SIZE_ERROR, f"PRIORITY has invalid length {len(payload)}")

    def _on_reset(self, _flags: int, stream_id: int, payload: bytes) -> None:
        _check_size(payload, 4, "RST_STREAM")
        self.calls.on_reset(stream_id)

    def _on_settings(self, flags: int, stream_id: int, payload: bytes) -> None:
        _check_stream_zero(stream_id, "SETTINGS")
        if flags & ACK:
            _check_size(payload, 0, "SETTINGS ACK")
            return
        self._has_settings = True
        old_window = self._sender.peer_settings.stream_window
        self._sender.peer_settings.update(payload)
        self._sender.write_frame(frame(SETTINGS, ACK, 0))
        change = self._sender.peer_settings.stream_window - old_window
        if change:
            self.calls.adjust_send_windows(change)

    def _on_push_promise(self, _flags: int, _stream_id: int, _payload: bytes) -> None:
        raise Http2ConnectionError(ErrorCode.PROTOCOL_ERROR, "a client cannot push")

    def _on_ping(self, flags: int, stream_id: int, payload: bytes) -> None:
        _check_stream_zero(stream_id, "PING")
        _check_size(payload, 8, "PING")
        if not flags & ACK:
            self._sender.write_frame(frame(PING, ACK, 0, payload))

    def _on_goaway(self, _flags: int, stream_id: int, _payload: bytes) -> None:
        """Handle the client's GOAWAY. The open calls continue, and the client will not start new calls."""
        _check_stream_zero(stream_id, "GOAWAY")

    def _on_window_update(self, _flags: int, stream_id: int, payload: bytes) -> None:
        _check_size(payload, 4, "WINDOW_UPDATE")
        increment = int.from_bytes(payload, "big") & 0x7FFFFFFF
        if stream_id:
            self.calls.on_window_update(stream_id, increment)
        else:
            for drained_id in self._sender.update_connection_window(increment):
                self.calls.on_send_queue_drained(drained_id)


def _check_size(payload: bytes, size: int, frame_name: str) -> None:
    if len(payload) != size:
        raise Http2ConnectionError(ErrorCode.FRAME_SIZE_ERROR, f"{frame_name} has invalid length {len(payload)}")


def _check_stream_zero(stream_id: int, frame_name: str) -> None:
    if stream_id:
        raise Http2ConnectionError(ErrorCode.PROTOCOL_ERROR, f"{frame_name} on stream {stream_id}, expected stream 0")


# The handler of frame type N is at index N - 1. `_on_frame` itself handles DATA, which is type 0.
_HANDLERS: Final[tuple[Callable[[ServerConnection, int, int, bytes], None], ...]] = (
    ServerConnection._on_headers,  # noqa: SLF001
    ServerConnection._on_priority,  # noqa: SLF001
    ServerConnection._on_reset,  # noqa: SLF001
    ServerConnection._on_settings,  # noqa: SLF001
    ServerConnection._on_push_promise,  # noqa: SLF001
    ServerConnection._on_ping,  # noqa: SLF001
    ServerConnection._on_goaway,  # noqa: SLF001
    ServerConnection._on_window_update,  # noqa: SLF001
    ServerConnection._on_continuation,  # noqa: SLF001
)
