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
from kvclient._connection import Core
from kvclient._retry import Failure, new_cluster_id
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
    "PARTS",
    "AsyncHolding",
    "AsyncLease",
    "AsyncLeases",
    "Body",
    "Holding",
    "Keeper",
    "Lease",
    "Leases",
    "Term",
    "all_leases",
    "clock",
    "grant",
    "grant_keeper",
    "keep_alive",
    "repeatedly",
    "revoke",
    "time_to_live",
    "write_with_ttl",
]


def grant(ttl_s: int, *, lease_id: int) -> Call[LeaseStatus]:
    """A new lease under an id that is still free; the server picks one for 0. It may grant longer than asked for."""

    def read(response: rpc.LeaseGrantResponse) -> LeaseStatus:
        return LeaseStatus(lease_id=response.ID, granted_ttl_s=response.TTL, ttl_s=response.TTL)

    request = rpc.LeaseGrantRequest(TTL=ttl_s, ID=lease_id)
    return Call("/etcdserverpb.Lease/LeaseGrant", request, rpc.LeaseGrantResponse, read, is_read=False)


def revoke(lease_id: int) -> Call[int]:
    """End a lease, and delete all its keys at one revision, which is returned."""

    def read(response: rpc.LeaseRevokeResponse) -> int:
        return response.header.revision

    request = rpc.LeaseRevokeRequest(ID=lease_id)
    return Call("/etcdserverpb.Lease/LeaseRevoke", request, rpc.LeaseRevokeResponse, read, is_read=False)


def keep_alive(lease_id: int) -> Call[int]:
    """Begin the lease's time anew; the seconds that it has now, 0 if there is no such lease.

    On the wire this is a stream of requests and answers; a stream of one request and its answer looks like any call.
    """

    def read(response: rpc.LeaseKeepAliveResponse) -> int:
        return response.TTL

    request = rpc.LeaseKeepAliveRequest(ID=lease_id)
    return Call("/etcdserverpb.Lease/LeaseKeepAlive", request, rpc.LeaseKeepAliveResponse, read, is_read=True)


def time_to_live(lease_id: int, *, keys: bool) -> Call[LeaseStatus | None]:
    """What is left of a lease, with the names of its keys if asked for; None if there is no such lease."""

    def read(response: rpc.LeaseTimeToLiveResponse) -> LeaseStatus | None:
        if response.TTL < 0:
            return None
        return LeaseStatus(response.ID, response.grantedTTL, response.TTL, tuple(response.keys))

    request = rpc.LeaseTimeToLiveRequest(ID=lease_id, keys=keys)
    return Call("/etcdserverpb.Lease/LeaseTimeToLive", request, rpc.LeaseTimeToLiveResponse, read, is_read=True)


def all_leases() -> Call[tuple[int, ...]]:
    """The ids of all leases."""

    def read(response: rpc.LeaseLeasesResponse) -> tuple[int, ...]:
        return tuple(lease.ID for lease in response.leases)

    return Call(
        "/etcdserverpb.Lease/LeaseLeases", rpc.LeaseLeasesRequest(), rpc.LeaseLeasesResponse, read, is_read=True
    )


PARTS: Final = 3  # of the time to live: after the first one more is asked for, the others are for trying again


class Term:
    """``ends_at``: nobody may count on the lease from then on."""

    def __init__(self) -> None:
        self.ends_at = 0.0
        self.renew_at = 0.0

    def begins(self, ttl_s: float, *, asked_at: float) -> None:
        """The servers gave so many seconds, some time after ``asked_at``; 0 if they know the lease no more."""
        self.ends_at = asked_at + ttl_s
        self.renew_at = asked_at + ttl_s / PARTS


class Body:
    """Cancels the task that made it, and takes its own cancellation back: what ``asyncio.timeout`` does, for another
    reason than time.
    """

    def __init__(self) -> None:
        task = asyncio.current_task()
        assert task is not None, "a coroutine runs in a task"
        self._task = task
        self._cancelling = task.cancelling()
        self._is_over = False
        self._was_cancelled = False

    def cancel(self) -> None:
        """Whatever the block waits for is cancelled, unless it is over."""
        if not self._is_over:
            self._was_cancelled = True
            self._task.cancel()

    async def end(self, kind: type[BaseException] | None) -> bool:
        """The block is over, by such an exception; returns whether that was our cancellation and nobody else's."""
        self._is_over = True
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


PAUSE_S: Final = 0.05
ATTEMPT_MIN_S: Final = 0.5

T = TypeVar("T")

