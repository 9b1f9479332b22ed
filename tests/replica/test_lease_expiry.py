"""The leader's lease timers.

An *expiry* is an `ExpireLeases` command. `take_due_expiry` returns the next one to propose, and copies `applied_end`,
the number of applied log entries, into it. Passing `Lease(id, ttl_s=0)` to `on_applied` reports that a lease has ended.

A lease may be renewed only while no expiry in flight can end it. A new leader must assume that an earlier leader's
expiry is in flight until `highest_ballot`, the highest ballot of any applied entry, is its own ballot.
"""

from math import inf

import pytest
from kvproto.command_pb2 import ExpireLeases

from kvstore.paxos.types import AcceptorId, Ballot
from kvstore.replica import lease_expiry
from kvstore.replica.lease_expiry import LeaseTimers
from kvstore.state import Lease

OLD_BALLOT, CURRENT_BALLOT, NEWER_BALLOT = (Ballot(round_, AcceptorId(1)) for round_ in (3, 5, 7))
LEASE_ID, OTHER_ID = 7, 8


def leader_timers(*leases: Lease, now: float = 100.0) -> LeaseTimers:
    """Return the timers of a leader that was elected at `now`, and has applied an entry of its own."""
    timers = LeaseTimers(clock_drift_max=0.0)
    timers.on_elected(CURRENT_BALLOT, leases, now)
    timers.on_applied([], highest_ballot=CURRENT_BALLOT, now=now)
    return timers


def test_lease_expires_exactly_at_ttl() -> None:
    timers = leader_timers(Lease(LEASE_ID, ttl_s=10), Lease(OTHER_ID, ttl_s=20))
    assert timers.next_deadline() == 110.0
    assert timers.take_due_expiry(now=109.99, applied_end=50) is None
    assert timers.take_due_expiry(now=110.0, applied_end=50) == ExpireLeases(ids=[LEASE_ID], applied_end=50)
    timers.on_applied([Lease(LEASE_ID, ttl_s=0)], highest_ballot=CURRENT_BALLOT, now=110.1)
    assert timers.next_deadline() == 120.0


def test_expiry_allows_for_clock_drift() -> None:
    timers = LeaseTimers(clock_drift_max=0.2)
    timers.on_elected(CURRENT_BALLOT, [Lease(LEASE_ID, ttl_s=4)], now=100.0)
    timers.on_applied([], highest_ballot=CURRENT_BALLOT, now=100.0)
    assert timers.next_deadline() == 105.0  # the TTL is stretched to 4 s / (1 - 0.2)
    assert timers.remaining_s(LEASE_ID, now=104.5) == 0.0
    assert timers.renew(LEASE_ID, now=104.5) == 4
    assert timers.take_due_expiry(now=109.4, applied_end=50) is None
    assert timers.take_due_expiry(now=109.5, applied_end=50) == ExpireLeases(ids=[LEASE_ID], applied_end=50)


def test_drift_margin_is_capped_for_long_ttls() -> None:
    timers = LeaseTimers(clock_drift_max=0.1)
    timers.on_elected(CURRENT_BALLOT, [Lease(LEASE_ID, ttl_s=3600)], now=0.0)
    timers.on_applied([], highest_ballot=CURRENT_BALLOT, now=0.0)
    assert timers.next_deadline() == 3600 + 1 + 3.6  # the TTL, one second, and 0.1% of the TTL


def test_renewal_restarts_ttl() -> None:
    timers = leader_timers(Lease(LEASE_ID, ttl_s=10))
    assert timers.renew(LEASE_ID, now=109.0) == 10
    assert timers.remaining_s(LEASE_ID, now=111.5) == 7.5
    assert timers.take_due_expiry(now=110.0, applied_end=50) is None
    assert timers.next_deadline() == 119.0
    assert timers.take_due_expiry(now=119.0, applied_end=50) == ExpireLeases(ids=[LEASE_ID], applied_end=50)


def test_overdue_lease_is_renewable_until_expiry_is_proposed() -> None:
    timers = leader_timers(Lease(LEASE_ID, ttl_s=10))
    assert timers.remaining_s(LEASE_ID, now=115.0) == 0.0
    assert timers.renew(LEASE_ID, now=115.0) == 10
    assert timers.take_due_expiry(now=115.0, applied_end=50) is None


def test_lease_is_not_renewable_while_expiry_is_in_flight() -> None:
    timers = leader_timers(Lease(LEASE_ID, ttl_s=10), Lease(OTHER_ID, ttl_s=20))
    timers.take_due_expiry(now=110.0, applied_end=50)
    assert not timers.has_no_expiry_in_flight(LEASE_ID)
    assert timers.has_no_expiry_in_flight(OTHER_ID)
    timers.on_applied([Lease(LEASE_ID, ttl_s=0)], highest_ballot=CURRENT_BALLOT, now=110.1)
    assert timers.has_no_expiry_in_flight(LEASE_ID)
    assert timers.renew(LEASE_ID, now=110.1) is None
    assert timers.remaining_s(LEASE_ID, now=110.1) is None


