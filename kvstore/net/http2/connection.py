"""A client's connection: bytes in, events out; answers in, bytes out. No socket, no clock, no waiting.

It is HTTP/2 (RFC 9113) as far as a server of gRPC needs it, and gRPC's protocol over it. Its owner feeds it what came
(``receive``), acts on the events, answers in any order (``calls``), and writes what ``take_output`` gives, once for all
that happened meanwhile.

**Speed.** Most calls are a header block as before and one DATA frame that holds the only message and ends the client's
side, each among those of other calls. The loop sees either in place; one event tells of the whole call, and one
``answer`` makes the whole answer. Everything else takes the general way, with the same results.

**Windows.** A call's window has room for the largest message and opens again as messages are worked off. The
connection's opens again at once: what a client may leave here is bounded by ``Held``, which refuses a call, and not by
a window, at which all calls could wait for the rest of one another's messages.

**Errors.** What breaks a call resets that call. What breaks the connection says GOAWAY, and nothing is read any more.
"""

from collections.abc import Callable, Hashable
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
    encode_settings,
    frame,
    strip_padding,
    unpack_frame_header,
    window_update,
)
from kvstore.net.http2.headers import HEADER_LIST_BYTES_MAX, HeaderReader
from kvstore.net.http2.limits import BufferQuota, FloodLimiter
from kvstore.net.http2.sender import Sender
from kvstore.net.http2.stream import PREFIX_BYTES, CallReceived, CallRejected, Event, Stream

__all__ = ["Connection"]

_WINDOW: Final = 16 << 20
_SETTINGS_COST: Final = 10


