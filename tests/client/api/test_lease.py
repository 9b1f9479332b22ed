"""Leases and keys with a TTL against kvstore and etcd, and unit tests of the lease deadline and cancel scope.

A `CancelScope` interrupts the body of `async with client.lease(...)` when the lease is lost.
"""

import asyncio
import time

import pytest
from kvclient import AsyncClient, LeaseLost, NotFound, Put, RequestRejected
from kvclient._connection.session.pending import STREAM_REQUEST_BYTES_MAX
from kvclient.api.cancel_scope import CancelScope
from kvclient.api.keep_alive import LeaseDeadline
from kvclient.types import Event

from kvstore.api.lease import LeaseService
from tests.api.frontend.helpers import serve
from tests.waiting import until

TTL_S = 2


def test_keys_are_deleted_when_the_block_exits(client):
    with client.lease(600) as lease:
        client.put("worker", "here", lease=lease.lease_id)
        assert lease.is_held
        assert client.get("worker").lease == lease.lease_id
    assert not lease.is_held
    assert client.get("worker") is None


@pytest.mark.slow
async def test_keep_alive_outlasts_the_ttl(endpoint):
    async with AsyncClient(endpoint) as client, client.lease(5) as lease:
        await asyncio.sleep(6)
        assert lease.is_held
        assert (await client.get_lease(lease.lease_id)).ttl_s > 0


def test_wait_until_lost_times_out(client):
    with client.lease(600) as lease:
        assert not lease.wait_until_lost(timeout=0.01)


@pytest.mark.slow
def test_revoked_lease_raises_lease_lost(client):

    def work() -> None:
        with client.lease(9) as lease:  # the next renewal, after a third of this time, finds it revoked
            client.revoke_lease(lease.lease_id)
            assert lease.wait_until_lost()
            assert not lease.is_held

    with pytest.raises(LeaseLost, match="was lost: expired or revoked"):
        work()


@pytest.mark.needs("etcd")
def test_lease_expires_locally_when_server_is_down(connect, real_etcd):
    def work() -> None:
        with client.lease(TTL_S) as lease:
            real_etcd.kill(1)
            time.sleep(TTL_S)  # the last renewal was requested before the kill; oversleeping is harmless
            assert not lease.is_held
            assert lease.wait_until_lost()

    client = connect(real_etcd.endpoint(1))
    with pytest.raises(LeaseLost, match="keep-alive failed"):
        work()


async def test_lease_is_lost_when_the_client_closes_right_after_the_grant():
    async with serve() as server, AsyncClient(server.endpoint) as client:
        lease = client.lease(600)
        await lease.acquire()
    assert not lease.is_held
    assert await lease.wait_until_lost()


def test_low_level_lease_calls(client):
    lease = client.grant_lease(60)
    assert lease.granted_ttl_s == 60
    client.put("a", "1", lease=lease.lease_id)
    status = client.get_lease(lease.lease_id, keys=True)
    assert (status.lease_id, status.granted_ttl_s, status.keys) == (lease.lease_id, 60, (b"a",))
    assert 0 < status.ttl_s <= 60
    assert client.renew_lease(lease.lease_id) == 60
    assert client.list_leases() == (lease.lease_id,)
    assert client.revoke_lease(lease.lease_id) == 3  # the revision that deleted the key
    assert client.get("a") is None


def test_unknown_lease(client):
    assert client.get_lease(7) is None
    assert client.renew_lease(7) == 0
    with pytest.raises(NotFound, match="etcdserver: requested lease not found"):
        client.revoke_lease(7)
    with pytest.raises(NotFound, match="etcdserver: requested lease not found"):
        client.put("a", "1", lease=7)


def test_acquiring_a_held_lease_keeps_it(connect, server):
    with connect(server.endpoint).lease(600) as lease:
        lease_id = lease.lease_id
        assert (lease.acquire(), lease.lease_id) == (True, lease_id)


