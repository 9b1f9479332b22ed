"""Applies decided slots in order, with a bounded amount of work per loop iteration.

Each iteration has a budget of work units. Slots that do not fit into the budget wait in a backlog, and the first of
them may be suspended in the middle of a command. Consensus does not depend on the state machine (the store), so
heartbeats and votes continue meanwhile.
"""

from collections import Counter, deque
from collections.abc import Callable, Sequence
from math import inf
from typing import Final, NamedTuple

from kvproto.command_pb2 import CommandBatch

from kvstore.paxos.configurations import ConfigurationSchedule
from kvstore.paxos.core import Paxos
from kvstore.paxos.durability import EffectiveConfiguration
from kvstore.paxos.effects import DecidedValue
from kvstore.paxos.types import Configuration, Noop, Payload, Slot, generation_of, node_id_of
from kvstore.replica.config import ReplicaConfig
from kvstore.replica.membership.reconfiguration import Membership
from kvstore.replica.requests.proposals import Proposals
from kvstore.replica.requests.writes import WriteTracker
from kvstore.replica.storage.corruption import CorruptionCheck
from kvstore.replica.storage.maintainer import Maintainer
from kvstore.state.apply import decode_batch
from kvstore.state.leases import ballot_of
from kvstore.state.members import MemberSet
from kvstore.state.resumable import BYTES_PER_WORK_UNIT, WORK_PER_ITERATION, Resumable
from kvstore.state.store import Phase, StoreApplier
from kvstore.system.timing import StageTimers

_SLOT_OVERHEAD_BYTES: Final = 1024
"""Approximate memory of a queued slot apart from its commands."""


class _QueuedSlot(NamedTuple):
    """A decided slot that waits to be applied. A no-op has neither a `batch` nor a `configuration`."""

    slot: Slot
    batch: CommandBatch | None = None
    size_bytes: int = 0
    configuration: Configuration | None = None


def member_set(configuration: Configuration) -> MemberSet:
    """Convert a configuration to the member list that the state keeps.

    The result has the node id (etcd's member id) of each voter, and the generation of each member. A node's generation
    increases each time the node is replaced or added again.
    """
    return MemberSet(
        voters=sorted(map(node_id_of, configuration.voters)),
        generations={node_id_of(member): generation_of(member) for member in configuration.members},
    )


