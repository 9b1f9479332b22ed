"""Step 3 of `Server.start`: builds a starting node's replica from its storage and its settings.

This module translates the `ServerConfig` into the settings of Paxos and of the replica. The recovery itself is in
`kvstore.recovery.replica`, which the simulator uses too.
"""

import logging
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from random import Random

from kvstore.paxos.types import PaxosConfig
from kvstore.recovery.replica import SnapshotNeeded, recover_replica
from kvstore.replica.config import ReplicaConfig
from kvstore.replica.replica import Replica
from kvstore.server.background.lost_files import restore_lost_state
from kvstore.server.config.server_config import ServerConfig
from kvstore.server.startup.membership import JoinedCluster
from kvstore.server.startup.storage import Storage
from kvstore.server.supervisor import Supervisor
from kvstore.state.restore import bump_revision_after_restore
from kvstore.state.store import Phase
from kvstore.system.platform import monotonic_clock

logger = logging.getLogger(__name__)


@asynccontextmanager
async def recover(
    config: ServerConfig, storage: Storage, membership: JoinedCluster, supervisor: Supervisor, rng: Random
) -> AsyncIterator[Replica]:
    """Yield the recovered replica, and commit its state when the block ends.

    A node that has just joined, or has lost its state, first fetches a snapshot from a peer.

    Raises:
        ClusterMismatch: If the node learns that it has been removed while it waits for a snapshot.
    """
    log = storage.log
    store = storage.store
    # A cluster restored from a backup raises its revision, so as not to reuse a revision that clients have seen.
    bump_revision_after_restore(storage.connection, store, bootstrap_time_ms=membership.cluster.created_at_ms)

    paxos_config = PaxosConfig(
        acceptor_id=log.acceptor_id,
        heartbeat_s=config.heartbeat_ms / 1000,
        election_timeout_s=config.election_timeout_ms / 1000,
    )
    replica_config = ReplicaConfig(
        acceptor_id=log.acceptor_id,
        incarnation=log.identity.incarnation,
        start_id=membership.start_id,
        finalizes_upgrades=config.finalizes_upgrades,
        leader_priority=config.leader_priority,
        request_to_leader_retry_s=3 * paxos_config.heartbeat_s,
        forwarded_write_timeout_s=paxos_config.election_timeout_s,
        log_slots_max=config.log_retention_slots,
        log_bytes_max=config.log_retention_mib << 20,
        history=config.auto_compaction,
        quota_bytes=config.quota_bytes,
        index_quota_bytes=config.index_quota_bytes,
        # An embedded store does not raise the NOSPACE alarm for its quota, because it has no operator to disarm the
        # alarm.
        raises_quota_alarm=config.embedded_socket is None,
    )

    build_replica = partial(
        recover_replica,
        log,
        store,
        paxos_config=paxos_config,
        replica_config=replica_config,
        rng=rng,
        clock=membership.clock,
    )
    try:
        replica = build_replica(now=monotonic_clock())
    except SnapshotNeeded as needed:
        logger.info("waiting for a snapshot from a peer", extra={"reason": needed})
        await membership.joining.fetch_state(
            membership.transport, storage.snapshot_files, min_applied_end=needed.min_applied_end
        )
        storage.is_verified = True  # the sender verified the snapshot, and its checksums matched
        storage.are_pages_checked = True
        replica = build_replica(now=monotonic_clock())

    _, log_end = log.slot_range
    logger.info(
        "recovered",
        extra={
            "incarnation": log.identity.incarnation,
            "promised": str(replica.promised),
            "last_index": log_end,
            "applied_index": store.applied_end,
        },
    )
    yield replica

    # A stopping node does not wait for a partly applied slot to finish, and the state cannot be committed in the middle
    # of a slot. So in that case skip the commit. The next start applies the uncommitted slots again from the log.
    if supervisor.is_state_trusted and store.phase is not Phase.IN_SLOT:
        replica.commit_state()
        restore_lost_state(replica, log.directory)
