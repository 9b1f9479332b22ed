"""Connections to real servers: outages, host names, IPv6, flow control and limits on concurrent streams."""

import asyncio
import os
import socket
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, ExitStack

import pytest
from grpc import StatusCode
from kvclient import AsyncClient, Client, KvError
from kvclient._connection import grpc, liveness

from benchmarks.tcp_proxy import TcpProxy
from kvstore.api.frontend import Frontend
from tests.api.fake_replica import etcd_methods
from tests.client.etcd import etcd
from tests.client.servers import Reject, api_server, scripted_server, unused_endpoint
from tests.e2e.clusters import SHORT_ELECTION_TIMEOUT, run_cluster
from tests.virtual.threaded import InProcessCluster
from tests.waiting import WAIT_S


def enter_and_exit(manager) -> None:
    with manager:
        pass


CALLS = {
    "put": lambda client: client.put("a", "1"),
    "get": lambda client: client.get("a"),
    "put with ttl": lambda client: client.put("b", "1", ttl=60),
    "lock": lambda client: enter_and_exit(client.lock("door")),
    "lease shorter than the outage": lambda client: enter_and_exit(client.lease(ttl=2)),
    "grant": lambda client: client.grant_lease(60),
    "watch": lambda client: enter_and_exit(client.watch("a")),
    "members": lambda client: client.members(),
}


@pytest.mark.long
def test_every_call_outlasts_a_frozen_cluster(tmp_path):
    def with_new_client(call) -> None:
        with Client(cluster.endpoints, timeout=15) as client:
            call(client)

    with (
        run_cluster(tmp_path, flags=SHORT_ELECTION_TIMEOUT) as cluster,
        Client(cluster.endpoints, timeout=WAIT_S) as connected,
        ThreadPoolExecutor(2 * len(CALLS)) as pool,
    ):
        connected.put("a", "1")
        for node_id in cluster.node_ids:
            cluster.pause(node_id)
        calls = [pool.submit(with_new_client, call) for call in CALLS.values()]
        # A lease grant is not idempotent, so a client that has already sent it to a frozen node cannot retry it.
        calls += [pool.submit(call, connected) for name, call in CALLS.items() if name != "grant"]
        time.sleep(2.5)  # the outage: longer than the shortest lease, shorter than the clients' timeout
        for node_id in cluster.node_ids:
            cluster.resume(node_id)
        for call in calls:
            call.result()


@pytest.mark.slow
def test_no_call_gives_up_before_its_timeout():
    def seconds_until_error(call) -> float:
        started_at = time.monotonic()
        with pytest.raises(KvError, match=r"refused|timed out"):
            call(client)
        return time.monotonic() - started_at

    with unused_endpoint() as endpoint, Client(endpoint, timeout=1) as client, ThreadPoolExecutor(len(CALLS)) as pool:
        assert min(pool.map(seconds_until_error, CALLS.values())) > 0.9


@pytest.mark.slow
def test_interrupt_does_not_wait_for_an_unreachable_cluster_to_release_a_lock():
    def work() -> None:
        with client.lock("door", ttl=600):
            cluster.kill(1)
            raise KeyboardInterrupt

    with (
        ThreadPoolExecutor() as pool,
        InProcessCluster(nodes=1) as cluster,
        Client(cluster.endpoints, timeout=600) as client,
    ):
        assert type(pool.submit(work).exception(WAIT_S)) is KeyboardInterrupt


@pytest.mark.kv_cluster(nodes=1)
async def test_calls_and_watches_abandon_a_connection_that_drops_all_packets(virtual_cluster, monkeypatch):
    monkeypatch.setattr(grpc, "DEAD_AFTER_S", 10 * WAIT_S)  # recovery must not wait for the connection to time out
    monkeypatch.setattr(liveness, "DEAD_AFTER_S", 10 * WAIT_S)

    proxy = TcpProxy(virtual_cluster.endpoint(1))
    async with (
        proxy.listening() as endpoint,
        AsyncClient(endpoint, timeout=WAIT_S) as client,
        client.watch("a") as watch,
    ):
        await client.put("b", "1")
        proxy.connections[-1].stall_downstream()  # nothing from the server reaches the client any more
        proxy.new_connections_to_black_hole = 1  # the first new connection gets no answer either
        await asyncio.gather(client.put("a", "1"), client.members(), client.put("c", "1", ttl=60))
        assert (await watch.next(timeout=WAIT_S)).value == b"1"
        assert ((await client.get("a")).version, len(await client.list_leases())) == (1, 1)


@pytest.mark.long
@pytest.mark.kv_cluster(advertise_client="127.0.0.1:1")  # only the balancer can be reached
@pytest.mark.parametrize("activity", ["lock", "watch", "put", "get", "grant"])
async def test_client_of_a_balancer_leaves_a_node_that_is_cut_off(virtual_cluster, activity):
    cut_off, healthy = virtual_cluster.followers
    balancer, other = TcpProxy(virtual_cluster.endpoint(cut_off)), virtual_cluster.client(healthy)
    async with (
        balancer.listening() as address,
        AsyncClient(address, timeout=10) as client,
        AsyncExitStack() as stack,
    ):
        await client.put("a", "1")
        if activity in ("lock", "watch"):
            running = await stack.enter_async_context(client.lock("door") if activity == "lock" else client.watch("a"))
        balancer.target = virtual_cluster.endpoint(healthy)
        with virtual_cluster.isolated(cut_off):
            if activity == "lock":
                assert not await running.wait_until_lost(timeout=15)
            elif activity == "watch":
                await other.put("a", "2")
                assert (await running.next(timeout=10)).value == b"2"
            else:
                await asyncio.sleep(5 * virtual_cluster.election_timeout_s)  # or a unary write's outcome is unknown
                await CALLS[activity](client)


