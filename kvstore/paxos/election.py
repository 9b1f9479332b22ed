"""Leader election: failure detection, randomized timers and pre-vote ("Paxos Made Simple", §2.4).

A node campaigns only after a quorum of nodes confirm that they see no live leader (pre-vote; Raft thesis, §9.6). A
node returning from a partition therefore cannot depose a healthy leader, and a flapping link cannot inflate ballots.
This module affects only liveness: clocks decide when to campaign, never what is chosen.

Failure detection uses the fixed `config.election_timeout_s`. Campaigns use `timeouts.election_timeout_s`, which grows
with the measured round-trip time.
"""

from random import Random

from kvstore.paxos.timeouts import AdaptiveTimeouts
from kvstore.paxos.types import ZERO_BALLOT, AcceptorId, Ballot, PaxosConfig


class Election:
    """Tracks the current leader and decides when to replace it. The caller sends all messages.

    Attributes:
        leader: The presumed leader, which may be this node.
        ballot: The leader's ballot. While there is no leader, it is the ballot of the latest leader or candidate.
        highest_seen: Highest ballot in any message. The next campaign uses a higher one.
        pre_votes: Nodes that granted the current pre-vote, including this one; None if none is running.
        rejected_pre_votes: The latest `pre_vote_id` of each peer rejected since the last contact with the leader.
        deadline: When to start a pre-vote, abandoning any campaign in progress.
    """

    def __init__(
        self, config: PaxosConfig, timeouts: AdaptiveTimeouts, rng: Random, *, highest_seen: Ballot, now: float
    ) -> None:
        self._config = config
        self._timeouts = timeouts
        self._rng = rng
        self.leader: AcceptorId | None = None
        self.ballot = ZERO_BALLOT
        self.highest_seen = highest_seen
        self._leader_contact_at = float("-inf")
        self.pre_vote_id = 0
        self.pre_votes: dict[AcceptorId, None] | None = None  # used as an ordered set
        self.rejected_pre_votes: dict[AcceptorId, int] = {}
        self._has_postponed_pre_vote = False
        self._has_deferred = False  # since the last contact with a leader
        self.deadline = now
        self.reset_timer(now)

    # Leader tracking

    def set_leader(self, leader: AcceptorId | None, ballot: Ballot) -> None:
        """Record the leader of `ballot`, or None if that ballot is still in phase 1."""
        self.leader = leader
        self.ballot = ballot
        self.observe_ballot(ballot)

    def clear_leader(self) -> None:
        """Forget the leader but keep its ballot."""
        self.leader = None

    def observe_ballot(self, ballot: Ballot) -> None:
        """Make the next campaign use a higher ballot than `ballot`."""
        self.highest_seen = max(self.highest_seen, ballot)

    def follow(self, ballot: Ballot, now: float) -> None:
        """Follow the leader of `ballot`, unless a leader with a higher ballot is still live."""
        # Returning to a lower ballot is safe: the caller has checked that it is not below the promised ballot, and
        # following a leader does not change what this node has promised.
        if ballot >= self.ballot or not self.has_live_leader(now):
            self.set_leader(ballot.acceptor_id, ballot)
            self.on_leader_contact(now)

    def on_leader_contact(self, now: float) -> None:
        """Restart the election timer and cancel any pre-vote."""
        self._leader_contact_at = now
        self.pre_votes = None
        self.rejected_pre_votes.clear()
        self._has_postponed_pre_vote = self._has_deferred = False
        self.deadline = now + self._config.election_timeout_s * self._rng.uniform(1.0, 2.0)

    def on_leader_disconnected(self, now: float) -> None:
        """Schedule an early pre-vote, with jitter so that the followers do not all start at once."""
        self._leader_contact_at = float("-inf")
        self.deadline = now + self._config.heartbeat_s * self._rng.uniform(0.1, 1.0)

    def has_live_leader(self, now: float) -> bool:
        """Return whether a leader's message arrived within the election timeout."""
        return now - self._leader_contact_at < self._config.election_timeout_s

    # Election timer

    def set_first_election_timer(self, now: float) -> None:
        """At startup, wait just long enough for a heartbeat. Timing out early is harmless, thanks to pre-vote."""
        self.deadline = now + self._config.heartbeat_s * self._rng.uniform(1.5, 3.0)

    def reset_timer(self, now: float) -> None:
        """Give the current candidate, local or remote, enough time to win."""
        self.deadline = now + self._timeouts.election_timeout_s * self._rng.uniform(1.0, 2.0)

    def back_off(self, now: float) -> None:
        """Wait after a Nack, so that duelling candidates do not keep preempting each other."""
        self.deadline = now + self._timeouts.election_timeout_s * self._rng.uniform(0.1, 0.6)

    def defer_campaign(self, now: float) -> bool:
        """If this node has priority 0, wait once until every other voter's timer has fired. Return whether it waits."""
        if self._config.priority or self._has_deferred:
            return False
        self._has_deferred = True
        self.clear_leader()
        # Their timers do not adapt, so neither does this one: the estimate may date from a link that was slow earlier.
        self.deadline = now + 1.5 * self._config.election_timeout_s
        return True

    # Pre-vote

    def start_pre_vote(self, acceptor_id: AcceptorId, now: float) -> int:
        """Start a pre-vote that only the local `acceptor_id` has granted so far, and return `pre_vote_id`."""
        self.pre_vote_id += 1
        self._has_postponed_pre_vote = False
        self.pre_votes = {acceptor_id: None}
        self.deadline = now + self._timeouts.election_timeout_s * self._rng.uniform(0.5, 1.0)
        return self.pre_vote_id

    def record_pre_vote(self, acceptor_id: AcceptorId, pre_vote_id: int) -> bool:
        """Count a peer's grant. Return False if that pre-vote is no longer running."""
        if pre_vote_id != self.pre_vote_id or self.pre_votes is None:
            return False
        self.pre_votes[acceptor_id] = None
        return True

    def end_pre_vote(self) -> None:
        """Ignore further replies to the current pre-vote."""
        self.pre_votes = None

    def on_pre_vote_granted(self, now: float) -> None:
        """Postpone the local pre-vote after granting a peer's, to give that peer time to win.

        Further grants do not postpone it again, because this node may be the only one that can reach a quorum.
        """
        if self._has_postponed_pre_vote:
            return
        self._has_postponed_pre_vote = True
        self.deadline = max(self.deadline, now + self._timeouts.election_timeout_s * self._rng.uniform(0.5, 1.0))
