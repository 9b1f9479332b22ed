"""Expiry of client leases, and the locks built on them, in a simulated cluster (`World`)."""

import pytest
from kvproto.etcd.lock_pb2 import LockRequest, LockResponse
from kvproto.etcd.rpc_pb2 import (
    LeaseGrantRequest,
    LeaseGrantResponse,
    LeaseKeepAliveRequest,
    LeaseKeepAliveResponse,
    LeaseRevokeRequest,
    LeaseRevokeResponse,
)
from kvsim import World
from kvsim.engine.network import LinkFault
from kvsim.events import LOCK_NAME
from kvsim.linearizability.history import Unknown
from kvsim.linearizability.model import Put, Range

from kvstore.state.leases import lifetime_ms, recall_age_ms
from tests.sim.helpers import any_follower, call, read, send, start_world, wait, wait_for_election
from tests.state.helpers import grant, put, txn

LEASE_TTL_S = 2
SHORT_LEASE, LONG_LEASE = 7, 8  # lease ids; the short one has `LEASE_TTL_S`


def start_with_lease(**settings: object) -> tuple[World, int]:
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


def renew_repeatedly(world: World, node_id: int, lease_id: int) -> None:
    """Renew a lease a few times, so that a scenario does not cover only its first renewal."""
    for _ in range(3):
        reply = call(world, node_id, LeaseKeepAliveRequest(ID=lease_id))
        assert isinstance(reply, LeaseKeepAliveResponse)
        assert reply.TTL


def test_expiry_deletes_all_keys_in_one_revision() -> None:
    world, leader = start_with_lease()
    revision = world.machines[leader].store.revision
    wait_for_expiry(world)
    assert world.run_until(lambda: world.caught_up(world.machine_ids), within_s=1.0)
    assert all(machine.store.revision == revision + 1 for machine in world.machines.values())
    assert read(world, leader, b"a") is read(world, leader, b"b") is None
    world.check_histories()  # checks what the clients observed, including linearizability


def test_lease_that_a_transaction_grants_expires_with_its_key() -> None:
    world = start_world()
    leader = wait_for_election(world)
    call(world, leader, txn(success=[grant(SHORT_LEASE, LEASE_TTL_S), put(b"a", b"1", lease=SHORT_LEASE)]))
    assert read(world, leader, b"a") == b"1"
    assert wait_for_expiry(world) > LEASE_TTL_S
    assert read(world, leader, b"a") is None
    world.check_histories()


@pytest.mark.parametrize("round_trip_s", [0.4, 0.7])
def test_renewal_just_before_a_recall_takes_one_round_trip_on_slow_links(round_trip_s: float) -> None:
    world, leader = start_with_lease()
    renew_repeatedly(world, leader, SHORT_LEASE)
    for follower in set(world.machine_ids) - {leader}:
        world.network.add_fault(1, leader, follower, LinkFault(delay_s=round_trip_s))
    world.run_for(recall_age_ms(LEASE_TTL_S) / 1000 - 0.05)
    sent_at = world.scheduler.now
    assert call(world, leader, LeaseKeepAliveRequest(ID=SHORT_LEASE)).TTL == LEASE_TTL_S
    assert world.scheduler.now - sent_at < 1.5 * round_trip_s
    assert wait_for_expiry(world) > LEASE_TTL_S
    world.check_histories()


def test_fast_leader_clock_does_not_expire_lease_early() -> None:
    world, leader = start_with_lease(clock_drift=0.1)
    assert call(world, leader, LeaseKeepAliveRequest(ID=SHORT_LEASE)) == LeaseKeepAliveResponse(
        ID=SHORT_LEASE, TTL=LEASE_TTL_S
    )
    for _ in range(99):
        # A drift of 0.1 allows rates from 0.95 to 1.05, and the world keeps drawing new ones.
        world.machines[leader].set_clock_rate(1.05)
        world.run_for(LEASE_TTL_S / 100)
    assert SHORT_LEASE in world.state_checker.leases.active
    wait_for_expiry(world)


