"""Admission control, error mapping and metrics for gRPC and JSON calls.

The `Dispatcher` holds a server's methods and quotas. Each connection has a `ConnectionAdmission`, which charges calls
to that connection's share of the quotas and invokes their handlers.
"""

import asyncio
import logging
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import contextmanager
from typing import Final, Protocol

from google.protobuf.message import DecodeError, Message
from kvproto.status import Code
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from kvstore.api import ApiError, Caller, Context, Method, NotReady, StreamHandler, TooManyRequests
from kvstore.api.errors import Quarantined
from kvstore.api.metrics import Measurement, RequestMetrics
from kvstore.net.http2 import BufferQuota
from kvstore.net.tls import client_common_name
from kvstore.state.errors import StateCorrupt
from kvstore.state.limits import REQUEST_BYTES_MAX

logger = logging.getLogger(__name__)

IN_FLIGHT_MAX: Final = 4096
IN_FLIGHT_BYTES_MAX: Final = 512 << 20
BUFFERED_BYTES_MAX: Final = 512 << 20
STREAMS_MAX: Final = 10_000
MESSAGE_BYTES_MAX: Final = REQUEST_BYTES_MAX + 512 * 1024
"""Above the default request limit, so that a slightly oversized request gets etcd's "request is too large" error."""

READ_ONLY_PATHS: Final = (
    "/etcdserverpb.KV/Range",
    "/etcdserverpb.KV/RangeStream",
    "/etcdserverpb.Watch/Watch",
    "/etcdserverpb.Lease/LeaseTimeToLive",
    "/etcdserverpb.Lease/LeaseLeases",
    "/etcdserverpb.Cluster/MemberList",
    "/etcdserverpb.Maintenance/Status",
    "/etcdserverpb.Maintenance/Hash",
    "/etcdserverpb.Maintenance/HashKV",
    "/etcdserverpb.Maintenance/Snapshot",
)
"""RPCs that never write. For all others, a `NotReady` error also tells the client that no write was proposed.

Only the error's text depends on this list, so it need not be complete.
"""


class Quota:
    """A server-wide limit on a resource, and its current usage."""

    __slots__ = ("limit", "used")

    def __init__(self, limit: int) -> None:
        assert limit >= 1, f"limit must be positive, got {limit}"
        self.limit = limit
        self.used = 0


class QuotaShare:
    """One connection's usage of a `Quota`.

    A connection may hold only as much as is still free. One connection thus gets at most half of the quota and two get
    a third each, which leaves some for new connections without reserving any. See Choudhury and Hahne, "Dynamic queue
    length thresholds for shared-memory packet switches", 1998.
    """

    __slots__ = ("_quota", "used")

    def __init__(self, quota: Quota) -> None:
        self._quota = quota
        self.used = 0

    def try_acquire(self, count: int) -> bool:
        """Acquire `count` units, or return False if that would exceed this connection's share."""
        quota = self._quota
        if self.used + count > quota.limit - quota.used:
            return False
        self.used += count
        quota.used += count
        return True

    def release(self, count: int) -> None:
        """Return `count` units to the quota."""
        self.used -= count
        self._quota.used -= count
        assert self.used >= 0, f"released {-self.used} more units than were acquired"


class _Abortable(Protocol):
    def abort(self) -> None:
        """Close the connection and discard its buffers."""


class BufferTracker:
    """Bounds the total memory of incomplete requests and unsent responses, which per-connection limits do not."""

    def __init__(self) -> None:
        self.bytes = 0
        self._by_connection: dict[_Abortable, int] = {}

    def update(self, connection: _Abortable, size: int) -> None:
        """Record a connection's buffered bytes. Above `BUFFERED_BYTES_MAX` in total, abort the largest connections."""
        self.bytes += size - self._by_connection.pop(connection, 0)
        if size:
            self._by_connection[connection] = size
        while self.bytes > BUFFERED_BYTES_MAX:
            largest = max(self._by_connection, key=self._by_connection.__getitem__)
            logger.warning(
                "client buffer limit exceeded; closing the connection with the largest buffer",
                extra={"total_bytes": self.bytes, "connection_bytes": self._by_connection[largest]},
            )
            self.bytes -= self._by_connection.pop(largest)
            largest.abort()


class Dispatcher:
    """The methods, quotas and counters that all connections of a `Frontend` share."""

    def __init__(
        self,
        *,
        metrics: RequestMetrics,
        in_flight_max: int = IN_FLIGHT_MAX,
        request_bytes_max: int = REQUEST_BYTES_MAX,
        on_corruption: Callable[[StateCorrupt], None],
    ) -> None:
        # A lower request limit does not lower the message limit, because kvclient puts many requests into one message.
        self.message_bytes_max = MESSAGE_BYTES_MAX + max(0, request_bytes_max - REQUEST_BYTES_MAX)
        self.request_bytes_max = request_bytes_max
        self._on_corruption = on_corruption
        self.methods: dict[str, Method] = {}  # by path; entries can be removed at run time, so do not cache them
        self.fallback: Callable[[str], Method] | None = None  # returns the method for any other path
        self.request_buffer_quota = BufferQuota()  # bytes of incomplete requests; refuses more at its limit
        self.buffers = BufferTracker()  # also counts unsent responses; closes connections at its limit
        self.request_quota = Quota(in_flight_max)  # unary calls only
        self.request_bytes_quota = Quota(IN_FLIGHT_BYTES_MAX)
        self.stream_quota = Quota(STREAMS_MAX)
        self.stopping: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.saw_request_while_stopping = False  # lets the shutdown wait for clients to stop sending
        self.metrics = metrics
        self.bytes_received = self.bytes_sent = 0

    def find(self, path: str) -> Method | None:
        """Return the method that serves a gRPC path now."""
        return self.methods.get(path) or (self.fallback(path) if self.fallback else None)

    def record_failure(self, error: Exception, method: Method, measurement: Measurement) -> ApiError:
        """Count the unfinished calls that `measurement` is timing as failed, and return the error for their clients."""
        api_error = self.to_api_error(error, method.path)
        measurement.end(measurement.pending, api_error.code)
        return api_error

    def to_api_error(self, error: Exception, path: str) -> ApiError:
        """Convert an exception raised while serving `path` to a client error. Pass corruption to `on_corruption`."""
        if isinstance(error, ApiError):
            return error
        if isinstance(error, StateCorrupt):
            self._on_corruption(error)
            return Quarantined()  # tells the client that this node has stopped serving
        logger.error("request handler failed", extra={"path": path}, exc_info=error)
        return ApiError(Code.INTERNAL, "kvstore: internal error; the server's log has the details")


