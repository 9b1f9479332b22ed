"""etcd's Lock and Election services.

Both use a wait queue: the keys `<name>/<lease id in hex>`, ordered by create revision. The oldest key holds the lock or
leads the election. Each waiter watches the next older key, so a deletion wakes only one client. etcd's client-side
`concurrency` package uses the same keys, so its users can share a queue with the clients of these services.

A waiter succeeds only after a linearizable read has found its key and no older key. Its lease can still expire right
afterwards, so writes to other systems should carry a fencing token. The key's create revision (`LeaderKey.rev`) and the
response's `header.revision` both increase from one holder to the next; either can serve as the token.

When a call fails or is cancelled, a background task, the *cleanup*, normally deletes its key from the queue. The
cleanup uses `INTERNAL_PRINCIPAL`, the node's own principal, because the caller may have lost access.

Calls with the same name and lease, such as a call and its retry, share one key. So the cleanup must not delete a key
that another call may be using. A call is the key's *sole user* if no earlier call wrote the key, or if all earlier
calls that wrote it are known to have failed. The key stays in three cases:

- A later call has overwritten the key.
- The failed call is not the sole user, and the key is the oldest in its queue. An earlier call may hold the lock.
- The failed call is not the sole user, and it ended before the put of its key was answered.
"""

import asyncio
import math
from collections import Counter
from collections.abc import AsyncGenerator, AsyncIterator, Coroutine, Iterable, Iterator, Sequence
from contextlib import aclosing, closing, suppress
from itertools import groupby
from typing import Final, NamedTuple

from kvcommon.lock_keys import contender_key, queue_prefix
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
from kvproto.status import Code

from kvstore.api.backend import Backend
from kvstore.api.base import Service
from kvstore.api.errors import ApiError, LeadershipLost, TooManyRequests
from kvstore.api.kv import KvService
from kvstore.api.lease import LeaseService
from kvstore.api.method import Context
from kvstore.api.pipeline.write_path import random_lease_id
from kvstore.api.request import DirectRequest, MeasuredWrite
from kvstore.api.watch import WatchService
from kvstore.callers import UNMETERED, Account, ParentAccount, Reservation, drop_tracebacks, write_units
from kvstore.state.auth.access_control import INTERNAL_PRINCIPAL
from kvstore.state.errors import Compacted
from kvstore.state.limits.state_limits import SMALL_COMMAND_BYTES

CLEANUP_BYTES_MAX: Final = 16 << 20
"""The memory limit for the cleanups of one caller. A *cleanup* is the task that removes a failed call from its queue.

While a caller is at the limit, its new Lock and Campaign calls wait.
"""
_CLEANUP_BYTES: Final = 16 << 10  # memory of one cleanup: its task, its write, and the failed call's error
_NAME_COPIES: Final = 12  # how many copies of a queue's name are in one waiter's requests and responses
_VALUE_COPIES: Final = 4  # how many copies of a candidate's value are in those messages

_IMPLICIT_LEASE_TTL_S: Final = 60  # for the lease that the node grants when a request has no lease
_LEASE_RENEWAL_INTERVAL_S: Final = 20.0
_DEQUEUE_RETRY_S: Final = 0.1


async def _watch_events(
    watches: WatchService, creates: Sequence[WatchCreateRequest], context: Context
) -> AsyncGenerator[WatchResponse]:
    """Create watches and yield their event responses.

    Return when any of the watches is canceled, because of a compaction or because the caller lost a permission.
    """

    async def requests() -> AsyncIterator[WatchRequest]:
        for create in creates:
            yield WatchRequest(create_request=create)

    async with aclosing(watches.watch(requests(), context)) as responses:
        async for encoded_responses in responses:
            for encoded in encoded_responses:
                with closing(Reservation(context.account, len(encoded))):  # for the parsed copy
                    response = WatchResponse.FromString(encoded)
                    if response.canceled:
                        return
                    if response.events:
                        yield response
                # The responses are no longer charged to the account, so do not keep them in memory while the stream is
                # idle.
                del encoded, response
            del encoded_responses


class KeyDeleted(ApiError):
    """A waiter's key was deleted before it reached the head of the queue."""

    def __init__(self, key: bytes) -> None:
        message = f"kvstore: key {key!r} was deleted while waiting; its lease may have expired"
        super().__init__(Code.FAILED_PRECONDITION, message)


