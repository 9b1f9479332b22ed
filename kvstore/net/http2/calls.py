"""The calls of a connection: how each begins, what comes in it, how it is answered and how it ends.

A call that nobody waits for any more says so once (``Cancelled``); whatever is answered to it later goes nowhere.
"""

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
from kvstore.net.http2.headers import RequestHead
from kvstore.net.http2.limits import BufferQuota, FloodLimiter
from kvstore.net.http2.sender import Sender
from kvstore.net.http2.stream import (
    CallReceived,
    CallRejected,
    CallStarted,
    Cancelled,
    Drained,
    Event,
    HalfClosed,
    MessageReader,
    MessageReceived,
    Stream,
)

__all__ = ["STREAMS_MAX", "Calls"]

STREAMS_MAX: Final = 2048
"""At once on a connection; clients wait with further calls."""

_SPARE_WINDOW: Final = 64 << 10
_CLOSED_LOCALLY_MAX: Final = 1024
_SMALL_BYTES: Final = 1024
_RESET_COST: Final = 10
_QUOTA_GRANULARITY_BYTES: Final = 1024
"""Of what a call holds: about as much as the call itself takes."""


class Calls:
    def __init__(
        self, sender: Sender, flood_limiter: FloodLimiter, quota: BufferQuota, *, message_bytes_max: int
    ) -> None:
        self.open: dict[int, Stream] = {}
        self.last_id = 0
        """Of the newest call: clients count upwards."""
        self.events: list[Event] = []
        """Whoever reads them takes the list away."""
        self.window = message_bytes_max + _SPARE_WINDOW
        """Of a new call: any message fits."""
        self._sender = sender
        self._flood_limiter = flood_limiter
        self._quota = quota
        self._message_bytes_max = message_bytes_max
        self._closed_locally: dict[int, None] = {}
        """Calls that ended here first: what their clients had sent by then is no mistake."""

    # Answers

    def respond(self, stream_id: int, message: bytes) -> None:
        """The only message, and that all is well."""
        stream = self.open.get(stream_id)
        if stream is None:
            return
        if stream.half_closed and self._sender.try_respond(stream_id, stream, message):
            self._remove(stream_id, stream)
        else:
            self._sender.send(stream_id, stream, message)
            self.end(stream_id)

    def send(self, stream_id: int, message: bytes) -> bool:
        """One message of several. False where it waits for room: then send on after ``Drained``."""
        stream = self.open.get(stream_id)
        return stream is None or self._sender.send(stream_id, stream, message)

    def end(self, stream_id: int, status: Code = Code.OK, text: str = "") -> None:
        """After everything that was sent."""
        stream = self.open.get(stream_id)
        if stream is None or stream.trailers is not None:
            return
        if self._sender.end(stream_id, stream, status, text):
            self._remove(stream_id, stream)

    def consume(self, stream_id: int, size: int) -> None:
        """So many bytes of messages have been worked off: the client may send as much again."""
        stream = self.open.get(stream_id)
        if stream is not None:
            stream.unconsumed_bytes -= size
            self._update_quota(stream)
            self._replenish_window(stream_id, stream)

    def unstarted(self) -> list[int]:
        """Open calls in which their clients have not said anything yet."""
        return [stream_id for stream_id, stream in self.open.items() if stream.is_new]

    # What comes

    def on_headers(self, flags: int, stream_id: int, head: RequestHead) -> None:
        """Raises StreamBroken, CallRefused."""
        if len(self.open) >= STREAMS_MAX:
            raise Http2StreamError(ErrorCode.REFUSED_STREAM, f"{STREAMS_MAX} calls already")
        stream = self.open[stream_id] = Stream(head, self._sender.peer.stream_window)
        stream.half_closed = bool(flags & END_STREAM)
        if head.http_status != 200:
            self._sender.send_http_error(stream_id, stream, head.http_status)
            self._remove(stream_id, stream)
            return
        stream.head_bytes = head.size
        self._check_quota(stream)
        if stream.half_closed:
            self._half_close(stream_id, stream)

    def on_trailers(self, flags: int, stream_id: int) -> None:
        """A second header block, whatever it says. Raises StreamBroken, CallRefused, ConnectionBroken."""
        stream = self._receiving_stream(stream_id)
        if stream is None:
            return
        if not flags & END_STREAM:
            raise Http2StreamError(ErrorCode.PROTOCOL_ERROR, "trailers that do not end the call")
        self._half_close(stream_id, stream)

    def on_data(self, flags: int, stream_id: int, payload: bytes) -> None:
        """Raises StreamBroken, CallRefused, ConnectionBroken."""
        stream = self._receiving_stream(stream_id)
        if stream is None:
            return
        if stream.reader is None:
            stream.reader = MessageReader(stream.head.encoding, bytes_max=self._message_bytes_max)
            stream.receive_window = self.window
        stream.receive_window -= len(payload)
        if stream.receive_window < 0:
            raise Http2StreamError(ErrorCode.FLOW_CONTROL_ERROR, "DATA beyond the window")
        if not flags & END_STREAM and len(payload) < _SMALL_BYTES:
            self._flood_limiter.spend(1)
        messages = stream.reader.feed(strip_padding(flags, payload))
        if flags & END_STREAM and stream.is_new and len(messages) == 1 and not stream.reader.incomplete_bytes:
            stream.is_new, stream.half_closed = False, True
            self.events.append(CallReceived(stream_id, stream.head, messages[0]))
            return
        stream.messages_received += len(messages)
        for message in messages:
            self._emit_started(stream_id, stream)
            stream.unconsumed_bytes += len(message)
            self.events.append(MessageReceived(stream_id, message))
        self._check_quota(stream)
        if flags & END_STREAM:
            self._half_close(stream_id, stream)
        else:
            self._replenish_window(stream_id, stream)

    def on_reset(self, stream_id: int) -> None:
        """Also of a call that has not begun: RFC 9113 forbids that (§6.4), but grpcio does it where one is cancelled at
        once. Raises ConnectionBroken."""
        if not stream_id & 1:
            self._check_not_idle(stream_id)
        self._flood_limiter.spend(_RESET_COST)
        if stream_id in self.open:
            self.cancel(stream_id)

    def on_window_update(self, stream_id: int, increment: int) -> None:
        """Raises StreamBroken, ConnectionBroken."""
        self._check_not_idle(stream_id)
        stream = self.open.get(stream_id)
        if stream is not None and self._sender.update_stream_window(stream_id, stream, increment):
            self.on_drained(stream_id)

    def change_windows(self, change: int) -> None:
        """The client's settings give all open calls more room, or less. Raises ConnectionBroken."""
        for stream_id, stream in list(self.open.items()):
            try:
                drained = self._sender.update_stream_window(stream_id, stream, change)
            except Http2StreamError as error:
                raise Http2ConnectionError(error.code, str(error)) from None
            if drained:
                self.on_drained(stream_id)

    def reject(self, stream_id: int, status: Code, text: str) -> None:
        """It ends with this status; its handler shall know that nobody waits for anything else.

        Raises ConnectionBroken.
        """
        if not self.open[stream_id].is_new:
            self._flood_limiter.spend(_RESET_COST)
            self.events.append(Cancelled(stream_id))
        self.end(stream_id, status, text)

    def cancel(self, stream_id: int) -> None:
        """It is over, and its handler shall know if there is one."""
        stream = self.open[stream_id]
        self._remove(stream_id, stream)
        if not stream.is_new:
            self.events.append(Cancelled(stream_id))

    def reset(self, stream_id: int, code: ErrorCode) -> None:
        """The client broke it, which costs as much as if it had reset it. Raises ConnectionBroken."""
        self._sender.put(frame(RST_STREAM, 0, stream_id, code.to_bytes(4, "big")))
        if stream_id in self.open:
            self.cancel(stream_id)
        self._mark_closed_locally(stream_id)
        self._flood_limiter.spend(_RESET_COST)

    def on_drained(self, stream_id: int) -> None:
        """Nothing of it waits for a window any more."""
        stream = self.open[stream_id]
        if stream.trailers is None:
            self.events.append(Drained(stream_id))
        else:
            self._remove(stream_id, stream)

    # Parts

    def _receiving_stream(self, stream_id: int) -> Stream | None:
        """The call whose client goes on; None for one that ended here before the client could know."""
        stream = self.open.get(stream_id)
        if stream is not None and not stream.half_closed:
            return stream
        self._check_not_idle(stream_id)
        self._flood_limiter.spend(1)
        if stream_id in self._closed_locally:
            return None
        raise Http2StreamError(ErrorCode.STREAM_CLOSED, "the client had ended its side")

    def _check_not_idle(self, stream_id: int) -> None:
        if stream_id > self.last_id or not stream_id & 1:
            raise Http2ConnectionError(ErrorCode.PROTOCOL_ERROR, f"stream {stream_id} has not begun")

    def _half_close(self, stream_id: int, stream: Stream) -> None:
        stream.half_closed = True
        if stream.reader is not None and stream.reader.incomplete_bytes:
            raise CallRejected(Code.INTERNAL, "grpc: the client ended its side within a message")
        self._emit_started(stream_id, stream)
        self.events.append(HalfClosed(stream_id))

    def _emit_started(self, stream_id: int, stream: Stream) -> None:
        if stream.is_new:
            stream.is_new = False
            self.events.append(CallStarted(stream_id, stream.head))

    def _replenish_window(self, stream_id: int, stream: Stream) -> None:
        """Gives window back, in large pieces, and always before the rest of a message could lack it."""
        if stream.half_closed or stream.reader is None:
            return
        used = self.window - stream.receive_window
        if used <= self.window // 4:
            return
        consumed = used - stream.unconsumed_bytes - stream.reader.incomplete_bytes
        if consumed > self.window // 4 or (consumed > 0 and used > self.window // 2):
            stream.receive_window += consumed
            self._sender.put(window_update(stream_id, consumed))

    def _check_quota(self, stream: Stream) -> None:
        """Raises CallRefused."""
        if not self._update_quota(stream):
            raise CallRejected(Code.RESOURCE_EXHAUSTED, "grpc: too much of what clients sent waits to be worked off")

    def _update_quota(self, stream: Stream) -> bool:
        """Whether there is room for what the call holds."""
        size = stream.head_bytes + stream.unconsumed_bytes + (stream.reader.incomplete_bytes if stream.reader else 0)
        delta = size - stream.buffered_bytes
        if -_QUOTA_GRANULARITY_BYTES <= delta <= _QUOTA_GRANULARITY_BYTES:
            return True
        stream.buffered_bytes = size
        return self._quota.add(delta)

    def _remove(self, stream_id: int, stream: Stream) -> None:
        del self.open[stream_id]
        if stream.buffered_bytes:
            self._quota.add(-stream.buffered_bytes)
        if stream.queue:
            self._sender.drop(stream_id, stream)
        if not stream.half_closed:
            self._mark_closed_locally(stream_id)

    def _mark_closed_locally(self, stream_id: int) -> None:
        self._closed_locally[stream_id] = None
        if len(self._closed_locally) > _CLOSED_LOCALLY_MAX:
            del self._closed_locally[next(iter(self._closed_locally))]
