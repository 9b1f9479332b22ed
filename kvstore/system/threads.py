"""Threads for calls that may hang, such as name lookups.

`asyncio.to_thread` is unsuitable for such calls. It uses a small shared pool, so a few calls that hang would hold up
all other calls. The process also cannot exit until the pool's calls have returned.
"""

import asyncio
import threading
from collections.abc import Callable
from concurrent.futures import Future
from typing import Any, TypeVar

T = TypeVar("T")


def start_in_own_thread(function: Callable[..., T], *arguments: Any) -> Future[T]:
    """Call `function` on a new daemon thread. The caller must bound the number of such calls."""
    future: Future[T] = Future()
    # Mark the future as running, so that it cannot be cancelled. Setting the result of a cancelled future would raise
    # an error in the thread.
    future.set_running_or_notify_cancel()

    def run() -> None:
        try:
            future.set_result(function(*arguments))
        except Exception as error:
            future.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    return future


async def run_in_own_thread(function: Callable[..., T], *arguments: Any) -> T:
    """Call `function` on a new daemon thread and await its result. On cancellation, the thread keeps running."""
    return await asyncio.wrap_future(start_in_own_thread(function, *arguments))
