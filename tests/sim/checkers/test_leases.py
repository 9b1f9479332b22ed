"""The lease and lock checkers detect violations in scripted events. Times are in seconds."""

import pytest
from kvproto.command_pb2 import Entry, Origin, UpdateLeases
from kvproto.etcd.lock_pb2 import LockResponse
from kvproto.etcd.rpc_pb2 import LeaseGrantResponse, LeaseRevokeRequest, LeaseRevokeResponse
from kvsim.checkers.invariants import CheckFailed, InvariantTracker
from kvsim.checkers.leases import ClockReadings, LeaseChecker, LockChecker
from kvsim.linearizability.model import Model, Put

from kvstore.paxos.types import AcceptorId, Payload
from kvstore.replica.messages import RenewLeases, RenewLeasesReply
from kvstore.state.results import LeasesExpired

LEASE_ID, LEASE_TTL_S = 7, 2


class LeaseHarness:
    """Drives a `LeaseChecker`. All clocks read `now`."""

    def __init__(self) -> None:
        self.now = 0.0
        self.checker = LeaseChecker(InvariantTracker(), lambda: ClockReadings(self.now, self.now))
        self._calls = 0

    def grant(self, lease_id: int = LEASE_ID, *, ttl_s: int = LEASE_TTL_S) -> None:
        self.request(lease_id)
        self.checker.on_apply(Entry(), LeaseGrantResponse(ID=lease_id, TTL=ttl_s))
        self.checker.on_granted_or_renewed(self._calls)

    def request(self, lease_id: int = LEASE_ID) -> int:
        """Report the arrival of a grant or renewal request, and return its call id."""
        self._calls += 1
        self.checker.on_request(self._calls, lease_id)
        return self._calls

    def expire(self, lease_id: int = LEASE_ID) -> None:
        self.checker.on_apply(Entry(), LeasesExpired((lease_id,)))

    def revoke(self) -> None:
        self.checker.on_apply(Entry(lease_revoke=LeaseRevokeRequest(ID=LEASE_ID)), LeaseRevokeResponse())

    def tick_until(self, end: float, *, ballot_round: int = 0) -> None:
        """Report a batch every quarter of a second."""
        while self.now < end:
            self.now += 0.25
            self.checker.on_batch(Origin(round=ballot_round))


@pytest.fixture
def harness() -> LeaseHarness:
    harness = LeaseHarness()
    harness.grant()
    return harness


def test_checker_detects_early_expiry(harness: LeaseHarness) -> None:
    harness.now = 1.9
    with pytest.raises(CheckFailed, match=r"1\.9\d* s after"):
        harness.expire()


def test_checker_detects_late_expiry(harness: LeaseHarness) -> None:
    harness.tick_until(3)
    harness.checker.on_apply(Entry(update_leases=UpdateLeases(renew=[LEASE_ID])), LeasesExpired(()))
    harness.now += 10.25  # with the next quarter of a second, 10.5 s without a quorum
    harness.tick_until(3 + LEASE_TTL_S + 2 + 10.5 + 1, ballot_round=1)
    with pytest.raises(CheckFailed, match=r"outlived its TTL by 2\.25"):
        harness.tick_until(harness.now + 0.25, ballot_round=1)


def test_checker_excuses_the_wait_for_a_quorum_but_not_a_late_proposal(harness: LeaseHarness) -> None:
    def batch(*, proposed_after_s: float, decided_after_s: float) -> None:
        harness.now += proposed_after_s
        harness.checker.on_proposed(value := Payload(str(harness.now).encode()))
        harness.now += decided_after_s
        harness.checker.on_batch(Origin(), value)

    harness.tick_until(LEASE_TTL_S + 1.75)
    for _ in range(10):
        batch(proposed_after_s=0, decided_after_s=2)
    with pytest.raises(CheckFailed, match=r"outlived its TTL by 2\.25"):
        batch(proposed_after_s=2, decided_after_s=0)


def test_checker_measures_ttl_from_renewal_request(harness: LeaseHarness) -> None:
    harness.now = 1.5
    harness.request()  # never answered, so it guarantees nothing
    renewal = harness.request()
    harness.now = 1.9
    harness.checker.on_granted_or_renewed(renewal)
    harness.now = 3.4
    with pytest.raises(CheckFailed, match=r"1\.9\d* s after"):
        harness.expire()


def test_checker_detects_renewal_after_expiry(harness: LeaseHarness) -> None:
    harness.now = 1.0
    late = harness.request()
    harness.now = 2.0
    harness.expire()
    with pytest.raises(CheckFailed, match=r"1\.0\d* s after"):
        harness.checker.on_granted_or_renewed(late)


def test_checker_detects_active_lease_reported_missing(harness: LeaseHarness) -> None:
    with pytest.raises(CheckFailed, match="reported as not found"):
        harness.checker.on_not_found(harness.request())


def test_checker_treats_regranted_id_as_new_lease(harness: LeaseHarness) -> None:
    renewal = harness.request()
    harness.revoke()
    harness.grant()
    harness.checker.on_not_found(renewal)
    harness.now = 2.0
    harness.expire()


