"""Events reach a follower's watches without waiting for a timer. On the virtual clock, only timers take time."""

import asyncio

from tests.virtual.cluster import VirtualCluster


async def test_events_on_followers_wait_for_no_timer(virtual_cluster: VirtualCluster) -> None:
    writer = virtual_cluster.client(virtual_cluster.leader)
    watches = [await virtual_cluster.client(node_id).watch("key") for node_id in virtual_cluster.followers]

    async def put_and_receive(value: bytes) -> float:
        await writer.put("key", value)
        answered_at = asyncio.get_running_loop().time()
        assert [(await anext(watch)).value for watch in watches] == [value, value]
        return asyncio.get_running_loop().time() - answered_at

    await put_and_receive(b"first")  # the replies to this write's announcement tell the leader of the watches
    await asyncio.sleep(0.001)

    assert max([await put_and_receive(b"%d" % number) for number in range(5)]) < 0.001
