"""The blocking twins of the classes in `kvclient.recipes`, from which their signatures and docstrings are generated."""

import threading
from collections.abc import Callable, Coroutine, Iterator
from contextlib import suppress
from datetime import tzinfo
from functools import partial
from types import EllipsisType
from typing import Any, Literal, Self, TypeVar

from kvclient.api.history import Moment
from kvclient.blocking._base import Blocking, BlockingIterator, Runner, iterate_inline, run_inline, started
from kvclient.blocking.api import LeaseHolder
from kvclient.errors import ClientClosed
from kvclient.model.arguments import Duration, to_wait_s
from kvclient.model.keys import Text
from kvclient.model.misuse import require_in_effect
from kvclient.model.results import KeyValue, TxnResult, V
from kvclient.model.transaction import Operation, QueueOperation
from kvclient.recipes.group import AsyncGroup, AsyncGroupMember
from kvclient.recipes.locks import AsyncElection, AsyncLeadership, AsyncLock
from kvclient.recipes.mirror import AsyncMirror, MirrorBase
from kvclient.recipes.schedules import Schedule
from kvclient.recipes.semaphore import AsyncReadWriteLock, AsyncSemaphore, HeldPermits
from kvclient.recipes.work_queue import AsyncJob, AsyncQueue, JobInfo, JobState, QueueStats, StopSignal, ends_attempt

T = TypeVar("T")


class Lock(LeaseHolder):
    """A fair, non-reentrant distributed lock, returned by `Client.lock`.

        with client.lock("nightly-report", ttl=10) as lock:
            write_report(token=lock.fencing_token)

    Outside a `with` block, call `acquire` and `release`. Losing the lock's lease does not interrupt the thread: check
    `is_held` before each step that relies on the lock. Leaving the block raises `LeaseLost` if the lock was lost.
    """

    _inner: AsyncLock

    def __enter__(self) -> Self:
        self._attempt(partial(self._inner._enqueue_and_wait, wait_s=self._inner._wait_s))
        return self

    def acquire(self, blocking: bool = True, timeout: Duration | EllipsisType | None = ...) -> bool:
        """Take the lock, like `threading.Lock.acquire`. Threads or tasks may share one lock object.

        Args:
            blocking: If False, give up at once if the lock is taken.
            timeout: How long to wait for other holders: 0 not at all, and None or -1 without limit. By default it is
                the `timeout` that the lock was created with. The requests use the client's timeout.

        Returns:
            True if the lock is now held, and False if it was still taken when last seen.

        Raises:
            ValueError: If `timeout` is negative but not -1, or is combined with `blocking=False`.
            LeaseLost: If the lock's lease was lost while waiting.
            FailedPrecondition: If an ordinary key lies under the lock's name.
            KvError: If a request fails, for example because the cluster is unreachable.
        """
        return self._attempt(partial(self._inner._acquire, blocking=blocking, timeout=timeout))

    def _attempt(self, take: Callable[[object], Coroutine[Any, Any, T]]) -> T:
        owner = object()
        try:
            return self._run(take(owner))
        except BaseException:  # after Ctrl-C, leave the queue before the caller closes the client
            with suppress(ClientClosed):
                self._run(self._inner._leave_queue(owner))
            raise

    def release(self) -> None:
        """Free the lock; call this even if it was lost. If the cluster is unreachable, the lock is left to expire.

        Raises:
            RuntimeError: If the lock has not been acquired, or has already been released.
        """
        super().release()

    def locked(self) -> bool:
        """Check the local state of the lock. `is_held` also checks its lease."""
        return self._inner.locked()

    @property
    def key(self) -> bytes:
        """The key that represents this holder, relative to the lock's namespace if it has one."""
        return self._inner.key

    @property
    def fencing_token(self) -> int:
        """A number that increases with each new holder.

        Send it with every request to the protected resource. The resource should reject a token lower than the
        highest it has seen, because the sender has lost the lock.

        Raises:
            RuntimeError: If the lock has never been acquired.
        """
        return self._inner.fencing_token


