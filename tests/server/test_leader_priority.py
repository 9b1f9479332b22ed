"""`--leader-priority` on whole servers."""

import asyncio

import pytest

from tests.virtual.cluster import VirtualCluster


@pytest.mark.long
async def test_leadership_moves_to_the_node_with_the_highest_priority(virtual_cluster: VirtualCluster) -> None:
    cluster = virtual_cluster
    ordinary, (preferred, distant) = cluster.leader, cluster.followers
    for node_id, priority in ((distant, 0), (preferred, 2)):
        cluster.settings["leader_priority"] = priority
        await cluster.restart(node_id)
        await cluster.settled()
    await asyncio.sleep(15 * cluster.election_timeout_s)
    assert cluster.leader == preferred

    await cluster.kill(preferred)
    await cluster.client(distant).put("key", "value")
    assert await cluster.settled() == ordinary
