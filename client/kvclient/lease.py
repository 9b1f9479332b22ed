"""The calls of etcd's Lease service. No I/O.

Until when a lease certainly lives, and when to ask for more. No I/O: time is an argument, in seconds.

The block under an ``async with`` that must not go on when something is lost.

Gets a lease, keeps it alive, and says when it is lost. On one event loop.

Writes of keys that end by themselves: each with a lease of its own, which nobody keeps alive.

What callers hold of a lease, and what a lock is too: something that is held for as long as a lease lives.

The single calls about leases, for whoever keeps the books himself. ``client.lease(ttl)`` does it for most.

What is held for as long as its owner lives and is connected: leases, and locks and leaderships that hang on them.

``term`` is what an owner may believe, without I/O; ``keeper`` asks for more time, in time; ``lease`` and ``lock`` are
what callers hold.

A lease ends by the servers' clocks, and its owner cannot see those. So he counts from before he asked, when it cannot
have begun yet, and takes it for lost at the latest when the servers may. No clock can do more: whoever guards something
outside of the store hands over a lock's fencing token with each request, and has older ones refused there.
"""

import asyncio
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Coroutine
from contextlib import suppress
from functools import partial
from types import TracebackType
from typing import Any, Final, Self, TypeVar

from kvproto.etcd import rpc_pb2 as rpc

from kvclient._bridge import Runner
from kvclient._calls import Call
from kvclient._connection import ConnectionManager
from kvclient._retry import Failure, parse_new_cluster_id
from kvclient.errors import (
    ClientClosed,
    ClusterChanged,
    ClusterChangedLeaseLost,
    ClusterChangedUnknownOutcome,
    Code,
    FailedPrecondition,
    KvError,
    LeaseLost,
    UnknownOutcome,
)
from kvclient.results import LeaseStatus

__all__ = [
    "DEFAULT_TTL_S",
    "RENEWALS_PER_TTL",
    "AsyncLease",
    "AsyncLeaseHolder",
    "AsyncLeases",
    "CancelScope",
    "KeepAlive",
    "Lease",
    "LeaseDeadline",
    "LeaseHolder",
    "Leases",
    "_grant_call",
    "_grant_idempotent",
    "_keep_alive_call",
    "_list_call",
    "_revoke_call",
    "_time_to_live_call",
    "clock",
    "run_idempotent",
    "write_with_ttl",
]


def _grant_call(ttl_s: int, *, lease_id: int) -> Call[LeaseStatus]:
    """A new lease under an id that is still free; the server picks one for 0. It may grant longer than asked for."""

    def parse(response: rpc.LeaseGrantResponse) -> LeaseStatus:
        return LeaseStatus(lease_id=response.ID, granted_ttl_s=response.TTL, ttl_s=response.TTL)

    request = rpc.LeaseGrantRequest(TTL=ttl_s, ID=lease_id)
    return Call("/etcdserverpb.Lease/LeaseGrant", request, rpc.LeaseGrantResponse, parse, is_read=False)


def _revoke_call(lease_id: int) -> Call[int]:
    """End a lease, and delete all its keys at one revision, which is returned."""

    def parse(response: rpc.LeaseRevokeResponse) -> int:
        return response.header.revision

    request = rpc.LeaseRevokeRequest(ID=lease_id)
    return Call("/etcdserverpb.Lease/LeaseRevoke", request, rpc.LeaseRevokeResponse, parse, is_read=False)


def _keep_alive_call(lease_id: int) -> Call[int]:
    """Begin the lease's time anew; the seconds that it has now, 0 if there is no such lease.

    On the wire this is a stream of requests and answers; a stream of one request and its answer looks like any call.
    """

    def parse(response: rpc.LeaseKeepAliveResponse) -> int:
        return response.TTL

    request = rpc.LeaseKeepAliveRequest(ID=lease_id)
    return Call("/etcdserverpb.Lease/LeaseKeepAlive", request, rpc.LeaseKeepAliveResponse, parse, is_read=True)


def _time_to_live_call(lease_id: int, *, keys: bool) -> Call[LeaseStatus | None]:
    """What is left of a lease, with the names of its keys if asked for; None if there is no such lease."""

    def parse(response: rpc.LeaseTimeToLiveResponse) -> LeaseStatus | None:
        if response.TTL < 0:
            return None
        return LeaseStatus(response.ID, response.grantedTTL, response.TTL, tuple(response.keys))

    request = rpc.LeaseTimeToLiveRequest(ID=lease_id, keys=keys)
    return Call("/etcdserverpb.Lease/LeaseTimeToLive", request, rpc.LeaseTimeToLiveResponse, parse, is_read=True)


