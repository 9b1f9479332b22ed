"""The server side of an HTTP/1.1 connection, with the routes of etcd's JSON gateway.

The listener creates an `HttpConnection` for each client that does not speak HTTP/2. A POST, such as to `/v3/kv/put`,
calls the same handler as gRPC does. A GET serves a health check, the metrics or the web console.

Requests are handled one at a time, each after the previous response has drained from the write buffer. If a request has
both `Content-Length` and `Transfer-Encoding`, the connection is closed, to prevent request smuggling. A streaming
method takes the JSON values in the body as its requests and responds with chunked, newline-delimited JSON.
"""

import asyncio
import ipaddress
import logging
import re
from collections.abc import AsyncIterator, Callable, Collection, Iterable
from contextlib import aclosing, closing
from functools import lru_cache
from http import HTTPStatus
from typing import Final, cast

import h11
from google.protobuf.message import Message
from kvproto.status import Code

from kvstore.api import ApiError, Context, Method
from kvstore.api.frontend.admission import Dispatcher, check_anonymous_size, identify_caller, must_wait_to_parse
from kvstore.api.frontend.gateway.console import console_responses
from kvstore.api.frontend.gateway.json_codec import (
    decode_in_steps,
    encode_error,
    encode_in_steps,
    encode_stream_error,
    http_status,
)
from kvstore.api.frontend.gateway.probes import HEALTH_PATHS, HttpResponse, Probes
from kvstore.api.frontend.gateway.routes import ROUTES
from kvstore.api.pacing import run_in_slices
from kvstore.callers import UNMETERED, Reservation
from kvstore.net import scheduled_transport
from kvstore.net.http2.connection import UPLOAD_PROGRESS_BYTES

logger = logging.getLogger(__name__)

HEAD_BYTES_MAX: Final = 16 << 10  # a message's head is its request or status line and its headers
# How long a client may take to send a request. A large upload gets more time while it makes progress.
REQUEST_TIMEOUT_S: Final = 30.0
ANONYMOUS_TIMEOUT_S: Final = 10.0
"""The timeout for a caller who has not logged in. It applies separately to sending a request and reading a response."""
IDLE_TIMEOUT_S: Final = 300.0  # how long a connection may be idle between two requests

_WRITE_BYTES: Final = 512 << 10  # a larger body is written in parts
_HEALTH_URL_BYTES_MAX: Final = 200  # a health check with a longer URL gets no priority; see `_start_handler`
_JSON: Final = "application/json"
_TEXT: Final = "text/plain; charset=utf-8"
# Without this header, nginx holds back a stream's responses until its buffer is full.
_UNBUFFERED: Final = (("X-Accel-Buffering", "no"),)

# Fixed responses.
_EMPTY: Final = HttpResponse(200, _TEXT, b"")
_NOT_FOUND: Final = HttpResponse(404, _TEXT, b"Not Found\n")
_POST_ONLY: Final = HttpResponse(405, _TEXT, b"Method Not Allowed\n")
_HEAD_TOO_LARGE: Final = HttpResponse(431, _TEXT, b"Request Header Fields Too Large\n")
_BODY_TOO_LARGE: Final = HttpResponse(413, _TEXT, b"etcdserver: request is too large\n")
_INTERNAL_ERROR: Final = HttpResponse(500, _TEXT, b"Internal Server Error; see the server's log\n")
_CROSS_ORIGIN: Final = HttpResponse(
    403,
    _TEXT,
    b"Web pages of other origins may not call this API. If this is the console behind a proxy, have the proxy "
    b"forward the Host header with its port (nginx: proxy_set_header Host $http_host)\n",
)
_UNTRUSTED_HOST: Final = ApiError(
    Code.PERMISSION_DENIED, "untrusted host name; use the node's IP address or TLS, or add the name to --host-whitelist"
)
_AMBIGUOUS_FRAMING: Final = HttpResponse(400, _TEXT, b"Content-Length and Transfer-Encoding exclude each other\n")


