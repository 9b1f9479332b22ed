"""Answers that somebody awaits, by the tickets under which they will come."""

import asyncio
from collections.abc import Callable
from typing import Generic, TypeVar

__all__ = ["Awaited"]

T = TypeVar("T")


class Awaited(Generic[T]):
    """An answer to a ticket for which nobody waits, or waits any more, is dropped."""

    def __init__(self) -> None:
        self._futures: dict[int, asyncio.Future[T]] = {}

    async def answer_to(self, ticket: int) -> T:
        future: asyncio.Future[T] = asyncio.get_running_loop().create_future()
        self._futures[ticket] = future
        try:
            return await future
        finally:
            del self._futures[ticket]

    def answer(self, ticket: int, answer: T) -> None:
        future = self._futures.get(ticket)
        if future is not None and not future.done():
            future.set_result(answer)

    def fail(self, ticket: int, error: Exception) -> None:
        future = self._futures.get(ticket)
        if future is not None and not future.done():
            future.set_exception(error)

    def fail_all(self, make_error: Callable[[], Exception]) -> None:
        for ticket in self._futures:
            self.fail(ticket, make_error())

    def __len__(self) -> int:
        return len(self._futures)
