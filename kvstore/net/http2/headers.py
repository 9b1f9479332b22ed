"""Parsing of gRPC request headers and encoding of response headers, with HPACK (RFC 7541).

`HeaderReader` avoids repeated work in two ways:

- After a client's first calls have filled HPACK's dynamic table, its header blocks repeat byte for byte. The *cache*
  maps such a block to its parsed headers. It is cleared whenever the table changes, since the same bytes may then mean
  other headers.
- Most calls of Go clients have a deadline, which makes each block different, so the block has to be decoded. But once
  the timeout is rounded, the decoded fields usually equal the fields of an earlier block. The reader keeps a few recent
  `RequestHeaders` objects (it *interns* them), and reuses the matching object instead of parsing the fields again.

Responses do not use the dynamic table, so all connections share the same encoded blocks. The first block on a
connection sets the table size to zero, which satisfies any limit that the client may set later.
"""

import math
import re
from collections.abc import Iterable, Sequence
from contextlib import suppress
from functools import lru_cache
from string import punctuation
from typing import Final, NamedTuple
from urllib.parse import quote

from hpack import Decoder, Encoder, HPACKError, NeverIndexedHeaderTuple, OversizedHeaderListError
from hpack.table import HeaderTable
from kvproto.status import Code

from kvstore.net.http2.frames import ErrorCode, Http2ConnectionError, Http2StreamError

_TIMEOUT: Final = re.compile(r"[0-9]+[HMSmun]")
_SECONDS_PER_TIMEOUT_UNIT: Final = {"H": 3600.0, "M": 60.0, "S": 1.0, "m": 1e-3, "u": 1e-6, "n": 1e-9}
_VALID_NAME: Final = re.compile(rb"[!#$%&'*+.^_`|~0-9a-z-]+")
_PSEUDO_HEADERS: Final = frozenset((b":method", b":scheme", b":path", b":authority"))
_CONNECTION_SPECIFIC: Final = frozenset(
    (b"connection", b"keep-alive", b"proxy-connection", b"transfer-encoding", b"upgrade")
)
_OBJECT_BYTES: Final = 100
"""Approximate Python overhead of one header field or `RequestHeaders`."""

# Headers that gRPC itself uses. They are left out of a call's metadata.
_RESERVED_HEADERS: Final = frozenset(("content-type", "te", "grpc-encoding", "grpc-accept-encoding", "grpc-timeout"))

FORWARDING_HEADERS: Final = frozenset({"forwarded", "x-forwarded-for", "x-real-ip"})
"""The headers in which a proxy names the client for which it sends a request."""

HEADER_LIST_BYTES_MAX: Final = 16 << 10
"""Size limit of a call's headers, both encoded and decoded.

It also bounds how long one block can occupy the event loop, since decoding cannot be paused. A larger block goes to a
`HeaderSkipper`.
"""

_CACHE_BYTES_MAX: Final = 64 << 10
_CACHE_ENTRY_BYTES_MAX: Final = 4 << 10

_INTERNED_MAX: Final = 8  # distinct `RequestHeaders` objects kept for reuse

_MANY_RESIZES: Final = re.compile(rb"(?:[\x20-\x3e]|\x3f[\x80-\xff]*[\x00-\x7f]){3}")
"""Matches a header block that starts with three HPACK instructions to resize the dynamic table.

Such a block is rejected, because an encoder never needs more than two (RFC 7541, section 4.2).
"""

DISABLE_DYNAMIC_TABLE: Final = b"\x20"
"""The HPACK instruction that sets the size of the dynamic table to zero."""

# The characters, besides letters and digits, that are not percent-encoded in a status text: the space, and all ASCII
# punctuation except "%".
_UNESCAPED: Final = punctuation.replace("%", " ")
_encoder: Final = Encoder()


class HeadersTooLarge(Exception):
    """A block's fields exceed `HEADER_LIST_BYTES_MAX`. The connection can still be used."""


class RequestHeaders(NamedTuple):
    """The parsed headers of a call.

    If the request is not gRPC, `metadata` has all headers, and also a `host`, which is taken from `:authority`.
    """

    path: str
    timeout_s: float = math.inf
    encoding: str = "identity"
    metadata: tuple[tuple[str, str], ...] = ()
    method: str = "POST"
    is_grpc: bool = True
    is_forwarded: bool = False  # whether it has one of the `FORWARDING_HEADERS`

    @property
    def size(self) -> int:
        """The approximate memory use in bytes."""
        texts = sum(len(name) + len(value) + _OBJECT_BYTES for name, value in self.metadata)
        return _OBJECT_BYTES + len(self.path) + len(self.encoding) + texts


