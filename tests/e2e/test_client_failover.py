"""The client's watches, locks and exactly-once writes keep their guarantees when real nodes crash or hang."""

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from kvclient import Event, LeaseLost, Lock, Put

from kvstore.devcluster.cluster import LocalCluster
from tests.e2e.clusters import connect, followers_of, leader_of
from tests.waiting import WAIT_S, until_blocking

pytestmark = [pytest.mark.e2e, pytest.mark.slow]

KILLS = 2


def kill_leaders(cluster: LocalCluster, progress) -> None:
    """Kill and restart successive leaders. The counter `progress()` must grow before and after each kill."""
    for _ in range(KILLS):
        before = progress()
        until_blocking(lambda before=before: progress() > before + 3)
        leader = leader_of(cluster)
        cluster.kill(leader)
        now = progress()
        until_blocking(lambda now=now: progress() > now + 3)
        cluster.restart(leader)
        cluster.wait_serving()


def test_watch_delivers_each_event_once_across_leader_kills(cluster):
    stop = threading.Event()
    received: list[Event] = []

    def write() -> None:
        with connect(cluster) as client:
            number = 0
            while not stop.is_set():
                client.put(f"n/{number % 7}", str(number))
                number += 1
            client.put("n/end", "")

    def watch() -> None:
        with connect(cluster) as client, client.watch("n/", prefix=True) as events:
            watch_started.set()
            for event in events:
                received.append(event)
                if event.key == b"n/end":
                    return

    watch_started = threading.Event()
    with ThreadPoolExecutor(2) as pool:
        watcher = pool.submit(watch)
        assert watch_started.wait(WAIT_S)
        writer = pool.submit(write)
        try:
            kill_leaders(cluster, progress=lambda: len(received))
        finally:
            stop.set()
        writer.result(WAIT_S)
        watcher.result(WAIT_S)

    with connect(cluster) as client, client.watch("n/", prefix=True, start_revision=1) as events:
        history = [next(events) for _ in received]
    assert received == history
    assert [event.value for event in received[:-1]] == [b"%d" % number for number in range(len(received) - 1)]


def test_watch_fails_over_from_paused_node(cluster):
    """The TCP connection stays open, so only a ping timeout reveals the failure."""
    followers = followers_of(cluster)
    with connect(cluster, *followers) as client, connect(cluster, followers[1]) as writer:
        with client.watch("a") as events:
            cluster.pause(followers[0])
            written = writer.put("a", "1")
            assert next(events).revision == written.revision
        cluster.resume(followers[0])


def test_lock_stays_exclusive_across_leader_kills(cluster):
    stop = threading.Event()
    locks: dict[int, Lock] = {}
    tokens: list[int] = []

    def contend(number: int) -> None:
        with connect(cluster) as client:
            while not stop.is_set():
                try:
                    with client.lock("job", ttl=3) as lock:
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


@pytest.mark.parametrize("kills", [6, pytest.param(20, marks=pytest.mark.long)])
def test_writes_apply_exactly_once_across_leader_kills(cluster, clients, kills):
    """The puts are unconditional, so a retry that was applied twice would show in the keys' versions."""
    stop = threading.Event()
    counts = [0] * 16  # acknowledged writes per writer

    def write(writer: int) -> list[int]:
        revisions = []
        with connect(cluster) as client:
            while not stop.is_set():
                value = f"{writer}.{counts[writer]}"
                result = client.txn().then(Put("total", value), Put(f"writer/{writer:02}", value)).commit()
                revisions.append(result.revision)
                counts[writer] += 1
        return revisions

    def wait_for_all_writers() -> None:
        targets = [count + 10 for count in counts]
        until_blocking(lambda: all(count >= target for count, target in zip(counts, targets, strict=True)))

    with ThreadPoolExecutor(len(counts)) as pool:
        futures = [pool.submit(write, writer) for writer in range(len(counts))]
        try:
            for _ in range(kills):
                wait_for_all_writers()
                leader = leader_of(cluster)
                cluster.kill(leader)
                cluster.restart(leader)
                cluster.wait_serving()
        finally:
            stop.set()
        revisions = [revision for future in futures for revision in future.result()]

    assert len(set(revisions)) == len(revisions) == sum(counts)
    for client in clients.values():
        assert client.get("total").version == sum(counts)
        assert [kv.version for kv in client.get_prefix("writer/")] == counts
