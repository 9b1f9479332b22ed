"""The leader's side of a write: when to propose the queued writes as a batch, and which batches are in flight."""

from collections.abc import Callable, Iterable, Sequence
from math import inf

from kvproto.command_pb2 import CommandBatch, Entry, Origin

from kvstore.paxos.cluster_configuration import ClusterConfiguration
from kvstore.paxos.core import Paxos
from kvstore.paxos.types import ProposalId
from kvstore.replica.config import ReplicaConfig
from kvstore.replica.requests.stopwatch import Stopwatch
from kvstore.replica.requests.write_queue import ProposedBatch
from kvstore.replica.requests.writes import WriteTracker
from kvstore.replica.storage.log_queue import LogQueue
from kvstore.replica.storage.quota import Quota


class Proposals:
    """The leader's proposals in flight, and its batching policy.

    An idle leader proposes immediately. A busy leader waits until as many requests are queued as are in flight, or
    until a batch is full. A steady load thus spreads evenly over a few slots.

    The wait also has a time limit (`WriteQueue.due_at`). If nodes are far apart or disks are slow, slots take long to
    decide, and waiting for the earlier slots would double a write's latency.
    """

    def __init__(
        self,
        paxos: Paxos,
        writes: WriteTracker,
        quota: Quota,
        *,
        config: ReplicaConfig,
        log_queue: LogQueue,
        stopwatch: Stopwatch,
        stamp_time: Callable[[Origin], None],
    ) -> None:
        self._stamp_time = stamp_time
        self._paxos = paxos
        self._writes = writes
        self._quota = quota
        self._log_queue = log_queue
        self._config = config
        self._next_batch_number = 1
        self._delayed_until = -inf  # the quota holds back the next batch until this time
        self.stopwatch = stopwatch
        self.in_flight: dict[ProposalId, ProposedBatch] = {}

    def next_proposal_at(self) -> float:
        """Return when to propose the next batch.

        Until then, the queued writes wait for their batch to grow, or for the delay from `Quota.delay_after_s`.
        """
        if not self._paxos.proposal_capacity:
            return inf
        in_flight = sum(proposal.request_count for proposal in self.in_flight.values())
        due_at = self._writes.queue.due_at(
            in_flight=in_flight,
            round_trip_s=self._paxos.round_trip_timeout_s,
            is_log_syncing=self._log_queue.syncing_since < inf,
        )
        return max(due_at, self._delayed_until)

    def propose_queued(self, now: float) -> None:
        """Propose all batches that are due."""
        while self.next_proposal_at() <= now:
            proposal = self._writes.queue.take(now)
            if proposal is None:
                return
            self._quota.limit(proposal.batch, unapplied=[pending.batch for pending in self.in_flight.values()])
            self.propose(proposal, now)
            delay_s = self._quota.delay_after_s(proposal.batch)
            self._delayed_until = now + delay_s if delay_s else -inf

    def propose(self, proposal: ProposedBatch, now: float) -> None:
        """Propose a batch in the next slot. Call this only if `Paxos.proposal_capacity` allows another proposal."""
        origin = proposal.batch.origin
        config = self._config
        # These fields identify the proposer. They also make the batch's bytes unique, as `Paxos.propose` requires.
        origin.acceptor_id = config.acceptor_id
        origin.incarnation = config.incarnation
        origin.start_id = config.start_id
        origin.batch_number = self._next_batch_number
        self._next_batch_number += 1
        origin.round = self._paxos.ballot.round
        self.stopwatch.stamp(origin, now)
        self._stamp_time(origin)

        # Record the cluster version under whose rules the batch is to be applied. The version is taken from the
        # configuration in effect at the batch's slot, on which all leaders agree. So whichever leader proposes, all
        # batches before a certain slot use the old version, and all batches from that slot on use the new version.
        proposal.batch.version = ClusterConfiguration.of(self._paxos.proposal_configuration).version
        value = proposal.batch.SerializeToString()
        proposal_id = self._paxos.propose(value, now, awaited_by=proposal.forwarded_by)
        self.in_flight[proposal_id] = proposal

    def propose_entries(self, entries: Sequence[Entry], now: float) -> ProposedBatch:
        """Propose entries that the leader itself has created, at once and ahead of the queued writes. See `propose`."""
        # `local` lists the writes to resend if the proposal is lost. It is left empty, so these entries are not resent.
        proposal = ProposedBatch(CommandBatch(entries=entries), local=[])
        self.propose(proposal, now)
        return proposal

    def pop(self, proposal_id: ProposalId, *, decided_in: int) -> ProposedBatch:
        """Remove and return a decided proposal."""
        proposal = self.in_flight.pop(proposal_id)
        proposal.decided_in = decided_in
        return proposal

    def discard(self, proposal_ids: Iterable[ProposalId]) -> None:
        """Remove proposals that this node will not apply, because they were lost or the node is in quarantine.

        This does not resend the writes of a lost proposal. `requeue_writes_in_flight` has already requeued them when
        the leader changed.
        """
        for proposal_id in proposal_ids:
            self.in_flight.pop(proposal_id, None)  # membership changes are never in `in_flight`

    def requeue_writes_in_flight(self) -> None:
        """Requeue the unanswered writes of this node's clients, because the leader has changed.

        This covers both the writes that this node has proposed and the writes that it has forwarded. The proposals
        themselves stay in `in_flight` until they are decided or Paxos gives up on them.
        """
        self._writes.resend(self.in_flight.values())
