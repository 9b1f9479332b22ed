"""JSON in and out, without holding up the event loop: what is large is converted in a thread, one text at a time.

protobuf's mapping is written in Python: a large request takes seconds, in which a leader would have to be silent.
"""

import asyncio
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Final, TypeVar

from google.protobuf.message import Message

from kvstore.api import Method
from kvstore.front.gateway.json_text import requests_in, text_of

__all__ = ["Converter"]

_LARGE_BYTES: Final = 16 << 10
_QUEUED_BYTES_MAX: Final = 128 << 20

Result = TypeVar("Result")


class Converter:
    """That of a server: all its clients wait in one line."""

    def __init__(self) -> None:
        self._thread = ThreadPoolExecutor(max_workers=1, thread_name_prefix="json")
        self._queued_bytes = 0

    def has_room(self) -> bool:
        """Return whether another response, which may be large, can wait for conversion."""
        return self._queued_bytes <= _QUEUED_BYTES_MAX

    async def requests_in(self, body: bytes, method: Method) -> list[Message]:
        """Raises ApiError."""
        return await self._run(len(body), lambda: requests_in(body, method))

    async def text_of(self, message: Message) -> bytes:
        return await self._run(message.ByteSize(), lambda: text_of(message))

    async def _run(self, size: int, work: Callable[[], Result]) -> Result:
        if size < _LARGE_BYTES:
            return work()
        self._queued_bytes += size
        try:
            return await asyncio.get_running_loop().run_in_executor(self._thread, work)
        finally:
            self._queued_bytes -= size
