"""Tracks *abandoned* writes: writes that were cancelled after they had been proposed or forwarded.

Every node still spends time on these writes, so they must keep counting against their caller's limits. Otherwise a
caller could fill the log by cancelling writes. An abandoned write *settles* when it is applied or is given up as lost.

`WriteTracker` adds and settles the writes. Code that enforces a limit waits for them with `when_settled`.
"""

from collections import OrderedDict, deque
from collections.abc import Callable

from kvproto.command_pb2 import Entry


class AbandonedWrites(OrderedDict[tuple[int, int], int]):
    """Maps the (session, sequence number) of each unsettled write to its position.

    The first write to be abandoned has position 1, the second has position 2, and so on.
    """

    def __init__(self) -> None:
        super().__init__()
        self._count = 0  # the latest position given out
        # Each callback, with the position of the last write that it waits for.
        self._waiting: deque[tuple[int, Callable[[], None]]] = deque()

    def add(self, entry: Entry) -> None:
        """Track a write that is in flight."""
        self._count += 1
        self.setdefault((entry.session, entry.sequence), self._count)

    def settle(self, entry: Entry) -> None:
        """Stop tracking a write, if it is tracked, and run the callbacks that have no more writes to wait for."""
        position = self.pop((entry.session, entry.sequence), None)
        if position is None:
            return

        oldest_unsettled = next(iter(self.values()), self._count + 1)
        while self._waiting:
            last_awaited, callback = self._waiting[0]
            if last_awaited >= oldest_unsettled:
                break
            self._waiting.popleft()
            callback()

    def when_settled(self, callback: Callable[[], None]) -> None:
        """Call `callback` when all the currently abandoned writes have been applied or given up as lost.

        The callback must not use the replica.
        """
        if self:
            self._waiting.append((self._count, callback))
        else:
            callback()
