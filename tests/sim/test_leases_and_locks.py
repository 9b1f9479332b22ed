"""Client leases and locks: scenarios in a simulated cluster (`World`), and unit tests of their checkers."""

import pytest
from kvproto.command_pb2 import Entry, ExpireLeases
from kvproto.etcd.lock_pb2 import LockRequest, LockResponse
from kvproto.etcd.rpc_pb2 import (
    LeaseGrantRequest,
    LeaseGrantResponse,
    LeaseKeepAliveRequest,
    LeaseKeepAliveResponse,
    LeaseRevokeRequest,
    LeaseRevokeResponse,
)

from kvstore.paxos.types import NodeId
from kvstore.sim import World
from kvstore.sim.checkers.invariants import CheckFailed, InvariantTracker
from kvstore.sim.checkers.leases import LeaseChecker, LockChecker
from kvstore.sim.engine.events import LOCK_NAME
from kvstore.sim.linearizability.history import Unknown
from kvstore.sim.linearizability.model import Model, Put
from kvstore.state.results import LeasesExpired
from tests.sim.helpers import any_follower, call, read, send, start_world, wait_for_election

LEASE_TTL_S = 2
SHORT_LEASE, LONG_LEASE = 7, 8  # lease ids; the short one has `LEASE_TTL_S`
NODE_1, NODE_2 = NodeId(1), NodeId(2)


# Cluster scenarios


def start_with_lease(**settings: object) -> tuple[World, NodeId]:
    """Return a world and its leader, with two keys attached to the newly granted `SHORT_LEASE`."""
    world = start_world(**settings)
    leader = wait_for_election(world)
    assert isinstance(call(world, leader, LeaseGrantRequest(ID=SHORT_LEASE, TTL=LEASE_TTL_S)), LeaseGrantResponse)
    for key in (b"a", b"b"):
        call(world, leader, Put(key, b"1", lease=SHORT_LEASE))
    return world, leader


def wait_for_expiry(world: World) -> float:
    """Return the seconds until `SHORT_LEASE` expires."""
    start = world.scheduler.now
    assert world.run_until(lambda: SHORT_LEASE not in world.state_checker.leases.active, within_s=10.0)
    return world.scheduler.now - start


def test_expiry_deletes_all_keys_in_one_revision() -> None:
    world, leader = start_with_lease()
    revision = world.processes[leader].store.revision
    wait_for_expiry(world)
    assert world.run_until(lambda: world.caught_up(world.node_ids), within_s=1.0)
    assert all(process.store.revision == revision + 1 for process in world.processes.values())
    assert read(world, leader, b"a") is read(world, leader, b"b") is None
    world.check_histories()


def test_fast_leader_clock_does_not_expire_lease_early() -> None:
    world, leader = start_with_lease(clock_drift=0.1)
    world.processes[leader].set_clock_rate(1.05)
    assert call(world, leader, LeaseKeepAliveRequest(ID=SHORT_LEASE)) == LeaseKeepAliveResponse(
        ID=SHORT_LEASE, TTL=LEASE_TTL_S
    )
    assert wait_for_expiry(world) >= LEASE_TTL_S


def test_new_leader_restarts_ttl() -> None:
    world, leader = start_with_lease()
    world.run_for(0.8 * LEASE_TTL_S)
    world.crash(leader)
    wait_for_election(world)
    latest_expiry_s = world.config.lease_expiry_timeout_s(LEASE_TTL_S)
    assert LEASE_TTL_S <= wait_for_expiry(world) <= latest_expiry_s


def test_renewal_at_follower_waits_for_election() -> None:
    world, leader = start_with_lease()
    follower = any_follower(world)
    world.run_for(0.9 * LEASE_TTL_S)
    world.crash(leader)
    assert call(world, follower, LeaseKeepAliveRequest(ID=SHORT_LEASE)) == LeaseKeepAliveResponse(
        ID=SHORT_LEASE, TTL=LEASE_TTL_S
    )
    assert wait_for_expiry(world) >= 0.9 * LEASE_TTL_S


# Lease checker