# A machine that slept has lost its leases meanwhile; the monotonic clock of Linux sleeps with it, this one does not.
clock = partial(time.clock_gettime, time.CLOCK_BOOTTIME) if hasattr(time, "CLOCK_BOOTTIME") else time.monotonic


async def repeatedly(core: Core, call: Call[T], timeout_s: float, *, cluster_id: int = 0) -> T:
    """A write that may be done twice: sent again where nobody knows whether it was done. Raises a ``KvError``."""
    deadline = clock() + timeout_s
    share_s = max(ATTEMPT_MIN_S, timeout_s / (len(core.shell.endpoints) + 1))
    cluster_id = cluster_id or core.shell.cluster.id
    in_doubt = False
    while True:
        try:
            return await core.run_alone(call, min(share_s, max(0.001, deadline - clock())), cluster_id=cluster_id)
        except ClusterChanged as error:
            if in_doubt:
                raise ClusterChangedUnknownOutcome(code=error.code, text=error.text, endpoint=error.endpoint) from None
            raise
        except UnknownOutcome:
            in_doubt = True
            if clock() + PAUSE_S >= deadline:
                raise
        await asyncio.sleep(PAUSE_S)


async def grant_keeper(core: Core, lease_id: int, ttl_s: int, timeout_s: float) -> int:
    """A lease under an id that nobody else has; returns its seconds. Raises a ``KvError``."""
    try:
        return (await repeatedly(core, grant(ttl_s, lease_id=lease_id), timeout_s)).granted_ttl_s
    except FailedPrecondition:  # it exists: a copy of the request was done, and its answer lost
        return ttl_s


class Keeper:
    """Of one lease."""

    def __init__(self, core: Core, *, ttl_s: int) -> None:
        self.lease_id = core.shell.new_lease_id()
        self.cluster_id = 0  # of the cluster that granted the lease
        self.ttl_s = ttl_s
        self.is_over = asyncio.Event()
        self.when_lost: Callable[[], None] | None = None
        self._was_given_back = False
        self._failure = Failure(Code.NOT_FOUND, "its time is over", core.shell.endpoints[0])
        self._core = core
        self._term = Term()
        self._revocation: asyncio.Task[None] | None = None
        self._task: asyncio.Task[None] | None = None

    @property
    def is_held(self) -> bool:
        """Whether the lease certainly lives at this moment. Any thread may ask."""
        return not self.is_over.is_set() and clock() < self._term.ends_at

    @property
    def is_lost(self) -> bool:
        """Whether it ended before its owner gave it back."""
        return not self._was_given_back and not self.is_held

    def error(self) -> LeaseLost:
        """How it was lost."""
        failure = self._failure
        text = f"lease {self.lease_id:x} of {self.ttl_s} s is lost: {failure.text}"
        kind = ClusterChangedLeaseLost if new_cluster_id(failure) else LeaseLost
        return kind(code=failure.code, text=text, endpoint=failure.endpoint)

    async def begin(self, timeout_s: float) -> None:
        """Gets the lease. Raises a ``KvError``."""
        asked_at = clock()
        self.ttl_s = await grant_keeper(self._core, self.lease_id, self.ttl_s, timeout_s)
        self._term.begins(self.ttl_s, asked_at=asked_at)
        self._task = self._core.spawn(self._keep())
        cluster = self._core.shell.cluster
        self.cluster_id = cluster.id
        cluster.listeners.add(self._cluster_changed)
        self._task.add_done_callback(lambda _: cluster.listeners.discard(self._cluster_changed))

    async def end(self, timeout_s: float) -> None:
        """Revoke the lease, which deletes its keys. If that fails, the lease expires by itself.

        Cancellation does not interrupt the revocation, and a second call waits for the same one.
        """
        if self.is_held:
            self._was_given_back = True
            with suppress(ClientClosed):
                self._revocation = self._core.spawn(self._revoke(timeout_s))
        self.is_over.set()
        if self._task is not None:
            self._task.cancel()
        if self._revocation is not None:
            await asyncio.wait([self._revocation])

    async def _revoke(self, timeout_s: float) -> None:
        with suppress(KvError, asyncio.CancelledError):  # a stored traceback would keep connections alive
            await repeatedly(self._core, revoke(self.lease_id), timeout_s)

    async def while_held(self, work: Coroutine[Any, Any, T]) -> T:
        """The work's result. It is cancelled if the lease is lost; raises ``LeaseLost`` then."""
        body = Body()
        self.when_lost = body.cancel
        try:
            result = await work
        except BaseException as error:
            if await body.end(type(error)) or isinstance(error, ClusterChanged):
                raise self.error() from None
            raise
        finally:
            self.when_lost = None
        await body.end(None)
        if self.is_lost:
            raise self.error()
        return result

    async def _keep(self) -> None:
        """Until the lease is lost."""
        try:
            while (now := clock()) < self._term.ends_at:
                if now < self._term.renew_at:
                    await asyncio.sleep(self._term.renew_at - now)
                else:
                    await self._renew(now)
        except asyncio.CancelledError:
            pass  # kept by the task, its traceback would keep connections alive
        finally:
            self._mark_lost()

    def _cluster_changed(self, failure: Failure) -> None:
        """Give the lease up even if the backup contains it: the data that it guarded has been rolled back."""
        assert self._task is not None, "the listener is registered after the task starts"
        self._failure = failure
        self._task.cancel()
        self._mark_lost()

    def _mark_lost(self) -> None:
        if not self.is_over.is_set():
            self.is_over.set()
            if self.when_lost is not None:
                self.when_lost()

    async def _renew(self, now: float) -> None:
        """Asks for more time, for as long as there is some."""
        try:
            call = keep_alive(self.lease_id)
            ttl_s = await self._core.run_alone(call, self._term.ends_at - now, cluster_id=self.cluster_id)
        except ClusterChanged:
            self._term.begins(0, asked_at=now)  # `_cluster_changed` has recorded the reason
        except KvError as error:
            self._failure = Failure(error.code, f"nobody kept it alive in time: {error.text}", error.endpoint)
            await asyncio.sleep(min(PAUSE_S, max(0.0, self._term.ends_at - clock())))
        else:
            self._term.begins(ttl_s, asked_at=now)
            if not ttl_s:
                self._failure = Failure(Code.NOT_FOUND, "the servers know it no more", self._failure.endpoint)


