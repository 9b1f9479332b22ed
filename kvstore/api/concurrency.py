"""Watches of this node's own services: they go through the same hub as everybody's.

What locks and elections have in common: a line of keys under one prefix, in the order in which they were created.

Each key hangs on a lease. The oldest is the one that counts, and who waits looks at the key right before its own, so
that a key that goes wakes one client. Clients of etcd build the same lines by themselves, with the same keys (``name/``
and the lease in hexadecimal): both kinds can stand in one.

Nobody is told that it is first before a linearizable read has found its key there and no older one. Only this much can
be known: a lease may end right after. So what a holder writes elsewhere should carry its *fencing token*, the revision
in which its key was created, which grows from holder to holder.

Locks that a server waits for on its client's behalf.

A lock is held as long as its key exists: until it is unlocked, or the lease ends. ``header.revision`` of the answer and
the key's create revision both grow from holder to holder; either serves as the fencing token
(``kvstore/api/concurrency.py``).

Elections among clients: the first in the line leads, and what it has put there is what it proclaims.

``LeaderKey.rev``, the revision in which the leader's key was created, grows from leader to leader: it is the fencing
token (``kvstore/api/concurrency.py``).
"""

import asyncio
import math
from collections.abc import AsyncGenerator, AsyncIterator, Coroutine, Mapping, Sequence
from contextlib import aclosing, suppress
from itertools import groupby
from typing import Final, NamedTuple

from kvproto.command_pb2 import Entry
from kvproto.etcd.election_pb2 import (
    CampaignRequest,
    CampaignResponse,
    LeaderKey,
    LeaderRequest,
    LeaderResponse,
    ProclaimRequest,
    ProclaimResponse,
    ResignRequest,
    ResignResponse,
)
from kvproto.etcd.lock_pb2 import LockRequest, LockResponse, UnlockRequest, UnlockResponse
from kvproto.etcd.rpc_pb2 import (
    Compare,
    DeleteRangeRequest,
    Event,
    KeyValue,
    LeaseGrantRequest,
    LeaseRevokeRequest,
    PutRequest,
    RangeRequest,
    RequestOp,
    ResponseHeader,
    TxnRequest,
    TxnResponse,
    WatchCreateRequest,
    WatchRequest,
    WatchResponse,
)

from kvstore.api.backend import ReplicaPort
from kvstore.api.base import Context, Service
from kvstore.api.errors import ApiError, PossiblyLost, TooManyRequests
from kvstore.api.kv import Kv
from kvstore.api.lease import Leases
from kvstore.api.watch import Watches
from kvstore.state.errors import Code

__all__ = ["WAITING_MAX", "Elections", "KeyGone", "Locks", "WaitingLines", "follow", "line"]


async def follow(
    watches: Watches, wanted: Sequence[WatchCreateRequest], context: Context
) -> AsyncGenerator[WatchResponse]:
    """Responses with events, until a watch has to end since its history was compacted. Raises ApiError."""

    async def requests() -> AsyncIterator[WatchRequest]:
        for one in wanted:
            yield WatchRequest(create_request=one)

    async with aclosing(watches.watch(requests(), context)) as responses:
        async for encoded in responses:
            response = WatchResponse.FromString(encoded)
            if response.canceled:
                if response.created:
                    raise TooManyRequests
                return
            if response.events:
                yield response


WAITING_MAX: Final = 1024
_OWN_TTL_S: Final = 60
_RENEW_EVERY_S: Final = 20.0
_LEAVE_RETRY_S: Final = 0.1
_NOPUT: Final = WatchCreateRequest.NOPUT


class KeyGone(ApiError):
    def __init__(self, key: bytes) -> None:
        text = f"kvstore: the key {key!r} is gone: its lease has ended, or somebody deleted it"
        super().__init__(Code.FAILED_PRECONDITION, text)


class _Place(NamedTuple):
    """``revision``: of the newest put. Another client that takes the place over with the same lease puts it anew."""

    key: LeaderKey
    revision: int
    version: int


def line(name: bytes) -> RangeRequest:
    """All keys of this line."""
    return RangeRequest(key=name + b"/", range_end=name + b"0")


