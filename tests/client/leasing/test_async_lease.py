"""What only asyncio can do: stop whoever works on without the lease."""

import asyncio

import pytest
from kvclient import AsyncClient, LeaseLost, concurrency


def test_lease_loss_cancels_the_async_block(loop, store):
    steps = []

    async def work(client: AsyncClient) -> None:
        async with client.lease(2) as lease:
            await client.leases.revoke(lease.lease_id)
            steps.append("revoked")
            await asyncio.Event().wait()
            steps.append("continued")

    async def scenario() -> None:
        async with AsyncClient(store) as client:
            with pytest.raises(LeaseLost, match="expired or revoked"):
                await work(client)
            assert steps == ["revoked"]

    loop.run(scenario())


@pytest.mark.parametrize("entry", ["acquire", "__aenter__"])
def test_lock_cancelled_while_enqueuing_leaves_no_key(loop, store, monkeypatch, entry):
    send = concurrency.run_idempotent
    enqueued = asyncio.Event()

    async def withhold_response(*args, **kwargs):
        await send(*args, **kwargs)
        enqueued.set()
        await asyncio.Event().wait()

    async def scenario() -> None:
        async with AsyncClient(store) as client:
            monkeypatch.setattr(concurrency, "run_idempotent", withhold_response)
            task = asyncio.create_task(getattr(client.lock("job", ttl=600), entry)())
            await enqueued.wait()
            while not task.done():  # cancels the cleanup too
                task.cancel()
                await asyncio.sleep(0)
            monkeypatch.undo()

            async with client.lock("job", ttl=600, wait=30) as successor:
                assert successor.is_held

    loop.run(scenario())
