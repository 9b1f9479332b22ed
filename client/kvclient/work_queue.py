"""Work queues, in which each job goes to one worker at a time until one finishes it.

The keys of the queue NAME, where ID is a job's number, padded so that it sorts:

    NAME/sequence     a put to this key yields a revision, which becomes the next job's number
    NAME/jobs/ID      the value of a job that is waiting or being worked on
    NAME/claims/ID    exists while a worker has the job, and is attached to that worker's lease
    NAME/attempts/ID  its version counts the claims
    NAME/failed/ID    the value of a job that was set aside

A job stays in its place until it is finished, so a worker's death needs no repair: the claim expires with the lease.
Taking a job reads only the claims and the first few jobs, however many are waiting.
"""

import asyncio
import copy
import math
from collections.abc import Generator, Sequence
from contextlib import suppress
from typing import Any, Final, Generic, NamedTuple, Self, TypeVar

from kvproto.etcd import rpc_pb2 as rpc

from kvclient import _calls
from kvclient._blocking import Blocking, blocking
from kvclient._calls import Call, Scan
from kvclient._connection import ConnectionManager
from kvclient.arguments import Duration, to_wait_s
from kvclient.concurrency import reserved_range, wait_for_event
from kvclient.errors import (
    ClientClosed,
    Code,
    DeadlineExceeded,
    FailedPrecondition,
    KvError,
    LeaseLost,
    NotFound,
    QueueEmpty,
    Unavailable,
    UnknownOutcome,
)
from kvclient.keys import Text, prefix_range, to_printable
from kvclient.lease import RETRY_INTERVAL_S, AsyncLeaseHolder, LeaseHolder, clock
from kvclient.results import Event, V
from kvclient.values import Codec, decode_value, encode_value
from kvclient.watch import AsyncWatch, WatchCursor

__all__ = ["AsyncJob", "AsyncQueue", "Job", "Queue"]

T = TypeVar("T")

DEFAULT_ATTEMPTS: Final = 5
_ID_DIGITS: Final = 19
_SPARE_JOBS: Final = 5  # that a claim tries in order, in case another client has just taken the one it was meant for


def _txn(request: rpc.TxnRequest) -> Call[rpc.TxnResponse]:
    return Call("/etcdserverpb.KV/Txn", request, rpc.TxnResponse, lambda response: response, is_read=False)


def _get(key: bytes) -> rpc.RequestOp:
    return rpc.RequestOp(request_range=rpc.RangeRequest(key=key))


def _put(key: bytes, value: bytes = b"", lease: int = 0) -> rpc.RequestOp:
    return rpc.RequestOp(request_put=rpc.PutRequest(key=key, value=value, lease=lease))


def _delete(key: bytes) -> rpc.RequestOp:
    return rpc.RequestOp(request_delete_range=rpc.DeleteRangeRequest(key=key))


def _exists(key: bytes, *, exists: bool = True) -> rpc.Compare:
    return rpc.Compare(key=key, target="VERSION", result="GREATER" if exists else "EQUAL", version=0)


class _Offer(NamedTuple):
    """What a worker's request for a job has found. A claim is the job's id, value and attempt number."""

    claim: tuple[int, bytes, int] | None
    has_jobs: bool
    revision: int