def _list_call() -> Call[tuple[int, ...]]:
    """The ids of all leases."""

    def parse(response: rpc.LeaseLeasesResponse) -> tuple[int, ...]:
        return tuple(lease.ID for lease in response.leases)

    return Call(
        "/etcdserverpb.Lease/LeaseLeases", rpc.LeaseLeasesRequest(), rpc.LeaseLeasesResponse, parse, is_read=True
    )


RENEWALS_PER_TTL: Final = (
    3  # of the time to live: after the first one more is asked for, the others are for trying again
)


class LeaseDeadline:
    """``ends_at``: nobody may count on the lease from then on."""

    def __init__(self) -> None:
        self.expires_at = 0.0
        self.renew_at = 0.0

    def reset(self, ttl_s: float, *, requested_at: float) -> None:
        """The servers gave so many seconds, some time after ``asked_at``; 0 if they know the lease no more."""
        self.expires_at = requested_at + ttl_s
        self.renew_at = requested_at + ttl_s / RENEWALS_PER_TTL


class CancelScope:
    """Cancels the task that made it, and takes its own cancellation back: what ``asyncio.timeout`` does, for another
    reason than time.
    """

    def __init__(self) -> None:
        task = asyncio.current_task()
        assert task is not None, "a coroutine runs in a task"
        self._task = task
        self._cancelling = task.cancelling()
        self._has_exited = False
        self._was_cancelled = False

    def cancel(self) -> None:
        """Whatever the block waits for is cancelled, unless it is over."""
        if not self._has_exited:
            self._was_cancelled = True
            self._task.cancel()

    async def exit(self, kind: type[BaseException] | None) -> bool:
        """The block is over, by such an exception; returns whether that was our cancellation and nobody else's."""
        self._has_exited = True
        if not self._was_cancelled:
            return False
        is_ours = self._task.uncancel() <= self._cancelling
        if kind is None or not issubclass(kind, asyncio.CancelledError):
            try:
                await asyncio.sleep(0)  # the block had nothing more to wait for: the cancellation comes here
            except asyncio.CancelledError:
                if not is_ours:
                    raise
            return False
        return is_ours


RETRY_INTERVAL_S: Final = 0.05
ATTEMPT_MIN_S: Final = 0.5

T = TypeVar("T")

# A machine that slept has lost its leases meanwhile; the monotonic clock of Linux sleeps with it, this one does not.
clock = partial(time.clock_gettime, time.CLOCK_BOOTTIME) if hasattr(time, "CLOCK_BOOTTIME") else time.monotonic


async def run_idempotent(connections: ConnectionManager, call: Call[T], timeout_s: float, *, cluster_id: int = 0) -> T:
    """A write that may be done twice: sent again where nobody knows whether it was done. Raises a ``KvError``."""
    deadline = clock() + timeout_s
    share_s = max(ATTEMPT_MIN_S, timeout_s / (len(connections.context.endpoints) + 1))
    cluster_id = cluster_id or connections.context.cluster.id
    in_doubt = False
    while True:
        try:
            return await connections.run_unary(
                call, min(share_s, max(0.001, deadline - clock())), cluster_id=cluster_id
            )
        except ClusterChanged as error:
            if in_doubt:
                raise ClusterChangedUnknownOutcome(
                    code=error.code, message=error.message, endpoint=error.endpoint
                ) from None
            raise
        except UnknownOutcome:
            in_doubt = True
            if clock() + RETRY_INTERVAL_S >= deadline:
                raise
        await asyncio.sleep(RETRY_INTERVAL_S)


async def _grant_idempotent(connections: ConnectionManager, lease_id: int, ttl_s: int, timeout_s: float) -> int:
    """A lease under an id that nobody else has; returns its seconds. Raises a ``KvError``."""
    try:
        return (await run_idempotent(connections, _grant_call(ttl_s, lease_id=lease_id), timeout_s)).granted_ttl_s
    except FailedPrecondition:  # it exists: a copy of the request was done, and its answer lost
        return ttl_s


