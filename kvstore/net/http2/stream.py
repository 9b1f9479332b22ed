"""Per-stream state, gRPC message framing, and the events that `ServerConnection.receive` returns.

A gRPC message is prefixed by a one-byte compression flag and a four-byte length. Message boundaries are independent of
DATA frame boundaries. Each gRPC call is one HTTP/2 stream; the class `Calls` holds one connection's streams.
"""

import re
import zlib
from collections import deque
from typing import Final, NamedTuple, TypeAlias

from kvproto.status import Code

from kvstore.net.http2.frames import ErrorCode, Http2StreamError
from kvstore.net.http2.headers import RequestHeaders

MESSAGE_PREFIX_BYTES: Final = 5

_PIECES_MAX: Final = 1024
"""An incomplete message is kept as a list of byte strings, one for each DATA frame that has carried a part of it.

Once the list is this long, its items are joined into one, to bound Python's overhead per object.
"""

# The approximate memory of a piece, apart from its data.
_PIECE_OVERHEAD_BYTES: Final = 56

_SMALL_BODY_BYTES: Final = 64 << 10  # see `BodyReader.missing_bytes`

# zlib's `wbits` argument for each supported `grpc-encoding`. Adding 16 selects the gzip format.
_WINDOW_BITS: Final = {"gzip": zlib.MAX_WBITS | 16, "deflate": zlib.MAX_WBITS}

ResponseData: TypeAlias = bytes | list[bytes] | tuple[bytes, ...]
"""One message, a list of the consecutive pieces of one message, or a tuple of several whole messages."""


class CallRejected(Exception):
    """The call is valid HTTP/2 but must fail with a gRPC status."""

    def __init__(self, status: Code, text: str) -> None:
        super().__init__(text)
        self.status = status
        self.text = text


class Compressed(bytes):
    """A compressed message. The application decompresses it only after admitting the call."""

    __slots__ = ()

    def inflate(self, encoding: str, *, bytes_max: int) -> bytes:
        """Decompress with the call's `grpc-encoding`. Raise `CallRejected` if that fails or exceeds `bytes_max`."""
        window_bits = _WINDOW_BITS.get(encoding)
        if window_bits is None:
            raise CallRejected(Code.UNIMPLEMENTED, f"grpc: unsupported message encoding {encoding!r}")
        decompressor = zlib.decompressobj(window_bits)
        try:
            plain = decompressor.decompress(self, bytes_max + 1)
        except zlib.error as error:
            raise CallRejected(Code.INTERNAL, f"grpc: failed to decompress the message: {error}") from None
        if len(plain) > bytes_max:
            raise CallRejected(
                Code.RESOURCE_EXHAUSTED, f"grpc: message after decompression larger than max ({bytes_max})"
            )
        if not decompressor.eof:
            raise CallRejected(Code.INTERNAL, "grpc: failed to decompress the message: truncated data")
        return plain


