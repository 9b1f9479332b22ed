"""Writes that nobody waits for any more, but that are on their way through the log.

They still cost every node their time, so they must keep counting against their caller, or cancelling writes would let
it fill the log. Such a write *settles* when it is applied, or when it would be resent because it is probably lost.
"""

from collections import OrderedDict, deque
from collections.abc import Callable

from kvproto.command_pb2 import Entry


class AbandonedWrites(OrderedDict[tuple[int, int], int]):
    """Numbers the unsettled writes, by session and sequence number, in the order in which they were abandoned."""

    def __init__(self) -> None:
        super().__init__()
        self._count = 0
        self._waiting: deque[tuple[int, Callable[[], None]]] = deque()

    def add(self, entry: Entry) -> None:
        """Track a write that is in flight."""
        self._count += 1
        self.setdefault((entry.session, entry.sequence), self._count)

    def settle(self, entry: Entry) -> None:
        """Stop tracking a write, if it is tracked."""
        if self.pop((entry.session, entry.sequence), None) is not None:
            oldest = next(iter(self.values()), self._count + 1)
            while self._waiting and self._waiting[0][0] < oldest:
                self._waiting.popleft()[1]()

    def when_settled(self, callback: Callable[[], None]) -> None:
        """Call `callback`, which must not use the replica, once the writes that were abandoned so far have settled."""
        if self:
            self._waiting.append((self._count, callback))
        else:
            callback()