class Connection:
    """``held`` counts what all connections hold, ``message_bytes_max`` bounds a message that comes in."""

    def __init__(self, *, message_bytes_max: int, quota: BufferQuota) -> None:
        self.closed = False
        """GOAWAY is in the output: once that is written, the connection can end."""
        self._sender = Sender()
        self._flood_limiter = FloodLimiter()
        self._headers = HeaderReader(self._flood_limiter)
        self._quota = BufferQuota(quota)
        self.calls = Calls(self._sender, self._flood_limiter, self._quota, message_bytes_max=message_bytes_max)
        self._window = _WINDOW
        self._unparsed = b""
        self._received_bytes = 0
        self._has_preface = False
        self._has_settings = False
        self._block: tuple[int, int, bytearray] | None = None
        """Stream, flags and beginning of a header block that goes on: nothing else may come before its end."""
        settings = encode_settings(
            streams_max=STREAMS_MAX, stream_window=self.calls.window, header_list_bytes_max=HEADER_LIST_BYTES_MAX
        )
        self._sender.put(frame(SETTINGS, 0, 0, settings) + window_update(0, _WINDOW - WINDOW_DEFAULT))

    def receive(self, data: bytes, now: float) -> list[Event]:
        """What the client did with these bytes, which may begin and end anywhere. ``now``: seconds, never falling."""
        if self.closed:
            return []
        self._flood_limiter.now, self._flood_limiter.data_frames_sent = now, self._sender.data_frames_sent
        self._received_bytes += len(data)
        if self._unparsed:
            data = self._unparsed + data
        try:
            offset = 0 if self._has_preface else self._read_preface(data)
            self._unparsed = data[self._read_frames(data, offset) if self._has_preface else offset :]
        except Http2ConnectionError as error:
            self.close(error.code, error.text)
        if self._window < _WINDOW // 2:
            self._sender.put(window_update(0, _WINDOW - self._window))
            self._window = _WINDOW
        events, self.calls.events = self.calls.events, []
        return events

    def take_output(self) -> bytes:
        """What is to be written."""
        return self._sender.take()

    def close(self, code: ErrorCode = ErrorCode.NO_ERROR, text: str = "") -> None:
        """Says that no further call will be seen, and cancels those that are open."""
        if self.closed:
            return
        self.closed = True
        self._end_block()
        for stream_id in list(self.calls.open):
            self.calls.cancel(stream_id)
        last = self.calls.last_id.to_bytes(4, "big")
        self._sender.put(frame(GOAWAY, 0, 0, last + code.to_bytes(4, "big") + text.encode("utf-8")))

    def incomplete(self) -> set[Hashable]:
        """Identify everything that the client has begun to send and is free to finish.

        An identifier stays the same while more bytes arrive, so comparing two results detects a slow sender.
        """
        parts: set[Hashable] = {
            ("message", stream_id, stream.messages_received)
            for stream_id, stream in self.calls.open.items()
            # Behind unprocessed messages, the client may be waiting for flow control.
            if stream.reader is not None and stream.reader.incomplete_bytes and not stream.unconsumed_bytes
        }
        if not self._has_settings:
            parts.add("preface")
        if self._unparsed:
            parts.add(("frame", self._received_bytes - len(self._unparsed)))
        if self._block is not None:
            parts.add(("headers", self._block[0]))
        return parts

    def disable_flood_limit(self) -> None:
        """The client is known to mean well: frames that cost it little are no flood."""
        self._flood_limiter.disable()

    @property
    def has_output(self) -> bool:
        """Whether ``take_output`` would give anything now."""
        return self._sender.has_output

    @property
    def queued_bytes(self) -> int:
        """Of answers that the client gives no window for."""
        return self._sender.queued_bytes

    @property
    def buffered_bytes(self) -> int:
        """Of what the client sent and nobody has worked off, or could."""
        return self._quota.bytes

    # Frames

    def _read_preface(self, data: bytes) -> int:
        if not PREFACE.startswith(data[: len(PREFACE)]):
            raise Http2ConnectionError(ErrorCode.PROTOCOL_ERROR, "this is not HTTP/2")
        self._has_preface = len(data) >= len(PREFACE)
        return len(PREFACE) if self._has_preface else 0

    def _read_frames(self, data: bytes, offset: int) -> int:
        """Reads the frames that are complete; returns where the next one begins. Raises ConnectionBroken."""
        calls, heads, end = self.calls, self._headers.cache, len(data)
        while end - offset >= FRAME_HEADER_BYTES:
            high, low, kind, flags, stream_id = unpack_frame_header(data, offset)
            begin = offset + FRAME_HEADER_BYTES
            size = high << 8 | low
            offset = begin + size
            if size > FRAME_BYTES_MAX:
                raise Http2ConnectionError(ErrorCode.FRAME_SIZE_ERROR, f"a frame of {size} bytes")
            if offset > end:
                return begin - FRAME_HEADER_BYTES
            if self._block is not None:
                pass
            elif kind == DATA and flags == END_STREAM:
                stream = calls.open.get(stream_id)
                if (
                    stream is not None
                    and stream.is_new
                    and size >= PREFIX_BYTES
                    and not data[begin]
                    and int.from_bytes(data[begin + 1 : begin + PREFIX_BYTES], "big") == size - PREFIX_BYTES
                ):
                    stream.is_new, stream.half_closed = False, True
                    calls.events.append(CallReceived(stream_id, stream.head, data[begin + PREFIX_BYTES : offset]))
                    self._window -= size
                    continue
            elif kind == HEADERS and flags == END_HEADERS:
                head = heads.get(data[begin:offset])
                if (
                    head is not None
                    and stream_id > calls.last_id
                    and stream_id & 0x80000001 == 1
                    and len(calls.open) < STREAMS_MAX
                ):
                    calls.last_id = stream_id
                    calls.open[stream_id] = Stream(head, self._sender.peer.stream_window)
                    continue
            self._on_frame(kind, flags, stream_id & 0x7FFFFFFF, data[begin:offset])
        return offset

    def _on_frame(self, kind: int, flags: int, stream_id: int, payload: bytes) -> None:
        """Any frame."""
        if not self._has_settings and (kind != SETTINGS or flags & ACK):
            raise Http2ConnectionError(ErrorCode.PROTOCOL_ERROR, "the first frame must be SETTINGS")
        if (self._block is None) == (kind == CONTINUATION):
            raise Http2ConnectionError(
                ErrorCode.PROTOCOL_ERROR, "CONTINUATION follows unfinished headers, nothing else"
            )
        if kind >= len(_HANDLERS):
            self._flood_limiter.spend(1)  # kinds that nobody knows are ignored
            return
        try:
            _HANDLERS[kind](self, flags, stream_id, payload)
        except Http2StreamError as error:
            self.calls.reset(stream_id, error.code)
        except CallRejected as refused:
            self.calls.reject(stream_id, refused.status, refused.text)

    def _on_data(self, flags: int, stream_id: int, payload: bytes) -> None:
        self._window -= len(payload)
        if self._window < 0:
            raise Http2ConnectionError(ErrorCode.FLOW_CONTROL_ERROR, "DATA beyond the connection's window")
        self.calls.on_data(flags, stream_id, payload)

    def _on_headers(self, flags: int, stream_id: int, payload: bytes) -> None:
        block = strip_padding(flags, payload)
        if flags & PRIORITY_FLAG:
            if len(block) < PRIORITY_BYTES:
                raise Http2ConnectionError(ErrorCode.FRAME_SIZE_ERROR, "HEADERS without the priority that they promise")
            block = block[PRIORITY_BYTES:]
        if flags & END_HEADERS:
            self._on_header_block(flags, stream_id, block)
        else:
            self._block = (stream_id, flags, bytearray())
            self._add_to_block(block)

    def _on_continuation(self, flags: int, stream_id: int, payload: bytes) -> None:
        assert self._block is not None, "a CONTINUATION without a beginning was refused"
        block_id, block_flags, _ = self._block
        if stream_id != block_id:
            raise Http2ConnectionError(
                ErrorCode.PROTOCOL_ERROR, f"CONTINUATION of {stream_id} within that of {block_id}"
            )
        self._flood_limiter.spend(1)
        self._add_to_block(payload)
        if flags & END_HEADERS:
            self._on_header_block(block_flags, stream_id, self._end_block())

    def _add_to_block(self, part: bytes) -> None:
        assert self._block is not None, "it has begun"
        block = self._block[2]
        block += part
        within_quota = self._quota.add(len(part))
        if len(block) > HEADER_LIST_BYTES_MAX:
            raise Http2ConnectionError(
                ErrorCode.ENHANCE_YOUR_CALM, f"headers of more than {HEADER_LIST_BYTES_MAX} bytes"
            )
        if not within_quota:
            raise Http2ConnectionError(ErrorCode.ENHANCE_YOUR_CALM, "too much of what clients sent waits for its end")

    def _end_block(self) -> bytes:
        """All of it, if one has begun."""
        if self._block is None:
            return b""
        block, self._block = bytes(self._block[2]), None
        self._quota.add(-len(block))
        return block

    def _on_header_block(self, flags: int, stream_id: int, block: bytes) -> None:
        """Headers begin a call or end the client's side of one. Each block is read: the next may refer to it."""
        if stream_id <= self.calls.last_id:
            self._headers.decode(block)
            self.calls.on_trailers(flags, stream_id)
            return
        if not stream_id & 1:
            raise Http2ConnectionError(ErrorCode.PROTOCOL_ERROR, f"a client cannot begin stream {stream_id}")
        self.calls.last_id = stream_id
        self.calls.on_headers(flags, stream_id, self._headers.read(block))

    def _on_priority(self, _flags: int, stream_id: int, payload: bytes) -> None:
        if not stream_id:
            raise Http2ConnectionError(ErrorCode.PROTOCOL_ERROR, "PRIORITY of the connection")
        self._flood_limiter.spend(1)
        if len(payload) != PRIORITY_BYTES:
            raise Http2StreamError(ErrorCode.FRAME_SIZE_ERROR, f"PRIORITY of {len(payload)} bytes")

    def _on_reset(self, _flags: int, stream_id: int, payload: bytes) -> None:
        _check_size(payload, 4, "RST_STREAM")
        self.calls.on_reset(stream_id)

    def _on_settings(self, flags: int, stream_id: int, payload: bytes) -> None:
        _check_stream_zero(stream_id, "SETTINGS")
        if flags & ACK:
            _check_size(payload, 0, "an acknowledgement of SETTINGS")
            return
        self._has_settings = True
        self._flood_limiter.spend(_SETTINGS_COST + len(self.calls.open))
        before = self._sender.peer.stream_window
        self._sender.peer.update(payload)
        self._sender.put(frame(SETTINGS, ACK, 0))
        if change := self._sender.peer.stream_window - before:
            self.calls.change_windows(change)

    def _on_push_promise(self, _flags: int, _stream_id: int, _payload: bytes) -> None:
        raise Http2ConnectionError(ErrorCode.PROTOCOL_ERROR, "a client cannot push")

    def _on_ping(self, flags: int, stream_id: int, payload: bytes) -> None:
        _check_stream_zero(stream_id, "PING")
        _check_size(payload, 8, "PING")
        self._flood_limiter.spend(1)
        if not flags & ACK:
            self._sender.put(frame(PING, ACK, 0, payload))

    def _on_goaway(self, _flags: int, stream_id: int, _payload: bytes) -> None:
        """The client will begin no more calls; those that it has go on."""
        _check_stream_zero(stream_id, "GOAWAY")
        self._flood_limiter.spend(1)

    def _on_window_update(self, _flags: int, stream_id: int, payload: bytes) -> None:
        _check_size(payload, 4, "WINDOW_UPDATE")
        self._flood_limiter.spend(1)
        increment = int.from_bytes(payload, "big") & 0x7FFFFFFF
        if stream_id:
            self.calls.on_window_update(stream_id, increment)
        else:
            for drained_id in self._sender.update_window(increment):
                self.calls.on_drained(drained_id)


def _check_size(payload: bytes, size: int, frame_name: str) -> None:
    if len(payload) != size:
        raise Http2ConnectionError(ErrorCode.FRAME_SIZE_ERROR, f"{frame_name} of {len(payload)} bytes")


def _check_stream_zero(stream_id: int, frame_name: str) -> None:
    if stream_id:
        raise Http2ConnectionError(ErrorCode.PROTOCOL_ERROR, f"{frame_name} of stream {stream_id}")


_HANDLERS: Final[tuple[Callable[[Connection, int, int, bytes], None], ...]] = (
    Connection._on_data,  # noqa: SLF001  a table of its own methods, by kind of frame
    Connection._on_headers,  # noqa: SLF001
    Connection._on_priority,  # noqa: SLF001
    Connection._on_reset,  # noqa: SLF001
    Connection._on_settings,  # noqa: SLF001
    Connection._on_push_promise,  # noqa: SLF001
    Connection._on_ping,  # noqa: SLF001
    Connection._on_goaway,  # noqa: SLF001
    Connection._on_window_update,  # noqa: SLF001
    Connection._on_continuation,  # noqa: SLF001
)
