"""Each rule of a membership change by itself. The test plays Paxos; `test_changes.py` runs whole clusters."""

from dataclasses import replace
from math import inf
from unittest.mock import Mock

import pytest
from kvproto import paxos_pb2 as pb

from kvstore.paxos.cluster_configuration import ClusterConfiguration
from kvstore.paxos.effects import ClusterProgress, MemberReport
from kvstore.paxos.types import Ballot, make_acceptor_id
from kvstore.replica.config import Overloaded
from kvstore.replica.leadership.member_state import Impairment
from kvstore.replica.membership.changes import (
    MEMBERS_MAX,
    AddMember,
    Change,
    ChangeOutcome,
    Join,
    ListMembers,
    PromoteMember,
    RaiseVersion,
    Refusal,
    RefusalReason,
    RemoveMember,
    UpdateMember,
    next_configuration,
)
from kvstore.replica.membership.reconfiguration import Coordinator, Membership
from kvstore.replica.messages import ChangeReply, ChangeRequest
from kvstore.system.versions import LATEST_CLUSTER_VERSION
from tests.replica.cluster import replica_config

BALLOT = Ballot(1, 1)
MEMBERS = ClusterConfiguration(
    epoch=5,
    voters=(1, 2, 3),
    learners=(4,),
    addresses={number: f"host:{number}" for number in (1, 2, 3, 4)},
    storage_ids={number: b"disk %d" % number for number in (1, 2, 3, 4)},
    version=LATEST_CLUSTER_VERSION,
)
ADD = AddMember("host:9")
REPLACE_3 = Join(3, "host:3", b"new", replace=True)


@pytest.mark.parametrize(
    ("fields", "change", "reason"),
    [
        ({"learners": tuple(range(4, MEMBERS_MAX + 1))}, ADD, "TOO_MANY_MEMBERS"),
        ({}, Join(0, "host:9", b"new"), "NOT_FOUND"),
        ({}, Join(9, "host:9", b"new", replace=True), "NOT_FOUND"),
        ({}, Join(9, "host:9", b"new", was_member=True), "NOT_FOUND"),
        ({}, Join(3, "host:3", b"new", was_member=True), "NOT_FOUND"),
        ({}, Join(4, "host:4", b"new"), "ID_EXISTS"),
        ({}, Join(3, "host:3", b"disk 3", replace=True), "ID_EXISTS"),
        ({"leaving": (4,)}, Join(4, "host:4", b"disk 4"), "IN_PROGRESS"),
        ({"voters": (3,)}, REPLACE_3, "STILL_ALIVE"),
        ({"storage_ids": {}}, PromoteMember(4), "LEARNER_NOT_READY"),
    ],
)
def test_change_that_the_members_rule_out_is_refused(fields: dict, change: Change, reason: str) -> None:
    assert next_configuration(replace(MEMBERS, **fields), change).reason is RefusalReason[reason]


def test_node_that_names_its_discarded_log_returns_as_a_new_acceptor() -> None:
    changed = next_configuration(MEMBERS, Join(3, "host:3", b"new", replaced_storage_ids=(b"disk 3",)))
    assert {*changed.members} == {*changed.addresses} == {*changed.storage_ids} == {1, 2, 4, make_acceptor_id(3, 1)}
    assert not changed.removed


def test_new_member_gets_an_id_above_all_earlier_ones() -> None:
    assert next_configuration(replace(MEMBERS, removed=(7,)), ADD).learners == (4, 8)


class Leader:
    """The coordinator of node 1 at time 10. All members are healthy, and have answered a heartbeat just after that."""

    def __init__(self, **fields: object) -> None:
        self.members = replace(MEMBERS, **fields)
        self.progress = ClusterProgress(
            1, {}, set(), leader_since=0.0, waiting_since=None, is_transferring=False, election_timeout_s=1.0
        )
        for member in MEMBERS.members:
            self.hear_from(member)
        self.status = Mock(configuration_epoch=MEMBERS.epoch, decided_end=100)
        self.paxos = Mock(
            ballot=BALLOT,
            may_reconfigure=True,
            pending_configuration=None,
            proposal_capacity=1,
            config=Mock(reconfig_delay_slots=4),
            progress=lambda: self.progress,
            status=lambda: self.status,
            configurations=lambda: [None],
        )
        self.outcomes: list[ChangeOutcome] = []
        self.coordinator = Coordinator(
            replica_config(), self.paxos, reply=lambda _to, reply: self.outcomes.append(reply.outcome)
        )

    def hear_from(self, member: int, *, sent_at: float = 10.1, lag_slots: int = 0, **state: object) -> None:
        context = pb.MemberState(**{"durable_epoch": MEMBERS.epoch, "version": LATEST_CLUSTER_VERSION, **state})
        self.progress.reports[member] = MemberReport(sent_at, 100 - lag_slots, lag_slots, context.SerializeToString())
        self.progress.alive.add(member)

    def ask(self, change: Change, *, change_id: str = "id", is_inherited: bool = False, wait_s: float = 0.2) -> str:
        """Return "proposed", "waiting", "done" or the reason of a refusal."""
        self.outcomes.clear()
        self.coordinator.receive(2, ChangeRequest(change_id, MEMBERS.epoch, change, BALLOT, is_inherited), 10.0)
        self.coordinator.run(self.members, 10.0 + wait_s)
        if not self.outcomes:
            return "proposed" if self.paxos.propose.called else "waiting"
        refusal = self.outcomes[0].refusal
        return refusal.reason.name if refusal else "done"


