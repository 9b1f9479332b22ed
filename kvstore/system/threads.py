"""Threads for calls that may hang, such as name lookups.

`asyncio.to_thread` will not do for them. Its few threads are shared, so that calls that hang soon hold up all others,
and the process cannot exit before they have returned.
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
    future.set_running_or_notify_cancel()

    def run() -> None:
        try:
            future.set_result(function(*arguments))
        except Exception as error:
            future.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    return future


async def run_in_own_thread(function: Callable[..., T], *arguments: Any) -> T:
    """Await `start_in_own_thread`. Cancelling this abandons the call."""
    return await asyncio.wrap_future(start_in_own_thread(function, *arguments))
