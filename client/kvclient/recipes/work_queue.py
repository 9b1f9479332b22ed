"""Job queues. The state machine executes their steps, and `kvstore/state/operations/queue.py` describes their keys.

A worker takes a job with a random *token*, which all later steps present. Like those of `AsyncClient`, the public
coroutines here run on the caller's thread if the client is a blocking one, so they wait only through its dispatcher.
"""

import asyncio
import inspect
import math
import os
import secrets
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Generator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime, tzinfo
from functools import partial, wraps
from traceback import format_exception, format_exception_only
from typing import Any, Final, Generic, Literal, Protocol, Self, TypeVar, cast, get_args
from urllib.parse import quote

from kvproto.etcd.rpc_pb2 import QueueOp, QueueResult
from kvproto.queue_pb2 import QueueListRequest, QueueWaitResponse

from kvclient import errors
from kvclient._connection import calls
from kvclient._connection.manager import ConnectionManager, Dispatcher
from kvclient._connection.retry import Failure
from kvclient._connection.session.pending import PendingCall
from kvclient.api.lease import INTERRUPTED_WAIT_S, RETRY_INTERVAL_S, clock
from kvclient.model.arguments import Duration, to_lease_ttl_s, to_seconds, to_wait_s
from kvclient.model.keys import Text, to_bytes, to_printable
from kvclient.model.misuse import Reminder, require_in_effect
from kvclient.model.results import TxnResult, V
from kvclient.model.transaction import Operation, QueueOperation, TransactionBuilder
from kvclient.model.values import Codec, decode_txn, decode_value, encode_value
from kvclient.recipes.locks import reserved_range
from kvclient.recipes.schedules import Schedule, Scheduler
from kvclient.recipes.worker import Claims

F = TypeVar("F", bound=Callable[..., Any])
T = TypeVar("T")

JobState = Literal["waiting", "delayed", "taken", "failed"]

_DEFAULTS: Final = {"attempts_max": 5, "backoff_ms": 10_000}
_BACKOFF_MAX_MS: Final = 3_600_000
_DURATION_MAX_S: Final = 100 * 365 * 86_400
_LONG_CALL_S: Final = 60.0  # the limit of one wait for a job, and of the retries of `finish`
_CLOSE_WAIT_S: Final = 3.0  # for the release of the jobs; this outlasts an election
_POLL_S: Final = 0.1  # how often a waiting call looks at what other threads may change
_SUSPECT_CHECK_S: Final = 1.0  # how often a worker that waits to take a suspect asks whether it is still there
_TIME_LIMIT_MARGIN_S: Final = 0.5  # a claim outlasts the time limit by this, so that the worker can report the overrun
_ERROR_BYTES_MAX: Final = 1024
_TRACEBACK_BYTES_MAX: Final = 3071  # with the error and a separator, what the cluster stores
_SCHEDULE_BYTES_MAX: Final = 1 << 20  # leaves room for the rest of the transaction that adds the job
# `ResourceExhausted` means that too many large jobs were taken at once.
_TRANSIENT: Final = (errors.Unavailable, errors.DeadlineExceeded, errors.UnknownOutcome, errors.ResourceExhausted)


class StopSignal(Protocol):
    """What can end a wait for a job, such as a `threading.Event` or an `asyncio.Event`."""

    def is_set(self) -> bool:
        """Return whether to stop."""


def _to_ms(name: str, duration: Duration | None, *, least_s: float = 0) -> int:
    if (seconds := to_seconds(duration)) is None or not least_s <= seconds <= _DURATION_MAX_S:
        raise ValueError(f"{name} must be between {least_s} seconds and 100 years, not {duration!r}")
    return math.ceil(seconds * 1000)


def _to_state(state: str, allowed: Sequence[str]) -> "QueueOp.State":
    if state not in allowed:
        raise ValueError(f"state must be None or one of {', '.join(allowed)}, not {state!r}")
    return cast("QueueOp.State", QueueOp.State.Value(state.upper()))


def _check_job_id(job_id: int) -> int:
    if not isinstance(job_id, int) or not 0 <= job_id < 2**64:
        raise ValueError(f"job_id must be a number that `put` has returned, not {job_id!r}")
    return job_id


def _leaves(error: BaseException) -> list[BaseException]:
    """Return the members of an exception group and its subgroups, or else the exception itself."""
    if isinstance(error, BaseExceptionGroup):
        return [leaf for member in error.exceptions for leaf in _leaves(member)]
    return [error]


