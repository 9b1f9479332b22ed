"""The calls of a connection: how each begins, what comes in it, how it is answered and how it ends.

A call that nobody waits for any more says so once (``Cancelled``); whatever is answered to it later goes nowhere.
"""

from typing import Final

from kvproto.status import Code

from kvstore.net.http2.frames import (
    END_STREAM,
    RST_STREAM,
    ConnectionBroken,
    ErrorCode,
    StreamBroken,
    frame,
    unpadded,
    window_update,
)
from kvstore.net.http2.headers import RequestHead
from kvstore.net.http2.limits import Held, Patience
from kvstore.net.http2.sender import Outbox
from kvstore.net.http2.stream import (
    CallReceived,
    CallRefused,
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
_FORSAKEN_MAX: Final = 1024
_SMALL_BYTES: Final = 1024
_RESET_COST: Final = 10
_UNCOUNTED_BYTES: Final = 1024
"""Of what a call holds: about as much as the call itself takes."""


class Calls:
    def __init__(self, outbox: Outbox, patience: Patience, held: Held, *, message_bytes_max: int) -> None:
        self.open: dict[int, Stream] = {}
        self.last_id = 0
        """Of the newest call: clients count upwards."""
        self.events: list[Event] = []
        """Whoever reads them takes the list away."""
        self.window = message_bytes_max + _SPARE_WINDOW
        """Of a new call: any message fits."""
        self._outbox = outbox
        self._patience = patience
        self._held = held
        self._message_bytes_max = message_bytes_max
        self._forsaken: dict[int, None] = {}
        """Calls that ended here first: what their clients had sent by then is no mistake."""

    # Answers

    def answer(self, stream_id: int, message: bytes) -> None:
        """The only message, and that all is well."""
        stream = self.open.get(stream_id)
        if stream is None:
            return
        if stream.half_closed and self._outbox.answer(stream_id, stream, message):
            self._remove(stream_id, stream)
        else:
            self._outbox.send(stream_id, stream, message)
            self.end(stream_id)

    def send(self, stream_id: int, message: bytes) -> bool:
        """One message of several. False where it waits for room: then send on after ``Drained``."""
        stream = self.open.get(stream_id)
        return stream is None or self._outbox.send(stream_id, stream, message)

    def end(self, stream_id: int, status: Code = Code.OK, text: str = "") -> None:
        """After everything that was sent."""
        stream = self.open.get(stream_id)
        if stream is None or stream.trailers is not None:
            return
        if self._outbox.end(stream_id, stream, status, text):
            self._remove(stream_id, stream)

    def taken(self, stream_id: int, size: int) -> None:
        """So many bytes of messages have been worked off: the client may send as much again."""
        stream = self.open.get(stream_id)
        if stream is not None:
            stream.untaken_bytes -= size
            self._count(stream)
            self._reopen(stream_id, stream)

    def silent(self) -> list[int]:
        """Open calls in which their clients have not said anything yet."""
        return [stream_id for stream_id, stream in self.open.items() if stream.is_new]

    # What comes

    def begin(self, flags: int, stream_id: int, head: RequestHead) -> None:
        """Raises StreamBroken, CallRefused."""
        if len(self.open) >= STREAMS_MAX:
            raise StreamBroken(ErrorCode.REFUSED_STREAM, f"{STREAMS_MAX} calls already")
        stream = self.open[stream_id] = Stream(head, self._outbox.peer.stream_window)
        stream.half_closed = bool(flags & END_STREAM)
        if head.http_status != 200:
            self._outbox.refuse(stream_id, stream, head.http_status)
            self._remove(stream_id, stream)
            return
        stream.head_bytes = head.size
        self._check_room(stream)
        if stream.half_closed:
            self._half_close(stream_id, stream)

    def take_trailers(self, flags: int, stream_id: int) -> None:
        """A second header block, whatever it says. Raises StreamBroken, CallRefused, ConnectionBroken."""
        stream = self._reading(stream_id)
        if stream is None:
            return
        if not flags & END_STREAM:
            raise StreamBroken(ErrorCode.PROTOCOL_ERROR, "trailers that do not end the call")
        self._half_close(stream_id, stream)

    def take_data(self, flags: int, stream_id: int, payload: bytes) -> None:
        """Raises StreamBroken, CallRefused, ConnectionBroken."""
        stream = self._reading(stream_id)
        if stream is None:
            return
        if stream.reader is None:
            stream.reader = MessageReader(stream.head.encoding, bytes_max=self._message_bytes_max)
            stream.receive_window = self.window
        stream.receive_window -= len(payload)
        if stream.receive_window < 0:
            raise StreamBroken(ErrorCode.FLOW_CONTROL_ERROR, "DATA beyond the window")
        if not flags & END_STREAM and len(payload) < _SMALL_BYTES:
            self._patience.spend(1)
        messages = stream.reader.feed(unpadded(flags, payload))
        if flags & END_STREAM and stream.is_new and len(messages) == 1 and not stream.reader.incomplete_bytes:
            stream.is_new, stream.half_closed = False, True
            self.events.append(CallReceived(stream_id, stream.head, messages[0]))
            return
        stream.messages_received += len(messages)
        for message in messages:
            self._announce(stream_id, stream)
            stream.untaken_bytes += len(message)
            self.events.append(MessageReceived(stream_id, message))
        self._check_room(stream)
        if flags & END_STREAM:
            self._half_close(stream_id, stream)
        else:
            self._reopen(stream_id, stream)

    def take_reset(self, stream_id: int) -> None:
        """Also of a call that has not begun: RFC 9113 forbids that (§6.4), but grpcio does it where one is cancelled at
        once. Raises ConnectionBroken."""
        if not stream_id & 1:
            self._check_begun(stream_id)
        self._patience.spend(_RESET_COST)
        if stream_id in self.open:
            self.cancel(stream_id)

    def take_window_update(self, stream_id: int, increment: int) -> None:
        """Raises StreamBroken, ConnectionBroken."""
        self._check_begun(stream_id)
        stream = self.open.get(stream_id)
        if stream is not None and self._outbox.widen_stream(stream_id, stream, increment):
            self.drained(stream_id)

    def change_windows(self, change: int) -> None:
        """The client's settings give all open calls more room, or less. Raises ConnectionBroken."""
        for stream_id, stream in list(self.open.items()):
            try:
                drained = self._outbox.widen_stream(stream_id, stream, change)
            except StreamBroken as broken:
                raise ConnectionBroken(broken.code, str(broken)) from None
            if drained:
                self.drained(stream_id)

    def refuse(self, stream_id: int, status: Code, text: str) -> None:
        """It ends with this status; its handler shall know that nobody waits for anything else.

        Raises ConnectionBroken.
        """
        if not self.open[stream_id].is_new:
            self._patience.spend(_RESET_COST)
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
        self._outbox.put(frame(RST_STREAM, 0, stream_id, code.to_bytes(4, "big")))
        if stream_id in self.open:
            self.cancel(stream_id)
        self._forsake(stream_id)
        self._patience.spend(_RESET_COST)

    def drained(self, stream_id: int) -> None:
        """Nothing of it waits for a window any more."""
        stream = self.open[stream_id]
        if stream.trailers is None:
            self.events.append(Drained(stream_id))
        else:
            self._remove(stream_id, stream)

    # Parts

    def _reading(self, stream_id: int) -> Stream | None:
        """The call whose client goes on; None for one that ended here before the client could know."""
        stream = self.open.get(stream_id)
        if stream is not None and not stream.half_closed:
            return stream
        self._check_begun(stream_id)
        self._patience.spend(1)
        if stream_id in self._forsaken:
            return None
        raise StreamBroken(ErrorCode.STREAM_CLOSED, "the client had ended its side")

    def _check_begun(self, stream_id: int) -> None:
        if stream_id > self.last_id or not stream_id & 1:
            raise ConnectionBroken(ErrorCode.PROTOCOL_ERROR, f"stream {stream_id} has not begun")

    def _half_close(self, stream_id: int, stream: Stream) -> None:
        stream.half_closed = True
        if stream.reader is not None and stream.reader.incomplete_bytes:
            raise CallRefused(Code.INTERNAL, "grpc: the client ended its side within a message")
        self._announce(stream_id, stream)
        self.events.append(HalfClosed(stream_id))

    def _announce(self, stream_id: int, stream: Stream) -> None:
        if stream.is_new:
            stream.is_new = False
            self.events.append(CallStarted(stream_id, stream.head))

    def _reopen(self, stream_id: int, stream: Stream) -> None:
        """Gives window back, in large pieces, and always before the rest of a message could lack it."""
        if stream.half_closed or stream.reader is None:
            return
        used = self.window - stream.receive_window
        if used <= self.window // 4:
            return
        worked_off = used - stream.untaken_bytes - stream.reader.incomplete_bytes
        if worked_off > self.window // 4 or (worked_off > 0 and used > self.window // 2):
            stream.receive_window += worked_off
            self._outbox.put(window_update(stream_id, worked_off))

    def _check_room(self, stream: Stream) -> None:
        """Raises CallRefused."""
        if not self._count(stream):
            raise CallRefused(Code.RESOURCE_EXHAUSTED, "grpc: too much of what clients sent waits to be worked off")

    def _count(self, stream: Stream) -> bool:
        """Whether there is room for what the call holds."""
        holds = stream.head_bytes + stream.untaken_bytes + (stream.reader.incomplete_bytes if stream.reader else 0)
        more = holds - stream.held_bytes
        if -_UNCOUNTED_BYTES <= more <= _UNCOUNTED_BYTES:
            return True
        stream.held_bytes = holds
        return self._held.change(more)

    def _remove(self, stream_id: int, stream: Stream) -> None:
        del self.open[stream_id]
        if stream.held_bytes:
            self._held.change(-stream.held_bytes)
        if stream.queue:
            self._outbox.drop(stream_id, stream)
        if not stream.half_closed:
            self._forsake(stream_id)

    def _forsake(self, stream_id: int) -> None:
        self._forsaken[stream_id] = None
        if len(self._forsaken) > _FORSAKEN_MAX:
            del self._forsaken[next(iter(self._forsaken))]