class WaitingLines(Service):
    """Those who wait in a line through this node. It uses the other services as any client would."""

    def __init__(self, port: ReplicaPort, kv: Kv, leases: Leases, watches: Watches) -> None:
        super().__init__(port)
        self._kv = kv
        self._leases = leases
        self._watches = watches
        self._waiting = 0
        self._untimed_kv = Kv(port, request_timeout_s=math.inf)
        self._cleanups: set[asyncio.Task[None]] = set()
        self._leaving: set[tuple[bytes, int, int]] = set()
        """Key, create revision and version of the places whose deletion is in flight."""

    async def wait(self, name: bytes, lease: int, value: bytes, context: Context) -> tuple[LeaderKey, ResponseHeader]:
        """Returns once the lease's key is the first in its line. Who gives no lease (0) gets one, for a minute.

        A lease that stands in the line already keeps its place, and its key gets the value. Raises ApiError; then, and
        where the call is cancelled, the key is deleted as soon as the cluster accepts writes.
        """
        await self._admit(context)
        if self._waiting + len(self._cleanups) >= WAITING_MAX:
            raise TooManyRequests
        self._waiting += 1
        try:
            if lease:
                return await self._wait(name, lease, value, context)
            return await self._wait_with_own_lease(name, value, context)
        finally:
            self._waiting -= 1

    async def _wait_with_own_lease(
        self, name: bytes, value: bytes, context: Context
    ) -> tuple[LeaderKey, ResponseHeader]:
        """The lease begins anew when the wait is over; until then this node renews it."""
        lease = (await self._leases.grant(LeaseGrantRequest(TTL=_OWN_TTL_S), context)).ID
        keeping = asyncio.create_task(self._keep_alive(lease))
        try:
            first = await self._wait(name, lease, value, context)
            renewed = await self._in_time(self._port.keep_alive([lease]), context)
            if renewed[lease] < 0:
                raise KeyGone(first[0].key)
        except BaseException:
            with suppress(ApiError):
                await self._leases.revoke(LeaseRevokeRequest(ID=lease), Context())
            raise
        finally:
            keeping.cancel()
        return first

    async def _keep_alive(self, lease: int) -> None:
        while True:
            await asyncio.sleep(_RENEW_EVERY_S)
            with suppress(ApiError):
                await self._in_time(self._port.keep_alive([lease]), Context())

    async def _wait(self, name: bytes, lease: int, value: bytes, context: Context) -> tuple[LeaderKey, ResponseHeader]:
        # The put may be applied after the call has ended, and only its response says what to delete then.
        joining = asyncio.create_task(self._join(name, lease, value))
        try:
            place = await self._in_time(asyncio.shield(joining), context)
        except BaseException:
            self._clean_up(self._undo_join(joining))
            raise
        try:
            while True:
                header, before = await self._look(place.key, context)
                if before is None:
                    return place.key, header
                await self._until_deleted((before, place.key.key), after=header.revision, context=context)
        except BaseException:
            with suppress(ApiError):
                await self._in_time(asyncio.shield(self._clean_up(self._leave(place))), Context())
            raise

    async def _join(self, name: bytes, lease: int, value: bytes) -> _Place:
        key = name + f"/{lease:x}".encode()
        put = RequestOp(request_put=PutRequest(key=key, value=value, lease=lease))
        joined = await self._untimed_kv.txn(TxnRequest(success=[put, _range(RangeRequest(key=key))]), Context())
        (kv,) = joined.responses[1].response_range.kvs
        return _Place(LeaderKey(name=name, key=key, rev=kv.create_revision, lease=lease), kv.mod_revision, kv.version)

    async def _look(self, place: LeaderKey, context: Context) -> tuple[ResponseHeader, bytes | None]:
        """The key right before this one, in one linearizable read with it. Raises KeyGone."""
        before = line(place.name)
        before.max_create_revision = place.rev - 1
        before.sort_order, before.sort_target = RangeRequest.DESCEND, RangeRequest.CREATE
        before.limit, before.keys_only = 1, True
        both = await self._kv.txn(TxnRequest(success=[_range(RangeRequest(key=place.key)), _range(before)]), context)
        own, older = (response.response_range.kvs for response in both.responses)
        if not own or own[0].create_revision != place.rev:
            raise KeyGone(place.key)
        return both.header, older[0].key if older else None

    async def _until_deleted(self, keys: tuple[bytes, ...], *, after: int, context: Context) -> None:
        """Returns once any of them may have been."""
        wanted = [WatchCreateRequest(key=key, start_revision=after + 1, filters=[_NOPUT]) for key in keys]
        async with aclosing(follow(self._watches, wanted, context)) as deletions:
            await anext(deletions, None)

    def _clean_up(self, cleanup: Coroutine[None, None, None]) -> asyncio.Task[None]:
        """Run `cleanup` independently of the call that needs it. It counts towards `WAITING_MAX` meanwhile."""
        task = asyncio.create_task(cleanup)
        self._cleanups.add(task)
        task.add_done_callback(self._cleanups.discard)
        return task

    async def _undo_join(self, joining: asyncio.Task[_Place]) -> None:
        """Delete the key of an abandoned call if that call created it, or took it over from another abandoned call.

        Otherwise a retry with the same lease may have overtaken this put, and may be holding the lock.
        """
        with suppress(ApiError):
            place = await joining
            if place.version == 1 or (place.key.key, place.key.rev, place.version - 1) in self._leaving:
                await self._leave(place)

    async def _leave(self, place: _Place) -> None:
        """Unless somebody has taken it over."""
        key = place.key.key
        unchanged = Compare(target=Compare.MOD, key=key, mod_revision=place.revision)
        delete = RequestOp(request_delete_range=DeleteRangeRequest(key=key))
        leaving = (key, place.key.rev, place.version)
        self._leaving.add(leaving)
        try:
            with suppress(ApiError):  # if the node cannot write at all, the key ends with its lease
                while True:
                    with suppress(TooManyRequests, PossiblyLost):
                        await self._port.write(Entry(txn=TxnRequest(compare=[unchanged], success=[delete])))
                        return
                    await asyncio.sleep(_LEAVE_RETRY_S)
        finally:
            self._leaving.remove(leaving)