def _is_interruption(error: BaseException) -> bool:
    if isinstance(error, SystemExit):
        return error.code in (None, 0)
    return isinstance(error, KeyboardInterrupt | asyncio.CancelledError | GeneratorExit)


def _describe(error: str | BaseException) -> bytes:
    """Return a summary and, after a zero byte, the traceback of an exception."""

    def encode(text: str) -> bytes:
        return text.strip().replace("\0", "\\0").encode(errors="replace")

    if not isinstance(error, BaseException):
        return encode(str(error))[:_ERROR_BYTES_MAX]
    parts = [error, *_leaves(error)] if isinstance(error, BaseExceptionGroup) else [error]
    share_bytes = max(_ERROR_BYTES_MAX // len(parts) - 1, 64)
    summary = b"\n".join(encode("".join(format_exception_only(part)))[:share_bytes] for part in parts[:64])
    for frames in (None, -8, -3, -1):  # keep the innermost frames of each exception
        if len(traceback := encode("".join(format_exception(error, limit=frames)))) <= _TRACEBACK_BYTES_MAX:
            break
    else:
        half = _TRACEBACK_BYTES_MAX // 2 - 3
        traceback = traceback[:half] + b"\n...\n" + traceback[-half:]
    return summary[:_ERROR_BYTES_MAX] + b"\0" + traceback


async def _unless_stopped(work: Coroutine[Any, Any, T], stop: StopSignal | None) -> T | None:
    if stop is None:
        return await work
    task = asyncio.ensure_future(work)
    try:
        while not task.done() and not stop.is_set():
            await asyncio.wait([task], timeout=_POLL_S)
        return task.result() if task.done() else None
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)


def ends_attempt(method: F) -> F:
    """Make a method of `Job` or `AsyncJob` note each call at once.

    Its body does not run if the arguments are wrong, or if the coroutine is cancelled early or never awaited.
    """

    @wraps(method)
    def call(job: Any, /, *args: Any, **kwargs: Any) -> Any:
        job._note_requested_end(method.__name__)
        return method(job, *args, **kwargs)

    if inspect.iscoroutinefunction(method):  # mocks must still see one
        if sys.version_info >= (3, 12):
            inspect.markcoroutinefunction(call)
        else:
            vars(call)["_is_coroutine"] = vars(asyncio.coroutines)["_is_coroutine"]
    return cast("F", call)


@dataclass(frozen=True, slots=True)
class QueueStats:
    """The number of jobs in each state, and for how long the first `waiting` one has been due."""

    waiting: int
    delayed: int
    taken: int
    failed: int
    oldest_age_s: float


@dataclass(frozen=True, slots=True)
class JobInfo(Generic[V]):
    """A job in a listing.

    Attributes:
        attempts: How often it has been started, and not released.
        error: Why the last attempt failed, in up to 1,024 bytes. It is empty while the job is taken.
        traceback: Up to 3 KiB, if that was an exception.
        due_in_s: Negative if it is waiting, and 0 if it has failed. For a taken job, the time left of its claim.
    """

    job_id: int
    state: JobState
    attempts: int
    error: str
    traceback: str = field(repr=False)
    due_in_s: float
    _stored: tuple[Codec[V], bytes, bytes] = field(repr=False)

    @property
    def value(self) -> V:
        """The value that was put. It is decoded only now, since the job may have failed because it cannot be."""
        return decode_value(*self._stored)


