"""Leases: the RPCs of etcd's Lease service, automatic renewal, and the base classes of locks.

A lease expires by the server's clock, which the client cannot read. The client therefore counts the TTL from the moment
before it sent the request, and considers the lease lost no later than the server can expire it. A process can still be
paused right after checking its lease, so resources outside the store must be protected with a fencing token.

A lock, a leadership or a membership is a key on a lease, and someone may delete that key while the lease lives on. Each
renewal is therefore accompanied by a read of the key. A hold that ends before its first renewal pays nothing for that.
"""

import asyncio
import math
import os
import sys
import time
from collections.abc import Callable, Coroutine
from contextlib import suppress
from copy import copy
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, NoReturn, Self, TypeVar
from weakref import WeakSet

from kvproto.etcd import rpc_pb2 as rpc
from kvproto.methods import PATHS

from kvclient._connection.calls import Call, get, new_lease_id, revoke_call
from kvclient._connection.context import remaining_s
from kvclient._connection.manager import INTERRUPTED_WAIT_S, ConnectionManager
from kvclient._connection.retry import Failure
from kvclient.errors import (
    ClientClosed,
    ClusterChanged,
    ClusterChangedLeaseLost,
    Code,
    DeadlineExceeded,
    KvError,
    LeaseLost,
    Unavailable,
    UnknownOutcome,
)
from kvclient.model.arguments import Duration, to_lease_ttl_s, to_wait_s
from kvclient.model.keys import to_printable
from kvclient.model.misuse import require_in_effect
from kvclient.model.results import LeaseStatus

DEFAULT_TTL_S: Final = 10  # outlasts a leader election, yet frees a crashed holder's lock quickly
RENEWALS_PER_TTL: Final = 3  # renewing after a third of the TTL leaves two thirds for retries
RETRY_INTERVAL_S: Final = 0.05
CLOCK_CHECK_S: Final = 1.0  # how often to read `clock`, since asyncio's timers stop while the machine is suspended

T = TypeVar("T")

# A lease can expire while this machine is suspended, so `clock` must count that time. CLOCK_BOOTTIME on Linux and
# CLOCK_MONOTONIC on macOS do. `time.monotonic` does so only on Windows.
_CLOCK_ID: Final = getattr(time, "CLOCK_MONOTONIC" if sys.platform == "darwin" else "CLOCK_BOOTTIME", None)
clock: Callable[[], float] = time.monotonic if _CLOCK_ID is None else partial(time.clock_gettime, _CLOCK_ID)


def keep_alive_call(lease_id: int) -> Call[int]:
    """Build a call that renews a lease and returns its TTL, or 0 if it does not exist."""
    # LeaseKeepAlive is a streaming RPC, but one request and one response look like a unary call on the wire.
    # It counts as a read because it is safe to repeat.
    request = rpc.LeaseKeepAliveRequest(ID=lease_id)
    method = PATHS["Lease/LeaseKeepAlive"]
    return Call(method, request, rpc.LeaseKeepAliveResponse, lambda response: response.TTL, is_read=True)


def time_to_live_call(lease_id: int, *, keys: bool) -> Call[LeaseStatus | None]:
    """Build a call that looks up a lease without renewing it."""

    def parse(response: rpc.LeaseTimeToLiveResponse) -> LeaseStatus | None:
        if response.TTL < 0:
            return None
        return LeaseStatus(response.ID, response.grantedTTL, response.TTL, tuple(response.keys))

    request = rpc.LeaseTimeToLiveRequest(ID=lease_id, keys=keys)
    return Call(PATHS["Lease/LeaseTimeToLive"], request, rpc.LeaseTimeToLiveResponse, parse, is_read=True)


def list_call() -> Call[tuple[int, ...]]:
    """Build a call that returns the ids of all leases."""

    def parse(response: rpc.LeaseLeasesResponse) -> tuple[int, ...]:
        return tuple(lease.ID for lease in response.leases)

    return Call(PATHS["Lease/LeaseLeases"], rpc.LeaseLeasesRequest(), rpc.LeaseLeasesResponse, parse, is_read=True)


class LeaseDeadline:
    """The earliest time at which a lease can expire, and the time at which to renew it."""

    def __init__(self) -> None:
        self.expires_at = 0.0
        self.renew_at = 0.0

    def reset(self, ttl_s: float, *, requested_at: float) -> None:
        """Restart the TTL from the time the request was sent. A TTL of 0 means that the lease no longer exists."""
        self.expires_at = requested_at + ttl_s
        self.renew_at = requested_at + ttl_s / RENEWALS_PER_TTL


