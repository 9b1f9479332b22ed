"""Streams that go silent on a healthy connection, as behind an HTTP/2 balancer whose node has vanished."""

import asyncio
from contextlib import AsyncExitStack, suppress

import pytest
from kvclient import AsyncClient, KvError
from kvclient._connection.grpc import Connection
from kvclient._connection.stream import Stream

from kvstore.api.watch.stream import WatchStream
from tests.client.etcd import etcd
from tests.client.recipes import holders
from tests.virtual.faulty import FaultyCluster
from tests.waiting import WAIT_S, until

pytestmark = [pytest.mark.slow, pytest.mark.kv_cluster(nodes=1)]

QUEUEING_KINDS = ("lock", "semaphore", "reader", "writer", "leader")


class Balancer:
    """Stands between the clients and their node. It can drop all that a stream carries, and keep its connection."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.methods: dict[Stream, str] = {}
        self.sent_count = 0
        self.new_streams_vanish = False
        self._silent: set[Stream] = set()
        open_stream = Connection.open
        send = Stream.send
        on_data = Stream.on_data

        def record(connection, method, *arguments, **options):
            stream = open_stream(connection, method, *arguments, **options)
            self.methods[stream] = method
            if self.new_streams_vanish:
                self._silent.add(stream)
            return stream

        def send_unless_silent(stream, *arguments, **options):
            self.sent_count += 1
            if stream not in self._silent:
                send(stream, *arguments, **options)
            else:  # the balancer takes the request, and acknowledges the marks before it
                stream.marks_ahead = stream.connection._liveness._marks_sent
                stream.connection._liveness._bytes_sent_since_receive += len(arguments[0])

        def receive_unless_silent(stream, *arguments):
            if stream not in self._silent:
                on_data(stream, *arguments)

        monkeypatch.setattr(Connection, "open", record)
        monkeypatch.setattr(Stream, "send", send_unless_silent)
        monkeypatch.setattr(Stream, "on_data", receive_unless_silent)

    def streams(self, method: str = "") -> list[Stream]:
        return [stream for stream, path in self.methods.items() if path.endswith(method)]

    def silence(self, method: str = "") -> None:
        self._silent.update(self.streams(method))


@pytest.fixture
def balancer(monkeypatch) -> Balancer:
    return Balancer(monkeypatch)


@pytest.mark.long
@pytest.mark.parametrize("ttl_s", [3, 30])
@pytest.mark.parametrize("is_marked_down_late", [False, True])
async def test_every_holder_keeps_its_lease(virtual_cluster, balancer, ttl_s, is_marked_down_late):
    client = virtual_cluster.client(timeout=5)
    held = {kind: holders.create(client, kind, kind, ttl_s, is_blocking=False) for kind in holders.KINDS}
    await asyncio.gather(*(holder.acquire() for holder in held.values()))
    leases = sorted(await client.list_leases())
    await asyncio.sleep(ttl_s / 2)

    balancer.silence()
    balancer.new_streams_vanish = is_marked_down_late
    await asyncio.sleep(ttl_s / 2)  # by now, the second renewal has tried a second stream
    balancer.new_streams_vanish = False
    await asyncio.sleep(ttl_s + 2)
    assert sorted(await client.list_leases()) == leases


async def test_slow_renewals_are_not_abandoned(tmp_path):
    async with FaultyCluster(tmp_path, nodes=1) as cluster, cluster.client().lease(ttl=2) as lease:
        with cluster.network.slowed(cluster.links(1, with_clients=True), delay_s=0.35):
            assert not await lease.wait_until_lost(timeout=10)


@pytest.mark.long
@pytest.mark.parametrize("kind", QUEUEING_KINDS)
@pytest.mark.parametrize(("method", "limit_s"), [("Watch", 11), ("", 21)], ids=["its watch", "all its streams"])
async def test_every_waiter_learns_that_it_is_first(virtual_cluster, balancer, kind, method, limit_s):
    first = virtual_cluster.client(exactly_once=False).lock("door")
    await first.acquire()
    waiter = holders.create(virtual_cluster.client(timeout=5), kind, "door", 10, is_blocking=False)
    waiting = asyncio.create_task(waiter.acquire())
    await asyncio.sleep(1)
    balancer.silence(method)
    await first.release()
    assert await asyncio.wait_for(waiting, limit_s)


async def test_every_watcher_goes_on(virtual_cluster, balancer):
    client = virtual_cluster.client(timeout=5)
    watches = [await client.watch("web/", prefix=True), await client.watch("", prefix=True)]
    mirror = await client.mirror("web/")
    observers = [client.group("web").watch(), client.election("boss").observe()]
    for observer in observers:
        await anext(observer)
    changes = asyncio.gather(*map(anext, watches + observers))
    await asyncio.sleep(12)

    balancer.silence()
    other = virtual_cluster.client()
    async with other.group("web").join(member_id="a"), other.election("boss").campaign("me"):
        *events, members, leader = await asyncio.wait_for(changes, 21)
        assert [event.key for event in events] == [b"web/a", b"web/a"]
        assert (list(members), list(mirror), leader.value) == (["a"], ["a"], b"me")


@pytest.mark.parametrize("delay_s", [0.005, 0.1])
async def test_search_of_the_history_ends_behind_a_distant_balancer(tmp_path, balancer, monkeypatch, delay_s):
    async def search():
        with suppress(KvError):
            await client.rollback("app/", prefix=True)

    def vanish(stream, *arguments):
        if stream is balancer.streams("Watch")[0]:
            balancer.silence()
        return read_or_probe(stream, *arguments)

    read_or_probe = Stream.read_or_probe
    monkeypatch.setattr(Stream, "read_or_probe", vanish)
    async with FaultyCluster(tmp_path, nodes=1) as cluster:
        client = cluster.client(timeout=5, exactly_once=False)
        for key in ("app/a", "app/a", "other", "other"):
            await client.put(key, "2")
        with cluster.network.slowed(cluster.links(1, with_clients=True), delay_s=delay_s):
            await asyncio.wait_for(search(), 30)
        assert len(balancer.streams("Watch")) > 1


@pytest.mark.parametrize("method", ["get", "incr"])
async def test_steady_calls_go_on_behind_a_distant_balancer(tmp_path, balancer, method):
    async with FaultyCluster(tmp_path, nodes=1) as cluster:
        client = cluster.client(timeout=5)
        await client.incr("k")
        with cluster.network.slowed(cluster.links(1, with_clients=True), delay_s=0.15):
            balancer.silence()
            calls = []
            for _ in range(300):
                calls.append(asyncio.create_task(getattr(client, method)("k")))
                await asyncio.sleep(0.05)
            outcomes = await asyncio.gather(*calls, return_exceptions=True)
        assert not any(isinstance(outcome, KvError) for outcome in outcomes[240:])


async def test_steady_puts_do_not_add_up_to_an_upload(tmp_path, monkeypatch):
    """The node takes the requests and acknowledges the marks, as a balancer does, but no answer arrives."""
    receive, silent = Stream.on_data, []

    def receive_unless_silent(stream, *data):
        if stream not in silent:
            receive(stream, *data)

    monkeypatch.setattr(Stream, "on_data", receive_unless_silent)
    async with FaultyCluster(tmp_path, nodes=1) as cluster:
        client = cluster.client(timeout=5)
        await client.put("k", "")
        silent.append(client._connections.session_driver()._stream._rpc)
        silent[0].awaits_data = True  # or the answers that are dropped here would prevent the probes
        calls = []
        for _ in range(20):
            calls.append(asyncio.create_task(client.put("k", bytes(30_000))))
            await asyncio.sleep(1.2)
        outcomes = await asyncio.gather(*calls, return_exceptions=True)
    assert isinstance(outcomes[0], KvError)
    assert not any(isinstance(outcome, KvError) for outcome in outcomes[15:])


async def test_watch_is_left_alone_while_its_probe_follows_a_slow_upload(tmp_path, balancer):
    async with FaultyCluster(tmp_path, nodes=1) as cluster:
        client = cluster.client()
        async with client.watch("k"):
            await asyncio.sleep(9)
            with cluster.network.slowed(cluster.links(1, with_clients=True), bytes_per_s=70_000):
                await client.put("large", bytes(1 << 20))
        assert len(balancer.streams("Watch")) == 1


async def test_watch_outlasts_a_server_that_cancels_the_id_of_a_refused_probe(virtual_cluster, monkeypatch):
    """etcd 3.4.16 does so once the stream's token has expired, and then withholds the events of that id."""
    create = WatchStream.create

    def create_or_forget(stream, request):
        if request.key == request.range_end and request.watch_id in stream._watches:
            with monkeypatch.context() as patch:
                patch.setattr(WatchStream, "_send_control", lambda *_: None)
                stream.cancel(request.watch_id)
        create(stream, request)

    monkeypatch.setattr(WatchStream, "create", create_or_forget)
    client = virtual_cluster.client()
    async with client.watch("k") as watch:
        await asyncio.sleep(25)
        await client.put("k", "")
        assert await watch.next(timeout=1) is not None