class LeaseHarness:
    """Drives a `LeaseChecker`. Node 1's clock reads `now`; node 2's runs twice as fast."""

    def __init__(self) -> None:
        self.now = 0.0
        self.checker = LeaseChecker(InvariantTracker(), lambda: {NODE_1: self.now, NODE_2: 2 * self.now})
        self._calls = 0

    def grant(self, lease_id: int = SHORT_LEASE) -> None:
        self.request(lease_id)
        self.checker.on_apply(NODE_1, Entry(), LeaseGrantResponse(ID=lease_id, TTL=LEASE_TTL_S))
        self.checker.on_success(self._calls)

    def request(self, lease_id: int = SHORT_LEASE) -> int:
        """Report the arrival of a grant or renewal request, and return its call number."""
        self._calls += 1
        self.checker.on_request(self._calls, lease_id)
        return self._calls

    def expire(self, lease_id: int = SHORT_LEASE, *, by: NodeId = NODE_1) -> None:
        self.checker.on_apply(by, Entry(expire_leases=ExpireLeases()), LeasesExpired((lease_id,)))


@pytest.fixture
def harness() -> LeaseHarness:
    harness = LeaseHarness()
    harness.grant()
    return harness


def test_checker_detects_early_expiry(harness: LeaseHarness) -> None:
    harness.now = 1.9
    with pytest.raises(CheckFailed, match=r"1\.9\d* s after"):
        harness.expire()


def test_checker_uses_clock_of_expiring_leader(harness: LeaseHarness) -> None:
    harness.now = 1.0
    harness.expire(by=NODE_2)
    assert not harness.checker.active


def test_checker_measures_ttl_from_renewal_request(harness: LeaseHarness) -> None:
    harness.now = 1.5
    harness.request()  # never answered, so it guarantees nothing
    renewal = harness.request()
    harness.now = 1.9
    harness.checker.on_success(renewal)
    harness.now = 3.4
    with pytest.raises(CheckFailed, match=r"1\.9\d* s after"):
        harness.expire()


def test_checker_detects_renewal_after_expiry(harness: LeaseHarness) -> None:
    harness.now = 1.0
    late = harness.request()
    harness.now = 2.0
    harness.expire()
    with pytest.raises(CheckFailed, match=r"1\.0\d* s after"):
        harness.checker.on_success(late)


def test_checker_detects_active_lease_reported_missing(harness: LeaseHarness) -> None:
    with pytest.raises(CheckFailed, match="reported as not found"):
        harness.checker.on_not_found(harness.request())


def test_checker_treats_regranted_id_as_new_lease(harness: LeaseHarness) -> None:
    renewal = harness.request()
    harness.checker.on_apply(NODE_1, Entry(lease_revoke=LeaseRevokeRequest(ID=SHORT_LEASE)), LeaseRevokeResponse())
    harness.grant()
    harness.checker.on_not_found(renewal)
    harness.now = 2.0
    harness.expire()


# Locks


def test_next_waiter_acquires_lock_on_lease_expiry() -> None:
    world, leader = start_with_lease()
    follower = any_follower(world)
    assert isinstance(call(world, leader, LeaseGrantRequest(ID=LONG_LEASE, TTL=60)), LeaseGrantResponse)
    first = call(world, leader, LockRequest(name=LOCK_NAME, lease=SHORT_LEASE))
    assert isinstance(first, LockResponse)
    waiting = send(world, follower, LockRequest(name=LOCK_NAME, lease=LONG_LEASE)).replies
    world.run_for(0.5)
    assert not waiting
    wait_for_expiry(world)
    assert world.run_until(lambda: bool(waiting), within_s=0.1)
    (second,) = waiting
    assert isinstance(second, LockResponse)
    assert second.header.revision > first.header.revision


def test_waiter_key_survives_node_crash_until_lease_expires() -> None:
    world, leader = start_with_lease()
    assert isinstance(call(world, leader, LeaseGrantRequest(ID=LONG_LEASE, TTL=60)), LeaseGrantResponse)
    assert isinstance(call(world, leader, LockRequest(name=LOCK_NAME, lease=LONG_LEASE)), LockResponse)
    follower = any_follower(world)
    waiting = send(world, follower, LockRequest(name=LOCK_NAME, lease=SHORT_LEASE)).replies
    world.run_for(0.1)
    world.crash(follower)
    assert world.run_until(lambda: bool(waiting), within_s=0.1)
    assert isinstance(waiting[0], Unknown)
    assert read(world, leader, LOCK_NAME + b"/%x" % SHORT_LEASE) == b""
    wait_for_expiry(world)
    assert read(world, leader, LOCK_NAME + b"/%x" % SHORT_LEASE) is None


@pytest.fixture
def checker() -> LockChecker:
    """Alice holds the lock until time 2, with fencing token 5."""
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
