"""`AsyncLease`, a lease that is renewed until it is released, and the base class it shares with locks and groups.

A *holder* is the object that the application acquires and releases. Each acquisition has its own `KeepAlive`, which
renews the lease. Several threads or tasks may use one holder. If they are inside `with` blocks of a lease or a group
member, they share the acquisition, and the last to leave releases it. With a lock, they take turns instead.
"""

import asyncio
import math
import os
from contextlib import suppress
from copy import copy
from dataclasses import dataclass
from typing import NoReturn, Self

from kvproto.etcd import rpc_pb2 as rpc
from kvproto.methods import PATHS

from kvclient._connection.calls import Call
from kvclient._connection.manager import ConnectionManager
from kvclient.api.cancel_scope import CancelScope
from kvclient.api.keep_alive import KeepAlive
from kvclient.errors import (
    DeadlineExceeded,
    LeaseLost,
    NotAcquired,
    Unavailable,
    UnknownOutcome,
)
from kvclient.model.arguments import Duration, to_lease_ttl_s, to_wait_s
from kvclient.model.misuse import require_in_effect
from kvclient.shared.backoff import (
    BACKOFF_INITIAL_S,
)


def list_call() -> Call[tuple[int, ...]]:
    """Build a call that returns the ids of all leases."""

    def parse(response: rpc.LeaseLeasesResponse) -> tuple[int, ...]:
        return tuple(lease.ID for lease in response.leases)

    return Call(PATHS["Lease/LeaseLeases"], rpc.LeaseLeasesRequest(), rpc.LeaseLeasesResponse, parse, is_read=True)


class Mutex:
    """An `asyncio.Lock` that keeps working when its client moves to another event loop.

    This lock does not notice if two loops use it at once. So before acquiring it, call `ConnectionManager.check_loop`,
    which raises an error in that case.
    """

    def __init__(self) -> None:
        self._lock = asyncio.Lock()
        self._loop: asyncio.AbstractEventLoop | None = None

    async def acquire(self) -> None:
        """Wait for the lock on the running loop."""
        # asyncio ties a lock permanently to the first loop on which a task has waited for it, so each loop gets a copy.
        if self._loop is not asyncio.get_running_loop():
            self._loop = asyncio.get_running_loop()
            previous, self._lock = self._lock, asyncio.Lock()
            if previous.locked():
                await self._lock.acquire()
        await self._lock.acquire()

    def release(self) -> None:
        """Free the lock, even if it was acquired on an earlier loop."""
        self._lock.release()

    __aenter__ = acquire

    async def __aexit__(self, *exc_info: object) -> None:
        self.release()


@dataclass(eq=False, slots=True)
class Use:
    """One call of `acquire`, or one `with` block, on a holder (a lease, lock or group member).

    Several threads or tasks may use the same holder at once.

    Attributes:
        caller: The thread or task.
        scope: For an `async with` block, the scope that cancels the block if the lease is lost.
        is_released: Whether the holder was released while this block was open. This stays true even if another thread
            or task has acquired the holder again since.
        loss: The error that the block must raise on exit. It is set if the lease was lost before the holder was
            released or the block ended.
    """

    caller: object
    scope: CancelScope | None = None
    is_released: bool = False
    loss: LeaseLost | None = None