class AsyncQueue(Generic[V]):
    """The asyncio version of `Queue`, returned by `AsyncClient.queue`."""

    def __init__(
        self,
        connections: ConnectionManager,
        name: Text,
        *,
        ttl_s: Duration,
        attempts: int,
        timeout_s: float,
        namespace: bytes,
        values: Codec[V],
    ) -> None:
        if attempts < 1:
            raise ValueError(f"attempts must be at least 1, not {attempts}")
        self._connections = connections
        self._range = reserved_range(name, namespace)
        self._ttl_s = ttl_s
        self._attempts = attempts
        self._timeout_s = timeout_s
        self._values = values
        self._claim_count = 0  # as last seen
        self._had_jobs = False  # if so, a worker gets its lease before it looks
        self._requests: list[tuple[int, asyncio.Future[_Offer]]] = []  # with each worker's lease id, or 0
        self._dispatcher: asyncio.Task[None] | None = None

    async def put(self, value: V | str) -> int:
        """Add a job and return its id. Ids increase, but not by one.

        Args:
            value: The job, in the client's `values` format.

        Raises:
            UnknownOutcome: If the job may or may not have been added.
        """
        raw = encode_value(self._values, value)
        while True:
            job_id = (await self._run(_calls.put(self._range.key + b"sequence", b""))).revision
            key = self._key(b"jobs", job_id)
            # The id can be taken only if the keys were imported from a cluster with higher revisions.
            request = rpc.TxnRequest(compare=[_exists(key, exists=False)], success=[_put(key, raw)])
            if (await self._run(_txn(request))).succeeded:
                return job_id

    def get(self, *, timeout: Duration | None = None) -> "AsyncJob[V]":
        """Create a job, which is taken from the queue when awaited or entered with `async with`. See `Queue.get`."""
        return AsyncJob(self, wait_s=to_wait_s(timeout))

    async def size(self) -> int:
        """Return the number of jobs that are waiting or being worked on."""
        return (await self._run(_calls.range_(prefix_range(self._range.key + b"jobs/"), count_only=True))).count

    async def failed(self) -> dict[int, V]:
        """Return the values of the jobs that have used up their attempts, by id."""
        scan, jobs = Scan(prefix_range(self._range.key + b"failed/"), revision=0, keys_only=False), {}
        while scan.next_page_call is not None:
            for kv in scan.consume_page(await self._run(scan.next_page_call)):
                jobs[self._id_of(kv.key)] = decode_value(self._values, kv.key, kv.value)
        return jobs

    async def retry(self, job_id: int) -> bool:
        """Return a failed job to its place in the queue with new attempts. Return False if there is no such job."""
        key = self._key(b"failed", job_id)
        if (kv := await self._run(_calls.get(key, revision=0, serializable=False))) is None:
            return False
        is_unchanged = rpc.Compare(key=key, target="MOD", result="EQUAL", mod_revision=kv.mod_revision)
        move = [_delete(key), _put(self._key(b"jobs", job_id), kv.value)]
        return (await self._run(_txn(rpc.TxnRequest(compare=[is_unchanged], success=move)))).succeeded

    async def discard(self, job_id: int) -> bool:
        """Delete a failed job. Return False if there is no such job."""
        request = rpc.TxnRequest(success=[_delete(self._key(b"failed", job_id))])
        return (await self._run(_txn(request))).responses[0].response_delete_range.deleted > 0

    def _key(self, part: bytes, job_id: int) -> bytes:
        return b"%b%b/%0*d" % (self._range.key, part, _ID_DIGITS, job_id)

    def _id_of(self, key: bytes) -> int:
        number = key.removeprefix(self._range.key).partition(b"/")[2]
        if len(number) == _ID_DIGITS and number.isdigit():
            return int(number)
        message = (
            f"the key {to_printable(key)} is not a job, but all keys under {to_printable(self._range.key)} are "
            "reserved for this queue; choose a name that is not a prefix of other keys"
        )
        endpoint = self._connections.context.endpoints[0]
        raise FailedPrecondition(code=Code.FAILED_PRECONDITION, message=message, endpoint=endpoint)

    async def _run(self, call: Call[T]) -> T:
        return await self._connections.run(call, self._timeout_s)

    async def _request_job(self, lease_id: int) -> _Offer:
        """Look for a job, and claim it unless `lease_id` is 0."""
        dispatcher = self._dispatcher
        if dispatcher is None or dispatcher.done() or not self._connections.is_running(dispatcher):
            self._requests = []  # a forked child inherits those of its parent
            self._dispatcher = self._connections.spawn(self._dispatch())
        offer: asyncio.Future[_Offer] = asyncio.get_running_loop().create_future()
        self._requests.append((lease_id, offer))
        assert self._dispatcher is not None
        try:
            await asyncio.wait((offer, self._dispatcher), return_when=asyncio.FIRST_COMPLETED)
            if not offer.done():
                raise ClientClosed
            return offer.result()
        finally:
            offer.cancel()

    async def _dispatch(self) -> None:
        """Serve the workers that share this object in rounds. On their own, they would all go for the same job."""
        while requests := [(lease_id, offer) for lease_id, offer in self._requests if not offer.done()]:
            self._requests = []
            results: Sequence[_Offer | BaseException]
            try:
                job_ids, revision = await self._find_unclaimed(len(requests) + _SPARE_JOBS)
            except Exception as error:  # each worker raises it
                results = [copy.copy(error) for _ in requests]
            else:
                self._had_jobs = bool(job_ids)
                claimants = [offer for lease_id, offer in requests if lease_id and not offer.done()]
                spare = job_ids[len(claimants) :][:_SPARE_JOBS]
                choices = {offer: [job_id, *spare] for offer, job_id in zip(claimants, job_ids, strict=False)}
                claims = await asyncio.gather(
                    *(self._claim(choices.get(offer, []), lease_id) for lease_id, offer in requests),
                    return_exceptions=True,
                )
                results = [c if isinstance(c, BaseException) else _Offer(c, bool(job_ids), revision) for c in claims]
            for (_, offer), result in zip(requests, results, strict=True):
                if offer.done():
                    continue
                if isinstance(result, BaseException):
                    offer.set_exception(result)
                else:
                    offer.set_result(result)

    async def _find_unclaimed(self, count: int) -> tuple[list[int], int]:
        """Return the ids of about `count` first jobs that no worker has, and a revision from before the reads.

        The two reads are not one transaction, in which a range would cost as much as all its keys, despite a limit.
        """
        claims, jobs = (prefix_range(self._range.key + part) for part in (b"claims/", b"jobs/"))
        while True:
            claimed, first = await asyncio.gather(
                self._run(_calls.range_(claims, keys_only=True)),
                self._run(_calls.range_(jobs, keys_only=True, limit=self._claim_count + 2 * count)),
            )
            self._claim_count = claimed.count
            unclaimed = sorted({self._id_of(kv.key) for kv in first} - {self._id_of(kv.key) for kv in claimed})
            if unclaimed or not first.more:
                return unclaimed, min(claimed.revision, first.revision)

    async def _claim(self, job_ids: Sequence[int], lease_id: int) -> tuple[int, bytes, int] | None:
        """Claim the first of `job_ids` that is still free, if any, and return its id, value and attempt number."""
        request = None
        for job_id in reversed(job_ids):
            job, claim, attempts = (self._key(part, job_id) for part in (b"jobs", b"claims", b"attempts"))
            request = rpc.TxnRequest(
                compare=[_exists(claim, exists=False), _exists(job)],
                success=[_put(claim, lease=lease_id), _put(attempts), _get(job), _get(attempts)],
                failure=[] if request is None else [rpc.RequestOp(request_txn=request)],
            )
        if request is None:
            return None
        response = await self._run(_txn(request))
        while not response.succeeded:
            if not response.responses:
                return None
            response = response.responses[0].response_txn
        job_kv, attempts_kv = (each.response_range.kvs[0] for each in response.responses[2:])
        return self._id_of(job_kv.key), job_kv.value, attempts_kv.version

    async def _remove(self, job_id: int, lease_id: int, *, failed_value: bytes | None = None) -> bool:
        """Remove a claimed job, or with `failed_value` set it aside. Return False if the claim was lost."""
        job, claim, attempts = (self._key(part, job_id) for part in (b"jobs", b"claims", b"attempts"))
        # The claim stays until its lease ends, so a retry finds that the first attempt was applied.
        changes = [_delete(job), _delete(attempts)]
        if failed_value is not None:
            changes.append(_put(self._key(b"failed", job_id), failed_value))
        is_ours = rpc.Compare(key=claim, target="LEASE", result="EQUAL", lease=lease_id)
        call = _txn(rpc.TxnRequest(compare=[is_ours], success=changes))
        return (await self._connections.run_unary(call, self._timeout_s, is_idempotent=True)).succeeded

    async def _wait_for_job(self, *, since: int, deadline: float) -> None:
        def may_free_a_job(event: Event) -> bool:
            return event.key.startswith(self._range.key + (b"claims/" if event.kv is None else b"jobs/"))

        cursor = WatchCursor(self._range, start_revision=since + 1, prev_kv=False)
        await wait_for_event(AsyncWatch(self._connections, cursor, timeout_s=self._timeout_s), may_free_a_job, deadline)


