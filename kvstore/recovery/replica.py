"""Reconciles the acceptor log with the state, and builds a replica from them.

`recover_replica` needs no files, clock or network of its own, so the server, the simulator and the tests all run the
same recovery.

A node can apply a decided slot before the slot's record is durable in its own log. Such a record is called *unlogged*.
The state database keeps a copy of it, so that recovery can append it to the log after a crash.
"""

import logging
import struct
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from random import Random
from typing import Final

from kvstore.acceptor_log.log import AcceptorLog
from kvstore.acceptor_log.records import decode_value, encode_value
from kvstore.acceptor_log.types import RecoveredLog
from kvstore.paxos.cluster_configuration import ClusterConfiguration
from kvstore.paxos.core import Paxos
from kvstore.paxos.durability import (
    AcceptedValue,
    AcceptRecord,
    EffectiveConfiguration,
    LearnRecord,
    LogWrite,
    RecoveredState,
)
from kvstore.paxos.types import AcceptorId, Ballot, PaxosConfig, Payload, Slot, WriteId
from kvstore.replica.config import ReplicaConfig
from kvstore.replica.leadership.handover import campaign_delay_s
from kvstore.replica.replica import Replica
from kvstore.replica.requests.cluster_clock import ClusterClock
from kvstore.replica.requests.stopwatch import Downtime
from kvstore.state.apply import decode_batch
from kvstore.state.reader import StoreReader
from kvstore.state.slots.unlogged import NOTHING_UNLOGGED
from kvstore.state.store import Store

logger = logging.getLogger(__name__)

_LOG_READ_BYTES: Final = 1 << 20
_BALLOT: Final = struct.Struct("<QQ")  # an unlogged record is stored as this ballot, followed by its value


class SnapshotNeeded(Exception):
    """The node cannot start until it has installed a peer's snapshot of all slots below `min_applied_end`."""

    def __init__(self, reason: str, *, min_applied_end: Slot) -> None:
        super().__init__(reason)
        self.min_applied_end = min_applied_end


def recover_replica(
    log: AcceptorLog,
    store: Store,
    *,
    paxos_config: PaxosConfig,
    replica_config: ReplicaConfig,
    rng: Random,
    now: float,
    clock: ClusterClock | None = None,
    make_paxos: Callable[..., Paxos] = Paxos,
) -> Replica:
    """Build a replica from its acceptor log and its state.

    Args:
        log: The open log of a bootstrapped cluster. Any records that `missing_records` finds are appended to it.
        paxos_config: Consensus settings. The acceptor id and `reconfig_delay_slots` (how many slots later a decided
            configuration takes effect) are taken from the log.
        replica_config: Replica settings. The acceptor id and incarnation (start count) are taken from the log.
        rng: Source of election jitter.
        now: Monotonic time in seconds.
        clock: See `Replica`.
        make_paxos: Called like `Paxos`; the simulator passes an instrumented subclass.

    Raises:
        SnapshotNeeded: If the log starts after the first slot that the state has not applied, or if the node has joined
            an existing cluster and has no state yet. Install a snapshot and call again.
    """
    identity = log.identity
    cluster = log.cluster_info
    assert cluster is not None, "the cluster is not bootstrapped"
    recovered = _reconcile(log, store)
    if not store.configurations():
        if not cluster.is_initial_member(identity):  # only the initial members may start from an empty state
            raise SnapshotNeeded("state.db is empty", min_applied_end=Slot(store.applied_end + 1))
        first_configuration = EffectiveConfiguration(Slot(0), cluster.initial_configuration)
        store.set_configurations(_encode_configurations([first_configuration]))
        store.commit_to_sqlite(NOTHING_UNLOGGED)

    durable = RecoveredState(
        configurations=load_configurations(store),
        promised=recovered.promised,
        accepted=_mark_decided(recovered.accepted, cluster.configuration, log.acceptor_id),
        first_slot=recovered.first_slot,
        decided_end=Slot(store.applied_end),
    )
    paxos_config = replace(
        paxos_config,
        acceptor_id=log.acceptor_id,
        reconfig_delay_slots=cluster.reconfig_delay_slots,
        campaign_delay_s=campaign_delay_s(replica_config.leader_priority, paxos_config.election_timeout_s),
    )
    is_sole_voter = cluster.configuration.voters == (log.acceptor_id,)
    return Replica(
        replace(replica_config, acceptor_id=log.acceptor_id, incarnation=identity.incarnation),
        make_paxos(paxos_config, durable, rng=rng, now=now),
        store,
        configurations=durable.configurations,
        latest_configuration=cluster.configuration,
        encode_configurations=_encode_configurations,
        encode_record=_encode_unlogged,
        log_bytes=log.stats().bytes_on_disk,
        clock=clock,
        downtime=_find_downtime(log, durable, clock) if is_sole_voter else None,
    )


def _encode_unlogged(record: AcceptRecord | LearnRecord) -> bytes:
    return _BALLOT.pack(*record.ballot) + encode_value(record.value)


def _decode_unlogged(slot: Slot, encoded: bytes) -> LearnRecord:
    ballot = Ballot._make(_BALLOT.unpack_from(encoded))
    return LearnRecord(slot, ballot, decode_value(encoded[_BALLOT.size :]))