class AsyncLeaseHolder:
    """Base class of leases, locks and group members: a resource that is held while its lease is alive."""

    # For error messages: the name of this resource, and the advice given when `bool()` raises because it is not held.
    _noun = "lease"
    _truth_advice = "test is_held instead; with asyncio, start it with `await` or `async with`"

    def __init__(self, connections: ConnectionManager, *, ttl_s: Duration, timeout_s: float) -> None:
        self._connections = connections
        self._ttl_s = to_lease_ttl_s(ttl_s)
        self._timeout_s = timeout_s
        self._keep_alive: KeepAlive | None = None
        self._is_acquired = False  # stays true after a loss, until the release
        self._owner: Use | None = None  # The `acquire` call or `with` block that started `_keep_alive`.
        self._blocks: list[Use] = []  # the open `with` blocks, oldest first
        self._mutex = Mutex()  # so that the object has one lease at a time
        self._pid = os.getpid()

    def __bool__(self) -> bool:
        return require_in_effect(self._noun, is_in_effect=self.is_held, advice=self._truth_advice)

    @property
    def is_held(self) -> bool:
        """Whether this object has been acquired and is not known to be lost. Does not contact a server.

        If renewals fail, `is_held` becomes False before the lease can expire, provided that this machine's clock keeps
        running. If all of the machine's clocks stop, as in a paused virtual machine, `is_held` can still be True after
        the lease has expired. With a lock, protect against that case by using its fencing token.

        If someone revokes the lease or deletes the holder's key, `is_held` becomes False within a third of the TTL,
        plus the time for one request.
        """
        return self._is_acquired and self._require_keep_alive().is_held

    @property
    def lease_id(self) -> int:
        """The lease id, for `put(..., lease=...)`. Available once acquired."""
        return self._require_keep_alive().lease_id

    async def wait_until_lost(self, *, timeout: Duration | None = None) -> bool:
        """Wait until the lease is lost or released, and return True.

        Return False if `timeout` passes first. With `timeout=None`, wait without a time limit.
        """
        self._connections.check_loop()
        try:
            async with asyncio.timeout(to_wait_s(timeout)):
                keep_alive = self._require_keep_alive()
                if not keep_alive.is_inherited:
                    await keep_alive.stopped.wait()
                return True
        except TimeoutError:
            return False

    # With blocks

    async def __aenter__(self) -> Self:
        block = Use(asyncio.current_task())
        await self._enter_block(block)
        block.scope = self._require_keep_alive().enter_scope()
        return self

    async def __aexit__(self, exc_type: type[BaseException] | None, *exc_info: object) -> None:
        block = self._leave_block(asyncio.current_task())
        was_cancelled = False
        try:
            if block.scope is not None:
                was_cancelled = await block.scope.exit(exc_type)
        finally:
            await self._release_after_block(exc_type)

        has_own_exception = exc_type is not None and not was_cancelled
        if block.loss is not None and not has_own_exception:
            raise block.loss from None

    async def _enter_block(self, block: Use) -> None:
        await self._take(block)
        self._blocks.append(block)

    def _leave_block(self, caller: object) -> Use:
        """Remove and return the record of the `with` block that `caller` is leaving.

        If the lease was lost while the block relied on it, store the error in the record's `loss`. This method is
        thread-safe.
        """
        block = self._find_block(caller)
        was_acquired_by_others = block.is_released and self._is_in_use()
        if block.loss is None and self._is_acquired and not was_acquired_by_others:
            block.loss = self.loss_error()
        with suppress(ValueError):
            self._blocks.remove(block)
        return block

    def _find_block(self, caller: object) -> Use:
        """Return the caller's newest `with` block.

        If the caller has no block, it must be exiting a block that another thread or task entered. In that case, return
        the oldest open block.
        """
        blocks = self._blocks.copy()
        for block in reversed(blocks):
            if block.caller == caller:
                return block
        return blocks[0] if blocks else Use(caller)

    def _is_in_use(self) -> bool:
        """Return whether a `with` block relies on the present acquisition."""
        return any(not block.is_released for block in self._blocks.copy())

    async def _release_after_block(self, exc_type: type[BaseException] | None) -> None:
        """Release the resource when a `with` block exits, unless another open `with` block still relies on it.

        `exc_type` is the type of the exception that the exiting block raised, or None.
        """
        if self._is_acquired and not self._is_in_use():
            self._require_keep_alive().limit_revocation_wait(exc_type)
            await self._release()

    async def _abandon(self, use: Use) -> None:
        """Clean up after `use` was interrupted, for example by Ctrl-C.

        `use` is an `acquire` call or the start of a `with` block. If it has already opened its block, close the block.
        If it has started or shared a lease, release that lease, unless another open block still needs the lease.
        """
        was_open = use in self._blocks
        if was_open:
            self._blocks.remove(use)
        has_part_in_lease = self._owner is use or (was_open and self._is_acquired)
        if has_part_in_lease and not self._is_in_use():
            await self._release()

    # Acquiring

    async def acquire(self) -> bool:
        """Grant the lease and start renewing it. Do nothing if the lease is already held.

        The caller is not interrupted if the lease is lost later. Use `is_held` or `wait_until_lost` to find out.

        Raises:
            LeaseLost: If this object's previous lease was lost, and either you have not called `release` since, or a
                `with` block that used that lease is still open.
        """
        await self._take(Use(asyncio.current_task()))
        return True

    async def _take(self, use: Use) -> None:
        """Acquire the resource, or raise an error.

        If the resource is already held, `use` shares that acquisition, which lasts until the last `with` block ends.
        """
        self._connections.check_loop()
        self._reset_if_forked()
        async with self._mutex:
            if self._is_acquired:
                await self._release_and_raise_if_lost()
                return

            losses = [block.loss for block in self._blocks.copy() if block.loss is not None]
            if losses:
                # Some `with` blocks are still open although their lease was lost. A new lease would make `is_held` true
                # again, and so hide the loss from those blocks. Raise the loss instead. Sleep first, so that the blocks
                # get a chance to exit even if the caller retries in a tight loop.
                await asyncio.sleep(BACKOFF_INITIAL_S)
                raise copy(losses[0])

            self._owner = use
            try:
                await self._start(use)
            except BaseException as error:
                await self._release_after_failure(error)
                raise
            self._is_acquired = True

    async def _start(self, _use: Use) -> None:
        """Acquire the resource on the server by granting a lease. Subclasses also create a key with that lease."""
        keep_alive = await self._start_lease(grants_once=True)
        keep_alive.subject = "a lease"

    def _reset_if_forked(self) -> None:
        """In a forked child, forget the parent's acquisition, so that the child can acquire the resource itself."""
        if self._pid != os.getpid():
            self._pid = os.getpid()
            self._mutex = Mutex()
            self._blocks = []
            self._keep_alive = None
            self._owner = None
            self._is_acquired = False

    async def _release_after_failure(self, error: BaseException, *, deadline: float = 0.0) -> None:
        """Revoke the lease of an acquisition that failed with `error`.

        How long this method waits for the revocation depends on `error`. After an interrupt, such as
        `KeyboardInterrupt`, it waits at most `INTERRUPTED_WAIT_S`. If the acquisition timed out or the cluster was
        unavailable, it waits only until `deadline`. The default `deadline` of 0 is in the past, so in that case it does
        not wait at all.
        """
        has_timed_out = isinstance(error, Unavailable | DeadlineExceeded | UnknownOutcome | NotAcquired)
        wait_until = deadline if has_timed_out else math.inf
        self._require_keep_alive().limit_revocation_wait(type(error), deadline=wait_until)
        await self._release()

    async def _release_and_raise_if_lost(self) -> None:
        loss = self.loss_error()
        if loss is not None:
            await self._release()
            raise loss

    # Releasing and losing

    async def release(self) -> None:
        """Revoke the lease, which deletes its keys. If the revocation fails, the lease is left to expire."""
        self._connections.check_loop()
        if self._is_acquired:
            await self._release()

    async def _release(self) -> None:
        """End the current acquisition, whether it is complete or still in progress."""
        for block in self._blocks.copy():
            if not block.is_released:
                block.loss = self.loss_error()
                block.is_released = True
        self._is_acquired = False
        await self._require_keep_alive().stop(self._timeout_s)

    def _held_until(self) -> float:
        """Return the time on `keep_alive.clock` until which the lease is held, or 0 if it is not held. Thread-safe."""
        return self._require_keep_alive().held_until

    def loss_error(self) -> LeaseLost | None:
        """Return a `LeaseLost` error that says why the lease was lost, or None if it was not lost."""
        keep_alive = self._require_keep_alive()
        return keep_alive.lease_lost_error() if keep_alive.is_lost else None

    async def _start_lease(self, *, grants_once: bool = False) -> KeepAlive:
        keep_alive = KeepAlive(self._connections, ttl_s=self._ttl_s, grants_once=grants_once)
        self._keep_alive = keep_alive
        await keep_alive.start(self._timeout_s)
        return keep_alive

    def _require_keep_alive(self) -> KeepAlive:
        if self._keep_alive is None:
            raise RuntimeError("not acquired yet; use a with block or call acquire()")
        return self._keep_alive


class AsyncLease(AsyncLeaseHolder):
    """The asyncio version of `Lease`, returned by `AsyncClient.lease`.

        async with client.lease(ttl=10) as lease:
            await client.put("hosts/7", "alive", lease=lease.lease_id)
            await work()

    If the lease is revoked or cannot be renewed in time, the block is cancelled and `LeaseLost` is raised.
    """

    _truth_advice = "start it with acquire(), `with` or `async with`, and test is_held instead"

    def __await__(self) -> NoReturn:
        raise TypeError(self._misuse_message("cannot be awaited"))

    def _require_keep_alive(self) -> KeepAlive:
        if self._keep_alive is None:
            raise RuntimeError(self._misuse_message("is not acquired yet"))
        return self._keep_alive

    def _misuse_message(self, problem: str) -> str:
        # In the libraries python-etcd3 and aetcd, `lease(ttl)` immediately grants a lease, which is not renewed
        # automatically. This message is for users who expect `lease(ttl)` to do the same here.
        ttl_s = self._ttl_s
        return (
            f"lease({ttl_s}) {problem}; for a key that expires, write put(key, value, ttl={ttl_s}) or use "
            f"grant_lease({ttl_s}); for a lease that is renewed until it is released, use a with block or acquire()"
        )
