"""The server side of an HTTP/1.1 connection, with the routes of etcd's JSON gateway.

Requests are handled one at a time, each after the previous response has drained. Ambiguous framing closes the
connection, to prevent request smuggling. A streaming method takes the JSON values in the body as its requests and
responds with chunked, newline-delimited JSON.
"""

import asyncio
import ipaddress
import logging
import re
from collections.abc import AsyncIterator, Callable, Collection, Iterable, Mapping
from contextlib import aclosing
from functools import lru_cache
from http import HTTPStatus
from typing import Final, cast

import h11
from google.protobuf.message import Message
from kvproto.status import Code

from kvstore.api import ApiError, Context, Method
from kvstore.api.errors import TooManyLogins
from kvstore.frontend.admission import ConnectionAdmission, Dispatcher, identify_caller
from kvstore.frontend.gateway.console import console_responses
from kvstore.frontend.gateway.json_codec import JsonConverter, encode_error, encode_stream_error, http_status
from kvstore.frontend.gateway.probes import HttpResponse, Probes
from kvstore.net.http2 import BufferQuota

logger = logging.getLogger(__name__)

PREFIXES: Final = ("/v3", "/v3beta", "/v3alpha")

_PATHS: Final[Mapping[str, tuple[str, ...]]] = {
    "etcdserverpb.KV/Range": ("/kv/range",),
    "etcdserverpb.KV/Put": ("/kv/put",),
    "etcdserverpb.KV/DeleteRange": ("/kv/deleterange",),
    "etcdserverpb.KV/Txn": ("/kv/txn",),
    "etcdserverpb.KV/Compact": ("/kv/compaction",),
    "etcdserverpb.Watch/Watch": ("/watch",),
    "etcdserverpb.Lease/LeaseGrant": ("/lease/grant",),
    "etcdserverpb.Lease/LeaseRevoke": ("/lease/revoke", "/kv/lease/revoke"),
    "etcdserverpb.Lease/LeaseKeepAlive": ("/lease/keepalive",),
    "etcdserverpb.Lease/LeaseTimeToLive": ("/lease/timetolive", "/kv/lease/timetolive"),
    "etcdserverpb.Lease/LeaseLeases": ("/lease/leases", "/kv/lease/leases"),
    "etcdserverpb.Cluster/MemberAdd": ("/cluster/member/add",),
    "etcdserverpb.Cluster/MemberRemove": ("/cluster/member/remove",),
    "etcdserverpb.Cluster/MemberUpdate": ("/cluster/member/update",),
    "etcdserverpb.Cluster/MemberList": ("/cluster/member/list",),
    "etcdserverpb.Cluster/MemberPromote": ("/cluster/member/promote",),
    "etcdserverpb.Maintenance/Alarm": ("/maintenance/alarm",),
    "etcdserverpb.Maintenance/Status": ("/maintenance/status",),
    "etcdserverpb.Maintenance/Defragment": ("/maintenance/defragment",),
    "etcdserverpb.Maintenance/Downgrade": ("/maintenance/downgrade",),
    "etcdserverpb.Maintenance/Hash": ("/maintenance/hash",),
    "etcdserverpb.Maintenance/HashKV": ("/maintenance/hashkv",),
    "etcdserverpb.Maintenance/Snapshot": ("/maintenance/snapshot",),
    "etcdserverpb.Maintenance/MoveLeader": ("/maintenance/transfer-leadership",),
    "etcdserverpb.Auth/AuthEnable": ("/auth/enable",),
    "etcdserverpb.Auth/AuthDisable": ("/auth/disable",),
    "etcdserverpb.Auth/AuthStatus": ("/auth/status",),
    "etcdserverpb.Auth/Authenticate": ("/auth/authenticate",),
    "etcdserverpb.Auth/UserAdd": ("/auth/user/add",),
    "etcdserverpb.Auth/UserGet": ("/auth/user/get",),
    "etcdserverpb.Auth/UserList": ("/auth/user/list",),
    "etcdserverpb.Auth/UserDelete": ("/auth/user/delete",),
    "etcdserverpb.Auth/UserChangePassword": ("/auth/user/changepw",),
    "etcdserverpb.Auth/UserGrantRole": ("/auth/user/grant",),
    "etcdserverpb.Auth/UserRevokeRole": ("/auth/user/revoke",),
    "etcdserverpb.Auth/RoleAdd": ("/auth/role/add",),
    "etcdserverpb.Auth/RoleGet": ("/auth/role/get",),
    "etcdserverpb.Auth/RoleList": ("/auth/role/list",),
    "etcdserverpb.Auth/RoleDelete": ("/auth/role/delete",),
    "etcdserverpb.Auth/RoleGrantPermission": ("/auth/role/grant",),
    "etcdserverpb.Auth/RoleRevokePermission": ("/auth/role/revoke",),
    "v3lockpb.Lock/Lock": ("/lock/lock",),
    "v3lockpb.Lock/Unlock": ("/lock/unlock",),
    "v3electionpb.Election/Campaign": ("/election/campaign",),
    "v3electionpb.Election/Proclaim": ("/election/proclaim",),
    "v3electionpb.Election/Leader": ("/election/leader",),
    "v3electionpb.Election/Observe": ("/election/observe",),
    "v3electionpb.Election/Resign": ("/election/resign",),
}


