"""Read leases: cluster scenarios, and unit tests of `ReadLeaseChecker`.

In each heartbeat reply, an acceptor *grants* the leader a period in which it will not help elect another one. With
grants from a quorum, the leader reads without a round trip. The checker reports violations as "Clock independence".
`LOW_BALLOT` is node 1's and `HIGH_BALLOT` node 2's; `decided_end` is the first undecided slot, and `heartbeat_number`
numbers a leader's heartbeat rounds. `consensus.read_leases` is the checker, and its `reads` counts reads served under a
lease.
"""

from random import Random

import pytest
from kvproto.etcd.rpc_pb2 import RangeResponse

from kvstore.paxos.durability import PromiseRecord
from kvstore.paxos.effects import ReadReady
from kvstore.paxos.messages import Heartbeat, HeartbeatReply, Prepare, Transfer
from kvstore.paxos.types import Ballot, NodeId, ReadId
from kvstore.sim.checkers.invariants import CheckFailed
from kvstore.sim.engine.scheduler import Clock, Scheduler, vary_clock_rate
from kvstore.sim.linearizability.model import Range
from kvstore.sim.world import World
from tests.sim.helpers import any_follower, read, send, start_world, wait, wait_for_election, write
from tests.sim.test_checkers import (
    HIGH_BALLOT,
    LOW_BALLOT,
    NODE_1,
    NODE_2,
    NODE_3,
    SLOT_0,
    CheckerHarness,
    make_promise,
)

LEASE_S = 0.5
CLOCK_DRIFT = 0.1
FASTEST_CLOCK_RATE = 1 + CLOCK_DRIFT / 2


# Cluster scenarios


def start_with_read_lease() -> tuple[World, NodeId]:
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
    assert world.consensus_checker.read_leases.reads_served == before + 2


def test_read_leases_are_off_by_default() -> None:
    world = start_world()
    leader = wait_for_election(world)
    write(world, leader, b"k", b"1")
    assert read(world, leader, b"k") == b"1"
    assert world.consensus_checker.read_leases.reads_served == 0


def test_lease_delays_election_and_old_leader_serves_no_stale_read() -> None:
    world, leader = start_with_read_lease()
    others = [n for n in world.node_ids if n != leader]
    cut_at = world.scheduler.now
    world.isolate(leader)
    for other in others:
        world.network.break_connection(leader, other, detected_after_s=0.0)
    wait(world, lambda: any(n in others for n in world.leaders()))
    last_heartbeat_at = cut_at - world.config.heartbeat_s * 1.1  # at the earliest, allowing for a slow clock
    assert world.scheduler.now >= last_heartbeat_at + LEASE_S / FASTEST_CLOCK_RATE
    write(world, others[0], b"k", b"new")
    before = world.consensus_checker.read_leases.reads_served
    late = send(world, leader, Range(b"k"))
    world.run_for(0.5)
    assert not late.replies
    assert world.consensus_checker.read_leases.reads_served == before
    world.heal()
    wait(world, lambda: bool(late.replies))
    assert isinstance(late.reply, RangeResponse)
    assert [kv.value for kv in late.reply.kvs] == [b"new"]


def test_restart_delays_election_by_one_lease() -> None:
    world, _ = start_with_read_lease()
    for node_id in world.node_ids:
        world.crash(node_id, power_lost=True)
    for node_id in world.node_ids:
        world.restart(node_id)
    start = world.scheduler.now
    wait(world, lambda: world.leader() is not None)
    assert world.scheduler.now - start >= LEASE_S / FASTEST_CLOCK_RATE


def test_leadership_transfer_does_not_wait_for_lease() -> None:
    world, leader = start_with_read_lease()
    start = world.scheduler.now
    world.processes[leader].transfer_leadership()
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


# Checker


@pytest.fixture
def harness() -> CheckerHarness:
    """Node 1 is the leader and holds a one-second grant from node 2."""
    harness = CheckerHarness()
    harness.elect(LOW_BALLOT)
    grant(harness, NODE_2)
    return harness


def grant(harness: CheckerHarness, grantor: NodeId, *, ballot: Ballot = LOW_BALLOT, heartbeat_number: int = 1) -> None:
    """Exchange a heartbeat and a one-second grant with no delay."""
    leader = ballot.acceptor_id
    harness.consensus.on_send(
        leader, Heartbeat(ballot, decided_end=SLOT_0, heartbeat_number=heartbeat_number, sent_at=0.0)
    )
    reply = HeartbeatReply(ballot, heartbeat_number=heartbeat_number, sent_at=0.0, decided_end=SLOT_0, lease_s=1.0)
    harness.consensus.on_send(grantor, reply)
    harness.consensus.on_receive(leader, grantor, reply)


