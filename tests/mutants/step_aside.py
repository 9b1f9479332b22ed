"""Deliberate bugs in stepping aside, full disks and the quota."""

from typing import Final

from kvstore.acceptor_log.space import DiskSpace
from kvstore.api.client_requests import ClientRequests
from kvstore.api.concurrency import WaitQueues
from kvstore.api.pipeline.write_path import WritePath
from kvstore.api.session import SessionService
from kvstore.api.watch import WatchService
from kvstore.paxos.core import Paxos
from kvstore.paxos.election import Election
from kvstore.paxos.proposer import Proposer
from kvstore.replica.leadership import handover
from kvstore.replica.leadership.handover import Handover, campaign_delay_s
from kvstore.replica.leadership.health import Health
from kvstore.replica.membership import reconfiguration
from kvstore.replica.membership.reconfiguration import Coordinator
from kvstore.replica.replica import Replica
from kvstore.replica.storage import quota
from kvstore.replica.storage.disk_alarm import DiskAlarmProposer
from kvstore.replica.storage.quota import Quota
from kvstore.server.node.loop import NodeLoop
from kvstore.server.node.node import Node
from tests.mutants.mutant import Edit, Mutant

_SCENARIOS: Final = "tests/sim/test_step_aside.py"

_PRIORITY: Final = "tests/sim/test_leader_priority.py"
_STALLS: Final = "tests/sim/test_stalled_state.py"
_LINKS: Final = "tests/sim/test_slow_links.py"
_CLIENTS: Final = "tests/server/node/test_stalled_state.py"

