"""The iterator that `Client.history` returns."""

from collections.abc import AsyncGenerator, AsyncIterator

from kvclient._connection.manager import Dispatcher
from kvclient.api.history import History
from kvclient.model.arguments import Moment
from kvclient.model.changes import Change
from kvclient.model.results import V

__all__ = ["AsyncChanges"]


class AsyncChanges(AsyncIterator[Change[V]]):
    """The asyncio version of `Changes`, returned by `AsyncClient.history`."""

    def __init__(self, dispatcher: Dispatcher, history: History[V], since: Moment | None) -> None:
        self._history = history
        self._changes = _read_pages(dispatcher, history, since)

    async def __anext__(self) -> Change[V]:
        return await anext(self._changes)

    async def aclose(self) -> None:
        """End the iteration early."""
        await self._changes.aclose()

    @property
    def compact_revision(self) -> int:
        """The revision up to which a compaction may have discarded requested changes, or 0 if none is missing.

        Read it after you have asked for the first change, or after the iteration.
        """
        return self._history.compact_revision


async def _read_pages(
    dispatcher: Dispatcher, history: History[V], since: Moment | None
) -> AsyncGenerator[Change[V], None]:
    while (page := await dispatcher.run_on_loop(history.next_page(since))) is not None:
        for change in page:
            yield change
