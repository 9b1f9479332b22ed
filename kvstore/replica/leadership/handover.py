"""Automatic leadership transfer. Paxos can elect any voter, and the winner hands over if a caught-up voter is fitter.

`Replica.check_health` calls `Handover.run` periodically. `health.py` defines `Fitness`, whose two worst levels are
*retiring* (about to stop or pause) and *stalled* (unable to make progress for now). A *working* voter answers
heartbeats and can be relied on to vote (`Verdict.votes`).

A voter is *fitter* than another if it has a better `Fitness`, or the same `Fitness` and a higher priority. Elections
ignore fitness and priority, so that a preferred node that is down cannot delay an election.

Unless it is retiring, the leader hands over only if the working voters are a quorum, because the successor could not
win otherwise. A leader that is cut off from some voters cannot count them as working, so it might never hand over, even
if its own disk has stalled. The followers can then elect a new leader without a handover: while the leader reports that
it is not a working voter itself, they grant pre-votes to other candidates (`Replica.receive`).

Once a voter is fitter, the leader waits before it hands over. How long depends on the leader's own fitness:

- A retiring leader does not wait.
- A stalled leader waits half an election timeout, in case its followers are about to report the same trouble.
- Any other leader waits several election timeouts. Each handover doubles this wait, because the successor may lose the
  election or soon lose the leadership again, and leadership should not keep changing.

All of this affects only liveness.
"""

from math import inf
from typing import Final

from kvstore.paxos.core import Paxos
from kvstore.paxos.effects import ClusterProgress, MemberReport
from kvstore.paxos.types import AcceptorId
from kvstore.replica.leadership.health import ROUTINE_SYNCS, VERDICTS, Fitness, is_joint_quorum, judge, live_verdicts
from kvstore.replica.leadership.member_state import Impairment, MemberState, publish

# A member that lacks more slots than this has not caught up. It is neither preferred as leader nor promoted to voter,
# because it would have to fetch those slots before it could be of use.
CAUGHT_UP_LAG_SLOTS_MAX: Final = 128
# A member is preferred as a successor only if its round trip to the leader takes at most this fraction of an election
# timeout. The rest of the timeout is a safety margin.
_PROMPT_TIMEOUTS: Final = 0.75
_BACKOFF_MAX: Final = 64  # the largest factor by which repeated handovers lengthen the wait
# These two durations are in election timeouts, and are multiplied by `Handover._backoff`.
_WAIT_TIMEOUTS: Final = 3  # how long another voter must have been fitter before an ordinary handover
_BACKOFF_RESET_TIMEOUTS: Final = 30  # the backoff is reset after this long without a handover


def campaign_delay_s(priority: int, election_timeout_s: float) -> float:
    """Return the value of `PaxosConfig.campaign_delay_s` for a node with this priority.

    A node with priority 0 delays its campaign long enough for every other voter's election timer to fire first.
    """
    return 0.0 if priority else 1.5 * election_timeout_s


def best_successor(paxos: Paxos) -> AcceptorId | None:
    """Return the fittest live voter; None if there is none or this node is not the leader."""
    if (progress := paxos.progress()) is None:
        return None
    return _fittest(_live_voters(paxos, progress), progress)


