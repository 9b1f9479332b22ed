"""Leases and retry sessions after the machine has been suspended, as a laptop is when its lid is closed."""

import asyncio
import tempfile
from collections.abc import Iterator

import pytest
from kvclient import AsyncClient
from kvclient._connection.session.engine import SessionEngine

from tests.virtual.cluster import VirtualCluster
from tests.waiting import WAIT_S

HOUR_S = 3600


@pytest.fixture
def socket_url() -> Iterator[str]:
    with tempfile.TemporaryDirectory() as directory:  # `tmp_path` can be too long for the name of a socket
        yield f"unix://{directory}/kv.sock"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("nodes", "has_tcp_port", "gap", "counts"),
    [
        (1, False, "suspend", True),
        (1, False, "block", False),
        (1, True, "suspend", False),
        (2, False, "suspend", False),
    ],
)
async def test_only_a_suspend_of_a_sole_local_node_ends_leases(
    tmp_path, socket_url, *, nodes, has_tcp_port, gap, counts
):
    class Cluster(VirtualCluster):
        def _settings(self, node_id):
            local = {} if has_tcp_port else {"listen_client": f"{socket_url}{node_id}"}
            return super()._settings(node_id) | local

    async with (
        Cluster(tmp_path, nodes=nodes) as cluster,
        AsyncClient(str(cluster.config(1).listen_client), timeout=WAIT_S) as client,
    ):
        await client.put("short", "value", ttl=HOUR_S)
        await client.put("long", "value", ttl=9 * HOUR_S)
        getattr(asyncio.get_running_loop(), gap)(8 * HOUR_S)
        await cluster.settled()
        await asyncio.sleep(1)
        assert (await client.get("short") is None) == counts

        # The suspend is counted only once.
        await client.put("new", "value", ttl=HOUR_S)
        asyncio.get_running_loop().block(2 * HOUR_S)
        await cluster.settled()
        await asyncio.sleep(1)
        assert await client.get("long") is not None
        assert await client.get("new") is not None


@pytest.mark.kv_cluster(nodes=1)
async def test_holder_knows_at_once_that_its_lock_may_be_lost(virtual_cluster):
    lock = virtual_cluster.client().lock("name", ttl=60)
    await lock.acquire()
    assert lock.is_held
    asyncio.get_running_loop().suspend(HOUR_S)
    assert not lock.is_held


@pytest.mark.kv_cluster(nodes=1)
async def test_first_write_is_not_sent_in_a_session_that_may_have_expired(virtual_cluster, monkeypatch):
    """If the connection has not survived either, nobody could tell whether such a write was applied."""
    sessions = []
    take_batch = SessionEngine.take_batch

    def record(engine, now):
        batch = take_batch(engine, now)
        if batch is not None:
            sessions.extend(entry.session for entry in batch.entries)
        return batch

    monkeypatch.setattr(SessionEngine, "take_batch", record)
    client = virtual_cluster.client()
    await client.put("key", "before")
    asyncio.get_running_loop().suspend(25 * 60)
    await client.put("key", "after")
    assert len(sessions) == len(set(sessions)) == 2
    assert (await client.get("key")).version == 2