class _QueueEntry(NamedTuple):
    """A waiter's key, with the revision and version that the waiter's put gave it.

    Another call with the same lease overwrites the key, and so changes the key's revision and version.
    """

    leader_key: LeaderKey  # etcd's message for a key with its queue name, create revision and lease
    revision: int
    version: int


def _queue_range(name: bytes) -> RangeRequest:
    return RangeRequest(key=queue_prefix(name), range_end=name + b"0")  # "0" is the byte after "/"


def _queue_put(name: bytes, lease: int, value: bytes = b"") -> PutRequest:
    return PutRequest(key=contender_key(queue_prefix(name), lease), value=value, lease=lease)


class WaitQueues(Service):
    """Waits in lock and election queues on behalf of this node's clients.

    It calls the KV, Lease and Watch services in the same way as a client would.
    """

    def __init__(self, backend: Backend, kv: KvService, leases: LeaseService, watches: WatchService) -> None:
        super().__init__(backend)
        self._kv = kv
        self._leases = leases
        self._watches = watches
        # The memory that each caller's running cleanup tasks hold (see `_clean_up`). It is counted by caller, and not
        # by connection, because a cleanup may outlive its connection.
        self._cleanup_bytes: Counter[ParentAccount] = Counter()
        self._kv_without_timeout = KvService.create(backend, request_timeout_s=math.inf)
        self._cleanups: set[asyncio.Task[None]] = set()
        self._pending_deletes: set[tuple[bytes, int, int]] = set()
        """The (key, create revision, version) of each waiter's key that is being deleted because its call has failed.

        Calls for the same lock with the same lease share one key. A key is listed here only if all earlier calls that
        wrote it are known to have failed too, so that none of them can be holding the lock (see `_is_sole_user`).
        """
        self._blocked: dict[asyncio.Timeout, tuple[int, bytes]] = {}
        """The principal and key of each waiting call, by the call's `asyncio.Timeout`.

        `_interrupt_unauthorized` wakes a call by making that timeout expire.
        """
        self._auth_version = (False, 0)  # (is enabled, auth revision) when the waiters were last checked
        backend.add_apply_listener(self._interrupt_unauthorized)

    async def wait(self, name: bytes, lease: int, value: bytes, context: Context) -> tuple[LeaderKey, ResponseHeader]:
        """Enqueue a key and wait until it is the oldest in its queue.

        If the call fails or is cancelled, the key is normally deleted, as soon as the cluster accepts writes. The key
        can stay if another call with the same lease has written it too. The module's docstring lists those cases.

        Args:
            name: Name of the lock or election.
            lease: The key's lease. With 0, the node grants a new lease with a TTL of one minute. If the lease already
                has a key in the queue, that key keeps its position.

        Returns:
            The key, and the header of the read that found it to be the oldest.

        Raises:
            KeyDeleted: If the key is deleted during the wait, for example because its lease expires.
        """
        grant = None if lease else LeaseGrantRequest(ID=random_lease_id(), TTL=_IMPLICIT_LEASE_TTL_S)
        lease_id = lease if grant is None else grant.ID
        await self.authorize(_queue_range(name), context)
        await self.authorize(_queue_put(name, lease_id), context)

        account = context.account
        held_bytes = _NAME_COPIES * len(name) + _VALUE_COPIES * len(value)
        while self._cleanup_bytes[account.caller] >= CLEANUP_BYTES_MAX:  # noqa: ASYNC110 - rare, so polling will do
            await asyncio.sleep(_DEQUEUE_RETRY_S)
        if held_bytes > SMALL_COMMAND_BYTES:
            await account.wait_until(account.can_build_large_response)

        with closing(Reservation(account, held_bytes)):
            if grant is None:
                return await self._wait(name, lease, value, context)
            return await self._wait_with_implicit_lease(name, grant, value, context)

    async def _wait_with_implicit_lease(
        self, name: bytes, grant: LeaseGrantRequest, value: bytes, context: Context
    ) -> tuple[LeaderKey, ResponseHeader]:
        """Grant a lease for a request that has none, and wait in the queue with that lease.

        This node renews the lease during the wait, and once more when the wait succeeds.
        """
        granted = await self._leases.grant(grant, context)
        lease = granted.ID
        renewer = asyncio.create_task(self._keep_alive(lease))
        try:
            key, header = await self._wait(name, lease, value, context)
            ttls = await self._with_deadline(self._backend.keep_alive([lease], is_urgent=True), context)
            if ttls[lease] < 0:  # the lease no longer exists
                raise KeyDeleted(key.key)
        except BaseException:
            self._clean_up(self._revoke(lease), context.account)
            raise
        finally:
            renewer.cancel()
        return key, header

    async def _revoke(self, lease: int) -> None:
        with suppress(ApiError):
            await self._leases.revoke(LeaseRevokeRequest(ID=lease), Context(principal=INTERNAL_PRINCIPAL))

    async def _keep_alive(self, lease: int) -> None:
        while True:
            await asyncio.sleep(_LEASE_RENEWAL_INTERVAL_S)
            with suppress(ApiError):
                await self._with_deadline(self._backend.keep_alive([lease]), Context())

    async def _wait(self, name: bytes, lease: int, value: bytes, context: Context) -> tuple[LeaderKey, ResponseHeader]:
        """Enqueue a key under a lease that already exists, and wait until no older key is left.

        If the wait fails, start a task that removes the key from the queue.
        """
        entry = await self._with_deadline(self._enqueue_or_undo(name, lease, value, context), context)
        try:
            # This node has just applied the put, so its state is newer than the call, and a read of it is linearizable
            # without a read index. Only the common case relies on that: the first read of a call that created its key.
            needs_read_index = entry.version > 1
            while True:
                header, predecessor = await self._find_predecessor(entry.leader_key, needs_read_index, context)
                await self.authorize(PutRequest(key=entry.leader_key.key), context)
                if predecessor is None:
                    return entry.leader_key, header
                await self._wait_for_delete(predecessor, entry.leader_key.key, after=header.revision, context=context)
                needs_read_index = True
        except BaseException:
            dequeue = self._clean_up(self._dequeue(entry, context.account), context.account, _NAME_COPIES * len(name))
            # Wait for the deletion, unless this node cannot apply the log. Such a node still forwards the deletion to
            # the leader, but would never see the result.
            if not self._backend.cannot_apply:
                with suppress(ApiError):
                    await self._with_deadline(asyncio.shield(dequeue), Context())
            raise

    async def _enqueue_or_undo(self, name: bytes, lease: int, value: bytes, context: Context) -> _QueueEntry:
        """Put the waiter's key, and arrange for its deletion if the call ends before the put has been answered."""
        # The put runs in its own task, which can outlive the call. Wait for a place in the write window before spawning
        # that task, so that the window also limits the number of such tasks.
        put = _queue_put(name, lease, value)
        account = context.account
        request = TxnRequest(success=[RequestOp(request_put=put), _range(RangeRequest(key=put.key, keys_only=True))])
        ticket = await self._kv.writes.admission.enter_window(account, [MeasuredWrite(DirectRequest(request, context))])
        enqueue = account.spawn(self._enqueue(name, request, context.principal))

        def leave_window(task: asyncio.Task[_QueueEntry]) -> None:
            is_applied = not task.cancelled() and task.exception() is None
            account.scheduler.writes.leave(ticket, is_applied=is_applied)

        enqueue.add_done_callback(leave_window)
        try:
            # Let the put finish even if this call is cancelled. `_undo_enqueue` needs the put's response to delete the
            # key.
            return await asyncio.shield(enqueue)
        except asyncio.CancelledError:
            self._clean_up(self._undo_enqueue(enqueue, account), account, _NAME_COPIES * len(name))
            raise

    async def _enqueue(self, name: bytes, request: TxnRequest, principal: int) -> _QueueEntry:
        response = await self._kv_without_timeout.txn(request, Context(principal=principal))
        (kv,) = response.responses[1].response_range.kvs
        lease = request.success[0].request_put.lease
        leader_key = LeaderKey(name=name, key=kv.key, rev=kv.create_revision, lease=lease)
        return _QueueEntry(leader_key, kv.mod_revision, kv.version)

    async def _find_predecessor(
        self, entry: LeaderKey, needs_read_index: bool, context: Context
    ) -> tuple[ResponseHeader, bytes | None]:
        """Return the header of a read, and the key just ahead of `entry` in the queue.

        The returned key is None if `entry` is the oldest key in the queue.

        Raises:
            KeyDeleted: If the key of `entry` was deleted, even if it has been created again.
        """
        query = _queue_range(entry.name)
        query.max_create_revision = entry.rev - 1
        query.sort_order = RangeRequest.DESCEND
        query.sort_target = RangeRequest.CREATE
        query.limit = 1
        query.keys_only = True
        query.serializable = not needs_read_index
        result = await self._kv.range(query, context)
        older = result.kvs
        # If the key still exists now, it also existed at the revision of `result`. A transaction with both reads would
        # scan the queue twice, because a transaction's cost is measured before it runs.
        own = await self._kv.range(RangeRequest(key=entry.key, keys_only=True, serializable=True), context)
        if not own.kvs or own.kvs[0].create_revision != entry.rev:
            raise KeyDeleted(entry.key)
        predecessor = older[0].key if older else None
        return result.header, predecessor

    async def _wait_for_delete(self, predecessor: bytes, own_key: bytes, *, after: int, context: Context) -> None:
        """Wait until either key is deleted, a compaction cancels the watches, or the caller loses a permission."""
        creates = [
            WatchCreateRequest(key=key, start_revision=after + 1, filters=[WatchCreateRequest.NOPUT])
            for key in (predecessor, own_key)
        ]
        deletions = _watch_events(self._watches, creates, context)
        with suppress(TimeoutError):
            async with aclosing(deletions), asyncio.timeout(None) as interrupt:
                self._blocked[interrupt] = context.principal, own_key
                try:
                    await anext(deletions, None)
                finally:
                    del self._blocked[interrupt]

    def _interrupt_unauthorized(self) -> None:
        """Wake the waiters that have lost the permission to write their key.

        A waiter that loses read access need not be woken here, because the watch service cancels its watch.
        """
        auth = self._backend.store.auth
        version = (auth.is_enabled, auth.revision)
        if version != self._auth_version:
            self._auth_version = version
            for interrupt, (principal, key) in self._blocked.items():
                if not interrupt.expired() and not auth.may_put(principal, [key]):
                    interrupt.reschedule(0)

    def _clean_up(self, cleanup: Coroutine[None, None, None], account: Account, size: int = 0) -> asyncio.Task[None]:
        """Run `cleanup` in a task that can outlive the client's call.

        `size` is the memory, in bytes, of the keys that the task holds.
        """
        task = asyncio.create_task(cleanup)
        self._cleanups.add(task)
        memory = Reservation(account, _CLEANUP_BYTES + size)
        charge = Counter({account.caller: _CLEANUP_BYTES + size})
        self._cleanup_bytes.update(charge)

        def forget(_task: object) -> None:
            self._cleanups.discard(task)
            self._cleanup_bytes -= charge
            memory.close()

        task.add_done_callback(forget)
        return task

    async def _undo_enqueue(self, enqueue: asyncio.Task[_QueueEntry], account: Account) -> None:
        """Wait for the put of a cancelled call, and then delete the key if no other call can be using it.

        The key is deleted if this call created it, or overwrote the key of another failed call. Otherwise the key
        stays. For example, the client may have retried with the same lease, and the retry's put may have been applied
        before this call's put. The retry may now be holding the lock through the same key.
        """
        try:
            entry = await enqueue
        except ApiError as error:
            drop_tracebacks(error)
            return
        if self._is_sole_user(entry):
            await self._dequeue(entry, account)

    def _is_sole_user(self, entry: _QueueEntry) -> bool:
        """Return whether all earlier calls that wrote the entry's key are known to have failed."""
        previous = (entry.leader_key.key, entry.leader_key.rev, entry.version - 1)
        return entry.version == 1 or previous in self._pending_deletes

    async def _dequeue(self, entry: _QueueEntry, account: Account) -> None:
        """Remove a waiter from its queue by deleting the entry's key.

        Calls for the same lock with the same lease share one key, so the key stays in two cases:

        - A later call has overwritten the key.
        - The key holds the lock, and an earlier call that wrote the key is not known to have failed.
        """
        pending_delete = (entry.leader_key.key, entry.leader_key.rev, entry.version)
        is_sole_user = self._is_sole_user(entry)
        if is_sole_user:
            self._pending_deletes.add(pending_delete)

        # Deletions go through the write window, to limit the memory that they use: many calls can fail at once, and
        # each deletion is copied several times on its way through the log. If this node cannot apply the log, the
        # deletion bypasses the window. The node would never see it finish, so it would keep its place in the window
        # forever.
        account = UNMETERED if self._backend.cannot_apply else account
        window = account.scheduler.writes
        units = write_units(1, 4 * len(entry.leader_key.key))
        ticket = window.try_enter(account, units)
        if ticket is None:
            ticket = await window.wait(account, units)

        try:
            with suppress(ApiError):  # if the node cannot write at all, the key stays until its lease expires
                while True:
                    with suppress(TooManyRequests, LeadershipLost):
                        await self._backend.write(_deletion(entry, unless_oldest=not is_sole_user))
                        return
                    await asyncio.sleep(_DEQUEUE_RETRY_S)
        finally:
            window.leave(ticket, is_applied=False)
            self._pending_deletes.discard(pending_delete)


