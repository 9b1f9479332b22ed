"""What all connections of a server share: its methods, how much they may ask at once, and what became of it.

It knows nothing about keys. A handler's fault is logged, and the client learns nothing about it but that it happened.
"""

import asyncio
import logging
from collections import Counter
from collections.abc import Callable, Mapping
from typing import Final

from google.protobuf.message import DecodeError, Message

from kvstore.api import ApiError, Method
from kvstore.api.errors import Quarantined
from kvstore.front.share import Stock
from kvstore.front.unread import Unread
from kvstore.http2 import Held
from kvstore.mvcc.errors import Code, StateDamaged
from kvstore.mvcc.validate import REQUEST_BYTES_MAX

__all__ = [
    "IN_FLIGHT_BYTES_MAX",
    "IN_FLIGHT_MAX",
    "MESSAGE_BYTES_MAX",
    "STREAMS_MAX",
    "Dispatcher",
    "Stopping",
    "parsed",
]

logger = logging.getLogger(__name__)

IN_FLIGHT_MAX: Final = 4096
IN_FLIGHT_BYTES_MAX: Final = 512 << 20
STREAMS_MAX: Final = 10_000
MESSAGE_BYTES_MAX: Final = REQUEST_BYTES_MAX + 512 * 1024
"""Half a MiB beyond what a request may have, so that one slightly too large gets etcd's own answer."""

_FAULT: Final = "kvstore: internal error; the server's log has the details"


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
        on_corruption: Callable[[StateDamaged], None],
    ) -> None:
        self._on_corruption = on_corruption
        self.methods = dict(methods)
        """By path. What they do may change between two calls."""
        self.held = Held()
        self.unread = Unread()
        self.requests = Stock(in_flight_max)
        """Unary calls that are being answered now."""
        self.request_bytes = Stock(IN_FLIGHT_BYTES_MAX)
        self.streams = Stock(STREAMS_MAX)
        self.stopping: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        """Done once nothing new is taken, and streams shall end."""
        self.came_late = False
        """Somebody was told that this server stops."""
        self.ended: Counter[tuple[str, str]] = Counter()
        """Calls by the method's path and the name of the code."""

    def refusal_of(self, error: Exception, method: Method, *, calls: int = 1) -> ApiError:
        """What the client is told of an exception that a handler raised."""
        refusal = self.api_error(error, method.path)
        self.ended[method.path, refusal.code.name] += calls
        return refusal

    def api_error(self, error: Exception, path: str) -> ApiError:
        """Convert an exception raised while serving `path` to a client error, and report it if it is corruption."""
        if isinstance(error, ApiError):
            return error
        if isinstance(error, StateDamaged):
            self._on_corruption(error)
            return Quarantined()
        logger.error("%s failed", path, exc_info=error)
        return ApiError(Code.INTERNAL, _FAULT)


def parsed(method: Method, data: bytes) -> Message:
    """The request. Raises ApiError."""
    try:
        return method.request_class.FromString(data)
    except DecodeError as error:
        raise ApiError(Code.INTERNAL, f"grpc: error unmarshalling request: {error}") from error
