"""What a node does about whoever else stands or leads: it votes, follows, doubts, and at last stands itself.

Every node has this side, a leader too: its own Prepare and its own Accepts are answered here like anybody's. Prepare
and Accept go to the acceptor, and its answers leave once they are durable ("Paxos Made Simple", §2.2; L2). To whoever
else speaks in a ballot that our promise allows, our own proposer yields.

A node that hears no leader asks the others (``election`` says why), and raises a round when a quorum doubts with it or
when the leader asks it to take over. A node whose acceptor has lost its log answers nobody, and stands to have a vote
again (``healing``).
"""

from kvstore.paxos.acceptor import Acceptor
from kvstore.paxos.acceptor_recovery import AcceptorRecovery
from kvstore.paxos.durability import Outbox
from kvstore.paxos.effects import Role
from kvstore.paxos.election import Election
from kvstore.paxos.learner import CatchUpScheduler, Learner
from kvstore.paxos.messages import (
    Accept,
    Accepted,
    Heartbeat,
    HeartbeatReply,
    Nack,
    Prepare,
    PreVote,
    PreVoteReply,
    Promise,
    Transfer,
)
from kvstore.paxos.proposer import Proposer
from kvstore.paxos.read_lease import LeaseGrants
from kvstore.paxos.timeouts import AdaptiveTimeouts
from kvstore.paxos.types import Ballot, NodeId, PaxosConfig, Slot

__all__ = ["Follower"]