MUTANTS: Final = (
    Mutant(
        "keeps leading although nothing is decided",
        Edit(Health._is_stuck, "if progress.waiting_since is None:", "if True:"),
        test=f"{_SCENARIOS}::test_leader_that_gets_nothing_decided_hands_over",
    ),
    Mutant(
        "keeps leading with a slow disk",
        Edit(handover._rank, "return verdict.fitness, state", "return Fitness.HEALTHY, state"),
        test=f"{_SCENARIOS}::test_leader_with_a_slow_disk_hands_over",
    ),
    Mutant(
        "hands over to a disk that is nearly as slow",
        Edit(Handover._fitter_voters, "if _is_faster_or_preferred(voter, progress)", "if True"),
        test=f"{_SCENARIOS}::test_leader_stays_if_the_other_disks_are_nearly_as_slow",
    ),
    Mutant(
        "hands over without backing off",
        Edit(Handover.run, "2 * self._backoff", "self._backoff"),
        test=f"{_SCENARIOS}::test_handovers_slow_down_if_every_leader_is_stuck",
    ),
    Mutant(
        "raises NOSPACE for one full disk",
        Edit(DiskAlarmProposer.run, "member_ids: list[int] = []", "member_ids = sorted(map(node_id_of, out_of_disk))"),
        test=f"{_SCENARIOS}::test_full_disk_stops_only_its_node",
    ),
    Mutant(
        "counts a node that is down as having room",
        Edit(DiskAlarmProposer.run, "if not progress.is_silent(voter, now)", "if True"),
        test=f"{_SCENARIOS}::test_nospace_is_raised_while_no_quorum_has_room",
    ),
    Mutant(
        "steps aside although it is needed",
        Edit(Health._can_be_spared, "not leader.lacks_healthy_quorum", "True"),
        test=f"{_SCENARIOS}::test_nospace_is_raised_while_no_quorum_has_room",
    ),
    Mutant(
        "restarts on the space that it has just failed with",
        Edit(DiskSpace.on_write_failed, "self._volume.usage().free_bytes + _START_BYTES", "_START_BYTES"),
        test="tests/acceptor_log/test_space.py::test_node_waits_for_more_space_than_it_failed_with",
    ),
    Mutant(
        "rejects puts until the leader itself has applied the end of NOSPACE",
        Edit(Quota.limit, "map(_may_end_alarm, unapplied)", "()"),
        test="tests/replica/storage/test_quota.py::test_put_is_admitted_once_a_follower_has_acknowledged_the_end_of_the_alarm",
    ),
    Mutant(
        "logs the values of puts during NOSPACE",
        Edit(Quota.limit, "_reject_without_logging_values(batch)", "pass"),
        test=f"{_SCENARIOS}::test_nospace_is_raised_while_no_quorum_has_room",
    ),
    Mutant(
        "leaves the batches in flight out of the quota",
        Edit(Quota._added_bytes, "for pending in unapplied", "for pending in ()"),
        test="tests/replica/storage/test_quota.py::test_batches_in_flight_count_toward_the_quota",
    ),
    Mutant(
        "stores a put whose value was removed during NOSPACE",
        Edit(quota._reject_without_logging_values, "batch.quota_room.SetInParent()", "pass"),
        test="tests/replica/storage/test_quota.py::test_put_that_lost_its_value_is_rejected_even_if_the_alarm_ends_first",
    ),
    # A stalled state
    Mutant(
        "stays a stalled leader unless a quorum is in perfect health",
        Edit(Handover._has_working_quorum, "if verdict.votes", "if verdict.fitness is Fitness.HEALTHY"),
        test=f"{_STALLS}::test_leader_hands_over_whatever_else_is_wrong",
    ),
    Mutant(
        "lets sessions resend the writes that wait on a working leader",
        Edit(SessionService._report_progress, "stream.report_progress()", "pass"),
        test="tests/outages/test_control.py::test_leader_stays_if_the_quorum_needs_a_member_behind_a_narrow_link[True]",
    ),
    Mutant(
        "keeps sessions waiting on a follower",
        Edit(Node.notify_progress, "self.replica.leader == self._acceptor_id", "True"),
        test="tests/client/connection/session/test_transient.py::test_stuck_follower_is_left_while_others_write",
    ),
    Mutant(
        "lets sessions resend a value that is still crossing a link",
        Edit(NodeLoop.receive, "self._node.notify_progress()", "pass"),
        test="tests/outages/test_control.py::test_shell_loops_send_each_value_across_a_narrow_link_once",
    ),
    Mutant(
        "waits for the backoff although it has stalled",
        Edit(Handover._due_candidates, ">= timeout_s / 2", ">= self._backoff * timeout_s / 2"),
        test=f"{_STALLS}::test_leader_hands_over_as_fast_after_earlier_stalls",
    ),
    Mutant(
        "keeps the clients of a stalled node unless a quorum is in perfect health",
        Edit(Health._can_be_spared, "if verdict.serves is Serves.EVERYTHING:", "if True:"),
        test=f"{_STALLS}::test_waiter_is_sent_away_and_blocks_nobody",
    ),
    Mutant(
        "serves with a full backlog",
        Edit(Health.check_disk, "is_backlogged and (log or state)", "False"),
        test=f"{_STALLS}::test_node_with_a_stalled_log_serves_until_its_backlog_is_full",
    ),
    Mutant(
        "keeps watches open although it cannot apply",
        Edit(WatchService._end_streams, "in self._calls:", "in ():"),
        test=f"{_STALLS}::test_waiter_is_sent_away_and_blocks_nobody",
    ),
    Mutant(
        "waits for the deletion of a waiter's key although it cannot apply",
        Edit(WaitQueues._wait, "if not self._backend.cannot_apply:", "if True:"),
        test=f"{_STALLS}::test_waiter_is_sent_away_and_blocks_nobody",
    ),
    Mutant(
        "takes writes although it cannot apply",
        Edit(WritePath.enter_window, "if self._backend.cannot_apply:", "if False:"),
        test=f"{_CLIENTS}::test_node_refuses_exactly_the_calls_that_would_wait",
    ),
    Mutant(
        "takes linearizable reads although it cannot apply",
        Edit(ClientRequests.wait_for_read_index, "if self.cannot_apply:", "if False:"),
        test=f"{_CLIENTS}::test_node_refuses_exactly_the_calls_that_would_wait",
    ),
    Mutant(
        "removes a voter that an impaired one cannot replace",
        Edit(reconfiguration._check_impairments, "if is_quorum(target, working):", "if True:"),
        test="tests/replica/membership/test_changes.py::test_change_that_relies_on_an_impaired_voter_is_refused",
    ),
    Mutant(
        "answers a heartbeat with its health from before a pause",
        Edit(Replica.receive, "self.check_health(now)", "pass"),
        test=f"{_STALLS}::test_voter_that_resumes_with_a_stalled_state_does_not_pass_for_healthy",
    ),
    Mutant(
        "believes in a silent leader unless it can campaign",
        Edit(Paxos._on_election_timeout, "self._election.set_leader(None, self._election.ballot)", "pass"),
        test=f"{_STALLS}::test_voter_whose_promise_waits_for_its_disk_gives_up_on_a_silent_leader",
    ),
    Mutant(
        "rejects pre-votes for a leader whose log has stalled",
        Edit(Replica.receive, "self._paxos.on_link_lost(self.leader, now)", "pass"),
        test=f"{_STALLS}::test_leader_with_a_stalled_log_is_replaced_by_voters_that_it_cannot_reach",
    ),
    Mutant(
        "fills the free slots with no-ops ahead of the writes",
        Edit(
            Coordinator._serve,
            "self._find_end_of_earlier_proposals()",
            "self._find_end_of_earlier_proposals(); self.displace_earlier_proposals(now)",
        ),
        test="tests/outages/test_findings.py::test_writes_overtake_the_noops_that_precede_the_refusal_of_an_inherited_change",
    ),
    Mutant(
        "takes a routine checkpoint on equally slow disks for a stall",
        Edit(Health.check_disk, " + self._routine_wait_s()", ""),
        test=f"{_STALLS}::test_checkpoint_on_equally_slow_disks_is_a_stall_only_once_it_is_overdue",
    ),
    Mutant(
        "excuses a stall by the slowest disk",
        Edit(Health._routine_wait_s, "sync_ms = min(", "sync_ms = max("),
        test=f"{_STALLS}::test_disk_that_alone_is_slow_gets_no_more_time_for_a_checkpoint",
    ),
    # Slow links
    Mutant(
        "hands over to a preferred voter with slow links",
        Edit(handover._keeps_up, "is_prompt and ", ""),
        test=f"{_LINKS}::test_preferred_voter_does_not_take_the_leadership_back_while_its_links_are_slow",
    ),
    Mutant(
        "keeps its waiters although it has fallen behind",
        Edit(Health.run, "self._measure_lag(now)", "pass"),
        test=f"{_LINKS}::test_follower_that_falls_behind_sends_its_waiters_away",
    ),
    # Leader priority
    Mutant(
        "transfers leadership to a voter of equal priority",
        Edit(Handover._fitter_voters, "> own_rank", ">= own_rank"),
        test=f"{_PRIORITY}::test_equal_priorities_cause_no_transfer",
    ),
    Mutant(
        "transfers leadership to a preferred voter as soon as it replies",
        Edit(Handover.run, "self._fitter_since.get(voter, now)", "0.0"),
        test=f"{_PRIORITY}::test_node_in_a_restart_loop_is_not_made_leader",
    ),
    Mutant(
        "repeats failing transfers to a preferred voter without backoff",
        Edit(Handover.run, "2 * self._backoff", "2 * self._backoff if impairments else 1"),
        test=f"{_PRIORITY}::test_priority_zero_leads_only_while_no_other_voter_can",
    ),
    Mutant(
        "waits for a silent leader by the adapted timeout",
        Edit(Election.follow, "Delay.LEADER_HEARD", "Delay.CAMPAIGN"),
        test="tests/sim/test_slow_links.py::test_slow_link_does_not_delay_a_later_election",
    ),
    Mutant(
        "bears a quorum's silence for the adapted timeout",
        Edit(
            Proposer.on_heartbeat_reply, "self._detector.heard_from(sender, now)", "self._expect_replies([sender], now)"
        ),
        test="tests/sim/test_slow_links.py::test_slow_link_does_not_keep_a_deaf_leader_in_place",
    ),
    Mutant(
        "hands over to a preferred neighbor that needs the same slow link",
        Edit(Handover._fitter_voters, "self._nearby_minority(progress)", "()"),
        test="tests/outages/test_control.py"
        "::test_priority_causes_no_election_across_the_slow_link_that_the_quorum_needs",
    ),
    Mutant(
        "campaigns at once with priority 0",
        Edit(campaign_delay_s, "if priority", "if True"),
        test=f"{_PRIORITY}::test_priority_zero_lets_the_others_campaign_first",
    ),
)
