"""The syntax of HTTP/1.1 (RFC 9112), without I/O: reads requests, and encodes the heads of responses.

A message's *head* is its request or status line and its headers.

httptools parses and validates the heads and the chunked bodies. It cannot be paused, and does not report where a
message ends. It also skips the body of a request that offers an upgrade, as `curl --http2` and Java's client do. So
`RequestReader` gives it one head, or one line of a chunked body, at a time, and leaves later requests in the buffer.
"""

import re
from contextlib import suppress
from functools import lru_cache
from http import HTTPStatus
from typing import Final, NamedTuple

from httptools import HttpParserError, HttpParserUpgrade, HttpRequestParser

from kvstore.api.frontend.gateway.messages import (
    BODY_TOO_LARGE,
    TEXT,
    Headers,
    HttpRequest,
    HttpResponse,
    response_headers,
)

HEAD_BYTES_MAX: Final = 16 << 10

_FIELD_BYTES: Final = 200  # approximate memory of a parsed header, without its text
_REMEMBERED_BYTES_MAX: Final = 4 << 10  # a head that takes more memory is not kept for the next request
_LINES_PER_STEP: Final = 256

_END_OF_HEAD: Final = re.compile(rb"\n\r?\n")
_LINE_END: Final = re.compile(rb"\r?\n")
_FOLD: Final = re.compile(rb"\r\n[ \t]+")
_CONTENT_LENGTH: Final = re.compile(rb"\r\ncontent-length:([^\r]*)", re.IGNORECASE)
_ABSOLUTE_TARGET: Final = re.compile(r"https?://([^/?]*)/?(.*)", re.IGNORECASE)
_CHUNKED_HEAD: Final = b"POST / HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n"


class InvalidRequest(Exception):
    """The input is invalid or too large. The connection must send `response` and close."""

    def __init__(self, response: HttpResponse) -> None:
        super().__init__(response.status)
        self.response = response


def _invalid(status: int, problem: object) -> InvalidRequest:
    return InvalidRequest(HttpResponse(status, TEXT, f"{problem!s:.200}\n".encode()))


class Head(NamedTuple):
    """A request's head. `body_bytes` is None if the body is chunked."""

    request: HttpRequest
    body_bytes: int | None
    is_http10: bool
    keeps_alive: bool


class RequestReader:
    """Splits the input of a connection into requests.

    Attributes:
        buffer: The input that has not been read. The connection appends to it.
        head: The head of the request that is being read, once the head is complete.
    """

    def __init__(self, *, body_bytes_max: int) -> None:
        self.buffer = bytearray()
        self.head: Head | None = None
        self._body_bytes_max = body_bytes_max
        self._searched_bytes = 0  # the start of `buffer` that is known not to contain the end of the head
        self._chunks: _ChunkedBody | None = None
        # A client often repeats a head exactly, and parsing the head would take a sixth of the time of a get.
        self._last: tuple[bytes, Head] | None = None

    @property
    def received_bytes(self) -> int:
        """The size of the unread input, and of the part of a chunked body that has been read."""
        return len(self.buffer) + (len(self._chunks.data) if self._chunks else 0)

    @property
    def missing_bytes(self) -> int:
        """How much of the body has yet to arrive. For a chunked body, assume the largest allowed size."""
        if self.head is None:
            return 0
        size = self._body_bytes_max if self.head.body_bytes is None else self.head.body_bytes
        return max(0, min(size, self._body_bytes_max) - self.received_bytes)

    def read_head(self) -> Head | None:
        """Read the next request's head, or return None if it is incomplete. Raise `InvalidRequest` if it is invalid."""
        buffer = self.buffer
        if self._last is not None and buffer.startswith(self._last[0]):
            text, head = self._last
        else:
            end = _END_OF_HEAD.search(buffer, self._searched_bytes, HEAD_BYTES_MAX)
            if end is None:
                if len(buffer) > HEAD_BYTES_MAX:
                    raise _invalid(431, "Request Header Fields Too Large")
                if buffer and buffer[0] <= ord(" ") and buffer[0] not in b"\r\n":  # such as a TLS handshake
                    raise _invalid(400, "illegal request line")
                self._searched_bytes = max(0, len(buffer) - 2)
                return None
            text = bytes(buffer[: end.end()])
            head = _parse_head(text)
            self._last = (text, head) if head.request.size <= _REMEMBERED_BYTES_MAX else None

        del buffer[: len(text)]
        self._searched_bytes = 0
        self.head = head
        if head.body_bytes is None:
            self._chunks = _ChunkedBody()
        return head

    def read_body(self) -> bytes | None:
        """Read the body that follows `head`, or return None if it is incomplete.

        A chunked body is read in steps. If `has_unread_chunks`, call this method again even without new input.

        Raises:
            InvalidRequest: If the body is invalid or too large.
        """
        assert self.head is not None
        buffer = self.buffer
        chunks = self._chunks
        if chunks is not None:
            chunks.read(buffer)
            if len(chunks.data) > self._body_bytes_max:
                raise InvalidRequest(BODY_TOO_LARGE)
            if not chunks.is_complete:
                return None
            body = bytes(chunks.data)
            self._chunks = None
        else:
            size = self.head.body_bytes or 0
            # Refuse a body only once it has passed the limit. A client that is still sending may not read the response.
            if size > self._body_bytes_max < len(buffer):
                raise InvalidRequest(BODY_TOO_LARGE)
            if len(buffer) < size:
                return None
            body = bytes(buffer if len(buffer) == size else buffer[:size])
            del buffer[:size]
        self.head = None
        return body

    @property
    def has_unread_chunks(self) -> bool:
        """Whether `read_body` stopped before the end of the input."""
        return self._chunks is not None and bool(self.buffer)


