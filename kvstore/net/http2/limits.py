"""How much of what clients sent waits in memory: of one connection, and of all that share a ``Held``.

What a client may ask for without getting anywhere: the answer to floods.

PING, SETTINGS, RST_STREAM and their like cost the client next to nothing and a server something each; every one of them
has been used to wear servers out. No rate of a single kind tells abuse from use: a client that measures its bandwidth
pings with every answer. So each such frame costs some of a common budget, which time refills, and so does every DATA
frame that goes out. A client that only costs runs out of it.
"""

import math
from typing import Final

from kvstore.net.http2.frames import ConnectionBroken, ErrorCode

__all__ = ["CONNECTION_HELD_BYTES_MAX", "HELD_BYTES_MAX", "PATIENCE_MAX", "Held", "Patience"]

HELD_BYTES_MAX: Final = 640 << 20
"""More than those may have who serve clients: these disconnect somebody first (``kvstore/frontend/admission.py``)."""

CONNECTION_HELD_BYTES_MAX: Final = 128 << 20


class Held:
    """Counts headers, and messages that are incomplete or not worked off. Small unary calls are not worth counting."""

    __slots__ = ("_of_all", "bytes")

    def __init__(self, of_all: "Held | None" = None) -> None:
        """That of a connection knows that of all."""
        self.bytes = 0
        self._of_all = of_all

    def change(self, more: int) -> bool:
        """Whether there is room for it. It counts either way, until it is taken back."""
        self.bytes += more
        if self._of_all is None:
            return self.bytes <= HELD_BYTES_MAX
        return self._of_all.change(more) and self.bytes <= CONNECTION_HELD_BYTES_MAX


PATIENCE_MAX: Final = 50_000
_PER_SECOND: Final = 1_000
_PER_STEP: Final = 6


class Patience:
    """``now`` and ``steps`` (DATA frames that went out) are told before anything is spent."""

    __slots__ = ("_left", "_seen_now", "_seen_steps", "now", "steps")

    def __init__(self) -> None:
        self.now = 0.0
        self.steps = 0
        self._left: float = PATIENCE_MAX
        self._seen_now: float | None = None
        self._seen_steps = 0

    def trust(self) -> None:
        """Whoever is there is known, and means well: it never runs out."""
        self._left = math.inf

    def spend(self, cost: int) -> None:
        """Raises ConnectionBroken when there is nothing left."""
        self._left -= cost
        if self._left >= PATIENCE_MAX / 2:
            return
        earned: float = (self.steps - self._seen_steps) * _PER_STEP
        if self._seen_now is not None:
            earned += (self.now - self._seen_now) * _PER_SECOND
        self._left = min(PATIENCE_MAX, self._left + earned)
        self._seen_now, self._seen_steps = self.now, self.steps
        if self._left < 0:
            raise ConnectionBroken(ErrorCode.ENHANCE_YOUR_CALM, "too many frames that lead nowhere")