class AsyncQueue(Generic[V]):
    """The asyncio version of `Queue`, returned by `AsyncClient.queue`. Use `size` instead of `len`."""

    def __init__(
        self,
        connections: ConnectionManager,
        dispatcher: Dispatcher,
        name: Text,
        new_txn: Callable[[], TransactionBuilder[Any]],
        *,
        values: Codec[V],
        ttl: Duration,
        attempts: int | None,
        backoff: Duration | None,
        time_limit: Duration | None,
    ) -> None:
        if attempts is not None and not (isinstance(attempts, int) and 1 <= attempts < 10**9):
            raise ValueError(f"attempts must be an integer of at least 1 and below a billion, not {attempts!r}")
        self._new_txn = new_txn
        self._dispatcher = dispatcher
        self._connections = connections
        self._on_loop = dispatcher.run_on_loop
        self._name = reserved_range(name, new_txn().namespace).key[:-1]
        self._scheduler = Scheduler(connections, self._name)
        self._claims = Claims.of(connections, dispatcher)
        self._given_name = to_bytes(name).decode(errors="surrogateescape")
        self._request = partial(QueueOp, name=self._name)
        self._values = values
        self._ttl_s = _to_ms("ttl", to_lease_ttl_s(ttl)) / 1000
        options = {
            "attempts_max": attempts,
            "backoff_ms": None if backoff is None else _to_ms("backoff", backoff),
            "time_limit_ms": None if time_limit is None else _to_ms("time_limit", time_limit, least_s=0.001),
        }
        self._options: dict[str, Any] = {option: value for option, value in options.items() if value is not None}
        self._has_reached_cluster = False
        self._is_connected = False  # whether the last wait was answered
        self._has_more = False  # if so, a worker asks for a job without first reading whether there is one

    @property
    def name(self) -> str:
        """The name that was given to `Client.queue`."""
        return self._given_name

    def __bool__(self) -> bool:
        raise TypeError("an asyncio queue has no truth value; test `await queue.size()` or `is not None` instead")

    def enqueue(self, value: V | str, *, delay: Duration = 0, unique: Text | None = None) -> QueueOperation:
        """Build the operation with which a transaction or `Job.finish` does the same as `put`. It produces the id."""
        request = self._enqueue_request(value, delay, unique)
        reminder = Reminder("the result of enqueue() went into no transaction, so no job was added; use put() instead")
        return QueueOperation(request, reminder)

    def _enqueue_request(self, value: V | str, delay: Duration, unique: Text | None) -> QueueOp:
        if unique is not None and not to_bytes(unique):
            raise ValueError("unique must be a non-empty key, or None")
        raw, key = encode_value(self._values, value), to_bytes(unique or b"")
        return self._request(value=raw, duration_ms=_to_ms("delay", delay), unique=key, **self._options)

    async def put(self, value: V | str, *, delay: Duration = 0, unique: Text | None = None) -> int:
        """Add a job and return its id. Ids increase, but not by one.

        Args:
            delay: Seconds until the job is due.
            unique: If a waiting or delayed job has this key of up to 1,024 bytes, add nothing and return its id.

        Raises:
            UnknownOutcome: If the job may or may not have been added.
        """
        return (await self._step(self._enqueue_request(value, delay, unique))).job_id

    def get(self, *, timeout: Duration | None = None, stop: StopSignal | None = None) -> "AsyncJob[V]":
        """Take the job that has been due longest. With asyncio, use `async with` or `await`.

        Once this queue has reached the cluster, the call outlasts outages. A job that may have killed its workers runs
        alone: the call then waits for the other jobs of this process to end, and later calls wait for that job.

        Args:
            timeout: How long to wait for a job: 0 not at all, and None without limit.
            stop: An event that ends the wait within 0.1 s. While it is set, no job is taken.

        Raises:
            QueueEmpty: If there is no job within `timeout`, or `stop` is set.
        """
        return AsyncJob([self], timeout=timeout, stop=stop)

    async def stats(self) -> QueueStats:
        """Count the jobs. One that awaits its next attempt is delayed, and one whose worker has died is waiting."""
        found = await self._on_loop(self._scheduler.stats())
        return QueueStats(found.waiting, found.delayed, found.taken, found.failed, found.oldest_age_ms / 1000)

    async def size(self) -> int:
        """Return the number of jobs that are waiting, delayed or taken."""
        stats = await self.stats()
        return stats.waiting + stats.delayed + stats.taken

    async def jobs(self, state: JobState | None = None, *, page_size: int = 500) -> AsyncIterator[JobInfo[V]]:
        """Iterate over the jobs in a state, or all. One that changes its state meanwhile may be missed or repeated.

        Args:
            state: `"waiting"`, `"delayed"`, `"taken"` or `"failed"`.
            page_size: The most jobs per request. A page also ends at 1,000 jobs or about 1 MiB.
        """
        if not isinstance(page_size, int) or page_size < 1:
            raise ValueError(f"page_size must be an integer of at least 1, not {page_size!r}")
        request = QueueListRequest(name=self._name, limit=min(page_size, 2**31))
        if state is not None:
            request.state = _to_state(state, get_args(JobState))
        while True:
            page = await self._on_loop(self._connections.run_unary(calls.queue_list(request), None))
            for job in page.jobs:
                error, _, traceback = job.error.decode(errors="replace").partition("\0")
                stored = self._values, b"%b/values/%019d" % (self._name, job.job_id), job.value
                found = cast("JobState", QueueOp.State.Name(job.state).lower())
                yield JobInfo(job.job_id, found, job.attempts, error, traceback, job.due_in_ms / 1000, stored)
            if not page.place:
                return
            request.after = page.place

    async def cancel(self, job_id: int) -> bool:
        """Delete a job that is waiting or delayed. Return False if there is no such job."""
        find, tried = calls.queue_list(QueueListRequest(name=self._name, job_id=_check_job_id(job_id))), None
        while job_id:  # until it is found in the same place twice, since it may move between the two calls
            place = (await self._on_loop(self._connections.run_unary(find, None))).place
            if not place or place == tried:
                break
            if (await self._step(self._request(action="CANCEL", place=place))).job_id:
                return True
            tried = place
        return False

    async def purge(self, state: Literal["waiting", "delayed", "failed"] | None = None) -> int:
        """Delete the jobs in a state, by default the waiting and the delayed ones, and return their number.

        This takes one transaction per 128 jobs. Jobs that are added meanwhile may be deleted too.
        """
        count = 0
        for each in ("delayed", "waiting") if state is None else (state,):
            request = self._request(action="PURGE", state=_to_state(each, ("waiting", "delayed", "failed")))
            count += await self._change_pages(request, count_max=getattr(await self.stats(), each))
        return count

    async def failed(self) -> dict[int, JobInfo[V]]:
        """Return the jobs that were set aside, by id."""
        return {job.job_id: job async for job in self.jobs("failed")}

    async def retry(self, job_id: int) -> bool:
        """Make a failed job due now, with new attempts. Return False if there is no such job."""
        return bool((await self._step(self._request(action="RETRY", job_id=_check_job_id(job_id)))).job_id)

    async def retry_all(self) -> int:
        """Do the same as `retry` for each failed job, and return their number."""
        return await self._change_pages(self._request(action="RETRY_ALL"), count_max=(await self.stats()).failed)

    async def discard(self, job_id: int) -> bool:
        """Delete a failed job. Return False if there is no such job."""
        return bool((await self._step(self._request(action="DISCARD", job_id=_check_job_id(job_id)))).job_id)

    async def _change_pages(self, request: QueueOp, *, count_max: int) -> int:
        count = 0
        while count < count_max:  # or a fast producer could keep this going for ever
            result = await self._step(request)
            count, request.place = count + result.count, result.place
            if not result.has_more:
                break
        return count

    async def schedule(
        self,
        name: str,
        value: V | str,
        *,
        every: Duration | None = None,
        cron: str | None = None,
        timezone: str | tzinfo = "UTC",
    ) -> None:
        """Create or change a schedule, which adds one job per period. Repeating the call keeps the next due time.

        Jobs are added while any client is open that has called `schedule` or `get` on this queue. The periods that pass
        without one give a single job.

        Args:
            value: The value of each job, up to 1 MiB.
            every: The period in seconds, at least 0.1. The first job is due after one period.
            cron: Instead of `every`, a cron expression, such as `"0 3 * * *"` or `"@daily"`.
            timezone: The IANA time zone of `cron`, as a name or `ZoneInfo`.
        """
        if not name or (every is None) == (cron is None):
            raise ValueError("a schedule needs a name, and either every or cron")
        if len(raw := encode_value(self._values, value)) > _SCHEDULE_BYTES_MAX:
            raise ValueError(f"the value of a schedule may have {_SCHEDULE_BYTES_MAX} bytes, not {len(raw)}")
        every_s = None if every is None else _to_ms("every", every, least_s=0.1) / 1000
        rule = {"every_s": every_s, "cron": cron, "timezone": str(timezone)}
        await self._on_loop(self._scheduler.set(to_bytes(name), rule, raw, self._options))

    async def unschedule(self, name: str) -> bool:
        """Remove a schedule, but not the jobs that it has added. Return False if there is no such schedule."""
        return await self._on_loop(self._scheduler.set(to_bytes(name), None))

    async def schedules(self) -> dict[str, Schedule[V]]:
        """Return the schedules by name, the next one first."""
        return {
            name.decode(errors="surrogateescape"): Schedule(
                decode_value(self._values, name, raw), datetime.fromtimestamp(due_ms / 1000, UTC), **rule
            )
            for name, due_ms, rule, raw in await self._on_loop(self._scheduler.read())
        }

    def _run(self, call: calls.Call[T], timeout_s: float | None = None) -> Awaitable[T]:
        return self._dispatcher.run_pipelined(PendingCall.from_call(call), timeout_s)

    async def _step(self, request: QueueOp) -> QueueResult:
        response = await self._run(calls.queue_step(request))
        self._has_reached_cluster = True
        return response.responses[0].response_queue

    async def _wait(self, names: list[bytes], wait_s: float) -> QueueWaitResponse:
        """Wait in line at the node that this client prefers, which is normally the leader."""
        connections, context = self._connections, self._connections.context
        if wait_s and self._is_connected:
            endpoint = context.endpoints[context.preferred_endpoint_index % len(context.endpoints)]
            call = calls.queue_wait(names, wait_s)
            outcome = await connections.call_endpoint(call, endpoint, wait_s + context.timeout_s, is_long_poll=True)
            if not isinstance(outcome, Failure):
                return outcome
            self._is_connected = False
            await asyncio.sleep(RETRY_INTERVAL_S)
        # This call fails over, so that the next wait finds a working node.
        response = await connections.run_unary(calls.queue_wait(names, 0), None, cluster_id=context.cluster.id)
        self._is_connected = True
        return response


