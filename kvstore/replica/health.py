"""What keeps this node from doing its job, and what the cluster does about it.

An impaired node *steps aside* while the healthy voters form a quorum without it: it gives up leadership and sends
clients elsewhere, but votes for as long as it can. If they do not, the node is needed and carries on. If it is also
short of disk space, the leader raises NOSPACE, so that the remaining space is kept for deletes and compaction.

A disk that stalls once only costs a node its leadership. The node serves its clients with the votes of the others.
"""

from collections.abc import Callable
from math import inf
from typing import Final, NamedTuple

from kvproto.command_pb2 import DiskAlarm, Entry

from kvstore.paxos.core import Paxos
from kvstore.paxos.effects import ClusterProgress
from kvstore.paxos.types import node_id_of
from kvstore.replica.handover import Handover
from kvstore.replica.membership.member_state import Impairment, MemberState
from kvstore.state.store import Store

_OUT_OF_DISK: Final = (Impairment.LOW_DISK_SPACE, Impairment.NO_ROOM_FOR_SNAPSHOT)
_OF_DISK: Final = {Impairment.LOW_DISK_SPACE, Impairment.SLOW_DISK, Impairment.STALLED_DISK}
_SLOW_SYNCS_MIN: Final = 3  # in a row; one stall is no reason to distrust a disk
# Durations in election timeouts.
_SLOW_SYNC_TIMEOUTS: Final = 0.25
_SLOW_SYNCS_TOTAL_TIMEOUTS: Final = 2
_SLOW_DISK_TIMEOUTS: Final = 10  # how long a disk counts as slow after such a series of syncs


class HealthStatus(NamedTuple):
    """A node's impairments, described with their values in `reason`. The default is a healthy node."""

    impairments: tuple[Impairment, ...] = ()
    reason: str = ""
    has_stepped_aside: bool = False

    @property
    def turns_clients_away(self) -> bool:
        """Whether clients would wait in vain here. A node whose disk is slow or nearly full still answers them."""
        return self.has_stepped_aside and not _OF_DISK.issuperset(self.impairments)


class Health:
    """Collects this node's impairments in `status`. On the leader, it also uses `submit` to raise or end NOSPACE."""

    def __init__(self, paxos: Paxos, store: Store, handover: Handover, *, submit: Callable[[Entry], None]) -> None:
        self._paxos = paxos
        self._store = store
        self._handover = handover
        self._submit = submit
        self._timeout_s = paxos.config.election_timeout_s
        self.status = HealthStatus()
        self._reasons: dict[Impairment, str] = {}
        self._slow_syncs, self._slow_syncs_s = 0, 0.0
        self._slow_disk_until = -inf
        self._submitted: list[int] = []
        self._resubmit_at = -inf

    def set_impairment(self, impairment: Impairment, reason: str | None) -> None:
        """Report an impairment, or with None its end. `reason` is public, so it must not name keys or paths."""
        if reason is None:
            self._reasons.pop(impairment, None)
        else:
            self._reasons[impairment] = reason
        self._handover.impairment = min(self._reasons, default=Impairment.NONE)

    def on_log_sync(self, duration_s: float, now: float) -> None:
        """Record how long a sync of the log took. A slow leader delays everybody while it checkpoints its state."""
        if duration_s < _SLOW_SYNC_TIMEOUTS * self._timeout_s:
            self._slow_syncs, self._slow_syncs_s = 0, 0.0
            return
        self._slow_syncs += 1
        self._slow_syncs_s += duration_s
        if self._slow_syncs >= _SLOW_SYNCS_MIN and self._slow_syncs_s >= _SLOW_SYNCS_TOTAL_TIMEOUTS * self._timeout_s:
            self._slow_disk_until = now + _SLOW_DISK_TIMEOUTS * self._timeout_s
            mean_ms = 1000 * self._slow_syncs_s / self._slow_syncs
            self.set_impairment(Impairment.SLOW_DISK, f"the disk is slow: syncs take {mean_ms:.0f} ms each")

    def run(self, now: float, *, waiting_for_disk_since: float) -> None:
        """Update `status` and the alarm. `waiting_for_disk_since` is inf if no sync or checkpoint is in progress."""
        paxos = self._paxos
        is_stalled = now - waiting_for_disk_since >= self._timeout_s
        reason = f"the disk has stalled: a sync is taking more than {self._timeout_s:g} s"
        self.set_impairment(Impairment.STALLED_DISK, reason if is_stalled else None)
        if now >= self._slow_disk_until:
            self.set_impairment(Impairment.SLOW_DISK, None)
        reasons = dict(sorted(self._reasons.items()))
        if self._handover.made_no_progress(now):
            reasons[Impairment.NO_PROGRESS] = "as leader, it got nothing decided although a quorum answered heartbeats"
        has_reason = bool(reasons.keys() - {Impairment.STALLED_DISK})
        has_stepped_aside = has_reason and self._handover.has_healthy_quorum and not paxos.is_leader
        self.status = HealthStatus(tuple(reasons), "; ".join(reasons.values()), has_stepped_aside)
        if (progress := paxos.progress()) is not None:
            self._update_alarm(progress, now)

    def _update_alarm(self, progress: ClusterProgress, now: float) -> None:
        configuration, reports = self._paxos.configurations()[0].configuration, progress.reports
        live = [voter for voter in configuration.voters if not progress.is_silent(voter, now)]
        impairments = {member: MemberState.decode(report.context).impairment for member, report in reports.items()}
        out_of_disk = [voter for voter in live if impairments.get(voter) in _OUT_OF_DISK]
        # A new leader has yet to hear from some voters. It acts only if their state makes no difference.
        with_room = [voter for voter in live if voter not in out_of_disk]
        if sum(voter in reports for voter in with_room) >= configuration.quorum_size:
            member_ids: list[int] = []
        elif out_of_disk and len(with_room) < configuration.quorum_size:
            member_ids = sorted(map(node_id_of, out_of_disk))
        else:
            return
        if member_ids != self._store.alarms.members_out_of_disk and (
            member_ids != self._submitted or now >= self._resubmit_at
        ):
            self._submitted, self._resubmit_at = member_ids, now + self._timeout_s
            self._submit(Entry(disk_alarm=DiskAlarm(member_ids=member_ids)))
