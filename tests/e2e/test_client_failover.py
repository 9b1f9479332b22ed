"""The client's watches, locks and exactly-once writes keep their guarantees when real nodes crash or hang."""

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from kvclient import LeaseLost
from kvclient.types import Lock

from kvstore.testing.devcluster.cluster import LocalCluster
from tests.e2e.clusters import connect, followers_of
from tests.e2e.load import WriteLoad
from tests.e2e.verify import check_writes_and_disks
from tests.waiting import WAIT_S, block_until

pytestmark = [pytest.mark.e2e, pytest.mark.slow]

KILLS = 2


def kill_leaders(cluster: LocalCluster, progress) -> None:
    """Kill and restart successive leaders. The counter `progress()` must grow before and after each kill."""

    def wait_for_progress() -> None:
        target = progress() + 3
        block_until(lambda: progress() > target)

    for _ in range(KILLS):
        wait_for_progress()
        leader = cluster.wait_settled()
        cluster.kill(leader)
        wait_for_progress()
        cluster.restart(leader)
        cluster.wait_settled()


def test_watch_delivers_each_event_once_across_leader_kills(cluster):
    received = []

    def read(events) -> None:
        while (event := next(events)).key != b"load/end":
            received.append(event)

    with ThreadPoolExecutor(1) as pool, connect(cluster) as client, client.watch("load/", prefix=True) as events:
        reader = pool.submit(read, events)
        with WriteLoad(cluster, writers_per_node=1, timeout_s=WAIT_S) as load:
            kill_leaders(cluster, progress=lambda: len(received))
        client.put("load/end", "")
        reader.result(WAIT_S)
    assert [(event.revision, event.key, event.value) for event in received] == load.acknowledged_puts()


def test_watch_fails_over_from_paused_node(cluster):
    """The TCP connection stays open, so only a ping timeout reveals the failure."""
    followers = followers_of(cluster)
    with connect(cluster, *followers) as client, connect(cluster, followers[1]) as writer:
        with client.watch("a") as events:
            cluster.pause(followers[0])
            written = writer.put("a", "1")
            assert next(events).revision == written.revision
        cluster.resume(followers[0])


@pytest.mark.smoke("kill")
def test_lock_stays_exclusive_across_leader_kills(cluster):
    stop = threading.Event()
    locks: dict[int, Lock] = {}
    tokens: list[int] = []

    def contend(number: int) -> None:
        with connect(cluster) as client:
            while not stop.is_set():
                try:
                    with client.lock("door", ttl=3) as lock:
                        assert not any(other.is_held for owner, other in locks.copy().items() if owner != number)
                        locks[number] = lock
                        assert not tokens or lock.fencing_token > tokens[-1]
                        tokens.append(lock.fencing_token)
                except LeaseLost:
                    pass  # the lease may expire during an election

    with ThreadPoolExecutor(4) as pool:
        workers = [pool.submit(contend, number) for number in range(4)]
        try:
            kill_leaders(cluster, progress=lambda: len(tokens))
        finally:
            stop.set()
        for worker in workers:
            worker.result(WAIT_S)


@pytest.mark.smoke("kill")
@pytest.mark.parametrize("kills", [2, pytest.param(12, marks=pytest.mark.release("kills"))])
def test_writes_apply_exactly_once_across_leader_kills(cluster, kills):
    """Each write has a unique value, so a retry that was applied twice would appear twice in the nodes' histories."""
    with WriteLoad(cluster, writers_per_node=5, timeout_s=WAIT_S) as load:
        for _ in range(kills):
            load.wait_for_progress()
            leader = cluster.wait_settled()
            cluster.kill(leader)
            cluster.restart(leader)
            cluster.wait_settled()
    assert not load.errors
    # Read the writes back, then kill the nodes and check that their stored data agrees and matches the writes.
    check_writes_and_disks(cluster, load.writes)
