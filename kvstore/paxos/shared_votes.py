"""Shared votes: a follower learns that a value is chosen without waiting for the leader to say so.

Safety and progress do not need this module. It saves a round trip for a write that a follower has forwarded.

Any node that knows of a quorum of votes in one ballot knows that the value is chosen ("Paxos Made Simple", §2.3). With
up to three voters, the leader and one follower are a quorum. The leader therefore *shares* its own vote: it sends its
`Accepted` to the follower whose clients wait for the slot, and the follower counts that vote together with its own.

This preserves Agreement, because the follower counts exactly what the leader would count:

1. Both votes are durable. A crash could erase any other vote, and a later phase 1 would then miss the value. The
   leader's `Accepted` has passed its `DurabilityBarrier`, and the follower waits for its own write.
2. Both votes are in the same ballot, and so for the same value.
3. The two nodes are a quorum of that slot's voters. The follower knows those only for the α slots from its
   `decided_end` on, because a configuration in an undecided slot may change the later ones.

A follower can now decide a slot, and answer a client, before the leader does. To preserve Linearizable reads:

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
    """Send the leader's `own` durable votes to each follower that awaits one of them and can decide with it."""
    for follower, end in _awaited_ends(leader, own).items():
        # Slots are decided in order, so the follower also needs the votes for the undecided slots before its own.
        start = _start_of_own_votes(leader, before=own.start)
        leader.reads.on_votes_shared(end)  # rule 4
        outbox.send(follower, Accepted(leader.ballot, start, end))
        knows_earlier_decisions = start <= leader.announced_end
        if knows_earlier_decisions:
            _waive_announcement(leader, follower, end)


def _awaited_ends(leader: LeaderState, own: Accepted) -> dict[AcceptorId, Slot]:
    """Return, by follower, the end of the slots of `own` that it awaits and can decide with a shared vote."""
    ends = {}
    for slot, proposal in leader.in_flight.items():
        if own.start <= slot < own.end:
            for follower in proposal.awaited_by:
                if _is_quorum_with(leader, follower, slot):
                    ends[follower] = Slot(slot + 1)
    return ends


def _start_of_own_votes(leader: LeaderState, *, before: Slot) -> Slot:
    """Return the start of the consecutive slots just below `before` that are in flight and have the leader's vote.

    The leader's vote counts only once it is durable.
    """
    start = before
    while True:
        earlier = leader.in_flight.get(Slot(start - 1))
        if earlier is None or leader.acceptor_id not in earlier.accepted_by:
            return start
        start = Slot(start - 1)


def _waive_announcement(leader: LeaderState, follower: AcceptorId, end: Slot) -> None:
    """Note that `follower` will decide the slots below `end` by itself, so it need not be told of them at once."""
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
        # Values that are chosen as soon as the write with this node's vote is durable.
        self._chosen_once_durable: dict[Slot, tuple[WriteId, DecidedEntry]] = {}

    def count(self, leader: AcceptorId, votes: Accepted) -> None:
        """Note the slots in which the leader's votes and this node's make a quorum."""
        decided_end = self._learner.decided_end
        known_end = decided_end + self._config.reconfig_delay_slots  # rule 3
        pair = (leader, self._config.acceptor_id)
        for slot in map(Slot, range(max(votes.start, decided_end), min(votes.end, known_end))):
            own = self._acceptor.accepted.get(slot)
            if own is None or own.ballot != votes.ballot:  # rule 2
                continue
            if is_quorum(self._learner.configurations.at(slot), pair):  # rule 3
                entry = DecidedEntry(slot, own.ballot, own.value)
                self._chosen_once_durable.setdefault(slot, (self._barrier.latest_write_id, entry))

    def learn_chosen(self) -> None:
        """Mark the values that `count` noted as learned, where this node's own vote is durable by now."""
        for slot, (write_id, entry) in list(self._chosen_once_durable.items()):
            if self._barrier.is_durable(write_id):  # rule 1
                del self._chosen_once_durable[slot]
                if slot >= self._learner.decided_end:
                    self._acceptor.learn(entry)
