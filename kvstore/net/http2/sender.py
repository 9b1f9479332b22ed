"""The outgoing frames of a `ServerConnection`, and send-side flow control (RFC 9113, section 5.2).

Frames collect in an output buffer until `take_output`. Three limits restrict the response data that enters the buffer:
the stream's window, the connection's window, and `room_bytes`, which is the amount that the socket can take now. The
last limit keeps the buffer short. That matters because no other response can overtake data that is already in the
buffer.

Data beyond a limit is queued on its stream. A stream has *drained* when that queue is empty again. Streams that wait
only for the connection's window or for `room_bytes` are served round-robin, one frame each, so a large response does
not delay small responses.
"""

import sys
from collections import deque
from struct import Struct
from typing import Final, cast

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
from kvstore.net.http2.headers import (
    DISABLE_DYNAMIC_TABLE,
    RESPONSE_HEADERS,
    trailers_block,
)
from kvstore.net.http2.stream import MESSAGE_PREFIX_BYTES, ResponseData, Stream

# A message up to this size is copied into one byte string together with its gRPC prefix. A larger message is queued
# separately from its prefix, to avoid the copy.
_COPY_BYTES_MAX: Final = 1 << 20
# The maximum size of a frame while other streams are waiting to send. Also, a unary response up to this size may enter
# the output buffer even if the socket can take no more data now (see `Sender.room_bytes`).
_TURN_BYTES: Final = 16 << 10

_DATA_TYPE_AND_FLAGS: Final = bytes((DATA, 0))
_NOT_COMPRESSED: Final = b"\0"  # the first byte of a gRPC message prefix
_OK_TRAILERS: Final = trailers_block(0, "")
# The length, type and flags of a frame. The stream id follows.
_HEADERS_FRAME_START: Final = len(RESPONSE_HEADERS).to_bytes(3, "big") + bytes((HEADERS, END_HEADERS))
_TRAILERS_FRAME_START: Final = len(_OK_TRAILERS).to_bytes(3, "big") + bytes((HEADERS, END_HEADERS | END_STREAM))
_pack_response_start: Final = Struct(f">5sL{len(RESPONSE_HEADERS)}sHBHLBL").pack
"""Packs the HEADERS frame, the DATA frame's header and the gRPC message prefix."""
_pack_response_end: Final = Struct(f">5sL{len(_OK_TRAILERS)}s").pack


def _whole_size(rest: memoryview) -> int:
    """Return the size of the whole byte string that a view keeps in memory."""
    return len(cast("bytes", rest.obj))


