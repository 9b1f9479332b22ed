"""Helpers that wait for a condition rather than a fixed time, with a timeout long enough for a busy machine."""

import asyncio
import time
from collections.abc import Callable, Coroutine
from typing import Any, TypeVar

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


def block_until(condition: Callable[[], T]) -> T:
    """Poll `condition` without an event loop, and return its first true value."""
    deadline = time.monotonic() + WAIT_S
    while not (value := condition()):
        assert time.monotonic() < deadline, "timed out waiting for the condition"
        time.sleep(0.02)
    return value
