"""What many services, each with a lease and a watch, cost whole servers, and how they get through a restart."""

import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager, closing
from functools import partial
from itertools import cycle
from pathlib import Path
from random import Random

import pytest
from kvproto.etcd.rpc_pb2 import LeaseKeepAliveRequest, PutRequest

from benchmarks.fleet.services import MEMBERS_PREFIX, Fleet, _Connection, _encode_request
from benchmarks.load.channel import Channel
from tests.virtual.cluster import VirtualCluster
from tests.waiting import until

pytestmark = pytest.mark.slow

TTL_S = 2
SLOTS_PER_SECOND_MAX = 11
AT_ONCE_S = 0.02


@asynccontextmanager
async def running_fleet(endpoints: list[str], size: int, *, ttl_s: int = TTL_S) -> AsyncIterator[Fleet]:
    async with Fleet(endpoints, size, ttl_s=ttl_s) as fleet:
        await fleet.wait_renewed()
        yield fleet


@asynccontextmanager
async def connect(endpoint: str) -> AsyncIterator[Channel]:
    host, _, port = endpoint.rpartition(":")
    _, channel = await asyncio.get_running_loop().create_connection(Channel, host, int(port))
    try:
        yield channel
    finally:
        channel.close()


@asynccontextmanager
async def kept_stream(endpoint: str, lease_id: int) -> AsyncIterator[Callable[[], Awaitable[float]]]:
    """Renew a lease on a new stream. Yield a function that renews it again there, and returns the seconds taken."""
    host, _, port = endpoint.rpartition(":")
    transport, connection = await asyncio.get_running_loop().create_connection(_Connection, host, int(port))
    request = LeaseKeepAliveRequest(ID=lease_id)
    answers: asyncio.Queue[bytes] = asyncio.Queue()

    async def time_renewal() -> float:
        started_at = time.monotonic()
        connection.write(_encode_request(stream_id, request))
        await answers.get()
        return time.monotonic() - started_at

    with closing(transport):
        stream_id = connection.open_stream("Lease/LeaseKeepAlive", request, answers.put_nowait)
        await answers.get()
        await asyncio.sleep(0.15)  # so that the next renewal does not look like part of a loop
        yield time_renewal


async def count_slots_per_second(cluster: VirtualCluster, *, seconds: float = 3) -> float:
    store = cluster.node(cluster.leader).store
    before = store.applied_end
    await asyncio.sleep(seconds)
    return (store.applied_end - before) / seconds


@pytest.mark.long
@pytest.mark.parametrize("size", [15, 100])
async def test_idle_fleet_takes_ten_slots_a_second_whatever_its_size(virtual_cluster: VirtualCluster, size: int):
    async with running_fleet(virtual_cluster.endpoints, size) as fleet:
        assert await count_slots_per_second(virtual_cluster) <= SLOTS_PER_SECOND_MAX
        await fleet.wait_renewed()
        assert not fleet.lost_leases


async def test_independent_renewals_on_one_connection_share_slots_too(virtual_cluster: VirtualCluster) -> None:
    """A proxy's connection looks like this."""
    lease = await virtual_cluster.client().grant_lease(60)
    random = Random(0)
    async with kept_stream(virtual_cluster.endpoint(1), lease.lease_id) as time_renewal, asyncio.TaskGroup() as tasks:
        counting = tasks.create_task(count_slots_per_second(virtual_cluster))
        while not counting.done():
            tasks.create_task(time_renewal())
            await asyncio.sleep(random.uniform(0, 0.03))
    assert counting.result() <= SLOTS_PER_SECOND_MAX


async def test_lone_renewal_is_answered_at_once(virtual_cluster: VirtualCluster) -> None:
    lease = await virtual_cluster.client().grant_lease(TTL_S)
    for endpoint in virtual_cluster.endpoints:
        async with kept_stream(endpoint, lease.lease_id) as time_renewal:
            for pause_s in (0.15, 0.45):  # the second ends just after an update of the lease clock
                assert await time_renewal() < AT_ONCE_S
                await asyncio.sleep(pause_s)


