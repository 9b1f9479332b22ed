"""Leases: keys that go when their owner falls silent.

Granting and revoking are writes like any other. Renewals and remaining times take no slot: they are the leader's to
tell, whichever node is asked (``kvstore/replica/leases.py``).
"""

import asyncio
import random
from collections.abc import AsyncGenerator, AsyncIterator, Mapping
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
    LeaseStatus,
    LeaseTimeToLiveRequest,
    LeaseTimeToLiveResponse,
)

from kvstore.api.base import Context, Service
from kvstore.api.errors import ApiError
from kvstore.state.errors import RequestRejected
from kvstore.state.work import Work

__all__ = ["RENEWALS_MAX", "Leases"]

RENEWALS_MAX: Final = 1024
_IN_ORDER_S: Final = 0.25
"""How long a renewal may hold up the others on its stream."""


class Leases(Service):
    """``etcdserverpb.Lease``."""

    async def grant(self, request: LeaseGrantRequest, context: Context) -> LeaseGrantResponse:
        """Picks an ID where the client has none in mind."""
        await self._admit(context)
        if not request.ID:
            request.ID = random.SystemRandom().randrange(1, 1 << 63)
        response = await self._write(Entry(lease_grant=request), context)
        assert isinstance(response, LeaseGrantResponse), f"a grant was answered with {type(response).__name__}"
        return self._signed(response)

    async def revoke(self, request: LeaseRevokeRequest, context: Context) -> LeaseRevokeResponse:
        await self._admit(context)
        response = await self._write(Entry(lease_revoke=request), context)
        assert isinstance(response, LeaseRevokeResponse), f"a revocation was answered with {type(response).__name__}"
        return self._signed(response)

    async def keep_alive(
        self, requests: AsyncIterator[LeaseKeepAliveRequest], context: Context
    ) -> AsyncIterator[LeaseKeepAliveResponse]:
        """Renew leases until the client closes its side. Requests that arrive together are renewed together.

        Responses keep the order of the requests, except that others overtake a slow renewal. Renewing a lease waits
        for its pending revoke, which can take longer than the TTL of the stream's other leases.
        """
        await self._admit(context)
        rounds = _in_rounds(requests)
        pending: dict[asyncio.Task[Mapping[int, int]], list[int]] = {}

        def start(lease_ids: list[int]) -> asyncio.Task[Mapping[int, int]]:
            task = asyncio.create_task(self._renew(lease_ids, context))
            pending[task] = lease_ids
            return task

        reading, is_open = asyncio.ensure_future(anext(rounds, None)), True
        try:
            while is_open or pending:
                may_read = is_open and len(pending) < RENEWALS_MAX
                awaited: list[asyncio.Future[Any]] = [*pending, reading] if may_read else [*pending]
                await self._while_led(asyncio.wait(awaited, return_when=asyncio.FIRST_COMPLETED), context)
                if may_read and reading.done():
                    if (renewed := reading.result()) is None:
                        is_open = False
                        continue
                    task = start([request.ID for request in renewed])
                    await self._while_led(asyncio.wait([task], timeout=_IN_ORDER_S), context)
                    if len(renewed) > 1 and task.cancel():
                        for lease_id in pending.pop(task):
                            start([lease_id])
                    reading = asyncio.ensure_future(anext(rounds, None))
                for task in [task for task in pending if task.done()]:
                    for lease_id in pending.pop(task):
                        yield self._renewed(lease_id, max(task.result()[lease_id], 0))
        finally:
            reading.cancel()
            for task in pending:
                task.cancel()
            await asyncio.gather(reading, *pending, return_exceptions=True)
            await rounds.aclose()

    async def _renew(self, lease_ids: list[int], context: Context) -> Mapping[int, int]:
        return await self._in_time(self._port.keep_alive(lease_ids), context)

    async def time_to_live(self, request: LeaseTimeToLiveRequest, context: Context) -> LeaseTimeToLiveResponse:
        """``TTL`` is −1 where there is no such lease: no error, as in etcd."""
        await self._admit(context)
        left_s = await self._in_time(self._port.time_to_live(request.ID), context)
        await self._linearizable(context)
        try:
            return self._signed(await self._read(lambda: self._describe(request, left_s)))
        except RequestRejected as refused:
            raise ApiError.of(refused) from None

    def _describe(self, request: LeaseTimeToLiveRequest, left_s: int) -> Work[LeaseTimeToLiveResponse]:
        store = self._port.store
        response = LeaseTimeToLiveResponse(ID=request.ID, TTL=-1)
        response.header.revision = store.revision
        lease = store.lease(request.ID)
        if lease is not None and left_s >= 0:
            response.TTL = left_s
            response.grantedTTL = lease.ttl_s
            if request.keys:
                response.keys.extend((yield from store.lease_keys_in_steps(request.ID)))
        return response

    async def leases(self, _request: LeaseLeasesRequest, context: Context) -> LeaseLeasesResponse:
        """By ID."""
        await self._admit(context)
        await self._linearizable(context)
        store = self._port.store
        response = LeaseLeasesResponse(leases=[LeaseStatus(ID=lease.id) for lease in store.leases()])
        response.header.revision = store.revision
        return self._signed(response)

    def _renewed(self, lease_id: int, ttl_s: int) -> LeaseKeepAliveResponse:
        """``ttl_s`` 0: there is no such lease."""
        response = LeaseKeepAliveResponse(ID=lease_id, TTL=ttl_s)
        response.header.revision = self._port.store.revision
        return self._signed(response)


async def _in_rounds(requests: AsyncIterator[LeaseKeepAliveRequest]) -> AsyncGenerator[list[LeaseKeepAliveRequest]]:
    """All that have come since the last round, at least one. Ends when the requests do, and raises what they raise."""
    waiting: list[LeaseKeepAliveRequest] = []
    changed, room = asyncio.Event(), asyncio.Event()

    async def read() -> None:
        async for request in requests:
            waiting.append(request)
            changed.set()
            while len(waiting) >= RENEWALS_MAX:
                room.clear()
                await room.wait()

    reading = asyncio.create_task(read())
    reading.add_done_callback(lambda _: changed.set())
    try:
        while waiting or not reading.done():
            if waiting:
                come, waiting = waiting, []
                room.set()
                yield come
            else:
                changed.clear()
                await changed.wait()
        await reading
    finally:
        reading.cancel()
        await asyncio.gather(reading, return_exceptions=True)