class CancelScope:
    """Cancels a block of the current task on demand, the way `asyncio.timeout` does at a deadline."""

    def __init__(self) -> None:
        task = asyncio.current_task()
        assert task is not None, "CancelScope must be created inside a task"
        self._task = task
        self._cancelling = task.cancelling()
        self._has_exited = False
        self._was_cancelled = False

    def cancel(self) -> None:
        """Cancel the task, unless it has already left the scope."""
        if not self._has_exited:
            self._was_cancelled = True
            self._task.cancel()

    async def exit(self, exc_type: type[BaseException] | None) -> bool:
        """Leave the scope, and return whether `exc_type` is a cancellation that only this scope requested."""
        self._has_exited = True
        if not self._was_cancelled:
            return False
        is_ours = self._task.uncancel() <= self._cancelling
        if exc_type is None or not issubclass(exc_type, asyncio.CancelledError):
            try:
                await asyncio.sleep(0)  # absorb a cancellation that has not been delivered yet
            except asyncio.CancelledError:
                if not is_ours:
                    raise
            return False
        return is_ours


class KeepAlive:
    """Grants one lease, renews it in the background and detects its loss or that of `key`. Bound to one loop."""

    def __init__(self, connections: ConnectionManager, *, ttl_s: int) -> None:
        self.lease_id = new_lease_id()
        self.cluster_id = 0  # the cluster that granted the lease
        self.ttl_s = ttl_s
        self.stopped = asyncio.Event()
        self.key: bytes | None = None  # set by `follow`
        self._create_revision = 0
        self._key_check: asyncio.Task[None] | None = None
        self._scopes: WeakSet[CancelScope] = WeakSet()
        self._was_released = False
        self._is_in_doubt = False  # whether an unfinished `start` may have granted the lease
        # The reason to report if the lease is lost. A failed renewal replaces it.
        self._failure = Failure(Code.NOT_FOUND, "the TTL expired", connections.context.endpoints[0])
        self._connections = connections
        self._deadline = LeaseDeadline()
        self._revocation: asyncio.Task[None] | None = None
        self._task: asyncio.Task[None] | None = None
        self._pid = os.getpid()
        self._revocation_wait_deadline = math.inf

    @property
    def is_inherited(self) -> bool:
        """Whether the lease belongs to the process that this one was forked from, which alone renews and revokes it."""
        return self._pid != os.getpid()

    @property
    def is_held(self) -> bool:
        """Whether the lease is certain to be alive now. Thread-safe."""
        return not self.stopped.is_set() and not self.is_inherited and clock() < self._deadline.expires_at

    @property
    def held_until(self) -> float:
        """The time on `clock` at which `is_held` ends unless a renewal succeeds, or 0 if it has ended. Thread-safe."""
        return self._deadline.expires_at if self.is_held else 0.0

    @property
    def is_lost(self) -> bool:
        """Whether the lease ended without being released."""
        return not (self._was_released or self.is_held or self.is_inherited)

    def lease_lost_error(self) -> LeaseLost:
        """Return an exception that explains why the lease was lost."""
        failure = self._failure
        message = f"lease {self.lease_id:x} (TTL {self.ttl_s} s) was lost: {failure.message}"
        # The failure contains a new cluster id if the cluster was replaced, for example by restoring a backup.
        error_type = ClusterChangedLeaseLost if failure.new_cluster_id else LeaseLost
        return error_type(code=failure.code, message=message, endpoint=failure.endpoint)

    async def start(self, timeout_s: float, grant: Call[Any] | None = None) -> Any:
        """Grant the lease and start renewing it. Return the result of `grant`, an idempotent call that grants it."""
        deadline = clock() + timeout_s
        result = None
        while True:
            requested_at = clock()
            left_s = remaining_s(deadline, requested_at)
            was_in_doubt, self._is_in_doubt = self._is_in_doubt, True
            try:
                if grant is None:
                    self.ttl_s = await self._connections.grant_lease(self.lease_id, self.ttl_s, left_s)
                else:
                    result = await self._connections.run(grant, left_s, is_idempotent=True)
            except Unavailable:  # certainly not applied
                self._is_in_doubt = was_in_doubt
                raise
            self._deadline.reset(self.ttl_s, requested_at=requested_at)
            if clock() < requested_at + self.ttl_s / 2:  # the rest is enough for an equally slow renewal
                break
            # The grant was slow, so little or none of the TTL is certain to be left.
            requested_at = clock()
            call = keep_alive_call(self.lease_id)
            ttl_s = await self._connections.run_unary(call, remaining_s(deadline, requested_at))
            self._deadline.reset(ttl_s, requested_at=requested_at)
            if self.is_held:
                break
        self._task = self._connections.spawn(self._renew_loop())
        cluster = self._connections.context.cluster
        self.cluster_id = cluster.id
        cluster.id_change_listeners.add(self._on_cluster_changed)
        self._task.add_done_callback(self._on_renewal_ended)  # runs even if the task is cancelled before it starts
        self._is_in_doubt = False
        return result

    def follow(self, key: bytes, *, create_revision: int = 0) -> None:
        """Count the lease as lost once `key` is no longer attached to it or, if given, has another create revision."""
        self.key = key
        self._create_revision = create_revision

    def lose_key(self) -> None:
        """Give up the lease because its key is gone. It is no longer renewed, and `stop` revokes it."""
        assert self.key is not None, "only a key that is followed can be lost"
        if not self.stopped.is_set():
            message = f"expired or revoked, or its key {to_printable(self.key)} was deleted or replaced"
            self._give_up(Failure(Code.NOT_FOUND, message, self._failure.endpoint))

    async def stop(self, timeout_s: float) -> None:
        """Revoke the lease, which deletes its keys. If that fails, the lease expires by itself.

        Cancellation does not interrupt the revocation, and a second call waits for the same one.
        """
        if self.is_inherited:
            return
        self._was_released |= self.is_held or self._is_in_doubt
        if self.is_lost:  # after a pause, the caller can notice that before the renewals do
            self._mark_lost()
        if self._revocation is None and (clock() < self._deadline.expires_at or self._is_in_doubt):
            with suppress(ClientClosed):
                self._revocation = self._connections.spawn(self._revoke(timeout_s))
        self.stopped.set()
        if self._task is not None:
            self._task.cancel()
        if self._revocation is not None:
            await asyncio.wait([self._revocation], timeout=min(timeout_s, self._revocation_wait_deadline - clock()))

    def limit_revocation_wait(self, exc_type: type[BaseException] | None, *, deadline: float = math.inf) -> None:
        """Let `stop` wait for the revocation until `deadline`, and only briefly if `exc_type` is an interrupt."""
        if exc_type is not None and not issubclass(exc_type, Exception):
            deadline = min(deadline, clock() + INTERRUPTED_WAIT_S)
        self._revocation_wait_deadline = deadline

    async def _revoke(self, timeout_s: float) -> None:
        """Retry the revocation for one TTL, so that an abandoned lock does not block others once an outage is over."""
        deadline = clock() + self.ttl_s
        # A task stores its exception, whose traceback would keep the connections from being garbage-collected.
        with suppress(KvError, asyncio.CancelledError):
            while clock() < deadline:
                with suppress(Unavailable, DeadlineExceeded, UnknownOutcome):
                    await self._connections.run(revoke_call(self.lease_id), timeout_s, is_idempotent=True)
                    return
                await asyncio.sleep(RETRY_INTERVAL_S)

    def enter_scope(self) -> CancelScope:
        """Cancel the current task if the lease is lost before the task exits the scope."""
        scope = CancelScope()
        self._scopes.add(scope)
        if self.is_lost:
            self._scopes.discard(scope)
            scope.cancel()
        return scope

    async def run_while_held(self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Await `coroutine`. If the lease is lost, cancel the coroutine and raise `LeaseLost`."""
        scope = self.enter_scope()
        try:
            result = await coroutine
        except BaseException as error:
            if await scope.exit(type(error)) or isinstance(error, ClusterChanged):
                raise self.lease_lost_error() from None
            raise
        await scope.exit(None)
        if self.is_lost:
            raise self.lease_lost_error()
        return result

    async def _renew_loop(self) -> None:
        with suppress(asyncio.CancelledError, ClientClosed):  # for the same reason as in `_revoke`
            while (now := clock()) < self._deadline.expires_at and not self.is_inherited:
                if now < self._deadline.renew_at:
                    await asyncio.sleep(min(CLOCK_CHECK_S, self._deadline.renew_at - now))
                    continue
                # The renewal does not wait for the read, which a long command or a slow disk can hold up for longer
                # than the TTL.
                if self.key is not None and not self._connections.is_running(self._key_check):
                    self._key_check = self._connections.spawn(self._check_key(self.key))
                await self._renew(now)

    async def _check_key(self, key: bytes) -> None:
        with suppress(KvError, asyncio.CancelledError):  # the next renewal brings another check
            kv = await self._connections.run_unary(get(key), self.ttl_s, cluster_id=self.cluster_id)
            if kv is None or kv.lease != self.lease_id or self._create_revision not in (0, kv.create_revision):
                self.lose_key()

    def _on_renewal_ended(self, _task: object) -> None:
        self._connections.context.cluster.id_change_listeners.discard(self._on_cluster_changed)
        if self._key_check is not None:
            self._key_check.cancel()
        self._mark_lost()

    def _on_cluster_changed(self, failure: Failure) -> None:
        """Give up the lease: the cluster was replaced or restored, so the data that the lease guarded may be lost."""
        self._deadline.reset(0, requested_at=clock())  # there is nothing to revoke
        self._give_up(failure)

    def _give_up(self, failure: Failure) -> None:
        assert self._task is not None, "a loss is detected only after the task has started"
        self._failure = failure
        self._task.cancel()
        self._mark_lost()

    def _mark_lost(self) -> None:
        if not self.stopped.is_set() and not self.is_inherited:
            self.stopped.set()
            for scope in self._scopes:
                scope.cancel()

    async def _renew(self, now: float) -> None:
        try:
            call = keep_alive_call(self.lease_id)
            ttl_s = await self._connections.run_unary(call, self._deadline.expires_at - now, cluster_id=self.cluster_id)
        except ClusterChanged:
            self._deadline.reset(0, requested_at=now)  # `_on_cluster_changed` has recorded the reason
        except KvError as error:
            self._failure = Failure(error.code, f"keep-alive failed: {error.message}", error.endpoint)
            await asyncio.sleep(min(RETRY_INTERVAL_S, max(0.0, self._deadline.expires_at - clock())))
        else:
            if self.is_held:  # a late answer must not undo a loss that a caller may have seen
                self._deadline.reset(ttl_s, requested_at=now)
            if not ttl_s:
                self._failure = Failure(Code.NOT_FOUND, "expired or revoked on the server", self._failure.endpoint)


@dataclass(eq=False, slots=True)
class Use:
    """One call of `acquire`, or one `with` block. Several threads or tasks may use the same holder.

    Attributes:
        caller: The thread or task.
        scope: Cancels an `async with` block.
        is_released: Whether the holder was released during the block. Another use may have acquired it since.
        loss: Why it had been lost by then, if it had.
    """

    caller: object
    scope: CancelScope | None = None
    is_released: bool = False
    loss: LeaseLost | None = None


class AsyncLeaseHolder:
    """Base class of leases, locks and group members: a resource that is held while its lease is alive."""

    _noun = "lease"  # for error messages
    _truth_advice = "test is_held instead; with asyncio, start it with `await` or `async with`"

    def __init__(self, connections: ConnectionManager, *, ttl_s: Duration, timeout_s: float) -> None:
        self._connections = connections
        self._ttl_s = to_lease_ttl_s(ttl_s)
        self._timeout_s = timeout_s
        self._keep_alive: KeepAlive | None = None
        self._is_acquired = False  # stays true after a loss, until the release
        self._owner: Use | None = None  # the use that started `_keep_alive`
        self._blocks: list[Use] = []
        self._mutex = asyncio.Lock()  # so that the object has one lease at a time
        self._pid = os.getpid()

    def __bool__(self) -> bool:
        return require_in_effect(self._noun, is_in_effect=self.is_held, advice=self._truth_advice)

    @property
    def is_held(self) -> bool:
        """Whether this is acquired and not known to be lost. Does not contact a server.

        It is False before the lease can expire, and a third of the TTL after a revocation or the deletion of its key.
        """
        return self._is_acquired and self._require_keep_alive().is_held

    @property
    def lease_id(self) -> int:
        """The lease id, for `put(..., lease=...)`. Available once acquired."""
        return self._require_keep_alive().lease_id

    async def wait_until_lost(self, *, timeout: Duration | None = None) -> bool:
        """Wait until the lease is lost or released. Return False after `timeout`, for which None means no limit."""
        self._connections.check_loop()
        try:
            async with asyncio.timeout(to_wait_s(timeout)):
                keep_alive = self._require_keep_alive()
                return keep_alive.is_inherited or await keep_alive.stopped.wait()
        except TimeoutError:
            return False

    async def __aenter__(self) -> Self:
        await self._enter_block(block := Use(asyncio.current_task()))
        block.scope = self._require_keep_alive().enter_scope()
        return self

    async def __aexit__(self, exc_type: type[BaseException] | None, *exc_info: object) -> None:
        block = self._leave_block(asyncio.current_task())
        try:
            was_cancelled = block.scope is not None and await block.scope.exit(exc_type)
        finally:
            await self._release_after_block(exc_type)
        if block.loss is not None and (was_cancelled or exc_type is None):
            raise block.loss from None

    async def _enter_block(self, block: Use) -> None:
        await self._take(block)
        self._blocks.append(block)

    def _leave_block(self, caller: object) -> Use:
        """Remove and return the caller's newest block or, if it has none, the oldest. Thread-safe."""
        blocks = self._blocks.copy()
        block = next((block for block in reversed(blocks) if block.caller == caller), blocks[0] if blocks else None)
        block = block or Use(caller)
        if block.loss is None and self._is_acquired and not (block.is_released and self._is_in_use()):
            block.loss = self.loss_error()
        with suppress(ValueError):
            self._blocks.remove(block)
        return block

    def _is_in_use(self) -> bool:
        """Return whether a `with` block relies on the present acquisition."""
        return any(not block.is_released for block in self._blocks.copy())

    async def _release_after_block(self, exc_type: type[BaseException] | None) -> None:
        if self._is_acquired and not self._is_in_use():
            self._require_keep_alive().limit_revocation_wait(exc_type)
            await self._release()

    async def _abandon(self, use: Use) -> None:
        """Undo what an interrupted `use` has done so far, and nothing that others have."""
        if was_open := use in self._blocks:
            self._blocks.remove(use)
        if (self._owner is use or (was_open and self._is_acquired)) and not self._is_in_use():
            await self._release()

    async def acquire(self) -> bool:
        """Grant the lease and start renewing it, unless it is held. Losing it later does not interrupt the caller.

        Raises:
            LeaseLost: If it was lost and has not been released, or a block that lost it is still open.
        """
        await self._take(Use(asyncio.current_task()))
        return True

    async def _take(self, use: Use) -> None:
        """Acquire the resource or raise. All uses share one acquisition, which lasts until the last block ends."""
        self._connections.check_loop()
        self._reset_if_forked()
        async with self._mutex:
            if self._is_acquired:
                await self._release_and_raise_if_lost()
                return
            if losses := [block.loss for block in self._blocks.copy() if block.loss is not None]:
                # With a new lease, `is_held` would tell those blocks to go on.
                await asyncio.sleep(RETRY_INTERVAL_S)  # lets them end even if the caller retries at once
                raise copy(losses[0])
            self._owner = use
            try:
                await self._start(use)
            except BaseException as error:
                await self._release_after_failure(error)
                raise
            self._is_acquired = True

    async def _start(self, _use: Use) -> None:
        await self._start_lease()

    def _reset_if_forked(self) -> None:
        """Let a forked child acquire the resource like any other process."""
        if self._pid != os.getpid():
            self._pid = os.getpid()
            self._mutex = asyncio.Lock()
            self._blocks = []
            self._keep_alive = None
            self._owner = None
            self._is_acquired = False

    async def _release_after_failure(self, error: BaseException, *, deadline: float = 0.0) -> None:
        """Revoke the lease of a failed acquisition. Wait only briefly after an interrupt, or until `deadline`."""
        is_outage = isinstance(error, Unavailable | DeadlineExceeded | UnknownOutcome)
        self._require_keep_alive().limit_revocation_wait(type(error), deadline=deadline if is_outage else math.inf)
        await self._release()

    async def _release_and_raise_if_lost(self) -> None:
        if (loss := self.loss_error()) is not None:
            await self._release()
            raise loss

    async def release(self) -> None:
        """Revoke the lease, which deletes its keys. On failure the lease is left to expire."""
        self._connections.check_loop()
        if self._is_acquired:
            await self._release()

    async def _release(self) -> None:
        """End the present acquisition, or the attempt at one."""
        for block in self._blocks.copy():
            if not block.is_released:
                block.loss = self.loss_error()
                block.is_released = True
        self._is_acquired = False
        await self._require_keep_alive().stop(self._timeout_s)

    def _held_until(self) -> float:
        """Return the time on `clock` until which guarded work may run, or 0 if it must end now. Thread-safe."""
        return self._require_keep_alive().held_until

    def loss_error(self) -> LeaseLost | None:
        """Return the reason that the lease was lost, or None if it was not."""
        keep_alive = self._require_keep_alive()
        return keep_alive.lease_lost_error() if keep_alive.is_lost else None

    async def _start_lease(self) -> KeepAlive:
        self._keep_alive = keep_alive = KeepAlive(self._connections, ttl_s=self._ttl_s)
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
        # In python-etcd3 and aetcd, `lease(ttl)` grants a lease that nothing renews.
        ttl_s = self._ttl_s
        return (
            f"lease({ttl_s}) {problem}; for a key that expires, write put(key, value, ttl={ttl_s}) or use "
            f"grant_lease({ttl_s}); for a lease that is renewed until it is released, use a with block or acquire()"
        )
