"""Progress on slow and narrow links: little is sent twice, and the leader changes only if that helps."""

import pytest
from kvproto.etcd.rpc_pb2 import PutResponse
from kvsim import World
from kvsim.engine.network import LinkFault
from kvsim.events import LeadershipChanged, MessageDelivered, MessageSent
from kvsim.linearizability.model import Put

from kvstore.paxos import Heartbeat, Promise, Transfer
from kvstore.replica.leadership.health import Serves
from tests.sim.helpers import (
    PendingRequest,
    collect_events,
    send,
    start_world,
    wait_for_election,
    wait_until_caught_up,
    write,
)

MB = 1_000_000
MBIT = MB / 8
DELAY_FAULT_ID = 1


def start(**settings: object) -> tuple[World, int, int, int]:
    """Return a world, its leader and its two followers."""
    world = start_world(**{"cached_slots_max": 4096} | settings)
    leader = wait_for_election(world)
    for node in world.machine_ids:
        write(world, node, b"key", b"opens the node's retry session %d" % node)
    wait_until_caught_up(world)
    return world, leader, *(node for node in world.machine_ids if node != leader)


def put(world: World, node: int, size_bytes: int) -> PendingRequest:
    return send(world, node, Put(b"key", (b"%d" % len(world.clients)).ljust(size_bytes)))


def finish(world: World, requests: list[PendingRequest], *, within_s: float) -> None:
    assert world.run_until(lambda: all(request.replies for request in requests), within_s=within_s)
    assert all(isinstance(request.reply, PutResponse) for request in requests)


