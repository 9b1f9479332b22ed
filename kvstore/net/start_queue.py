"""Paces the set-up of new connections, so that a crowd that arrives at once does not starve those who are connected.

The scheduler shares time among all connections that wait. If hundreds of new ones did, each would finish its set-up
late. An established connection that was charged for a stall of the process would wait for that stall times their
number, and could lose its lease. So a new connection starts only when few of its predecessors are waiting.

The kernel's backlog cannot be the queue: it has one order for everybody, so a caller that kept its new connections busy
would keep all others out. Here hosts take turns, and nobody waits for more than `WAIT_MAX_S`.
"""

import asyncio
from collections import deque
from typing import Final

from kvstore.callers import Account, Scheduler

NEW_WAITING_MAX: Final = 16
"""How many new connections may wait in the scheduler before further ones are held back."""
WAIT_MAX_S: Final = 3.0
"""Below the usual timeout of a call, since a flood and its victim may share the address of a proxy."""
_SET_UP_S: Final = 0.01  # a connection that has used more of the node's time is no longer new
_POLL_S: Final = 0.01


class StartQueue:
    """The queue of one listener's connections that have been accepted, but have not begun to read."""

    def __init__(self, scheduler: Scheduler) -> None:
        self._scheduler = scheduler
        self._queues: dict[str, dict[Account, asyncio.Future[None]]] = {}  # by host, in the order of their turns
        self._newest: deque[Account] = deque(maxlen=16 * NEW_WAITING_MAX)
        self._poll: asyncio.TimerHandle | None = None

    async def wait(self, account: Account) -> None:
        """Wait until a connection may start, or `release` is called for it."""
        if account.is_closed:
            return
        if not self._queues and self._count_room() > 0:
            self._newest.append(account)
            return
        loop = asyncio.get_running_loop()
        turn = self._queues.setdefault(account.host, {})[account] = loop.create_future()
        self._poll = self._poll or loop.call_later(_POLL_S, self._start_next)
        await asyncio.wait([turn], timeout=WAIT_MAX_S)
        self.release(account)

    def release(self, account: Account) -> None:
        """End a connection's wait, if it is in the queue, and give its host the last turn."""
        queue = self._queues.get(account.host, {})
        if account in queue:
            queue.pop(account).set_result(None)
            self._newest.append(account)
            del self._queues[account.host]
            if queue:
                self._queues[account.host] = queue

    def _count_room(self) -> int:
        """Return how many more connections may start now, which can be negative."""
        if not self._scheduler.is_contended:
            return NEW_WAITING_MAX
        return NEW_WAITING_MAX - sum(1 for new in self._newest if new.waiting and new.used_s < _SET_UP_S)

    def _start_next(self) -> None:
        """Start as many connections as there is room for. One always starts, so that a flood cannot stop the queue."""
        for _ in range(max(self._count_room(), 1)):
            if self._queues:
                queue = next(iter(self._queues.values()))
                self.release(next(iter(queue)))
        self._poll = asyncio.get_running_loop().call_later(_POLL_S, self._start_next) if self._queues else None
