"""The requests and responses of the gateway, in a form that does not depend on the version of HTTP."""

import math
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple, Protocol, TypeAlias

from kvstore.api import ApiError
from kvstore.api.frontend.gateway.json_codec import encode_error, http_status
from kvstore.api.frontend.gateway.routes import ROUTES
from kvstore.callers import Reservation
from kvstore.net.http2 import RequestHeaders
from kvstore.net.http2.headers import FORWARDING_HEADERS, parse_timeout_s

JSON: Final = "application/json"
TEXT: Final = "text/plain; charset=utf-8"

WRITE_BYTES: Final = 512 << 10  # a larger body is written in parts

_FORWARDING_HEADERS: Final = FORWARDING_HEADERS | {f"grpc-metadata-{name}" for name in FORWARDING_HEADERS}

Headers: TypeAlias = tuple[tuple[str, str], ...]


class HttpRequest:
    """The method, target and headers of a request. The names of the headers are in lower case.

    Attributes:
        headers: The last value of each header.
        has_invalid_timeout: Whether the `Grpc-Timeout` header is malformed.
        size: The approximate memory of this object, in bytes.
    """

    def __init__(self, method: str, target: str, fields: Sequence[tuple[str, str]], size: int) -> None:
        self.method = method
        self.target = target
        self.path, _, self.query = target.partition("?")
        self.headers = dict(fields)
        self.size = size
        # As in etcd, `Grpc-Metadata-*` and `Authorization` headers become metadata.
        metadata = [
            (name.removeprefix("grpc-metadata-"), value)
            for name, value in fields
            if name == "authorization" or name.startswith("grpc-metadata-")
        ]
        timeout = self.headers.get("grpc-timeout")
        timeout_s = parse_timeout_s(timeout, digits_max=19) if timeout else math.inf  # etcd takes any 64-bit number
        self.has_invalid_timeout = timeout_s is None
        self.call_headers = RequestHeaders(
            ROUTES.get(self.path, ""),
            timeout_s or math.inf,  # as in etcd, 0 means no timeout
            metadata=tuple(metadata),
            is_forwarded=not _FORWARDING_HEADERS.isdisjoint(self.headers),
        )
        """The headers of the equivalent gRPC call. Their path is empty if the request names no method."""


class HttpResponse(NamedTuple):
    """An HTTP response."""

    status: int
    content_type: str
    body: bytes
    headers: Headers = ()


BODY_TOO_LARGE: Final = HttpResponse(413, TEXT, b"etcdserver: request is too large\n")


class Responder(Protocol):
    """Sends the response to one request: either with `respond`, or with `start`, `write` and `end`."""

    def respond(self, response: HttpResponse) -> None:
        """Send a whole response."""

    async def respond_in_pieces(self, pieces: list[bytes], reservation: Reservation) -> None:
        """Send a large JSON body with the status 200, and empty `pieces`. `reservation` holds their memory."""

    def start(self, status: int, headers: Headers = ()) -> None:
        """Send the head of a stream of JSON lines."""

    def write(self, line: bytes) -> None:
        """Send one line of the stream."""

    async def wait_writable(self) -> None:
        """Wait until the client has read enough of the earlier lines."""

    def end(self) -> None:
        """End the stream."""

    def fail(self, error: ApiError) -> None:
        """End the response with `error`, however much of it has been sent."""

    def release(self) -> None:
        """Note that the request's handler has ended."""


def response_headers(content_type: str, length: int | None, extra: Headers) -> Headers:
    """Return all headers of a response. `length` is None for a stream."""
    headers = (("Content-Type", content_type), ("X-Content-Type-Options", "nosniff"), *extra)
    return headers if length is None else (*headers, ("Content-Length", str(length)))


def error_response(error: ApiError) -> HttpResponse:
    """Return the response to a unary call that has failed."""
    return HttpResponse(http_status(error), JSON, encode_error(error))


def take_parts(pieces: list[bytes], reservation: Reservation) -> Iterator[bytes]:
    """Remove the pieces from the list, and yield them joined into parts of about `WRITE_BYTES`.

    Each part is deducted from `reservation`, because the connection counts the part from the moment it is written.
    """
    pieces.reverse()
    while pieces:
        part = _pop_part(pieces)
        reservation.add(-len(part))
        yield part


def _pop_part(reversed_pieces: list[bytes]) -> bytes:
    """Remove and join the pieces of one part. They are freed on return, so the text is in memory only once."""
    taken = []
    size = 0
    while reversed_pieces and size < WRITE_BYTES:
        taken.append(reversed_pieces.pop())
        size += len(taken[-1])
    return b"".join(taken)