def _range(request: RangeRequest) -> RequestOp:
    return RequestOp(request_range=request)


class Locks:
    """``v3lockpb.Lock``."""

    def __init__(self, kv: Kv, lines: WaitingLines) -> None:
        self._kv = kv
        self._lines = lines

    async def lock(self, request: LockRequest, context: Context) -> LockResponse:
        """Waits without a limit. Without a lease the lock ends by itself after a minute."""
        held, header = await self._lines.wait(request.name, request.lease, b"", context)
        return LockResponse(header=header, key=held.key)

    async def unlock(self, request: UnlockRequest, context: Context) -> UnlockResponse:
        deleted = await self._kv.delete_range(DeleteRangeRequest(key=request.key), context)
        return UnlockResponse(header=deleted.header)


class NoSuchLeader(ApiError):
    """Nobody stands in this election."""

    def __init__(self) -> None:
        super().__init__(Code.NOT_FOUND, "election: no leader")


class NotLeader(ApiError):
    """This leadership has ended."""

    def __init__(self) -> None:
        super().__init__(Code.FAILED_PRECONDITION, "election: not leader")


class LeaderMissing(ApiError):
    def __init__(self) -> None:
        super().__init__(Code.INVALID_ARGUMENT, '"leader" field must be provided')


class Elections:
    """``v3electionpb.Election``."""

    def __init__(self, kv: Kv, lines: WaitingLines, watches: Watches) -> None:
        self._kv = kv
        self._lines = lines
        self._watches = watches

    async def campaign(self, request: CampaignRequest, context: Context) -> CampaignResponse:
        """Waits without a limit until this candidate leads."""
        leader, header = await self._lines.wait(request.name, request.lease, request.value, context)
        return CampaignResponse(header=header, leader=leader)

    async def proclaim(self, request: ProclaimRequest, context: Context) -> ProclaimResponse:
        """The leader has something new to say."""
        leader = request.leader
        put = PutRequest(key=leader.key, value=request.value, lease=leader.lease)
        proclaimed = await self._if_leads(leader, RequestOp(request_put=put), context)
        if not proclaimed.succeeded:
            raise NotLeader
        return ProclaimResponse(header=proclaimed.header)

    async def resign(self, request: ResignRequest, context: Context) -> ResignResponse:
        """No error if it leads no more."""
        delete = DeleteRangeRequest(key=request.leader.key)
        resigned = await self._if_leads(request.leader, RequestOp(request_delete_range=delete), context)
        return ResignResponse(header=resigned.header)

    async def leader(self, request: LeaderRequest, context: Context) -> LeaderResponse:
        first = line(request.name)
        first.sort_order, first.sort_target, first.limit = RangeRequest.ASCEND, RangeRequest.CREATE, 1
        found = await self._kv.range(first, context)
        if not found.kvs:
            raise NoSuchLeader
        return LeaderResponse(header=found.header, kv=found.kvs[0])

    async def observe(self, requests: AsyncIterator[LeaderRequest], context: Context) -> AsyncIterator[LeaderResponse]:
        """Every proclamation of every leader from now on, the present one first. Of one request; it never ends."""
        request = await anext(requests, None)
        while request is not None:
            async with aclosing(self._follow(request.name, context)) as proclamations:
                async for proclamation in proclamations:
                    yield proclamation

    async def _follow(self, name: bytes, context: Context) -> AsyncGenerator[LeaderResponse]:
        """Ends where the history was compacted before it was read."""
        standing = await self._kv.range(line(name), context)
        candidates = {kv.key: kv for kv in standing.kvs}
        leader = _first(candidates)
        if leader is not None:
            yield LeaderResponse(header=standing.header, kv=leader)
        wanted = WatchCreateRequest(start_revision=standing.header.revision + 1)
        wanted.key, wanted.range_end = line(name).key, line(name).range_end
        async with aclosing(follow(self._watches, [wanted], context)) as news:
            async for response in news:
                for revision, changes in groupby(response.events, key=lambda event: event.kv.mod_revision):
                    for event in changes:
                        if event.type == Event.PUT:
                            candidates[event.kv.key] = event.kv
                        else:
                            candidates.pop(event.kv.key, None)
                    before, leader = leader, _first(candidates)
                    if leader is not None and leader != before:
                        response.header.revision = revision
                        yield LeaderResponse(header=response.header, kv=leader)

    async def _if_leads(self, leader: LeaderKey, then: RequestOp, context: Context) -> TxnResponse:
        if not leader.key:
            raise LeaderMissing
        lasts = Compare(target=Compare.CREATE, key=leader.key, create_revision=leader.rev)
        return await self._kv.txn(TxnRequest(compare=[lasts], success=[then]), context)


def _first(candidates: Mapping[bytes, KeyValue]) -> KeyValue | None:
    return min(candidates.values(), key=lambda kv: kv.create_revision, default=None)
