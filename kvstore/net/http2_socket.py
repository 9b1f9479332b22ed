"""What is sent in one streaming call, as its reader has room: so a slow one cannot fill the memory.

A connection that somebody else began, on its socket: what both ends of it need, whoever serves the calls.

All that is answered in one pass of the event loop leaves in one write. Who reads too slowly is not read from either
until it has caught up: whatever it asked for would only wait here.
"""

import asyncio
import contextlib
from collections.abc import Callable
from typing import Final, Generic, TypeVar, cast

from kvstore.net.http2 import Calls, Connection

__all__ = ["Http2Socket", "StreamWriter"]


class StreamWriter:
    def __init__(self, stream_id: int, calls: Calls, flush_soon: Callable[[], None]) -> None:
        self._stream_id = stream_id
        self._calls = calls
        self._flush_soon = flush_soon
        self._writable = True
        self._drain_waiter: asyncio.Future[None] | None = None

    def pause(self) -> None:
        """The other side reads too slowly."""
        self._writable = False

    def resume(self) -> None:
        """It has caught up."""
        self._writable = True
        if self._drain_waiter is not None and not self._drain_waiter.done():
            self._drain_waiter.set_result(None)

    async def send(self, message: bytes) -> None:
        """Returns when there is room for more."""
        self._writable &= self._calls.send(self._stream_id, message)
        self._flush_soon()
        if not self._writable:
            self._drain_waiter = asyncio.get_running_loop().create_future()
            await self._drain_waiter


_LINGER_S: Final = 1.0
"""A connection that ended waits so long for the other side to read on and leave."""

StreamT = TypeVar("StreamT", bound=StreamWriter)


class Http2Socket(asyncio.Protocol, Generic[StreamT]):
    """Its heirs read in ``data_received``, keep the calls that send more than one message in ``_streams``, and call
    ``_flush_soon`` when they have answered. ``gone`` is called when the connection has ended.
    """

    def __init__(self, connection: Connection, on_closed: Callable[[], None]) -> None:
        self._connection = connection
        self._calls = connection.calls
        self._on_closed = on_closed
        self._loop = asyncio.get_running_loop()
        self._transport: asyncio.Transport | None = None
        self._streams: dict[int, StreamT] = {}
        self._paused = False
        self._flush_scheduled = False
        self._lingering = False
        self._close_waiter: asyncio.Future[None] = self._loop.create_future()

    def close(self) -> None:
        """Takes no more calls and cancels those that are open. What was answered still reaches one who reads."""
        self._connection.close()
        self._flush()

    async def wait_closed(self, *, timeout_s: float) -> None:
        """Returns when nothing is left of it; cuts it off when the time is up."""
        await asyncio.wait((self._close_waiter,), timeout=timeout_s)
        if self._transport is not None:
            self._transport.abort()
        await asyncio.wait((self._close_waiter,))

    def abort(self) -> None:
        """At once, with all that waits for it."""
        assert self._transport is not None
        self._connection.close()
        self._transport.abort()

    def evict(self) -> None:
        """Close at once, after a GOAWAY that tells the other side which calls are safe to retry."""
        self.close()
        self.abort()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)  # uvloop's are none by descent
        self._flush()

    def pause_writing(self) -> None:
        assert self._transport is not None
        if not self._transport.is_closing():
            self._transport.pause_reading()
        for stream in self._streams.values():
            stream.pause()
        self._paused = True

    def resume_writing(self) -> None:
        assert self._transport is not None
        if not self._transport.is_closing():
            self._transport.resume_reading()
        for stream in self._streams.values():
            stream.resume()
        self._paused = False

    def connection_lost(self, _error: Exception | None) -> None:
        self._connection.close()
        self._close_waiter.set_result(None)
        self._on_closed()

    def _flush_soon(self) -> None:
        if not self._flush_scheduled:
            self._flush_scheduled = True
            self._loop.call_soon(self._flush)

    def _flush(self) -> None:
        self._flush_scheduled = False
        assert self._transport is not None
        output = self._connection.take_output()
        if output and not self._transport.is_closing():  # uvloop refuses to write to who has left
            self._transport.write(output)
        if self._connection.closed and not self._lingering and not self._transport.is_closing():
            # To close a socket with something unread in it would take back what is on its way to the other side.
            self._lingering = True
            if self._transport.can_write_eof():
                with contextlib.suppress(OSError):  # it may have left
                    self._transport.write_eof()
            else:
                self._transport.close()  # TLS says goodbye, and waits for the other side's
            self._loop.call_later(_LINGER_S, self._transport.abort)
