"""Messages in DATA: a byte that says whether it is compressed, four that say how long it is, then the message.

Messages and frames know nothing of each other: a frame may hold many messages, a message may take many frames.

One call as the connection keeps it: how far each side has got, and what either window still allows.

What a client did, in the order in which it did it: what ``Connection.receive`` returns.
"""

import zlib
from collections import deque
from typing import Final, NamedTuple, TypeAlias

from kvproto.status import Code

from kvstore.net.http2.headers import RequestHead

__all__ = [
    "PREFIX_BYTES",
    "CallReceived",
    "CallRejected",
    "CallStarted",
    "Cancelled",
    "Drained",
    "Event",
    "HalfClosed",
    "MessageReader",
    "MessageReceived",
    "Stream",
]

PREFIX_BYTES: Final = 5

_PIECES_MAX: Final = 1024
"""Of a message that is not whole: each takes memory of its own, however small it is."""

_WINDOW_BITS: Final = {"gzip": zlib.MAX_WBITS | 16, "deflate": zlib.MAX_WBITS}


class CallRejected(Exception):
    """A call that is well-formed HTTP/2 and can still not be taken: the client gets this status."""

    def __init__(self, status: Code, text: str) -> None:
        super().__init__(text)
        self.status = status
        self.text = text


class MessageReader:
    """The messages of one call. A large one stays in pieces until it is whole: copying costs more than reading it."""

    __slots__ = ("_bytes_max", "_encoding", "_is_compressed", "_missing", "_pieces", "_prefix", "_size")

    def __init__(self, encoding: str, *, bytes_max: int) -> None:
        self._encoding = encoding
        self._bytes_max = bytes_max
        self._prefix = b""
        """The beginning of one that is not whole."""
        self._pieces: list[bytes] = []
        """Of a message whose end has not come, and of which this is known:"""
        self._size = self._missing = 0
        self._is_compressed = False

    @property
    def incomplete_bytes(self) -> int:
        """Of a message whose end has not come."""
        return PREFIX_BYTES + self._size - self._missing if self._pieces else len(self._prefix)

    def feed(self, data: bytes) -> list[bytes]:
        """Messages that are complete now. Raises CallRefused."""
        messages: list[bytes] = []
        offset = 0
        if self._pieces:
            piece = data[: self._missing]
            self._pieces.append(piece)
            self._missing -= len(piece)
            if self._missing:
                if len(self._pieces) >= _PIECES_MAX:
                    self._pieces = [b"".join(self._pieces)]
                return messages
            message, self._pieces = b"".join(self._pieces), []
            messages.append(self._decompress(message) if self._is_compressed else message)
            offset = len(piece)
        elif self._prefix:
            data, self._prefix = self._prefix + data, b""
        while len(data) - offset >= PREFIX_BYTES:
            begin = offset + PREFIX_BYTES
            is_compressed, size = bool(data[offset]), int.from_bytes(data[offset + 1 : begin], "big")
            if size > self._bytes_max:
                raise CallRejected(
                    Code.RESOURCE_EXHAUSTED,
                    f"grpc: received message larger than max ({size} vs. {self._bytes_max})",
                )
            offset = begin + size
            if offset > len(data):
                self._pieces.append(data[begin:])
                self._is_compressed, self._size, self._missing = is_compressed, size, offset - len(data)
                return messages
            messages.append(self._decompress(data[begin:offset]) if is_compressed else data[begin:offset])
        self._prefix = data[offset:]
        return messages

    def _decompress(self, message: bytes) -> bytes:
        """Never makes more than a message may have, however little it was compressed to."""
        window_bits = _WINDOW_BITS.get(self._encoding)
        if window_bits is None:
            raise CallRejected(Code.UNIMPLEMENTED, f"grpc: a message compressed by {self._encoding!r}")
        decompressor = zlib.decompressobj(window_bits)
        try:
            plain = decompressor.decompress(message, self._bytes_max + 1)
        except zlib.error as error:
            raise CallRejected(Code.INTERNAL, f"grpc: failed to decompress the message: {error}") from None
        if len(plain) > self._bytes_max:
            raise CallRejected(
                Code.RESOURCE_EXHAUSTED, f"grpc: message after decompression larger than max ({self._bytes_max})"
            )
        if not decompressor.eof:
            raise CallRejected(Code.INTERNAL, "grpc: failed to decompress the message: it is cut off")
        return plain


class Stream:
    """The defaults are those of a call that came in one piece and is answered in one: most calls need no more."""

    # In
    is_new = True
    """Nobody has heard of it: all that came is its head."""
    half_closed = False
    """The client has ended its side."""
    reader: MessageReader | None = None
    messages_received = 0
    receive_window = 0
    """What the client may still send; counted from the first reading on."""
    unconsumed_bytes = 0
    """Of messages that nobody has worked off yet."""
    head_bytes = 0
    """Of a head that was not remembered from another call."""
    buffered_bytes = 0
    """What this call has in the connection's count."""

    # Out
    headers_sent = False
    """The headers of the answer have left."""
    queue: deque[memoryview] | None = None
    """What no window had room for yet."""
    trailers: bytes | None = None
    """How the call ends, once the queue is empty."""

    def __init__(self, head: RequestHead, window: int) -> None:
        self.head = head
        self.window = window
        """What we may still send."""


class CallStarted(NamedTuple):
    """A client said something in a new call: a message, or that there will be none. That follows."""

    stream_id: int
    head: RequestHead


class MessageReceived(NamedTuple):
    stream_id: int
    message: bytes


class HalfClosed(NamedTuple):
    """The client has said all that it will say in this call."""

    stream_id: int


class CallReceived(NamedTuple):
    """``CallStarted``, ``MessageReceived`` and ``HalfClosed`` in one: what most unary calls are."""

    stream_id: int
    head: RequestHead
    message: bytes


class Cancelled(NamedTuple):
    """Nobody waits for this call any more, and nothing can be answered to it."""

    stream_id: int


class Drained(NamedTuple):
    """All that was sent in this call has left: there is room for more."""

    stream_id: int


Event: TypeAlias = CallStarted | MessageReceived | HalfClosed | CallReceived | Cancelled | Drained
