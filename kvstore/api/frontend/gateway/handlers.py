"""Routes and serves the requests that are not gRPC, whether they arrive over HTTP/1.1 or over HTTP/2.

A POST, such as to `/v3/kv/put`, calls the same handler as gRPC does. A GET serves a health check, the metrics or the
web console.

A small get, put or transaction joins a batch of calls, as it does over gRPC (`kvstore.api.frontend.unary`). Any other
request gets a task of its own. A streaming method takes the JSON values in the body as its requests, and responds with
newline-delimited JSON.
"""

import asyncio
import ipaddress
import logging
import math
import re
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterable
from contextlib import AbstractAsyncContextManager, aclosing, closing, nullcontext
from functools import partial
from typing import Final

from google.protobuf.message import Message
from kvproto.status import Code

from kvstore.api import ApiError, Context, Method
from kvstore.api.frontend.admission import (
    ANONYMOUS_MESSAGE_BYTES_MAX,
    Dispatcher,
    check_anonymous_size,
    must_wait_to_parse,
)
from kvstore.api.frontend.gateway.console import console_responses
from kvstore.api.frontend.gateway.json_codec import (
    ONE_STEP_BYTES,
    count_items,
    decode_in_steps,
    decode_request,
    decoded_bytes,
    encode_in_steps,
    encode_message,
    encode_stream_error,
    encoding_bytes,
    http_status,
    only_request,
)
from kvstore.api.frontend.gateway.messages import (
    JSON,
    TEXT,
    WRITE_BYTES,
    HttpRequest,
    HttpResponse,
    Responder,
    error_response,
)
from kvstore.api.frontend.gateway.probes import HEALTH_PATHS, Probes
from kvstore.api.frontend.unary import CALL_BYTES, Call, Connection, open_batch
from kvstore.api.pacing import run_in_slices
from kvstore.callers import TASK_BYTES, UNMETERED, Account, Reservation

logger = logging.getLogger(__name__)

_HEALTH_URL_BYTES_MAX: Final = 200  # a health check with a longer URL gets no priority; see `Gateway.serve`
# A batch decodes each request in one step. A body with more JSON items than this is decoded in a task of its own.
_BATCHED_ITEMS_MAX: Final = 256
# Without this header, nginx holds back a stream's responses until its buffer is full.
_UNBUFFERED: Final = (("X-Accel-Buffering", "no"),)

# Fixed responses.
_EMPTY: Final = HttpResponse(200, TEXT, b"")
_NOT_FOUND: Final = HttpResponse(404, TEXT, b"Not Found\n")
_POST_ONLY: Final = HttpResponse(405, TEXT, b"Method Not Allowed\n")
_CROSS_ORIGIN: Final = HttpResponse(
    403,
    TEXT,
    b"Web pages of other origins may not call this API. If this is the console behind a proxy, have the proxy "
    b"forward the Host header with its port (nginx: proxy_set_header Host $http_host)\n",
)
_UNTRUSTED_HOST: Final = ApiError(
    Code.PERMISSION_DENIED, "untrusted host name; use the node's IP address or TLS, or add the name to --host-whitelist"
)
_INVALID_TIMEOUT: Final = ApiError(
    Code.INVALID_ARGUMENT,
    "invalid grpc-timeout: give a whole number and one of the units H, M, S, m, u and n, as in 5S",
)
_DEADLINE_EXCEEDED: Final = ApiError(Code.DEADLINE_EXCEEDED, "context deadline exceeded")
_INTERNAL_ERROR: Final = ApiError(Code.INTERNAL, "kvstore: internal error; the server's log has the details")