HEAD_BYTES_MAX: Final = 64 << 10  # a message's head is its request or status line and its headers
REQUEST_TIMEOUT_S: Final = 30.0
IDLE_TIMEOUT_S: Final = 300.0

_JSON: Final = "application/json"
_TEXT: Final = "text/plain; charset=utf-8"
_NOT_FOUND: Final = HttpResponse(404, _TEXT, b"Not Found\n")
_POST_ONLY: Final = HttpResponse(405, _TEXT, b"Method Not Allowed\n")
_HEAD_TOO_LARGE: Final = HttpResponse(431, _TEXT, b"Request Header Fields Too Large\n")
_BODY_TOO_LARGE: Final = HttpResponse(413, _TEXT, b"etcdserver: request is too large\n")
_INTERNAL_ERROR: Final = HttpResponse(500, _TEXT, b"Internal Server Error; see the server's log\n")
_CROSS_ORIGIN: Final = HttpResponse(403, _TEXT, b"Web pages of other origins may not call this API\n")
_UNTRUSTED_HOST: Final = ApiError(
    Code.PERMISSION_DENIED, "untrusted host name; use the node's IP address or TLS, or add the name to --host-whitelist"
)
_AMBIGUOUS_FRAMING: Final = HttpResponse(400, _TEXT, b"Content-Length and Transfer-Encoding exclude each other\n")

ROUTES: Final = {prefix + path: f"/{name}" for name, paths in _PATHS.items() for path in paths for prefix in PREFIXES}
"""The gRPC path for each of the gateway's URL paths."""


