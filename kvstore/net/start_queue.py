"""Paces the set-up of new connections, so that a burst of them does not starve the established connections.

The scheduler shares time among all connections that have work waiting. Letting hundreds of new connections in at once
would cause two problems:

- Each new connection would get so little time that it would finish its set-up late.
- An established connection could be locked out. If the process stalls while it serves a connection, the stall is
  charged to that connection. The connection is not served again until every other waiting connection has had as much
  time. After a stall of 0.1 s with 300 connections waiting, that can take 30 s, and the client could lose a lease
  meanwhile.

So a new connection starts only when few other new connections are waiting in the scheduler. The queue starts its
connections in batches. If the node has time to spare after it has served one batch, the next batch starts at once.

The kernel's backlog cannot serve as the queue, because it has a single order for all callers. A caller that kept its
new connections busy would keep all other callers out. In this queue, hosts take turns, and no connection waits for more
than `WAIT_MAX_S`.
"""

import asyncio
from collections import deque
from typing import Final

from kvstore.callers import Account, Scheduler

NEW_WAITING_MAX: Final = 16
"""How many new connections may wait in the scheduler before further ones are held back."""
WAIT_MAX_S: Final = 3.0
"""The longest time for which a new connection is held back.

Hosts take turns in the queue, but that does not help a client that is behind the same proxy as a flood of connections,
because they all count as one host. This limit is below the usual timeout of a call, so that the call of such a client
still succeeds.
"""
_SET_UP_S: Final = 0.01  # A connection no longer counts as new once it has used this much of the node's time.
_POLL_S: Final = 0.01  # the time between two batches while the node is busy
# The next batch starts early once the scheduler has not been contended for this many consecutive passes of the event
# loop. A connection needs several passes to read its first request and begin to serve it, so a shorter wait would miss
# the load of the previous batch.
_SET_UP_PASSES: Final = 8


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
        turn = self._queues.setdefault(account.host, {})[account] = asyncio.get_running_loop().create_future()
        self._poll = self._poll or self._schedule_next()
        await asyncio.wait([turn], timeout=WAIT_MAX_S)
        self.release(account)

    def release(self, account: Account) -> None:
        """End a connection's wait, if it is in the queue, and move its host to the end of the order of turns."""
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
        """Start as many connections as `_count_room` allows.

        At least one connection always starts, so that a flood cannot stop the queue.
        """
        for _ in range(max(self._count_room(), 1)):
            if self._queues:
                queue = next(iter(self._queues.values()))
                self.release(next(iter(queue)))
        self._poll = self._schedule_next() if self._queues else None

    def _schedule_next(self) -> asyncio.TimerHandle:
        """Start the next batch after `_POLL_S`, or earlier if the node has time to spare."""
        loop = asyncio.get_running_loop()
        poll = loop.call_later(_POLL_S, self._start_next)
        loop.call_soon(self._start_early, poll, 0)
        return poll

    def _start_early(self, poll: asyncio.TimerHandle, calm_passes: int) -> None:
        """Start the next batch before its timer `poll` fires, if the node has time to spare.

        This method runs once per pass of the event loop. `calm_passes` counts the consecutive passes in which the
        scheduler was not contended. When the count reaches `_SET_UP_PASSES`, the batch starts.

        The timer alone would start at most 1,600 connections a second, however idle the node is. If connections arrived
        faster than that, the queue would never become empty again.
        """
        if poll is not self._poll:  # the timer has fired
            return
        calm_passes = 0 if self._scheduler.is_contended else calm_passes + 1
        if calm_passes < _SET_UP_PASSES:
            asyncio.get_running_loop().call_soon(self._start_early, poll, calm_passes)
        else:
            poll.cancel()
            self._start_next()
