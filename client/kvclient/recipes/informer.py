"""Keeps a local copy of the keys under a prefix, for mirrors, groups and elections.

`Informer`, named after its counterpart in Kubernetes, lists the keys, watches them, and lists them again if the watch
fails. It stores them in `Entries`. `AsyncObserver` presents the changes to the application as an iterator.
"""

import asyncio
import logging
import math
from collections.abc import AsyncIterator, Callable, Iterable
from copy import copy
from typing import Any, Generic, TypeVar

from kvclient._connection import calls
from kvclient._connection.manager import ConnectionManager
from kvclient.api.keep_alive import clock
from kvclient.api.watch import AsyncWatch, WatchCursor
from kvclient.errors import (
    ClientClosed,
    ClusterBehind,
    DeadlineExceeded,
    KvError,
    PermissionDenied,
    Unauthenticated,
    Unavailable,
)
from kvclient.model.keys import Text, prefix_range, to_printable
from kvclient.model.results import Event, KeyValue, V
from kvclient.shared.backoff import (
    BACKGROUND_PATIENCE_S,
    restart_delay_s,
)
from kvclient.shared.clock import remaining_s
from kvclient.shared.outage import Outage

T = TypeVar("T")

logger = logging.getLogger(__name__)


def to_name(key: Text) -> str:
    """Convert a key to text without loss."""
    return key.decode("utf-8", "surrogateescape") if isinstance(key, bytes) else key


class Entries(Generic[V]):
    """The keys under `prefix`, indexed by name. A key's *name* is the key as text, without the prefix.

    `parse` converts each key. It returns None to skip the key, or raises ValueError to report the key as bad.

    Attributes:
        good: For each name, the last version that `parse` accepted. It is kept if a later version is bad.
        errors: For each name whose current version is bad, the error that `parse` raised.
    """

    def __init__(self, prefix: bytes, parse: Callable[[KeyValue], KeyValue[V] | None]) -> None:
        self.prefix = prefix
        self._parse = parse
        self.good: dict[str, KeyValue[V]] = {}
        self.errors: dict[str, ValueError] = {}

    def name_of(self, key: bytes) -> str:
        """Return the name of a key under the prefix."""
        return to_name(key.removeprefix(self.prefix))

    def by_arrival(self) -> list[KeyValue[V]]:
        """Return the entries in the order of their creation. Leave out an entry if `parse` rejected its last change."""
        present = (kv for name, kv in self.good.items() if name not in self.errors)
        return sorted(present, key=lambda kv: kv.create_revision)

    def count(self) -> int:
        """Return the number of entries that `by_arrival` would return."""
        return len(self.good) - len(self.good.keys() & self.errors.keys())

    def replace(self, kvs: Iterable[KeyValue]) -> None:
        """Replace the contents with `kvs`, a complete listing of the prefix."""
        kvs_by_name = {self.name_of(kv.key): kv for kv in kvs}
        known_names = self.good.keys() | self.errors.keys()
        for name in known_names - kvs_by_name.keys():
            self.update(name, None)
        for name, kv in kvs_by_name.items():
            self.update(name, kv)

    def apply(self, event: Event) -> None:
        """Apply an event of the watch."""
        self.update(self.name_of(event.key), event.kv)

    def update(self, name: str, kv: KeyValue | None) -> None:
        """Apply a put, or a deletion if `kv` is None."""
        previous_error = self.errors.pop(name, None)
        try:
            parsed = None if kv is None else self._parse(kv)
            if parsed is not None:
                self.good[name] = parsed
            else:
                self.good.pop(name, None)
        except ValueError as error:
            # Store a copy, which has no traceback. A traceback would keep the watch alive.
            self.errors[name] = copy(error)
            if str(error) != str(previous_error):
                logger.warning("ignoring a bad entry: %s", self.errors[name])


