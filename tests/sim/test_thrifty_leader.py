"""A *thrifty* leader sends messages at once only to the majority that answers fastest, and delays the others' copies.

For each read, the leader confirms its leadership with a round of heartbeats.
"""

from kvproto.etcd.rpc_pb2 import RangeResponse
from kvsim import World
from kvsim.events import MessageSent
from kvsim.linearizability.model import Range

from kvstore.paxos.messages import Accept, Heartbeat
from kvstore.peers.transport.thrifty import DELAY_MAX_S
from tests.sim.helpers import collect_events, read, send, start_world, wait, wait_for_election, write


def start_busy_leader() -> tuple[World, int, int]:
    """Return a three-node cluster, its leader, and the only follower that got the latest read's heartbeat."""
    world = start_world(thrifty_leader=True, latency_s=DELAY_MAX_S / 100, log_write_s=DELAY_MAX_S / 100)
    leader = wait_for_election(world)
    write(world, leader, b"k", b"old")
    read(world, leader, b"k")  # Both followers get this heartbeat, and the leader sees which one answers first.
    sent = collect_events(world, MessageSent)
    read(world, leader, b"k")
    (fast_follower,) = (event.to for event in sent if isinstance(event.message, Heartbeat))
    return world, leader, fast_follower


def time_read(world: World, node_id: int) -> float:
    started_at = world.scheduler.now
    assert read(world, node_id, b"k") == b"old"
    return world.scheduler.now - started_at


def test_stalled_voter_delays_one_read_briefly() -> None:
    world, leader, fast_follower = start_busy_leader()
    world.pause(fast_follower)
    assert DELAY_MAX_S / 2 < time_read(world, leader) < 2 * DELAY_MAX_S
    assert max(time_read(world, leader) for _ in range(3)) < DELAY_MAX_S / 2


def test_heartbeat_delayed_beyond_an_election_confirms_no_stale_read() -> None:
    world, old_leader, follower = start_busy_leader()
    world.pause(old_leader)  # It still holds the heartbeat for the slower follower.
    world.isolate(old_leader)
    write(world, follower, b"k", b"new")
    late_read = send(world, old_leader, Range(b"k"))
    world.heal()
    world.resume(old_leader)
    wait(world, lambda: bool(late_read.replies))
    assert isinstance(late_read.reply, RangeResponse)
    assert late_read.reply.kvs[0].value == b"new"


def test_stalled_voter_delays_one_write_briefly() -> None:
    world, leader, _ = start_busy_leader()

    def time_write() -> float:
        started_at = world.scheduler.now
        write(world, leader, b"k", b"new")
        return world.scheduler.now - started_at

    sent = collect_events(world, MessageSent)
    time_write()
    (fast_follower,) = (event.to for event in sent if isinstance(event.message, Accept))
    world.pause(fast_follower)
    assert DELAY_MAX_S / 2 < time_write() < 2 * DELAY_MAX_S
    assert max(time_write() for _ in range(3)) < DELAY_MAX_S / 2


def test_clients_of_a_slow_follower_do_not_delay_those_of_the_leader() -> None:
    world, leader, fast_follower = start_busy_leader()
    (slow_follower,) = set(world.machine_ids) - {leader, fast_follower}
    write(world, leader, b"k", b"new")
    world.machines[slow_follower].disk.slowdowns[0] = 1000
    write(world, slow_follower, b"k", b"owes a vote")
    for _ in range(3):
        sent = collect_events(world, MessageSent)
        write(world, slow_follower, b"k", b"new")
        accepts = {event.to: event.at for event in sent if isinstance(event.message, Accept)}
        assert accepts[fast_follower] == accepts[slow_follower]
