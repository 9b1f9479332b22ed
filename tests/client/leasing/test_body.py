"""A block under ``async with`` is cancelled when what it counts on is lost; others may still cancel it."""

import asyncio

import pytest
from kvclient.lease import CancelScope


async def run(block, *, cancels: bool) -> bool:
    """``block`` under a ``Body``; whether it was the body that ended it."""
    body = CancelScope()
    if cancels:
        body.cancel()
    try:
        await block()
    except asyncio.CancelledError as error:
        if not await body.exit(type(error)):
            raise
        return True
    except ValueError as error:
        await body.exit(type(error))
        raise
    return await body.exit(None)


async def forever() -> None:
    await asyncio.Event().wait()


async def nothing() -> None:
    pass


async def fails() -> None:
    raise ValueError("the block's own")


def test_a_block_that_waits_is_cancelled():
    assert asyncio.run(run(forever, cancels=True)) is True


def test_a_block_that_is_left_alone_ends_by_itself():
    assert asyncio.run(run(nothing, cancels=False)) is False


def test_a_block_that_was_through_is_not_interrupted_and_neither_is_what_comes_after_it():
    async def story() -> None:
        assert await run(nothing, cancels=True) is False
        await asyncio.sleep(0)

    asyncio.run(story())


def test_the_blocks_own_error_is_the_one_that_is_raised():
    async def story() -> None:
        with pytest.raises(ValueError, match="the block's own"):
            await run(fails, cancels=True)
        await asyncio.sleep(0)

    asyncio.run(story())


@pytest.mark.parametrize("cancels", [True, False])
def test_somebody_elses_cancellation_passes(cancels):
    async def story() -> None:
        task = asyncio.create_task(run(forever, cancels=cancels))
        asyncio.get_running_loop().call_soon(task.cancel)
        with pytest.raises(asyncio.CancelledError):
            await task

    asyncio.run(story())
