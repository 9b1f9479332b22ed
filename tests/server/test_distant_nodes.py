"""Distance between nodes adds round trips to a call. It limits no rate, and makes no call fail within its timeout."""

import asyncio
import time
from statistics import median
from uuid import uuid4

import pytest
from kvclient import AsyncClient, KvError
from kvclient._connection.calls import TXN_METHOD, Call
from kvproto.etcd import rpc_pb2 as rpc

from benchmarks.load.channel import Channel
from benchmarks.tcp_proxy import TcpProxy
from tests.virtual.distant import DistantCluster
from tests.waiting import until

pytestmark = pytest.mark.slow

FIRST_CALLS = {
    "put": lambda client: client.put("key", "value"),
    "put with a TTL": lambda client: client.put("key", "value", ttl=60),
    "compare and swap": lambda client: client.compare_and_swap("key", None, "value"),
    "lease": lambda client: client.lease().acquire(),
    "lock": lambda client: client.lock(uuid4().hex).acquire(),
    "watch": lambda client: client.watch("key"),
}
FIRST_READS = {"get": lambda client: client.get("key"), "members": lambda client: client.members()}


@pytest.mark.long
@pytest.mark.parametrize("needs_login", [False, True])
async def test_first_call_of_a_client_succeeds_within_the_default_timeout(tmp_path, needs_login):
    async with DistantCluster(tmp_path, round_trip_s=1.4) as cluster:
        login = {"user": "root", "password": "secret"} if needs_login else {}
        if needs_login:
            auth = cluster.client(exactly_once=False).auth
            await asyncio.gather(auth.add_user("root", password="secret"), auth.add_role("root"))
            await auth.grant_role("root", "root")
            await auth.enable()
            # A node's first write takes another round trip, to open its session. Four do not fit into the timeout.
            await asyncio.gather(*(cluster.client(i, **login).status() for i in cluster.node_ids))
        calls, failures = FIRST_CALLS if needs_login else FIRST_CALLS | FIRST_READS, {}

        async def call(name: str, first_node: int) -> None:
            node_ids = sorted(cluster.node_ids, key=lambda node_id: node_id != first_node)
            try:
                await calls[name](cluster.client(*node_ids, timeout=None, **login))
            except KvError as error:
                failures[name, first_node] = error

        await asyncio.gather(*(call(name, node_id) for name in calls for node_id in cluster.node_ids))
        assert not failures


@pytest.mark.long
@pytest.mark.parametrize("exactly_once", [False, True])
async def test_first_call_goes_to_the_node_that_issued_the_token(tmp_path, exactly_once):
    """Another node may not know the token yet, and would spend two more round trips on a read index."""
    async with DistantCluster(tmp_path, round_trip_s=0.6) as cluster:
        auth = cluster.client(exactly_once=False).auth
        await asyncio.gather(auth.add_user("root", password="secret"), auth.add_role("root"))
        await auth.grant_role("root", "root")
        await auth.enable()
        other = TcpProxy(cluster.endpoint(cluster.followers[0]))
        async with other.listening() as other_endpoint:
            endpoints = [cluster.endpoint(cluster.leader), other_endpoint]
            for name, call in FIRST_CALLS.items():
                async with AsyncClient(endpoints, user="root", password="secret", exactly_once=exactly_once) as client:
                    await call(client)
                assert not other.connections, name


async def connect(cluster: DistantCluster, node_id: int) -> Channel:
    host, port = cluster.endpoint(node_id).split(":")
    _, channel = await asyncio.get_running_loop().create_connection(Channel, host, int(port))
    return channel


def prefix_txn(number: int) -> Call[bool]:
    compare = rpc.Compare(key=b"prefix/", range_end=b"prefix0", target="MOD", result="LESS", mod_revision=1 << 40)
    request = rpc.TxnRequest(compare=[compare], success=[{"request_put": {"key": b"worker/%d" % number}}])
    return Call(TXN_METHOD, request, rpc.TxnResponse, lambda response: response.succeeded, is_read=False)


@pytest.mark.long
@pytest.mark.parametrize(("at_leader", "exactly_once"), [(True, False), (False, False), (True, True)])
async def test_transactions_that_scan_share_round_trips_and_delay_no_put(tmp_path, at_leader, exactly_once):
    round_trip_s, workers, rounds = 0.04, 24, 5
    async with DistantCluster(tmp_path, round_trip_s=round_trip_s) as cluster:
        node_id = cluster.leader if at_leader else cluster.followers[0]
        shared = cluster.client(node_id, exactly_once=exactly_once)
        await asyncio.gather(*(shared.put(f"prefix/{number}", bytes(100)) for number in range(200)))
        for _ in range(3):  # lets the write window measure the distance, even if the machine stalls meanwhile
            await shared.put("beside", "")

        async def work(number: int) -> None:
            client = shared if exactly_once else cluster.client(node_id, exactly_once=False)
            for _ in range(rounds):
                assert await client._connections.run(prefix_txn(number), None)

        started_at, put_latencies_s = time.monotonic(), []
        load = asyncio.gather(*map(work, range(workers)))
        while not load.done():
            put_at = time.monotonic()
            await shared.put("beside", "")
            put_latencies_s.append(time.monotonic() - put_at)
        await load
        assert time.monotonic() - started_at < 3 * rounds * round_trip_s
        assert median(put_latencies_s) < 2 * round_trip_s


@pytest.mark.long
async def test_large_writes_share_round_trips(tmp_path):
    round_trip_s, count = 0.5, 6
    async with DistantCluster(tmp_path, round_trip_s=round_trip_s, max_request_bytes=3 << 20) as cluster:
        client = cluster.client(cluster.leader, exactly_once=False)
        await client.put("key", "")
        for _ in range(2):  # the first round widens the window of Accepts
            started_at = time.monotonic()
            await asyncio.gather(*(client.put("key", bytes(2 << 20)) for _ in range(count)))
        assert time.monotonic() - started_at < count / 2 * round_trip_s


@pytest.mark.long
async def test_one_stream_renews_thousands_of_leases_in_a_few_round_trips(tmp_path):
    """Clients renew leases of 10 s every 3.3 s."""
    lease_ids = list(range(1, 6001))
    async with DistantCluster(tmp_path, round_trip_s=0.2) as cluster:
        channel = await connect(cluster, cluster.followers[0])
        for start in range(0, len(lease_ids), 2000):
            grants = (rpc.LeaseGrantRequest(ID=lease_id, TTL=10) for lease_id in lease_ids[start : start + 2000])
            await asyncio.gather(*(channel.call("Lease/LeaseGrant", grant) for grant in grants))

        started_at, responses = time.monotonic(), []
        requests = (rpc.LeaseKeepAliveRequest(ID=lease_id) for lease_id in lease_ids)
        channel.call("Lease/LeaseKeepAlive", *requests, on_message=responses.append)
        await until(lambda: len(responses) == len(lease_ids))
        channel.close()

        assert time.monotonic() - started_at < 10 / 3 / 2
        renewed = map(rpc.LeaseKeepAliveResponse.FromString, responses)
        assert [(response.ID, response.TTL) for response in renewed] == [(lease_id, 10) for lease_id in lease_ids]
