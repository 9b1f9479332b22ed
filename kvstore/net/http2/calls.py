"""The life cycle of the gRPC calls on one connection, each of which is an HTTP/2 stream.

`ServerConnection` passes each stream's frames to `Calls`, which turns them into the events that the module `stream`
defines. The *application*, meaning the code that serves the calls, handles those events and responds through `Calls`.

The first event of a call is `UnaryCallReceived` for a complete unary request, and otherwise `CallStarted`. A call that
is aborted produces one `Cancelled` event, and later responses to it are discarded.

A request that is not gRPC produces one `HttpRequestReceived`, once its whole body has arrived. The application responds
to it with the methods that have `http` in their names.
"""

from collections.abc import Callable
from typing import Final

from kvproto.status import Code

from kvstore.net.http2.frames import (
    END_STREAM,
    RST_STREAM,
    ErrorCode,
    Http2ConnectionError,
    Http2StreamError,
    frame,
    strip_padding,
    window_update,
)
from kvstore.net.http2.headers import HEADERS_TOO_LARGE, RequestHeaders, status_block
from kvstore.net.http2.sender import Sender
from kvstore.net.http2.stream import (
    MESSAGE_PREFIX_BYTES,
    BodyReader,
    CallRejected,
    CallStarted,
    Cancelled,
    Drained,
    Event,
    HalfClosed,
    HttpRequestReceived,
    MessageReader,
    MessageReceived,
    ResponseData,
    Stream,
    UnaryCallReceived,
    make_event,
)

STREAMS_MAX: Final = 2048
"""SETTINGS_MAX_CONCURRENT_STREAMS. Clients queue any further calls."""

_WINDOW_HEADROOM_BYTES: Final = 64 << 10
_CLOSED_LOCALLY_MAX: Final = 1024  # number of stream ids that `Calls.closed_locally` remembers
# The limit on the text of a status. Even when percent-encoded, this many characters fit into one HEADERS frame.
_STATUS_CHARACTERS_MAX: Final = 1000


