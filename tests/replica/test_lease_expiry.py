"""The leader's lease timers."""

from math import inf

import pytest
from kvproto.command_pb2 import ExpireLeases

from kvstore.paxos.types import Ballot, NodeId
from kvstore.replica import lease_expiry
from kvstore.replica.lease_expiry import LeaseTimers
from kvstore.state import Lease

OLD, CURRENT, NEWER = (Ballot(round_, NodeId(1)) for round_ in (3, 5, 7))


def leader_timers(*leases: Lease, now: float = 100.0) -> LeaseTimers:
    """Return the timers of a leader whose first batch is applied."""
    timers = LeaseTimers(clock_drift_max=0.0)
    timers.on_elected(CURRENT, leases, now)
    timers.on_applied([], newest=CURRENT, now=now)
    return timers


def test_lease_expires_exactly_at_ttl() -> None:
    timers = leader_timers(Lease(7, 10), Lease(8, 20))
    assert timers.next_deadline() == 110.0
    assert timers.take_due(109.99, applied_end=50) is None
    assert timers.take_due(110.0, applied_end=50) == ExpireLeases(ids=[7], applied_end=50)
    timers.on_applied([Lease(7, 0)], newest=CURRENT, now=110.1)
    assert timers.next_deadline() == 120.0


def test_expiry_allows_for_clock_drift() -> None:
    timers = LeaseTimers(clock_drift_max=0.2)
    timers.on_elected(CURRENT, [Lease(7, 4)], 100.0)
    timers.on_applied([], newest=CURRENT, now=100.0)
    assert timers.next_deadline() == 105.0
    assert timers.remaining_s(7, 104.5) == 0.0
    assert timers.renew(7, 104.5) == 4
    assert timers.take_due(109.4, applied_end=50) is None
    assert timers.take_due(109.5, applied_end=50) == ExpireLeases(ids=[7], applied_end=50)


def test_drift_margin_is_capped_for_long_ttls() -> None:
    timers = LeaseTimers(clock_drift_max=0.1)
    timers.on_elected(CURRENT, [Lease(7, 3600)], 0.0)
    timers.on_applied([], newest=CURRENT, now=0.0)
    assert timers.next_deadline() == 3600 + 1 + 3.6


def test_renewal_restarts_ttl() -> None:
    timers = leader_timers(Lease(7, 10))
    assert timers.renew(7, 109.0) == 10
    assert timers.remaining_s(7, 111.5) == 7.5
    assert timers.take_due(110.0, applied_end=50) is None
    assert timers.next_deadline() == 119.0
    assert timers.take_due(119.0, applied_end=50) == ExpireLeases(ids=[7], applied_end=50)


def test_overdue_lease_is_renewable_until_expiry_is_proposed() -> None:
    timers = leader_timers(Lease(7, 10))
    assert timers.remaining_s(7, 115.0) == 0.0
    assert timers.renew(7, 115.0) == 10
    assert timers.take_due(115.0, applied_end=50) is None


def test_lease_is_unstable_while_expiry_is_in_flight() -> None:
    timers = leader_timers(Lease(7, 10), Lease(8, 20))
    timers.take_due(110.0, applied_end=50)
    assert not timers.is_stable(7)
    assert timers.is_stable(8)
    timers.on_applied([Lease(7, 0)], newest=CURRENT, now=110.1)
    assert timers.is_stable(7)
    assert timers.renew(7, 110.1) is None
    assert timers.remaining_s(7, 110.1) is None


def test_one_bounded_expiry_is_in_flight_at_a_time(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lease_expiry, "_EXPIRED_MAX", 2)
    timers = leader_timers(Lease(1, 12), Lease(2, 10), Lease(3, 11))
    assert timers.take_due(200.0, applied_end=50) == ExpireLeases(ids=[2, 3], applied_end=50)
    assert timers.next_deadline() == inf
    assert timers.take_due(200.0, applied_end=50) is None
    timers.on_applied([Lease(2, 0), Lease(3, 0)], newest=CURRENT, now=200.0)
    assert timers.take_due(200.0, applied_end=51) == ExpireLeases(ids=[1], applied_end=51)


def test_heap_scan_is_bounded_per_call(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lease_expiry, "_SCANNED_MAX", 2)
    timers = leader_timers(Lease(1, 10), Lease(2, 10), Lease(3, 10), Lease(4, 10))
    for lease_id in (1, 2, 3):
        timers.renew(lease_id, 105.0)
    assert timers.take_due(110.0, applied_end=50) is None
    assert timers.next_deadline() == 110.0
    assert timers.take_due(110.0, applied_end=50) == ExpireLeases(ids=[4], applied_end=50)


def test_reelection_restarts_ttl() -> None:
    timers = leader_timers(Lease(7, 10))
    timers.on_elected(NEWER, [Lease(7, 10)], 109.0)
    timers.on_applied([], newest=NEWER, now=109.1)
    assert timers.next_deadline() == 119.0


def test_leases_are_unstable_until_own_batch_is_applied() -> None:
    timers = LeaseTimers(clock_drift_max=0.0)
    timers.on_elected(CURRENT, [Lease(7, 10)], 100.0)
    assert not timers.is_stable(7)
    assert timers.is_stable(8), "lease 8 does not exist"
    assert timers.next_deadline() == -inf
    assert timers.take_due(100.0, applied_end=50) == ExpireLeases(applied_end=50)
    assert timers.next_deadline() == inf
    timers.on_applied([], newest=OLD, now=100.1)
    assert not timers.is_stable(7)
    timers.on_applied([], newest=CURRENT, now=100.2)
    assert timers.is_stable(7)
    assert timers.next_deadline() == 110.0


def test_leader_without_leases_proposes_nothing() -> None:
    timers = LeaseTimers(clock_drift_max=0.0)
    timers.on_elected(CURRENT, [], 100.0)
    assert timers.next_deadline() == inf
    assert timers.take_due(1000.0, applied_end=50) is None


def test_follower_has_no_timers() -> None:
    timers = leader_timers(Lease(7, 10))
    timers.on_leadership_lost()
    timers.on_applied([Lease(8, 10)], newest=NEWER, now=101.0)
    assert timers.next_deadline() == inf
    assert timers.take_due(1000.0, applied_end=50) is None


def test_regranted_id_gets_a_new_deadline() -> None:
    timers = leader_timers(Lease(7, 10))
    timers.take_due(110.0, applied_end=50)
    timers.on_applied([Lease(7, 5)], newest=CURRENT, now=111.0)
    assert timers.is_stable(7)
    assert timers.take_due(115.9, applied_end=51) is None
    assert timers.take_due(116.0, applied_end=51) == ExpireLeases(ids=[7], applied_end=51)


def test_revoked_leases_are_purged_from_heap(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lease_expiry, "_SCANNED_MAX", 4)
    timers = leader_timers()
    for lease_id in range(1, 101):
        timers.on_applied([Lease(lease_id, 1000)], newest=CURRENT, now=100.0)
        timers.on_applied([Lease(lease_id, 0)], newest=CURRENT, now=100.0)
    assert timers.next_deadline() == inf, "the heap is rebuilt after every fifth lease"
