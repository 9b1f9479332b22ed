"""Who should lead. Paxos elects any voter; the winner then hands over if another would do better.

Followers replace a leader only when its heartbeats stop, so a leader that can send heartbeats but do little else has
to notice that itself. It hands over to a live, caught-up voter for one of three reasons:

- It is *stuck*: a quorum answers its heartbeats and is not waiting for its disks, yet no slot is decided.
- It is impaired, for example by a slow disk, while that voter is healthy and so is a quorum. Trouble that hits every
  node is reported a little later by the followers, so this must have held for half an election timeout.
- That voter is healthy and has a higher priority. Elections ignore priorities, so that a preferred node that is down
  delays nobody.

The fault may lie elsewhere, or the successor may be unable to win or to stay. Each handover therefore doubles the wait
before this node's next one, so that some leader eventually keeps its ballot. All of this affects only liveness.
"""

from math import inf
from typing import Final

from kvstore.paxos.configurations import is_quorum
from kvstore.paxos.core import Paxos
from kvstore.paxos.effects import ClusterProgress
from kvstore.paxos.messages import Heartbeat
from kvstore.paxos.types import AcceptorId
from kvstore.replica.membership.member_state import Impairment, MemberState, publish

_SUCCESSOR_LAG_SLOTS_MAX: Final = 128  # a successor must fetch the slots that it lacks before it decides any
_BACKOFF_MAX: Final = 64
# Durations in election timeouts.
_WAIT_TIMEOUTS: Final = 3  # before a handover; multiplied by the backoff
_BACKOFF_RESET_TIMEOUTS: Final = 30  # without a handover; multiplied by the backoff
_NO_PROGRESS_TIMEOUTS: Final = 10  # how long a node counts as impaired after it was stuck


def campaign_delay_s(priority: int, election_timeout_s: float) -> float:
    """Return `PaxosConfig.campaign_delay_s`: with priority 0, long enough for every other voter's timer to fire."""
    return 0.0 if priority else 1.5 * election_timeout_s


def best_successor(paxos: Paxos) -> AcceptorId | None:
    """Return the fittest live voter; None if there is none or this node is not the leader."""
    if (progress := paxos.progress()) is None:
        return None
    return max(_live_voters(paxos, progress), key=lambda voter: _rank(voter, progress), default=None)


