"""Blocking wrappers for the asyncio classes in `kvclient.recipes`: locks, elections, semaphores, groups and mirrors.

Most wrappers hold the asyncio object as `_inner`, and run its coroutines on the client's background event loop with
`_run`.
"""

import threading
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from types import EllipsisType
from typing import Generic, Self, TypeVar

from kvclient.blocking._base import Blocking, BlockingIterator, Runner
from kvclient.blocking.api import LeaseHolder
from kvclient.errors import ClientClosed
from kvclient.model.arguments import Duration, Moment, to_wait_s
from kvclient.model.misuse import require_in_effect
from kvclient.model.results import KeyValue, V
from kvclient.recipes.group import AsyncGroup, AsyncGroupMember
from kvclient.recipes.live import AsyncLive, LiveBase, LiveSnapshot
from kvclient.recipes.locks import AsyncElection, AsyncLeadership, AsyncLock
from kvclient.recipes.mirror import AsyncLocalCopy, LocalCopyBase, MirrorBase, MirrorSnapshot, S
from kvclient.recipes.semaphore import AsyncReadWriteLock, AsyncSemaphore, HeldPermits, caller_frame

T = TypeVar("T")


class Lock(LeaseHolder):
    """A fair, non-reentrant distributed lock, returned by `Client.lock`.

        with client.lock("nightly-report", ttl=10) as lock:
            write_report(token=lock.fencing_token)

    Outside a `with` block, call `acquire` and `release`. Losing the lock does not interrupt the thread: check
    `is_held` before each step that relies on the lock. Leaving the block raises `LeaseLost` if the lock was lost.
    """

    _inner: AsyncLock

    def acquire(self, blocking: bool = True, timeout: Duration | EllipsisType | None = ...) -> bool:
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
        return self._use(partial(self._inner._acquire, blocking=blocking, timeout=timeout))

    def release(self) -> None:
        """Free the lock; call this even if it was lost. If the cluster is unreachable, the lock is left to expire.

        Raises:
            RuntimeError: If the lock has not been acquired, or has already been released.
        """
        super().release()

    # `make blocking` generates the rest of this class from its asyncio twin. Do not edit it.

    @property
    def key(self) -> bytes:
        """The key that represents this holder, relative to the lock's namespace if it has one."""
        return self._inner.key

    @property
    def fencing_token(self) -> int:
        """A number that increases with each new holder.

        Send it with every request to the protected resource. The resource should reject a token lower than the
        highest it has seen, because the sender has lost the lock. That test does not apply to the permits of a
        semaphore or to read locks, whose simultaneous holders have different tokens.

        Raises:
            RuntimeError: If the lock has never been acquired.
        """
        return self._inner.fencing_token

    def locked(self) -> bool:
        """Ask the cluster whether any client holds a lock of this name.

        To find out whether this object holds the lock, use `is_held`.

        Raises:
            KvError: If the request fails.
        """
        return self._run(self._inner.locked())


class Leadership(Lock, Generic[V]):
    """A `Lock` that publishes a value, returned by `Election.campaign`. Releasing it resigns the leadership."""

    _inner: AsyncLeadership[V]

    # `make blocking` generates the rest of this class from its asyncio twin. Do not edit it.

    def proclaim(self, value: V | str) -> None:
        """Show observers a new value, without a new election.

        Calls that are waiting for an earlier call are merged: only the newest value is written, and they all return
        once that write succeeds. A call that overlaps an earlier call can take up to twice the client's timeout.

        Raises:
            LeaseLost: If this client is no longer the leader.
        """
        self._run(self._inner.proclaim(value))


class Observer(BlockingIterator[T]):
    """An iterator over an election's leaders or a group's members, returned by `Election.observe` and `Group.watch`.

    Once it has yielded its first item, it continues through outages, compactions and restores from a backup. From then
    on, it raises an error only if access is denied or the client is closed. It runs until it is closed or garbage
    collected.
    """


class Election(Blocking[AsyncElection[V]]):
    """A leader election among clients, returned by `Client.election`.

    Example:
        ```python
        with client.election("scheduler").campaign("10.0.0.7:8080") as leadership:
            schedule(token=leadership.fencing_token)
        ```
    """

    def campaign(self, value: V | str, *, timeout: Duration | None = None) -> "Leadership[V]":
        """Wait until this client is the leader. With asyncio, use `async with` or `await`.

        The leadership lasts until it is released, its `with` block ends, its lease is lost or its key is deleted.

        Args:
            value: What observers see while this client leads, such as its address, in the client's `values` format.
            timeout: How long to wait for the leadership, as for `Client.lock`.

        Raises:
            NotAcquired: If another client still leads after `timeout`.
            ClientClosed: If another thread or task closes the client. The candidate has then left the queue.
        """
        leadership: Leadership[V] = Leadership(self._inner.campaign(value, timeout=timeout), self._run)
        leadership._use(leadership._inner._campaign)
        return leadership

    # `make blocking` generates the rest of this class from its asyncio twin. Do not edit it.

    def leader(self) -> KeyValue[V] | None:
        """Return the leader's key and value, or None if there are no candidates.

        A value that the client's `values` format cannot decode is returned as text.
        """
        return self._run(self._inner.leader())

    def observe(self) -> Observer[KeyValue[V] | None]:
        """Return an iterator that yields the current leader, and then each change. It yields None if nobody leads.

        A slow consumer may skip intermediate leaders but always receives the latest.
        """
        return Observer(self._inner.observe(), self._run)


