"""A leader that was paused does not know it. Whatever it answers afterwards must not be stale (L7)."""

import asyncio

import pytest
from kvclient import AsyncClient, Client, KeyValue, KvError

from kvstore.devcluster.cluster import LocalCluster
from tests.e2e.clusters import WAIT_S, retry, leader_of

pytestmark = pytest.mark.e2e

READS = 32


@pytest.mark.slow
def test_linearizable_reads_through_a_paused_leader_never_return_a_stale_value(cluster: LocalCluster) -> None:
    """Some are in flight when it stops, others come while another leads: these must see what that one did."""
    with Client(cluster.endpoints, timeout=WAIT_S) as client:
        retry(lambda: client.put("key", "at first"))

    for _ in range(3):
        asyncio.run(pause_leader_during_reads(cluster, leader_of(cluster)))


async def pause_leader_during_reads(cluster: LocalCluster, leader: int) -> None:
    others = [cluster.endpoint(i) for i in cluster.node_ids if i != leader]
    async with AsyncClient(cluster.endpoint(leader), timeout=WAIT_S) as leader_client, AsyncClient(others) as majority_client:
        stop = asyncio.Event()
        readers = [asyncio.create_task(read_repeatedly(leader_client, until=stop)) for _ in range(READS)]
        await asyncio.to_thread(cluster.pause, leader)
        stop.set()  # the last reads are on their way

        acknowledged = await put_until_acknowledged(majority_client)
        late = [asyncio.create_task(leader_client.get("key")) for _ in range(READS)]
        await put_until_acknowledged(majority_client)  # the late reads are sent during this round trip
        await asyncio.to_thread(cluster.resume, leader)

        early = [result for results in await asyncio.gather(*readers) for result in results]
        assert len(early) >= READS, "reads were under way when it stopped"
        for result in await asyncio.gather(*late, return_exceptions=True):
            assert isinstance(result, KvError) or is_fresh(result, acknowledged), f"stale: {result}"
        assert is_fresh(await leader_client.get("key"), acknowledged)


def is_fresh(result: KeyValue | BaseException | None, acknowledged: int) -> bool:
    return isinstance(result, KeyValue) and result.mod_revision >= acknowledged


async def read_repeatedly(client: AsyncClient, *, until: asyncio.Event) -> list[KeyValue]:
    """What reads one after another return; the last of them began before ``until``."""
    results: list[KeyValue] = []
    while not until.is_set():
        result = await client.get("key")
        assert result is not None
        results.append(result)
    return results


async def put_until_acknowledged(client: AsyncClient) -> int:
    """The revision of the first put that is acknowledged; others may have been done."""
    while True:
        try:
            return (await client.put("key", "meanwhile", timeout=1.0)).revision
        except KvError:
            continue