@pytest.mark.slow
@pytest.mark.parametrize("power_lost", [False, True])
def test_lease_ends_on_time_although_leaders_keep_crashing(power_lost: bool) -> None:
    """The lease checker fails the run if the lease ends early or late."""
    world = start_world()
    call(world, wait_for_election(world), LeaseGrantRequest(ID=LONG_LEASE, TTL=12))
    for _ in range(5):
        world.run_for(2.5)
        leader = wait_for_election(world)
        world.crash(leader, power_lost=power_lost)
        wait_for_election(world)
        world.machines[leader].start()
    assert world.run_until(lambda: not world.state_checker.leases.active, within_s=3.0)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("cause", "term_s"), [("transfer", 0.3), ("crash", 0.5), ("power loss", 1.2), ("power loss", 0.5)]
)
def test_lease_of_a_dead_holder_gains_at_most_one_lifetime_from_many_elections(cause: str, term_s: float) -> None:
    """Each leader lasts for `term_s`. Only the time with a leader counts towards the bound."""
    world, ttl_s = start_world(), 6
    leader = wait_for_election(world)
    call(world, leader, LeaseGrantRequest(ID=LONG_LEASE, TTL=ttl_s))
    renew_repeatedly(world, leader, LONG_LEASE)
    terms = 0
    while terms < 100 and not world.run_until(lambda: not world.state_checker.leases.active, within_s=term_s):
        terms += 1
        if cause == "transfer":
            world.machines[leader].transfer_leadership()
            wait(world, lambda old=leader: world.leader() not in (None, old))
        else:
            world.crash(leader, power_lost=cause == "power loss")
            wait_for_election(world)
            world.machines[leader].start()
        leader = wait_for_election(world)
    assert term_s < terms * term_s < 2 * lifetime_ms(ttl_s) / 1000


@pytest.mark.slow
@pytest.mark.parametrize("role", ["leader", "follower"])
def test_node_that_is_cut_off_answers_no_renewal(role: str) -> None:
    """The others end the lease, so the lease checker fails the run if the node has promised more time."""
    world, leader = start_with_lease()
    node_id = leader if role == "leader" else any_follower(world)
    renew_repeatedly(world, node_id, SHORT_LEASE)
    world.isolate(node_id)
    renewals = []
    while world.state_checker.leases.active:
        renewals.append(send(world, node_id, LeaseKeepAliveRequest(ID=SHORT_LEASE)))
        world.run_for(0.2)
        assert len(renewals) < 50
    assert not any(isinstance(reply, LeaseKeepAliveResponse) for renewal in renewals for reply in renewal.replies)


@pytest.mark.slow
@pytest.mark.parametrize("is_granted_again", [False, True])
@pytest.mark.parametrize("role", ["leader", "follower"])
def test_node_that_has_missed_a_revocation_does_not_renew_the_lease(role: str, is_granted_again: bool) -> None:
    """The node's clock is slow, so it still believes in its leader, or that it leads, when the renewal arrives."""
    world = start_world()
    leader = wait_for_election(world)
    stale = leader if role == "leader" else any_follower(world)
    call(world, leader, LeaseGrantRequest(ID=LONG_LEASE, TTL=60))
    renew_repeatedly(world, stale, LONG_LEASE)
    world.machines[stale].set_clock_rate(0.1)
    world.isolate(stale)
    other = next(node_id for node_id in world.machine_ids if node_id != stale)
    wait(world, lambda: any(node_id != stale for node_id in world.leaders()))
    assert isinstance(call(world, other, LeaseRevokeRequest(ID=LONG_LEASE)), LeaseRevokeResponse)
    if is_granted_again:
        assert isinstance(call(world, other, LeaseGrantRequest(ID=LONG_LEASE, TTL=30)), LeaseGrantResponse)

    renewal = send(world, stale, LeaseKeepAliveRequest(ID=LONG_LEASE))
    world.run_for(1.5)
    assert world.machines[stale].status().leader == world.machines[leader].acceptor_id
    world.machines[stale].set_clock_rate(1.0)
    world.heal()
    wait(world, lambda: bool(renewal.replies))
    assert renewal.reply == LeaseKeepAliveResponse(ID=LONG_LEASE, TTL=30 if is_granted_again else 0)


