"""An `async with` block that has lost its lease stops working within a second, and its cleanup is never interrupted."""

import asyncio
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, aclosing, asynccontextmanager, suppress
from typing import Any

import pytest
from kvclient import AsyncClient, LeaseLost
from kvclient.api.cancel_scope import CancelScope

from tests.client.recipes import holders
from tests.waiting import WAIT_S

TTL_S = 6
CLEANUP_S = 35
KINDS = [kind for kind in holders.KINDS if kind != "member"]  # a member rejoins instead

pytestmark = [pytest.mark.slow, pytest.mark.kv_cluster(nodes=1)]

Work = Callable[[], Awaitable[Any]]


async def forever() -> None:
    await asyncio.Event().wait()


async def swallow() -> None:
    for _ in range(3):
        with suppress(asyncio.CancelledError):
            await forever()
    await forever()


async def lose(client: AsyncClient, work: Work, kind: str = "lock") -> float:
    """Run `work` in a block that loses its lease, and return the seconds from the loss to the end of the block."""
    loop = asyncio.get_running_loop()
    entered = loop.create_future()

    async def block() -> None:
        async with holders.create(client, kind, "x", TTL_S, is_blocking=False) as holder:
            entered.set_result(holder)
            await work()

    async def expect_loss() -> None:
        with pytest.raises((LeaseLost, ExceptionGroup)):
            await block()
        assert not asyncio.current_task().cancelling()

    task = asyncio.create_task(expect_loss())
    holder = await entered
    await client.revoke_lease(holder.lease_id)
    await holder.wait_until_lost()
    lost_at = loop.time()
    await asyncio.wait([task], timeout=3 * CLEANUP_S)
    assert task.done(), "the block went on without its lease"
    task.result()
    return loop.time() - lost_at


# The places in which a block can do its work.


async def directly(work: Work) -> None:
    await work()


async def in_task(work: Work) -> None:
    await asyncio.create_task(work())


async def in_wait_for(work: Work) -> None:
    await asyncio.wait_for(work(), 10 * CLEANUP_S)


async def in_gather(work: Work) -> None:
    await asyncio.gather(work(), swallow(), return_exceptions=True)


async def in_task_group(work: Work) -> None:
    async with asyncio.TaskGroup() as group:
        group.create_task(work())
        group.create_task(swallow())


async def in_group_alone(work: Work) -> None:
    async with asyncio.TaskGroup() as group:
        group.create_task(work())


async def beside_body_of_task_group(work: Work) -> None:
    async with asyncio.TaskGroup() as group:
        group.create_task(in_task(work))
        await forever()


async def in_task_that_cleanup_cancels(work: Work) -> None:
    task = asyncio.create_task(work())
    try:
        await forever()
    finally:
        task.cancel()
        await task


async def in_generator(work: Work) -> None:
    async def generate() -> AsyncIterator[None]:
        yield await work()

    async with aclosing(generate()) as generator:
        await anext(generator, None)


async def in_handler_of_an_error(work: Work) -> None:
    try:
        raise KeyError
    except KeyError:
        await work()


async def in_handler_of_a_group(work: Work) -> None:
    try:
        raise KeyError
    except* KeyError:
        await work()


async def in_bare_handler(work: Work) -> None:
    try:
        raise KeyError
    except:  # noqa: E722
        await work()


async def in_handler_of_a_timeout(work: Work) -> None:
    try:
        await asyncio.wait_for(forever(), 0.01)
    except TimeoutError:
        await work()


async def beside_a_stored_cancellation(work: Work) -> None:
    task = asyncio.create_task(forever())
    task.cancel()
    (_outcome,) = await asyncio.gather(task, return_exceptions=True)
    await work()


PLACES = [
    directly,
    in_task,
    in_wait_for,
    in_gather,
    in_task_group,
    beside_body_of_task_group,
    in_task_that_cleanup_cancels,
    in_generator,
    in_handler_of_an_error,
    in_handler_of_a_group,
    in_bare_handler,
    in_handler_of_a_timeout,
    beside_a_stored_cancellation,
]


@pytest.mark.parametrize("place", PLACES)
async def test_swallowed_cancellation_is_repeated(virtual_cluster, place):
    assert await lose(virtual_cluster.client(), lambda: place(swallow)) < 1


