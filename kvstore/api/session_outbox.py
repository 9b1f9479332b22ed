"""What a session's stream has for its client: answers gather in one message until the client takes it."""

import asyncio
from typing import Final

from kvproto.session_pb2 import Refusal as WireRefusal
from kvproto.session_pb2 import ServerBatch

from kvstore.mvcc import Refusal

__all__ = ["READ_BYTES_MAX", "WRITE_BYTES_MAX", "Outbox", "refuse"]

READ_BYTES_MAX: Final = 8 << 20
"""Answers to reads beyond this wait until the client has read what is there."""

WRITE_BYTES_MAX: Final = 128 << 20
"""With this many bytes of unsent responses to writes, a stream takes no more writes and drops large responses."""


class Outbox:
    """``batch`` is the message in the making: another one after each ``take``. Who has filled it calls ``wake``.

    ``read_bytes``: of answers to reads in it, which whoever adds some counts.
    """

    def __init__(self) -> None:
        self.batch = ServerBatch()
        self.read_bytes = self.write_bytes = 0
        self._news = asyncio.Event()
        self._taken = asyncio.Event()

    def wake(self) -> None:
        """There is something for the client, or to be looked after."""
        self._news.set()

    async def news(self) -> None:
        """Returns when it was woken since the last time."""
        await self._news.wait()
        self._news.clear()

    def take(self) -> ServerBatch:
        batch, self.batch = self.batch, ServerBatch()
        self.read_bytes = self.write_bytes = 0
        self._taken.set()
        return batch

    @property
    def is_full(self) -> bool:
        """No more answers to reads, for now."""
        return self.read_bytes > READ_BYTES_MAX

    async def room_for_writes(self) -> None:
        """Wait until the client has read enough responses for the stream to take more writes."""
        while self.write_bytes > WRITE_BYTES_MAX:
            self._taken.clear()
            await self._taken.wait()

    async def room(self) -> None:
        """Returns when there is room for answers to reads."""
        while self.is_full:
            self._taken.clear()
            await self._taken.wait()


def refuse(wire: WireRefusal, refusal: Refusal) -> None:
    """The refusal as it travels."""
    wire.code = refusal.code
    wire.text = refusal.text
    wire.session_expired = refusal.session_expired
    wire.unknown = refusal.fate_unknown