def test_ttl_must_be_positive(client):
    with pytest.raises(ValueError, match="must be a positive"):
        client.lease(0)


async def test_lease_loss_cancels_the_async_block(endpoint):
    steps = []

    async def work(client: AsyncClient) -> None:
        async with client.lease(TTL_S) as lease:
            await client.revoke_lease(lease.lease_id)
            steps.append("revoked")
            await asyncio.Event().wait()
            steps.append("continued")

    async with AsyncClient(endpoint) as client:
        with pytest.raises(LeaseLost, match="expired or revoked"):
            await work(client)
        assert steps == ["revoked"]


@pytest.mark.slow
async def test_put_with_ttl_expires(endpoint):
    async with AsyncClient(endpoint) as client, client.watch("session", start_revision=3) as watch:
        await client.put("session", "ada", ttl=5)  # revision 2
        (lease,) = await client.list_leases()
        assert (await client.get("session")).lease == lease
        assert await anext(watch) == Event(b"session", revision=3, kv=None)  # a deletion
        assert await client.list_leases() == ()


def test_compare_and_swap_with_ttl(request, client):
    assert client.compare_and_swap("leader", None, "ada", ttl=60) is True
    assert client.compare_and_swap("leader", None, "grace", ttl=60) is False
    assert client.compare_and_swap("leader", "ada", "grace", ttl=60) is True
    item = client.get("leader")
    assert item.value == b"grace"
    assert client.get_lease(item.lease).granted_ttl_s == 60
    is_etcd = request.node.callspec.params["endpoint"] == "etcd"  # which keeps the lease of the first swap
    assert len(client.list_leases()) == 1 + is_etcd, "the failed swap leaves no lease"


@pytest.mark.slow
@pytest.mark.parametrize(
    "puts",
    [
        pytest.param([Put("a", bytes(5 << 20), ttl=600)], id="too large"),
        pytest.param([Put("a", "1", ttl=600), Put("a", "2", ttl=700)], id="duplicate key"),
        pytest.param([Put("a", "1", ttl=600), Put("b", "2", lease=404)], id="unknown lease"),
        pytest.param([Put("a", "1", ttl=600), Put("b", "2", ttl=9_000_000_007)], id="second TTL too long"),
    ],
)
def test_rejected_write_with_a_ttl_leaves_no_lease(client, puts):
    with pytest.raises(RequestRejected):
        client.txn().then(*puts).commit()
    assert client.list_leases() == ()


def test_transaction_put_with_lease(client):
    lease = client.grant_lease(60).lease_id
    client.txn().then(Put("a", "1", lease=lease)).commit()
    assert client.get("a").lease == lease


def test_deadline_counts_from_the_request_time():
    deadline = LeaseDeadline()
    deadline.reset(ttl_s=9, requested_at=100.0)
    assert (deadline.expires_at, deadline.renew_at) == (109.0, 103.0)  # renewal is due after a third of the TTL
    deadline.reset(ttl_s=9, requested_at=103.0)
    assert (deadline.expires_at, deadline.renew_at) == (112.0, 106.0)
    # A server answers a renewal with a TTL of 0 if the lease no longer exists.
    deadline.reset(ttl_s=0, requested_at=106.0)
    assert deadline.expires_at == 106.0


async def run_in_scope(block, *, cancels: bool) -> bool:
    """Run `block` in a `CancelScope` and return whether the scope interrupted it.

    If `cancels` is true, the scope is cancelled before the block starts.
    """
    scope = CancelScope()
    if cancels:
        scope.cancel()
    try:
        await block()
    except asyncio.CancelledError as error:
        if not await scope.exit(type(error)):  # the cancellation came from outside the scope
            raise
        return True
    except ValueError as error:
        await scope.exit(type(error))
        raise
    return await scope.exit(None)


async def wait_forever() -> None:
    await asyncio.Event().wait()


