"""etcd's Lease service.

Grants and revocations are ordinary writes, and time-to-live requests are linearizable reads. Keep-alives, also called
renewals, bypass the write path and reach the leader through `kvstore.replica.requests.leases`.
"""

import asyncio
import itertools
import math
from collections import OrderedDict
from collections.abc import AsyncIterator, Callable, Iterable, Mapping
from contextlib import nullcontext, suppress
from functools import partial
from typing import Final, TypeAlias
from weakref import WeakKeyDictionary

from kvproto.etcd.rpc_pb2 import (
    LeaseKeepAliveRequest,
    LeaseKeepAliveResponse,
    LeaseLeasesRequest,
    LeaseLeasesResponse,
    LeaseTimeToLiveRequest,
    LeaseTimeToLiveResponse,
)

from kvstore.api.backend import Backend
from kvstore.api.base import Service, fill_header
from kvstore.api.errors import ApiError, TimedOut
from kvstore.api.method import Context
from kvstore.api.pipeline.write_path import WritePath
from kvstore.callers import Account
from kvstore.replica.requests.leases import RENEWAL_INTERVAL_S
from kvstore.state.auth.access_control import PermissionDenied
from kvstore.state.leases import PAGE_LEASES, seconds_left
from kvstore.state.resumable import Resumable

PENDING_RENEWALS_MAX: Final = 4096
"""The node stops reading from a keep-alive stream while this many of the stream's requests are unanswered."""
_ORDERING_TIMEOUT_S: Final = 0.25
"""How long finished renewals wait for an earlier renewal on their stream before they are answered out of order."""
# How long a client is assumed to need to move to another node when this node stops. The time is ample even if many
# clients move at once.
_MOVE_S: Final = 10.0
_JUST_RENEWED_S: Final = 0.3
# `_RenewalLoopDetector` recognizes a client that sends each renewal as soon as the previous one is answered. It reports
# such a loop once this many renewals in a row have followed that pattern. A single renewal could do so by coincidence.
_LOOP_STREAK_MIN: Final = 2

_Renewing: TypeAlias = asyncio.Future[Mapping[int, int]]
"""A call of `Backend.keep_alive` in progress. Its result is the TTL in seconds by lease id."""


