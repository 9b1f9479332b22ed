"""Outgoing frames and send-side flow control (RFC 9113, section 5.2).

Data that exceeds a window is queued on its stream. Streams that wait only for the connection's window are served
round-robin, one frame each, so that a large response does not delay small ones.
"""

from collections import deque
from struct import Struct
from typing import Final

from kvstore.net.http2.frames import (
    DATA,
    END_HEADERS,
    END_STREAM,
    HEADERS,
    RST_STREAM,
    WINDOW_DEFAULT,
    WINDOW_MAX,
    ErrorCode,
    Http2ConnectionError,
    Http2StreamError,
    PeerSettings,
    frame,
)
from kvstore.net.http2.headers import NO_TABLE, RESPONSE_HEADERS, status_block, trailers_block, trailers_only_block
from kvstore.net.http2.stream import PREFIX_BYTES, Stream

_WRITE_BYTES: Final = 1 << 20
"""Messages larger than this are not copied as a whole, and reach the socket in pieces of about this size."""

_OK_TRAILERS: Final = trailers_block(0, "")
# The length, type and flags of a frame. The stream id follows.
_HEADERS_FRAME_START: Final = len(RESPONSE_HEADERS).to_bytes(3, "big") + bytes((HEADERS, END_HEADERS))
_TRAILERS_FRAME_START: Final = len(_OK_TRAILERS).to_bytes(3, "big") + bytes((HEADERS, END_HEADERS | END_STREAM))
_pack_response_start: Final = Struct(f">5sL{len(RESPONSE_HEADERS)}sHBHLBL").pack
"""Packs the HEADERS frame, the DATA frame's header and the gRPC message prefix."""
_pack_response_end: Final = Struct(f">5sL{len(_OK_TRAILERS)}s").pack


