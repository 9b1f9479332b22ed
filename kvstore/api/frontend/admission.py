"""The steps that gRPC and JSON calls share: admission, parsing, error mapping and metrics.

A `Frontend` has one `Dispatcher`, which performs these steps for every `GrpcConnection` and `HttpConnection`.

To *admit* a call is to authenticate it, and then to wait until its connection may use more memory. Only then is the
request decompressed and parsed, because a small request can take far more memory once parsed.
"""

import asyncio
import ipaddress
import logging
from collections.abc import AsyncIterator, Callable, Iterator
from functools import cache
from typing import Any, Final

from google.protobuf.message import DecodeError, Message
from kvproto.status import Code
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from kvstore.api import ApiError, Caller, Context, Method, StreamHandler
from kvstore.api.errors import NotReady, Quarantined
from kvstore.api.frontend.item_count import is_repeated
from kvstore.api.frontend.parsed_size import PARSED_PER_BYTE_MAX, estimate_parsed_bytes
from kvstore.api.method import READ_ONLY_PATHS, Authenticator
from kvstore.api.metrics import Measurement, RequestMetrics
from kvstore.callers import Account, drop_tracebacks
from kvstore.net.http2 import CallRejected, Compressed, RequestHeaders
from kvstore.net.unix import host_and_port
from kvstore.state.errors import RequestTooLarge, StateCorrupt
from kvstore.state.limits.state_limits import REQUEST_BYTES_MAX, SMALL_COMMAND_BYTES, TXN_TOTAL_OPERATIONS_MAX

logger = logging.getLogger(__name__)

ANONYMOUS_MESSAGE_BYTES_MAX: Final = 32 << 10
"""The largest request that is parsed for a caller that has not logged in."""
REQUEST_COPIES: Final = 3
"""How many copies of a request are in memory: the received bytes, the parsed message, and the log entry."""

_TINY_BYTES: Final = 64  # a request up to this size is parsed without counting its items or estimating its memory

# A request with more list items than this, such as compares and operations, is refused before it is parsed. The value
# is above the limit on operations, so that a request that is only slightly over that limit is parsed and gets a
# detailed error from validation.
_ITEMS_MAX: Final = TXN_TOTAL_OPERATIONS_MAX * 5 // 4
_ITEM_BYTES_MIN: Final = 5  # the smallest encoding of a compare or an operation that has a key

MESSAGE_BYTES_MAX: Final = REQUEST_BYTES_MAX + 512 * 1024
"""The largest gRPC message that is accepted by default.

It is above the request limit, so that a slightly oversized request gets etcd's "request is too large" error.
"""


