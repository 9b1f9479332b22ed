"""Large messages on a slow link are sent once, and small calls beside them do not wait for them."""

import asyncio
import socket
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

import pytest
from kvclient import AsyncClient, Compare, Get
from kvclient._connection import grpc, liveness

from benchmarks.tcp_proxy import TcpProxy
from tests.virtual.cluster import VirtualCluster
from tests.virtual.faulty import FaultyCluster

MB = 1_000_000
VALUE = bytes(MB)
each_transport = pytest.mark.parametrize("exactly_once", [True, False], ids=["stream", "unary"])


@asynccontextmanager
async def behind_slow_links(
    cluster: VirtualCluster, bytes_per_s: float, **options: object
) -> AsyncIterator[tuple[AsyncClient, list[TcpProxy]]]:
    """Yield a client that reaches each node through a proxy. It starts at a follower, and learns of the leader."""
    async with AsyncExitStack() as stack:
        nodes = [*cluster.followers, cluster.leader]
        proxies = [TcpProxy(cluster.endpoint(node_id), bytes_per_s=bytes_per_s) for node_id in nodes]
        endpoints = [await stack.enter_async_context(proxy.listening()) for proxy in proxies]
        client = await stack.enter_async_context(AsyncClient(endpoints, **options))
        # The nodes advertise their own addresses, which would bypass the proxies.
        client._connections.context.allowed_addresses = lambda _urls: endpoints[-1:]
        yield client, proxies


async def fill(cluster: VirtualCluster, megabytes: int) -> None:
    client = cluster.client()
    for number in range(megabytes):
        await client.put(f"large/{number}", VALUE)


def megabytes_carried(proxies: list[TcpProxy]) -> float:
    return sum(proxy.forwarded_bytes for proxy in proxies) / MB


@pytest.mark.long
@each_transport
@pytest.mark.parametrize(
    ("megabytes", "bytes_per_s", "timeout_s"),
    [
        (24, 2 * MB, 40),
        (2, MB / 4, 10),
        (1, 40_000, 30),
    ],
)
async def test_list_is_sent_once(virtual_cluster, exactly_once, megabytes, bytes_per_s, timeout_s):
    await fill(virtual_cluster, megabytes)
    async with behind_slow_links(virtual_cluster, bytes_per_s, timeout=timeout_s, exactly_once=exactly_once) as (
        client,
        proxies,
    ):
        assert len((await client.get("large/", prefix=True)).kvs) == megabytes
    assert megabytes_carried(proxies) < 1.1 * megabytes


async def watch_large_event(client: AsyncClient, _directory: Path) -> None:
    async with client.watch("large/0", start_revision=1) as watch:
        await watch.next(timeout=30)


CALLS = {  # each moves one megabyte
    "get": lambda client, _: client.get("large/0"),
    "put": lambda client, _: client.put("key", VALUE),
    "put with ttl": lambda client, _: client.put("key", VALUE, ttl=60),
    "many puts": lambda client, _: asyncio.gather(*(client.put(f"key{i}", VALUE[:50_000]) for i in range(20))),
    "compare": lambda client, _: client.txn().when(Compare.value("key") == VALUE).then(Get("key")).commit(),
    "watch": watch_large_event,
    "snapshot": lambda client, directory: client.maintenance.snapshot(directory / "backup"),
}


@pytest.mark.long
@each_transport
@pytest.mark.parametrize("call", CALLS.values(), ids=CALLS)
async def test_call_that_needs_most_of_its_timeout_is_sent_once(virtual_cluster, tmp_path, exactly_once, call):
    await fill(virtual_cluster, 1)

    async def chatter() -> None:
        """Make answers arrive meanwhile, which say nothing about how far an upload has come."""
        async with client.watch("chatter"):
            while True:
                await direct.put("chatter", "")
                await asyncio.sleep(3)

    direct = virtual_cluster.client()
    async with behind_slow_links(virtual_cluster, 100_000, timeout=14, exactly_once=exactly_once) as (client, proxies):
        chatting = asyncio.create_task(chatter())
        await asyncio.sleep(0.1)
        await call(client, tmp_path)
        chatting.cancel()
        await asyncio.wait([chatting])
    assert 1 < megabytes_carried(proxies) < 1.3