class AsyncJob(Generic[V]):
    """The asyncio version of `Job`. Cancelling its `async with` block releases it the first time, then fails it."""

    def __init__(self, queues: Sequence[AsyncQueue[V]], *, timeout: Duration | None, stop: StopSignal | None) -> None:
        if stop is not None and not callable(getattr(stop, "is_set", None)):
            raise TypeError(f"stop must be an event, such as a threading.Event, not {stop!r}")
        self._queues = list(queues)
        self._queue = queues[0]  # the one that was last asked
        self._wait_s = math.inf if (wait_s := to_wait_s(timeout)) is None else wait_s
        self._stop = stop
        self._claim = _Claim(self._queue)
        self._taken: QueueResult | None = None
        self._pid = os.getpid()
        self._may_hold = False  # whether the cluster may have a job under the claim's token
        self._requested_end: str | None = None  # the latest of "finish", "fail" and "release" that was called
        self._failure = b""  # what was given to `fail`, or the error of `finish`
        self._is_final = False  # whether `fail` was told not to retry

    @property
    def job_id(self) -> int:
        """The number that `Queue.put` returned."""
        return self._require_taken().job_id

    @property
    def value(self) -> V:
        """The value that was put. Raises `UndecodableValue` if it is not in the queue's format."""
        key = b"%b/values/%019d" % (self._queue._name, self.job_id)
        return decode_value(self._queue._values, key, self._require_taken().value)

    @property
    def attempt(self) -> int:
        """The number of this attempt, from 1."""
        return self._require_taken().attempt

    @property
    def queue_name(self) -> str:
        """The name of the queue that the job is from."""
        self._require_taken()
        return self._queue.name

    @property
    def idempotency_key(self) -> str:
        """A text that is the same in all attempts, and that no other job of any queue in this store has."""
        return f"{quote(self._queue._name)}/{self.job_id}"

    @property
    def is_redelivered(self) -> bool:
        """Whether a worker has had the job before, even if it released it."""
        return self._require_taken().is_redelivered

    @property
    def time_limit_s(self) -> float | None:
        """The time limit of the job, or else of the worker."""
        return self._require_taken().time_limit_ms / 1000 or None

    @property
    def is_held(self) -> bool:
        """False once the attempt has ended or passed its time limit, or another worker is known to have the job."""
        return self._claim.is_held and self._pid == os.getpid()

    def __bool__(self) -> bool:
        advice = "test `is not None` instead; with asyncio, start it with `await` or `async with`"
        return require_in_effect("job", is_in_effect=self._taken is not None and self._may_hold, advice=advice)

    def __await__(self) -> Generator[Any, None, Self]:
        return self.__aenter__().__await__()

    async def __aenter__(self) -> Self:
        if self._taken is not None:
            self._require_open()
            return self
        try:
            await self._take()
        except BaseException:
            try:
                await self._abandon(None)
            finally:
                self._claim.end()
            raise
        return self

    async def __aexit__(self, _type: object, error: BaseException | None, _traceback: object) -> None:
        if not self._must_end():
            return
        if error is not None:
            await self._abandon(error)
        elif self._requested_end is None:
            await self.finish()
        else:
            # The block has caught an error of that call. Finishing now would drop the job, or the writes of `finish`.
            with suppress(errors.KvError):  # at worst the job returns after the TTL
                if self._requested_end == "release":
                    await self.release()
                else:
                    await self._fail(self._failure or _describe(f"the call of {self._requested_end} did not complete"))

    @ends_attempt
    async def finish(self, *operations: Operation[Any]) -> TxnResult[Any]:
        """Remove the job and run `operations` in one transaction, so that they take effect once per job.

        The operations use the namespace and value format of the client. The call outlasts an outage of a minute.

        Raises:
            JobLost: If another worker has taken the job. Nothing was written.
            UnknownOutcome: If the transaction may or may not have been applied. If not, the job runs again.
        """
        try:
            return await self._end("FINISH", *operations, timeout_s=_LONG_CALL_S)
        except BaseException as error:
            self._failure = _describe(error)
            raise

    @ends_attempt
    async def fail(self, error: str | BaseException = "failed by the worker", *, retry: bool = True) -> None:
        """Record `error`, and delay the job or, after its last attempt, set it aside. May raise `JobLost`.

        Args:
            retry: If False, set the job aside at once.
        """
        self._failure, self._is_final = _describe(error), not retry
        await self._fail(self._failure)

    @ends_attempt
    async def release(self, *, keep_place: bool = False) -> None:
        """Return the job to the back of the queue without using up an attempt. May raise `JobLost`.

        Args:
            keep_place: Return it to where it was instead, which is normally the front.
        """
        await self._end("RELEASE", keeps_place=keep_place)

    async def _fail(self, failure: bytes) -> None:
        taken, attempts_max = self._require_taken(), (_DEFAULTS | self._queue._options)["attempts_max"]
        wait_ms = max(taken.backoff_ms, min(taken.backoff_ms << min(taken.failures, 32), _BACKOFF_MAX_MS))
        await self._end("FAIL", value=failure, duration_ms=wait_ms, attempts_max=attempts_max, is_final=self._is_final)

    def _note_requested_end(self, method_name: str) -> None:
        self._requested_end = method_name

    def _must_end(self) -> bool:
        """Return whether the attempt is still open. A forked child leaves it to the parent."""
        return self._may_hold and self._pid == os.getpid()

    async def _end(
        self, action: str, *operations: Operation[Any], timeout_s: float | None = None, **fields: Any
    ) -> TxnResult[Any]:
        self._require_open()
        queue, step = (
            self._queue,
            self._claim.request(action=action, job_id=self.job_id if self._taken else 0, **fields),
        )
        try:
            if operations:
                txn = queue._new_txn().then(QueueOperation(step), *operations)
                result = await queue._run(calls.transaction(txn), timeout_s)
                result = decode_txn(txn.codec, replace(result, results=result.results[1:]))
            else:  # much cheaper
                response = await queue._run(calls.queue_step(step), timeout_s)
                result = TxnResult(succeeded=True, results=(), revision=response.header.revision)
        finally:
            self._claim.end()
        self._may_hold = False
        return result

    async def _abandon(self, error: BaseException | None) -> None:
        """Fail the job after an error, and release it after an interrupt. At worst it returns after the TTL."""
        if not self._must_end():
            return
        leaves = _leaves(error) if error is not None else []
        has_failed = not all(map(_is_interruption, leaves))
        if not has_failed and any(isinstance(leaf, asyncio.CancelledError | GeneratorExit) for leaf in leaves):
            # A timeout looks the same as Ctrl-C or a shutdown, but only after a timeout does the client come back.
            interrupted, job = self._queue._claims.interrupted, (self._queue._name, self.job_id)
            has_failed = job in interrupted
            interrupted.append(job)
        with suppress(errors.KvError):
            if has_failed and error is not None:
                self._requested_end = "fail"
                await self._fail(_describe(error))
            else:
                self._requested_end = "release"
                await self._end("RELEASE", timeout_s=INTERRUPTED_WAIT_S, keeps_place=error is None)

    async def _take(self) -> None:
        deadline, worker, misses = clock() + self._wait_s, self._queue._claims.worker, 0
        position = next((position for position, queue in enumerate(self._queues) if queue._has_more), None)
        try:
            while not self._is_stopped():
                if position is None:
                    position = await self._retrying(partial(self._wait_for_job, deadline), deadline)
                if position is None or not await self._admit(deadline):
                    position = None
                    if clock() >= deadline:
                        break
                    continue
                result = await self._ask(position, deadline)
                if result.job_id:
                    return
                worker.set_draining(self._claim, is_draining=result.is_suspect)
                if result.HasField("preferred"):
                    position = result.preferred
                elif result.is_suspect:
                    if not await self._wait_until_idle(deadline):
                        break
                elif not result.has_more:
                    position, misses = None, misses + 1
                    if misses > 2:  # the node's clock may be a little ahead of the leader's
                        await self._queue._on_loop(asyncio.sleep(RETRY_INTERVAL_S))
        finally:
            worker.set_draining(self._claim, is_draining=False)
        names = ", ".join(to_printable(queue._name) for queue in self._queues)
        problem = "the wait for a job was stopped" if self._is_stopped() else f"no job within {self._wait_s} s"
        endpoint = self._queue._connections.context.endpoints[0]
        raise errors.QueueEmpty(code=errors.Code.DEADLINE_EXCEEDED, message=f"{names}: {problem}", endpoint=endpoint)

    def _is_stopped(self) -> bool:
        return self._stop is not None and self._stop.is_set()

    async def _retrying(self, call: Callable[[], Awaitable[T]], deadline: float) -> T:
        while True:
            try:
                result = await call()
            except _TRANSIENT:
                if not any(queue._has_reached_cluster for queue in self._queues) or clock() >= deadline:
                    raise
                if self._may_hold and self._is_stopped():
                    raise
                await self._queue._on_loop(asyncio.sleep(RETRY_INTERVAL_S))
            else:
                self._queue._has_reached_cluster = True
                return result

    async def _wait_for_job(self, deadline: float) -> int | None:
        """Return the position of the first queue that has a waiting job, or None if there is none yet."""
        first, names = self._queues[0], [queue._name for queue in self._queues]
        for wait_s in (min(max(0, deadline - clock()), _LONG_CALL_S), 0):
            response = await first._on_loop(_unless_stopped(first._wait(names, wait_s), self._stop))
            if response is None:
                return None
            for position in response.scheduled:
                scheduler = self._queues[position]._scheduler
                if position in response.overdue or not scheduler.is_running:
                    await first._on_loop(scheduler.start())
            if response.HasField("ready"):
                return response.ready
            if not response.overdue:  # otherwise a job has just been added
                break
        return None

    async def _admit(self, deadline: float) -> bool:
        """Wait until the worker may ask for a job, and return True, or False if the call is to end first."""
        claims = self._queue._claims
        while not self._is_stopped():
            if claims.is_closed:
                raise errors.ClientClosed
            if late := claims.worker.late_claims():
                await self._renew_first(cast("list[_Claim]", late))
            if claims.admit(self._claim):
                return True
            if clock() >= deadline:
                break
            await self._queue._on_loop(asyncio.sleep(min(_POLL_S, deadline - clock())))
        return False

    async def _renew_first(self, late: list["_Claim"]) -> None:
        """Renew the worker's late claims on these queues, or it might be handed one of its own jobs."""
        names = {queue._name for queue in self._queues}
        by_client = {claim.queue._claims: claim.queue for claim in late if claim.queue._name in names}
        for claims, queue in by_client.items():
            with suppress(errors.ClientClosed):
                await queue._on_loop(claims.renew_late())

    async def _wait_until_idle(self, deadline: float) -> bool:
        """Wait a while for the worker's other jobs to end. Return whether to ask again."""
        worker, until = self._queue._claims.worker, min(deadline, clock() + _SUSPECT_CHECK_S)
        while not worker.is_idle and clock() < until and not self._is_stopped():
            await self._queue._on_loop(asyncio.sleep(min(_POLL_S, until - clock())))
        return worker.is_idle or clock() < deadline

    async def _ask(self, position: int, deadline: float) -> QueueResult:
        """Take a job if one is due. Asking again is safe, because one token gets at most one job."""
        self._may_hold, claim = True, self._claim
        self._queue = claim.queue = queue = self._queues[position]
        worker = queue._claims.worker
        claim.is_liable = worker.liable is claim
        request = claim.request(
            action="TAKE",
            duration_ms=math.ceil(1000 * queue._ttl_s),
            is_liable=claim.is_liable,
            accepts_suspect=worker.is_exclusive(claim),
            preferred=[each._name for each in self._queues[:position]],
            **_DEFAULTS | queue._options,
        )
        result = await self._retrying(partial(queue._step, request), deadline)
        queue._has_more = result.has_more
        if result.job_id:
            self._taken, self._requested_end = result, None
            await claim.hold(result)
        else:
            self._may_hold = False
            claim.end()
        if result.has_schedules and not queue._scheduler.is_running:
            await queue._on_loop(queue._scheduler.start())
        return result

    def _require_open(self) -> None:
        if not self._may_hold:
            raise RuntimeError(f"this attempt at job {self.job_id} has already ended")

    def _require_taken(self) -> QueueResult:
        if self._taken is None:
            raise RuntimeError("the job has not been taken yet; use async with or await")
        return self._taken


