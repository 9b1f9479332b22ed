"""Following a leader and replacing it: heartbeats, pre-votes and when to campaign ("Paxos Made Simple", §2.4)."""

from kvstore.paxos.acceptor import Acceptor
from kvstore.paxos.catch_up import CatchUpScheduler
from kvstore.paxos.durability import DurabilityBarrier
from kvstore.paxos.effects import Outbox, Role
from kvstore.paxos.election import Delay, Election
from kvstore.paxos.learner import Learner
from kvstore.paxos.messages import (
    Accept,
    Heartbeat,
    HeartbeatReply,
    Nack,
    PreVote,
    PreVoteReply,
    Transfer,
)
from kvstore.paxos.proposer import Proposer
from kvstore.paxos.timeouts import AdaptiveTimeouts
from kvstore.paxos.types import ZERO_BALLOT, AcceptorId, Ballot, PaxosConfig, Slot


class Follower:
    """Tracks the leader, answers its heartbeats, and starts a campaign when the leader fails."""

    def __init__(
        self,
        config: PaxosConfig,
        *,
        barrier: DurabilityBarrier,
        outbox: Outbox,
        acceptor: Acceptor,
        learner: Learner,
        catch_up: CatchUpScheduler,
        election: Election,
        proposer: Proposer,
        timeouts: AdaptiveTimeouts,
    ) -> None:
        self._config = config
        self._acceptor_id = config.acceptor_id
        self._barrier = barrier
        self._outbox = outbox
        self._acceptor = acceptor
        self._learner = learner
        self._catch_up = catch_up
        self._election = election
        self._proposer = proposer
        self._timeouts = timeouts
        self._announced = ZERO_BALLOT, Slot(0)  # a leader's ballot and its latest `decided_end`

    # Following

    def on_promised(self, ballot: Ballot, *, is_new: bool, now: float) -> None:
        """Give a candidate time to win, after the local acceptor has answered its Prepare with a Promise.

        `is_new` means that `ballot` is higher than any ballot promised before. In that case this node forgets its
        leader, and steps down if it is leading or campaigning in a lower ballot.
        """
        if is_new:
            self._proposer.step_down_if_preempted(ballot, now)
            self._election.set_leader(None, ballot)
        if self._election.leader is None:
            # If this node's votes do not fit in one Promise, the candidate fetches them in pages, with one Prepare per
            # page. Even a repeated Prepare can thus mean that the campaign is making progress, so give the candidate
            # more time.
            self._election.restart_timer(Delay.CAMPAIGN, now)

    def follow(self, sender: AcceptorId, message: Accept | Heartbeat, now: float) -> None:
        """Follow `sender` as the leader, and learn which slots it has decided.

        The ballot of `message` must be at least the ballot that this node has promised.
        """
        self._proposer.step_down_if_preempted(message.ballot, now)
        self._election.follow(message.ballot, now)
        self._announced = message.ballot, message.decided_end
        if message.decided_end > self._learner.decided_end:
            self._catch_up.record_peer_progress(sender, message.decided_end)
            self._learner.decide_below(message.decided_end, ballot=message.ballot)

    def decide_announced(self) -> None:
        """Decide the slots that the leader has announced as decided, after catch-up has filled a gap before them.

        For example, the leader announces that slots 7 to 9 are decided, and this node has voted in slots 8 and 9 but
        missed slot 7. Slots are decided in order, so this node can decide slots 8 and 9 only once it has fetched slot
        7.
        """
        ballot, end = self._announced
        # As in `on_heartbeat`, ignore a leader whose ballot is below the promised ballot.
        if ballot >= self._acceptor.promised:
            self._learner.decide_below(end, ballot=ballot)

    def on_heartbeat(self, sender: AcceptorId, message: Heartbeat, context: bytes, now: float) -> None:
        """Learn which slots are decided, and confirm the sender's leadership."""
        if message.ballot < self._acceptor.promised:
            self._outbox.send(sender, Nack(self._acceptor.promised))
            return
        self.follow(sender, message, now)
        self._timeouts.adopt_leader_estimate(message.round_trip_timeout_s)
        decided_end = self._learner.decided_end
        reply = HeartbeatReply(
            message.ballot, message.heartbeat_number, message.sent_at, decided_end, context, self._barrier.is_syncing
        )
        self._outbox.send(sender, reply)

    # Pre-vote (Raft thesis, §9.6)

    def on_pre_vote(self, sender: AcceptorId, message: PreVote, now: float) -> None:
        """Reply whether this node has a live leader."""
        # If the presumed leader itself sends a PreVote, it must have stepped down.
        has_live_leader = self._proposer.role is Role.LEADER or (
            self._election.leader != sender and self._election.has_live_leader(now)
        )
        if has_live_leader:
            self._election.rejected_pre_votes[sender] = message.pre_vote_id
        else:
            self._election.on_pre_vote_granted(now)
        self._outbox.send(
            sender,
            PreVoteReply(message.pre_vote_id, has_live_leader, self._acceptor.promised, self._learner.decided_end),
        )

    def on_leader_disconnected(self, now: float) -> None:
        """Stop counting the leader as alive, and grant the pre-votes that this node has just rejected.

        Another follower may have noticed the leader's failure first. This node rejected that follower's pre-vote,
        because the leader still seemed alive. Granting it now saves that follower the wait for its next attempt.
        """
        self._election.on_leader_disconnected(now)
        rejected, self._election.rejected_pre_votes = self._election.rejected_pre_votes, {}
        for sender, pre_vote_id in rejected.items():
            self.on_pre_vote(sender, PreVote(pre_vote_id), now)

    def start_pre_vote(self, now: float) -> bool:
        """Send PreVote to the other voters. Return False if this node is not eligible to campaign."""
        if not self._is_voter:
            return False
        pre_vote_id = self._election.start_pre_vote(now)
        self._timeouts.on_pre_vote_sent(pre_vote_id, self._acceptor_id, now)
        for voter in self._other_voters:
            self._outbox.send(voter, PreVote(pre_vote_id))
        self._campaign_if_pre_vote_won(now)
        return True

    def on_pre_vote_reply(self, sender: AcceptorId, message: PreVoteReply, now: float) -> None:
        """Count a reply to this node's pre-vote, and campaign once a quorum has granted the pre-vote."""
        self._election.observe_ballot(message.promised)
        # Measure how long a quorum takes to reply to the pre-vote. The adaptive timeouts use that time as a sample of
        # the round-trip time.
        responders = self._timeouts.on_pre_vote_reply(message.pre_vote_id, sender)
        if self._learner.configurations.is_joint_quorum(self._learner.decided_end, responders):
            self._timeouts.on_pre_vote_quorum(now)
        if message.has_live_leader:  # the pre-vote is refused
            return
        is_counted = self._election.record_pre_vote(sender, message.pre_vote_id)
        if is_counted:
            self._campaign_if_pre_vote_won(now)

    # Campaigning

    def on_transfer(self, message: Transfer, now: float) -> None:
        """Campaign at the leader's request, skipping the pre-vote (Raft thesis, §3.10)."""
        if message.ballot < self._acceptor.promised or self._proposer.role is not Role.FOLLOWER or not self._is_voter:
            return
        self._proposer.campaign(now)

    def _campaign_if_pre_vote_won(self, now: float) -> None:
        pre_votes = self._election.pre_votes
        if pre_votes is not None and self._learner.configurations.is_joint_quorum(self._learner.decided_end, pre_votes):
            self._proposer.campaign(now)

    @property
    def _is_voter(self) -> bool:
        voters = self._learner.configurations.voters_of_undecided_slots(self._learner.decided_end)
        return self._acceptor_id in voters

    @property
    def _other_voters(self) -> tuple[AcceptorId, ...]:
        voters = self._learner.configurations.voters_of_undecided_slots(self._learner.decided_end)
        return tuple(voter for voter in voters if voter != self._acceptor_id)