@pytest.mark.long
@pytest.mark.parametrize("keeps_connections", [True, False])
@pytest.mark.parametrize("node_count", [1, 2, 3])
async def test_loop_with_a_new_stream_for_each_renewal_keeps_its_leases(
    virtual_cluster: VirtualCluster, node_count: int, keeps_connections: bool
) -> None:
    """Go's `KeepAliveOnce` takes the nodes in turn, and a script that calls curl keeps no connection."""
    client = virtual_cluster.client()
    leases = await asyncio.gather(*(client.grant_lease(TTL_S) for _ in range(20 * TTL_S)))
    channels: dict[str, Channel] = {}
    async with AsyncExitStack() as stack:
        for lease, endpoint in zip(leases, cycle(virtual_cluster.endpoints[:node_count])):
            if not keeps_connections or endpoint not in channels:
                channels[endpoint] = await stack.enter_async_context(connect(endpoint))
            await channels[endpoint].call("Lease/LeaseKeepAlive", LeaseKeepAliveRequest(ID=lease.lease_id))
    assert len(await client.list_leases()) == len(leases)


@pytest.mark.parametrize("ttl_s", [60, 61], ids=["delegated", "logged"])
async def test_loop_of_renewals_does_not_wait_for_the_slots_of_a_fleet(
    virtual_cluster: VirtualCluster, ttl_s: int
) -> None:
    lease = await virtual_cluster.client().grant_lease(ttl_s)
    async with running_fleet(virtual_cluster.endpoints, 30):
        for endpoint in virtual_cluster.endpoints:
            async with kept_stream(endpoint, lease.lease_id) as time_renewal:
                waits_s = [await time_renewal() for _ in range(10)]
            assert sum(wait_s > AT_ONCE_S for wait_s in waits_s) <= 2


async def test_stopping_node_admits_nobody_and_sheds_its_clients_gradually(virtual_cluster: VirtualCluster) -> None:
    node_id = virtual_cluster.followers[0]
    endpoint = virtual_cluster.endpoint(node_id)
    frontend = virtual_cluster.frontend(node_id)
    async with running_fleet([endpoint], 100, ttl_s=60), connect(endpoint) as newest:
        await newest.call("Lease/LeaseKeepAlive", LeaseKeepAliveRequest(ID=1))
        stopping = asyncio.create_task(virtual_cluster.terminate(node_id))
        await until(lambda: frontend.connections < 90)

        assert frontend.connections > 50
        await newest.call("KV/Put", PutRequest(key=b"still served"))
        with pytest.raises(ConnectionRefusedError):
            async with connect(endpoint):
                pass
        await stopping


@pytest.mark.long
@pytest.mark.parametrize("ttl_s", [4, 60])
async def test_stopping_node_sends_holders_away_with_time_to_move(virtual_cluster: VirtualCluster, ttl_s: int) -> None:
    """The holder of a short lease goes right after a renewal. That of a long one need not wait for it."""
    node_id = virtual_cluster.followers[0]
    times_left_s = []

    def on_lost(lease_id: int, _closed: object) -> None:
        times_left_s.append(ttl_s - (time.monotonic() - renewed_at[lease_id]))

    async def hold(lease_id: int, delay_s: float) -> None:
        await asyncio.sleep(delay_s)
        host, _, port = virtual_cluster.endpoint(node_id).rpartition(":")
        _, connection = await asyncio.get_running_loop().create_connection(_Connection, host, int(port))
        request = LeaseKeepAliveRequest(ID=lease_id)
        stream_id = connection.open_stream(
            "Lease/LeaseKeepAlive", request, lambda _: renewed_at.update({lease_id: time.monotonic()})
        )
        connection.closed.add_done_callback(partial(on_lost, lease_id))
        while not (await asyncio.wait([connection.closed], timeout=ttl_s / 3))[0]:
            connection.write(_encode_request(stream_id, request))

    renewed_at: dict[int, float] = {}
    client = virtual_cluster.client(virtual_cluster.leader)
    leases = await asyncio.gather(*(client.grant_lease(ttl_s) for _ in range(200)))
    holders = asyncio.gather(*(hold(lease.lease_id, number / 150) for number, lease in enumerate(leases)))
    await until(lambda: len(renewed_at) == len(leases))
    await virtual_cluster.terminate(node_id)
    await holders
    if ttl_s == 4:
        assert sum(left_s > ttl_s - 0.5 for left_s in times_left_s) > 0.9 * len(leases)
    else:
        assert sum(left_s > ttl_s - 2.5 for left_s in times_left_s) > 0.5 * len(leases)


