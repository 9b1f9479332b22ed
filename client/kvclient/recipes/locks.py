"""Distributed locks and leader elections, compatible with etcd's `clientv3/concurrency` package.

A *contender* is a client that holds the lock or waits for it. Each contender has a key in the lock's *queue*, as
`kvcommon.lock_keys` describes. A crashed contender leaves the queue when its lease expires.

The first contender holds the lock, and its create revision is the fencing token. A waiter watches only the key just
ahead of its own key, so a release wakes one waiter. An election is a lock whose key carries a value. A client
with many contenders for one lock follows the queue once for all of them (see `_queue_cache`).

Unrelated keys can lie under NAME/ too, such as the keys of the lock NAME/part. etcd's clients treat such keys as part
of the queue and wait for them, but this client skips them.
"""

import asyncio
import logging
import math
import os
from collections.abc import Awaitable, Callable, Generator, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from types import EllipsisType
from typing import Any, Final, Generic, Self

from kvcommon import lock_keys
from kvcommon.lock_keys import PERMIT, READER
from kvproto.etcd import rpc_pb2 as rpc

from kvclient._connection.calls import TXN_METHOD, Call, grant_operation, range_, strip_namespace
from kvclient._connection.context import STALL_TIMEOUT_MAX_S
from kvclient._connection.manager import INTERRUPTED_WAIT_S, ConnectionManager
from kvclient.api.keep_alive import CLOCK_CHECK_S, KeepAlive, clock
from kvclient.api.lease import AsyncLeaseHolder, Mutex, Use
from kvclient.api.watch import AsyncWatch, WatchCursor
from kvclient.errors import (
    ClusterChanged,
    Code,
    Compacted,
    DeadlineExceeded,
    KvError,
    LeaseLost,
    NotAcquired,
    Unavailable,
    UnknownOutcome,
)
from kvclient.model.arguments import DEFAULT_TIMEOUT_S, Duration, to_lease_ttl_s, to_wait_s
from kvclient.model.keys import KeyRange, Text, prefix_range, single_key, to_bytes, to_printable
from kvclient.model.misuse import Reminder
from kvclient.model.reports import Contender
from kvclient.model.results import KeyValue, RangeResult, V
from kvclient.model.values import Codec, UndecodableValue, decode_kv, encode_value
from kvclient.recipes._contenders import is_contender, is_intact
from kvclient.recipes._description import describe, format_holder
from kvclient.recipes._put_once import put_once
from kvclient.recipes._queue_cache import Contenders, QueueCache
from kvclient.recipes.informer import AsyncObserver, Informer
from kvclient.shared.backoff import CALLER_PATIENCE_S
from kvclient.shared.clock import remaining_s
from kvclient.shared.process import start_task

logger = logging.getLogger(__name__)

_HOLDERS_NAMED_MAX: Final = 5
_KEYS_PER_WATCH: Final = 32  # a watch of one key costs about as much as the events of this many keys in a queue
_LENIENT_TEXT = Codec[Any](encode=str.encode, decode=lambda raw: raw.decode(errors="backslashreplace"))


def reserved_range(name: Text, namespace: bytes) -> KeyRange:
    """Return the keys that belong to the lock, election or group `name`."""
    if not name:
        raise ValueError("a lock, election or group needs a non-empty name")
    return prefix_range(lock_keys.queue_prefix(namespace + to_bytes(name)))


async def _first_contender(connections: ConnectionManager, queue: KeyRange, kvs: Iterable[KeyValue]) -> KeyValue | None:
    for kv in kvs:
        if await is_contender(connections, queue, kv):
            return kv
    return None


def _enqueue_call(queue: KeyRange, puts: Sequence[rpc.PutRequest], ttl_s: int) -> Call[tuple[int, bool]]:
    """Build an idempotent call that creates a contender's keys and their lease.

    `puts[0]` must write the contender's key in the queue. The call returns that key's create revision, and whether the
    queue is known to have been empty.
    """

    def parse(response: rpc.TxnResponse) -> tuple[int, bool]:
        first = response.responses[0]
        if not response.succeeded:  # an earlier attempt has created the key
            return first.response_range.kvs[0].create_revision, False
        # Counting the queue's keys is a kvstore extension, which is sent only on the session stream. After a unary
        # call, the response has no count, and it is unknown whether the queue was empty.
        is_alone = first.HasField("response_count") and first.response_count.count == 0
        return response.header.revision, is_alone

    put = puts[0]
    count = rpc.RequestOp(request_count=rpc.RangeRequest(key=queue.key, range_end=queue.range_end))
    request = rpc.TxnRequest(
        compare=[rpc.Compare(key=put.key, target="CREATE", result="EQUAL", create_revision=0)],
        success=[count, grant_operation(ttl_s, put.lease), *(rpc.RequestOp(request_put=each) for each in puts)],
        failure=[rpc.RequestOp(request_range=rpc.RangeRequest(key=put.key))],
    )
    return Call(TXN_METHOD, request, rpc.TxnResponse, parse, is_read=False, grants_leases=True)