def test_renewal_at_follower_waits_for_election() -> None:
    world, leader = start_with_lease()
    follower = any_follower(world)
    world.run_for(0.9 * LEASE_TTL_S)
    world.crash(leader)
    assert call(world, follower, LeaseKeepAliveRequest(ID=SHORT_LEASE)) == LeaseKeepAliveResponse(
        ID=SHORT_LEASE, TTL=LEASE_TTL_S
    )
    assert wait_for_expiry(world) >= 0.9 * LEASE_TTL_S


@pytest.mark.slow
def test_renewals_on_all_nodes_share_slots() -> None:
    world, leader = start_with_lease()
    call(world, leader, LeaseGrantRequest(ID=LONG_LEASE, TTL=61))  # too long to be delegated
    first_slot = world.machines[leader].store.applied_end
    renewals = []
    for node_id in [*world.machine_ids] * 40:
        for lease_id, ttl_s in ((SHORT_LEASE, LEASE_TTL_S), (LONG_LEASE, 61)):
            renewal = send(world, node_id, LeaseKeepAliveRequest(ID=lease_id))
            renewals.append((renewal, LeaseKeepAliveResponse(ID=lease_id, TTL=ttl_s)))
        world.run_for(1 / 120)
    world.run_for(0.25)
    assert all(renewal.reply == expected for renewal, expected in renewals)
    assert world.machines[leader].store.applied_end - first_slot <= 13
    wait_for_expiry(world)  # the lease checker fails the run if that is early or late


@pytest.mark.slow
@pytest.mark.parametrize("phase_s", [0.0, 0.03, 0.06])
def test_renewal_at_the_end_of_the_ttl_counts_although_it_waits_for_others(phase_s: float) -> None:
    world, leader = start_with_lease()
    follower = any_follower(world)
    last_moment = world.scheduler.now + LEASE_TTL_S
    call(world, leader, LeaseKeepAliveRequest(ID=SHORT_LEASE))
    world.run_for(LEASE_TTL_S - 0.2 + phase_s)
    while world.scheduler.now < last_moment - 0.01:
        for node_id in world.machine_ids:
            send(world, node_id, LeaseKeepAliveRequest(ID=LONG_LEASE))
        world.run_for(0.01)
    reply = call(world, follower, LeaseKeepAliveRequest(ID=SHORT_LEASE))
    assert reply == LeaseKeepAliveResponse(ID=SHORT_LEASE, TTL=LEASE_TTL_S)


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
    assert isinstance(waiting[0], Unknown)  # the client cannot tell whether its request was applied
    # As in etcd, each waiter has an empty-valued key named after the lock and its lease id.
    assert read(world, leader, LOCK_NAME + b"/%x" % SHORT_LEASE) == b""
    wait_for_expiry(world)
    assert read(world, leader, LOCK_NAME + b"/%x" % SHORT_LEASE) is None


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_failed_lock_call_does_not_release_the_lock_that_its_lease_holds(seed: int) -> None:
    """A holder calls Lock again, and the node has no room for the read that follows the put."""
    world = start_world(seed=seed, pending_requests_max=1)
    leader, follower = wait_for_election(world), any_follower(world)
    call(world, leader, LeaseGrantRequest(ID=LONG_LEASE, TTL=60))
    lock = LockRequest(name=LOCK_NAME, lease=LONG_LEASE)
    held = call(world, follower, lock)
    assert isinstance(held, LockResponse)

    # The follower learns of the put only once another read, which cannot reach the leader, has taken the only place.
    stall_id = 1
    world.network.add_fault(stall_id, leader, follower, LinkFault(stalled=True))
    repeat = send(world, follower, lock)
    wait(world, lambda: world.machines[leader].store.revision > held.header.revision)
    world.cut(follower, leader)
    send(world, follower, Range(b"other"))
    world.run_for(0.05)
    world.network.clear_fault(stall_id)
    world.run_for(0.2)
    world.heal()

    wait(world, lambda: bool(repeat.replies))
    assert not isinstance(repeat.reply, LockResponse)
    world.run_for(2)
    assert read(world, leader, held.key) is not None
