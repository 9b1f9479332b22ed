"""Helpers that wait for a condition rather than a fixed time, with a timeout long enough for a busy machine."""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any, TypeVar

from kvstore.devcluster.processes import wait_until

T = TypeVar("T")

WAIT_S = 60.0


async def until(condition: Callable[[], object]) -> None:
    """Poll `condition` until it is true, or raise `TimeoutError`."""
    async with asyncio.timeout(WAIT_S):
        while not condition():  # noqa: ASYNC110  there is no event to wait for
            await asyncio.sleep(0.005)


async def start_task(call: Coroutine[Any, Any, T]) -> "asyncio.Task[T]":
    """Run `call` in a task, and return the task once it has first suspended."""
    has_started = asyncio.Event()

    async def run() -> T:
        has_started.set()
        return await call

    task = asyncio.create_task(run())
    await has_started.wait()
    return task


def until_blocking(condition: Callable[[], bool]) -> None:
    """Poll `condition` until it is true, without an event loop."""
    assert wait_until(condition, timeout_s=WAIT_S), "timed out waiting for the condition"