async def _find_holder(connections: ConnectionManager, queue: KeyRange) -> KeyValue | None:
    """Return the key of the first contender, or None if the queue is empty."""
    for limit in (1, 0):  # Read only the oldest key first. If that key is not a contender, read all keys (limit 0).
        response = await connections.run_unary(_by_create_revision(queue, "ASCEND", limit=limit), None)
        holder = await _first_contender(connections, queue, response)
        if holder is not None or not response.more:
            break
    return holder


async def list_contenders(connections: ConnectionManager, queue: KeyRange, kvs: Sequence[KeyValue]) -> list[Contender]:
    """Return the contenders among a queue's keys, which must be sorted by create revision."""
    descriptions = {}
    limits = {}
    for kv in kvs:
        if match := lock_keys.DESCRIPTION_KEY.fullmatch(kv.key):
            descriptions[match["key"]] = kv.value
            limits[match["key"]] = int(match["limit"] or 1)

    contenders: list[Contender] = []
    is_blocked = False
    for kv in kvs:
        if not await is_contender(connections, queue, kv):
            continue
        is_shared = kv.value in (READER, PERMIT)
        if contenders and not (is_shared and kv.value == contenders[0].kv.value):
            is_blocked = True
        # A semaphore's contender holds a permit if the number of contenders ahead of it is below its limit. Each
        # contender records its own limit in the name of its description key. If that key is missing, assume 1.
        holds = not is_blocked and (kv.value != PERMIT or len(contenders) < limits.get(kv.key, 1))
        contenders.append(Contender(kv, descriptions.get(kv.key, b"") if is_shared else kv.value, holds))
    return contenders


async def _format_holders(connections: ConnectionManager, queue: KeyRange, kvs: Sequence[KeyValue]) -> list[str]:
    """Return the key and description of each contender that is known to hold the lock.

    `kvs` are the queue's keys, oldest first.
    """
    contenders = await list_contenders(connections, queue, kvs)
    return [format_holder(each.kv.key, each.description) for each in contenders if each.holds]


async def _explain_refusal(connections: ConnectionManager, queue: KeyRange, create_revision: int) -> str | None:
    """Return a phrase that says who holds the lock, or None if a request fails.

    Only the contenders whose keys were created before `create_revision` are considered.
    """
    with suppress(KvError):
        # Read only the oldest keys first. If they include no holder, read all keys (limit 0).
        for limit in (4 * _HOLDERS_NAMED_MAX, 0):
            call = _by_create_revision(queue, "ASCEND", limit=limit, up_to=create_revision - 1)
            page = await connections.run_unary(call, None)
            names = await _format_holders(connections, queue, page.kvs)
            if names or not page.more:
                break
        others = " and others" if len(names) > _HOLDERS_NAMED_MAX else ""
        return f"held by {', '.join(names[:_HOLDERS_NAMED_MAX])}{others}" if names else "its holder has just left"
    return None


def _by_create_revision(queue: KeyRange, order: str, *, limit: int, up_to: int = 0) -> Call[RangeResult]:
    """Build a call that reads the queue's keys, sorted by create revision.

    Args:
        order: "ASCEND" or "DESCEND".
        limit: The most keys to read, or 0 for no limit.
        up_to: The highest create revision to include, or 0 for no bound.
    """
    call = range_(queue, limit=limit)
    call.request.MergeFrom(rpc.RangeRequest(sort_target="CREATE", sort_order=order, max_create_revision=up_to))
    return call