class AsyncJob(AsyncLeaseHolder, Generic[V]):
    """The asyncio version of `Job`. If its lease is lost, `async with` is cancelled and raises `LeaseLost`."""

    def __init__(self, queue: AsyncQueue[V], *, wait_s: float | None) -> None:
        super().__init__(queue._connections, ttl_s=queue._ttl_s, timeout_s=queue._timeout_s)
        self._queue = queue
        self._wait_s = wait_s
        self._claim: tuple[int, bytes, int] | None = None
        self._is_over = False

    @property
    def job_id(self) -> int:
        """The number that `Queue.put` returned."""
        return self._require_claim()[0]

    @property
    def value(self) -> V:
        """The value that was put."""
        return decode_value(self._queue._values, self._queue._key(b"jobs", self.job_id), self._require_claim()[1])

    @property
    def attempt(self) -> int:
        """How often the job has been given to a worker, including this time."""
        return self._require_claim()[2]

    def __await__(self) -> Generator[Any, None, Self]:
        yield from self.acquire().__await__()
        return self

    async def __aexit__(self, exc_type: type[BaseException] | None, *exc_info: object) -> None:
        keep_alive = self._require_keep_alive()
        was_cancelled = await keep_alive.exit_scope(exc_type)
        await self._end_block(exc_type)
        if was_cancelled:
            raise keep_alive.lease_lost_error() from None

    async def acquire(self) -> bool:
        """Take the job from the queue, unless that has been done. See `Queue.get` for errors."""
        try:
            if self._claim is None:
                self._claim = await self._take()
        except BaseException as error:
            if self._keep_alive is not None:
                self._keep_alive.limit_revocation_wait(type(error))
                await self._keep_alive.stop(self._timeout_s)
            raise
        return True

    async def finish(self) -> None:
        """Remove the job from the queue.

        Raises:
            LeaseLost: If the job's lease has ended. The job then runs again.
            UnknownOutcome: If the job may or may not have been removed.
        """
        job_id, keep_alive = self.job_id, self._require_keep_alive()
        if self._is_over:
            raise RuntimeError(f"job {job_id} has already been finished or released")
        self._is_over = True
        try:
            if not await self._queue._remove(job_id, keep_alive.lease_id):
                message = f"job {job_id} was not finished: its lease ended, so another worker gets it"
                raise LeaseLost(code=Code.NOT_FOUND, message=message, endpoint=self._connections.context.endpoints[0])
        finally:
            await keep_alive.stop(self._timeout_s)

    async def _release(self) -> None:
        try:
            if self._claim is not None and not self._is_over:
                self._is_over = True
                job_id, value, attempt = self._claim
                if attempt >= self._queue._attempts:
                    with suppress(KvError):  # the next worker sets it aside
                        await self._queue._remove(job_id, self.lease_id, failed_value=value)
        finally:
            await super()._release()

    async def _end_block(self, exc_type: type[BaseException] | None) -> None:
        self._require_keep_alive().limit_revocation_wait(exc_type)
        if exc_type is None and not self._is_over:
            await self.finish()
        else:
            await self._release()

    async def _take(self) -> tuple[int, bytes, int]:
        queue, has_reached_cluster = self._queue, False
        deadline = math.inf if self._wait_s is None else clock() + self._wait_s
        while True:
            try:
                if queue._had_jobs and not self.is_held:
                    await self._start_lease(self._timeout_s)
                lease_id = self.lease_id if self.is_held else 0
                claim, has_jobs, revision = await queue._request_job(lease_id)
                has_reached_cluster = True
                if claim is not None:
                    job_id, value, attempt = claim
                    if attempt <= queue._attempts:
                        return claim
                    await queue._remove(job_id, self.lease_id, failed_value=value)  # its last worker died
                    await super()._release()
                elif has_jobs and not lease_id:
                    await self._start_lease(self._timeout_s)
                elif not has_jobs:
                    if clock() >= deadline:
                        message = f"{to_printable(queue._range.key)}: no job within {self._wait_s} s"
                        endpoint = self._connections.context.endpoints[0]
                        raise QueueEmpty(code=Code.DEADLINE_EXCEEDED, message=message, endpoint=endpoint)
                    await queue._wait_for_job(since=revision, deadline=deadline)
            except (Unavailable, DeadlineExceeded, UnknownOutcome, NotFound):  # NotFound: the lease has expired
                if not has_reached_cluster or clock() >= deadline:
                    raise
                await super()._release()  # ends a claim whose response was lost
                await asyncio.sleep(RETRY_INTERVAL_S)

    def _require_claim(self) -> tuple[int, bytes, int]:
        if self._claim is None:
            raise RuntimeError("the job has not been taken yet; use async with or await")
        return self._claim


