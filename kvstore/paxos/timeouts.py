"""How long to wait for a quorum's answer: as long as one takes here, as measured (RFC 6298), within stated bounds.

A quorum in the same room answers within a millisecond, one on other continents within a third of a second, and whoever
always gives up sooner than that never finds a leader. So questions to a quorum are measurements. A leader has one with
each heartbeat, whose time comes back with the reply, and tells its followers, since one of them may have to stand next.
Who hears no leader times its doubts, one at a time. The configured election timeout is the least that is waited for an
election, ``wait_growth_max`` times as much the most.

How long a leader may be silent does not depend on any of this: heartbeats come at their interval, however long their
way is. And nothing here bears on safety (L14).
"""

from collections import deque
from collections.abc import Collection
from dataclasses import dataclass
from typing import Final

from kvstore.paxos.types import NodeId, PaxosConfig

__all__ = ["Waits"]

_NEWEST: Final = 3


@dataclass(slots=True)
class _Question:
    number: int
    asked_at: float
    answered_by: dict[NodeId, None]


class Waits:
    def __init__(self, config: PaxosConfig) -> None:
        self._config = config
        self._answer_max_s = config.wait_growth_max * config.election_timeout_s / 2
        self._newest: deque[float] = deque(maxlen=_NEWEST)
        self._smoothed_s: float | None = None
        self._variation_s = 0.0
        self._timed: _Question | None = None
        self.answer_s = 0.0
        """A quorum's answer takes no longer, as a rule; 0 while that is not known."""

    # How long

    @property
    def election_timeout_s(self) -> float:
        """The one in force: whoever waits for half of it has given a quorum the time to answer."""
        return max(self._config.election_timeout_s, 2 * self.answer_s)

    @property
    def resend_s(self) -> float:
        """How long a message of phase 1 or 2 may go unanswered before it is sent again."""
        return max(3 * self._config.heartbeat_s, self.answer_s)

    # Measuring

    def measured(self, round_trip_s: float) -> None:
        """A quorum has answered after that long (RFC 6298, §2).

        A process or a network that stood still says nothing of the distance: of the last measurements the shortest
        counts, and one that is far shorter than they used to be begins anew.
        """
        self._newest.append(min(round_trip_s, self._answer_max_s))
        round_trip_s = min(self._newest)
        if self._smoothed_s is None or round_trip_s < self._smoothed_s / 2:
            self._smoothed_s, self._variation_s = round_trip_s, round_trip_s / 2
        else:
            self._variation_s += (abs(self._smoothed_s - round_trip_s) - self._variation_s) / 4
            self._smoothed_s += (round_trip_s - self._smoothed_s) / 8
        self.answer_s = min(self._smoothed_s + 4 * self._variation_s, self._answer_max_s)

    def told(self, answer_s: float) -> None:
        """The leader says what it has measured; 0: nothing yet. An own measurement begins anew after this."""
        if answer_s:
            self._newest.clear()
            self._smoothed_s = None
            self.answer_s = min(answer_s, self._answer_max_s)

    # Questions that are not repeated at short intervals: one at a time is timed, as long as it may be answered.

    def asked(self, number: int, node_id: NodeId, now: float) -> None:
        """``node_id``, this node, asks all others the question with this number."""
        if self._timed is None or now - self._timed.asked_at > self._answer_max_s:
            self._timed = _Question(number, now, {node_id: None})

    def answered(self, number: int, node_id: NodeId) -> Collection[NodeId]:
        """Who has answered the question that is timed, if it is this one: nobody otherwise."""
        if self._timed is None or self._timed.number != number:
            return ()
        self._timed.answered_by[node_id] = None
        return self._timed.answered_by

    def quorum_answered(self, now: float) -> None:
        """Those who have answered the timed question are a quorum."""
        assert self._timed is not None
        self.measured(now - self._timed.asked_at)
        self._timed = None
