"""The invariant "Quiet clients": what a service costs while nothing happens, and during and after an outage."""

import asyncio
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass, field

import pytest
from kvclient import AsyncClient, KvError
from kvclient._connection.grpc import Connection

from tests.virtual.disk import STATE
from tests.virtual.faulty import FaultyCluster

pytestmark = pytest.mark.slow


@pytest.fixture
def ordered_endpoints() -> None:
    """Leave the order of the endpoints to the clients."""


@dataclass
class Traffic:
    """What all clients have started, by endpoint."""

    dials: Counter[str] = field(default_factory=Counter)
    calls: Counter[str] = field(default_factory=Counter)

    async def count_for(self, seconds: float) -> None:
        self.dials.clear()
        self.calls.clear()
        await asyncio.sleep(seconds)


@pytest.fixture
def traffic(monkeypatch) -> Traffic:
    traffic = Traffic()
    dial = Connection.__init__
    call = Connection.open

    def count_dial(connection, endpoint, *arguments):
        traffic.dials[endpoint] += 1
        dial(connection, endpoint, *arguments)

    def count_call(connection, *arguments, **options):
        traffic.calls[connection.endpoint] += 1
        return call(connection, *arguments, **options)

    monkeypatch.setattr(Connection, "__init__", count_dial)
    monkeypatch.setattr(Connection, "open", count_call)
    return traffic


def default_client(cluster: FaultyCluster, seed: int = 0) -> AsyncClient:
    client = AsyncClient(cluster.endpoints)
    client._context.rng.seed(seed)
    cluster._cleanup.push_async_exit(client)
    return client


async def start_service(client: AsyncClient, ttl_s: int = 10):
    return await client.mirror("config/"), await client.group("web", ttl_s).join()


@pytest.mark.parametrize("has_session", [False, True])
async def test_clients_spread_and_do_not_move_together(tmp_path, traffic, has_session):
    async def node_of(client: AsyncClient) -> str:
        await client.members()
        traffic.calls.clear()
        await client.members()
        (endpoint,) = traffic.calls
        return endpoint

    async with FaultyCluster(tmp_path) as cluster:
        clients = [default_client(cluster, seed) for seed in range(30)]
        if has_session:
            await asyncio.gather(*(client.put("k", "") for client in clients))
            await asyncio.sleep(1)
        nodes = {client: await node_of(client) for client in clients}
        assert all(Counter(nodes.values())[endpoint] >= 5 for endpoint in cluster.endpoints)
        victim = cluster.followers[0]
        await cluster.kill(victim)
        assert len({await node_of(client) for client in clients if nodes[client] == cluster.endpoint(victim)}) == 2


def test_forked_children_spread_unless_the_order_is_kept():
    def first_endpoints(url: str) -> set[str]:
        client = AsyncClient.from_url(url)
        endpoints = set()
        for _ in range(100):
            client._connections.reset_after_fork()
            endpoints.add(client._context.new_failover().endpoint)
        return endpoints

    assert first_endpoints("http://near:1,far:1") == {"near:1", "far:1"}
    assert first_endpoints("http://near:1,far:1?shuffle_endpoints=false") == {"near:1"}


async def test_idle_service_calls_only_to_read_its_key(tmp_path, traffic):
    async with FaultyCluster(tmp_path, nodes=1) as cluster:
        mirror, member = await start_service(default_client(cluster))
        await asyncio.sleep(11)
        await traffic.count_for(60)
        assert (traffic.calls.total(), traffic.dials.total()) == (18, 0)
        assert member.is_held
        assert mirror.staleness < 10


@pytest.mark.parametrize("ttl_s", [2, 10, 21])
async def test_mirror_that_shares_the_reads_of_a_holder_is_no_staler_than_it_says(tmp_path, ttl_s):
    now = asyncio.get_running_loop().time
    async with FaultyCluster(tmp_path, nodes=1) as cluster:
        operator = cluster.client()
        mirror, _member = await start_service(default_client(cluster), ttl_s)
        written_at = {}
        for _ in range(30):
            put = await operator.put("elsewhere", "")
            written_at[put.revision] = now()
            await asyncio.sleep(0.7)
            age_s = now() - written_at.get(mirror.revision + 1, now())
            assert age_s <= mirror.staleness < 5.5


