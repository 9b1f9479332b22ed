"""An object of an `AsyncClient` outlives its event loop, as the client does. A module's objects often have to."""

import asyncio
import gc
from contextlib import closing

import pytest
from kvclient import AsyncClient, Client, LeaseLost

from tests.client.recipes import holders
from tests.virtual.threaded import InProcessCluster
from tests.waiting import WAIT_S

pytestmark = pytest.mark.slow


@pytest.fixture
def client():
    with InProcessCluster(nodes=1) as cluster:
        client = AsyncClient(cluster.endpoints, timeout=WAIT_S)
        yield client
        asyncio.run(client.close())


def on_new_loop(coroutine):
    return asyncio.run(asyncio.wait_for(coroutine, WAIT_S))


async def contend(holder) -> None:
    async def use() -> None:
        async with holder as held:
            assert not await held.wait_until_lost(timeout=0.001)
            if hasattr(held, "proclaim"):
                await asyncio.gather(*(held.proclaim(value) for value in "abc"))

    await asyncio.gather(use(), use(), use())


@pytest.mark.parametrize("kind", holders.KINDS)
def test_holder_is_contended_on_one_loop_after_another(client, kind):
    holder = holders.create(client, kind, "door", WAIT_S, is_blocking=False)
    for _ in range(3):
        on_new_loop(contend(holder))
    assert not on_new_loop(client.list_leases())


@pytest.mark.parametrize("kind", holders.KINDS)
def test_holder_that_outlives_its_loop_is_lost_and_can_be_used_again(client, kind):
    holder = holders.create(client, kind, "door", WAIT_S, is_blocking=False)

    async def keep() -> None:
        await contend(holder)
        await holder.acquire()
        if kind == "leader":
            await asyncio.gather(*(holder.proclaim(value) for value in "abc"))

    async def resume() -> None:
        if kind != "semaphore":
            assert await holder.wait_until_lost()
            assert not holder.is_held
        if kind == "leader":
            outcomes = await asyncio.gather(*(holder.proclaim(value) for value in "abc"), return_exceptions=True)
            assert all(outcome is None or isinstance(outcome, LeaseLost) for outcome in outcomes)
        if kind in ("lock", "reader", "writer", "leader"):
            assert not await holder.acquire(timeout=0.001), "a lost lock must be released first"
        await holder.release()
        await contend(holder)

    on_new_loop(keep())
    on_new_loop(resume())
    assert not on_new_loop(client.list_leases())


@pytest.mark.parametrize("kind", ["watch", "group", "election"])
def test_iterator_continues_on_the_next_loop(client, kind):
    lease = on_new_loop(client.grant_lease(10 * WAIT_S)).lease_id
    iterator = {
        "watch": lambda: client.watch("a/", prefix=True, start_revision=1),
        "group": client.group("a").watch,
        "election": client.election("a").observe,
    }[kind]()

    async def follow(value: bytes) -> None:
        await client.put(f"a/{lease:x}", value, lease=lease)
        item = await anext(iterator)
        assert (item[f"{lease:x}"] if kind == "group" else item.value) == value

    for value in (b"1", b"2", b"3", b"4"):
        on_new_loop(follow(value))
    on_new_loop(iterator.close())


def on_abandoned_loop(coroutine):
    """Run it like many wrappers in Django and Celery programs, which close the loop without cancelling its tasks."""
    with closing(asyncio.new_event_loop()) as loop:
        return loop.run_until_complete(asyncio.wait_for(coroutine, WAIT_S))


# The garbage collector ends the tasks of such a loop, which asyncio reports.
@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning", "ignore::ResourceWarning")
@pytest.mark.parametrize("run", [on_new_loop, on_abandoned_loop])
def test_mirror_catches_up_on_the_next_loop(run):
    with InProcessCluster(nodes=1) as cluster, Client(cluster.endpoints, timeout=WAIT_S) as writer:
        client = AsyncClient(cluster.endpoints, timeout=WAIT_S)
        mirror = client.mirror("a/")
        for value in (b"1", b"2", b"3"):
            writer.put("a/key", value)
            run(mirror)
            assert mirror["key"] == value
            assert "await it first" in str(mirror.error)
        on_new_loop(client.close())
    del client, mirror
    gc.collect()
