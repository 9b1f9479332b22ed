"""Election and retransmission timeouts that adapt to the quorum's round-trip time, like TCP's (RFC 6298).

A fixed timeout shorter than the round trip would never elect a leader. The leader therefore times the replies to its
heartbeats and shares the estimate with its followers. A node without a leader times the replies to its pre-votes.

Safety does not depend on any timeout.
"""

from collections import deque
from collections.abc import Collection
from dataclasses import dataclass
from typing import Final

from kvstore.paxos.types import AcceptorId, PaxosConfig

_GROWTH_MAX: Final = 10  # factor by which a slow network may stretch the time allowed for an election
_SAMPLE_WINDOW: Final = 3  # the estimate is updated with the shortest of this many recent round trips


@dataclass(slots=True)
class _TimedPreVote:
    pre_vote_id: int
    sent_at: float
    responders: dict[AcceptorId, None]  # used as an ordered set


class AdaptiveTimeouts:
    """Estimates the retransmission timeout (RTO) for reaching a quorum and derives the other timeouts from it."""

    def __init__(self, config: PaxosConfig) -> None:
        self._config = config
        # The adaptive election timeout is twice the RTO, so this limit keeps it within `_GROWTH_MAX` times the
        # configured timeout.
        self._rto_max_s = _GROWTH_MAX * config.election_timeout_s / 2
        self._samples: deque[float] = deque(maxlen=_SAMPLE_WINDOW)
        self._smoothed_s: float | None = None
        self._variation_s = 0.0
        self._pre_vote: _TimedPreVote | None = None
        self.round_trip_timeout_s = 0.0  # the RTO; 0 until the first sample

    @property
    def election_timeout_s(self) -> float:
        """The configured election timeout, raised if necessary to cover two round trips."""
        return max(self._config.election_timeout_s, 2 * self.round_trip_timeout_s)

    @property
    def resend_s(self) -> float:
        """How long to wait before retransmitting a Prepare."""
        return max(3 * self._config.heartbeat_s, self.round_trip_timeout_s)

    def add_sample(self, round_trip_s: float) -> None:
        """Update the estimate with one round trip (RFC 6298, §2).

        Two additions to the RFC keep a pause of the process or the network from inflating the estimate. First, the
        update uses the minimum of the recent samples instead of the latest sample. Second, if that minimum is below
        half the smoothed round-trip time, the estimate starts over from that minimum.
        """
        self._samples.append(min(round_trip_s, self._rto_max_s))
        round_trip_s = min(self._samples)
        if self._smoothed_s is None or round_trip_s < self._smoothed_s / 2:
            self._smoothed_s = round_trip_s
            self._variation_s = round_trip_s / 2
        else:
            self._variation_s += (abs(self._smoothed_s - round_trip_s) - self._variation_s) / 4
            self._smoothed_s += (round_trip_s - self._smoothed_s) / 8
        self.round_trip_timeout_s = min(self._smoothed_s + 4 * self._variation_s, self._rto_max_s)

    def adopt_leader_estimate(self, round_trip_timeout_s: float) -> None:
        """Replace the local estimate with the leader's, unless the leader has none yet (0)."""
        if round_trip_timeout_s:
            self._samples.clear()
            self._smoothed_s = None
            self.round_trip_timeout_s = min(round_trip_timeout_s, self._rto_max_s)

    def on_pre_vote_sent(self, pre_vote_id: int, acceptor_id: AcceptorId, now: float) -> None:
        """Start timing the pre-vote that this node has sent. `acceptor_id` is this node's id.

        If an earlier pre-vote is being timed and its replies may still arrive, keep timing that pre-vote instead.
        """
        if self._pre_vote is None or now - self._pre_vote.sent_at > self._rto_max_s:
            self._pre_vote = _TimedPreVote(pre_vote_id, now, {acceptor_id: None})

    def on_pre_vote_reply(self, pre_vote_id: int, acceptor_id: AcceptorId) -> Collection[AcceptorId]:
        """Record a reply and return all responders so far, or nothing if this pre-vote is not being timed."""
        if self._pre_vote is None or self._pre_vote.pre_vote_id != pre_vote_id:
            return ()
        self._pre_vote.responders[acceptor_id] = None
        return self._pre_vote.responders

    def on_pre_vote_quorum(self, now: float) -> None:
        """Take a round-trip sample. Call this when a quorum has replied to the pre-vote that is being timed."""
        assert self._pre_vote is not None
        self.add_sample(now - self._pre_vote.sent_at)
        self._pre_vote = None
