"""Detects a node's impairments, such as a stalled disk, and decides whether the node may still lead and serve.

Each node finds its own impairments and publishes them with its heartbeats. The table `VERDICTS` lists the consequences
of each impairment. All code that depends on a node's health reads the table through `judge`: handovers, membership
changes, the disk alarm, probes, metrics and the API.

A node that is not ready (`Verdict.is_ready`) *steps aside* if the other nodes can do without it. It then fails its
readiness probe and serves only the calls that the table allows, but votes for as long as it can. If the other nodes
cannot do without it, the node keeps serving, because its clients have nowhere better to go.

A node that refuses calls after stepping aside answers them with `UNAVAILABLE`, so that clients continue on another
endpoint. It also cancels its open watches, and the calls that wait for a lock or an election. A client that was waiting
in the `Lock` or `Election` service loses its place in the queue.
"""

import enum
from collections.abc import Collection
from functools import lru_cache
from math import inf
from typing import Final, NamedTuple

from kvstore.paxos.configurations import is_quorum
from kvstore.paxos.core import Paxos
from kvstore.paxos.effects import ClusterProgress, MemberReport
from kvstore.paxos.messages import Heartbeat
from kvstore.paxos.types import AcceptorId
from kvstore.replica.leadership.member_state import Impairment, MemberState, publish

ROUTINE_SYNCS: Final = 4
"""How many syncs a write may routinely wait for: one sync of the log, and the three syncs of a checkpoint.

A disk counts as slow if this many syncs would take an election timeout or longer.
"""

# Durations in election timeouts.
_SLOW_SYNCS_TOTAL_TIMEOUTS: Final = 2  # the disk counts as slow once consecutive slow syncs add up to this
# How long a follower may take to catch up before it counts as lagging. Two round trips to a quorum are added to this.
_LAG_TIMEOUTS: Final = 2
_SUSPICION_TIMEOUTS: Final = 10  # how long `SLOW_DISK` and `NO_PROGRESS` last after they were last detected


class Fitness(enum.IntEnum):
    """How well a node would lead, from worst to best."""

    RETIRING = enum.auto()  # about to stop or pause, even if no other node can take over
    STALLED = enum.auto()  # cannot make progress at the moment
    DEGRADED = enum.auto()  # can lead, but its disk is slow or nearly full
    HEALTHY = enum.auto()


class Serves(enum.IntEnum):
    """Which calls a node answers, from fewest to most."""

    NOTHING = enum.auto()
    WITHOUT_APPLYING = enum.auto()  # serializable reads, lease renewals and status requests
    EVERYTHING = enum.auto()


class Verdict(NamedTuple):
    """What a node with certain impairments can still do. In every field, a lower value is worse."""

    fitness: Fitness
    votes: bool  # whether other nodes can rely on this node to vote
    has_room: bool  # whether it has disk space for puts
    is_ready: bool  # whether clients should keep using it
    serves: Serves  # the calls that it answers after stepping aside

    @property
    def may_lead(self) -> bool:
        """Whether the node is fit enough to be the leader, even if a slow one."""
        return self.fitness >= Fitness.DEGRADED


# fmt: off
VERDICTS: Final = {
    #                                        fitness           votes  room   ready  serves
    Impairment.NONE:                 Verdict(Fitness.HEALTHY,  True,  True,  True,  Serves.EVERYTHING),
    Impairment.SLOW_DISK:            Verdict(Fitness.DEGRADED, True,  True,  False, Serves.EVERYTHING),
    Impairment.LOW_DISK_SPACE:       Verdict(Fitness.DEGRADED, True,  False, False, Serves.EVERYTHING),
    Impairment.STALLED_LOG:          Verdict(Fitness.STALLED,  False, True,  True,  Serves.EVERYTHING),
    Impairment.STALLED_STATE:        Verdict(Fitness.STALLED,  True,  True,  False, Serves.WITHOUT_APPLYING),
    Impairment.FULL_BACKLOG:         Verdict(Fitness.STALLED,  False, True,  False, Serves.WITHOUT_APPLYING),
    Impairment.LAGGING:              Verdict(Fitness.STALLED,  True,  True,  False, Serves.WITHOUT_APPLYING),
    Impairment.NO_PROGRESS:          Verdict(Fitness.STALLED,  True,  True,  False, Serves.NOTHING),
    Impairment.NO_ROOM_FOR_SNAPSHOT: Verdict(Fitness.STALLED,  False, False, False, Serves.NOTHING),
    # A node steps aside only if the other nodes can do without it. A retiring node (about to stop or pause) cannot wait
    # for that condition, so the rows below make no node step aside. Instead, the server turns away the clients of a
    # node that is corrupt, leaving or stopping, whatever the health of the other nodes.
    Impairment.COPYING_STATE:        Verdict(Fitness.RETIRING, True,  True,  True,  Serves.EVERYTHING),
    Impairment.CORRUPT_STATE:        Verdict(Fitness.RETIRING, True,  True,  False, Serves.NOTHING),
    Impairment.LEAVING:              Verdict(Fitness.RETIRING, False, True,  False, Serves.NOTHING),
    Impairment.STOPPING:             Verdict(Fitness.RETIRING, False, True,  False, Serves.NOTHING),
}
# fmt: on