class Semaphore:
    """A fair distributed semaphore, returned by `Client.semaphore`. Threads may share one object.

        with client.semaphore("exports", limit=3):
            export()

    Each acquisition has its own lease. Entering the block returns the permit as a `Lock`, whose `is_held` says whether
    that lease is still alive. Leaving the block raises `LeaseLost` if the lease was lost.
    """

    def __init__(self, inner: AsyncSemaphore, run: Runner) -> None:
        self._new_permit: Callable[[], Lock] = lambda: Lock(inner._new_permit(), run)
        self._held: HeldPermits[Lock] = HeldPermits(threading.get_ident)

    def __bool__(self) -> bool:
        advice = "take a permit with `with`, or test the result of acquire()"
        return require_in_effect("semaphore", is_in_effect=len(self._held) > 0, advice=advice)

    def __enter__(self) -> Lock:
        permit = self._new_permit().__enter__()
        self._held.add(permit, is_block=True, frame=caller_frame())
        return permit

    def __exit__(self, exc_type: type[BaseException] | None, *exc_info: object) -> None:
        self._held.take(is_block=True, frame=caller_frame()).__exit__(exc_type)

    def acquire(self, blocking: bool = True, timeout: Duration | EllipsisType | None = ...) -> bool:
        """Take a permit and return whether that succeeded. The arguments and errors are as for `Lock.acquire`."""
        permit = self._new_permit()
        is_acquired = permit.acquire(blocking, timeout)
        if is_acquired:
            self._held.add(permit, is_block=False)
        return is_acquired

    def release(self) -> None:
        """Release the newest permit that the caller took with `acquire`.

        If the caller has no such permit, release the oldest permit that another thread or task took with `acquire` on
        this object.

        Raises:
            RuntimeError: If this object holds no permit from `acquire`.
        """
        self._held.take(is_block=False).release()

    @property
    def fencing_token(self) -> int:
        """The fencing token of the caller's newest permit. A permit that was requested later has a higher token."""
        return self._held.find().fencing_token


class ReadWriteLock(Blocking[AsyncReadWriteLock]):
    """A fair distributed lock for many readers or one writer, returned by `Client.rwlock`.

        with client.rwlock("schema").read():
            query()

    It is not reentrant. If you take a second read lock while you hold the first, and a writer has started waiting in
    between, you deadlock: the second read lock waits for the writer, which waits for the first.
    """

    # `make blocking` generates the rest of this class from its asyncio twin. Do not edit it.

    def read(self) -> Lock:
        """Create a read lock, which waits only for the writers that arrived before it."""
        return Lock(self._inner.read(), self._run)

    def write(self) -> Lock:
        """Create a write lock, which waits for all earlier readers and writers.

        A lock that `Client.lock` creates with the same name also counts as a writer.
        """
        return Lock(self._inner.write(), self._run)


class GroupMember(LeaseHolder):
    """A membership, returned by `Group.join`.

    If the member's lease or key is lost, as after a long pause, the member logs a warning and rejoins with a new lease.
    After an outage, the lease and the key may turn out to still exist on the server. The member then keeps using them,
    and watchers of the group see no change.

    If a newer member has taken the id, this member waits until the id is free. After `release`, you can call `acquire`
    to join again.
    """

    _inner: AsyncGroupMember

    # `make blocking` generates the rest of this class from its asyncio twin. Do not edit it.

    @property
    def member_id(self) -> str:
        """The id under which the group lists this member."""
        return self._inner.member_id

    @property
    def is_held(self) -> bool:
        """Whether this member believes that it is in the group; False while it rejoins. Does not contact a server."""
        return self._inner.is_held

    def wait_until_lost(self, *, timeout: Duration | None = None) -> bool:
        """Wait until this member is released or its client is closed, and return True.

        Losing the lease does not end the wait, because the member then rejoins. Return False if `timeout` passes first.
        With `timeout=None`, wait without a time limit.
        """
        return self._run(self._inner.wait_until_lost(timeout=timeout))