def _deletion(entry: _QueueEntry, *, unless_oldest: bool) -> Entry:
    """Return a transaction that deletes a waiter's key, provided that no later call has overwritten the key.

    With `unless_oldest`, the transaction also leaves the key in place if it is the oldest in its queue. The oldest key
    holds the lock, possibly for an earlier call with the same lease.
    """
    key = entry.leader_key.key
    queue = _queue_range(entry.leader_key.name)
    delete = RequestOp(request_delete_range=DeleteRangeRequest(key=key))
    if unless_oldest:
        is_oldest = Compare(target=Compare.CREATE, result=Compare.GREATER, create_revision=entry.leader_key.rev - 1)
        is_oldest.key = queue.key
        is_oldest.range_end = queue.range_end
        delete = RequestOp(request_txn=TxnRequest(compare=[is_oldest], failure=[delete]))
    unchanged = Compare(target=Compare.MOD, key=key, mod_revision=entry.revision)
    return Entry(txn=TxnRequest(compare=[unchanged], success=[delete]), principal=INTERNAL_PRINCIPAL)


def _range(request: RangeRequest) -> RequestOp:
    return RequestOp(request_range=request)


class LockService:
    """Handlers of `v3lockpb.Lock`. A lock is held for as long as its key exists."""

    def __init__(self, kv: KvService, queues: WaitQueues) -> None:
        self._kv = kv
        self._queues = queues

    async def lock(self, request: LockRequest, context: Context) -> LockResponse:
        """Wait until the lock is acquired. If the request has no lease, the lock expires after a minute."""
        owner, header = await self._queues.wait(request.name, request.lease, b"", context)
        return LockResponse(header=header, key=owner.key)

    async def unlock(self, request: UnlockRequest, context: Context) -> UnlockResponse:
        """Release a lock by deleting its key."""
        response = await self._kv.delete_range(DeleteRangeRequest(key=request.key), context)
        return UnlockResponse(header=response.header)


