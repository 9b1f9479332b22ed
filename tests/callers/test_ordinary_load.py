"""Many honest programs look like one caller, and none of them pays for that."""

import asyncio
import json
import ssl
import tracemalloc
from base64 import b64encode
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial

import pytest
from kvproto.etcd.rpc_pb2 import PutResponse, RangeResponse, WatchRequest, WatchResponse
from kvproto.status import Code

from benchmarks import BenchmarkError
from benchmarks.isolation.inputs import HANDSHAKE, call, calls, header_block, message, post
from benchmarks.load.channel import Channel
from kvstore.callers import Account, ProcessMemory, Scheduler
from kvstore.net import listener
from kvstore.net.http2.frames import DATA, END_STREAM, frame, window_update
from kvstore.net.tls import TlsCredentials, TlsTransport
from kvstore.net.tls.authority import ensure_certificates
from tests.api.auth.helpers import read_audit_log, secured_node
from tests.api.frontend.helpers import HTTP2_HANDSHAKE, Server, connect, headers_frame, serve
from tests.api.frontend.test_batching import http2_client
from tests.callers.helpers import Node
from tests.net.tls.certificates import node_tls_config
from tests.state.helpers import entry, get, put, txn
from tests.virtual.cluster import VirtualCluster
from tests.waiting import WAIT_S, until

MB = 1 << 20


async def open_channel(stack: AsyncExitStack, port: int, metadata=(), tls=None) -> tuple[asyncio.Transport, Channel]:
    loop = asyncio.get_running_loop()
    transport, channel = await loop.create_connection(lambda: Channel(metadata), "127.0.0.1", port, ssl=tls)
    stack.callback(channel.close)
    return transport, channel


def unhurried(**options) -> Scheduler:
    """Return a scheduler whose turns a busy machine cannot end."""
    return Scheduler(clock=lambda: 0.0, **options)


async def test_lone_calls_of_many_connections_share_an_entry_or_read_index():
    async with serve(scheduler=unhurried()) as server, AsyncExitStack() as stack:
        channels, replica = [(await open_channel(stack, server.port))[1] for _ in range(48)], server.replica

        async def call_all(method: str, request) -> list[bytes]:
            replica.proposed.clear()
            replica.read_index_requests = 0
            return await asyncio.gather(*(one.call(method, request(b"k%d" % n)) for n, one in enumerate(channels)))

        await call_all("KV/Range", get)  # a connection's first call is authenticated on its own
        idle_bytes = server.frontend.scheduler.held_bytes
        puts = await call_all("KV/Put", lambda key: put(key, key))
        assert len(replica.proposed) < 8  # one, unless the kernel is late with some of them
        gets = await call_all("KV/Range", get)
        assert replica.read_index_requests < 8
        for n, (written, read) in enumerate(zip(puts, gets, strict=True)):
            (pair,) = RangeResponse.FromString(read).kvs
            assert (pair.value, pair.mod_revision) == (b"k%d" % n, PutResponse.FromString(written).header.revision)
        slots = replica.store.applied_end
        await call_all("KV/Txn", lambda key: txn(success=[put(key)]))
        assert replica.store.applied_end - slots < 8
        assert server.frontend.scheduler.held_bytes == idle_bytes


async def test_shared_batch_outlives_a_connection_and_ends_with_the_last():
    async with serve(scheduler=unhurried()) as server, http2_client(server) as stays, AsyncExitStack() as stack:
        leaves = await stack.enter_async_context(http2_client(server))
        for client in (leaves, stays):
            await client.statuses(client.call(put(b"a").SerializeToString()))
        server.replica.lose_quorum()
        _, call = (client.call(put(b"b").SerializeToString()) for client in (leaves, stays))
        leaves.send()
        stays.send()
        await until(lambda: server.frontend.in_flight == 2)
        await stack.aclose()
        await until(lambda: server.frontend.connections == 1)
        server.replica.regain_quorum()
        assert await stays.statuses(call) == [Code.OK]

        server.replica.lose_quorum()
        call = stays.call(put(b"c").SerializeToString())
        stays.send()
        await until(lambda: server.frontend.in_flight == 1)
        stays.cancel(call)
        stays.send()
        await until(lambda: server.frontend.in_flight == 0)


