"""Watches of real nodes."""

import asyncio
import os
import subprocess

import pytest
from kvclient import AsyncClient, Put

from kvstore.devcluster.cluster import LocalCluster
from tests.e2e.clusters import WAIT_S, leader_of
from tests.e2e.watching import ResumingWatcher
from tests.waiting import until

pytestmark = pytest.mark.e2e


@pytest.mark.needs("etcdctl")
def test_etcdctl_watches_at_one_node_what_is_written_at_another(shared_cluster: LocalCluster) -> None:
    """From the first revision on, so it does not matter which comes first."""
    environment = {**os.environ, "ETCDCTL_API": "3"}

    def etcdctl(node_id: int, *arguments: str) -> list[str]:
        return ["etcdctl", "--endpoints", shared_cluster.endpoint(node_id), *arguments]

    watching = subprocess.Popen(
        etcdctl(1, "watch", "k", "--prefix", "--rev=1", "--prev-kv"),
        stdout=subprocess.PIPE,
        text=True,
        env=environment,
    )
    try:
        for arguments in (("put", "k1", "v1"), ("put", "other", "v"), ("put", "k1", "v2"), ("del", "k1")):
            subprocess.run(etcdctl(2, *arguments), env=environment, check=True, timeout=WAIT_S, capture_output=True)
        assert watching.stdout is not None
        seen = [watching.stdout.readline().rstrip("\n") for _ in range(13)]
    finally:
        watching.terminate()
        watching.communicate()

    assert seen == ["PUT", "k1", "v1", "PUT", "k1", "v1", "k1", "v2", "DELETE", "k1", "v2", "k1", ""]


@pytest.mark.slow
def test_watchers_miss_nothing_and_see_nothing_twice_while_leaders_come_and_go(cluster: LocalCluster) -> None:
    """One is killed and comes back, one is paused, one hands over; each watcher begins at a node of its own.

    What the writers were told, transactions of two keys included, is what every watcher has in the end.
    """
    asyncio.run(watch_through_faults(cluster))


async def watch_through_faults(cluster: LocalCluster) -> None:
    written: dict[int, list[tuple[bytes, bytes]]] = {}
    stop = asyncio.Event()

    async def write_until_stopped(client: AsyncClient, writer: int) -> None:
        number = 0
        while not stop.is_set():
            number += 1
            pairs = [(b"%s/%d" % (name, writer), b"%d" % number) for name in (b"one", b"two")]
            if number % 3:
                written[(await client.put(*pairs[0])).revision] = pairs[:1]
            else:
                result = await client.txn().then(*(Put(key, value) for key, value in pairs)).commit()
                written[result.revision] = pairs

    endpoints = cluster.endpoints
    watchers = {
        prefix: [ResumingWatcher(endpoints[first:] + endpoints[:first], prefix) for first in range(len(endpoints))]
        for prefix in (b"one/", b"two/1", b"o", b"t")
    }
    all_watchers = [watcher for group in watchers.values() for watcher in group]
    async with AsyncClient(endpoints, timeout=WAIT_S) as client:
        writers = [asyncio.create_task(write_until_stopped(client, writer)) for writer in range(4)]
        for fault in (kill, pause, terminate):
            await wait_for_writes(written)
            await asyncio.to_thread(fault, cluster, leader_of(cluster))
        await wait_for_writes(written)
        stop.set()
        await asyncio.gather(*writers)
        last = (await client.txn().then(Put("one/1", "end"), Put("two/1", "end")).commit()).revision
        written[last] = [(b"one/1", b"end"), (b"two/1", b"end")]
    await until(lambda: all(watcher.has_reached(last) for watcher in all_watchers))

    for prefix, group in watchers.items():
        expected = [
            (r, key, value) for r, pairs in sorted(written.items()) for key, value in pairs if key.startswith(prefix)
        ]
        for watcher in group:
            assert watcher.events == expected
    assert sum(watcher.streams for watcher in all_watchers) > len(all_watchers), "nobody had to resume"
    for watcher in all_watchers:
        await watcher.stop()


async def wait_for_writes(written: dict[int, object]) -> None:
    target = len(written) + 100
    await until(lambda: len(written) >= target)


def kill(cluster: LocalCluster, node_id: int) -> None:
    cluster.kill(node_id)
    cluster.restart(node_id)


def terminate(cluster: LocalCluster, node_id: int) -> None:
    cluster.terminate(node_id)
    cluster.restart(node_id)


def pause(cluster: LocalCluster, node_id: int) -> None:
    """Until another leads."""
    cluster.pause(node_id)
    try:
        leader_of(cluster)
    finally:
        cluster.resume(node_id)
