"""A call that makes several requests has one time limit for all of them, no matter when an outage begins."""

import asyncio

import pytest
from kvclient import AsyncClient, DeadlineExceeded, Put, Unavailable
from kvclient._connection.manager import ConnectionManager
from kvclient._connection.pool import ConnectionPool
from kvclient._connection.retry import Failure
from kvclient.errors import Code
from kvclient.shared.backoff import BACKOFF_INITIAL_S

from tests.waiting import WAIT_S

pytestmark = pytest.mark.kv_cluster(nodes=1)

FOREVER_S = 3600


@pytest.fixture
def client(virtual_cluster):
    """A client that sends each request as its own RPC, instead of batching them on one stream."""
    return AsyncClient(virtual_cluster.endpoints, timeout=FOREVER_S, exactly_once=False)


def begin_outage(monkeypatch, *, after_requests: int) -> None:
    """Let clients start `after_requests` more RPCs, and make every later one fail to connect."""
    allowed, open_stream = iter(range(after_requests)), ConnectionPool.open

    async def open_or_fail(pool, endpoint, *arguments, **options):
        if next(allowed, None) is None:
            return Failure(Code.UNAVAILABLE, "cannot connect", endpoint, maybe_processed=False)
        return await open_stream(pool, endpoint, *arguments, **options)

    monkeypatch.setattr(ConnectionPool, "open", open_or_fail)


async def test_each_request_gets_only_the_remaining_time(client, monkeypatch):
    async with client:
        # Enough keys that `mirror`, which keeps a local copy of a prefix, loads them in several requests.
        await client.txn().then(*(Put(f"c/{number}", "") for number in range(120))).commit()
        timeouts, run_unary = [], ConnectionManager.run_unary

        def record(connections, call, timeout_s, **options):
            if not call.grants_leases:  # such a call is split into several requests
                timeouts.append(timeout_s)
            return run_unary(connections, call, timeout_s, **options)

        monkeypatch.setattr(ConnectionManager, "run_unary", record)
        for operation in (
            lambda: client.lock("a", ttl=FOREVER_S).acquire(timeout=WAIT_S),
            lambda: client.lock("b", ttl=FOREVER_S).acquire(blocking=False),
            lambda: client.put("k", "", ttl=FOREVER_S),
            lambda: client.compare_and_swap("k", None, "", ttl=FOREVER_S),
            lambda: client.update("k", lambda _: "new"),
            lambda: client.get("k", revision="0s"),
            lambda: client.maintenance.compact("0s"),
            lambda: client.mirror("c/"),
        ):
            timeouts.clear()
            await operation()
            assert len(timeouts) > 1
            assert timeouts == sorted(set(timeouts), reverse=True), "the timeouts strictly decrease"


# With less time left than the first backoff, a call fails without suspending. Repeating it must let the loop run.
@pytest.mark.long
@pytest.mark.parametrize("wait_s", [1, BACKOFF_INITIAL_S * 0.9])
@pytest.mark.parametrize(("exactly_once", "until_seen"), [(False, 3), (True, 1)])
async def test_acquire_gives_up_at_any_step(client, monkeypatch, wait_s, exactly_once, until_seen):
    async with client:
        await client.lock("door", ttl=FOREVER_S).acquire()
        # The waiter makes five requests: it obtains a lease, joins the lock's queue, reads its place in the queue,
        # watches the key ahead of its own, and revokes the lease. A session stream carries all but the watch.
        for requests in range(until_seen + 2):
            async with (
                AsyncClient(client.endpoints, timeout=5, exactly_once=exactly_once) as waiter,
                asyncio.timeout(7),
            ):
                lock = waiter.lock("door", ttl=FOREVER_S)
                with monkeypatch.context() as patch:
                    begin_outage(patch, after_requests=requests)
                    (outcome,) = await asyncio.gather(lock.acquire(timeout=wait_s), return_exceptions=True)
                # Once the waiter has seen the holder, an outage no longer matters. Before that, it is reported.
                assert isinstance(outcome, Unavailable) if requests < until_seen else outcome is False, (
                    requests,
                    outcome,
                )
                assert not lock.is_held


@pytest.mark.slow
@pytest.mark.parametrize("exactly_once", [False, True])
async def test_lock_released_during_an_outage_is_freed_afterwards(client, virtual_cluster, exactly_once):
    async with client, AsyncClient(client.endpoints, exactly_once=exactly_once) as holder:
        lock = holder.lock("door", ttl=FOREVER_S)
        assert await lock.acquire(timeout=WAIT_S)
        await virtual_cluster.kill(1)
        await lock.release()
        await virtual_cluster.restart(1)
        assert await client.lock("door", ttl=FOREVER_S).acquire(timeout=WAIT_S)


async def test_update_cancels_a_function_that_outlasts_the_timeout(client):
    async with client:
        await client.get("k")
        with pytest.raises(DeadlineExceeded):
            await asyncio.wait_for(client.update("k", lambda _: asyncio.sleep(FOREVER_S), timeout=0.2), WAIT_S)


@pytest.mark.slow
@pytest.mark.parametrize("wait_s", [0, 1, 3])
@pytest.mark.parametrize("is_member", [False, True])
async def test_wait_for_members_ends_in_time_at_any_step(client, monkeypatch, wait_s, is_member):
    async with client:
        group = client.group("g", ttl=FOREVER_S)
        if is_member:
            await group.join()
        for requests in range(4):
            with monkeypatch.context() as patch:
                begin_outage(patch, after_requests=requests)
                with pytest.raises(DeadlineExceeded):
                    async with asyncio.timeout(max(wait_s, 1) + 0.1):
                        await group.wait_for(2, timeout=wait_s)


async def test_mirror_looks_up_a_time_within_the_timeout_of_the_wait(client, monkeypatch):
    async with client, client.mirror("") as mirror, asyncio.timeout(1.1):
        begin_outage(monkeypatch, after_requests=0)
        with pytest.raises(Unavailable):
            await mirror.wait_for("0s", timeout=1)


async def test_member_that_does_not_wait_sees_those_who_joined_after_it(client):
    async with client:
        group = client.group("g")
        async with group.join(), group.join():
            assert len(await group.wait_for(2, timeout=0)) == 2


@pytest.mark.slow
async def test_timeout_of_none_waits_without_limit(virtual_cluster):
    async with AsyncClient(virtual_cluster.endpoints) as client, client.mirror("") as mirror:
        async with client.lock("door"), client.lock("permits"):
            waits = asyncio.gather(
                client.lock("door", timeout=1).acquire(timeout=None),
                client.semaphore("permits", 1, timeout=1).acquire(timeout=-1),
                mirror.wait_for(7, timeout=None),  # the revision of the second release
            )
            await asyncio.sleep(12)  # more than twice the client's timeout
        assert await waits == [True] * 3
