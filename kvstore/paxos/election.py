"""Leader election: failure detection, randomized timers and pre-vote ("Paxos Made Simple", §2.4).

A node campaigns only after a quorum of nodes confirm that they see no live leader (pre-vote; Raft thesis, §9.6). A
node returning from a partition therefore cannot depose a healthy leader, and a flapping link cannot inflate ballots.
This module affects only liveness: clocks decide when to campaign, never what is chosen.
"""

import enum
from math import inf
from random import Random

from kvstore.paxos.timeouts import AdaptiveTimeouts
from kvstore.paxos.types import ZERO_BALLOT, AcceptorId, Ballot, PaxosConfig


class FailureDetector:
    """Counts a peer as alive for one election timeout after each sign of life.

    There are two signs of life: a message between a leader and its follower in the current ballot, and progress in the
    transfer of a large message to or from the peer. Other messages do not count, because they do not show that the peer
    still leads or follows. For example, a PreVote may come from a leader that has been deposed, or from a follower that
    no longer hears the leader.

    The detector uses the configured election timeout, and does not adapt it to the round-trip time. High latency delays
    all heartbeats alike, so the gaps between them stay the same.
    """

    def __init__(self, config: PaxosConfig) -> None:
        self._timeout_s = config.election_timeout_s
        # The time from which each peer counts as silent, unless it gives another sign of life.
        self._silent_at: dict[AcceptorId, float] = {}

    def heard_from(self, peer: AcceptorId, now: float) -> None:
        """Record a sign of life."""
        self._silent_at[peer] = now + self._timeout_s

    def expect(self, peer: AcceptorId, *, until: float) -> None:
        """Count `peer` as alive until the time `until`, to allow for the round trip that its first reply takes."""
        self._silent_at[peer] = until

    def suspect(self, *peers: AcceptorId) -> None:
        """Count these peers as silent until their next sign of life."""
        for peer in peers:
            self._silent_at.pop(peer, None)

    def is_alive(self, peer: AcceptorId, now: float) -> bool:
        """Return whether `peer` has given a recent sign of life."""
        return now < self._silent_at.get(peer, -inf)

    def alive(self, now: float) -> list[AcceptorId]:
        """Return all peers that have given a recent sign of life."""
        return [peer for peer, silent_at in self._silent_at.items() if now < silent_at]


class Unit(enum.Enum):
    """What a `Delay` is a multiple of."""

    HEARTBEAT = enum.auto()
    TIMEOUT = enum.auto()  # the configured election timeout
    ADAPTIVE_TIMEOUT = enum.auto()  # the election timeout, raised on a slow network to cover two round trips


@enum.unique
class Delay(enum.Enum):
    """How long after each event a node starts a pre-vote.

    Each value is (lowest factor, highest factor, unit). The delay is the unit times a random factor in that range.
    """

    # A node that has just started waits long enough for a leader's heartbeat to arrive. It need not wait longer,
    # because a needless pre-vote cannot depose a live leader.
    STARTED = 1.5, 3.0, Unit.HEARTBEAT
    LEADER_HEARD = 1.0, 2.0, Unit.TIMEOUT
    # After the connection to the leader breaks, the only reason to wait is that the followers should not all start at
    # once.
    LEADER_DISCONNECTED = 0.1, 1.0, Unit.HEARTBEAT
    PRE_VOTE = 0.5, 1.0, Unit.ADAPTIVE_TIMEOUT  # leaves time for the replies to this node's or a peer's pre-vote
    CAMPAIGN = 1.0, 2.0, Unit.ADAPTIVE_TIMEOUT  # leaves time for the candidate (this node or a peer) to win
    # After a Nack, a random wait keeps two candidates from preempting each other again and again.
    PREEMPTED = 0.1, 0.6, Unit.ADAPTIVE_TIMEOUT


