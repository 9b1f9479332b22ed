"""Clients' leases and locks in whole clusters, and the books that tell whether they are kept."""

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
from kvstore.sim.engine.events import LOCK_NAME, LeaseOrLockRequest, Reply
from kvstore.sim.linearizability.history import Unknown
from kvstore.sim.linearizability.model import Model, Put
from kvstore.sim.workloads.clients import Attempt, Script
from kvstore.state.results import LeasesExpired
from tests.sim.stories import elect, read, send, start_world

TTL_S = 2
N1, N2 = NodeId(1), NodeId(2)


# Stories


def say(world: World, node_id: NodeId, about: LeaseOrLockRequest) -> Reply:
    """Asks one node, and waits for the answer."""
    replies: list[Reply] = []

    def script() -> Script:
        reply = yield Attempt(node_id, about, 1000.0)
        assert reply is not None
        replies.append(reply)

    world.client(f"holder{len(world.clients) + 1}").run(script())
    assert world.run_until(lambda: bool(replies), within_s=world.config.liveness_bound_s)
    return replies[0]


def holding(**settings: object) -> tuple[World, NodeId]:
    """A world and its leader. Lease 7 was just granted, and two keys hang on it."""
    world = start_world(**settings)
    leader = elect(world)
    assert isinstance(say(world, leader, LeaseGrantRequest(ID=7, TTL=TTL_S)), LeaseGrantResponse)
    for key in (b"a", b"b"):
        asked = send(world, leader, Put(key, b"1", lease=7))
        assert world.run_until(lambda asked=asked: bool(asked.replies), within_s=1.0)
    return world, leader


def until_it_ends(world: World) -> float:
    """How long it takes from now on until lease 7 is gone."""
    began = world.scheduler.now
    assert world.run_until(lambda: 7 not in world.states.leases.active, within_s=10.0)
    return world.scheduler.now - began


def test_a_lease_takes_its_keys_along_in_one_revision() -> None:
    world, leader = holding()
    revision = world.processes[leader].store.revision
    until_it_ends(world)
    assert world.run_until(lambda: world.caught_up(world.node_ids), within_s=1.0)
    assert all(process.store.revision == revision + 1 for process in world.processes.values())
    assert read(world, leader, b"a") is read(world, leader, b"b") is None
    world.check_histories()


def test_a_leader_whose_clock_is_fast_ends_no_lease_early() -> None:
    """Its holder, who has a better one, may count on every second."""
    world, leader = holding(clock_drift=0.1)
    world.processes[leader].set_clock_rate(1.05)
    renewed = say(world, leader, LeaseKeepAliveRequest(ID=7))
    assert isinstance(renewed, LeaseKeepAliveResponse)
    assert renewed.TTL == TTL_S
    assert until_it_ends(world) >= TTL_S


def test_each_new_leader_begins_a_lease_anew() -> None:
    """So it lives on for its TTL after the last election, and for no longer than its bound."""
    world, leader = holding()
    world.run_for(0.8 * TTL_S)
    world.crash(leader)
    elect(world)
    assert TTL_S <= until_it_ends(world) <= world.config.lease_bound_s(TTL_S)


def test_a_renewal_goes_through_any_node_and_waits_while_nobody_leads() -> None:
    world, leader = holding()
    follower = next(n for n in world.node_ids if n != leader)
    world.run_for(0.9 * TTL_S)
    world.crash(leader)
    renewed = say(world, follower, LeaseKeepAliveRequest(ID=7))
    assert isinstance(renewed, LeaseKeepAliveResponse)
    assert renewed.TTL == TTL_S
    assert until_it_ends(world) >= 0.9 * TTL_S


# The books


class Told:
    """Books, and what a story enters in them. ``now`` is what all clocks show."""

    def __init__(self) -> None:
        self.now = 0.0
        self.books = LeaseChecker(InvariantTracker(), lambda: {N1: self.now, N2: 2 * self.now})
        self._calls = 0

    def grants(self, lease_id: int = 7) -> None:
        self._calls += 1
        self.books.on_request(self._calls, lease_id)
        self.books.on_apply(N1, Entry(), LeaseGrantResponse(ID=lease_id, TTL=TTL_S))
        self.books.on_success(self._calls)

    def asks(self, lease_id: int = 7) -> int:
        self._calls += 1
        self.books.on_request(self._calls, lease_id)
        return self._calls

    def ends(self, lease_id: int = 7, *, by: NodeId = N1) -> None:
        self.books.on_apply(by, Entry(expire_leases=ExpireLeases()), LeasesExpired((lease_id,)))


@pytest.fixture
def told() -> Told:
    told = Told()
    told.grants()
    return told


def test_a_lease_that_ends_before_its_time(told: Told) -> None:
    told.now = 1.9
    with pytest.raises(CheckFailed, match=r"1\.9\d* s after"):
        told.ends()


def test_a_lease_that_ends_in_time_by_the_clock_of_whoever_ended_it(told: Told) -> None:
    """Twice as fast a clock, half the time."""
    told.now = 1.0
    told.ends(by=N2)
    assert not told.books.active