def parse_headers(fields: Iterable[tuple[bytes, bytes]]) -> RequestHeaders:
    """Parse decoded header fields, or raise `Http2StreamError` if they are malformed (RFC 9113, section 8)."""
    pseudo_headers: dict[bytes, bytes] = {}
    regular_headers: list[tuple[str, str]] = []
    for name, value in fields:
        if name.startswith(b":"):
            if regular_headers or name in pseudo_headers or name not in _PSEUDO_HEADERS:
                raise _malformed(name)
            pseudo_headers[name] = value
        else:
            is_connection_specific = name in _CONNECTION_SPECIFIC or (name == b"te" and value != b"trailers")
            has_invalid_value = b"\0" in value or b"\r" in value or b"\n" in value
            if is_connection_specific or has_invalid_value or not _VALID_NAME.fullmatch(name):
                raise _malformed(name)
            regular_headers.append((name.decode("ascii"), value.decode("latin-1")))

    for name in (b":method", b":scheme", b":path"):
        if not pseudo_headers.get(name):
            raise _malformed(name)

    values_by_name = dict(regular_headers)
    method = pseudo_headers[b":method"].decode("latin-1")
    has_grpc_type = re.fullmatch(r"application/grpc([+;].*)?", values_by_name.get("content-type", "")) is not None
    is_grpc = method == "POST" and has_grpc_type
    if not is_grpc and b":authority" in pseudo_headers:
        regular_headers.append(("host", pseudo_headers[b":authority"].decode("latin-1")))
    metadata = tuple(header for header in regular_headers if not is_grpc or header[0] not in _RESERVED_HEADERS)
    timeout = values_by_name.get("grpc-timeout") if is_grpc else None
    timeout_s = math.inf if timeout is None else parse_timeout_s(timeout)
    if timeout_s is None:
        raise _malformed(b"grpc-timeout")
    return RequestHeaders(
        path=pseudo_headers[b":path"].decode("latin-1"),
        timeout_s=timeout_s,
        encoding=values_by_name.get("grpc-encoding", "identity"),
        metadata=metadata,  # the values of `-bin` headers stay base64-encoded
        method=method,
        is_grpc=is_grpc,
        is_forwarded=not FORWARDING_HEADERS.isdisjoint(values_by_name),
    )


def _malformed(name: bytes) -> Http2StreamError:
    return Http2StreamError(ErrorCode.PROTOCOL_ERROR, f"malformed headers: {name!r}")


def parse_timeout_s(text: str, digits_max: int = 8) -> float | None:
    """Parse `grpc-timeout`, rounding up to two significant digits. Return None if the value is malformed.

    Clients send the remaining time in microseconds, so calls with the same timeout have slightly different values, such
    as `4999871u` and `4999902u`. After rounding, their headers are equal, which lets the server handle those calls as
    one batch. Rounding down would end a call before its deadline.
    """
    if len(text) > digits_max + 1 or not _TIMEOUT.fullmatch(text):
        return None
    unit = text[-1]
    count = int(text[:-1])
    step: int = 10 ** max(0, len(str(count)) - 2)
    return math.ceil(count / step) * step * _SECONDS_PER_TIMEOUT_UNIT[unit]


class _Table(HeaderTable):
    """An HPACK table that counts insertions, so that `HeaderReader` can tell when a block has changed it."""

    def __init__(self) -> None:
        super().__init__()
        self.insertions = 0

    def add(self, name: bytes, value: bytes) -> None:
        self.insertions += 1
        super().add(name, value)