class Dispatcher:
    """Finds, admits, parses and runs calls. It holds the methods and counters that all connections share."""

    def __init__(
        self,
        *,
        metrics: RequestMetrics,
        request_bytes_max: int = REQUEST_BYTES_MAX,
        admits_anyone: bool = True,
        on_corruption: Callable[[StateCorrupt], None],
    ) -> None:
        self.admits_anyone = admits_anyone  # see `Frontend`
        # The limit on a gRPC message rises with the limit on a request, but never falls below its default. kvclient
        # puts many requests into one message, so even small requests can add up to a large message.
        self.message_bytes_max = MESSAGE_BYTES_MAX + max(0, request_bytes_max - REQUEST_BYTES_MAX)
        self._on_corruption = on_corruption

        # The methods, by path. A method can be removed while the node runs, so do not cache the result of a lookup.
        self.methods: dict[str, Method] = {}
        # Set while the node refuses API calls. Given a path, it returns a method that refuses the call.
        self.fallback: Callable[[str], Method] | None = None
        self.refuses_grpc = False  # see `ServingState`
        self.authenticator: Authenticator | None = None
        self.open_batches: dict[object, Any] = {}  # the `CallBatch` objects that further unary calls may still join

        self.requests_in_flight = 0
        self.streams = 0
        self.loop = asyncio.get_running_loop()  # cached, because the lookup is a system call before Python 3.12
        # Completes when the server begins to shut down.
        self.stopping: asyncio.Future[None] = self.loop.create_future()
        self.saw_request_while_stopping = False  # lets the shutdown wait for clients to stop sending

        self.metrics = metrics
        self.bytes_received = 0
        self.bytes_sent = 0

    def find(self, path: str) -> Method | None:
        """Return the method that serves a gRPC path now."""
        method = self.methods.get(path)
        if method is None and self.fallback is not None:
            return self.fallback(path)
        return method

    def identify(self, context: Context) -> bool:
        """Try to log a connection in with its certificate or a call's token. Return whether that succeeded."""
        if self.authenticator is not None:
            return self.authenticator.identify(context)
        if self.fallback is not None:  # the API is not being served, so it is unknown whether a login is needed
            return False
        context.account.log_in("")  # no method needs a login
        return True

    def starts_early(self, headers: RequestHeaders) -> bool:
        """Return whether to start a call's handler even if the client sends no message.

        A stream with etcd's require-leader option must fail when the node loses its leader, even if the client has sent
        nothing yet. Only a running handler can make the stream fail.
        """
        method = self.methods.get(headers.path)
        if method is None or not method.ends_without_leader:
            return False
        return Context(metadata=headers.metadata).requires_leader

    async def admit(self, method: Method, context: Context) -> None:
        """Authenticate the call or raise `ApiError`. Then wait until the connection may use more memory."""
        if method.authenticator is not None:
            await method.authenticator.authenticate(method, context)
        # If the client has too many unread responses, wait until it has read some.
        #
        # Methods with a batch handler, such as Put, wait for memory later instead, in the pipeline. Making writes wait
        # here could cause a deadlock. The node may be unable to send the unread responses until it gets an HTTP/2
        # window update from the client, and that update may be queued in the input behind the waiting writes.
        if context.account.unsent_bytes and method.batch_handler is None:
            await context.account.wait_until(context.account.can_build_response)

    def parse(self, method: Method, data: bytes, encoding: str, account: Account) -> tuple[Message, int, int]:
        """Decompress and parse a request of an admitted call, or raise `ApiError`.

        Returns:
            The request, its encoded size in bytes, and an estimate of the additional memory that the parsed objects
            take, in bytes.
        """
        # The streams of a closed connection keep running until their cancellation takes effect. Their memory is no
        # longer counted, so they must not parse any more requests.
        if account.is_closed and not account.is_exempt:
            raise ApiError(Code.UNAVAILABLE, "kvstore: the connection is closed")

        if type(data) is Compressed:
            try:
                data = data.inflate(encoding, bytes_max=self.message_bytes_max)
            except CallRejected as error:
                raise ApiError(error.status, error.text) from None
        size = len(data)
        if size > ANONYMOUS_MESSAGE_BYTES_MAX:
            check_anonymous_size(account, size)

        try:
            if size <= _TINY_BYTES or is_flat(method.request_class.DESCRIPTOR):
                return method.request_class.FromString(data), size, 0
            # A message of the session stream holds many requests, so its limit on items grows with its size.
            items_max = max(_ITEMS_MAX, size // _ITEM_BYTES_MIN) if method.is_multiplexed else _ITEMS_MAX
            parsed_bytes = estimate_parsed_bytes(method.request_class.DESCRIPTOR, data, items_max)
            return method.request_class.FromString(data), size, parsed_bytes
        except DecodeError as error:
            raise malformed(error) from error

    def check_not_stopping(self, method: Method) -> None:
        """Raise `NotReady` if the server is shutting down."""
        if self.stopping.done():
            self.saw_request_while_stopping = True
            raise NotReady("this node is stopping", rpc_can_write=method.path not in READ_ONLY_PATHS)

    async def call_unary(self, method: Method, request: Message, context: Context) -> Message | list[bytes]:
        """Run the handler of an admitted call. Return the response, as a message or in encoded parts."""
        assert method.handler is not None, f"{method.path} is a stream"
        self.check_not_stopping(method)
        self.requests_in_flight += 1
        try:
            return await method.handler(request, context)
        finally:
            self.requests_in_flight -= 1

    def stream_handler(self, method: Method) -> StreamHandler:
        """Return a streaming handler for any method.

        For a unary method, the handler waits until the client has closed its sending side, and then runs the call.
        """
        if method.stream_handler is not None:
            return method.stream_handler

        async def handle_unary(
            requests: AsyncIterator[Message], context: Context
        ) -> AsyncIterator[Message | list[bytes]]:
            request = await anext(requests, None)
            extra_request = None if request is None else await anext(requests, None)
            if request is None or extra_request is not None:
                raise ApiError(Code.INTERNAL, f"grpc: {method.path} takes exactly one message")
            yield await self.call_unary(method, request, context)

        return handle_unary

    def record_failure(self, error: Exception, method: Method, measurement: Measurement) -> ApiError:
        """Record a failure for each unfinished call of `measurement`, and return the error for their clients."""
        api_error = self.to_api_error(error, method.path)
        measurement.end(measurement.pending, api_error.code)
        return api_error

    def to_api_error(self, error: Exception, path: str) -> ApiError:
        """Convert an exception that was raised while serving `path` into an error for the client.

        If the exception is `StateCorrupt`, also pass it to `on_corruption`.
        """
        if isinstance(error, ApiError):
            drop_tracebacks(error)
            return error
        if isinstance(error, StateCorrupt):
            self._on_corruption(error)
            return Quarantined()  # tells the client that this node has stopped serving
        logger.error("request handler failed", extra={"path": path}, exc_info=error)
        return ApiError(Code.INTERNAL, "kvstore: internal error; the server's log has the details")


def must_wait_to_parse(method: Method, data: bytes, encoding: str, account: Account) -> bool:
    """Return whether the node is short of memory, and parsing the request could take a lot more memory."""
    if account.can_parse_large_request():
        return False
    if type(data) is Compressed:
        try:
            data = data.inflate(encoding, bytes_max=ANONYMOUS_MESSAGE_BYTES_MAX)
        except CallRejected:  # the request decompresses to more than that limit, or is invalid
            return True
    expansion = REQUEST_COPIES if is_flat(method.request_class.DESCRIPTOR) else PARSED_PER_BYTE_MAX
    parsed_bytes = expansion * len(data)
    return parsed_bytes > SMALL_COMMAND_BYTES and not account.is_within_share(parsed_bytes)


def check_anonymous_size(account: Account, size: int) -> None:
    """Raise `RequestTooLarge` if the caller has not logged in and `size` exceeds the limit for anonymous requests."""
    if size > ANONYMOUS_MESSAGE_BYTES_MAX and account.is_anonymous:
        raise RequestTooLarge


def malformed(error: DecodeError) -> ApiError:
    """Return gRPC's error for a request that cannot be parsed."""
    return ApiError(Code.INTERNAL, f"grpc: error unmarshalling request: {error}")


@cache
def is_flat(descriptor: Any) -> bool:
    """Return whether a message type has no repeated or nested fields. Parsing such a message barely enlarges it."""
    return not any(is_repeated(field) or field.message_type for field in descriptor.fields)


def identify_caller(transport: asyncio.BaseTransport, *, admits_anyone: bool = True) -> Caller:
    """Return what a connection shows about its client. See `Frontend` for `admits_anyone`."""
    host, port = host_and_port(transport.get_extra_info("peername"))
    # The transport reports the certificate's common name only if this port accepts common names as user names.
    common_name = transport.get_extra_info("common_name") or ""
    has_server_certificate = bool(transport.get_extra_info("has_server_certificate"))
    is_admitted = admits_anyone or transport.get_extra_info("certificate") is not None
    is_trusted_as_local = not is_admitted and is_from_own_host(transport)
    return Caller(
        f"{host}:{port}",
        common_name,
        has_server_certificate,
        needs_auth=not (is_admitted or is_trusted_as_local),
        is_trusted_as_local=is_trusted_as_local,
        may_lend_certificate=admits_anyone,
    )


def is_from_own_host(transport: asyncio.BaseTransport) -> bool:
    """Return whether a connection uses a Unix socket, or comes from loopback or from the address that it has dialed.

    A local client that dials the host's network address, such as 10.0.0.1, also has that address as its source.
    """
    remote = transport.get_extra_info("peername")
    if not isinstance(remote, tuple):
        return remote is not None
    local_host, _ = host_and_port(transport.get_extra_info("sockname"))
    source = ipaddress.ip_address(remote[0])
    if isinstance(source, ipaddress.IPv6Address):
        source = source.ipv4_mapped or source  # an IPv4 client of a dual-stack socket
    return source.is_loopback or remote[0] == local_host


class FrontendMetrics(Collector):
    """Prometheus collector for client connections and calls."""

    def __init__(self, dispatcher: Dispatcher, connections: Callable[[], int]) -> None:
        self._dispatcher = dispatcher
        self._connections = connections

    def collect(self) -> Iterator[Metric]:
        """Yield the current values."""
        dispatcher = self._dispatcher
        yield GaugeMetricFamily("kvstore_client_connections", "Open client connections.", self._connections())
        yield GaugeMetricFamily(
            "kvstore_requests_in_flight",
            "Unary RPCs in progress, not counting the requests on kvclient's session streams.",
            dispatcher.requests_in_flight,
        )
        yield GaugeMetricFamily("kvstore_client_streams", "Open streaming RPCs, such as watches.", dispatcher.streams)
        yield CounterMetricFamily(
            "etcd_network_client_grpc_received_bytes",
            "Bytes received from API clients, including HTTP/2 framing and JSON requests.",
            dispatcher.bytes_received,
        )
        yield CounterMetricFamily(
            "etcd_network_client_grpc_sent_bytes",
            "Bytes sent to API clients, including HTTP/2 framing and JSON results.",
            dispatcher.bytes_sent,
        )
        yield from dispatcher.metrics.collect()
