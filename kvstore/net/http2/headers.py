"""What the headers of a call say: its path, how long the client waits, its metadata (the gRPC protocol's "Request").

The same few heads come again and again, so one is made per header block that differs and shared by all its calls.

Header blocks both ways: HPACK (RFC 7541), and the memory of blocks that come again.

**In.** A block means what it meant before as long as nothing has entered the decoder's dynamic table since. Clients put
what repeats into that table with their first calls; from then on a call's headers are the same few bytes, and one
look-up reads them. The table changes: the memory is emptied.

**Out.** Answers use no dynamic table, so the same bytes serve all calls of all connections. An encoder must tell when
its table shrinks, and a client may allow less than the default at any time; the first block of a connection therefore
says that ours has no room at all, and nothing needs to be said later.
"""

import base64
import binascii
import math
import re
from collections.abc import Iterable, Sequence
from functools import lru_cache
from typing import Final, NamedTuple

from hpack import Decoder, Encoder, HPACKError, NeverIndexedHeaderTuple, OversizedHeaderListError
from hpack.table import HeaderTable

from kvstore.net.http2.frames import ErrorCode, Http2ConnectionError, Http2StreamError
from kvstore.net.http2.limits import FloodLimiter

__all__ = [
    "HEADER_LIST_BYTES_MAX",
    "NO_TABLE",
    "RESPONSE_HEADERS",
    "HeaderReader",
    "RequestHead",
    "encode_block",
    "parse_head",
    "status_block",
    "trailers_block",
    "trailers_only_block",
]

_UNITS_S: Final = {"H": 3600.0, "M": 60.0, "S": 1.0, "m": 1e-3, "u": 1e-6, "n": 1e-9}
_NAME: Final = re.compile(rb"[!#$%&'*+.^_`|~0-9a-z-]+")
_PSEUDO: Final = frozenset((b":method", b":scheme", b":path", b":authority"))
_CONNECTION_SPECIFIC: Final = frozenset(
    (b"connection", b"keep-alive", b"proxy-connection", b"transfer-encoding", b"upgrade")
)
_OBJECT_BYTES: Final = 100
"""What Python takes for a field, or for a head, beside its text."""

_RESERVED_HEADERS: Final = frozenset(("content-type", "te", "grpc-encoding", "grpc-accept-encoding", "grpc-timeout"))


class RequestHead(NamedTuple):
    """``http_status`` is 200 where this is gRPC at all, and else what an HTTP client is told."""

    path: str
    timeout_s: float = math.inf
    encoding: str = "identity"
    metadata: tuple[tuple[str, str | bytes], ...] = ()
    http_status: int = 200

    @property
    def size(self) -> int:
        """About so many bytes of memory."""
        texts = sum(len(name) + len(value) + _OBJECT_BYTES for name, value in self.metadata)
        return _OBJECT_BYTES + len(self.path) + texts


def parse_head(fields: Iterable[tuple[bytes, bytes]]) -> RequestHead:
    """Of decoded header fields. Raises StreamBroken where they are malformed (RFC 9113, section 8)."""
    pseudo: dict[bytes, bytes] = {}
    regular: list[tuple[str, str]] = []
    for name, value in fields:
        if name.startswith(b":"):
            if regular or name in pseudo or name not in _PSEUDO:
                raise _malformed(name)
            pseudo[name] = value
        else:
            if not _NAME.fullmatch(name) or name in _CONNECTION_SPECIFIC or (name == b"te" and value != b"trailers"):
                raise _malformed(name)
            if b"\0" in value or b"\r" in value or b"\n" in value:
                raise _malformed(name)
            regular.append((name.decode("ascii"), value.decode("latin-1")))
    for name in (b":method", b":scheme", b":path"):
        if not pseudo.get(name):
            raise _malformed(name)
    named = dict(regular)
    http_status = 200
    if pseudo[b":method"] != b"POST":
        http_status = 405
    elif not re.fullmatch(r"application/grpc([+;].*)?", named.get("content-type", "")):
        http_status = 415
    return RequestHead(
        path=pseudo[b":path"].decode("latin-1"),
        timeout_s=_timeout_s(named.get("grpc-timeout")),
        encoding=named.get("grpc-encoding", "identity"),
        metadata=tuple(_metadata(regular)),
        http_status=http_status,
    )


def _malformed(name: bytes) -> Http2StreamError:
    return Http2StreamError(ErrorCode.PROTOCOL_ERROR, f"malformed headers: {name!r}")


def _timeout_s(text: str | None) -> float:
    """At most eight digits and a unit; all but the first two count as zeros.

    Clients say to the microsecond how long they will still wait. So calls of one breath wait equally long.
    """
    if text is None:
        return math.inf
    if not re.fullmatch(r"[0-9]{1,8}[HMSmun]", text):
        raise _malformed(b"grpc-timeout")
    digits = str(int(text[:-1]))
    return int(digits[:2].ljust(len(digits), "0")) * _UNITS_S[text[-1]]


def _metadata(fields: Iterable[tuple[str, str]]) -> Iterable[tuple[str, str | bytes]]:
    """Binary values come in base64, with or without padding, several of them joined by commas."""
    for name, text in fields:
        if name in _RESERVED_HEADERS:
            continue
        if not name.endswith("-bin"):
            yield name, text
            continue
        for part in text.split(","):
            encoded = part.strip().rstrip("=")
            try:
                yield name, base64.b64decode(encoded + "=" * (-len(encoded) % 4), validate=True)
            except binascii.Error:
                raise _malformed(name.encode()) from None