class HttpConnection(asyncio.Protocol):
    """Serves one HTTP/1.1 connection, and calls `on_closed` when the connection ends.

    With `probes_only`, it serves monitoring endpoints such as /health and /metrics, but no API.
    `trusted_hosts` are the lower-case DNS names, or `*`, under which browsers may call the API without TLS.
    """

    _transport: asyncio.Transport  # the listener calls `connection_made` right after the constructor

    def __init__(
        self,
        dispatcher: Dispatcher,
        probes: Probes,
        on_closed: Callable[[], None],
        *,
        trusted_hosts: Collection[str] = (),
        probes_only: bool = False,
    ) -> None:
        self._trusted_hosts = trusted_hosts
        self._routes = {} if probes_only else ROUTES
        self._console_files = {} if probes_only else console_responses()  # the web UI's files, by URL path
        self._body_bytes_max = 2 * dispatcher.message_bytes_max  # allows for base64 and field names
        self._dispatcher = dispatcher
        self._probes = probes
        self._on_closed = on_closed
        self._loop = asyncio.get_running_loop()

        self._http = h11.Connection(h11.SERVER, max_incomplete_event_size=HEAD_BYTES_MAX)
        self._request: h11.Request | None = None
        self._body = bytearray()
        self._received_bytes = 0  # the size of the current request and of the requests pipelined behind it
        self._pipelined_bytes = 0  # received while the current request is being served
        self._handler_task: asyncio.Task[None] | None = None
        self._is_streaming = False
        self._is_new = True  # no request has been served yet

        self._timer = self._loop.call_later(min(REQUEST_TIMEOUT_S, ANONYMOUS_TIMEOUT_S), self.abort)
        self._is_between_requests = False
        self._last_request_at = 0.0
        self._can_write = asyncio.Event()
        self._can_write.set()
        self._closed: asyncio.Future[None] = self._loop.create_future()

    def drain(self) -> None:
        """Do nothing.

        At shutdown, `drain` tells a connection to accept no more requests on its streams. A JSON stream has already
        received all its requests, in the body of its POST.
        """

    def close(self) -> None:
        """Close the connection for shutdown if it is idle. A busy connection closes itself after its response."""
        if self._handler_task is None:
            self._transport.close()

    async def wait_closed(self, *, timeout_s: float) -> None:
        """Wait until the connection and its handler have ended, aborting them after `timeout_s`."""
        await asyncio.wait((self._closed,), timeout=timeout_s)
        self._transport.abort()
        pending = [self._closed]
        if self._handler_task is not None:
            pending.append(self._handler_task)
        await asyncio.wait(pending)

    def abort(self) -> None:
        """Close the connection and discard its buffers."""
        self._transport.abort()

    def evict(self, reason: str) -> None:
        """Close the connection. A request that has no response yet gets an error with the text `reason`."""
        error = ApiError(Code.UNAVAILABLE, reason)
        if self._http.our_state is h11.SEND_RESPONSE:
            self._send_response(_error_response(error))
        elif self._is_streaming and self._http.our_state is h11.SEND_BODY:
            self._send(h11.Data(data=encode_stream_error(error) + b"\n"), h11.EndOfMessage())
        if self._handler_task is not None:
            self._handler_task.cancel()
        self.abort()

    def idle_since(self) -> float | None:
        """Return the loop time of the last request, or None while a request or its response is in progress."""
        is_busy = self._handler_task is not None or self._transport.get_write_buffer_size() > 0
        return None if is_busy else self._last_request_at

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Store the transport and identify the client."""
        # The cast is needed because uvloop's transports do not subclass `asyncio.Transport`.
        self._transport = cast("asyncio.Transport", transport)
        self._caller = identify_caller(transport, admits_anyone=self._dispatcher.admits_anyone)
        self._scheduled = scheduled_transport(transport)
        self.account = self._scheduled.account
        self._buffers = Reservation(self.account)
        if self._routes:
            self._dispatcher.identify(Context(caller=self._caller, account=self.account))

    def data_received(self, data: bytes) -> None:
        """Parse received bytes. Stop reading if too many bytes pile up while an earlier request is being served."""
        self._received_bytes += len(data)
        self._count_buffers()
        if self._handler_task is not None:
            self._pipelined_bytes += len(data)
            if self._pipelined_bytes > HEAD_BYTES_MAX:
                self._transport.pause_reading()
        if self._transport.is_closing():
            return

        if self._is_between_requests:  # one deadline covers the head and the body, from the first byte
            self._is_between_requests = False
            self._last_request_at = self._loop.time()
            self._set_timeout(self._request_timeout_s)
        self._http.receive_data(data)
        self._parse_request()

    def eof_received(self) -> bool:
        """Return whether to stay open now that the client has closed its sending side.

        The connection stays open to send a unary response. It closes if it serves a stream, which might never end.
        """
        self._http.receive_data(b"")
        self._parse_request()
        return self._handler_task is not None and not self._is_streaming

    def pause_writing(self) -> None:
        """Hold back responses while the socket's write buffer is full."""
        self._can_write.clear()
        self._count_buffers()

    def resume_writing(self) -> None:
        """Continue sending responses."""
        self._can_write.set()
        self._count_buffers()

    def connection_lost(self, _error: Exception | None) -> None:
        """Release the buffers and cancel the running handler."""
        self._timer.cancel()
        if self._handler_task is not None:
            self._handler_task.cancel()
        self._closed.set_result(None)
        on_closed = self._on_closed
        # Drop the callback, because a reference cycle through it would keep the buffers alive.
        self._on_closed = lambda: None
        on_closed()

    def _count_buffers(self) -> None:
        """Charge the account for the buffered requests, and for the unsent responses if the socket is full."""
        unsent_bytes = 0 if self._can_write.is_set() else self._transport.get_write_buffer_size()
        if unsent_bytes != self.account.unsent_bytes and not self.account.is_closed:
            self.account.note_transfers(unsent_bytes=unsent_bytes, reserved_bytes=self.account.reserved_bytes)
        self._buffers.set(self._received_bytes + unsent_bytes)

    @property
    def _request_timeout_s(self) -> float:
        return min(REQUEST_TIMEOUT_S, ANONYMOUS_TIMEOUT_S) if self.account.is_anonymous else REQUEST_TIMEOUT_S

    def _set_timeout(self, seconds: float) -> None:
        self._timer.cancel()
        self._timer = self._loop.call_later(seconds, self._time_out)

    def _time_out(self) -> None:
        if self._scheduled.is_waiting_for_memory:  # the node has stopped reading, so the client is not to blame
            self._set_timeout(self._request_timeout_s)
        else:
            self.abort()

    def _parse_request(self) -> None:
        """Process parser events until a request is complete or more input is needed."""
        while self._handler_task is None and not self._transport.is_closing():
            try:
                event = self._http.next_event()
            except h11.RemoteProtocolError as error:
                self._reject_and_close(HttpResponse(error.error_status_hint, _TEXT, f"{error!s:.200}\n".encode()))
                return
            match event:
                case h11.Request():
                    self._on_head(event)
                case h11.Data():
                    self._add_to_body(event.data)
                    if len(self._body) > self._body_bytes_max:
                        self._reject_and_close(_BODY_TOO_LARGE)
                        return
                    if self.account.is_slice_over():
                        # Update the memory that is reserved for the missing part of the body. The bytes that have just
                        # arrived are already counted as buffered, and must not be counted as reserved too.
                        self._expect_rest_of_body()
                        self._scheduled.defer(self._parse_request)
                        return
                case h11.EndOfMessage():
                    self._start_handler()
                case h11.ConnectionClosed():
                    self._close_transport()
                    return
                case _:  # h11.NEED_DATA or h11.PAUSED
                    self._expect_rest_of_body()
                    if self._http.they_are_waiting_for_100_continue:
                        self._send(h11.InformationalResponse(status_code=100, headers=[]))
                    return

    def _on_head(self, request: h11.Request) -> None:
        self._request = request
        rejection = _check_head(request)
        if rejection is not None:
            self._reject_and_close(rejection)
            return
        may_call_api = bool(self._routes) and request.method == b"POST"
        if may_call_api and self.account.is_anonymous:
            # Log in before the body arrives. The body may be large, and anonymous connections have a lower memory
            # limit.
            self._dispatcher.identify(self._context(request))

    def _add_to_body(self, data: bytes | bytearray) -> None:
        """Append to the body. If the caller has logged in, restart the timeout after every `UPLOAD_PROGRESS_BYTES`."""
        steps_before = len(self._body) // UPLOAD_PROGRESS_BYTES
        self._body += data
        has_progressed = len(self._body) // UPLOAD_PROGRESS_BYTES > steps_before
        if has_progressed and not self.account.is_anonymous:
            self._set_timeout(self._request_timeout_s)

    def _start_handler(self) -> None:
        assert self._request is not None, "end of message without a request"
        self._scheduled.expect(0)
        self._timer.cancel()
        target = self._request.target
        is_health_check = target.startswith(HEALTH_PATHS) and len(target) <= _HEALTH_URL_BYTES_MAX
        # On a busy node, a health check would wait for several turns of other callers. So if the first request of a
        # connection is a health check, it runs immediately and is not charged. This gives a caller no unlimited time:
        # each such check needs a new connection, and the caller is charged for opening it.
        account = UNMETERED if is_health_check and self._is_new else self.account
        self._is_new = False
        self._handler_task = account.spawn(self._handle_request(self._request, bytes(self._body)))
        self._body.clear()

    def _expect_rest_of_body(self) -> None:
        """Reserve memory for the rest of the body. Without a `Content-Length`, assume the largest allowed body."""
        if self._request is not None:
            headers = dict(self._request.headers)
            size = int(headers.get(b"content-length", self._body_bytes_max))
            self._scheduled.expect(min(size, self._body_bytes_max) - len(self._body))

    def _reject_and_close(self, response: HttpResponse) -> None:
        if self._http.our_state in (h11.IDLE, h11.SEND_RESPONSE):
            self._send_response(response)
        self._close_transport()

    def _close_transport(self) -> None:
        self._timer.cancel()
        self._transport.close()

    async def _handle_request(self, request: h11.Request, body: bytes) -> None:
        """Route a complete request, send its response, and go on to the next request."""
        target, _, query = request.target.decode("latin-1").partition("?")
        route = self._routes.get(target)
        method = None if route is None else self._dispatcher.find(route)
        try:
            if request.method in (b"GET", b"HEAD"):
                response = self._console_files.get(target)
                if response is None:
                    response = await self._handle_get(target, query)
                if response is None:
                    response = _NOT_FOUND if method is None else _POST_ONLY
                self._send_response(response)
            elif request.method == b"OPTIONS":  # HAProxy's default check. etcd answers it with 200 on every path.
                self._send_response(await self._handle_get(target, query) or _EMPTY)
            elif method is None:
                self._send_response(_NOT_FOUND)
            elif request.method != b"POST":
                self._send_response(_POST_ONLY)
            elif _is_cross_origin(request):
                self._send_response(_CROSS_ORIGIN)
            elif _may_be_dns_rebinding(request, self._trusted_hosts):
                self._send_response(HttpResponse(403, _JSON, encode_error(_UNTRUSTED_HOST)))
            elif method.handler is not None:  # the handler for unary calls
                await self._handle_unary(method, body, self._context(request))
            else:
                await self._handle_stream(method, body, self._context(request))

            if self.account.is_anonymous and not self._can_write.is_set():
                self._set_timeout(self._request_timeout_s)
            await self._can_write.wait()
        except Exception:
            logger.exception("HTTP request failed", extra={"path": target[:200]})
            self._reject_and_close(_INTERNAL_ERROR)
            return
        finally:
            self._handler_task = None
            self._is_streaming = False
        self._start_next_request()

    def _context(self, request: h11.Request) -> Context:
        """Build a call context. As in etcd, `Grpc-Metadata-*` and `Authorization` headers become metadata."""
        metadata = []
        for name, value in request.headers:
            header = name.decode("ascii")
            if header == "authorization" or header.startswith("grpc-metadata-"):
                metadata.append((header.removeprefix("grpc-metadata-"), value.decode("latin-1")))
        return Context(metadata=metadata, stopping=self._dispatcher.stopping, caller=self._caller, account=self.account)

    def _start_next_request(self) -> None:
        if self._dispatcher.stopping.done() or self._http.our_state is not h11.DONE:
            self._close_transport()
            return

        self._http.start_next_cycle()
        pipelined, has_input_ended = self._http.trailing_data
        self._received_bytes = len(pipelined)
        self._pipelined_bytes = 0
        self._count_buffers()

        self._request = None
        self._last_request_at = self._loop.time()
        self._is_between_requests = not self._received_bytes
        self._set_timeout(IDLE_TIMEOUT_S if self._is_between_requests else self._request_timeout_s)
        if pipelined or has_input_ended:
            self._scheduled.defer(self._parse_request)
        self._transport.resume_reading()

    async def _handle_get(self, path: str, query: str) -> HttpResponse | None:
        try:
            return await self._probes.get(path, query)
        except Exception as error:
            api_error = self._dispatcher.to_api_error(error, path)
            return _error_response(api_error)

    async def _decode(self, method: Method, body: bytes, context: Context, reservation: Reservation) -> list[Message]:
        """Admit a call, wait for memory if necessary, and return the requests in its body."""
        await self._dispatcher.admit(method, context)
        check_anonymous_size(self.account, len(body))
        if must_wait_to_parse(method, body, "", self.account):
            await self.account.wait_until(self.account.can_parse_large_request, blocks_input=True)
        return await run_in_slices(decode_in_steps(body, method, reservation), self.account)

    async def _handle_unary(self, method: Method, body: bytes, context: Context) -> None:
        self._dispatcher.bytes_received += len(body)
        with closing(Reservation(self.account)) as reservation:
            with self._dispatcher.metrics.measure(method.path, context) as measurement:
                try:
                    requests = await self._decode(method, body, context, reservation)
                    if len(requests) != 1:
                        problem = f"expected one JSON value in the body, got {len(requests)}"
                        raise ApiError(Code.INVALID_ARGUMENT, problem)
                    response = await self._dispatcher.call_unary(method, requests[0], context)
                    pieces = await run_in_slices(encode_in_steps(response, reservation), self.account)
                except Exception as error:
                    api_error = self._dispatcher.record_failure(error, method, measurement)
                    self._send_response(_error_response(api_error))
                    return

            size = sum(map(len, pieces))
            self._dispatcher.bytes_sent += size
            if size <= _WRITE_BYTES:
                self._send_response(HttpResponse(200, _JSON, b"".join(pieces)))
                return
            self._send(_head(200, _JSON, size))
            await self._send_pieces(pieces)
            self._send(h11.EndOfMessage())

    async def _send_pieces(self, pieces: list[bytes]) -> None:
        """Send a large body as fast as the socket takes it."""
        start = 0
        size = 0
        for end, piece in enumerate(pieces, start=1):
            size += len(piece)
            if size >= _WRITE_BYTES or end == len(pieces):
                self._send(h11.Data(data=b"".join(pieces[start:end])))
                start = end
                size = 0
                await self._can_write.wait()
                if self.account.is_slice_over():
                    await asyncio.sleep(0)

    async def _handle_stream(self, method: Method, body: bytes, context: Context) -> None:
        self._is_streaming = True
        head_sent = False
        self._dispatcher.bytes_received += len(body)
        with self._dispatcher.metrics.measure(method.path, context) as measurement:
            self._dispatcher.streams += 1
            try:
                with closing(Reservation(self.account)) as reservation:
                    requests = self._in_slices(await self._decode(method, body, context, reservation))
                    responses = self._dispatcher.stream_handler(method)(requests, context)
                    async with aclosing(responses):  # type: ignore[type-var] # handlers are generators
                        async for item in responses:
                            if not head_sent:
                                head_sent = True
                                self._send(_head(200, _JSON, extra=_UNBUFFERED))
                            await self._send_results(method, item if isinstance(item, tuple) else (item,))
                            # The response is no longer charged to the account, so do not keep it in memory while the
                            # stream is idle.
                            del item
            except Exception as error:
                api_error = self._dispatcher.record_failure(error, method, measurement)
                if not head_sent:
                    head_sent = True
                    self._send(_head(http_status(api_error), _JSON))
                self._send(h11.Data(data=encode_stream_error(api_error) + b"\n"))
            finally:
                self._dispatcher.streams -= 1

        if not head_sent:
            self._send(_head(200, _JSON))
        self._send(h11.EndOfMessage())

    async def _in_slices(self, requests: Iterable[Message]) -> AsyncIterator[Message]:
        """Yield the requests, letting other work run whenever the connection's slice is over."""
        for request in requests:
            if self.account.is_slice_over():
                await asyncio.sleep(0)
            yield request

    async def _send_results(self, method: Method, items: tuple[Message | bytes | list[bytes], ...]) -> None:
        """Send one JSON line per item: a message, a serialized message, or a range response serialized in parts."""
        for item in items:
            with closing(Reservation(self.account)) as reservation:
                self._send(h11.Data(data=await self._encode_result(method, item, reservation)))
                # The JSON line has moved to the socket's buffer, which `_count_buffers` charges to the account. So
                # reduce this reservation to the size of the protobuf message, which the handler still holds.
                reservation.set(item.ByteSize() if isinstance(item, Message) else 0)
                await self._can_write.wait()

    async def _encode_result(
        self, method: Method, item: Message | bytes | list[bytes], reservation: Reservation
    ) -> bytes:
        response = method.response_class.FromString(item) if isinstance(item, bytes) else item
        pieces = await run_in_slices(encode_in_steps(response, reservation), self.account)
        # Send the whole line as one HTTP chunk, as some of etcd's clients expect.
        line = b"".join((b'{"result":', *pieces, b"}\n"))
        self._dispatcher.bytes_sent += len(line)
        return line

    def _send_response(self, response: HttpResponse) -> None:
        head = _head(response.status, response.content_type, len(response.body), response.headers)
        if self._request is not None and self._request.method == b"HEAD":
            self._send(head, h11.EndOfMessage())
        else:
            self._send(head, h11.Data(data=response.body), h11.EndOfMessage())

    def _send(self, *events: h11.Event) -> None:
        # Skip a closing transport: uvloop would raise an error, and `evict` may already have ended the response.
        if not self._transport.is_closing():
            self._transport.write(b"".join(self._http.send(event) or b"" for event in events))
            if not self._can_write.is_set():
                self._count_buffers()


