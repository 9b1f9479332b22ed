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

__all__ = ["AdaptiveTimeouts"]

_SAMPLE_WINDOW: Final = 3


@dataclass(slots=True)
class _TimedPreVote:
    pre_vote_id: int
    sent_at: float
    responders: dict[NodeId, None]


class AdaptiveTimeouts:
    def __init__(self, config: PaxosConfig) -> None:
        self._config = config
        self._rto_max_s = config.timeout_growth_max * config.election_timeout_s / 2
        self._samples: deque[float] = deque(maxlen=_SAMPLE_WINDOW)
        self._smoothed_s: float | None = None
        self._variation_s = 0.0
        self._pre_vote: _TimedPreVote | None = None
        self.quorum_rto_s = 0.0
        """A quorum's answer takes no longer, as a rule; 0 while that is not known."""

    # How long

    @property
    def election_timeout_s(self) -> float:
        """The one in force: whoever waits for half of it has given a quorum the time to answer."""
        return max(self._config.election_timeout_s, 2 * self.quorum_rto_s)

    @property
    def resend_s(self) -> float:
        """How long a message of phase 1 or 2 may go unanswered before it is sent again."""
        return max(3 * self._config.heartbeat_s, self.quorum_rto_s)

    # Measuring

    def add_sample(self, round_trip_s: float) -> None:
        """A quorum has answered after that long (RFC 6298, §2).

        A process or a network that stood still says nothing of the distance: of the last measurements the shortest
        counts, and one that is far shorter than they used to be begins anew.
        """
        self._samples.append(min(round_trip_s, self._rto_max_s))
        round_trip_s = min(self._samples)
        if self._smoothed_s is None or round_trip_s < self._smoothed_s / 2:
            self._smoothed_s, self._variation_s = round_trip_s, round_trip_s / 2
        else:
            self._variation_s += (abs(self._smoothed_s - round_trip_s) - self._variation_s) / 4
            self._smoothed_s += (round_trip_s - self._smoothed_s) / 8
        self.quorum_rto_s = min(self._smoothed_s + 4 * self._variation_s, self._rto_max_s)

    def adopt_leader_estimate(self, quorum_rto_s: float) -> None:
        """The leader says what it has measured; 0: nothing yet. An own measurement begins anew after this."""
        if quorum_rto_s:
            self._samples.clear()
            self._smoothed_s = None
            self.quorum_rto_s = min(quorum_rto_s, self._rto_max_s)

    # Questions that are not repeated at short intervals: one at a time is timed, as long as it may be answered.

    def on_pre_vote_sent(self, pre_vote_id: int, node_id: NodeId, now: float) -> None:
        """``node_id``, this node, asks all others the question with this number."""
        if self._pre_vote is None or now - self._pre_vote.sent_at > self._rto_max_s:
            self._pre_vote = _TimedPreVote(pre_vote_id, now, {node_id: None})

    def on_pre_vote_reply(self, pre_vote_id: int, node_id: NodeId) -> Collection[NodeId]:
        """Who has answered the question that is timed, if it is this one: nobody otherwise."""
        if self._pre_vote is None or self._pre_vote.pre_vote_id != pre_vote_id:
            return ()
        self._pre_vote.responders[node_id] = None
        return self._pre_vote.responders

    def on_pre_vote_quorum(self, now: float) -> None:
        """Those who have answered the timed question are a quorum."""
        assert self._pre_vote is not None
        self.add_sample(now - self._pre_vote.sent_at)
        self._pre_vote = None