class HeaderReader:
    """The HPACK decoder of one connection. It must see every header block, in order."""

    __slots__ = ("_decoder", "_interned", "_table", "cache", "cache_bytes")

    def __init__(self) -> None:
        self._decoder = Decoder(max_header_list_size=HEADER_LIST_BYTES_MAX)
        self._table = _Table()
        self._decoder.header_table = self._table
        self.cache: dict[bytes, RequestHeaders] = {}
        self.cache_bytes = 0
        # Recently parsed headers, for reuse. Each key is the tuple of the decoded fields, with the timeout rounded.
        self._interned: dict[object, RequestHeaders] = {}

    def read(self, block: bytes) -> RequestHeaders:
        """Decode and parse request headers.

        Results are cached unless the headers are large, so requests with equal headers usually share one
        `RequestHeaders` object.

        Raises:
            Http2ConnectionError: If the block cannot be decoded.
            Http2StreamError: If the headers are malformed.
            HeadersTooLarge: If the headers exceed the limit.
        """
        headers = self.cache.get(block)
        if headers is not None:
            return headers

        insertions = self._table.insertions
        fields = self.decode(block)
        rounded_fields: list[object] = []
        for field in fields:
            name, value = field
            timeout_s = parse_timeout_s(value.decode("latin-1")) if name == b"grpc-timeout" else None
            rounded_fields.append(field if timeout_s is None else timeout_s)
        key = tuple(rounded_fields)

        headers = self._interned.get(key)
        if headers is None:
            headers = parse_headers(fields)
            fields_bytes = sum(len(name) + len(value) + _OBJECT_BYTES for name, value in fields)
            if fields_bytes > _CACHE_ENTRY_BYTES_MAX:
                return headers
            if len(self._interned) >= _INTERNED_MAX:
                self._interned.clear()
            self._interned[key] = headers

        has_changed_table = self._table.insertions != insertions or _resizes_table(block)
        if headers.is_grpc and not has_changed_table:
            size = len(block) + headers.size
            if self.cache_bytes + size > _CACHE_BYTES_MAX:
                self._clear_cache()
            self.cache[block] = headers
            self.cache_bytes += size
        return headers

    def decode(self, block: bytes) -> Sequence[tuple[bytes, bytes]]:
        """Decode a block and update the dynamic table, or raise `Http2ConnectionError` or `HeadersTooLarge`."""
        if _MANY_RESIZES.match(block):
            raise Http2ConnectionError(ErrorCode.COMPRESSION_ERROR, "too many dynamic table size updates")
        insertions = self._table.insertions
        try:
            return list(self._decoder.decode(block, raw=True))
        except OversizedHeaderListError:
            skipper = HeaderSkipper(self, inserted_count=self._table.insertions - insertions)
            skipper.feed(block)
            skipper.finish()
            raise HeadersTooLarge from None
        except (HPACKError, IndexError, ValueError) as error:
            raise Http2ConnectionError(ErrorCode.COMPRESSION_ERROR, f"invalid header block: {error}") from None
        finally:
            if self._table.insertions != insertions or _resizes_table(block):
                self._clear_cache()

    def update_table(self, instruction: bytes) -> None:
        """Apply one encoded field or table size update to the dynamic table, or raise `Http2ConnectionError`."""
        self._clear_cache()
        try:
            with suppress(OversizedHeaderListError):  # which is raised only after the table has been updated
                self._decoder.decode(instruction, raw=True)
        except (HPACKError, IndexError, ValueError) as error:
            raise Http2ConnectionError(ErrorCode.COMPRESSION_ERROR, f"invalid header block: {error}") from None

    def empty_table(self) -> None:
        """Empty the dynamic table, as the insertion of a field that is larger than the table does."""
        self._clear_cache()
        self._table.add(b"", bytes(self._table.maxsize))

    def _clear_cache(self) -> None:
        self.cache.clear()
        self.cache_bytes = 0