class Calls:
    """The open calls of one connection.

    Args:
        body_bytes_max: The limit on the body of a request that is not gRPC. With 0, all such requests are refused.

    Attributes:
        starts_early: Returns whether to emit `CallStarted` as soon as a call's headers arrive, before any message.
        streams: The streams, by id.
        last_stream_id: The highest stream id that the client has used.
        events: Events that `ServerConnection.receive` has yet to return.
        buffered_bytes: The size of the calls' headers, and of their incomplete or unconsumed messages.
        missing_bytes: The bytes that each incomplete message still lacks, by stream id, oldest first.
        initial_receive_window: A new stream's receive window in bytes, large enough for any permitted message.
    """

    def __init__(
        self,
        sender: Sender,
        *,
        message_bytes_max: int,
        body_bytes_max: int,
        starts_early: Callable[[RequestHeaders], bool],
    ) -> None:
        self.starts_early = starts_early
        self.streams: dict[int, Stream] = {}
        self.last_stream_id = 0
        self.events: list[Event] = []
        self.initial_receive_window = message_bytes_max + _WINDOW_HEADROOM_BYTES
        # A stream's receive window is replenished only once it has fallen below this size.
        self._low_window = self.initial_receive_window - self.initial_receive_window // 4
        self._sender = sender
        self.buffered_bytes = 0
        self.missing_bytes: dict[int, int] = {}
        self._message_bytes_max = message_bytes_max
        self._body_bytes_max = body_bytes_max
        self.closed_locally: dict[int, None] = {}
        """An ordered set of the streams that the server closed first. Frames still in flight for them are ignored."""

    # Called by the application

    def respond(self, stream_id: int, message: bytes | list[bytes]) -> None:
        """Send a unary response, whole or as a list of its parts, with status OK."""
        stream = self.streams.get(stream_id)
        if stream is None:
            return
        if stream.half_closed and not isinstance(message, list):
            is_sent = self._sender.try_respond_at_once(stream_id, stream, message)
            if is_sent:
                self._remove(stream_id, stream)
                return
        self._sender.send(stream_id, stream, message)
        self.end(stream_id)

    def send(self, stream_id: int, message: ResponseData) -> bool:
        """Send or queue a message on a response stream.

        Returns:
            False if flow control has made the message wait in the send queue. The caller should then wait for `Drained`
            before it sends more.
        """
        stream = self.streams.get(stream_id)
        if stream is None:
            return True
        return self._sender.send(stream_id, stream, message)

    def end(self, stream_id: int, status: Code = Code.OK, text: str = "", details: str = "") -> None:
        """End the call with a status, once its queued messages have been sent. A long `text` is truncated.

        `details` is the value of the `grpc-status-details-bin` trailer, if any.
        """
        stream = self.streams.get(stream_id)
        if stream is None or stream.trailers is not None:
            return
        # If the trailers have to wait behind queued data, `on_send_queue_drained` removes the stream later.
        is_sent = self._sender.end(stream_id, stream, status, text[:_STATUS_CHARACTERS_MAX], details)
        if is_sent:
            self._remove(stream_id, stream)

    def end_all(self, status: Code, text: str) -> None:
        """End every gRPC call with a status at once, discarding its queued messages."""
        for stream_id, stream in list(self.streams.items()):
            if stream.headers.is_grpc:
                self._sender.discard_send_queue(stream_id, stream)
                stream.trailers = None
                self.end(stream_id, status, text)

    def send_http_headers(self, stream_id: int, block: bytes) -> None:
        """Start the response to a request that is not gRPC. If its body is incomplete, the body is discarded."""
        stream = self.streams.get(stream_id)
        if stream is not None and not stream.headers_sent:
            stream.headers_sent = True
            if stream.body is not None:
                self._drop_body(stream_id, stream)
            self._sender.send_http_headers(stream_id, block)

    def send_http_body(self, stream_id: int, data: bytes) -> bool:
        """Send or queue a part of the response's body. The result has the same meaning as that of `send`."""
        stream = self.streams.get(stream_id)
        if stream is None or stream.trailers is not None:
            return True
        return self._sender.enqueue(stream_id, stream, [data])

    def end_http_response(self, stream_id: int) -> None:
        """End the response, once its queued data has been sent."""
        stream = self.streams.get(stream_id)
        if stream is None or stream.trailers is not None:
            return
        is_sent = self._sender.end_http_response(stream_id, stream)
        if is_sent:
            self._remove(stream_id, stream)

    def abort(self, stream_id: int) -> None:
        """Reset a stream, if it is still open."""
        if stream_id in self.streams:
            self.reset(stream_id, ErrorCode.CANCEL)

    def consume(self, stream_id: int, size: int) -> None:
        """Report that the application has processed a request message of `size` bytes, so the client may send more."""
        stream = self.streams.get(stream_id)
        if stream is not None:
            size += MESSAGE_PREFIX_BYTES
            stream.unconsumed_bytes -= size
            stream.charged_bytes -= size
            self.buffered_bytes -= size
            if stream.receive_window < self._low_window:
                self._replenish_window(stream_id, stream)

    def has_incomplete_message(self, stream_id: int) -> bool:
        """Return whether only a part of the call's next request message has arrived."""
        stream = self.streams.get(stream_id)
        return stream is not None and stream.reader is not None and stream.reader.incomplete_bytes > 0

    def awaiting_first_message(self) -> list[int]:
        """Return the ids of the open calls that have not received a message yet."""
        return [stream_id for stream_id, stream in self.streams.items() if stream.awaits_first_message]

    # Called by `ServerConnection`, which handles `Http2StreamError`, `Http2ConnectionError` and `CallRejected`

    def on_headers(self, flags: int, stream_id: int, headers: RequestHeaders) -> None:
        """Open a stream."""
        if len(self.streams) >= STREAMS_MAX:
            raise Http2StreamError(ErrorCode.REFUSED_STREAM, f"more than {STREAMS_MAX} concurrent streams")
        stream = Stream(headers, self._sender.peer_settings.stream_window)
        self.streams[stream_id] = stream
        stream.half_closed = bool(flags & END_STREAM)
        if not headers.is_grpc:
            self._on_http_headers(flags, stream_id, stream)
            return
        stream.header_bytes = headers.size
        self._count_buffers(stream)
        if stream.half_closed:
            self._half_close(stream_id, stream)
        elif self.starts_early(headers):
            self._emit_started(stream_id, stream)

    def on_oversized_headers(self, flags: int, stream_id: int) -> None:
        """Refuse a request whose headers were too large to read."""
        stream = Stream(RequestHeaders("", is_grpc=False), self._sender.peer_settings.stream_window)
        self.streams[stream_id] = stream
        stream.half_closed = bool(flags & END_STREAM)
        self._sender.end_http_response(stream_id, stream, HEADERS_TOO_LARGE)
        self._remove(stream_id, stream)

    def on_trailers(self, flags: int, stream_id: int) -> None:
        """Handle a stream's second header block, whose content is ignored."""
        stream = self.streams.get(stream_id)
        if stream is None or stream.half_closed:
            self._check_closed_locally(stream_id)
            return
        if not flags & END_STREAM:
            raise Http2StreamError(ErrorCode.PROTOCOL_ERROR, "trailers without END_STREAM")
        if stream.headers.is_grpc:
            self._half_close(stream_id, stream)
        else:
            self._on_http_data(END_STREAM, stream_id, stream, b"")

    def on_data(self, flags: int, stream_id: int, payload: bytes) -> None:
        """Handle a DATA frame and emit events for the messages that it completes."""
        stream = self.streams.get(stream_id)
        if stream is None or stream.half_closed:
            self._check_closed_locally(stream_id)
            return

        if stream.reader is None:
            if not stream.headers.is_grpc:
                self._on_http_data(flags, stream_id, stream, payload)
                return
            stream.reader = MessageReader(bytes_max=self._message_bytes_max)
            stream.receive_window = self.initial_receive_window
        stream.receive_window -= len(payload)
        if stream.receive_window < 0:
            raise Http2StreamError(ErrorCode.FLOW_CONTROL_ERROR, "DATA exceeds the stream window")

        messages = stream.reader.feed(strip_padding(flags, payload) if flags else payload)
        if stream.reader.missing_bytes:
            self.missing_bytes[stream_id] = stream.reader.missing_bytes
        else:
            self.missing_bytes.pop(stream_id, None)

        completes_new_call = flags & END_STREAM and stream.awaits_first_message
        if completes_new_call and len(messages) == 1 and not stream.reader.incomplete_bytes:
            stream.awaits_first_message = False
            stream.half_closed = True
            # `_count_buffers` leaves out the completed message, because the application accounts for the message's
            # memory from now on.
            self._count_buffers(stream)
            self.events.append(UnaryCallReceived(stream_id, stream.headers, messages[0]))
            return

        stream.messages_received += len(messages)
        if messages and stream.awaits_first_message:
            self._emit_started(stream_id, stream)
        for message in messages:
            # Include the prefix, so that empty messages count too.
            stream.unconsumed_bytes += MESSAGE_PREFIX_BYTES + len(message)
            self.events.append(make_event(MessageReceived, (stream_id, message)))
        self._count_buffers(stream)

        if flags & END_STREAM:
            self._half_close(stream_id, stream)
        elif stream.receive_window < self._low_window:
            self._replenish_window(stream_id, stream)

    def _on_http_headers(self, flags: int, stream_id: int, stream: Stream) -> None:
        """Start receiving a request that is not gRPC, or refuse it if this connection serves only gRPC."""
        headers = stream.headers
        if not self._body_bytes_max:
            self._sender.end_http_response(stream_id, stream, status_block(415 if headers.method == "POST" else 405))
            self._remove(stream_id, stream)
            return
        lengths = {value for name, value in headers.metadata if name == "content-length"}
        stream.body = BodyReader(",".join(lengths) if lengths else None, bytes_max=self._body_bytes_max)
        stream.header_bytes = headers.size
        stream.receive_window = self.initial_receive_window
        if not stream.half_closed and dict(headers.metadata).get("expect", "").lower() == "100-continue":
            self._sender.send_http_headers(stream_id, status_block(100))
        self._on_http_data(flags & END_STREAM, stream_id, stream, b"")

    def _on_http_data(self, flags: int, stream_id: int, stream: Stream, payload: bytes) -> None:
        """Add to the body of a request that is not gRPC, and emit the request if it is complete or too large."""
        stream.half_closed = bool(flags & END_STREAM)
        body = stream.body
        if body is None:  # the request has been refused
            return
        body.data += strip_padding(flags, payload)
        if stream.half_closed or body.is_too_large:
            data = None if body.is_too_large else body.finish()
            self._drop_body(stream_id, stream)
            stream.awaits_first_message = False
            self.events.append(HttpRequestReceived(stream_id, stream.headers, data))
            return

        # A body may be larger than the window, and is useless until it is complete. So its size limit, and not flow
        # control, bounds its memory.
        stream.receive_window -= len(payload)
        if stream.receive_window < self._low_window:
            self._sender.write_frame(window_update(stream_id, self.initial_receive_window - stream.receive_window))
            stream.receive_window = self.initial_receive_window
        if body.missing_bytes:
            self.missing_bytes[stream_id] = body.missing_bytes
        else:
            self.missing_bytes.pop(stream_id, None)
        stream.unconsumed_bytes = len(body.data)
        self._count_buffers(stream)

    def _drop_body(self, stream_id: int, stream: Stream) -> None:
        stream.body = None
        stream.unconsumed_bytes = 0
        self.missing_bytes.pop(stream_id, None)
        self._count_buffers(stream)

    def on_reset(self, stream_id: int) -> None:
        """Handle RST_STREAM.

        RFC 9113, section 6.4, forbids resetting an *idle* stream, which is a stream that has not been opened yet. This
        server tolerates it, because grpcio sends such a reset for a call that is cancelled immediately.
        """
        # Clients open only streams with odd ids, so resetting a stream with an even id is still an error.
        if not stream_id & 1:
            self._check_not_idle(stream_id)
        if stream_id in self.streams:
            self.cancel(stream_id)

    def on_window_update(self, stream_id: int, increment: int) -> None:
        """Handle a stream's WINDOW_UPDATE. If that empties the stream's send queue, call `on_send_queue_drained`."""
        self._check_not_idle(stream_id)
        stream = self.streams.get(stream_id)
        if stream is None:
            return
        is_drained = self._sender.update_stream_window(stream_id, stream, increment)
        if is_drained:
            self.on_send_queue_drained(stream_id)

    def adjust_send_windows(self, change: int) -> None:
        """Adjust all send windows after a change of SETTINGS_INITIAL_WINDOW_SIZE (RFC 9113, section 6.9.2)."""
        for stream_id, stream in list(self.streams.items()):
            try:
                drained = self._sender.update_stream_window(stream_id, stream, change)
            except Http2StreamError as error:
                raise Http2ConnectionError(error.code, str(error)) from None
            if drained:
                self.on_send_queue_drained(stream_id)

    def reject(self, stream_id: int, status: Code, text: str) -> None:
        """End a call with an error status, and emit `Cancelled` if the application has seen the call."""
        if not self.streams[stream_id].awaits_first_message:
            self.events.append(Cancelled(stream_id))
        self.end(stream_id, status, text)

    def cancel(self, stream_id: int) -> None:
        """Drop a call, and emit `Cancelled` if the application has seen it."""
        stream = self.streams[stream_id]
        self._remove(stream_id, stream)
        if not stream.awaits_first_message:
            self.events.append(Cancelled(stream_id))

    def reset(self, stream_id: int, code: ErrorCode) -> None:
        """Send RST_STREAM for a stream error."""
        self._sender.write_frame(frame(RST_STREAM, 0, stream_id, code.to_bytes(4, "big")))
        if stream_id in self.streams:
            self.cancel(stream_id)
        self._mark_closed_locally(stream_id)

    def on_send_queue_drained(self, stream_id: int) -> None:
        """Emit `Drained` for a stream whose send queue is now empty, or remove the stream if it has ended."""
        stream = self.streams[stream_id]
        if stream.trailers is None:
            self.events.append(Drained(stream_id))
        else:
            self._remove(stream_id, stream)

    def _check_closed_locally(self, stream_id: int) -> None:
        """Raise an error for a frame on a stream that is not open, unless the server itself closed the stream."""
        self._check_not_idle(stream_id)
        if stream_id not in self.closed_locally:
            raise Http2StreamError(ErrorCode.STREAM_CLOSED, "frame received after END_STREAM")

    def _check_not_idle(self, stream_id: int) -> None:
        """Raise a connection error if the stream is *idle*, which is RFC 9113's term for not yet opened."""
        if stream_id > self.last_stream_id or not stream_id & 1:
            raise Http2ConnectionError(ErrorCode.PROTOCOL_ERROR, f"stream {stream_id} is idle")

    def _half_close(self, stream_id: int, stream: Stream) -> None:
        """Handle the end of the client's request stream."""
        stream.half_closed = True
        if stream.reader is not None and stream.reader.incomplete_bytes:
            raise CallRejected(Code.INTERNAL, "grpc: request stream ended in the middle of a message")
        self._emit_started(stream_id, stream)
        self.events.append(HalfClosed(stream_id))

    def _emit_started(self, stream_id: int, stream: Stream) -> None:
        if stream.awaits_first_message:
            stream.awaits_first_message = False
            self.events.append(CallStarted(stream_id, stream.headers))

    def _replenish_window(self, stream_id: int, stream: Stream) -> None:
        """Send WINDOW_UPDATE for the stream's consumed bytes, if an update is due.

        Normally this waits until the increment exceeds a quarter of the initial window. Once more than half of the
        window is used, any increment is sent, so that the client can always finish a partly sent message.
        """
        if stream.half_closed or stream.reader is None:
            return
        used_bytes = self.initial_receive_window - stream.receive_window
        consumed_bytes = used_bytes - stream.unconsumed_bytes - stream.reader.incomplete_bytes
        is_large_increment = consumed_bytes > self.initial_receive_window // 4
        is_running_low = used_bytes > self.initial_receive_window // 2
        if is_large_increment or (is_running_low and consumed_bytes > 0):
            stream.receive_window += consumed_bytes
            self._sender.write_frame(window_update(stream_id, consumed_bytes))

    def _count_buffers(self, stream: Stream) -> None:
        """Recompute the memory that `stream` holds, and update its share of `buffered_bytes`."""
        size = stream.header_bytes + stream.unconsumed_bytes
        if stream.reader is not None and stream.reader.missing_bytes:
            size += stream.reader.held_bytes
        self.buffered_bytes += size - stream.charged_bytes
        stream.charged_bytes = size

    def _remove(self, stream_id: int, stream: Stream) -> None:
        del self.streams[stream_id]
        if self.missing_bytes:
            self.missing_bytes.pop(stream_id, None)
        self.buffered_bytes -= stream.charged_bytes
        if stream.send_queue:
            self._sender.discard_send_queue(stream_id, stream)
        if not stream.half_closed:
            self._mark_closed_locally(stream_id)

    def _mark_closed_locally(self, stream_id: int) -> None:
        self.closed_locally[stream_id] = None
        if len(self.closed_locally) > _CLOSED_LOCALLY_MAX:
            oldest = next(iter(self.closed_locally))
            del self.closed_locally[oldest]
