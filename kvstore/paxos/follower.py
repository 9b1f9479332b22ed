"""The follower side of the protocol: phases 1b and 2b ("Paxos Made Simple", §2.2), heartbeats and elections.

Every node runs this code. A leader's own Prepare and Accept messages are handled here like any peer's.

`Learner` is the Paxos role that tracks decided slots on every node, not etcd's non-voting member. By granting a *read
lease*, a follower undertakes to ignore other candidates for a while, so that the leader can serve reads on its own.
A *configuration* holds the member list and cluster-wide settings, such as the duration of read leases. A *joint quorum*
is a majority of each configuration that applies to an undecided slot. `decided_end` is a node's first undecided slot,
and `first_slot` is the oldest slot that its log still holds.
"""

from kvstore.paxos.acceptor import Acceptor
from kvstore.paxos.catch_up import CatchUpScheduler
from kvstore.paxos.durability import Outbox
from kvstore.paxos.effects import Role
from kvstore.paxos.election import Election
from kvstore.paxos.learner import Learner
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
from kvstore.paxos.read_lease import ReadLeaseGrants
from kvstore.paxos.timeouts import AdaptiveTimeouts
from kvstore.paxos.types import AcceptorId, Ballot, PaxosConfig, Slot


class Follower:
    """Replies to candidates and leaders on behalf of the acceptor, and starts a campaign when the leader fails."""

    def __init__(
        self,
        config: PaxosConfig,
        *,
        outbox: Outbox,
        acceptor: Acceptor,
        read_leases: ReadLeaseGrants,
        learner: Learner,
        catch_up: CatchUpScheduler,
        election: Election,
        proposer: Proposer,
        timeouts: AdaptiveTimeouts,
    ) -> None:
        self._config = config
        self._acceptor_id = config.acceptor_id
        self._outbox = outbox
        self._acceptor = acceptor
        self._read_leases = read_leases
        self._learner = learner
        self._catch_up = catch_up
        self._election = election
        self._proposer = proposer
        self._timeouts = timeouts

    # Voting

    def on_prepare(self, sender: AcceptorId, message: Prepare, now: float) -> None:
        """Run phase 1b: promise the ballot and report one page of accepted values, or reply with a Nack.

        In a leadership transfer, `transferred_from` is the ballot of the old leader, which has given up its read lease.
        """
        if message.ballot < self._acceptor.promised:
            self._outbox.send(sender, Nack(self._acceptor.promised))
            return
        if self._read_leases.blocks_candidate(
            transferred_from=message.transferred_from, now=now, ballot=message.ballot
        ):
            return  # The candidate will retry. A Nack would only make it raise its ballot.
        self._read_leases.on_promise(message.ballot)  # lower ballots get no further read lease
        if message.ballot > self._acceptor.promised:
            if sender != self._acceptor_id:
                self._proposer.step_down_if_preempted(message.ballot, now)
                self._election.set_leader(None, message.ballot)
            self._acceptor.prepare(message.ballot)
        if sender != self._acceptor_id and self._election.leader is None:
            # Each Prepare asks for one page of the promise and so shows progress. Give the candidate more time.
            self._election.end_pre_vote()
            self._election.reset_timer(now)
        entries, next_page_start = self._acceptor.read_page(
            max(message.page_start, self._learner.decided_end),
            entries_max=self._config.page_entries_max,
            bytes_max=self._config.page_bytes_max,
        )
        self._outbox.send_when_durable(
            sender,
            Promise(
                ballot=message.ballot,
                page_start=message.page_start,
                accepted=entries,
                next_page_start=next_page_start,
                decided_end=self._learner.decided_end,
                first_slot=self._acceptor.first_slot,
            ),
        )

    def on_accept(self, sender: AcceptorId, message: Accept, now: float) -> None:
        """Run phase 2b: vote for the value and reply with Accepted, or reply with a Nack."""
        if message.ballot < self._acceptor.promised:
            self._outbox.send(sender, Nack(self._acceptor.promised))
            return
        if sender != self._acceptor_id:
            self._follow(message.ballot, now)
        if message.slot < self._acceptor.first_slot:
            return  # The slot is decided and truncated, which the leader learns from this node's Promise.
        # Undecided slots stay in memory, so bound them. Allow twice the leader's limit on slots in flight, because a
        # follower learns that slots are decided only from the Accepts of later ones.
        lookahead_slots = max(self._config.cached_slots_max, 2 * self._config.inflight_slots_max)
        is_within_lookahead = message.slot < self._learner.decided_end + lookahead_slots
        if (
            is_within_lookahead
            # The slot may have been decided with another value, in a higher ballot that this node never promised.
            and not self._learner.conflicts_with_decided(message.slot, message.value)
            and self._acceptor.accept(message.ballot, message.slot, message.value)
        ):
            self._outbox.send_when_durable(sender, Accepted(message.ballot, message.slot, Slot(message.slot + 1)))
        self._learn_decided_end(sender, message.ballot, message.decided_end)

    # Following

    def on_heartbeat(self, sender: AcceptorId, message: Heartbeat, now: float) -> None:
        """Learn which slots are decided, confirm the sender's leadership and grant a read lease if enabled."""
        if message.ballot < self._acceptor.promised:
            self._outbox.send(sender, Nack(self._acceptor.promised))
            return
        self._follow(message.ballot, now)
        self._timeouts.adopt_leader_estimate(message.round_trip_timeout_s)
        self._learn_decided_end(sender, message.ballot, message.decided_end)
        decided_end = self._learner.decided_end
        lease_s = self._learner.configurations.read_lease_s(decided_end)
        if lease_s and not self._read_leases.grant(message.ballot, now=now, until=now + lease_s):
            lease_s = 0.0
        # `epoch` is the sequence number of the configuration that is in effect according to this node's disk.
        # `version` is the newest protocol version that this node supports.
        epoch, version = self._learner.durable_epoch, self._config.version
        if self._read_leases.blocks_candidate(transferred_from=None, now=now, ballot=message.ballot):
            # An earlier read lease makes this node ignore the leader's Prepare, so writes would stall if this node
            # became a voter now. Report 0, because the leader promotes only non-voters that report the current epoch.
            epoch = 0
        reply = HeartbeatReply(
            message.ballot, message.heartbeat_number, message.sent_at, decided_end, lease_s, epoch, version
        )
        self._outbox.send(sender, reply)

    def _follow(self, ballot: Ballot, now: float) -> None:
        self._proposer.step_down_if_preempted(ballot, now)
        self._election.follow(ballot, now)

    def _learn_decided_end(self, source: AcceptorId, ballot: Ballot, end: Slot) -> None:
        self._catch_up.record_peer_progress(source, end)
        # Only values accepted in the leader's ballot or a higher one are certain to be chosen; others must be fetched.
        self._learner.decide_below(end, ballot=ballot)

    # Pre-vote (Raft thesis, §9.6)

    def on_pre_vote(self, sender: AcceptorId, message: PreVote, now: float) -> None:
        """Reply whether this node has a live leader."""
        # A PreVote from the presumed leader means that it has stepped down.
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
        """Send PreVote to the other voters. Return False if this node is not eligible to campaign."""
        if not self._is_voter:
            return False
        self._election.clear_leader()
        pre_vote_id = self._election.start_pre_vote(self._acceptor_id, now)
        self._timeouts.on_pre_vote_sent(pre_vote_id, self._acceptor_id, now)
        for voter in self._other_voters:
            self._outbox.send(voter, PreVote(pre_vote_id))
        self._campaign_if_pre_vote_won(now)
        return True

    def on_pre_vote_reply(self, sender: AcceptorId, message: PreVoteReply, now: float) -> None:
        """Count a reply to a pre-vote, and campaign once there are enough."""
        self._election.observe_ballot(message.promised)
        # The time until a quorum has replied is a round-trip sample for the adaptive timeouts.
        responders = self._timeouts.on_pre_vote_reply(message.pre_vote_id, sender)
        if self._learner.configurations.is_joint_quorum(self._learner.decided_end, responders):
            self._timeouts.on_pre_vote_quorum(now)
        if not message.has_live_leader and self._election.record_pre_vote(sender, message.pre_vote_id):
            self._campaign_if_pre_vote_won(now)

    # Campaigning

    def on_transfer(self, message: Transfer, now: float) -> None:
        """Campaign at the leader's request, skipping the pre-vote (Raft thesis, §3.10)."""
        if message.ballot < self._acceptor.promised or self._proposer.role is not Role.FOLLOWER or not self._is_voter:
            return
        self._campaign(now, transferred_from=message.ballot)

    def _campaign_if_pre_vote_won(self, now: float) -> None:
        pre_votes = self._election.pre_votes
        if pre_votes is not None and self._learner.configurations.is_joint_quorum(self._learner.decided_end, pre_votes):
            self._campaign(now)

    def _campaign(self, now: float, *, transferred_from: Ballot | None = None) -> None:
        """Run phase 1a in a ballot higher than any seen so far.

        The local acceptor promises first, and Prepare is sent only once that promise is durable. A restarted node
        therefore never reuses a ballot.
        """
        self._election.end_pre_vote()
        if self._read_leases.blocks_candidate(transferred_from=transferred_from, now=now):
            self._election.deadline = self._read_leases.until
            return
        highest = max(self._acceptor.promised, self._election.highest_seen)
        ballot = Ballot(highest.round + 1, self._acceptor_id)
        prepare = self._proposer.become_candidate(ballot, transferred_from=transferred_from, now=now)
        self.on_prepare(self._acceptor_id, prepare, now)
        self._proposer.send_prepares(now)

    @property
    def _is_voter(self) -> bool:
        voters = self._learner.configurations.voters_of_undecided_slots(self._learner.decided_end)
        return self._acceptor_id in voters

    @property
    def _other_voters(self) -> tuple[AcceptorId, ...]:
        voters = self._learner.configurations.voters_of_undecided_slots(self._learner.decided_end)
        return tuple(voter for voter in voters if voter != self._acceptor_id)
