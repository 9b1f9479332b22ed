"""Watches across compaction and failover in a simulated cluster (`World`)."""

from tests.sim.helpers import any_follower, start_world, wait, wait_for_election, write


def test_quiet_watch_fails_over_after_a_compaction() -> None:
    world = start_world(compaction_retention_s=0.5)
    leader = wait_for_election(world)
    nodes = [any_follower(world)]
    watcher = world.add_watcher("quiet", key=b"quiet/", range_end=b"quiet0", nodes=lambda: nodes)
    watcher.slow_read_chance = 0.0
    watcher.reconnect_interval_max_s = 1000.0
    watcher.connect()
    for number in range(5):
        write(world, leader, b"other", b"%d" % number)
    store = world.machines[leader].store
    wait(world, lambda: store.compacted_revision == store.revision)
    world.run_for(0.1)

    world.crash(nodes.pop())
    nodes.append(leader)
    watcher.connect()
    write(world, leader, b"quiet/key", b"value")

    wait(world, lambda: bool(watcher.events or watcher.missed))
    assert not watcher.missed
    world.check_histories()
