"""TTLs on whole servers, across elections and restarts."""

import asyncio
import time
from collections.abc import Awaitable, Callable

import pytest
from kvproto.etcd.rpc_pb2 import RangeRequest

from tests.virtual.cluster import VirtualCluster

TTL_S = 6
PERIOD_S = 2.5
POLL_S = 0.05


async def move_leader(cluster: VirtualCluster) -> None:
    await cluster.client().maintenance.move_leader(cluster.followers[0])


async def restart_cluster(cluster: VirtualCluster) -> None:
    await cluster.kill(*cluster.node_ids)
    await cluster.restart(*cluster.node_ids)


@pytest.mark.long
@pytest.mark.parametrize("disturb", [move_leader, restart_cluster])
async def test_key_expires_although_the_leader_keeps_changing(
    virtual_cluster: VirtualCluster, disturb: Callable[[VirtualCluster], Awaitable[None]]
) -> None:
    client, requested_at = virtual_cluster.client(), time.monotonic()
    await client.put("key", "value", ttl=TTL_S)
    disturbed_at = time.monotonic()
    latest, elections = disturbed_at + TTL_S + 2, 0
    while (now := time.monotonic()) and await client.get("key") is not None:
        assert now < latest, f"the key is still there after {elections} elections"
        if now - disturbed_at > PERIOD_S:
            await disturb(virtual_cluster)
            disturbed_at, elections = time.monotonic(), elections + 1
            latest += 1 + disturbed_at - now
        await asyncio.sleep(POLL_S)
    assert time.monotonic() - requested_at >= TTL_S
    assert elections


@pytest.mark.slow
async def test_renewing_holder_keeps_its_lease_when_the_leader_is_killed(virtual_cluster: VirtualCluster) -> None:
    client = virtual_cluster.client()
    async with client.lease(ttl=TTL_S) as lease:
        await client.put("key", "value", lease=lease.lease_id)
        await virtual_cluster.kill(virtual_cluster.leader)
        assert not await lease.wait_until_lost(timeout=TTL_S + 2)
        assert await client.get("key") is not None


@pytest.mark.long
@pytest.mark.kv_cluster(nodes=1)
@pytest.mark.parametrize("stop", [VirtualCluster.kill, VirtualCluster.terminate])
async def test_first_call_sees_no_lease_that_ran_out_while_the_only_voter_was_down(virtual_cluster, stop) -> None:
    client = virtual_cluster.client()
    await asyncio.gather(*(client.put(f"short/{n}", "", ttl=10) for n in range(300)))  # more than one batch expires
    lease = await client.grant_lease(3600)
    await stop(virtual_cluster, 1)
    reading = asyncio.ensure_future(virtual_cluster.client(timeout=120).get("short/", prefix=True))
    await asyncio.sleep(90)
    await virtual_cluster.restart(1)
    assert not virtual_cluster.node(1).store.range(RangeRequest(key=b"s", range_end=b"t")).count
    assert not (await reading).count
    await asyncio.sleep(15)  # less than the interval between clock updates
    assert 3490 <= (await client.get_lease(lease.lease_id)).ttl_s < 3495


@pytest.mark.long
async def test_every_node_counts_down_a_lease_that_the_leader_renews_in_memory(virtual_cluster: VirtualCluster) -> None:
    clients = [virtual_cluster.client(node_id) for node_id in virtual_cluster.node_ids]
    lease = await clients[0].grant_lease(30)
    for _ in range(2):
        await clients[1].renew_lease(lease.lease_id)
        for left_s in (29, 24, 19):
            assert [(await client.get_lease(lease.lease_id)).ttl_s for client in clients] == [left_s] * 3
            await asyncio.sleep(5)
    await asyncio.sleep(10)  # the lease has been recalled
    assert {(await client.get_lease(lease.lease_id)).ttl_s for client in clients} <= {4, 5}


async def test_remaining_time_does_not_dip_while_a_new_leader_inherits(virtual_cluster: VirtualCluster) -> None:
    client = virtual_cluster.client()
    lease = await client.grant_lease(60)
    seen: set[int] = set()

    async def poll(node_id: int) -> None:
        observer = virtual_cluster.client(node_id)
        while not moving.done():
            seen.add((await observer.get_lease(lease.lease_id)).ttl_s)

    for _ in range(6):
        await client.renew_lease(lease.lease_id)
        moving = asyncio.create_task(move_leader(virtual_cluster))
        await asyncio.gather(moving, *map(poll, virtual_cluster.node_ids * 3))
    assert min(seen) >= 58
