"""A mirror: a local, read-only copy of the keys under a prefix, kept current by a watch.

A `CopyUpdater` runs two background tasks. The first applies the watch's events, and publishes each new state as an
immutable snapshot. The application reads the latest snapshot through a subclass of `LocalCopyBase`, such as `Mirror`.
Live settings (`kvclient.recipes.live`) use the same classes, with another kind of snapshot.

The second task *checks* that the copy is current. A silent watch can mean that nothing has changed, or that its server
is cut off. To tell which, the task periodically reads the store's revision linearizably, and requests progress
notifications until the watch has reached that revision.
"""

import asyncio
import math
from collections.abc import Awaitable, Callable, Generator, ItemsView, Iterator, Mapping, ValuesView
from contextlib import suppress
from copy import copy
from functools import partial
from typing import Any, Final, Generic, Protocol, Self, TypeVar, cast

from kvclient._connection import calls
from kvclient._connection.context import RevisionRead
from kvclient._connection.manager import ConnectionManager
from kvclient.api.history import to_revision
from kvclient.api.keep_alive import clock
from kvclient.errors import ClientClosed, Code, DeadlineExceeded, KvError, Unavailable
from kvclient.model.arguments import Duration, Moment, to_wait_s
from kvclient.model.keys import Text, prefix_range, single_key
from kvclient.model.results import KeyValue, V
from kvclient.model.values import Codec, UndecodableValue, decode_value
from kvclient.recipes._overlay import SnapshotEntries
from kvclient.recipes._slash import explain_mirror_miss
from kvclient.recipes.informer import Entries, Informer, to_name
from kvclient.shared.backoff import (
    BACKGROUND_PATIENCE_S,
    CALLER_PATIENCE_S,
    request_timeout_s,
)
from kvclient.shared.process import reset_clients_if_forked

_POLL_INTERVAL_S: Final = 0.005  # how often `wait_for` looks at the snapshot
_PROGRESS_INTERVAL_S: Final = 0.1  # the pause between requests for a progress notification
_WATCH_STALL_TIMEOUT_S: Final = 2.0  # a watch that is behind and silent for this long is replaced


class _Snapshot(Protocol):
    @property
    def revision(self) -> int: ...


S = TypeVar("S", bound=_Snapshot)


class MirrorSnapshot(Mapping[str, V]):
    """The unchanging contents of a `Mirror` at one `revision`."""

    def __init__(
        self, entries: SnapshotEntries, revision: int, codec: Codec[V], hinted: set[tuple[str, bytes]]
    ) -> None:
        self._good = entries.snapshot()
        self._errors = entries.errors.copy()
        self._codec = codec
        self._prefix = entries.prefix
        self._hinted = hinted
        self.revision = revision

    def __getitem__(self, key: Text) -> V:
        name = to_name(key)
        kv = self._good.get(name)
        if kv is None:
            if name in self._errors:
                raise copy(self._errors[name])
            explain_mirror_miss(name, self._good, prefix=self._prefix, hinted=self._hinted)
            raise KeyError(key)
        # Decode on every access, so that a reader that modifies the value does not affect other readers.
        return decode_value(self._codec, kv.key, kv.value, kv.lease)

    def __contains__(self, key: Any) -> bool:
        name = to_name(key)
        if name in self._good:
            return True
        explain_mirror_miss(name, self._good, prefix=self._prefix, hinted=self._hinted)
        return False

    def __iter__(self) -> Iterator[str]:
        return iter(self._good)

    def __len__(self) -> int:
        return len(self._good)


def _require_decodable(codec: Codec[V], kv: KeyValue) -> KeyValue:
    """Return `kv` with its raw value, or raise `UndecodableValue` if the codec rejects that value."""
    decode_value(codec, kv.key, kv.value, kv.lease)
    return kv