async def write_with_ttl(core: Core, ttl_s: int, write: Callable[[int], Call[T]], timeout_s: float) -> T:
    """The result of ``write`` with such a lease. Where that is False, nothing was written, and the lease goes at once;
    after an error it ends with its time.
    """
    until = clock() + timeout_s
    lease_id = core.shell.new_lease_id()
    await grant_keeper(core, lease_id, ttl_s, timeout_s)
    result = await core.run_alone(write(lease_id), max(0.001, until - clock()))
    if result is False:
        with suppress(KvError):
            await core.run_alone(revoke(lease_id), timeout_s)
    return result


DEFAULT_TTL_S: Final = 10  # long enough for a change of leader, short enough to wait for after a crash


class AsyncHolding(ABC):
    """Held from the beginning of an ``async with`` block to its end, which is also where it is given back.

    Where the lease is lost meanwhile, the block is cancelled, and ``LeaseLost`` is raised after it.
    """

    def __init__(self, core: Core, *, ttl_s: int, timeout_s: float) -> None:
        if ttl_s < 1:
            raise ValueError(f"a lease lives for at least 1 second, not for {ttl_s}")
        self._core = core
        self._ttl_s = ttl_s
        self._timeout_s = timeout_s
        self._keeper: Keeper | None = None
        self._body: Body | None = None

    @property
    def is_held(self) -> bool:
        """Whether it is certainly held at this moment, as far as clocks can tell."""
        return self._keeper is not None and self._keeper.is_held

    @property
    def lease_id(self) -> int:
        """The lease's id, for ``put(..., lease=...)``."""
        return self._held().lease_id

    async def wait_until_lost(self, *, timeout: float | None = None) -> bool:
        """Returns True as soon as it is not held any more, and False after ``timeout`` seconds."""
        try:
            async with asyncio.timeout(timeout):
                return await self._held().is_over.wait()
        except TimeoutError:
            return False

    async def __aenter__(self) -> Self:
        try:
            await self.begin()
        except BaseException:
            await self.end()
            raise
        keeper = self._held()
        self._body = body = Body()
        keeper.when_lost = body.cancel
        if keeper.is_lost:
            body.cancel()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        keeper, body = self._held(), self._body
        assert body is not None, "entered"
        was_lost = keeper.is_lost
        self._body = keeper.when_lost = None
        was_cancelled = await body.end(kind)
        await self.end()
        if was_cancelled or (was_lost and kind is None):
            raise keeper.error() from None

    @abstractmethod
    async def begin(self) -> None:
        """What the beginning of the block does. Raises a ``KvError``."""

    async def end(self) -> None:
        """What the end of the block does: gives the lease back, and raises nothing."""
        if self._keeper is not None:
            await self._keeper.end(self._timeout_s)

    def lost(self) -> LeaseLost | None:
        """How it was lost, if it was."""
        keeper = self._held()
        return keeper.error() if keeper.is_lost else None

    async def _begin_lease(self) -> Keeper:
        assert self._keeper is None or not self._keeper.is_held, "not held twice"
        self._keeper = keeper = Keeper(self._core, ttl_s=self._ttl_s)
        await keeper.begin(self._timeout_s)
        return keeper

    def _held(self) -> Keeper:
        if self._keeper is None:
            raise RuntimeError("it has not begun: use it in a with block")
        return self._keeper


