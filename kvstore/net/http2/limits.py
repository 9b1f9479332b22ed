"""Protection against abusive clients: a quota for receive buffers and a rate limit for control frames."""

import math
from typing import Final

from kvstore.net.http2.frames import ErrorCode, Http2ConnectionError

BUFFERED_BYTES_MAX: Final = 640 << 20
"""The limit on the total for all connections of a port."""

CONNECTION_BUFFERED_BYTES_MAX: Final = 128 << 20

FLOOD_TOKENS_MAX: Final = 50_000
_TOKENS_PER_SECOND: Final = 1_000
_TOKENS_PER_DATA_FRAME: Final = 6


class BufferQuota:
    """Accounts for buffered headers and for incomplete or unconsumed messages. Small unary calls are not counted.

    Args:
        parent: The quota shared by all connections of the port, if this one belongs to a connection.
    """

    __slots__ = ("_parent", "bytes")

    def __init__(self, parent: "BufferQuota | None" = None) -> None:
        self.bytes = 0
        self._parent = parent

    def add(self, delta: int) -> bool:
        """Add `delta` bytes, even beyond the limit, and return whether usage is within the limit."""
        self.bytes += delta
        if self._parent is None:
            return self.bytes <= BUFFERED_BYTES_MAX
        return self._parent.add(delta) and self.bytes <= CONNECTION_BUFFERED_BYTES_MAX


class FloodLimiter:
    """A token bucket for frames that are cheap to send but costly to handle, such as PING, SETTINGS and RST_STREAM.

    A fixed rate would not separate use from abuse, since a client that estimates bandwidth pings after every response.
    The bucket is therefore refilled both by time and by outgoing DATA frames. The connection updates `now` (seconds)
    and `data_frames_sent` before it processes input.
    """

    __slots__ = ("_frames_at_refill", "_refilled_at", "_tokens", "data_frames_sent", "now")

    def __init__(self) -> None:
        self.now = 0.0
        self.data_frames_sent = 0
        self._tokens: float = FLOOD_TOKENS_MAX
        self._refilled_at: float | None = None
        self._frames_at_refill = 0

    def disable(self) -> None:
        """Make the bucket unlimited."""
        self._tokens = math.inf

    def spend(self, cost: int) -> None:
        """Take `cost` tokens, or raise `Http2ConnectionError` if the bucket is empty."""
        self._tokens -= cost
        # Refill lazily, to keep the common case cheap.
        if self._tokens >= FLOOD_TOKENS_MAX / 2:
            return
        refill: float = (self.data_frames_sent - self._frames_at_refill) * _TOKENS_PER_DATA_FRAME
        if self._refilled_at is not None:
            refill += (self.now - self._refilled_at) * _TOKENS_PER_SECOND
        self._tokens = min(FLOOD_TOKENS_MAX, self._tokens + refill)
        self._refilled_at, self._frames_at_refill = self.now, self.data_frames_sent
        if self._tokens < 0:
            raise Http2ConnectionError(ErrorCode.ENHANCE_YOUR_CALM, "too many control frames")
