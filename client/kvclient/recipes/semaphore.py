"""Semaphores and read-write locks, which use the wait queue of `kvclient.recipes.locks`.

These recipes differ from a lock only in the `limit` of their `AsyncLock`, which decides the earlier holders and waiters
that a newcomer must wait for. Nobody overtakes those, so both recipes are fair, and a writer is not starved by readers.
"""

import asyncio
import inspect
from collections.abc import Callable
from functools import partial
from types import EllipsisType, FrameType
from typing import Any, Generic, NamedTuple, TypeVar

from kvcommon.lock_keys import PERMIT, READER

from kvclient._connection.manager import ConnectionManager
from kvclient.model.arguments import Duration
from kvclient.model.keys import Text
from kvclient.model.misuse import require_in_effect
from kvclient.recipes.locks import AsyncLock

L = TypeVar("L")  # the type of a permit: `AsyncLock`, or the blocking `Lock`


class _Holding(NamedTuple):
    owner: object  # the thread or task that took the permit
    is_block: bool  # whether the permit was taken by a `with` block, and not by `acquire`
    generator: FrameType | None  # the frame of the generator that contains the `with` block, if there is one


def caller_frame() -> FrameType | None:
    """Return the frame that called the calling function. For `__enter__`, that frame has the `with` statement."""
    frame = inspect.currentframe()
    for _ in range(2):
        frame = frame and frame.f_back
    return frame


def _generator_or_none(frame: FrameType | None) -> FrameType | None:
    """Return `frame` if it belongs to a generator.

    Other frames must not be stored. After its function has returned, a frame keeps the variables of its callers alive.
    """
    is_generator = frame is not None and frame.f_code.co_flags & (inspect.CO_GENERATOR | inspect.CO_ASYNC_GENERATOR)
    return frame if is_generator else None


class HeldPermits(Generic[L]):
    """The permits that one semaphore object holds, oldest first."""

    def __init__(self, current_owner: Callable[[], object]) -> None:
        self._current_owner = current_owner
        self._permits: dict[L, _Holding] = {}

    def __len__(self) -> int:
        return len(self._permits)

    def add(self, permit: L, *, is_block: bool, frame: FrameType | None = None) -> None:
        """Record a permit that the caller has just acquired."""
        self._permits[permit] = _Holding(self._current_owner(), is_block, _generator_or_none(frame))

    def find(self, *, is_block: bool | None = None, frame: FrameType | None = None) -> L:
        """Return the caller's newest permit. If the caller has none, return the oldest permit of any other caller.

        Args:
            is_block: True considers only the permits of `with` blocks, False only permits from `acquire`, and None all.
            frame: The frame of the `with` statement that is ending. A generator gets a permit that it took itself,
                because its block can end in another thread or task, or before a block that began later. Other code
                prefers, among the caller's permits, one that no generator took.
        """
        holdings = self._permits.copy()  # other threads may change the original
        permits = [permit for permit, holding in holdings.items() if is_block in (None, holding.is_block)]
        if not permits:
            raise RuntimeError("the semaphore has not been acquired")

        generator = _generator_or_none(frame)
        for permit in reversed(permits):
            if generator is not None and holdings[permit].generator is generator:
                return permit

        caller = self._current_owner()
        permits = [permit for permit in reversed(permits) if holdings[permit].owner == caller] or permits
        if frame is not None:
            permits = [permit for permit in permits if holdings[permit].generator is None] or permits
        return permits[0]

    def take(self, *, is_block: bool, frame: FrameType | None = None) -> L:
        """Remove and return the permit that `find` chooses."""
        while True:
            permit = self.find(is_block=is_block, frame=frame)
            removed = self._permits.pop(permit, None)
            if removed is not None:  # otherwise another thread took it first
                return permit


class AsyncSemaphore:
    """The asyncio version of `Semaphore`, returned by `AsyncClient.semaphore`.

    If a permit is lost, the `async with` block that holds it is cancelled and `LeaseLost` is raised.
    """

    def __init__(self, connections: ConnectionManager, name: Text, limit: int, **lock_options: Any) -> None:
        if not isinstance(limit, int) or limit < 1:
            raise ValueError(f"limit must be a positive integer, not {limit!r}")
        self._new_permit = partial(AsyncLock, connections, name, value=PERMIT, limit=limit, **lock_options)
        self._new_permit()  # checks the arguments
        self._connections = connections
        self._held: HeldPermits[AsyncLock] = HeldPermits(asyncio.current_task)

    def __bool__(self) -> bool:
        advice = "take a permit with `with` or `async with`, or test the result of acquire()"
        return require_in_effect("semaphore", is_in_effect=len(self._held) > 0, advice=advice)

    async def __aenter__(self) -> AsyncLock:
        permit = await self._new_permit().__aenter__()
        self._held.add(permit, is_block=True, frame=caller_frame())
        return permit

    async def __aexit__(self, exc_type: type[BaseException] | None, *exc_info: object) -> None:
        await self._held.take(is_block=True, frame=caller_frame()).__aexit__(exc_type)

    async def acquire(self, blocking: bool = True, timeout: Duration | EllipsisType | None = ...) -> bool:
        """Take a permit and return whether that succeeded. The arguments and errors are as for `Lock.acquire`."""
        permit = self._new_permit()
        is_acquired = await permit.acquire(blocking, timeout)
        if is_acquired:
            self._held.add(permit, is_block=False)
        return is_acquired

    async def release(self) -> None:
        """Release the newest permit that the caller took with `acquire`.

        If the caller has no such permit, release the oldest permit that another thread or task took with `acquire` on
        this object.

        Raises:
            RuntimeError: If this object holds no permit from `acquire`.
        """
        self._connections.check_loop()
        await self._held.take(is_block=False).release()

    @property
    def fencing_token(self) -> int:
        """The fencing token of the caller's newest permit. A permit that was requested later has a higher token."""
        return self._held.find().fencing_token


class AsyncReadWriteLock:
    """The asyncio version of `ReadWriteLock`, returned by `AsyncClient.rwlock`."""

    def __init__(self, connections: ConnectionManager, name: Text, **lock_options: Any) -> None:
        self._connections = connections
        self._name = name
        self._options = lock_options
        self.write()  # checks the arguments

    def read(self) -> AsyncLock:
        """Create a read lock, which waits only for the writers that arrived before it."""
        return AsyncLock(self._connections, self._name, value=READER, limit=0, **self._options)

    def write(self) -> AsyncLock:
        """Create a write lock, which waits for all earlier readers and writers.

        A lock that `Client.lock` creates with the same name also counts as a writer.
        """
        return AsyncLock(self._connections, self._name, **self._options)
