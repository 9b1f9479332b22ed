"""What goes to the client: frames in order, DATA only as far as the client's windows allow (RFC 9113, section 5.2).

What finds no room waits with its call. Calls that only the connection's window holds back take turns, a frame each, so
that a long answer does not hold up the short ones.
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

__all__ = ["Sender"]

_OK: Final = trailers_block(0, "")
_HEADERS_HEAD: Final = len(RESPONSE_HEADERS).to_bytes(3, "big") + bytes((HEADERS, END_HEADERS))
_TRAILERS_HEAD: Final = len(_OK).to_bytes(3, "big") + bytes((HEADERS, END_HEADERS | END_STREAM))
_pack_response_start: Final = Struct(f">5sL{len(RESPONSE_HEADERS)}sHBHLBL").pack
"""HEADERS, the head of DATA, the message's prefix."""
_pack_response_end: Final = Struct(f">5sL{len(_OK)}s").pack


class Sender:
    __slots__ = ("_parts", "_ready", "_table_size_update", "data_frames_sent", "peer", "queued_bytes", "window")

    def __init__(self) -> None:
        self.peer = PeerSettings()
        self.window = WINDOW_DEFAULT
        self.queued_bytes = 0
        """What the client has asked for, and gives no window to send."""
        self.data_frames_sent = 0
        """DATA frames that have left."""
        self._parts: list[bytes | memoryview] = []
        self._ready: dict[int, Stream] = {}
        self._table_size_update = NO_TABLE

    def take(self) -> bytes:
        """All that may leave now."""
        parts = self._parts
        if not parts:
            return b""
        self._parts = []
        return b"".join(parts)

    @property
    def has_output(self) -> bool:
        return bool(self._parts)

    def put(self, whole_frame: bytes) -> None:
        self._parts.append(whole_frame)

    # Answers

    def try_respond(self, stream_id: int, stream: Stream, message: bytes) -> bool:
        """Headers, the only message and trailers at once, if there is room. Else False, and nothing was done."""
        size = len(message) + PREFIX_BYTES
        if size > self.window or size > stream.window or size > self.peer.frame_bytes_max or self._table_size_update:
            return False
        self.window -= size
        self.data_frames_sent += 1
        self._parts += (
            _pack_response_start(
                _HEADERS_HEAD, stream_id, RESPONSE_HEADERS, size >> 8, size & 255, DATA << 8, stream_id, 0, len(message)
            ),
            message,
            _pack_response_end(_TRAILERS_HEAD, stream_id, _OK),
        )
        return True

    def send(self, stream_id: int, stream: Stream, message: bytes) -> bool:
        """A message; True where it has left."""
        if not stream.headers_sent:
            stream.headers_sent = True
            self._put_headers(stream_id, RESPONSE_HEADERS, END_HEADERS)
        size = len(message) + PREFIX_BYTES
        prefix = b"\0" + len(message).to_bytes(4, "big")
        if not stream.queue and size <= self.window and size <= stream.window and size <= self.peer.frame_bytes_max:
            self.window -= size
            stream.window -= size
            self.data_frames_sent += 1
            self._parts += (size.to_bytes(3, "big") + b"\0\0" + stream_id.to_bytes(4, "big") + prefix, message)
            return True
        if stream.queue is None:
            stream.queue = deque()
        stream.queue.append(memoryview(prefix + message))
        self.queued_bytes += size
        return self._drain_stream(stream_id, stream)

    def end(self, stream_id: int, stream: Stream, status: int, text: str) -> bool:
        """How the call ended; True where that has left, and all before it."""
        if stream.headers_sent:
            stream.trailers = trailers_block(status, text)
        else:
            stream.headers_sent = True
            stream.trailers = trailers_only_block(status, text)
        return self._end_if_drained(stream_id, stream)

    def send_http_error(self, stream_id: int, stream: Stream, http_status: int) -> None:
        """An answer in HTTP's own words, to what is no gRPC."""
        stream.headers_sent = True
        stream.trailers = status_block(http_status)
        self._end_if_drained(stream_id, stream)

    def drop(self, stream_id: int, stream: Stream) -> None:
        """Nobody waits for the rest."""
        if stream.queue:
            self.queued_bytes -= sum(map(len, stream.queue))
            stream.queue.clear()
        self._ready.pop(stream_id, None)

    # Windows

    def update_window(self, increment: int) -> list[int]:
        """The calls whose queues became empty by it. Raises ConnectionBroken."""
        if increment == 0:
            raise Http2ConnectionError(ErrorCode.PROTOCOL_ERROR, "a window update of 0 bytes")
        self.window += increment
        if self.window > WINDOW_MAX:
            raise Http2ConnectionError(ErrorCode.FLOW_CONTROL_ERROR, f"a window of {self.window} bytes")
        return self._drain()

    def update_stream_window(self, stream_id: int, stream: Stream, increment: int) -> bool:
        """Whether its queue became empty by it. Raises StreamBroken.

        ``increment`` is negative where the client's settings shrank.
        """
        if increment == 0:
            raise Http2StreamError(ErrorCode.PROTOCOL_ERROR, "a window update of 0 bytes")
        stream.window += increment
        if stream.window > WINDOW_MAX:
            raise Http2StreamError(ErrorCode.FLOW_CONTROL_ERROR, f"a window of {stream.window} bytes")
        return bool(stream.queue) and self._drain_stream(stream_id, stream)

    def _drain_stream(self, stream_id: int, stream: Stream) -> bool:
        """Whether all of it has left. Others are not concerned: those that are ready wait for the connection."""
        if stream.window > 0:
            self._ready[stream_id] = stream
            self._drain()
        return not stream.queue

    def _drain(self) -> list[int]:
        """Round after round, a frame of each call, until the window is used up. The calls with nothing left to send."""
        ready, drained = self._ready, []
        while ready and self.window > 0:
            stream_id = next(iter(ready))
            stream = ready.pop(stream_id)
            assert stream.queue, f"call {stream_id} is ready with nothing to send"
            first = stream.queue[0]
            size = min(len(first), self.window, stream.window, self.peer.frame_bytes_max)
            if size == len(first):
                stream.queue.popleft()
            else:
                stream.queue[0] = first[size:]
            self.window -= size
            stream.window -= size
            self.queued_bytes -= size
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
            # The client may stop sending what nobody will read (RFC 9113, section 8.1).
            self.put(frame(RST_STREAM, 0, stream_id, ErrorCode.NO_ERROR.to_bytes(4, "big")))
        return True

    def _put_headers(self, stream_id: int, block: bytes, flags: int) -> None:
        self.put(frame(HEADERS, flags, stream_id, self._table_size_update + block))
        self._table_size_update = b""