class JsonCall(Call):
    """A unary JSON call in a batch of calls."""

    __slots__ = ("responder",)

    def __init__(
        self, connection: Connection, stream_id: int, body: bytes, held_bytes: int, responder: Responder
    ) -> None:
        super().__init__(connection, stream_id, body, held_bytes)
        self.responder = responder

    def parse(self, _dispatcher: Dispatcher, method: Method, *, is_plain: bool) -> int:
        """Decode the body, and return the memory that this has taken."""
        self.message = decode_request(self.data, method)
        self.size_bytes = self.message.ByteSize()
        return 0 if is_plain else decoded_bytes(self.size_bytes, count_items(self.data))

    def respond(self, response: bytes | list[bytes] | ApiError) -> None:
        """Send the response as JSON. A large response is encoded by a task of the call's connection."""
        responder = self.responder
        account = self.connection.account
        response_class = self.batch.method.response_class
        if isinstance(response, ApiError):
            responder.respond(error_response(response))
        elif isinstance(response, bytes) and len(response) < ONE_STEP_BYTES and not account.is_slice_over():
            responder.respond(HttpResponse(200, JSON, encode_message(response_class.FromString(response))))
        else:
            # Charge for the response and its text now, because the batch may build more before the task starts.
            reservation = Reservation(account, encoding_bytes(response))
            message = response_class.FromString(response) if isinstance(response, bytes) else response

            async def send() -> None:
                reservation.set(0)  # `encode_in_steps` charges for the response again
                await _send_response(responder, message, reservation, account)
                # The connection counts the text now. Other tasks would see both charges until the callback below runs.
                reservation.close()

            task = _spawn(self.connection, self.stream_id, responder, send, account)
            task.add_done_callback(lambda _task: reservation.close())  # in case the task fails or is cancelled
            return
        responder.release()


