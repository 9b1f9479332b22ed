"""The leader's rules for renewals and expiries, in states that a cluster passes through only briefly."""

from math import inf
from unittest.mock import MagicMock, Mock

import pytest
from kvproto.command_pb2 import CommandBatch, Entry

from kvstore.replica.messages import LeaseAge, RenewLeases, RenewLeasesReply
from kvstore.replica.requests.leases import LeaseManager
from kvstore.replica.requests.stopwatch import Downtime
from kvstore.state.leases import LeaseClock
from tests.replica.cluster import replica_config

TTL_S = 10


class Leader:
    """A `LeaseManager` whose last batch was at time 0. Every lease exists, and none is due."""

    def __init__(self, **settings: float) -> None:
        self.paxos = Mock(is_leader=True)
        self.leases = Mock(
            count=1,
            clock_update_ms=500,
            earliest_expiry_ms=99_000,
            clock=LeaseClock(),
            get=lambda _id: Mock(ttl_s=TTL_S),
        )
        self.leases.due.return_value = [7]
        self.store = Mock(leases=self.leases, applied_end=1)
        self.stopwatch = Mock(started_ms=0, downtime=None, elapsed_ms=lambda now: int(now * 1000))
        self.proposals = Mock(stopwatch=self.stopwatch, in_flight={})
        self.applier = Mock(has_backlog=False, backlog_ballot=(0, 0), may_end_lease=lambda _id: False)
        self.delegation = MagicMock(due_at=inf)  # contains no lease
        self.delegation.due_for_recall.return_value = [7]
        self.replies: list[RenewLeasesReply] = []
        self.manager = LeaseManager(
            replica_config(**settings),
            self.paxos,
            self.store,
            proposals=self.proposals,
            applier=self.applier,
            delegation=self.delegation,
            responses=[],
            send=lambda _to, reply: self.replies.append(reply),
        )

    def decide_next_batch(self, now: float = 0.0, *, slot: int = 0) -> list[Entry]:
        self.proposals.propose_entries = Mock(return_value=Mock(batch=CommandBatch(), decided_in=slot))
        self.manager.propose_due(now)
        assert self.manager.next_proposal_at() == inf, "only one batch may be in flight"
        self.manager.send_replies(0.0)
        return self.proposals.propose_entries.call_args.args[0]


def test_renewal_is_answered_before_its_slot_is_applied_only_if_the_answer_is_certain() -> None:
    leader = Leader()
    lasting, ending, new = 1, 2, 3
    leases = dict.fromkeys((lasting, ending), Mock(ttl_s=TTL_S))
    leader.leases.get = leases.get
    leader.applier.may_end_lease = lambda lease_id: lease_id == ending
    leader.manager.receive(2, RenewLeases(1, (lasting, ending)), 0.0)
    leader.manager.receive(2, RenewLeases(2, (new,)), 0.0)
    leader.decide_next_batch(slot=1)
    assert leader.replies == [RenewLeasesReply(1, {lasting: TTL_S})]
    leases[new] = leases.pop(ending)
    leader.store.applied_end = 2
    leader.manager.send_replies(0.0)
    assert leader.replies[1:] == [RenewLeasesReply(1, {ending: -1}), RenewLeasesReply(2, {new: TTL_S})]