class Election:
    """Tracks the current leader and decides when to replace it. The caller sends all messages.

    Attributes:
        leader: The presumed leader, which may be this node.
        ballot: The leader's ballot. While there is no leader, it is the ballot of the latest leader or candidate.
        highest_seen: Highest ballot in any message. The next campaign uses a higher one.
        pre_votes: Nodes that have granted the current pre-vote, including this node. None if no pre-vote is running.
        rejected_pre_votes: The peers whose pre-votes this node has rejected since it last heard from the leader, each
            with its latest `pre_vote_id`.
        deadline: When to start a pre-vote, abandoning any campaign in progress.
    """

    def __init__(self, config: PaxosConfig, timeouts: AdaptiveTimeouts, rng: Random, *, highest_seen: Ballot) -> None:
        self._config = config
        self._timeouts = timeouts
        self._rng = rng
        self.detector = FailureDetector(config)
        self.leader: AcceptorId | None = None
        self.ballot = ZERO_BALLOT
        self.highest_seen = highest_seen
        self.pre_vote_id = 0
        self.pre_votes: dict[AcceptorId, None] | None = None  # used as an ordered set
        self.rejected_pre_votes: dict[AcceptorId, int] = {}
        self._has_postponed_pre_vote = False
        self.deadline = inf

    def restart_timer(self, delay: Delay, now: float) -> None:
        """Cancel any pre-vote of this node, and schedule the next one."""
        self.pre_votes = None
        self.deadline = now + self._draw_s(delay)

    def on_promise_durable(self, now: float) -> None:
        """Postpone the next pre-vote until at least one election timeout from now.

        This node's Promise has been waiting for the disk and is sent only now. The candidate needs time to receive it
        and win.
        """
        self.deadline = max(self.deadline, now + self._timeouts.election_timeout_s)

    def _draw_s(self, delay: Delay) -> float:
        lowest, highest, unit = delay.value
        factor: float = self._rng.uniform(lowest, highest)
        # `campaign_delay_s` lets other voters start an election before this node does. The delays that use the adaptive
        # timeout apply when an election is already under way, so `campaign_delay_s` is not added to them.
        if unit is Unit.ADAPTIVE_TIMEOUT:
            return factor * self._timeouts.election_timeout_s
        unit_s = self._config.heartbeat_s if unit is Unit.HEARTBEAT else self._config.election_timeout_s
        return factor * unit_s + self._config.campaign_delay_s

    # The leader

    def set_leader(self, leader: AcceptorId | None, ballot: Ballot) -> None:
        """Record the current ballot and its leader. `leader` is None during phase 1, or if the leader has timed out."""
        self.leader = leader
        self.ballot = ballot
        self.highest_seen = max(self.highest_seen, ballot)

    def observe_ballot(self, ballot: Ballot) -> None:
        """Make the next campaign use a higher ballot than `ballot`."""
        self.highest_seen = max(self.highest_seen, ballot)

    def follow(self, ballot: Ballot, now: float) -> None:
        """Follow the leader of `ballot`, unless a leader with a higher ballot is still live."""
        # This node may switch here from a silent leader to a leader with a lower ballot. That is safe: the caller has
        # checked that `ballot` is not below the promised ballot, and following a leader does not change what this node
        # has promised.
        if ballot >= self.ballot or not self.has_live_leader(now):
            if self.leader is None or ballot != self.ballot:
                self.set_leader(ballot.acceptor_id, ballot)
            self.detector.heard_from(ballot.acceptor_id, now)
            self.rejected_pre_votes.clear()
            self._has_postponed_pre_vote = False
            self.restart_timer(Delay.LEADER_HEARD, now)

    def on_leader_disconnected(self, now: float) -> None:
        """Stop counting the leader as alive, and shorten the wait for the next pre-vote."""
        assert self.leader is not None
        self.detector.suspect(self.leader)
        self.deadline = min(self.deadline, now + self._draw_s(Delay.LEADER_DISCONNECTED))

    def has_live_leader(self, now: float) -> bool:
        """Return whether this node follows a leader that is alive."""
        return self.leader is not None and self.detector.is_alive(self.leader, now)

    # Pre-vote

    def start_pre_vote(self, now: float) -> int:
        """Give up on the leader, start a pre-vote that only this node has granted so far, and return its id."""
        self.restart_timer(Delay.PRE_VOTE, now)
        self.leader = None
        self.pre_vote_id += 1
        self.pre_votes = {self._config.acceptor_id: None}
        self._has_postponed_pre_vote = False
        return self.pre_vote_id

    def record_pre_vote(self, acceptor_id: AcceptorId, pre_vote_id: int) -> bool:
        """Record that a peer has granted this node's pre-vote. Return False if that pre-vote is no longer running."""
        if pre_vote_id != self.pre_vote_id or self.pre_votes is None:
            return False
        self.pre_votes[acceptor_id] = None
        return True

    def on_pre_vote_granted(self, now: float) -> None:
        """Postpone this node's own pre-vote after granting a peer's pre-vote, to give that peer time to win.

        Further grants postpone nothing, until this node hears from a leader or starts a pre-vote itself. Otherwise a
        peer that keeps starting pre-votes and losing them could postpone this node's pre-vote forever, although this
        node may be the only one that can reach a quorum.
        """
        if not self._has_postponed_pre_vote:
            self._has_postponed_pre_vote = True
            self.deadline = max(self.deadline, now + self._draw_s(Delay.PRE_VOTE))