HEADER_LIST_BYTES_MAX: Final = 64 << 10
"""Of a call's header fields, decoded; and of the block that they come in."""

_CACHE_BYTES_MAX: Final = 64 << 10
_CACHE_ENTRY_BYTES_MAX: Final = 4 << 10
"""A head that takes more is read anew each time."""

_INTERNED_MAX: Final = 8

_FIELDS_PER_TOKEN: Final = 16
"""So many are usual, and cost a client nothing."""

_MANY_RESIZES: Final = re.compile(rb"(?:[\x20-\x3e]|\x3f[\x80-\xff]*[\x00-\x7f]){3}")
"""Two are all that an encoder needs (RFC 7541, section 4.2)."""

NO_TABLE: Final = b"\x20"
"""A dynamic table of no bytes, from here on."""


class _Table(HeaderTable):
    """Counts what enters it."""

    def __init__(self) -> None:
        super().__init__()
        self.insertions = 0

    def add(self, name: bytes, value: bytes) -> None:
        self.insertions += 1
        super().add(name, value)


class HeaderReader:
    """Of one connection: each header block must pass through it, in order."""

    __slots__ = ("_cache_bytes", "_decoder", "_flood_limiter", "_interned", "_table", "cache")

    def __init__(self, flood_limiter: FloodLimiter) -> None:
        self._flood_limiter = flood_limiter
        self._decoder = Decoder(max_header_list_size=HEADER_LIST_BYTES_MAX)
        self._table = self._decoder.header_table = _Table()
        self.cache: dict[bytes, RequestHead] = {}
        """By the block, while it means the same. Look here first."""
        self._cache_bytes = 0
        self._interned: dict[RequestHead, RequestHead] = {}

    def read(self, block: bytes) -> RequestHead:
        """The same object for equal heads that follow each other soon, in whatever blocks they come, if they are small.

        Raises ConnectionBroken where the table can no longer be known, StreamBroken where the headers are wrong.
        """
        head = self.cache.get(block)
        if head is None:
            insertions = self._table.insertions
            fields = self.decode(block)
            head = parse_head(fields)
            size = len(block) + head.size
            if size > _CACHE_ENTRY_BYTES_MAX:
                return head
            if len(self._interned) >= _INTERNED_MAX:
                self._interned.clear()
            head = self._interned.setdefault(head, head)
            if head.http_status == 200 and self._table.insertions == insertions and not _resizes(block):
                if self._cache_bytes + size > _CACHE_BYTES_MAX:
                    self._clear_cache()
                self.cache[block] = head
                self._cache_bytes += size
        return head

    def decode(self, block: bytes) -> Sequence[tuple[bytes, bytes]]:
        """The fields; whatever block it is, the table follows. Raises ConnectionBroken."""
        if _MANY_RESIZES.match(block):
            raise Http2ConnectionError(
                ErrorCode.COMPRESSION_ERROR, "a header block that resizes the table again and again"
            )
        insertions = self._table.insertions
        try:
            fields = list(self._decoder.decode(block, raw=True))
            self._flood_limiter.spend(len(fields) // _FIELDS_PER_TOKEN)
            return fields
        except OversizedHeaderListError:
            raise Http2ConnectionError(
                ErrorCode.ENHANCE_YOUR_CALM, f"a header list of more than {HEADER_LIST_BYTES_MAX} bytes"
            ) from None
        except (HPACKError, IndexError, ValueError) as error:
            raise Http2ConnectionError(
                ErrorCode.COMPRESSION_ERROR, f"a header block that cannot be read: {error}"
            ) from None
        finally:
            if self._table.insertions != insertions or _resizes(block):
                self._clear_cache()

    def _clear_cache(self) -> None:
        self.cache.clear()
        self._cache_bytes = 0


def _resizes(block: bytes) -> bool:
    """Whether it begins with a change of the table's size; it may come nowhere else."""
    return bool(block) and block[0] & 0xE0 == 0x20


_encoder: Final = Encoder()


def encode_block(*fields: tuple[str, str]) -> bytes:
    """A block that refers to the static table alone and enters nothing anywhere."""
    return _encoder.encode([NeverIndexedHeaderTuple(name, value) for name, value in fields], huffman=False)


RESPONSE_HEADERS: Final = encode_block((":status", "200"), ("content-type", "application/grpc"))
"""Before the first message of an answer."""


@lru_cache(maxsize=256)
def trailers_block(status: int, text: str) -> bytes:
    """How a call ended, after its headers."""
    fields = [("grpc-status", str(status))]
    if text:
        fields.append(("grpc-message", _percent_encode(text)))
    return encode_block(*fields)


def status_block(http_status: int) -> bytes:
    """An answer that is no gRPC."""
    return encode_block((":status", str(http_status)))


@lru_cache(maxsize=256)
def trailers_only_block(status: int, text: str) -> bytes:
    """Headers and trailers in one, for a call that ends without a message."""
    return RESPONSE_HEADERS + trailers_block(status, text)


def _percent_encode(text: str) -> str:
    return "".join(
        chr(byte) if 0x20 <= byte <= 0x7E and byte != 0x25 else f"%{byte:02X}" for byte in text.encode("utf-8")
    )