class HttpConnection(asyncio.Protocol):
    """Serves one HTTP/1.1 connection, and calls `on_closed` when it ends.

    With `probes_only`, it serves monitoring endpoints such as /health and /metrics, but no API.
    `trusted_hosts` are the lower-case DNS names, or `*`, under which browsers may call the API without TLS.
    """

    _transport: asyncio.Transport  # the listener calls `connection_made` right after the constructor

    def __init__(
        self,
        dispatcher: Dispatcher,
        probes: Probes,
        converter: JsonConverter,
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
        self._admission = ConnectionAdmission(dispatcher)  # keeps this connection to its share of the server's quotas
        self._probes = probes
        self._converter = converter
        self._on_closed = on_closed
        self._loop = asyncio.get_running_loop()
        self._http = h11.Connection(h11.SERVER, max_incomplete_event_size=HEAD_BYTES_MAX)
        self._request: h11.Request | None = None
        self._body = bytearray()
        self._request_buffer_quota = BufferQuota(parent=dispatcher.request_buffer_quota)
        self._handler_task: asyncio.Task[None] | None = None
        self._is_streaming = False
        self._timer = self._loop.call_later(REQUEST_TIMEOUT_S, self.abort)
        self._is_between_requests = False
        self._last_request_at = 0.0
        self._can_write = asyncio.Event()
        self._can_write.set()
        self._closed: asyncio.Future[None] = self._loop.create_future()

    def half_close_streams(self) -> None:
        """Do nothing: a JSON stream has received all of its requests before it starts."""

    def close(self) -> None:
        """Close an idle connection for shutdown. A busy one closes itself after its response."""
        if self._handler_task is None:
            self._transport.close()

    async def wait_closed(self, *, timeout_s: float) -> None:
        """Wait until the connection and its handler have ended, aborting them after `timeout_s`."""
        await asyncio.wait((self._closed,), timeout=timeout_s)
        self._transport.abort()
        await asyncio.wait((self._closed, *((self._handler_task,) if self._handler_task else ())))

    def abort(self) -> None:
        """Close the connection and discard its buffers."""
        self._transport.abort()

    evict = abort  # the listener calls this to make room for a new connection

    def idle_since(self) -> float | None:
        """Return the loop time of the last request, or None while one is in progress."""
        return None if self._handler_task or self._transport.get_write_buffer_size() else self._last_request_at

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Store the transport and identify the client."""
        self._transport = cast("asyncio.Transport", transport)  # uvloop's transports do not subclass it
        self._caller = identify_caller(transport)

    def data_received(self, data: bytes) -> None:
        """Parse received bytes, or abort the connection if they exceed its buffer limit."""
        if not self._request_buffer_quota.add(len(data)) or self._request_buffer_quota.bytes > 2 * self._body_bytes_max:
            self.abort()
            return
        self._report_buffered()
        if self._transport.is_closing():
            return
        if self._is_between_requests:  # one deadline covers the head and the body, from the first byte
            self._is_between_requests = False
            self._last_request_at = self._loop.time()
            self._set_timeout(REQUEST_TIMEOUT_S)
        self._http.receive_data(data)
        self._parse_request()

    def eof_received(self) -> bool:
        """Stay open after a half-close to send a unary response, but not for a stream, which might never end."""
        self._http.receive_data(b"")
        self._parse_request()
        return self._handler_task is not None and not self._is_streaming

    def pause_writing(self) -> None:
        """Hold back responses while the socket's write buffer is full."""
        self._can_write.clear()
        self._report_buffered()

    def resume_writing(self) -> None:
        """Continue sending responses."""
        self._can_write.set()
        self._report_buffered()

    def connection_lost(self, _error: Exception | None) -> None:
        """Release the buffers and cancel the running handler."""
        self._timer.cancel()
        self._request_buffer_quota.add(-self._request_buffer_quota.bytes)
        self._dispatcher.buffers.update(self, 0)
        if self._handler_task is not None:
            self._handler_task.cancel()
        self._closed.set_result(None)
        self._on_closed()

    def _report_buffered(self) -> None:
        """Update the server-wide count of buffered bytes. Above its limit, the fullest connections are aborted."""
        unsent_bytes = 0 if self._can_write.is_set() else self._transport.get_write_buffer_size()
        self._dispatcher.buffers.update(self, self._request_buffer_quota.bytes + unsent_bytes)

    def _set_timeout(self, seconds: float) -> None:
        self._timer.cancel()
        self._timer = self._loop.call_later(seconds, self.abort)

    def _parse_request(self) -> None:
        """Process parser events until a request is complete or more input is needed."""
        while self._handler_task is None:
            try:
                event = self._http.next_event()
            except h11.RemoteProtocolError as error:
                self._reject_and_close(HttpResponse(error.error_status_hint, _TEXT, f"{error!s:.200}\n".encode()))
                return
            match event:
                case h11.Request():
                    self._request = event
                    if (rejection := _check_head(event)) is not None:
                        self._reject_and_close(rejection)
                        return
                case h11.Data():
                    self._body += event.data
                    if len(self._body) > self._body_bytes_max:
                        self._reject_and_close(_BODY_TOO_LARGE)
                        return
                case h11.EndOfMessage():
                    self._timer.cancel()
                    assert self._request is not None, "end of message without a request"
                    self._handler_task = self._loop.create_task(self._handle_request(self._request, bytes(self._body)))
                    self._body.clear()
                case h11.ConnectionClosed():
                    self._close_transport()
                    return
                case _:  # h11.NEED_DATA or h11.PAUSED
                    if self._http.they_are_waiting_for_100_continue:
                        self._send(h11.InformationalResponse(status_code=100, headers=[]))
                    return

    def _reject_and_close(self, response: HttpResponse) -> None:
        if self._http.our_state in (h11.IDLE, h11.SEND_RESPONSE):
            self._send_response(response)
        self._close_transport()

    def _close_transport(self) -> None:
        self._timer.cancel()
        self._transport.close()

    async def _handle_request(self, request: h11.Request, body: bytes) -> None:
        target, _, query = request.target.decode("latin-1").partition("?")
        route = self._routes.get(target)
        method = None if route is None else self._dispatcher.find(route)
        try:
            if request.method in (b"GET", b"HEAD"):
                response = self._console_files.get(target) or await self._handle_get(target, query)
                self._send_response(response or (_NOT_FOUND if method is None else _POST_ONLY))
            elif method is None:
                self._send_response(_NOT_FOUND)
            elif request.method != b"POST":
                self._send_response(_POST_ONLY)
            elif _is_cross_origin(request):
                self._send_response(_CROSS_ORIGIN)
            elif _may_be_dns_rebinding(request, self._trusted_hosts):
                self._send_response(HttpResponse(403, _JSON, encode_error(_UNTRUSTED_HOST)))
            elif method.handler is not None:  # the handler for unary calls
                self._send_response(await self._handle_unary(method, body, self._context(request)))
            else:
                await self._handle_stream(method, body, self._context(request))
            await self._can_write.wait()
        except Exception:
            logger.exception("HTTP request failed", extra={"path": target[:200]})
            self._reject_and_close(_INTERNAL_ERROR)
            return
        finally:
            self._handler_task, self._is_streaming = None, False
        self._start_next_request()

    def _context(self, request: h11.Request) -> Context:
        """Build a call context. As in etcd, `Grpc-Metadata-*` and `Authorization` headers become metadata."""
        metadata = []
        for name, value in request.headers:
            key = name.decode("ascii").removeprefix("grpc-metadata-")
            if key == "authorization" or key != name.decode("ascii"):
                metadata.append((key, value.decode("latin-1")))
        return Context(
            metadata=metadata,
            stopping=self._dispatcher.stopping,
            # This tells handlers whether the queue of responses that await conversion to JSON has room.
            can_buffer_response=self._converter.can_buffer_response,
            caller=self._caller,
        )

    def _start_next_request(self) -> None:
        if self._dispatcher.stopping.done() or self._http.our_state is not h11.DONE:
            self._close_transport()
            return
        self._http.start_next_cycle()
        # Release the finished request's bytes. Only those received after it still count against the quota.
        self._request_buffer_quota.add(len(self._http.trailing_data[0]) - self._request_buffer_quota.bytes)
        self._report_buffered()
        self._request = None
        self._last_request_at = self._loop.time()
        self._is_between_requests = not self._request_buffer_quota.bytes
        self._set_timeout(IDLE_TIMEOUT_S if self._is_between_requests else REQUEST_TIMEOUT_S)
        self._parse_request()

    async def _handle_get(self, path: str, query: str) -> HttpResponse | None:
        try:
            return await self._probes.get(path, query)
        except Exception as error:
            api_error = self._dispatcher.to_api_error(error, path)
            return HttpResponse(http_status(api_error), _JSON, encode_error(api_error))

    async def _handle_unary(self, method: Method, body: bytes, context: Context) -> HttpResponse:
        self._dispatcher.bytes_received += len(body)
        with self._dispatcher.metrics.measure(method.path, context) as measurement:
            try:
                requests = await self._converter.decode_requests(body, method)
                if len(requests) != 1:
                    raise ApiError(Code.INVALID_ARGUMENT, f"expected one JSON value in the body, got {len(requests)}")
                response = await self._admission.call_unary(method, requests[0], len(body), context)
                text = await self._converter.encode_message(response)
                self._dispatcher.bytes_sent += len(text)
                return HttpResponse(200, _JSON, text)
            except Exception as error:
                api_error = self._dispatcher.record_failure(error, method, measurement)
                if isinstance(api_error, TooManyLogins):
                    await asyncio.sleep(api_error.THROTTLE_S)
                return HttpResponse(http_status(api_error), _JSON, encode_error(api_error))

    async def _handle_stream(self, method: Method, body: bytes, context: Context) -> None:
        self._is_streaming, head_sent = True, False
        self._dispatcher.bytes_received += len(body)
        with self._dispatcher.metrics.measure(method.path, context) as measurement:
            try:
                handle = self._admission.stream_handler(method)
                requests = _async_iter(await self._converter.decode_requests(body, method))
                with self._admission.hold_stream_quota():
                    async with aclosing(handle(requests, context)) as responses:  # type: ignore[type-var] # handlers are generators
                        async for item in responses:
                            if not head_sent:
                                head_sent = True
                                self._send(_head(200, _JSON))
                            await self._send_results(method, item if isinstance(item, tuple) else (item,))
            except Exception as error:
                api_error = self._dispatcher.record_failure(error, method, measurement)
                if not head_sent:
                    head_sent = True
                    self._send(_head(http_status(api_error), _JSON))
                self._send(h11.Data(data=encode_stream_error(api_error) + b"\n"))
        if not head_sent:
            self._send(_head(200, _JSON))
        self._send(h11.EndOfMessage())

    async def _send_results(self, method: Method, items: tuple[Message | bytes | list[bytes], ...]) -> None:
        """Send one JSON line per item: a message, a serialized message, or a range response serialized in parts."""
        for item in items:
            response = method.response_class.FromString(item) if isinstance(item, bytes) else item
            text = await self._converter.encode_message(response)
            self._dispatcher.bytes_sent += len(text)
            self._send(h11.Data(data=b'{"result":%b}\n' % text))
            await self._can_write.wait()

    def _send_response(self, response: HttpResponse) -> None:
        head = _head(response.status, response.content_type, len(response.body), response.headers)
        if self._request is not None and self._request.method == b"HEAD":
            self._send(head, h11.EndOfMessage())
        else:
            self._send(head, h11.Data(data=response.body), h11.EndOfMessage())

    def _send(self, *events: h11.Event) -> None:
        data = b"".join(self._http.send(event) or b"" for event in events)
        if not self._transport.is_closing():  # uvloop raises otherwise
            self._transport.write(data)


@lru_cache(maxsize=256)
def _head(
    status: int, content_type: str, length: int | None = None, extra: tuple[tuple[str, str], ...] = ()
) -> h11.Response:
    """Build a response head. Without a length, the body uses chunked encoding."""
    headers = [("Content-Type", content_type), ("X-Content-Type-Options", "nosniff"), *extra]
    if length is not None:
        headers.append(("Content-Length", str(length)))
    return h11.Response(status_code=status, headers=headers, reason=HTTPStatus(status).phrase)


def _check_head(request: h11.Request) -> HttpResponse | None:
    """Return the error response if the request's head is too large or its framing is ambiguous."""
    # h11 limits only the size of an incomplete head.
    if len(request.target) + sum(len(name) + len(value) for name, value in request.headers) > HEAD_BYTES_MAX:
        return _HEAD_TOO_LARGE
    names = {name for name, _ in request.headers}
    return _AMBIGUOUS_FRAMING if {b"content-length", b"transfer-encoding"} <= names else None


def _is_cross_origin(request: h11.Request) -> bool:
    """Return whether a browser sent the request for a page that this node did not serve.

    Any page can make a browser POST to any address, with the user's client certificate (cross-site request forgery).
    Pages can forge neither `Sec-Fetch-Site` nor `Origin`. `Sec-Fetch-Site` is preferred, because it works behind a
    proxy that rewrites `Host`, but browsers send it only over TLS or loopback.
    """
    headers = dict(request.headers)
    if (site := headers.get(b"sec-fetch-site")) is not None:
        return site not in (b"same-origin", b"none")
    return b"origin" in headers and headers[b"origin"].partition(b"://")[2] != headers.get(b"host")


def _may_be_dns_rebinding(request: h11.Request, trusted_hosts: Collection[str]) -> bool:
    """Return whether a browser sent the request for a page whose DNS name an attacker may control.

    An attacker who serves a page and then points its name at this node has the same origin as the node. That works
    neither with TLS nor with an IP address. Browsers send `Origin` with every POST, and other clients do not.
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


async def _async_iter(requests: Iterable[Message]) -> AsyncIterator[Message]:
    for request in requests:
        yield request