class AsyncLease(AsyncHolding):
    """A lease that is renewed as long as its ``async with`` block runs. Keys put with it are deleted when it ends.

        async with client.lease(ttl=10) as lease:
            await client.put("worker/7", "here", lease=lease.lease_id)
            await work()

    It is lost if it cannot be renewed in time, or somebody revokes it. Then the block is cancelled, and ``LeaseLost``
    is raised after it.
    """

    async def begin(self) -> None:
        """Gets the lease. Raises a ``KvError``."""
        await self._begin_lease()


class Holding:
    """Held from the beginning of a ``with`` block to its end, which is also where it is given back.

    No thread can be stopped from outside: whoever works for long asks ``is_held`` before each step that counts on it.
    Where it was lost before the block's end, ``LeaseLost`` is raised there.
    """

    _holding: AsyncHolding

    def __init__(self, run: Runner) -> None:
        self._run = run

    @property
    def is_held(self) -> bool:
        """Whether it is certainly held at this moment, as far as clocks can tell."""
        return self._holding.is_held

    @property
    def lease_id(self) -> int:
        """The lease's id, for ``put(..., lease=...)``."""
        return self._holding.lease_id

    def wait_until_lost(self, *, timeout: float | None = None) -> bool:
        """Returns True as soon as it is not held any more, and False after ``timeout`` seconds."""
        return self._run(self._holding.wait_until_lost(timeout=timeout))

    def __enter__(self) -> Self:
        try:
            self.begin()
        except BaseException:
            self.end()
            raise
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        lost = self._holding.lost()
        self.end()
        if lost is not None and kind is None:
            raise lost

    def begin(self) -> None:
        """What the beginning of the block does. Raises a ``KvError``."""
        self._run(self._holding.begin())

    def end(self) -> None:
        """What the end of the block does: gives the lease back, and raises nothing."""
        with suppress(ClientClosed):
            self._run(self._holding.end())


class Lease(Holding):
    """A lease that is renewed as long as its ``with`` block runs. Keys put with it are deleted when it ends.

        with client.lease(ttl=10) as lease:
            client.put("worker/7", "here", lease=lease.lease_id)
            work()

    It is lost if it cannot be renewed in time, or somebody revokes it. Then ``LeaseLost`` is raised at the block's end;
    ``is_held`` tells before.
    """

    def __init__(self, lease: AsyncLease, run: Runner) -> None:
        super().__init__(run)
        self._holding = lease


class AsyncLeases:
    """``client.leases``. Every method raises a ``KvError``; a lease that must exist and does not is ``NotFound``."""

    def __init__(self, core: Core) -> None:
        self._core = core

    async def grant(self, ttl: int, *, lease_id: int = 0, timeout: float | None = None) -> LeaseStatus:
        """A new lease of at least ``ttl`` seconds that nobody keeps alive; under this id, if one is given."""
        return await self._core.run_alone(grant(ttl, lease_id=lease_id), timeout)

    async def revoke(self, lease_id: int, *, timeout: float | None = None) -> int:
        """End a lease and delete its keys. Returns the revision at which that happened."""
        return await self._core.run_alone(revoke(lease_id), timeout)

    async def keep_alive(self, lease_id: int, *, timeout: float | None = None) -> int:
        """Renew the lease once. Returns how many seconds it has left now; 0 if there is no such lease."""
        return await self._core.run_alone(keep_alive(lease_id), timeout, cluster_id=self._core.shell.cluster.id)

    async def time_to_live(
        self, lease_id: int, *, keys: bool = False, timeout: float | None = None
    ) -> LeaseStatus | None:
        """How long the lease has left, and with ``keys`` which keys end with it; None if there is no such lease."""
        return await self._core.run_alone(time_to_live(lease_id, keys=keys), timeout)

    async def all(self, *, timeout: float | None = None) -> tuple[int, ...]:
        """The ids of all leases."""
        return await self._core.run_alone(all_leases(), timeout)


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
