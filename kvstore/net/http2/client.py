"""The client side of an HTTP/2 connection (RFC 9113) that carries one streaming gRPC call, without I/O.

Nodes send Paxos messages with this client instead of grpcio's, which is slower because it hands every message to
another thread and then has to wake the sending task.
"""

from struct import Struct
from typing import Final
from urllib.parse import unquote

from hpack import Decoder, HPACKError
from kvproto.status import Code

from kvstore.net.http2 import frames
from kvstore.net.http2.frames import ErrorCode, Http2ConnectionError, PeerSettings, frame
from kvstore.net.http2.headers import HEADER_LIST_BYTES_MAX, encode_header_block
from kvstore.net.http2.stream import CallRejected, MessageReader

_STREAM_ID: Final = 1
_GOAWAY_TEXT_OFFSET: Final = 8  # the text follows the last stream id and the error code
_RESPONSE_BYTES_MAX: Final = 1 << 20
_STATUS_NAMES: Final = {str(code.value): code.name for code in Code}
# Packs the header of a DATA frame: 32 bits with the 24-bit length and the type (0 for DATA), a zero byte for the flags,
# and the stream id.
_pack_data_header: Final = Struct(">LxL").pack
_pack_message_prefix: Final = Struct(">xL").pack  # gRPC's compression flag (0) and the message length


def goaway_text(data: bytes) -> str | None:
    """Return the explanation in a GOAWAY frame, or None if `data` does not start with such a frame."""
    is_goaway = data[3:4] == bytes([frames.GOAWAY])  # the frame type follows the three length bytes
    if not is_goaway:
        return None
    payload = data[frames.FRAME_HEADER_BYTES :]
    return payload[_GOAWAY_TEXT_OFFSET:].decode(errors="replace")


