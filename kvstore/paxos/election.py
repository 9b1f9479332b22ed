"""Who leads as far as this node knows, when to doubt it, and whether enough others do.

A node that hears no leader asks all others first (Suspect); it raises a round only after a quorum, itself included, has
answered that it hears none either. So a node that comes back from a partition does not depose a healthy leader, and
ballots do not run away over a flapping link. Nothing here bears on safety (L14): clocks only decide when to try.
"""

from random import Random

from kvstore.paxos.timeouts import AdaptiveTimeouts
from kvstore.paxos.types import ZERO_BALLOT, Ballot, NodeId, PaxosConfig

__all__ = ["Election"]


class Election:
    def __init__(
        self, config: PaxosConfig, timeouts: AdaptiveTimeouts, rng: Random, *, highest_seen: Ballot, now: float
    ) -> None:
        self._config = config
        self._timeouts = timeouts
        self._rng = rng
        self.leader: NodeId | None = None
        """Whom this node believes to lead, itself included; None where it knows of nobody."""
        self.ballot = ZERO_BALLOT
        """The one in which ``leader`` leads. While there is none: the last in which anybody led or stood."""
        self.highest_seen = highest_seen
        """The highest ballot that this node has heard of. A new one must have a higher round."""
        self._leader_contact_at = float("-inf")
        self.pre_vote_id = 0
        """The number of the newest question to the others whether they hear a leader."""
        self.pre_votes: dict[NodeId, None] | None = None
        """Who answered that question with no, this node included; None while no answer is awaited."""
        self._has_deferred = False
        """Whether it has once left another candidate the time to win, since it heard a leader or asked itself."""
        self.deadline = now
        """When to doubt the leader, or to give up an attempt to become it."""
        self.reset_timer(now)

    # Who leads

    def set_leader(self, leader: NodeId | None, ballot: Ballot) -> None:
        """``leader`` leads in ``ballot``; None: somebody stands in it."""
        self.leader = leader
        self.ballot = ballot
        self.observe_ballot(ballot)

    def clear_leader(self) -> None:
        """Nobody leads any more, as far as this node knows, and nobody stands."""
        self.leader = None

    def observe_ballot(self, ballot: Ballot) -> None:
        """Somebody has promised ``ballot``, or speaks in it."""
        self.highest_seen = max(self.highest_seen, ballot)

    def follow(self, ballot: Ballot, now: float) -> None:
        """The leader of ``ballot`` speaks, and our promise does not forbid it."""
        # A leader that outranks it, but was never promised anything here, may be gone and its ballot with it.
        if ballot >= self.ballot or not self.has_live_leader(now):
            self.set_leader(ballot.node_id, ballot)
            self.on_leader_contact(now)

    # What the node heard

    def on_leader_contact(self, now: float) -> None:
        self._leader_contact_at = now
        self.pre_votes = None
        self._has_deferred = False
        self.deadline = now + self._config.election_timeout_s * self._rng.uniform(1.0, 2.0)

    def on_leader_disconnected(self, now: float) -> None:
        """A hint that the leader is gone: doubt it at once, but ask the others all the same."""
        self._leader_contact_at = float("-inf")
        self.wait_briefly(now)

    def has_live_leader(self, now: float) -> bool:
        return now - self._leader_contact_at < self._config.election_timeout_s

    def on_pre_vote_granted(self, now: float) -> None:
        """This node told another one that it hears no leader either. That one may stand now, and gets the time to win.

        It gets it only once. Then this node asks the others itself: it may be the only one that reaches a quorum, while
        all others keep asking it.
        """
        if self._has_deferred:
            return
        self._has_deferred = True
        self.deadline = max(self.deadline, now + self._timeouts.election_timeout_s * self._rng.uniform(0.5, 1.0))

    # When to act

    def set_startup_timer(self, now: float) -> None:
        """Long enough for a heartbeat, if there is a leader. If one comes later, the others still know of it."""
        self.deadline = now + self._config.heartbeat_s * self._rng.uniform(1.5, 3.0)

    def reset_timer(self, now: float) -> None:
        """Somebody stands, perhaps this node: long enough to win, and to be heard of."""
        self.deadline = now + self._timeouts.election_timeout_s * self._rng.uniform(1.0, 2.0)

    def back_off(self, now: float) -> None:
        """Somebody promised a higher ballot: leave its owner the time to win before trying a higher one."""
        self.deadline = now + self._timeouts.election_timeout_s * self._rng.uniform(0.1, 0.6)

    def wait_briefly(self, now: float) -> None:
        """The leader seems to be gone: ask the others soon, but not all at the same moment."""
        self.deadline = now + self._config.heartbeat_s * self._rng.uniform(0.1, 1.0)

    def start_pre_vote(self, node_id: NodeId, now: float) -> int:
        """A new question to all; the answers of older ones no longer count."""
        self.pre_vote_id += 1
        self._has_deferred = False
        self.pre_votes = {node_id: None}
        self.deadline = now + self._timeouts.election_timeout_s * self._rng.uniform(0.5, 1.0)
        return self.pre_vote_id

    def record_pre_vote(self, node_id: NodeId, pre_vote_id: int) -> bool:
        """Another node hears no leader either; False where that was said to an older question."""
        if pre_vote_id != self.pre_vote_id or self.pre_votes is None:
            return False
        self.pre_votes[node_id] = None
        return True

    def end_pre_vote(self) -> None:
        self.pre_votes = None
