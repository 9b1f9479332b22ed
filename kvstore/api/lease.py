"""etcd's Lease service.

Grants and revocations are ordinary writes, and time-to-live requests are linearizable reads. Keep-alives take a path of
their own to the log (`kvstore.replica.leases`).
"""

import asyncio
import secrets
from collections.abc import AsyncGenerator, AsyncIterator, Iterable, Mapping
from contextlib import nullcontext
from typing import Any, Final

from kvproto.command_pb2 import Entry
from kvproto.etcd.rpc_pb2 import (
    LeaseGrantRequest,
    LeaseGrantResponse,
    LeaseKeepAliveRequest,
    LeaseKeepAliveResponse,
    LeaseLeasesRequest,
    LeaseLeasesResponse,
    LeaseRevokeRequest,
    LeaseRevokeResponse,
    LeaseTimeToLiveRequest,
    LeaseTimeToLiveResponse,
)

from kvstore.api.base import Service
from kvstore.api.method import Context
from kvstore.callers import Account
from kvstore.state.auth import PermissionDenied
from kvstore.state.leases import PAGE_LEASES
from kvstore.state.resumable import Resumable

PENDING_RENEWALS_MAX: Final = 1024
"""A stream queues at most this many requests, and starts no new batch while this many batches are unanswered."""
_ORDERING_TIMEOUT_S: Final = 0.25
"""How long a renewal may hold up the others on its stream."""


def grant_entry(request: LeaseGrantRequest) -> Entry:
    """Build the log entry for a grant, with a random id if the request has none."""
    while not request.ID:
        request.ID = secrets.randbits(63)
    return Entry(lease_grant=request)


class LeaseService(Service):
    """Handlers of `etcdserverpb.Lease`."""

    async def grant(self, request: LeaseGrantRequest, context: Context) -> LeaseGrantResponse:
        """Grant a lease, with a random id if the request has none."""
        return await self._write(grant_entry(request), LeaseGrantResponse, context)

    async def revoke(self, request: LeaseRevokeRequest, context: Context) -> LeaseRevokeResponse:
        """Revoke a lease and delete its keys."""
        return await self._write(Entry(lease_revoke=request), LeaseRevokeResponse, context)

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
        batches = _batch_requests(requests, context.account)
        pending: dict[asyncio.Task[Mapping[int, int]], list[int]] = {}

        def start(lease_ids: list[int]) -> asyncio.Task[Mapping[int, int]]:
            task = context.account.spawn(self._renew(lease_ids, context))
            pending[task] = lease_ids
            return task

        reader, is_open = asyncio.ensure_future(anext(batches, None)), True
        try:
            while is_open or pending:
                may_read = is_open and len(pending) < PENDING_RENEWALS_MAX
                futures: list[asyncio.Future[Any]] = [*pending, reader] if may_read else [*pending]
                with leader_guard():
                    await asyncio.wait(futures, return_when=asyncio.FIRST_COMPLETED)
                if may_read and reader.done():
                    if (batch := reader.result()) is None:
                        is_open = False
                        continue
                    task = start(batch)
                    with leader_guard():
                        await asyncio.wait([task], timeout=_ORDERING_TIMEOUT_S)
                    if len(batch) > 1 and task.cancel():  # still running: renew one by one to isolate the slow lease
                        for lease_id in pending.pop(task):
                            start([lease_id])
                    reader = asyncio.ensure_future(anext(batches, None))
                for task in [task for task in pending if task.done()]:
                    for lease_id in pending.pop(task):
                        yield self._keep_alive_response(lease_id, max(task.result()[lease_id], 0))
        finally:
            reader.cancel()
            for task in pending:
                task.cancel()
            await asyncio.gather(reader, *pending, return_exceptions=True)
            await batches.aclose()

    async def _renew(self, lease_ids: list[int], context: Context) -> Mapping[int, int]:
        if self._backend.store.auth.is_enabled:
            await self._authorize_or_catch_up_and_retry(
                lambda: self._check_lease_permissions(lease_ids, context), context
            )
        return await self._with_deadline(self._backend.keep_alive(lease_ids), context)

    def _check_lease_permissions(
        self, lease_ids: Iterable[int], context: Context, *, read: bool = False
    ) -> Resumable[None]:
        """Deny access unless the caller may write all keys of the leases, or read them if `read` is set."""
        if not self._backend.store.auth.permissions(context.credential).is_root:
            for lease_id in lease_ids:
                yield from self._backend.store.authorize_lease_in_steps(context.credential, lease_id, read=read)
                yield 1

    async def time_to_live(self, request: LeaseTimeToLiveRequest, context: Context) -> LeaseTimeToLiveResponse:
        """Return a lease's remaining time. As in etcd, an unknown lease yields a TTL of -1 and no error."""
        await self.wait_for_read_index(context)
        # The pacer interleaves the steps of `_describe` with other requests. If the responses being built use too
        # much memory in total, the pacer discards this one and calls `_describe` again later.
        return self._fill_header(await self.pacer.run(lambda: self._describe(request, context), context.account))

    def _describe(self, request: LeaseTimeToLiveRequest, context: Context) -> Resumable[LeaseTimeToLiveResponse]:
        store = self._backend.store
        permissions = store.auth.permissions(context.credential)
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
        await self.wait_for_read_index(context)
        response = await self.pacer.run(self._list, context.account)
        if self._backend.store.auth.is_enabled:
            await self._authorize_or_catch_up_and_retry(
                lambda: self._check_lease_permissions((each.ID for each in response.leases), context, read=True),
                context,
            )
        return self._fill_header(response)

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


async def _batch_requests(
    requests: AsyncIterator[LeaseKeepAliveRequest], account: Account
) -> AsyncGenerator[list[int]]:
    """Read ahead in `requests`, and yield the lease ids received since the previous batch, at least one."""
    queue: list[int] = []  # not the requests, which unknown fields can make large
    changed, has_space = asyncio.Event(), asyncio.Event()

    async def read() -> None:
        async for request in requests:
            queue.append(request.ID)
            changed.set()
            while len(queue) >= PENDING_RENEWALS_MAX:
                has_space.clear()
                await has_space.wait()

    reader = account.spawn(read())
    reader.add_done_callback(lambda _: changed.set())
    try:
        while queue or not reader.done():
            if queue:
                batch, queue = queue, []
                has_space.set()
                yield batch
            else:
                changed.clear()
                await changed.wait()
        await reader
    finally:
        reader.cancel()
        await asyncio.gather(reader, return_exceptions=True)
