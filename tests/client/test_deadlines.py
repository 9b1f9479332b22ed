"""A call that makes several requests has one time limit for all of them, no matter when an outage begins."""

import asyncio

import pytest
from kvclient import AsyncClient, DeadlineExceeded, Put, Unavailable
from kvclient._connection import ConnectionManager
from kvclient._pool import ConnectionPool
from kvclient._retry import Failure
from kvclient.errors import Code

from tests.frontend.helpers import serve
from tests.waiting import WAIT_S

pytestmark = pytest.mark.kv_cluster(nodes=1)

FOREVER_S = 3600


@pytest.fixture
def client(virtual_cluster):
    """A client that sends each request as its own RPC, instead of batching them on one stream."""
    return AsyncClient(virtual_cluster.endpoints, timeout=FOREVER_S, pipelined=False)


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
            timeouts.append(timeout_s)
            return run_unary(connections, call, timeout_s, **options)

        monkeypatch.setattr(ConnectionManager, "run_unary", record)
        for operation in (
            lambda: client.lock("a", ttl=FOREVER_S).acquire(timeout=WAIT_S),
            lambda: client.lock("b", ttl=FOREVER_S).acquire(blocking=False),
            lambda: client.put("k", "", ttl=FOREVER_S),
            lambda: client.compare_and_swap("k", None, "", ttl=FOREVER_S),
            lambda: client.update("k", lambda _: "new"),
            client.mirror("c/").start,
        ):
            timeouts.clear()
            await operation()
            assert len(timeouts) > 1
            assert timeouts == sorted(set(timeouts), reverse=True), "the timeouts strictly decrease"


async def test_acquire_gives_up_at_any_step(client, monkeypatch):
    async with client:
        await client.lock("job", ttl=FOREVER_S).acquire()
        # The waiter makes five requests: it obtains a lease, joins the lock's queue, reads its place in the queue,
        # watches the key ahead of its own, and revokes the lease.
        for requests in range(5):
            async with AsyncClient(client.endpoints, timeout=FOREVER_S) as waiter, asyncio.timeout(WAIT_S):
                lock = waiter.lock("job", ttl=FOREVER_S)
                with monkeypatch.context() as patch:
                    begin_outage(patch, after_requests=requests)
                    (outcome,) = await asyncio.gather(lock.acquire(timeout=0.15), return_exceptions=True)
                # Once the waiter has seen the holder, an outage no longer matters. Before that, it is reported,
                # unless a request ran out of time first.
                assert outcome is False or (requests < 3 and isinstance(outcome, Unavailable)), (requests, outcome)
                assert not lock.locked()


async def test_lock_released_during_an_outage_is_freed_afterwards(client, monkeypatch):
    async with client:
        lock = client.lock("job", ttl=FOREVER_S, timeout=0.3)
        assert await lock.acquire(timeout=WAIT_S)
        with monkeypatch.context() as patch:
            begin_outage(patch, after_requests=0)
            await lock.release()
        assert await client.lock("job", ttl=FOREVER_S).acquire(timeout=WAIT_S)


async def test_update_cancels_a_function_that_outlasts_the_timeout(client):
    async with client:
        await client.get("k")
        with pytest.raises(DeadlineExceeded):
            await asyncio.wait_for(client.update("k", lambda _: asyncio.sleep(FOREVER_S), timeout=0.2), WAIT_S)


async def test_acquire_returns_false_if_the_timeout_is_too_short_for_an_answer():
    async with serve() as server, AsyncClient(server.endpoint) as client:
        server.replica.lose_quorum()  # `server` is the real API on top of a fake replica
        assert not await client.lock("job").acquire(timeout=0.05)
