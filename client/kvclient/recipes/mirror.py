"""A mirror: a local, read-only copy of the keys under a prefix, kept current by a watch, like a Kubernetes informer.

A silent watch can mean that nothing changed, or that its server is cut off. To tell which, the mirror periodically
reads the store's revision linearizably, and requests progress notifications until the watch has reached that revision.
"""

import asyncio
import logging
import math
from collections.abc import Generator, ItemsView, Iterator, Mapping, ValuesView
from contextlib import suppress
from copy import copy
from typing import Any, Final, Generic, Self, TypeAlias

from kvclient._connection import calls
from kvclient._connection.context import remaining_s
from kvclient._connection.manager import ConnectionManager
from kvclient.api.history import Moment, to_revision
from kvclient.api.lease import clock
from kvclient.api.watch import AsyncWatch, WatchCursor
from kvclient.errors import ClientClosed, DeadlineExceeded, KvError, Unavailable
from kvclient.model.arguments import Duration, to_wait_s
from kvclient.model.keys import Text, prefix_range, single_key, to_bytes
from kvclient.model.results import Event, V
from kvclient.model.values import Codec, check_codec, decode_value

logger = logging.getLogger(__name__)

CHECK_INTERVAL_S: Final = 5.0
_RELIST_DELAY_RANGE_S: Final = (0.1, 1.0)  # random, so that the mirrors of many processes do not all list at once
_POLL_INTERVAL_S: Final = 0.005
_RETRY_INTERVAL_S: Final = 0.1
_WATCH_STALL_TIMEOUT_S: Final = 2.0  # a watch that is behind and silent for this long is replaced

_Stored: TypeAlias = tuple[bytes, int]  # a value and its lease


class MirrorSnapshot(Mapping[str, V]):
    """The unchanging contents of a `Mirror` at one `revision`."""

    def __init__(self, values: dict[str, _Stored], revision: int, codec: Codec[V] | None = None) -> None:
        self._values = values
        self._codec = check_codec(codec)
        self.revision = revision

    def __getitem__(self, key: Text) -> V:
        # Decoding at each read gives every reader its own object, and confines a bad value's error to its key.
        return decode_value(self._codec, to_bytes(key), *self._values[_decode(key) if isinstance(key, bytes) else key])

    def __contains__(self, key: object) -> bool:
        return (_decode(key) if isinstance(key, bytes) else key) in self._values

    def __iter__(self) -> Iterator[str]:
        return iter(self._values)

    def __len__(self) -> int:
        return len(self._values)


def _decode(key: bytes) -> str:
    return key.decode("utf-8", "surrogateescape")