def missing_records(log: AcceptorLog, store: StoreReader) -> tuple[LearnRecord, ...]:
    """Return the log records that a crash removed from the log, but of which the state has a copy.

    When the state commits slots whose records the log has not synced yet, it saves copies of those records.

    Each record is returned as a `LearnRecord`, even if it was originally a vote. That is safe because a vote is sent
    only once it is durable in the log, so no other node has heard of a vote that the log has lost.
    """
    first_slot, _ = log.slot_range
    missing = []
    for slot, encoded in store.unlogged_records():
        if slot >= first_slot and not log.read_decided(Slot(slot), Slot(slot + 1), bytes_max=0):
            missing.append(_decode_unlogged(Slot(slot), encoded))
    return tuple(missing)


def _find_downtime(log: AcceptorLog, durable: RecoveredState, clock: ClusterClock | None) -> Downtime | None:
    """Return a `Downtime` that measures the time since the last batch. Call this only for a sole voter.

    The result is None if the log holds no batch, or if the last batch has no reading of this node's clock.

    The last batch in the log counts even if it is not applied yet, because the only voter's vote is enough to choose a
    value.
    """
    if clock is None:
        return None
    end = max(durable.accepted, default=durable.decided_end - 1) + 1
    for slot in reversed(range(durable.first_slot, end)):
        entries = log.read_decided(Slot(slot), Slot(slot + 1), bytes_max=0)
        if not entries:
            return None
        value = entries[0].value
        if isinstance(value, Payload):
            origin = decode_batch(value.data).origin
            has_usable_time = origin.acceptor_id == log.acceptor_id and origin.uptime_ms > 0
            return Downtime(slot + 1, partial(clock.since_ms, origin)) if has_usable_time else None
    return None


def load_configurations(store: StoreReader) -> tuple[EffectiveConfiguration, ...]:
    """Return the membership configurations recorded in the state, in slot order."""
    configurations = []
    for from_slot, encoded in store.configurations():
        configuration = decode_value(encoded)
        assert isinstance(configuration, ClusterConfiguration), (
            f"invalid configuration at slot {from_slot}: {configuration}"
        )
        configurations.append(EffectiveConfiguration(Slot(from_slot), configuration))
    return tuple(configurations)


def _reconcile(log: AcceptorLog, store: Store) -> RecoveredLog:
    """Make the log consistent with the state, by appending missing records or by truncating the log.

    Afterwards the log has the decided value of every applied slot from its `first_slot` on. This is the invariant
    *Whole log* of `docs/internals/protocol.md`.

    Returns:
        The log's promise and first slot, and its votes in the slots that are not applied yet.

    Raises:
        SnapshotNeeded: If the log starts after the first slot that the state has not applied.
    """
    if missing := missing_records(log, store):
        log.append(LogWrite(WriteId(0), missing))
    applied_end = Slot(store.applied_end)
    recovered = log.recover(from_slot=applied_end)
    if recovered.first_slot > applied_end:
        gap = f"state.db has applied index {applied_end}, but the log is truncated up to index {recovered.first_slot}"
        raise SnapshotNeeded(gap, min_applied_end=recovered.first_slot)

    # If a peer's snapshot was installed, drop the slots that it covered from the log. This node skipped those slots, so
    # the values that it accepted there may differ from the decided values. A lagging peer that fetched them would apply
    # the wrong values.
    first_slot = max(recovered.first_slot, store.installed_snapshot_end)
    # If some applied slots have no record, truncate the log past them. This happens only after a restore or the loss of
    # the log, and never after a mere crash.
    if not _is_replayable(log, Slot(first_slot), applied_end):
        # Sync the state first, because the deleted slots cannot be replayed from the log afterwards.
        store.checkpoint()
        first_slot = max(first_slot, store.durable_end)  # the synced state covers all slots below `durable_end`
        logger.info("truncating the log, which cannot replay all applied slots", extra={"first_index": first_slot})
    if first_slot == recovered.first_slot:
        return recovered
    log.truncate(first_slot=Slot(first_slot))
    return log.recover(from_slot=applied_end)


def _is_replayable(log: AcceptorLog, start: Slot, end: Slot) -> bool:
    """Return whether each slot in [start, end) has a record, so that peers can catch up from this log."""
    while start < end:
        page = log.read_decided(start, end, bytes_max=_LOG_READ_BYTES)
        if not page:
            return False
        start = Slot(page[-1].slot + 1)
    return True


def _mark_decided(
    accepted: dict[Slot, AcceptedValue], latest: ClusterConfiguration, acceptor_id: AcceptorId
) -> dict[Slot, AcceptedValue]:
    """If the configuration `latest` makes this node the only voter, mark the values in earlier slots as chosen.

    The result is `accepted`, in which each value before the slot of `latest` is marked as `learned`. If `latest` has
    other voters, or still lists a former voter as `leaving`, `accepted` is returned unchanged.

    This is needed if the cluster has shrunk to this one node, and the node is rebuilding its state from its log. The
    node must decide the earlier slots again, but it cannot run Paxos for them, because their other voters have left the
    cluster. It is safe to take the values from the log instead. The node proposed `latest` itself, and did so only
    after it had durably decided all earlier slots.
    """
    if latest.voters != (acceptor_id,) or latest.leaving:  # `leaving`: former voters still being removed
        return accepted
    end = min((slot for slot, stored in accepted.items() if stored.value == latest), default=0)
    return {slot: replace(stored, learned=True) if slot < end else stored for slot, stored in accepted.items()}


def _encode_configurations(configurations: Sequence[EffectiveConfiguration]) -> list[tuple[int, bytes]]:
    return [(entry.from_slot, encode_value(entry.configuration)) for entry in configurations]
