"""A `kvclient` gets the answer to a request that takes effect late, whichever attempt it belongs to."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import pytest
from kvclient._connection import context

from tests.virtual.cluster import VirtualCluster
from tests.waiting import until

LARGE = 1_000_000


@pytest.mark.long
@pytest.mark.parametrize(("role", "value_bytes"), [("leader", LARGE), ("follower", 1)])
async def test_write_in_flight_is_answered_after_its_node_had_no_leader(
    virtual_cluster: VirtualCluster, role: str, value_bytes: int
) -> None:
    node_id = virtual_cluster.leader if role == "leader" else virtual_cluster.followers[0]
    # With a password and without TLS, the client keeps to its endpoint instead of sending the write to the next leader.
    client = virtual_cluster.client(node_id, user="app", password="unused")
    neighbour = virtual_cluster.client(node_id, exactly_once=False)
    await client.put("opens the session", "")

    with virtual_cluster.isolated(node_id):
        put = asyncio.create_task(client.put("key", bytes(value_bytes)))
        await until(lambda: virtual_cluster.node(node_id).status().leader is None)
        await asyncio.sleep(1)
    await virtual_cluster.settled()

    async with asyncio.timeout(2):  # long before the client would give up on the stream and send the write again
        await put
        await neighbour.put("other", bytes(LARGE))
    assert (await neighbour.get("key")).version == 1


def delay_consensus(cluster: VirtualCluster, monkeypatch: pytest.MonkeyPatch, delay_s: float) -> None:
    """Make every request that needs the leader take `delay_s`, at every node."""

    def delayed(request: Callable[..., Awaitable[Any]]) -> Callable[..., Awaitable[Any]]:
        async def call(*arguments: object, **options: object) -> object:
            await asyncio.sleep(delay_s)
            return await request(*arguments, **options)

        return call

    for node in map(cluster.node, cluster.node_ids):
        for name in ("open_session", "submit_writes", "write_all", "wait_for_read_index"):
            monkeypatch.setattr(node, name, delayed(getattr(node, name)))


@pytest.mark.long
@pytest.mark.parametrize("endpoints", [1, 3])
async def test_session_works_although_every_node_is_slower_than_the_stall_timeout(
    virtual_cluster: VirtualCluster, monkeypatch: pytest.MonkeyPatch, endpoints: int
) -> None:
    monkeypatch.setattr(context, "STALL_TIMEOUT_MAX_S", 0.7)
    delay_consensus(virtual_cluster, monkeypatch, 1.2)
    client = virtual_cluster.client(*virtual_cluster.node_ids[:endpoints], timeout=30)
    await client.put("key", "value")
    assert (await client.get("key", timeout=5)).version == 1


@pytest.mark.slow
async def test_unary_call_takes_the_answer_to_an_attempt_that_it_has_repeated(
    virtual_cluster: VirtualCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    delay_consensus(virtual_cluster, monkeypatch, 0.6)
    client = virtual_cluster.client(timeout=1, exactly_once=False)  # each endpoint's share of that is too short
    assert await client.get("key") is None
    async with client.lease(ttl=60) as lease:
        assert lease.is_held
