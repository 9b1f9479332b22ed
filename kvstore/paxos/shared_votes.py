"""Shared votes: a follower learns that a value is chosen without waiting for the leader to say so.

Safety and progress do not need this module. It saves a round trip for a write that a follower has forwarded.

Any node that knows of a quorum of votes in one ballot knows that the value is chosen ("Paxos Made Simple", §2.3). With
up to three voters, the leader and one follower are a quorum. The leader therefore *shares* its own vote: it sends its
`Accepted` to the follower whose clients wait for the slot, and the follower counts that vote together with its own.

This preserves the Agreement invariant, because the follower counts votes by the same rules as the leader:

1. Both votes are durable. A vote that is not yet on disk could be lost in a crash, and a later phase 1 could then miss
   the value. The leader shares its vote only after its `DurabilityBarrier` has released the `Accepted`, and the
   follower waits for its own write.
2. Both votes are in the same ballot, and so for the same value.
3. The two nodes are a quorum of that slot's voters. The follower knows the voters only for the first α slots
   (`reconfig_delay_slots`) from its `decided_end` on, because an undecided slot may hold a configuration that changes
   the voters of later slots. It ignores shared votes beyond those α slots.

A follower can thus decide a slot, and answer a client, before the leader does. The "Linearizable reads" invariant
therefore needs one more rule:

4. The read index covers every slot whose vote the leader has shared (`PendingReads.on_votes_shared`).
"""

from kvstore.paxos.acceptor import Acceptor
from kvstore.paxos.configurations import is_quorum
from kvstore.paxos.durability import DurabilityBarrier
from kvstore.paxos.effects import Outbox
from kvstore.paxos.leader import LeaderState
from kvstore.paxos.learner import Learner
from kvstore.paxos.messages import Accepted, DecidedEntry
from kvstore.paxos.types import AcceptorId, PaxosConfig, Slot, WriteId

# The leader's side


def share_votes(leader: LeaderState, own: Accepted, outbox: Outbox) -> None:
    """Send the leader's votes `own`, which have just become durable, to the followers that can use them.

    A follower can use a vote if two conditions hold: the follower's clients are waiting for that slot, and the follower
    and the leader together form a quorum.
    """
    for follower, end in _awaited_ends(leader, own).items():
        # Slots are decided in order, so the follower also needs the leader's votes in the earlier undecided slots.
        start = _start_of_own_votes(leader, before=own.start)
        leader.reads.on_votes_shared(end)  # rule 4 in the module docstring
        outbox.send(follower, Accepted(leader.ballot, start, end))
        knows_earlier_decisions = start <= leader.announced_end
        if knows_earlier_decisions:
            _waive_announcement(leader, follower, end)


def _awaited_ends(leader: LeaderState, own: Accepted) -> dict[AcceptorId, Slot]:
    """Find the followers that can use one of the leader's votes in `own`.

    A follower can use a vote if two conditions hold: the follower's clients are waiting for that slot, and the follower
    and the leader together form a quorum.

    Returns:
        For each such follower, one past the last slot whose vote the follower can use.
    """
    ends = {}
    for slot, proposal in leader.in_flight.items():
        if own.start <= slot < own.end:
            for follower in proposal.awaited_by:
                if _is_quorum_with(leader, follower, slot):
                    ends[follower] = Slot(slot + 1)
    return ends


def _start_of_own_votes(leader: LeaderState, *, before: Slot) -> Slot:
    """Return the lowest slot such that the leader has voted in every slot from there up to `before`.

    Only slots in flight count, and only votes that are durable. For example, if `before` is 10, and slots 8 and 9 are
    in flight with the leader's vote but slot 7 is decided, the result is 8.
    """
    start = before
    while True:
        earlier = leader.in_flight.get(Slot(start - 1))
        if earlier is None or leader.acceptor_id not in earlier.accepted_by:
            return start
        start = Slot(start - 1)


def _waive_announcement(leader: LeaderState, follower: AcceptorId, end: Slot) -> None:
    """Spare `follower` the leader's immediate announcement that the slots below `end` are decided.

    The follower will decide those slots by itself, from its own votes and the leader's shared votes. This applies only
    to slots in which the two nodes form a quorum.
    """
    for slot, proposal in leader.in_flight.items():
        if slot < end and _is_quorum_with(leader, follower, slot):
            proposal.awaited_by = tuple(other for other in proposal.awaited_by if other != follower)


def _is_quorum_with(leader: LeaderState, follower: AcceptorId, slot: Slot) -> bool:
    return is_quorum(leader.configurations.at(slot), (leader.acceptor_id, follower))


# The follower's side


class SharedVoteCounter:
    """Counts the leader's shared votes together with this node's own."""

    def __init__(
        self, config: PaxosConfig, *, acceptor: Acceptor, learner: Learner, barrier: DurabilityBarrier
    ) -> None:
        self._config = config
        self._acceptor = acceptor
        self._learner = learner
        self._barrier = barrier
        # The slots in which this node's vote and the leader's vote are a quorum. Each slot maps to the id of a log
        # write and to the value. Once that write is durable, this node's vote is durable too, and the value counts as
        # chosen.
        self._chosen_once_durable: dict[Slot, tuple[WriteId, DecidedEntry]] = {}

    def count(self, leader: AcceptorId, votes: Accepted) -> None:
        """Note the slots in which the leader's votes and this node's make a quorum."""
        decided_end = self._learner.decided_end
        known_end = decided_end + self._config.reconfig_delay_slots  # rule 3 in the module docstring
        pair = (leader, self._config.acceptor_id)
        for slot in map(Slot, range(max(votes.start, decided_end), min(votes.end, known_end))):
            own = self._acceptor.accepted.get(slot)
            if own is None or own.ballot != votes.ballot:  # rule 2: both votes are in the same ballot
                continue
            if is_quorum(self._learner.configurations.at(slot), pair):  # rule 3: the two nodes are a quorum
                entry = DecidedEntry(slot, own.ballot, own.value)
                self._chosen_once_durable.setdefault(slot, (self._barrier.latest_write_id, entry))

    def learn_chosen(self) -> None:
        """Learn each value that `count` has noted, if this node's own vote for the value is durable by now."""
        for slot, (write_id, entry) in list(self._chosen_once_durable.items()):
            if self._barrier.is_durable(write_id):  # rule 1: both votes are durable
                del self._chosen_once_durable[slot]
                if slot >= self._learner.decided_end:
                    self._acceptor.learn(entry)