class KeepAlive:
    """Of one lease."""

    def __init__(self, connections: ConnectionManager, *, ttl_s: int) -> None:
        self.lease_id = connections.context.new_lease_id()
        self.cluster_id = 0  # of the cluster that granted the lease
        self.ttl_s = ttl_s
        self.stopped = asyncio.Event()
        self.when_lost: Callable[[], None] | None = None
        self._was_released = False
        self._failure = Failure(Code.NOT_FOUND, "its time is over", connections.context.endpoints[0])
        self._connections = connections
        self._deadline = LeaseDeadline()
        self._revocation: asyncio.Task[None] | None = None
        self._task: asyncio.Task[None] | None = None

    @property
    def is_held(self) -> bool:
        """Whether the lease certainly lives at this moment. Any thread may ask."""
        return not self.stopped.is_set() and clock() < self._deadline.expires_at

    @property
    def is_lost(self) -> bool:
        """Whether it ended before its owner gave it back."""
        return not self._was_released and not self.is_held

    def error(self) -> LeaseLost:
        """How it was lost."""
        failure = self._failure
        message = f"lease {self.lease_id:x} of {self.ttl_s} s is lost: {failure.message}"
        kind = ClusterChangedLeaseLost if parse_new_cluster_id(failure) else LeaseLost
        return kind(code=failure.code, message=message, endpoint=failure.endpoint)

    async def start(self, timeout_s: float) -> None:
        """Gets the lease. Raises a ``KvError``."""
        requested_at = clock()
        self.ttl_s = await _grant_idempotent(self._connections, self.lease_id, self.ttl_s, timeout_s)
        self._deadline.reset(self.ttl_s, requested_at=requested_at)
        self._task = self._connections.spawn(self._renew_loop())
        cluster = self._connections.context.cluster
        self.cluster_id = cluster.id
        cluster.listeners.add(self._on_cluster_changed)
        self._task.add_done_callback(lambda _: cluster.listeners.discard(self._on_cluster_changed))

    async def stop(self, timeout_s: float) -> None:
        """Revoke the lease, which deletes its keys. If that fails, the lease expires by itself.

        Cancellation does not interrupt the revocation, and a second call waits for the same one.
        """
        if self.is_held:
            self._was_released = True
            with suppress(ClientClosed):
                self._revocation = self._connections.spawn(self._revoke(timeout_s))
        self.stopped.set()
        if self._task is not None:
            self._task.cancel()
        if self._revocation is not None:
            await asyncio.wait([self._revocation])

    async def _revoke(self, timeout_s: float) -> None:
        with suppress(KvError, asyncio.CancelledError):  # a stored traceback would keep connections alive
            await run_idempotent(self._connections, _revoke_call(self.lease_id), timeout_s)

    async def run_while_held(self, coroutine: Coroutine[Any, Any, T]) -> T:
        """The work's result. It is cancelled if the lease is lost; raises ``LeaseLost`` then."""
        scope = CancelScope()
        self.when_lost = scope.cancel
        try:
            result = await coroutine
        except BaseException as error:
            if await scope.exit(type(error)) or isinstance(error, ClusterChanged):
                raise self.error() from None
            raise
        finally:
            self.when_lost = None
        await scope.exit(None)
        if self.is_lost:
            raise self.error()
        return result

    async def _renew_loop(self) -> None:
        """Until the lease is lost."""
        try:
            while (now := clock()) < self._deadline.expires_at:
                if now < self._deadline.renew_at:
                    await asyncio.sleep(self._deadline.renew_at - now)
                else:
                    await self._renew(now)
        except asyncio.CancelledError:
            pass  # kept by the task, its traceback would keep connections alive
        finally:
            self._mark_lost()

    def _on_cluster_changed(self, failure: Failure) -> None:
        """Give the lease up even if the backup contains it: the data that it guarded has been rolled back."""
        assert self._task is not None, "the listener is registered after the task starts"
        self._failure = failure
        self._task.cancel()
        self._mark_lost()

    def _mark_lost(self) -> None:
        if not self.stopped.is_set():
            self.stopped.set()
            if self.when_lost is not None:
                self.when_lost()

    async def _renew(self, now: float) -> None:
        """Asks for more time, for as long as there is some."""
        try:
            call = _keep_alive_call(self.lease_id)
            ttl_s = await self._connections.run_unary(call, self._deadline.expires_at - now, cluster_id=self.cluster_id)
        except ClusterChanged:
            self._deadline.reset(0, requested_at=now)  # `_cluster_changed` has recorded the reason
        except KvError as error:
            self._failure = Failure(error.code, f"nobody kept it alive in time: {error.message}", error.endpoint)
            await asyncio.sleep(min(RETRY_INTERVAL_S, max(0.0, self._deadline.expires_at - clock())))
        else:
            self._deadline.reset(ttl_s, requested_at=now)
            if not ttl_s:
                self._failure = Failure(Code.NOT_FOUND, "the servers know it no more", self._failure.endpoint)


