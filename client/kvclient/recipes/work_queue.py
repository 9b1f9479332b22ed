"""Job queues. The state machine executes their steps, and `kvstore/state/operations/queue.py` describes their keys.

A worker takes a job with a random *token*, which all later steps present. Like those of `AsyncClient`, the public
coroutines here run on the caller's thread if the client is a blocking one, so they wait only through its dispatcher.
"""

import asyncio
import inspect
import math
import os
import re
import secrets
import sys
from collections.abc import Awaitable, Callable, Generator
from contextlib import suppress
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime, tzinfo
from functools import partial, wraps
from traceback import format_exception_only
from typing import Any, Final, Generic, Self, TypeVar, cast

from kvproto.etcd.rpc_pb2 import QueueOp, QueueResult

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

F = TypeVar("F", bound=Callable[..., Any])
T = TypeVar("T")

DEFAULT_ATTEMPTS: Final = 5
DEFAULT_BACKOFF_S: Final = 10.0
_BACKOFF_MAX_MS: Final = 3_600_000
_DURATION_MAX_S: Final = 100 * 365 * 86_400
_LONG_CALL_S: Final = 60.0  # the limit of one wait for a job, and of the retries of `finish`
_ERROR_BYTES_MAX: Final = 1024
_SCHEDULE_BYTES_MAX: Final = 1 << 20  # leaves room for the rest of the transaction that adds the job
_ENTRY: Final = re.compile(rb"attempts=(\d{1,9}) [^\n]*\n(.*)", re.DOTALL)
# `ResourceExhausted` means that too many large jobs were taken at once.
_TRANSIENT: Final = (errors.Unavailable, errors.DeadlineExceeded, errors.UnknownOutcome, errors.ResourceExhausted)


def _to_ms(name: str, duration: Duration | None, *, least_s: float = 0) -> int:
    if (seconds := to_seconds(duration)) is None or not least_s <= seconds <= _DURATION_MAX_S:
        raise ValueError(f"{name} must be between {least_s} seconds and 100 years, not {duration!r}")
    return math.ceil(seconds * 1000)