class Gateway:
    """Serves the requests of all connections to a kind of port.

    Args:
        trusted_hosts: The lower-case DNS names, or `*`, under which browsers may call the API without TLS.
        serves_api: If false, only the monitoring endpoints are served, such as /health and /metrics.
    """

    def __init__(
        self, dispatcher: Dispatcher, probes: Probes, *, trusted_hosts: Collection[str] = (), serves_api: bool = True
    ) -> None:
        self.dispatcher = dispatcher
        self.serves_api = serves_api
        self.body_bytes_max = 2 * dispatcher.message_bytes_max  # allows for base64 and field names
        self._probes = probes
        self._trusted_hosts = trusted_hosts

    def serve(
        self,
        connection: Connection,
        stream_id: int,
        request: HttpRequest,
        body: bytes,
        responder: Responder,
        *,
        is_alone: bool = True,
    ) -> None:
        """Start serving a complete request, and enter its task or batch into `connection.handlers`.

        The first request of a connection has the `stream_id` 1. See `open_batch` for `is_alone`.
        """
        headers = request.call_headers
        method = self.dispatcher.find(headers.path) if headers.path and self.serves_api else None
        refusal = None if method is None else self._check_call(request)
        held_bytes = len(body) + request.size
        account = connection.account

        if method is None or refusal is not None:
            is_health_check = request.path.startswith(HEALTH_PATHS) and len(request.target) <= _HEALTH_URL_BYTES_MAX
            # On a busy node, a health check would wait for several turns of other callers. So if the first request of a
            # connection is a health check, it runs immediately and is not charged. This gives a caller no unlimited
            # time: each such check needs a new connection, and the caller is charged for opening it.
            if is_health_check and stream_id == 1:
                account = UNMETERED
            handle = partial(self._handle_other, request, refusal, responder, account)
        elif method.batch_handler is not None and _fits_batch(body):
            batch = open_batch(self.dispatcher, connection, method, headers, body, is_alone=is_alone)
            held_bytes += CALL_BYTES
            if connection.handlers:  # see `GrpcConnection.data_received`
                held_bytes += TASK_BYTES
            connection.call_bytes += held_bytes
            batch.add(JsonCall(connection, stream_id, body, held_bytes, responder))
            return
        else:
            handle_call = self._handle_stream if method.handler is None else self._handle_unary
            handle = partial(handle_call, method, body, connection.context(headers), responder)
        _spawn(connection, stream_id, responder, handle, account, held_bytes=held_bytes)

    def is_stream(self, request: HttpRequest) -> bool:
        """Return whether `request` calls a streaming method."""
        method = self.dispatcher.find(request.call_headers.path)
        return request.method == "POST" and method is not None and method.handler is None

    def _check_call(self, request: HttpRequest) -> HttpResponse | None:
        """Return the response that refuses a request for a method's path, or None if the method may be called."""
        if request.method != "POST":
            return _POST_ONLY
        if _is_cross_origin(request):
            return _CROSS_ORIGIN
        if _may_be_dns_rebinding(request, self._trusted_hosts):
            return error_response(_UNTRUSTED_HOST)
        if request.has_invalid_timeout:
            return error_response(_INVALID_TIMEOUT)
        return None

    async def _handle_other(
        self, request: HttpRequest, refusal: HttpResponse | None, responder: Responder, account: Account
    ) -> None:
        """Respond to a request that calls no method."""
        await account.wait_until(account.can_build_response)
        response = None
        if request.method in ("GET", "HEAD"):
            if self.serves_api:
                response = console_responses().get(request.path)
            response = response or await self._probe(request)
        elif request.method == "OPTIONS":  # HAProxy's default check. etcd answers it with 200 on every path.
            response = await self._probe(request) or _EMPTY
        responder.respond(response or refusal or _NOT_FOUND)

    async def _probe(self, request: HttpRequest) -> HttpResponse | None:
        try:
            return await self._probes.get(request)
        except Exception as error:
            return error_response(self.dispatcher.to_api_error(error, request.path))

    async def _decode(self, method: Method, body: bytes, context: Context, reservation: Reservation) -> list[Message]:
        """Admit a call, wait for memory if necessary, and return the requests in its body."""
        account = context.account
        await self.dispatcher.admit(method, context)
        check_anonymous_size(account, len(body))
        if must_wait_to_parse(method, body, "", account):
            await account.wait_until(account.can_parse_large_request, blocks_input=True)
        return await run_in_slices(decode_in_steps(body, method, reservation), account)

    async def _handle_unary(self, method: Method, body: bytes, context: Context, responder: Responder) -> None:
        dispatcher = self.dispatcher
        with closing(Reservation(context.account)) as reservation:
            with dispatcher.metrics.measure(method.path, context) as measurement:
                try:
                    async with _deadline(context):
                        request = only_request(await self._decode(method, body, context, reservation))
                        response = await dispatcher.call_unary(method, request, context)
                except Exception as error:
                    cause = _DEADLINE_EXCEEDED if isinstance(error, TimeoutError) else error
                    responder.respond(error_response(dispatcher.record_failure(cause, method, measurement)))
                    return
            await _send_response(responder, response, reservation, context.account)

    async def _handle_stream(self, method: Method, body: bytes, context: Context, responder: Responder) -> None:
        dispatcher = self.dispatcher
        account = context.account
        # The handler is suspended while the client has unread lines, so it cannot pile up responses.
        context.can_build_response = lambda: True
        has_started = False
        with dispatcher.metrics.measure(method.path, context) as measurement:
            dispatcher.streams += 1
            try:
                with closing(Reservation(account)) as reservation:
                    requests = _in_slices(await self._decode(method, body, context, reservation), account)
                    responses = dispatcher.stream_handler(method)(requests, context)
                    async with _deadline(context), aclosing(responses):  # type: ignore[type-var] # it is a generator
                        async for item in responses:
                            if not has_started:
                                has_started = True
                                responder.start(200, _UNBUFFERED)
                            await _send_lines(responder, method, item if isinstance(item, tuple) else (item,), account)
                            # The response is no longer charged to the account, so do not keep it in memory while the
                            # stream is idle.
                            del item
            except Exception as error:
                cause = _DEADLINE_EXCEEDED if isinstance(error, TimeoutError) else error
                api_error = dispatcher.record_failure(cause, method, measurement)
                if not has_started:
                    has_started = True
                    responder.start(http_status(api_error))
                responder.write(encode_stream_error(api_error) + b"\n")
            finally:
                dispatcher.streams -= 1

        if not has_started:
            responder.start(200)
        responder.end()


def _deadline(context: Context) -> AbstractAsyncContextManager[object]:
    """Raise `TimeoutError` from the block once the time in the request's `Grpc-Timeout` header has passed."""
    return nullcontext() if context.timeout_s == math.inf else asyncio.timeout(context.timeout_s)