class CopyUpdater(Generic[S]):
    """Maintains a mirror's contents on the client's event loop. Other threads may read its attributes.

    Attributes:
        snapshot: The contents; None until they are first listed.
        confirmed_at: A time on `clock`. `snapshot` has every write that completed before that time.
    """

    def __init__(
        self,
        connections: ConnectionManager,
        entries: Entries[bytes],
        *,
        interval_s: float,
        timeout_s: float,
        serializable: bool,
    ) -> None:
        if not 0 < interval_s < math.inf:
            raise ValueError(f"check_interval must be a positive number of seconds, not {interval_s}")
        self.snapshot: S | None = None
        self.confirmed_at = -math.inf
        self.informer = Informer(connections, entries, timeout_s)
        self._connections = connections
        self._interval_s = interval_s
        self._serializable = serializable
        # When `_confirm` last requested the store's revision, to check that the mirror is current.
        self._checked_at = -math.inf
        self._block_count = 0  # the `with` blocks that have been entered and not yet left
        self._tasks: list[asyncio.Task[None]] = []
        self._catching_up: asyncio.Task[None] | None = None  # lists the keys again after a fork or on a new event loop

    @property
    def needs_start(self) -> bool:
        """Whether the mirror is open, but no task is updating it.

        That is the case before the first `start`, after a fork, and after the mirror's event loop has closed.
        """
        if self.informer.is_closed:
            return False
        return not self._tasks or not self._connections.is_running(self._tasks[0])

    @property
    def is_starting(self) -> bool:
        """Whether a reader should wait for `start`, because the contents are missing or may be arbitrarily old."""
        reset_clients_if_forked()
        return self.needs_start or self._connections.is_running(self._catching_up)

    @property
    def error(self) -> KvError | None:
        """Why the contents may be out of date, or None."""
        if self.snapshot is not None and self.is_starting:
            message = "the mirror has not caught up since a fork or the end of its event loop; await it first"
            return Unavailable(code=Code.UNAVAILABLE, message=message, endpoint=self._connections.context.endpoints[0])
        return self.informer.error

    async def open(self) -> None:
        """Do the same as `start`, even after `close`. Raise `ClientClosed` if the client is closed."""
        self._connections.pool()  # raises if the client is closed
        while self.informer.is_closed and (stopping := self._running_tasks()):
            await asyncio.wait(stopping)
        self.informer.is_closed = False
        await self.start()

    async def enter(self) -> None:
        """Open the mirror for a `with` block."""
        self._block_count += 1  # first, so that a block that ends meanwhile does not close the mirror
        try:
            await self.open()
        except BaseException:
            self._block_count -= 1
            raise

    async def leave(self) -> None:
        """Close the mirror, unless another `with` block still uses it."""
        self._block_count -= 1
        if not self._block_count:
            await self.close()

    async def start(self) -> None:
        """Load the keys if necessary, and keep them current from now on. Safe to call repeatedly."""
        if self.snapshot is None and not self.informer.is_closed:
            await self._load()
            self._process_changes()
        if self.snapshot is not None:
            self.resume()
            await self._wait_until_caught_up()

    async def _load(self) -> None:
        """List the keys for the first time.

        Even a mirror with `serializable=True` first tries a linearizable listing. It falls back to a serializable
        listing only if the cluster is unavailable or slow to answer.
        """
        informer = self.informer
        if not self._serializable:
            await informer.load()
            return
        try:
            await informer.load(page_timeout_s=request_timeout_s(0))
        except (Unavailable, DeadlineExceeded) as error:
            message = f"the mirror started without a quorum, and may be stale: {error.message}"
            informer.error = type(error)(code=error.code, message=message, endpoint=error.endpoint)
            # This listing may be stale, so it must be repeated once a quorum is back. A serializable listing leaves
            # `informer.cluster_id` at 0. `_confirm` will therefore find that this id differs from the client's cluster
            # id, as it would after a restore, and will make the informer list the keys again.
            await informer.load(serializable=True)

    def resume(self) -> None:
        """Start the background tasks unless they are running."""
        if self.needs_start:
            self.informer.watch_after(self.informer.watch.revision)  # the old watch may belong to a closed event loop
            steps = (self._advance, self._confirm)
            try:
                if self._tasks:  # earlier tasks have stopped, so the contents may be arbitrarily old
                    self._catching_up = self._connections.spawn(self._catch_up())
                self._tasks = [self._connections.spawn(self._repeat(step)) for step in steps]
            except ClientClosed:
                self.informer.is_closed = True

    async def close(self) -> None:
        """Stop the background tasks."""
        self._connections.check_loop()
        self.informer.is_closed = True
        running = self._running_tasks()
        for task in running:
            task.cancel()
        if running:
            await self.informer.close()
            await asyncio.wait(running)

    def _running_tasks(self) -> list[asyncio.Task[None]]:
        return [task for task in (*self._tasks, self._catching_up) if task and self._connections.is_running(task)]

    async def wait_for(self, revision: Moment, timeout_s: float | None) -> bool:
        """Wait until the contents reach `revision`, and return whether they did so in time.

        This method polls, because an `asyncio.Event` would stop working after a fork.
        """
        lookup_timeout_s = min(self.informer.timeout_s, request_timeout_s(timeout_s))
        revision = await to_revision(self._connections, revision, lookup_timeout_s)
        await self.start()

        deadline = math.inf if timeout_s is None else clock() + timeout_s
        while self.snapshot is None or self.snapshot.revision < revision:
            if self.informer.is_closed or clock() >= deadline:
                return False
            if self.needs_start:  # the tasks have ended during the wait
                raise ClientClosed
            await asyncio.sleep(_POLL_INTERVAL_S)
        return True

    async def _catch_up(self) -> None:
        """List the keys again. Readers wait for this, so give up soon if the cluster does not answer."""
        with suppress(asyncio.CancelledError):  # a task's stored exception would keep the connections alive
            try:
                await self.informer.load(page_timeout_s=request_timeout_s(0))
                self._process_changes()
            except KvError as error:
                self.informer.error = copy(error)

    async def _wait_until_caught_up(self) -> None:
        if self._catching_up is not None and self._connections.is_running(self._catching_up):
            await asyncio.wait([self._catching_up])

    async def _repeat(self, step: Callable[[], Awaitable[object]]) -> None:
        """Call `step` in a loop until the mirror or the client is closed."""
        # Do not let a cancellation escape. The task would store the exception, and its traceback would keep the
        # connections from being garbage-collected.
        with suppress(asyncio.CancelledError):
            await self._wait_until_caught_up()
            while not self.informer.is_closed:
                try:
                    await step()
                except ClientClosed:
                    return
                except KvError as error:
                    await self.informer.back_off(error)

    async def _advance(self) -> None:
        """Wait for the next events or a new listing, and publish the result."""
        await self.informer.advance(coalesce=True)
        self._process_changes()

    async def _confirm(self) -> None:
        """Check once that the mirror is current, after waiting until the next check is due.

        The check reads the store's revision, and waits until the watch has reached that revision. If the watch stalls
        or the cluster was restored, close the watch, which makes the informer list the keys again.
        """
        informer = self.informer
        pause_s = min(self._interval_s, _PROGRESS_INTERVAL_S)
        # A fresh listing of the keys also proves that the mirror is current, so it postpones the next check.
        self._checked_at = max(self._checked_at, informer.confirmed_at)
        due_in_s = 0.0 if informer.error else self._checked_at + self._interval_s - clock()
        await asyncio.sleep(max(pause_s, due_in_s))
        # During an outage, further checks add nothing: `error` is already set, and the watch keeps reconnecting.
        while informer.error and informer.watch._is_reconnecting:  # noqa: ASYNC110, SLF001
            await asyncio.sleep(CALLER_PATIENCE_S)

        watch = informer.watch
        cluster_id = informer.cluster_id
        watch_revision = watch.revision
        revision, self._checked_at = await self._read_revision()
        is_restored = revision < watch_revision or cluster_id != self._connections.context.cluster.id

        advanced_at = clock()
        while not is_restored and clock() - advanced_at <= _WATCH_STALL_TIMEOUT_S:
            watch_revision = watch.revision
            if watch_revision >= revision:
                informer.confirm(self._checked_at)
                self._publish()
                return
            # Request a progress notification in every iteration. One request may not be enough, because the watch's
            # server may be a follower that has not reached `revision` yet.
            await watch._request_progress()  # noqa: SLF001
            await asyncio.sleep(pause_s)
            if watch.revision > watch_revision:
                advanced_at = clock()
        await watch.close()

    async def _read_revision(self) -> RevisionRead:
        """Return the store's revision, from a linearizable read made since the last check.

        The client's locks and group members regularly read their own keys. If such a read is recent enough, its
        revision is used, and no request is sent.
        """
        informer = self.informer
        key_check = self._connections.context.latest_key_check
        is_recent = key_check.requested_at > max(self._checked_at, informer.confirmed_at)
        # Do not reuse `key_check` if its revision is lower than the watch's revision. That can have two causes: the
        # read may simply be older than the watch's latest event, or the cluster may have been restored from a backup.
        # Only a new read can tell which.
        is_overtaken = key_check.revision < informer.watch.revision
        if is_recent and not is_overtaken and informer.error is None:
            return key_check

        requested_at = clock()
        # Any read returns the store's revision. This read is cheap, and needs only permission to read the prefix.
        first_key = prefix_range(informer.entries.prefix).key
        call = calls.range_(single_key(first_key), count_only=True)
        result = await self._connections.run_unary(call, informer.timeout_s, patience_s=BACKGROUND_PATIENCE_S)
        return RevisionRead(result.revision, requested_at)

    def _process_changes(self) -> None:
        """Publish the informer's entries after events or a listing have changed them."""
        self._publish()

    def _publish(self) -> None:
        self.snapshot = self._take_snapshot()
        self.confirmed_at = self.informer.confirmed_at

    def _take_snapshot(self) -> S:
        """Return the contents at the revision of the informer's watch."""
        raise NotImplementedError


