"""etcd's Lease service.

Grants and revocations are ordinary writes, and time-to-live requests are linearizable reads. Keep-alives take a path of
their own to the log (`kvstore.replica.requests.leases`).
"""

import asyncio
import math
from collections import OrderedDict
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterable, Mapping
from contextlib import nullcontext, suppress
from functools import partial
from itertools import takewhile
from typing import Any, Final

from kvproto.etcd.rpc_pb2 import (
    LeaseKeepAliveRequest,
    LeaseKeepAliveResponse,
    LeaseLeasesRequest,
    LeaseLeasesResponse,
    LeaseTimeToLiveRequest,
    LeaseTimeToLiveResponse,
)

from kvstore.api.method import Context
from kvstore.api.pipeline import Pipeline
from kvstore.callers import Account
from kvstore.state.auth import PermissionDenied
from kvstore.state.leases import PAGE_LEASES
from kvstore.state.resumable import Resumable

PENDING_RENEWALS_MAX: Final = 4096
"""A stream is not read while this many of its requests are unanswered."""
_ORDERING_TIMEOUT_S: Final = 0.25
"""How long a renewal may hold up the others on its stream."""


class LeaseService(Pipeline):
    """Handlers of `etcdserverpb.Lease`."""

    grant = revoke = Pipeline.write_one

    async def keep_alive(
        self, requests: AsyncIterator[LeaseKeepAliveRequest], context: Context
    ) -> AsyncIterator[LeaseKeepAliveResponse]:
        """Renew leases until the client closes its side. Requests that arrive together are renewed together.

        Responses keep the order of the requests, except that a slow renewal can be overtaken. Otherwise the stream's
        other leases could expire while one renewal waits to learn whether its lease has been revoked.

        Yields:
            One response per request, with a TTL of 0 if the lease is gone.
        """
        # A client that sends etcd's require-leader metadata wants its stream to fail when the node has no leader.
        leader_guard = self._no_leader_monitor.fail_if_leaderless if context.requires_leader else nullcontext
        stream = _RenewalStream(requests, partial(self._renew, context=context), context.account)
        try:
            while not stream.is_finished:
                with leader_guard():
                    await stream.wait()
                for lease_id, ttl_s in stream.take_answers():
                    yield self._keep_alive_response(lease_id, max(ttl_s, 0))
        finally:
            await stream.close()

    async def _renew(self, lease_ids: list[int], context: Context) -> Mapping[int, int]:
        await self._authorize_leases(lambda: lease_ids, context)
        return await self._with_deadline(self._backend.keep_alive(lease_ids), context)

    async def _authorize_leases(
        self, lease_ids: Callable[[], Iterable[int]], context: Context, *, read: bool = False
    ) -> None:
        """Deny access unless the caller may write all keys of the leases, or read them if `read` is set."""

        def check() -> Resumable[None]:
            if not self._backend.store.auth.permissions(context.principal).is_root:
                for lease_id in lease_ids():
                    yield from self._backend.store.authorize_lease_in_steps(context.principal, lease_id, read=read)
                    yield 1

        if self._backend.store.auth.is_enabled:
            await self._authorize_or_catch_up_and_retry(check, context)

    async def time_to_live(self, request: LeaseTimeToLiveRequest, context: Context) -> LeaseTimeToLiveResponse:
        """Return a lease's remaining time. As in etcd, an unknown lease yields a TTL of -1 and no error."""
        if request.keys:
            await self._authorize_leases(lambda: [request.ID], context, read=True)
        await self.wait_for_read_index(context)
        # The pacer interleaves the steps of `_describe` with other requests. If the responses being built use too
        # much memory in total, the pacer discards this one and calls `_describe` again later.
        return self._fill_header(await self.pacer.run(lambda: self._describe(request, context), context.account))

    def _describe(self, request: LeaseTimeToLiveRequest, context: Context) -> Resumable[LeaseTimeToLiveResponse]:
        store = self._backend.store
        permissions = store.auth.permissions(context.principal)
        response = LeaseTimeToLiveResponse(ID=request.ID, TTL=-1)
        response.header.revision = store.revision
        lease = store.leases.get(request.ID)
        if lease is not None:
            response.TTL = self._backend.lease_remaining_s(request.ID)
            response.grantedTTL = lease.ttl_s
            if request.keys:
                response.keys.extend((yield from store.lease_keys_in_steps(request.ID)))
                if response.keys and not (permissions.is_root or permissions.readable.covers_all(response.keys)):
                    raise PermissionDenied
        return response

    async def leases(self, _request: LeaseLeasesRequest, context: Context) -> LeaseLeasesResponse:
        """List all leases, ordered by expiry. As in etcd, the caller needs read permission for all their keys."""
        await self._authorize_leases(self._leases_with_keys, context, read=True)
        await self.wait_for_read_index(context)
        response = await self.pacer.run(self._list, context.account)
        await self._authorize_leases(lambda: (each.ID for each in response.leases), context, read=True)
        return self._fill_header(response)

    def _leases_with_keys(self) -> Iterable[int]:
        return self._backend.store.key_index.lease_ids()

    def _list(self) -> Resumable[LeaseLeasesResponse]:
        response = LeaseLeasesResponse()
        response.header.revision = self._backend.store.revision
        for count, lease_id in enumerate((yield from self._backend.store.lease_ids_in_steps()), start=1):
            response.leases.add(ID=lease_id)
            if not count % PAGE_LEASES:
                yield 1
        return response

    def _keep_alive_response(self, lease_id: int, ttl_s: int) -> LeaseKeepAliveResponse:
        response = LeaseKeepAliveResponse(ID=lease_id, TTL=ttl_s)
        response.header.revision = self._backend.store.revision
        return self._fill_header(response)


