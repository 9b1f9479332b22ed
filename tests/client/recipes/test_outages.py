"""What locks and mirrors do, and what calls report, while the cluster has no quorum."""

import asyncio
import math
from contextlib import suppress

import pytest
from kvclient._connection.pool import Channel
from kvclient.errors import KvError, NoLeader, Unavailable

from tests.client.recipes import holders
from tests.virtual.faulty import FaultyCluster
from tests.waiting import until

pytestmark = pytest.mark.slow


@pytest.mark.long
@pytest.mark.parametrize("exactly_once", [False, True])
@pytest.mark.parametrize("is_queued", [False, True])
@pytest.mark.parametrize("outage", ["no quorum", "no node", "silence"])
async def test_every_wait_for_a_lock_ends_in_time_and_leaves_no_key(tmp_path, outage, is_queued, exactly_once):
    async with FaultyCluster(tmp_path) as cluster:
        client = cluster.client(timeout=5, exactly_once=exactly_once)
        first = client.lock("door", ttl=600)
        await first.acquire()
        kinds = ("lock", "semaphore", "reader", "writer", "leader")
        waiters = [holders.create(client, kind, "door", 600, is_blocking=False) for kind in kinds]
        waits = [waiter.acquire(timeout=1) for waiter in waiters]
        if is_queued:
            waits = list(map(asyncio.create_task, waits))
            await asyncio.sleep(0.5)

        down = cluster.followers if outage == "no quorum" else cluster.node_ids
        await (cluster.cut_power if outage == "silence" else cluster.kill)(*down)
        async with asyncio.timeout(2.6 if is_queued else 3.1):  # with the time to leave the queue
            outcomes = await asyncio.gather(*waits, return_exceptions=True)
        assert all(outcome is False if is_queued else isinstance(outcome, KvError) for outcome in outcomes), outcomes

        await cluster.restart(*down)
        await cluster.settled()
        await asyncio.sleep(5)
        assert [kv.key for kv in await client.get("door/", prefix=True)] == [first.key]


@pytest.mark.parametrize("wait_s", [0, 0.01, 1])
async def test_short_wait_for_a_free_lock_gets_past_a_silent_follower(tmp_path, wait_s):
    async with FaultyCluster(tmp_path) as cluster:
        client = cluster.client(*cluster.followers, cluster.leader, timeout=5)
        with cluster.network.cut(cluster.links(cluster.followers[0])):
            assert await client.lock("door").acquire(timeout=wait_s)


@pytest.mark.parametrize("delay_s", [0.25, 0.35, 0.45])
async def test_short_wait_of_a_distant_script_leaves_no_key(tmp_path, delay_s):
    async with FaultyCluster(tmp_path, nodes=1) as cluster, cluster.client().lock("door", ttl=600) as first:
        with cluster.network.slowed(cluster.links(1, with_clients=True), delay_s=delay_s):
            async with cluster.client(timeout=5) as script:
                with suppress(KvError):
                    assert not await script.lock("door", ttl=600).acquire(timeout=1)
            await asyncio.sleep(2)
        assert [kv.key for kv in await cluster.client().get("door/", prefix=True)] == [first.key]


@pytest.mark.long
@pytest.mark.parametrize("is_at_leader", [False, True])
@pytest.mark.parametrize("silent_after_s", [2.0, 2.5, 2.9, 2.99])
async def test_script_that_gives_up_during_a_failover_leaves_no_key(tmp_path, silent_after_s, is_at_leader):
    async with FaultyCluster(tmp_path) as cluster:
        leader, followers = cluster.leader, cluster.followers
        client = cluster.client(*followers)
        first = client.lock("door", ttl=600)
        await first.acquire()
        order = [leader, *followers] if is_at_leader else [*followers, leader]
        async with cluster.client(*order, timeout=5) as script:
            wait = asyncio.create_task(script.lock("door", ttl=600).acquire(timeout=3))
            await asyncio.sleep(silent_after_s)
            await cluster.cut_power(leader)
            assert not await wait
        await asyncio.sleep(5)
        assert [kv.key for kv in await client.get("door/", prefix=True)] == [first.key]


@pytest.mark.long
@pytest.mark.kv_cluster(nodes=1)
@pytest.mark.parametrize("exactly_once", [False, True])
async def test_short_wait_for_a_free_lock_outlasts_a_slow_name_lookup(virtual_cluster, monkeypatch, exactly_once):
    resolve = Channel._resolve

    async def resolve_slowly(channel):
        await asyncio.sleep(3)
        return await resolve(channel)

    monkeypatch.setattr(Channel, "_resolve", resolve_slowly)
    for kind in holders.KINDS:
        client = virtual_cluster.client(timeout=5, exactly_once=exactly_once)
        holder = holders.create(client, kind, kind, 10, is_blocking=False)
        assert await (holder.acquire() if kind in ("lease", "member") else holder.acquire(timeout=1))