class Applier:
    """Feeds decided slots to the store, hands the results to waiting writes and notifies the corruption check.

    The *backlog* is the queue of slots that are decided but not yet applied.

    Attributes:
        has_backlog: Whether the last call of `apply` left slots in the backlog.
        backlog_ballot: The highest ballot of any batch that has waited in the backlog. If it is higher than the ballot
            of a batch that `LeaseManager` proposed, another leader has taken over. `LeaseManager` thus learns of the
            takeover without waiting for the backlog to be applied.
    """

    def __init__(
        self,
        paxos: Paxos,
        store: StoreApplier,
        writes: WriteTracker,
        proposals: Proposals,
        corruption_check: CorruptionCheck,
        *,
        config: ReplicaConfig,
        membership: Membership,
        maintainer: Maintainer,
        timers: StageTimers,
        configurations: tuple[EffectiveConfiguration, ...],
        encode_configurations: Callable[[Sequence[EffectiveConfiguration]], Sequence[tuple[int, bytes]]],
    ) -> None:
        self._paxos = paxos
        self._store = store
        self._writes = writes
        self._proposals = proposals
        self._encode_configurations = encode_configurations
        self._corruption_check = corruption_check
        self._config = config
        self._membership = membership
        self._maintainer = maintainer
        self._timers = timers

        self._backlog: deque[_QueuedSlot] = deque()  # the decided slots that wait to be applied
        self._backlog_bytes = 0
        self.has_backlog = False
        self.backlog_ballot = (0, 0)
        self._suspended: Resumable[None] | None = None  # the generator of a partly applied slot
        # One list for each slot in the backlog, with the ids of the leases that the slot may revoke or expire.
        self._ending_leases_by_slot: deque[list[int]] = deque()
        self._ending_leases: Counter[int] = Counter()  # how often each lease id occurs in those lists
        self.load_configurations(configurations)

    def load_configurations(self, configurations: tuple[EffectiveConfiguration, ...]) -> None:
        """Reset the schedule of configurations to `configurations`, which are those in the store.

        `Paxos` may know newer configurations, from slots that are not applied yet.
        """
        # A decided configuration takes effect `reconfig_delay_slots` slots later.
        self._schedule = ConfigurationSchedule(
            configurations, reconfig_delay_slots=self._paxos.config.reconfig_delay_slots
        )
        self._maintainer.on_configuration_stored(self._schedule.newest)

    @property
    def is_full(self) -> bool:
        """Whether the backlog is so large that the replica must stop accepting slots, to limit its memory use."""
        return self._backlog_bytes >= self._config.backlog_bytes_max

    def may_end_lease(self, lease_id: int) -> bool:
        """Return whether a slot that `apply` left in the backlog revokes or expires this lease."""
        return lease_id in self._ending_leases

    def next_deadline(self) -> float:
        """Return -inf if `apply` has work left that it can do, and otherwise inf."""
        return -inf if self._backlog and self._store.phase is not Phase.CHECKPOINTING else inf

    def apply(self, decided: Sequence[DecidedValue], now: float) -> None:
        """Add the newly `decided` slots to the backlog, and apply as much of the backlog as fits into one iteration.

        Raises:
            StateCorrupt: If the database is corrupt, or a majority of the nodes has a different state hash.
        """
        self._enqueue(decided)
        timers = self._timers
        started_at = timers.clock()
        size_bytes, is_idle = self._apply_backlog()
        timers.apply.observe(timers.clock() - started_at)

        self.has_backlog = bool(self._backlog)
        self._maintainer.on_applied(now, size_bytes=size_bytes, is_idle=is_idle)
        self._proposals.stopwatch.on_decided(decided, now)

    def _enqueue(self, decided: Sequence[DecidedValue]) -> None:
        """Append slots to the backlog. A batch that this node proposed is reused instead of decoded again."""
        for slot_value in decided:
            match slot_value.value:
                case Payload(data):
                    proposal = None
                    if slot_value.proposal_id is not None:
                        proposal = self._proposals.pop(slot_value.proposal_id, decided_in=slot_value.slot)
                    batch = proposal.batch if proposal is not None else decode_batch(data)
                    queued = _QueuedSlot(slot_value.slot, batch, len(data))
                case Configuration() as configuration:
                    queued = _QueuedSlot(slot_value.slot, configuration=configuration)
                    # The node learns the new member list from `Paxos` now, without waiting for the slot to be applied.
                    self._membership.adopt_newest_configuration()
                case Noop():
                    queued = _QueuedSlot(slot_value.slot)
            self._backlog.append(queued)
            self._backlog_bytes += queued.size_bytes + _SLOT_OVERHEAD_BYTES

    def _apply_backlog(self) -> tuple[int, bool]:
        """Apply slots until the backlog is empty or this iteration's budget is spent.

        Nothing is applied during a checkpoint.

        Returns:
            The total size in bytes of the batches that were completed, and whether those batches did nothing but renew
            leases or advance the lease clock.
        """
        if self._store.phase is Phase.CHECKPOINTING:
            self._scan_new_backlog_slots()
            return 0, True

        budget = self._config.apply_work_max
        size_bytes = 0
        is_idle = True
        resumed, self._suspended = self._suspended, None
        if resumed is not None:
            # A slot that spans iterations gets a smaller budget. This keeps the iterations short, which matters
            # because a lease renewal takes several iterations to be answered.
            budget = min(budget, WORK_PER_ITERATION)

        while self._backlog and budget > 0:
            work = resumed or self._apply_slot(self._backlog[0])
            for cost in work:
                budget -= cost
                if budget < 0:
                    self._suspended = work
                    break
            else:
                is_idle = is_idle and _only_keeps_leases(self._backlog[0].batch)
                slot_bytes = self._dequeue()
                size_bytes += slot_bytes
                if resumed:
                    # This slot began in an earlier iteration and is now complete, so do not start the next slot. SQLite
                    # can commit only between slots. With a series of long slots, every iteration might otherwise end in
                    # the middle of a slot, and nothing would be committed.
                    break
                budget -= 1 + slot_bytes // BYTES_PER_WORK_UNIT

        self._scan_new_backlog_slots()
        return size_bytes, is_idle

    def _apply_slot(self, queued: _QueuedSlot) -> Resumable[None]:
        """Apply one slot to the store, and pass the results to the writes that wait for them."""
        slot, batch, _, configuration = queued
        encoded = None  # the slot's configuration as the store keeps it, if the slot holds a valid configuration
        members = None
        # `decide` returns False for an outdated configuration from a deposed leader, which is applied as a no-op.
        if configuration is not None and self._schedule.decide(slot, configuration):
            self._schedule.drop_superseded(Slot(slot + 1))
            self._maintainer.on_configuration_stored(self._schedule.newest)
            stored = self._encode_configurations(self._schedule.entries())
            self._store.set_configurations(stored)
            _from_slot, encoded = stored[-1]
            members = member_set(configuration)

        results = yield from self._store.apply_in_steps(slot, batch, configuration=encoded, members=members)
        if batch is not None:
            self._writes.on_applied(batch, results)
        # At intervals, this compares a hash of the store's contents with those of the other voters.
        self._corruption_check.on_applied(Slot(slot + 1), self._schedule)

    def _dequeue(self) -> int:
        """Remove the oldest slot, which has been applied, from the backlog. Return its size in bytes."""
        size_bytes = self._backlog.popleft().size_bytes
        self._backlog_bytes -= size_bytes + _SLOT_OVERHEAD_BYTES
        if self._ending_leases_by_slot:
            for lease_id in self._ending_leases_by_slot.popleft():
                self._ending_leases[lease_id] -= 1
                if not self._ending_leases[lease_id]:
                    del self._ending_leases[lease_id]
        return size_bytes

    def _scan_new_backlog_slots(self) -> None:
        """For each backlog slot not scanned yet, record its ballot and the leases that it may end."""
        while len(self._ending_leases_by_slot) < len(self._backlog):
            batch = self._backlog[len(self._ending_leases_by_slot)].batch
            lease_ids = []
            if batch is not None:
                lease_ids = leases_ended_by(batch)
                self.backlog_ballot = max(self.backlog_ballot, ballot_of(batch))
            self._ending_leases_by_slot.append(lease_ids)
            self._ending_leases.update(lease_ids)


def _only_keeps_leases(batch: CommandBatch | None) -> bool:
    """Return whether a batch only renews leases, or is empty and so only advances the lease clock."""
    if batch is None:
        return False
    return all(entry.HasField("update_leases") and not entry.update_leases.expire for entry in batch.entries)


def leases_ended_by(batch: CommandBatch) -> list[int]:
    """Return the ids of the leases that a batch revokes or expires."""
    lease_ids: list[int] = []
    for entry in batch.entries:
        match entry.WhichOneof("command"):
            case "lease_revoke":
                lease_ids.append(entry.lease_revoke.ID)
            case "update_leases":
                lease_ids += entry.update_leases.expire
    return lease_ids