def test_a_renewal_counts_from_when_it_was_asked_for_and_only_if_it_was_answered(told: Told) -> None:
    told.now = 1.5
    told.asks()
    answered = told.asks()
    told.now = 1.9
    told.books.on_success(answered)
    told.now = 3.4
    with pytest.raises(CheckFailed, match=r"1\.9\d* s after"):
        told.ends()


def test_an_answer_that_comes_after_the_end_counts_as_well(told: Told) -> None:
    told.now = 1.0
    late = told.asks()
    told.now = 2.0
    told.ends()
    with pytest.raises(CheckFailed, match=r"1\.0\d* s after"):
        told.books.on_success(late)


def test_a_holder_who_is_told_that_its_living_lease_is_gone(told: Told) -> None:
    with pytest.raises(CheckFailed, match="it lives"):
        told.books.on_not_found(told.asks())


def test_a_lease_that_was_revoked_or_granted_again_is_another_one(told: Told) -> None:
    asked = told.asks()
    told.books.on_apply(N1, Entry(lease_revoke=LeaseRevokeRequest(ID=7)), LeaseRevokeResponse())
    told.grants()
    told.books.on_not_found(asked)
    told.now = 2.0
    told.ends()


# Locks


def lock(world: World, node_id: NodeId, lease_id: int, replies: list[Reply]) -> None:
    """Asks for the lock, and does not wait."""

    def script() -> Script:
        reply = yield Attempt(node_id, LockRequest(name=LOCK_NAME, lease=lease_id), 1000.0)
        assert reply is not None
        replies.append(reply)

    world.client(f"locker{len(world.clients) + 1}").run(script())


def test_a_lock_passes_on_when_the_lease_of_its_holder_ends() -> None:
    """Whoever waits at another node has it then, with a higher fencing token."""
    world, leader = holding()
    follower = next(n for n in world.node_ids if n != leader)
    assert isinstance(say(world, leader, LeaseGrantRequest(ID=8, TTL=60)), LeaseGrantResponse)
    first = say(world, leader, LockRequest(name=LOCK_NAME, lease=7))
    assert isinstance(first, LockResponse)
    waiting: list[Reply] = []
    lock(world, follower, 8, waiting)
    world.run_for(0.5)
    assert not waiting
    until_it_ends(world)
    assert world.run_until(lambda: bool(waiting), within_s=0.1)
    (second,) = waiting
    assert isinstance(second, LockResponse)
    assert second.header.revision > first.header.revision


def test_whoever_waits_for_a_lock_at_a_node_that_dies_knows_nothing() -> None:
    """Its key stays in the line for as long as its lease."""
    world, leader = holding()
    assert isinstance(say(world, leader, LeaseGrantRequest(ID=8, TTL=60)), LeaseGrantResponse)
    assert isinstance(say(world, leader, LockRequest(name=LOCK_NAME, lease=8)), LockResponse)
    waiting: list[Reply] = []
    follower = next(n for n in world.node_ids if n != leader)
    lock(world, follower, 7, waiting)
    world.run_for(0.1)
    world.crash(follower)
    assert world.run_until(lambda: bool(waiting), within_s=0.1)
    assert isinstance(waiting[0], Unknown)
    assert read(world, leader, LOCK_NAME + b"/7") == b""
    until_it_ends(world)
    assert read(world, leader, LOCK_NAME + b"/7") is None


@pytest.fixture
def books() -> LockChecker:
    """Alice has the lock for two seconds from 0 on."""
    books = LockChecker(InvariantTracker(), bounded_drift=True)
    books.on_acquire("alice", had(b"lock/1", 5), now=0.1, until=2.0)
    return books


def had(key: bytes, revision: int) -> LockResponse:
    told = LockResponse(key=key)
    told.header.revision = revision
    return told


def test_two_who_believe_to_hold_a_lock(books: LockChecker) -> None:
    with pytest.raises(CheckFailed, match="alice and bob"):
        books.on_acquire("bob", had(b"lock/2", 6), now=1.9, until=4.0)


def test_a_renewal_prolongs_the_belief_and_letting_go_ends_it(books: LockChecker) -> None:
    books.on_renew("alice", now=1.0, until=3.0)
    books.on_release("alice")
    books.on_acquire("bob", had(b"lock/2", 6), now=2.0, until=4.0)
    with pytest.raises(CheckFailed, match="alice"):
        books.on_acquire("alice", had(b"lock/1", 7), now=2.5, until=4.5)


def test_a_fencing_token_that_does_not_grow(books: LockChecker) -> None:
    with pytest.raises(CheckFailed, match="fencing token 5, after 5"):
        books.on_acquire("bob", had(b"lock/2", 5), now=2.0, until=4.0)


def test_a_lock_that_was_somebody_elses(books: LockChecker) -> None:
    """Bob's key was there first, whatever alice was told."""
    model = Model(revision=3)
    model.apply(Put(b"lock/2", b"", lease=2))
    model.apply(Put(b"lock/1", b"", lease=1))
    with pytest.raises(CheckFailed, match="it was that of b'lock/2'"):
        books.check(model)


def test_a_place_in_the_line_that_outlives_its_lease(books: LockChecker) -> None:
    model = Model()
    books.check_end(model)
    model.apply(Put(b"lock/1", b"", lease=1))
    with pytest.raises(CheckFailed, match="still wait"):
        books.check_end(model)