class Queue(Blocking[AsyncQueue[V]]):
    """A first-in, first-out work queue, returned by `Client.queue`. Threads should share one object.

        jobs = client.queue("thumbnails")
        jobs.put("cat.jpg")
        with jobs.get() as job:
            resize(job.value)

    A job is never lost, but it runs again if its worker dies or is cut off before finishing it.
    """

    put = blocking(AsyncQueue.put)

    def get(self, *, timeout: Duration | None = None) -> "Job[V]":
        """Take the oldest job that no worker has. Once it has reached the cluster, the call outlasts outages.

        Args:
            timeout: How long to wait for a job: 0 not at all, and None without limit.

        Raises:
            QueueEmpty: If there is no job within `timeout`.
        """
        job = Job[V](self._inner.get(timeout=timeout), self._run)
        try:
            job.acquire()
        except BaseException:  # after Ctrl-C, the job may have been taken nevertheless
            job.release()
            raise
        return job

    size = blocking(AsyncQueue.size)
    failed = blocking(AsyncQueue.failed)
    retry = blocking(AsyncQueue.retry)
    discard = blocking(AsyncQueue.discard)


class Job(LeaseHolder, Generic[V]):
    """A job that this worker has taken, returned by `Queue.get`. Its lease is renewed for as long as the work takes.

    Ending its `with` block calls `finish`, or after an exception `release`. That returns the job to its place in the
    queue, or sets it aside if this was its last attempt.
    """

    _inner: AsyncJob[V]

    @property
    def job_id(self) -> int:
        """The number that `Queue.put` returned."""
        return self._inner.job_id

    @property
    def value(self) -> V:
        """The value that was put."""
        return self._inner.value

    @property
    def attempt(self) -> int:
        """How often the job has been given to a worker, including this time."""
        return self._inner.attempt

    finish = blocking(AsyncJob.finish)

    def __exit__(self, exc_type: type[BaseException] | None, *exc_info: object) -> None:
        with suppress(*((ClientClosed,) if exc_type else ())):
            self._run(self._inner._end_block(exc_type))