class Leadership(Lock):
    """A `Lock` that publishes a value, returned by `Election.campaign`. Releasing it resigns the leadership."""

    _inner: AsyncLeadership

    def proclaim(self, value: Text) -> None:
        """Show observers a new value, without a new election.

        Raises:
            LeaseLost: If this client is no longer the leader.
        """
        self._run(self._inner.proclaim(value))


class LeaderObserver(BlockingIterator[KeyValue | None]):
    """An iterator over an election's leaders. It runs until closed or garbage collected."""


class Election(Blocking[AsyncElection]):
    """A leader election among clients, returned by `Client.election`.

    Example:
        ```python
        with client.election("scheduler").campaign("10.0.0.7:8080") as leadership:
            schedule(token=leadership.fencing_token)
        ```
    """

    def campaign(self, value: Text, *, timeout: Duration | None = None) -> "Leadership":
        """Wait until this client is the leader. With asyncio, use `async with` or `await`.

        The leadership lasts until it is released, its `with` block ends or its lease is lost.

        Args:
            value: The value that observers see while this client leads, such as its address.
            timeout: How long to wait for the leadership, as for `Client.lock`.

        Raises:
            NotAcquired: If another client still leads after `timeout`.
        """
        return started(Leadership(self._inner.campaign(value, timeout=timeout), self._run))

    def leader(self) -> KeyValue | None:
        """Return the leader's key and value, or None if there are no candidates."""
        return self._run(self._inner.leader())

    def observe(self) -> "LeaderObserver":
        """Iterate over the current leader and then each change, with None for no leader.

        A slow consumer may skip intermediate leaders but always receives the latest.
        """
        return LeaderObserver(self._inner.observe(), self._run)


class Semaphore:
    """A fair distributed semaphore, returned by `Client.semaphore`. Threads may share one object.

        with client.semaphore("exports", limit=3) as permit:
            export(token=permit.fencing_token)

    Each acquisition has its own lease. Entering the block returns it as a `Lock`, whose `is_held` says whether that
    lease is still alive. Leaving the block raises `LeaseLost` if it is not.
    """

    def __init__(self, inner: AsyncSemaphore, run: Runner) -> None:
        self._new_permit: Callable[[], Lock] = lambda: Lock(inner._new_permit(), run)
        self._held: HeldPermits[Lock] = HeldPermits(threading.get_ident)

    def __bool__(self) -> bool:
        advice = "take a permit with `with`, or test the result of acquire()"
        return require_in_effect("semaphore", is_in_effect=len(self._held) > 0, advice=advice)

    def __enter__(self) -> Lock:
        permit = self._new_permit().__enter__()
        self._held.add(permit, is_block=True)
        return permit

    def __exit__(self, exc_type: type[BaseException] | None, *exc_info: object) -> None:
        self._held.take(is_block=True).__exit__(exc_type)

    def acquire(self, blocking: bool = True, timeout: Duration | EllipsisType | None = ...) -> bool:
        """Take a permit and return whether that succeeded. The arguments and errors are those of `Lock.acquire`."""
        permit = self._new_permit()
        if is_acquired := permit.acquire(blocking, timeout):
            self._held.add(permit, is_block=False)
        return is_acquired

    def release(self) -> None:
        """Return the caller's newest permit or, if it has none, one that another thread or task has acquired.

        Raises:
            RuntimeError: If this object holds no permit from `acquire`.
        """
        self._held.take(is_block=False).release()

    @property
    def fencing_token(self) -> int:
        """The token of the caller's newest permit. Tokens increase in the order of arrival."""
        return self._held.find().fencing_token


class ReadWriteLock(Blocking[AsyncReadWriteLock]):
    """A fair distributed lock for many readers or one writer, returned by `Client.rwlock`.

        with client.rwlock("schema").read():
            query()

    It is not reentrant: a second `read` inside the first waits for ever if a writer has arrived in between.
    """

    def read(self) -> Lock:
        """Create a lock that waits only for the writers that arrived before it."""
        return Lock(self._inner.read(), self._run)

    def write(self) -> Lock:
        """Create a lock that waits for all that arrived before it. `Client.lock` with the same name is a writer too."""
        return Lock(self._inner.write(), self._run)


