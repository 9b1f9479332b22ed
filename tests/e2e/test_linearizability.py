"""Client operations stay linearizable while real nodes are killed and paused."""

import asyncio
from contextlib import suppress
from pathlib import Path

import pytest
from kvclient import AsyncClient, KvError
from kvclient.types import KeyValue
from kvsim.linearizability.checker import check

from kvstore.testing.devcluster.cluster import LocalCluster
from tests.e2e.clusters import connect, followers_of, peers_of, retry
from tests.e2e.load import MixedLoad
from tests.e2e.verify import check_disks_agree, kill_and_read_disks, merge_logs, to_linearizability_log
from tests.waiting import WAIT_S

pytestmark = pytest.mark.e2e

CONCURRENT_READS = 32


@pytest.fixture
def cluster(short_election_timeout_cluster: LocalCluster) -> LocalCluster:
    return short_election_timeout_cluster


@pytest.mark.smoke("kill")
@pytest.mark.slow
def test_history_is_linearizable_under_kills_and_pauses(cluster: LocalCluster, tmp_path: Path) -> None:
    with MixedLoad(cluster) as load:
        for _ in range(2):
            load.wait_for_progress()
            killed = cluster.wait_settled()
            cluster.kill(killed)
            load.wait_for_progress()
            cluster.restart(killed)
            cluster.wait_settled(killed)
            load.wait_for_progress()
            paused = cluster.wait_settled()
            cluster.pause(paused)
            load.wait_for_progress()
            cluster.resume(paused)
            load.wait_for_progress()
            follower = followers_of(cluster)[0]
            cluster.kill(follower)
            load.wait_for_progress()
            cluster.restart(follower)
            cluster.wait_settled()

    history = load.recorder.history()
    history.save(tmp_path / "history.txt")
    disks = kill_and_read_disks(cluster)
    check_disks_agree(disks)

    verdict = check(history, {"all nodes": to_linearizability_log(merge_logs(disks))})

    assert verdict.ok, f"{tmp_path}/history.txt:\n{verdict}"
    assert len(history.operations) > 1000


@pytest.mark.slow
def test_paused_leader_serves_no_stale_reads(cluster: LocalCluster) -> None:
    """A resumed leader does not yet know that it was deposed, but its reads must see the new leader's writes."""
    with connect(cluster) as client:
        retry(client.put, "key", "old")

    for _ in range(3):
        asyncio.run(pause_leader_during_reads(cluster, cluster.wait_settled()))


async def pause_leader_during_reads(cluster: LocalCluster, leader: int) -> None:
    others = [cluster.endpoint(i) for i in peers_of(cluster, leader)]
    async with (
        AsyncClient(cluster.endpoint(leader), timeout=WAIT_S) as leader_client,
        AsyncClient(others) as majority_client,
    ):
        stop = asyncio.Event()
        readers = [asyncio.create_task(read_repeatedly(leader_client, until=stop)) for _ in range(CONCURRENT_READS)]
        await asyncio.to_thread(cluster.pause, leader)
        stop.set()  # each reader's last read is still in flight

        put_revision = await put_until_acknowledged(majority_client)
        late = [asyncio.create_task(leader_client.get("key")) for _ in range(CONCURRENT_READS)]
        await put_until_acknowledged(majority_client)  # the late reads are sent during this round trip
        await asyncio.to_thread(cluster.resume, leader)

        early = [result for results in await asyncio.gather(*readers) for result in results]
        assert len(early) >= CONCURRENT_READS
        for result in await asyncio.gather(*late, return_exceptions=True):
            assert isinstance(result, KvError) or is_fresh(result, put_revision), f"stale: {result}"
        assert is_fresh(await leader_client.get("key"), put_revision)


def is_fresh(result: KeyValue | BaseException | None, put_revision: int) -> bool:
    return isinstance(result, KeyValue) and result.mod_revision >= put_revision


async def read_repeatedly(client: AsyncClient, *, until: asyncio.Event) -> list[KeyValue]:
    results: list[KeyValue] = []
    while not until.is_set():
        result = await client.get("key")
        assert result is not None
        results.append(result)
    return results


async def put_until_acknowledged(client: AsyncClient) -> int:
    while True:
        with suppress(KvError):
            return (await client.put("key", "new", timeout=1.0)).revision