class MirrorUpdater(CopyUpdater[MirrorSnapshot[V]]):
    """Publishes the keys as a mapping, in which each key has its last value that the codec accepted."""

    def __init__(
        self,
        connections: ConnectionManager,
        prefix: bytes,
        *,
        interval_s: float,
        timeout_s: float,
        values: Codec[V],
        serializable: bool,
    ) -> None:
        self._entries = SnapshotEntries(prefix, partial(_require_decodable, values))
        self._codec = values
        super().__init__(
            connections, self._entries, interval_s=interval_s, timeout_s=timeout_s, serializable=serializable
        )

    def _take_snapshot(self) -> MirrorSnapshot[V]:
        hinted = self._connections.context.slash_hints
        return MirrorSnapshot(self._entries, self.informer.watch.revision, self._codec, hinted)


class LocalCopyBase(Generic[S]):
    """What mirrors and live settings have in common, in both clients."""

    def __init__(self, updater: CopyUpdater[S]) -> None:
        self._updater = updater

    @property
    def revision(self) -> int:
        """The store revision that the contents reflect."""
        return self._latest().revision

    @property
    def staleness(self) -> float:
        """An upper bound on the age of the contents: they include every write that is at least this many seconds old.

        It normally stays below twice `check_interval`. It keeps growing if the mirror is closed or cannot reach a
        quorum. It is infinite if a serializable mirror has not reached a quorum since it started.
        """
        self._latest()  # starts the mirror if necessary
        # Read `confirmed_at` before reading the clock. Another thread advances `confirmed_at`, so the opposite order
        # could give a negative result.
        confirmed_at = self._updater.confirmed_at
        return clock() - confirmed_at

    def _latest(self) -> S:
        if self._updater.is_starting:
            self._start()
        if self._updater.snapshot is None:
            raise RuntimeError(f"the {type(self).__name__} has not been started; use async with or await")
        return self._updater.snapshot

    def _start(self) -> None:
        """Start or resume the updates, when a read finds that they are not running."""
        raise NotImplementedError


