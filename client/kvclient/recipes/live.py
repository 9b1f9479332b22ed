"""Live settings: what the application's parser makes of a folder, kept current like a mirror.

While the folder is invalid, a running process keeps its last valid value, and a new process raises the parser's error.
The history is never searched for a state that parses, because such a state may have been rolled back on purpose.
"""

import asyncio
import inspect
import logging
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import Any, Final, Generic, TypeVar

from kvclient._connection.manager import ConnectionManager
from kvclient.errors import EmptyFolder
from kvclient.model.keys import to_printable
from kvclient.model.misuse import require_in_effect
from kvclient.model.values import Codec, decode_value
from kvclient.recipes.informer import Entries
from kvclient.recipes.mirror import AsyncLocalCopy, CopyUpdater, LocalCopyBase
from kvclient.shared.background_log import background_log
from kvclient.shared.process import allow_waiting_for_clients, run_in_thread

T = TypeVar("T")

logger = logging.getLogger(__name__)

_APPLICATION_ERRORS: Final = (Exception, SystemExit)  # code that checks settings often calls `sys.exit`
_LOGGED_KEYS_MAX: Final = 5
_SEPARATORS: Final = b"/:.-_|\\"  # the characters that can end a folder's prefix, as in `kv-client import`

_Contents = dict[str, bytes]  # the stored value of each key, by name


@dataclass(frozen=True)
class _Parsed(Generic[T]):
    contents: _Contents
    value: T


@dataclass(frozen=True)
class LiveSnapshot(Generic[T]):
    """The last valid settings as of `revision`."""

    value: T
    revision: int


class LiveUpdater(CopyUpdater[LiveSnapshot[T]]):
    """Publishes the last state of the folder that `parse` has accepted.

    Attributes:
        rejection: Why the newest state is invalid, or None if it is valid.
    """

    def __init__(
        self,
        connections: ConnectionManager,
        prefix: bytes,
        parse: Callable[[dict[str, Any]], T],
        *,
        allow_empty: bool,
        on_change: Callable[[T], object] | None,
        interval_s: float,
        timeout_s: float,
        values: Codec[Any],
        serializable: bool,
    ) -> None:
        if not callable(parse) or inspect.iscoroutinefunction(parse):
            raise TypeError(f"parse must be a function that is not async and takes a dict, not {parse!r}")
        if on_change is not None and not callable(on_change):
            raise TypeError(f"on_change must be a function that takes the new value, not {on_change!r}")
        # With the prefix `shop`, the parser would get `shop/rate` as `/rate`, and would silently use its default rate.
        if prefix and prefix[-1] not in _SEPARATORS:
            shown = to_printable(prefix)
            raise ValueError(f"the prefix '{shown}' does not end in a slash or another separator; write '{shown}/'")
        self._entries: Entries[bytes] = Entries(prefix, lambda kv: kv)
        super().__init__(
            connections, self._entries, interval_s=interval_s, timeout_s=timeout_s, serializable=serializable
        )
        self._parse_function = parse
        self._allow_empty = allow_empty
        self._codec = values
        self._on_change = on_change
        self.rejection: BaseException | None = None
        self._valid: _Parsed[T] | None = None
        self._logged: _Contents | None = None  # the newest state, if it was logged as invalid
        self._notified: _Parsed[T] | None = None  # the first value, and then the last one that `on_change` has handled
        self._notifying: asyncio.Task[None] | None = None

    async def start(self) -> None:
        """Load the settings if necessary, and keep them current. Raise the parser's error if the load is invalid."""
        await self.try_start()
        self.require_valid()

    async def try_start(self) -> None:
        """Do the same as `start`, but leave it to `require_valid` to raise the parser's error."""
        await super().start()

    def require_valid(self) -> None:
        """Raise the parser's error unless these settings have had a valid value."""
        if self.snapshot is None and self.rejection is not None:
            shown = to_printable(self._entries.prefix)
            self.rejection.add_note(f"The settings under '{shown}' are invalid. Correct the keys, and start again.")
            raise self.rejection

    def _process_changes(self) -> None:
        contents = {name: kv.value for name, kv in self._entries.good.items()}
        try:
            if self._valid is None or self._valid.contents != contents:
                self._valid = _Parsed(contents, self._parse())
        except _APPLICATION_ERRORS as error:
            self.rejection = error
            if self._valid is not None:
                self._log_rejection(contents, self._valid.contents)
        else:
            self.rejection = None
            self._logged = None
        self._publish()

    def _parse(self) -> T:
        folder = self._entries.good
        # A parser with defaults would accept a folder that was moved away or mistyped. A key with an empty name, which
        # some tools create to mark a folder, is no setting.
        if not any(folder) and not self._allow_empty:
            shown = to_printable(self._entries.prefix)
            raise EmptyFolder(f"the folder '{shown}' has no settings; check its name, or pass allow_empty=True")
        # Decode anew for each call, because the parser may change its argument. Sort the keys, because otherwise their
        # order would depend on whether this process has seen them in a listing or in events.
        decoded = {}
        for name in sorted(folder):
            kv = folder[name]
            decoded[name] = decode_value(self._codec, kv.key, kv.value, kv.lease)
        return self._parse_function(decoded)

    def _log_rejection(self, invalid: _Contents, valid: _Contents) -> None:
        if invalid == self._logged:
            return
        self._logged = invalid
        changed = sorted({name for name, _ in invalid.items() ^ valid.items()})
        # Leave out the error's text. It often quotes the values, which may be secret.
        background_log.warn(
            logger,
            "keeping the last valid settings of '%s': %s after the change of %s%s; see their attribute `error`",
            to_printable(self._entries.prefix),
            type(self.rejection).__name__,
            ", ".join(map(repr, changed[:_LOGGED_KEYS_MAX])),
            " and other keys" if len(changed) > _LOGGED_KEYS_MAX else "",
        )

    def _publish(self) -> None:
        if self._valid is None:
            return
        super()._publish()
        self._notified = self._notified or self._valid
        is_due = self._notified is not self._valid
        if self._on_change is not None and is_due and not self._connections.is_running(self._notifying):
            self._notifying = self._connections.spawn(self._notify(self._on_change))

    def _take_snapshot(self) -> LiveSnapshot[T]:
        assert self._valid is not None
        return LiveSnapshot(self._valid.value, self.informer.watch.revision)

    async def _notify(self, on_change: Callable[[T], object]) -> None:
        """Call `on_change` until it has handled the newest value. A slow callback skips values."""
        with suppress(asyncio.CancelledError):  # a task's stored exception would keep the connections alive
            while (valid := self._valid) and valid is not self._notified and not self.informer.is_closed:
                with _logging_failure():
                    result = on_change(valid.value)
                    if inspect.isawaitable(result):
                        await result
                self._notified = valid  # only now, so that a child that is forked during the call repeats it