class GroupWatch(BlockingIterator[dict[str, V]]):
    """An iterator over a group's members, returned by `Group.watch`. It runs until closed or garbage collected."""


class GroupMember(LeaseHolder):
    """A membership, returned by `Group.join`.

    If its lease is lost, as after a long pause or an outage, it logs a warning and rejoins with a new lease. It gives
    up only if another member has taken its id. Leaving its `with` block then raises `LeaseLost`.
    """

    _inner: AsyncGroupMember

    @property
    def member_id(self) -> str:
        """The id under which the group lists this member."""
        return self._inner.member_id

    def wait_until_lost(self, *, timeout: Duration | None = None) -> bool:
        """Wait until this member has left for good. Return False after `timeout`, for which None means no limit."""
        return self._run(self._inner.wait_until_lost(timeout=timeout))

    def acquire(self) -> bool:
        """Join the group again after leaving it. Does nothing while this is a member."""
        self._run(self._inner._join(threading.get_ident()))
        return True


class Group(Blocking[AsyncGroup[V]]):
    """A set of live members, each with some data such as its address. Returned by `Client.group`.

    Example:
        ```python
        workers = client.group("workers")
        with workers.join("10.0.0.7:8080"):
            addresses = workers.wait_for(3).values()
        ```
    """

    def join(self, data: V | str = "", *, member_id: str | None = None) -> "GroupMember":
        """Join the group. With asyncio, use `async with` or `await`.

        The member leaves when it is released, its `with` block ends or its process dies.

        Args:
            data: What the other members see, in the client's `values` format.
            member_id: An id without `/`; random by default. A member with the same id is replaced, so that a restarted
                process need not wait for its old lease to expire.
        """
        return started(GroupMember(self._inner.join(data, member_id=member_id), self._run))

    def members(self) -> dict[str, V]:
        """Return each member's data by its id, in the order of joining.

        Raises:
            FailedPrecondition: If an ordinary key lies directly under the group's name.
        """
        return self._run(self._inner.members())

    def watch(self) -> "GroupWatch[V]":
        """Return an iterator over the result of `members`, now and after each change."""
        return GroupWatch(self._inner.watch(), self._run)

    def wait_for(self, count: int, *, timeout: Duration | None = None) -> dict[str, V]:
        """Wait until the group has at least `count` members, and return them.

        After a thread or task has joined through this object, its first wait looks at every moment since the join. A
        barrier thus opens for all who were there together, even if some have left before the others look.

        Args:
            timeout: How long to wait: 0 not at all, and None without limit.

        Raises:
            DeadlineExceeded: If there are still too few members after `timeout`.
        """
        return self._run(self._inner._wait_for(count, to_wait_s(timeout), caller=threading.get_ident()))