async def test_calls_that_share_a_batch_keep_their_own_permissions_and_address(tmp_path):
    async with secured_node(tmp_path / "audit.log") as node, AsyncExitStack() as stack:
        users = ["bob", "root", "bob", "root"]
        opened = [await open_channel(stack, node.port, [("token", node.tokens[user])]) for user in users]
        await asyncio.gather(*(channel.call("KV/Range", get(b"b/1")) for _, channel in opened))
        calls = [channel.call("KV/Range", get(b"secret")) for _, channel in opened]
        results = await asyncio.gather(*calls, return_exceptions=True)
        addresses = ["{}:{}".format(*transport.get_extra_info("sockname")) for transport, _ in opened]

    assert [isinstance(result, BenchmarkError) for result in results] == [user == "bob" for user in users]
    assert sorted(record["address"] for record in read_audit_log(tmp_path / "audit.log")) == sorted(addresses[::2])


@pytest.mark.long
@pytest.mark.parametrize(
    ("sync_s", "slice_s", "connections", "latency_max_s"),
    [pytest.param(0.1, 0.0001, 1, 0.5, id="light load"), pytest.param(0.02, 0.002, 40, 1, id="busy processor")],
)
async def test_clients_of_a_leader_with_a_slow_disk_are_served(
    virtual_cluster, monkeypatch, *, sync_s, slice_s, connections, latency_max_s
):
    """The followers' clients keep the leader syncing. Its syncs, and the slices of its own clients, block the loop.

    On the busy processor, one call of each connection takes about 0.25 s, and the disk takes as much again.
    """
    cluster, loop, leader = virtual_cluster, asyncio.get_running_loop(), virtual_cluster.leader
    log, scheduler, latencies = cluster.node_loop(leader)._log, cluster.frontend(leader).scheduler, []
    append, run_slice, offset_s = log.append, scheduler.run_slice, scheduler.clock() - loop.time()

    def slowly(seconds: float, work, *arguments, **options):
        loop.block(seconds)
        return work(*arguments, **options)

    def run_at_once(_thread, job, on_done) -> None:
        job()
        loop.call_soon(on_done, None)

    async def put_and_get(node_id: int) -> None:
        _, channel = await open_channel(stack, int(cluster.endpoint(node_id).rpartition(":")[2]))
        await channel.call("KV/Range", get(b"a"))
        while len(latencies) < 10 * connections:
            for method, request in (("KV/Put", put(b"a")), ("KV/Range", get(b"a")))[: 1 + (node_id == leader)]:
                started_at = loop.time()
                await channel.call(method, request)
                latencies.extend([loop.time() - started_at] * (node_id == leader))

    # How many of the leader's writes a put waits for would otherwise depend on when the real disk threads finish.
    monkeypatch.setattr("kvstore.server.node.disk_thread.DiskThread.submit", run_at_once)
    monkeypatch.setattr(log, "append", partial(slowly, sync_s, append))
    monkeypatch.setattr(scheduler, "run_slice", lambda account, *work: run_slice(account, slowly, slice_s, *work))
    for node_id in cluster.node_ids:
        monkeypatch.setattr(cluster.frontend(node_id).scheduler, "clock", lambda: loop.time() + offset_s)
    async with AsyncExitStack() as stack:
        await asyncio.gather(*map(put_and_get, [leader] * connections + cluster.followers * 2))
    assert sync_s < max(latencies) < latency_max_s
    assert cluster.leader == leader