class MirrorUpdater(Generic[V]):
    """Maintains a mirror's contents on the client's event loop. Other threads may read its attributes.

    Attributes:
        snapshot: The contents; None until they are first listed.
        confirmed_at: A time such that `snapshot` has every write that completed earlier.
        error: The latest failure since `confirmed_at`.
    """

    def __init__(
        self, connections: ConnectionManager, prefix: Text, *, interval_s: float, timeout_s: float, values: Codec[V]
    ) -> None:
        if not 0 < interval_s < math.inf:
            raise ValueError(f"check_interval must be a positive number of seconds, not {interval_s}")
        self.snapshot: MirrorSnapshot[V] | None = None
        self._codec = values
        self.confirmed_at = -math.inf
        self.error: KvError | None = None
        self._connections = connections
        self._prefix = to_bytes(prefix)
        self._interval_s = interval_s
        self._timeout_s = timeout_s
        self._values: dict[str, _Stored] = {}
        self._revision = 0
        self._cluster_id = 0
        self._task: asyncio.Task[None] | None = None
        self._is_closed = False

    @property
    def needs_start(self) -> bool:
        """Whether the mirror is open but not being updated: it is new, or was inherited through a fork."""
        return not self._is_closed and (self._task is None or not self._connections.is_running(self._task))

    async def start(self) -> None:
        """List the keys if this is the first call, and keep them current from now on."""
        if self.snapshot is None and not self._is_closed:
            await self._list(deadline=clock() + self._timeout_s)
        self.resume()

    def resume(self) -> None:
        """Start the background task unless it is running."""
        if self.needs_start:
            try:
                self._task = self._connections.spawn(self._run())
            except ClientClosed:
                self._is_closed = True

    async def close(self) -> None:
        """Stop the background task."""
        self._connections.check_loop()
        self._is_closed = True
        if self._task is not None and self._connections.is_running(self._task):
            self._task.cancel()
            await asyncio.wait([self._task])

    async def wait_for(self, revision: Moment, timeout_s: float | None) -> bool:
        """Return whether the contents reach `revision` in time. Polls, as an `asyncio.Event` breaks after a fork."""
        revision = await to_revision(self._connections, revision, self._timeout_s)
        await self.start()
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                while self._revision < revision and not self._is_closed:  # noqa: ASYNC110
                    await asyncio.sleep(_POLL_INTERVAL_S)
        return self._revision >= revision

    async def _run(self) -> None:
        must_list = False
        # A task that ends with an exception stores its traceback, which would keep the connections alive.
        with suppress(asyncio.CancelledError, ClientClosed):
            while True:
                try:
                    if must_list:
                        await self._list()
                    await self._follow()
                except ClientClosed:
                    raise
                except KvError as error:  # such as Compacted, or ClusterChanged after a restore from backup
                    self._record_error(error)
                must_list = True
                await asyncio.sleep(self._connections.context.rng.uniform(*_RELIST_DELAY_RANGE_S))

    async def _list(self, *, deadline: float = math.inf) -> None:
        started_at, previous = clock(), self.snapshot
        scan = calls.Scan(prefix_range(self._prefix), revision=0, keys_only=False)  # 0 means the newest revision
        values: dict[str, _Stored] = {}
        revision = cluster_id = 0
        while scan.next_page_call is not None:
            timeout_s = min(self._timeout_s, remaining_s(deadline, clock()))
            # Any cluster may serve the first page (`cluster_id` is 0), but the rest must come from the same cluster.
            page = await self._connections.run_unary(scan.next_page_call, timeout_s, cluster_id=cluster_id)
            revision, cluster_id = revision or page.revision, self._connections.context.cluster.id
            values.update((self._relative_key(kv.key), (kv.value, kv.lease)) for kv in scan.consume_page(page))
        if self.snapshot is previous:  # otherwise a concurrent `start` was faster
            self._cluster_id = cluster_id
            self._publish(values, revision)
            self.confirmed_at, self.error = started_at, None

    async def _follow(self) -> None:
        """Apply the watch's events. Return only when the watch lags behind the store and has stopped advancing."""
        cursor = WatchCursor(prefix_range(self._prefix), start_revision=self._revision + 1, prev_kv=False)
        watch = AsyncWatch(self._connections, cursor, timeout_s=self._timeout_s)
        cursor.cluster_id = self._cluster_id  # the revision is valid only in the cluster that listed the keys
        # Any read returns the store's revision. This one is cheap, and needs only permission to read the prefix.
        call = calls.range_(single_key(prefix_range(self._prefix).key), count_only=True)
        async with watch:
            while True:
                await self._consume(watch, _RETRY_INTERVAL_S if self.error else self._interval_s)
                started_at = clock()
                try:
                    result = await self._connections.run_unary(call, self._timeout_s, cluster_id=self._cluster_id)
                except (Unavailable, DeadlineExceeded) as error:  # the watch reconnects by itself
                    self._record_error(error)
                    continue
                if not await self._catch_up(watch, result.revision):
                    return
                self.confirmed_at, self.error = started_at, None

    async def _catch_up(self, watch: AsyncWatch, revision: int) -> bool:
        """Return True once the copy has reached `revision`, or False if it stops advancing."""
        advanced_at = clock()
        while (previous := self._revision) < revision:
            await watch._request_progress()  # noqa: SLF001  # repeated, because a follower may itself be behind
            await self._consume(watch, min(self._interval_s, _RETRY_INTERVAL_S))
            if self._revision > previous:
                advanced_at = clock()
            elif clock() - advanced_at > _WATCH_STALL_TIMEOUT_S:
                return False
        return True

    async def _consume(self, watch: AsyncWatch, duration_s: float) -> None:
        """Apply events and progress notifications for `duration_s`."""
        until = clock() + duration_s
        while (wait_s := until - clock()) > 0 and (event := await watch.next(timeout=wait_s)):
            self._apply([event, *iter(watch.next_nowait, None)])
        if watch.revision > self._revision:
            self._publish(self._values, watch.revision)

    def _apply(self, events: list[Event]) -> None:
        values = self._values.copy()  # readers must never see half a transaction
        for event in events:
            if event.kv is None:
                values.pop(self._relative_key(event.key), None)
            else:
                values[self._relative_key(event.key)] = event.kv.value, event.kv.lease
        self._publish(values, events[-1].revision)

    def _publish(self, values: dict[str, _Stored], revision: int) -> None:
        self._values, self._revision = values, revision
        self.snapshot = MirrorSnapshot(values, revision, self._codec)

    def _relative_key(self, key: bytes) -> str:
        return _decode(key.removeprefix(self._prefix))

    def _record_error(self, error: KvError) -> None:
        if type(error) is not type(self.error):
            logger.info("mirror is out of date; retrying", extra={"prefix": self._prefix, "reason": str(error)})
        self.error = copy(error)  # without the traceback