class _RenewalStream:
    """The renewals of one keep-alive stream, numbered in order of arrival.

    Those that arrive together start at once, without waiting for earlier ones. Only their number is limited, so slow
    disks or distant nodes lower the rate of renewals no further than to `PENDING_RENEWALS_MAX` per delay.
    """

    def __init__(
        self,
        requests: AsyncIterator[LeaseKeepAliveRequest],
        renew: Callable[[list[int]], Awaitable[Mapping[int, int]]],
        account: Account,
    ) -> None:
        self._renew = renew
        self._account = account
        self._loop = asyncio.get_running_loop()
        self._pending: OrderedDict[int, int] = OrderedDict()  # lease ids, until the response is sent
        self._unstarted: dict[int, int] = {}  # those of them that the next task takes
        self._ttls_s: dict[int, int] = {}  # for those of them that have been renewed
        self._overtake_at = math.inf  # when `_ttls_s` stop waiting for earlier renewals
        self._changed = asyncio.Event()
        self._has_space = asyncio.Event()
        self._tasks: set[asyncio.Task[None]] = set()
        self._failed: asyncio.Task[None] | None = None
        self._spawn(self._read(requests))

    @property
    def is_finished(self) -> bool:
        return not (self._tasks or self._pending or self._failed)

    async def wait(self) -> None:
        """Wait until there may be answers, or raise the error of reading or renewing."""
        if self._failed is not None:
            self._failed.result()
        with suppress(TimeoutError):
            async with asyncio.timeout_at(self._overtake_at if self._ttls_s else None):
                await self._changed.wait()
        self._changed.clear()

    def take_answers(self) -> list[tuple[int, int]]:
        """Remove and return the id and TTL of each lease whose response is due."""
        now = self._loop.time()
        if now >= self._overtake_at:
            numbers = sorted(self._ttls_s)
        else:
            numbers = list(takewhile(self._ttls_s.__contains__, self._pending))
        answers = [(self._pending.pop(number), self._ttls_s.pop(number)) for number in numbers]
        self._overtake_at = min(self._overtake_at, now + _ORDERING_TIMEOUT_S) if self._ttls_s else math.inf
        self._has_space.set()
        return answers

    async def close(self) -> None:
        for task in self._tasks:
            task.cancel()
        self._failed = None  # its traceback refers to this object
        tasks, self._tasks = self._tasks, set()
        await asyncio.gather(*tasks, return_exceptions=True)

    async def _read(self, requests: AsyncIterator[LeaseKeepAliveRequest]) -> None:
        number = 0
        async for request in requests:
            if not self._unstarted:
                self._spawn(self._renew_unstarted())
            number += 1
            self._pending[number] = self._unstarted[number] = request.ID
            del request  # unknown fields can make it large
            while len(self._pending) >= PENDING_RENEWALS_MAX:
                self._has_space.clear()
                await self._has_space.wait()

    async def _renew_unstarted(self) -> None:
        asked, self._unstarted = self._unstarted, {}
        while asked:
            ttls_s = await self._renew(list(asked.values()))
            self._ttls_s |= {number: ttls_s[lease_id] for number, lease_id in asked.items() if lease_id in ttls_s}
            asked = {number: lease_id for number, lease_id in asked.items() if lease_id not in ttls_s}
            self._changed.set()

    def _spawn(self, work: Coroutine[Any, Any, None]) -> None:
        task = self._account.spawn(work)
        self._tasks.add(task)
        task.add_done_callback(self._on_done)

    def _on_done(self, task: asyncio.Task[None]) -> None:
        if task in self._tasks:
            self._tasks.remove(task)
            if not task.cancelled() and task.exception() is not None:
                self._failed = task
            self._changed.set()