def serve_read(harness: CheckerHarness, leader: NodeId = NODE_1) -> None:
    """Serve a read immediately, without a heartbeat round."""
    harness.consensus.on_read_index_requested(leader, ReadId(1))
    harness.consensus.on_read_ready(leader, ReadReady(ReadId(1), index=SLOT_0), previous_decided_end=SLOT_0)


def promise(harness: CheckerHarness, node_id: NodeId, ballot: Ballot) -> None:
    harness.persist(node_id, PromiseRecord(ballot))
    harness.consensus.on_send(node_id, make_promise(ballot))


def test_checker_detects_read_after_lease_expiry(harness: CheckerHarness) -> None:
    harness.elapsed_s = 0.9
    serve_read(harness)
    assert harness.consensus.read_leases.reads_served == 1
    harness.elapsed_s = 1.1
    with pytest.raises(CheckFailed, match="Clock independence"):
        serve_read(harness)


def test_checker_ignores_delayed_and_lost_grants(harness: CheckerHarness) -> None:
    harness.elapsed_s = 1.1
    late = HeartbeatReply(LOW_BALLOT, heartbeat_number=1, sent_at=0.0, decided_end=SLOT_0, lease_s=1.0)
    harness.consensus.on_receive(NODE_1, NODE_2, late)
    with pytest.raises(CheckFailed, match="Clock independence"):
        serve_read(harness)
    harness.consensus.on_send(NODE_1, Heartbeat(LOW_BALLOT, decided_end=SLOT_0, heartbeat_number=2, sent_at=0.0))
    harness.consensus.on_send(
        NODE_2, HeartbeatReply(LOW_BALLOT, heartbeat_number=2, sent_at=0.0, decided_end=SLOT_0, lease_s=1.0)
    )  # Never delivered.
    with pytest.raises(CheckFailed, match="Clock independence"):
        serve_read(harness)


def test_checker_detects_lease_read_during_transfer(harness: CheckerHarness) -> None:
    harness.consensus.on_send(NODE_1, Transfer(LOW_BALLOT))
    with pytest.raises(CheckFailed, match="Clock independence"):
        serve_read(harness)


def test_checker_detects_promise_or_campaign_during_grant(harness: CheckerHarness) -> None:
    higher = Ballot(round=2, acceptor_id=NODE_3)
    harness.consensus.on_start(NODE_2, promised=LOW_BALLOT, decided_end=SLOT_0)
    harness.elapsed_s = 0.9
    with pytest.raises(CheckFailed, match="Clock independence"):
        promise(harness, NODE_2, higher)
    harness.persist(NODE_2, PromiseRecord(Ballot(round=3, acceptor_id=NODE_2)))
    with pytest.raises(CheckFailed, match="Clock independence"):
        harness.consensus.on_send(NODE_2, Prepare(Ballot(round=3, acceptor_id=NODE_2), SLOT_0))
    harness.elapsed_s = 1.0
    promise(harness, NODE_2, Ballot(round=4, acceptor_id=NODE_3))


def test_checker_allows_promise_after_transfer(harness: CheckerHarness) -> None:
    harness.consensus.on_send(NODE_1, Transfer(LOW_BALLOT))
    promise(harness, NODE_2, HIGH_BALLOT)


def test_checker_enforces_older_grant_after_newer_one(harness: CheckerHarness) -> None:
    """The newer leader may have been elected by a configuration in which node 2 has no vote."""
    newer = Ballot(round=2, acceptor_id=NODE_3)
    harness.persist(NODE_3, PromiseRecord(newer))
    harness.elapsed_s = 0.5
    grant(harness, NODE_2, ballot=newer)
    with pytest.raises(CheckFailed, match="Clock independence"):
        promise(harness, NODE_2, newer)
    harness.elapsed_s = 1.0
    harness.consensus.on_send(NODE_2, make_promise(newer))


def test_checker_detects_unconfirmed_read_without_grants() -> None:
    harness = CheckerHarness()
    harness.elect(LOW_BALLOT)
    harness.consensus.on_send(NODE_1, Heartbeat(LOW_BALLOT, decided_end=SLOT_0, heartbeat_number=1, sent_at=0.0))
    with pytest.raises(CheckFailed, match="Linearizable reads"):
        serve_read(harness)
