"""Messages in DATA: a byte that says whether it is compressed, four that say how long it is, then the message.

Messages and frames know nothing of each other: a frame may hold many messages, a message may take many frames.
"""

import zlib
from typing import Final

from kvproto.status import Code

__all__ = ["PREFIX_BYTES", "CallRefused", "MessageReader"]

PREFIX_BYTES: Final = 5

_PIECES_MAX: Final = 1024
"""Of a message that is not whole: each takes memory of its own, however small it is."""

_WINDOW_BITS: Final = {"gzip": zlib.MAX_WBITS | 16, "deflate": zlib.MAX_WBITS}


class CallRefused(Exception):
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
        at = 0
        if self._pieces:
            piece = data[: self._missing]
            self._pieces.append(piece)
            self._missing -= len(piece)
            if self._missing:
                if len(self._pieces) >= _PIECES_MAX:
                    self._pieces = [b"".join(self._pieces)]
                return messages
            whole, self._pieces = b"".join(self._pieces), []
            messages.append(self._plain(whole) if self._is_compressed else whole)
            at = len(piece)
        elif self._prefix:
            data, self._prefix = self._prefix + data, b""
        while len(data) - at >= PREFIX_BYTES:
            begin = at + PREFIX_BYTES
            is_compressed, size = bool(data[at]), int.from_bytes(data[at + 1 : begin], "big")
            if size > self._bytes_max:
                raise CallRefused(
                    Code.RESOURCE_EXHAUSTED,
                    f"grpc: received message larger than max ({size} vs. {self._bytes_max})",
                )
            at = begin + size
            if at > len(data):
                self._pieces.append(data[begin:])
                self._is_compressed, self._size, self._missing = is_compressed, size, at - len(data)
                return messages
            messages.append(self._plain(data[begin:at]) if is_compressed else data[begin:at])
        self._prefix = data[at:]
        return messages

    def _plain(self, message: bytes) -> bytes:
        """Never makes more than a message may have, however little it was compressed to."""
        window_bits = _WINDOW_BITS.get(self._encoding)
        if window_bits is None:
            raise CallRefused(Code.UNIMPLEMENTED, f"grpc: a message compressed by {self._encoding!r}")
        inflating = zlib.decompressobj(window_bits)
        try:
            plain = inflating.decompress(message, self._bytes_max + 1)
        except zlib.error as error:
            raise CallRefused(Code.INTERNAL, f"grpc: failed to decompress the message: {error}") from None
        if len(plain) > self._bytes_max:
            raise CallRefused(
                Code.RESOURCE_EXHAUSTED, f"grpc: message after decompression larger than max ({self._bytes_max})"
            )
        if not inflating.eof:
            raise CallRefused(Code.INTERNAL, "grpc: failed to decompress the message: it is cut off")
        return plain
