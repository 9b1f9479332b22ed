"""When a leader ends leases: each at its time, none before it, a bounded number at once."""

from math import inf

import pytest
from kvproto.command_pb2 import ExpireLeases

from kvstore.paxos.types import Ballot, NodeId
from kvstore.replica import lease_expiry
from kvstore.replica.lease_expiry import LeaseTimers
from kvstore.state import Lease

OLD, MINE, NEWER = (Ballot(round_, NodeId(1)) for round_ in (3, 5, 7))


def leading(*leases: Lease, now: float = 100.0) -> LeaseTimers:
    """A leader whose first batch is applied."""
    timers = LeaseTimers(clock_drift_max=0.0)
    timers.on_elected(MINE, leases, now)
    timers.on_applied([], newest=MINE, now=now)
    return timers


def test_a_lease_ends_after_its_ttl_and_not_before() -> None:
    timers = leading(Lease(7, 10), Lease(8, 20))
    assert timers.next_deadline() == 110.0
    assert timers.take_due(109.99, applied_end=50) is None
    assert timers.take_due(110.0, applied_end=50) == ExpireLeases(ids=[7], applied_end=50)
    timers.on_applied([Lease(7, 0)], newest=MINE, now=110.1)
    assert timers.next_deadline() == 120.0


def test_a_lease_lasts_longer_by_as_much_as_two_clocks_may_drift_apart() -> None:
    """Its owner is told nothing of that, and can still renew it."""
    timers = LeaseTimers(clock_drift_max=0.2)
    timers.on_elected(MINE, [Lease(7, 4)], 100.0)
    timers.on_applied([], newest=MINE, now=100.0)
    assert timers.next_deadline() == 105.0
    assert timers.remaining_s(7, 104.5) == 0.0
    assert timers.renew(7, 104.5) == 4
    assert timers.take_due(109.4, applied_end=50) is None
    assert timers.take_due(109.5, applied_end=50) == ExpireLeases(ids=[7], applied_end=50)


def test_clocks_do_not_drift_at_their_worst_for_long() -> None:
    """An hour, a second while one of them is set right, and a thousandth."""
    timers = LeaseTimers(clock_drift_max=0.1)
    timers.on_elected(MINE, [Lease(7, 3600)], 0.0)
    timers.on_applied([], newest=MINE, now=0.0)
    assert timers.next_deadline() == 3600 + 1 + 3.6


def test_a_renewal_begins_the_ttl_anew() -> None:
    timers = leading(Lease(7, 10))
    assert timers.renew(7, 109.0) == 10
    assert timers.remaining_s(7, 111.5) == 7.5
    assert timers.take_due(110.0, applied_end=50) is None
    assert timers.next_deadline() == 119.0
    assert timers.take_due(119.0, applied_end=50) == ExpireLeases(ids=[7], applied_end=50)


def test_a_lease_that_is_due_and_not_yet_proposed_can_still_be_renewed() -> None:
    timers = leading(Lease(7, 10))
    assert timers.remaining_s(7, 115.0) == 0.0
    assert timers.renew(7, 115.0) == 10
    assert timers.take_due(115.0, applied_end=50) is None


def test_no_lease_is_answered_for_while_its_end_is_on_its_way() -> None:
    timers = leading(Lease(7, 10), Lease(8, 20))
    timers.take_due(110.0, applied_end=50)
    assert not timers.is_stable(7)
    assert timers.is_stable(8)
    timers.on_applied([Lease(7, 0)], newest=MINE, now=110.1)
    assert timers.is_stable(7)
    assert timers.renew(7, 110.1) is None
    assert timers.remaining_s(7, 110.1) is None


