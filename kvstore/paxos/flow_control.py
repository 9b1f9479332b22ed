"""Flow control: how much log data may be on its way to a node.

Data that a link cannot carry at once waits in its queues, and heartbeats wait behind that data. Accepts and catch-up
are therefore each limited to a *window* of bytes that adapts to the delay it causes, as in LEDBAT (RFC 6817).
This affects only liveness.
"""

from collections import deque
from math import inf
from typing import Final, NamedTuple

from kvstore.paxos.types import PaxosConfig

_WINDOW_BYTES_MIN: Final = 32 << 10
_ACCEPT_WINDOW_BYTES_MAX: Final = 32 << 20


class Window:
    """An adaptive limit, `bytes`, on the data in flight on one link.

    The limit aims at the amount of data that adds a quarter of the election timeout to the link's idle round trip.
    """

    def __init__(self, config: PaxosConfig, *, bytes_max: int) -> None:
        self._delay_max_s = config.election_timeout_s / 4
        self._bytes_min = min(_WINDOW_BYTES_MIN, bytes_max)
        self._bytes_max = bytes_max
        self._idle_round_trip_s = inf
        self.bytes = self._bytes_min

    def add_sample(self, size_bytes: int, round_trip_s: float) -> None:
        """Adapt to a round trip that had to wait for `size_bytes` of data."""
        self._idle_round_trip_s = min(self._idle_round_trip_s, round_trip_s)
        if not size_bytes:
            return
        allowed_s = self._idle_round_trip_s + self._delay_max_s
        if round_trip_s <= allowed_s:
            # A window that is mostly unused must not grow: nothing shows that the link could carry it.
            grown = max(self.bytes, size_bytes) * allowed_s / max(round_trip_s, allowed_s / 2)
            self.bytes = max(self.bytes, min(int(grown), 4 * size_bytes, self._bytes_max))
        elif self.bytes > self._bytes_min:
            self.bytes = max(self._bytes_min, min(self.bytes, int(size_bytes * allowed_s / round_trip_s)))
        else:
            # The delay remains at the smallest window, so other traffic causes it. Do not yield the whole link to that.
            self._idle_round_trip_s = max(self._idle_round_trip_s, min(round_trip_s, 2 * self._delay_max_s))


class _Mark(NamedTuple):
    """The position of a heartbeat in the stream of Accepts to one member."""

    heartbeat_number: int
    sent_bytes: int  # the total size of the Accepts sent before that heartbeat
    ahead_bytes: int  # how many of those bytes were not yet known to be delivered


class AcceptFlow:
    """Tracks the Accepts on their way to one member.

    A reply to a heartbeat shows that the Accepts sent before that heartbeat have left the link. Votes cannot show this,
    because a member does not vote for every Accept.
    """

    def __init__(self, config: PaxosConfig) -> None:
        self._window = Window(config, bytes_max=_ACCEPT_WINDOW_BYTES_MAX)
        # Running totals of the Accepts: sent, sent before the latest heartbeat, and known to have left the link.
        self._sent_bytes = 0
        self._marked_bytes = 0
        self._delivered_bytes = 0
        self._marks: deque[_Mark] = deque()

    def try_send(self, size_bytes: int) -> bool:
        """Count an Accept as sent, or return False if the window is full.

        The last Accept may overfill the window, so that an Accept of any size can pass.
        """
        if self._sent_bytes - self._delivered_bytes >= self._window.bytes:
            return False
        self._sent_bytes += size_bytes
        return True

    @property
    def needs_heartbeat(self) -> bool:
        """Whether the window could fill up unless a heartbeat asks for a reply now."""
        return 2 * (self._sent_bytes - self._marked_bytes) >= self._window.bytes

    def on_heartbeat_sent(self, heartbeat_number: int) -> None:
        """Note which Accepts precede this heartbeat."""
        if self._sent_bytes > self._marked_bytes:
            self._marked_bytes = self._sent_bytes
            self._marks.append(_Mark(heartbeat_number, self._sent_bytes, self._sent_bytes - self._delivered_bytes))

    def on_heartbeat_reply(self, heartbeat_number: int, round_trip_s: float) -> None:
        """Free the room of the Accepts that preceded this heartbeat, and adapt the window."""
        ahead_bytes = 0
        while self._marks and self._marks[0].heartbeat_number <= heartbeat_number:
            _, self._delivered_bytes, ahead_bytes = self._marks.popleft()
        self._window.add_sample(ahead_bytes, round_trip_s)