@pytest.mark.slow
async def test_paused_program_with_large_reads_delays_only_itself():
    scheduler = Scheduler(memory_max=32 * MB)
    async with serve(scheduler=scheduler) as server, AsyncExitStack() as stack:
        server.replica.apply_all([entry(put(b"large%d" % n, bytes(MB // 4))) for n in range(4)])
        (socket, paused), (_, other) = [await open_channel(stack, server.port) for _ in range(2)]
        created = []
        watches = [WatchRequest(create_request={"key": b"w%d" % n}) for n in range(300)]
        for watch in watches:
            other.call("Watch/Watch", watch, on_message=created.append)
        await until(lambda: len(created) == 300)

        socket.pause_reading()
        reads = [paused.call("KV/Range", get(b"l", b"m")) for _ in range(80)]
        await until(lambda: scheduler.held_bytes > 16 * MB)
        for _ in range(20):
            await other.call("KV/Put", put(b"small"))
        reads += [paused.call("KV/Range", get(b"large0")) for _ in range(200)]

        socket.resume_reading()
        assert [RangeResponse.FromString(await read).count for read in reads] == [4] * 80 + [1] * 200
        assert not any(caller.cut_offs for caller in scheduler.callers())


LARGE = bytes(MB)


class PeakScheduler(Scheduler):
    def __init__(self, **options) -> None:
        super().__init__(**options)
        self.peak_bytes = 0
        self._measure, self.memory.measure = self.memory.measure, self._note_peak_and_measure

    def _note_peak_and_measure(self) -> None:
        self.peak_bytes = max(self.peak_bytes, self.held_bytes)
        self._measure()


async def read_late(socket: asyncio.Transport, response: "asyncio.Future[bytes]") -> None:
    socket.pause_reading()
    await asyncio.sleep(1)
    socket.resume_reading()
    await response


async def upload(server: Server, stack: AsyncExitStack) -> None:
    await (await open_channel(stack, server.port))[1].call("KV/Put", put(b"a", LARGE))


async def swap(server: Server, stack: AsyncExitStack) -> None:
    """The requests fill the node before any of their responses has room."""
    await (await open_channel(stack, server.port))[1].call("KV/Put", put(b"large", LARGE, prev_kv=True))


async def pipeline(server: Server, stack: AsyncExitStack) -> None:
    _, channel = await open_channel(stack, server.port)
    await asyncio.gather(*(channel.call("KV/Put", put(b"a", bytes(50_000))) for _ in range(20)))


async def upload_json(server: Server, stack: AsyncExitStack) -> None:
    body = json.dumps({"key": "YQ==", "value": b64encode(bytes(MB // 2)).decode()}).encode()
    reader, writer = await stack.enter_async_context(connect(server))
    writer.write(post("/v3/kv/put", body))
    assert b" 200 " in await reader.readline()


def download(method: str, request):
    async def call_and_read_late(server: Server, stack: AsyncExitStack) -> None:
        """Its receive window stays closed for a second, as on a slow network."""
        reader, writer = await stack.enter_async_context(connect(server))
        body = message(request.SerializeToString())
        end = 0 if method == "Watch/Watch" else END_STREAM
        writer.write(HTTP2_HANDSHAKE + headers_frame(method) + frame(DATA, end, 1, body))
        received = await reader.readexactly(60_000)
        await asyncio.sleep(1)
        writer.write(window_update(0, MB) + window_update(1, MB))
        await reader.readexactly(len(LARGE) - len(received))

    return call_and_read_late


@pytest.mark.long
@pytest.mark.parametrize(
    "client",
    [
        pytest.param(upload, id="put"),
        pytest.param(swap, id="put that returns as much"),
        pytest.param(pipeline, id="many puts"),
        pytest.param(upload_json, id="json put"),
        pytest.param(download("KV/Range", get(b"large")), id="get"),
        pytest.param(download("KV/Range", get(b"large", serializable=True)), id="serializable get"),
        pytest.param(download("KV/Range", get(b"l", b"m")), id="range"),
        pytest.param(download("KV/Txn", txn(success=[put(b"a"), get(b"large")])), id="write that reads"),
        pytest.param(
            download("Watch/Watch", WatchRequest(create_request={"key": b"large", "start_revision": 1})), id="watch"
        ),
    ],
)
async def test_clients_that_need_more_memory_than_there_is_take_turns(client):
    scheduler = PeakScheduler(clock=lambda: 0.0, memory_max=24 * MB)
    async with serve(scheduler=scheduler) as server, AsyncExitStack() as stack, asyncio.timeout(WAIT_S):
        server.replica.apply(entry(put(b"large", LARGE)))
        server.replica.lose_quorum()
        asyncio.get_running_loop().call_later(0.1, server.replica.regain_quorum)
        await asyncio.gather(*(client(server, stack) for _ in range(50)))
        assert 0.9 < scheduler.peak_bytes / scheduler.memory_max < 1.5
        assert not any(caller.cut_offs for caller in scheduler.callers())


@pytest.mark.slow
@pytest.mark.parametrize("client", [upload, swap])
async def test_requests_that_were_let_in_are_served_although_the_node_has_since_grown(client):
    """The growth halves the limit, so that the waiting requests alone exceed it."""
    scheduler, own_bytes = None, 0
    process = ProcessMemory(lambda: own_bytes + (scheduler.held_bytes if scheduler else 0), release=lambda: None)
    scheduler = unhurried(memory_max=48 * MB, process=process)
    async with serve(scheduler=scheduler) as server, AsyncExitStack() as stack, asyncio.timeout(WAIT_S):
        server.replica.apply(entry(put(b"large", LARGE)))
        (watcher := scheduler.open(scheduler.pool("test"), "127.0.0.1")).log_in("")
        watcher.hold(10 * MB)
        server.replica.lose_quorum()
        served = asyncio.gather(*(client(server, stack) for _ in range(20)))
        await asyncio.sleep(0.1)
        own_bytes = 20 * MB
        server.replica.regain_quorum()
        await served


async def test_client_is_read_while_its_window_updates_are_behind_its_uploads():
    scheduler, ids = unhurried(memory_max=8 * MB), range(3, 43, 2)
    read, write = (message(request.SerializeToString()) for request in (get(b"l", b"m"), put(b"a", bytes(MB // 4))))
    async with serve(scheduler=scheduler) as server, connect(server) as (reader, writer):
        server.replica.apply_all([entry(put(b"large%d" % n, LARGE)) for n in range(8)])
        writer.write(HTTP2_HANDSHAKE + call(1, header_block("KV/Range"), read))
        await reader.readexactly(60_000)
        writer.writelines(call(n, header_block("KV/Put"), write) for n in ids)
        writer.write(window_update(0, 9 * MB) + window_update(1, 9 * MB))
        await reader.readexactly(8 * MB - 60_000)


@pytest.mark.slow
async def test_one_connection_with_more_requests_than_fit_is_refused_none():
    scheduler = unhurried(memory_max=64 * MB)
    async with serve(scheduler=scheduler) as server, AsyncExitStack() as stack:
        socket, channel = await open_channel(stack, server.port)
        server.replica.lose_quorum()
        asyncio.get_running_loop().call_later(0.1, server.replica.regain_quorum)
        await asyncio.gather(*(channel.call("KV/Put", put(b"a", LARGE)) for _ in range(20)))
        writes = [channel.call("KV/Txn", txn(success=[put(b"b"), get(b"a")])) for _ in range(70)]
        await read_late(socket, asyncio.gather(*writes))


@pytest.mark.slow
async def test_idle_streams_keep_neither_their_last_request_nor_their_last_response(tmp_path):
    async with VirtualCluster(tmp_path, nodes=1) as cluster, AsyncExitStack() as stack:
        clients, sizes = [cluster.client() for _ in range(16)], []
        _, channel = await open_channel(stack, int(cluster.endpoint(1).rpartition(":")[2]))
        for _ in clients:
            watch = WatchRequest(create_request={"key": b"a"})
            channel.call("Watch/Watch", watch, on_message=lambda response: sizes.append(len(response)))
        await until(lambda: len(sizes) == 16)
        tracemalloc.start()
        stack.callback(tracemalloc.stop)
        await clients[0].put("a", LARGE)
        await until(lambda: len(sizes) == 32)
        await until(lambda: tracemalloc.get_traced_memory()[0] < 6 * MB)
        tracemalloc.stop()
        for client in clients:
            await client.put("b", bytes(MB // 4))
        await until(lambda: cluster.frontend(1).scheduler.held_bytes < 4 * MB)


@pytest.mark.slow
async def test_watches_may_fill_the_node_and_further_ones_wait_while_everything_else_goes_on():
    scheduler, created = unhurried(memory_max=4 * MB), []
    watch = WatchRequest(create_request={"key": b"w"})
    async with serve(scheduler=scheduler) as server, AsyncExitStack() as stack:
        server.replica.apply(entry(put(b"large", bytes(100_000))))
        first, second, third = [(await open_channel(stack, server.port))[1] for _ in range(3)]
        first.call("Watch/Watch", *[watch] * 500, on_message=created.append)
        await until(lambda: len(created) == 500)
        second.call("Watch/Watch", *[watch] * 2500, on_message=created.append)
        await asyncio.sleep(12)
        assert 1 <= scheduler.held_bytes / scheduler.memory_max < 1.01
        count = len(created)
        assert count < 3000

        await second.call("KV/Put", put(b"a"))
        await second.call("KV/Range", get(b"large"))
        third.call("Watch/Watch", watch, on_message=created.append)
        await until(lambda: len(created) > count)
        first.close()
        await until(lambda: len(created) == 3001)
        assert not any(WatchResponse.FromString(response).canceled for response in created)


@pytest.mark.slow
@pytest.mark.parametrize(("memory_max", "wait_s", "closed"), [(32 * MB, 0.1, 0), (6 * MB, 5.1, 30)])
async def test_paused_programs_delay_a_large_read_only_if_one_response_each_fills_the_node(memory_max, wait_s, closed):
    """The first case is the default limit with responses of 4 MB, scaled down."""
    scheduler, request = unhurried(memory_max=memory_max), get(b"l", b"m")
    reads = calls(6, header_block("KV/Range"), message(request.SerializeToString()))
    async with serve(scheduler=scheduler) as server, AsyncExitStack() as stack:
        server.replica.apply_all([entry(put(b"large%d" % n, bytes(MB // 8))) for n in range(2)])
        _, other = await open_channel(stack, server.port)
        for _ in range(40):
            _, paused = await stack.enter_async_context(connect(server))
            paused.write(HTTP2_HANDSHAKE + reads.removeprefix(HANDSHAKE))  # which never opens its window
            await asyncio.sleep(0.01)
        assert scheduler.held_bytes > memory_max / 2
        await asyncio.wait_for(other.call("KV/Put", put(b"small")), 0.1)
        await asyncio.wait_for(other.call("KV/Range", request), wait_s)
        assert bool(closed) <= sum(caller.cut_offs for caller in scheduler.callers()) <= closed


@pytest.mark.slow
async def test_sessions_that_need_more_memory_than_there_is_take_turns(tmp_path):
    async with VirtualCluster(tmp_path, nodes=1, max_client_memory_bytes=16 * MB) as cluster:

        async def work(client) -> None:
            await asyncio.gather(*(client.put("a", bytes(MB // 4)) for _ in range(4)))
            await asyncio.gather(
                *(call for _ in range(4) for call in (client.get("a"), client.put("b", bytes(99_000))))
            )

        await asyncio.gather(*(work(cluster.client()) for _ in range(30)))
        assert not any(caller.cut_offs for caller in cluster.frontend(1).scheduler.callers())


@asynccontextmanager
async def tls_crowd(tmp_path, scheduler: Scheduler, clients: int):
    """Let clients connect at once, and check on exit that each has been served on its first connection."""
    certs = ensure_certificates(tmp_path, nodes=[1], users=["root"])
    context = ssl.create_default_context(cafile=certs.ca.cert)
    context.load_cert_chain(*certs.client("root"))
    async with (
        serve(scheduler=scheduler, tls=TlsCredentials(node_tls_config(certs, 1))) as server,
        AsyncExitStack() as stack,
    ):

        async def client() -> None:
            _, channel = await open_channel(stack, server.port, tls=context)
            await channel.call("KV/Put", put(b"a"))

        served = asyncio.gather(*(client() for _ in range(clients)))
        yield
        await served
        assert server.frontend.connections == clients


@pytest.mark.long
@pytest.mark.parametrize("clients", [pytest.param(200), pytest.param(2500, marks=pytest.mark.release("scale"))])
async def test_tls_clients_that_connect_at_once_are_all_served(tmp_path, monkeypatch, clients):
    """They need more than the anonymous pool may hold, so some have to wait in the kernel."""
    monkeypatch.setattr(listener, "_LOGIN_GRACE_S", 600)
    async with tls_crowd(tmp_path, Scheduler(memory_max=clients * 100_000), clients):
        pass


@pytest.mark.long
async def test_slow_node_finishes_handshakes_before_it_begins_all_others(tmp_path, monkeypatch):
    node, unfinished, counts = Node(), set(), []
    continue_handshake = TlsTransport._continue_handshake

    def slowly(transport: TlsTransport) -> bool:
        node.now += 0.001 if transport in unfinished else 0.02
        unfinished.add(transport)
        counts.append(len(unfinished))
        if is_complete := continue_handshake(transport):
            unfinished.remove(transport)
        return is_complete

    monkeypatch.setattr(TlsTransport, "_continue_handshake", slowly)
    async with tls_crowd(tmp_path, node.scheduler, 150):
        pass
    assert max(counts) < 75


@pytest.mark.slow
async def test_connection_is_not_displaced_while_its_handshake_waits_for_the_node(tmp_path, monkeypatch):
    queued, may_start = [], asyncio.Event()

    async def wait_to_start(_listener, account: Account) -> None:
        queued.append(account)
        await may_start.wait()

    monkeypatch.setattr(listener.Listener, "_wait_to_start", wait_to_start)
    monkeypatch.setattr(listener, "_LOGIN_GRACE_S", 600)
    async with tls_crowd(tmp_path, unhurried(memory_max=2 * MB), 20):
        await until(lambda: len(queued) == 13)  # which fill the pool
        monkeypatch.setattr(listener, "_LOGIN_GRACE_S", 0)
        await asyncio.sleep(0.1)
        monkeypatch.setattr(listener, "_LOGIN_GRACE_S", 600)
        may_start.set()


async def test_connections_that_never_log_in_make_way_for_new_ones(monkeypatch):
    monkeypatch.setattr(listener, "_LOGIN_GRACE_S", 0.05)
    async with serve(scheduler=Scheduler(memory_max=MB)) as server, AsyncExitStack() as stack:
        silent = [await stack.enter_async_context(connect(server)) for _ in range(40)]
        _, channel = await open_channel(stack, server.port)
        await channel.call("KV/Put", put(b"a"))
        await until(silent[0][0].at_eof)
        assert not silent[-1][0].at_eof()