def test_checker_detects_renewal_after_revocation(harness: LeaseHarness) -> None:
    concurrent = harness.request()
    harness.revoke()
    late = harness.request()
    harness.checker.on_granted_or_renewed(concurrent, LEASE_TTL_S)
    with pytest.raises(CheckFailed, match="had ended"):
        harness.checker.on_granted_or_renewed(late, LEASE_TTL_S)


def test_checker_detects_renewal_of_a_revoked_lease_whose_id_is_granted_again(harness: LeaseHarness) -> None:
    harness.revoke()
    first, second = harness.request(), harness.request()
    harness.grant(ttl_s=LEASE_TTL_S + 1)
    harness.checker.on_granted_or_renewed(first, LEASE_TTL_S + 1)
    with pytest.raises(CheckFailed, match="had ended"):
        harness.checker.on_granted_or_renewed(second, LEASE_TTL_S)


def test_checker_excuses_one_ttl_for_any_number_of_quick_elections(harness: LeaseHarness) -> None:
    for ballot_round in range(1, 2 * LEASE_TTL_S + 2 + 1):
        harness.tick_until(harness.now + 1, ballot_round=ballot_round)
    with pytest.raises(CheckFailed, match=r"outlived its TTL by 2\.25"):
        harness.tick_until(harness.now + 0.25, ballot_round=100)


def test_checker_excuses_one_ttl_however_often_a_lease_is_inherited(harness: LeaseHarness) -> None:
    for _ in range(2 * LEASE_TTL_S + 2):
        harness.tick_until(harness.now + 1)
        harness.checker.on_apply(Entry(update_leases=UpdateLeases(inherit=[LEASE_ID])), LeasesExpired(()))
    with pytest.raises(CheckFailed, match=r"outlived its TTL by 2\.25"):
        harness.tick_until(harness.now + 0.25)


@pytest.mark.parametrize("is_logged", [False, True])
@pytest.mark.parametrize("is_from_peer", [False, True])
def test_checker_counts_from_when_a_renewal_took_effect(
    harness: LeaseHarness, is_logged: bool, is_from_peer: bool
) -> None:
    """That is when it was applied or, if it is not in the log, when it was answered."""
    leader, follower = AcceptorId(1), AcceptorId(2)
    harness.tick_until(1)
    renewal = harness.request()
    harness.checker.on_receive(leader, follower, RenewLeases(1, (LEASE_ID,)))
    if is_logged:
        harness.checker.on_apply(Entry(update_leases=UpdateLeases(renew=[LEASE_ID])), LeasesExpired(()))
    harness.tick_until(2)
    if is_from_peer:
        harness.checker.on_send(leader, follower, RenewLeasesReply(1, {LEASE_ID: LEASE_TTL_S}))
    else:
        harness.checker.on_granted_or_renewed(renewal, LEASE_TTL_S)
    harness.tick_until((1 if is_logged else 2) + LEASE_TTL_S + 2)
    with pytest.raises(CheckFailed, match=r"outlived its TTL by 2\.25"):
        harness.tick_until(harness.now + 0.25)


@pytest.fixture
def checker() -> LockChecker:
    """Alice holds the lock until time 2, with fencing token 5."""
    # The checker compares the times at which clients hold the lock only if clock drift is bounded.
    checker = LockChecker(InvariantTracker(), bounded_drift=True)
    checker.on_acquire("alice", lock_response(b"lock/1", revision=5), now=0.1, until=2.0)
    return checker


def lock_response(key: bytes, revision: int) -> LockResponse:
    return LockResponse(key=key, header={"revision": revision})


def test_checker_detects_two_lock_holders(checker: LockChecker) -> None:
    with pytest.raises(CheckFailed, match="alice and bob"):
        checker.on_acquire("bob", lock_response(b"lock/2", revision=6), now=1.9, until=4.0)


def test_checker_tracks_lock_renewal_and_release(checker: LockChecker) -> None:
    checker.on_renew("alice", now=1.0, until=3.0)
    checker.on_release("alice")
    checker.on_acquire("bob", lock_response(b"lock/2", revision=6), now=2.0, until=4.0)
    with pytest.raises(CheckFailed, match="alice"):
        checker.on_acquire("alice", lock_response(b"lock/1", revision=7), now=2.5, until=4.5)


def test_checker_detects_repeated_fencing_token(checker: LockChecker) -> None:
    with pytest.raises(CheckFailed, match="fencing token 5, after 5"):
        checker.on_acquire("bob", lock_response(b"lock/2", revision=5), now=2.0, until=4.0)


def test_checker_detects_lock_granted_out_of_order(checker: LockChecker) -> None:
    """`model` is a reference copy of the store. At revision 5, when Alice got the lock, her key is not the oldest."""
    model = Model(revision=3)
    model.apply(Put(b"lock/2", b"", lease=2))
    model.apply(Put(b"lock/1", b"", lease=1))
    with pytest.raises(CheckFailed, match="owner: b'lock/2'"):
        checker.check(model)


def test_checker_detects_leftover_lock_key(checker: LockChecker) -> None:
    model = Model()
    checker.check_no_waiters(model)
    model.apply(Put(b"lock/1", b"", lease=1))
    with pytest.raises(CheckFailed, match="outlived their leases"):
        checker.check_no_waiters(model)
