"""A client with many leases shares requests among them, and each lease keeps its guarantees."""

import asyncio

import pytest
from kvclient import AsyncClient

from tests.client.test_quiet_clients import traffic  # noqa: F401
from tests.virtual.faulty import FaultyCluster
from tests.waiting import WAIT_S, until

pytestmark = pytest.mark.slow

COUNT = 150
TTL_S = 6


async def take_locks(client: AsyncClient) -> list:
    locks = [client.lock(f"lock{number}", ttl=TTL_S) for number in range(COUNT)]
    await asyncio.gather(*(lock.acquire() for lock in locks))
    return locks


async def test_holders_start_few_calls_and_leave_no_task(endpoint, traffic):  # noqa: F811
    async with AsyncClient(endpoint, timeout=WAIT_S) as client:
        locks = await take_locks(client)
        await traffic.count_for(TTL_S + 1)
        assert all(lock.is_held for lock in locks)
        assert traffic.calls.total() < COUNT
        await asyncio.gather(*(lock.release() for lock in locks))
        await until(lambda: not client._connections.has_background_tasks)


async def test_only_the_holder_whose_key_or_lease_is_gone_loses_its_lock(endpoint):
    async with AsyncClient(endpoint, timeout=WAIT_S) as client:
        deleted, revoked, *others = await take_locks(client)
        await client.delete(deleted.key)
        await client.revoke_lease(revoked.lease_id)
        assert all(await asyncio.gather(*(lock.wait_until_lost(timeout=TTL_S / 2) for lock in (deleted, revoked))))
        assert all(lock.is_held for lock in others)


@pytest.mark.parametrize("is_silent", [False, True])
async def test_holders_outlast_the_failure_of_their_node(tmp_path, is_silent):
    async with FaultyCluster(tmp_path) as cluster:
        node, other = cluster.followers
        client = cluster.client(node, other, cluster.leader, exactly_once=False)
        locks = await take_locks(client)
        await asyncio.sleep(TTL_S / 2)
        assert client._connections.shared_lease_requests._renewals._stream.connection.endpoint == cluster.endpoint(node)
        with cluster.network.cut(cluster.links(node, with_clients=is_silent)):
            await asyncio.sleep(TTL_S + 1)
            assert all(lock.is_held for lock in locks)


async def test_holders_without_a_quorum_give_up_within_their_ttl(tmp_path):
    async with FaultyCluster(tmp_path) as cluster:
        node, _ = cluster.followers
        locks = await take_locks(cluster.client(node))
        await asyncio.sleep(TTL_S / 2)
        with cluster.isolated(node):
            assert all(await asyncio.gather(*(lock.wait_until_lost(timeout=TTL_S) for lock in locks)))