def test_change_is_neither_acknowledged_nor_followed_before_it_is_in_effect_on_the_leader() -> None:
    leader = Leader(change_ids=("earlier",))
    leader.status.configuration_epoch -= 1
    assert leader.ask(ADD, change_id="earlier") == "waiting"
    assert leader.ask(ADD) == "waiting"


def test_leader_that_is_leaving_makes_no_change() -> None:
    leader = Leader(voters=(2, 3), learners=(1, 4), leaving=(1,))
    assert leader.coordinator.run(leader.members, 10.0), "the removal remains to be finished"
    assert leader.ask(ADD) == "waiting"


def test_learner_is_promoted_without_a_request() -> None:
    leader = Leader(promoting=(4,))
    leader.coordinator.run(leader.members, 10.0)
    assert leader.paxos.propose.call_args.args[0].voters == (1, 2, 3, 4)


@pytest.mark.parametrize(
    "report",
    [{"sent_at": 9.0}, {"lag_slots": 10_000}, {"durable_epoch": 4}, {"impairments": [Impairment.STALLED_LOG]}],
    ids=str,
)
def test_learner_that_is_not_ready_is_not_promoted(report: dict) -> None:
    leader = Leader()
    leader.hear_from(4, **report)
    assert leader.ask(PromoteMember(4), wait_s=1.1) == "LEARNER_NOT_READY"


def test_change_needs_a_live_quorum_of_the_old_voters_too() -> None:
    leader = Leader(voters=(1, 2))
    leader.hear_from(2, sent_at=9.0)
    assert leader.ask(RemoveMember(2), wait_s=1.1) == "NO_QUORUM"


@pytest.mark.parametrize(("change", "answer"), [(RemoveMember(9), "NOT_FOUND"), (UpdateMember(2, "host:2"), "done")])
def test_answer_without_a_proposal_needs_a_quorum_that_still_follows(change: Change, answer: str) -> None:
    leader = Leader()
    for member in (2, 3):
        leader.hear_from(member, sent_at=9.0)
    assert leader.ask(change, wait_s=1.1) == "waiting"
    leader.hear_from(2)
    assert leader.ask(change) == answer


def test_member_is_replaced_only_once_it_is_silent_and_a_refusal_is_final() -> None:
    leader = Leader()
    assert leader.ask(REPLACE_3) == "STILL_ALIVE"
    leader.hear_from(3, sent_at=9.9)
    assert leader.ask(REPLACE_3) == "STILL_ALIVE"
    assert leader.ask(REPLACE_3, change_id="second") == "waiting"
    leader.progress.alive.remove(3)
    assert leader.ask(REPLACE_3, change_id="second") == "proposed"


@pytest.mark.parametrize("change", [Join(4, "host:9", b"disk 4"), RemoveMember(4)])
def test_running_learner_may_join_again_or_be_removed(change: Change) -> None:
    assert Leader().ask(change) == "proposed"


def test_inherited_request_is_refused_only_after_the_slots_that_follow_recovery() -> None:
    leader = Leader()
    leader.paxos.may_reconfigure = False
    leader.paxos.pending_configuration = replace(MEMBERS, change_ids=("other",))
    for _ in range(2):
        assert leader.ask(ADD, is_inherited=True) == "waiting"
        leader.status.decided_end += 10


@pytest.mark.parametrize(("change_ids", "answer"), [((), "waiting"), (("",), "waiting"), (("other",), "IN_PROGRESS")])
def test_only_a_requested_change_in_progress_causes_a_refusal(change_ids: tuple[str, ...], answer: str) -> None:
    leader = Leader()
    leader.paxos.may_reconfigure = False
    leader.paxos.pending_configuration = replace(MEMBERS, change_ids=change_ids)
    assert leader.ask(ADD) == answer


def test_request_that_is_not_repeated_is_dropped() -> None:
    assert Leader().ask(ADD, wait_s=60) == "waiting"


@pytest.mark.parametrize(("is_alive", "answer"), [(True, "NO_QUORUM"), (False, "proposed")])
def test_change_may_rely_on_a_voter_short_of_space_only_if_the_cluster_does_already(
    is_alive: bool, answer: str
) -> None:
    leader = Leader()
    leader.hear_from(2, impairments=[Impairment.LOW_DISK_SPACE])
    if not is_alive:
        leader.progress.alive.remove(3)
    assert leader.ask(RemoveMember(3), wait_s=1.1) == answer


