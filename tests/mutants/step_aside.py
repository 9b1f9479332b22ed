"""Deliberate bugs in stepping aside, full disks and the quota."""

from typing import Final

from kvstore.acceptor_log.space import DiskSpace
from kvstore.paxos.election import Election
from kvstore.paxos.proposer import Proposer
from kvstore.replica import quota
from kvstore.replica.handover import Handover, campaign_delay_s
from kvstore.replica.health import Health
from kvstore.replica.quota import Quota
from tests.mutants.mutant import Edit, Mutant

_SCENARIOS: Final = "tests/sim/test_step_aside.py"

_PRIORITY: Final = "tests/sim/test_leader_priority.py"

MUTANTS: Final = (
    Mutant(
        "keeps leading although nothing is decided",
        Edit(Handover._is_stuck, "if progress.waiting_since is None:", "if True:"),
        test=f"{_SCENARIOS}::test_leader_that_gets_nothing_decided_hands_over",
    ),
    Mutant(
        "keeps leading with a slow disk",
        Edit(Handover._hand_over_if_due, "preferred = fit if self.has_healthy_quorum else []", "preferred = []"),
        test=f"{_SCENARIOS}::test_leader_with_a_slow_disk_hands_over",
    ),
    Mutant(
        "hands over without backing off",
        Edit(Handover._hand_over_if_due, "2 * self._backoff", "self._backoff"),
        test=f"{_SCENARIOS}::test_handovers_slow_down_if_every_leader_is_stuck",
    ),
    Mutant(
        "raises NOSPACE for one full disk",
        Edit(Health._update_alarm, "member_ids: list[int] = []", "member_ids = sorted(map(node_id_of, out_of_disk))"),
        test=f"{_SCENARIOS}::test_full_disk_stops_only_its_node",
    ),
    Mutant(
        "counts a node that is down as having room",
        Edit(Health._update_alarm, "if not progress.is_silent(voter, now)", "if True"),
        test=f"{_SCENARIOS}::test_nospace_is_raised_while_no_quorum_has_room",
    ),
    Mutant(
        "steps aside although it is needed",
        Edit(Health.run, " and self._handover.has_healthy_quorum", ""),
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
        test="tests/replica/test_quota.py::test_put_is_admitted_once_a_follower_has_acknowledged_the_end_of_the_alarm",
    ),
    Mutant(
        "logs the values of puts during NOSPACE",
        Edit(Quota.limit, "_reject_without_logging_values(batch)", "pass"),
        test=f"{_SCENARIOS}::test_nospace_is_raised_while_no_quorum_has_room",
    ),
    Mutant(
        "leaves the batches in flight out of the quota",
        Edit(Quota._added_bytes, "for each in unapplied", "for each in ()"),
        test="tests/replica/test_quota.py::test_batches_in_flight_count_toward_the_quota",
    ),
    Mutant(
        "stores a put whose value was removed during NOSPACE",
        Edit(quota._reject_without_logging_values, "batch.quota_room.SetInParent()", "pass"),
        test="tests/replica/test_quota.py::test_put_that_lost_its_value_is_rejected_even_if_the_alarm_ends_first",
    ),
    # Leader priority
    Mutant(
        "transfers leadership to a voter of equal priority",
        Edit(Handover._hand_over_if_due, "priority > self._priority", "priority >= self._priority"),
        test=f"{_PRIORITY}::test_equal_priorities_cause_no_transfer",
    ),
    Mutant(
        "transfers leadership to a preferred voter as soon as it replies",
        Edit(Handover._hand_over_if_due, "self._preferred_since.get(voter, now)", "-inf"),
        test=f"{_PRIORITY}::test_node_in_a_restart_loop_is_not_made_leader",
    ),
    Mutant(
        "repeats failing transfers to a preferred voter without backoff",
        Edit(Handover._hand_over_if_due, "2 * self._backoff", "2 * self._backoff if is_stuck else 1"),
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
        "campaigns at once with priority 0",
        Edit(campaign_delay_s, "if priority", "if True"),
        test=f"{_PRIORITY}::test_priority_zero_lets_the_others_campaign_first",
    ),
)
