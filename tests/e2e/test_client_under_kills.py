"""The client library against real nodes that die or fall silent: watches miss nothing, locks are held by one."""

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from kvclient import Client, Event, LeaseLost, Lock

from kvstore.devcluster.cluster import LocalCluster
from tests.e2e.clusters import WAIT_S, followers_of, leader_of
from tests.waiting import until_blocking

pytestmark = [pytest.mark.e2e, pytest.mark.slow]

KILLS = 2


def kill_leaders(cluster: LocalCluster, progress) -> None:
    """One after the other; each time ``progress`` must have grown before and after, and the node comes back."""
    for _ in range(KILLS):
        before = progress()
        until_blocking(lambda before=before: progress() > before + 3)
        leader = leader_of(cluster)
        cluster.kill(leader)
        now = progress()
        until_blocking(lambda now=now: progress() > now + 3)
        cluster.restart(leader)
        cluster.wait_serving(timeout_s=WAIT_S)


def test_a_watch_sees_every_change_once_and_in_order_while_leaders_are_killed(cluster):
    """What a watch saw live is what the store tells of its history afterwards."""
    stop = threading.Event()
    received: list[Event] = []

    def write() -> None:
        with Client(cluster.endpoints, timeout=WAIT_S) as client:
            number = 0
            while not stop.is_set():
                client.put(f"n/{number % 7}", str(number))
                number += 1
            client.put("n/end", "")

    def watch() -> None:
        with Client(cluster.endpoints, timeout=WAIT_S) as client, client.watch("n/", prefix=True) as events:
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

    with (
        Client(cluster.endpoints, timeout=WAIT_S) as client,
        client.watch("n/", prefix=True, start_revision=1) as events,
    ):
        history = [next(events) for _ in received]
    assert received == history
    assert [event.value for event in received[:-1]] == [b"%d" % number for number in range(len(received) - 1)]


def test_a_watch_leaves_a_node_that_fell_silent(cluster):
    """Its connection looks alive for ever: only unanswered pings tell."""
    followers = followers_of(cluster)
    silent, other = map(cluster.endpoint, followers)
    with Client([silent, other], timeout=WAIT_S) as client, Client(other, timeout=WAIT_S) as writer:
        with client.watch("a") as events:
            cluster.pause(followers[0])
            written = writer.put("a", "1")
            assert next(events).revision == written.revision
        cluster.resume(followers[0])


def test_a_lock_is_never_held_by_two_while_leaders_are_killed(cluster):
    """Whoever has just got it looks at all the others; and tokens grow."""
    stop = threading.Event()
    locks: dict[int, Lock] = {}
    tokens: list[int] = []

    def contend(number: int) -> None:
        with Client(cluster.endpoints, timeout=WAIT_S) as client:
            while not stop.is_set():
                try:
                    with client.lock("job", ttl=3) as lock:
                        assert not [other for other, other_lock in locks.copy().items() if other != number and other_lock.is_held]
                        locks[number] = lock
                        assert not tokens or lock.fencing_token > tokens[-1]
                        tokens.append(lock.fencing_token)
                except LeaseLost:
                    pass  # it says so: whoever comes next may be here already

    with ThreadPoolExecutor(4) as pool:
        workers = [pool.submit(contend, number) for number in range(4)]
        try:
            kill_leaders(cluster, progress=lambda: len(tokens))
        finally:
            stop.set()
        for worker in workers:
            worker.result(WAIT_S)
