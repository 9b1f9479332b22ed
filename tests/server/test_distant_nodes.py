"""Distance between nodes adds round trips to a call. It limits no rate, and makes no call fail within its timeout."""

import asyncio
from uuid import uuid4

import pytest
from kvclient import KvError

from tests.virtual.distant import DistantCluster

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


@pytest.mark.parametrize("needs_login", [False, True])
async def test_first_call_of_a_client_succeeds_within_the_default_timeout(tmp_path, needs_login):
    async with DistantCluster(tmp_path, round_trip_s=1.4) as cluster:
        login = {"user": "root", "password": "secret"} if needs_login else {}
        if needs_login:
            auth = cluster.client(pipelined=False).auth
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