async def return_immediately() -> None:
    pass


async def raise_error() -> None:
    raise ValueError("block failed")


def test_cancel_scope_interrupts_waiting_block():
    assert asyncio.run(run_in_scope(wait_forever, cancels=True)) is True


def test_cancel_scope_exits_normally():
    assert asyncio.run(run_in_scope(return_immediately, cancels=False)) is False


async def test_cancel_scope_absorbs_undelivered_cancellation():
    assert await run_in_scope(return_immediately, cancels=True) is False
    await asyncio.sleep(0)  # would raise if the cancellation were still pending


async def test_cancel_scope_preserves_block_error():
    with pytest.raises(ValueError, match="block failed"):
        await run_in_scope(raise_error, cancels=True)
    await asyncio.sleep(0)  # would raise if the cancellation were still pending


@pytest.mark.parametrize("cancels", [True, False])
async def test_cancel_scope_propagates_external_cancellation(cancels):
    task = asyncio.create_task(run_in_scope(wait_forever, cancels=cancels))
    asyncio.get_running_loop().call_soon(task.cancel)
    with pytest.raises(asyncio.CancelledError):
        await task


@pytest.mark.slow
async def test_slow_renewal_still_counts_after_the_next_endpoint_is_tried():
    """Both servers withhold their answers until the renewal has reached the second. Then only the first answers."""
    async with serve() as slow, serve() as silent:
        endpoints = [f"127.0.0.1:{server.port}" for server in (slow, silent)]
        async with AsyncClient(endpoints) as client, client.lease(6) as lease:
            if not slow.replica.store.leases.all():  # the renewal goes first to the server that granted the lease
                slow, silent = silent, slow  # noqa: PLW2901
            slow.replica.lose_quorum()
            silent.replica.lose_quorum()
            await silent.replica.has_blocked_calls.wait()
            slow.replica.regain_quorum()
            # Once it has the first server's answer, the client cancels its call to the second.
            await until(lambda: slow.replica.renewed_lease_ids and not silent.replica.blocked_calls)
            assert lease.is_held
            silent.replica.regain_quorum()


@pytest.mark.long
@pytest.mark.kv_cluster(nodes=1, quota_backend_bytes=2_000_000)
async def test_rewriting_keys_with_a_long_ttl_does_not_fill_the_store(virtual_cluster):
    client = virtual_cluster.client()
    for number in range(300):
        puts = await asyncio.gather(*(client.put(f"session/{key}", "", ttl=30 * 86_400) for key in range(100)))
        if number % 10 == 9:
            await client.maintenance.compact(max(put.revision for put in puts), physical=True)
    assert len(await client.list_leases()) == 100
    await client.delete("session/", prefix=True)
    assert not await client.list_leases()


@pytest.mark.slow
@pytest.mark.kv_cluster(nodes=1, max_request_bytes=4 << 20)
async def test_lease_for_a_ttl_ends_with_a_value_that_is_too_large_for_a_batch(virtual_cluster):
    client = virtual_cluster.client()
    for _ in range(2):
        await client.put("large", bytes(2 * STREAM_REQUEST_BYTES_MAX), ttl=600)
    assert await client.list_leases() == ((await client.get("large")).lease,)


@pytest.mark.slow
async def test_lease_is_kept_through_a_proxy_that_answers_at_its_own_pace(monkeypatch):
    """etcd's gRPC proxy renews a lease of 2 s every second, and answers the requests that are waiting by then."""
    keep_alive = LeaseService.keep_alive

    async def keep_alive_in_turns(service, requests, context):
        async for response in keep_alive(service, requests, context):
            yield response
            await asyncio.sleep(1.01)

    monkeypatch.setattr(LeaseService, "keep_alive", keep_alive_in_turns)
    async with serve() as server, AsyncClient(server.endpoint) as client, client.lease(TTL_S) as lease:
        assert not await lease.wait_until_lost(timeout=10)