class Group(Blocking[AsyncGroup[V]]):
    """A set of live members, each with some data such as its address. Returned by `Client.group`.

    Example:
        ```python
        web = client.group("web")
        with web.join("10.0.0.7:8080"):
            addresses = web.wait_for(3).values()
        ```
    """

    def join(self, data: V | str = "", *, member_id: str | None = None) -> "GroupMember":
        """Join the group, and return the new member. With asyncio, use `async with` or `await`.

        The member leaves when it is released, its `with` block ends or its process dies.

        Args:
            data: What the other members see, in the client's `values` format.
            member_id: An id without `/`; random by default. If a member already has this id, the new member replaces
                it, so that a restarted process need not wait for its old lease to expire. If the replaced member is
                still alive, it rejoins once the id is free.
        """
        member = GroupMember(self._inner.join(data, member_id=member_id), self._run)
        member.acquire()
        return member

    def wait_for(self, count: int, *, timeout: Duration | None = None) -> dict[str, V]:
        """Wait until the group has at least `count` members, and return them.

        This can serve as a barrier. After a thread or task has joined through this object, its first `wait_for` checks
        every revision since the join, not just the current state. For example, suppose that three workers join and call
        `wait_for(3)`. The call returns for the slowest worker even if the other two have already passed the barrier and
        left the group.

        Args:
            timeout: How long to wait for more members. 0 does not wait, and None waits without limit. The cluster
                always gets at least 1 s to answer.

        Raises:
            DeadlineExceeded: If too few members have been seen after `timeout`, or the group could not be listed in
                that time, as in an outage.
        """
        return self._run(self._inner._wait_for(count, to_wait_s(timeout), caller=threading.get_ident()))

    # `make blocking` generates the rest of this class from its asyncio twin. Do not edit it.

    def members(self) -> dict[str, V]:
        """Return each member's data by its id, in the order of joining.

        A key without a lease, or with data that the `values` format rejects, is left out and logged as a warning.
        """
        return self._run(self._inner.members())

    def watch(self) -> Observer[dict[str, V]]:
        """Return an iterator of dicts like the one that `members` returns.

        It yields the current members at once, and then yields the members again after each change.
        """
        return Observer(self._inner.watch(), self._run)


class LocalCopy(LocalCopyBase[S]):
    """Starts and stops the updates of a mirror or of live settings, on the client's background event loop."""

    def __init__(self, inner: AsyncLocalCopy[S], run: Runner) -> None:
        super().__init__(inner._updater)
        self._run = run

    def __enter__(self) -> Self:
        self._run(self._updater.enter())
        return self

    def __exit__(self, *exc_info: object) -> None:
        with suppress(ClientClosed):
            self._run(self._updater.leave(), is_cleanup=True)

    def wait_for(self, revision: Moment, *, timeout: Duration | None = None) -> bool:
        """Wait until the mirror reflects `revision`, for example to read your own write.

        Args:
            revision: The revision of a write, or a time. A write outside the prefix causes no watch event, so the
                mirror takes up to `check_interval` to notice it.
            timeout: How long to wait once the keys are loaded. 0 does not wait, and None waits without limit.

        Returns:
            Whether the revision was reached.
        """
        return self._run(self._updater.wait_for(revision, to_wait_s(timeout)))

    def close(self) -> None:
        """Stop updating until the next `with` block. The last contents stay readable."""
        with suppress(ClientClosed):
            self._run(self._updater.close(), is_cleanup=True)

    def _start(self) -> None:
        """Load the keys and start the updates. If the client is closed, contents that were loaded stay readable."""
        try:
            self._run(self._updater.start())
        except ClientClosed:
            if self._updater.snapshot is None:
                raise
            self._updater.informer.is_closed = True


class Mirror(MirrorBase[V], LocalCopy[MirrorSnapshot[V]]):
    """A thread-safe, read-only mapping of the keys under a prefix, returned by `Client.mirror`.

        with client.mirror("config/") as config:
            print(config.get("log-level", b"info"))  # the key config/log-level

    Keys are strings without the prefix. The mirror loads the keys when you enter its `with` block or first read it, and
    that load can raise a `KvError`. Later reads are local, and succeed even during an outage. `staleness` says how out
    of date the contents may be. Two reads may see different revisions, so use `snapshot` for keys that belong together.

    If a new value cannot be decoded, the key keeps its last good value, and `error` reports the key. A key that has
    never had a good value is not listed, and reading it raises `UndecodableValue`, even in `get` with a default.
    The codec's `decode` runs on the client's event loop, so it must be quick and must not call the client.

    After a compaction or a restore from a backup, the mirror loads the keys again. In a forked child, the first read
    also loads the keys again. If the cluster does not answer within 1 s, that read returns the contents inherited from
    the parent, and `error` says why.

    The mirror keeps updating until it or its client is closed. Leaving its last `with` block closes it, and entering
    another block loads the keys again.
    """


class Live(LiveBase[T], LocalCopy[LiveSnapshot[T]]):
    """Thread-safe settings that follow a folder and ignore its invalid states, returned by `Client.live`.

        settings = client.live("shop/prod/", Settings.model_validate)
        print(settings.value.rate)

    Reads are local. In outages, restores and forks, the settings behave as a `Mirror` does, so `on_change` is not
    called in a forked child until the child has read them. They keep updating until they or their client are closed.
    """

    def __init__(self, inner: AsyncLive[T], run: Runner) -> None:
        super().__init__(inner, run)
        run(self._updater.try_start())
        # Raise the parser's error on this thread. On the client's loop, a `SystemExit` would stop the loop.
        self._updater.require_valid()