class AsyncLocalCopy(LocalCopyBase[S]):
    """Starts and stops a `CopyUpdater` on the caller's event loop."""

    def __await__(self) -> Generator[Any, None, Self]:
        yield from self._updater.open().__await__()
        return self

    async def __aenter__(self) -> Self:
        await self._updater.enter()
        return self

    async def __aexit__(self, *exc_info: object) -> None:
        await self._updater.leave()

    async def wait_for(self, revision: Moment, *, timeout: Duration | None = None) -> bool:
        """Wait until the mirror reflects `revision`, for example to read your own write.

        Args:
            revision: The revision of a write, or a time. A write outside the prefix causes no watch event, so the
                mirror takes up to `check_interval` to notice it.
            timeout: How long to wait once the keys are loaded. 0 does not wait, and None waits without limit.

        Returns:
            Whether the revision was reached.
        """
        return await self._updater.wait_for(revision, to_wait_s(timeout))

    async def close(self) -> None:
        """Stop updating until the next `with` block. The last contents stay readable."""
        await self._updater.close()

    def _start(self) -> None:
        if self._updater.snapshot is not None:
            with suppress(RuntimeError):  # this thread has no event loop
                asyncio.get_running_loop()
                self._updater.resume()


class MirrorBase(LocalCopyBase[MirrorSnapshot[V]], Mapping[str, V]):
    """The methods that `Mirror` and `AsyncMirror` share."""

    def snapshot(self) -> MirrorSnapshot[V]:
        """Return a mapping that stays at the current revision, for reading several keys. Nothing is copied.

        Raises:
            RuntimeError: If the mirror has not been started.
        """
        return self._latest()

    @property
    def error(self) -> KvError | UndecodableValue | None:
        """The mirror's current error, or None. The mirror keeps trying to update after any error.

        There are two kinds of error: a `KvError` that prevents updates, and an `UndecodableValue` for a stored value.
        If both are present, this property returns the `KvError`.
        """
        if self._updater.snapshot is None:
            return None
        value_errors = self._latest()._errors.values()  # noqa: SLF001
        first_value_error = next(iter(value_errors), None)
        return self._updater.error or cast("UndecodableValue | None", first_value_error)

    def __getitem__(self, key: Text) -> V:
        return self._latest()[key]

    def __contains__(self, key: object) -> bool:
        return key in self._latest()

    def __iter__(self) -> Iterator[str]:
        return iter(self._latest())

    def __len__(self) -> int:
        return len(self._latest())

    def items(self) -> ItemsView[str, V]:
        """Return the keys and values, all from the same revision."""
        return self._latest().items()

    def values(self) -> ValuesView[V]:
        """Return the values, all from the same revision."""
        return self._latest().values()


class AsyncMirror(MirrorBase[V], AsyncLocalCopy[MirrorSnapshot[V]]):
    """The asyncio version of `Mirror`. Start it with `async with` or `await`; reads need no `await`.

    In a forked child or on a new event loop, await the mirror again before you read it. If you do not, reads return the
    old contents until the mirror has caught up, because a read cannot wait. During that time, `error` says that the
    mirror has not caught up.
    """