@lru_cache(maxsize=256)
def _head(
    status: int, content_type: str, length: int | None = None, extra: tuple[tuple[str, str], ...] = ()
) -> h11.Response:
    """Build a response head. Without a length, the body uses chunked encoding."""
    headers = [("Content-Type", content_type), ("X-Content-Type-Options", "nosniff"), *extra]
    if length is not None:
        headers.append(("Content-Length", str(length)))
    return h11.Response(status_code=status, headers=headers, reason=HTTPStatus(status).phrase)


def _error_response(error: ApiError) -> HttpResponse:
    return HttpResponse(http_status(error), _JSON, encode_error(error))


def _check_head(request: h11.Request) -> HttpResponse | None:
    """Return the error response if the request's head is too large or its framing is ambiguous."""
    # h11 enforces its size limit only while a head is incomplete, so a head that arrives in one piece must be checked
    # here.
    header_bytes = sum(len(name) + len(value) for name, value in request.headers)
    if len(request.target) + header_bytes > HEAD_BYTES_MAX:
        return _HEAD_TOO_LARGE
    names = {name for name, _ in request.headers}
    if b"content-length" in names and b"transfer-encoding" in names:
        return _AMBIGUOUS_FRAMING
    return None


def _is_cross_origin(request: h11.Request) -> bool:
    """Return whether a browser sent the request for a page that this node did not serve.

    Any page can make a browser POST to any address, with the user's client certificate (cross-site request forgery).
    The headers `Sec-Fetch-Site` and `Origin` reveal such a request, and a page can forge neither. `Sec-Fetch-Site` is
    preferred, because it works behind a proxy that rewrites `Host`. But browsers send it only over TLS or to a loopback
    address, so `Origin` is the fallback.
    """
    headers = dict(request.headers)
    site = headers.get(b"sec-fetch-site")
    if site is not None:
        return site not in (b"same-origin", b"none")
    if b"origin" not in headers:
        return False
    _, _, origin_host = headers[b"origin"].partition(b"://")
    return origin_host != headers.get(b"host")


def _may_be_dns_rebinding(request: h11.Request, trusted_hosts: Collection[str]) -> bool:
    """Return whether a browser sent the request for a page whose DNS name an attacker may control.

    In DNS rebinding, an attacker serves a page, and then points the page's DNS name at this node. The browser then
    treats the page and the node as the same origin. The attack does not work if the page's URL uses TLS or an IP
    address. A browser is recognized by the `Origin` header, which browsers send with every POST and other clients do
    not send.
    """
    origin = dict(request.headers).get(b"origin", b"").decode("latin-1").lower()
    if not origin.startswith("http://") or "*" in trusted_hosts:
        return False
    host = re.sub(r":\d+$", "", origin.removeprefix("http://"))
    try:
        ipaddress.ip_address(host.strip("[]"))
    except ValueError:
        return host != "localhost" and host not in trusted_hosts
    return False
