"""How much of what clients sent waits in memory: of one connection, and of all that share a ``Held``.

What a client may ask for without getting anywhere: the answer to floods.

PING, SETTINGS, RST_STREAM and their like cost the client next to nothing and a server something each; every one of them
has been used to wear servers out. No rate of a single kind tells abuse from use: a client that measures its bandwidth
pings with every answer. So each such frame costs some of a common budget, which time refills, and so does every DATA
frame that goes out. A client that only costs runs out of it.
"""

import math
from typing import Final

from kvstore.net.http2.frames import ErrorCode, Http2ConnectionError

__all__ = ["BUFFERED_BYTES_MAX", "CONNECTION_BUFFERED_BYTES_MAX", "TOKENS_MAX", "BufferQuota", "FloodLimiter"]

BUFFERED_BYTES_MAX: Final = 640 << 20
"""More than those may have who serve clients: these disconnect somebody first (``kvstore/frontend/admission.py``)."""

CONNECTION_BUFFERED_BYTES_MAX: Final = 128 << 20


class BufferQuota:
    """Counts headers, and messages that are incomplete or not worked off. Small unary calls are not worth counting."""

    __slots__ = ("_parent", "bytes")

    def __init__(self, parent: "BufferQuota | None" = None) -> None:
        """That of a connection knows that of all."""
        self.bytes = 0
        self._parent = parent

    def add(self, delta: int) -> bool:
        """Whether there is room for it. It counts either way, until it is taken back."""
        self.bytes += delta
        if self._parent is None:
            return self.bytes <= BUFFERED_BYTES_MAX
        return self._parent.add(delta) and self.bytes <= CONNECTION_BUFFERED_BYTES_MAX


TOKENS_MAX: Final = 50_000
_TOKENS_PER_SECOND: Final = 1_000
_TOKENS_PER_DATA_FRAME: Final = 6


class FloodLimiter:
    """``now`` and ``steps`` (DATA frames that went out) are told before anything is spent."""

    __slots__ = ("_frames_at_refill", "_refilled_at", "_tokens", "data_frames_sent", "now")

    def __init__(self) -> None:
        self.now = 0.0
        self.data_frames_sent = 0
        self._tokens: float = TOKENS_MAX
        self._refilled_at: float | None = None
        self._frames_at_refill = 0

    def disable(self) -> None:
        """Whoever is there is known, and means well: it never runs out."""
        self._tokens = math.inf

    def spend(self, cost: int) -> None:
        """Raises ConnectionBroken when there is nothing left."""
        self._tokens -= cost
        if self._tokens >= TOKENS_MAX / 2:
            return
        refill: float = (self.data_frames_sent - self._frames_at_refill) * _TOKENS_PER_DATA_FRAME
        if self._refilled_at is not None:
            refill += (self.now - self._refilled_at) * _TOKENS_PER_SECOND
        self._tokens = min(TOKENS_MAX, self._tokens + refill)
        self._refilled_at, self._frames_at_refill = self.now, self.data_frames_sent
        if self._tokens < 0:
            raise Http2ConnectionError(ErrorCode.ENHANCE_YOUR_CALM, "too many frames that lead nowhere")
