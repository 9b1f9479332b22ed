"""What the last of three nodes tells its clients."""

import asyncio
import time

import pytest
from kvclient import DeadlineExceeded, Unavailable, UnknownOutcome
from kvclient.errors import NoLeader

from tests.http_client import fetch_status_and_body
from tests.virtual.cluster import VirtualCluster

TIMEOUT_S = 2.0


@pytest.mark.slow
@pytest.mark.parametrize("remaining", ["leader", "follower"])
async def test_quorum_loss_allows_only_serializable_reads(virtual_cluster: VirtualCluster, remaining: str) -> None:
    cluster = virtual_cluster
    survivor = cluster.leader if remaining == "leader" else cluster.followers[0]
    client = cluster.client(survivor)
    await client.put("key", "old")  # also opens the client's session, which takes a quorum
    await cluster.settled()
    down = [node_id for node_id in cluster.node_ids if node_id != survivor]
    await cluster.kill(*down)

    started_at = time.monotonic()
    with pytest.raises((UnknownOutcome, NoLeader)) as caught:
        await client.put("key", "new", timeout=TIMEOUT_S)
    assert time.monotonic() - started_at < TIMEOUT_S + 0.5, "the per-call timeout must override the client's"
    assert str(caught.value).startswith(cluster.endpoint(survivor))

    await asyncio.sleep(2 * cluster.election_timeout_s)  # a leader without a quorum steps down
    # A client with a session keeps resending a rejected write, whose outcome is unknown if the last rejection is late.
    with pytest.raises(NoLeader, match="etcdserver: no leader"):
        await cluster.client(survivor).put("key", "newer", timeout=TIMEOUT_S)
    with pytest.raises((NoLeader, DeadlineExceeded)):
        await client.get("key", timeout=TIMEOUT_S)
    assert (await client.get("key", serializable=True)).value == b"old"

    await cluster.restart(down[0])
    await cluster.settled()
    assert (await client.get("key")).value in {b"old", b"new"}  # "new" had an unknown outcome; "newer" was rejected
    await client.put("key", "newest")
    assert (await cluster.client(down[0]).get("key")).value == b"newest"


@pytest.mark.slow
@pytest.mark.parametrize("exactly_once", [True, False])
async def test_restarted_node_does_not_go_back(virtual_cluster: VirtualCluster, exactly_once: bool) -> None:
    """The state is committed only now and then, so the crash takes back the last of these writes."""
    cluster, first = virtual_cluster, virtual_cluster.followers[0]
    client = cluster.client(first, exactly_once=exactly_once)
    for number in range(1, 21):
        await client.put("key", str(number))
    assert (await client.get("key", serializable=True)).value == b"20"
    await cluster.kill(*cluster.node_ids)
    for _ in range(2):  # a clean stop in between does not make the state current
        await cluster.restart(first)
        with pytest.raises((Unavailable, DeadlineExceeded)):
            await client.get("key", serializable=True, timeout=TIMEOUT_S)
    assert await asyncio.to_thread(fetch_status_and_body, f"http://{cluster.endpoint(first)}/livez") == "200 ok\n"

    await cluster.restart(*set(cluster.node_ids) - {first})
    assert (await client.get("key", serializable=True)).value == b"20"