async def write_with_ttl(
    connections: ConnectionManager, ttl_s: int, write: Callable[[int], Call[T]], timeout_s: float
) -> T:
    """The result of ``write`` with such a lease. Where that is False, nothing was written, and the lease goes at once;
    after an error it ends with its time.
    """
    deadline = clock() + timeout_s
    lease_id = connections.context.new_lease_id()
    await _grant_idempotent(connections, lease_id, ttl_s, timeout_s)
    result = await connections.run_unary(write(lease_id), max(0.001, deadline - clock()))
    if result is False:
        with suppress(KvError):
            await connections.run_unary(_revoke_call(lease_id), timeout_s)
    return result


DEFAULT_TTL_S: Final = 10  # long enough for a change of leader, short enough to wait for after a crash


class AsyncLeaseHolder(ABC):
    """Held from the beginning of an ``async with`` block to its end, which is also where it is given back.

    Where the lease is lost meanwhile, the block is cancelled, and ``LeaseLost`` is raised after it.
    """

    def __init__(self, connections: ConnectionManager, *, ttl_s: int, timeout_s: float) -> None:
        if ttl_s < 1:
            raise ValueError(f"a lease lives for at least 1 second, not for {ttl_s}")
        self._connections = connections
        self._ttl_s = ttl_s
        self._timeout_s = timeout_s
        self._keep_alive: KeepAlive | None = None
        self._scope: CancelScope | None = None

    @property
    def is_held(self) -> bool:
        """Whether it is certainly held at this moment, as far as clocks can tell."""
        return self._keep_alive is not None and self._keep_alive.is_held

    @property
    def lease_id(self) -> int:
        """The lease's id, for ``put(..., lease=...)``."""
        return self._require_lease().lease_id

    async def wait_until_lost(self, *, timeout: float | None = None) -> bool:
        """Returns True as soon as it is not held any more, and False after ``timeout`` seconds."""
        try:
            async with asyncio.timeout(timeout):
                return await self._require_lease().stopped.wait()
        except TimeoutError:
            return False

    async def __aenter__(self) -> Self:
        try:
            await self.acquire()
        except BaseException:
            await self.release()
            raise
        keep_alive = self._require_lease()
        self._scope = scope = CancelScope()
        keep_alive.when_lost = scope.cancel
        if keep_alive.is_lost:
            scope.cancel()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        keep_alive, scope = self._require_lease(), self._scope
        assert scope is not None, "entered"
        was_lost = keep_alive.is_lost
        self._scope = keep_alive.when_lost = None
        was_cancelled = await scope.exit(kind)
        await self.release()
        if was_cancelled or (was_lost and kind is None):
            raise keep_alive.error() from None

    @abstractmethod
    async def acquire(self) -> None:
        """What the beginning of the block does. Raises a ``KvError``."""

    async def release(self) -> None:
        """What the end of the block does: gives the lease back, and raises nothing."""
        if self._keep_alive is not None:
            await self._keep_alive.stop(self._timeout_s)

    def loss_error(self) -> LeaseLost | None:
        """How it was lost, if it was."""
        keep_alive = self._require_lease()
        return keep_alive.error() if keep_alive.is_lost else None

    async def _start_lease(self) -> KeepAlive:
        assert self._keep_alive is None or not self._keep_alive.is_held, "not held twice"
        self._keep_alive = keep_alive = KeepAlive(self._connections, ttl_s=self._ttl_s)
        await keep_alive.start(self._timeout_s)
        return keep_alive

    def _require_lease(self) -> KeepAlive:
        if self._keep_alive is None:
            raise RuntimeError("it has not begun: use it in a with block")
        return self._keep_alive


class AsyncLease(AsyncLeaseHolder):
    """A lease that is renewed as long as its ``async with`` block runs. Keys put with it are deleted when it ends.

        async with client.lease(ttl=10) as lease:
            await client.put("worker/7", "here", lease=lease.lease_id)
            await work()

    It is lost if it cannot be renewed in time, or somebody revokes it. Then the block is cancelled, and ``LeaseLost``
    is raised after it.
    """

    async def acquire(self) -> None:
        """Gets the lease. Raises a ``KvError``."""
        await self._start_lease()