class _Claim:
    """The `kvclient.recipes.worker.Claim` of an `AsyncJob`."""

    def __init__(self, queue: AsyncQueue[Any]) -> None:
        self.queue = queue
        self.is_liable = False
        self.renew_at = self.late_at = self._limit_at = math.inf
        self._has_job = False
        self._token = secrets.randbits(63) + 1

    def request(self, **fields: Any) -> QueueOp:
        return self.queue._request(token=self._token, **fields)

    @property
    def is_held(self) -> bool:
        return self._has_job and self in self.queue._claims and clock() < self._limit_at

    async def hold(self, taken: QueueResult) -> None:
        """Start renewing, and see to it that no job is blamed for what this one does, nor this one for another."""
        queue, claims, now = self.queue, self.queue._claims, clock()
        self._has_job, self._limit_at = True, now + (taken.time_limit_ms / 1000 or math.inf)
        self._plan_renewal(now)
        self.late_at = min(now + queue._ttl_s * 3 / 4, self._limit_at)
        if not taken.is_suspect:
            claims.worker.end_exclusion(self)
        if claims.note_held(self):
            await queue._on_loop(claims.restart_renewer())
        liable = claims.worker.liable
        if isinstance(liable, _Claim) and claims.worker.has_several:
            with suppress(errors.ClientClosed):
                await liable.queue._on_loop(liable._end_liability())

    def end(self) -> None:
        self.queue._claims.remove(self)

    async def _end_liability(self) -> None:
        worker, until = self.queue._claims.worker, clock() + INTERRUPTED_WAIT_S
        while worker.liable is self and not self._has_job and clock() < until:  # noqa: ASYNC110 - another thread asks
            await asyncio.sleep(0.005)
        if worker.liable is self and not worker.is_exclusive(self):
            self.is_liable = False
            if self._has_job:
                await self.renew()
                worker.end_liability(self)

    def _plan_renewal(self, now: float) -> None:
        # Rounding lets the jobs that were taken at about the same time share a wake-up and a batch.
        period_s = self.queue._ttl_s / 4
        self.renew_at = min(now + period_s + -now % (period_s / 4), self._limit_at)

    async def renew(self) -> None:
        queue, now = self.queue, clock()
        if self not in queue._claims:
            return
        if now >= self._limit_at - 0.001:  # timers may fire that early
            self.end()
            request = self.request(action="RENEW", is_liable=True)
        else:
            self._plan_renewal(now)
            duration_s = min(queue._ttl_s, self._limit_at - now + _TIME_LIMIT_MARGIN_S)
            request = self.request(action="RENEW", duration_ms=math.ceil(1000 * duration_s), is_liable=self.is_liable)
        try:
            await queue._connections.run(calls.queue_step(request), queue._ttl_s)
        except errors.JobLost:
            self.end()
        except errors.KvError:
            pass  # the next renewal may get through
        self.late_at = min(max(self.late_at, now + queue._ttl_s * 3 / 4), self._limit_at)

    async def release_at_close(self) -> None:
        if clock() < self._limit_at:
            with suppress(errors.KvError):  # at worst it returns after the TTL
                request = self.request(action="RELEASE", keeps_place=True)
                await self.queue._connections.run(calls.queue_step(request), _CLOSE_WAIT_S)