@pytest.mark.long
@each_transport
async def test_upload_is_sent_once_wherever_its_last_probe_falls(tmp_path, monkeypatch, exactly_once):
    """A probe restarts the count of bytes to the next mark, so within an upload it must count as progress too."""
    sent, send = [], grpc.Stream.send

    def record(stream, message, **options):
        sent.append(len(message))
        send(stream, message, **options)

    monkeypatch.setattr(grpc.Stream, "send", record)
    sizes = range(400_000, MB, 20_000)
    async with FaultyCluster(tmp_path) as cluster:
        client = cluster.client(cluster.leader, *cluster.followers, timeout=60, exactly_once=exactly_once)
        await client.put("key", "")
        links = [(cluster.network.outside, cluster.machine(node_id)) for node_id in cluster.node_ids]
        with cluster.network.slowed(links, bytes_per_s=liveness.SLOW_LINK_BYTES_PER_S):
            for size in sizes:
                await client.txn().when(Compare.value("key") == bytes(size)).then(Get("key")).commit()
    assert [size // sizes.step for size in sent if size > sizes.start] == [size // sizes.step for size in sizes]


@pytest.mark.long
@each_transport
async def test_download_that_stops_is_fetched_from_another_node(virtual_cluster, exactly_once):
    await fill(virtual_cluster, 1)
    async with behind_slow_links(virtual_cluster, MB, timeout=10, exactly_once=exactly_once) as (client, proxies):
        get = asyncio.create_task(client.get("large/0"))
        await asyncio.sleep(0.3)
        for connection in proxies[0].connections:
            connection.black_hole()
        assert (await get).value == VALUE


@pytest.mark.long
@pytest.mark.kv_cluster(nodes=1)
async def test_upload_may_take_minutes(virtual_cluster):
    async with behind_slow_links(virtual_cluster, 80_000, timeout=300, exactly_once=False) as (client, proxies):
        await asyncio.gather(*(client.put(f"key{number}", VALUE) for number in range(6)))
    assert megabytes_carried(proxies) < 6.1


@pytest.mark.slow
@pytest.mark.kv_cluster(nodes=1)
async def test_lease_is_renewed_beside_an_upload(virtual_cluster):
    async with behind_slow_links(virtual_cluster, 2 * MB, timeout=40) as (client, _), client.lease(ttl=3):
        await asyncio.gather(*(client.put(f"key{number}", VALUE) for number in range(16)))


@pytest.mark.slow
@pytest.mark.kv_cluster(nodes=1)
@pytest.mark.parametrize("lists", [1, 24])
async def test_small_calls_overtake_large_responses(virtual_cluster, monkeypatch, lists):
    """The client's windows are as large as grpcio's grow. Beside one such list, etcd takes 1.1 s for a small call."""
    for module in ("grpc", "stream"):
        monkeypatch.setattr(f"kvclient._connection.{module}.STREAM_WINDOW_BYTES", 32 * MB)
    await fill(virtual_cluster, 24 // lists)
    loop, waits_s = asyncio.get_running_loop(), []
    async with behind_slow_links(virtual_cluster, 2 * MB, timeout=40, exactly_once=False) as (client, proxies):
        async with client.lease(ttl=5):
            for connection in proxies[0].connections:  # or the link itself would queue megabytes
                sock = connection.listener.transport.get_extra_info("socket")
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 200_000)
            listing = asyncio.gather(*(client.get("large/", prefix=True) for _ in range(lists)))
            while not listing.done():
                started_at = loop.time()
                await client.get("small")
                waits_s.append(loop.time() - started_at)
                await asyncio.sleep(0.5)
        assert sum(len(result.kvs) for result in await listing) == 24
    assert max(waits_s) < 1.1