@pytest.fixture
def dns(monkeypatch) -> list[int]:
    """Return a list of ports for the test to fill. The name `cluster.test` resolves to 127.0.0.1 at each of them."""
    ports, getaddrinfo = [], socket.getaddrinfo

    def resolve(host, *arguments, **options):
        if host != "cluster.test":
            return getaddrinfo(host, *arguments, **options)
        return [(socket.AF_INET, socket.SOCK_STREAM, 0, "", ("127.0.0.1", port)) for port in ports]

    monkeypatch.setattr(socket, "getaddrinfo", resolve)
    return ports


@pytest.mark.slow
def test_name_with_closed_silent_and_leaderless_addresses(connect, server, dns):
    with (
        unused_endpoint() as closed,
        socket.create_server(("127.0.0.1", 0)) as silent,
        scripted_server(Reject(StatusCode.UNAVAILABLE, "etcdserver: no leader")) as leaderless,
    ):
        dns += [int(closed.split(":")[1]), silent.getsockname()[1], leaderless.port, server.port]
        connect("cluster.test", timeout=WAIT_S).put("a", "1")
    assert server.proposed_writes == 1


def test_name_is_resolved_again_for_each_connection(connect, server, dns):
    client = connect("cluster.test", timeout=WAIT_S)
    with api_server() as old:
        dns[:] = [old.port]
        client.put("a", "1")
    dns[:] = [server.port]
    connect(server.endpoint).put("b", "1")  # the client would refuse a server that has a lower revision
    assert client.get("a") is None


@pytest.mark.slow
def test_hanging_lookups_delay_neither_another_name_nor_a_name_that_is_known(server, dns, monkeypatch):
    resolve, has_ended, hanging = socket.getaddrinfo, threading.Event(), {"lost.test"}

    def resolve_or_hang(host, *arguments, **options):
        if host in hanging:
            has_ended.wait()
        return resolve(host, *arguments, **options)

    monkeypatch.setattr(socket, "getaddrinfo", resolve_or_hang)
    dns.append(server.port)
    with ExitStack() as cleanup:
        cleanup.callback(has_ended.set)
        client = cleanup.enter_context(Client(["lost.test", "cluster.test"], timeout=WAIT_S))
        client.put("a", "1")
        hanging.add("cluster.test")
        server.stop()
        server.start()
        assert client.get("a").value == b"1"


def test_ipv6(server, loop):
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        pytest.skip("this machine has no IPv6 loopback address")

    async def scenario() -> None:
        frontend = Frontend(etcd_methods(server.replica))
        port = frontend.listen("[::1]:0")
        await frontend.start()
        async with AsyncClient(f"[::1]:{port}", timeout=WAIT_S) as client:
            await client.put("a", "1")
        await frontend.stop(grace_s=0)

    loop.run(scenario())
    assert server.proposed_writes == 1


@pytest.mark.slow
def test_unread_watch_does_not_block_large_messages(client):
    values = [os.urandom(1_000_000) for _ in range(6)]
    with client.watch("", prefix=True) as watch:
        for number, value in enumerate(values):
            client.put(str(number), value, timeout=WAIT_S)
        assert [kv.value for kv in client.get("", prefix=True, timeout=WAIT_S).kvs] == values
        assert [watch.next(timeout=WAIT_S).value for _ in values] == values


@pytest.mark.needs("etcd")
def test_etcd_stream_limit_and_ping_policy(monkeypatch):
    """Ten watches at four streams per connection need three connections, and liveness probes must break none."""

    async def scenario(endpoint: str) -> None:
        async with AsyncClient(endpoint, timeout=WAIT_S) as client, AsyncExitStack() as stack:
            watches = [await stack.enter_async_context(client.watch("a")) for _ in range(10)]
            connections = [c for c in client._connections.pool().channels[endpoint].connections if not c.failure]
            # Leave time for eight probes. They are SETTINGS frames, because etcd disconnects after frequent PINGs.
            await asyncio.sleep(2)
            await asyncio.gather(*(client.put("a", "1") for _ in range(20)))
            for watch in watches:
                assert (await watch.next(timeout=WAIT_S)).revision == 2
            assert len(connections) >= 3
            assert not any(connection.failure for connection in connections)

    # Probe a silent server as often as possible, and give it ample time to answer.
    monkeypatch.setattr(liveness, "PROBE_AFTER_S", 0)
    monkeypatch.setattr(liveness, "PROBE_TIMEOUT_S", WAIT_S)
    with etcd("--max-concurrent-streams=4", "--experimental-watch-progress-notify-interval=1h") as process:
        asyncio.run(scenario(process.endpoint(1)))