@pytest.mark.parametrize(("pass_s", "timeout_s"), [(0.1, 60), (0.3, 60), (0.15, 6)])
async def test_busy_process_does_not_take_its_own_delay_for_a_dead_node(tmp_path, traffic, pass_s, timeout_s):
    async with FaultyCluster(tmp_path, election_timeout_ms=5000) as cluster:
        call = asyncio.create_task(default_client(cluster).get("k", serializable=True, timeout=timeout_s))
        while not call.done():
            asyncio.get_running_loop().block(pass_s)
            await asyncio.sleep(0)
        await call
        assert traffic.dials.total() == 1


async def test_restart_of_its_node_costs_a_service_one_dial(tmp_path, traffic):
    async with FaultyCluster(tmp_path) as cluster:
        node = cluster.followers[0]
        _mirror, member = await start_service(cluster.client(node, cluster.leader))
        traffic.dials.clear()
        await cluster.kill(node)
        await cluster.restart(node)
        await asyncio.sleep(11)
        assert member.is_held
        assert traffic.dials == {cluster.endpoint(cluster.leader): 1}


async def test_many_holders_share_one_connection_and_leave_no_stream(tmp_path, traffic):
    async with FaultyCluster(tmp_path, nodes=1) as cluster:
        client = default_client(cluster)
        members = []
        for _ in range(80):
            members.append(await client.group("web").join())
            await asyncio.sleep(0.04)
        await traffic.count_for(8)
        assert not traffic.dials
        await asyncio.gather(*(member.release() for member in members))
        (connection,) = client._connections.pool().channels[cluster.endpoint(1)].connections
        assert len(connection._streams) == 1, "only the session is left"


@pytest.mark.parametrize(("count", "keeps_all_streams"), [(20, True), (80, False)])
async def test_renewals_keep_their_streams_on_a_limited_number_of_connections(
    tmp_path, traffic, monkeypatch, count, keeps_all_streams
):
    """A renewal on a new stream does not wait to share a slot."""
    monkeypatch.setattr("kvclient._connection.grpc.STREAMS_MAX", 2)
    async with FaultyCluster(tmp_path, nodes=1) as cluster:
        client = default_client(cluster)
        leases = [client.lease(10) for _ in range(count)]
        for lease in leases:
            await lease.acquire()
            await asyncio.sleep(0.04)
        await asyncio.sleep(4)
        await traffic.count_for(11)
        assert (not traffic.calls) == keeps_all_streams
        assert not traffic.dials
        assert all(lease.is_held for lease in leases)


@pytest.mark.long
@pytest.mark.parametrize(("down", "callers"), [((1, 2), 0), ((1, 2), 5), ((1, 2, 3), 0)])
async def test_outage_costs_about_one_dial_a_second_and_delays_no_later_call(tmp_path, traffic, down, callers):
    async def keep_calling() -> None:
        while True:
            with suppress(KvError):
                await client.members()

    async with FaultyCluster(tmp_path) as cluster:
        client = default_client(cluster)
        mirror, _member = await start_service(client)
        await cluster.kill(*down)
        tasks = [asyncio.create_task(keep_calling()) for _ in range(callers)]
        await traffic.count_for(15)
        assert traffic.dials.total() <= 36  # the backoff starts short, and the lease runs out
        await traffic.count_for(30)
        for task in tasks:
            task.cancel()
        assert traffic.dials.total() <= 36
        assert callers or traffic.calls.total() <= 20
        assert mirror.error is not None

        await cluster.restart(*down)
        await cluster.settled()
        put = await client.put("config/k", "v", timeout=0.6)
        assert await mirror.wait_for(put.revision, timeout=0.3)


