"""A block under `async with` is cancelled when what it counts on is lost; others may still cancel it."""

import asyncio

import pytest
from kvclient.lease import CancelScope


async def run_in_scope(block, *, cancels: bool) -> bool:
    """Run `block` in a `CancelScope` and return whether the scope cancelled it."""
    scope = CancelScope()
    if cancels:
        scope.cancel()
    try:
        await block()
    except asyncio.CancelledError as error:
        if not await scope.exit(type(error)):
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


def test_cancel_scope_absorbs_undelivered_cancellation():
    async def scenario() -> None:
        assert await run_in_scope(return_immediately, cancels=True) is False
        await asyncio.sleep(0)

    asyncio.run(scenario())


def test_cancel_scope_preserves_block_error():
    async def scenario() -> None:
        with pytest.raises(ValueError, match="block failed"):
            await run_in_scope(raise_error, cancels=True)
        await asyncio.sleep(0)

    asyncio.run(scenario())


@pytest.mark.parametrize("cancels", [True, False])
def test_cancel_scope_propagates_external_cancellation(cancels):
    async def scenario() -> None:
        task = asyncio.create_task(run_in_scope(wait_forever, cancels=cancels))
        asyncio.get_running_loop().call_soon(task.cancel)
        with pytest.raises(asyncio.CancelledError):
            await task

    asyncio.run(scenario())