@contextmanager
def _logging_failure() -> Iterator[None]:
    try:
        yield
    except _APPLICATION_ERRORS:
        logger.exception("the on_change callback of live settings failed; the new settings are in use anyway")


def on_own_thread(on_change: Callable[[T], object]) -> Callable[[T], Awaitable[None]]:
    """Wrap the callback of a blocking client, so that it can take its time and call the client."""
    if not callable(on_change) or inspect.iscoroutinefunction(on_change):
        raise TypeError(f"with a blocking client, on_change must be a function that is not async, not {on_change!r}")

    def call(value: T) -> None:
        allow_waiting_for_clients()
        with _logging_failure():
            on_change(value)

    return lambda value: run_in_thread(call, value)


class LiveBase(LocalCopyBase[LiveSnapshot[T]]):
    """The members that `Live` and `AsyncLive` share."""

    _updater: LiveUpdater[T]

    @property
    def value(self) -> T:
        """What the parser returned for the last valid state. All readers share this object, so do not change it."""
        return self._latest().value

    @property
    def error(self) -> BaseException | None:
        """Why `value` may not be the newest state of the folder, or None.

        This is a `KvError` that prevents updates, or else the reason why the newest state is invalid: `EmptyFolder`, or
        what the parser or the codec raised.
        """
        if self._updater.snapshot is None:
            return None
        self._latest()  # resumes the updates if necessary
        return self._updater.error or self._updater.rejection

    def __bool__(self) -> bool:
        is_open = self._updater.snapshot is not None and not self._updater.informer.is_closed
        advice = "test its `value` instead; with asyncio, start it with `await` or `async with`"
        return require_in_effect("copy of the settings", is_in_effect=is_open, advice=advice)


class AsyncLive(LiveBase[T], AsyncLocalCopy[LiveSnapshot[T]]):
    """The asyncio version of `Live`. Start it with `async with` or `await`; reading `value` needs no `await`.

    In a forked child or on a new event loop, await it again before you read it, as you would an `AsyncMirror`.
    """
