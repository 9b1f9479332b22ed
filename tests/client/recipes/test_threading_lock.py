"""The same random calls on a `threading.Lock` and on each class that claims its interface."""

import random
import threading
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from tests.client.recipes import holders
from tests.seeds import seeds

pytestmark = pytest.mark.kv_cluster(nodes=1)

ACQUIRE_ARGUMENTS = [
    ((), {}),
    ((True,), {}),
    ((False,), {}),
    ((0,), {}),
    ((1, 0.001), {}),
    ((True, -1), {}),
    ((False, -1), {}),
    ((False, 0), {}),
    ((), {"blocking": False}),
    ((), {"blocking": False, "timeout": 1}),
    ((), {"timeout": 0}),
    ((), {"timeout": 0.001}),
    ((), {"timeout": -2}),
    ((), {"timeout": float("nan")}),
    ((), {"timeout": "soon"}),
    ((), {"wait": True}),
]
WITHOUT_LIMIT = [((), {}), ((True,), {}), ((True, -1), {})]


async def outcome(function: Callable[[], Awaitable[Any]]) -> object:
    try:
        return await function()
    except (ValueError, TypeError, RuntimeError, KeyError) as error:
        return type(error)


async def call_both(reference: threading.Lock, lock: Any, method: str, *arguments: Any, **options: Any) -> object:
    expected = await outcome(lambda: holders.call(reference, method, *arguments, **options))
    actual = await outcome(lambda: holders.call(lock, method, *arguments, **options))
    assert (actual, type(actual)) == (expected, type(expected)), (method, arguments, options)
    return actual


@pytest.mark.long
@pytest.mark.parametrize("is_blocking", [False, True], ids=["asyncio", "blocking"])
@pytest.mark.parametrize("kind", ["lock", "writer", "leader"])
@pytest.mark.parametrize("seed", seeds([0], "generated"))
async def test_lock_behaves_like_threading_lock(virtual_cluster, monkeypatch, kind, is_blocking, seed):
    """Three objects of two clients stand for one `threading.Lock`. Only the one that has acquired it can release it."""
    holders.treat_greenlets_as_threads(monkeypatch)
    rng, reference, clients = random.Random(seed), threading.Lock(), [virtual_cluster.client() for _ in range(2)]
    locks = [holders.create(clients[number % 2], kind, "x", 600, is_blocking=is_blocking) for number in range(3)]
    owner = None

    async def step(*, is_in_block: bool) -> None:
        nonlocal owner
        lock, method = rng.choice(locks), rng.choice(["acquire", "acquire", "release", "locked", "with"])
        if method == "acquire":
            arguments, options = choice = rng.choice(ACQUIRE_ARGUMENTS)
            would_hang = reference.locked() and choice in WITHOUT_LIMIT
            if not would_hang and await call_both(reference, lock, method, *arguments, **options) is True:
                owner = lock
        elif method == "release" and not is_in_block:
            await call_both(reference, owner or lock, method)
            owner = None
        elif method == "with" and not reference.locked():
            fails = rng.random() < 0.5
            assert await outcome(lambda: run_block(lock, fails=fails)) is (KeyError if fails else None)
        else:
            await call_both(reference, lock, "locked")

    async def run_block(lock: Any, *, fails: bool) -> None:
        async def body(_entered: object) -> None:
            with reference:
                for _ in range(3):
                    await step(is_in_block=True)
                if rng.random() < 0.5:  # as `threading.Condition.wait` does
                    await call_both(reference, lock, "release")
                    await call_both(reference, lock, "acquire")
                if fails:
                    raise KeyError

        await holders.run_block(lock, body)

    for _ in range(250):
        await step(is_in_block=False)