def test_full_batch_answers_exactly_the_leases_that_it_renews(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvstore.replica.requests.leases._RENEWALS_MAX", 1)
    leader = Leader()
    leader.manager.receive(2, RenewLeases(1, (7,)), 0.0)
    leader.manager.receive(2, RenewLeases(2, (7, 8)), 0.0)
    for lease_id, message_ids in ((7, [1, 2]), (8, [2])):
        leader.replies.clear()
        (entry,) = leader.decide_next_batch()
        assert entry.update_leases.renew == [lease_id]
        assert leader.replies == [RenewLeasesReply(number, {lease_id: TTL_S}) for number in message_ids]


@pytest.mark.parametrize(("is_leader", "rejected"), [(True, [2]), (False, [1, 2])])
def test_renewals_are_rejected_by_a_follower_and_by_a_full_queue(is_leader: bool, rejected: list[int]) -> None:
    leader = Leader(pending_requests_max=1)
    leader.paxos.is_leader = is_leader
    for number in (1, 2):
        leader.manager.receive(2, RenewLeases(number, (7,)), 0.0)
    assert leader.replies == [RenewLeasesReply(number, {}) for number in rejected]


@pytest.mark.parametrize(
    ("last_batch_ms", "was_sole_voter", "has_grace"),
    [(0, False, True), (0, True, True), (-inf, False, True), (-inf, True, False), (9900, False, False)],
)
def test_holders_get_a_grace_period_only_after_an_outage(
    last_batch_ms: float, was_sole_voter: bool, has_grace: bool
) -> None:
    leader = Leader()
    leader.leases.earliest_expiry_ms = 0
    leader.leases.due = lambda clock_ms, **_: [7] if clock_ms >= 0 else []
    leader.stopwatch.elapsed_ms = lambda _now: 1000
    leader.stopwatch.started_ms = last_batch_ms
    leader.stopwatch.downtime = Downtime(0, lambda: 0) if was_sole_voter else None
    leader.manager.on_leadership_changed(10.0)
    assert bool(leader.decide_next_batch(10.0)) != has_grace


@pytest.mark.parametrize(
    ("part", "name", "value"),
    [
        ("store", "applied_end", 0),
        ("stopwatch", "started_ms", -inf),
        ("proposals", "in_flight", {1: None}),
        ("applier", "has_backlog", True),
        ("leases", "earliest_expiry_ms", 0),
    ],
)
def test_sole_voter_is_behind_until_its_downtime_has_ended_the_due_leases(part: str, name: str, value: object) -> None:
    leader = Leader()
    assert not leader.manager.is_behind_downtime
    leader.stopwatch.downtime = Downtime(batches_end=1, elapsed_ms=lambda: 0)
    assert not leader.manager.is_behind_downtime
    setattr(getattr(leader, part), name, value)
    assert leader.manager.is_behind_downtime
    leader.leases.count = 0
    assert leader.manager.is_behind_downtime == (name == "applied_end")


def test_cancelled_renewal_leaves_nothing_behind() -> None:
    renewals = Leader(pending_requests_max=1).manager.renewals
    request_id = renewals.add([7, 8])  # a lone request may exceed the limit
    renewals.cancel(request_id)
    renewals.cancel(request_id)
    assert not renewals.has_queued


def test_leases_that_a_reply_omits_are_retried() -> None:
    renewals = Leader().manager.renewals
    renewals.add([7])
    renewals.add([8])
    (message,) = renewals.take_messages(0.0)
    renewals.on_reply(RenewLeasesReply(message.message_id, {7: TTL_S}))
    renewals.sent.retry_all()
    assert [retry.lease_ids for retry in renewals.take_messages(1.0)] == [(8,)]


def test_new_leader_refreshes_the_earliest_deadline_before_its_first_batch() -> None:
    leader = Leader()
    leader.manager.on_leadership_changed(0.0)
    leader.leases.due.assert_called_once()


def leader_that_confirms_a_renewal(**settings: float) -> Leader:
    leader = Leader(**settings)
    leader.delegation.__contains__.return_value = True
    leader.delegation.renew.return_value = TTL_S
    leader.manager.receive(2, RenewLeases(1, (7,)), 0.0)
    return leader


@pytest.mark.parametrize("obstacle", [None, "other leader", "revocation", "recalled", "granted again"])
def test_renewal_is_logged_if_an_unapplied_slot_may_end_the_lease(obstacle: str | None) -> None:
    leader = leader_that_confirms_a_renewal()
    leader.applier.may_end_lease = lambda _id: obstacle == "revocation"
    leader.delegation.__contains__.return_value = obstacle != "recalled"
    leader.delegation.renew.return_value = None if obstacle == "granted again" else TTL_S
    index = leader.store.applied_end + (obstacle == "other leader")
    leader.manager.on_confirmation(leader.paxos.confirm_ballot.return_value, confirmed=True, index=index)
    leader.manager.send_replies(0.0)
    assert leader.replies == ([] if obstacle else [RenewLeasesReply(1, {7: TTL_S})])
    if obstacle:
        assert leader.decide_next_batch()[0].update_leases.renew == [7]
    else:
        assert not leader.manager._queued, "no batch would drain it"


def test_renewal_that_joins_a_recall_is_answered_once_and_frees_its_place() -> None:
    leader = leader_that_confirms_a_renewal(pending_requests_max=1)
    leader.delegation.due_at = 0.0
    assert leader.decide_next_batch()[0].update_leases.renew == [7]
    leader.manager.on_confirmation(leader.paxos.confirm_ballot.return_value, confirmed=True, index=0)
    leader.manager.send_replies(0.0)
    for number in (2, 3):
        leader.manager.receive(2, RenewLeases(number, (7,)), 0.0)
    assert leader.replies == [RenewLeasesReply(1, {7: TTL_S}), RenewLeasesReply(3, {})]


def test_only_the_recalled_lease_of_a_message_is_logged() -> None:
    leader = Leader()
    leader.delegation.__contains__.return_value = True
    leader.delegation.renew.return_value = TTL_S
    leader.delegation.due_at = 0.0
    leader.manager.receive(2, RenewLeases(1, (7, 8)), 0.0)
    assert leader.decide_next_batch()[0].update_leases.renew == [7]
    leader.manager.on_confirmation(leader.paxos.confirm_ballot.return_value, confirmed=True, index=0)
    leader.manager.send_replies(0.0)
    assert leader.replies == [RenewLeasesReply(1, {7: TTL_S}), RenewLeasesReply(1, {8: TTL_S})]


@pytest.mark.parametrize("obstacle", ["no recall", "full queue"])
def test_renewal_that_cannot_join_a_recall_still_waits_for_its_confirmation(obstacle: str) -> None:
    leader = leader_that_confirms_a_renewal(pending_requests_max=1)
    leader.delegation.due_at = inf if obstacle == "no recall" else 0.0
    leader.delegation.__contains__.side_effect = lambda lease_id: lease_id == 7
    if obstacle == "full queue":
        leader.manager.receive(2, RenewLeases(2, (8,)), 0.0)
    assert all(7 not in entry.update_leases.renew for entry in leader.decide_next_batch(1.0))
    leader.manager.on_confirmation(leader.paxos.confirm_ballot.return_value, confirmed=True, index=0)
    leader.manager.send_replies(1.0)
    assert leader.replies[-1] == RenewLeasesReply(1, {7: TTL_S})


def test_renewal_whose_confirmation_has_failed_is_not_answered() -> None:
    leader = leader_that_confirms_a_renewal()
    leader.manager.on_confirmation(leader.paxos.confirm_ballot.return_value, confirmed=False, index=0)
    leader.manager.send_replies(0.0)
    assert leader.replies == []


def test_only_the_leader_tells_the_age_of_a_lease() -> None:
    leader = Leader()
    leader.paxos.is_leader = False
    leader.manager.receive_age(2, LeaseAge(1, 7), 0.0)
    assert leader.replies == []
