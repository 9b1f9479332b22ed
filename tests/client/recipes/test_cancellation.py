"""Cancellations that meet the end of a holder's `async with` block."""

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress

import pytest
from kvclient import Client, LeaseLost

from tests.waiting import WAIT_S

TTL_S = 6

pytestmark = pytest.mark.kv_cluster(nodes=1)


async def test_end_of_a_lost_block_does_not_swallow_another_cancellation(virtual_cluster):
    """The other cancellation could also come from the loss of an enclosing lock."""
    client = virtual_cluster.client()

    async def work() -> None:
        with suppress(LeaseLost):
            async with client.lock("x", TTL_S) as lock:
                await client.revoke_lease(lock.lease_id)
                with suppress(asyncio.CancelledError):
                    await asyncio.Event().wait()
                asyncio.get_running_loop().call_soon(task.cancel)

    task = asyncio.create_task(work())
    await asyncio.wait([task], timeout=WAIT_S)
    assert task.cancelled()


async def test_generator_that_another_task_closes_returns_its_own_permit(virtual_cluster):
    """If the consumer of a generator is cancelled, asyncio closes the generator in a new task."""
    client = virtual_cluster.client()
    semaphore = client.semaphore("x", 2, TTL_S)

    async def stream() -> AsyncIterator[object]:
        async with semaphore as permit:
            yield permit

    async with semaphore as older:
        generator = stream()
        newer = await asyncio.ensure_future(anext(generator))
        await asyncio.ensure_future(generator.aclose())
        assert (older.is_held, newer.is_held) == (True, False)


async def test_block_that_a_generator_began_for_an_exit_stack_returns_its_own_permit(virtual_cluster):
    semaphore = virtual_cluster.client().semaphore("x", 2, TTL_S)

    @asynccontextmanager
    async def holding() -> AsyncIterator[object]:
        async with AsyncExitStack() as stack:
            permit = await semaphore.__aenter__()
            stack.push_async_exit(semaphore)
            yield permit

    async def work() -> object:
        async with holding() as permit:
            return permit

    async with semaphore as older:
        newer = await asyncio.create_task(work())
        assert (older.is_held, newer.is_held) == (True, False)


def test_blocking_generator_returns_its_own_permit(server):
    with Client(server.endpoint, timeout=WAIT_S) as client:
        semaphore = client.semaphore("x", 2, ttl=600)

        def stream() -> Iterator[object]:
            with semaphore as permit:
                yield permit

        generator = stream()
        older = next(generator)
        with semaphore as newer:
            generator.close()
            assert (older.is_held, newer.is_held) == (False, True)


async def test_lost_block_is_cancelled_again_if_it_swallows_the_cancellation(virtual_cluster):
    client = virtual_cluster.client()

    async def work() -> None:
        async with client.lock("x", TTL_S) as lock:
            await client.revoke_lease(lock.lease_id)
            for _ in range(3):
                with suppress(asyncio.CancelledError):
                    await asyncio.sleep(60)
                    pytest.fail("the block went on without its lock")
            await asyncio.Event().wait()

    with pytest.raises(LeaseLost):
        await work()
    assert not asyncio.current_task().cancelling()


async def test_lost_block_has_time_to_clean_up(virtual_cluster):
    """The cleanup could ask a child process to stop, wait for some seconds, and then kill it."""
    client = virtual_cluster.client()
    is_cleaned_up = asyncio.Event()

    async def work() -> None:
        async with client.lock("x", TTL_S) as lock:
            try:
                await client.revoke_lease(lock.lease_id)
                await asyncio.Event().wait()
            finally:
                await asyncio.sleep(20)
                is_cleaned_up.set()

    with pytest.raises(LeaseLost):
        await work()
    assert is_cleaned_up.is_set()


async def test_closing_the_client_does_not_interrupt_the_cleanup_of_a_block(virtual_cluster):
    client = virtual_cluster.client()
    is_held, is_cleaned_up = asyncio.Event(), asyncio.Event()

    async def work() -> None:
        async with client.lock("x", TTL_S):
            try:
                is_held.set()
                await asyncio.Event().wait()
            finally:
                await asyncio.sleep(45)
                is_cleaned_up.set()

    task = asyncio.create_task(work())
    await is_held.wait()
    await client.close()
    await asyncio.gather(task, return_exceptions=True)
    assert is_cleaned_up.is_set()