class Sender:
    """The output buffer and send window of one connection."""

    __slots__ = (
        "_parts",
        "_ready",
        "_table_size_update",
        "data_frames_sent",
        "framed_bytes",
        "peer",
        "queued_bytes",
        "window",
    )

    def __init__(self) -> None:
        self.peer = PeerSettings()
        self.window = WINDOW_DEFAULT
        self.queued_bytes = 0
        """The size of the data that is blocked by flow control."""
        self.framed_bytes = 0
        """Bytes from `send` in the output buffer. `take` recognizes them as the only memoryviews in `_parts`."""
        self.data_frames_sent = 0
        self._parts: list[bytes | memoryview] = []
        self._ready: dict[int, Stream] = {}  # streams with queued data that wait only for the connection's window
        # Sets the size of HPACK's dynamic table to zero. It precedes the first header block and is empty afterwards.
        self._table_size_update = NO_TABLE

    def take(self, *, partial: bool = False) -> bytes:
        """Remove and return the output buffer, or with `partial` only the start of a large one."""
        parts = self._parts
        if not parts:
            return b""
        if partial and self.framed_bytes > 2 * _WRITE_BYTES:
            size = end = 0
            while size < _WRITE_BYTES:
                if isinstance(parts[end], memoryview):
                    size += len(parts[end])
                end += 1
            parts, self._parts = parts[:end], parts[end:]
            self.framed_bytes -= size
        else:
            self._parts, self.framed_bytes = [], 0
        return b"".join(parts)

    @property
    def has_output(self) -> bool:
        """Whether the output buffer has any bytes."""
        return bool(self._parts)

    def put(self, whole_frame: bytes) -> None:
        """Append a frame that is not subject to flow control."""
        self._parts.append(whole_frame)

    # Responses

    def try_respond(self, stream_id: int, stream: Stream, message: bytes) -> bool:
        """Send a complete unary response if the message fits one frame and both windows. Return whether it did."""
        size = len(message) + PREFIX_BYTES
        if size > self.window or size > stream.window or size > self.peer.frame_bytes_max or self._table_size_update:
            return False
        self.window -= size
        self.data_frames_sent += 1
        self._parts += (
            _pack_response_start(
                _HEADERS_FRAME_START,
                stream_id,
                RESPONSE_HEADERS,
                size >> 8,  # the 24-bit frame length is packed as 16 + 8 bits
                size & 255,
                DATA << 8,  # the frame type, and no flags
                stream_id,
                0,  # not compressed
                len(message),
            ),
            message,
            _pack_response_end(_TRAILERS_FRAME_START, stream_id, _OK_TRAILERS),
        )
        return True

    def send(self, stream_id: int, stream: Stream, message: bytes | list[bytes] | tuple[bytes, ...]) -> bool:
        """Send a message, a list of its parts or a tuple of messages. Return False if flow control left some queued."""
        if not stream.headers_sent:
            stream.headers_sent = True
            self._put_headers(stream_id, RESPONSE_HEADERS, END_HEADERS)
        if isinstance(message, tuple):
            parts = [part for item in message for part in (len(item).to_bytes(PREFIX_BYTES, "big"), item) if part]
            is_large = sum(map(len, message)) > _WRITE_BYTES
            return self._enqueue(stream_id, stream, parts if is_large else [b"".join(parts)])  # joined to share frames
        if isinstance(message, list) or len(message) > _WRITE_BYTES:
            parts = message if isinstance(message, list) else [message]
            return self._enqueue(stream_id, stream, [b"\0" + sum(map(len, parts)).to_bytes(4, "big"), *parts])
        size = len(message) + PREFIX_BYTES
        prefix = b"\0" + len(message).to_bytes(4, "big")
        if not stream.queue and size <= self.window and size <= stream.window and size <= self.peer.frame_bytes_max:
            self.window -= size
            stream.window -= size
            self.data_frames_sent += 1
            self.framed_bytes += len(message)
            header = size.to_bytes(3, "big") + b"\0\0" + stream_id.to_bytes(4, "big")
            self._parts += (header + prefix, memoryview(message))
            return True
        return self._enqueue(stream_id, stream, [prefix + message])

    def _enqueue(self, stream_id: int, stream: Stream, parts: list[bytes]) -> bool:
        if stream.queue is None:
            stream.queue = deque()
        stream.queue.extend(map(memoryview, parts))
        self.queued_bytes += sum(map(len, parts))
        return self._drain_stream(stream_id, stream)

    def end(self, stream_id: int, stream: Stream, status: int, text: str) -> bool:
        """Send the trailers. Return False if they have to wait for queued data."""
        if stream.headers_sent:
            stream.trailers = trailers_block(status, text)
        else:
            stream.headers_sent = True
            stream.trailers = trailers_only_block(status, text)
        return self._end_if_drained(stream_id, stream)

    def send_http_error(self, stream_id: int, stream: Stream, http_status: int) -> None:
        """Reject a request that is not gRPC."""
        stream.headers_sent = True
        stream.trailers = status_block(http_status)
        self._end_if_drained(stream_id, stream)

    def drop(self, stream_id: int, stream: Stream) -> None:
        """Discard the queued data of a cancelled stream."""
        if stream.queue:
            self.queued_bytes -= sum(map(len, stream.queue))
            stream.queue.clear()
        self._ready.pop(stream_id, None)

    # Flow control

    def update_window(self, increment: int) -> list[int]:
        """Grow the connection's window and send queued data.

        Returns:
            The ids of the streams whose queues drained.

        Raises:
            Http2ConnectionError: If the increment is zero or the window overflows.
        """
        if increment == 0:
            raise Http2ConnectionError(ErrorCode.PROTOCOL_ERROR, "WINDOW_UPDATE with increment 0")
        self.window += increment
        if self.window > WINDOW_MAX:
            raise Http2ConnectionError(ErrorCode.FLOW_CONTROL_ERROR, f"window too large: {self.window} bytes")
        return self._drain()

    def update_stream_window(self, stream_id: int, stream: Stream, increment: int) -> bool:
        """Adjust a stream's window, which SETTINGS can also shrink.

        Returns:
            Whether this drained the stream's queue.

        Raises:
            Http2StreamError: If the increment is zero or the window overflows.
        """
        if increment == 0:
            raise Http2StreamError(ErrorCode.PROTOCOL_ERROR, "WINDOW_UPDATE with increment 0")
        stream.window += increment
        if stream.window > WINDOW_MAX:
            raise Http2StreamError(ErrorCode.FLOW_CONTROL_ERROR, f"window too large: {stream.window} bytes")
        return bool(stream.queue) and self._drain_stream(stream_id, stream)

    def _drain_stream(self, stream_id: int, stream: Stream) -> bool:
        """Send what the windows allow of one stream's queue.

        No other stream can drain here: if one is waiting in `_ready`, the connection's window is exhausted.

        Returns:
            Whether the queue is now empty.
        """
        if stream.window > 0:
            self._ready[stream_id] = stream
            self._drain()
        else:
            self._ready.pop(stream_id, None)  # SETTINGS can close the window of a waiting stream
        return not stream.queue

    def _drain(self) -> list[int]:
        """Send frames round-robin while the window lasts, and return the ids of the streams that drained."""
        ready, drained = self._ready, []
        while ready and self.window > 0:
            stream_id = next(iter(ready))
            stream = ready.pop(stream_id)
            assert stream.queue, f"call {stream_id} is ready with nothing to send"
            first = stream.queue[0]
            size = min(len(first), self.window, stream.window, self.peer.frame_bytes_max, _WRITE_BYTES)
            if size == len(first):
                stream.queue.popleft()
            else:
                stream.queue[0] = first[size:]
            self.window -= size
            stream.window -= size
            self.queued_bytes -= size
            self.framed_bytes += size
            self.data_frames_sent += 1
            self._parts += (size.to_bytes(3, "big") + b"\0\0" + stream_id.to_bytes(4, "big"), first[:size])
            if not stream.queue:
                drained.append(stream_id)
                self._end_if_drained(stream_id, stream)
            elif stream.window > 0:
                ready[stream_id] = stream
        return drained

    # Headers

    def _end_if_drained(self, stream_id: int, stream: Stream) -> bool:
        if stream.trailers is None or stream.queue:
            return False
        self._put_headers(stream_id, stream.trailers, END_HEADERS | END_STREAM)
        if not stream.half_closed:
            # Stop the client from sending the rest of its request (RFC 9113, section 8.1).
            self.put(frame(RST_STREAM, 0, stream_id, ErrorCode.NO_ERROR.to_bytes(4, "big")))
        return True

    def _put_headers(self, stream_id: int, block: bytes, flags: int) -> None:
        self.put(frame(HEADERS, flags, stream_id, self._table_size_update + block))
        self._table_size_update = b""
