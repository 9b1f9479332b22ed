"""History gives way to the quota in a simulated cluster (`World`)."""

from kvproto.etcd.rpc_pb2 import PutResponse

from kvstore.sim.linearizability.model import Put
from tests.sim.helpers import any_follower, send, start_world, wait, wait_for_election, wait_until_caught_up, write

QUOTA_BYTES = 2_000_000


def test_steady_writes_stay_well_below_the_quota_and_a_watcher_misses_nothing() -> None:
    world = start_world(quota_bytes=QUOTA_BYTES)
    leader = wait_for_election(world)
    watcher = world.add_watcher("hot", key=b"hot", range_end=b"hou", nodes=lambda: [any_follower(world)])
    watcher.slow_read_chance = 0.0
    watcher.connect()
    for number in range(100):
        assert isinstance(write(world, leader, b"hot", b"%050000d" % number), PutResponse)
        world.run_for(0.1)
        assert world.machines[leader].store.size_in_use_bytes() < 0.9 * QUOTA_BYTES
    assert not watcher.missed
    world.check_histories()


def test_bursts_are_not_rejected_while_leaders_crash() -> None:
    world = start_world(quota_bytes=QUOTA_BYTES, batch_requests_max=2)
    for burst in range(2):
        leader = wait_for_election(world)
        follower = any_follower(world)
        puts = [Put(b"hot", b"%d %0100000d" % (burst, number)) for number in range(50)]
        # Previous values would be kept for retries, and no compaction frees those.
        requests = [send(world, follower, put, prev_kv=False) for put in puts]
        compactor = world.machines[leader].replica.early_compactor
        wait(world, lambda: compactor.is_waiting or all(request.replies for request in requests))  # noqa: B023
        world.crash(leader)
        wait(world, lambda: all(request.replies for request in requests))  # noqa: B023
        assert [request.reply for request in requests if not isinstance(request.reply, PutResponse)] == []
        world.restart(leader)
        wait_until_caught_up(world)
    world.check_histories()
