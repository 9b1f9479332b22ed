"""The tasks of one connection: found by what they answer, and gone only once they have ended."""

import asyncio
from collections.abc import Coroutine
from typing import Any

__all__ = ["Tasks"]


class Tasks:
    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._running: dict[object, asyncio.Task[None]] = {}
        self._cancelled: set[asyncio.Task[None]] = set()

    def __contains__(self, what: object) -> bool:
        return what in self._running

    def __len__(self) -> int:
        return len(self._running)

    def start(self, what: object, answering: Coroutine[Any, Any, None]) -> "asyncio.Task[None]":
        """``what`` it answers: a call's stream id, or a bunch. ``answering`` calls ``remove`` last."""
        task = self._running[what] = self._loop.create_task(answering)
        return task

    def remove(self, what: object) -> None:
        """It is answered."""
        self._running.pop(what, None)

    def cancel(self, what: object) -> None:
        """Whether it runs or not."""
        if (task := self._running.pop(what, None)) is not None:
            task.cancel()
            self._cancelled.add(task)
            task.add_done_callback(self._cancelled.discard)

    def cancel_all(self) -> None:
        for what in list(self._running):
            self.cancel(what)

    async def ended(self) -> None:
        """Returns when nothing is left of those that were cancelled."""
        if self._cancelled:
            await asyncio.wait(self._cancelled)