def test_one_bounded_expiry_is_in_flight_at_a_time(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lease_expiry, "_LEASES_PER_EXPIRY_MAX", 2)
    timers = leader_timers(Lease(1, ttl_s=12), Lease(2, ttl_s=10), Lease(3, ttl_s=11))
    assert timers.take_due_expiry(now=200.0, applied_end=50) == ExpireLeases(ids=[2, 3], applied_end=50)
    assert timers.next_deadline() == inf
    assert timers.take_due_expiry(now=200.0, applied_end=50) is None
    timers.on_applied([Lease(2, ttl_s=0), Lease(3, ttl_s=0)], highest_ballot=CURRENT_BALLOT, now=200.0)
    assert timers.take_due_expiry(now=200.0, applied_end=51) == ExpireLeases(ids=[1], applied_end=51)


def test_heap_scan_is_bounded_per_call(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lease_expiry, "_HEAP_ENTRIES_PER_SCAN_MAX", 2)
    timers = leader_timers(Lease(1, ttl_s=10), Lease(2, ttl_s=10), Lease(3, ttl_s=10), Lease(4, ttl_s=10))
    for lease_id in (1, 2, 3):
        timers.renew(lease_id, now=105.0)
    assert timers.take_due_expiry(now=110.0, applied_end=50) is None
    assert timers.next_deadline() == 110.0
    assert timers.take_due_expiry(now=110.0, applied_end=50) == ExpireLeases(ids=[4], applied_end=50)


def test_reelection_restarts_ttl() -> None:
    timers = leader_timers(Lease(LEASE_ID, ttl_s=10))
    timers.on_elected(NEWER_BALLOT, [Lease(LEASE_ID, ttl_s=10)], now=109.0)
    timers.on_applied([], highest_ballot=NEWER_BALLOT, now=109.1)
    assert timers.next_deadline() == 119.0


def test_leases_are_not_renewable_until_own_entry_is_applied() -> None:
    """To get an entry of its own ballot applied, a new leader proposes an empty expiry at once (deadline -inf)."""
    timers = LeaseTimers(clock_drift_max=0.0)
    timers.on_elected(CURRENT_BALLOT, [Lease(LEASE_ID, ttl_s=10)], now=100.0)
    assert not timers.has_no_expiry_in_flight(LEASE_ID)
    assert timers.has_no_expiry_in_flight(OTHER_ID), "this lease does not exist"
    assert timers.next_deadline() == -inf
    assert timers.take_due_expiry(now=100.0, applied_end=50) == ExpireLeases(applied_end=50)
    assert timers.next_deadline() == inf
    timers.on_applied([], highest_ballot=OLD_BALLOT, now=100.1)
    assert not timers.has_no_expiry_in_flight(LEASE_ID)
    timers.on_applied([], highest_ballot=CURRENT_BALLOT, now=100.2)
    assert timers.has_no_expiry_in_flight(LEASE_ID)
    assert timers.next_deadline() == 110.0


def test_leader_without_leases_proposes_nothing() -> None:
    timers = LeaseTimers(clock_drift_max=0.0)
    timers.on_elected(CURRENT_BALLOT, [], now=100.0)
    assert timers.next_deadline() == inf
    assert timers.take_due_expiry(now=1000.0, applied_end=50) is None


def test_follower_has_no_timers() -> None:
    timers = leader_timers(Lease(LEASE_ID, ttl_s=10))
    timers.on_leadership_lost()
    timers.on_applied([Lease(OTHER_ID, ttl_s=10)], highest_ballot=NEWER_BALLOT, now=101.0)
    assert timers.next_deadline() == inf
    assert timers.take_due_expiry(now=1000.0, applied_end=50) is None


def test_regranted_id_gets_a_new_deadline() -> None:
    timers = leader_timers(Lease(LEASE_ID, ttl_s=10))
    timers.take_due_expiry(now=110.0, applied_end=50)
    timers.on_applied([Lease(LEASE_ID, ttl_s=5)], highest_ballot=CURRENT_BALLOT, now=111.0)
    assert timers.has_no_expiry_in_flight(LEASE_ID)
    assert timers.take_due_expiry(now=115.9, applied_end=51) is None
    assert timers.take_due_expiry(now=116.0, applied_end=51) == ExpireLeases(ids=[LEASE_ID], applied_end=51)


def test_revoked_leases_are_purged_from_heap(monkeypatch: pytest.MonkeyPatch) -> None:
    """With no live lease, the heap of deadlines is rebuilt once it exceeds `_HEAP_ENTRIES_PER_SCAN_MAX` entries."""
    monkeypatch.setattr(lease_expiry, "_HEAP_ENTRIES_PER_SCAN_MAX", 4)
    timers = leader_timers()
    for lease_id in range(1, 101):
        timers.on_applied([Lease(lease_id, ttl_s=1000)], highest_ballot=CURRENT_BALLOT, now=100.0)
        timers.on_applied([Lease(lease_id, ttl_s=0)], highest_ballot=CURRENT_BALLOT, now=100.0)
    assert timers.next_deadline() == inf, "the heap is rebuilt after every fifth lease, including the 100th"