class _ParsedHead:
    """Collects the parts of one head from httptools."""

    def __init__(self, text: bytes) -> None:
        self.target = ""
        self.fields: list[tuple[str, str]] = []
        self.is_complete = False
        parser = HttpRequestParser(self)
        with suppress(HttpParserUpgrade):  # a server may ignore the offer of an upgrade
            parser.feed_data(text)
        self.method = parser.get_method().decode()
        self.version = parser.get_http_version()

    def on_url(self, target: bytes) -> None:
        self.target = target.decode("latin-1")

    def on_header(self, name: bytes, value: bytes) -> None:
        self.fields.append((name.decode("latin-1").lower(), value.rstrip(b" \t").decode("latin-1")))

    def on_headers_complete(self) -> None:
        self.is_complete = True


def _parse_head(text: bytes) -> Head:
    """Parse a head, and check that the request's framing is unambiguous, to prevent request smuggling."""
    try:
        parsed = _ParsedHead(_normalize(text))
    except HttpParserError as error:  # this includes a `Content-Length` beside a `Transfer-Encoding`
        raise _invalid(400, error) from None
    if not parsed.is_complete or parsed.version not in ("1.0", "1.1"):
        raise _invalid(400, "illegal request line")

    fields = parsed.fields
    names = [name for name, _ in fields]
    is_http10 = parsed.version == "1.0"
    if names.count("host") != 1 and ("host" in names or not is_http10):
        raise _invalid(400, "a request must have exactly one Host header")

    target = parsed.target
    if target[0] != "/" and (absolute := _ABSOLUTE_TARGET.fullmatch(target)):
        fields.append(("host", absolute[1]))  # the target's host overrides the header (RFC 9112, section 3.2.2)
        target = f"/{absolute[2]}"
    request = HttpRequest(parsed.method, target, fields, 2 * len(text) + _FIELD_BYTES * len(fields))
    headers = request.headers

    if "transfer-encoding" not in headers:
        body_bytes = int(headers.get("content-length", "").lstrip("0") or 0)
    elif "content-length" in headers:
        raise _invalid(400, "Content-Length and Transfer-Encoding exclude each other")
    elif names.count("transfer-encoding") > 1 or headers["transfer-encoding"].lower() != "chunked":
        raise _invalid(501, "Only Transfer-Encoding: chunked is supported")
    else:
        body_bytes = None

    options = ",".join([value for name, value in fields if name == "connection"])
    asks_to_close = "close" in map(str.strip, options.lower().split(","))
    return Head(request, body_bytes, is_http10, keeps_alive=not (is_http10 or asks_to_close))


def _normalize(text: bytes) -> bytes:
    """Rewrite three forms that RFC 9112 lets a server accept, and httptools rejects.

    They are a line that ends without CR, a header that is folded over several lines, and a repeated `Content-Length`.
    """
    if text.count(b"\n") != text.count(b"\r\n"):
        text = _LINE_END.sub(b"\r\n", text)
    request_line, line_end, rest = text.partition(b"\r\n")
    text = request_line + line_end + _FOLD.sub(b" ", rest)
    lengths = b",".join(_CONTENT_LENGTH.findall(text)).split(b",")
    if len(lengths) > 1 and len({length.strip(b" \t") for length in lengths}) == 1:
        text = _CONTENT_LENGTH.sub(b"", text).removesuffix(b"\r\n") + b"Content-Length:%b\r\n\r\n" % lengths[0]
    return text


class _Chunks:
    """Collects a chunked body from httptools."""

    def __init__(self) -> None:
        self.data = bytearray()
        self.on_body = self.data.extend
        self.is_complete = False

    def on_message_complete(self) -> None:
        self.is_complete = True


class _ChunkedBody:
    """Decodes a chunked body. Its extensions and trailers are ignored."""

    def __init__(self) -> None:
        # The callbacks belong to another object, because a reference cycle with the parser would keep the body alive.
        self._chunks = _Chunks()
        self.data = self._chunks.data
        self._parser = HttpRequestParser(self._chunks)
        self._parser.set_dangerous_leniencies(lenient_spaces_after_chunk_size=True)
        self._parser.feed_data(_CHUNKED_HEAD)
        self._framing_bytes = 0  # the input since the last byte of data

    @property
    def is_complete(self) -> bool:
        return self._chunks.is_complete

    def read(self, buffer: bytearray) -> None:
        """Consume some lines of `buffer`. The body ends with a line, so this never consumes the next request."""
        for _ in range(_LINES_PER_STEP):
            if not buffer or self.is_complete:
                return
            size = buffer.find(b"\n") + 1 or len(buffer)
            size_before = len(self.data)
            try:
                self._parser.feed_data(buffer[:size])
            except (HttpParserError, HttpParserUpgrade) as error:
                raise _invalid(400, error) from None
            del buffer[:size]
            self._framing_bytes = 0 if len(self.data) > size_before else self._framing_bytes + size
            if self._framing_bytes > HEAD_BYTES_MAX:
                raise _invalid(431, "Request Header Fields Too Large")


@lru_cache(maxsize=256)
def encode_head(status: int, content_type: str, length: int | None, extra: Headers, last: Headers) -> bytes:
    """Encode a response's head. `last` holds the headers that concern the connection."""
    lines = [f"{name}: {value}\r\n" for name, value in (*response_headers(content_type, length, extra), *last)]
    return f"HTTP/1.1 {status} {HTTPStatus(status).phrase}\r\n{''.join(lines)}\r\n".encode("latin-1")
