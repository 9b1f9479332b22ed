"""How long the client of one shell command waits for a node, in virtual time."""

import asyncio
from pathlib import Path
from unittest.mock import patch

import pytest
from kvclient import AsyncClient

from tests.virtual.faulty import FaultyCluster

pytestmark = pytest.mark.slow


def command_on_a_follower(cluster: FaultyCluster) -> AsyncClient:
    client = cluster.client(cluster.followers[0], cluster.leader, cluster.followers[1], timeout=5)
    client._context.is_transient = True
    return client


@pytest.mark.parametrize("value_bytes", [100, 100_000])
async def test_unreachable_leader_delays_no_write(value_bytes: int, tmp_path: Path) -> None:
    async with FaultyCluster(tmp_path) as cluster:
        with cluster.network.cut([(cluster.network.outside, cluster.machine(cluster.leader))]):
            await command_on_a_follower(cluster).put("k", bytes(value_bytes), timeout=0.1)


@pytest.mark.long
@pytest.mark.parametrize(("fault", "limit_s"), [("frozen", 1.5), ("cut off", 3), ("cannot forward", 1.5)])
async def test_stuck_follower_is_left_while_others_write(fault: str, limit_s: float, tmp_path: Path) -> None:
    async with FaultyCluster(tmp_path) as cluster:
        follower, client, other = cluster.followers[0], command_on_a_follower(cluster), cluster.client(cluster.leader)
        await client.put("k", "opens the session")
        faults = {
            "frozen": cluster.machine(follower).paused(),
            "cut off": cluster.network.cut(cluster.links(follower)),
            "cannot forward": patch.object(cluster.node(cluster.leader).replica.writes, "try_queue_forward"),
        }
        with faults[fault]:
            put = asyncio.create_task(client.put("k", "v", timeout=limit_s))
            while not put.done():
                await other.put("other", "v")
                await asyncio.sleep(0.1)
            await put