@pytest.mark.real_clock
@pytest.mark.parametrize("steps", range(0 if sys.version_info < (3, 12) else 1, 4))  # later, 0 steps would never yield
@pytest.mark.parametrize("place", [directly, in_group_alone])
async def test_loop_of_short_wait_for_calls_ends(place, steps):
    """Python 3.11's `wait_for` swallows every cancellation of a loop whose calls end at once."""

    async def call() -> None:
        for _ in range(steps):
            await asyncio.sleep(0)

    async def work() -> None:
        deadline = time.monotonic() + WAIT_S
        while time.monotonic() < deadline:
            await asyncio.wait_for(call(), WAIT_S)
        pytest.fail("the block went on without its lease")

    scope = CancelScope()
    asyncio.get_running_loop().call_later(0.001, scope.cancel)
    with pytest.raises(asyncio.CancelledError):
        await place(work)
    assert await scope.exit(asyncio.CancelledError)


# The ways in which a block can clean up. Each calls `clean_up` after it has been cancelled.


async def with_finally(clean_up: Work) -> None:
    try:
        await forever()
    finally:
        await clean_up()


async def with_except(clean_up: Work) -> None:
    try:
        await forever()
    except asyncio.CancelledError as _error:
        await clean_up()
        raise


async def with_context_manager(clean_up: Work) -> None:
    @asynccontextmanager
    async def job() -> AsyncIterator[None]:
        try:
            yield
        finally:
            await clean_up()

    async with job():
        await forever()


async def with_exit_stack(clean_up: Work) -> None:
    async with AsyncExitStack() as stack:
        stack.push_async_callback(clean_up)
        await forever()


async def with_kill_after_a_timeout(clean_up: Work) -> None:
    try:
        await forever()
    finally:
        try:
            await asyncio.wait_for(forever(), 30)
        except TimeoutError:
            await clean_up()


async def with_timeout_that_escapes(clean_up: Work) -> None:
    with suppress(TimeoutError):
        try:
            await with_finally(lambda: asyncio.wait_for(forever(), 30))
        finally:
            await clean_up()


async def with_tasks_of_its_own(clean_up: Work) -> None:
    async def times_out() -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(1):
                await with_finally(lambda: asyncio.sleep(1))

    await with_finally(lambda: asyncio.gather(times_out(), in_group_alone(clean_up)))


async def with_failing_step(clean_up: Work) -> None:
    async def fail() -> None:
        raise ValueError

    try:
        await in_group_alone(lambda: with_finally(fail))
    finally:
        await clean_up()


async def after_swallowing(clean_up: Work) -> None:
    with suppress(asyncio.CancelledError):
        await forever()
    await asyncio.wait_for(with_finally(clean_up), 10 * CLEANUP_S)


async def with_finally_after_except(clean_up: Work) -> None:
    try:
        await forever()
    except asyncio.CancelledError:
        pass
    finally:
        with suppress(TimeoutError):
            await asyncio.wait_for(forever(), 1)
        await clean_up()


async def with_exit_after_swallowing(clean_up: Work) -> None:
    async with AsyncExitStack() as stack:
        stack.push_async_callback(clean_up)
        with suppress(asyncio.CancelledError):
            await forever()


CLEANUPS = [
    with_finally,
    with_except,
    with_context_manager,
    with_exit_stack,
    with_kill_after_a_timeout,
    with_timeout_that_escapes,
    with_tasks_of_its_own,
    with_failing_step,
    after_swallowing,
    with_finally_after_except,
    with_exit_after_swallowing,
]


class Cleanup:
    def __init__(self) -> None:
        self.has_begun = asyncio.Event()
        self.is_complete = False

    async def __call__(self) -> None:
        self.has_begun.set()
        await asyncio.sleep(CLEANUP_S)
        self.is_complete = True


# From Python 3.13 on, a cancelled task group whose task fails cancels its parent again by itself.
UNINTERRUPTED = [way for way in CLEANUPS if way is not with_failing_step or sys.version_info < (3, 13)]


@pytest.mark.parametrize(
    ("place", "way"),
    [(directly, way) for way in UNINTERRUPTED]
    + [(in_task_group, way) for way in UNINTERRUPTED if way is not CLEANUPS[0]]
    + [(place, with_finally) for place in PLACES[1:]],
)
async def test_cleanup_is_not_interrupted(virtual_cluster, place, way):
    cleanup = Cleanup()
    await lose(virtual_cluster.client(), lambda: place(lambda: way(cleanup.__call__)))
    assert cleanup.is_complete


