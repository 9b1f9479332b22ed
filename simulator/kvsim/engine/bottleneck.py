"""A part of the simulated network with limited bandwidth and a queue, such as a node's uplink.

`Network` passes a link's messages through a `Bottleneck` while a fault limits the bandwidth of that link.
"""

from collections import deque
from collections.abc import Callable, Hashable
from dataclasses import dataclass
from functools import partial
from math import inf
from typing import Final

from kvsim.engine.scheduler import Scheduler

_SEGMENT_S: Final = 0.01  # messages are cut into segments, each of which takes at most this long to transmit


@dataclass(slots=True)
class _Transfer:
    """A message that is not yet completely in the queue, with the callbacks that were given to `send`."""

    remaining_bytes: float
    on_progress: Callable[[], None]
    on_done: Callable[[], None]


class Bottleneck:
    """A queue that transmits `bytes_per_s` in order of arrival, and holds up to `queue_s` seconds of data.

    When the queue is full, data waits at its sender, and the connections take turns to refill the queue. Each
    connection thus gets an equal share of the bandwidth, as real TCP connections do over time. TCP's retransmissions
    are not simulated.

    Attributes:
        carried_bytes: The total size of all messages so far, including the messages that are still waiting.
    """

    def __init__(self, scheduler: Scheduler, *, bytes_per_s: float, queue_s: float) -> None:
        self._scheduler = scheduler
        self._bytes_per_s = bytes_per_s
        self._queue_s = queue_s
        # The time at which the last segment in the queue will have been transmitted.
        self._empty_at = 0.0
        # The messages that wait for space in the queue, by connection. The first connection in the dict is served next.
        self._waiting: dict[Hashable, deque[_Transfer]] = {}
        self.carried_bytes = 0

    def send(
        self, connection: Hashable, size_bytes: int, *, on_progress: Callable[[], None], on_done: Callable[[], None]
    ) -> None:
        """Queue a message, which is transmitted in segments.

        `on_done` is called when the last segment has been transmitted, and `on_progress` after each earlier segment.
        """
        self.carried_bytes += size_bytes
        self._waiting.setdefault(connection, deque()).append(_Transfer(size_bytes, on_progress, on_done))
        self._refill()

    def lift(self) -> None:
        """Remove the bandwidth limit. Data that waits at its sender is transmitted as soon as the queue has drained."""
        self._bytes_per_s = inf

    def _refill(self) -> None:
        """Move waiting data into the queue until the queue is full, one segment from each connection in turn."""
        now = self._scheduler.now
        while self._waiting and self._empty_at <= now + self._queue_s:
            connection = next(iter(self._waiting))
            transfers = self._waiting.pop(connection)
            transfer = transfers[0]
            size_bytes = min(transfer.remaining_bytes, self._bytes_per_s * _SEGMENT_S)
            transfer.remaining_bytes -= size_bytes
            if transfer.remaining_bytes:
                callback = transfer.on_progress
            else:
                callback = transfer.on_done
                transfers.popleft()
            if transfers:
                self._waiting[connection] = transfers

            self._empty_at = max(self._empty_at, now) + size_bytes / self._bytes_per_s
            self._scheduler.at(self._empty_at, partial(self._on_segment_passed, callback))

    def _on_segment_passed(self, callback: Callable[[], None]) -> None:
        callback()
        self._refill()
