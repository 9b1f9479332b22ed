"""What one connection may have of what a node has for all.

Whoever has n of something may take more only while more than n are free. So one connection gets half of it at most, two
get a third each, and whoever comes next finds something left. Nobody needs to know how many there are, and nothing is
kept back for those who may never come. (Known for the buffers of switches: Choudhury and Hahne, "Dynamic queue length
thresholds for shared-memory packet switches", 1998.)

What clients were answered and have not read, and what they began to send and have not ended, all together.

Who reads slowly waits, and who asks for more than it reads is refused; so each holds little, and many can still hold
much. When it is too much, the client that has most of it is disconnected. Those who read notice nothing.

What all connections of a server share: its methods, how much they may ask at once, and what became of it.

It knows nothing about keys. A handler's fault is logged, and the client learns nothing about it but that it happened.

One connection as the dispatcher sees it: whatever it speaks, its calls reach their handlers through here.

What the port for clients counts, in Prometheus' words.
"""

import asyncio
import logging
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Final, Protocol

from google.protobuf.message import DecodeError, Message
from kvproto.status import Code
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from kvstore.api import ApiError, Context, Method, StreamHandler, TooManyRequests
from kvstore.api.errors import Quarantined
from kvstore.net.http2 import BufferQuota
from kvstore.state.errors import StateCorrupt
from kvstore.state.validation import REQUEST_BYTES_MAX


class Quota:
    """``most`` there are, ``taken`` of them now."""

    __slots__ = ("limit", "used")

    def __init__(self, limit: int) -> None:
        assert limit >= 1, f"at least one: {limit}"
        self.limit = limit
        self.used = 0


class QuotaShare:
    """What one connection has taken of ``stock``."""

    __slots__ = ("_quota", "used")

    def __init__(self, quota: Quota) -> None:
        self._quota = quota
        self.used = 0

    def try_acquire(self, count: int) -> bool:
        """False: that would be too much, and nothing was taken."""
        quota = self._quota
        if self.used + count > quota.limit - quota.used:
            return False
        self.used += count
        quota.used += count
        return True

    def release(self, count: int) -> None:
        self.used -= count
        self._quota.used -= count
        assert self.used >= 0, f"more was given back than taken: {-self.used}"


logger = logging.getLogger(__name__)

BUFFERED_BYTES_MAX: Final = 512 << 20


class _Abortable(Protocol):
    def abort(self) -> None:
        """Nothing waits for it any more."""


class BufferTracker:
    def __init__(self) -> None:
        self.bytes = 0
        self._by_connection: dict[_Abortable, int] = {}

    def update(self, connection: _Abortable, size: int) -> None:
        """``size``: all that waits for it now."""
        self.bytes += size - self._by_connection.pop(connection, 0)
        if size:
            self._by_connection[connection] = size
        while self.bytes > BUFFERED_BYTES_MAX:
            largest = max(self._by_connection, key=self._by_connection.__getitem__)
            logger.warning(
                "%d bytes wait for clients that do not go on: one with %d is disconnected",
                self.bytes,
                self._by_connection[largest],
            )
            self.bytes -= self._by_connection.pop(largest)
            largest.abort()


IN_FLIGHT_MAX: Final = 4096
IN_FLIGHT_BYTES_MAX: Final = 512 << 20
STREAMS_MAX: Final = 10_000
MESSAGE_BYTES_MAX: Final = REQUEST_BYTES_MAX + 512 * 1024
"""Half a MiB beyond what a request may have, so that one slightly too large gets etcd's own answer."""

_INTERNAL_ERROR: Final = "kvstore: internal error; the server's log has the details"


class Stopping(ApiError):
    """Nothing was done with the request: another node may be asked, or this one again when it is back."""

    def __init__(self) -> None:
        super().__init__(Code.UNAVAILABLE, "etcdserver: not proposed: this node is stopping")