class Handover:
    """Publishes this node's priority and, on the leader, picks a successor from the members' reports."""

    def __init__(self, paxos: Paxos, *, priority: int) -> None:
        self._paxos = paxos
        self._fitter_since: dict[AcceptorId, float] = {}  # since when each voter has been fitter than this leader
        self._could_lead_at = -inf  # when this node's `Verdict.may_lead` was last true
        self._handed_over_at = -inf
        self._decided_end_at_handover = 0
        self._backoff = 1  # multiplies the wait, and doubles with each handover
        publish(paxos, priority=priority)

    @property
    def wait_timeouts(self) -> int:
        """How many election timeouts a leader that is neither retiring nor stalled waits before a handover."""
        return _WAIT_TIMEOUTS * self._backoff

    @property
    def patience_timeouts(self) -> int:
        """How many election timeouts this node may lead without deciding a slot, before it counts as stuck.

        The backoff applies only if no slot has been decided since this node's last handover, which suggests that the
        other voters are stuck too. Otherwise a stuck node whose priority keeps winning it the leadership back would
        stop all writes for twice as long each time.
        """
        if self._paxos.decided_end > self._decided_end_at_handover:
            return _WAIT_TIMEOUTS
        return self.wait_timeouts

    def run(self, now: float) -> None:
        """On the leader, start a handover once another voter has been fitter than this node for long enough.

        The module docstring has the exact conditions.
        """
        paxos = self._paxos
        progress = paxos.progress()
        if progress is None or progress.is_transferring:
            self._fitter_since.clear()
            return

        timeout_s = progress.election_timeout_s
        if now - self._handed_over_at >= _BACKOFF_RESET_TIMEOUTS * self._backoff * timeout_s:
            self._backoff = 1

        impairments = MemberState.decode(paxos.context).impairments
        verdict = judge(impairments)
        if verdict.may_lead:
            self._could_lead_at = now
        is_retiring = verdict.fitness is Fitness.RETIRING

        fitter = self._fitter_voters(progress, impairments)
        if fitter and not is_retiring and not self._has_working_quorum(progress, now):
            fitter = []
        self._fitter_since = {voter: self._fitter_since.get(voter, now) for voter in fitter}
        candidates = self._due_candidates(now, timeout_s=timeout_s, is_retiring=is_retiring)
        successor = _fittest(candidates, progress)
        if successor is None:
            return

        # A leader whose disk or progress is impaired does not wait for its slots in flight to be decided. The
        # successor's phase 1 recovers them.
        is_in_trouble = any(VERDICTS[impairment].fitness is not Fitness.RETIRING for impairment in impairments)
        paxos.transfer_leadership(successor, now, at_once=is_in_trouble)
        self._handed_over_at = now
        self._decided_end_at_handover = paxos.decided_end
        self._backoff = min(2 * self._backoff, _BACKOFF_MAX)

    def _fitter_voters(self, progress: ClusterProgress, impairments: tuple[Impairment, ...]) -> list[AcceptorId]:
        """Return the live voters that would lead better than this node, which has these `impairments`."""
        own_rank = _rank(self._paxos.config.acceptor_id, progress)
        # Leave out the voters that have not answered a heartbeat of this leader yet, because their health is unknown.
        # If such a voter were about to stop or pause, it would hand the leadership straight back.
        voters = [voter for voter in _live_voters(self._paxos, progress) if voter in progress.reports]
        fitter = [voter for voter in voters if _rank(voter, progress) > own_rank]
        if impairments == (Impairment.SLOW_DISK,):
            return [voter for voter in fitter if _is_faster_or_preferred(voter, progress)]
        if fitter and not impairments:
            nearby = self._nearby_minority(progress)
            return [voter for voter in fitter if voter not in nearby]
        return fitter

    def _due_candidates(self, now: float, *, timeout_s: float, is_retiring: bool) -> list[AcceptorId]:
        """Return the fitter voters from which to choose a successor, or an empty list while this leader should wait."""
        if not self._fitter_since:
            return []
        first_fitter_at = min(self._fitter_since.values())
        stalled_s = now - max(first_fitter_at, self._could_lead_at)
        if is_retiring or stalled_s >= timeout_s / 2:
            return list(self._fitter_since)
        if now - first_fitter_at < self.wait_timeouts * timeout_s:
            return []
        # The wait is over for the voter that was first seen to be fitter. Other voters may have been seen later only
        # because their first reply was slower. So also include the voters that were seen up to an election timeout
        # after the first. If one of those voters is the fittest, choosing it now saves a second handover.
        return [voter for voter, since in self._fitter_since.items() if since < first_fitter_at + timeout_s]

    def _nearby_minority(self, progress: ClusterProgress) -> list[AcceptorId]:
        """Return the members that would be no better as leader, because they are behind the same slow link.

        A member is *nearby* if its round trip to the leader takes at most the configured election timeout. If the
        leader and the nearby members together are a quorum, return an empty list.

        Otherwise, return the nearby members. The leader can then reach a quorum only over a slow link, and a nearby
        member would depend on the same link. So a healthy leader does not hand over to these members, even if they have
        a higher priority.
        """
        limit_s = self._paxos.config.election_timeout_s
        reports = progress.reports
        nearby = [member for member in progress.alive if member in reports and reports[member].round_trip_s <= limit_s]
        if is_joint_quorum(self._paxos, {progress.leader, *nearby}):
            return []
        return nearby

    def _has_working_quorum(self, progress: ClusterProgress, now: float) -> bool:
        working = [member for member, verdict in live_verdicts(progress, now).items() if verdict.votes]
        return is_joint_quorum(self._paxos, working)


def _live_voters(paxos: Paxos, progress: ClusterProgress) -> list[AcceptorId]:
    """Return the voters, other than this leader, that are alive."""
    voters = paxos.configurations()[0].configuration.voters
    return [voter for voter in voters if voter in progress.alive and voter != paxos.config.acceptor_id]


def _rank(voter: AcceptorId, progress: ClusterProgress) -> tuple[Fitness, int]:
    """Return a voter's fitness and priority.

    A voter that has not reported, is behind or answers slowly ranks as `Fitness.STALLED` at best, with priority 0.
    """
    if (report := progress.reports.get(voter)) is None:
        return Fitness.STALLED, 0
    state = MemberState.decode(report.context)
    verdict = judge(state.impairments)
    if verdict.may_lead and _keeps_up(report, progress):
        return verdict.fitness, state.priority
    return min(verdict.fitness, Fitness.STALLED), 0


def _is_faster_or_preferred(voter: AcceptorId, progress: ClusterProgress) -> bool:
    """Return whether a voter has a much faster disk than the leader, or a higher priority.

    This compares the measured sync times, and not whether each node reports `SLOW_DISK`. If two similar disks are both
    near the threshold for `SLOW_DISK`, they would take turns at counting as slow, and leadership would move back and
    forth.
    """
    leader_state = MemberState.decode(progress.reports[progress.leader].context)
    voter_state = MemberState.decode(progress.reports[voter].context)
    is_much_faster = ROUTINE_SYNCS * voter_state.sync_ms < leader_state.sync_ms
    return is_much_faster or voter_state.priority > leader_state.priority


def _keeps_up(report: MemberReport, progress: ClusterProgress) -> bool:
    """Return whether a member has caught up and answers in time."""
    is_prompt = report.round_trip_s <= _PROMPT_TIMEOUTS * progress.election_timeout_s
    return is_prompt and report.lag_slots <= CAUGHT_UP_LAG_SLOTS_MAX


def _fittest(voters: list[AcceptorId], progress: ClusterProgress) -> AcceptorId | None:
    """Return the voter of the highest rank, or None if `voters` is empty.

    Ties go to a voter that is not syncing its log, then to the voter with the most decided slots, then to the lowest
    id.
    """

    def key(voter: AcceptorId) -> tuple[tuple[Fitness, int], bool, int, int]:
        report = progress.reports.get(voter)
        is_idle = report is not None and not report.is_syncing
        decided_end = 0 if report is None else report.decided_end
        return _rank(voter, progress), is_idle, decided_end, -voter

    return max(voters, key=key, default=None)
