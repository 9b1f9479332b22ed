"""The blocking twins of the classes in `kvclient.recipes`."""

import threading
from collections.abc import (
    Callable,
    Coroutine,
)
from contextlib import suppress
from functools import partial
from types import EllipsisType
from typing import Any, Self, TypeVar

from kvclient.api.history import Moment
from kvclient.blocking._derive import (
    Blocking,
    BlockingIterator,
    Runner,
    blocking,
    documented_by,
    inline,
    run_inline,
    wrapping,
)
from kvclient.blocking.api import LeaseHolder
from kvclient.errors import (
    ClientClosed,
)
from kvclient.model.arguments import Duration, to_wait_s
from kvclient.model.keys import Text
from kvclient.model.results import KeyValue, V
from kvclient.model.transaction import QueueOperation
from kvclient.recipes.group import AsyncGroup, AsyncGroupMember
from kvclient.recipes.locks import AsyncElection, AsyncLeadership, AsyncLock
from kvclient.recipes.mirror import AsyncMirror, MirrorBase
from kvclient.recipes.semaphore import AsyncReadWriteLock, AsyncSemaphore, HeldPermits
from kvclient.recipes.work_queue import AsyncJob, AsyncQueue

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

    @documented_by(AsyncLock.acquire)
    def acquire(self, blocking: bool = True, timeout: Duration | EllipsisType | None = ...) -> bool:
        return self._attempt(partial(self._inner._acquire, blocking=blocking, timeout=timeout))

    def _attempt(self, take: Callable[[object], Coroutine[Any, Any, T]]) -> T:
        owner = object()
        try:
            return self._run(take(owner))
        except BaseException:  # after Ctrl-C, leave the queue before the caller closes the client
            with suppress(ClientClosed):
                self._run(self._inner._leave_queue(owner))
            raise

    @documented_by(AsyncLock.release)
    def release(self) -> None:
        super().release()

    @documented_by(AsyncLock.locked)
    def locked(self) -> bool:
        return self._inner.locked()

    @property
    def key(self) -> bytes:
        """The key that represents this holder, relative to the lock's namespace if it has one."""
        return self._inner.key

    @property
    @documented_by(AsyncLock.fencing_token)
    def fencing_token(self) -> int:
        return self._inner.fencing_token


class Leadership(Lock):
    """A `Lock` that publishes a value, returned by `Election.campaign`. Releasing it resigns the leadership."""

    _inner: AsyncLeadership

    proclaim = blocking(AsyncLeadership.proclaim)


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

    campaign = wrapping(AsyncElection.campaign, Leadership)
    leader = blocking(AsyncElection.leader)
    observe = wrapping(AsyncElection.observe, LeaderObserver)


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

    def __enter__(self) -> Lock:
        permit = self._new_permit().__enter__()
        self._held.add(permit, is_block=True)
        return permit

    def __exit__(self, exc_type: type[BaseException] | None, *exc_info: object) -> None:
        self._held.take(is_block=True).__exit__(exc_type)

    @documented_by(AsyncSemaphore.acquire)
    def acquire(self, blocking: bool = True, timeout: Duration | EllipsisType | None = ...) -> bool:
        permit = self._new_permit()
        if is_acquired := permit.acquire(blocking, timeout):
            self._held.add(permit, is_block=False)
        return is_acquired

    @documented_by(AsyncSemaphore.release)
    def release(self) -> None:
        self._held.take(is_block=False).release()

    @property
    @documented_by(AsyncSemaphore.fencing_token)
    def fencing_token(self) -> int:
        return self._held.find().fencing_token


class ReadWriteLock(Blocking[AsyncReadWriteLock]):
    """A fair distributed lock for many readers or one writer, returned by `Client.rwlock`.

        with client.rwlock("schema").read():
            query()

    It is not reentrant: a second `read` inside the first waits for ever if a writer has arrived in between.
    """

    read = wrapping(AsyncReadWriteLock.read, Lock)
    write = wrapping(AsyncReadWriteLock.write, Lock)


class GroupWatch(BlockingIterator[dict[str, V]]):
    """An iterator over a group's members, returned by `Group.watch`. It runs until closed or garbage collected."""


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
        """Join the group now. The member leaves when it is released, its `with` block ends or its process dies.

        Args:
            data: What the other members see, in the client's `values` format.
            member_id: An id without `/`; random by default. A member with the same id is replaced, so that a restarted
                process need not wait for its old lease to expire.
        """
        member = GroupMember(self._inner.join(data, member_id=member_id), self._run)
        member.acquire()
        return member

    members = blocking(AsyncGroup.members)
    watch = wrapping(AsyncGroup.watch, GroupWatch)

    @documented_by(AsyncGroup.wait_for)
    def wait_for(self, count: int, *, timeout: Duration | None = None) -> dict[str, V]:
        return self._run(self._inner._wait_for(count, to_wait_s(timeout), caller=threading.get_ident()))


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

    @documented_by(AsyncGroupMember.wait_until_lost)
    def wait_until_lost(self, *, timeout: Duration | None = None) -> bool:
        return self._run(self._inner.wait_until_lost(timeout=timeout))

    @documented_by(AsyncGroupMember.acquire)
    def acquire(self) -> bool:
        self._run(self._inner._join(threading.get_ident()))
        return True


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

    @documented_by(AsyncQueue.enqueue)
    def enqueue(self, value: V | str, *, delay: Duration = 0, unique: Text | None = None) -> QueueOperation:
        return self._inner.enqueue(value, delay=delay, unique=unique)

    put = inline(AsyncQueue.put)

    def get(self, *, timeout: Duration | None = None) -> "Job[V]":
        """Take the job that has been due longest. Once this queue has reached the cluster, the call outlasts outages.

        Args:
            timeout: How long to wait for a job: 0 not at all, and None without limit.

        Raises:
            QueueEmpty: If there is no job within `timeout`.
        """
        return Job(run_inline(self._inner.get(timeout=timeout).__aenter__), self._run)

    stats = inline(AsyncQueue.stats)
    size = inline(AsyncQueue.size)
    failed = inline(AsyncQueue.failed)
    retry = inline(AsyncQueue.retry)
    discard = inline(AsyncQueue.discard)
    schedule = inline(AsyncQueue.schedule)
    unschedule = inline(AsyncQueue.unschedule)
    schedules = inline(AsyncQueue.schedules)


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
        """The value that was put."""
        return self._inner.value

    @property
    def attempt(self) -> int:
        """The number of this attempt, from 1."""
        return self._inner.attempt

    @property
    @documented_by(AsyncJob.is_held)
    def is_held(self) -> bool:
        return self._inner.is_held

    finish = inline(AsyncJob.finish)
    fail = inline(AsyncJob.fail)
    release = inline(AsyncJob.release)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc_info: Any) -> None:
        run_inline(partial(self._inner.__aexit__, *exc_info))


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

    @documented_by(AsyncMirror.wait_for)
    def wait_for(self, revision: Moment, *, timeout: Duration | None = None) -> bool:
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