@lru_cache(maxsize=64)
def judge(impairments: tuple[Impairment, ...]) -> Verdict:
    """Return the verdict on a node with these impairments.

    Each impairment has a row in `VERDICTS`. Each field of the result is the worst value that those rows have for it.
    """
    rows = [VERDICTS[impairment] for impairment in (Impairment.NONE, *impairments)]
    columns = zip(*rows, strict=True)
    return Verdict(*map(min, columns))


def _judge_without_retiring(impairments: Collection[Impairment]) -> Verdict:
    """Return the verdict on those of the impairments that can make a node step aside."""
    return judge(tuple(each for each in impairments if VERDICTS[each].fitness > Fitness.RETIRING))


def judge_report(report: MemberReport) -> Verdict:
    """Return the verdict on the impairments that a member has reported to the leader."""
    return judge(MemberState.decode(report.context).impairments)


def live_verdicts(progress: ClusterProgress, now: float) -> dict[AcceptorId, Verdict]:
    """Return the verdict on each member that answers the leader, and on the leader."""
    reports = progress.reports.items()
    return {member: judge_report(report) for member, report in reports if not progress.is_silent(member, now)}


def is_joint_quorum(paxos: Paxos, members: Collection[AcceptorId]) -> bool:
    """Return whether `members` are a quorum now, and still will be once a decided membership change takes effect."""
    return all(is_quorum(entry.configuration, members) for entry in paxos.configurations())


class HealthStatus(NamedTuple):
    """A node's impairments, and the calls that it serves now. `reason` describes the impairments for an operator."""

    impairments: tuple[Impairment, ...] = ()
    reason: str = ""
    has_stepped_aside: bool = False
    serves: Serves = Serves.EVERYTHING


