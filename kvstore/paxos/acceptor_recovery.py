"""Acceptor recovery: how a node that lost its log becomes a voter again.

Such a node could break promises that it has forgotten ("Paxos Made Live", §5.1), so it must not vote. Instead it:

1. Catches up as a non-voting learner.
2. Polls every other voter for its promised ballot. The next step deposes the leader, so all must be reachable first.
3. Runs phase 1 in a higher ballot, requiring promises from *all* voters rather than a quorum.
4. Accepts every reported value and appends a `RecoveryDoneRecord` in one write, so a crash keeps all or none of them.

This makes up for everything it lost:

- Votes. A chosen value was also accepted by another voter, necessarily before that voter promised the new ballot. Its
  promise therefore reports the value, a vote in a higher ballot, or that the slot is decided, so this node accepts or
  learns the value again. A leader that was still counting the lost votes stepped down when it promised the new ballot.
- Promises. A candidate durably promises its own ballot before sending Prepare. All possible candidates were polled, so
  the new ballot is higher than any ballot this node promised to them.
- Own ballots. Any ballot this node proposed in was promised by another voter, so it is not reused.

A single voter cannot recover. Two recovering nodes wait for each other forever, as they must: they may have been the
only ones to know a chosen value. The argument also requires that the voters never changed, because a removed voter is
not polled and could still use an old promise.
"""

from collections.abc import Collection
from random import Random

from kvstore.paxos.acceptor import Acceptor
from kvstore.paxos.configurations import ConfigurationSchedule
from kvstore.paxos.durability import DurabilityBarrier, RecoveryDoneRecord
from kvstore.paxos.leader import PhaseOne
from kvstore.paxos.timeouts import AdaptiveTimeouts
from kvstore.paxos.types import Configuration, NodeId, Slot, WriteId

_POLL_ID_BITS = 48


class AcceptorRecovery:
    """Tracks the recovery of the local acceptor.

    Attributes:
        may_vote: True if the log was intact at startup or the end of recovery is durable.
        retry_at: Time of the next poll; infinite if none is needed.
    """

    def __init__(
        self,
        *,
        barrier: DurabilityBarrier,
        acceptor: Acceptor,
        timeouts: AdaptiveTimeouts,
        rng: Random,
        is_recovering: bool,
        now: float,
    ) -> None:
        self._barrier = barrier
        self._acceptor = acceptor
        self._timeouts = timeouts
        self._rng = rng
        self.may_vote = not is_recovering
        self.retry_at = now if is_recovering else float("inf")
        self._final_write_id: WriteId | None = None
        self._poll_id = 0
        self._responders: dict[NodeId, None] = {}

    def start_poll(self, now: float) -> int:
        """Start a poll and return its id, which is random so that replies from before a restart never match."""
        self._poll_id = self._rng.getrandbits(_POLL_ID_BITS)
        self._responders = {}
        self.retry_at = now + self._timeouts.election_timeout_s * self._rng.uniform(1.0, 2.0)
        return self._poll_id

    def record_reply(self, sender: NodeId, poll_id: int, *, peers: Collection[NodeId]) -> bool:
        """Record a reply to the poll. Return True if it was the last one missing from `peers`."""
        if poll_id != self._poll_id or sender in self._responders:
            return False
        self._responders[sender] = None
        return all(peer in self._responders for peer in peers)

    def start_campaign_timer(self, now: float) -> float:
        """Set and return the campaign's deadline, which is generous because each attempt deposes the leader."""
        self.retry_at = now + self._timeouts.election_timeout_s * self._rng.uniform(2.0, 4.0)
        return self.retry_at

    def can_finish(self, phase_one: PhaseOne, configurations: ConfigurationSchedule, *, decided_end: Slot) -> bool:
        """Return whether all voters promised, the voters never changed, and this node has caught up with them."""
        voters = configurations.voters(decided_end)
        was_reconfigured = configurations.effective_from(decided_end) > 0 or any(
            isinstance(entry.value, Configuration) for entry in phase_one.adopted.values()
        )
        return (
            len(voters) > 1
            and not was_reconfigured
            and all(voter in phase_one.promised_by for voter in voters)
            and decided_end >= phase_one.start_slot
        )

    def finish(self, phase_one: PhaseOne, *, decided_end: Slot) -> None:
        """Accept all reported values and record the end of recovery, in one write."""
        for slot in sorted(phase_one.adopted):
            if slot >= decided_end:
                self._acceptor.accept(phase_one.ballot, slot, phase_one.adopted[slot].value)
        self._barrier.record(RecoveryDoneRecord(phase_one.ballot))
        self._final_write_id = self._barrier.latest_write_id
        self.retry_at = float("inf")

    def on_persisted(self) -> None:
        """Enable voting if the write queued by `finish` is now durable."""
        self.may_vote = self._final_write_id is not None and self._barrier.is_durable(self._final_write_id)
