"""Gets a lease, keeps it alive, and says when it is lost. On one event loop."""

import asyncio
import time
from collections.abc import Callable, Coroutine
from contextlib import suppress
from functools import partial
from typing import Any, Final, TypeVar

from kvclient.calls import Call
from kvclient.core import Core
from kvclient.decisions import Failure, new_cluster_id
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
from kvclient.leasing import calls
from kvclient.leasing.body import Body
from kvclient.leasing.term import Term

__all__ = ["Keeper", "clock", "grant", "repeatedly"]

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


async def grant(core: Core, lease_id: int, ttl_s: int, timeout_s: float) -> int:
    """A lease under an id that nobody else has; returns its seconds. Raises a ``KvError``."""
    try:
        return (await repeatedly(core, calls.grant(ttl_s, lease_id=lease_id), timeout_s)).granted_ttl_s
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
        self.ttl_s = await grant(self._core, self.lease_id, self.ttl_s, timeout_s)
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
            await repeatedly(self._core, calls.revoke(self.lease_id), timeout_s)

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
            call = calls.keep_alive(self.lease_id)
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
