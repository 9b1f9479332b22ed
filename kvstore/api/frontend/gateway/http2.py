"""Sends the gateway's responses over HTTP/2. `GrpcConnection` creates an `Http2Responder` for each such request."""

import asyncio
from collections.abc import Callable
from functools import lru_cache

from kvstore.api import ApiError
from kvstore.api.frontend.gateway.json_codec import encode_stream_error
from kvstore.api.frontend.gateway.messages import (
    JSON,
    Headers,
    HttpRequest,
    HttpResponse,
    error_response,
    response_headers,
    take_parts,
)
from kvstore.callers import Account, Reservation
from kvstore.net import StreamWriter
from kvstore.net.http2 import Calls, RequestHeaders
from kvstore.net.http2.headers import encode_header_block


def to_request(headers: RequestHeaders) -> HttpRequest:
    """Convert the headers of an HTTP/2 request that is not gRPC."""
    return HttpRequest(headers.method, headers.path, headers.metadata, headers.size)


class Http2Responder(StreamWriter):
    """The `Responder` for one stream.

    Args:
        flush_soon: Writes the connection's output, and charges the account for what is still unsent.
        on_released: Called with the stream's id when the request's handler has ended.
    """

    def __init__(
        self,
        stream_id: int,
        calls: Calls,
        flush_soon: Callable[[], None],
        *,
        method: str,
        account: Account,
        on_released: Callable[[int], None],
    ) -> None:
        super().__init__(stream_id, calls, flush_soon)
        self._method = method
        self._account = account
        self._on_released = on_released
        self._has_sent_head = False
        self._is_streaming = False

    def respond(self, response: HttpResponse) -> None:
        """Send a whole response."""
        self._send_head(response.status, response.content_type, len(response.body), response.headers)
        if response.body and self._method != "HEAD":
            self._calls.send_http_body(self._stream_id, response.body)
        self.end()

    async def respond_in_pieces(self, pieces: list[bytes], reservation: Reservation) -> None:
        """Send a large JSON body as fast as the client takes it."""
        self._send_head(200, JSON, sum(map(len, pieces)), ())
        for part in take_parts(pieces, reservation):
            self.write(part)
            await self.wait_writable()
            if self._account.is_slice_over():
                await asyncio.sleep(0)
        self.end()

    def start(self, status: int, headers: Headers = ()) -> None:
        """Send the head of a stream of JSON lines."""
        self._is_streaming = True
        self._send_head(status, JSON, None, headers)

    def write(self, line: bytes) -> None:
        """Send one line of the stream."""
        self._writable = self._calls.send_http_body(self._stream_id, line)
        self._flush_soon()

    def end(self) -> None:
        """End the response, once its queued data has been sent."""
        self._is_streaming = False
        self._calls.end_http_response(self._stream_id)
        self._flush_soon()

    def fail(self, error: ApiError) -> None:
        """Send `error` if the response can still carry it, and otherwise reset the stream."""
        if not self._has_sent_head:
            self.respond(error_response(error))
        elif self._is_streaming:
            self.write(encode_stream_error(error) + b"\n")
            self.end()
        else:
            self._calls.abort(self._stream_id)
            self._flush_soon()

    def release(self) -> None:
        """Let the connection forget the request."""
        self._on_released(self._stream_id)

    def _send_head(self, status: int, content_type: str, length: int | None, extra: Headers) -> None:
        self._has_sent_head = True
        self._calls.send_http_headers(self._stream_id, _encode_head(status, content_type, length, extra))


@lru_cache(maxsize=256)
def _encode_head(status: int, content_type: str, length: int | None, extra: Headers) -> bytes:
    fields = [(name.lower(), value) for name, value in response_headers(content_type, length, extra)]
    return encode_header_block((":status", str(status)), *fields)
