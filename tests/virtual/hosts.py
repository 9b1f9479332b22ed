"""Machines that share one event loop. A context variable tells to which of them a task or a callback belongs."""

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import Context, ContextVar
from typing import Any, TypeVar

T = TypeVar("T")

_HOST: ContextVar["Host"] = ContextVar("host")
_run_handle = asyncio.Handle._run


class Host:
    """A machine with one process.

    Attributes:
        context: Whatever runs in it, or in a copy, belongs to this host, and so does all that it schedules.
        is_alive: False from the death of the process until the next one starts.
        is_powered: Whether the machine answers on the network, if only to refuse a connection.
        wall_offset_s: How far `time.time` is ahead here.
        redirects: The port that is reached from here in place of another, as if /etc/hosts gave a name another address.
    """

    def __init__(self, name: str) -> None:
        self.name = name
        self.context = Context()
        self.context.run(_HOST.set, self)
        self.is_alive = self.is_powered = True
        self.wall_offset_s = 0.0
        self.redirects: dict[int, int] = {}
        self._pauses: set[object] = set()
        self._deferred: list[asyncio.Handle] = []

    def __repr__(self) -> str:
        return self.name

    def pause(self) -> Callable[[], None]:
        """Stop the process after the current callback, as SIGSTOP does. Return the function that ends this pause."""
        self._pauses.add(token := object())
        return lambda: self._end_pauses({token})

    @contextmanager
    def paused(self) -> Iterator[None]:
        resume = self.pause()
        try:
            yield
        finally:
            resume()

    def resume(self) -> None:
        """End all pauses."""
        self._end_pauses(set(self._pauses))

    def _end_pauses(self, tokens: set[object]) -> None:
        self._pauses -= tokens
        if not self._pauses:
            loop: Any = asyncio.get_running_loop()
            loop._ready.extend(self._deferred)
            self._deferred.clear()


def current_host(default: T) -> Host | T:
    return _HOST.get(default)


def run_unless_paused(handle: asyncio.Handle) -> None:
    """Stand in for `asyncio.Handle._run`, through which the loop makes every call."""
    host = handle._context.get(_HOST)  # type: ignore[attr-defined]
    if host is not None and host._pauses:
        host._deferred.append(handle)
    else:
        _run_handle(handle)


@contextmanager
def holding(items: list[T], item: T, on_end: Callable[[], None] = lambda: None) -> Iterator[None]:
    """Keep `item` in `items` during the block, so that faults can overlap and end in any order."""
    items.append(item)
    try:
        yield
    finally:
        items.remove(item)
        on_end()
