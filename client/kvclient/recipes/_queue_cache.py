"""One copy of a lock's queue, shared by all of a client's contenders for that lock.

To find the contenders ahead of it, a contender makes the server sort the whole queue. If 2,000 tasks of one client each
did that, the server would examine millions of keys. So once a client has many contenders for a lock, it lists the queue
once and follows it with one watch.

The copy may lag behind the store. That is safe, because a new contender always joins the end of the queue. Once the
copy has a contender's key, it therefore has every contender that is still ahead of that key.
"""

import asyncio
from bisect import bisect_left, insort
from collections import OrderedDict, defaultdict
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from functools import partial
from itertools import islice
from operator import attrgetter, itemgetter
from typing import Final, Self

from kvcommon.lock_keys import PERMIT, READER

from kvclient._connection.manager import ConnectionManager
from kvclient.api.keep_alive import CLOCK_CHECK_S
from kvclient.errors import KvError
from kvclient.model.keys import KeyRange
from kvclient.model.results import KeyValue
from kvclient.recipes._contenders import is_contender, is_intact, may_be_contender
from kvclient.recipes.informer import Entries, Informer, to_name

# A client with fewer contenders keeps no copy, and each of them waits in `AsyncLock._wait_alone`. Neither way can
# replace the other, because each has a cost that grows with the square of the queue's length:
# - 500 tasks of one client make the server examine 277,000 keys without a copy, and 560 with a copy.
# - 200 clients with one waiter each receive 1,200 keys without copies. With copies, they receive 61,000 keys, and use
#   four times the CPU time.
_CONTENDERS_MIN: Final = 16


class Contenders(Entries[bytes]):
    """The keys that may stand for contenders, indexed so that the front of the queue is found without a search.

    Attributes:
        overwritten: The keys that are detached from their lease. Each counts only for as long as that lease exists.
    """

    def __init__(self, queue: KeyRange) -> None:
        super().__init__(queue.key, lambda kv: kv if may_be_contender(queue, kv) else None)
        self._queue = queue
        self.overwritten: dict[str, KeyValue] = {}
        # These hold create revisions by name, oldest first. A plain dict is slow to find its first item after many
        # deletions.
        self._all: OrderedDict[str, int] = OrderedDict()
        self._non_readers: OrderedDict[str, int] = OrderedDict()
        self._non_permits: OrderedDict[str, int] = OrderedDict()

    def replace(self, kvs: Iterable[KeyValue]) -> None:
        """Replace the contents with `kvs`, a complete listing of the queue."""
        for revisions in (self._all, self._non_readers, self._non_permits):
            revisions.clear()
        super().replace(sorted(kvs, key=attrgetter("create_revision")))

    def update(self, name: str, kv: KeyValue | None) -> None:
        """Apply a put, or a deletion if `kv` is None."""
        super().update(name, kv)
        kv = self.good.get(name)
        _set_in_order(self._all, name, kv)
        _set_in_order(self._non_readers, name, kv if kv and kv.value != READER else None)
        _set_in_order(self._non_permits, name, kv if kv and kv.value != PERMIT else None)
        if kv is None or is_intact(self._queue, kv):
            self.overwritten.pop(name, None)
        else:
            self.overwritten[name] = kv

    def oldest_first(self) -> Iterator[KeyValue]:
        """Yield the keys in the order of the queue."""
        kvs = map(self.good.__getitem__, self._all)
        # The caller awaits a request for each overwritten key, and another task may change the entries meanwhile.
        return iter(list(kvs)) if self.overwritten else kvs

    def blocks(self, limit: int, create_revision: int) -> bool:
        """Return whether a contender must wait. `limit` is as in `QueueCache.is_blocked`."""
        if limit == 0:
            return _has_ahead(self._non_readers, 1, create_revision)
        return _has_ahead(self._non_permits, 1, create_revision) or _has_ahead(self._all, limit, create_revision)


def _set_in_order(revisions: OrderedDict[str, int], name: str, kv: KeyValue | None) -> None:
    """Set or remove the create revision of `name`, and keep `revisions` sorted."""
    if kv is not None and revisions.get(name) == kv.create_revision:
        return
    revisions.pop(name, None)
    if kv is None:
        return
    newest = next(reversed(revisions.values()), 0)
    revisions[name] = kv.create_revision
    if kv.create_revision < newest:  # someone has overwritten an old key, and so changed its kind
        for each in sorted(revisions, key=revisions.__getitem__):
            revisions.move_to_end(each)


def _has_ahead(revisions: OrderedDict[str, int], count: int, create_revision: int) -> bool:
    """Return whether at least `count` of `revisions` are lower than `create_revision`."""
    return len(revisions) >= count and next(islice(revisions.values(), count - 1, None)) < create_revision


