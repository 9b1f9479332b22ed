"""Limits and timeouts of a replica. The driver builds one `ReplicaConfig`, which all parts of the replica share."""

from dataclasses import dataclass

from kvstore.paxos.types import AcceptorId
from kvstore.state.resumable import WORK_PER_ITERATION
from kvstore.system.versions import LATEST_CLUSTER_VERSION

LOG_SLOTS_MAX = 10_000
LOG_BYTES_MAX = 32 << 20
APPLY_WORK_MAX = 4 * WORK_PER_ITERATION
"""The default of `ReplicaConfig.apply_work_max`, in work units.

It is large enough that a full batch of ordinary writes is applied in one loop iteration.
"""


class Overloaded(Exception):
    """A request was rejected because too many are pending on this node."""


@dataclass(frozen=True, slots=True, kw_only=True)
class HistoryRetention:
    """The minimum MVCC history to retain, in seconds or in revisions. If neither is set, auto-compaction is off.

    `kvstore.replica.storage.compaction` turns these settings into a revision to compact.

    Attributes:
        quiet_bytes: History of up to this size is kept however old it is.
        yields_to_quota: If true, history that no longer fits under a quota is compacted, even if less than the minimum
            is then retained. See `Quota.history_budgets`.
    """

    seconds: float | None = None
    revisions: int | None = None
    quiet_bytes: int = 0
    yields_to_quota: bool = False

    def __post_init__(self) -> None:
        assert self.seconds is None or self.revisions is None, "set seconds or revisions, not both"


RETAIN_ALL = HistoryRetention()


@dataclass(frozen=True, slots=True, kw_only=True)
class ReplicaConfig:
    """Settings of one replica.

    Attributes:
        incarnation: Number that increases with every start of this node.
        start_id: A random 64-bit number for this start. A node whose data directory was restored from an old copy can
            repeat an `incarnation`, but not a `start_id`.
        version: The highest cluster version that this node supports.
        finalizes_upgrades: If true on all members, the cluster version rises as soon as they all support a newer
            version.
        leader_priority: Leadership moves to the healthy, caught-up voter with the highest priority. With 0, the node
            leads only while no other voter can.
        request_to_leader_retry_s: Minimum wait before an unanswered request (for a read index, about a lease, or for a
            membership change) is sent to the same leader again. It is also the backoff after the leader rejects a
            request.
        forwarded_write_timeout_s: How long a follower waits for the result of a write that it has forwarded to the
            leader, before it sends the write again.
        session_ttl_s: Minimum time before an unused session expires.
        sessionless_writes_max: Limit on pending writes from clients without a session.
        pending_requests_max: Limit on pending requests. It applies separately to local writes, forwarded writes, reads
            and lease requests.
        batch_requests_max: Limit on the number of writes that share one slot. `batch_bytes_max` limits their size.
        log_slots_max: How many decided slots are retained for lagging followers. `log_bytes_max` limits their size.
        history: MVCC history that auto-compaction retains.
        quota_bytes: Size of the keys, history and leases at which the NOSPACE alarm is raised, or None for no quota.
        index_quota_bytes: Size of the in-memory key index at which the NOSPACE alarm is raised, or None for no quota.
        raises_quota_alarm: If false, writes that exceed a quota are rejected without an alarm, so writing resumes as
            soon as enough data has been deleted.
        apply_work_max: Limit on the work units that one loop iteration spends on applying slots. A work unit is about
            10 microseconds of CPU time (`kvstore.state.work_units`).
        backlog_bytes_max: Limit on the size of the slots that wait to be applied and, separately, of the slots that
            wait to be logged. At either limit, the replica accepts no further slots.
    """

    # Identity and role
    acceptor_id: AcceptorId
    incarnation: int
    start_id: int = 0
    version: int = LATEST_CLUSTER_VERSION
    finalizes_upgrades: bool = False
    leader_priority: int = 1

    # Timeouts
    request_to_leader_retry_s: float = 0.3
    forwarded_write_timeout_s: float = 1.0
    session_ttl_s: float = 600.0

    # Queues and batches
    sessionless_writes_max: int = 65536
    pending_requests_max: int = 65536
    batch_requests_max: int = 512
    batch_bytes_max: int = 1 << 20

    # Retention and quotas
    log_slots_max: int = LOG_SLOTS_MAX
    log_bytes_max: int = LOG_BYTES_MAX
    history: HistoryRetention = RETAIN_ALL
    quota_bytes: int | None = None
    index_quota_bytes: int | None = None
    raises_quota_alarm: bool = True

    # Flow control
    apply_work_max: int = APPLY_WORK_MAX
    backlog_bytes_max: int = 32 << 20

    @property
    def first_message_id(self) -> int:
        """The first message id for requests to the leader.

        It rises with each start, so that a late reply to an earlier process cannot match a new request.
        """
        return (self.incarnation << 32) + 1