class ClientCall:
    """One bidirectional call. The caller passes incoming bytes to `receive` and writes the result of `take_output`.

    Args:
        path: The method, as `/package.Service/Name`.
        authority: The server's `HOST:PORT`.
        scheme: `http` or `https`.

    Attributes:
        end_reason: The gRPC status or the error that ended the call, or None while it is open.
        awaits_ping_reply: Whether the last `ping` is unanswered.
    """

    def __init__(self, path: str, *, authority: str, scheme: str) -> None:
        self.end_reason: str | None = None
        self.awaits_ping_reply = False
        self._settings = PeerSettings()
        # The two windows say how many more bytes the server's flow control allows. `_unsent` is the rest of a message
        # that did not fit into them.
        self._connection_window = frames.WINDOW_DEFAULT
        self._stream_window = frames.WINDOW_DEFAULT
        self._unsent = memoryview(b"")
        # Input that does not form a whole frame or header block yet.
        self._unparsed = b""
        self._header_block = b""
        # Whether the current header block ends the stream, and so carries the gRPC status.
        self._headers_end_stream = False
        self._is_half_closed = False
        # Response data for which no WINDOW_UPDATE has been sent yet.
        self._unacknowledged_bytes = 0
        self._decoder = Decoder(HEADER_LIST_BYTES_MAX)
        self._reader = MessageReader(bytes_max=_RESPONSE_BYTES_MAX)

        target = ((":method", "POST"), (":scheme", scheme), (":path", path), (":authority", authority))
        block = encode_header_block(*target, ("content-type", "application/grpc"), ("te", "trailers"))
        self._output: list[bytes | memoryview] = [
            frames.PREFACE,
            frame(frames.SETTINGS, flags=0, stream_id=0),
            frame(frames.HEADERS, frames.END_HEADERS, _STREAM_ID, block),
        ]

    @property
    def can_send(self) -> bool:
        """Whether the call is open, and no part of the previous message is still blocked by flow control."""
        return not (self._unsent or self._is_half_closed or self.end_reason)

    def send(self, message: bytes) -> None:
        """Queue a request message. Requires `can_send`."""
        assert not self._unsent, "the previous message is incomplete"
        data = _pack_message_prefix(len(message)) + message
        size = len(data)
        if size <= min(self._connection_window, self._stream_window, self._settings.frame_bytes_max):
            self._output += (_pack_data_header(size << 8, _STREAM_ID), data)
            self._connection_window -= size
            self._stream_window -= size
        else:
            self._unsent = memoryview(data)
            self._frame_unsent()

    def ping(self) -> None:
        """Queue a PING frame."""
        self.awaits_ping_reply = True
        self._output.append(frame(frames.PING, flags=0, stream_id=0, payload=bytes(8)))

    def half_close(self) -> None:
        """End the request stream. Requires `can_send`."""
        assert self.can_send
        self._is_half_closed = True
        self._output.append(frame(frames.DATA, frames.END_STREAM, _STREAM_ID))

    def take_output(self) -> bytes:
        """Remove and return the bytes for the socket."""
        output, self._output = self._output, []
        return b"".join(output)

    def receive(self, data: bytes) -> list[bytes]:
        """Process bytes from the socket and return the completed response messages. Invalid input ends the call."""
        data = self._unparsed + data
        offset = 0
        messages: list[bytes] = []
        try:
            while self.end_reason is None and len(data) - offset >= frames.FRAME_HEADER_BYTES:
                size_high, size_low, kind, flags, stream_id = frames.unpack_frame_header(data, offset)
                begin = offset + frames.FRAME_HEADER_BYTES
                size = size_high << 8 | size_low
                if size > frames.FRAME_BYTES_MAX:
                    raise Http2ConnectionError(ErrorCode.FRAME_SIZE_ERROR, "the server does not speak HTTP/2")
                if begin + size > len(data):
                    break
                offset = begin + size
                if kind == frames.DATA:
                    messages += self._on_data(flags, data[begin:offset])
                else:
                    self._on_control_frame(kind, flags, stream_id, data[begin:offset])
        except (Http2ConnectionError, CallRejected, HPACKError) as error:
            self.end_reason = f"protocol error: {error}"
        self._unparsed = data[offset:]
        self._frame_unsent()
        return messages

    def _frame_unsent(self) -> None:
        """Move as much of the unsent message to the output as flow control allows."""
        unsent = self._unsent
        frame_bytes_max = self._settings.frame_bytes_max
        while unsent:
            size = min(len(unsent), self._connection_window, self._stream_window, frame_bytes_max)
            if size <= 0:
                break
            self._output += (_pack_data_header(size << 8, _STREAM_ID), unsent[:size])
            unsent = unsent[size:]
            self._connection_window -= size
            self._stream_window -= size
        self._unsent = unsent

    def _on_data(self, flags: int, payload: bytes) -> list[bytes]:
        """Handle a DATA frame, and return the response messages that it completes."""
        self._unacknowledged_bytes += len(payload)
        if self._unacknowledged_bytes >= frames.WINDOW_DEFAULT // 2:
            self._output.append(frames.window_update(0, self._unacknowledged_bytes))
            self._output.append(frames.window_update(_STREAM_ID, self._unacknowledged_bytes))
            self._unacknowledged_bytes = 0
        if flags & frames.END_STREAM:
            self.end_reason = "the call ended without a status"
        return self._reader.feed(frames.strip_padding(flags, payload))

    def _on_control_frame(self, kind: int, flags: int, stream_id: int, payload: bytes) -> None:
        match kind:
            case frames.WINDOW_UPDATE if stream_id == 0:
                self._connection_window += int.from_bytes(payload, "big") & frames.WINDOW_MAX
            case frames.WINDOW_UPDATE:
                self._stream_window += int.from_bytes(payload, "big") & frames.WINDOW_MAX
            case frames.SETTINGS if not flags & frames.ACK:
                old_window = self._settings.stream_window
                self._settings.update(payload)
                self._stream_window += self._settings.stream_window - old_window
                self._output.append(frame(frames.SETTINGS, frames.ACK, 0))
            case frames.PING if not flags & frames.ACK:
                self._output.append(frame(frames.PING, frames.ACK, 0, payload))
            case frames.PING:
                self.awaits_ping_reply = False
            case frames.HEADERS:
                self._headers_end_stream = bool(flags & frames.END_STREAM)
                priority_bytes = frames.PRIORITY_BYTES if flags & frames.PRIORITY_FLAG else 0
                self._on_header_fragment(flags, frames.strip_padding(flags, payload)[priority_bytes:])
            case frames.CONTINUATION:
                self._on_header_fragment(flags, payload)
            case frames.RST_STREAM:
                self.end_reason = f"the call was reset with HTTP/2 error {int.from_bytes(payload[:4], 'big')}"
            case frames.GOAWAY:
                text = payload[_GOAWAY_TEXT_OFFSET:].decode(errors="replace")
                self.end_reason = text or "the server is closing the connection"

    def _on_header_fragment(self, flags: int, fragment: bytes) -> None:
        """Collect a header block. Once it is complete, end the call if it carries an HTTP error or the final status."""
        self._header_block += fragment
        if len(self._header_block) > HEADER_LIST_BYTES_MAX:
            raise Http2ConnectionError(ErrorCode.ENHANCE_YOUR_CALM, f"headers exceed {HEADER_LIST_BYTES_MAX} bytes")
        if not flags & frames.END_HEADERS:
            return
        fields = {str(name): str(value) for name, value in self._decoder.decode(self._header_block)}
        self._header_block = b""
        if fields.get(":status", "200") != "200":
            self.end_reason = f"HTTP status {fields[':status']}"
        elif self._headers_end_stream:
            status = _STATUS_NAMES.get(fields.get("grpc-status", ""), "UNKNOWN")
            text = unquote(fields.get("grpc-message", ""))
            self.end_reason = f"{status} {text}".rstrip()