class AsyncLock(AsyncLeaseHolder):
    """The asyncio version of `Lock`, returned by `AsyncClient.lock`.

        async with client.lock("nightly-report", ttl=10) as lock:
            await write_report(token=lock.fencing_token)

    If the lock is lost, the block is cancelled and `LeaseLost` is raised.
    """

    _noun = "lock"
    _truth_advice = "take it with acquire(), `with` or `async with`, and test is_held instead"

    def __init__(
        self,
        connections: ConnectionManager,
        name: Text,
        *,
        ttl_s: Duration,
        wait_s: Duration | None,
        value: Text = b"",
        limit: int = 1,
        holder: Text | EllipsisType | None = None,
        namespace: bytes = b"",
    ) -> None:
        super().__init__(connections, ttl_s=ttl_s, timeout_s=connections.context.timeout_s)
        self._queue = reserved_range(name, namespace)
        self._namespace = namespace
        self._name = name
        self._value = to_bytes(value)
        self._holder = holder if isinstance(holder, EllipsisType) else to_bytes(b"" if holder is None else holder)
        self._wait_s = to_wait_s(wait_s)
        self._limit = limit  # how many contenders may hold the lock at once; 0 for a reader, which has no limit
        self._create_revision = 0  # the fencing token; 0 until the lock is first acquired
        self._cache: QueueCache | None = None  # set while this object is in the queue

    @property
    def key(self) -> bytes:
        """The key that represents this holder, relative to the lock's namespace if it has one."""
        return self._stored_key.removeprefix(self._namespace)

    @property
    def _stored_key(self) -> bytes:
        return lock_keys.contender_key(self._queue.key, self.lease_id)

    @property
    def fencing_token(self) -> int:
        """A number that increases with each new holder.

        Send it with every request to the protected resource. The resource should reject a token lower than the
        highest it has seen, because the sender has lost the lock. That test does not apply to the permits of a
        semaphore or to read locks, whose simultaneous holders have different tokens.

        Raises:
            RuntimeError: If the lock has never been acquired.
        """
        if not self._create_revision:
            raise RuntimeError("the lock has not been acquired; use a with block or call acquire()")
        return self._create_revision

    async def locked(self) -> bool:
        """Ask the cluster whether any client holds a lock of this name.

        To find out whether this object holds the lock, use `is_held`.

        Raises:
            KvError: If the request fails.
        """
        holder = await _find_holder(self._connections, self._queue)
        return holder is not None

    async def acquire(self, blocking: bool = True, timeout: Duration | EllipsisType | None = ...) -> bool:
        """Take the lock, like `threading.Lock.acquire`. Threads or tasks may share one lock object.

        `timeout` also limits the wait during an outage, but the call can overrun it for two reasons. Each request is
        allowed at least about 2 s, so that it can fail over to another node. And a client that has not reached the
        cluster yet is allowed up to 5 s to connect and log in. Neither allowance extends beyond the client's own
        timeout. If connecting and logging in need more time, raise both `timeout` and the client's timeout.

        Args:
            blocking: If False, give up at once if the lock is taken.
            timeout: How long to wait for the lock. The default is the `timeout` that the lock was created with. None or
                -1 waits for other holders without limit, and 0 does not wait for them. With None, -1 or 0, the requests
                are limited by the client's timeout.

        Returns:
            True if the lock is now held. False if someone else still held it when this client last checked.

        Raises:
            ValueError: If `timeout` is negative but not -1, or is combined with `blocking=False`.
            LeaseLost: If the lock's lease was lost while waiting.
            ClientClosed: If another thread or task closes the client. The caller has then left the queue.
            KvError: If a request fails, for example because the cluster is unreachable.
        """
        return await self._acquire(Use(asyncio.current_task()), blocking=blocking, timeout=timeout)

    async def release(self) -> None:
        """Free the lock; call this even if it was lost. If the cluster is unreachable, the lock is left to expire.

        Raises:
            RuntimeError: If the lock has not been acquired, or has already been released.
        """
        self._connections.check_loop()
        if not self._is_acquired:
            raise RuntimeError("cannot release a lock that has not been acquired")
        await self._release()

    async def _take(self, use: Use) -> None:
        async with self._connections.interrupted_by_close():
            await self._enqueue_and_wait(use, self._wait_s, names_holders=True)

    async def _acquire(self, use: Use, *, blocking: bool, timeout: Duration | EllipsisType | None) -> bool:
        if blocking not in (True, False):
            raise TypeError(f"blocking must be True or False; to limit the wait, write acquire(timeout={blocking!r})")
        if not blocking and timeout not in (..., None, -1):
            raise ValueError("cannot specify a timeout for a non-blocking call")

        if isinstance(timeout, EllipsisType):
            wait_s = self._wait_s
        elif timeout == -1:
            wait_s = None
        else:
            wait_s = to_wait_s(timeout)

        try:
            async with self._connections.interrupted_by_close():
                await self._enqueue_and_wait(use, wait_s if blocking else 0, names_holders=False)
        except NotAcquired:
            return False
        return True

    async def _enqueue_and_wait(self, use: Use, wait_s: float | None, *, names_holders: bool) -> None:
        """Join the queue and wait for the lock. Raise `NotAcquired` after `wait_s`.

        If `names_holders` is true, the error's message says who holds the lock.

        Threads or tasks that share this object take turns: each holds `_mutex` until it releases the lock.
        """
        wait_until = math.inf if wait_s is None else clock() + wait_s
        self._connections.check_loop()
        self._reset_if_forked()
        try:
            async with asyncio.timeout(wait_s):
                await self._mutex.acquire()
        except TimeoutError:
            message = f"not acquired within {wait_s} s; this lock object is in use"
            raise self._error(NotAcquired, Code.DEADLINE_EXCEEDED, message) from None

        self._owner = use
        deadline = clock() + self._timeout_s  # covers all requests up to and including the first read of the queue
        requests_until = wait_until
        # A client that has not reached the cluster yet also needs time to resolve a host name, connect and log in.
        if not self._connections.context.cluster.id:
            requests_until = max(wait_until, clock() + self._connections.context.first_contact_s)

        def answer_by(at_least_s: float) -> float:
            """Return the deadline for the next request.

            If `wait_s` is positive, the request may normally take until the caller's wait for the lock ends. If that is
            less than `at_least_s` from now, the request gets `at_least_s` instead. In both cases, the result is capped
            at `deadline`.

            If `wait_s` is 0 or None, the result is simply `deadline`. A `wait_s` of 0 means only that the caller does
            not wait for other holders, so it must not shorten the requests.
            """
            return min(deadline, max(requests_until, clock() + at_least_s)) if wait_s else deadline

        failover_s = self._connections.context.one_failover_s
        keep_alive = KeepAlive(self._connections, ttl_s=self._ttl_s)
        self._keep_alive = keep_alive
        cache = QueueCache.join(self._connections, self._queue)
        self._cache = cache
        try:
            call = _enqueue_call(self._queue, self._puts(), self._ttl_s)
            create_revision, is_alone = await keep_alive.start(answer_by(failover_s) - clock(), call)
            keep_alive.follow(self._stored_key, create_revision=create_revision)
            if not is_alone:
                waiting = self._wait_until_first(cache, create_revision, wait_until, answer_by(failover_s))
                with self._announcing_wait(create_revision):
                    await keep_alive.run_while_held(waiting)
        except BaseException as error:
            leave_s = INTERRUPTED_WAIT_S
            # After `NotAcquired`, this contender's key is certainly in the queue. Allow enough time to remove the key
            # even if the request has to fail over to another node.
            if isinstance(error, NotAcquired):
                deadline = clock() + self._timeout_s
                leave_s = failover_s
            if self._owner is use:  # after Ctrl-C, `_abandon` may already have released the lease
                leave_by = answer_by(leave_s)
                leaving = self._leave_queue(error, wait_until=leave_by, revoke_by=deadline + failover_s)
                if names_holders and isinstance(error, NotAcquired):
                    raise await self._name_holders_while(leaving, create_revision, deadline=leave_by) from None
                await leaving
            raise
        self._create_revision = create_revision
        self._is_acquired = True
        keep_alive.subject = f"the {self._noun} {to_printable(to_bytes(self._name))}"

    @contextmanager
    def _announcing_wait(self, create_revision: int) -> Iterator[None]:
        """While the block runs, look up who holds the lock and report it to the client's `on_lock_wait` hook.

        Nothing is reported if the block ends within `lock_wait_quiet_s`.
        """
        report = self._connections.context.on_lock_wait
        if report is None:
            yield
            return

        async def announce() -> None:
            await asyncio.sleep(self._connections.context.lock_wait_quiet_s)
            holders = await _explain_refusal(self._connections, self._queue, create_revision)
            name = to_printable(to_bytes(self._name))
            report(f"waiting for the {self._noun} {name}; {holders or 'its holder could not be looked up'}")

        task = start_task(announce())
        try:
            yield
        finally:
            task.cancel()

    def _puts(self) -> list[rpc.PutRequest]:
        """Return the puts that create this contender's keys.

        If the contender has a description, the last put stores it, together with the current time.
        """
        key = self._stored_key
        values = {key: self._value}
        if description := describe(self._holder):
            # A reader or a permit needs its first key's value for `READER` or `PERMIT`.
            values[lock_keys.description_key(key, limit=self._limit) if self._value else key] = description
        return [rpc.PutRequest(key=key, value=value, lease=self.lease_id) for key, value in values.items()]

    async def _leave_queue(self, error: BaseException, *, wait_until: float, revoke_by: float) -> None:
        """Revoke the lease after `error`, which removes this contender from the queue.

        If the acquisition ran out of time, this method waits for the revocation only until `wait_until`. The revocation
        then continues in the background, and the client's `close` waits for it until `revoke_by` at the latest.
        """
        keep_alive = self._require_keep_alive()
        await self._release_after_failure(error, deadline=wait_until)
        if isinstance(error, NotAcquired | UnknownOutcome | Unavailable | DeadlineExceeded):
            # A script that has failed to get the lock is likely to close its client next. If `close` cancelled the
            # revocation, the key would stay in the queue, and could block the lock for a whole TTL.
            keep_alive.revoke_before_close(min(revoke_by, clock() + DEFAULT_TIMEOUT_S))

    async def _name_holders_while(self, leaving: Awaitable[None], create_revision: int, *, deadline: float) -> KvError:
        """Look up who holds the lock while awaiting `leaving`, and return a `NotAcquired` that lists the holders.

        `leaving` removes this contender from the queue. The lookup is needed because a waiter watches only the
        contenders just ahead of it, and so does not know who holds the lock. If the lookup is still running when
        `leaving` finishes, wait at most `CALLER_PATIENCE_S` longer for it, and never beyond `deadline`.
        """
        lookup = start_task(_explain_refusal(self._connections, self._queue, create_revision))
        try:
            await leaving
            await asyncio.wait([lookup], timeout=min(CALLER_PATIENCE_S, deadline - clock()))
            explanation = lookup.result() if lookup.done() else None
        finally:
            lookup.cancel()
        explanation = explanation or "its holder could not be looked up in time"
        return self._error(NotAcquired, Code.DEADLINE_EXCEEDED, f"not acquired within {self._wait_s} s; {explanation}")

    async def _release(self) -> None:
        """Revoke the lease, which deletes the key from the queue. Then let the next thread or task use this object."""
        owner = self._owner
        if self._pid != os.getpid():
            return
        try:
            await super()._release()
        finally:
            # If two calls of `_release` overlap, only the first to get here may release the mutex.
            if owner is not None and self._owner is owner:
                self._owner = None
                self._mutex.release()
                if self._cache is not None:
                    self._cache.leave()
                    self._cache = None

    async def _wait_until_first(
        self, cache: QueueCache, create_revision: int, wait_until: float, deadline: float
    ) -> None:
        """Wait until no earlier contender blocks this contender. Raise `NotAcquired` at time `wait_until`.

        The first read of the queue may take until `deadline`, so that even a caller who does not wait gets an answer.
        """
        deadline = max(deadline, wait_until)
        # If the cache is late, half of the time remains for reading the queue without it.
        is_cached = await cache.catch_up(create_revision, min(self._timeout_s, (deadline - clock()) / 2))
        is_admitted = is_cached and await self._wait_in_cache(cache, create_revision, wait_until, deadline)
        if not is_admitted:
            await self._wait_alone(create_revision, wait_until, deadline)

    async def _wait_in_cache(self, cache: QueueCache, create_revision: int, wait_until: float, deadline: float) -> bool:
        """Do as `_wait_until_first`, with the client's copy of the queue. Return False if the copy cannot tell."""
        was_blocked = cache.is_blocked(create_revision, limit=self._limit)
        try:
            async with asyncio.timeout(None if wait_until == math.inf else wait_until - clock()):
                await cache.wait_while_blocked(create_revision, limit=self._limit)
        except TimeoutError:
            raise self._not_acquired() from None
        if not cache.has(self._stored_key, create_revision):
            return False

        # The copy may be too old to show that this contender's key was deleted, and that others have passed it.
        left_s = remaining_s(wait_until if was_blocked else deadline, clock())
        try:
            own = await self._connections.run(range_(single_key(self._stored_key)), min(self._timeout_s, left_s))
        except (Unavailable, DeadlineExceeded):
            if clock() < wait_until:
                return False
            if was_blocked:
                raise self._not_acquired() from None
            raise
        self._require_own_key_first(own.kvs)
        return True

    async def _wait_alone(self, create_revision: int, wait_until: float, deadline: float) -> None:
        """Do as `_wait_until_first`, by reading the queue and watching the contenders just ahead."""
        is_first_look = True
        # Read this contender's keys and the keys of the `_limit` contenders ahead of it. Each contender has up to
        # two keys: its key in the queue, and possibly a key for its description. A limit of 0 reads all keys.
        limit = 2 * (self._limit + 1) if self._limit else 0
        while is_first_look or clock() < wait_until:
            call = _by_create_revision(self._queue, "DESCEND", limit=limit, up_to=create_revision)
            answer_by = deadline if is_first_look else wait_until
            left_s = remaining_s(answer_by, clock())
            try:
                page = await self._connections.run(call, min(self._timeout_s, left_s))
                kvs = [kv for kv in page.kvs if not kv.key.startswith(self._stored_key + b"/")]
                ahead = await self._contenders(kvs[1:])
            except (Unavailable, DeadlineExceeded):
                if is_first_look and clock() >= wait_until:
                    raise
                # A call can fail without yielding to the event loop, and this retry loop would then starve all other
                # tasks.
                await asyncio.sleep(0)
                continue  # Retry. This contender keeps its place in the queue as long as its lease is alive.

            self._require_own_key_first(kvs)
            is_page_full = len(page.kvs) == limit
            if is_page_full and len(ahead) < self._limit:
                limit = 0  # unrelated keys took up part of the page, so more contenders may follow
                continue

            if self._limit:
                ahead = ahead[: self._limit]
            blockers = self._blockers(ahead)
            if not blockers:
                return
            is_first_look = False
            if clock() < wait_until:
                await self._wait_for_change(blockers, page, deadline=wait_until)

        raise self._not_acquired()

    def _not_acquired(self) -> KvError:
        return self._error(NotAcquired, Code.DEADLINE_EXCEEDED, f"not acquired within {self._wait_s} s")

    def _require_own_key_first(self, kvs: Sequence[KeyValue]) -> None:
        """Raise `LeaseLost` unless `kvs` starts with this contender's key, still attached to its lease."""
        if not kvs or kvs[0].key != self._stored_key or kvs[0].lease != self.lease_id:
            raise self._error(LeaseLost, Code.NOT_FOUND, f"{to_printable(self._stored_key)} was deleted")

    async def _contenders(self, kvs: Sequence[KeyValue]) -> list[KeyValue]:
        """Return the contenders among `kvs`. Warn about other keys, except keys of a nested name such as NAME/part."""
        contenders = []
        strays = []
        for kv in kvs:
            if await is_contender(self._connections, self._queue, kv):
                contenders.append(kv)
            elif b"/" not in kv.key.removeprefix(self._queue.key):
                strays.append(kv.key)
        if strays:
            logger.warning(
                "ignoring %s, which is not a holder or waiter of the lock; do not store data under a lock's prefix",
                to_printable(strays[0]),
            )
        return contenders

    def _blockers(self, ahead: Sequence[KeyValue]) -> Sequence[KeyValue]:
        """Return the contenders to wait for. If there are none, the lock is acquired.

        At least one of the returned contenders must leave before the lock can be acquired. `ahead` holds the preceding
        contenders, nearest first, but no more than `_limit`. `Contenders.blocks` applies the same rule to a client's
        copy of the queue.
        """
        if len(ahead) == self._limit:
            return ahead
        # Only contenders of one kind share the lock: a reader waits for a writer, and a permit for a plain lock.
        return [contender for contender in ahead if contender.value != self._value][:1]

    async def _wait_for_change(self, blockers: Sequence[KeyValue], page: RangeResult, *, deadline: float) -> None:
        """Wait until one of `blockers` changes after `page` was read. May return early, so the caller must check."""
        # Someone may have overwritten a blocker's key, and so detached the key from its lease. The key then stops
        # blocking when the lease expires, but is not deleted, so the watch gets no event. Poll in that case.
        must_poll = not all(is_intact(self._queue, kv) for kv in blockers)
        if must_poll:
            deadline = min(deadline, clock() + CLOCK_CHECK_S)

        keys = {kv.key for kv in blockers}
        # A semaphore's waiter has several blockers. One watch of the whole queue covers them, but if every waiter of a
        # long queue used such a watch, each event would be sent to all of them.
        is_queue_short = len(keys) > 1 and page.count < _KEYS_PER_WATCH * len(keys)
        key_ranges = [self._queue] if is_queue_short else [single_key(kv.key) for kv in blockers]
        watchers = [start_task(self._watch(each, keys, since=page.revision)) for each in key_ranges]
        wait_s = None if deadline == math.inf else deadline - clock()
        try:
            done, _ = await asyncio.wait(watchers, timeout=wait_s, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for watcher in watchers:
                watcher.cancel()
            await asyncio.gather(*watchers, return_exceptions=True)
        for watcher in done:
            watcher.result()

    async def _watch(self, key_range: KeyRange, keys: set[bytes], *, since: int) -> None:
        """Watch `key_range` until one of `keys` changes after revision `since`, or the watch cannot go on.

        Also return after many events of other keys, which suggest that the queue has become long.
        """
        events_left = _KEYS_PER_WATCH * len(keys)
        cursor = WatchCursor(key_range, start_revision=since + 1, prev_kv=False)
        # To detect a dead server, the watch sends a probe after `silence_s` without data, and waits another `silence_s`
        # for the answer. Aim for half the TTL, so that detection takes about one TTL. A dead server then delays a
        # waiter about as long as a dead lock holder would. The value has a lower bound here, and `AsyncWatch` caps it.
        silence_s = max(self._ttl_s / 2, STALL_TIMEOUT_MAX_S)
        watch: AsyncWatch = AsyncWatch(self._connections, cursor, timeout_s=self._timeout_s, silence_max_s=silence_s)
        with suppress(Compacted, Unavailable, DeadlineExceeded):
            try:
                async for event in watch:
                    events_left -= 1
                    if event.key in keys or not events_left:
                        return
            finally:
                await watch.close()

    def _error(self, kind: type[KvError], code: Code, message: str) -> KvError:
        message = f"{to_printable(to_bytes(self._name))}: {message}"
        return kind(code=code, message=message, endpoint=self._connections.context.endpoints[0])


class _LeaderObserver(AsyncObserver[KeyValue[V] | None], Generic[V]):
    """Yields an election's leader, the first contender in its queue, whenever the leader or its value changes.

    This class sometimes needs a fresh listing of the keys: to poll, and when the watch turns out to be behind. To get
    a listing, it closes the informer's watch. That makes the next `Informer.advance` list the keys at once, instead of
    waiting for an event.
    """

    def __init__(
        self, connections: ConnectionManager, queue: KeyRange, decode: Callable[[KeyValue | None], KeyValue[V] | None]
    ) -> None:
        self._contenders = Contenders(queue)
        informer = Informer(connections, self._contenders)
        super().__init__(informer, lambda kvs: decode(kvs[0] if kvs else None))
        self._connections = connections
        self._queue = queue

    async def _next_change(self) -> list[KeyValue]:
        informer = self._informer
        while await informer.advance(coalesce=True):
            try:
                leader = await _first_contender(self._connections, self._queue, self._contenders.oldest_first())
                kvs = [] if leader is None else [leader]
                # A change that came from watch events may be old if the consumer is slow. Confirm it before reporting
                # it, so that the consumer is not given a former leader.
                is_listed = informer.watch.revision <= informer.listed_revision
                is_confirmed = is_listed or (self._is_change(kvs) and await self._is_unchanged(leader))
            except KvError as error:
                await informer.recover_from(error)
                continue
            except asyncio.CancelledError:
                # `advance` has already consumed the events of this change, but the change has not been reported. Close
                # the watch, so that the next call lists the keys again instead of waiting for another event.
                await informer.watch.close()
                raise

            # If the leader's key was overwritten without its lease, the key is not deleted when that lease expires. No
            # event reports the expiry, so poll for it. Closing the watch makes the next `advance` list the keys again.
            must_poll = leader is not None and not is_intact(self._queue, leader)
            if must_poll:
                await informer.watch.close()
            if self._is_change(kvs):
                if is_confirmed:
                    return kvs
                await informer.watch.close()
            elif must_poll:
                await asyncio.sleep(CLOCK_CHECK_S)
        raise StopAsyncIteration

    async def _is_unchanged(self, leader: KeyValue | None) -> bool:
        """Return whether the key of `leader` is stored as it was seen. If so, it still leads: no key can pass it."""
        if leader is None:
            return False
        stored = await self._connections.run_unary(range_(single_key(leader.key)), None)
        return leader in stored.kvs


class AsyncElection(Generic[V]):
    """The asyncio version of `Election`, returned by `AsyncClient.election`."""

    def __init__(
        self, connections: ConnectionManager, name: Text, *, ttl_s: Duration, namespace: bytes, values: Codec[V]
    ) -> None:
        self._values = values
        self._connections = connections
        self._name = name
        self._ttl_s = to_lease_ttl_s(ttl_s)
        self._queue = reserved_range(name, namespace)
        self._namespace = namespace

    def campaign(self, value: V | str, *, timeout: Duration | None = None) -> "AsyncLeadership[V]":
        """Wait until this client is the leader. With asyncio, use `async with` or `await`.

        The leadership lasts until it is released, its `with` block ends, its lease is lost or its key is deleted.

        Args:
            value: What observers see while this client leads, such as its address, in the client's `values` format.
            timeout: How long to wait for the leadership, as for `Client.lock`.

        Raises:
            NotAcquired: If another client still leads after `timeout`.
            ClientClosed: If another thread or task closes the client. The candidate has then left the queue.
        """
        options = {"ttl_s": self._ttl_s, "wait_s": timeout, "namespace": self._namespace}
        return AsyncLeadership(self._connections, self._name, value, self._values, **options)

    async def leader(self) -> KeyValue[V] | None:
        """Return the leader's key and value, or None if there are no candidates.

        A value that the client's `values` format cannot decode is returned as text.
        """
        holder = await _find_holder(self._connections, self._queue)
        return self._decode(holder)

    def observe(self) -> AsyncObserver[KeyValue[V] | None]:
        """Return an iterator that yields the current leader, and then each change. It yields None if nobody leads.

        A slow consumer may skip intermediate leaders but always receives the latest.
        """
        return _LeaderObserver(self._connections, self._queue, self._decode)

    def _decode(self, kv: KeyValue | None) -> KeyValue[V] | None:
        if kv is None:
            return None
        kv = strip_namespace(kv, self._namespace)
        try:
            return decode_kv(self._values, kv)
        except UndecodableValue:  # someone has overwritten the key; that must not make every observer fail
            return decode_kv(_LENIENT_TEXT, kv)


@dataclass
class _Proclamations:
    """The calls of `proclaim` during one leadership, numbered from 1.

    Each write is conditional on the key's mod revision, so concurrent writes would make each other fail. The calls
    therefore take turns. When a call gets its turn, it writes the value of the newest call instead of its own value.
    That one write covers all the calls that were waiting, so no backlog builds up.
    """

    turn: Mutex = field(default_factory=Mutex)
    newest_number: int = 0
    newest_value: bytes = b""
    written_number: int = 0
    written_revision: int = 0
    is_lost: bool = False


class AsyncLeadership(AsyncLock, Generic[V]):
    """An `AsyncLock` that publishes a value, returned by `AsyncElection.campaign`."""

    _noun = "leadership"
    _truth_advice = "test is_held instead; with asyncio, start it with `await` or `async with`"

    def __init__(
        self, connections: ConnectionManager, name: Text, value: V | str, values: Codec[V], **options: Any
    ) -> None:
        super().__init__(connections, name, value=encode_value(values, value), **options)
        self._values = values
        self._reminder = Reminder("campaign() was never awaited or entered, so this client did not become the leader")
        # A caller may first win the campaign and then enter the result, as in
        # `async with await election.campaign(...)`. This flag is True between these two steps. It tells the next `with`
        # or `acquire` to keep the leadership that has been won, instead of campaigning again.
        self._is_unclaimed = False
        self._proclamations = _Proclamations()

    def __await__(self) -> Generator[Any, None, Self]:
        yield from self._campaign(Use(asyncio.current_task())).__await__()
        return self

    async def _campaign(self, use: Use) -> None:
        await self._take(use)
        self._is_unclaimed = True

    async def _take(self, use: Use) -> None:
        # If the same caller has already called `acquire` and now enters a `with` block, the block takes over the
        # leadership that `acquire` has won, instead of campaigning again.
        if self._owner is not None and self._owner.caller == use.caller:
            self._is_unclaimed = True
        await super()._take(use)

    async def _enqueue_and_wait(self, use: Use, wait_s: float | None, *, names_holders: bool) -> None:
        self._reminder.dismiss()
        self._connections.check_loop()
        self._reset_if_forked()
        is_won = self._is_unclaimed and self._is_acquired
        self._is_unclaimed = False
        if is_won:
            await self._release_and_raise_if_lost()
        else:
            await super()._enqueue_and_wait(use, wait_s, names_holders=names_holders)
            self._proclamations = _Proclamations()

    async def proclaim(self, value: V | str) -> None:
        """Show observers a new value, without a new election.

        Calls that are waiting for an earlier call are merged: only the newest value is written, and they all return
        once that write succeeds. A call that overlaps an earlier call can take up to twice the client's timeout.

        Raises:
            LeaseLost: If this client is no longer the leader.
        """
        raw = encode_value(self._values, value)
        key = self._stored_key
        create_revision = self.fencing_token
        keep_alive = self._require_keep_alive()
        was_acquired = self._is_acquired
        deadline = clock() + self._timeout_s

        def is_own_key(kv: KeyValue | None) -> bool:
            return kv is not None and kv.create_revision == create_revision and kv.lease == keep_alive.lease_id

        self._connections.check_loop()
        calls = self._proclamations
        calls.newest_number += 1
        calls.newest_value = raw
        own_number = calls.newest_number
        with suppress(ClusterChanged):  # another cluster now answers, so the leadership is lost
            async with calls.turn:
                if calls.written_number >= own_number:
                    return
                if calls.is_lost:
                    raise keep_alive.lease_lost_error()
                if clock() >= deadline:
                    raise self._error(UnknownOutcome, Code.DEADLINE_EXCEEDED, "timed out behind an earlier proclaim")
                sent_number = calls.newest_number
                revision = await put_once(
                    self._connections,
                    keep_alive,
                    key=key,
                    value=calls.newest_value,
                    mod_revision=calls.written_revision or create_revision,
                    may_replace=is_own_key,
                    deadline=clock() + self._timeout_s,
                )
                if revision is not None:
                    calls.written_number = sent_number
                    calls.written_revision = revision
                    return
                calls.is_lost = True
            # The put found that this leader's key is gone or has been replaced, so give up the lease. But keep the
            # lease if this object was not the leader when `proclaim` was called. In that case, `keep_alive` may belong
            # to a new campaign that is still waiting to be elected.
            if was_acquired:
                keep_alive.lose_key()
        raise keep_alive.lease_lost_error()