def identify_caller(transport: asyncio.BaseTransport) -> Caller:
    """Return a client's address, its certificate's common name, and whether the certificate also allows server use."""
    host, port, *_ = transport.get_extra_info("peername") or ("", 0)
    return Caller(
        f"{host}:{port}", client_common_name(transport) or "", bool(transport.get_extra_info("has_server_certificate"))
    )


def parse_request(method: Method, data: bytes) -> Message:
    """Decode a protobuf request, raising `ApiError` if it is malformed."""
    try:
        return method.request_class.FromString(data)
    except DecodeError as error:
        raise ApiError(Code.INTERNAL, f"grpc: error unmarshalling request: {error}") from error


class ConnectionAdmission:
    """Runs the calls of one connection within its share of the server's quotas."""

    __slots__ = ("_bytes", "_dispatcher", "_requests", "_streams")

    def __init__(self, dispatcher: Dispatcher) -> None:
        self._dispatcher = dispatcher
        self._requests = QuotaShare(dispatcher.request_quota)
        self._bytes = QuotaShare(dispatcher.request_bytes_quota)
        self._streams = QuotaShare(dispatcher.stream_quota)

    def try_acquire(self, requests: int, size: int) -> bool:
        """Reserve quota for `requests` calls of `size` bytes in total. Return False if over quota or stopping."""
        if self._dispatcher.stopping.done() or not self._requests.try_acquire(requests):
            return False
        if not self._bytes.try_acquire(size):
            self._requests.release(requests)
            return False
        return True

    def release(self, requests: int, size: int) -> None:
        """Release the quota reserved by `try_acquire`."""
        self._requests.release(requests)
        self._bytes.release(size)

    async def call_unary(self, method: Method, request: Message, size: int, context: Context) -> Message | list[bytes]:
        """Run the handler of a unary request of `size` bytes.

        Returns:
            The response, as a message or in encoded parts.

        Raises:
            NotReady: If the server is shutting down.
            TooManyRequests: If the connection is over its quota.
        """
        handle = method.handler
        assert handle is not None, f"{method.path} is a stream"
        if self._dispatcher.stopping.done():
            self._dispatcher.saw_request_while_stopping = True
            raise NotReady("this node is stopping", rpc_can_write=method.path not in READ_ONLY_PATHS)
        if not self.try_acquire(1, size):
            raise TooManyRequests
        try:
            return await handle(request, context)
        finally:
            self.release(1, size)

    def stream_handler(self, method: Method) -> StreamHandler:
        """Return a streaming handler for any method. A unary method runs once the client has half-closed."""
        if method.stream_handler is not None:
            return method.stream_handler

        async def handle_unary(
            requests: AsyncIterator[Message], context: Context
        ) -> AsyncIterator[Message | list[bytes]]:
            request = await anext(requests, None)
            if request is None or await anext(requests, None) is not None:
                raise ApiError(Code.INTERNAL, f"grpc: {method.path} takes exactly one message")
            yield await self.call_unary(method, request, request.ByteSize(), context)

        return handle_unary

    @contextmanager
    def hold_stream_quota(self) -> Iterator[None]:
        """Hold quota for one stream until the context exits, or raise `TooManyRequests`."""
        if not self._streams.try_acquire(1):
            raise TooManyRequests
        try:
            yield
        finally:
            self._streams.release(1)


class FrontendMetrics(Collector):
    """Prometheus collector for client connections and calls."""

    def __init__(self, dispatcher: Dispatcher, connections: Callable[[], int]) -> None:
        self._dispatcher = dispatcher
        self._connections = connections

    def collect(self) -> Iterator[Metric]:
        """Yield the current values."""
        dispatcher = self._dispatcher
        yield GaugeMetricFamily("kvstore_client_connections", "Open client connections.", self._connections())
        yield GaugeMetricFamily("kvstore_requests_in_flight", "Unary RPCs in progress.", dispatcher.request_quota.used)
        yield GaugeMetricFamily(
            "kvstore_client_streams", "Open streaming RPCs, such as watches.", dispatcher.stream_quota.used
        )
        yield CounterMetricFamily(
            "etcd_network_client_grpc_received_bytes", "Bytes received from API clients.", dispatcher.bytes_received
        )
        yield CounterMetricFamily(
            "etcd_network_client_grpc_sent_bytes", "Bytes sent to API clients.", dispatcher.bytes_sent
        )
        yield from dispatcher.metrics.collect()
