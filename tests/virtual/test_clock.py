"""The virtual clock: timers fire in no real time, and only when the process has nothing else to do."""

import asyncio
import hashlib
import threading
import time

import pytest
from kvclient import Client

from tests.virtual.cluster import VirtualCluster
from tests.virtual.threaded import InProcessCluster
from tests.waiting import WAIT_S, until


def ballots(cluster: VirtualCluster) -> list[object]:
    return [cluster.node(i).replica.promised for i in cluster.node_ids]


@pytest.mark.slow
@pytest.mark.timeout(WAIT_S)
async def test_sleep_moves_every_clock_without_waiting() -> None:
    clocks = (time.time, time.monotonic, lambda: time.clock_gettime(time.CLOCK_BOOTTIME))
    before = [clock() for clock in clocks]
    await asyncio.sleep(2 * WAIT_S)
    assert [clock() - start for clock, start in zip(clocks, before, strict=True)] == [pytest.approx(120, abs=0.01)] * 3


async def test_clock_stands_still_while_any_thread_computes() -> None:
    loop, done = asyncio.get_running_loop(), asyncio.Event()

    def compute() -> None:
        hashlib.pbkdf2_hmac("sha256", b"", b"", 100_000)
        loop.call_soon_threadsafe(done.set)

    threading.Thread(target=compute).start()
    async with asyncio.timeout(0.005):
        await done.wait()


async def test_timers_fire_while_a_job_waits_for_them() -> None:
    fired = threading.Event()
    asyncio.get_running_loop().call_later(0.02, fired.set)
    assert await asyncio.to_thread(fired.wait, WAIT_S)


@pytest.mark.long
async def test_lease_outlives_a_partitioned_leader_and_then_expires(virtual_cluster: VirtualCluster) -> None:
    old_leader, others = virtual_cluster.leader, virtual_cluster.followers
    client = virtual_cluster.client(*others, exactly_once=False)
    await client.put("key", "value", ttl=10)
    granted_at = time.monotonic()
    with virtual_cluster.isolated(old_leader):
        assert await virtual_cluster.settled(*others) in others
    await virtual_cluster.settled()
    assert await client.get("key") is not None
    await until(lambda: not any(virtual_cluster.node(i).store.leases.all() for i in virtual_cluster.node_ids))
    assert 10 <= time.monotonic() - granted_at < 15
    assert await client.get("key") is None


@pytest.mark.slow
@pytest.mark.kv_cluster(heartbeat_ms=10, election_timeout_ms=100)
async def test_stall_causes_no_election(virtual_cluster: VirtualCluster) -> None:
    before = ballots(virtual_cluster)
    time.sleep(5 * virtual_cluster.election_timeout_s)  # noqa: ASYNC251  this is the stall
    await asyncio.sleep(5 * virtual_cluster.election_timeout_s)
    assert ballots(virtual_cluster) == before


@pytest.mark.slow
def test_stall_causes_no_election_in_a_background_thread() -> None:
    with InProcessCluster(heartbeat_ms=10, election_timeout_ms=100) as cluster, Client(cluster.endpoints) as client:
        replica = cluster.servers.node(1).replica
        before = replica.promised
        cluster._call(time.sleep, 0.5)
        client.put("key", "value", timeout=WAIT_S)
        cluster.wait_settled()
        assert replica.promised == before


@pytest.mark.long
@pytest.mark.kv_cluster(secure=True)
async def test_nodes_crash_restart_and_join(virtual_cluster: VirtualCluster) -> None:
    client, old_leader = virtual_cluster.client(), virtual_cluster.leader
    await virtual_cluster.kill(old_leader)
    assert await virtual_cluster.settled() != old_leader
    await client.put("key", "value")
    await virtual_cluster.restart(old_leader)
    assert await virtual_cluster.add() == 4
    await virtual_cluster.settled()
    assert len({virtual_cluster.node(i).store.applied_end for i in (1, 2, 3, 4)}) == 1
    assert [member.name for member in await client.members()] == ["node1", "node2", "node3", "node4"]