def _describe(error: BaseException | None) -> str:
    return "".join(format_exception_only(error)).strip()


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
class FailedJob(Generic[V]):
    """A job that was set aside after its `attempts`, with the last `error`."""

    attempts: int
    error: str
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
        attempts: int,
        backoff: Duration,
        time_limit: Duration | None,
    ) -> None:
        if not isinstance(attempts, int) or not 1 <= attempts < 10**9:
            raise ValueError(f"attempts must be an integer of at least 1 and below a billion, not {attempts!r}")
        self._new_txn = new_txn
        self._dispatcher = dispatcher
        self._connections = connections
        self._on_loop = dispatcher.run_on_loop
        self._name = reserved_range(name, new_txn().namespace).key[:-1]
        self._scheduler = Scheduler(connections, self._name)
        self._request = partial(QueueOp, name=self._name, attempts_max=attempts)
        self._values = values
        self._ttl_s = _to_ms("ttl", to_lease_ttl_s(ttl)) / 1000
        self._backoff_ms = _to_ms("backoff", backoff)
        self._limit_s = math.inf if time_limit is None else _to_ms("time_limit", time_limit, least_s=0.001) / 1000
        self._has_reached_cluster = False
        self._seems_empty = False  # if so, a worker waits first, which saves a write and respects earlier workers
        self._held: set[AsyncJob[V]] = set()
        self._renewer: asyncio.Task[None] | None = None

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
        return self._request(value=raw, duration_ms=_to_ms("delay", delay), unique=key)

    async def put(self, value: V | str, *, delay: Duration = 0, unique: Text | None = None) -> int:
        """Add a job and return its id. Ids increase, but not by one.

        Args:
            delay: Seconds until the job is due.
            unique: If a waiting or delayed job has this key of up to 1,024 bytes, add nothing and return its id.

        Raises:
            UnknownOutcome: If the job may or may not have been added.
        """
        result = await self._step(self._enqueue_request(value, delay, unique))
        self._seems_empty = False
        return result.job_id

    def get(self, *, timeout: Duration | None = None) -> "AsyncJob[V]":
        """Take the job that has been due longest. With asyncio, use `async with` or `await`.

        Once this queue has reached the cluster, the call outlasts outages.

        Args:
            timeout: How long to wait for a job: 0 not at all, and None without limit.

        Raises:
            QueueEmpty: If there is no job within `timeout`.
        """
        return AsyncJob(self, wait_s=to_wait_s(timeout))

    async def stats(self) -> QueueStats:
        """Count the jobs. One that awaits its next attempt is delayed, and one whose worker has died is waiting."""
        found = await self._on_loop(self._scheduler.stats())
        return QueueStats(found.waiting, found.delayed, found.taken, found.failed, found.oldest_age_ms / 1000)

    async def size(self) -> int:
        """Return the number of jobs that are waiting, delayed or taken."""
        stats = await self.stats()
        return stats.waiting + stats.delayed + stats.taken

    async def failed(self) -> dict[int, FailedJob[V]]:
        """Return the jobs that have used up their attempts, by id."""
        prefix, jobs = self._name + b"/", {}
        revision = (await self._on_loop(self._scheduler.stats())).header.revision
        for number, text in (await self._on_loop(self._connections.read_prefix(prefix + b"failed/", revision))).items():
            if len(number) == 19 and number.isdigit():
                kv = await self._run(calls.get(key := prefix + b"values/" + number, revision=revision))
                attempts, error = entry.groups() if (entry := _ENTRY.match(text)) else (b"0", b"")
                stored = self._values, key, kv.value if kv else text  # as it was stored before cluster version 8
                jobs[int(number)] = FailedJob(int(attempts), error.decode(errors="replace"), stored)
        return jobs

    async def retry(self, job_id: int) -> bool:
        """Make a failed job due now, with new attempts. Return False if there is no such job."""
        return bool((await self._step(self._request(action="RETRY", job_id=job_id))).job_id)

    async def discard(self, job_id: int) -> bool:
        """Delete a failed job. Return False if there is no such job."""
        return bool((await self._step(self._request(action="DISCARD", job_id=job_id))).job_id)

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
        await self._on_loop(self._scheduler.set(to_bytes(name), rule, raw))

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

    async def _wait(self, wait_s: float) -> None:
        """Wait in line at the node that this client prefers, which is normally the leader."""
        context, call = self._connections.context, calls.queue_wait(self._name, wait_s)
        endpoint = context.endpoints[context.preferred_endpoint_index % len(context.endpoints)]
        outcome = await self._connections.call_endpoint(call, endpoint, wait_s + context.timeout_s, is_long_poll=True)
        if isinstance(outcome, Failure):
            with suppress(errors.KvError):  # a call that fails over, so that the next wait finds a working node
                await self._connections.run_unary(calls.queue_stats(self._name), min(wait_s, context.timeout_s))
            await asyncio.sleep(RETRY_INTERVAL_S)

    async def _start_renewing(self) -> None:
        if not self._connections.is_running(self._renewer):
            self._renewer = self._connections.spawn(self._renew_held_jobs())

    async def _renew_held_jobs(self) -> None:
        with suppress(asyncio.CancelledError):  # otherwise the task keeps a traceback that holds connections
            self._renewer = None  # before each check, because another thread may add a job right after it
            while self._held:
                self._renewer, before = asyncio.current_task(), self._held.copy()
                await asyncio.sleep(self._ttl_s / 4)
                await asyncio.gather(*(job._renew() for job in before & self._held))
                self._renewer = None