class Health:
    """Finds and publishes this node's impairments, and records in `status` which calls the node serves."""

    def __init__(self, paxos: Paxos) -> None:
        self._paxos = paxos
        self._timeout_s = paxos.config.election_timeout_s
        self.status = HealthStatus()
        self._reasons: dict[Impairment, str] = {}  # the current impairments, each with its description
        self._suspected_until: dict[Impairment, float] = {}  # when each impairment from `_suspect` expires
        self._sync_ms = 0  # the duration of the log's latest sync
        self._slow_syncs_s = 0.0  # the total duration of the latest consecutive slow syncs
        self._leader_context = b""  # the encoded `MemberState` of the latest leader, which may be this node

        self._announced_end = 0  # the `decided_end` of the leader's latest heartbeat
        # To measure its lag, this node takes the `decided_end` of one heartbeat as a target, and times how long it
        # needs to reach it. These are the current target and the time at which it was set.
        self._awaited_end = 0
        self._awaited_since = inf
        self._is_lagging = False

        # The last time at which this node had no reason to refuse calls. The node has such a reason while two
        # conditions hold: it has stepped aside, and its impairment keeps it from serving some calls (see
        # `Verdict.serves`).
        self._useful_at = -inf

    def set_impairment(self, impairment: Impairment, reason: str | None) -> None:
        """Report an impairment or, if `reason` is None, that the impairment has ended.

        `reason` is shown to anyone who asks, so it must not contain keys or file paths.
        """
        if reason is None:
            self._reasons.pop(impairment, None)
        else:
            self._reasons[impairment] = reason

    def on_log_sync(self, duration_s: float, now: float) -> None:
        """Record how long a sync of the log took, and report `SLOW_DISK` if syncs keep being slow."""
        self._sync_ms = int(1000 * duration_s)
        if ROUTINE_SYNCS * duration_s < self._timeout_s:
            self._slow_syncs_s = 0.0
            return
        # Count each sync as at most one election timeout, so that a single long stall cannot mark the disk as slow.
        self._slow_syncs_s += min(duration_s, self._timeout_s)
        if self._slow_syncs_s > _SLOW_SYNCS_TOTAL_TIMEOUTS * self._timeout_s:
            self._suspect(Impairment.SLOW_DISK, f"the disk is slow: the last sync took {self._sync_ms} ms", now)

    def on_heartbeat(self, heartbeat: Heartbeat) -> None:
        """Note a heartbeat that Paxos has handled."""
        if heartbeat.ballot == self._paxos.ballot:
            self._leader_context = heartbeat.context
            self._announced_end = heartbeat.decided_end

    @property
    def is_leader_working(self) -> bool:
        """Whether the latest leader can be relied on to vote, judging by the impairments that it has reported."""
        return judge(MemberState.decode(self._leader_context).impairments).votes

    @property
    def is_quorum_stalled(self) -> bool:
        """Whether the latest leader reports that it cannot decide anything, because too many disks have stalled."""
        return MemberState.decode(self._leader_context).is_quorum_stalled

    @property
    def is_cluster_stopping(self) -> bool:
        """Whether the leader reports both that it is stopping and that no healthy quorum remains."""
        if self._paxos.leader is None:  # a successor may be about to take over
            return False
        leader = MemberState.decode(self._leader_context)
        return Impairment.STOPPING in leader.impairments and leader.lacks_healthy_quorum

    def check_disk(self, now: float, *, syncing_since: float, checkpointing_since: float, is_backlogged: bool) -> None:
        """Set or clear the impairments that a stalled disk causes.

        Args:
            syncing_since: When the current sync of the log began, or inf if none is under way.
            checkpointing_since: When the current checkpoint of the state began, or inf if none is under way.
        """
        limit_s = self._timeout_s + self._routine_wait_s()
        stalled_before = now - limit_s
        reason = f"the disk has stalled: a %s is taking more than {limit_s:.2g} s"
        log = reason % "sync of the log" if syncing_since <= stalled_before else None
        state = reason % "checkpoint of the state" if checkpointing_since <= stalled_before else None
        self.set_impairment(Impairment.STALLED_LOG, log)
        self.set_impairment(Impairment.STALLED_STATE, state)

        # The backlog is the slots that wait to be logged or applied. A full backlog is an impairment only while the
        # disk has stalled. At other times it is ordinary flow control.
        is_full = is_backlogged and (log or state)
        self.set_impairment(Impairment.FULL_BACKLOG, "too many writes are waiting for the disk" if is_full else None)

    def run(self, now: float, *, patience_timeouts: float) -> None:
        """Publish the impairments and update `status`.

        A leader that gets nothing decided for `patience_timeouts` election timeouts may be marked `NO_PROGRESS`.
        """
        paxos = self._paxos
        progress = paxos.progress()
        if progress is not None and self._is_stuck(progress, patience_timeouts * progress.election_timeout_s):
            reason = "as leader, it got nothing decided although a quorum answered heartbeats"
            self._suspect(Impairment.NO_PROGRESS, reason, now)
        self._expire_suspicions(now)

        self.set_impairment(Impairment.LAGGING, None)
        self._measure_lag(now)
        # Do not report a lag if another impairment already limits the calls that this node can serve. That impairment,
        # such as a stalled checkpoint, is taken to be the cause of the lag.
        if self._is_lagging and _judge_without_retiring(self._reasons).serves is Serves.EVERYTHING:
            self.set_impairment(Impairment.LAGGING, "it has fallen behind the leader, and is catching up")

        impairments = tuple(sorted(self._reasons))
        publish(paxos, impairments=impairments, sync_ms=self._sync_ms)
        if progress is not None:
            publish(
                paxos,
                lacks_healthy_quorum=not self._has_healthy_quorum(progress, now),
                is_quorum_stalled=self._lacks_quorum_of_working_disks(progress, now),
            )
            self._leader_context = paxos.context
        self._update_status(impairments, now)

    def _has_healthy_quorum(self, progress: ClusterProgress, now: float) -> bool:
        verdicts = live_verdicts(progress, now)
        healthy = [member for member, verdict in verdicts.items() if verdict.fitness is Fitness.HEALTHY]
        # A new leader has yet to hear from some voters. Assume that they are healthy.
        unknown = [member for member in progress.alive if member not in progress.reports]
        return is_joint_quorum(self._paxos, healthy + unknown)

    def _lacks_quorum_of_working_disks(self, progress: ClusterProgress, now: float) -> bool:
        stalled = {
            member
            for member, report in progress.reports.items()
            if {Impairment.STALLED_LOG, Impairment.FULL_BACKLOG} & {*MemberState.decode(report.context).impairments}
        }
        unknown = [member for member in progress.alive if member not in progress.reports]
        working = {*live_verdicts(progress, now), *unknown} - stalled
        return bool(stalled) and not is_joint_quorum(self._paxos, working)

    def _update_status(self, impairments: tuple[Impairment, ...], now: float) -> None:
        """Decide whether this node steps aside, and which calls it serves.

        Some impairments make a node refuse calls once it has stepped aside. The refusals begin only after that
        condition has lasted for an election timeout.
        """
        verdict = _judge_without_retiring(impairments)
        has_stepped_aside = not verdict.is_ready and self._can_be_spared(verdict)
        if not has_stepped_aside or verdict.serves is Serves.EVERYTHING:
            self._useful_at = now

        # Refuse calls only after a delay. If a checkpoint is merely long, clients are better off waiting for it than
        # reconnecting to another node.
        serves = verdict.serves if now - self._useful_at >= self._timeout_s else Serves.EVERYTHING
        reason = "; ".join(self._reasons[impairment] for impairment in impairments)
        self.status = HealthStatus(impairments, reason, has_stepped_aside, serves)

    def _routine_wait_s(self) -> float:
        """Return how long a write may wait for the disk in normal operation. A wait of that length is not a stall.

        This is the time that `ROUTINE_SYNCS` syncs take on the fastest known disk. A leader knows the latest sync times
        of its own disk and of the live voters' disks. A follower knows only its own disk and the leader's.

        The result is capped. In an idle cluster, the latest sync times may date from a stall that has since ended.
        """
        contexts = [self._leader_context]
        if (progress := self._paxos.progress()) is not None:
            voters = self._paxos.configurations()[0].configuration.voters
            live_voters = [member for member in progress.reports if member in voters and member in progress.alive]
            contexts = [progress.reports[voter].context for voter in live_voters]
        reported_ms = [MemberState.decode(context).sync_ms for context in contexts]
        sync_ms = min([self._sync_ms, *reported_ms])
        return min(ROUTINE_SYNCS * sync_ms / 1000, _SUSPICION_TIMEOUTS * self._timeout_s)

    def _measure_lag(self, now: float) -> None:
        """Update `_is_lagging`, which says whether this follower takes too long to catch up with the leader.

        The leader announces its `decided_end` in each heartbeat. This method takes one announced value as a target, and
        times how long this node needs to decide all slots below it. Once the target is reached, the latest announced
        value becomes the next target.
        """
        paxos = self._paxos
        if paxos.decided_end >= self._announced_end or paxos.leader is None or paxos.is_leader:
            self._is_lagging = False
            self._awaited_end = 0
            self._awaited_since = inf
            return

        limit_s = _LAG_TIMEOUTS * self._timeout_s + 2 * paxos.round_trip_timeout_s
        is_late = now - self._awaited_since > limit_s
        if paxos.decided_end >= self._awaited_end:
            self._is_lagging = is_late
            self._awaited_end = self._announced_end
            self._awaited_since = now
        elif is_late:
            self._is_lagging = True

    def _suspect(self, impairment: Impairment, reason: str, now: float) -> None:
        """Set an impairment that expires by itself, because the node cannot observe when the problem is over.

        The impairment expires after `_SUSPICION_TIMEOUTS` election timeouts, unless this method sets it again.
        """
        self._reasons[impairment] = reason
        self._suspected_until[impairment] = now + _SUSPICION_TIMEOUTS * self._timeout_s

    def _expire_suspicions(self, now: float) -> None:
        expired = [impairment for impairment, until in self._suspected_until.items() if now >= until]
        for impairment in expired:
            del self._suspected_until[impairment]
            del self._reasons[impairment]

    def _can_be_spared(self, verdict: Verdict) -> bool:
        """Return whether this node's clients would be better off on another node. For the leader, the answer is no.

        If this node cannot serve every call, its clients should leave, provided that the leader is fit to lead. If this
        node can still serve every call, its clients should leave only if a quorum is healthy. Otherwise, if most nodes
        were impaired, all their clients would move to the few healthy nodes.
        """
        if self._paxos.is_leader:
            return False
        leader = MemberState.decode(self._leader_context)
        if verdict.serves is Serves.EVERYTHING:
            return not leader.lacks_healthy_quorum
        return judge(leader.impairments).may_lead

    def _is_stuck(self, progress: ClusterProgress, wait_s: float) -> bool:
        """Return whether this leader has decided no slot for `wait_s`, although a quorum could have voted.

        A member counts towards that quorum only if it has caught up, is able to vote, and has answered a heartbeat that
        was sent after the `wait_s` had passed. If too few members qualify, the leader is not to blame: any other leader
        would also have to wait for the members that are down, behind or unable to vote.
        """
        if progress.waiting_since is None:
            return False
        reports = progress.reports
        decided_end = self._paxos.decided_end
        answered = progress.replied_since(progress.waiting_since + wait_s + self._routine_wait_s())
        able = [m for m in answered if reports[m].decided_end >= decided_end and judge_report(reports[m]).votes]
        return len(able) > 1 and is_joint_quorum(self._paxos, able)  # a sole voter has nobody to hand over to