@pytest.mark.parametrize("kind", KINDS)
async def test_work_after_the_cleanup_is_cancelled(virtual_cluster, kind):
    cleanup = Cleanup()

    async def work() -> None:
        with suppress(asyncio.CancelledError):
            await with_finally(cleanup)
        await forever()

    assert await lose(virtual_cluster.client(), work, kind) < CLEANUP_S + 1
    assert cleanup.is_complete


@pytest.mark.parametrize("place", [directly, in_task, in_task_group])
@pytest.mark.parametrize("is_inside_inner_block", [True, False])
async def test_loss_of_an_outer_lock_does_not_interrupt_the_cleanup_after_an_inner_loss(
    virtual_cluster, place, is_inside_inner_block
):
    client = virtual_cluster.client()
    cleanup = Cleanup()
    revocations = []
    went_on = False

    async def inner() -> None:
        async with client.lock("inner", TTL_S) as lock:
            await client.revoke_lease(lock.lease_id)
            await (with_finally(cleanup) if is_inside_inner_block else forever())

    async def work() -> None:
        with suppress(LeaseLost):
            try:
                await inner()
            finally:
                if not is_inside_inner_block:
                    await cleanup()

    async def lose_outer(lease_id: int) -> None:
        await cleanup.has_begun.wait()
        await client.revoke_lease(lease_id)

    async def outer() -> None:
        nonlocal went_on
        async with client.lock("outer", TTL_S) as lock:
            revocations.append(asyncio.create_task(lose_outer(lock.lease_id)))
            await place(work)
            went_on = True
            await forever()

    with pytest.raises(LeaseLost):
        await outer()
    assert cleanup.is_complete
    assert not (went_on and place is in_task_group), "the group took its cancelled tasks for a success"


async def test_brief_work_between_two_cleanups_is_cancelled(virtual_cluster):
    async def work() -> None:
        with suppress(asyncio.CancelledError):
            await forever()
        while True:
            try:
                await asyncio.sleep(0)
            finally:
                await asyncio.sleep(0.37)

    assert await lose(virtual_cluster.client(), work) < 1


async def test_loop_that_waits_only_in_a_finally_clause_is_cancelled(virtual_cluster):
    async def work() -> None:
        while True:
            try:
                time.monotonic()
            finally:
                await asyncio.sleep(5)

    assert await lose(virtual_cluster.client(), work) < 1


async def test_task_group_whose_body_has_swallowed_the_cancellation_is_cancelled(virtual_cluster):
    async def work() -> None:
        async with asyncio.TaskGroup() as group:
            group.create_task(forever())
            with suppress(asyncio.CancelledError):
                await forever()

    assert await lose(virtual_cluster.client(), work) < 1


async def test_block_that_is_part_of_a_cleanup_is_cancelled(virtual_cluster):
    client = virtual_cluster.client()

    async def clean_up() -> None:
        with pytest.raises(LeaseLost):  # noqa: PT012
            async with client.lock("x", TTL_S) as lock:
                await client.revoke_lease(lock.lease_id)
                await swallow()

    with pytest.raises(TimeoutError):
        await asyncio.wait_for(with_finally(clean_up), 1)


async def test_task_that_outlives_its_gather_is_cancelled_again(virtual_cluster):
    task = asyncio.create_task(swallow())
    await lose(virtual_cluster.client(), lambda: asyncio.gather(forever(), task))
    await asyncio.wait([task], timeout=1)
    assert task.cancelled()


async def test_block_that_wait_for_has_entered_is_cancelled(virtual_cluster):
    client = virtual_cluster.client()

    async def work() -> None:
        async with AsyncExitStack() as stack:
            lock = await asyncio.wait_for(stack.enter_async_context(client.lock("x", TTL_S)), 5)
            await client.revoke_lease(lock.lease_id)
            await asyncio.sleep(TTL_S)
            pytest.fail("the block went on without its lock")

    with pytest.raises(LeaseLost):
        await work()


async def test_fallback_for_a_lost_inner_lock_is_cancelled(virtual_cluster):
    client = virtual_cluster.client()

    async def work() -> None:
        async with client.lock("outer", TTL_S) as outer:
            try:
                async with client.lock("inner", TTL_S) as inner:
                    await client.revoke_lease(inner.lease_id)
                    await forever()
            except LeaseLost:
                await client.revoke_lease(outer.lease_id)
                await asyncio.sleep(TTL_S)
                pytest.fail("the block went on without its lock")

    with pytest.raises(LeaseLost):
        await work()
