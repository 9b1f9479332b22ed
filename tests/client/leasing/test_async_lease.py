"""What only asyncio can do: stop whoever works on without the lease."""

import asyncio

import pytest
from kvclient import AsyncClient, LeaseLost
from kvclient import concurrency as lock_module


def test_the_block_is_cancelled_when_the_lease_is_lost(loop, store):
    """So nothing in it goes on that the lease was to guard."""
    steps = []

    async def work(client: AsyncClient) -> None:
        async with client.lease(2) as lease:
            await client.leases.revoke(lease.lease_id)
            steps.append("revoked")
            await asyncio.Event().wait()
            steps.append("went on")

    async def story() -> None:
        async with AsyncClient(store) as client:
            with pytest.raises(LeaseLost, match="the servers know it no more"):
                await work(client)
            assert steps == ["revoked"]

    loop.run(story())


@pytest.mark.parametrize("entry", ["begin", "__aenter__"])
def test_lock_cancelled_while_enqueuing_leaves_no_key(loop, store, monkeypatch, entry):
    send = lock_module.run_idempotent
    enqueued = asyncio.Event()

    async def withhold_response(*args, **kwargs):
        await send(*args, **kwargs)
        enqueued.set()
        await asyncio.Event().wait()

    async def scenario() -> None:
        async with AsyncClient(store) as client:
            monkeypatch.setattr(lock_module, "run_idempotent", withhold_response)
            acquiring = asyncio.create_task(getattr(client.lock("job", ttl=600), entry)())
            await enqueued.wait()
            while not acquiring.done():  # cancels the cleanup too
                acquiring.cancel()
                await asyncio.sleep(0)
            monkeypatch.undo()

            async with client.lock("job", ttl=600, wait=30) as successor:
                assert successor.is_held

    loop.run(scenario())
