"""Leader priority: leadership settles on the fit voter with the highest priority. This affects only liveness.

Elections ignore priorities, so that a preferred node that is down delays nobody. The winner learns the priorities from
the heartbeat replies, and transfers its leadership once a higher one has been *fit* for a while: live, healthy and
caught up. The exception is priority 0, which lets the other voters campaign first (`Election.defer_campaign`).

A preferred node may look fit and still be unable to keep leadership, for example because it crashes or reaches too few
voters. Each transfer therefore doubles the wait before this node's next one.
"""

from collections.abc import Mapping
from math import inf
from typing import Final

from kvstore.paxos.timeouts import AdaptiveTimeouts
from kvstore.paxos.types import AcceptorId, Ballot

# Durations in election timeouts, which are multiplied by the backoff.
_FIT_TIMEOUTS: Final = 3
_BACKOFF_RESET_TIMEOUTS: Final = 30  # without a transfer
_BACKOFF_MAX: Final = 128


class LeaderPriority:
    """Decides when a leader makes way for a preferred voter.

    Attributes:
        reported: The priority that this node reports to the leader.
    """

    def __init__(self, priority: int, timeouts: AdaptiveTimeouts) -> None:
        self.reported = self._priority = priority
        self._timeouts = timeouts
        self._ballot: Ballot | None = None
        self._fit_since: dict[AcceptorId, float] = {}  # of the voters with a higher priority, in `_ballot`
        self._transferred_at = -inf
        self._backoff = 1

    def poll(self, ballot: Ballot, fit: Mapping[AcceptorId, int], now: float) -> AcceptorId | None:
        """Return the voter to which the leader of `ballot` must transfer now, given the fit voters' priorities."""
        earlier = self._fit_since if ballot == self._ballot else {}
        self._ballot = ballot
        self._fit_since = {voter: earlier.get(voter, now) for voter, value in fit.items() if value > self._priority}
        timeout_s = self._timeouts.election_timeout_s
        if now - self._transferred_at >= _BACKOFF_RESET_TIMEOUTS * self._backoff * timeout_s:
            self._backoff = 1
        waits_s = {
            voter: since + _FIT_TIMEOUTS * self._backoff * timeout_s - now for voter, since in self._fit_since.items()
        }
        if min(waits_s.values(), default=inf) > 0:
            return None
        self._transferred_at, self._backoff = now, min(2 * self._backoff, _BACKOFF_MAX)
        # A better voter whose first reply merely came a little later saves a second transfer.
        return max((voter for voter, wait_s in waits_s.items() if wait_s < timeout_s), key=fit.__getitem__)