class ElectionService:
    """Handlers of `v3electionpb.Election`. These elections are among clients and unrelated to the Paxos leader."""

    def __init__(self, kv: KvService, queues: WaitQueues, watches: WatchService) -> None:
        self._kv = kv
        self._queues = queues
        self._watches = watches

    async def campaign(self, request: CampaignRequest, context: Context) -> CampaignResponse:
        """Wait until this candidate is elected."""
        leader, header = await self._queues.wait(request.name, request.lease, request.value, context)
        return CampaignResponse(header=header, leader=leader)

    async def proclaim(self, request: ProclaimRequest, context: Context) -> ProclaimResponse:
        """Update the leader's value without a new election. Raises `ApiError` if the caller is not the leader."""
        leader = request.leader
        put = PutRequest(key=leader.key, value=request.value, lease=leader.lease)
        response = await self._txn_if_leader(leader, RequestOp(request_put=put), context)
        if not response.succeeded:
            raise ApiError(Code.FAILED_PRECONDITION, "election: not leader")
        return ProclaimResponse(header=response.header)

    async def resign(self, request: ResignRequest, context: Context) -> ResignResponse:
        """Give up leadership. The call also succeeds if the leadership was already lost."""
        delete = DeleteRangeRequest(key=request.leader.key)
        response = await self._txn_if_leader(request.leader, RequestOp(request_delete_range=delete), context)
        return ResignResponse(header=response.header)

    async def leader(self, request: LeaderRequest, context: Context) -> LeaderResponse:
        """Return the current leader's key and value, or raise `ApiError` if there is no leader."""
        response = await self._find_leader(_queue_range(request.name), context)
        if not response.HasField("kv"):
            raise ApiError(Code.NOT_FOUND, "election: no leader")
        return response

    async def observe(self, requests: AsyncIterator[LeaderRequest], context: Context) -> AsyncIterator[LeaderResponse]:
        """Stream the current leader's value, then every change of leader or value, until cancelled."""
        request = await anext(requests, None)
        while request is not None:
            with closing(Reservation(context.account, _NAME_COPIES * len(request.name))), suppress(Compacted):
                async with aclosing(self._observe_until_compacted(request.name, context)) as proclamations:
                    async for proclamation in proclamations:
                        yield proclamation
                        # The response is no longer charged to the account, so do not keep it in memory while the stream
                        # is idle.
                        del proclamation

    async def _observe_until_compacted(self, name: bytes, context: Context) -> AsyncGenerator[LeaderResponse]:
        """Yield the current leader, and then each change of leader or value, until the watch is canceled.

        Between changes, only the leader's key is kept in memory, because values may be large and there may be many
        observers.
        """
        queue = _queue_range(name)
        first = await self._find_leader(queue, context)
        leader_key = first.kv.key
        start_revision = first.header.revision + 1
        create = WatchCreateRequest(key=queue.key, range_end=queue.range_end, start_revision=start_revision)
        with closing(Reservation(context.account, len(leader_key))) as reservation:
            if leader_key:
                yield first
            del first
            async with aclosing(_by_revision(_watch_events(self._watches, [create], context))) as revisions:
                async for header, events in revisions:
                    response = await self._leader_if_changed(name, leader_key, header, events, context)
                    if response is not None:
                        leader_key = response.kv.key
                        reservation.set(len(leader_key))
                        if leader_key:
                            yield response
                    del header, events, response

    async def _leader_if_changed(
        self, name: bytes, leader_key: bytes, header: ResponseHeader, events: Iterable[Event], context: Context
    ) -> LeaderResponse | None:
        """Return the leader after the events of one revision, or None if the leader and its value are unchanged.

        Raises:
            Compacted: If the new leader cannot be read, because the revision has been compacted.
        """
        if leader_key:
            event = next((event for event in events if event.kv.key == leader_key), None)
            if event is None:
                return None
            if event.type == Event.PUT:
                return LeaderResponse(header=header, kv=event.kv)
        queue = _queue_range(name)
        queue.revision = header.revision
        # No read index is needed: this node produced the watch event, so it has applied that revision.
        queue.serializable = True
        successor = await self._find_leader(queue, context)
        successor.header.CopyFrom(header)
        return successor

    async def _find_leader(self, queue: RangeRequest, context: Context) -> LeaderResponse:
        """Read the oldest key of a queue. If the queue is empty, the response has only a header."""
        query = RangeRequest(sort_order=RangeRequest.ASCEND, sort_target=RangeRequest.CREATE, limit=1)
        query.MergeFrom(queue)
        response = await self._kv.range(query, context)
        return LeaderResponse(header=response.header, kv=response.kvs[0] if response.kvs else None)

    async def _txn_if_leader(self, leader: LeaderKey, operation: RequestOp, context: Context) -> TxnResponse:
        if not leader.key:
            raise ApiError(Code.INVALID_ARGUMENT, '"leader" field must be provided')
        key_exists = Compare(target=Compare.CREATE, key=leader.key, create_revision=leader.rev)
        return await self._kv.txn(TxnRequest(compare=[key_exists], success=[operation]), context)


async def _by_revision(
    responses: AsyncGenerator[WatchResponse],
) -> AsyncGenerator[tuple[ResponseHeader, Iterator[Event]]]:
    """Yield the events of each revision, with a header that has that revision."""
    async with aclosing(responses):
        async for response in responses:
            for revision, events in groupby(response.events, key=lambda event: event.kv.mod_revision):
                response.header.revision = revision
                yield response.header, events
                del events  # noqa: B031 - it refers to the response
            # The response is no longer charged to the account, so do not keep it in memory while the stream is idle.
            del response