class Follower:
    def __init__(
        self,
        config: PaxosConfig,
        *,
        outbox: Outbox,
        acceptor: Acceptor,
        lease_grants: LeaseGrants,
        learner: Learner,
        catch_up: CatchUpScheduler,
        election: Election,
        proposer: Proposer,
        timeouts: AdaptiveTimeouts,
        recovery: AcceptorRecovery,
    ) -> None:
        self._config = config
        self._node_id = config.node_id
        self._outbox = outbox
        self._acceptor = acceptor
        self._lease_grants = lease_grants
        self._learner = learner
        self._catch_up = catch_up
        self._election = election
        self._proposer = proposer
        self._timeouts = timeouts
        self._recovery = recovery

    # Voting

    def on_prepare(self, sender: NodeId, message: Prepare, now: float) -> None:
        """Phase 1b: promises the ballot and reports a page of what was accepted, or refuses with a Nack."""
        if not self._recovery.may_vote and sender != self._node_id:
            return
        if message.ballot < self._acceptor.promised:
            self._outbox.send(sender, Nack(self._acceptor.promised))
            return
        if self._lease_grants.blocks_candidate(
            transferred_from=message.transferred_from, now=now, ballot=message.ballot
        ):
            return  # no Nack: that would make it raise its round, and it asks again by itself
        self._lease_grants.on_promise(message.ballot)
        if message.ballot > self._acceptor.promised:
            if sender != self._node_id:
                self._proposer.step_down_if_preempted(message.ballot, now)
                self._election.set_leader(None, message.ballot)
            self._acceptor.prepare(message.ballot)
        if sender != self._node_id and self._election.leader is None:
            # Also whoever asks on, page by page, is to be left the time to win.
            self._election.end_pre_vote()
            self._election.reset_timer(now)
        entries, next_slot = self._acceptor.read_page(
            max(message.from_slot, self._learner.decided_end),
            entries_max=self._config.page_entries_max,
            bytes_max=self._config.page_bytes_max,
        )
        self._outbox.send_when_durable(
            sender,
            Promise(
                ballot=message.ballot,
                from_slot=message.from_slot,
                accepted=entries,
                next_slot=next_slot,
                decided_end=self._learner.decided_end,
                first_slot=self._acceptor.first_slot,
            ),
        )

    def on_accept(self, sender: NodeId, message: Accept, now: float) -> None:
        """Phase 2b: votes for the value and says so, or refuses with a Nack."""
        if not self._recovery.may_vote and sender != self._node_id:
            self._follow_without_voting(sender, message.ballot, message.decided_end, now)
            return
        if message.ballot < self._acceptor.promised:
            self._outbox.send(sender, Nack(self._acceptor.promised))
            return
        if sender != self._node_id:
            self._follow(message.ballot, now)
        if message.slot < self._acceptor.first_slot:
            return  # only the state has it (L4); the leader learns that from our Promise
        # A ballot that our promise allows may still be an old one, with a value that lost: what is decided stays.
        # What is far ahead would have to be kept for long. A leader must accept all that it proposes, and a follower,
        # which hears of a decided window only with the next one, two windows of it.
        lookahead_slots = max(self._config.cached_slots_max, 2 * self._config.inflight_slots_max)
        in_window = message.slot < self._learner.decided_end + lookahead_slots
        if (
            in_window
            and not self._learner.conflicts_with_decided(message.slot, message.value)
            and self._acceptor.accept(message.ballot, message.slot, message.value)
        ):
            self._outbox.send_when_durable(sender, Accepted(message.ballot, message.slot, Slot(message.slot + 1)))
        self._learn_decided_end(sender, message.ballot, message.decided_end)

    # Following

    def on_heartbeat(self, sender: NodeId, message: Heartbeat, now: float) -> None:
        """Follows the leader, decides what it says is decided, and confirms that it leads."""
        if not self._recovery.may_vote:
            self._follow_without_voting(sender, message.ballot, message.decided_end, now)
            return
        if message.ballot < self._acceptor.promised:
            self._outbox.send(sender, Nack(self._acceptor.promised))
            return
        self._follow(message.ballot, now)
        self._timeouts.adopt_leader_estimate(message.quorum_rto_s)
        self._learn_decided_end(sender, message.ballot, message.decided_end)
        decided_end = self._learner.decided_end
        lease_s = self._learner.configurations.lease_s(decided_end)
        if lease_s and not self._lease_grants.grant(message.ballot, now=now, until=now + lease_s):
            lease_s = 0.0
        self._outbox.send(
            sender, HeartbeatReply(message.ballot, message.read_round, message.sent_at, decided_end, lease_s)
        )

    def _follow(self, ballot: Ballot, now: float) -> None:
        """The leader of ``ballot`` has sent something, and no promise of this node forbids to follow it."""
        self._proposer.step_down_if_preempted(ballot, now)
        self._election.follow(ballot, now)

    def _follow_without_voting(self, leader: NodeId, ballot: Ballot, decided_end: Slot, now: float) -> None:
        """What a node without a vote does instead: follow and learn, even from a leader below its own promise."""
        if self._proposer.role is Role.FOLLOWER or ballot > self._election.ballot:
            self._follow(ballot, now)
        self._learn_decided_end(leader, ballot, decided_end)

    def _learn_decided_end(self, source: NodeId, ballot: Ballot, end: Slot) -> None:
        self._catch_up.observe(source, end)
        self._learner.decide_below(end, ballot=ballot)

    # Doubting

    def on_pre_vote(self, sender: NodeId, message: PreVote, now: float) -> None:
        """Answers whether this node hears a leader."""
        if not self._recovery.may_vote:
            return
        # Who asks does not lead, not even if it did a moment ago.
        has_live_leader = self._proposer.role is Role.LEADER or (
            self._election.leader not in (None, sender) and self._election.has_live_leader(now)
        )
        if not has_live_leader:
            self._election.on_pre_vote_granted(now)
        self._outbox.send(
            sender,
            PreVoteReply(message.pre_vote_id, has_live_leader, self._acceptor.promised, self._learner.decided_end),
        )

    def start_pre_vote(self, now: float) -> bool:
        """Asks the others whether they hear a leader; False on a node that may not stand."""
        if not self._is_voter:
            return False
        self._election.clear_leader()
        pre_vote_id = self._election.start_pre_vote(self._node_id, now)
        self._timeouts.on_pre_vote_sent(pre_vote_id, self._node_id, now)
        for voter in self._other_voters:
            self._outbox.send(voter, PreVote(pre_vote_id))
        self._campaign_if_pre_vote_won(now)
        return True

    def on_pre_vote_reply(self, sender: NodeId, message: PreVoteReply, now: float) -> None:
        self._election.observe_ballot(message.promised)
        if not self._recovery.may_vote:
            if (
                self._recovery.record_reply(sender, message.pre_vote_id, peers=self._other_voters)
                and self._is_nearly_up_to_date
            ):
                self._campaign(now)
                self._election.deadline = self._recovery.start_campaign_timer(
                    now
                )  # it needs everybody, those too that lease reads
            return
        responders = self._timeouts.on_pre_vote_reply(message.pre_vote_id, sender)
        if self._learner.configurations.is_joint_quorum(self._learner.decided_end, responders):
            self._timeouts.on_pre_vote_quorum(now)
        if not message.has_live_leader and self._election.record_pre_vote(sender, message.pre_vote_id):
            self._campaign_if_pre_vote_won(now)

    def start_recovery_poll(self, now: float) -> None:
        """Asks all others what they have promised, so that this node can stand in a higher ballot (``healing``).

        It waits with that until it has learned nearly all that is decided, since it could not lead before.
        """
        poll_id = self._recovery.start_poll(now)
        if self._proposer.role is Role.FOLLOWER and self._is_nearly_up_to_date:
            for voter in self._other_voters:
                self._outbox.send(voter, PreVote(poll_id))

    # Standing

    def on_transfer(self, message: Transfer, now: float) -> None:
        """The leader asks this node to take over: it stands at once, without asking whether others hear a leader."""
        if message.ballot < self._acceptor.promised or self._proposer.role is not Role.FOLLOWER or not self._is_voter:
            return
        self._campaign(now, transferred_from=message.ballot)

    def _campaign_if_pre_vote_won(self, now: float) -> None:
        pre_votes = self._election.pre_votes
        if pre_votes is not None and self._learner.configurations.is_joint_quorum(self._learner.decided_end, pre_votes):
            self._campaign(now)

    def _campaign(self, now: float, *, transferred_from: Ballot | None = None) -> None:
        """Phase 1a: takes a ballot above all that it knows of, promises it itself, and asks the others for promises.

        The Prepare leaves once this node's own promise is durable (L2, L3).
        """
        self._election.end_pre_vote()
        if self._lease_grants.blocks_candidate(transferred_from=transferred_from, now=now):
            self._election.deadline = self._lease_grants.until
            return
        highest = max(self._acceptor.promised, self._election.highest_seen)
        ballot = Ballot(highest.round + 1, self._node_id)
        prepare = self._proposer.become_candidate(ballot, transferred_from=transferred_from, now=now)
        self.on_prepare(self._node_id, prepare, now)
        self._proposer.send_prepares(now)

    @property
    def _is_voter(self) -> bool:
        return self._recovery.may_vote and self._node_id in self._learner.configurations.voters(
            self._learner.decided_end
        )

    @property
    def _other_voters(self) -> tuple[NodeId, ...]:
        voters = self._learner.configurations.voters(self._learner.decided_end)
        return tuple(voter for voter in voters if voter != self._node_id)

    @property
    def _is_nearly_up_to_date(self) -> bool:
        """Whether one more page has all that this node lacks of the decided slots."""
        return self._catch_up.known_end - self._learner.decided_end <= self._config.page_entries_max