class Informer(Generic[V]):
    """Keeps `entries` up to date with the store, for as long as its owner keeps calling `advance`.

    Attributes:
        watch: Delivers the changes. `entries` holds the keys as of `watch.revision`. Closing the watch makes `advance`
            list the keys again.
        cluster_id: The cluster that listed the keys. The watch's revision is valid only in that cluster.
        listed_revision: The revision of the latest listing; 0 before the first.
        confirmed_at: A time on `clock`. `entries` has every write that completed before that time.
        error: The latest failure since `confirmed_at`.
    """

    def __init__(self, connections: ConnectionManager, entries: Entries[V], timeout_s: float | None = None) -> None:
        self._connections = connections
        self.entries = entries
        self.timeout_s = connections.context.timeout_or_default(timeout_s)
        self.cluster_id = 0
        self.listed_revision = 0
        self.confirmed_at = -math.inf
        self.error: KvError | None = None
        self.is_closed = False
        self._outage = Outage(f"follow the keys under '{to_printable(entries.prefix)}'")
        self.watch_after(0)

    def watch_after(self, revision: int) -> None:
        """Replace `watch` with a new watch for the changes after `revision`. The new watch starts on its first read."""
        cursor = WatchCursor(prefix_range(self.entries.prefix), start_revision=revision + 1, prev_kv=False)
        self.watch: AsyncWatch = AsyncWatch(self._connections, cursor, timeout_s=self.timeout_s)
        cursor.cluster_id = self.cluster_id

    async def load(self, revision: int = 0, *, page_timeout_s: float = math.inf, serializable: bool = False) -> None:
        """List the keys at `revision`, or at the latest revision if it is 0, and replace `entries` with them.

        For the informer's first listing, `self.timeout_s` limits all pages together. For later listings, it applies to
        each page separately. In both cases, `page_timeout_s` is a further limit for each page.

        A `serializable` listing needs no leader, and may be stale. It therefore leaves `cluster_id`, `confirmed_at` and
        `error` as they are.
        """
        started_at = clock()
        previous_watch = self.watch
        deadline = math.inf if self.listed_revision else started_at + self.timeout_s
        scan = calls.Scan(
            prefix_range(self.entries.prefix), revision=revision, keys_only=False, serializable=serializable
        )
        patience_s = BACKGROUND_PATIENCE_S if self.error and self.listed_revision else None

        kvs: list[KeyValue] = []
        cluster_id = 0  # any cluster may serve the first page, but the rest must come from the same one
        while scan.next_page_call is not None:
            timeout_s = min(self.timeout_s, page_timeout_s, remaining_s(deadline, clock()))
            page = await self._connections.run_unary(
                scan.next_page_call, timeout_s, cluster_id=cluster_id, patience_s=patience_s
            )
            revision = revision or page.revision
            cluster_id = self._connections.context.cluster.id
            kvs += scan.consume_page(page)

        if self.watch is previous_watch:  # otherwise a concurrent call has already replaced the watch
            self.entries.replace(kvs)
            self.listed_revision = revision
            if not serializable:
                self.cluster_id = cluster_id
                self.confirm(started_at)
            self.watch_after(revision)

    def confirm(self, at: float) -> None:
        """Note that `entries` has every write that completed before the time `at` on `clock`."""
        self.confirmed_at = at
        self.error = None
        self._outage.on_success()

    async def advance(self, *, coalesce: bool) -> bool:
        """Apply the events of the next revision, or list the keys if there is no open watch.

        Return False once the informer is closed, and True otherwise.

        Args:
            coalesce: Also apply all later revisions that have already arrived.

        Raises:
            KvError: If the first listing fails, access is denied or the client is closed. The next call tries again.
        """
        while not self.is_closed:
            try:
                event = await self.watch.next() if self.listed_revision else None
                if event is not None:
                    self._apply_events(event, coalesce=coalesce)
                elif not self.is_closed:
                    await self.load()
                break
            except KvError as error:  # an outage, a compaction or a restore
                await self.recover_from(error)
        return not self.is_closed

    def _apply_events(self, first: Event, *, coalesce: bool) -> None:
        """Apply `first` and the other events of its revision. With `coalesce`, apply all buffered events."""
        event: Event | None = first
        while event is not None:
            self.entries.apply(event)
            if not coalesce and self.watch.revision >= event.revision:
                return
            event = self.watch.next_nowait()

    async def recover_from(self, error: KvError) -> None:
        """Close the watch after `error`, so that `advance` lists the keys again. Then back off.

        In three cases, raise `error` instead of backing off: the first listing has failed, access is denied, or the
        client is closed.
        """
        await self.watch.close()
        is_permanent = isinstance(error, ClientClosed | PermissionDenied | Unauthenticated)
        if is_permanent or not self.listed_revision:
            raise error
        await self.back_off(error)

    async def back_off(self, error: KvError) -> None:
        """Record a failure, and wait before the next attempt."""
        # Unavailability and timeouts are not logged here, because the connection pool reports them once for the whole
        # client. The pool reports only what it retries, and it does not retry `ClusterBehind`.
        if isinstance(error, ClusterBehind) or not isinstance(error, Unavailable | DeadlineExceeded):
            self._outage.on_failure(error)
        self.error = copy(error)  # without the traceback
        await asyncio.sleep(restart_delay_s(self._connections.context.rng))

    async def close(self) -> None:
        """Make `advance` return False."""
        self._connections.check_loop()
        self.is_closed = True
        await self.watch.close()


def _versions(kvs: list[KeyValue[Any]]) -> list[tuple[bytes, int]]:
    return [(kv.key, kv.mod_revision) for kv in kvs]


class AsyncObserver(AsyncIterator[T], Generic[T]):
    """The asyncio version of `Observer`: an iterator that yields the current state, and then each new state."""

    def __init__(self, informer: Informer[Any], view: Callable[[list[KeyValue[Any]]], T]) -> None:
        self._informer = informer
        self._view = view  # converts the entries, oldest first, to the item that is yielded
        self._reported: list[tuple[bytes, int]] | None = None  # the `_versions` of the entries last yielded

    async def __anext__(self) -> T:
        kvs = await self._next_change()
        self._reported = _versions(kvs)
        return self._view(kvs)

    async def _next_change(self) -> list[KeyValue[Any]]:
        """Wait until the entries differ from the entries last yielded, and return them."""
        while await self._informer.advance(coalesce=False):
            kvs = self._informer.entries.by_arrival()
            if self._is_change(kvs):
                return kvs
        raise StopAsyncIteration

    def _is_change(self, kvs: list[KeyValue[Any]]) -> bool:
        return _versions(kvs) != self._reported

    async def close(self) -> None:
        """Stop the iteration. A thread or task that is waiting for a change wakes up, and its loop ends."""
        await self._informer.close()