class Job(Blocking[AsyncJob[V]]):
    """A job that this worker has taken, returned by `Queue.get`. The client keeps it for as long as the work takes.

    Ending its `with` block calls `finish`, after an exception `fail`, and after Ctrl-C or `sys.exit(0)` `release`.
    Once the block has called one of these, even in vain, its end never finishes the job: the job runs again.
    """

    @property
    def job_id(self) -> int:
        """The number that `Queue.put` returned."""
        return self._inner.job_id

    @property
    def value(self) -> V:
        """The value that was put. Raises `UndecodableValue` if it is not in the queue's format."""
        return self._inner.value

    @property
    def attempt(self) -> int:
        """The number of this attempt, from 1."""
        return self._inner.attempt

    @property
    def queue_name(self) -> str:
        """The name of the queue that the job is from."""
        return self._inner.queue_name

    @property
    def idempotency_key(self) -> str:
        """A text that is the same in all attempts, and that no other job of any queue in this store has."""
        return self._inner.idempotency_key

    @property
    def is_redelivered(self) -> bool:
        """Whether a worker has had the job before, even if it released it."""
        return self._inner.is_redelivered

    @property
    def time_limit_s(self) -> float | None:
        """The time limit of the job, or else of the worker."""
        return self._inner.time_limit_s

    @property
    def is_held(self) -> bool:
        """False once the attempt has ended or passed its time limit, or another worker is known to have the job."""
        return self._inner.is_held

    @ends_attempt
    def finish(self, *operations: Operation[Any]) -> TxnResult[Any]:
        """Remove the job and run `operations` in one transaction, so that they take effect once per job.

        The operations use the namespace and value format of the client. The call outlasts an outage of a minute.

        Raises:
            JobLost: If another worker has taken the job. Nothing was written.
            UnknownOutcome: If the transaction may or may not have been applied. If not, the job runs again.
        """
        return run_inline(partial(self._inner.finish, *operations))

    @ends_attempt
    def fail(self, error: str | BaseException = "failed by the worker", *, retry: bool = True) -> None:
        """Record `error`, and delay the job or, after its last attempt, set it aside. May raise `JobLost`.

        Args:
            retry: If False, set the job aside at once.
        """
        run_inline(partial(self._inner.fail, error, retry=retry))

    @ends_attempt
    def release(self, *, keep_place: bool = False) -> None:
        """Return the job to the back of the queue without using up an attempt. May raise `JobLost`.

        Args:
            keep_place: Return it to where it was instead, which is normally the front.
        """
        run_inline(partial(self._inner.release, keep_place=keep_place))

    def __bool__(self) -> bool:
        return bool(self._inner)

    def __enter__(self) -> Self:
        run_inline(self._inner.__aenter__)
        return self

    def __exit__(self, *exc_info: Any) -> None:
        run_inline(partial(self._inner.__aexit__, *exc_info))

    def _note_requested_end(self, method_name: str) -> None:
        self._inner._note_requested_end(method_name)