class LeaseService(Service):
    """Handlers of `etcdserverpb.Lease`."""

    def __init__(self, backend: Backend, writes: WritePath) -> None:
        super().__init__(backend, writes.waits)
        self.grant = writes.write_one
        self.revoke = writes.write_one
        # Detects clients that renew in a loop, sending each renewal as soon as the previous renewal is answered. There
        # is one detector for each connection, shared by the connection's keep-alive streams.
        self._loop_detectors: WeakKeyDictionary[Account, _RenewalLoopDetector] = WeakKeyDictionary()

    async def keep_alive(
        self, requests: AsyncIterator[LeaseKeepAliveRequest], context: Context
    ) -> AsyncIterator[LeaseKeepAliveResponse]:
        """Renew leases until the client closes its side. Requests that arrive together are renewed together.

        Responses normally keep the order of the requests. But one renewal can be slow, for example while the node waits
        to learn whether its lease has been revoked. Later renewals are then answered first, so that the stream's other
        leases do not expire in the meantime.

        Yields:
            One response per request, with a TTL of 0 if the lease is gone.
        """
        # A client that sends etcd's require-leader metadata wants its stream to fail when the node has no leader.
        leader_guard = self._no_leader_monitor.fail_if_leaderless if context.requires_leader else nullcontext
        detector = self._loop_detectors.setdefault(context.account, _RenewalLoopDetector())
        cancel_at_deadline = partial(self._waits.deadlines.limit_future, context=context)
        stream = _RenewalStream(self._backend, detector, cancel_at_deadline)
        reader = context.account.spawn(self._read_renewals(requests, stream, context))
        reader.add_done_callback(stream.on_reader_done)
        loop = asyncio.get_running_loop()

        try:
            while not stream.is_finished:
                with leader_guard():
                    await stream.wait()
                for lease_id, ttl_s in stream.take_answers():
                    yield self._keep_alive_response(lease_id, max(ttl_s, 0))
                    context.account.may_move_until = loop.time() + max(ttl_s - _MOVE_S, _JUST_RENEWED_S)
        finally:
            stream.close()
            was_reading = reader.cancel()
            if was_reading:
                await asyncio.wait([reader])

    async def _read_renewals(
        self, requests: AsyncIterator[LeaseKeepAliveRequest], stream: "_RenewalStream", context: Context
    ) -> None:
        """Authorize each of the client's requests and add it to `stream`, until the client closes its side."""
        async for request in requests:
            lease_id = request.ID
            del request  # unknown fields can make a request large, so do not keep it while waiting
            await self._authorize_leases(partial(iter, [lease_id]), context)
            await stream.add(lease_id)

    async def _authorize_leases(
        self, lease_ids: Callable[[], Iterable[int]], context: Context, *, read: bool = False
    ) -> None:
        """Deny access unless the caller may write all keys of the leases. With `read`, require read access instead.

        `lease_ids` is a function so that the ids can be iterated again: a failed check is repeated after the node has
        caught up with the leader.
        """

        def check() -> Resumable[None]:
            if self._backend.store.auth.permissions(context.principal).is_root:
                return
            for lease_id in lease_ids():
                yield from self._backend.store.authorize_lease_in_steps(context.principal, lease_id, read=read)
                yield 1

        if self._backend.store.auth.is_enabled:
            await self._authorize_or_catch_up_and_retry(check, context)

    async def time_to_live(self, request: LeaseTimeToLiveRequest, context: Context) -> LeaseTimeToLiveResponse:
        """Return a lease's remaining time. As in etcd, an unknown lease yields a TTL of -1 and no error."""
        if request.keys:
            await self._authorize_leases(lambda: [request.ID], context, read=True)
        await self._waits.wait_for_read_index(context)
        age_ms = None
        if self._backend.store.leases.delegated_ttl_s(request.ID) is not None:
            with self._waits.deadlines.limit(context):
                age_ms = await self._backend.lease_age_ms(request.ID)
            # None means that the leader no longer renews the lease in memory: the lease has been revoked, or has a
            # deadline in the log again. Catch up, because this node may not have applied that change yet.
            if age_ms is None:
                await self._waits.wait_for_read_index(context)
        # The pacer interleaves the steps of `_describe` with other requests. If the responses being built use too
        # much memory in total, the pacer discards this response and calls `_describe` again later.
        response = await self._pacer.run(lambda: self._describe(request, age_ms, context), context.account)
        return fill_header(self._backend, response)

    def _describe(
        self, request: LeaseTimeToLiveRequest, age_ms: int | None, context: Context
    ) -> Resumable[LeaseTimeToLiveResponse]:
        """Build the response of `time_to_live`, checking permissions against the same state that is read."""
        store = self._backend.store
        permissions = store.auth.permissions(context.principal)
        response = LeaseTimeToLiveResponse(ID=request.ID, TTL=-1)
        response.header.revision = store.revision
        lease = store.leases.get(request.ID)
        if lease is None:
            return response

        if age_ms is None:
            response.TTL = self._backend.lease_remaining_s(request.ID)
        else:
            response.TTL = seconds_left(lease.ttl_s, age_ms=age_ms)
        response.grantedTTL = lease.ttl_s
        if request.keys:
            keys = yield from store.lease_keys_in_steps(request.ID)
            response.keys.extend(keys)
            needs_permission = bool(response.keys) and not permissions.is_root
            if needs_permission and not permissions.readable.covers_all(response.keys):
                raise PermissionDenied
        return response

    async def leases(self, _request: LeaseLeasesRequest, context: Context) -> LeaseLeasesResponse:
        """List all leases, ordered by expiry. Delegated leases, which the leader renews in memory, come last.

        As in etcd, the caller needs read permission for the keys of all leases.
        """
        await self._authorize_leases(self._leases_with_keys, context, read=True)
        await self._waits.wait_for_read_index(context)
        response = await self._pacer.run(self._list, context.account)
        # The leases and the permissions may have changed since the first check.
        await self._authorize_leases(lambda: (lease.ID for lease in response.leases), context, read=True)
        return fill_header(self._backend, response)

    def _leases_with_keys(self) -> Iterable[int]:
        return self._backend.store.key_index.lease_ids()

    def _list(self) -> Resumable[LeaseLeasesResponse]:
        response = LeaseLeasesResponse()
        response.header.revision = self._backend.store.revision
        lease_ids = yield from self._backend.store.lease_ids_in_steps()
        for count, lease_id in enumerate(lease_ids, start=1):
            response.leases.add(ID=lease_id)
            if count % PAGE_LEASES == 0:
                yield 1
        return response

    def _keep_alive_response(self, lease_id: int, ttl_s: int) -> LeaseKeepAliveResponse:
        response = LeaseKeepAliveResponse(ID=lease_id, TTL=ttl_s)
        response.header.revision = self._backend.store.revision
        return fill_header(self._backend, response)


