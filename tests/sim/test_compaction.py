"""History gives way to the quota in a simulated cluster (`World`)."""

import pytest
from kvproto.etcd.rpc_pb2 import PutResponse
from kvsim.linearizability.model import Put

from tests.sim.helpers import any_follower, send, start_world, wait, wait_for_election, write

QUOTA_BYTES = 2_000_000


@pytest.mark.slow
def test_history_of_steady_writes_fills_the_quota_and_a_watcher_misses_nothing() -> None:
    world = start_world(quota_bytes=QUOTA_BYTES)
    leader = wait_for_election(world)
    watcher = world.add_watcher("hot", key=b"hot", range_end=b"hou", nodes=lambda: [any_follower(world)])
    watcher.slow_read_chance = 0.0
    watcher.connect()
    for number in range(100):
        assert isinstance(write(world, leader, b"hot", b"%050000d" % number), PutResponse)
        world.run_for(0.1)
        size_bytes = world.machines[leader].store.size_in_use_bytes()
        assert min(number * 50_000, 0.8 * QUOTA_BYTES) < size_bytes <= QUOTA_BYTES
    assert not watcher.missed
    world.check_histories()


@pytest.mark.slow
def test_new_leaders_know_the_size_of_the_history() -> None:
    """Each has restarted since most of it was written."""
    world = start_world(quota_bytes=QUOTA_BYTES)
    for number in range(64):
        leader = wait_for_election(world)
        # Previous values would be kept for retries, and no compaction frees those.
        request = send(world, leader, Put(b"hot", b"%050000d" % number), prev_kv=False)
        wait(world, lambda: request.replies)  # noqa: B023
        assert isinstance(request.reply, PutResponse)
        assert world.machines[leader].store.used_pages_bytes() < 1.4 * QUOTA_BYTES
        if number % 8 == 7:
            world.run_for(0.2)  # the state is committed, so a start does not apply these puts again
            for node in world.machine_ids:
                world.crash(node)
                world.restart(node)
    world.check_histories()


def test_burst_is_refused_only_until_it_is_compacted() -> None:
    world = start_world(quota_bytes=QUOTA_BYTES)
    leader = wait_for_election(world)
    for number in range(3):
        write(world, leader, b"hot", b"%050000d" % number)
    puts = [Put(b"hot", b"%0100000d" % number) for number in range(50)]
    requests = [send(world, any_follower(world), put, prev_kv=False) for put in puts]
    wait(world, lambda: all(request.replies for request in requests))
    assert not all(isinstance(request.reply, PutResponse) for request in requests)
    world.run_for(0.2)
    assert isinstance(write(world, leader, b"hot", bytes(100_000)), PutResponse)
    world.check_histories()
