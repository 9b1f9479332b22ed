"""What a node does about whoever else stands or leads: it votes, follows, doubts, and at last stands itself.

Every node has this side, a leader too: its own Prepare and its own Accepts are answered here like anybody's. Prepare
and Accept go to the acceptor, and its answers leave once they are durable ("Paxos Made Simple", §2.2; L2). To whoever
else speaks in a ballot that our promise allows, our own proposer yields.

A node that hears no leader asks the others (``election`` says why), and raises a round when a quorum doubts with it or
when the leader asks it to take over. A node whose acceptor has lost its log answers nobody, and stands to have a vote
again (``healing``).
"""

from kvstore.paxos.acceptor import Acceptor
from kvstore.paxos.acceptor_recovery import Healing
from kvstore.paxos.durability import Outbox
from kvstore.paxos.effects import Role
from kvstore.paxos.election import Election
from kvstore.paxos.learner import CatchUpState, Learner
from kvstore.paxos.messages import (
    Accept,
    Accepted,
    Heartbeat,
    HeartbeatReply,
    Nack,
    Prepare,
    Promise,
    Suspect,
    SuspectReply,
    Transfer,
)
from kvstore.paxos.proposer import Proposer
from kvstore.paxos.read_lease import LeaseGrants
from kvstore.paxos.timeouts import Waits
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
        catch_up: CatchUpState,
        election: Election,
        proposer: Proposer,
        waits: Waits,
        healing: Healing,
    ) -> None:
        self._config = config
        self._me = config.node_id
        self._outbox = outbox
        self._acceptor = acceptor
        self._lease_grants = lease_grants
        self._learner = learner
        self._catch_up = catch_up
        self._election = election
        self._proposer = proposer
        self._waits = waits
        self._healing = healing

    # Voting

    def on_prepare(self, sender: NodeId, message: Prepare, now: float) -> None:
        """Phase 1b: promises the ballot and reports a page of what was accepted, or refuses with a Nack."""
        if not self._healing.may_vote and sender != self._me:
            return
        if message.ballot < self._acceptor.promised:
            self._outbox.send(sender, Nack(self._acceptor.promised))
            return
        if self._lease_grants.forbids(released=message.released, now=now, ballot=message.ballot):
            return  # no Nack: that would make it raise its round, and it asks again by itself
        self._lease_grants.hear(message.ballot)
        if message.ballot > self._acceptor.promised:
            if sender != self._me:
                self._proposer.yield_to(message.ballot, now)
                self._election.set_leader(None, message.ballot)
            self._acceptor.prepare(message.ballot)
        if sender != self._me and self._election.leader is None:
            # Also whoever asks on, page by page, is to be left the time to win.
            self._election.end_suspicion()
            self._election.wait_full(now)
        entries, next_slot = self._acceptor.page(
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
        if not self._healing.may_vote and sender != self._me:
            self._listen(sender, message.ballot, message.decided_end, now)
            return
        if message.ballot < self._acceptor.promised:
            self._outbox.send(sender, Nack(self._acceptor.promised))
            return
        if sender != self._me:
            self._follow(message.ballot, now)
        if message.slot < self._acceptor.first_slot:
            return  # only the state has it (L4); the leader learns that from our Promise
        # A ballot that our promise allows may still be an old one, with a value that lost: what is decided stays.
        # What is far ahead would have to be kept for long. A leader must accept all that it proposes, and a follower,
        # which hears of a decided window only with the next one, two windows of it.
        near_slots_max = max(self._config.cached_slots_max, 2 * self._config.inflight_slots_max)
        is_near = message.slot < self._learner.decided_end + near_slots_max
        if (
            is_near
            and not self._learner.refutes(message.slot, message.value)
            and self._acceptor.accept(message.ballot, message.slot, message.value)
        ):
            self._outbox.send_when_durable(sender, Accepted(message.ballot, message.slot, Slot(message.slot + 1)))
        self._take_decided_end(sender, message.ballot, message.decided_end)

    # Following

    def on_heartbeat(self, sender: NodeId, message: Heartbeat, now: float) -> None:
        """Follows the leader, decides what it says is decided, and confirms that it leads."""
        if not self._healing.may_vote:
            self._listen(sender, message.ballot, message.decided_end, now)
            return
        if message.ballot < self._acceptor.promised:
            self._outbox.send(sender, Nack(self._acceptor.promised))
            return
        self._follow(message.ballot, now)
        self._waits.told(message.answer_s)
        self._take_decided_end(sender, message.ballot, message.decided_end)
        decided_end = self._learner.decided_end
        lease_s = self._learner.configurations.lease_s(decided_end)
        if lease_s and not self._lease_grants.grant(message.ballot, now=now, until=now + lease_s):
            lease_s = 0.0
        self._outbox.send(
            sender, HeartbeatReply(message.ballot, message.read_round, message.sent_at, decided_end, lease_s)
        )

    def _follow(self, ballot: Ballot, now: float) -> None:
        """The leader of ``ballot`` has sent something, and no promise of this node forbids to follow it."""
        self._proposer.yield_to(ballot, now)
        self._election.follow(ballot, now)

    def _listen(self, leader: NodeId, ballot: Ballot, decided_end: Slot, now: float) -> None:
        """What a node without a vote does instead: follow and learn, even from a leader below its own promise."""
        if self._proposer.role is Role.FOLLOWER or ballot > self._election.ballot:
            self._follow(ballot, now)
        self._take_decided_end(leader, ballot, decided_end)

    def _take_decided_end(self, source: NodeId, ballot: Ballot, end: Slot) -> None:
        self._catch_up.hear(source, end)
        self._learner.decide_below(end, ballot=ballot)

    # Doubting

    def on_suspect(self, sender: NodeId, message: Suspect, now: float) -> None:
        """Answers whether this node hears a leader."""
        if not self._healing.may_vote:
            return
        # Who asks does not lead, not even if it did a moment ago.
        hears_leader = self._proposer.role is Role.LEADER or (
            self._election.leader not in (None, sender) and self._election.hears_leader(now)
        )
        if not hears_leader:
            self._election.answered_doubt(now)
        self._outbox.send(
            sender,
            SuspectReply(message.suspicion, hears_leader, self._acceptor.promised, self._learner.decided_end),
        )

    def doubt(self, now: float) -> bool:
        """Asks the others whether they hear a leader; False on a node that may not stand."""
        if not self._is_voter:
            return False
        self._election.forget_leader()
        suspicion = self._election.begin_suspicion(self._me, now)
        self._waits.asked(suspicion, self._me, now)
        for voter in self._other_voters:
            self._outbox.send(voter, Suspect(suspicion))
        self._stand_if_doubted(now)
        return True

    def on_suspect_reply(self, sender: NodeId, message: SuspectReply, now: float) -> None:
        self._election.saw(message.promised)
        if not self._healing.may_vote:
            if self._healing.heard(sender, message.suspicion, others=self._other_voters) and self._is_nearly_up_to_date:
                self._stand(now)
                self._election.deadline = self._healing.stood(now)  # it needs everybody, those too that lease reads
            return
        answered_by = self._waits.answered(message.suspicion, sender)
        if self._learner.configurations.quorum_everywhere(self._learner.decided_end, answered_by):
            self._waits.quorum_answered(now)
        if not message.hears_leader and self._election.heard_doubt(sender, message.suspicion):
            self._stand_if_doubted(now)

    def heal(self, now: float) -> None:
        """Asks all others what they have promised, so that this node can stand in a higher ballot (``healing``).

        It waits with that until it has learned nearly all that is decided, since it could not lead before.
        """
        question = self._healing.ask(now)
        if self._proposer.role is Role.FOLLOWER and self._is_nearly_up_to_date:
            for voter in self._other_voters:
                self._outbox.send(voter, Suspect(question))

    # Standing

    def on_transfer(self, message: Transfer, now: float) -> None:
        """The leader asks this node to take over: it stands at once, without asking whether others hear a leader."""
        if message.ballot < self._acceptor.promised or self._proposer.role is not Role.FOLLOWER or not self._is_voter:
            return
        self._stand(now, released=message.ballot)

    def _stand_if_doubted(self, now: float) -> None:
        doubters = self._election.doubters
        if doubters is not None and self._learner.configurations.quorum_everywhere(self._learner.decided_end, doubters):
            self._stand(now)

    def _stand(self, now: float, *, released: Ballot | None = None) -> None:
        """Phase 1a: takes a ballot above all that it knows of, promises it itself, and asks the others for promises.

        The Prepare leaves once this node's own promise is durable (L2, L3).
        """
        self._election.end_suspicion()
        if self._lease_grants.forbids(released=released, now=now):
            self._election.deadline = self._lease_grants.until
            return
        highest = max(self._acceptor.promised, self._election.highest_seen)
        ballot = Ballot(highest.round + 1, self._me)
        prepare = self._proposer.stand(ballot, released=released, now=now)
        self.on_prepare(self._me, prepare, now)
        self._proposer.ask_for_promises(now)

    @property
    def _is_voter(self) -> bool:
        return self._healing.may_vote and self._me in self._learner.configurations.voters(self._learner.decided_end)

    @property
    def _other_voters(self) -> tuple[NodeId, ...]:
        voters = self._learner.configurations.voters(self._learner.decided_end)
        return tuple(voter for voter in voters if voter != self._me)

    @property
    def _is_nearly_up_to_date(self) -> bool:
        """Whether one more page has all that this node lacks of the decided slots."""
        return self._catch_up.known_end - self._learner.decided_end <= self._config.page_entries_max