def _fits_batch(body: bytes) -> bool:
    if len(body) <= _BATCHED_ITEMS_MAX:  # an item takes at least one byte
        return True
    return len(body) <= ANONYMOUS_MESSAGE_BYTES_MAX and count_items(body) <= _BATCHED_ITEMS_MAX


def _spawn(
    connection: Connection,
    stream_id: int,
    responder: Responder,
    handle: Callable[[], Awaitable[None]],
    account: Account,
    *,
    held_bytes: int = 0,
) -> "asyncio.Task[None]":
    """Start a task that calls `handle` and then releases the request."""

    async def run() -> None:
        try:
            await handle()
        except Exception:
            logger.exception("HTTP request failed")
            responder.fail(_INTERNAL_ERROR)
        finally:
            connection.handlers.pop(stream_id, None)
        responder.release()

    task = account.spawn(run(), held_bytes=held_bytes)
    connection.handlers[stream_id] = task
    return task


async def _send_response(
    responder: Responder, response: Message | list[bytes], reservation: Reservation, account: Account
) -> None:
    """Encode and send the response to a unary call."""
    pieces = await run_in_slices(encode_in_steps(response, reservation), account)
    if sum(map(len, pieces)) <= WRITE_BYTES:
        responder.respond(HttpResponse(200, JSON, b"".join(pieces)))
    else:
        await responder.respond_in_pieces(pieces, reservation)


async def _in_slices(requests: Iterable[Message], account: Account) -> AsyncIterator[Message]:
    """Yield the requests, letting other work run whenever the connection's slice is over."""
    for request in requests:
        if account.is_slice_over():
            await asyncio.sleep(0)
        yield request


async def _send_lines(
    responder: Responder, method: Method, items: tuple[Message | bytes | list[bytes], ...], account: Account
) -> None:
    """Send one JSON line per item: a message, a serialized message, or a range response serialized in parts."""
    for item in items:
        with closing(Reservation(account)) as reservation:
            response = method.response_class.FromString(item) if isinstance(item, bytes) else item
            pieces = await run_in_slices(encode_in_steps(response, reservation), account)
            # Send the whole line as one HTTP chunk, as some of etcd's clients expect.
            responder.write(b"".join((b'{"result":', *pieces, b"}\n")))
            del response, pieces
            # The JSON line has moved to the connection's buffer, which is charged to the account. So reduce this
            # reservation to the size of the protobuf message, which the handler still holds.
            reservation.set(item.ByteSize() if isinstance(item, Message) else 0)
            await responder.wait_writable()


def _is_cross_origin(request: HttpRequest) -> bool:
    """Return whether a browser sent the request for a page that this node did not serve.

    Any page can make a browser POST to any address, with the user's client certificate (cross-site request forgery).
    The headers `Sec-Fetch-Site` and `Origin` reveal such a request, and a page can forge neither. `Sec-Fetch-Site` is
    preferred, because it works behind a proxy that rewrites `Host`. But browsers send it only over TLS or to a loopback
    address, so `Origin` is the fallback.
    """
    headers = request.headers
    site = headers.get("sec-fetch-site")
    if site is not None:
        return site not in ("same-origin", "none")
    if "origin" not in headers:
        return False
    _, _, origin_host = headers["origin"].partition("://")
    return origin_host != headers.get("host")


def _may_be_dns_rebinding(request: HttpRequest, trusted_hosts: Collection[str]) -> bool:
    """Return whether a browser sent the request for a page whose DNS name an attacker may control.

    In DNS rebinding, an attacker serves a page, and then points the page's DNS name at this node. The browser then
    treats the page and the node as the same origin. The attack does not work if the page's URL uses TLS or an IP
    address. A browser is recognized by the `Origin` header, which browsers send with every POST and other clients do
    not send.
    """
    origin = request.headers.get("origin", "").lower()
    if not origin.startswith("http://") or "*" in trusted_hosts:
        return False
    host = re.sub(r":\d+$", "", origin.removeprefix("http://"))
    try:
        ipaddress.ip_address(host.strip("[]"))
    except ValueError:
        return host != "localhost" and host not in trusted_hosts
    return False
