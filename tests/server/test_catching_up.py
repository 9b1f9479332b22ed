"""Who gets in at a starting node whose state is older than `auth enable`, and how other clients fare there."""

import asyncio
import time
from pathlib import Path

import grpc.aio
import pytest
from kvproto.etcd import rpc_pb2 as rpc
from kvproto.methods import PATHS

from kvstore.admin.rebuild import prepare_rebuild
from tests.state.accounts import NO_USER, enable_auth
from tests.virtual.cluster import VirtualCluster
from tests.waiting import WAIT_S


async def watch_from_the_start(cluster: VirtualCluster, node_id: int) -> str:
    """Watch all keys without a login. Return "ok" if the watch is created, and otherwise the error."""
    async with grpc.aio.insecure_channel(cluster.endpoint(node_id)) as channel:
        watch = channel.unary_stream(PATHS["Watch/Watch"], rpc.WatchRequest.SerializeToString)
        request = rpc.WatchRequest(create_request={"key": b"\0", "range_end": b"\0", "start_revision": 1})
        try:
            await watch(request, timeout=WAIT_S).read()
        except grpc.aio.AioRpcError as error:
            return str(error.details())
    return "ok"


@pytest.mark.long
@pytest.mark.parametrize("reason", ["was down", "needs a snapshot", "replays its log"])
async def test_caller_without_a_login_gets_no_watch(reason: str, tmp_path: Path) -> None:
    async with VirtualCluster(tmp_path, log_retention_slots=100) as cluster:
        behind = cluster.followers[0]
        client = cluster.client(cluster.leader)
        await client.put("secret", "value")
        await cluster.settled()
        if reason != "replays its log":
            await cluster.terminate(behind)
        for number in range(300 if reason == "needs a snapshot" else 1):
            await client.put("secret", str(number))
        await cluster.node(cluster.leader).write_all(enable_auth())
        if reason == "replays its log":
            await cluster.settled()
            await cluster.terminate(behind)
            prepare_rebuild(cluster.node_dir(behind), resets_log=False)

        with cluster.isolated(behind):
            await cluster.restart(behind)
            assert "has not caught up" in await watch_from_the_start(cluster, behind)
            (status,) = await cluster.client(behind).status()
            assert status.error is None or cluster.node(behind).store.auth.is_enabled
        while (outcome := await watch_from_the_start(cluster, behind)) != NO_USER:
            assert outcome != "ok"
            await asyncio.sleep(0.1)


@pytest.mark.slow
async def test_clients_without_authentication_pass_over_a_node_that_cannot_catch_up(
    virtual_cluster: VirtualCluster,
) -> None:
    cluster, behind = virtual_cluster, virtual_cluster.followers[0]
    with cluster.isolated(behind):
        await cluster.restart(behind)
        client = cluster.client(behind, cluster.leader)
        async with client.lease(ttl=2) as lease, cluster.client(behind, cluster.leader).watch("key") as watch:
            await client.put("key", "value", lease=lease)
            assert (await anext(watch)).kv.value == b"value"
            await asyncio.sleep(4)
            assert await client.get("key")


@pytest.mark.slow
@pytest.mark.kv_cluster(nodes=1)
async def test_node_that_has_joined_does_not_wait_for_the_member_that_needs_it(virtual_cluster: VirtualCluster) -> None:
    """At each start, a node asks its `--join` endpoints for their members."""
    cluster = virtual_cluster
    joined = await cluster.add()
    await cluster.kill(1, joined)
    await cluster.restart(1)
    started_at = time.monotonic()
    await cluster.restart(joined)
    assert time.monotonic() - started_at < 2  # on the virtual clock
    await cluster.settled()
