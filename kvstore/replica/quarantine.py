"""What a replica's loop does once its state machine is found to be corrupt.

Consensus does not depend on the state, so the node still votes. If it is the leader, it leads until it has handed over.
But the node must not read the state to answer clients, and must not write to the state. Nor may it propose anything
that is based on the state, such as the expiry of a lease.
"""

from collections.abc import Iterator, Sequence
from math import inf

from kvproto.command_pb2 import Entry

from kvstore.paxos.effects import DecidedValue, LeadershipChanged
from kvstore.paxos.messages import SnapshotOffer
from kvstore.paxos.types import AcceptorId, Payload
from kvstore.replica.membership.reconfiguration import Membership
from kvstore.replica.messages import StateDigest
from kvstore.replica.requests.proposals import Proposals
from kvstore.replica.requests.router import Router
from kvstore.replica.requests.writes import WriteTracker
from kvstore.replica.steps import ClientResponse, StateQuarantined, Step
from kvstore.state.apply import decode_batch
from kvstore.state.errors import StateCorrupt


class Quarantine:
    """Stands in for `Router`, `Applier` and `Maintainer` while the node's state is corrupt.

    Those are the three parts through which the replica's loop normally uses the store. `Replica.quarantine` creates
    this object. The constructor queues `alarm`, the log entry that raises this node's CORRUPT alarm.
    """

    def __init__(
        self,
        reason: StateCorrupt,
        alarm: Entry,
        *,
        writes: WriteTracker,
        router: Router,
        proposals: Proposals,
        membership: Membership,
    ) -> None:
        self._reason = reason
        self._alarm = alarm
        self._writes = writes
        self._router = router
        self._proposals = proposals
        self._membership = membership
        self._is_alarm_decided = False
        self._reports = [StateQuarantined(reason, alarm_decided=False)]  # the steps that `maintain` has yet to yield
        self._alarm_write = writes.submit_without_deduplication(alarm)

    def next_deadline(self) -> float:
        """Return when a forwarded write times out, or -inf if a report for the driver is waiting."""
        return -inf if self._reports else self._router.next_forward_retry_at()

    # In place of `Router`

    def dispatch(self, now: float) -> None:
        """Propose or forward the queued writes, but not the reads and lease renewals.

        This node cannot apply the writes, but the other nodes can.
        """
        self._router.flush_writes(now)

    def redirect(self, _now: float) -> None:
        """Requeue the unanswered writes for the next leader. Skip reads and lease renewals."""
        self._router.redirect_writes()

    def take_responses(self, _now: float) -> list[ClientResponse]:
        """Return no responses, not even for slots that were applied just before the corruption was found."""
        return []

    # In place of `Applier`

    has_backlog = False
    is_full = False

    def apply(self, decided: Sequence[DecidedValue], _now: float) -> None:
        """Discard the decided slots without applying them, but take note of a new configuration and of the alarm."""
        self._proposals.discard(slot.proposal_id for slot in decided if slot.proposal_id is not None)
        self._membership.adopt_newest_configuration()
        if not self._is_alarm_decided and any(map(self._contains_alarm, decided)):
            self._is_alarm_decided = True
            self._reports.append(StateQuarantined(self._reason, alarm_decided=True))

    def _contains_alarm(self, slot: DecidedValue) -> bool:
        if not isinstance(slot.value, Payload):
            return False
        batch = decode_batch(slot.value.data)
        return any(entry.alarm == self._alarm.alarm for entry in batch.entries)

    # In place of `Maintainer`

    propose_at = inf  # `propose_due` is never due

    def maintain(self, _now: float) -> Iterator[Step]:
        """Yield the pending `StateQuarantined` steps, which ask the driver to rebuild the state."""
        while self._reports:
            yield self._reports.pop(0)

    def propose_due(self, now: float) -> None:
        """Propose no maintenance."""

    def on_leadership_changed(self, change: LeadershipChanged, _now: float) -> None:
        """Submit the CORRUPT alarm again for a new leader, unless the alarm is decided or still queued.

        Ordinary writes are resent automatically after a change of leader, but only because they belong to a session.
        The alarm's entry has no session.
        """
        has_left_queue = self._alarm_write.attempts > 0
        if change.leader is not None and has_left_queue and not self._is_alarm_decided:
            self._alarm_write = self._writes.submit_without_deduplication(self._alarm)

    def receive(self, sender: AcceptorId, message: StateDigest | SnapshotOffer) -> None:
        """Ignore a peer's state hash or snapshot offer.

        A healthy replica clears its CORRUPT alarm if its state hash matches the majority's. A quarantined replica must
        not do that. The hash is computed from the applied changes, so it can match although a page of the database is
        corrupt.
        """