@pytest.mark.long
@pytest.mark.parametrize(("ttl_s", "returning"), [(2, (1, 2)), (10, (2, 3)), (10, (1, 2, 3))])
async def test_members_go_on_unnoticed_after_an_outage(tmp_path, caplog, ttl_s, returning):
    async with FaultyCluster(tmp_path) as cluster:
        members = [await default_client(cluster, seed).group("web", ttl_s).join() for seed in range(8)]
        await asyncio.sleep(ttl_s * 0.6)  # the second renewal is almost due
        before = await cluster.client().get("web/", prefix=True)
        await cluster.kill(1, 2, 3)
        await asyncio.sleep(15)
        assert not any(member.is_held for member in members)
        await cluster.restart(*returning)
        await cluster.settled()
        await asyncio.sleep(ttl_s + 2)
        assert all(member.is_held for member in members)
        assert await cluster.client().get("web/", prefix=True) == before
        assert "was lost" not in caplog.text
        assert caplog.text.count("with the same lease") == len(members)


@pytest.mark.long
@pytest.mark.parametrize("ttl_s", [2, 10, 30])
async def test_backoff_costs_no_lease_if_a_node_returns_at_the_last_moment(tmp_path, monkeypatch, ttl_s):
    async with FaultyCluster(tmp_path) as cluster:
        leases = [default_client(cluster, seed).lease(ttl_s) for seed in range(8)]
        await asyncio.gather(*(lease.acquire() for lease in leases))
        refusing = set(cluster.endpoints)
        connect = Connection._connect

        async def connect_unless_refused(connection, sock) -> None:
            if connection.endpoint in refusing:
                sock.close()
                raise ConnectionRefusedError
            await connect(connection, sock)

        monkeypatch.setattr(Connection, "_connect", connect_unless_refused)
        for end in cluster.network.connections(cluster.network.outside):
            end.reset()
        await asyncio.sleep(ttl_s - 0.7)
        refusing.remove(cluster.endpoint(2))
        await asyncio.sleep(1)
        assert all(lease.is_held for lease in leases)


async def test_client_soon_gets_past_the_dead_node_of_a_balancer_and_still_backs_off(tmp_path, monkeypatch, traffic):
    connect = Connection._connect

    async def refuse_twice(connection, sock) -> None:
        if traffic.dials.total() <= 2:
            sock.close()
            raise ConnectionRefusedError
        await connect(connection, sock)

    async with FaultyCluster(tmp_path, nodes=1) as cluster:
        traffic.dials.clear()
        monkeypatch.setattr(Connection, "_connect", refuse_twice)
        client = default_client(cluster)
        await client.put("k", "v", timeout=0.18)
        await start_service(client)
        await cluster.kill(1)
        await asyncio.sleep(15)
        await traffic.count_for(30)
        assert traffic.dials.total() <= 36


@pytest.mark.parametrize("fault", ["none", "killed", "cut off"])
async def test_member_learns_of_its_deletion_with_the_next_renewal(tmp_path, fault):
    async with FaultyCluster(tmp_path) as cluster:
        node = cluster.followers[0]
        operator = cluster.client(cluster.leader)
        await cluster.client(node, cluster.leader, exactly_once=False).group("web", 3).join(member_id="a")
        await asyncio.sleep(2.9)
        if fault == "killed":
            await cluster.kill(node)
        with cluster.network.cut(cluster.links(node) if fault == "cut off" else []):
            assert await operator.delete("web/a")
            # With two endpoints, the next read waits for half the TTL on a node that is cut off.
            await asyncio.sleep(1.7 if fault == "cut off" else 0.4)
            assert await operator.get("web/a") is not None


@pytest.mark.parametrize("kind", ["lock", "member"])
async def test_holder_learns_of_a_deletion_that_its_stalled_node_cannot_apply(tmp_path, kind):
    async with FaultyCluster(tmp_path, election_timeout_ms=5000) as cluster:  # as on etcd, the node stays in service
        node, other = cluster.followers
        operator = cluster.client(cluster.leader)
        client = cluster.client(node, other, cluster.leader, exactly_once=False)
        holder = client.lock("web", ttl=3) if kind == "lock" else client.group("web", 3).join()
        await holder.acquire()
        lease_id = holder.lease_id
        await asyncio.sleep(2.6)
        with cluster.stalled(node, STATE):
            await operator.put("k", "")
            await asyncio.sleep(0.2)
            assert await operator.delete("web", prefix=True)
            await asyncio.sleep(1.5)
            assert not holder.is_held or holder.lease_id != lease_id