def test_refusal_for_an_impaired_voter_needs_no_report_from_a_dead_one() -> None:
    leader = Leader()
    leader.hear_from(2, impairments=[Impairment.STALLED_STATE])
    del leader.progress.reports[3]
    leader.progress.alive.remove(3)
    assert leader.ask(PromoteMember(4), wait_s=1.1) == "NO_QUORUM"


def test_leader_has_work_until_a_decided_change_is_in_effect() -> None:
    leader = Leader()
    leader.paxos.configurations = lambda: [None, None]
    assert leader.coordinator.run(leader.members, 10.0)


def test_follower_acts_on_no_request() -> None:
    follower = Leader()
    follower.progress = None
    assert follower.ask(ADD) == "waiting"


def test_version_rises_neither_above_that_of_a_member_nor_twice() -> None:
    leader = Leader()
    for member in MEMBERS.members:
        leader.hear_from(member, finalizes_upgrades=True)
    assert leader.ask(RaiseVersion(LATEST_CLUSTER_VERSION + 1)) == "VERSION"
    leader.paxos.propose.assert_not_called()


def test_new_leader_lists_the_members_once_all_have_answered_or_had_time_to() -> None:
    leader = Leader()
    leader.progress = replace(leader.progress, leader_since=10.0)
    assert leader.ask(ListMembers()) == "done"
    del leader.progress.reports[4]
    assert leader.ask(ListMembers()) == "waiting"
    leader.hear_from(3, lag_slots=7)
    leader.progress.alive.remove(3)
    assert leader.ask(ListMembers(), wait_s=0.9) == "done"
    listed = [(member.is_reachable, member.lag_slots) for member in leader.outcomes[0].progress]
    assert listed == [(True, 0), (True, 0), (False, 7), (False, 0)]


def test_requests_and_refusals_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvstore.replica.membership.reconfiguration._REQUESTS_MAX", 1)
    leader = Leader()
    for change_id in ("first", "second"):
        assert leader.ask(RemoveMember(9), change_id=change_id) == "NOT_FOUND"
    assert leader.ask(ADD, change_id="first") == "proposed"
    assert leader.ask(ListMembers()) != "done"
    membership, _, _ = follower_with_a_request()
    with pytest.raises(Overloaded):
        membership.request(ADD)


def follower_with_a_request() -> tuple[Membership, Mock, list[ChangeRequest]]:
    """Return a follower's `Membership`, its Paxos and the requests that it has sent."""
    paxos, sent = (
        Mock(
            context=b"",
            leader=2,
            ballot=Ballot(1, 2),
            needs_noop_padding=False,
            progress=lambda: None,
            configurations=lambda: [None],
        ),
        [],
    )
    membership = Membership(replica_config(), paxos, MEMBERS, send=lambda _to, message: sent.append(message))
    membership.request(ADD)
    assert membership.next_deadline() == -inf
    membership.run(0.0)
    return membership, paxos, sent


def test_request_is_repeated_after_a_timeout_and_to_a_new_leader_until_it_is_cancelled() -> None:
    membership, paxos, sent = follower_with_a_request()
    membership.run(0.0)
    assert membership.has_work
    assert membership.next_deadline() > 0
    membership.run(1.0)
    paxos.leader, paxos.ballot = None, Ballot(2, 3)
    membership.run(1.0)
    assert membership.next_deadline() > 1
    assert len(sent) == 2
    paxos.leader = 3
    assert membership.next_deadline() == -inf
    membership.run(1.0)
    membership.cancel(1)
    paxos.ballot = Ballot(3, 3)
    membership.run(1.0)
    assert [request.is_inherited for request in sent] == [False, False, True]


def test_cancelled_requests_do_not_accumulate_without_a_leader() -> None:
    membership, paxos, _ = follower_with_a_request()
    paxos.leader = None
    membership.cancel(membership.request(ADD))
    membership.run(0.0)
    assert not membership._queued


def test_success_counts_once_and_from_any_leader() -> None:
    membership, _, (request,) = follower_with_a_request()
    for refusal in (None, None, Refusal(RefusalReason.IN_PROGRESS, "")):
        membership.receive(3, ChangeReply(request.change_id, ChangeOutcome(MEMBERS, refusal), Ballot(0, 3)), 0.0)
    assert membership.next_deadline() == -inf
    assert [result.outcome.refusal for result in membership.take_results()] == [None]


def test_node_never_returns_to_an_older_configuration() -> None:
    membership, _, _ = follower_with_a_request()
    membership.learn(None)
    membership.learn(replace(MEMBERS, epoch=MEMBERS.epoch - 1))
    assert membership.take_new_configuration() is None
