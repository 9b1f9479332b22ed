"""Calls that need a lease create it in the same log command as their keys, and leave none behind after a fault."""

import asyncio

import pytest
from kvclient import AsyncClient, Compare, InvalidArgument, Put, UnknownOutcome
from kvclient._connection.manager import ConnectionManager
from kvclient._connection.retry import Failure
from kvclient._connection.unary import UnaryCall
from kvclient.errors import Code
from kvclient.types import PutResult

from kvstore.state.store import Store

pytestmark = pytest.mark.kv_cluster(nodes=1)

TTL_S = 3600
WRITES = {
    "put": lambda client: client.put("k", "v", ttl=TTL_S),
    "compare_and_swap": lambda client: client.compare_and_swap("k", None, "v", ttl=TTL_S),
    "update": lambda client: client.update("k", lambda _: "v", ttl=TTL_S),
}
LOCKS = {
    "lock": lambda client: client.lock("door", TTL_S),
    "semaphore": lambda client: client.semaphore("door", 2, TTL_S),
    "reader": lambda client: client.rwlock("door", TTL_S).read(),
    "writer": lambda client: client.rwlock("door", TTL_S).write(),
    "campaign": lambda client: client.election("door", TTL_S).campaign("ada"),
}


@pytest.fixture
def commands(monkeypatch) -> list[str]:
    """Collect the type of each applied command, except those that a node proposes by itself."""
    kinds, apply = [], Store.apply_in_steps

    def record(store, slot, batch, **options):
        applied = [entry.WhichOneof("command") for entry in batch.entries] if batch else []
        kinds.extend(kind for kind in applied if kind not in ("open_session", "publish_member"))
        return apply(store, slot, batch, **options)

    monkeypatch.setattr(Store, "apply_in_steps", record)
    return kinds


@pytest.mark.slow
@pytest.mark.parametrize("write", WRITES)
async def test_write_with_a_ttl_is_one_command(virtual_cluster, commands, write):
    async with AsyncClient(virtual_cluster.endpoints) as client:
        await WRITES[write](client)
        lease = await client.get_lease((await client.get("k")).lease, keys=True)
        assert (lease.granted_ttl_s, lease.keys, commands) == (TTL_S, (b"k",), ["txn"])


@pytest.mark.slow
@pytest.mark.parametrize("kind", LOCKS)
async def test_free_lock_takes_one_command_each_way(virtual_cluster, commands, kind):
    async with AsyncClient(virtual_cluster.endpoints) as client:
        async with LOCKS[kind](client) as lock:
            assert commands == ["txn"]
            assert lock.key in (await client.get_lease(lock.lease_id, keys=True)).keys
        assert (commands, await client.list_leases()) == (["txn", "lease_revoke"], ())


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["semaphore", "reader"])
async def test_second_holder_takes_one_command_too(virtual_cluster, commands, kind):
    async with AsyncClient(virtual_cluster.endpoints) as client, LOCKS[kind](client), LOCKS[kind](client):
        assert commands == ["txn", "txn"]


@pytest.mark.slow
@pytest.mark.parametrize("exactly_once", [True, False])
async def test_grants_show_in_neither_the_results_nor_the_limit_of_a_transaction(virtual_cluster, exactly_once):
    puts = [Put(str(number), "v", ttl=TTL_S + number % 2) for number in range(129)]
    async with AsyncClient(virtual_cluster.endpoints, exactly_once=exactly_once) as client:
        unused = client.txn().when(Compare.exists("k")).then(puts[0], Put("k", "v", ttl=60))
        assert (await unused.otherwise(*puts[:128]).commit()).results == (PutResult(2),) * 128
        assert {kv.lease for kv in await client.get("", prefix=True)} == set(leases := await client.list_leases())
        assert len(leases) == 2
        with pytest.raises(InvalidArgument, match="too many operations"):
            await client.txn().then(*puts).commit()


async def test_lock_keeps_its_lease_if_each_unary_request_arrives_twice(virtual_cluster, monkeypatch):
    send = UnaryCall._attempt

    async def send_twice(*arguments, **options):
        await send(*arguments, **options)
        return await send(*arguments, **options)

    monkeypatch.setattr(UnaryCall, "_attempt", send_twice)
    async with AsyncClient(virtual_cluster.endpoints, exactly_once=False) as client, client.lock("door") as lock:
        assert (await client.get(lock.key)).mod_revision == lock.fencing_token


async def test_unary_write_with_a_ttl_keeps_its_lease_if_the_response_is_lost(virtual_cluster, monkeypatch):
    send = UnaryCall._attempt

    async def lose_the_response(unary, endpoint):
        response = await send(unary, endpoint)
        return Failure(Code.UNAVAILABLE, "reset", endpoint) if unary._call.method.endswith("/Txn") else response

    monkeypatch.setattr(UnaryCall, "_attempt", lose_the_response)
    async with AsyncClient(virtual_cluster.endpoints, exactly_once=False) as client:
        with pytest.raises(UnknownOutcome):
            await client.put("k", "v", ttl=TTL_S)
        assert await client.get("k") is not None


@pytest.mark.slow
@pytest.mark.kv_cluster(nodes=3)
async def test_acquisition_that_is_applied_after_its_timeout_is_undone(virtual_cluster):
    async with virtual_cluster.client(virtual_cluster.leader, timeout=0.1) as client:
        revision = (await client.put("k", "v", timeout=10)).revision
        with virtual_cluster.isolated(virtual_cluster.leader), pytest.raises(UnknownOutcome):
            await client.lock("door", TTL_S).acquire()
        await asyncio.sleep(5)
        keys = await client.get("door/", prefix=True)
        assert (keys.count, keys.revision, await client.list_leases()) == (0, revision + 2, ())


@pytest.mark.slow
async def test_lock_that_expires_before_its_response_arrives_is_not_held(virtual_cluster, monkeypatch):
    run = ConnectionManager.run

    async def respond_once_the_rival_holds_it(*arguments, **options):
        monkeypatch.setattr(ConnectionManager, "run", run)
        result = await run(*arguments, **options)
        assert await client.lock("door", TTL_S).acquire()
        return result

    monkeypatch.setattr(ConnectionManager, "run", respond_once_the_rival_holds_it)
    async with virtual_cluster.client(timeout=60) as client:
        assert not await client.lock("door", ttl=2).acquire(blocking=False)


async def test_lock_does_not_pay_for_the_deleted_keys_of_earlier_holders(virtual_cluster, monkeypatch):
    async with virtual_cluster.client() as client:
        for start in range(0, 1000, 100):
            await client.txn().then(*(Put(f"door/{start + number}", "") for number in range(100))).commit()
        await client.delete("door/", prefix=True)
        monkeypatch.setattr("kvstore.state.limits.cost_budget._POINTS_MAX", 500)  # passing a deleted key costs one
        assert [await client.lock("door").acquire(blocking=False) for _ in range(2)] == [True, False]