def test_one_expiry_is_on_its_way_at_a_time(monkeypatch: pytest.MonkeyPatch) -> None:
    """The longest overdue go first."""
    monkeypatch.setattr(lease_expiry, "_EXPIRED_MAX", 2)
    timers = leading(Lease(1, 12), Lease(2, 10), Lease(3, 11))
    assert timers.take_due(200.0, applied_end=50) == ExpireLeases(ids=[2, 3], applied_end=50)
    assert timers.next_deadline() == inf
    assert timers.take_due(200.0, applied_end=50) is None
    timers.on_applied([Lease(2, 0), Lease(3, 0)], newest=MINE, now=200.0)
    assert timers.take_due(200.0, applied_end=51) == ExpireLeases(ids=[1], applied_end=51)


def test_a_turn_looks_at_a_bounded_number_of_renewed_leases(monkeypatch: pytest.MonkeyPatch) -> None:
    """All stand in the queue under their first deadline; the turns after that move them, and one that is due waits."""
    monkeypatch.setattr(lease_expiry, "_SCANNED_MAX", 2)
    timers = leading(Lease(1, 10), Lease(2, 10), Lease(3, 10), Lease(4, 10))
    for lease_id in (1, 2, 3):
        timers.renew(lease_id, 105.0)
    assert timers.take_due(110.0, applied_end=50) is None
    assert timers.next_deadline() == 110.0
    assert timers.take_due(110.0, applied_end=50) == ExpireLeases(ids=[4], applied_end=50)


def test_a_new_leader_begins_every_lease_anew() -> None:
    timers = leading(Lease(7, 10))
    timers.on_elected(NEWER, [Lease(7, 10)], 109.0)
    timers.on_applied([], newest=NEWER, now=109.1)
    assert timers.next_deadline() == 119.0


def test_a_new_leader_answers_for_leases_once_a_batch_of_its_own_is_applied() -> None:
    """So that no earlier leader can end them any more. Where nobody writes, it proposes one that does nothing."""
    timers = LeaseTimers(clock_drift_max=0.0)
    timers.on_elected(MINE, [Lease(7, 10)], 100.0)
    assert not timers.is_stable(7)
    assert timers.is_stable(8), "there is no such lease, whoever leads"
    assert timers.next_deadline() == -inf
    assert timers.take_due(100.0, applied_end=50) == ExpireLeases(applied_end=50)
    assert timers.next_deadline() == inf
    timers.on_applied([], newest=OLD, now=100.1)
    assert not timers.is_stable(7)
    timers.on_applied([], newest=MINE, now=100.2)
    assert timers.is_stable(7)
    assert timers.next_deadline() == 110.0


def test_a_leader_without_leases_has_nothing_to_propose() -> None:
    timers = LeaseTimers(clock_drift_max=0.0)
    timers.on_elected(MINE, [], 100.0)
    assert timers.next_deadline() == inf
    assert timers.take_due(1000.0, applied_end=50) is None


def test_a_node_that_does_not_lead_keeps_no_time() -> None:
    timers = leading(Lease(7, 10))
    timers.on_leadership_lost()
    timers.on_applied([Lease(8, 10)], newest=NEWER, now=101.0)
    assert timers.next_deadline() == inf
    assert timers.take_due(1000.0, applied_end=50) is None


def test_an_id_that_is_granted_again_is_another_lease() -> None:
    """The first had longer to live; what was proposed to end it does not meet the second."""
    timers = leading(Lease(7, 10))
    timers.take_due(110.0, applied_end=50)
    timers.on_applied([Lease(7, 5)], newest=MINE, now=111.0)
    assert timers.is_stable(7)
    assert timers.take_due(115.9, applied_end=51) is None
    assert timers.take_due(116.0, applied_end=51) == ExpireLeases(ids=[7], applied_end=51)


def test_leases_that_were_revoked_early_leave_nothing_behind(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lease_expiry, "_SCANNED_MAX", 4)
    timers = leading()
    for lease_id in range(1, 101):
        timers.on_applied([Lease(lease_id, 1000)], newest=MINE, now=100.0)
        timers.on_applied([Lease(lease_id, 0)], newest=MINE, now=100.0)
    assert timers.next_deadline() == inf, "every fifth cleans up"