class Dispatcher:
    def __init__(
        self,
        methods: Mapping[str, Method],
        *,
        in_flight_max: int = IN_FLIGHT_MAX,
        on_corruption: Callable[[StateCorrupt], None],
    ) -> None:
        self._on_corruption = on_corruption
        self.methods = dict(methods)
        """By path. What they do may change between two calls."""
        self.receive_budget = BufferQuota()
        self.buffers = BufferTracker()
        self.requests = Quota(in_flight_max)
        """Unary calls that are being answered now."""
        self.request_bytes = Quota(IN_FLIGHT_BYTES_MAX)
        self.streams = Quota(STREAMS_MAX)
        self.stopping: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        """Done once nothing new is taken, and streams shall end."""
        self.saw_late_request = False
        """Somebody was told that this server stops."""
        self.completed: Counter[tuple[str, str]] = Counter()
        """Calls by the method's path and the name of the code."""

    def record_failure(self, error: Exception, method: Method, *, calls: int = 1) -> ApiError:
        """What the client is told of an exception that a handler raised."""
        api_error = self.to_api_error(error, method.path)
        self.completed[method.path, api_error.code.name] += calls
        return api_error

    def to_api_error(self, error: Exception, path: str) -> ApiError:
        """Convert an exception raised while serving `path` to a client error, and report it if it is corruption."""
        if isinstance(error, ApiError):
            return error
        if isinstance(error, StateCorrupt):
            self._on_corruption(error)
            return Quarantined()
        logger.error("%s failed", path, exc_info=error)
        return ApiError(Code.INTERNAL, _INTERNAL_ERROR)


def parse_request(method: Method, data: bytes) -> Message:
    """The request. Raises ApiError."""
    try:
        return method.request_class.FromString(data)
    except DecodeError as error:
        raise ApiError(Code.INTERNAL, f"grpc: error unmarshalling request: {error}") from error


class Admission:
    """Has its share of what the node can do at once."""

    __slots__ = ("_bytes", "_dispatcher", "_requests", "_streams")

    def __init__(self, dispatcher: Dispatcher) -> None:
        self._dispatcher = dispatcher
        self._requests = QuotaShare(dispatcher.requests)
        self._bytes = QuotaShare(dispatcher.request_bytes)
        self._streams = QuotaShare(dispatcher.streams)

    def try_acquire(self, requests: int, size: int) -> bool:
        """Whether so many may begin now, which came in ``size`` bytes. They do, until ``leave``."""
        if self._dispatcher.stopping.done() or not self._requests.try_acquire(requests):
            return False
        if not self._bytes.try_acquire(size):
            self._requests.release(requests)
            return False
        return True

    def release(self, requests: int, size: int) -> None:
        """So many have ended, however they did."""
        self._requests.release(requests)
        self._bytes.release(size)

    async def call_unary(self, method: Method, request: Message, size: int, context: Context) -> Message:
        """Of a unary call, whose request came in ``size`` bytes. Raises what the handler raises."""
        handle = method.handler
        assert handle is not None, f"{method.path} is a stream"
        if self._dispatcher.stopping.done():
            self._dispatcher.saw_late_request = True
            raise Stopping
        if not self.try_acquire(1, size):
            raise TooManyRequests
        try:
            response = await handle(request, context)
        finally:
            self.release(1, size)
        self._dispatcher.completed[method.path, "OK"] += 1
        return response

    def stream_handler(self, method: Method) -> StreamHandler:
        """For calls that come message by message; a unary one is answered once its client has said that this is all."""
        if method.stream_handler is not None:
            return method.stream_handler

        async def handle_unary(requests: AsyncIterator[Message], context: Context) -> AsyncIterator[Message]:
            request = await anext(requests, None)
            if request is None or await anext(requests, None) is not None:
                raise ApiError(Code.INTERNAL, f"grpc: {method.path} takes exactly one message")
            yield await self.call_unary(method, request, request.ByteSize(), context)

        return handle_unary

    @contextmanager
    def track_stream(self, method: Method) -> Iterator[None]:
        """As long as one goes on. Raises ApiError where there are too many."""
        if not self._streams.try_acquire(1):
            raise TooManyRequests
        try:
            yield
            self._dispatcher.completed[method.path, "OK"] += method.stream_handler is not None
        finally:
            self._streams.release(1)


class FrontendMetrics(Collector):
    def __init__(self, dispatcher: Dispatcher, connections: Callable[[], int]) -> None:
        self._dispatcher = dispatcher
        self._connections = connections

    def collect(self) -> Iterator[Metric]:
        """Read when somebody asks; nothing is kept for it but counts."""
        dispatcher = self._dispatcher
        yield GaugeMetricFamily("kvstore_client_connections", "Open connections of clients.", self._connections())
        yield GaugeMetricFamily(
            "kvstore_requests_in_flight", "Calls that are being answered.", dispatcher.requests.used
        )
        yield GaugeMetricFamily("kvstore_streams", "Streams that are open: sessions, watches.", dispatcher.streams.used)
        completed = CounterMetricFamily(
            "kvstore_requests", "Calls that have ended, streams too.", labels=("method", "code")
        )
        for (path, code), count in sorted(dispatcher.completed.items()):
            completed.add_metric((path.removeprefix("/"), code), count)
        yield completed