@pytest.mark.parametrize("timeout_s", [5, 60])
async def test_short_wait_of_a_client_that_never_reached_the_cluster_ends(tmp_path, timeout_s):
    async with FaultyCluster(tmp_path) as cluster:
        leader = cluster.leader
        for node in cluster.followers:
            await cluster.kill(node)
        await asyncio.sleep(5)
        client = cluster.client(leader, timeout=timeout_s)
        for _ in range(2):
            with pytest.raises(KvError):
                async with asyncio.timeout(6):
                    await client.lock("door").acquire(timeout=1)


@pytest.mark.long
@pytest.mark.parametrize(("kind", "is_first_call"), [("lock", False), ("leader", True)])
@pytest.mark.parametrize("outage_at_s", [0, 4, 5.5])
async def test_script_that_gives_up_in_a_short_outage_leaves_no_key(tmp_path, outage_at_s, is_first_call, kind):
    async def run_script():
        async with script:
            with suppress(KvError):
                assert not await holders.create(script, kind, "door", 300, is_blocking=False).acquire(timeout=6)

    async with FaultyCluster(tmp_path) as cluster, cluster.client().lock("door", ttl=600) as first:
        script = cluster.client(cluster.leader, *cluster.followers, timeout=5)
        if not is_first_call:
            await script.put("k", "")
        running = asyncio.create_task(run_script())
        await asyncio.sleep(outage_at_s)
        with cluster.network.cut([link for node in cluster.followers for link in cluster.links(node)]):
            await asyncio.sleep(5.5)
        await running
        await asyncio.sleep(3)
        assert [kv.key for kv in await cluster.client().get("door/", prefix=True)] == [first.key]


@pytest.mark.parametrize(("timeout_s", "is_first_call"), [(5, True), (60, False)])
async def test_script_that_gives_up_in_a_long_outage_ends(tmp_path, timeout_s, is_first_call):
    async with FaultyCluster(tmp_path, nodes=1) as cluster:
        await cluster.client().lock("door", ttl=600).acquire()
        async with asyncio.timeout(9), cluster.client(timeout=timeout_s) as script:
            if not is_first_call:
                await script.put("k", "")
            wait = asyncio.create_task(script.lock("door", ttl=600).acquire(timeout=1))
            await asyncio.sleep(0.5)
            await cluster.kill(1)
            assert not await wait


async def test_serializable_mirror_starts_from_a_lone_node_and_catches_up(tmp_path):
    async with FaultyCluster(tmp_path) as cluster:
        await cluster.client().put_many({f"config/{number}": "old" for number in range(120)})  # two pages
        async with cluster.client().mirror("config/", serializable=True) as mirror:
            assert mirror.error is None
            assert mirror.staleness < 1
        await asyncio.sleep(1)
        await cluster.kill(1, 2)

        client = cluster.client(timeout=5)
        async with asyncio.timeout(2):
            mirror = await client.mirror("config/", serializable=True)
        for _ in range(15):
            assert list(mirror.values()) == [b"old"] * 120
            assert isinstance(mirror.error, KvError)
            assert mirror.staleness == math.inf
            await asyncio.sleep(1)
        with pytest.raises(NoLeader):
            await client.mirror("config/")

        await cluster.restart(1)
        await until(lambda: mirror.error is None and mirror.staleness < 10)
        assert await mirror.wait_for((await client.put("config/0", "new")).revision, timeout=1)
        assert mirror["0"] == b"new"


@pytest.mark.parametrize("knows_leader", [False, True])
async def test_client_stops_reporting_no_leader_once_no_node_is_left(tmp_path, knows_leader):
    async with FaultyCluster(tmp_path) as cluster:
        leader = cluster.leader
        client = cluster.client(*(cluster.node_ids if knows_leader else cluster.followers), timeout=5)
        await client.put("k", "")
        await asyncio.sleep(1)
        calls = (lambda: client.get("k"), lambda: client.put("k", ""), client.members)
        await cluster.kill(*cluster.followers)
        for call in calls:
            with pytest.raises(KvError):
                await call()

        await cluster.kill(leader)
        for call in calls:
            with pytest.raises(Unavailable, match="cannot connect"):
                await call()