class Queue(Blocking[AsyncQueue[V]]):
    """A job queue, returned by `Client.queue`. Threads may share one object. `len(queue)` is its `size`.

        jobs = client.queue("thumbnails")
        jobs.put("cat.jpg")
        with jobs.get() as job:
            resize(job.value)

    A job is never lost, but it runs again if its worker dies or is cut off before finishing it.
    """

    def __len__(self) -> int:
        return self.size()

    @property
    def name(self) -> str:
        """The name that was given to `Client.queue`."""
        return self._inner.name

    def enqueue(self, value: V | str, *, delay: Duration = 0, unique: Text | None = None) -> QueueOperation:
        """Build the operation with which a transaction or `Job.finish` does the same as `put`. It produces the id."""
        return self._inner.enqueue(value, delay=delay, unique=unique)

    def put(self, value: V | str, *, delay: Duration = 0, unique: Text | None = None) -> int:
        """Add a job and return its id. Ids increase, but not by one.

        Args:
            delay: Seconds until the job is due.
            unique: If a waiting or delayed job has this key of up to 1,024 bytes, add nothing and return its id.

        Raises:
            UnknownOutcome: If the job may or may not have been added.
        """
        return run_inline(partial(self._inner.put, value, delay=delay, unique=unique))

    def get(self, *, timeout: Duration | None = None, stop: StopSignal | None = None) -> "Job[V]":
        """Take the job that has been due longest. With asyncio, use `async with` or `await`.

        Once this queue has reached the cluster, the call outlasts outages. A job that may have killed its workers runs
        alone: the call then waits for the other jobs of this process to end, and later calls wait for that job.

        Args:
            timeout: How long to wait for a job: 0 not at all, and None without limit.
            stop: An event that ends the wait within 0.1 s. While it is set, no job is taken.

        Raises:
            QueueEmpty: If there is no job within `timeout`, or `stop` is set.
        """
        return started(Job(self._inner.get(timeout=timeout, stop=stop), self._run))

    def stats(self) -> QueueStats:
        """Count the jobs. One that awaits its next attempt is delayed, and one whose worker has died is waiting."""
        return run_inline(self._inner.stats)

    def size(self) -> int:
        """Return the number of jobs that are waiting, delayed or taken."""
        return run_inline(self._inner.size)

    def jobs(self, state: JobState | None = None, *, page_size: int = 500) -> Iterator[JobInfo[V]]:
        """Iterate over the jobs in a state, or all. One that changes its state meanwhile may be missed or repeated.

        Args:
            state: `"waiting"`, `"delayed"`, `"taken"` or `"failed"`.
            page_size: The most jobs per request. A page also ends at 1,000 jobs or about 1 MiB.
        """
        return iterate_inline(self._inner.jobs(state, page_size=page_size))

    def cancel(self, job_id: int) -> bool:
        """Delete a job that is waiting or delayed. Return False if there is no such job."""
        return run_inline(partial(self._inner.cancel, job_id))

    def purge(self, state: Literal["waiting", "delayed", "failed"] | None = None) -> int:
        """Delete the jobs in a state, by default the waiting and the delayed ones, and return their number.

        This takes one transaction per 128 jobs. Jobs that are added meanwhile may be deleted too.
        """
        return run_inline(partial(self._inner.purge, state))

    def failed(self) -> dict[int, JobInfo[V]]:
        """Return the jobs that were set aside, by id."""
        return run_inline(self._inner.failed)

    def retry(self, job_id: int) -> bool:
        """Make a failed job due now, with new attempts. Return False if there is no such job."""
        return run_inline(partial(self._inner.retry, job_id))

    def retry_all(self) -> int:
        """Do the same as `retry` for each failed job, and return their number."""
        return run_inline(self._inner.retry_all)

    def discard(self, job_id: int) -> bool:
        """Delete a failed job. Return False if there is no such job."""
        return run_inline(partial(self._inner.discard, job_id))

    def schedule(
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
        run_inline(partial(self._inner.schedule, name, value, every=every, cron=cron, timezone=timezone))

    def unschedule(self, name: str) -> bool:
        """Remove a schedule, but not the jobs that it has added. Return False if there is no such schedule."""
        return run_inline(partial(self._inner.unschedule, name))

    def schedules(self) -> dict[str, Schedule[V]]:
        """Return the schedules by name, the next one first."""
        return run_inline(self._inner.schedules)


class Mirror(MirrorBase[V]):
    """A thread-safe, read-only mapping of the keys under a prefix, returned by `Client.mirror`.

        with client.mirror("config/") as config:
            print(config.get("log-level", b"info"))  # the key config/log-level

    Keys are strings without the prefix. The mirror loads them when entered or first read, which
    can raise a `KvError`. Later reads are local and succeed even during an outage; `staleness` tells how far to trust
    them. Two reads may see different revisions, so use `snapshot` for keys that belong together.

    After a compaction or a restore from backup, the mirror lists the keys again. In a forked child it starts with the
    parent's contents and resumes updating at the first read. It runs until it or its client is closed.
    """

    def __init__(self, inner: AsyncMirror[V], run: Runner) -> None:
        super().__init__(inner._updater)
        self._run = run

    def __enter__(self) -> Self:
        self._start()
        return self

    def __exit__(self, *exc_info: object) -> None:
        self.close()

    def wait_for(self, revision: Moment, *, timeout: Duration | None = None) -> bool:
        """Wait until the mirror reflects `revision`, for example to read your own write.

        Args:
            revision: The revision of a write, or a time. A write outside the prefix causes no watch event, so the
                mirror takes up to `check_interval` to notice it.
            timeout: How long to wait once the keys are loaded: 0 not at all, and None without limit.

        Returns:
            Whether the revision was reached.
        """
        return self._run(self._updater.wait_for(revision, to_wait_s(timeout)))

    def close(self) -> None:
        """Stop updating. The last contents stay readable."""
        with suppress(ClientClosed):
            self._run(self._updater.close())

    def _start(self) -> None:
        try:
            self._run(self._updater.start())
        except ClientClosed:
            if self._updater.snapshot is None:
                raise
