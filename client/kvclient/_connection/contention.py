"""The backoff state for a key whose read-modify-write updates have conflicted, as used by `recipes._update`."""

import asyncio
from typing import Final

from kvclient.shared.clock import monotonic

WINDOW_MIN_S: Final = 0.002  # the initial value of `Contention.window_s`
_CONTENTION_MEMORY_S: Final = 1.0  # how long an unused `Contention` is kept


class Contention:
    """Coordinates a client's updates of one key.

    This record is created when an update has had repeated conflicts. It can be dropped once no update has used it for a
    second. The client's own updates take turns in arrival order, so that they do not conflict with each other.

    To avoid conflicts with other clients, an update waits a random time of up to `window_s` before each read. Conflicts
    increase `window_s`, and the wait is skipped while `window_s` is at its minimum. A success does not exempt the
    client's next update from the wait. If only the losers of a conflict waited, a client that had won once would keep
    winning.
    """

    def __init__(self) -> None:
        self.turn = asyncio.Lock()
        self.owner: object = None  # the thread or task whose turn it is
        self.window_s = WINDOW_MIN_S
        self.used_at = monotonic()

    @property
    def is_over(self) -> bool:
        """Whether no update has held `turn` for `_CONTENTION_MEMORY_S`, so that this record can be dropped."""
        return not self.turn.locked() and monotonic() - self.used_at > _CONTENTION_MEMORY_S