class Sender:
    """The output buffer and send window of one connection."""

    __slots__ = (
        "_awaiting_connection_window",
        "_table_size_update",
        "blocked_bytes",
        "connection_window",
        "copied_bytes",
        "output_data_bytes",
        "parts",
        "peer_settings",
        "room_bytes",
    )

    def __init__(self) -> None:
        self.peer_settings = PeerSettings()
        self.connection_window = WINDOW_DEFAULT
        self.room_bytes = sys.maxsize
        """How much more data may be put into the output. It is unlimited until `set_room` is called."""
        self.blocked_bytes = 0
        """The memory held by data that is blocked by flow control.

        A partly sent byte string counts in full, because all of it stays in memory.
        """
        self.output_data_bytes = 0
        """The size of the data in the output buffer that came from `send`. Only this data is held as memoryviews."""
        # The size of the responses in the output buffer that came from `try_respond_at_once`.
        self.copied_bytes = 0
        # The output buffer.
        self.parts: list[bytes | memoryview] = []
        # The streams that wait only for the connection's window or for `room_bytes`, in round-robin order.
        self._awaiting_connection_window: dict[int, Stream] = {}
        # The HPACK instruction that disables the dynamic table. It is sent with the first header block, then cleared.
        self._table_size_update = DISABLE_DYNAMIC_TABLE

    def take_output(self) -> bytes:
        """Remove and return the output buffer."""
        parts = self.parts
        if not parts:
            return b""
        self.parts = []
        self.output_data_bytes = 0
        self.copied_bytes = 0
        return b"".join(parts)

    def write_frame(self, whole_frame: bytes) -> None:
        """Append a frame that is not subject to flow control."""
        self.parts.append(whole_frame)

    # Responses

    def try_respond_at_once(self, stream_id: int, stream: Stream, message: bytes) -> bool:
        """Try to send a complete unary response at once, and return whether it was sent.

        Among other conditions, the message must fit into one frame, and into the flow control windows of the stream and
        of the connection.
        """
        size = len(message) + MESSAGE_PREFIX_BYTES
        if size > self.connection_window or size > stream.send_window or self._table_size_update:
            return False
        # Only a frame larger than `_TURN_BYTES` is checked against the client's maximum frame size and against
        # `room_bytes`. Every HTTP/2 client accepts frames of `_TURN_BYTES`, and small responses are exempt from
        # `room_bytes`.
        if size > _TURN_BYTES:
            if size > self.peer_settings.frame_bytes_max or size > self.room_bytes:
                return False
            self.room_bytes -= size

        self.connection_window -= size
        self.copied_bytes += size
        self.parts += (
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

    def send(self, stream_id: int, stream: Stream, message: ResponseData) -> bool:
        """Send one or more gRPC messages on a stream.

        If `message` is a tuple, each item is a separate gRPC message. If it is a list, the items are the pieces of one
        gRPC message.

        Returns:
            False if flow control left some of the data queued.
        """
        if not stream.headers_sent:
            stream.headers_sent = True
            self._write_headers(stream_id, RESPONSE_HEADERS, END_HEADERS)

        if isinstance(message, tuple):
            parts = []
            for item in message:
                # gRPC's message prefix is a zero byte ("not compressed") followed by the length in four bytes. Writing
                # the length in five bytes produces exactly that prefix.
                parts.append(len(item).to_bytes(MESSAGE_PREFIX_BYTES, "big"))
                if item:
                    parts.append(item)
            is_large = sum(map(len, message)) > _COPY_BYTES_MAX
            if not is_large:
                parts = [b"".join(parts)]  # so that the messages share frames
            return self.enqueue(stream_id, stream, parts)

        if isinstance(message, list) or len(message) > _COPY_BYTES_MAX:
            parts = message if isinstance(message, list) else [message]
            message_bytes = sum(map(len, parts))
            prefix = _NOT_COMPRESSED + message_bytes.to_bytes(4, "big")
            return self.enqueue(stream_id, stream, [prefix, *parts])

        size = len(message) + MESSAGE_PREFIX_BYTES
        prefix = _NOT_COMPRESSED + len(message).to_bytes(4, "big")
        fits_windows = size <= self.connection_window and size <= stream.send_window
        fits_frame = size <= self.peer_settings.frame_bytes_max
        if not stream.send_queue and fits_windows and fits_frame and size <= self.room_bytes:
            self.room_bytes -= size
            self.connection_window -= size
            stream.send_window -= size
            self.output_data_bytes += len(message)
            header = size.to_bytes(3, "big") + _DATA_TYPE_AND_FLAGS + stream_id.to_bytes(4, "big")
            self.parts += (header + prefix, memoryview(message))
            return True
        return self.enqueue(stream_id, stream, [prefix + message])

    def enqueue(self, stream_id: int, stream: Stream, parts: list[bytes]) -> bool:
        """Queue `parts` on the stream and send as much as possible. Return whether everything was sent."""
        if stream.send_queue is None:
            stream.send_queue = deque()
        stream.send_queue.extend(map(memoryview, parts))
        self.blocked_bytes += sum(map(len, parts))
        return self._drain_stream(stream_id, stream)

    def end(self, stream_id: int, stream: Stream, status: int, text: str, details: str) -> bool:
        """Send the trailers. Return False if they have to wait for queued data."""
        stream.trailers = trailers_block(status, text, details)
        if not stream.headers_sent:  # gRPC's Trailers-Only response, for a call that ends without a message
            stream.headers_sent = True
            stream.trailers = RESPONSE_HEADERS + stream.trailers
        return self._end_if_drained(stream_id, stream)

    def send_http_headers(self, stream_id: int, block: bytes) -> None:
        """Send the header block of a response that is not gRPC."""
        self._write_headers(stream_id, block, END_HEADERS)

    def end_http_response(self, stream_id: int, stream: Stream, block: bytes = b"") -> bool:
        """End a response that is not gRPC, with a header block if one is given. Return False if the end has to wait."""
        stream.trailers = block
        return self._end_if_drained(stream_id, stream)

    def discard_send_queue(self, stream_id: int, stream: Stream) -> None:
        """Discard the queued data of a cancelled stream."""
        if stream.send_queue:
            self.blocked_bytes -= sum(map(_whole_size, stream.send_queue))
            stream.send_queue.clear()
        self._awaiting_connection_window.pop(stream_id, None)

    # Flow control

    def set_room(self, size_bytes: int) -> list[int]:
        """Set how many more bytes may be sent (`room_bytes`), and send queued data.

        Return the ids of the streams whose queues became empty.
        """
        self.room_bytes = size_bytes
        return self._drain()

    def update_connection_window(self, increment: int) -> list[int]:
        """Grow the connection's window and send queued data. Return the ids of the streams whose queues became empty.

        Raises:
            Http2ConnectionError: If the increment is zero or the window overflows.
        """
        if increment == 0:
            raise Http2ConnectionError(ErrorCode.PROTOCOL_ERROR, "WINDOW_UPDATE with increment 0")
        self.connection_window += increment
        if self.connection_window > WINDOW_MAX:
            raise Http2ConnectionError(
                ErrorCode.FLOW_CONTROL_ERROR, f"window too large: {self.connection_window} bytes"
            )
        return self._drain()

    def update_stream_window(self, stream_id: int, stream: Stream, increment: int) -> bool:
        """Adjust a stream's window and send its queued data. Return whether its queue became empty.

        `increment` is negative if a SETTINGS frame has shrunk the window.

        Raises:
            Http2StreamError: If the increment is zero or the window overflows.
        """
        if increment == 0:
            raise Http2StreamError(ErrorCode.PROTOCOL_ERROR, "WINDOW_UPDATE with increment 0")
        stream.send_window += increment
        if stream.send_window > WINDOW_MAX:
            raise Http2StreamError(ErrorCode.FLOW_CONTROL_ERROR, f"window too large: {stream.send_window} bytes")
        if not stream.send_queue:
            return False
        return self._drain_stream(stream_id, stream)

    def _drain_stream(self, stream_id: int, stream: Stream) -> bool:
        """Send as much of one stream's queue as the windows allow, and return whether the queue is now empty.

        This calls `_drain`, which serves all waiting streams, but no other stream's queue can become empty here. Other
        streams wait only while the connection's window or `room_bytes` is used up, and in that case `_drain` sends
        nothing. The result of `_drain` can therefore be ignored.
        """
        if stream.send_window > 0:
            self._awaiting_connection_window[stream_id] = stream
            self._drain()
        else:
            # The stream's own window is used up, so it must not take part in the round-robin. It may still be listed
            # there if a SETTINGS frame has just shrunk its window.
            self._awaiting_connection_window.pop(stream_id, None)
        return not stream.send_queue

    def _drain(self) -> list[int]:
        """Send frames round-robin until the connection's window or `room_bytes` is used up.

        Returns:
            The ids of the streams whose queues became empty.
        """
        ready_streams = self._awaiting_connection_window
        drained_ids = []
        while ready_streams and self.connection_window > 0 and self.room_bytes > 0:
            stream_id = next(iter(ready_streams))
            stream = ready_streams.pop(stream_id)
            assert stream.send_queue, f"stream {stream_id} is ready with nothing to send"
            piece = stream.send_queue[0]
            frame_bytes = _TURN_BYTES if ready_streams else self.peer_settings.frame_bytes_max
            size = min(len(piece), self.connection_window, stream.send_window, frame_bytes, self.room_bytes)
            if size == len(piece):
                self.blocked_bytes -= _whole_size(stream.send_queue.popleft())
            else:
                stream.send_queue[0] = piece[size:]

            self.room_bytes -= size
            self.connection_window -= size
            stream.send_window -= size
            self.output_data_bytes += size
            header = size.to_bytes(3, "big") + _DATA_TYPE_AND_FLAGS + stream_id.to_bytes(4, "big")
            self.parts += (header, piece[:size])

            if not stream.send_queue:
                drained_ids.append(stream_id)
                self._end_if_drained(stream_id, stream)
            elif stream.send_window > 0:
                ready_streams[stream_id] = stream
        return drained_ids

    # Headers

    def _end_if_drained(self, stream_id: int, stream: Stream) -> bool:
        """Send the trailers if the call has ended and has no queued data. Return whether they were sent."""
        if stream.trailers is None or stream.send_queue:
            return False
        if stream.trailers:
            self._write_headers(stream_id, stream.trailers, END_HEADERS | END_STREAM)
        else:
            self.write_frame(frame(DATA, END_STREAM, stream_id))
        if not stream.half_closed:
            # Stop the client from sending the rest of its request (RFC 9113, section 8.1).
            self.write_frame(frame(RST_STREAM, 0, stream_id, ErrorCode.NO_ERROR.to_bytes(4, "big")))
        return True

    def _write_headers(self, stream_id: int, block: bytes, flags: int) -> None:
        self.write_frame(frame(HEADERS, flags, stream_id, self._table_size_update + block))
        self._table_size_update = b""