class Handover:
    """Tells the leader how fit this node is to lead and, on the leader, acts on what the others say.

    Attributes:
        impairment: What `Health` has found.
    """

    def __init__(self, paxos: Paxos, *, priority: int) -> None:
        self._paxos = paxos
        self._priority = priority
        self.impairment = Impairment.NONE
        self._leader_context = b""  # of the latest leader, which may be this node
        self._preferred_since: dict[AcceptorId, float] = {}  # the voters that would do better than this leader
        self._no_progress_until = -inf
        self._handed_over_at = -inf
        self._backoff = 1
        publish(paxos, priority=priority)

    @property
    def has_healthy_quorum(self) -> bool:
        """Whether the latest leader found a quorum of live voters that are not impaired."""
        return not MemberState.decode(self._leader_context).lacks_healthy_quorum

    def made_no_progress(self, now: float) -> bool:
        """Return whether this node recently handed over because it was stuck."""
        return now < self._no_progress_until

    def decline_leadership(self) -> None:
        """Report priority 0 from now on, so that a node that is about to stop is not handed leadership."""
        publish(self._paxos, priority=0)

    def on_heartbeat(self, heartbeat: Heartbeat, now: float) -> None:
        """Note a heartbeat that Paxos has handled."""
        if heartbeat.ballot != self._paxos.ballot:
            return
        self._leader_context = heartbeat.context
        # A former leader that was stuck stays impaired for as long as it cannot follow the new one either.
        if now < self._no_progress_until and self._paxos.decided_end < heartbeat.decided_end:
            self._no_progress_until = max(self._no_progress_until, now + 2 * self._paxos.config.election_timeout_s)

    def run(self, now: float) -> None:
        """Publish this node's impairment and, as leader, hand over if there is a reason to."""
        paxos = self._paxos
        impairment = self.impairment or (Impairment.NO_PROGRESS if self.made_no_progress(now) else Impairment.NONE)
        publish(paxos, impairment=impairment)
        progress = paxos.progress()
        if progress is None or progress.is_transferring:
            self._preferred_since.clear()
            return
        states = {member: MemberState.decode(report.context) for member, report in progress.reports.items()}
        impaired = [member for member, state in states.items() if state.impairment]
        voters = [voter for entry in paxos.configurations() for voter in entry.configuration.voters]
        healthy = [voter for voter in voters if voter not in impaired and not progress.is_silent(voter, now)]
        publish(paxos, lacks_healthy_quorum=not self._is_quorum(healthy))
        self._leader_context = paxos.context
        self._hand_over_if_due(progress, states, now)

    def _hand_over_if_due(self, progress: ClusterProgress, states: dict[AcceptorId, MemberState], now: float) -> None:
        timeout_s = progress.election_timeout_s
        if now - self._handed_over_at >= _BACKOFF_RESET_TIMEOUTS * self._backoff * timeout_s:
            self._backoff = 1
        wait_s = _WAIT_TIMEOUTS * self._backoff * timeout_s
        caught_up = [
            voter
            for voter in _live_voters(self._paxos, progress)
            if voter in states and progress.reports[voter].lag_slots <= _SUCCESSOR_LAG_SLOTS_MAX
        ]
        fit = [voter for voter in caught_up if not states[voter].impairment]
        is_impaired = bool(states[self._paxos.config.acceptor_id].impairment)
        if is_impaired:
            preferred = fit if self.has_healthy_quorum else []
        else:
            preferred = [voter for voter in fit if states[voter].priority > self._priority]
        since = self._preferred_since = {voter: self._preferred_since.get(voter, now) for voter in preferred}

        is_stuck = self._is_stuck(progress, wait_s)
        if is_stuck:
            candidates = caught_up
        elif is_impaired:
            is_due = now - min(since.values(), default=now) >= timeout_s / 2 and now - self._handed_over_at >= wait_s
            candidates = preferred if is_due else []
        elif now - min(since.values(), default=now) >= wait_s:
            # A better voter whose first reply merely came a little later saves a second transfer.
            candidates = [voter for voter in since if now - since[voter] > wait_s - timeout_s]
        else:
            return
        if not candidates:
            return
        successor = max(candidates, key=lambda voter: _rank(voter, progress))
        # A leader in trouble does not wait for its slots in flight. The successor's phase 1 recovers them.
        self._paxos.transfer_leadership(successor, now, at_once=is_stuck or is_impaired)
        self._handed_over_at, self._backoff = now, min(2 * self._backoff, _BACKOFF_MAX)
        if is_stuck:
            self._no_progress_until = now + _NO_PROGRESS_TIMEOUTS * timeout_s

    def _is_stuck(self, progress: ClusterProgress, wait_s: float) -> bool:
        """Return whether a quorum that could vote answered heartbeats `wait_s` after the last sign of progress.

        A member that lags or waits for its disk may be unable to vote yet. Another leader would wait for it too.
        """
        if progress.waiting_since is None:
            return False
        answered = progress.replied_since(progress.waiting_since + wait_s)
        reports, decided_end = progress.reports, self._paxos.decided_end
        able = [m for m in answered if reports[m].decided_end >= decided_end and not reports[m].is_syncing]
        return len(able) > 1 and self._is_quorum(able)  # a leader that is alone has nobody to hand over to

    def _is_quorum(self, members: list[AcceptorId]) -> bool:
        return all(is_quorum(entry.configuration, members) for entry in self._paxos.configurations())


def _live_voters(paxos: Paxos, progress: ClusterProgress) -> list[AcceptorId]:
    voters = paxos.configurations()[0].configuration.voters
    return [voter for voter in voters if voter in progress.alive and voter != paxos.config.acceptor_id]


def _rank(voter: AcceptorId, progress: ClusterProgress) -> tuple[bool, int, int, int]:
    """Order successors by health, then priority, then progress."""
    report = progress.reports.get(voter)
    if report is None:
        return True, 0, 0, -voter
    state = MemberState.decode(report.context)
    priority = state.priority if report.lag_slots <= _SUCCESSOR_LAG_SLOTS_MAX else 0
    return not state.impairment, priority, report.decided_end, -voter