async def test_fleet_keeps_its_keys_in_a_rolling_restart(virtual_cluster: VirtualCluster) -> None:
    async with running_fleet(virtual_cluster.endpoints, 30, ttl_s=10) as fleet:
        revision = virtual_cluster.node(virtual_cluster.leader).store.revision
        for node_id in virtual_cluster.node_ids:
            await virtual_cluster.restart(node_id)
            await virtual_cluster.settled()
        await fleet.wait_renewed()

        assert (await virtual_cluster.client().get(MEMBERS_PREFIX, prefix=True)).count == 30
        assert virtual_cluster.node(virtual_cluster.leader).store.revision == revision


@pytest.mark.kv_cluster(nodes=1)
async def test_fleet_counts_and_replaces_a_lost_lease(virtual_cluster: VirtualCluster) -> None:
    """Without this, the other tests and the benchmark could report no losses because they see none."""
    leases = virtual_cluster.node(1).store.leases
    async with running_fleet(virtual_cluster.endpoints, 3) as fleet:
        await virtual_cluster.client().revoke_lease(leases.all()[0].id)
        await fleet.wait_renewed()
        assert (fleet.lost_leases, fleet.ended_leases, leases.count) == (1, 1, 3)


@pytest.mark.parametrize(("down_s", "lost"), [(1, 0), (7, 3)])
async def test_fleet_counts_a_wait_of_over_a_ttl_as_a_loss(
    virtual_cluster: VirtualCluster, down_s: float, lost: int
) -> None:
    """The leases outlast the outage, but a real client gives up when it has had no answer for a TTL."""
    async with running_fleet(virtual_cluster.endpoints, 3, ttl_s=6) as fleet:
        leases = virtual_cluster.node(virtual_cluster.leader).store.leases.all()
        await virtual_cluster.kill(*virtual_cluster.node_ids)
        await asyncio.sleep(down_s)
        await virtual_cluster.restart(*virtual_cluster.node_ids)
        await fleet.wait_renewed()
        await fleet.wait_renewed()  # each wait counts once

        assert virtual_cluster.node(virtual_cluster.leader).store.leases.all() == leases
        assert (fleet.lost_leases, fleet.ended_leases) == (lost, 0)


@pytest.mark.long
@pytest.mark.parametrize("nodes", [1, 3])
async def test_stop_of_all_nodes_does_not_use_up_leases(tmp_path: Path, nodes: int) -> None:
    """A client that is sent away has nowhere to renew, so the lease clock must stop soon after the first one is."""
    async with VirtualCluster(tmp_path, nodes=nodes) as cluster, AsyncExitStack() as connections:
        await asyncio.gather(*(connections.enter_async_context(connect(each)) for each in cluster.endpoints * 200))
        await until(lambda: all(cluster.frontend(node_id).connections >= 200 for node_id in cluster.node_ids))

        started_at = time.monotonic()
        await cluster.terminate(*cluster.node_ids)
        assert time.monotonic() - started_at < 0.5