class _RenewalLoopDetector:
    """Recognizes a connection that renews in a loop, sending each renewal as soon as the previous one is answered.

    A renewal normally waits briefly to share a slot with other renewals. In a loop these waits add up, and one pass
    over a hundred leases could take longer than their TTL. So the renewals of a loop are marked as urgent, and do not
    wait.
    """

    def __init__(self) -> None:
        self._unanswered = 0  # calls of `Backend.keep_alive` in progress
        self._answered_at = -math.inf  # the loop time at which the latest call ended
        self._streak = 0  # how many renewals in a row came right after all earlier renewals were answered

    @property
    def is_loop(self) -> bool:
        return self._streak >= _LOOP_STREAK_MIN

    def on_started(self, now: float) -> None:
        follows_answer = not self._unanswered and now - self._answered_at < RENEWAL_INTERVAL_S
        self._streak = self._streak + 1 if follows_answer else 0
        self._unanswered += 1

    def on_ended(self, now: float) -> None:
        self._unanswered -= 1
        self._answered_at = now


class _RenewalStream:
    """The renewals of one keep-alive stream, numbered in order of arrival.

    Renewals that arrive together go to the backend in one call, which starts even if earlier calls are unfinished. So
    even if each round trip is long, because of slow disks or distant nodes, a stream can renew up to
    `PENDING_RENEWALS_MAX` leases in that time.

    This class uses callbacks, because a task for each renewal would cost more than the renewal itself.
    """

    def __init__(
        self, backend: Backend, detector: _RenewalLoopDetector, cancel_at_deadline: Callable[[_Renewing], None]
    ) -> None:
        self._backend = backend
        self._detector = detector
        self._cancel_at_deadline = cancel_at_deadline
        self._loop = asyncio.get_running_loop()
        self._numbers = itertools.count()

        # A renewal stays in `_pending` until its response is sent. Meanwhile, its number moves from `_unstarted` to
        # `_started`, and then to `_ttls_s`.
        self._pending: OrderedDict[int, int] = OrderedDict()  # lease ids by number
        self._unstarted: list[int] = []
        self._started: dict[_Renewing, list[int]] = {}
        self._ttls_s: dict[int, int] = {}  # the results of finished renewals, by number
        self._overtake_at = math.inf  # the loop time at which finished renewals stop waiting for earlier renewals

        self._changed = asyncio.Event()  # wakes `wait`
        self._has_space = asyncio.Event()  # wakes `add`
        self._is_reading = True  # whether more requests may arrive
        self._error: BaseException | None = None  # for `wait` to raise

    @property
    def is_finished(self) -> bool:
        return not (self._is_reading or self._pending or self._error)

    async def add(self, lease_id: int) -> None:
        """Queue a renewal. Then wait while the stream has `PENDING_RENEWALS_MAX` unanswered renewals."""
        number = next(self._numbers)
        self._pending[number] = lease_id
        self._start_soon(number)
        while len(self._pending) >= PENDING_RENEWALS_MAX:
            self._has_space.clear()
            await self._has_space.wait()

    def on_reader_done(self, reader: asyncio.Task[None]) -> None:
        """Note that the task that reads requests has ended. If that task failed, fail the stream too."""
        error = None if reader.cancelled() else reader.exception()
        if error is not None and self._is_reading:
            self._fail(error)
        self._is_reading = False
        self._changed.set()

    async def wait(self) -> None:
        """Wait until `take_answers` may have something to return. If reading or renewing failed, raise its error."""
        if self._error is not None:
            raise self._error
        if self._overtake_at < math.inf:
            with suppress(TimeoutError):
                async with asyncio.timeout_at(self._overtake_at):
                    await self._changed.wait()
        else:
            await self._changed.wait()
        self._changed.clear()

    def take_answers(self) -> list[tuple[int, int]]:
        """Remove the finished renewals that can be answered now, and return the lease id and TTL of each.

        Renewals are normally answered in order of arrival. From the time `_overtake_at` on, a finished renewal no
        longer waits for earlier renewals that are unfinished.
        """
        now = self._loop.time()
        if now >= self._overtake_at:
            numbers = sorted(self._ttls_s)
        else:  # stop at the first renewal that has not finished
            numbers = list(itertools.takewhile(self._ttls_s.__contains__, self._pending))
        answers = [(self._pending.pop(number), self._ttls_s.pop(number)) for number in numbers]

        if self._ttls_s:
            self._overtake_at = min(self._overtake_at, now + _ORDERING_TIMEOUT_S)
        else:
            self._overtake_at = math.inf
        self._has_space.set()
        return answers

    def close(self) -> None:
        for renewing in self._started:
            renewing.cancel()
        self._started.clear()
        self._unstarted.clear()
        self._is_reading = False
        self._error = None  # avoids a reference cycle: the error's traceback refers to this object

    def _start_soon(self, number: int) -> None:
        """Start a renewal in the next iteration of the event loop, with all renewals that arrive until then."""
        if not self._unstarted:
            self._loop.call_soon(self._start)
        self._unstarted.append(number)

    def _start(self) -> None:
        """Send all unstarted renewals to the backend in one call."""
        numbers, self._unstarted = self._unstarted, []
        if not numbers:  # the stream has been closed
            return

        lease_ids = [self._pending[number] for number in numbers]
        self._detector.on_started(self._loop.time())
        # An urgent renewal does not wait to share a slot with other renewals. That matters to a client that renews its
        # leases one after another, because the waits would add up. `_detector` recognizes such a client, but only if it
        # keeps using one connection. A client may instead send each renewal on a new stream to a different node. To
        # cover that case, the first renewal of a stream is always urgent.
        is_urgent = numbers[0] == 0 or self._detector.is_loop
        try:
            renewing = asyncio.ensure_future(self._backend.keep_alive(lease_ids, is_urgent=is_urgent))
        except ApiError as error:
            self._detector.on_ended(self._loop.time())
            self._fail(error)
            return

        self._started[renewing] = numbers
        self._cancel_at_deadline(renewing)
        renewing.add_done_callback(self._on_ended)

    def _on_ended(self, renewing: _Renewing) -> None:
        """Record the results of a call to the backend, or fail the stream if the call failed or timed out."""
        self._detector.on_ended(self._loop.time())
        error = TimedOut() if renewing.cancelled() else renewing.exception()
        numbers = self._started.pop(renewing, None)
        if numbers is None:  # the stream has been closed
            return
        if error is not None:
            self._fail(error)
            return

        ttls_s = renewing.result()
        for number in numbers:
            lease_id = self._pending[number]
            if lease_id in ttls_s:
                self._ttls_s[number] = ttls_s[lease_id]
            else:  # the backend does not know this lease's outcome yet, so ask again
                self._start_soon(number)
        self._changed.set()

    def _fail(self, error: BaseException) -> None:
        self._error = error
        self._changed.set()
