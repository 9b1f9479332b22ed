"""What a client remembers about the keys whose updates have conflicted."""

import asyncio
from typing import Final

from kvclient._connection.clock import monotonic

WINDOW_MIN_S: Final = 0.002
_CONTENTION_MEMORY_S: Final = 1.0


class Contention:
    """A client's updates of one key, from their first conflict until the key has been left alone for a second.

    They take turns in arrival order, so that they do not conflict with each other. Against other clients, each read
    first waits a random part of a window that grows with conflicts. A winner's next update waits too: if it did not,
    the clients that have just lost would lose again.
    """

    def __init__(self) -> None:
        self.turn = asyncio.Lock()
        self.owner: object = None  # the thread or task whose turn it is
        self.window_s = WINDOW_MIN_S
        self.used_at = monotonic()

    @property
    def is_over(self) -> bool:
        return not self.turn.locked() and monotonic() - self.used_at > _CONTENTION_MEMORY_S
