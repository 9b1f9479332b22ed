"""Flow control: how much log data may be on its way to a node.

Data that a link cannot carry at once waits in the link's queues, and heartbeats wait behind that data. If they wait too
long, a follower starts an election. The Accepts to each member, and the responses to catch-up, are therefore limited to
a *window*: a number of bytes that may be in flight. As in LEDBAT (RFC 6817), the window grows while round trips stay
short, and shrinks when they get long.

This affects only liveness.
"""

from collections import deque
from math import inf
from typing import Final, NamedTuple

from kvstore.paxos.types import PaxosConfig

_WINDOW_BYTES_MIN: Final = 32 << 10
_ACCEPT_WINDOW_BYTES_MAX: Final = 32 << 20


class Window:
    """An adaptive limit on the data in flight on one link. The attribute `bytes` is the current limit.

    The limit is adjusted so that queued data adds about a quarter of the election timeout to the round-trip time of the
    idle link. For example, with a timeout of 1 s and an idle round trip of 10 ms, the target is 260 ms.
    """

    def __init__(self, config: PaxosConfig, *, bytes_max: int) -> None:
        self._delay_max_s = config.election_timeout_s / 4
        self._bytes_min = min(_WINDOW_BYTES_MIN, bytes_max)
        self._bytes_max = bytes_max
        self._idle_round_trip_s = inf
        self.bytes = self._bytes_min

    def add_sample(self, size_bytes: int, round_trip_s: float) -> None:
        """Adjust the limit after a round trip that included the transfer of `size_bytes` of data."""
        self._idle_round_trip_s = min(self._idle_round_trip_s, round_trip_s)
        if not size_bytes:
            return
        allowed_s = self._idle_round_trip_s + self._delay_max_s
        if round_trip_s <= allowed_s:
            # Grow the window, but not beyond four times the data that was actually sent. If little data was sent, a
            # fast round trip does not show that the link could carry a full window.
            grown = max(self.bytes, size_bytes) * allowed_s / max(round_trip_s, allowed_s / 2)
            self.bytes = max(self.bytes, min(int(grown), 4 * size_bytes, self._bytes_max))
        elif self.bytes > self._bytes_min:
            self.bytes = max(self._bytes_min, min(self.bytes, int(size_bytes * allowed_s / round_trip_s)))
        else:
            # The round trip is too long even with the smallest window, so other traffic must be causing the delay.
            # Raise the estimate of the idle round trip, so that the window can grow again and get a share of the link.
            self._idle_round_trip_s = max(self._idle_round_trip_s, min(round_trip_s, 2 * self._delay_max_s))


class _Mark(NamedTuple):
    """The position of a heartbeat in the stream of Accepts to one member."""

    heartbeat_number: int
    sent_bytes: int  # the total size of the Accepts sent before that heartbeat
    ahead_bytes: int  # the part of `sent_bytes` that was still in flight when the heartbeat was sent


class AcceptFlow:
    """Tracks the Accepts on their way to one member.

    A heartbeat queues on the link behind the Accepts that were sent before it. A reply to the heartbeat therefore shows
    that those Accepts are no longer in flight. Votes are not used for this purpose, because a member does not vote for
    every Accept that it receives.
    """

    def __init__(self, config: PaxosConfig) -> None:
        self._window = Window(config, bytes_max=_ACCEPT_WINDOW_BYTES_MAX)
        # Three running totals of the bytes in Accepts. `_sent_bytes` counts all Accepts that were sent. `_marked_bytes`
        # counts the Accepts that were sent before the latest heartbeat. `_delivered_bytes` counts the Accepts that are
        # known to be no longer in flight.
        self._sent_bytes = 0
        self._marked_bytes = 0
        self._delivered_bytes = 0
        self._marks: deque[_Mark] = deque()

    def try_send(self, size_bytes: int) -> bool:
        """Count an Accept as sent and return True, or return False if the window is full.

        An Accept is allowed as long as any part of the window is free, even if the Accept does not fit. Otherwise an
        Accept that is larger than the window could never be sent.
        """
        if self._sent_bytes - self._delivered_bytes >= self._window.bytes:
            return False
        self._sent_bytes += size_bytes
        return True

    @property
    def needs_heartbeat(self) -> bool:
        """Whether half a window of Accepts has been sent since the last heartbeat.

        Only a heartbeat reply frees space in the window, so the next heartbeat should then be sent early.
        """
        return 2 * (self._sent_bytes - self._marked_bytes) >= self._window.bytes

    def on_heartbeat_sent(self, heartbeat_number: int) -> None:
        """Note which Accepts precede this heartbeat."""
        if self._sent_bytes > self._marked_bytes:
            self._marked_bytes = self._sent_bytes
            self._marks.append(_Mark(heartbeat_number, self._sent_bytes, self._sent_bytes - self._delivered_bytes))

    def on_heartbeat_reply(self, heartbeat_number: int, round_trip_s: float) -> None:
        """Count the Accepts that preceded this heartbeat as no longer in flight, and adapt the window."""
        ahead_bytes = 0
        while self._marks and self._marks[0].heartbeat_number <= heartbeat_number:
            _, self._delivered_bytes, ahead_bytes = self._marks.popleft()
        self._window.add_sample(ahead_bytes, round_trip_s)
