"""One timer for all calls cuts each off as a timeout of its own would."""

import asyncio

import pytest

from kvstore.api.base import Deadlines
from tests.waiting import start_task


def test_what_ends_in_time_is_returned_or_raised():
    async def fail() -> None:
        raise ValueError("a fault")

    async def story() -> None:
        limits = Deadlines()
        assert await limits.wait(asyncio.sleep(0, "done"), 60) == "done"
        with pytest.raises(ValueError, match="a fault"):
            await limits.wait(fail(), 60)

    asyncio.run(story())


def test_each_has_its_own_time():
    async def story() -> None:
        limits = Deadlines()
        never = [await start_task(limits.wait(asyncio.Event().wait(), timeout_s)) for timeout_s in (0.01, 60, 0.05)]
        for short in (never[0], never[2]):
            with pytest.raises(TimeoutError):
                await short
            assert short.cancelling() == 0
        assert not never[1].done()
        never[1].cancel()
        with pytest.raises(asyncio.CancelledError):
            await never[1]

    asyncio.run(story())


def test_what_a_call_says_when_it_is_cut_off_is_what_counts():
    async def write() -> None:
        try:
            await asyncio.Event().wait()
        except asyncio.CancelledError:
            raise ValueError("certainly not done") from None

    async def story() -> None:
        call = asyncio.create_task(Deadlines().wait(write(), 0.01))
        with pytest.raises(ValueError, match="certainly not done"):
            await call
        assert call.cancelling() == 0

    asyncio.run(story())


def test_a_clean_up_after_a_cancellation_has_its_time_too():
    async def story() -> None:
        limits = Deadlines()

        async def work() -> str:
            try:
                await limits.wait(asyncio.Event().wait(), 60)
            finally:
                with pytest.raises(TimeoutError):
                    await limits.wait(asyncio.Event().wait(), 0.01)
            return "unreachable"

        task = await start_task(work())
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task

    asyncio.run(story())
