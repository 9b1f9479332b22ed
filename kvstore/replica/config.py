"""The bounds of one replica, and how long it waits."""

from dataclasses import dataclass

from kvstore.paxos.types import NodeId
from kvstore.replica.log_truncation import LOG_BYTES_MAX, LOG_SLOTS_MAX
from kvstore.replica.maintenance import RETAIN_ALL, HistoryRetention
from kvstore.state.work import WORK_PER_ITERATION

__all__ = ["APPLY_WORK_MAX", "ReplicaConfig"]

APPLY_WORK_MAX = 4 * WORK_PER_ITERATION
"""Large enough that a full batch of ordinary writes is not suspended."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ReplicaConfig:
    """``retry_s``: how long a question to the leader may stay unanswered, at least, and the pause after a refusal.

    ``resend_s``: how long a forwarded write may. ``session_ttl_s``: how long a session may stay unused, at least.
    ``unary_max``: how many writes of clients without a session may wait. ``pending_max`` bounds the writes that wait
    here, the entries that others forwarded, the reads, and the questions about leases, each by itself.
    ``log_slots_max`` and ``log_bytes_max``: how much of the decided log is kept for replicas that are behind.
    ``history``: how far back clients can read. ``quota_bytes``: how large the state may become.
    ``apply_work_max``: work units spent on applying per loop iteration. ``backlog_bytes_max``: the size of decided but
    unapplied slots at which a replica stops taking in new ones.
    """

    node_id: NodeId
    incarnation: int
    retry_s: float = 0.3
    resend_s: float = 1.0
    session_ttl_s: float = 600.0
    unary_max: int = 4096
    pending_max: int = 65536
    batch_entries_max: int = 512
    batch_bytes_max: int = 1 << 20
    log_slots_max: int = LOG_SLOTS_MAX
    log_bytes_max: int = LOG_BYTES_MAX
    history: HistoryRetention = RETAIN_ALL
    quota_bytes: int | None = None
    apply_work_max: int = APPLY_WORK_MAX
    backlog_bytes_max: int = 32 << 20