def fall_behind(world: World, node: int, size_bytes: int, *, value_bytes: int) -> None:
    world.crash(node)
    for _ in range(size_bytes // value_bytes):
        finish(world, [put(world, world.leader(), value_bytes)], within_s=1)


def links_to(world: World, node: int) -> list[tuple[int, int]]:
    return [(other, node) for other in world.machine_ids if other != node]


def links_from(world: World, node: int) -> list[tuple[int, int]]:
    return [(node, other) for other in world.machine_ids if other != node]


def stretch_timeouts(world: World) -> None:
    """Raise the leader's round trip to four election timeouts, so gradually that it stays the leader."""
    leader = world.leader()
    for step in range(1, 21):
        delay(world, leader, step / 10)
        world.run_for(0.5)
    world.run_for(8)
    assert world.leaders() == [leader]


def delay(world: World, node: int, delay_s: float) -> None:
    for link in links_to(world, node) + links_from(world, node):
        world.network.add_fault(DELAY_FAULT_ID, *link, LinkFault(delay_s=delay_s))


def lag_slots(world: World, node: int) -> int:
    return world.consensus_checker.decided_end - world.state_checker.applied_end(node)


def lost_leaders(changes: list[LeadershipChanged]) -> list[LeadershipChanged]:
    return [change for change in changes if change.leader is None]


def heartbeat_delay_s(deliveries: list[MessageDelivered]) -> float:
    return max(event.at - event.sent_at for event in deliveries if isinstance(event.message, Heartbeat))


@pytest.mark.long
@pytest.mark.parametrize(
    ("behind", "link", "queue_s", "writes", "value_bytes", "settings"),
    [
        pytest.param(20 * MB, 24 * MBIT, 0.4, 7 * MBIT, 100_000, {}, id="24 Mbit/s"),
        pytest.param(2 * MB, 2 * MBIT, 5.0, 0.5 * MBIT, 10_000, {}, id="long queue"),
        pytest.param(2 * MB, 8 * MBIT, 0.02, 5 * MBIT, 20_000, {}, id="short queue"),
        pytest.param(7 * MB, 4 * MBIT, 0.4, 1 * MBIT, 1_400_000, {}, id="large values"),
        pytest.param(
            4 * MB,
            8 * MBIT,
            0.4,
            3 * MBIT,
            20_000,
            {"cached_slots_max": 8},
            id="beyond the lookahead",
        ),
        pytest.param(8 * MB, 8 * MBIT, 0.4, 1 * MBIT, 50_000, {"latency_s": 0.05}, id="distant"),
    ],
)
def test_follower_catches_up_with_little_sent_twice(
    *, behind: int, link: float, queue_s: float, writes: float, value_bytes: int, settings: dict[str, object]
) -> None:
    world, leader, _, slow = start(**settings)
    fall_behind(world, slow, behind, value_bytes=value_bytes)
    bottleneck = world.limit_bandwidth(links_to(world, slow), bytes_per_s=link, queue_s=queue_s)
    world.restart(slow)
    wait_for_election(world)
    changes, deliveries = collect_events(world, LeadershipChanged), collect_events(world, MessageDelivered)
    deadline, written = world.scheduler.now + 1.5 * behind / (link - writes) + 1, 0
    while lag_slots(world, slow) > 1:
        assert world.scheduler.now < deadline
        put(world, leader, value_bytes)
        written += value_bytes
        world.run_for(value_bytes / writes)
    assert bottleneck.carried_bytes < 1.05 * (behind + written)
    assert not lost_leaders(changes)
    assert heartbeat_delay_s(deliveries) < 0.7 + 2 * value_bytes / link


@pytest.mark.slow
def test_follower_that_cannot_keep_up_gets_heartbeats_and_then_catches_up() -> None:
    world, leader, _, slow = start()
    bottleneck = world.limit_bandwidth(links_to(world, slow), bytes_per_s=4 * MBIT, queue_s=0.4)
    changes, deliveries = collect_events(world, LeadershipChanged), collect_events(world, MessageDelivered)
    for _ in range(100):  # 16 Mbit/s
        finish(world, [put(world, leader, 50_000)], within_s=0.02)
        world.run_for(0.02)
    assert world.run_until(lambda: world.caught_up(world.machine_ids), within_s=10)
    assert bottleneck.carried_bytes < 1.05 * 5 * MB
    assert not lost_leaders(changes)
    assert heartbeat_delay_s(deliveries) < 1.0


@pytest.mark.slow
@pytest.mark.parametrize("through", ["leader", "fast"])
@pytest.mark.parametrize(("puts", "value_bytes"), [(40, 100_000), (3, 1_400_000)], ids=["burst", "large values"])
def test_leader_with_a_slow_uplink_stays_and_sends_each_value_once(through: str, puts: int, value_bytes: int) -> None:
    world, leader, fast, _ = start(batch_requests_max=1)
    size_bytes = 2 * puts * value_bytes
    bottleneck = world.limit_bandwidth(links_from(world, leader), bytes_per_s=MB, queue_s=0.4)
    changes = collect_events(world, LeadershipChanged)
    finish(
        world,
        [put(world, leader if through == "leader" else fast, value_bytes) for _ in range(puts)],
        within_s=1.2 * size_bytes / MB,
    )
    wait_until_caught_up(world)
    assert bottleneck.carried_bytes < 1.05 * size_bytes
    assert not changes


@pytest.mark.slow
@pytest.mark.parametrize(("puts", "value_bytes"), [(100, 20_000), (2, 1_400_000)], ids=["burst", "large values"])
def test_writes_are_forwarded_once_over_a_slow_link(puts: int, value_bytes: int) -> None:
    world, _, _, slow = start()
    size_bytes = puts * value_bytes
    bottleneck = world.limit_bandwidth(links_from(world, slow), bytes_per_s=4 * MBIT, queue_s=0.4)
    finish(world, [put(world, slow, value_bytes) for _ in range(puts)], within_s=1.2 * size_bytes / (4 * MBIT))
    assert bottleneck.carried_bytes < 1.05 * size_bytes


@pytest.mark.slow
def test_follower_that_is_catching_up_forwards_a_write_once() -> None:
    world, leader, _, slow = start()
    world.isolate(slow)
    for _ in range(40):
        finish(world, [put(world, leader, 100_000)], within_s=1)
    world.heal()
    world.limit_bandwidth(links_to(world, slow), bytes_per_s=MB, queue_s=0.4)
    wait_for_election(world)
    uplink = world.limit_bandwidth(links_from(world, slow), bytes_per_s=100 * MB, queue_s=0.4)
    finish(world, [put(world, slow, 100_000)], within_s=6)
    assert uplink.carried_bytes < 110_000


def test_election_recovers_a_large_value_over_slow_links() -> None:
    """The only survivor that holds the value needs several election timeouts to report it."""
    world, leader, fast, slow = start()
    world.cut(leader, slow)
    world.cut(fast, leader)
    put(world, leader, MB)
    world.run_for(0.05)
    world.crash(leader)
    world.heal()
    bottleneck = world.limit_bandwidth(links_from(world, fast), bytes_per_s=2 * MBIT, queue_s=0.4)
    sent = collect_events(world, MessageSent)
    transfer = Transfer(world.machines[slow].status().promised)  # makes the other survivor campaign first
    world.machines[slow].run_on_replica(lambda replica, now: replica.receive(leader, transfer, now))
    assert world.run_until(lambda: world.leader() == slow and world.caught_up(world.up_nodes), within_s=6)
    assert any(isinstance(event.message, Promise) and event.message.accepted for event in sent)
    assert bottleneck.carried_bytes < 1.05 * MB


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_slow_link_does_not_keep_a_deaf_leader_in_place(seed: int) -> None:
    """A leader that can send but not receive keeps the others from electing another, until it steps down."""
    world, leader, _, _ = start(seed=seed)
    stretch_timeouts(world)
    for link in links_to(world, leader):
        world.cut(*link)
    assert world.run_until(lambda: not world.leaders(), within_s=2.5 * world.config.election_timeout_s)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_slow_link_does_not_delay_a_later_election(seed: int) -> None:
    """The voters that are left have priority 0, so they first give the others time to campaign."""
    world, leader, _, _ = start(seed=seed, leader_priorities=(1, 0, 0))
    assert leader == 1
    stretch_timeouts(world)
    world.isolate(leader)
    assert world.run_until(lambda: world.leader() not in (None, 1), within_s=world.config.recovery_timeout_s)


@pytest.mark.slow
def test_preferred_voter_does_not_take_the_leadership_back_while_its_links_are_slow() -> None:
    world, *_ = start(leader_priorities=(2, 1, 1))
    world.run_for(4)  # for the priorities to take effect
    slow = wait_for_election(world)
    delay(world, slow, 0.6)
    world.machines[slow].run_on_replica(lambda replica, now: replica.transfer_leadership(now))
    assert world.run_until(lambda: world.leader() not in (None, slow), within_s=6)
    successor = wait_for_election(world)
    changes = collect_events(world, LeadershipChanged)
    world.run_for(20)
    finish(world, [put(world, successor, 1)], within_s=0.1)
    assert not changes

    world.network.clear_fault(DELAY_FAULT_ID)
    world.run_for(10)
    assert world.leader() == slow


@pytest.mark.slow
@pytest.mark.parametrize("delay_s", [0.35, 0.4, 0.46, 0.48])
def test_leadership_settles_if_the_preferred_voter_is_nearly_too_slow(delay_s: float) -> None:
    world, *_ = start(leader_priorities=(2, 1, 1))
    world.run_for(4)
    delay(world, 1, delay_s)
    world.run_for(10)
    changes = collect_events(world, LeadershipChanged)
    world.run_for(30)
    assert not changes


@pytest.mark.slow
def test_leader_stays_if_all_links_are_slow() -> None:
    world, _, fast, _ = start()
    for node in world.machine_ids:
        delay(world, node, 0.6)
    changes = collect_events(world, LeadershipChanged)
    world.run_for(30)
    finish(world, [put(world, fast, 1)], within_s=5)
    assert not changes


@pytest.mark.slow
def test_follower_that_falls_behind_sends_its_waiters_away() -> None:
    world, leader, _, slow = start()
    health = world.machines[slow].replica.health
    world.limit_bandwidth(links_to(world, slow), bytes_per_s=100_000, queue_s=0.4)
    for _ in range(50):
        finish(world, [put(world, leader, 20_000)], within_s=1)
    assert world.run_until(lambda: health.status.serves is Serves.WITHOUT_APPLYING, within_s=5)
    assert world.run_until(lambda: not health.status.impairments, within_s=15)