class LeaseHolder:
    """Held from the beginning of a ``with`` block to its end, which is also where it is given back.

    No thread can be stopped from outside: whoever works for long asks ``is_held`` before each step that counts on it.
    Where it was lost before the block's end, ``LeaseLost`` is raised there.
    """

    _inner: AsyncLeaseHolder

    def __init__(self, run: Runner) -> None:
        self._run = run

    @property
    def is_held(self) -> bool:
        """Whether it is certainly held at this moment, as far as clocks can tell."""
        return self._inner.is_held

    @property
    def lease_id(self) -> int:
        """The lease's id, for ``put(..., lease=...)``."""
        return self._inner.lease_id

    def wait_until_lost(self, *, timeout: float | None = None) -> bool:
        """Returns True as soon as it is not held any more, and False after ``timeout`` seconds."""
        return self._run(self._inner.wait_until_lost(timeout=timeout))

    def __enter__(self) -> Self:
        try:
            self.acquire()
        except BaseException:
            self.release()
            raise
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        loss_error = self._inner.loss_error()
        self.release()
        if loss_error is not None and kind is None:
            raise loss_error

    def acquire(self) -> None:
        """What the beginning of the block does. Raises a ``KvError``."""
        self._run(self._inner.acquire())

    def release(self) -> None:
        """What the end of the block does: gives the lease back, and raises nothing."""
        with suppress(ClientClosed):
            self._run(self._inner.release())


class Lease(LeaseHolder):
    """A lease that is renewed as long as its ``with`` block runs. Keys put with it are deleted when it ends.

        with client.lease(ttl=10) as lease:
            client.put("worker/7", "here", lease=lease.lease_id)
            work()

    It is lost if it cannot be renewed in time, or somebody revokes it. Then ``LeaseLost`` is raised at the block's end;
    ``is_held`` tells before.
    """

    def __init__(self, lease: AsyncLease, run: Runner) -> None:
        super().__init__(run)
        self._inner = lease


class AsyncLeases:
    """``client.leases``. Every method raises a ``KvError``; a lease that must exist and does not is ``NotFound``."""

    def __init__(self, connections: ConnectionManager) -> None:
        self._connections = connections

    async def grant(self, ttl: int, *, lease_id: int = 0, timeout: float | None = None) -> LeaseStatus:
        """A new lease of at least ``ttl`` seconds that nobody keeps alive; under this id, if one is given."""
        return await self._connections.run_unary(_grant_call(ttl, lease_id=lease_id), timeout)

    async def revoke(self, lease_id: int, *, timeout: float | None = None) -> int:
        """End a lease and delete its keys. Returns the revision at which that happened."""
        return await self._connections.run_unary(_revoke_call(lease_id), timeout)

    async def keep_alive(self, lease_id: int, *, timeout: float | None = None) -> int:
        """Renew the lease once. Returns how many seconds it has left now; 0 if there is no such lease."""
        return await self._connections.run_unary(
            _keep_alive_call(lease_id), timeout, cluster_id=self._connections.context.cluster.id
        )

    async def time_to_live(
        self, lease_id: int, *, keys: bool = False, timeout: float | None = None
    ) -> LeaseStatus | None:
        """How long the lease has left, and with ``keys`` which keys end with it; None if there is no such lease."""
        return await self._connections.run_unary(_time_to_live_call(lease_id, keys=keys), timeout)

    async def all(self, *, timeout: float | None = None) -> tuple[int, ...]:
        """The ids of all leases."""
        return await self._connections.run_unary(_list_call(), timeout)


class Leases:
    """``client.leases``. Every method raises a ``KvError``; a lease that must exist and does not is ``NotFound``."""

    def __init__(self, leases: AsyncLeases, run: Runner) -> None:
        self._leases = leases
        self._run = run

    def grant(self, ttl: int, *, lease_id: int = 0, timeout: float | None = None) -> LeaseStatus:
        """A new lease of at least ``ttl`` seconds that nobody keeps alive; under this id, if one is given."""
        return self._run(self._leases.grant(ttl, lease_id=lease_id, timeout=timeout))

    def revoke(self, lease_id: int, *, timeout: float | None = None) -> int:
        """End a lease and delete its keys. Returns the revision at which that happened."""
        return self._run(self._leases.revoke(lease_id, timeout=timeout))

    def keep_alive(self, lease_id: int, *, timeout: float | None = None) -> int:
        """Renew the lease once. Returns how many seconds it has left now; 0 if there is no such lease."""
        return self._run(self._leases.keep_alive(lease_id, timeout=timeout))

    def time_to_live(self, lease_id: int, *, keys: bool = False, timeout: float | None = None) -> LeaseStatus | None:
        """How long the lease has left, and with ``keys`` which keys end with it; None if there is no such lease."""
        return self._run(self._leases.time_to_live(lease_id, keys=keys, timeout=timeout))

    def all(self, *, timeout: float | None = None) -> tuple[int, ...]:
        """The ids of all leases."""
        return self._run(self._leases.all(timeout=timeout))