class MirrorBase(Mapping[str, V]):
    """The methods that `Mirror` and `AsyncMirror` share."""

    def __init__(self, updater: MirrorUpdater[V]) -> None:
        self._updater = updater

    def snapshot(self) -> MirrorSnapshot[V]:
        """Return a mapping that stays at the current revision, for reading several keys. Nothing is copied.

        Raises:
            RuntimeError: If the mirror has not been started.
        """
        if self._updater.needs_start:
            self._start()
        if self._updater.snapshot is None:
            raise RuntimeError("the mirror has not been started; use async with or await")
        return self._updater.snapshot

    @property
    def revision(self) -> int:
        """The store revision that the contents reflect."""
        return self.snapshot().revision

    @property
    def staleness(self) -> float:
        """An upper bound on the age of the contents: they include every write that is at least this many seconds old.

        It normally stays below twice `check_interval`, and grows while the mirror cannot reach a quorum or is closed.
        """
        self.snapshot()  # starts the mirror if necessary
        confirmed_at = self._updater.confirmed_at  # read before the clock, because another thread advances it
        return clock() - confirmed_at

    @property
    def error(self) -> KvError | None:
        """Why the mirror is failing to update itself, or None. It keeps trying."""
        return self._updater.error

    def __getitem__(self, key: Text) -> V:
        return self.snapshot()[key]

    def __contains__(self, key: object) -> bool:
        return key in self.snapshot()

    def __iter__(self) -> Iterator[str]:
        return iter(self.snapshot())

    def __len__(self) -> int:
        return len(self.snapshot())

    def items(self) -> ItemsView[str, V]:
        """Return the keys and values at one revision."""
        return self.snapshot().items()

    def values(self) -> ValuesView[V]:
        """Return the values at one revision."""
        return self.snapshot().values()

    def _start(self) -> None:
        raise NotImplementedError


class AsyncMirror(MirrorBase[V]):
    """The asyncio version of `Mirror`. Start it with `async with` or `await`; reads need no `await`."""

    def __await__(self) -> Generator[Any, None, Self]:
        return self.__aenter__().__await__()

    async def __aenter__(self) -> Self:
        await self._updater.start()
        return self

    async def __aexit__(self, *exc_info: object) -> None:
        await self.close()

    async def wait_for(self, revision: Moment, *, timeout: Duration | None = None) -> bool:
        """Wait until the mirror reflects `revision`, for example to read your own write.

        Args:
            revision: The revision of a write, or a time. A write outside the prefix causes no watch event, so the
                mirror takes up to `check_interval` to notice it.
            timeout: How long to wait once the keys are loaded: 0 not at all, and None without limit.

        Returns:
            Whether the revision was reached.
        """
        return await self._updater.wait_for(revision, to_wait_s(timeout))

    async def close(self) -> None:
        """Stop updating. The last contents stay readable."""
        await self._updater.close()

    def _start(self) -> None:
        if self._updater.snapshot is not None:
            with suppress(RuntimeError):  # this thread has no event loop
                asyncio.get_running_loop()
                self._updater.resume()