class MessageReader:
    """Reassembles the messages of one call from DATA frames.

    A *piece* is the part of a message that one frame carries. The pieces are joined when the message is complete, to
    avoid repeated copying.
    """

    __slots__ = ("_bytes_max", "_is_compressed", "_pieces", "_prefix", "_size", "missing_bytes")

    def __init__(self, *, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        self._prefix = b""  # an incomplete length prefix
        # These describe the incomplete message, if there is one.
        self._pieces: list[bytes] = []
        self._size = 0
        self.missing_bytes = 0
        self._is_compressed = False

    @property
    def incomplete_bytes(self) -> int:
        """The bytes received so far of an incomplete message."""
        if not self._pieces:
            return len(self._prefix)
        return MESSAGE_PREFIX_BYTES + self._size - self.missing_bytes

    @property
    def held_bytes(self) -> int:
        """The approximate memory of an incomplete message."""
        return self.incomplete_bytes + _PIECE_OVERHEAD_BYTES * len(self._pieces)

    def feed(self, data: bytes) -> list[bytes]:
        """Consume a DATA payload, and return the messages that it completes.

        Raises:
            CallRejected: If a message is too large.
        """
        messages: list[bytes] = []
        offset = 0
        if self._pieces:
            piece = data[: self.missing_bytes]
            self._pieces.append(piece)
            self.missing_bytes -= len(piece)
            if self.missing_bytes:
                if len(self._pieces) >= _PIECES_MAX:
                    self._pieces = [b"".join(self._pieces)]
                return messages
            message = b"".join(self._pieces)
            self._pieces = []
            messages.append(Compressed(message) if self._is_compressed else message)
            offset = len(piece)
        elif self._prefix:
            data = self._prefix + data
            self._prefix = b""
        else:
            # Fast path: the payload is usually one whole, uncompressed message. The compression flag of such a message
            # is zero, so its five prefix bytes, read as one number, equal its size.
            size = int.from_bytes(data[:MESSAGE_PREFIX_BYTES])
            if size == len(data) - MESSAGE_PREFIX_BYTES and size <= self._bytes_max:
                return [data[MESSAGE_PREFIX_BYTES:]]

        while len(data) - offset >= MESSAGE_PREFIX_BYTES:
            begin = offset + MESSAGE_PREFIX_BYTES
            is_compressed = bool(data[offset])
            size = int.from_bytes(data[offset + 1 : begin], "big")
            if size > self._bytes_max:
                raise CallRejected(
                    Code.RESOURCE_EXHAUSTED,
                    f"grpc: received message larger than max ({size} vs. {self._bytes_max})",
                )
            offset = begin + size
            if offset > len(data):
                self._pieces.append(data[begin:])
                self._is_compressed = is_compressed
                self._size = size
                self.missing_bytes = offset - len(data)
                return messages
            message = data[begin:offset]
            messages.append(Compressed(message) if is_compressed else message)
        self._prefix = data[offset:]
        return messages


class BodyReader:
    """Collects the body of a request that is not gRPC.

    Args:
        content_length: The value of that header, if the request has it.

    Raises:
        Http2StreamError: If `content_length` is not a number.
    """

    __slots__ = ("_bytes_max", "_length", "data")

    def __init__(self, content_length: str | None, *, bytes_max: int) -> None:
        if content_length is not None and not re.fullmatch(r"[0-9]{1,20}", content_length):
            raise Http2StreamError(ErrorCode.PROTOCOL_ERROR, "malformed content-length")
        self._length = None if content_length is None else int(content_length)
        self._bytes_max = bytes_max
        self.data = bytearray()

    @property
    def is_too_large(self) -> bool:
        """Whether more than the allowed size has arrived."""
        return len(self.data) > self._bytes_max

    @property
    def missing_bytes(self) -> int:
        """How much has yet to arrive. A body of unknown length that is already large may reach the allowed size."""
        if self._length is not None:
            return max(0, min(self._length, self._bytes_max) - len(self.data))
        return self._bytes_max - len(self.data) if len(self.data) > _SMALL_BODY_BYTES else 0

    def finish(self) -> bytes:
        """Return the body, or raise `Http2StreamError` if it does not have the announced length."""
        if self._length not in (None, len(self.data)):
            raise Http2StreamError(ErrorCode.PROTOCOL_ERROR, "the body does not match its content-length")
        return bytes(self.data)


class Stream:
    """The state of one call. Defaults are class attributes, which keeps creating a stream cheap."""

    # Receiving
    awaits_first_message = True
    """No event has been emitted for this call yet."""
    half_closed = False
    """The client has sent END_STREAM."""
    reader: MessageReader | None = None
    body: BodyReader | None = None
    """Takes the place of `reader` if the request is not gRPC, until the request is complete."""
    messages_received = 0
    receive_window = 0
    """Bytes that the client may still send. Initialized together with `reader` or `body`."""
    unconsumed_bytes = 0
    """Size of the messages, with their prefixes, that the application has not yet passed to `Calls.consume`."""
    header_bytes = 0
    """Memory used by the headers, or 0 if they are shared through the connection's cache of decoded headers."""
    charged_bytes = 0
    """Bytes of this call that are included in `Calls.buffered_bytes`."""

    # Sending
    headers_sent = False
    send_queue: deque[memoryview] | None = None
    """Data that is blocked by flow control."""
    trailers: bytes | None = None
    """The header block to send once `send_queue` is empty. If it is empty, the stream ends without trailers."""

    def __init__(self, headers: RequestHeaders, send_window: int) -> None:
        self.headers = headers
        self.send_window = send_window
        """Bytes that the server may still send."""


class CallStarted(NamedTuple):
    """A new call.

    This is normally emitted just before the call's first `MessageReceived` or `HalfClosed`. For a call that
    `Calls.starts_early` selects, it is emitted earlier, as soon as the headers arrive.
    """

    stream_id: int
    headers: RequestHeaders


class MessageReceived(NamedTuple):
    """A request message. Call `Calls.consume` after processing it."""

    stream_id: int
    message: bytes


class HalfClosed(NamedTuple):
    """The client will send no more messages on this call."""

    stream_id: int


class UnaryCallReceived(NamedTuple):
    """A complete unary request: `CallStarted`, `MessageReceived` and `HalfClosed` in one event."""

    stream_id: int
    headers: RequestHeaders
    message: bytes


class HttpRequestReceived(NamedTuple):
    """A complete request that is not gRPC. `body` is None if it is too large, and the rest of it is then discarded."""

    stream_id: int
    headers: RequestHeaders
    body: bytes | None


class Cancelled(NamedTuple):
    """The call was aborted, and responses to it are discarded."""

    stream_id: int


class Drained(NamedTuple):
    """The call's send queue is empty, so the application can send again."""

    stream_id: int


Event: TypeAlias = (
    CallStarted | MessageReceived | HalfClosed | UnaryCallReceived | HttpRequestReceived | Cancelled | Drained
)

make_event: Final = tuple.__new__
"""Builds an event from its class and a tuple of its fields, in half the time of the constructor."""
