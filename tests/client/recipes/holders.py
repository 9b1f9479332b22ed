"""Every kind of holder behind one interface, in its asyncio and its blocking form, on a test's own event loop.

The blocking classes run in greenlets here instead of threads, so that they too see the virtual clock.
"""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from types import SimpleNamespace
from typing import Any

import pytest
from greenlet import getcurrent, greenlet
from kvclient import AsyncClient
from kvclient.blocking import api, recipes

PERMITS = 2
KINDS = ("lease", "lock", "semaphore", "reader", "writer", "leader", "member")


class CtrlC(BaseException):
    """Stands in for `KeyboardInterrupt`, which would end the event loop."""


def treat_greenlets_as_threads(monkeypatch: pytest.MonkeyPatch) -> None:
    for module in (api, recipes):
        monkeypatch.setattr(module, "threading", SimpleNamespace(get_ident=getcurrent))


def block_on(coroutine: Coroutine[Any, Any, Any], **_options: bool) -> Any:
    """Run a coroutine in a task of its own and block the calling greenlet, as a client's `Bridge` does for a thread."""
    return getcurrent().parent.switch(asyncio.ensure_future(coroutine))


async def in_greenlet(function: Callable[[], Any]) -> Any:
    """Call a function that uses `block_on`. A cancellation reaches it as `CtrlC`."""
    thread = greenlet(function)
    try:
        outcome = thread.switch()
        while not thread.dead:
            try:
                await asyncio.wait([task := outcome])
            except asyncio.CancelledError:
                task.add_done_callback(lambda task: task.cancelled() or task.exception())
                asyncio.get_running_loop().call_soon(task.cancel)  # it has begun by then, and may have ended
                outcome = thread.throw(CtrlC)
            else:
                outcome = thread.throw(error) if (error := task.exception()) else thread.switch(task.result())
    except CtrlC:
        raise asyncio.CancelledError from None
    return outcome


def create(client: AsyncClient, kind: str, name: str, ttl_s: int, *, is_blocking: bool, member_id: str = "") -> Any:
    """Return a holder that has not been acquired yet."""
    blocking_class, make = {
        "lease": (api.Lease, lambda: client.lease(ttl_s)),
        "lock": (recipes.Lock, lambda: client.lock(name, ttl_s)),
        "semaphore": (recipes.Semaphore, lambda: client.semaphore(name, PERMITS, ttl_s)),
        "reader": (recipes.Lock, lambda: client.rwlock(name, ttl_s).read()),
        "writer": (recipes.Lock, lambda: client.rwlock(name, ttl_s).write()),
        "leader": (recipes.Leadership, lambda: client.election(name, ttl_s).campaign("me")),
        "member": (recipes.GroupMember, lambda: client.group(name, ttl_s).join(member_id=member_id)),
    }[kind]
    return blocking_class(make(), block_on) if is_blocking else make()


def is_blocking(holder: Any) -> bool:
    return hasattr(holder, "__enter__")


async def call(holder: Any, method: str, *arguments: Any, **options: Any) -> Any:
    """Call a method of either form."""
    if is_blocking(holder):
        return await in_greenlet(lambda: getattr(holder, method)(*arguments, **options))
    return await getattr(holder, method)(*arguments, **options)


async def run_block(holder: Any, body: Callable[[Any], Awaitable[None]]) -> None:
    """Run `body` in a `with` block of either form."""

    def run_blocking() -> None:
        with holder as entered:
            block_on(body(entered))

    if is_blocking(holder):
        await in_greenlet(run_blocking)
    else:
        async with holder as entered:
            await body(entered)