class HeaderSkipper:
    """Discards a block that is too large, one frame at a time, so that only the block's own call has to fail.

    Later blocks refer to the dynamic table, so the fields that change the table are still decoded. All other fields are
    skipped by their lengths (RFC 7541, section 6).

    Args:
        inserted_count: How many of the block's fields `reader` has already inserted into its table.
    """

    def __init__(self, reader: HeaderReader, *, inserted_count: int = 0) -> None:
        self._reader = reader
        self._inserted_count = inserted_count
        self._resizes_left = 2  # see `_MANY_RESIZES`
        self.incomplete_field = b""
        self._missing_bytes = 0  # the rest of a long string, which is not buffered
        self._awaits_value = False  # whether that string is a name

    def feed(self, part: bytes) -> None:
        """Skip the next bytes of the block, or raise `Http2ConnectionError`."""
        data = self.incomplete_field + part
        position = self._missing_bytes
        with suppress(IndexError):  # the next field is incomplete
            while position < len(data):
                position = self._skip_field(data, position)
        self.incomplete_field = data[position:]
        self._missing_bytes = max(0, position - len(data))

    def finish(self) -> None:
        """Raise `Http2ConnectionError` if the block has ended in the middle of a field."""
        if self.incomplete_field or self._missing_bytes or self._awaits_value:
            raise Http2ConnectionError(ErrorCode.COMPRESSION_ERROR, "invalid header block: the last field is cut off")

    def _skip_field(self, data: bytes, start: int) -> int:
        """Return the end of the field at `start`, which may lie beyond `data`, or raise `IndexError`."""
        if self._awaits_value:
            end = _end_of_string(data, start)
            self._awaits_value = False
            return end
        if data[start] & 0x80:  # a reference to the table
            return _read_integer(data, start, bits=7)[1]
        if data[start] & 0xE0 == 0x20:  # a table size update
            _, end = _read_integer(data, start, bits=5)
            self._resizes_left -= 1
            if self._resizes_left < 0:
                raise Http2ConnectionError(ErrorCode.COMPRESSION_ERROR, "too many dynamic table size updates")
            if not self._inserted_count:
                self._reader.update_table(data[start:end])
            return end

        is_inserted = bool(data[start] & 0x40)
        name_index, end = _read_integer(data, start, bits=6 if is_inserted else 4)
        strings_left = 1 if name_index else 2
        while strings_left and end - start <= HEADER_LIST_BYTES_MAX:
            end = _end_of_string(data, end)
            strings_left -= 1
        # Huffman's code takes at most 30 bits for a byte, so such a long field cannot fit into the table's 4 KiB.
        is_long = end - start > HEADER_LIST_BYTES_MAX
        if end > len(data) and not is_long:
            raise IndexError
        self._awaits_value = strings_left > 0
        if is_inserted and self._inserted_count:
            self._inserted_count -= 1
        elif is_inserted and is_long:
            self._reader.empty_table()
        elif is_inserted:
            self._reader.update_table(data[start:end])
        return end


def _read_integer(data: bytes, start: int, *, bits: int) -> tuple[int, int]:
    """Return an HPACK integer that begins in the low `bits` of a byte, and its end. Raise `IndexError` if cut off."""
    mask = (1 << bits) - 1
    value = data[start] & mask
    if value < mask:
        return value, start + 1
    for count in range(1, 6):
        byte = data[start + count]
        value += (byte & 0x7F) << 7 * (count - 1)
        if byte < 0x80:
            return value, start + count + 1
    raise Http2ConnectionError(ErrorCode.COMPRESSION_ERROR, "invalid header block: an integer is too long")


def _end_of_string(data: bytes, start: int) -> int:
    length, end = _read_integer(data, start, bits=7)
    return end + length


def _resizes_table(block: bytes) -> bool:
    """Return whether the block has a table size update (leading bits 001), which is only allowed at its start."""
    return bool(block) and block[0] & 0xE0 == 0x20


def encode_header_block(*fields: tuple[str, str]) -> bytes:
    """Encode header fields without using the dynamic table."""
    return _encoder.encode([NeverIndexedHeaderTuple(name, value) for name, value in fields], huffman=False)


RESPONSE_HEADERS: Final = encode_header_block((":status", "200"), ("content-type", "application/grpc"))
HEADERS_TOO_LARGE: Final = encode_header_block(
    (":status", "431"),
    ("content-type", "application/grpc"),
    ("grpc-status", str(Code.RESOURCE_EXHAUSTED.value)),
    ("grpc-message", f"kvstore: the request's headers exceed {HEADER_LIST_BYTES_MAX} bytes; send less metadata"),
)
"""The whole response to `HeadersTooLarge`. It suits any client, because it is unknown whether the request is gRPC."""


@lru_cache(maxsize=256)
def trailers_block(status: int, text: str, details: str = "") -> bytes:
    """Encode the trailers that carry a gRPC status."""
    fields = [("grpc-status", str(status))]
    if text:
        fields.append(("grpc-message", quote(text, safe=_UNESCAPED)))
    if details:
        fields.append(("grpc-status-details-bin", details))
    return encode_header_block(*fields)


def status_block(http_status: int) -> bytes:
    """Encode a plain HTTP response status."""
    return encode_header_block((":status", str(http_status)))