class _Waiters:
    """Tasks that wait for a condition, which becomes true in the order of their create revisions."""

    def __init__(self) -> None:
        self._waiters: list[tuple[int, asyncio.Event]] = []

    async def wait(self, create_revision: int) -> None:
        waiter = (create_revision, asyncio.Event())
        insort(self._waiters, waiter, key=itemgetter(0))
        try:
            await waiter[1].wait()
        finally:
            if not waiter[1].is_set():
                first = bisect_left(self._waiters, create_revision, key=itemgetter(0))
                del self._waiters[self._waiters.index(waiter, first)]

    def wake(self, must_wait: Callable[[int], bool]) -> None:
        """Wake the tasks up to the first task for whose create revision `must_wait` is true."""
        while self._waiters and not must_wait(self._waiters[0][0]):
            _, woken = self._waiters.pop(0)
            woken.set()


class QueueCache:
    """Counts a client's contenders for one lock, and keeps a copy of the queue if they are many."""

    def __init__(self, connections: ConnectionManager, queue: KeyRange) -> None:
        self._connections = connections
        self._queue = queue
        self._user_count = 0
        self._task: asyncio.Task[None] | None = None  # runs `_follow`
        self._contenders = Contenders(queue)
        self._revision = 0  # the revision that `_contenders` has reached
        self._unseen = _Waiters()  # the contenders whose keys are newer than `_revision`
        self._blocked: defaultdict[int, _Waiters] = defaultdict(_Waiters)  # by limit

    @classmethod
    def join(cls, connections: ConnectionManager, queue: KeyRange) -> Self:
        """Return the client's cache of `queue`, and count the caller as a contender until it calls `leave`."""
        cache: Self = connections.queue_caches.get(queue.key) or cls(connections, queue)
        connections.queue_caches[queue.key] = cache
        cache._user_count += 1
        return cache

    def leave(self) -> None:
        """Stop counting one contender. The last contender ends the watch."""
        self._user_count -= 1
        if not self._user_count:
            self._unregister()
            if self._task is not None and self._connections.is_running(self._task):
                self._task.cancel()

    def _unregister(self) -> None:
        if self._connections.queue_caches.get(self._queue.key) is self:
            del self._connections.queue_caches[self._queue.key]

    async def catch_up(self, create_revision: int, timeout_s: float) -> bool:
        """Wait until the copy has reached `create_revision`, and return True.

        Return False if the client has too few contenders to keep a copy, or the copy fails or is late.
        """
        if self._task is None:
            if self._user_count < _CONTENDERS_MIN:
                return False
            self._task = self._connections.spawn(self._follow())
            self._task.add_done_callback(self._on_ended)  # runs even if the task is cancelled before it starts
        if self._is_behind(create_revision) and not self._task.done():
            with suppress(TimeoutError):
                async with asyncio.timeout(timeout_s):
                    await self._unseen.wait(create_revision)
        return not self._is_behind(create_revision)

    def has(self, key: bytes, create_revision: int) -> bool:
        """Return whether the copy has a contender's key. A copy that has failed is empty."""
        kv = self._contenders.good.get(to_name(key.removeprefix(self._queue.key)))
        return kv is not None and kv.create_revision == create_revision

    def is_blocked(self, create_revision: int, *, limit: int) -> bool:
        """Return whether the copy shows that a contender must wait.

        Args:
            limit: 1 for a lock, the number of permits for a semaphore, and 0 for a reader.
        """
        return self._contenders.blocks(limit, create_revision)

    async def wait_while_blocked(self, create_revision: int, *, limit: int) -> None:
        """Wait until `is_blocked` is false."""
        while self.is_blocked(create_revision, limit=limit):
            await self._blocked[limit].wait(create_revision)

    def _is_behind(self, create_revision: int) -> bool:
        return self._revision < create_revision

    async def _follow(self) -> None:
        informer = Informer(self._connections, self._contenders)
        # After a failure that the informer does not retry, each contender reads the queue, and so gets its own error.
        # No exception may escape, because its traceback would keep the connections from being garbage-collected.
        with suppress(KvError, asyncio.CancelledError):
            try:
                while await informer.advance(coalesce=True):
                    await self._drop_expired()
                    self._revision = informer.watch.revision
                    self._unseen.wake(self._is_behind)
                    for limit, waiters in self._blocked.items():
                        waiters.wake(partial(self._contenders.blocks, limit))
                    if self._contenders.overwritten:
                        # No event reports the end of such a key's lease, so poll. Closing the watch makes `advance`
                        # list the keys again.
                        await informer.watch.close()
                        await asyncio.sleep(CLOCK_CHECK_S)
            finally:
                await informer.close()

    async def _drop_expired(self) -> None:
        for name, kv in list(self._contenders.overwritten.items()):
            if not await is_contender(self._connections, self._queue, kv):
                self._contenders.update(name, None)

    def _on_ended(self, _task: object) -> None:
        self._unregister()
        self._contenders = Contenders(self._queue)
        self._revision = 0
        for waiters in (self._unseen, *self._blocked.values()):
            waiters.wake(lambda _: False)