async def check_that_quiet_watches_are_left_alone(client: AsyncClient, balancer: Balancer) -> None:
    revision = (await client.put("k", "")).revision
    async with AsyncExitStack() as stack:
        watches = [
            client.watch("k"),
            client.watch("k", prefix=True),
            client.watch("", prefix=True, start_revision=revision + 3),
            client.watch("k", start_revision=revision + 3),  # no progress request is answered before that revision
        ]
        for watch in watches:
            await stack.enter_async_context(watch)
        await client.put("other", "")
        await client.maintenance.compact((await client.put("other", "")).revision)

        balancer.sent_count = 0
        await until(lambda: balancer.sent_count >= 3 * len(watches))
        for value in (b"1", b"2"):
            await client.put("k", value)
            assert {(await watch.next(timeout=WAIT_S)).value for watch in watches} == {value}
        assert len(balancer.streams("Watch")) == len(watches)


async def test_quiet_watches_are_left_alone(virtual_cluster, balancer):
    await check_that_quiet_watches_are_left_alone(virtual_cluster.client(), balancer)


@pytest.mark.needs("etcd")
async def test_quiet_watches_of_etcd_are_left_alone(balancer, monkeypatch):
    monkeypatch.setattr("kvclient.api.watch.IDLE_PROBE_AFTER_S", 3)
    monkeypatch.setattr("kvclient._connection.liveness.PROBE_TIMEOUT_S", WAIT_S)
    with etcd("--experimental-watch-progress-notify-interval=1h") as server:
        async with AsyncClient(server.endpoint(1), timeout=WAIT_S) as client:
            await check_that_quiet_watches_are_left_alone(client, balancer)


