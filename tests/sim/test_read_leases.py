"""Read leases in a simulated cluster (`World`).

In each heartbeat reply, an acceptor *grants* the leader a period in which it will not help elect another one. With
grants from a quorum, the leader holds the read lease and reads without a round trip.
"""

from random import Random

from kvproto.etcd.rpc_pb2 import RangeResponse

from kvstore.sim.engine.scheduler import Clock, Scheduler, vary_clock_rate
from kvstore.sim.linearizability.model import Range
from kvstore.sim.world import World
from tests.sim.helpers import any_follower, read, send, start_world, wait, wait_for_election, write

LEASE_S = 0.5
CLOCK_DRIFT = 0.1  # the largest difference between the rates of two clocks
FASTEST_CLOCK_RATE = 1 + CLOCK_DRIFT / 2


def start_with_read_lease() -> tuple[World, int]:
    """Return a world and its leader, which holds a read lease."""
    world = start_world(read_lease_ms=round(LEASE_S * 1000), clock_drift=CLOCK_DRIFT)
    leader = wait_for_election(world)
    write(world, leader, b"k", b"old")
    world.run_for(0.3)  # a few heartbeats, whose replies carry the grants
    return world, leader


def test_lease_read_needs_no_quorum() -> None:
    world, leader = start_with_read_lease()
    before = world.consensus_checker.read_leases.reads_served
    follower = any_follower(world)
    assert read(world, follower, b"k") == b"old"
    world.isolate(leader)
    assert read(world, leader, b"k") == b"old"
    assert world.consensus_checker.read_leases.reads_served == before + 1  # the follower was a quorum with the leader


def test_read_leases_are_off_by_default() -> None:
    world = start_world()
    leader = wait_for_election(world)
    write(world, leader, b"k", b"1")
    assert read(world, leader, b"k") == b"1"
    assert world.consensus_checker.read_leases.reads_served == 0


def test_lease_delays_election_and_old_leader_serves_no_stale_read() -> None:
    world, leader = start_with_read_lease()
    others = [n for n in world.machine_ids if n != leader]
    cut_at = world.scheduler.now
    world.isolate(leader)
    # Let the followers notice the failure at once, so that only the lease delays the election.
    for other in others:
        world.network.break_connection(leader, other, detected_after_s=0.0)
    wait(world, lambda: any(n in others for n in world.leaders()))
    # This is the earliest that the last heartbeat can have been sent. The extra 10% allows for a slow clock.
    last_heartbeat_at = cut_at - world.config.heartbeat_s * 1.1
    assert world.scheduler.now >= last_heartbeat_at + LEASE_S / FASTEST_CLOCK_RATE
    write(world, others[0], b"k", b"new")
    before = world.consensus_checker.read_leases.reads_served
    pending_read = send(world, leader, Range(b"k"))
    world.run_for(0.5)
    assert not pending_read.replies
    assert world.consensus_checker.read_leases.reads_served == before
    world.heal()
    wait(world, lambda: bool(pending_read.replies))
    assert isinstance(pending_read.reply, RangeResponse)
    assert [kv.value for kv in pending_read.reply.kvs] == [b"new"]


def test_restart_delays_election_by_one_lease() -> None:
    world, _ = start_with_read_lease()
    for node_id in world.machine_ids:
        world.crash(node_id, power_lost=True)
    for node_id in world.machine_ids:
        world.restart(node_id)
    start = world.scheduler.now
    wait(world, lambda: world.leader() is not None)
    assert world.scheduler.now - start >= LEASE_S / FASTEST_CLOCK_RATE


def test_leadership_transfer_does_not_wait_for_lease() -> None:
    world, leader = start_with_read_lease()
    start = world.scheduler.now
    world.machines[leader].transfer_leadership()
    assert world.run_until(lambda: any(n != leader for n in world.leaders()), within_s=1.0)
    assert world.scheduler.now - start < 0.1


def test_clock_rate_varies_within_drift_bound() -> None:
    scheduler = Scheduler()
    clock = Clock(scheduler)
    rates: list[float] = []

    def set_rate(rate: float) -> None:
        clock.set_rate(rate)
        rates.append(rate)

    vary_clock_rate(scheduler, Random(1), set_rate, drift=0.05, period_s=1.0)
    while scheduler.now < 50.0:
        scheduler.step()
        clock.reset(float(len(rates)))  # as in a restart, which must not affect `elapsed_s`
    assert len(set(rates)) > 10
    assert {0.95, 1.05} < set(rates)
    assert 0.95 * scheduler.now < clock.elapsed_s < 1.05 * scheduler.now