class AsyncJob(Generic[V]):
    """The asyncio version of `Job`. Cancelling its `async with` block releases it the first time, then fails it."""

    def __init__(self, queue: AsyncQueue[V], *, wait_s: float | None) -> None:
        self._queue = queue
        self._wait_s = math.inf if wait_s is None else wait_s
        self._request = partial(queue._request, token=secrets.randbits(63) + 1)
        self._taken: QueueResult | None = None
        self._pid = os.getpid()
        self._limit_at = math.inf
        self._may_hold = False  # whether the cluster may have a job under this token
        self._requested_end: str | None = None  # the latest of "finish", "fail" and "release" that was called
        self._failure = ""  # the text given to `fail`, or the error of `finish`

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
    def is_held(self) -> bool:
        """False once the attempt has ended or passed its time limit, or another worker is known to have the job."""
        return self in self._queue._held and clock() < self._limit_at and self._pid == os.getpid()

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
            await self._abandon(None)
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
                    await self.fail(self._failure or f"the call of {self._requested_end} did not complete")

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
    async def fail(self, error: str | BaseException = "failed by the worker") -> None:
        """Record `error`, and delay the job or, after its last attempt, set it aside. May raise `JobLost`."""
        self._failure = _describe(error) if isinstance(error, BaseException) else str(error)
        first_ms = self._queue._backoff_ms
        wait_ms = max(first_ms, min(first_ms << min(self.attempt - 1, 32), _BACKOFF_MAX_MS))
        await self._end("FAIL", value=self._failure.encode(errors="replace")[:_ERROR_BYTES_MAX], duration_ms=wait_ms)

    @ends_attempt
    async def release(self) -> None:
        """Return the job to the back of the queue without using up an attempt. May raise `JobLost`."""
        await self._end("RELEASE")

    def _note_requested_end(self, method_name: str) -> None:
        self._requested_end = method_name

    def _must_end(self) -> bool:
        """Return whether the attempt is still open. A forked child leaves it to the parent."""
        return self._may_hold and self._pid == os.getpid()

    async def _end(
        self, action: str, *operations: Operation[Any], timeout_s: float | None = None, **fields: Any
    ) -> TxnResult[Any]:
        self._require_open()
        queue, step = self._queue, self._request(action=action, job_id=self.job_id if self._taken else 0, **fields)
        try:
            if operations:
                txn = queue._new_txn().then(QueueOperation(step), *operations)
                result = await queue._run(calls.transaction(txn), timeout_s)
                result = decode_txn(txn.codec, replace(result, results=result.results[1:]))
            else:  # much cheaper
                response = await queue._run(calls.queue_step(step), timeout_s)
                result = TxnResult(succeeded=True, results=(), revision=response.header.revision)
        finally:
            queue._held.discard(self)
        self._may_hold = False
        return result

    async def _abandon(self, error: BaseException | None) -> None:
        """Fail the job after an error, and release it after an interrupt. At worst it returns after the TTL."""
        if self._must_end():
            has_failed = error.code not in (None, 0) if isinstance(error, SystemExit) else isinstance(error, Exception)
            if isinstance(error, asyncio.CancelledError):
                # A timeout looks the same as Ctrl-C or a shutdown, but only after a timeout does the client come back.
                cancelled, job = self._queue._connections.cancelled_jobs, (self._queue._name, self.job_id)
                has_failed = job in cancelled
                cancelled.append(job)
            with suppress(errors.KvError):
                if has_failed:
                    await self.fail(_describe(error))
                else:
                    self._requested_end = "release"
                    await self._end("RELEASE", timeout_s=INTERRUPTED_WAIT_S)

    async def _take(self) -> None:
        queue, deadline = self._queue, clock() + self._wait_s
        should_wait = queue._seems_empty
        while True:
            if should_wait and (left_s := deadline - clock()) > 0:
                await queue._on_loop(queue._wait(min(left_s, _LONG_CALL_S)))
            result = await self._ask(deadline)
            if result.next_timer_ms:
                needs_timer = not result.job_id and result.next_timer_ms <= result.now_ms
                if needs_timer or not queue._scheduler.is_running:
                    await queue._on_loop(queue._scheduler.start())
                if needs_timer:
                    result = await self._ask(deadline)
            if result.job_id:
                return
            if (should_wait := not result.has_more) and clock() >= deadline:
                message = f"{to_printable(queue._name)}: no job within {self._wait_s} s"
                endpoint = queue._connections.context.endpoints[0]
                raise errors.QueueEmpty(code=errors.Code.DEADLINE_EXCEEDED, message=message, endpoint=endpoint)

    async def _ask(self, deadline: float) -> QueueResult:
        """Take a job if one is due. Asking again is safe, because one token gets at most one job."""
        queue, self._may_hold = self._queue, True
        request = self._request(action="TAKE", duration_ms=math.ceil(1000 * min(queue._ttl_s, queue._limit_s)))
        while True:
            try:
                result = await queue._step(request)
                break
            except _TRANSIENT:
                if not queue._has_reached_cluster or clock() >= deadline:
                    raise
                await queue._on_loop(asyncio.sleep(RETRY_INTERVAL_S))
        queue._seems_empty, self._may_hold = not result.has_more, bool(result.job_id)
        if result.job_id:
            self._taken, self._limit_at = result, clock() + queue._limit_s
            self._requested_end = None
            queue._held.add(self)
            if not queue._connections.is_running(queue._renewer):
                await queue._on_loop(queue._start_renewing())
        return result

    async def _renew(self) -> None:
        queue = self._queue
        with suppress(errors.KvError):  # the next renewal may get through
            duration_ms = math.ceil(1000 * min(queue._ttl_s, self._limit_at - clock()))
            if self.is_held:
                with suppress(errors.JobLost):
                    request = self._request(action="RENEW", duration_ms=duration_ms)
                    await queue._connections.run(calls.queue_step(request), queue._ttl_s)
                    return
            queue._held.discard(self)

    def _require_open(self) -> None:
        if not self._may_hold:
            raise RuntimeError(f"this attempt at job {self.job_id} has already ended")

    def _require_taken(self) -> QueueResult:
        if self._taken is None:
            raise RuntimeError("the job has not been taken yet; use async with or await")
        return self._taken
