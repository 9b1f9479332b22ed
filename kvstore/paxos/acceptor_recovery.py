"""How an acceptor that has lost its log comes to vote again (L11).

It has forgotten promises and votes, so it answers nobody. It follows whoever leads and learns, like a learner. To vote
again it needs a ballot that *every* other voter has promised, where a candidate needs a quorum: it stands, and takes
over what their promises report. Then it is an acceptor that forgot nothing that matters:

- *Its old votes.* A value is chosen by a quorum, so somebody else voted for it too. That one did so before it promised
  this ballot, and cannot at a lower one afterwards (L1): its promise reports the value, or one at a higher ballot, or
  that the slot is decided. So what was chosen with the help of the old votes, this node votes for in its new ballot,
  or has learned. Whoever was still counting them has given that ballot up by its own promise.
- *Its old promises.* Whoever asked for one had promised the same ballot before (L2), and all others but itself are
  asked: the new ballot is higher, and below it nobody is accepted here any more.
- *Its old ballots.* One in which it proposed had been promised by somebody else. So it asks all what they promised, and
  stands above that (L3).

Votes for all that was found, and the record that the log is whole again, are one write: a crash leaves a log that still
votes on nothing, or one that votes with all of it. Two nodes that have lost their logs wait for each other for ever, as
they must: together they may have been the only ones to know. A single voter has nobody to ask. And all this holds
where the voters have always been the same: one that was removed could still stand in a ballot that it got an old
promise for.

To stand is to depose the leader. So this node first learns what is decided, and stands only if all others answer.
"""

from collections.abc import Collection
from random import Random

from kvstore.paxos.acceptor import Acceptor
from kvstore.paxos.configurations import ConfigurationSchedule
from kvstore.paxos.durability import DurabilityBarrier, RecoveryDoneRecord
from kvstore.paxos.leader import PhaseOne
from kvstore.paxos.timeouts import AdaptiveTimeouts
from kvstore.paxos.types import Configuration, NodeId, Slot, WriteId

__all__ = ["AcceptorRecovery"]

_POLL_ID_BITS = 48


class AcceptorRecovery:
    """Knows whether this node may vote, and what has to happen before. ``retry_at``: when to ask the others (again)."""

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
        """Whether the log that is on the disk can be vouched for."""
        self.retry_at = now if is_recovering else float("inf")
        self._final_write_id: WriteId | None = None
        self._poll_id = 0
        self._responders: dict[NodeId, None] = {}
        """Who has said what it promised, since this node asked last."""

    # Asking what the others have promised

    def start_poll(self, now: float) -> int:
        """A new question. Its number is random: answers to questions of a former life count for nothing."""
        self._poll_id = self._rng.getrandbits(_POLL_ID_BITS)
        self._responders = {}
        self.retry_at = now + self._timeouts.election_timeout_s * self._rng.uniform(1.0, 2.0)
        return self._poll_id

    def record_reply(self, sender: NodeId, poll_id: int, *, peers: Collection[NodeId]) -> bool:
        """``sender`` has answered; True with the last of ``others``."""
        if poll_id != self._poll_id or sender in self._responders:
            return False
        self._responders[sender] = None
        return all(other in self._responders for other in peers)

    def start_campaign_timer(self, now: float) -> float:
        """Until when an attempt lasts. Each costs the cluster its leader, so they have more time than others."""
        self.retry_at = now + self._timeouts.election_timeout_s * self._rng.uniform(2.0, 4.0)
        return self.retry_at

    # Taking over what they report

    def can_finish(self, phase_one: PhaseOne, configurations: ConfigurationSchedule, *, decided_end: Slot) -> bool:
        """Whether every voter has promised, and this node has learned all that any of them has decided.

        The voters must also have always been the same: the argument above needs that.
        """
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
        """Votes for everything that the promises report, and records that the log is whole, in one write."""
        for slot in sorted(phase_one.adopted):
            if slot >= decided_end:
                self._acceptor.accept(phase_one.ballot, slot, phase_one.adopted[slot].value)
        self._barrier.record(RecoveryDoneRecord(phase_one.ballot))
        self._final_write_id = self._barrier.latest_write_id
        self.retry_at = float("inf")

    def on_persisted(self) -> None:
        """A write became durable. If it was the one of ``end``, this node may vote from now on."""
        self.may_vote = self._final_write_id is not None and self._barrier.is_durable(self._final_write_id)
