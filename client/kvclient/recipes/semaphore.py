"""Semaphores and read-write locks, which use the wait queue of `kvclient.recipes.locks`.

They differ from a lock only in which of the contenders ahead make a contender wait. It never passes one of those, so
both are fair, and a writer is not starved by readers.
"""

import asyncio
from collections.abc import Callable, Sequence
from types import EllipsisType
from typing import Any, Final, Generic, TypeVar

from kvclient._connection.manager import ConnectionManager
from kvclient.model.arguments import Duration
from kvclient.model.keys import Text
from kvclient.model.misuse import require_in_effect
from kvclient.model.results import KeyValue
from kvclient.recipes.locks import AsyncLock

_READER: Final = b"read"  # the value of a reader's key
_PERMIT: Final = b"permit"  # the value of a permit's key

L = TypeVar("L")


class _Permit(AsyncLock):
    def __init__(self, connections: ConnectionManager, name: Text, *, limit: int, **options: Any) -> None:
        super().__init__(connections, name, value=_PERMIT, **options)
        self._lookahead = limit

    def _blockers(self, ahead: Sequence[KeyValue]) -> Sequence[KeyValue]:
        if len(ahead) == self._lookahead:
            return ahead
        return [contender for contender in ahead if contender.value != _PERMIT][:1]  # a lock of the same name


class _ReadLock(AsyncLock):
    def __init__(self, connections: ConnectionManager, name: Text, **options: Any) -> None:
        super().__init__(connections, name, value=_READER, **options)
        self._lookahead = 0

    def _blockers(self, ahead: Sequence[KeyValue]) -> Sequence[KeyValue]:
        return [contender for contender in ahead if contender.value != _READER][:1]


class HeldPermits(Generic[L]):
    """The permits that one semaphore object holds: by whom each was taken, and whether for a `with` block."""

    def __init__(self, current_owner: Callable[[], object]) -> None:
        self._current_owner = current_owner
        self._permits: dict[L, tuple[object, bool]] = {}

    def __len__(self) -> int:
        return len(self._permits)

    def add(self, permit: L, *, is_block: bool) -> None:
        """Record a permit that the caller has just acquired."""
        self._permits[permit] = self._current_owner(), is_block

    def find(self, *, is_block: bool | None = None) -> L:
        """Return the caller's newest permit of the given kind or, if it has none, the oldest of another caller."""
        owners = {permit: owner for permit, (owner, kind) in self._permits.copy().items() if is_block in (None, kind)}
        if not owners:
            raise RuntimeError("the semaphore has not been acquired")
        caller = self._current_owner()
        return next((permit for permit in reversed(owners) if owners[permit] == caller), next(iter(owners)))

    def take(self, *, is_block: bool) -> L:
        """Remove and return the permit that `find` chooses."""
        while True:
            permit = self.find(is_block=is_block)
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
        self._new_permit: Callable[[], AsyncLock] = lambda: _Permit(connections, name, limit=limit, **lock_options)
        self._new_permit()  # checks the arguments
        self._connections = connections
        self._held: HeldPermits[AsyncLock] = HeldPermits(asyncio.current_task)

    def __bool__(self) -> bool:
        advice = "take a permit with `with` or `async with`, or test the result of acquire()"
        return require_in_effect("semaphore", is_in_effect=len(self._held) > 0, advice=advice)

    async def __aenter__(self) -> AsyncLock:
        permit = await self._new_permit().__aenter__()
        self._held.add(permit, is_block=True)
        return permit

    async def __aexit__(self, exc_type: type[BaseException] | None, *exc_info: object) -> None:
        await self._held.take(is_block=True).__aexit__(exc_type)

    async def acquire(self, blocking: bool = True, timeout: Duration | EllipsisType | None = ...) -> bool:
        """Take a permit and return whether that succeeded. The arguments and errors are those of `Lock.acquire`."""
        permit = self._new_permit()
        if is_acquired := await permit.acquire(blocking, timeout):
            self._held.add(permit, is_block=False)
        return is_acquired

    async def release(self) -> None:
        """Return the caller's newest permit or, if it has none, one that another thread or task has acquired.

        Raises:
            RuntimeError: If this object holds no permit from `acquire`.
        """
        self._connections.check_loop()
        await self._held.take(is_block=False).release()

    @property
    def fencing_token(self) -> int:
        """The token of the caller's newest permit. Tokens increase in the order of arrival."""
        return self._held.find().fencing_token


class AsyncReadWriteLock:
    """The asyncio version of `ReadWriteLock`, returned by `AsyncClient.rwlock`."""

    def __init__(self, connections: ConnectionManager, name: Text, **lock_options: Any) -> None:
        self._connections = connections
        self._name = name
        self._options = lock_options
        self.write()  # checks the arguments

    def read(self) -> AsyncLock:
        """Create a lock that waits only for the writers that arrived before it."""
        return _ReadLock(self._connections, self._name, **self._options)

    def write(self) -> AsyncLock:
        """Create a lock that waits for all that arrived before it. `Client.lock` with the same name is a writer too."""
        return AsyncLock(self._connections, self._name, **self._options)