async def test_watch_is_left_alone_on_a_node_without_memory_for_another(virtual_cluster, balancer, monkeypatch):
    async with virtual_cluster.client().watch("k"):
        monkeypatch.setattr("kvstore.callers.Account.can_create_watch", lambda _account: False)
        await asyncio.sleep(25)
        assert len(balancer.streams("Watch")) == 1


@pytest.mark.long
async def test_probes_do_not_grow_with_the_number_of_watches(virtual_cluster, balancer, monkeypatch):
    monkeypatch.setattr("kvclient._connection.grpc.STREAMS_MAX", 1)  # each watch stands for a full connection
    client = virtual_cluster.client()
    client._context.rng.seed(0)
    watches = [await client.watch("k") for _ in range(40)]
    balancer.sent_count = 0
    await asyncio.sleep(31)
    assert 0 < balancer.sent_count < len(watches)


async def test_slow_consumer_and_long_response_are_left_alone(tmp_path, balancer):
    async with FaultyCluster(tmp_path, nodes=1) as cluster:
        client = cluster.client()
        for _ in range(4):
            last = await client.put("k", bytes(1 << 20))
        async with client.watch("k", start_revision=1) as watch:
            await asyncio.sleep(25)
            assert [(await anext(watch)).kv.version for _ in range(4)] == [1, 2, 3, 4]
        with cluster.network.slowed(cluster.links(1, with_clients=True), bytes_per_s=40_000):
            async with client.watch("k", start_revision=last.revision) as watch:
                assert await watch.next(timeout=WAIT_S) is not None
        assert len(balancer.streams("Watch")) == 2
