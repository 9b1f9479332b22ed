"""TTLs on whole servers, across elections and restarts."""

import asyncio
import time
from collections.abc import Awaitable, Callable

import pytest

from tests.virtual.cluster import VirtualCluster

TTL_S = 6
PERIOD_S = 2.5
POLL_S = 0.05


async def move_leader(cluster: VirtualCluster) -> None:
    await cluster.client().maintenance.move_leader(cluster.followers[0])


async def restart_cluster(cluster: VirtualCluster) -> None:
    await cluster.kill(*cluster.node_ids)
    await cluster.restart(*cluster.node_ids)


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


async def test_renewing_holder_keeps_its_lease_when_the_leader_is_killed(virtual_cluster: VirtualCluster) -> None:
    client = virtual_cluster.client()
    async with client.lease(ttl=TTL_S) as lease:
        await client.put("key", "value", lease=lease.lease_id)
        await virtual_cluster.kill(virtual_cluster.leader)
        assert not await lease.wait_until_lost(timeout=TTL_S + 2)
        assert await client.get("key") is not None
