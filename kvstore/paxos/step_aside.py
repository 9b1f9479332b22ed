"""Stepping aside: an impaired leader hands over to a healthy follower. This affects only liveness.

Followers replace a leader only when its heartbeats stop, so a leader that can send heartbeats but do little else would
stay for ever. It has to notice that itself. The driver reports the impairments that it can see, such as a slow disk.
The core detects the remaining one: a quorum answers heartbeats, yet no slot is decided.

The fault may lie elsewhere, or the successor may be unable to win. Each handover therefore doubles the wait before this
node's next one, so that some leader eventually keeps its ballot for as long as a decision takes.
"""

from math import inf
from typing import Final

from kvstore.paxos.timeouts import AdaptiveTimeouts
from kvstore.paxos.types import Impairment

# Durations in election timeouts.
_WAIT_TIMEOUTS: Final = 3  # without a decision, or between two handovers; multiplied by the backoff
_NO_PROGRESS_TIMEOUTS: Final = 10  # how long a node counts as impaired after it got nothing decided
_BACKOFF_RESET_TIMEOUTS: Final = 30  # without a handover; multiplied by the backoff
_BACKOFF_MAX: Final = 32


class StepAside:
    """Tracks this node's impairment, and limits how often it hands over.

    Attributes:
        reported: The impairment that the driver has reported.
        has_healthy_quorum: Whether the voters that are live and not impaired form a quorum, according to the leader.
    """

    def __init__(self, timeouts: AdaptiveTimeouts) -> None:
        self._timeouts = timeouts
        self.reported = Impairment.NONE
        self.has_healthy_quorum = True
        self._no_progress_until = -inf
        self._handed_over_at = -inf
        self._backoff = 1

    def impairment(self, now: float) -> Impairment:
        """Return the impairment that the other members are told of."""
        return self.reported or (Impairment.NO_PROGRESS if self.made_no_progress(now) else Impairment.NONE)

    def made_no_progress(self, now: float) -> bool:
        """Return whether this node recently gave up leadership because it got nothing decided."""
        return now < self._no_progress_until

    def on_lagging(self, now: float) -> None:
        """Keep a former leader that made no progress impaired for as long as it cannot follow the new one either."""
        if self.made_no_progress(now):
            self._no_progress_until = max(self._no_progress_until, now + 2 * self._timeouts.election_timeout_s)

    def wait_s(self, now: float) -> float:
        """Return how long a leader waits for a decision before it hands over."""
        timeout_s = self._timeouts.election_timeout_s
        if now - self._handed_over_at >= _BACKOFF_RESET_TIMEOUTS * self._backoff * timeout_s:
            self._backoff = 1
        return _WAIT_TIMEOUTS * self._backoff * timeout_s

    def wants_successor(self, now: float) -> bool:
        """Return whether this node is impaired, and its last handover is long enough ago."""
        return bool(self.impairment(now)) and now - self._handed_over_at >= self.wait_s(now)

    def on_handover(self, now: float, *, made_no_progress: bool) -> None:
        """Record that this node has given up its leadership."""
        self._handed_over_at = now
        self._backoff = min(2 * self._backoff, _BACKOFF_MAX)
        if made_no_progress:
            self._no_progress_until = now + _NO_PROGRESS_TIMEOUTS * self._timeouts.election_timeout_s
